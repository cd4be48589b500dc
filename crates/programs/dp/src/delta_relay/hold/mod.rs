//! Holds a connection to a service that is not loaded, before Envoy has accepted it.
//!
//! A `library` in Envoy ([`ikada_dp_hold`]) reads in the `lists` which connections must wait, and
//! passes their sockets to this program. They go back when Envoy has the service. The filter
//! `chains` that a node generates for the same purpose are taken out.

pub(super) mod chains;
mod library;
mod lists;
mod trial;

pub use library::Library;
pub(super) use lists::Lists;
pub use trial::check_library;

use super::{RelaySession, ServiceLoader, state::RelayState};
use crate::{handover, listeners::Stage};
use anyhow::{Context, ensure};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_dp_common::{logging::ThrottledWarning, net::within};
use ikada_dp_hold::protocol::{self, Family, Record};
use ikada_first_use::HOLD_TIMEOUT;
use nix::sys::{
    resource::{Resource, getrlimit, setrlimit},
    socket::{ControlMessage, ControlMessageOwned, MsgFlags, recv, recvmsg, sendmsg},
};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    io::{self, IoSlice, IoSliceMut},
    net::SocketAddr,
    os::{
        fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd},
        unix::net,
    },
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    io::Interest,
    net::{UnixDatagram, UnixListener, UnixStream},
};

const LOG_TARGET: &str = "ikada_dp::first_use::hold";

/// This program holds so many connections at a time. Further ones wait in the backlog of its
/// socket, and the library closes those that do not fit there.
const MAX_HELD: u64 = 4096;
/// A held connection takes up to three descriptors, and must leave some for everything else.
const DESCRIPTORS_PER_HELD: u64 = 4;
/// The start of the names under which the next program finds the held connections.
const KEPT_PREFIX: &str = "held-connection-";
/// The pause after `accept` has failed, which it does for lack of descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// A list that somebody has deleted is written again within this time.
const LIST_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The released connections of one address family. All Envoys of a proxy share the queue, so a
/// connection that the old Envoy of a hot restart has passed on can go to the new one.
struct Queue {
    sender: UnixDatagram,
    receiver: OwnedFd,
}

impl Queue {
    fn open(name: &str) -> io::Result<Queue> {
        let (sender, receiver) = net::UnixDatagram::pair()?;
        sender.set_nonblocking(true)?;
        let sender = handover::descriptor(&format!("{name}-sender"), || Ok(sender))?;
        Ok(Queue {
            sender: UnixDatagram::from_std(sender)?,
            receiver: handover::descriptor(&format!("{name}-receiver"), || Ok(receiver.into()))?,
        })
    }

    async fn push(&self, connection: &OwnedFd) -> io::Result<()> {
        let send = || {
            let rights = [ControlMessage::ScmRights(&[connection.as_raw_fd()])];
            let data = [IoSlice::new(&[0])];
            let sender = self.sender.as_raw_fd();
            sendmsg::<()>(sender, &data, &rights, MsgFlags::empty(), None)?;
            Ok(())
        };
        self.sender.async_io(Interest::WRITABLE, send).await
    }
}

/// A stream from the library, whose only message has a held connection. That message is only peeked
/// at, so the stream is all that the next program needs.
struct HandedConnection(UnixStream);

impl HandedConnection {
    async fn destination(&self) -> anyhow::Result<SocketAddr> {
        let mut record = Record::default();
        let peek = || Ok(recv(self.0.as_raw_fd(), &mut record, MsgFlags::MSG_PEEK)?);
        let length = self.0.async_io(Interest::READABLE, peek).await?;
        ensure!(length == record.len(), "Envoy has sent no destination");
        Ok(protocol::decode(record))
    }

    fn connection(&self) -> anyhow::Result<OwnedFd> {
        let mut record = Record::default();
        let mut data = [IoSliceMut::new(&mut record)];
        let mut control = nix::cmsg_space!(RawFd);
        let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(self.0.as_raw_fd(), &mut data, Some(&mut control), flags)?;
        let mut connection = None;
        if let Some(ControlMessageOwned::ScmRights(received)) = message.cmsgs()?.next() {
            for raw in received {
                // SAFETY: the kernel has just created this descriptor, and nothing else knows it.
                #[allow(unsafe_code)]
                let owned = unsafe { OwnedFd::from_raw_fd(raw) };
                connection = Some(owned);
            }
        }
        connection.context("Envoy has sent no socket")
    }
}

/// Takes connections from the library, and gives them back when their services are loaded.
pub struct ConnectionHolder {
    listener: UnixListener,
    ipv4: Queue,
    ipv6: Queue,
    max_held: usize,
    /// Each connection that waits for an address has a reference to its entry.
    waiting: Mutex<HashMap<SocketAddr, Arc<()>>>,
    warning: ThrottledWarning,
}

impl ConnectionHolder {
    pub fn new(listener: UnixListener) -> io::Result<ConnectionHolder> {
        // The kernel also counts the sockets on their way against the limit of their sender.
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let limit = setrlimit(Resource::RLIMIT_NOFILE, hard, hard).map_or(soft, |()| hard);
        Ok(ConnectionHolder {
            listener,
            ipv4: Queue::open("released-ipv4")?,
            ipv6: Queue::open("released-ipv6")?,
            max_held: (limit / DESCRIPTORS_PER_HELD).clamp(1, MAX_HELD) as usize,
            waiting: Mutex::default(),
            warning: ThrottledWarning::default(),
        })
    }

