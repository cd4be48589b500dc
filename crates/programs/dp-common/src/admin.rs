//! Calls to Envoy's admin interface.

use crate::net::{exchange, within};
use bytes::Bytes;
use std::{io, net::IpAddr, path::PathBuf, time::Duration};
use tokio::net::{TcpStream, UnixStream};

/// Longest answer, in bytes: the metrics of a proxy with a thousand destinations fit.
const MAX_ANSWER: usize = 64 << 20;

/// Where Envoy listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdminAddress {
    /// Unix socket.
    Pipe(PathBuf),
    /// TCP.
    Tcp(IpAddr, u16),
}

/// Sends a request without body.
///
/// # Errors
/// Nobody listens, or there is no answer in `timeout`.
pub async fn fetch(
    admin: &AdminAddress,
    request: http::request::Builder,
    timeout: Duration,
) -> anyhow::Result<http::Response<Bytes>> {
    let request = request.header("host", "localhost");
    within(timeout, async {
        match admin {
            AdminAddress::Pipe(socket) => {
                exchange(UnixStream::connect(socket).await?, request, MAX_ANSWER).await
            }
            AdminAddress::Tcp(ip, port) => {
                exchange(TcpStream::connect((*ip, *port)).await?, request, MAX_ANSWER).await
            }
        }
    })
    .await
}

/// Whether [`fetch`] has failed because nobody listens.
pub fn is_closed(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref().map(io::Error::kind);
    matches!(
        kind,
        Some(io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
    )
}

/// Sends a request without a body, and returns only the status.
pub async fn call(
    admin: &AdminAddress,
    method: http::Method,
    path: &str,
    timeout: Duration,
) -> anyhow::Result<http::StatusCode> {
    Ok(fetch(
        admin,
        http::Request::builder().method(method).uri(path),
        timeout,
    )
    .await?
    .status())
}
