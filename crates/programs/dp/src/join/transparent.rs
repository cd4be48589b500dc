//! The units and the file that a transparent proxy needs besides its own. A machine has them once.

use super::{
    PROGRAM, UNIT_DIRECTORY,
    args::Join,
    files::{self, FileChange},
    instance::Instance,
    leave::{keep_copy, set_aside},
};
use anyhow::{Context, ensure};
use ikada_dp_firewall::{
    args::Uninstall,
    config::{self, Config, Scope},
    interception::{Interception, InterceptionStore, STATE_DIRECTORY},
};
use ikada_enroll::{Machine, to_yaml};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub const CONFIG: &str = "/etc/ikada/redirect.yaml";
/// The first line of a file that did not exist before `join`.
const OWN_FILE: &str = "# `ikada-dp join` wrote this file, and `ikada-dp leave` removes it.\n";
/// With this capability, Envoy connects to the application from its client's address. The sidecar
/// gives up the raw sockets that come with it by `seccomp`, which systemd allows only from 254 on.
const CAPABILITY: &str = "[Service]\nCapabilityBoundingSet=CAP_NET_RAW\n\
                          AmbientCapabilities=CAP_NET_RAW\nSystemCallFilter=seccomp\n";
const FIREWALL: (&str, &str) = (
    "ikada-dp-firewall.service",
    include_str!("../../../../../deploy/systemd/ikada-dp-firewall.service"),
);
const DNS: (&str, &str) = (
    "ikada-dp-dns.service",
    include_str!("../../../../../deploy/systemd/ikada-dp-dns.service"),
);
/// The DNS fallback starts before the rules that send queries to it.
pub const UNITS: [(&str, &str); 2] = [DNS, FIREWALL];
const CONTROL_PLANE_PORTS: [&str; 7] = ["5676", "5678", "5680", "5681", "5682", "5685", "5690"];

/// Adds to a list of the file, and keeps what the operator has put there.
fn extend(list: &mut Value, more: impl IntoIterator<Item = String>) {
    let mut items = match list.take() {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        one => vec![one],
    };
    for item in more.into_iter().collect::<BTreeSet<_>>() {
        let item = item
            .parse::<u16>()
            .map_or_else(|_| json!(item), |port| json!(port));
        if !items.contains(&item) {
            items.push(item);
        }
    }
    *list = items.into();
}

/// While a policy restricts calls to the outside, they pass the sidecar. Those to the control plane
/// must not depend on it: root joins again with a new token, and a local node reaches its peers.
fn exclude_control_plane(outbound: &mut Value, machine: &Machine, urls: &[String]) {
    let ports = urls
        .iter()
        .filter_map(|url| reqwest::Url::parse(url).ok()?.port_or_known_default());
    extend(
        &mut outbound["excludePortsForUIDs"],
        ports.map(|port| format!("tcp:{port}:0")),
    );

    if machine.path("/etc/ikada/cp.yaml").exists() {
        extend(
            &mut outbound["excludePorts"],
            CONTROL_PLANE_PORTS.map(str::to_owned),
        );
    }
}

/// The scope of the rules that the machine's file describes, if it can be read.
pub fn configured_scope(machine: &Machine) -> Option<Scope> {
    let layer = config::layer(&machine.read(CONFIG).ok()??).ok()?;
    Some(Config::of(vec![layer]).ok()?.scope)
}

pub fn capability_file(instance: &Instance<'_>) -> String {
    format!(
        "{UNIT_DIRECTORY}/{}.d/ikada-dp-transparent.conf",
        instance.unit()
    )
}

/// The rules that a machine has before a join.
#[derive(Clone, Copy, PartialEq)]
pub enum EarlierRules {
    None,
    /// Those of a join with 0.6.0, or those that close an image until its machine has joined.
    All,
    Mesh,
}

/// The rules that a machine has after a join.
pub struct Redirection {
    text: String,
    pub config: Config,
    pub earlier: EarlierRules,
    pub inbound_ports: BTreeSet<u16>,
}

