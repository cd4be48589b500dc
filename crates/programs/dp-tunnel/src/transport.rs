//! The socket below a tunnel's TLS.
//!
//! rustls reads 4 KiB at a time, so this reads ahead. The buffer belongs to the thread, and a
//! connection has it only while it is not empty.

use crate::carry::chunk_bytes;
use std::{
    cell::Cell,
    io::{self, IoSlice},
    mem,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
    time::timeout,
};
use tokio_util::io::poll_read_buf;

/// What a peer may send until it has proven its zone. A handshake needs less than 2 KiB.
const HANDSHAKE_BYTES: usize = 8 * 1024;
const LOCAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

thread_local! {
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

pub(crate) enum Socket {
    /// The closed side has dialled it.
    Tcp(TcpStream),
    /// The Envoy of the open side has passed it on.
    Unix(UnixStream),
}

pub(crate) struct Transport {
    socket: Socket,
    ahead: Vec<u8>,
    /// How much of `ahead` rustls has taken.
    taken: usize,
    /// What a peer that has not proven its zone may still send.
    allowance: Option<usize>,
    has_read: bool,
}

impl Transport {
    pub fn new(socket: Socket) -> Transport {
        Transport {
            socket,
            ahead: Vec::new(),
            taken: 0,
            allowance: Some(HANDSHAKE_BYTES),
            has_read: false,
        }
    }

    pub fn lift_allowance(&mut self) {
        self.allowance = None;
    }

    /// Whether any byte was read since the last call. On a slow link, a record of TLS takes long.
    pub fn take_has_read(&mut self) -> bool {
        mem::take(&mut self.has_read)
    }

    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let size = self.allowance.map_or_else(chunk_bytes, |_| HANDSHAKE_BYTES);
        let mut buffer = SPARE_BUFFER.take();
        if buffer.capacity() != size {
            buffer = Vec::with_capacity(size);
        }

        let read = match &mut self.socket {
            Socket::Tcp(stream) => poll_read_buf(Pin::new(stream), cx, &mut buffer),
            Socket::Unix(stream) => poll_read_buf(Pin::new(stream), cx, &mut buffer),
        };
        if buffer.is_empty() {
            SPARE_BUFFER.set(buffer);
            return read.map_ok(drop);
        }

        if let Some(allowance) = &mut self.allowance {
            *allowance = allowance
                .checked_sub(buffer.len())
                .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it sends too much"))?;
        }
        self.ahead = buffer;
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.ahead.is_empty() {
            ready!(this.poll_read_ahead(cx))?;
        }

        let rest = &this.ahead[this.taken..];
        let length = rest.len().min(out.remaining());
        out.put_slice(&rest[..length]);
        this.taken += length;
        this.has_read |= length > 0;

        if length > 0 && this.taken == this.ahead.len() {
            this.taken = 0;
            this.ahead.clear();
            SPARE_BUFFER.set(mem::take(&mut this.ahead));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().socket {
            Socket::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Socket::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Sends no FIN, because HTTP proxies would end the other direction too.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Connects to a listener of this machine, whose address may be unspecified.
pub(crate) async fn connect_locally(mut address: SocketAddr) -> io::Result<TcpStream> {
    match address.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    let stream = timeout(LOCAL_CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}
