//! Gives the relay each event with the time, and carries out its actions.
//!
//! Both happen in the caller's task and under one lock, so an event costs no task switch. Only the
//! disk and the evaluator answer later, from tasks of their own.

use super::{first_use::FirstUses, say_all_is_loaded, streams::Outbox};
use crate::envoy::library::{Closer, Lists};
use bytes::Bytes;
use ikada_dp_common::logging::ThrottledWarning;
use ikada_dp_opa::Authorizer;
use ikada_relay::{
    CatalogueError, DiskOrder, EnvoyRole, EnvoySession, FLUSH_TIMEOUT, HoldEvent, RelayAction,
    RelayEvent, RelayStart, RelayTime, SessionAction, SessionEvent, SessionWarning, SidecarRelay,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher, RandomState},
    path::Path,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until, timeout},
};

/// Where the actions of one session go.
#[derive(Default)]
pub(super) struct SessionLinks {
    pub envoy: Option<Outbox>,
    pub node: Option<Outbox>,
    /// A signal replaces the stream to the node.
    pub reopen: watch::Sender<()>,
    /// Why the relay has ended the stream to the node.
    pub catalogue_error: Option<CatalogueError>,
    /// The modules that the evaluator has yet to take.
    pub modules: VecDeque<Option<Bytes>>,
    /// These are `None` if Envoy lacks the library that holds connections.
    pub lists: Option<Lists>,
    /// Only a sidecar has one.
    pub closer: Option<Closer>,
    warning: ThrottledWarning,
}

#[derive(Default)]
struct DriverParts {
    relay: Option<SidecarRelay>,
    links: BTreeMap<EnvoyRole, SessionLinks>,
    disk: Option<mpsc::UnboundedSender<DiskOrder>>,
}

/// The relay of this program's own Envoy. Until it is started it ignores events, and knows no
/// service. It is never started for an Envoy without delta xDS.
pub struct RelayDriver {
    parts: Mutex<DriverParts>,
    /// The relay's time counts from here.
    origin: Instant,
    /// Signals each event.
    changed: watch::Sender<()>,
    deadline: watch::Sender<Option<Duration>>,
    pub(super) first_uses: FirstUses,
    pub(super) authorizer: OnceLock<Arc<Authorizer>>,
}

impl Default for RelayDriver {
    fn default() -> RelayDriver {
        RelayDriver {
            parts: Mutex::default(),
            origin: Instant::now(),
            changed: watch::Sender::default(),
            deadline: watch::Sender::default(),
            first_uses: FirstUses::default(),
            authorizer: OnceLock::new(),
        }
    }
}

/// The relay keeps its configuration on disk until this is dropped.
pub struct SavingGuard(Arc<RelayDriver>);

impl Drop for SavingGuard {
    fn drop(&mut self) {
        self.0.handle(RelayEvent::SavingStopped);
    }
}

/// The relay's orders for the disk end when this is dropped.
pub struct DiskGuard(Arc<RelayDriver>);

impl Drop for DiskGuard {
    fn drop(&mut self) {
        self.0.parts.lock().disk = None;
    }
}

impl SessionLinks {
    /// Returns the relay's next event if the action has an outcome at once.
    fn carry_out(&mut self, action: SessionAction, session: &EnvoySession) -> Option<SessionEvent> {
        match action {
            SessionAction::SendToEnvoy(response) => self.envoy.as_ref()?.send(&response),
            SessionAction::SendToNode(request) => self.node.as_ref()?.send(&request),
            SessionAction::ReopenNodeStream => {
                self.node = None;
                self.reopen.send_replace(());
            }
            SessionAction::AbortNodeStream(error) => self.catalogue_error = Some(error),
            SessionAction::WriteHoldLists => {
                let lists = self.lists.as_mut();
                let is_written = lists.is_some_and(|lists| lists.follow(session.state()));
                return Some(SessionEvent::Hold(if is_written {
                    HoldEvent::ListsWritten
                } else {
                    HoldEvent::ListsUnwritable
                }));
            }
            SessionAction::ApplyModules(document) => self.modules.push_back(document),
            SessionAction::Warn(SessionWarning::FirstUseUnknown) => {
                say_all_is_loaded("the control plane does not know --load-services on-first-use");
            }
            SessionAction::Warn(SessionWarning::CannotGenerate { ip, error }) => {
                let text = format_args!("cannot generate the service at {ip}: {error}");
                self.warning.log(text);
            }
        }
        None
    }
}

impl RelayDriver {
    fn now(&self) -> RelayTime {
        RelayTime {
            elapsed: self.origin.elapsed(),
            wall: SystemTime::now(),
        }
    }

    /// Starts the relay with the addresses in use that are kept in `dir`, and with a random seed.
    /// [`RelayDriver::keep_time`] has to run from now on.
    pub fn start(&self, dir: &Path, start: RelayStart<'_>) {
        let is_first_envoy = start.epoch == 0 && start.saved.is_none();
        let start = RelayStart {
            in_use: self.first_uses.open_file(dir, is_first_envoy),
            seed: RandomState::new().hash_one(0),
            ..start
        };

        let (relay, actions) = SidecarRelay::start(start, self.now());
        let parts = &mut *self.parts.lock();
        parts.relay = Some(relay);
        self.carry_out(actions, parts);
    }

