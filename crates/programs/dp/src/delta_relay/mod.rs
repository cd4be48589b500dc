//! The relay of every proxy with delta xDS. It holds the whole configuration, so that it can serve
//! Envoy without the control plane. With `--load-services on-first-use` it gives Envoy a service
//! only at its first use. A proxy that loads all services is sent nothing that waits.
//!
//! A `session` stands between one Envoy and the control plane, and its `state` decides what each
//! is sent. A service is first used by a DNS query, or by a connection that waits in the
//! `hold`. `saved` has what outlasts an Envoy or this program, and `names` has the DNS names of a
//! catalogue.

mod certificate;
mod detour;
mod hold;
mod last_good;
mod modules;
mod names;
mod saved;
mod session;
mod state;
mod warming;
pub mod wire;

pub use certificate::{CertificateState, CertificateStatus};
pub use detour::{add_detour, serve_detour};
pub use hold::{ConnectionHolder, Library, check_library};
pub use last_good::Fallback;
pub use saved::Saved;
pub use session::{RelaySession, serve, serve_lingering};
pub use state::Unsaved;

use crate::{
    cli::Run,
    envoy::EnvoyBinary,
    listeners::{SavedListeners, Stage},
    proxy::Proxy,
};
use certificate::CertificateWatch;
use ikada_model::ProxyKind;
use names::FormerNames;
use parking_lot::Mutex;
use saved::InUse;
use serde::Serialize;
use state::{LoadProgress, RelayState};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{
        Arc, Once, OnceLock, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};

/// Users' log filters name this target, and those of the submodules.
const LOG_TARGET: &str = "ikada_dp::first_use";

/// A DNS query is answered after this long, loaded or not. Its connection is then held.
const DNS_TIMEOUT: Duration = Duration::from_secs(1);
/// During a hot restart either Envoy may get a held connection. It waits this long for the slower
/// one.
const OTHER_ENVOY_TIMEOUT: Duration = Duration::from_secs(5);
/// It waits this much longer if the slower one's listener waits for a cluster to warm.
const OTHER_ENVOY_WARMING_TIMEOUT: Duration = Duration::from_secs(12);
/// A first use waits this long for the control plane's newest changes, and for the services that
/// were first used before it.
const BATCH_TIMEOUT: Duration = Duration::from_millis(250);

/// When Envoy gets the listeners and clusters of services.
#[derive(Debug, Clone, Copy, Default, PartialEq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum LoadServices {
    OnFirstUse,
    #[default]
    All,
}

/// Whether this proxy asks the control plane for services on first use.
pub fn asks_for_first_use(args: &Run, proxy: &Proxy) -> bool {
    let is_asked =
        args.load_services == LoadServices::OnFirstUse && args.proxy_type == ProxyKind::Dataplane;
    if is_asked && !may_be_transparent(proxy) {
        say_all_is_loaded(ikada_first_use::NOT_TRANSPARENT);
        return false;
    }
    is_asked && args.xds_variant == "DELTA_GRPC"
}

