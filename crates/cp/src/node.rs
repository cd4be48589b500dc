//! One node of the control plane: starts everything, waits for its end, stops everything.

mod access;
mod defaults;
mod gui;
mod identity;
mod mads;
mod outside;
mod tasks;
#[cfg(test)]
mod tests;
mod zones;

use crate::{
    RunArgs, bundle,
    cluster::{self, Admin, Agreement, Readiness},
    diagnostics::Diagnostics,
    dp_server::DpServer,
    inspector::Inspector,
    listen::{self, ConnectionLimiter, Peer, Reply, reply},
    socket,
    telemetry::{ApiRequest, DpRequest, Telemetry},
};
use anyhow::{Context, Result, anyhow};
use arc_swap::ArcSwap;
use axum::extract::ConnectInfo;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use ikada_api::{ApiOptions, ApiState, Index, OverTls};
use ikada_cluster::ClusterNode;
use ikada_config::{Config, ProxyAuth};
use ikada_controllers::{ServiceOptions, settle};
use ikada_model::Mode;
use ikada_proxies::{Proxies, ProxiesOptions};
use ikada_raft::RaftStore;
use ikada_request_budget::Load;
use ikada_world::Replicator;
use outside::{Certificates, Listeners, Outside, StopSignals, shown};
use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// How long open API requests may take to end at shutdown.
const API_GRACE: Duration = Duration::from_secs(5);

/// What proxies get before the node has caught up.
const NOT_YET: &str = "this control plane is not ready yet; GET /ready on its diagnostics port says why\n";

/// Version of the contract that clients see.
const KUMA_VERSION: &str = "2.14.3";

fn hostname() -> String {
    nix::unistd::gethostname().ok().and_then(|h| h.into_string().ok()).filter(|h| !h.is_empty()).unwrap_or_else(|| "localhost".into())
}

/// This node was removed from its cluster: starting it again cannot help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Removed(String);

/// Whether that is why a run ended, or why a start is refused.
pub fn is_removed(error: &anyhow::Error) -> bool {
    error.is::<Removed>() || matches!(error.downcast_ref(), Some(ikada_cluster::StartError::Removed(_)))
}

/// Runs a control plane until SIGTERM, SIGINT or a fatal fault of the store.
pub async fn run(args: &RunArgs) -> Result<()> {
    let env = std::env::vars_os().filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)));
    // Signals come first, because a stop during a slow start must be orderly too.
    run_with(args, env.collect(), StopSignals::new()?).await
}

/// Runs a control plane with the variables `env` until `stop` is cancelled. It reads no variables of the process and handles no signals.
pub async fn run_until(args: &RunArgs, env: Vec<(String, String)>, stop: CancellationToken) -> Result<()> {
    run_with(args, env, StopSignals::Token(stop)).await
}

