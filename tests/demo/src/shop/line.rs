//! The network between a zone and its global, which can be cut without root.

use anyhow::Result;
use ikada_harness::free_port;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};
use tokio_util::task::AbortOnDropHandle;

/// A TCP load balancer that forwards each connection to the first backend that accepts it.
pub struct Line {
    pub port: u16,
    is_cut: watch::Sender<bool>,
    _task: AbortOnDropHandle<()>,
}

impl Line {
    /// `backends` are ports on 127.0.0.1.
    pub async fn open(backends: Vec<u16>) -> Result<Line> {
        let port = free_port()?;
        let listener = TcpListener::bind(("127.0.0.1", port)).await?;
        let (is_cut, state) = watch::channel(false);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let mut state = state.clone();
                let backends = backends.clone();
                connections.spawn(async move {
                    tokio::select! {
                        biased;
                        _ = state.wait_for(|is_cut| *is_cut) => {}
                        _ = forward(stream, backends) => {}
                    }
                });
            }
        });
        Ok(Line {
            port,
            is_cut,
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// While the line is cut, it closes every connection.
    pub fn set_cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }
}

async fn forward(mut client: TcpStream, backends: Vec<u16>) -> std::io::Result<()> {
    for port in backends {
        if let Ok(mut server) = TcpStream::connect(("127.0.0.1", port)).await {
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await?;
            break;
        }
    }
    Ok(())
}
