//! Transparent proxying: firewall rules that lead a machine's traffic through its proxy.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

pub mod args;
pub mod config;
mod connections;
pub mod conntrack;
mod containers;
mod firewall;
mod guard;
pub mod host_firewall;
pub mod interception;
mod iptables;
pub mod membership;
mod nftables;
mod precedence;
mod routing;
mod rules;
pub mod validator;
mod values;
mod watch;

pub use guard::guard;
pub use watch::watch;

use anyhow::{Context, ensure};
use args::{Install, Uninstall};
use config::{Config, FamilyMode, Scope};
use firewall::{Firewall, Step};
use ikada_dp_common::host::{self, Family};
use interception::STATE_DIRECTORY;
use nix::unistd::{Uid, User};
use rules::{Machine, Ruleset};
use serde_json::json;
use std::{io::Write, path::Path};

const SSH: u16 = 22;
const NO_FIREWALL: &str = "this machine has neither nft nor iptables: install the package nftables";
const MESH_NEEDS_NFTABLES: &str = "the scope mesh needs nftables: install the package nftables";

fn working_firewall() -> Option<Firewall> {
    let installed = Firewall::installed();
    installed
        .iter()
        .find(|firewall| firewall.present(Family::V4).is_ok())
        .or(installed.first())
        .copied()
}

/// Fails if this machine lacks what the rules of a scope need. It changes nothing.
pub fn check_tools(scope: Scope) -> anyhow::Result<()> {
    match scope {
        Scope::Mesh => check_mesh_rules(&Config::of(vec![json!({"scope": "mesh"})])?)?,
        Scope::All => {
            let firewall = working_firewall().context(NO_FIREWALL)?;
            firewall.present(Family::V4)?;
        }
    }

    let needs_ip = scope == Scope::Mesh || host::has_ipv6();
    ensure!(
        !needs_ip || firewall::find("ip").is_some(),
        "this machine has no `ip` command: install the package iproute2"
    );
    Ok(())
}

/// A workload with a container also needs a table of the family `bridge`.
fn check_container_rules() -> anyhow::Result<()> {
    let ports = json!({"inbound": 1, "outbound": 2, "dns": 3});
    let workload = json!({"name": "trial", "containers": ["trial"], "ports": ports});

    let layer = json!({"scope": "mesh", "workloads": [workload]});
    check_mesh_rules(&Config::of(vec![layer])?)
}

/// Has the kernel validate the rules of the scope `mesh`, without installing them.
fn check_mesh_rules(config: &Config) -> anyhow::Result<()> {
    firewall::find("nft").context(MESH_NEEDS_NFTABLES)?;
    // It has the better error for a process without the privileges.
    Firewall::Nftables.present(Family::V4)?;

    let mut check = Step::new("nft --check -f -");
    for family in families(config) {
        let rules = rules::ruleset(config, &Machine::default(), family);
        check.input += &nftables::trial(family, &rules);
    }
    check.run().map(drop).context(
        "the kernel rejects the rules of transparent proxying, as it does if it lacks a module of \
         nftables, and may do in an unprivileged container",
    )
}

/// The address families that are redirected.
fn families(config: &Config) -> Vec<Family> {
    let ipv6 = config.ip_family_mode == FamilyMode::Dualstack && host::has_ipv6();
    [Family::V4]
        .into_iter()
        .chain(ipv6.then_some(Family::V6))
        .collect()
}

/// The steps that put the rules in place of earlier ones, in whichever firewall those are.
fn installation(
    config: &Config,
    machine: &Machine,
    firewall: Firewall,
) -> anyhow::Result<Vec<Step>> {
    ensure!(
        config.scope == Scope::All || firewall == Firewall::Nftables,
        MESH_NEEDS_NFTABLES
    );

    let families = families(config);
    let mut steps = Vec::from_iter(
        families
            .contains(&Family::V6)
            .then(|| passing_address("replace")),
    );
    steps.extend(routing::installation(machine));
    // IPv6 goes first. A kernel may lack it, and that failure must leave IPv4 as it was.
    for family in [Family::V6, Family::V4] {
        let rules = if families.contains(&family) {
            rules::ruleset(config, machine, family)
        } else {
            Ruleset::default()
        };
        let present = if config.dry_run || rules.chains.is_empty() {
            firewall.present(family).unwrap_or_default()
        } else {
            firewall.present(family)?
        };
        steps.extend(firewall.replacement(family, &present, &rules));
    }
    steps.extend(removals(
        Firewall::installed()
            .into_iter()
            .filter(|other| !other.is_same_as(firewall))
            .collect(),
    ));
    Ok(steps)
}

