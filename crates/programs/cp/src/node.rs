//! One node of the control plane: starts everything, waits for its end, stops everything.

mod access;
mod api;
mod defaults;
mod dp;
mod gui;
mod identity;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod mads;
#[cfg(not(feature = "kubernetes"))]
mod no_kubernetes;
mod outside;
mod proxy_runtime;
mod reload;
mod settings_trial;
mod stored_state;
mod tasks;
/// The address at which Pods call the API server. The kubelet gives it to every Pod in these
/// variables.
fn api_server_of_pods() -> Option<std::net::SocketAddr> {
    let variable = |name: &str| std::env::var(name).ok();
    Some(std::net::SocketAddr::new(
        variable("KUBERNETES_SERVICE_HOST")?.parse().ok()?,
        variable("KUBERNETES_SERVICE_PORT")?.parse().ok()?,
    ))
}

#[cfg(test)]
mod tests;
mod zones;

pub use settings_trial::try_settings;

use crate::{
    RunArgs, bundle,
    cluster::{self, Agreement, Monitor, Readiness, ReloadError, Reporter},
    diagnostics::Diagnostics,
    envoy_admin::EnvoyAdmin,
    listen,
    readers::Readers,
    telemetry::Telemetry,
};
use anyhow::{Context, Result, anyhow};
use ikada_cluster::ClusterNode;
use ikada_config::{Config, ProxyAuth};
#[cfg(feature = "kubernetes")]
use ikada_k8s::Runtime as KubernetesRuntime;
use ikada_model::Mode;
use ikada_profiler::Tasks;
use ikada_proxies::{Proxies, ProxiesOptions};
use ikada_raft::RaftStore;
use ikada_request_budget::Load;
use ikada_world::Replicator;
#[cfg(not(feature = "kubernetes"))]
use no_kubernetes::KubernetesRuntime;
use outside::{Certificates, Listeners, Outside, StopSignals};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// How long open API requests may take to end at shutdown.
const API_GRACE: Duration = Duration::from_secs(5);

/// What proxies get before the node has caught up.
const NOT_YET: &str =
    "this control plane is not ready yet; GET /ready on its diagnostics port says why\n";

/// Version of the contract that clients see.
const KUMA_VERSION: &str = "2.14.3";

fn hostname() -> String {
    nix::unistd::gethostname()
        .ok()
        .and_then(|h| h.into_string().ok())
        .filter(|h| !h.is_empty())
        .unwrap_or_else(|| "localhost".into())
}

/// This node was removed, or its cluster was replaced: starting it again cannot help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Removed(String);

/// Whether that is why a run ended, or why a start is refused.
pub fn is_removed(error: &anyhow::Error) -> bool {
    error.is::<Removed>()
        || matches!(
            error.downcast_ref(),
            Some(ikada_cluster::StartError::Removed(_))
        )
}

fn process_variables() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)))
        .collect()
}

/// Returns the settings of a run, and the warnings about them.
fn load_config(args: &RunArgs, env: Vec<(String, String)>) -> Result<(Config, Vec<String>)> {
    let (mut config, mut warnings) = Config::load(args.config_file.as_deref(), env, &args.flags())?;
    if config.kubernetes.is_some() && !cfg!(feature = "kubernetes") {
        return Err(anyhow!(
            "environment: this ikada-cp was built without the cargo feature `kubernetes`; use the \
             packages, or the default features"
        ));
    }
    defaults::validate(&config.default_resources)?;
    if args.api_only {
        config.multizone.server = None;
    }

    warnings.extend(config.open_ports_warning());
    Ok((config, warnings))
}

/// Runs a control plane until SIGTERM, SIGINT or a fatal fault of the store. SIGHUP reloads it.
pub async fn run(args: &RunArgs) -> Result<()> {
    // Signals come first, because a stop during a slow start must be orderly too.
    let hangups = signal(SignalKind::hangup()).context("cannot handle signals")?;
    run_with(
        args,
        process_variables(),
        StopSignals::new()?,
        Some(hangups),
    )
    .await
}

