//! A link that counts its bytes, and can be cut.

use anyhow::Result;
use ikada_harness::WAIT_LIMIT;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    task::JoinSet,
};

/// One connection, which is cut when this is dropped.
pub struct Link {
    /// When it began to carry bytes.
    pub since: Instant,
    bytes: Arc<AtomicU64>,
    _task: JoinSet<()>,
}

async fn carry(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, bytes: &AtomicU64) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(n @ 1..) = from.read(&mut buffer).await
        && to.write_all(&buffer[..n]).await.is_ok()
    {
        bytes.fetch_add(n as u64, Ordering::Relaxed);
    }
}

impl Link {
    /// Bytes of both directions since the last call.
    pub fn take_bytes(&self) -> u64 {
        self.bytes.swap(0, Ordering::Relaxed)
    }

    /// Carries the next connection to one port of this machine on to another. Before and after it
    /// connections are refused.
    pub async fn open(from: u16, to: u16) -> Result<Link> {
        let listener = TcpListener::bind(("127.0.0.1", from)).await?;
        let (mut near, _) = tokio::time::timeout(WAIT_LIMIT, listener.accept()).await??;
        let mut far = TcpStream::connect(("127.0.0.1", to)).await?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        let bytes = Arc::new(AtomicU64::new(0));
        let mut task = JoinSet::new();
        let counted = bytes.clone();
        task.spawn(async move {
            let near = near.split();
            let far = far.split();
            tokio::select! {
                () = carry(near.0, far.1, &counted) => {}
                () = carry(far.0, near.1, &counted) => {}
            }
        });
        Ok(Link {
            since: Instant::now(),
            bytes,
            _task: task,
        })
    }
}