/// Changing the rules has no lasting effect while `ikada-dp firewall` holds its own.
fn check_not_guarded() -> anyhow::Result<()> {
    let is_guarded = Firewall::Nftables
        .present(Family::V4)
        .is_ok_and(|tables| tables.contains(nftables::HELD));
    ensure!(
        !is_guarded,
        "`ikada-dp firewall` keeps its rules in place: edit its file and reload it, or run \
         `systemctl disable --now ikada-dp-firewall`"
    );
    Ok(())
}

/// `install transparent-proxy`.
pub fn install(args: &Install) -> anyhow::Result<()> {
    let config = args.config()?;
    ensure!(
        config.scope == Scope::All || config.dry_run,
        "with the scope mesh the sidecar tells the firewall what to redirect: run `ikada-dp \
         firewall` with this configuration instead"
    );
    let machine = machine(&config)?;
    let firewall = args
        .firewall
        .or_else(working_firewall)
        .or(config.dry_run.then_some(Firewall::Nftables))
        .context(NO_FIREWALL)?;
    if !config.dry_run {
        check_not_guarded()?;
    }
    let steps = installation(&config, &machine, firewall)?;
    if config.redirect.inbound.takes(SSH) && !args.redirect_ssh {
        let advice = format!(
            "new SSH connections would be redirected to the proxy: exclude them with \
             --exclude-inbound-ports {SSH}, or confirm with --redirect-ssh"
        );
        ensure!(config.dry_run || !host::listens_on(SSH), advice);
        tracing::warn!("{advice}");
    }
    if has_rules_of_kuma() {
        tracing::warn!(
            "this machine also has transparent proxy rules from kumactl: remove them with \
             `kumactl uninstall transparent-proxy`"
        );
    }
    let versions = if families(&config).contains(&Family::V6) {
        "IPv4 and IPv6"
    } else {
        "IPv4"
    };
    let done = format!(
        "{} redirects {versions} to the proxy until the machine restarts. Run ikada-dp as user \
         {}, with the same settings.",
        firewall.name(),
        machine.proxy_user
    );
    perform(&steps, config.dry_run, config.verbose, &done)?;
    if !config.dry_run {
        open_bridges(&machine);
        if let Some(report) = precedence::report(firewall, &families(&config)) {
            tracing::warn!("{report}");
        }
    }
    Ok(())
}

/// Installs the rules in the network namespace of a new Pod, which this process has entered. It
/// uses the node's programs, and none of its users.
pub fn install_in_pod(config: &Config, proxy_user: u32) -> anyhow::Result<()> {
    ensure!(
        config.scope == Scope::All,
        "a Pod cannot have the scope mesh"
    );
    let steps = installation(
        config,
        &Machine {
            proxy_user,
            ..Machine::default()
        },
        working_firewall().context(NO_FIREWALL)?,
    )?;
    steps.iter().try_for_each(|step| step.run().map(drop))
}

/// Whether the network namespace that this process has entered has the rules of [`install_in_pod`].
pub fn is_installed_in_pod(config: &Config, proxy_user: u32) -> anyhow::Result<bool> {
    let machine = Machine {
        proxy_user,
        ..Machine::default()
    };
    let firewall = working_firewall().context(NO_FIREWALL)?;
    let rules = rules::ruleset(config, &machine, Family::V4);
    Ok(firewall.has(&firewall.present(Family::V4)?, &rules))
}

/// A failure leaves the rest of the machine working, and nothing exposed.
fn open_bridges(machine: &Machine) {
    if let Err(e) = containers::open_only(&machine.bridges) {
        tracing::warn!("the proxy cannot reach the published ports of containers: {e:#}");
    }
}

