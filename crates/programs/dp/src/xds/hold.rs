//! Holds a connection to a service that is not loaded, before Envoy has accepted it.
//!
//! The library in Envoy ([`ikada_dp_hold`]) reads in its lists which connections must wait, and
//! passes their sockets to this program. They go back when Envoy has the service.

use super::{PartContext, RelayDriver};
use crate::{
    envoy::library::{HandedConnection, Library, LibrarySettings, Lists, ReleaseQueue},
    host::{descriptors, sockets::listen_for_questions},
};
use anyhow::{Context, ensure};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_dp_common::{logging::ThrottledWarning, net::within};
use ikada_dp_hold::protocol::Family;
use ikada_first_use::HOLD_TIMEOUT;
use ikada_relay::{EnvoyRole, HoldEvent, SessionEvent};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    os::fd::{AsFd, AsRawFd},
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::net::{UnixListener, UnixStream};

const LOG_TARGET: &str = "ikada_dp::first_use::hold";

const LIBRARY_SOCKET: &str = "kuma-held";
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

/// Starts the holder, and returns the library that passes it the connections of this epoch's Envoy.
pub(super) fn start(
    settings: &LibrarySettings,
    epoch: u32,
    context: &mut PartContext<'_>,
) -> anyhow::Result<Library> {
    let PartContext { dir, driver, tasks } = context;
    let holder = ConnectionHolder::new(listen_for_questions(dir, LIBRARY_SOCKET)?)?;
    let socket = dir.socket(LIBRARY_SOCKET);
    let library = Library::new(settings, holder.queues(), &socket, dir.path(), epoch)?;

    tasks.spawn(holder.run(driver.clone()));
    tasks.spawn(driver.clone().restore_deleted_lists());
    Ok(library)
}

/// Takes connections from the library, and gives them back when their services are loaded.
struct ConnectionHolder {
    listener: UnixListener,
    ipv4: ReleaseQueue,
    ipv6: ReleaseQueue,
    max_held: usize,
    /// Each connection that waits for an address has a reference to its entry.
    waiting: Mutex<HashMap<SocketAddr, Arc<()>>>,
    warning: ThrottledWarning,
}

impl ConnectionHolder {
    fn new(listener: UnixListener) -> io::Result<ConnectionHolder> {
        // The kernel also counts the sockets on their way against the limit of their sender.
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let limit = setrlimit(Resource::RLIMIT_NOFILE, hard, hard).map_or(soft, |()| hard);
        Ok(ConnectionHolder {
            listener,
            ipv4: ReleaseQueue::open("released-ipv4")?,
            ipv6: ReleaseQueue::open("released-ipv6")?,
            max_held: (limit / DESCRIPTORS_PER_HELD).clamp(1, MAX_HELD) as usize,
            waiting: Mutex::default(),
            warning: ThrottledWarning::default(),
        })
    }

    fn queue(&self, family: Family) -> &ReleaseQueue {
        match family {
            Family::Ipv4 => &self.ipv4,
            Family::Ipv6 => &self.ipv6,
        }
    }

    fn queues(&self) -> [(Family, &ReleaseQueue); 2] {
        [Family::Ipv4, Family::Ipv6].map(|family| (family, self.queue(family)))
    }