impl Redirection {
    /// Gives the machine's present configuration the scope `mesh`.
    pub fn new(
        machine: &Machine,
        args: &Join,
        control_plane: &[String],
        inbound_ports: BTreeSet<u16>,
        was_transparent: bool,
    ) -> anyhow::Result<Redirection> {
        ensure!(
            machine.has_systemd(),
            "--transparent-proxy needs systemd: without it, use `ikada-dp install \
             transparent-proxy` and `ikada-dp run`"
        );
        ikada_dp_firewall::check_tools(Scope::Mesh)?;

        let text = machine.read(CONFIG)?;
        let present = text.as_deref().map(config::layer).transpose()?;
        let mut file = present.clone().unwrap_or_else(
            || json!({"kumaDPUser": "ikada-dp", "redirect": {"dns": {"enabled": true}}}),
        );
        let scope = Config::of(vec![file.clone()])?.scope;
        ensure!(
            scope == Scope::Mesh || file["scope"].is_null(),
            "{CONFIG} has `scope: all`, but `join` redirects only the mesh's traffic: remove that \
             line, or use `ikada-dp run`"
        );

        // An interrupted `leave` may have removed the rules and their file.
        let has_rules = (was_transparent && text.is_some()) || machine.is_running(FIREWALL.0)?;
        let earlier = match scope {
            _ if !has_rules => EarlierRules::None,
            Scope::All => EarlierRules::All,
            Scope::Mesh => EarlierRules::Mesh,
        };

        file["scope"] = json!("mesh");
        exclude_control_plane(&mut file["redirect"]["outbound"], machine, control_plane);
        if !args.exclude_inbound_ports.is_empty() {
            extend(
                &mut file["redirect"]["inbound"]["excludePorts"],
                args.exclude_inbound_ports.iter().cloned(),
            );
        }

        let config = Config::of(vec![file.clone()])?;
        let text = match text {
            Some(text) if present.as_ref() == Some(&file) => text,
            Some(text) if !text.starts_with(OWN_FILE) => to_yaml(&file)?,
            _ => format!("{OWN_FILE}{}", to_yaml(&file)?),
        };
        Ok(Redirection {
            text,
            config,
            earlier,
            inbound_ports,
        })
    }

    /// Whether the machine gets the scope `mesh` with this join.
    pub fn is_new(&self) -> bool {
        self.earlier != EarlierRules::Mesh
    }

    pub fn files(&self, instance: &Instance<'_>) -> [FileChange; 2] {
        [
            FileChange::public(CONFIG.to_owned(), &self.text),
            FileChange::public(
                capability_file(instance),
                &format!("{OWN_FILE}{CAPABILITY}"),
            ),
        ]
    }

    /// Makes the `changes` of [`Redirection::files`], and returns when the guard runs with them. On
    /// a machine without rules it redirects nothing until the sidecar tells it.
    pub fn set_up(&self, machine: &Machine, changes: &[FileChange]) -> anyhow::Result<()> {
        if !changes.is_empty() {
            // Its rules stay.
            machine.stop(FIREWALL.0)?;
        }
        if self.earlier == EarlierRules::All {
            // The enrolled ports stay closed, and calls stay restricted, until the sidecar's list.
            let list = Interception {
                inbound_ports: self.inbound_ports.clone(),
                takes_outside: true,
                ..Interception::default()
            };
            InterceptionStore::at(STATE_DIRECTORY)
                .save(&list)
                .with_context(|| format!("cannot write to {STATE_DIRECTORY}"))?;
        }
        files::apply_all(machine, changes)?;

        for (unit, text) in UNITS {
            machine.install_unit(unit, text, PROGRAM)?;
            machine.launch(unit, None)?;
            machine.wait(unit).until_active()?;
        }
        Ok(())
    }
}

/// Makes the guard replace its rules with those of its file, in one step.
pub fn restart_guard(machine: &Machine) -> anyhow::Result<()> {
    machine.stop(FIREWALL.0)?;
    machine.launch(FIREWALL.0, None)?;
    Ok(machine.wait(FIREWALL.0).until_active()?)
}

/// Makes rules with the scope `all` redirect no new connection.
///
/// Removing the last NAT chain of nftables would also break the open ones. So the rules get the
/// scope `mesh`, which redirects nothing without a list. The table of iptables stays anyway.
pub fn release_all(machine: &Machine) -> anyhow::Result<()> {
    let can_switch = configured_scope(machine) == Some(Scope::All)
        && machine.is_running(FIREWALL.0)?
        && ikada_dp_firewall::check_tools(Scope::Mesh).is_ok();
    let Some(text) = machine.read(CONFIG)?.filter(|_| can_switch) else {
        return remove_rules(machine);
    };

    if !text.starts_with(OWN_FILE) {
        keep_copy(machine, CONFIG)?;
    }
    let mut file = config::layer(&text)?;
    file["scope"] = json!("mesh");
    machine.write(CONFIG, &format!("{OWN_FILE}{}", to_yaml(&file)?), 0o644)?;
    restart_guard(machine)
}

/// Stops both units, and takes the rules out of the kernel.
pub fn remove_rules(machine: &Machine) -> anyhow::Result<()> {
    machine.stop(FIREWALL.0)?;
    if machine.has_systemd() {
        ikada_dp_firewall::uninstall(&Uninstall {
            dry_run: false,
            verbose: false,
        })?;
        machine.remove(STATE_DIRECTORY)?;
    }
    Ok(machine.stop(DNS.0)?)
}

/// Call this when the sidecar has stopped.
pub fn remove(instance: &Instance<'_>) -> anyhow::Result<()> {
    let machine = instance.machine;

    machine.disable(FIREWALL.0)?;
    remove_rules(machine)?;
    machine.disable(DNS.0)?;
    for (unit, _) in UNITS {
        machine.uninstall_unit(unit)?;
    }
    FileChange::removal(capability_file(instance)).apply(machine)?;

    match machine.read(CONFIG) {
        Ok(Some(text)) if text.starts_with(OWN_FILE) => Ok(machine.remove(CONFIG)?),
        _ => set_aside(machine, CONFIG),
    }
}