async fn run_with(args: &RunArgs, env: Vec<(String, String)>, mut stop_signals: StopSignals) -> Result<()> {
    let (mut config, warnings) = Config::load(args.config_file.as_deref(), env, &args.flags())?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if args.api_only {
        config.multizone.server = None;
    }
    if let Some(warning) = config.open_ports_warning() {
        tracing::warn!("{warning}");
    }
    if config.core_dumps {
        ikada_profiler::allow_core_dumps(true);
    }
    let mut listeners = Listeners::bind(&config)?;
    let hostname = hostname();
    let (connections, certificates) = (listen::connection_budget(), Certificates::new(&config));
    let outside = Outside { tracker: TaskTracker::new(), stop: CancellationToken::new(), connections, certificates };
    // Before the store: a node may wait long for its cluster, and should say so.
    let zone = if config.mode == Mode::Global { "Global" } else { &config.zone };
    let diagnostics = Diagnostics::new(zone, config.debug.clone());
    if let Some(l) = listeners.diagnostics.take() {
        outside.diagnostics(l, diagnostics.clone(), config.diagnostics_tls.as_ref())?;
    }
    let result = with_store(args, config, hostname, listeners, &outside, &diagnostics, &mut stop_signals).await;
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
    let audit = access::open_audit(&config, &hostname)?;
    let cluster = tokio::select! {
        started = cluster::start(&config, &hostname) => started?,
        name = signals.wait() => { tracing::info!(signal = name, "stopping before the store was open"); return Ok(()) }
    };
    if config.raft.settings != *cluster.settings() {
        // Applied to the whole cluster: the name of a profile would say something else.
        config.raft.settings = cluster.settings().clone();
        config.raft.profile = "custom".to_owned();
    }
    let store = cluster.store();
    diagnostics.opened(store.clone());
    let recording = access::Recording::start(audit.clone(), store.clone(), &diagnostics.debug.tasks);
    let config = Arc::new(config);
    let instance_id = format!("{hostname}-{}", uuid::Uuid::new_v4().simple().to_string().get(..4).unwrap_or("0000"));
    let telemetry = Telemetry::start(&config, (&hostname, &instance_id), &store, diagnostics, &outside.tracker, &outside.stop);
    diagnostics.identified(config.clone(), instance_id.clone());
    let node = Node {
        agreement: Agreement::new(store.clone(), config.clone(), instance_id),
        hostname,
        store,
        cluster: cluster.clone(),
        config,
        tracker: TaskTracker::new(),
        stop: CancellationToken::new(),
        lost: CancellationToken::new(),
        load: Load::default(),
        audit,
        telemetry,
    };
    let result = node.serve(args, listeners, outside, diagnostics, signals).await;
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
    /// The memory budget that the requests of REST, xDS, HDS and KDS share.
    load: Load,
    audit: Option<Arc<ikada_access::audit::Audit>>,
    telemetry: Arc<Telemetry>,
}

