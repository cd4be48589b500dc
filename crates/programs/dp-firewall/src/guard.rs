//! `ikada-dp firewall`: installs the rules and keeps them in place.
//!
//! With nftables the rules exist twice. The ordinary table outlives this process. A second table
//! belongs to an `nft` process that we keep running, and the kernel skips it in another program's
//! `flush ruleset`. So neither a restart of nftables nor one of ours leaves a gap. iptables has no
//! such tables: there the rules are probed four times a second, and reinstalled when they are gone.
//! The rules also follow the bridges of containers, and return to the front when another program
//! puts its own there.

use crate::{
    args::Guard,
    config::{self, Config},
    containers,
    firewall::{self, Firewall},
    nftables, precedence,
    rules::{self, Machine},
    watch::are_in_force,
};
use anyhow::{Context, ensure};
use ikada_dp_common::{
    host::{self, Family},
    logging::ThrottledWarning,
    net::within,
};
use serde_json::json;
use std::{
    fs,
    io::Write,
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};

const TICK: Duration = Duration::from_millis(250);
/// The rules are listed at this interval. The probe tries only one of them, and cannot tell the
/// ordinary table from the held one.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);
/// No process has this user id.
const NO_USER: u32 = u32::MAX - 1;

/// Reads the configuration. If it cannot be used, the rules redirect every inbound port except SSH,
/// so the application is not exposed.
fn configuration(args: &Guard) -> anyhow::Result<(Config, u32)> {
    let read = config::layers(&args.config_file)
        .and_then(Config::of)
        .and_then(|config| Ok((super::proxy_user(&config.user)?, config)));
    let (user, config) = read.or_else(|e| {
        tracing::error!(
            "the configuration cannot be used, so all ports except 22 are redirected: {e:#}"
        );
        let closed = Config::of(vec![
            json!({"redirect": {"inbound": {"excludePorts": [super::SSH]}}}),
        ])?;
        anyhow::Ok((super::proxy_user("").unwrap_or(NO_USER), closed))
    })?;
    Ok((config, user))
}

/// Early in a boot `resolv.conf` may list no server. Resolvers then ask this machine.
fn name_servers(config: &Config) -> Vec<IpAddr> {
    let listed: Vec<IpAddr> = host::name_servers(&config.redirect.dns.resolv_config_path)
        .unwrap_or_default()
        .iter()
        .map(|s| s.ip())
        .collect();
    if listed.is_empty() {
        vec![Ipv4Addr::LOCALHOST.into()]
    } else {
        listed
    }
}

/// The `nft` process that owns the held tables. They vanish when it exits.
struct Holder {
    nft: Child,
    script: tempfile::NamedTempFile,
}

impl Holder {
    fn start() -> anyhow::Result<Holder> {
        let mut nft = Command::new(firewall::find("nft").context("nft is not installed")?);
        let script = tempfile::NamedTempFile::new()?;
        Ok(Holder {
            nft: nft
                .arg("--interactive")
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .spawn()?,
            script,
        })
    }

    fn is_running(&mut self) -> bool {
        matches!(self.nft.try_wait(), Ok(None))
    }

