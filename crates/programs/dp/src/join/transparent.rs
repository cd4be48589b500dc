//! Starts, reloads and removes the two units that the transparent sidecars of a machine share.
//!
//! They start with the first workload and stop with the last. In between they are only reloaded,
//! so one workload's join or leave changes nothing for another.

use super::{
    PROGRAM, UNIT_DIRECTORY,
    files::{self, FileChange},
    instance::Instance,
    leave::{keep_copy, set_aside},
    members,
    redirection::{CONFIG, EarlierRules, OWN_FILE, RedirectFile, Redirection},
};
use anyhow::Context;
use ikada_dp_firewall::{
    args::Uninstall,
    config::{self, Scope},
    interception::{Interception, InterceptionStore, STATE_DIRECTORY},
    membership::ContainerEngine,
};
use ikada_enroll::{Machine, to_yaml};
use serde_json::json;
use std::path::Path;

/// With this capability, Envoy connects to the application from its client's address. The sidecar
/// gives up the raw sockets that come with it by `seccomp`, which systemd allows only from 254 on.
const CAPABILITY: &str = "[Service]\nCapabilityBoundingSet=CAP_NET_RAW\n\
                          AmbientCapabilities=CAP_NET_RAW\nSystemCallFilter=seccomp\n";
pub const FIREWALL: (&str, &str) = (
    "ikada-dp-firewall.service",
    include_str!("../../../../../deploy/systemd/ikada-dp-firewall.service"),
);
const DNS: (&str, &str) = (
    "ikada-dp-dns.service",
    include_str!("../../../../../deploy/systemd/ikada-dp-dns.service"),
);
/// The DNS fallback starts before the rules that send queries to it.
pub const UNITS: [(&str, &str); 2] = [DNS, FIREWALL];

/// The scope of the rules that the machine's file describes, if it can be read.
pub fn configured_scope(machine: &Machine) -> Option<Scope> {
    let file = RedirectFile::read(machine).ok()?;
    machine.path(CONFIG).exists().then_some(file.config.scope)
}

pub fn capability_file(instance: &Instance<'_>) -> String {
    format!(
        "{UNIT_DIRECTORY}/{}.d/ikada-dp-transparent.conf",
        instance.unit()
    )
}

pub fn capability(instance: &Instance<'_>) -> FileChange {
    let text = format!("{OWN_FILE}{CAPABILITY}");
    FileChange::public(capability_file(instance), &text)
}

/// Makes the `changes` of [`Redirection::files`] and of its drop-ins, and returns when the guard
/// runs with them. A new workload has no processes until its sidecar gives the guard a list.
pub fn set_up(
    instance: &Instance<'_>,
    redirection: &Redirection,
    changes: &[&FileChange],
) -> anyhow::Result<()> {
    let machine = instance.machine;
    let earlier = redirection.earlier;

    // These two may be programs of 0.6.0, which cannot reload. The rules stay, and the sidecar
    // serves DNS meanwhile.
    if earlier == EarlierRules::Unlisted {
        machine.stop(DNS.0)?;
    }
    if matches!(earlier, EarlierRules::Unlisted | EarlierRules::Image) {
        machine.stop(FIREWALL.0)?;

        // The enrolled ports stay closed, and calls stay restricted, until the sidecar's list.
        let list = Interception {
            inbound_ports: redirection.inbound_ports.clone(),
            takes_outside: true,
            ..Interception::default()
        };
        InterceptionStore::of(Path::new(STATE_DIRECTORY), instance.name)
            .save(&list)
            .with_context(|| format!("cannot write to {STATE_DIRECTORY}"))?;
    }
    for change in changes {
        change.apply(machine)?;
    }

    // This also loads the drop-ins, so no start of a unit is missed after the guard has looked.
    for (unit, text) in UNITS {
        machine.install_unit(unit, text, PROGRAM)?;
    }
    let is_changed = !changes.is_empty();
    start_units(machine, is_changed)?;
    redirection.hooks.start_followers(instance, is_changed)
}

/// Returns when both units run with the machine's file.
pub fn reload_rules(machine: &Machine) -> anyhow::Result<()> {
    start_units(machine, true)
}