    /// Serves until dropped. With hot restart, the next holder continues with what is held then.
    async fn run(self, driver: Arc<RelayDriver>) {
        let mut held: FuturesUnordered<_> = descriptors::release_all(KEPT_PREFIX)
            .into_iter()
            .filter_map(|kept| UnixStream::from_std(kept.into()).ok())
            .map(|stream| self.hold(HandedConnection(stream), &driver))
            .collect();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if held.len() < self.max_held => match accepted {
                    Ok((stream, _)) => held.push(self.hold(HandedConnection(stream), &driver)),
                    Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
                },
                Some(()) = held.next() => {}
            }
        }
    }

    fn hold(&self, handed: HandedConnection, driver: &RelayDriver) -> impl Future<Output = ()> {
        // A reload may come before the future is first polled.
        let name = format!("{KEPT_PREFIX}{}", handed.0.as_raw_fd());
        if let Ok(copy) = handed.0.as_fd().try_clone_to_owned() {
            descriptors::keep(&name, copy);
        }
        async move {
            if let Err(e) = self.release(&handed, driver).await {
                self.warning
                    .log(format_args!("a held connection is closed: {e:#}"));
            }
            drop(descriptors::release(&name));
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

    async fn release(&self, handed: &HandedConnection, driver: &RelayDriver) -> anyhow::Result<()> {
        let destination = within(HOLD_TIMEOUT, handed.destination()).await?;
        let load = async {
            let _place = self.take_place(destination)?;
            let is_loaded = driver.load_for_connection(destination).await;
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
pub struct OnDetour<'a>(&'a RelayDriver);

impl Drop for OnDetour<'_> {
    fn drop(&mut self) {
        self.0
            .rewrite_lists(EnvoyRole::Own, HoldEvent::LibraryResumed);
    }
}

impl RelayDriver {
    /// Keeps the lists of the Envoy with this restart epoch, and of its predecessor. One without
    /// the library has no lists.
    pub fn keep_lists(&self, work_dir: &Path, epoch: u32, has_library: bool) -> io::Result<()> {
        if has_library && self.has_relay() {
            self.set_lists(EnvoyRole::Own, Lists::create(work_dir, epoch)?);
        } else {
            Lists::remove(work_dir, epoch);
        }
        if self.has_session(EnvoyRole::Predecessor)
            && let Some(lists) = Lists::existing(work_dir, epoch.saturating_sub(1))
        {
            self.set_lists(EnvoyRole::Predecessor, lists);
        }
        if let Some(drained) = epoch.checked_sub(2) {
            Lists::remove(work_dir, drained);
        }
        Ok(())
    }

    fn set_lists(&self, role: EnvoyRole, lists: Lists) {
        self.with_links(role, |links| links.lists = Some(lists));
        self.handle_for(role, SessionEvent::Hold(HoldEvent::ListsKept));
    }

    /// Tells the relay of an event after which all lists have to be written.
    fn rewrite_lists(&self, role: EnvoyRole, event: HoldEvent) {
        self.with_links(role, |it| it.lists.as_mut().map(Lists::forget_written));
        self.handle_for(role, SessionEvent::Hold(event));
    }

    /// Writes the lists again after a cleaner of temporary files has deleted one, until dropped.
    async fn restore_deleted_lists(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LIST_CHECK_INTERVAL).await;
            for role in [EnvoyRole::Own, EnvoyRole::Predecessor] {
                if self.with_links(role, |it| it.lists.iter().any(Lists::has_deleted_file)) {
                    tracing::warn!(
                        target: LOG_TARGET,
                        "a file in the work directory was deleted, and is written again"
                    );
                    self.rewrite_lists(role, HoldEvent::ListsDeleted);
                }
            }
        }
    }

    /// Has Envoy hold connections in the detour, for a next plan without the library.
    pub async fn switch_to_detour(&self) -> Option<OnDetour<'_>> {
        const POLL_INTERVAL: Duration = Duration::from_millis(5);
        if !self.has_relay() {
            return None;
        }

        let own = EnvoyRole::Own;
        let guard = OnDetour(self);
        self.handle_for(own, SessionEvent::Hold(HoldEvent::DetourNeeded));
        self.until(|| self.session_is(own, |it| it.state().has_current_passthrough()))
            .await;
        self.with_links(own, |it| it.lists.as_mut().map(Lists::suspend));
        self.handle_for(own, SessionEvent::Hold(HoldEvent::LibrarySuspended));

        // The first pause lets the holder take what the library has just passed on.
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // The next program cannot serve the routes that a new listener may still wait for.
            let is_idle = self.session_is(own, |it| it.stage().is_idle());
            if is_idle && self.first_uses.held.load(Relaxed) == 0 {
                return Some(guard);
            }
        }
    }
}
