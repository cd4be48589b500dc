//! Everything that `ikada-dp run` does before it starts Envoy.

use crate::{
    admin::AdminAddress,
    bootstrap::{self, Bootstrap, Request},
    cli::{ReloadStep, Run},
    control_plane::{self, Nodes, Relay, check_in},
    envoy, handover,
    input::read_file,
    net::listen_at,
    proxy::Proxy,
    readiness,
    services::Services,
    token::{Lifetime, Token},
    workdir::WorkDir,
};
use anyhow::{Context, ensure};
use ikada_cli::ServerTrust;
use ikada_model::ProxyKind;
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The answer that the check before a hot restart got from the control plane.
const CHECKED_BOOTSTRAP: &str = "checked-bootstrap.json";
/// The check waits this long for the control plane.
const CHECK_RETRIES: Duration = Duration::from_secs(10);

pub struct Prepared {
    pub services: Services,
    pub bootstrap: Bootstrap,
    pub listener: tokio::net::TcpListener,
    /// The file that Envoy starts with.
    pub config: PathBuf,
}

async fn read_proxy(args: &Run) -> anyhow::Result<Proxy> {
    let args = args.clone();
    tokio::task::spawn_blocking(move || Proxy::read(&args)).await.context("cannot read the dataplane definition")?
}

async fn fetch(args: &Run, proxy: &Proxy, token: Option<&Token>, binary: &Path, dir: &WorkDir) -> anyhow::Result<Bootstrap> {
    let version = envoy::version(binary).await?;
    if let Some(warning) = version.warning() {
        tracing::warn!("{warning}");
    }
    let ca_pem = match (&args.ca_cert_file, &args.ca_cert) {
        (Some(path), _) => Some(read_file(path, "CA certificate")?),
        (None, pem) => pem.clone().filter(|p| !p.trim().is_empty()),
    };
    let request = Request::new(args, proxy, token, version, ca_pem.as_deref(), dir.path());
    bootstrap::fetch(args, &Nodes::new(args), &ServerTrust { ca_pem, skip_verify: args.skip_verify }, &request).await
}

/// Each Envoy has its own socket. The previous one of a hot restart must not reconnect, or the two would replace each other's xDS stream.
fn relay_socket(dir: &WorkDir, epoch: u32) -> PathBuf {
    dir.socket(&format!("kuma-xds-{epoch}"))
}

/// The check before a hot restart. It changes nothing that the running proxy uses.
pub async fn check_reload(args: &Run, binary: &Path, dir: &WorkDir, state: &handover::State) -> anyhow::Result<()> {
    let (running, new) = (&state.hot_restart_version, envoy::hot_restart_version(binary).await?);
    ensure!(*running == new, "the running Envoy has the hot restart version {running:?}, and the new one {new:?}: restart the proxy instead");
    let args = &Run { retry_max_duration: CHECK_RETRIES, ..args.clone() };
    let proxy = read_proxy(args).await?;
    proxy.check_user()?;
    let bootstrap = fetch(args, &proxy, Token::load(args, dir)?.as_ref(), binary, dir).await?;
    let rerouted = control_plane::reroute(&bootstrap.yaml, &relay_socket(dir, state.epoch))?;
    envoy::validate(binary, &dir.write_secret("checked-bootstrap.yaml", rerouted.config.as_bytes())?).await?;
    dir.write_secret(CHECKED_BOOTSTRAP, &serde_json::to_vec(&bootstrap.origin)?).map(drop)
}

/// Whoever connects to the relay acts with the proxy's token, so the socket gets its name only when nobody else can connect.
fn listen_privately(socket: &Path) -> anyhow::Result<tokio::net::UnixListener> {
    let private = tempfile::Builder::new().prefix("x").permissions(PermissionsExt::from_mode(0o700)).tempdir_in(socket.with_file_name(""))?;
    let listener = listen_at(&private.path().join("s"))?;
    std::fs::set_permissions(private.path().join("s"), PermissionsExt::from_mode(0o600))?;
    std::fs::rename(private.path().join("s"), socket)?;
    Ok(listener)
}