fn start_units(machine: &Machine, must_reload: bool) -> anyhow::Result<()> {
    for (unit, _) in UNITS {
        let was_running = machine.is_running(unit)?;
        machine.launch(unit, None)?;
        machine.wait(unit).until_active()?;
        if was_running && must_reload {
            machine.reload(unit)?;
        }
    }
    Ok(())
}

/// Makes the guard replace its rules with those of its file, in one step.
pub fn restart_guard(machine: &Machine) -> anyhow::Result<()> {
    machine.stop(FIREWALL.0)?;
    machine.launch(FIREWALL.0, None)?;
    Ok(machine.wait(FIREWALL.0).until_active()?)
}

/// Gives a machine the rules of the scope `all` back, which an undone join has replaced.
pub fn return_to_all(machine: &Machine) -> anyhow::Result<()> {
    machine.launch(DNS.0, None)?;
    restart_guard(machine)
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

/// How a leaving sidecar's rules are removed.
pub enum RuleRemoval {
    /// It is the last workload.
    All,
    /// The workloads of this file stay.
    OnlyOwn(Box<RedirectFile>),
}

impl RuleRemoval {
    /// A damaged file is an error only if another sidecar needs it.
    pub fn plan(instance: &Instance<'_>, has_other_sidecar: bool) -> anyhow::Result<RuleRemoval> {
        let rest = RedirectFile::read(instance.machine).and_then(|it| it.without(instance.name));
        match rest {
            Ok(rest) if rest.listed().next().is_some() => Ok(RuleRemoval::OnlyOwn(rest.into())),
            Err(error) if has_other_sidecar => Err(error),
            _ => Ok(RuleRemoval::All),
        }
    }

    /// The remaining workload that has the whole machine, and so gets the leaving one's processes.
    pub fn heir(&self) -> Option<&str> {
        let RuleRemoval::OnlyOwn(rest) = self else {
            return None;
        };
        Some(&rest.listed().find(|it| it.whole_machine)?.name)
    }

    /// Returns when the kernel redirects nothing to the sidecar.
    pub fn remove_rules(&self, machine: &Machine) -> anyhow::Result<()> {
        match self {
            RuleRemoval::All => {
                // Otherwise the start of a unit would bring the guard back.
                machine.disable(FIREWALL.0)?;
                remove_rules(machine)
            }
            RuleRemoval::OnlyOwn(rest) => {
                rest.change().apply(machine)?;
                reload_rules(machine)
            }
        }
    }

    /// Call this when the sidecar has stopped.
    pub fn finish(&self, instance: &Instance<'_>) -> anyhow::Result<()> {
        let machine = instance.machine;
        members::remove_followers(instance)?;

        let remaining = match self {
            RuleRemoval::All => {
                remove_shared_units(machine)?;
                &[][..]
            }
            RuleRemoval::OnlyOwn(rest) => {
                self.remove_rules(machine)?;
                &rest.config.workloads
            }
        };
        files::apply_all(machine, &members::drop_in_removals(machine, remaining))?;
        FileChange::removal(capability_file(instance)).apply(machine)?;
        FileChange::removal(members::guard_link(&instance.unit())).apply(machine)?;

        match (self, machine.read(CONFIG)) {
            (RuleRemoval::OnlyOwn(_), _) => Ok(()),
            (_, Ok(Some(text))) if text.starts_with(OWN_FILE) => Ok(machine.remove(CONFIG)?),
            _ => set_aside(machine, CONFIG),
        }
    }
}

fn remove_shared_units(machine: &Machine) -> anyhow::Result<()> {
    RuleRemoval::All.remove_rules(machine)?;
    machine.disable(DNS.0)?;

    for (unit, _) in shared_unit_files() {
        machine.uninstall_unit(unit)?;
    }
    Ok(())
}

/// The unit files that `join` writes for a transparent sidecar, if no package has them.
pub fn shared_unit_files() -> impl Iterator<Item = (&'static str, &'static str)> {
    let followers = ContainerEngine::ALL.map(ContainerEngine::unit_template);
    UNITS.into_iter().chain(followers)
}
