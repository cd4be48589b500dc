//! `ikada-dp run`: starts Envoy, supervises it, and drains it on a stop.

use crate::{
    admin::{self, AdminAddress},
    bootstrap::{self, Bootstrap, Request},
    cli::Run,
    envoy::{self, Envoy, Launch},
    proxy::Proxy,
    readiness::{self, Readiness},
    services::Services,
    token::Token,
    workdir::WorkDir,
};
use anyhow::{Context, bail, ensure};
use ikada_cli::ServerTrust;
use ikada_log::LogLevel;
use ikada_model::ProxyKind;
use nix::sys::signal::Signal;
use sd_notify::NotifyState;
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::process::ExitStatusExt,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::error::Elapsed,
};

/// Longest wait for Envoy's admin to take an order.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that systemd is asked to allow for a stop, besides the drain time.
const STOP_MARGIN: Duration = Duration::from_secs(15);
/// A proxy that is not ready after this is worth a line in the log.
const SLOW_START: Duration = Duration::from_secs(15);

/// The signals that are listened to, from the very start: none may end the program without cleaning up.
struct Signals {
    exit: ExitSignals,
    user1: tokio::signal::unix::Signal,
    user2: tokio::signal::unix::Signal,
}

struct ExitSignals {
    term: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl Signals {
    fn listen() -> anyhow::Result<Signals> {
        let on = |kind| signal(kind).context("cannot install the signal handlers");
        Ok(Signals {
            exit: ExitSignals { term: on(SignalKind::terminate())?, interrupt: on(SignalKind::interrupt())? },
            user1: on(SignalKind::user_defined1())?,
            user2: on(SignalKind::user_defined2())?,
        })
    }
}

impl ExitSignals {
    /// SIGTERM or SIGINT.
    async fn received(&mut self) {
        tokio::select! {
            _ = self.term.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Runs until Envoy ends or a signal comes.
///
/// # Errors
/// Anything before Envoy runs, and Envoy's own end.
pub async fn run(args: Run, log_level: LogLevel) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let binary = envoy::find(&args.binary_path)?;
    let dir = WorkDir::open(args.work_dir.as_deref())?;
    let prepared = tokio::select! {
        prepared = prepare(&args, &binary, &dir) => prepared?,
        () = signals.exit.received() => {
            tracing::info!("ikada-dp stopped before the control plane responded");
            return Ok(());
        }
    };
    let Prepared { mut services, bootstrap, listener } = prepared;
    let config = dir.write_secret("bootstrap.yaml", bootstrap.yaml.as_bytes())?;
    let readiness = Readiness::new(bootstrap.admin.clone(), services.needed_records.clone());
    services.tasks.spawn(readiness::serve(listener, readiness.clone()));
    let log = args.envoy_log_level.as_deref().unwrap_or(log_level.name());
    let launch = Launch {
        binary: &binary,
        config: &config,
        drain_time: args.drain_time,
        concurrency: args.concurrency,
        log_level: log,
        component_log_level: args.envoy_component_log_level.as_deref(),
    };
    let mut envoy = launch.start()?;
    services.tasks.spawn(report_ready(readiness.clone(), Instant::now()));
    let result = supervise(&mut envoy, &mut signals, &readiness, bootstrap.admin.as_ref(), &args).await;
    envoy.finish_output().await;
    services.tasks.shutdown().await;
    drop(dir);
    result
}

struct Prepared {
    services: Services,
    bootstrap: Bootstrap,
    listener: tokio::net::TcpListener,
}

/// Everything up to the answer of the control plane.
async fn prepare(args: &Run, binary: &std::path::Path, dir: &WorkDir) -> anyhow::Result<Prepared> {
    let proxy = {
        let args = args.clone();
        tokio::task::spawn_blocking(move || Proxy::read(&args)).await.context("cannot read the dataplane definition")??
    };
    let hint = proxy.check_user()?;
    let give_hint = || hint.iter().for_each(|hint| tracing::warn!("{hint}"));
    give_hint();
    let (identity, mut services) = (&proxy.identity, Services::start(args, &proxy, dir));
    let version = envoy::version(binary).await?;
    if !version.kuma_dp_compatible {
        tracing::warn!(version = %version.version, "ikada-dp is not tested with this version of Envoy");
    }
    let ca_pem = match (&args.ca_cert_file, &args.ca_cert) {
        (Some(path), _) => Some(ikada_model::text::read(path).with_context(|| format!("cannot read the CA certificate {}", path.display()))?),
        (None, pem) => pem.clone().filter(|p| !p.trim().is_empty()),
    };
    let token = Token::load(args, dir)?;
    let request = Request::new(args, &proxy, token.as_ref(), version, ca_pem.as_deref(), dir.path());
    let trust = ServerTrust { ca_pem, skip_verify: args.skip_verify };
    let start = Instant::now();
    let bootstrap = bootstrap::fetch(args, &trust, &request).await.inspect_err(|_| give_hint())?;
    if let Some(token) = token.filter(|_| bootstrap.yaml.contains("file_based_metadata")) {
        services.tasks.spawn(token.follow());
    }
    let address = bootstrap.address.parse().ok().or_else(|| identity.address.as_deref()?.parse().ok());
    let listener = readiness::bind(readiness_address(&bootstrap, address, args.readiness_port)).await?;
    tracing::info!(
        name = %identity.name,
        mesh = %identity.mesh,
        work_dir = %dir.path().display(),
        readiness = %listener.local_addr().map(|a| a.to_string()).unwrap_or_default(),
        ms = start.elapsed().as_millis() as u64,
        "got the bootstrap configuration from {}, starting {}",
        args.cp_address,
        binary.display()
    );
    if args.proxy_type == ProxyKind::Dataplane {
        services.start_reporting(args, &proxy, &bootstrap, dir)?;
    }
    Ok(Prepared { services, bootstrap, listener })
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

/// Says once when Envoy is ready, and once when that takes long.
async fn report_ready(readiness: Arc<Readiness>, start: Instant) {
    let mut pause = Duration::from_millis(50);
    let mut told = false;
    loop {
        match readiness.state().await {
            (_, "READY") => {
                notify(NotifyState::Ready);
                return tracing::info!(ms = start.elapsed().as_millis() as u64, "the proxy is ready");
            }
            (_, "TERMINATING") => return,
            (_, readiness::LISTENERS_REJECTED) if !told => {
                told = true;
                tracing::warn!("the proxy is not ready: Envoy has rejected its listeners; see Envoy's log, or lastError in the DataplaneInsight");
            }
            _ if !told && start.elapsed() > SLOW_START => {
                told = true;
                tracing::warn!(
                    "the proxy is not ready after {SLOW_START:?}: if Envoy logs \"authentication failed\", the token is not valid for this proxy"
                );
            }
            _ => {}
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(1));
    }
}

/// Ends when Envoy has been silent for `limit`. Questions are counted, not time, so a machine that was suspended has missed only one.
async fn hang(admin: Option<&AdminAddress>, limit: Duration) {
    const QUESTIONS: u32 = 8;
    let Some(admin) = admin.filter(|_| !limit.is_zero()) else { return std::future::pending().await };
    // A full backlog is silence too. A socket that somebody has removed is not.
    let is_silence = |e: &anyhow::Error| e.is::<Elapsed>() || e.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == io::ErrorKind::WouldBlock);
    let (mut missed, turn) = (0, limit / QUESTIONS);
    while missed < QUESTIONS {
        let (answer, ()) = tokio::join!(admin::call(admin, http::Method::GET, "/ready", turn), tokio::time::sleep(turn));
        missed = if answer.as_ref().is_err_and(is_silence) { missed + 1 } else { 0 };
    }
}

/// Tells systemd, where it listens (`Type=notify`).
fn notify(state: NotifyState<'_>) {
    if let Err(e) = sd_notify::notify(&[state]) {
        tracing::debug!("cannot notify systemd: {e}");
    }
}

async fn supervise(envoy: &mut Envoy, signals: &mut Signals, readiness: &Readiness, admin: Option<&AdminAddress>, args: &Run) -> anyhow::Result<()> {
    let order = async |path: &str| {
        let Some(admin) = admin else { return };
        match admin::call(admin, http::Method::POST, path, ADMIN_TIMEOUT).await {
            Ok(status) if status.is_success() => {}
            Ok(status) => tracing::warn!("Envoy's admin API returned {status} for {path}"),
            Err(e) => tracing::warn!("Envoy's admin API did not respond to {path}: {e:#}"),
        }
    };
    let Signals { exit, user1, user2 } = signals;
    let (mut drained, drain_time) = (false, args.drain_time);
    let mut hang = std::pin::pin!(hang(admin, args.envoy_hang_timeout));
    loop {
        tokio::select! {
            // A signal to the whole unit stops Envoy too, and that is not a failure.
            biased;
            () = exit.received() => break,
            status = envoy.wait() => bail!("Envoy exited: {}", status?),
            () = &mut hang => {
                envoy.signal(Signal::SIGKILL);
                bail!("Envoy was killed: its admin API has not responded for {:?} (--envoy-hang-timeout)", args.envoy_hang_timeout);
            }
            // Envoy reopens its log files.
            _ = user1.recv() => envoy.signal(Signal::SIGUSR1),
            _ = user2.recv() => {
                if !drained {
                    drained = true;
                    tracing::info!("draining the inbound listeners");
                    order("/drain_listeners?inboundonly&graceful&skip_exit").await;
                }
            }
        }
    }
    readiness.terminate();
    notify(NotifyState::Stopping);
    // After SIGUSR2 the connections had their time already.
    if !drained && !drain_time.is_zero() {
        tracing::info!(seconds = drain_time.as_secs_f64(), "draining connections; a second signal stops the proxy at once");
        // The drain time may be longer than the unit's TimeoutStopSec.
        notify(NotifyState::ExtendTimeoutUsec(drain_time.saturating_add(STOP_MARGIN).as_micros().try_into().unwrap_or(u32::MAX)));
        order("/healthcheck/fail").await;
        tokio::select! {
            () = tokio::time::sleep(drain_time) => {}
            () = exit.received() => tracing::info!("a second signal ended the drain early"),
            status = envoy.wait() => {
                let status = status?;
                ensure!(status.success() || status.signal() == Some(Signal::SIGTERM as i32), "Envoy exited while draining: {status}");
                tracing::warn!("Envoy received the stop signal too, so its connections were not drained; set KillMode=mixed in the systemd unit");
                return Ok(());
            }
        }
    }
    envoy.stop().await?;
    tracing::info!("the proxy has stopped");
    Ok(())
}