    async fn hold(&mut self, config: &Config, machine: &Machine) -> anyhow::Result<()> {
        let script: String = super::families(config)
            .into_iter()
            .map(|family| nftables::held(family, &rules::chains(config, machine, family)))
            .collect();
        fs::write(self.script.path(), script)?;
        writeln!(
            self.nft.stdin.as_ref().context("nft has no input")?,
            "include \"{}\"",
            self.script.path().display()
        )?;
        let start = Instant::now();
        while !Firewall::Nftables
            .present(Family::V4)?
            .contains(nftables::HELD)
        {
            ensure!(
                self.is_running() && start.elapsed() < LISTING_INTERVAL,
                "that needs Linux 5.12 and nftables 1.0"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.nft.kill().and_then(|()| self.nft.wait());
    }
}

/// Runs every step, also after a failure: a machine that lacks IPv6 rules still needs those for
/// IPv4.
fn install(config: &Config, machine: &Machine, firewall: Firewall) -> anyhow::Result<()> {
    let results: Vec<_> = super::installation(config, machine, firewall)?
        .iter()
        .map(|step| step.run().map(drop))
        .collect();
    results.into_iter().collect()
}

/// Logs the rules that precede ours, and leaves the text for the sidecar if the unit has given us a
/// directory.
fn publish(report: Option<&str>) {
    match report {
        Some(report) => tracing::warn!("{report}"),
        None => tracing::info!("the transparent proxy rules come first again"),
    }
    let Some(file) = std::env::var_os("RUNTIME_DIRECTORY")
        .map(|directory| Path::new(&directory).join(precedence::REPORT))
    else {
        return;
    };
    if let Err(e) = fs::write(&file, report.unwrap_or_default())
        .and_then(|()| fs::set_permissions(&file, fs::Permissions::from_mode(0o644)))
    {
        tracing::warn!("cannot write {}: {e}", file.display());
    }
}

/// Runs until SIGTERM, and leaves the ordinary rules behind.
pub async fn guard(args: &Guard) -> anyhow::Result<()> {
    let (config, proxy_user) = configuration(args)?;
    let firewall = args
        .firewall
        .or_else(super::working_firewall)
        .context(super::NO_FIREWALL)?;
    let mut machine = Machine {
        proxy_user,
        resolver_user: super::user_named("systemd-resolve"),
        ..Machine::default()
    };
    let mut holder = None::<Holder>;
    let mut may_hold = firewall == Firewall::Nftables;
    let mut installed_for = None;
    let mut listed = Instant::now();
    let warning = ThrottledWarning::default();
    let mut interfaces = Vec::new();
    let mut preceding = None;
    let mut terminate = signal(SignalKind::terminate())?;
    loop {
        machine.name_servers = name_servers(&config);
        let is_due = listed.elapsed() >= LISTING_INTERVAL;
        let before = std::mem::replace(&mut interfaces, containers::interfaces());
        let is_replugged = before != interfaces;
        if is_replugged || is_due {
            machine.bridges = containers::bridges();
        }
        let inputs = Some((
            machine.name_servers.clone(),
            super::families(&config),
            machine.bridges.clone(),
        ));
        holder.take_if(|holder| !holder.is_running());
        let mut is_lost = holder.is_none()
            && (may_hold || matches!(within(TICK, are_in_force()).await, Ok(false)));
        if is_due {
            listed = Instant::now();
            is_lost |= firewall.present(Family::V4).is_ok_and(|present| {
                !firewall.has(&present, &rules::chains(&config, &machine, Family::V4))
            });
            let report = precedence::report(firewall, &super::families(&config));
            if report != preceding {
                publish(report.as_deref());
                // Installing the rules again puts them at the top of the chains of iptables.
                is_lost |= report.is_some();
                preceding = report;
            }
        }
        if is_lost || installed_for != inputs {
            if let Err(e) = install(&config, &machine, firewall) {
                warning.log(format_args!(
                    "cannot install all rules, trying again: {e:#}"
                ));
                if timeout(Duration::from_secs(1), terminate.recv())
                    .await
                    .is_ok()
                {
                    return Ok(());
                }
                continue;
            }
            if may_hold {
                let held = async {
                    let mut nft = holder.take().map_or_else(Holder::start, Ok)?;
                    nft.hold(&config, &machine).await.map(|()| nft)
                };
                holder = held
                    .await
                    .inspect_err(|e| {
                        tracing::warn!(
                            "the rules cannot be protected from `nft flush ruleset`: {e:#}"
                        )
                    })
                    .ok();
                may_hold = holder.is_some();
            }
            super::open_bridges(&machine);
            tracing::info!(
                firewall = firewall.name(),
                protected = may_hold,
                "installed the transparent proxy rules"
            );
            installed_for = inputs;
            ikada_dp_common::systemd::notify(sd_notify::NotifyState::Ready);
        } else if is_replugged || is_due {
            // A bridge may have been created again under its old name.
            let _ = containers::open_only(&machine.bridges);
        }
        if timeout(TICK, terminate.recv()).await.is_ok() {
            // The held table ends with this process, and the ordinary one may have been flushed
            // since it was last looked for.
            return install(&config, &machine, firewall);
        }
    }
}
