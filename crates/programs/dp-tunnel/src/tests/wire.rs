//! Stands for everything between two ingresses: a NAT, an HTTP proxy, and the open one's Envoy.

use parking_lot::Mutex;
use std::{
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixStream},
    time::sleep,
};
use tokio_util::sync::{CancellationToken, DropGuard};

/// `user:secret`
const CREDENTIALS: &str = "Proxy-Authorization: Basic dXNlcjpzZWNyZXQ=";

#[derive(Default)]
pub struct WireState {
    /// Cancelling it makes the present connections drop all bytes, without closing them.
    known: Mutex<CancellationToken>,
    /// What each chunk is delayed by.
    pub delay: Mutex<Duration>,
    pub dialled: AtomicUsize,
    pub open: AtomicUsize,
    /// The first bytes of the first dialler.
    pub recording: Mutex<Vec<u8>>,
}

pub struct Wire {
    pub address: SocketAddr,
    pub state: Arc<WireState>,
    _stop: DropGuard,
}

impl Wire {
    pub async fn to(socket: PathBuf) -> Wire {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stopped = CancellationToken::new();
        let wire = Wire {
            address: listener.local_addr().unwrap(),
            state: Arc::default(),
            _stop: stopped.clone().drop_guard(),
        };

        let state = wire.state.clone();
        tokio::spawn(stopped.clone().run_until_cancelled_owned(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let passing = pass(stream, socket.clone(), state.clone());
                tokio::spawn(stopped.clone().run_until_cancelled_owned(passing));
            }
        }));
        wire
    }

    /// Does what a NAT does that restarts.
    pub fn forget_connections(&self) {
        std::mem::take(&mut *self.state.known.lock()).cancel();
    }

    /// Drops the bytes of new connections too.
    pub fn cut(&self) {
        self.state.known.lock().cancel();
    }

    pub fn dialled(&self) -> usize {
        self.state.dialled.load(Ordering::SeqCst)
    }

    pub fn open(&self) -> usize {
        self.state.open.load(Ordering::SeqCst)
    }
}

/// Like tinyproxy, it ends both directions at the first FIN.
async fn pass(mut dialler: TcpStream, socket: PathBuf, state: Arc<WireState>) -> io::Result<()> {
    let known = state.known.lock().clone();
    let is_first = state.dialled.fetch_add(1, Ordering::SeqCst) == 0;
    dialler.set_nodelay(true)?;
    answer_connect(&mut dialler).await?;
    let mut ingress = UnixStream::connect(socket).await?;

    state.open.fetch_add(1, Ordering::SeqCst);
    let (from_dialler, to_dialler) = dialler.split();
    let (from_ingress, to_ingress) = ingress.split();
    let is_forgotten = tokio::select! {
        biased;
        () = known.cancelled() => true,
        _ = copy(from_dialler, to_ingress, &state, is_first) => false,
        _ = copy(from_ingress, to_dialler, &state, false) => false,
    };
    state.open.fetch_sub(1, Ordering::SeqCst);

    if is_forgotten {
        std::future::pending::<()>().await;
    }
    Ok(())
}

async fn answer_connect(dialler: &mut TcpStream) -> io::Result<()> {
    let mut first = [0];
    dialler.peek(&mut first).await?;
    if first != *b"C" {
        return Ok(());
    }

    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        request.push(dialler.read_u8().await?.into());
    }
    if request.starts_with("CONNECT open.test:443 ") && request.contains(CREDENTIALS) {
        return dialler.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
    }
    dialler.write_all(b"HTTP/1.1 407 No\r\n\r\n").await?;
    Err(io::ErrorKind::PermissionDenied.into())
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    state: &WireState,
    is_recorded: bool,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        if is_recorded && state.recording.lock().len() < 4096 {
            state.recording.lock().extend(&buffer[..length]);
        }

        let delay = *state.delay.lock();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        to.write_all(&buffer[..length]).await?;
    }
}
