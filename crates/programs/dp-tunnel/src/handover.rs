//! The handover socket, at which a tunnel process is replaced without closing a listener.
//!
//! A successor asks for the [`Inheritance`], which is followed by the listeners. It confirms them,
//! and its predecessor answers that it has retired. Until then, the predecessor serves as before.
//!
//! A retired process connects to the same socket for plans, so that revocations reach its calls. It
//! connects again whenever the process behind the socket has changed.

use crate::{context::Context, listen::accept, ports::PortsState};
use ikada_model::tunnel::{MAX_CLOSED_ZONES, TunnelPlan, TunnelReport};
use ikada_net::backoff::Backoff;
use nix::{
    sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg},
    unistd::geteuid,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    io::{self, IoSlice, IoSliceMut},
    os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::{UnixListener, UnixStream},
    sync::{mpsc, watch},
    time::timeout,
};

const TAKE_OVER: u8 = b'T';
const FOLLOW_PLANS: u8 = b'P';
const CONFIRMED: u8 = b'C';
const RETIRED: u8 = b'R';

const TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPTS: usize = 3;
const MAX_FRAME_BYTES: usize = 8 << 20;

/// The next release reads this too.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inheritance {
    /// The ids of the sender, and of its predecessors that still run.
    pub processes: Vec<i32>,
    /// The successor follows it until it gets its own, because connections arrive at once.
    pub plan: Option<TunnelPlan>,
    pub report: TunnelReport,
    pub ports: PortsState,
}

pub(crate) struct Listeners<Fd> {
    pub handover: Fd,
    pub tunnels: Fd,
    pub ports: Vec<Fd>,
}

/// A process that has connected to the handover socket.
pub(crate) enum Visitor {
    Successor(UnixStream),
    Predecessor { pid: i32 },
}

type Taken = (Inheritance, Listeners<OwnedFd>);

/// Returns `None` if no process listens at this socket. If that process hangs, so does this, until
/// `ikada-dp` ends both.
pub(crate) async fn take_over(socket: &Path) -> io::Result<Option<Taken>> {
    let mut attempt = 1;
    loop {
        let stream = match UnixStream::connect(socket).await {
            Ok(stream) => stream,
            Err(error) => match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => return Ok(None),
                _ => return Err(error),
            },
        };
        match receive_inheritance(stream).await {
            // The process has ended, or another has replaced it first.
            Err(_) if attempt < ATTEMPTS => attempt += 1,
            taken => return taken.map(Some),
        }
    }
}

async fn receive_inheritance(mut stream: UnixStream) -> io::Result<Taken> {
    own_peer(&stream)?;
    stream.write_u8(TAKE_OVER).await?;
    let inheritance: Inheritance = read_frame(&mut stream).await?;

    let mut listeners = Listeners {
        handover: receive_descriptor(&stream).await?,
        tunnels: receive_descriptor(&stream).await?,
        ports: Vec::new(),
    };
    for _ in 0..inheritance.ports.listeners().min(2 * MAX_CLOSED_ZONES) {
        listeners.ports.push(receive_descriptor(&stream).await?);
    }

    stream.write_u8(CONFIRMED).await?;
    expect(&mut stream, RETIRED).await?;
    Ok((inheritance, listeners))
}

/// The caller must retire if this succeeds.
pub(crate) async fn hand_over(
    mut stream: UnixStream,
    inheritance: &Inheritance,
    listeners: Listeners<BorrowedFd<'_>>,
) -> io::Result<()> {
    let exchange = async {
        write_frame(&mut stream, inheritance).await?;
        for listener in [listeners.handover, listeners.tunnels]
            .into_iter()
            .chain(listeners.ports)
        {
            send_descriptor(&stream, listener).await?;
        }
        expect(&mut stream, CONFIRMED).await?;
        stream.write_u8(RETIRED).await
    };
    timeout(TIMEOUT, exchange).await?
}