/// Runs a control plane with the variables `env` until `stop` is cancelled. It reads no variables
/// of the process and handles no signals.
pub async fn run_until(
    args: &RunArgs,
    env: Vec<(String, String)>,
    stop: CancellationToken,
) -> Result<()> {
    run_with(args, env, StopSignals::Token(stop), None).await
}

async fn run_with(
    args: &RunArgs,
    env: Vec<(String, String)>,
    mut stop_signals: StopSignals,
    hangups: Option<Signal>,
) -> Result<()> {
    let (config, warnings) = load_config(args, env.clone())?;
    crate::logging::set_level(config.log_level)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if config.core_dumps {
        ikada_profiler::allow_core_dumps(true);
    }
    ikada_issuers::Machine::install(
        &config.external_ca.allowed_addresses,
        config.external_ca.credentials_dir.clone(),
    );
    let mut listeners = Listeners::bind(&config)?;
    let hostname = hostname();
    let connections = listen::connection_budget();
    let certificates = Certificates::new(&config);
    let outside = Outside {
        tracker: TaskTracker::new(),
        stop: CancellationToken::new(),
        connections,
        certificates,
        reload_error: ReloadError::default(),
    };
    if let Some(hangups) = hangups {
        let reload = reload::Reload {
            args: args.clone(),
            variables: env,
            config: config.clone(),
            certificates: outside.certificates.files.clone(),
            error: outside.reload_error.clone(),
        };
        let stop = outside.stop.clone();
        tokio::spawn(stop.run_until_cancelled_owned(reload.run(hangups)));
    }

    // Before the store: a node may wait long for its cluster, and should say so.
    let zone = if config.mode == Mode::Global {
        "Global"
    } else {
        &config.zone
    };
    let readers = Readers::new(config.public_metrics);
    let diagnostics = Diagnostics::new(zone, config.debug.clone(), readers);
    if let Some(l) = listeners.diagnostics.take() {
        outside.diagnostics(l, diagnostics.clone(), config.diagnostics_tls.as_ref())?;
    }
    let result = with_store(
        args,
        config,
        hostname,
        listeners,
        &outside,
        &diagnostics,
        &mut stop_signals,
    )
    .await;
    outside.stop.cancel();
    outside.tracker.close();
    outside.tracker.wait().await;
    result?;
    tracing::info!("stopped");
    Ok(())
}

async fn with_store(
    args: &RunArgs,
    mut config: Config,
    hostname: String,
    listeners: Listeners,
    outside: &Outside,
    diagnostics: &Arc<Diagnostics>,
    signals: &mut StopSignals,
) -> Result<()> {
    if let Some(file) = &args.config_file {
        cluster::refuse_second_cluster(&config, file)?;
    }
    let proxy_runtime = proxy_runtime::ProxyRuntime::start()?;
    // A file that cannot be opened must not stop a node after it has joined. But nothing may be
    // written into a data directory before the store has accepted it.
    let is_audit_in_data_dir = config.access_control.is_audit_in_data_dir;
    let mut audit = None;
    if !is_audit_in_data_dir {
        audit = access::open_audit(&config, &hostname)?;
    }
    let cluster = tokio::select! {
        started = cluster::start(&config, &hostname) => started?,
        name = signals.wait() => { tracing::info!(
            signal = name,
            "stopping before the store was open"
        ); return Ok(()) }
    };
    outside.certificates.files.record_in(&config.data_dir);
    if is_audit_in_data_dir {
        audit = access::open_audit(&config, &hostname)?;
    }
    if config.raft.settings != *cluster.settings() {
        // Applied to the whole cluster: the name of a profile would say something else.
        config.raft.settings = cluster.settings().clone();
        config.raft.profile = "custom".to_owned();
    }
    let store = cluster.store();
    diagnostics.store.set(store.clone()).ok();
    let is_global = config.mode == Mode::Global;
    let own_store = Arc::downgrade(&store);
    ikada_issuers::install_peers(move || {
        let members = own_store
            .upgrade()
            .map(|store| store.status().members.len());
        is_global || members.is_some_and(|count| count > 1)
    });
    let recording =
        access::Recording::start(audit.clone(), store.clone(), &diagnostics.debug.tasks);
    let config = Arc::new(config);
    let instance_id = format!(
        "{hostname}-{}",
        uuid::Uuid::new_v4()
            .simple()
            .to_string()
            .get(..4)
            .unwrap_or("0000")
    );
    let telemetry = Telemetry::start(
        &config,
        (&hostname, &instance_id),
        &store,
        diagnostics,
        &outside.tracker,
        &outside.stop,
    );
    let instance = (config.clone(), instance_id.clone());
    diagnostics.instance.set(instance).ok();
    let node = Node {
        agreement: Agreement::new(store.clone(), config.clone(), instance_id),
        hostname,
        store,
        cluster: cluster.clone(),
        config,
        tracker: TaskTracker::new(),
        stop: CancellationToken::new(),
        lost: CancellationToken::new(),
        proxy_runtime: proxy_runtime.handle.clone(),
        load: Load::new(crate::memory::ProcessMemory),
        cloud_failures: Arc::default(),
        kubernetes: Arc::default(),
        audit,
        telemetry,
    };
    let result = node
        .serve(args, listeners, outside, diagnostics, signals)
        .await;
    node.stop.cancel();
    node.tracker.close();
    node.tracker.wait().await;
    let closed = cluster.shutdown().await;
    recording.finish().await;
    result?;
    closed.map_err(|e| anyhow!("{e}"))
}