/// Says why a proxy that should load services on first use loads all of them. One that is not
/// transparent has only the outbounds that it lists, which needs no report.
pub async fn first_use_obstacle(
    args: &Run,
    proxy: &Proxy,
    envoy: &EnvoyBinary<'_>,
    work_dir: &Path,
) -> Option<String> {
    if args.load_services == LoadServices::All || args.proxy_type != ProxyKind::Dataplane {
        return None;
    }

    let reason = if args.bind_outbounds {
        "it runs with --bind-outbounds"
    } else if asks_for_first_use(args, proxy) {
        envoy.library_error(work_dir).await?
    } else if may_be_transparent(proxy) {
        "it does not use delta xDS"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// Only the control plane knows a stored Dataplane. It sends all if that is not transparent.
fn may_be_transparent(proxy: &Proxy) -> bool {
    proxy.is_transparent() || proxy.identity.resource.is_none()
}

/// Whether the Envoy of this bootstrap configuration uses delta xDS, and so gets a session.
pub fn has_session(bootstrap: &str) -> bool {
    bootstrap.contains("DELTA_GRPC")
}

/// Whether the Envoy of this bootstrap configuration gets marked resources over delta xDS.
pub fn has_first_use(bootstrap: &str) -> bool {
    let is_announced = bootstrap.contains(ikada_first_use::FEATURE);
    let is_delta = has_session(bootstrap);
    if is_announced && !is_delta {
        say_all_is_loaded("the control plane does not use delta xDS");
    }
    is_announced && is_delta
}

fn say_all_is_loaded(reason: &str) {
    static SAID: Once = Once::new();
    SAID.call_once(
        || tracing::info!(target: LOG_TARGET, "all services are loaded at once: {reason}"),
    );
}

/// What `/services` and the metrics show.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RelayStatus {
    pub mode: LoadServices,
    /// Whether the relay has a stream to the control plane. It is `None` if Envoy has its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connected: Option<bool>,
    /// Whether Envoy was started from an earlier configuration that no node has confirmed.
    pub stale: bool,
    /// The proxy's own certificate, if it has one from the control plane.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateStatus>,
    /// Whether this program generates services from a catalogue.
    pub catalogue: bool,
    /// The listeners that can wait for their first use.
    pub known: usize,
    pub loaded: usize,
    pub loads_by_dns: u64,
    pub loads_by_connection: u64,
    pub held: u64,
}

/// Loads services into the Envoys of this process. Until it is started it knows no service.
#[derive(Default)]
pub struct ServiceLoader {
    own: OnceLock<Arc<RelaySession>>,
    /// The previous Envoy of a hot restart accepts connections until it is replaced.
    predecessor: Mutex<Weak<RelaySession>>,
    /// The listeners of the Envoy before the one that serves. A failed reload needs them again.
    lingering_listeners: Mutex<Option<SavedListeners>>,
    in_use: Mutex<InUse>,
    former_names: Arc<FormerNames>,
    certificate: Mutex<CertificateWatch>,
    /// These are in use, and their batch is not over.
    queued: Mutex<BTreeSet<IpAddr>>,
    has_batch: Notify,
    /// Signals each step of a session.
    changed: watch::Sender<()>,
    loads_by_dns: AtomicU64,
    loads_by_connection: AtomicU64,
    held: AtomicU64,
}

/// What has begun a first use.
#[derive(Clone, Copy)]
enum LoadTrigger {
    Dns,
    Connection { port: u16 },
}

/// Counts a held connection until dropped.
struct HeldConnection<'a>(&'a AtomicU64);

impl Drop for HeldConnection<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Keeps a proxy on marked resources until dropped.
pub struct WithoutCatalogue(Arc<RelaySession>);

impl Drop for WithoutCatalogue {
    fn drop(&mut self) {
        self.0.ask_for_catalogue(true);
    }
}

impl ServiceLoader {
    /// Returns the session of the Envoy with this restart epoch, and that of its predecessor if its
    /// configuration was `saved`. The addresses in use are kept in `dir`.
    pub fn start(
        &self,
        mode: LoadServices,
        dir: &Path,
        epoch: u32,
        saved: Option<&Saved>,
    ) -> (Arc<RelaySession>, Option<Arc<RelaySession>>) {
        let mut in_use = self.in_use.lock();
        *in_use = InUse::read(dir, saved);
        if epoch == 0 && saved.is_none() {
            in_use.clear_file();
        }
        *self.lingering_listeners.lock() = saved.and_then(|it| it.lingering_listeners.clone());

        let of = |epoch: u32| saved.filter(|saved| saved.epoch == epoch).cloned();
        let session = |mut saved: Saved| {
            let stage = Stage::new(saved.listeners.take().unwrap_or_default());
            RelaySession::new(
                mode,
                RelayState::new(in_use.addresses.clone(), saved),
                self.changed.clone(),
                self.former_names.clone(),
                stage,
            )
        };
        let predecessor = epoch.checked_sub(1).and_then(of).map(session);
        *self.predecessor.lock() = predecessor.as_ref().map(Arc::downgrade).unwrap_or_default();
        let own = self
            .own
            .get_or_init(|| session(of(epoch).unwrap_or_default()));
        own.step(last_good::drop_expired_certificates);
        (own.clone(), predecessor)
    }

    /// Returns the session of the Envoy before the one that serves, if its listeners are known. It
    /// has those of the `predecessor` that has just been replaced, or else the saved ones.
    pub fn lingering(&self, predecessor: Option<Arc<RelaySession>>) -> Option<Arc<RelaySession>> {
        let mut listeners = self.lingering_listeners.lock();
        if let Some(predecessor) = predecessor {
            *listeners = Some(predecessor.read_stage(Stage::save_inbounds));
        }
        listeners.clone().map(RelaySession::lingering)
    }

    /// The Envoy before the one that serves has exited.
    pub fn forget_lingering(&self) {
        *self.lingering_listeners.lock() = None;
    }

    /// Passes the addresses that are first used on to the sessions, until dropped. Those that come
    /// during a batch form the next one.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.has_batch.notified().await;
            let batch = self.queued.lock().clone();
            let started = Instant::now();
            let deadline = started + BATCH_TIMEOUT;

