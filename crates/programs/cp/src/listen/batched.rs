//! Sends all frames of one turn of an HTTP/2 connection with one system call.
//!
//! h2 flushes after every DATA frame. A change of configuration is several frames, and each write
//! costs a trip through the TCP stack and wakes the proxy. Here the encrypted records stay in
//! rustls' buffer, within its limit, until the connection has nothing more to do.

use parking_lot::Mutex;
use std::{
    future::poll_fn,
    io::{self, IoSlice, Write},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

/// A TLS stream that only [`Flusher::drive`] flushes.
pub struct Batched<I>(Arc<Mutex<Box<TlsStream<I>>>>);

/// The second handle of the stream. Both belong to one task, so the lock is never contended.
pub struct Flusher<I>(Arc<Mutex<Box<TlsStream<I>>>>);

pub fn batch<I>(stream: Box<TlsStream<I>>) -> (Batched<I>, Flusher<I>) {
    let shared = Arc::new(Mutex::new(stream));
    (Batched(shared.clone()), Flusher(shared))
}

impl<I: AsyncRead + AsyncWrite + Unpin> Flusher<I> {
    /// Runs the connection that has the stream, and flushes whenever it waits. Returns when it ends
    /// or the socket fails.
    pub fn drive(
        self,
        mut connection: impl Future<Output = ()> + Unpin,
    ) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let turn = Pin::new(&mut connection).poll(cx);
            // A flush that blocks wakes this task when the socket has room.
            match Pin::new(&mut *self.0.lock()).poll_flush(cx) {
                Poll::Ready(Err(_)) => Poll::Ready(()),
                _ => turn,
            }
        })
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncRead for Batched<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buf)
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Batched<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = &mut *self.0.lock();
        if bufs.iter().all(|buf| buf.is_empty()) {
            return Poll::Ready(Ok(0));
        }
        let taken = stream.get_mut().1.writer().write_vectored(bufs)?;
        if taken > 0 {
            return Poll::Ready(Ok(taken));
        }
        // The buffer is full.
        let flushed = Pin::new(&mut *stream).poll_flush(cx)?;
        match stream.get_mut().1.writer().write_vectored(bufs)? {
            0 if flushed.is_pending() => Poll::Pending,
            taken => Poll::Ready(Ok(taken)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Writes what is buffered first.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_pki::tls::{Trust, client_config};
    use rustls::{
        ServerConfig,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    };
    use std::time::{Duration, SystemTime};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
        time::timeout,
    };
    use tokio_rustls::{TlsAcceptor, TlsConnector, client};

    const LONG: Duration = Duration::from_secs(60);
    const BUFFER: usize = 4096;

    async fn connect(
        socket_buffer: usize,
    ) -> (
        client::TlsStream<DuplexStream>,
        Batched<DuplexStream>,
        Flusher<DuplexStream>,
    ) {
        rustls::crypto::aws_lc_rs::default_provider()
            .install_default()
            .ok();
        let pair = ikada_pki::self_signed_server(&["localhost".to_owned()], &[], SystemTime::now())
            .unwrap();
        let certificate = CertificateDer::from_pem_slice(pair.cert_pem.as_bytes()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(pair.key_pem.as_bytes()).unwrap();
        let mut config = ServerConfig::builder_with_provider(
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
        config.send_tls13_tickets = 0;
        let (near, far) = tokio::io::duplex(socket_buffer);
        let connecting = TlsConnector::from(Arc::new(client_config(Trust::Anything).unwrap()))
            .connect("localhost".try_into().unwrap(), near);
        let (client, mut server) =
            tokio::try_join!(connecting, TlsAcceptor::from(Arc::new(config)).accept(far)).unwrap();
        server.get_mut().1.set_buffer_limit(Some(BUFFER));
        let (server, flusher) = batch(Box::new(server));
        (client, server, flusher)
    }

    #[tokio::test]
    async fn nothing_is_sent_until_the_connection_waits() {
        let (mut client, mut server, flusher) = connect(1 << 16).await;
        for frame in [b"one", b"two"] {
            server.write_all(frame).await.unwrap();
            server.flush().await.unwrap();
        }
        let mut received = [0; 6];
        assert!(
            timeout(Duration::ZERO, client.read(&mut received))
                .await
                .is_err()
        );
        tokio::spawn(flusher.drive(std::future::pending()));
        timeout(LONG, client.read_exact(&mut received))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(&received, b"onetwo");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_everything_and_blocks_the_writer_at_the_buffer_limit() {
        let (mut client, mut server, flusher) = connect(BUFFER).await;
        let sent: Vec<u8> = (0..=250).cycle().take(100_000).collect();
        let mut taken = 0;
        while let Ok(count) = timeout(Duration::ZERO, server.write(&sent[taken..])).await {
            taken += count.unwrap();
            assert!(
                taken <= 2 * BUFFER,
                "{taken} bytes wait for a client that reads nothing"
            );
        }
        let rest = sent[taken..].to_vec();
        tokio::spawn(flusher.drive(Box::pin(async move {
            server.write_all(&rest).await.unwrap();
            std::future::pending::<()>().await;
        })));
        let mut received = vec![0; sent.len()];
        timeout(LONG, client.read_exact(&mut received))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(received, sent);
    }

    #[tokio::test]
    async fn a_failed_flush_ends_the_connection() {
        let (client, mut server, flusher) = connect(1 << 16).await;
        drop(client);
        server.write_all(b"lost").await.unwrap();
        timeout(LONG, flusher.drive(std::future::pending()))
            .await
            .unwrap();
    }
}