#[derive(Clone)]
struct Node {
    hostname: String,
    store: Arc<RaftStore>,
    cluster: Arc<ClusterNode>,
    /// As this node is configured.
    config: Arc<Config>,
    /// The configuration with the settings of the other members applied.
    agreement: Arc<Agreement>,
    tracker: TaskTracker,
    stop: CancellationToken,
    /// A task that the node cannot do without has ended.
    lost: CancellationToken,
    proxy_runtime: tokio::runtime::Handle,
    /// The memory budget that the requests of REST, xDS, HDS and KDS share.
    load: Load,
    cloud_failures: Arc<ikada_cloud::Failures>,
    /// It is set when the node has connected to Kubernetes.
    kubernetes: Arc<std::sync::OnceLock<std::sync::Weak<KubernetesRuntime>>>,
    audit: Option<Arc<ikada_access::audit::Audit>>,
    telemetry: Arc<Telemetry>,
}

/// What the listeners and the background tasks of a node share.
struct Services<'a> {
    outside: &'a Outside,
    diagnostics: &'a Diagnostics,
    /// The flag `--api-only`.
    api_only: bool,
    proxies: Arc<Proxies>,
    envoys: Arc<EnvoyAdmin>,
    reporter: Arc<Reporter>,
    /// Proxies and Prometheus get 503 until this is set, so that they go to a node with a newer
    /// state. See [`Node::open`].
    is_open: Arc<AtomicBool>,
    /// It is cancelled when the node has caught up.
    prepared: CancellationToken,
}

impl Services<'_> {
    fn tasks(&self) -> &Tasks {
        &self.diagnostics.debug.tasks
    }
}

impl Node {
    /// Why the node has to end by itself, if it ever has.
    async fn ended(&self) -> anyhow::Error {
        let mut fatal = self.store.fatal();
        let mut removed = self.cluster.ended();
        tokio::select! {
            fault = fatal.wait_for(Option::is_some) => match fault.ok().and_then(|f| f.clone()) {
                Some(fault) => anyhow!("the store left service: {fault}"),
                None => anyhow!("the store left service"),
            },
            why = removed.wait_for(Option::is_some) => match why.ok().and_then(|w| w.clone()) {
                Some(why) => Removed(why).into(),
                None => anyhow!("this node left its cluster"),
            },
            () = self.lost.cancelled() => anyhow!("the task that configures proxies has stopped; please report it with the log"),
        }
    }