/// Starts the relay, and returns the configuration that leads Envoy to it.
fn start_relay(
    args: &Run,
    name: &str,
    token: Option<Token>,
    bootstrap: &Bootstrap,
    socket: &Path,
    services: &mut Services,
) -> anyhow::Result<String> {
    let rerouted = control_plane::reroute(&bootstrap.yaml, socket)?;
    let endpoint = |url: &str| reqwest::Url::parse(url).ok().map(|url| (url.host_str().map(str::to_owned), url.port_or_known_default()));
    // With bootstrapServer.params.xdsHost or xdsPort, the control plane names another address for xDS than the one that was dialled.
    let nodes = if endpoint(&rerouted.server) == endpoint(&bootstrap.origin.url) {
        Nodes::new(args)
    } else {
        Nodes::fixed(vec![rerouted.server]).remembering(args)
    };
    let relay = Relay::new(nodes, token, &rerouted.ca_pem)?;
    services.tasks.spawn(relay.clone().serve(listen_privately(socket)?));
    services.tasks.spawn(check_in::run(relay, name.to_owned()));
    Ok(rerouted.config)
}

/// `epoch` counts the hot restarts so far.
pub async fn prepare(args: &Run, binary: &Path, dir: &WorkDir, epoch: u32) -> anyhow::Result<Prepared> {
    let proxy = read_proxy(args).await?;
    let hint = proxy.check_user()?;
    let give_hint = || hint.iter().for_each(|hint| tracing::warn!("{hint}"));
    give_hint();
    if let Some(state) = &args.state_dir {
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(state);
        created.with_context(|| format!("cannot create the state directory {}", state.display()))?;
    }
    let (identity, mut services) = (&proxy.identity, Services::start(args, &proxy, dir));
    let (token, start) = (Token::load(args, dir)?, Instant::now());
    let bootstrap = match args.reload_step {
        Some(ReloadStep::Resume) => {
            if let Some(oldest) = epoch.checked_sub(2) {
                let _ = std::fs::remove_file(relay_socket(dir, oldest));
            }
            services.tasks.spawn(control_plane::park(listen_privately(&relay_socket(dir, epoch.saturating_sub(1)))?));
            bootstrap::read(serde_json::from_str(&read_file(&dir.path().join(CHECKED_BOOTSTRAP), "bootstrap configuration")?)?)?
        }
        _ => fetch(args, &proxy, token.as_ref(), binary, dir).await.inspect_err(|_| give_hint())?,
    };
    let is_renewable = token.as_ref().is_some_and(|token| Lifetime::of_renewable(&token.current()).is_some());
    let needs_relay = is_renewable || args.hot_restart || args.follow_nodes || control_plane::addresses(&args.cp_address).len() > 1;
    if let Some(token) = token.clone().filter(|_| needs_relay || bootstrap.yaml.contains("file_based_metadata")) {
        services.tasks.spawn(token.follow());
    }
    let config = match needs_relay {
        true => start_relay(args, &identity.name, token, &bootstrap, &relay_socket(dir, epoch), &mut services)?,
        false => bootstrap.yaml.clone(),
    };
    let config = dir.write_secret("bootstrap.yaml", config.as_bytes())?;
    let address = bootstrap.address.parse().ok().or_else(|| identity.address.as_deref()?.parse().ok());
    let listener = readiness::bind(readiness_address(&bootstrap, address, args.readiness_port)).await?;
    tracing::info!(
        name = %identity.name,
        mesh = %identity.mesh,
        work_dir = %dir.path().display(),
        readiness = %listener.local_addr().map(|a| a.to_string()).unwrap_or_default(),
        ms = start.elapsed().as_millis() as u64,
        "got the bootstrap configuration from {}, starting {}",
        bootstrap.origin.url,
        binary.display()
    );
    if args.proxy_type == ProxyKind::Dataplane {
        services.start_reporting(args, &proxy, &bootstrap, dir)?;
    }
    Ok(Prepared { services, bootstrap, listener, config })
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
