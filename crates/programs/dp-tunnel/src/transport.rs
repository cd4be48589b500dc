//! The socket below a tunnel's TLS.
//!
//! rustls reads 4 KiB at a time, so this reads ahead. The buffer belongs to the thread, and a
//! connection has it only while it is not empty.

use crate::carry::chunk_bytes;
use ikada_net::socket_info::tcp_info;
use socket2::{SockRef, TcpKeepalive};
use std::{
    cell::Cell,
    io::{self, IoSlice},
    mem::{self, MaybeUninit},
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
/// A connection is dead when nothing was acknowledged for this long, despite several attempts.
/// `TCP_USER_TIMEOUT` is no substitute, since it also ends a call whose receiver only pauses.
const MAX_SILENCE: Duration = Duration::from_secs(30);
const MIN_UNANSWERED_PACKETS: u8 = 3;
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

/// Sends each write at once, and closes the connection 30 s after the last packet of a dead peer.
pub(crate) fn tune(socket: &SockRef<'_>) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5))
        .with_retries(4);
    socket.set_tcp_keepalive(&probes)?;
    socket.set_tcp_nodelay(true)
}

/// Fails if the peer has stopped answering. The kernel sends no keepalive probes while data is
/// unacknowledged, and would retransmit for 15 minutes.
pub(crate) fn check_silence(stream: &TcpStream) -> io::Result<()> {
    let is_silent = tcp_info(stream).is_some_and(|info| {
        info.tcpi_retransmits.max(info.tcpi_probes) >= MIN_UNANSWERED_PACKETS
            && Duration::from_millis(info.tcpi_last_ack_recv.into()) >= MAX_SILENCE
    });
    if is_silent {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok(())
}

pub(crate) struct Transport {
    socket: Socket,
    ahead: Vec<u8>,
    /// How much of `ahead` rustls has taken.
    taken: usize,
    /// What a peer that has not proven its zone may still send.
    allowance: Option<usize>,
}

impl Transport {
    pub fn new(socket: Socket) -> Transport {
        Transport {
            socket,
            ahead: Vec::new(),
            taken: 0,
            allowance: Some(HANDSHAKE_BYTES),
        }
    }

    pub fn lift_allowance(&mut self) {
        self.allowance = None;
    }

    pub fn tcp(&self) -> Option<&TcpStream> {
        match &self.socket {
            Socket::Tcp(stream) => Some(stream),
            Socket::Unix(_) => None,
        }
    }

    /// Fails if the connection is reset, or the peer has closed it and nothing is left to read.
    pub fn check_open(&self) -> io::Result<()> {
        let socket = match &self.socket {
            Socket::Tcp(stream) => SockRef::from(stream),
            Socket::Unix(stream) => SockRef::from(stream),
        };
        socket.take_error()?.map_or(Ok(()), Err)?;
        match socket.peek(&mut [MaybeUninit::uninit()]) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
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

    /// Sends no FIN, because HTTP proxies end both directions at the first. TLS has sent its
    /// `close_notify`, and that is the half-close.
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