            tracing::debug!(target: LOG_TARGET, ips = ?batch, "announcing first uses to the node");
            for session in self.sessions() {
                session.step(|state| batch.iter().for_each(|ip| state.announce(*ip)));
                session.ask_for_batch();
            }
            let is_current = || {
                !self
                    .sessions()
                    .any(|session| session.read(RelayState::awaits_batch))
            };
            if timeout_at(deadline, self.until(is_current)).await.is_err() {
                tracing::info!(
                    target: LOG_TARGET,
                    "the control plane has not answered within {BATCH_TIMEOUT:?}, so first uses \
                     do not wait for it until it does"
                );
                self.sessions()
                    .for_each(|session| session.step(RelayState::give_up_batch));
            }

            tracing::debug!(
                target: LOG_TARGET,
                ips = ?batch,
                waited = ?started.elapsed(),
                "loading services into Envoy"
            );
            for session in self.sessions() {
                session.step(|state| batch.iter().for_each(|ip| state.load(*ip)));
            }
            let is_loaded = || {
                batch
                    .iter()
                    .all(|ip| !self.progress(*ip, None).contains(&LoadProgress::Pending))
            };
            let _ = timeout_at(deadline, self.until(is_loaded)).await;
            self.queued.lock().retain(|ip| !batch.contains(ip));
            self.changed.send_replace(());
        }
    }

    /// Whether the proxy has asked for services on first use.
    pub fn is_on_first_use(&self) -> bool {
        self.own.get().is_some_and(|own| own.is_on_first_use())
    }

    fn sessions(&self) -> impl Iterator<Item = Arc<RelaySession>> {
        let predecessor = self.predecessor.lock().upgrade();
        self.own.get().cloned().into_iter().chain(predecessor)
    }

    fn progress(&self, ip: IpAddr, port: Option<u16>) -> Vec<LoadProgress> {
        self.sessions()
            .map(|session| session.read(|state| state.progress(ip, port)))
            .collect()
    }

    fn is_postponed(&self, ip: IpAddr) -> bool {
        self.sessions()
            .any(|session| session.read(|state| state.is_postponed(ip)))
    }

    fn is_queued(&self, ip: IpAddr) -> bool {
        self.queued.lock().contains(&ip)
    }

    /// Waits until a step of a session has made the condition true.
    pub async fn until(&self, is_done: impl Fn() -> bool) {
        let mut changes = self.changed.subscribe();
        while !is_done() && changes.changed().await.is_ok() {}
    }

    /// Returns false if no service has this address.
    fn note_use(&self, ip: IpAddr, trigger: LoadTrigger) -> bool {
        let (trigger, port, loads) = match trigger {
            LoadTrigger::Dns => ("dns", None, &self.loads_by_dns),
            LoadTrigger::Connection { port } => {
                ("connection", Some(port), &self.loads_by_connection)
            }
        };

        let is_known = self
            .progress(ip, port)
            .iter()
            .any(|progress| *progress != LoadProgress::Absent);
        if is_known && self.in_use.lock().insert(ip) {
            tracing::debug!(target: LOG_TARGET, %ip, trigger, "a service has its first use");
            loads.fetch_add(1, Relaxed);
            self.queued.lock().insert(ip);
            self.has_batch.notify_one();
        }
        is_known
    }

    /// The addresses that the catalogue has for a name in lower case.
    pub fn resolve(&self, name: &str) -> Vec<IpAddr> {
        self.sessions()
            .find_map(|session| session.read(|state| Some(state.names()?.resolve(name))))
            .unwrap_or_else(|| self.former_names.resolve(name))
    }

    /// Has the control plane send all services and DNS names in place of the catalogue, for a next
    /// program that would not read it.
    pub async fn leave_catalogue(&self) -> Option<WithoutCatalogue> {
        let session = self.own.get().filter(|_| self.is_on_first_use())?;
        let guard = WithoutCatalogue(session.clone());
        session.ask_for_catalogue(false);
        self.until(|| !session.read(RelayState::has_catalogue))
            .await;
        Some(guard)
    }

    /// Says why a service that the previous Envoy serves cannot be generated for the new one.
    pub fn lost_service(&self) -> Option<String> {
        let predecessor = self.predecessor.lock().upgrade()?;
        let failures: Vec<_> = self.own.get()?.read(|state| state.failures().collect());
        let is_served = |ip| predecessor.read(|old| old.progress(ip, None)) == LoadProgress::Loaded;
        failures
            .into_iter()
            .find_map(|(ip, reason)| is_served(ip).then_some(reason))
    }

    /// Loads the services that a DNS answer leads to.
    pub async fn load_for_query(&self, addresses: &[IpAddr]) {
        let known: Vec<IpAddr> = addresses
            .iter()
            .map(IpAddr::to_canonical)
            .filter(|ip| self.note_use(*ip, LoadTrigger::Dns))
            .collect();
        let is_done = |ip: &IpAddr| {
            let progress = self.progress(*ip, None);
            !self.is_queued(*ip)
                && (self.is_postponed(*ip)
                    || progress.contains(&LoadProgress::Loaded)
                    || !progress.contains(&LoadProgress::Pending))
        };
        if known.iter().all(is_done) {
            return;
        }

        let started = Instant::now();
        let _ = timeout(DNS_TIMEOUT, self.until(|| known.iter().all(is_done))).await;
        for ip in &known {
            tracing::debug!(
                target: LOG_TARGET,
                %ip,
                progress = ?self.progress(*ip, None),
                elapsed = ?started.elapsed(),
                "a DNS answer has ended its wait"
            );
        }
    }

    /// Loads the service of a held connection, and returns whether Envoy has a listener for it.
    pub async fn load_for_connection(&self, destination: SocketAddr) -> bool {
        let ip = destination.ip().to_canonical();
        let port = Some(destination.port());
        let trigger = LoadTrigger::Connection {
            port: destination.port(),
        };
        if !self.note_use(ip, trigger) {
            return false;
        }

        tracing::debug!(target: LOG_TARGET, %destination, "a connection waits for its service");
        let started = Instant::now();
        self.held.fetch_add(1, Relaxed);
        let _holding = HeldConnection(&self.held);
        let is_loaded = || self.progress(ip, port).contains(&LoadProgress::Loaded);
        let is_settled = || {
            self.progress(ip, port)
                .iter()
                .all(|progress| *progress <= LoadProgress::Loaded)
        };
        self.until(|| !self.is_queued(ip) && (is_loaded() || is_settled()))
            .await;
        let _ = timeout(OTHER_ENVOY_TIMEOUT, self.until(is_settled)).await;
        if self.is_postponed(ip) {
            let _ = timeout(OTHER_ENVOY_WARMING_TIMEOUT, self.until(is_settled)).await;
        }

        tracing::debug!(
            target: LOG_TARGET,
            %destination,
            progress = ?self.progress(ip, port),
            elapsed = ?started.elapsed(),
            "a connection has ended its wait"
        );
        is_loaded()
    }

    /// Returns what the next Envoy needs to start without the control plane, or the next program to
    /// serve this one.
    pub fn save(&self) -> Option<Saved> {
        self.save_of(self.own.get()?, 0)
    }

    /// Returns what the previous Envoy, which has this restart epoch, has been given until now.
    /// That is unknown if it has no session.
    pub fn save_predecessor(&self, epoch: u32) -> Option<Saved> {
        let predecessor = self.predecessor.lock().upgrade()?;
        self.save_of(&predecessor, epoch)
    }

    fn save_of(&self, session: &RelaySession, epoch: u32) -> Option<Saved> {
        let saved = session.read(|state| state.is_complete().then(|| state.save()))?;
        Some(Saved {
            epoch,
            in_use: self
                .in_use
                .lock()
                .addresses
                .iter()
                .map(IpAddr::to_string)
                .collect(),
            listeners: Some(session.read_stage(Stage::save)),
            lingering_listeners: self.lingering_listeners.lock().clone(),
            ..saved
        })
    }

    /// The session of this program's own Envoy.
    pub fn session(&self) -> Option<&Arc<RelaySession>> {
        self.own.get()
    }

    /// Whether Envoy lacks a listener or cluster only because it has not been used.
    pub fn is_held_back(&self, name: &str) -> bool {
        self.own
            .get()
            .is_some_and(|session| session.read(|state| state.is_held_back(name)))
    }

    /// Envoy's own `control_plane.connected_state` is about its stream to the relay. This is `None`
    /// if it has none.
    pub fn is_connected(&self) -> Option<bool> {
        self.own.get().map(|session| session.is_connected())
    }

    pub fn status(&self) -> RelayStatus {
        let Some(session) = self.own.get() else {
            return RelayStatus::default();
        };
        let (known, loaded) = session.read(|state| state.counts());
        RelayStatus {
            mode: if !session.is_on_first_use() || session.is_feature_unknown() {
                LoadServices::All
            } else {
                LoadServices::OnFirstUse
            },
            connected: self.is_connected(),
            stale: self.is_stale(),
            certificate: self.certificate.lock().status,
            catalogue: session.read(RelayState::has_catalogue),
            known,
            loaded,
            loads_by_dns: self.loads_by_dns.load(Relaxed),
            loads_by_connection: self.loads_by_connection.load(Relaxed),
            held: self.held.load(Relaxed),
        }
    }
}