    fn queue(&self, family: Family) -> &Queue {
        match family {
            Family::Ipv4 => &self.ipv4,
            Family::Ipv6 => &self.ipv6,
        }
    }

    /// Serves until dropped. With hot restart, the next holder continues with what is held then.
    pub async fn run(self, loader: Arc<ServiceLoader>) {
        let mut held: FuturesUnordered<_> = handover::release_all(KEPT_PREFIX)
            .into_iter()
            .filter_map(|kept| UnixStream::from_std(kept.into()).ok())
            .map(|stream| self.hold(HandedConnection(stream), &loader))
            .collect();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if held.len() < self.max_held => match accepted {
                    Ok((stream, _)) => held.push(self.hold(HandedConnection(stream), &loader)),
                    Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
                },
                Some(()) = held.next() => {}
            }
        }
    }

    fn hold(&self, handed: HandedConnection, loader: &ServiceLoader) -> impl Future<Output = ()> {
        // A reload may come before the future is first polled.
        let name = format!("{KEPT_PREFIX}{}", handed.0.as_raw_fd());
        if let Ok(copy) = handed.0.as_fd().try_clone_to_owned() {
            handover::keep(&name, copy);
        }
        async move {
            if let Err(e) = self.release(&handed, loader).await {
                self.warning
                    .log(format_args!("a held connection is closed: {e:#}"));
            }
            drop(handover::release(&name));
        }
    }

    /// One slow service may take half of the places, so that others can still be loaded.
    fn take_place(&self, destination: SocketAddr) -> anyhow::Result<Arc<()>> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|_, places| Arc::strong_count(places) > 1);
        let places = waiting.entry(destination).or_default();
        let limit = self.max_held.div_ceil(2);
        ensure!(
            Arc::strong_count(places) <= limit,
            "{limit} connections wait for it already"
        );
        Ok(places.clone())
    }

    async fn release(
        &self,
        handed: &HandedConnection,
        loader: &ServiceLoader,
    ) -> anyhow::Result<()> {
        let destination = within(HOLD_TIMEOUT, handed.destination()).await?;
        let load = async {
            let _place = self.take_place(destination)?;
            let is_loaded = loader.load_for_connection(destination).await;
            ensure!(is_loaded, "it was removed, or its listener was rejected");
            let queue = self.queue(Family::of(destination));
            Ok(queue.push(&handed.connection()?).await?)
        };
        within(HOLD_TIMEOUT, load)
            .await
            .with_context(|| format!("cannot load the service at {destination}"))
    }
}

/// Keeps an Envoy on the detour until dropped.
pub struct OnDetour(Arc<RelaySession>);

impl Drop for OnDetour {
    fn drop(&mut self) {
        self.0.with_lists(|lists, state| {
            lists.iter_mut().for_each(|lists| lists.resume(state));
        });
    }
}

impl ServiceLoader {
    /// Has the sessions keep the lists of the Envoy with this restart epoch, and of its
    /// predecessor. One that `ikada-dp` 0.3.0 has started has no library, and no lists.
    pub fn keep_lists(&self, work_dir: &Path, epoch: u32, has_library: bool) -> io::Result<()> {
        if let Some(session) = self.own.get().filter(|_| has_library) {
            let own = Lists::create(work_dir, epoch)?;
            session.with_lists(|lists, _| *lists = Some(own));
        } else {
            Lists::remove(work_dir, epoch);
        }
        let predecessor = self.predecessor.lock().upgrade();
        if let Some((session, epoch)) = predecessor.zip(epoch.checked_sub(1)) {
            session.with_lists(|lists, _| *lists = Lists::existing(work_dir, epoch));
        }
        if let Some(drained) = epoch.checked_sub(2) {
            Lists::remove(work_dir, drained);
        }
        Ok(())
    }

    /// Writes the lists again after a cleaner of temporary files has deleted one, until dropped.
    pub async fn restore_deleted_lists(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LIST_CHECK_INTERVAL).await;
            for session in self.sessions().filter(|session| session.has_deleted_list()) {
                tracing::warn!(
                    target: LOG_TARGET,
                    "a file in the work directory was deleted, and is written again"
                );
                session.with_lists(|lists, _| lists.iter_mut().for_each(Lists::forget_written));
            }
        }
    }

    /// Has Envoy hold connections in the detour, for a next program that does not know the library.
    pub async fn switch_to_detour(&self) -> Option<OnDetour> {
        const POLL_INTERVAL: Duration = Duration::from_millis(5);
        let session = self.own.get()?;
        let guard = OnDetour(session.clone());
        session.with_lists(|lists, state| {
            lists.iter_mut().for_each(|one| one.restore_chains(state));
        });
        self.until(|| session.read(RelayState::has_current_passthrough))
            .await;
        session.with_lists(|lists, _| lists.iter_mut().for_each(Lists::suspend));
        // The first pause lets the holder take what the library has just passed on.
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // The next program cannot serve the routes that a new listener may still wait for.
            if self.held.load(Relaxed) == 0 && session.read_stage(Stage::is_idle) {
                return Some(guard);
            }
        }
    }
}
