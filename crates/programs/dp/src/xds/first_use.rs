//! Gathers first uses into batches for the relay, and lets a DNS query or a connection wait until
//! Envoy has its service.

use super::{
    LOG_TARGET, PartContext, RelayDriver, detour, hold, in_use::InUseFile, say_all_is_loaded,
};
use crate::{
    envoy::{
        bootstrap::{EnvoyBootstrap, XdsMode},
        library::{Library, LibrarySettings},
    },
    host::sockets::listen_for_questions,
};
use anyhow::Context;
use ikada_dp_common::admin::AdminAddress;
use ikada_relay::{EnvoyRole, LoadProgress, RelayEvent, SessionEvent};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};

/// During a hot restart either Envoy may get a held connection. It waits this long for the slower
/// one.
const OTHER_ENVOY_TIMEOUT: Duration = Duration::from_secs(5);
/// It waits this much longer if the slower one's listener waits for a cluster to warm.
const OTHER_ENVOY_WARMING_TIMEOUT: Duration = Duration::from_secs(12);
/// A first use waits this long for the control plane's newest changes, and for the services that
/// were first used before it.
const BATCH_TIMEOUT: Duration = Duration::from_millis(250);

pub struct FirstUseConfig<'a> {
    pub epoch: u32,
    /// It is `None` unless the library is to hold connections.
    pub library: Option<&'a LibrarySettings>,
    /// The admin API of the new Envoy is here during a takeover.
    pub next_admin: AdminAddress,
}

/// Starts what loads each listed address at its first use, and each service if Envoy has that mode.
/// Returns the library that holds Envoy's connections meanwhile.
#[tracing::instrument(name = "first_use", level = "debug", skip_all)]
pub fn start(
    config: FirstUseConfig<'_>,
    bootstrap: &mut EnvoyBootstrap,
    context: &mut PartContext<'_>,
) -> anyhow::Result<Option<Library>> {
    let PartContext { dir, driver, tasks } = context;
    let is_on_first_use = bootstrap.mode() == XdsMode::FirstUse;
    if config.library.is_some() && !bootstrap.mode().has_relay() {
        say_all_is_loaded("the control plane does not use delta xDS");
    }

    // The previous Envoy may have lists although this one has none.
    let library = config.library.filter(|_| bootstrap.mode().has_relay());
    driver
        .keep_lists(dir.path(), config.epoch, library.is_some())
        .context("cannot write to the work directory")?;
    if !is_on_first_use && library.is_none() {
        return Ok(None);
    }

    let mut admins = Vec::from_iter(bootstrap.admin().cloned());
    admins.push(config.next_admin);
    tasks.spawn(driver.clone().load_first_uses());
    tasks.spawn(driver.clone().watch_warming(admins, config.epoch));

    if is_on_first_use {
        let listener = listen_for_questions(dir, detour::HOLD_SOCKET)?;
        tasks.spawn(detour::serve_detour(listener, driver.clone()));
        detour::add_detour(bootstrap, dir)?;
    }

    library
        .map(|settings| hold::start(settings, config.epoch, context))
        .transpose()
        .context("cannot hold connections until their services are loaded")
}

#[derive(Default)]
pub(super) struct FirstUses {
    file: Mutex<InUseFile>,
    /// These are in use, and their batch is not over.
    queued: Mutex<BTreeSet<IpAddr>>,
    has_batch: Notify,
    pub loads_by_dns: AtomicU64,
    pub loads_by_connection: AtomicU64,
    pub held: AtomicU64,
}

impl FirstUses {
    /// Returns the addresses that were in use before. With `is_first_envoy`, the next start gets
    /// only those that are used from now on.
    pub fn open_file(&self, dir: &Path, is_first_envoy: bool) -> BTreeSet<IpAddr> {
        let mut file = InUseFile::read(dir);
        let addresses = file.addresses().clone();
        if is_first_envoy {
            file.clear();
        }
        *self.file.lock() = file;
        addresses
    }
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
pub struct WithoutCatalogue<'a>(&'a RelayDriver);

impl Drop for WithoutCatalogue<'_> {
    fn drop(&mut self) {
        let event = SessionEvent::CatalogueWanted(true);
        self.0.handle_for(EnvoyRole::Own, event);
    }
}