    /// Waits for something of the start. `None`: the process is to stop.
    async fn starting<T>(
        &self,
        what: impl Future<Output = Result<T>>,
        signals: &mut StopSignals,
    ) -> Result<Option<T>> {
        tokio::select! {
            done = what => done.map(Some),
            name = signals.wait() => { tracing::info!(signal = name, "stopping"); Ok(None) }
            why = self.ended() => Err(why),
        }
    }

    /// Until the store has caught up with a leader.
    async fn caught_up(&self, diagnostics: &Diagnostics) -> Result<()> {
        let mut ready = self.store.ready();
        let mut changes = self.store.watch_status();
        let mut logged = tokio::time::Instant::now();
        let mut pause = Duration::from_secs(1);
        loop {
            if *ready.borrow_and_update() {
                return Ok(());
            }
            let why = match self.store.snapshot_bytes_received() {
                Some(bytes) => ikada_installer::SnapshotProgress::from_bytes(bytes).to_string(),
                None => self.store.why_stale(),
            };
            // The wait may last for days.
            if logged.elapsed() >= pause {
                tracing::info!("not ready: {why}");
                logged = tokio::time::Instant::now();
                pause = (pause * 2).min(Duration::from_secs(60));
            }
            diagnostics.readiness.send_replace(Readiness::waiting(why));
            tokio::select! {
                changed = ready.changed() => changed.context("the store ended")?,
                _ = changes.changed() => {}
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
            }
        }
    }

    /// Takes the node through the stages of its life. Their order decides what operators and
    /// proxies can reach while it starts.
    async fn serve(
        &self,
        args: &RunArgs,
        listeners: Listeners,
        outside: &Outside,
        diagnostics: &Diagnostics,
        signals: &mut StopSignals,
    ) -> Result<()> {
        cluster::former::require_same_access(&self.store, &self.config)?;

        let proxies = Proxies::new(
            self.store.clone(),
            self.proxies_options(self.agreement.instance()),
            diagnostics.metrics.clone(),
        );
        proxies.trace_with(self.telemetry.tracer.clone());
        if let Some(audit) = &self.audit {
            proxies.audit_with(audit.clone());
        }
        if !args.api_only {
            self.follow_cluster_settings(diagnostics, &proxies);
        }
        self.run_certificate_issuer(outside, &diagnostics.debug.tasks)?;
        if self.config.raft.stateful_set.is_some() {
            let lead = cluster::formation::lead(
                self.config.clone(),
                self.cluster.clone(),
                outside.certificates.for_clients(&self.config)?,
            );
            self.tracker
                .spawn(self.stop.clone().run_until_cancelled_owned(lead));
        }
        if let Some(path) = &args.load
            && self
                .starting(self.load_bundle(path, diagnostics), signals)
                .await?
                .is_none()
        {
            return Ok(());
        }

        // The ports answer before the node is ready, because an operator has to see why it is not.
        let prepared = CancellationToken::new();
        let monitor = Monitor::start(
            self.cluster.clone(),
            self.agreement.clone(),
            diagnostics.metrics.clone(),
        );
        diagnostics.monitor.set(monitor.clone()).ok();
        let services = Services {
            outside,
            diagnostics,
            api_only: args.api_only,
            envoys: self.envoy_admin(&proxies),
            reporter: self.run_checks_and_backups(
                outside,
                diagnostics,
                &proxies,
                monitor,
                prepared.clone(),
            ),
            proxies,
            is_open: Arc::default(),
            prepared,
        };
        let mads = listeners.mads.as_ref().and_then(|l| l.local_addr().ok());
        #[cfg(feature = "kubernetes")]
        self.serve_kubernetes(listeners.webhooks, &services).await?;
        self.serve_api(listeners.api, &services)?;
        self.serve_proxies(listeners.dp, &services)?;
        self.serve_mads(listeners.mads, &services)?;
        let started = self.starting(self.prepare(&services), signals).await;
        if !matches!(started, Ok(Some(()))) {
            services.proxies.begin_stop();
            return started.map(drop);
        }
        self.open(&services);
        services.prepared.cancel();

        self.run_background_tasks(listeners.kds, &services)?;
        // This task ends after the streams, to record how they ended.
        let insights_stop = CancellationToken::new();
        let insights = tokio::spawn(diagnostics.debug.tasks.named(
            "insights",
            services.proxies.clone().run_insights(insights_stop.clone()),
        ));
        self.become_ready(diagnostics, mads);

        let end = tokio::select! {
            name = signals.wait() => { tracing::info!(
                signal = name,
                "stopping: waiting for open requests to finish"
            ); Ok(()) }
            why = self.ended() => Err(why),
        };
        self.drain(&services, end.is_ok()).await;
        insights_stop.cancel();
        insights.await.ok();
        end
    }

