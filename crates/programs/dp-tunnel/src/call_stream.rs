//! A tunnel while it carries a call. The call's bytes travel in `Data` messages, and its half-close
//! is `End`. A FIN cannot be used, because HTTP proxies end both directions at the first.
//!
//! Each side pings when it has nothing to send. That keeps NATs and proxies from dropping the
//! tunnel, and shows when one has. TCP cannot show it: the open side has only a Unix socket,
//! keepalive pauses while data is unacknowledged, and `TCP_USER_TIMEOUT` also ends a call whose
//! receiver only pauses.
//!
//! After both `End`s, each side sends TLS's `close_notify` and reads up to the other's. An unread
//! ping would otherwise turn the close into a reset, which discards what is still on its way.

use crate::{
    message::{BadMessage, Message},
    silence::TICKS_BEFORE_PING,
    tunnel::Tunnel,
};
use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};

pub(crate) struct CallStream {
    tunnel: Tunnel,
    /// What is left of the `Data` that is being read.
    unread: usize,
    has_received_end: bool,
    has_sent_end: bool,
    is_peer_closed: bool,
    ticks_since_read: u8,
    ticks_since_write: u8,
}

impl CallStream {
    pub fn new(tunnel: Tunnel) -> CallStream {
        CallStream {
            tunnel,
            unread: 0,
            has_received_end: false,
            has_sent_end: false,
            is_peer_closed: false,
            ticks_since_read: 0,
            ticks_since_write: 0,
        }
    }

    /// Fails if the peer is silent. `is_paused` says that the call's receiver takes no more, so
    /// that nothing has been read.
    pub fn tick(&mut self, cx: &mut Context<'_>, is_paused: bool) -> io::Result<()> {
        let is_listening = !self.is_peer_closed && (self.has_received_end || !is_paused);
        let has_read = self.tunnel.tls.get_mut().0.take_has_read();
        self.ticks_since_read = match (is_listening, has_read) {
            (false, _) => 0,
            (true, true) => 1,
            (true, false) => self.ticks_since_read + 1,
        };
        if self.tunnel.link.is_tunnel_dead(self.ticks_since_read) {
            return Err(io::ErrorKind::TimedOut.into());
        }

        self.ticks_since_write = self.ticks_since_write.saturating_add(1);
        let is_blocked = self.tunnel.tls.get_ref().1.wants_write();
        if self.ticks_since_write >= TICKS_BEFORE_PING && !is_blocked && !self.has_both_ends() {
            self.queue(cx, &Message::Ping, &[])?;
        }
        Ok(())
    }

    /// Does what reading and writing the call leave undone. Is ready when the tunnel can be closed.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = if self.has_both_ends() {
            Pin::new(&mut self.tunnel.tls).poll_shutdown(cx)?
        } else {
            Pin::new(&mut self.tunnel.tls).poll_flush(cx)?
        };
        if !self.has_received_end {
            return Poll::Pending;
        }

        while !self.is_peer_closed {
            match ready!(self.tunnel.poll_receive(cx)) {
                Ok(Message::Ping) => {}
                Ok(_) => return Poll::Ready(Err(BadMessage.into())),
                Err(_) if self.has_sent_end => self.is_peer_closed = true,
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        written.map(Ok)
    }

    fn has_both_ends(&self) -> bool {
        self.has_sent_end && self.has_received_end
    }

    /// TLS takes all of it, because its buffer has no limit. The caller has to flush.
    fn queue(&mut self, cx: &mut Context<'_>, message: &Message, data: &[u8]) -> io::Result<()> {
        self.ticks_since_write = 0;
        let message = message.encode();
        let slices = [IoSlice::new(&message), IoSlice::new(data)];
        match Pin::new(&mut self.tunnel.tls).poll_write_vectored(cx, &slices)? {
            Poll::Ready(taken) if taken == message.len() + data.len() => Ok(()),
            _ => Err(io::ErrorKind::WriteZero.into()),
        }
    }
}

impl AsyncRead for CallStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.unread == 0 {
            if this.has_received_end {
                return Poll::Ready(Ok(()));
            }
            match ready!(this.tunnel.poll_receive(cx))? {
                Message::Data { length } => this.unread = length as usize,
                Message::End => this.has_received_end = true,
                Message::Ping => {}
                _ => return Poll::Ready(Err(BadMessage.into())),
            }
        }

        let bytes = ready!(Pin::new(&mut this.tunnel.tls).poll_fill_buf(cx))?;
        if bytes.is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        let length = bytes.len().min(this.unread).min(out.remaining());
        out.put_slice(&bytes[..length]);
        Pin::new(&mut this.tunnel.tls).consume(length);
        this.unread -= length;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CallStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let length = u32::try_from(data.len()).map_err(io::Error::other)?;
        self.queue(cx, &Message::Data { length }, data)?;
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tunnel.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.has_sent_end {
            self.has_sent_end = true;
            self.queue(cx, &Message::End, &[])?;
        }
        self.poll_flush(cx)
    }
}
