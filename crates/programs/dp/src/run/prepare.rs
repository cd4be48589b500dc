//! Starts what an Envoy needs beside it: DNS, the relay, readiness and reporting.

use super::{RunSettings, handover, pod, services::Services, takeover::NEXT_ADMIN_SOCKET};
use crate::{
    control_plane::{
        self, Nodes, ReceivedRevision, StreamForwarder, check_in,
        login::Login,
        token::{Lifetime, Token},
    },
    envoy::{
        self, EnvoyBinary,
        library::{Closer, Library},
    },
    host::{
        sockets::{listen_for_questions, listen_privately},
        workdir::WorkDir,
    },
    plan::{
        Plan, Proxy,
        bootstrap::Bootstrap,
        outage::{self, Reuse},
    },
    services::{
        application,
        probes::Prober,
        readiness::{self, Readiness},
        report::SidecarReporter,
        send::{self, Sender},
    },
    xds::{self, ConnectionHolder, HOLD_SOCKET, RelayDriver, denials, relay_socket, with_detour},
};
use anyhow::{Context, bail, ensure};
use ikada_dp_common::{admin::AdminAddress, input::read_file};
use ikada_enroll::check_in::ProxyName;
use ikada_model::{ProxyKind, kinds::mesh_opa};
use ikada_relay::{
    EnvoyRole, FallbackSource, RelayEvent, RelayStart, SavedConfiguration, SidecarRelay,
};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};
use tokio::{net::UnixListener, sync::oneshot};

const LOG_TARGET: &str = "ikada_dp::prepare";

/// The plan that the check before a hot restart has made.
const CHECKED_PLAN: &str = "checked-plan.json";
const LIBRARY_SOCKET: &str = "kuma-held";

pub struct Prepared {
    pub plan: Plan,
    pub services: Services,
    pub readiness: Arc<Readiness>,
    pub admin: Option<AdminAddress>,
    pub token: Option<Token>,
    /// The bootstrap configuration that Envoy starts with.
    pub config: String,
    pub library: Option<Library>,
    /// The previous Envoy can reach the control plane until this is taken. It is sent the process
    /// ids of the earlier Envoys.
    pub predecessor: Option<oneshot::Sender<Vec<i32>>>,
    leaving_file: PathBuf,
}

impl Prepared {
    /// Tells the control plane that no other Envoy follows this one under its name.
    pub async fn announce_stop(&self, kind: ProxyKind) {
        if let Some(forwarder) = &self.services.forwarder {
            let proxy = ProxyName {
                proxy_type: kind.as_str().to_owned(),
                mesh: self.plan.identity.mesh.clone(),
                name: self.plan.identity.name.clone(),
            };
            check_in::announce_stop(forwarder, proxy, self.leaving_file.exists()).await;
        }
    }
}

/// The check before a hot restart. It changes nothing that the running proxy uses.
pub async fn check_reload(
    settings: &RunSettings,
    binary: &Path,
    dir: &WorkDir,
    state: &handover::State,
) -> anyhow::Result<()> {
    let installed = EnvoyBinary::new(binary, &settings.plan.library);
    // An Envoy that loads a large mesh beside the running one could exhaust the memory.
    if let Some(serving) = state.serving()
        && xds::has_first_use(&serving.bootstrap()?.yaml)
        && let Some(error) = installed.library_error(dir.path()).await
    {
        bail!("the new Envoy would load all services: restart the proxy to accept that: {error}");
    }
    let running = &state.hot_restart_version;
    let new = envoy::hot_restart_version(binary).await?;
    ensure!(
        *running == new,
        "the running Envoy has the hot restart version {running:?}, and the new one {new:?}: \
         restart the proxy instead"
    );
    let plan =
        outage::reload_plan(&settings.plan, &installed, dir, state.serving().as_ref()).await?;
    plan.validate(binary, dir).await?;
    if xds::has_first_use(&plan.bootstrap()?.yaml) {
        dir.write_secret(handover::READS_CATALOGUE, &[])?;
    }
    dir.write_secret(handover::READS_REPORTS, &[])?;
    dir.write_secret(CHECKED_PLAN, &serde_json::to_vec(&plan)?)
        .map(drop)
}

pub fn checked_plan(dir: &WorkDir) -> anyhow::Result<Plan> {
    Ok(serde_json::from_str(&read_file(
        &dir.path().join(CHECKED_PLAN),
        "plan of the reload",
    )?)?)
}