    /// Applies the settings of the other members to this node, now and whenever they change.
    fn follow_cluster_settings(&self, diagnostics: &Diagnostics, proxies: &Arc<Proxies>) {
        self.agreement.refresh();
        self.tracker.spawn(diagnostics.debug.tasks.named(
            "settings of the cluster",
            self.agreement.clone().run(self.stop.clone()),
        ));
        let proxies = proxies.clone();
        self.agreement.follow(move |config| {
            proxies.require(config);
            proxies.derive_reachable_services(config.auto_reachable_services);
        });
        diagnostics.agreement.set(self.agreement.clone()).ok();
    }

    async fn load_bundle(&self, path: &Path, diagnostics: &Diagnostics) -> Result<()> {
        self.caught_up(diagnostics).await?;
        let n = bundle::load(&*self.store, path).await?;
        tracing::info!(resources = n, file = %path.display(), "bundle loaded");
        Ok(())
    }

    /// Prepares the store, and opens the node meanwhile if no quorum returns.
    async fn prepare(&self, services: &Services<'_>) -> Result<()> {
        let mut prepared = std::pin::pin!(self.prepare_store(services));
        tokio::select! {
            result = &mut prepared => return result,
            () = self.stored_state_is_needed() => {}
        }

        tracing::warn!(
            revision = self.store.world().revision(),
            "this node cannot catch up and knows no fit member, so it serves proxies from its \
             stored state and renews their certificates"
        );
        self.open(services);
        prepared.await
    }

    /// Begins to serve proxies and Prometheus, unless the node does already.
    fn open(&self, services: &Services<'_>) {
        if !services.is_open.swap(true, Ordering::Relaxed) {
            let proxies = &services.proxies;
            services.diagnostics.proxies.set(proxies.clone()).ok();
            self.run_proxy_tasks(services.tasks(), proxies);

            let sharing = cluster::share_waiting_proxies(self.store.clone(), proxies.clone());
            self.spawn_until_stop(services.tasks(), "waiting proxies", sharing);
        }
    }

    /// Waits until the store has caught up and the members agree on their identity, then creates
    /// the default resources.
    async fn prepare_store(&self, services: &Services<'_>) -> Result<()> {
        cluster::waiting(
            "waiting for the cluster",
            self.caught_up(services.diagnostics),
        )
        .await?;
        if !services.api_only {
            self.run_announcement(services.tasks());
            cluster::waiting(
                "waiting for the settings of the other members",
                self.agree_on_identity(services.diagnostics),
            )
            .await;
            self.defaults().await;
            self.run_internal_keys(services.tasks());
            self.access_defaults(services.tasks()).await;
        }
        Ok(())
    }

    /// Starts what needs a store that has caught up: the sync of zones, and the controllers.
    fn run_background_tasks(
        &self,
        kds: Option<TcpListener>,
        services: &Services<'_>,
    ) -> Result<()> {
        if let Some(server) = self
            .config
            .multizone
            .server
            .as_ref()
            .filter(|server| server.tls_rules.is_some())
        {
            services.reporter.watch_certificate(
                "the KDS server",
                services.outside.certificates.of(server.tls.as_ref())?,
            );
        }
        if let Some(tls) = &self.config.diagnostics_tls {
            services.reporter.watch_certificate(
                "the diagnostics server",
                services.outside.certificates.of(tls.files.as_ref())?,
            );
        }
        if !services.api_only {
            self.run_sync(
                kds,
                services.outside,
                services.diagnostics,
                services.envoys.clone(),
            )?;
            self.run_leader_tasks(services.tasks(), &services.proxies);
            self.run_events(services.tasks(), &services.proxies);
        }
        Ok(())
    }

