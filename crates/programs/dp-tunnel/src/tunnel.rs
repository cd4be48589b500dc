//! One TLS connection between two ingresses, on which messages are exchanged.

use crate::{
    message::{Decoded, MAX_MESSAGE_BYTES, Message},
    silence::LinkActivity,
    transport::Transport,
};
use futures::FutureExt;
use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWriteExt, ReadBuf},
    task::coop::unconstrained,
};
use tokio_rustls::TlsStream;

pub(crate) struct Tunnel {
    /// It has more than 1 KiB, and moves through several futures.
    pub tls: Box<TlsStream<Transport>>,
    /// That of the link to which it belongs, once that is known.
    pub link: Arc<LinkActivity>,
    /// The start of the next message.
    partial: Vec<u8>,
}

impl Tunnel {
    pub fn new(tls: impl Into<TlsStream<Transport>>) -> Tunnel {
        let mut tls = Box::new(tls.into());
        // `carry` writes one chunk at a time. With a limit, it would have to keep the rest.
        match &mut *tls {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(None),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(None),
        }
        Tunnel {
            tls,
            link: Arc::default(),
            partial: Vec::new(),
        }
    }

    /// Lifts the limit on what a stranger may send.
    pub fn mark_authenticated(&mut self) {
        self.tls.get_mut().0.lift_allowance();
    }

    /// Never waits. Each message is small and has one answer, so the socket has room unless the
    /// peer breaks the protocol.
    pub fn send(&mut self, message: &Message) -> io::Result<()> {
        let write = async {
            self.tls.write_all(&message.encode()).await?;
            self.tls.flush().await
        };
        unconstrained(write)
            .now_or_never()
            .unwrap_or_else(|| Err(io::Error::other("the peer does not read")))
    }

    /// Can be cancelled and called again.
    pub async fn receive(&mut self) -> io::Result<Message> {
        poll_fn(|cx| self.poll_receive(cx)).await
    }

    pub fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Message>> {
        loop {
            let missing = match Message::decode(&self.partial)? {
                Decoded::Missing(missing) => missing,
                Decoded::Complete(message) => {
                    self.partial.clear();
                    return Poll::Ready(Ok(message));
                }
            };

            let mut buffer = [0; MAX_MESSAGE_BYTES];
            let mut buffer = ReadBuf::new(&mut buffer[..missing]);
            ready!(Pin::new(&mut self.tls).poll_read(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            self.partial.extend_from_slice(buffer.filled());
        }
    }
}
