//! Starts what an Envoy needs beside it: DNS, the relay, readiness and reporting.

use crate::{
    bootstrap::Bootstrap,
    cli::Run,
    control_plane::{self, Nodes, ReceivedRevision, Relay, check_in},
    delta_relay::{self, ConnectionHolder, Fallback, Library, LoadServices, Saved},
    denials::{self, Closer},
    envoy::{self, EnvoyBinary},
    handover,
    login::Login,
    outage::{self, Reuse},
    plan::Plan,
    pod,
    probes::Prober,
    proxy::Proxy,
    readiness::{self, Readiness},
    send::{self, Sender},
    services::Services,
    takeover::NEXT_ADMIN_SOCKET,
    token::{Lifetime, Token},
    workdir::WorkDir,
};
use anyhow::{Context, bail, ensure};
use ikada_dp_common::{admin::AdminAddress, input::read_file, net::listen_at};
use ikada_enroll::check_in::ProxyName;
use ikada_model::{ProxyKind, kinds::mesh_opa};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};
use tokio::sync::oneshot;

/// The plan that the check before a hot restart has made.
const CHECKED_PLAN: &str = "checked-plan.json";
const HOLD_SOCKET: &str = "kuma-hold";
const LIBRARY_SOCKET: &str = "kuma-held";
const RETURN_SOCKET: &str = "kuma-back";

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
}

impl Prepared {
    /// Tells the control plane that no other Envoy follows this one under its name.
    pub async fn announce_stop(&self, kind: ProxyKind) {
        if let Some(relay) = &self.services.relay {
            let proxy = ProxyName {
                proxy_type: kind.as_str().to_owned(),
                mesh: self.plan.identity.mesh.clone(),
                name: self.plan.identity.name.clone(),
            };
            check_in::announce_stop(relay, proxy).await;
        }
    }
}

/// Each Envoy has its own socket, so that the two of a hot restart do not replace each other's xDS
/// stream.
fn relay_socket(dir: &WorkDir, epoch: u32) -> PathBuf {
    dir.socket(&format!("kuma-xds-{epoch}"))
}

fn with_detour(config: String, dir: &WorkDir) -> anyhow::Result<String> {
    if delta_relay::has_first_use(&config) {
        delta_relay::add_detour(
            &config,
            &dir.socket(HOLD_SOCKET),
            &dir.socket(RETURN_SOCKET),
        )
    } else {
        Ok(config)
    }
}

/// The check before a hot restart. It changes nothing that the running proxy uses.
pub async fn check_reload(
    args: &Run,
    binary: &Path,
    dir: &WorkDir,
    state: &handover::State,
) -> anyhow::Result<()> {
    let installed = EnvoyBinary::new(binary);
    // An Envoy that loads a large mesh beside the running one could exhaust the memory.
    if let Some(serving) = state.serving()
        && delta_relay::has_first_use(&serving.bootstrap()?.yaml)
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
    let plan = outage::reload_plan(args, &installed, dir, state.serving().as_ref()).await?;
    validate(&plan, binary, dir).await?;
    if delta_relay::has_first_use(&plan.bootstrap()?.yaml) {
        dir.write_secret(handover::READS_CATALOGUE, &[])?;
    }
    dir.write_secret(handover::READS_REPORTS, &[])?;
    dir.write_secret(CHECKED_PLAN, &serde_json::to_vec(&plan)?)
        .map(drop)
}

/// Fails if this Envoy rejects the bootstrap configuration of the plan.
pub async fn validate(plan: &Plan, binary: &Path, dir: &WorkDir) -> anyhow::Result<()> {
    let rerouted = control_plane::reroute(&plan.bootstrap()?.yaml, &relay_socket(dir, 0))?;
    envoy::validate(
        binary,
        &dir.write_secret(
            "checked-bootstrap.yaml",
            with_detour(rerouted.config, dir)?.as_bytes(),
        )?,
    )
    .await
}