    /// Tells probes, the log and systemd that the node serves.
    fn become_ready(&self, diagnostics: &Diagnostics, mads: Option<SocketAddr>) {
        let readiness = cluster::watch(
            self.store.clone(),
            diagnostics.readiness.clone(),
            self.stop.clone(),
        );
        self.tracker
            .spawn(diagnostics.debug.tasks.named("readiness", readiness));
        diagnostics
            .readiness
            .send_replace(Readiness::current(&self.store));
        self.announce(mads);
        sd_notify::notify(&[
            sd_notify::NotifyState::Ready,
            sd_notify::NotifyState::Status("serving"),
        ])
        .ok();
    }

    /// Stops the listeners and tasks, and waits for open requests. After a requested stop, a leader
    /// first transfers its leadership.
    async fn drain(&self, services: &Services<'_>, is_requested: bool) {
        sd_notify::notify(&[sd_notify::NotifyState::Stopping]).ok();
        services.diagnostics.stopping();
        if is_requested {
            cluster::formation::leave_if_surplus(&self.config, &self.cluster).await;
            cluster::hand_over(&self.cluster).await;
        }
        services.proxies.begin_stop();
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }

    fn announce(&self, mads: Option<SocketAddr>) {
        let c = &self.config;
        let text = |a: Option<SocketAddr>| a.map_or_else(|| "off".to_owned(), |a| a.to_string());
        tracing::info!(
            mode = c.mode.as_str(),
            zone = c.zone,
            api = text(c.api.http),
            api_tls = text(c.api.https),
            dp_server = text(c.dp.as_ref().map(|d| d.address)),
            mads = text(mads),
            diagnostics = text(c.diagnostics),
            data = %absolute(&c.data_dir).display(),
            "serving"
        );
        if c.api.gui.enabled && !ikada_gui::is_built() {
            tracing::info!(
                "This program was built without the GUI. To get it, install the packages, or run \
                 `make gui` before you build."
            );
        }
        if let Some(hint) = crate::first_steps::first_proxy(c) {
            tracing::info!("{hint}");
        }
    }

    fn proxies_options(&self, instance_id: &str) -> ProxiesOptions {
        let c = &self.config;
        let mut settings = ikada_envoy::Settings {
            zone: c.zone.clone(),
            readiness_port: c.readiness_port,
            dns_domain: c.dns_domain.clone(),
            spire_socket: c.spire_socket.clone(),
            control_plane_ports: c.locally_trusting_ports(),
            service_vip_port: c.service_vip_port,
            auto_reachable_services: c.auto_reachable_services,
            virtual_ip_pools: [
                &c.legacy_cidr,
                &c.mesh_service_cidr,
                &c.mesh_external_service_cidr,
                &c.mesh_multi_zone_service_cidr,
            ]
            .map(String::clone)
            .into(),
            api_server: c.kubernetes.as_ref().and_then(|_| api_server_of_pods()),
            budget: ikada_envoy::Budget {
                bytes: c.generation_bytes,
                steps: c.generation_steps,
            },
            ..ikada_envoy::Settings::default()
        };
        if let Some(cidrs) = &c.known_internal_cidrs {
            settings.known_internal_cidrs.clone_from(cidrs);
        }
        ProxiesOptions {
            mode: c.mode,
            zone: c.zone.clone(),
            instance_id: instance_id.to_owned(),
            require_token: c.dp.as_ref().is_none_or(|d| d.dp_auth == ProxyAuth::Token),
            token_keys: c
                .dp
                .as_ref()
                .map(|d| d.token_keys.clone())
                .unwrap_or_default(),
            settings,
            refresh_interval: c.refresh_interval,
            batch_interval: ikada_proxies::BATCH_INTERVAL,
            small_mesh: ikada_proxies::SMALL_MESH,
            zone_proxies: c.zone_proxies.clone(),
            insights: c.insights.clone(),
            health: c.health.clone(),
            load: self.load.clone(),
        }
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}