    pub fn handle(&self, event: RelayEvent) {
        let parts = &mut *self.parts.lock();
        if let Some(relay) = &mut parts.relay {
            let is_check = matches!(event, RelayEvent::CertificateCheckDue);
            let actions = relay.handle(event, self.now());
            // Nobody waits for the result of that check, so it wakes no task of an idle sidecar.
            if !is_check || !actions.is_empty() {
                self.carry_out(actions, parts);
            }
        }
    }

    pub(super) fn handle_for(&self, role: EnvoyRole, event: SessionEvent) {
        self.handle(RelayEvent::Session(role, event));
    }

    fn carry_out(&self, actions: Vec<RelayAction>, parts: &mut DriverParts) {
        let Some(relay) = &mut parts.relay else {
            return;
        };

        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            match action {
                RelayAction::Session(role, action) => {
                    let links = parts.links.entry(role).or_default();
                    if let Some(session) = relay.session(role)
                        && let Some(outcome) = links.carry_out(action, session)
                    {
                        let event = RelayEvent::Session(role, outcome);
                        actions.extend(relay.handle(event, self.now()));
                    }
                }
                RelayAction::Disk(order) => {
                    if let Some(disk) = &parts.disk {
                        // The receiver lasts as long as the sender.
                        let _ = disk.send(order);
                    }
                }
            }
        }

        let next = relay.next_deadline();
        self.deadline
            .send_if_modified(|deadline| std::mem::replace(deadline, next) != next);
        self.changed.send_replace(());
    }

    /// Tells the relay of each of its deadlines, until dropped.
    pub async fn keep_time(self: Arc<Self>) {
        let mut deadlines = self.deadline.subscribe();
        loop {
            let deadline = *deadlines.borrow_and_update();
            let due = self.origin + deadline.unwrap_or_default();
            tokio::select! {
                () = sleep_until(due), if deadline.is_some() => self.handle(RelayEvent::TimePassed),
                _ = deadlines.changed() => {}
            }
        }
    }

    /// Returns `None` if the relay is not started. `read` must not call the driver.
    pub fn read<T>(&self, read: impl FnOnce(&SidecarRelay) -> T) -> Option<T> {
        self.parts.lock().relay.as_ref().map(read)
    }

    /// Whether the relay is started, and meets the condition.
    pub fn is(&self, condition: impl FnOnce(&SidecarRelay) -> bool) -> bool {
        self.read(condition).unwrap_or(false)
    }

    /// Whether this Envoy has a session that meets the condition.
    pub(super) fn session_is(
        &self,
        role: EnvoyRole,
        condition: impl FnOnce(&EnvoySession) -> bool,
    ) -> bool {
        self.is(|relay| relay.session(role).is_some_and(condition))
    }

    pub fn has_relay(&self) -> bool {
        self.is(|_| true)
    }

    pub(super) fn has_session(&self, role: EnvoyRole) -> bool {
        self.session_is(role, |_| true)
    }

    /// `change` must not call the driver.
    pub(super) fn with_links<T>(
        &self,
        role: EnvoyRole,
        change: impl FnOnce(&mut SessionLinks) -> T,
    ) -> T {
        change(self.parts.lock().links.entry(role).or_default())
    }

    /// Waits until an event has made the condition true.
    pub async fn until(&self, is_done: impl Fn() -> bool) {
        let mut changes = self.changed.subscribe();
        while !is_done() && changes.changed().await.is_ok() {}
    }

    /// Makes [`RelayDriver::until`] look again, after a change outside of the relay.
    pub(super) fn wake_waiters(&self) {
        self.changed.send_replace(());
    }

    /// The own Envoy alone accepts connections. Returns true if an old one lingers, which needs
    /// [`super::streams::serve_lingering`].
    pub fn on_took_over(&self) -> bool {
        self.parts.lock().links.remove(&EnvoyRole::Predecessor);
        self.handle(RelayEvent::TookOver);
        self.has_session(EnvoyRole::Lingering)
    }

    pub fn on_lingering_exited(&self) {
        self.parts.lock().links.remove(&EnvoyRole::Lingering);
        self.handle(RelayEvent::LingeringExited);
    }

    /// From now on a listener with OPA modules is ACKed only when `authorizer` decides by them.
    pub fn give_modules_to(&self, authorizer: Arc<Authorizer>) {
        self.authorizer.get_or_init(|| authorizer);
        self.handle_for(EnvoyRole::Own, SessionEvent::EvaluatorStarted);
    }

    /// Returns the relay's orders for the disk. Each needs a [`RelayEvent::Disk`].
    pub fn attach_disk(self: &Arc<Self>) -> (DiskGuard, mpsc::UnboundedReceiver<DiskOrder>) {
        let (disk, orders) = mpsc::unbounded_channel();
        self.parts.lock().disk = Some(disk);
        self.handle(RelayEvent::DiskAttached);
        (DiskGuard(self.clone()), orders)
    }

    /// The disk must be attached.
    pub fn start_saving(self: &Arc<Self>) -> SavingGuard {
        self.handle(RelayEvent::SavingStarted);
        SavingGuard(self.clone())
    }

    /// Saves what has not been saved, unless the disk takes too long.
    pub async fn flush(&self) {
        self.handle(RelayEvent::FlushRequested);
        let flushed = self.until(|| !self.is(SidecarRelay::is_flushing));
        let _ = timeout(FLUSH_TIMEOUT, flushed).await;
    }
}