/// Serves the old Envoy of a reload: in full until it is `replaced`, and then only its permissions
/// until it has exited.
async fn serve_old_envoy(
    listener: UnixListener,
    forwarder: Arc<StreamForwarder>,
    driver: Arc<RelayDriver>,
    replaced: oneshot::Receiver<Vec<i32>>,
) {
    let earlier_envoys = tokio::select! {
        biased;
        pids = replaced => pids.unwrap_or_default(),
        () = xds::serve(&listener, forwarder, &driver, EnvoyRole::Predecessor) => Vec::new(),
    };

    if driver.on_took_over() {
        tokio::select! {
            () = handover::until_exited(earlier_envoys) => {}
            () = xds::serve_lingering(&listener, &driver) => {}
        }
        driver.on_lingering_exited();
    }
    control_plane::park(listener).await;
}

/// Starts the relays, and returns the configuration that leads the Envoy of this epoch to its own.
/// The previous Envoy has one until `replaced`.
fn start_relays(
    settings: &RunSettings,
    (proxy, token): (ProxyName, Option<Token>),
    bootstrap: &Bootstrap,
    (dir, epoch): (&WorkDir, u32),
    replaced: oneshot::Receiver<Vec<i32>>,
    (saved, revision): (Option<&SavedConfiguration>, Arc<ReceivedRevision>),
    services: &mut Services,
) -> anyhow::Result<String> {
    let rerouted = control_plane::reroute(&bootstrap.yaml, &relay_socket(dir, epoch))?;
    let endpoint = |url: &str| {
        reqwest::Url::parse(url).ok().map(|url| {
            (
                url.host_str().map(str::to_owned),
                url.port_or_known_default(),
            )
        })
    };
    // With bootstrapServer.params.xdsHost or xdsPort, the control plane names another address for
    // xDS than the one that was dialled.
    let is_dialled = endpoint(&rerouted.server) == endpoint(&bootstrap.origin.url);
    let nodes = || {
        if is_dialled {
            Nodes::new(&settings.plan.control_plane)
        } else {
            Nodes::fixed(vec![rerouted.server.clone()]).remembering(&settings.plan.control_plane)
        }
    };
    let new_forwarder =
        || StreamForwarder::new(nodes(), token.clone(), revision.clone(), &rerouted.ca_pem);
    let forwarder = Arc::new(new_forwarder()?);
    services.forwarder = Some(forwarder.clone());
    let earlier = |by: u32| epoch.checked_sub(by).map(|epoch| relay_socket(dir, epoch));
    if xds::has_session(&bootstrap.yaml) {
        let is_sidecar = settings.plan.kind() == ProxyKind::Dataplane;
        let start = RelayStart {
            epoch,
            is_sidecar,
            is_on_first_use: xds::has_first_use(&bootstrap.yaml),
            saved,
            ..RelayStart::default()
        };
        let driver = &services.driver;
        driver.start(settings.plan.state_dir().unwrap_or(dir.path()), start);
        services.tasks.spawn(driver.clone().keep_time());
        if is_sidecar {
            denials::start(driver, dir.path(), epoch, &mut services.tasks)
                .context("cannot write to the work directory")?;
        }
    }
    if services.driver.is_on_first_use() {
        services
            .tasks
            .spawn(services.driver.clone().load_first_uses());
        let next_admin = AdminAddress::Pipe(dir.socket(NEXT_ADMIN_SOCKET));
        let admins = bootstrap
            .admin
            .iter()
            .cloned()
            .chain([next_admin])
            .collect();
        services
            .tasks
            .spawn(services.driver.clone().watch_warming(admins, epoch));
        services.tasks.spawn(xds::serve_detour(
            listen_for_questions(dir, HOLD_SOCKET)?,
            services.driver.clone(),
        ));
    }
    let listener = listen_privately(&relay_socket(dir, epoch))?;
    let own = forwarder.clone();
    let driver = services.driver.clone();
    services
        .tasks
        .spawn(async move { xds::serve(&listener, own, &driver, EnvoyRole::Own).await });
    if let Some(socket) = earlier(1) {
        let listener = listen_privately(&socket)?;
        let previous = Arc::new(new_forwarder()?.yielding_to(forwarder.clone()));
        let driver = services.driver.clone();
        services
            .tasks
            .spawn(serve_old_envoy(listener, previous, driver, replaced));
    }
    // That Envoy stops only when this one has taken over.
    if let Some(socket) = earlier(2) {
        services
            .tasks
            .spawn(control_plane::park(listen_privately(&socket)?));
    }
    if let Some(socket) = earlier(3) {
        let _ = std::fs::remove_file(socket);
    }
    services.tasks.spawn(check_in::run(forwarder, proxy));
    with_detour(rerouted.config, dir)
}