pub fn checked_plan(dir: &WorkDir) -> anyhow::Result<Plan> {
    Ok(serde_json::from_str(&read_file(
        &dir.path().join(CHECKED_PLAN),
        "plan of the reload",
    )?)?)
}

/// Whoever connects to the relay acts with the proxy's token, so the socket gets its name only when
/// nobody else can connect.
pub fn listen_privately(socket: &Path) -> anyhow::Result<tokio::net::UnixListener> {
    let private = tempfile::Builder::new()
        .prefix("x")
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir_in(socket.with_file_name(""))?;
    let listener = listen_at(&private.path().join("s"))?;
    std::fs::set_permissions(private.path().join("s"), PermissionsExt::from_mode(0o600))?;
    std::fs::rename(private.path().join("s"), socket)?;
    Ok(listener)
}

/// The next program inherits the socket, so that Envoy's questions wait in it during a reload.
fn listen_for_questions(dir: &WorkDir, name: &str) -> anyhow::Result<tokio::net::UnixListener> {
    let open = || {
        listen_privately(&dir.socket(name))
            .map_err(|e| std::io::Error::other(format!("{e:#}")))?
            .into_std()
    };
    Ok(tokio::net::UnixListener::from_std(handover::descriptor(
        name, open,
    )?)?)
}

/// Starts the relays, and returns the configuration that leads the Envoy of this epoch to its own.
/// The previous Envoy has one until `replaced`.
fn start_relays(
    args: &Run,
    (proxy, token): (ProxyName, Option<Token>),
    bootstrap: &Bootstrap,
    (dir, epoch): (&WorkDir, u32),
    replaced: oneshot::Receiver<Vec<i32>>,
    (saved, revision): (Option<&Saved>, Arc<ReceivedRevision>),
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
            Nodes::new(args)
        } else {
            Nodes::fixed(vec![rerouted.server.clone()]).remembering(args)
        }
    };
    let new_relay = || Relay::new(nodes(), token.clone(), revision.clone(), &rerouted.ca_pem);
    let relay = Arc::new(new_relay()?);
    services.relay = Some(relay.clone());
    let earlier = |by: u32| epoch.checked_sub(by).map(|epoch| relay_socket(dir, epoch));
    let mut session = None;
    let mut previous_session = None;
    if delta_relay::has_session(&bootstrap.yaml) {
        let mode = if delta_relay::has_first_use(&bootstrap.yaml) {
            LoadServices::OnFirstUse
        } else {
            LoadServices::All
        };
        let (own, previous) = services.loader.start(
            mode,
            args.state_dir.as_deref().unwrap_or(dir.path()),
            epoch,
            saved,
        );
        if args.proxy_type == ProxyKind::Dataplane {
            let sessions = (own.clone(), previous.clone());
            let confirmer = denials::start(sessions, dir.path(), epoch, &mut services.tasks);
            services.confirmer = Some(confirmer.context("cannot write to the work directory")?);
        }
        session = Some(own);
        previous_session = previous;
    }
    if services.loader.is_on_first_use() {
        services.tasks.spawn(services.loader.clone().run());
        let next_admin = AdminAddress::Pipe(dir.socket(NEXT_ADMIN_SOCKET));
        let admins = bootstrap
            .admin
            .iter()
            .cloned()
            .chain([next_admin])
            .collect();
        services
            .tasks
            .spawn(services.loader.clone().watch_warming(admins, epoch));
        services.tasks.spawn(delta_relay::serve_detour(
            listen_for_questions(dir, HOLD_SOCKET)?,
            services.loader.clone(),
        ));
    }
    let listener = listen_privately(&relay_socket(dir, epoch))?;
    let own = relay.clone();
    services
        .tasks
        .spawn(async move { delta_relay::serve(&listener, own, session).await });
    if let Some(socket) = earlier(1) {
        let listener = listen_privately(&socket)?;
        let previous = Arc::new(new_relay()?.yielding_to(relay.clone()));
        let loader = services.loader.clone();
        let confirmer = services.confirmer.clone();
        services.tasks.spawn(async move {
            let earlier_envoys = tokio::select! {
                biased;
                pids = replaced => pids.unwrap_or_default(),
                () = delta_relay::serve(&listener, previous, previous_session.clone()) => {
                    Vec::new()
                }
            };
            if let Some((confirmer, session)) = confirmer.zip(loader.lingering(previous_session)) {
                confirmer.set_predecessor(Some(session.clone()));
                tokio::select! {
                    () = handover::until_exited(earlier_envoys) => {}
                    () = delta_relay::serve_lingering(&listener, session) => {}
                }
                confirmer.set_predecessor(None);
            }
            loader.forget_lingering();
            control_plane::park(listener).await;
        });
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
    services.tasks.spawn(check_in::run(relay, proxy));
    with_detour(rerouted.config, dir)
}

