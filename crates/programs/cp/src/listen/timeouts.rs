//! Ends the connections of API clients that do not take their responses, or that send no more
//! requests.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
    time::{Sleep, sleep, timeout},
};

/// `apiServer.idleTimeout` and `apiServer.writeTimeout`.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a connection may be without a request.
    pub idle: Duration,
    /// How long a client may accept nothing of what is being sent to it.
    pub write: Duration,
}

/// A stream that fails when a write makes no progress for too long.
pub struct WriteTimeout<I> {
    io: I,
    limit: Option<Duration>,
    /// It runs while a write is blocked.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<I> WriteTimeout<I> {
    pub fn new(io: I, timeouts: Option<Timeouts>) -> Self {
        WriteTimeout {
            io,
            limit: timeouts.map(|timeouts| timeouts.write),
            timer: None,
        }
    }

    fn watched<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Some(limit) = self.limit.filter(|_| result.is_pending()) else {
            self.timer = None;
            return result;
        };
        ready!(
            self.timer
                .get_or_insert_with(|| Box::pin(sleep(limit)))
                .as_mut()
                .poll(cx)
        );
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the client does not read its response",
        )))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for WriteTimeout<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write(cx, buf);
        self.watched(cx, result)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.watched(cx, result)
    }
    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_flush(cx);
        self.watched(cx, result)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_shutdown(cx);
        self.watched(cx, result)
    }
}

/// Counts the open requests of a connection.
#[derive(Clone)]
pub struct Requests(Arc<watch::Sender<usize>>);

/// A request counts as open until this is dropped.
pub struct OpenRequest(Requests);

impl Requests {
    pub fn new() -> Self {
        Requests(Arc::new(watch::Sender::new(0)))
    }

    pub fn open(&self) -> OpenRequest {
        self.0.send_modify(|count| *count += 1);
        OpenRequest(self.clone())
    }

    /// Returns when no request has been open for this long.
    pub async fn idle_for(&self, idle: Duration) {
        let mut count = self.0.subscribe();
        while count.wait_for(|count| *count == 0).await.is_ok() {
            if timeout(idle, count.changed()).await.is_err() {
                return;
            }
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const SHORT: Duration = Duration::from_millis(20);
    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_write_fails_only_if_the_client_does_not_read() {
        let (server, _client) = tokio::io::duplex(4);
        let mut server = WriteTimeout::new(
            server,
            Some(Timeouts {
                idle: LONG,
                write: SHORT,
            }),
        );
        assert_eq!(
            timeout(LONG, server.write_all(&[0; 64]))
                .await
                .unwrap()
                .unwrap_err()
                .kind(),
            io::ErrorKind::TimedOut
        );

        let (server, mut client) = tokio::io::duplex(4);
        let mut server = WriteTimeout::new(
            server,
            Some(Timeouts {
                idle: LONG,
                write: LONG,
            }),
        );
        let mut read = [0; 64];
        tokio::try_join!(server.write_all(&[7; 64]), client.read_exact(&mut read)).unwrap();
        assert_eq!(read, [7; 64]);
    }

    #[tokio::test]
    async fn a_connection_with_an_open_request_is_not_idle() {
        let requests = Requests::new();
        let open = requests.open();
        assert!(timeout(SHORT * 5, requests.idle_for(SHORT)).await.is_err());
        drop(open);
        timeout(LONG, requests.idle_for(SHORT)).await.unwrap();
    }
}