pub(crate) async fn accept_visitors(
    context: Arc<Context>,
    listener: Arc<UnixListener>,
    visitors: mpsc::Sender<Visitor>,
    plans: watch::Receiver<Option<TunnelPlan>>,
) {
    loop {
        let stream = accept(|| listener.accept()).await;
        let visit = serve_visitor(stream, visitors.clone(), plans.clone());
        context.spawn(&context.retired, async {
            if let Err(error) = visit.await {
                tracing::debug!(%error, "a connection to the handover socket has ended");
            }
        });
    }
}

async fn serve_visitor(
    mut stream: UnixStream,
    visitors: mpsc::Sender<Visitor>,
    mut plans: watch::Receiver<Option<TunnelPlan>>,
) -> io::Result<()> {
    let pid = own_peer(&stream)?;
    match timeout(TIMEOUT, stream.read_u8()).await?? {
        TAKE_OVER => {
            visitors.send(Visitor::Successor(stream)).await.ok();
            return Ok(());
        }
        FOLLOW_PLANS => visitors.send(Visitor::Predecessor { pid }).await.ok(),
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };

    loop {
        let plan = plans.borrow_and_update().clone();
        if let Some(plan) = plan {
            write_frame(&mut stream, &plan).await?;
        }
        tokio::select! {
            changed = plans.changed() => changed.map_err(io::Error::other)?,
            end = stream.read_u8() => return end.map(drop),
        }
    }
}

/// Passes on the plans of whichever process listens at the socket. It never returns.
pub(crate) async fn follow_successors(socket: PathBuf, mut follow: impl FnMut(TunnelPlan)) {
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
    loop {
        if let Ok(mut stream) = UnixStream::connect(&socket).await
            && own_peer(&stream).is_ok()
            && stream.write_u8(FOLLOW_PLANS).await.is_ok()
        {
            while let Ok(plan) = read_frame(&mut stream).await {
                follow(plan);
                backoff.reset();
            }
        }
        backoff.wait().await;
    }
}

/// Returns the id of the peer's process, if that belongs to this user.
fn own_peer(stream: &UnixStream) -> io::Result<i32> {
    let peer = stream.peer_cred()?;
    if peer.uid() != geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(peer.pid().unwrap_or_default())
}

async fn expect(stream: &mut UnixStream, byte: u8) -> io::Result<()> {
    if stream.read_u8().await? != byte {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(())
}

async fn write_frame(stream: &mut UnixStream, value: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(value)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    stream.write_u32(length).await?;
    stream.write_all(&json).await
}

async fn read_frame<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let length = stream.read_u32().await? as usize;
    if length > MAX_FRAME_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut json = vec![0; length];
    stream.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}

async fn send_descriptor(stream: &UnixStream, descriptor: BorrowedFd<'_>) -> io::Result<()> {
    let send = || {
        let rights = [ControlMessage::ScmRights(&[descriptor.as_raw_fd()])];
        let data = [IoSlice::new(&[0])];
        sendmsg::<()>(
            stream.as_raw_fd(),
            &data,
            &rights,
            MsgFlags::MSG_NOSIGNAL,
            None,
        )?;
        Ok(())
    };
    stream.async_io(Interest::WRITABLE, send).await
}

#[expect(unsafe_code, reason = "nix returns received descriptors as numbers")]
async fn receive_descriptor(stream: &UnixStream) -> io::Result<OwnedFd> {
    let receive = || {
        let mut byte = [0];
        let mut data = [IoSliceMut::new(&mut byte)];
        let mut control = nix::cmsg_space!(RawFd);
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(stream.as_raw_fd(), &mut data, Some(&mut control), flags)?;

        let mut descriptor = None;
        if let Some(ControlMessageOwned::ScmRights(received)) = message.cmsgs()?.next() {
            for raw in received {
                // SAFETY: the kernel has just created this descriptor, and nothing else knows it.
                descriptor = Some(unsafe { OwnedFd::from_raw_fd(raw) });
            }
        }
        descriptor.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    };
    stream.async_io(Interest::READABLE, receive).await
}