/// Removes the rules from every firewall.
pub fn uninstall(args: &Uninstall) -> anyhow::Result<()> {
    let installed = Firewall::installed();
    // A user who may not read the rules must not be told that there are none.
    if !nix::unistd::geteuid().is_root()
        || installed
            .iter()
            .all(|firewall| firewall.present(Family::V4).is_err())
    {
        installed
            .first()
            .context(NO_FIREWALL)?
            .present(Family::V4)?;
    }
    if !args.dry_run {
        check_not_guarded()?;
        containers::open_only(&[])?;
        guard::forget_state(Path::new(STATE_DIRECTORY))
            .context("cannot remove the stored lists of what is redirected")?;
    }
    let mut steps = removals(installed);
    if !args.dry_run
        && !steps.is_empty()
        && let Err(e) = conntrack::delete_proxy_entries()
    {
        tracing::warn!(
            "some new connections may hang during the next two minutes, because the proxy's \
             tracked connections cannot be deleted: {e}"
        );
    }
    steps.extend(host_firewall::mirror::removal());
    steps.extend(routing::removal());
    let done = if steps.is_empty() {
        "There were no rules to remove."
    } else {
        "The rules are removed."
    };
    if host::addresses().contains(&Family::V6.passing_source()) && !has_rules_of_kuma() {
        steps.push(passing_address("del"));
    }
    perform(&steps, args.dry_run, args.verbose, done)
}

fn has_rules_of_kuma() -> bool {
    Firewall::installed().into_iter().any(|firewall| {
        firewall
            .present(Family::V4)
            .is_ok_and(|rules| rules.contains(":KUMA_MESH"))
    })
}

/// IPv6 has only one loopback address by itself.
fn passing_address(verb: &str) -> Step {
    Step::new(format!(
        "ip -6 address {verb} {}/128 dev lo",
        Family::V6.passing_source()
    ))
}

/// A firewall that cannot be read is one that the kernel lacks.
fn removals(mut firewalls: Vec<Firewall>) -> Vec<Step> {
    firewalls.dedup_by(|a, b| a.is_same_as(*b));
    let all = firewalls
        .into_iter()
        .flat_map(|firewall| [(firewall, Family::V4), (firewall, Family::V6)]);
    all.filter_map(|(firewall, family)| {
        firewall.replacement(family, &firewall.present(family).ok()?, &Ruleset::default())
    })
    .collect()
}

fn perform(steps: &[Step], dry_run: bool, verbose: bool, done: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout();
    if dry_run || verbose {
        write!(out, "{}", steps.iter().map(Step::text).collect::<String>())?;
    }
    if dry_run {
        return Ok(());
    }
    for (made, step) in steps.iter().enumerate() {
        match step.run() {
            Err(e) if made > 0 => {
                return Err(e.context(
                    "the rules were only partly changed (`ikada-dp uninstall transparent-proxy` \
                     removes all of them)",
                ));
            }
            result => result?,
        };
    }
    Ok(writeln!(out, "{done}")?)
}

fn user_named(name: &str) -> Option<u32> {
    Some(User::from_name(name).ok()??.uid.as_raw())
}

/// The number of the user whose traffic the rules leave alone.
pub fn proxy_user(given: &str) -> anyhow::Result<u32> {
    let given = given.trim();
    if !given.is_empty() {
        return given
            .parse()
            .ok()
            .or_else(|| user_named(given))
            .with_context(|| {
                format!("there is no user {given:?}: add it with `useradd --system`")
            });
    }
    let usual = user_named("ikada-dp")
        .or_else(|| user_named("kuma-dp"))
        .or_else(|| Some(User::from_uid(Uid::from_raw(5678)).ok()??.uid.as_raw()));
    usual.context(
        "the user that runs the proxy is unknown: create one with `useradd --system ikada-dp`, or \
         set --kuma-dp-user",
    )
}

fn machine(config: &Config) -> anyhow::Result<Machine> {
    let dns = &config.redirect.dns;
    let proxy_user = proxy_user(&config.user)?;
    if proxy_user == 0 {
        tracing::warn!("the proxy's user is root, so all of root's traffic bypasses the mesh");
    }
    let mut name_servers = Vec::new();
    if dns.enabled && !dns.capture_all {
        name_servers.extend(
            host::name_servers(&dns.resolv_config_path)?
                .iter()
                .map(|server| server.ip()),
        );
        ensure!(
            !name_servers.is_empty(),
            "{} lists no name server: use --redirect-all-dns-traffic",
            dns.resolv_config_path.display()
        );
    }
    Ok(Machine {
        proxy_user,
        resolver_user: user_named("systemd-resolve"),
        name_servers,
        bridges: containers::bridges(),
        ..Machine::default()
    })
}