/// Returns the library that passes the connections of this epoch's Envoy to the holder.
fn start_holder(dir: &WorkDir, epoch: u32, services: &mut Services) -> anyhow::Result<Library> {
    let holder = ConnectionHolder::new(listen_for_questions(dir, LIBRARY_SOCKET)?)?;
    let library = Library::new(&holder, &dir.socket(LIBRARY_SOCKET), dir.path(), epoch)?;
    services.tasks.spawn(holder.run(services.loader.clone()));
    let loader = services.loader.clone();
    services.tasks.spawn(loader.restore_deleted_lists());
    Ok(library)
}

/// `epoch` counts the hot restarts so far. Without a plan, this makes one with the control plane,
/// or takes the saved one.
pub async fn prepare(
    args: &Run,
    binary: &Path,
    dir: &WorkDir,
    epoch: u32,
    plan: Option<Plan>,
    saved: Option<&Saved>,
) -> anyhow::Result<Prepared> {
    let last = plan.is_none().then(|| outage::read(args)).flatten();
    let last_address = last.as_ref().and_then(|last| last.own_address);
    let known = plan.as_ref().map(|plan| plan.identity.clone());
    let mut proxy = Proxy::read(args, known, last_address).await?;
    let hint = proxy.check_user()?;
    let give_hint = || hint.iter().for_each(|hint| tracing::warn!("{hint}"));
    give_hint();
    let mut services = Services::start(args, &proxy, dir);
    let start = Instant::now();
    let installed = EnvoyBinary::new(binary);
    let (plan, fallback) = match plan {
        Some(plan) => (plan, Some(Fallback::Predecessor)),
        None => outage::first_plan(args, &proxy, &installed, dir, last)
            .await
            .inspect_err(|_| give_hint())?,
    };
    proxy.identity = plan.identity.clone();
    let identity = &proxy.identity;
    let bootstrap = plan.bootstrap()?;
    let token = Token::load(args, dir)?;
    let (predecessor, replaced) = oneshot::channel();
    let is_renewable = token
        .as_ref()
        .is_some_and(|token| Lifetime::of_renewable(&token.current()).is_some());
    let login = Login::of(args)?.zip(token.clone());
    let is_renewable = is_renewable || login.is_some();
    if let Some((login, token)) = login {
        let loader = services.loader.clone();
        services
            .tasks
            .spawn(login.repeat(token, move || loader.on_rejected()));
    }
    let has_several_nodes =
        args.follow_nodes || control_plane::addresses(&args.cp_address).len() > 1;
    // The kubelet replaces a Pod's token, which Envoy itself would send until it has expired.
    let is_in_pod = args.pod_proxy().is_some();
    let needs_relay = is_renewable
        || is_in_pod
        || args.hot_restart
        || has_several_nodes
        || delta_relay::has_session(&bootstrap.yaml);
    if let Some(token) = token
        .clone()
        .filter(|_| needs_relay || bootstrap.yaml.contains("file_based_metadata"))
    {
        services.tasks.spawn(token.follow());
    }
    let can_fall_back = plan.reuse != Reuse::Never && fallback.is_some();
    let revision = Arc::new(ReceivedRevision::load(
        args,
        can_fall_back || saved.is_some(),
        services.loader.clone(),
    ));
    let proxy_name = ProxyName {
        proxy_type: args.proxy_type.as_str().to_owned(),
        mesh: identity.mesh.clone(),
        name: identity.name.clone(),
    };
    let mut config = match needs_relay {
        true => start_relays(
            args,
            (proxy_name, token.clone()),
            &bootstrap,
            (dir, epoch),
            replaced,
            (saved, revision),
            &mut services,
        )?,
        false => bootstrap.yaml.clone(),
    };
    match (plan.reuse, fallback) {
        (Reuse::AtOnce, Some(fallback)) => services.loader.fall_back(fallback),
        (Reuse::InOutage, Some(fallback)) => {
            let loader = services.loader.clone();
            services.tasks.spawn(loader.fall_back_in_outage(fallback));
        }
        _ => {}
    }
    let has_library = plan.has_library && delta_relay::has_first_use(&bootstrap.yaml);
    services
        .loader
        .keep_lists(dir.path(), epoch, has_library)
        .context("cannot write to the work directory")?;
    let mut library = has_library
        .then(|| start_holder(dir, epoch, &mut services))
        .transpose()
        .context("cannot hold connections until their services are loaded")?;
    if services.confirmer.is_some() {
        let minor_version = installed.version().await?.minor();
        config = denials::add_sink(config, &dir.socket(denials::SINK_SOCKET), minor_version)?;
        config = crate::application::add_runtime_layer(&config)?;
        let sink = listen_for_questions(dir, denials::SINK_SOCKET)?;
        services.tasks.spawn(denials::serve_sink(sink));

        if plan.has_library || plan.closes_connections {
            library = Closer::open(dir.path(), epoch)?.add_to(library);
        }
    }
    let address = bootstrap
        .address
        .parse()
        .ok()
        .or_else(|| identity.address.as_deref()?.parse().ok());
    let port = args.readiness_port;
    let listener = readiness::bind(if is_in_pod {
        pod::everywhere(port)
    } else {
        readiness_address(&bootstrap, address, port)
    })
    .await?;
    if let Some(port) = args.probe_port() {
        let own = args
            .pod
            .pod_ip
            .as_deref()
            .and_then(|ip| ip.parse().ok())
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
            .spawn(Prober::new(own, args.pod.probes.clone()).serve(listener));
    }
    tracing::info!(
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
    if args.proxy_type == ProxyKind::Dataplane {
        services.start_reporting(args, &proxy, &bootstrap, dir)?;
    }
    let readiness = Readiness::new(bootstrap.admin.clone(), services.needed_records.clone());
    if let Some(session) = services.loader.session() {
        readiness.wait_for_routes(session);
    }
    if args.proxy_type == ProxyKind::Dataplane && ikada_rego::has_evaluator() {
        // A proxy whose socket cannot be opened still serves. Envoy denies the requests that need a
        // decision.
        match listen_for_questions(dir, mesh_opa::SOCKET) {
            Ok(listener) => readiness.wait_for(services.start_authorizer(listener)),
            Err(e) => tracing::warn!("cannot evaluate OPA policies: {e:#}"),
        }
    }
    if let Some(admin) = bootstrap.admin.clone()
        && args.proxy_type == ProxyKind::Dataplane
    {
        let opened = listen_for_questions(dir, send::ORDER_SOCKET)
            .and_then(|listener| Ok((listener, send::add_to_bootstrap(&config, dir)?)));
        match opened {
            Ok((listener, with_entrance)) => {
                config = with_entrance;
                let reporter = crate::report::SidecarReporter::new(
                    readiness.clone(),
                    services.dns_counters.clone(),
                );
                let sender = Sender::new(admin, services.loader.clone(), dir, address, reporter);
                services.tasks.spawn(sender.serve(listener));
            }
            Err(e) => tracing::warn!("cannot send calls for `ikadactl why --send`: {e:#}"),
        }
    }
    services.tasks.spawn(readiness::serve(
        listener,
        readiness.clone(),
        services.loader.clone(),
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