impl Node {
    /// Why the node has to end by itself, if it ever has.
    async fn ended(&self) -> anyhow::Error {
        let (mut fatal, mut removed) = (self.store.fatal(), self.cluster.ended());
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
    async fn starting<T>(&self, what: impl Future<Output = Result<T>>, signals: &mut StopSignals) -> Result<Option<T>> {
        tokio::select! {
            done = what => done.map(Some),
            name = signals.wait() => { tracing::info!(signal = name, "stopping"); Ok(None) }
            why = self.ended() => Err(why),
        }
    }

    /// Until the store has caught up with a leader.
    async fn caught_up(&self, diagnostics: &Diagnostics) -> Result<()> {
        let (mut ready, mut changes) = (self.store.ready(), self.store.watch_status());
        let mut said = String::new();
        loop {
            if *ready.borrow_and_update() {
                return Ok(());
            }
            let why = cluster::reason(&self.store.status(), self.store.contact());
            if why != said && !said.is_empty() {
                tracing::info!("not ready: {why}");
            }
            diagnostics.readiness.send_replace(Readiness::waiting(why.clone()));
            said = why;
            tokio::select! {
                changed = ready.changed() => changed.context("the store ended")?,
                _ = changes.changed() => {}
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
            }
        }
    }

    async fn serve(
        &self,
        args: &RunArgs,
        listeners: Listeners,
        outside: &Outside,
        diagnostics: &Arc<Diagnostics>,
        signals: &mut StopSignals,
    ) -> Result<()> {
        let c = &self.config;
        let instance_id = self.agreement.instance().to_owned();
        let tasks = &diagnostics.debug.tasks;
        let proxies = Proxies::new(self.store.clone(), self.proxies_options(&instance_id), diagnostics.metrics.clone());
        proxies.trace_with(self.telemetry.tracer.clone());
        if !args.api_only {
            self.agreement.refresh();
            self.tracker.spawn(tasks.named("settings of the cluster", self.agreement.clone().run(self.stop.clone())));
            let proxies = proxies.clone();
            self.agreement.follow(move |config| {
                proxies.require(config);
                proxies.derive_reachable_services(config.auto_reachable_services);
            });
            diagnostics.agreed(self.agreement.clone());
        }
        // Proxies have their own share: clients of the API cannot take it from them, nor they from an operator.
        let budget = outside.connections;
        let (limiter, limit_setting) = (ConnectionLimiter::new(budget / 4, c.api.connections_per_address), "apiServer.connectionsPerAddress");
        let timeouts = Some(listen::Timeouts { idle: c.api.idle_timeout, write: c.api.write_timeout });
        let options =
            |name, tls, head, grace| listen::Options { name, tls, is_grpc: false, head, timeouts, limiter: limiter.clone(), limit_setting, grace };
        if let Some(issuer) = outside.certificates.issuer(c, self.store.clone(), &self.hostname)? {
            self.tracker.spawn(tasks.named("serving certificate", issuer.run(self.store.ready(), self.stop.clone())));
        }

        if let Some(path) = &args.load {
            let load = async {
                self.caught_up(diagnostics).await?;
                let n = bundle::load(&*self.store, path).await?;
                tracing::info!(resources = n, file = %path.display(), "bundle loaded");
                Ok(())
            };
            if self.starting(load, signals).await?.is_none() {
                return Ok(());
            }
        }
        // Before the node is ready: an operator has to see why it is not.
        // Half of the API's connections may wait for changes, so that there is always room for who does not.
        let api_tls = listeners.https.as_ref().map(|_| outside.certificates.of(c.api.tls.as_ref())).transpose()?;
        let shown_names = api_tls.iter().flat_map(crate::tls::Identity::names).chain(c.api.public_names());
        let names: Vec<String> = shown_names.chain(outside::known_as(c, &self.hostname)).collect();
        let (node, complete_dataplanes, waiters) = (self.clone(), !args.api_only, (budget / 8).min(4096));
        let api = move || ApiOptions { names: names.clone(), complete_dataplanes, waiters, ..node.api_options(node.agreement.instance()) };
        let state = ApiState::new(self.store.clone(), Arc::new(Inspector(proxies.clone())), api()).until(self.stop.clone()).with_load(proxies.load());
        let envoys = self.envoy_admin(&proxies);
        let mut state = state.with_envoys(envoys.clone()).with_cluster(Arc::new(Admin(self.cluster.clone(), self.agreement.clone())));
        state.prober = Some(Arc::new(self.clone()));
        let services = self.service_options();
        state.settle = Arc::new(move |world, zone| settle(world, &ServiceOptions { zone: zone.to_owned(), ..services.clone() }));
        state.enroller = Some(Arc::new(cluster::Enrollments {
            cluster: self.cluster.clone(),
            agreement: self.agreement.clone(),
            proxies: proxies.clone(),
            identity: outside.certificates.for_clients(c)?,
        }));
        state.audit.clone_from(&self.audit);
        let serving = CancellationToken::new();
        let checks = self.run_checks_and_backups(diagnostics, &proxies, serving.clone());
        api_tls.iter().for_each(|identity| checks.watch_certificate("the API", identity.clone()));
        state.rollouts = Some(envoys.rollouts());
        state.checker = Some(checks.clone());
        let state = Arc::new(ArcSwap::from_pointee(state));
        if !args.api_only {
            let state = state.clone();
            self.agreement.follow(move |_| {
                let mut next = ApiState::clone(&state.load());
                next.options = Arc::new(api());
                state.store(Arc::new(next));
            });
        }
        let telemetry = self.telemetry.clone();
        let handler = move |request: Request<Incoming>| api_request(state.load_full(), telemetry.clone(), request);
        if let Some(l) = listeners.http {
            self.tracker.spawn(tasks.named(
                "listener api",
                listen::serve(l, options("api", None, c.api.read_header_timeout, API_GRACE), handler.clone(), self.stop.clone()),
            ));
        }
        if let Some(l) = listeners.socket {
            let served = socket::serve(l, API_GRACE, handler.clone(), self.stop.clone());
            self.tracker.spawn(tasks.named("listener api-socket", served));
        }
        if let Some((l, identity)) = listeners.https.zip(api_tls) {
            let options = options("api-tls", Some(identity.server(&c.api.tls_rules)?), c.api.read_header_timeout, API_GRACE);
            let served = listen::serve(l, options, handler, self.stop.clone());
            self.tracker.spawn(tasks.named("listener api-tls", shown(Some(identity), self.stop.clone(), served)));
        }
        // Proxies are turned away until the node has caught up: what one that has been away remembers would take them back to the past.
        let open = Arc::new(AtomicBool::new(false));
        if let (Some(l), Some(dp)) = (listeners.dp, &c.dp) {
            let identity = outside.certificates.of(dp.tls.as_ref())?;
            checks.watch_certificate("the DP server", identity.clone());
            let xds = ikada_xds::Options {
                identifier: instance_id.clone(),
                nack_backoff: dp.nack_backoff,
                delta_counts: diagnostics.metrics.grpc.delta_xds.clone(),
                full_counts: diagnostics.metrics.grpc.full_xds.clone(),
                load: self.load.clone(),
                ..ikada_xds::Options::default()
            };
            let server = Arc::new(DpServer::new(
                self.store.clone(),
                proxies.clone(),
                c.bootstrap.clone(),
                c.zone.clone(),
                xds,
                identity.clone(),
                self.agreement.clone(),
            ));
            let (open, metrics) = (open.clone(), diagnostics.metrics.clone());
            let handler = move |request: Request<Incoming>| {
                let server = open.load(Ordering::Relaxed).then(|| server.clone());
                let measured = DpRequest::begin(&metrics, &request);
                async move {
                    let response = match server {
                        Some(server) => server.handle(request).await,
                        None => reply(StatusCode::SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", NOT_YET),
                    };
                    if let Some(measured) = measured {
                        measured.finish(&response);
                    }
                    response
                }
            };
            let mut o = options("dp-server", Some(identity.server(&dp.tls_rules)?), dp.read_header_timeout, dp.graceful_shutdown_timeout);
            o.timeouts = None;
            (o.limiter, o.limit_setting) = (ConnectionLimiter::new(budget / 4 * 3, dp.connections_per_address), "dpServer.connectionsPerAddress");
            self.run_rebalancing(diagnostics, &proxies, o.limiter.clone(), dp.rebalance_interval);
            let served = listen::serve(l, o, handler, self.stop.clone());
            self.tracker.spawn(tasks.named("listener dp-server", shown(Some(identity), self.stop.clone(), served)));
        }
        let mads = listeners.mads.as_ref().and_then(|l| l.local_addr().ok());
        let mads_tls = self.serve_mads(listeners.mads, outside, diagnostics, open.clone())?;
        mads_tls.into_iter().for_each(|identity| checks.watch_certificate("the MADS server", identity));
        let caught_up = cluster::waiting("waiting for the cluster", self.caught_up(diagnostics));
        if self.starting(caught_up, signals).await?.is_none() {
            return Ok(());
        }
        let defaults = async {
            self.run_announcement(tasks);
            cluster::waiting("waiting for the settings of the other members", self.agree_on_identity(diagnostics)).await;
            self.defaults().await;
            self.access_defaults(tasks).await;
            Ok(())
        };
        if !args.api_only && self.starting(defaults, signals).await?.is_none() {
            return Ok(());
        }
        open.store(true, Ordering::Relaxed);
        serving.cancel();
        if let Some(kds) = c.multizone.server.as_ref().filter(|kds| kds.tls_rules.is_some()) {
            checks.watch_certificate("the KDS server", outside.certificates.of(kds.tls.as_ref())?);
        }
        diagnostics.serving(proxies.clone());
        self.run_proxy_tasks(tasks, &proxies);
        // Ends after the streams did, to write how they ended.
        let insights_stop = CancellationToken::new();
        let insights = tokio::spawn(tasks.named("insights", proxies.clone().run_insights(insights_stop.clone())));
        if !args.api_only {
            self.run_sync(listeners.kds, outside, diagnostics, envoys)?;
            self.run_leader_tasks(tasks, &proxies);
        }
        let grace = c.raft.settings.derived().worst_failover;
        self.tracker.spawn(tasks.named("readiness", cluster::watch(self.store.clone(), diagnostics.readiness.clone(), grace, self.stop.clone())));
        diagnostics.readiness.send_replace(Readiness::default());
        self.announce(mads);
        sd_notify::notify(&[sd_notify::NotifyState::Ready, sd_notify::NotifyState::Status("serving")]).ok();

        let end = tokio::select! {
            name = signals.wait() => { tracing::info!(signal = name, "stopping: waiting for open requests to finish"); Ok(()) }
            why = self.ended() => Err(why),
        };
        sd_notify::notify(&[sd_notify::NotifyState::Stopping]).ok();
        diagnostics.stopping();
        if end.is_ok() {
            cluster::hand_over(&self.cluster).await;
        }
        proxies.begin_stop();
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
        insights_stop.cancel();
        insights.await.ok();
        end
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
            tracing::info!("This program was built without the GUI. To get it, install the packages, or run `make gui` before you build.");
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
            budget: ikada_envoy::Budget { bytes: c.generation_bytes, steps: c.generation_steps },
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
            token_keys: c.dp.as_ref().map(|d| d.token_keys.clone()).unwrap_or_default(),
            settings,
            refresh_interval: c.refresh_interval,
            zone_proxies: c.zone_proxies.clone(),
            insights: c.insights.clone(),
            health: c.health.clone(),
            load: self.load.clone(),
        }
    }

    fn api_options(&self, instance_id: &str) -> ApiOptions {
        let c = self.agreement.current();
        ApiOptions {
            mode: c.mode,
            zone: c.zone.clone(),
            read_only: c.api.read_only,
            base_path: c.api.base_path.clone(),
            root_url: c.api.root_url.clone(),
            allowed_origins: c.api.allowed_origins.clone(),
            read_timeout: c.api.read_timeout,
            localhost_is_admin: c.api.localhost_is_admin,
            anonymous_access: c.api.anonymous_access,
            user_token_issuer: c.api.user_token_issuer,
            user_token_secrets: c.api.token_keys.secrets,
            user_token_public_keys: c.api.token_keys.fixed.iter().map(|k| (k.kid.clone(), k.pem.clone())).collect(),
            dataplane_token_issuer: c.dp.as_ref().map_or(c.multizone.dp_token_issuer, |d| d.dp_token_issuer),
            zone_token_issuer: c.dp.as_ref().map_or(c.multizone.zone_token_issuer, |d| d.zone_token_issuer),
            disable_origin_label_validation: c.disable_origin_label_validation,
            unsafe_delete: c.unsafe_delete,
            access: Arc::new(c.access.clone()),
            create_mesh_routing_resources: c.create_mesh_routing_resources,
            rbac: access::rbac(&c),
            oidc: c.access_control.oidc.clone(),
            service_names: (c.dns_domain.clone(), c.service_vip_port),
            gui: c.api.gui.clone(),
            index: Index {
                hostname: self.hostname.clone(),
                instance_id: instance_id.to_owned(),
                version: KUMA_VERSION.into(),
                ..ApiOptions::default().index
            },
            config: Arc::new(c.effective()),
            ..ApiOptions::default()
        }
    }
}

fn absolute(path: &std::path::Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}

async fn api_request(state: Arc<ApiState>, telemetry: Arc<Telemetry>, mut request: Request<Incoming>) -> Reply {
    let observed = ApiRequest::begin(telemetry, &mut request);
    if let Some(reply) = gui::reply(&state.options, &request) {
        observed.finish(&reply);
        return reply;
    }
    let mut request = request.map(axum::body::Body::new);
    if let Some(peer) = request.extensions().get::<Peer>().copied() {
        request.extensions_mut().insert(ConnectInfo(peer.address));
        if peer.tls {
            request.extensions_mut().insert(OverTls);
        }
    }
    let response: Reply = ikada_api::handle(state, request).await.map(|b| b.map_err(Into::into).boxed_unsync());
    observed.finish(&response);
    response
}