/// Returns the library that passes the connections of this epoch's Envoy to the holder.
fn start_holder(
    settings: &RunSettings,
    dir: &WorkDir,
    epoch: u32,
    services: &mut Services,
) -> anyhow::Result<Library> {
    let holder = ConnectionHolder::new(listen_for_questions(dir, LIBRARY_SOCKET)?)?;
    let library = Library::new(
        &settings.plan.library,
        holder.queues(),
        &dir.socket(LIBRARY_SOCKET),
        dir.path(),
        epoch,
    )?;
    services.tasks.spawn(holder.run(services.driver.clone()));
    let driver = services.driver.clone();
    services.tasks.spawn(driver.restore_deleted_lists());
    Ok(library)
}

/// `epoch` counts the hot restarts so far. Without a plan, this makes one with the control plane,
/// or takes the saved one.
pub async fn prepare(
    settings: &RunSettings,
    binary: &Path,
    dir: &WorkDir,
    epoch: u32,
    plan: Option<Plan>,
    saved: Option<&SavedConfiguration>,
) -> anyhow::Result<Prepared> {
    let last = plan
        .is_none()
        .then(|| outage::read(&settings.plan))
        .flatten();
    let last_address = last.as_ref().and_then(|last| last.own_address);
    let known = plan.as_ref().map(|plan| plan.identity.clone());
    let mut proxy = Proxy::read(&settings.plan, known, last_address).await?;
    let hint = proxy.check_user()?;
    let give_hint = || {
        hint.iter()
            .for_each(|hint| tracing::warn!(target: LOG_TARGET, "{hint}"))
    };
    give_hint();
    let mut services = Services::start(&settings.services, &proxy, dir);
    let start = Instant::now();
    let installed = EnvoyBinary::new(binary, &settings.plan.library);
    let (plan, fallback) = match plan {
        Some(plan) => (plan, Some(FallbackSource::Predecessor)),
        None => outage::first_plan(&settings.plan, &proxy, &installed, dir, last)
            .await
            .inspect_err(|_| give_hint())?,
    };
    proxy.identity = plan.identity.clone();
    let identity = &proxy.identity;
    let bootstrap = plan.bootstrap()?;
    let token = Token::load(&settings.plan.token, dir)?;
    let (predecessor, replaced) = oneshot::channel();
    let is_renewable = token
        .as_ref()
        .is_some_and(|token| Lifetime::of_renewable(&token.current()).is_some());
    let login = Login::of(&settings.plan.auth, &settings.plan.control_plane)?.zip(token.clone());
    let is_renewable = is_renewable || login.is_some();
    if let Some((login, token)) = login {
        let driver = services.driver.clone();
        services
            .tasks
            .spawn(login.repeat(token, move || driver.handle(RelayEvent::LoginRefused)));
    }
    let nodes = &settings.plan.control_plane;
    let has_several_nodes =
        nodes.follow_nodes || control_plane::addresses(&nodes.addresses).len() > 1;
    // The kubelet replaces a Pod's token, which Envoy itself would send until it has expired.
    let is_in_pod = settings.pod.is_some();
    let needs_forwarder = is_renewable
        || is_in_pod
        || settings.hot_restart
        || has_several_nodes
        || xds::has_session(&bootstrap.yaml);
    if let Some(token) = token
        .clone()
        .filter(|_| needs_forwarder || bootstrap.yaml.contains("file_based_metadata"))
    {
        services.tasks.spawn(token.follow());
    }
    let can_fall_back = plan.reuse != Reuse::Never && fallback.is_some();
    let driver = services.driver.clone();
    let revision = Arc::new(ReceivedRevision::load(
        nodes,
        can_fall_back || saved.is_some(),
        move || driver.is(SidecarRelay::has_lasting_certificate),
    ));
    let proxy_name = ProxyName {
        proxy_type: settings.plan.kind().as_str().to_owned(),
        mesh: identity.mesh.clone(),
        name: identity.name.clone(),
    };
    let mut config = match needs_forwarder {
        true => start_relays(
            settings,
            (proxy_name, token.clone()),
            &bootstrap,
            (dir, epoch),
            replaced,
            (saved, revision),
            &mut services,
        )?,
        false => bootstrap.yaml.clone(),
    };
    let driver = services.driver.clone();
    if let Some(writer) = outage::start_writer(&settings.plan, &plan, token.clone(), driver) {
        services.tasks.spawn(async move {
            let _writer = writer;
            std::future::pending::<()>().await;
        });
    }
    match (plan.reuse, fallback) {
        (Reuse::AtOnce, Some(fallback)) => {
            services.driver.handle(RelayEvent::FallbackDue(fallback))
        }
        (Reuse::InOutage, Some(fallback)) => {
            let driver = services.driver.clone();
            services.tasks.spawn(driver.fall_back_in_outage(fallback));
        }
        _ => {}
    }
    let has_library = plan.has_library && xds::has_first_use(&bootstrap.yaml);
    services
        .driver
        .keep_lists(dir.path(), epoch, has_library)
        .context("cannot write to the work directory")?;
    let mut library = has_library
        .then(|| start_holder(settings, dir, epoch, &mut services))
        .transpose()
        .context("cannot hold connections until their services are loaded")?;
    if services.driver.is(SidecarRelay::is_sidecar) {
        let minor_version = installed.version().await?.minor();
        config = denials::add_sink(config, &dir.socket(denials::SINK_SOCKET), minor_version)?;
        config = application::add_runtime_layer(&config)?;
        let sink = listen_for_questions(dir, denials::SINK_SOCKET)?;
        services.tasks.spawn(denials::serve_sink(sink));

        if plan.has_library || plan.closes_connections {
            library = Closer::open(dir.path(), epoch)?.add_to(library, &settings.plan.library);
        }
    }
    let address = bootstrap
        .address
        .parse()
        .ok()
        .or_else(|| identity.address.as_deref()?.parse().ok());
    let port = settings.plan.bootstrap.readiness_port;
    let listener = readiness::bind(if is_in_pod {
        pod::everywhere(port)
    } else {
        readiness_address(&bootstrap, address, port)
    })
    .await?;
    if let Some(own_pod) = &settings.pod
        && let Some(port) = own_pod.probe_port
    {
        let own = own_pod
            .ip
            .or(address)
            .context("the probe proxy needs INSTANCE_IP")?;
        let listener = tokio::net::TcpListener::bind(pod::everywhere(port)).await;
        let listener = listener.with_context(|| {
            format!(
                "cannot listen on port {port} for probes: set kuma.io/application-probe-proxy-port"
            )
        })?;
        services
            .tasks
            .spawn(Prober::new(own, own_pod.probes.clone()).serve(listener));
    }
    tracing::info!(
        target: LOG_TARGET,
        name = %identity.name,
        mesh = %identity.mesh,
        work_dir = %dir.path().display(),
        readiness = %listener.local_addr().map(|a| a.to_string()).unwrap_or_default(),
        ms = start.elapsed().as_millis() as u64,
        "{} the bootstrap configuration from {} for {}",
        if plan.reuse == Reuse::AtOnce { "reusing" } else { "got" },
        bootstrap.origin.url,
        binary.display()
    );
    if settings.plan.kind() == ProxyKind::Dataplane {
        services.start_reporting(&settings.services, &proxy, &bootstrap, dir)?;
    }
    let readiness = Readiness::new(bootstrap.admin.clone(), services.needed_records.clone());
    readiness.wait_for_routes(&services.driver);
    if settings.plan.kind() == ProxyKind::Dataplane && ikada_rego::has_evaluator() {
        // A proxy whose socket cannot be opened still serves. Envoy denies the requests that need a
        // decision.
        match listen_for_questions(dir, mesh_opa::SOCKET) {
            Ok(listener) => readiness.wait_for(services.start_authorizer(listener)),
            Err(e) => tracing::warn!(target: LOG_TARGET, "cannot evaluate OPA policies: {e:#}"),
        }
    }
    if let Some(admin) = bootstrap.admin.clone()
        && settings.plan.kind() == ProxyKind::Dataplane
    {
        let opened = listen_for_questions(dir, send::ORDER_SOCKET)
            .and_then(|listener| Ok((listener, send::add_to_bootstrap(&config, dir)?)));
        match opened {
            Ok((listener, with_entrance)) => {
                config = with_entrance;
                let reporter =
                    SidecarReporter::new(readiness.clone(), services.dns_counters.clone());
                let sender = Sender::new(admin, services.driver.clone(), dir, address, reporter);
                services.tasks.spawn(sender.serve(listener));
            }
            Err(e) => tracing::warn!(
                target: LOG_TARGET,
                "cannot send calls for `ikadactl why --send`: {e:#}"
            ),
        }
    }
    services.tasks.spawn(readiness::serve(
        listener,
        readiness.clone(),
        services.driver.clone(),
    ));
    Ok(Prepared {
        plan,
        services,
        readiness,
        admin: bootstrap.admin,
        token,
        config,
        library,
        predecessor: Some(predecessor),
        leaving_file: dir.path().join(check_in::LEAVING_FILE),
    })
}

/// Beside a TCP admin; with the admin on a socket on loopback, of the proxy's address family.
fn readiness_address(bootstrap: &Bootstrap, proxy: Option<IpAddr>, port: u16) -> SocketAddr {
    let ip = match (&bootstrap.admin, proxy) {
        (Some(AdminAddress::Tcp(ip, _)), _) => *ip,
        (_, Some(IpAddr::V6(_))) => Ipv6Addr::LOCALHOST.into(),
        _ => Ipv4Addr::LOCALHOST.into(),
    };
    SocketAddr::new(ip, port)
}