impl RelayDriver {
    /// Passes the addresses that are first used on to the relay, until dropped. Those that come
    /// during a batch form the next one.
    async fn load_first_uses(self: Arc<Self>) {
        loop {
            self.first_uses.has_batch.notified().await;
            let batch = self.first_uses.queued.lock().clone();
            let started = Instant::now();
            let deadline = started + BATCH_TIMEOUT;

            tracing::debug!(target: LOG_TARGET, ips = ?batch, "announcing first uses to the node");
            self.handle(RelayEvent::FirstUsesAnnounced(batch.clone()));
            let is_current =
                || !self.is(|relay| relay.accepting().any(|it| it.state().awaits_batch()));
            if timeout_at(deadline, self.until(is_current)).await.is_err() {
                tracing::info!(
                    target: LOG_TARGET,
                    "the control plane has not answered within {BATCH_TIMEOUT:?}, so first uses \
                     do not wait for it until it does"
                );
                self.handle(RelayEvent::FirstUseAnswerOverdue);
            }

            tracing::debug!(
                target: LOG_TARGET,
                ips = ?batch,
                waited = ?started.elapsed(),
                "loading services into Envoy"
            );
            self.handle(RelayEvent::FirstUsesDue(batch.clone()));
            let is_loaded = || {
                batch
                    .iter()
                    .all(|ip| !self.progress(*ip, None).contains(&LoadProgress::Pending))
            };
            let _ = timeout_at(deadline, self.until(is_loaded)).await;

            let queued = &self.first_uses.queued;
            queued.lock().retain(|ip| !batch.contains(ip));
            self.wake_waiters();
        }
    }

    fn progress(&self, ip: IpAddr, port: Option<u16>) -> Vec<LoadProgress> {
        self.read(|relay| relay.progress(ip, port))
            .unwrap_or_default()
    }

    fn is_postponed(&self, ip: IpAddr) -> bool {
        self.is(|relay| relay.accepting().any(|it| it.state().is_postponed(ip)))
    }

    fn is_queued(&self, ip: IpAddr) -> bool {
        self.first_uses.queued.lock().contains(&ip)
    }

    /// Returns false if no service has this address.
    fn note_use(&self, ip: IpAddr, trigger: LoadTrigger) -> bool {
        let uses = &self.first_uses;
        let (trigger, port, loads) = match trigger {
            LoadTrigger::Dns => ("dns", None, &uses.loads_by_dns),
            LoadTrigger::Connection { port } => {
                ("connection", Some(port), &uses.loads_by_connection)
            }
        };

        let progress = self.progress(ip, port);
        if progress.iter().all(|it| *it == LoadProgress::Absent) {
            return false;
        }

        uses.file.lock().record(ip);
        if !self.is(|relay| relay.is_in_use(ip)) && uses.queued.lock().insert(ip) {
            tracing::debug!(target: LOG_TARGET, %ip, trigger, "a service has its first use");
            loads.fetch_add(1, Relaxed);
            uses.has_batch.notify_one();
        }
        true
    }

    /// The addresses that the catalogue has for a name in lower case.
    pub fn resolve(&self, name: &str) -> Vec<IpAddr> {
        self.read(|relay| relay.resolve(name)).unwrap_or_default()
    }

    /// Has the control plane send all services and DNS names in place of the catalogue, for a next
    /// plan without first use.
    pub async fn leave_catalogue(&self) -> Option<WithoutCatalogue<'_>> {
        if !self.is_on_first_use() {
            return None;
        }
        let guard = WithoutCatalogue(self);
        self.handle_for(EnvoyRole::Own, SessionEvent::CatalogueWanted(false));
        self.until(|| !self.is(|relay| relay.own().state().has_catalogue()))
            .await;
        Some(guard)
    }

    /// Loads the services that a DNS answer leads to, and waits for that up to `limit`.
    pub async fn load_for_query(&self, addresses: &[IpAddr], limit: Duration) {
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
        let _ = timeout(limit, self.until(|| known.iter().all(is_done))).await;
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
        if self.is(|relay| relay.is_listed(destination)) {
            self.handle(RelayEvent::ListedAddressUsed(destination));
        } else if !self.note_use(ip, trigger) {
            return false;
        }

        tracing::debug!(target: LOG_TARGET, %destination, "a connection waits for its service");
        let started = Instant::now();
        self.first_uses.held.fetch_add(1, Relaxed);
        let _holding = HeldConnection(&self.first_uses.held);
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
}
