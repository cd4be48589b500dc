//! Opens a TCP connection to a name that may have several addresses, such as one name for all nodes
//! of a cluster.
//!
//! `TcpStream::connect` tries the addresses one after another. If the first belongs to a machine
//! that is switched off, the caller's timeout passes before the second is tried, on every attempt.

use crate::lookup;
use futures::{StreamExt, stream::FuturesUnordered};
use std::{io, net::SocketAddr, time::Duration};
use tokio::net::TcpStream;

/// The next address of a name is tried after this long, while the earlier attempts continue (RFC
/// 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Connects to the first address of `HOST:PORT` that accepts. The caller sets the timeout.
///
/// # Errors
/// The name cannot be resolved, or all its addresses fail.
pub async fn connect(target: &str) -> io::Result<TcpStream> {
    let (host, port) = target
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse().ok()?)))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address"))?;
    connect_to_first(lookup::resolve(host, port).await?).await
}

/// Connects to the first of these addresses that accepts.
///
/// # Errors
/// All of them fail.
pub async fn connect_to_first(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    first_success(addresses.into_iter().map(TcpStream::connect).collect()).await
}

async fn first_success<T>(attempts: Vec<impl Future<Output = io::Result<T>>>) -> io::Result<T> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut error = io::Error::other("the name has no address");
    loop {
        running.extend(waiting.next());
        match tokio::time::timeout(ATTEMPT_DELAY, running.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(e))) => error = e,
            Ok(None) => return Err(error),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_does_not_block_the_next() {
        let attempt = |outcome: Option<bool>| async move {
            let Some(accepts) = outcome else {
                return std::future::pending().await;
            };
            if accepts {
                Ok(())
            } else {
                Err(io::Error::from(io::ErrorKind::ConnectionRefused))
            }
        };
        first_success([None, Some(false), None, Some(true)].map(attempt).into())
            .await
            .unwrap();
        assert_eq!(
            first_success([Some(false); 2].map(attempt).into())
                .await
                .unwrap_err()
                .kind(),
            io::ErrorKind::ConnectionRefused
        );
    }
}
