//! Applies a sidecar's update to its own list, and keeps it from taking the ports of another.
//!
//! A port belongs to the workload whose list has it first, also while that one's sidecar is down.

use crate::{
    SSH,
    config::Workload,
    interception::{
        Interception, InterceptionChange, MAX_DESTINATIONS, protocol::InterceptionUpdate,
    },
};
use anyhow::ensure;
use std::collections::BTreeMap;

/// The limit of a list's enrolled ports, and of its applications' ports.
const MAX_PORTS: usize = 1024;

/// The lists by the names of their workloads.
pub type WorkloadLists = BTreeMap<String, Interception>;

pub struct AppliedUpdate {
    pub change: InterceptionChange,
    /// Why a port was left out. The rest applies, so that the list's restrictions hold.
    pub conflict: Option<String>,
}

/// It stands in for a list that cannot be read. No sidecar can send it, and it owns no port.
pub fn guessed_list() -> Interception {
    Interception {
        inbound_ports: (1..=u16::MAX).filter(|port| *port != SSH).collect(),
        takes_outside: true,
        ..Interception::default()
    }
}

fn owns(workload: &Workload, lists: &WorkloadLists, port: u16) -> bool {
    let list = lists.get(&workload.name);
    let enrolled = list.map(|it| &it.inbound_ports);

    workload.ports.all().contains(&port)
        || enrolled.is_some_and(|ports| ports.len() <= MAX_PORTS && ports.contains(&port))
}

fn check_limits(earlier: Option<&Interception>, update: &InterceptionUpdate) -> anyhow::Result<()> {
    let kept = earlier.filter(|_| !update.is_whole).map_or(0, |list| {
        let removed = update.removed.iter();
        let removed = removed.filter(|it| list.destinations.contains(it));
        list.destinations.len().saturating_sub(removed.count())
    });

    ensure!(
        kept + update.added.len() <= MAX_DESTINATIONS,
        "the list has more than {MAX_DESTINATIONS} destinations"
    );
    ensure!(
        update.inbound_ports.len().max(update.loopback_ports.len()) <= MAX_PORTS,
        "the list has more than {MAX_PORTS} ports"
    );
    Ok(())
}

/// After an error the lists are unchanged.
pub fn apply_update(
    lists: &mut WorkloadLists,
    workloads: &[Workload],
    name: &str,
    mut update: InterceptionUpdate,
) -> anyhow::Result<AppliedUpdate> {
    check_limits(lists.get(name), &update)?;

    let mut conflict = None;
    for other in workloads.iter().filter(|it| it.name != name) {
        for ports in [&mut update.inbound_ports, &mut update.loopback_ports] {
            for port in ports.extract_if(.., |port| owns(other, lists, *port)) {
                conflict = Some(format!(
                    "port {port} belongs to {}, so {name} cannot have it: change its Dataplane",
                    other.name
                ));
            }
        }
    }

    update.strict_ports = &update.strict_ports & &update.inbound_ports;

    let is_first = !lists.contains_key(name);
    let mut change = lists.entry(name.to_owned()).or_default().apply(update);
    change.changes_rules |= is_first;
    Ok(AppliedUpdate { change, conflict })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use serde_json::json;

    /// Has the sidecar of `web` or `db` send these ports, and returns the conflict.
    fn send(
        lists: &mut WorkloadLists,
        name: &str,
        inbound: impl IntoIterator<Item = u16>,
        loopback: &[u16],
    ) -> anyhow::Result<Option<String>> {
        let workloads = json!([
            {"name": "web", "users": [7], "ports": {"inbound": 21, "outbound": 23, "dns": 24}},
            {"name": "db", "users": [8], "ports": {"inbound": 31, "outbound": 33, "dns": 34}},
        ]);
        let config = Config::of(vec![json!({"scope": "mesh", "workloads": workloads})])?;
        let update = InterceptionUpdate {
            inbound_ports: inbound.into_iter().collect(),
            strict_ports: [].into(),
            loopback_ports: loopback.iter().copied().collect(),
            takes_outside: true,
            is_whole: true,
            added: [].into(),
            removed: Vec::new(),
        };
        Ok(apply_update(lists, &config.workloads, name, update)?.conflict)
    }

    #[test]
    fn a_list_applies_without_the_ports_of_another_workload() {
        let mut lists = WorkloadLists::new();
        send(&mut lists, "db", [5432], &[]).unwrap();

        let conflict = send(&mut lists, "web", [80, 31, 5432], &[5432]).unwrap();

        assert!(conflict.unwrap().contains("port 5432 belongs to db"));
        assert_eq!(lists["db"].inbound_ports, [5432].into());
        assert_eq!(lists["web"].inbound_ports, [80].into());
        assert!(lists["web"].loopback_ports.is_empty());
        assert!(lists["web"].takes_outside);
    }

    #[test]
    fn a_port_is_free_when_its_workload_has_given_it_up() {
        let mut lists = WorkloadLists::new();
        send(&mut lists, "db", [5432], &[]).unwrap();
        send(&mut lists, "db", [5433], &[]).unwrap();

        assert_eq!(send(&mut lists, "web", [5432], &[]).unwrap(), None);
    }

    #[test]
    fn a_guessed_list_owns_no_port_and_cannot_be_sent() {
        let mut lists = WorkloadLists::from([("db".to_owned(), guessed_list())]);

        assert_eq!(send(&mut lists, "web", [80], &[]).unwrap(), None);
        assert!(send(&mut lists, "web", guessed_list().inbound_ports, &[]).is_err());
        assert_eq!(lists["web"].inbound_ports, [80].into());
    }
}
