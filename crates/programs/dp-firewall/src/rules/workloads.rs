//! The workloads that the rules serve, and the chains that find the workload of a socket.
//!
//! During an `nft flush ruleset`, Linux 7.3 empties the ordinary table's maps before it removes its
//! rules. Its sets stay, so each map has a set of its keys. A member that only the set has is left
//! to the held table, and never counts as one of a wider workload.

use super::{
    Action, BridgedContainer, Chain, Element, FilledSet, Machine, PortField, PortSet, Rule,
    Ruleset, Set, Stage, Test, WorkloadKey, container_ports, user,
};
use crate::{
    config::{Config, Workload},
    interception::Interception,
    values::Protocol,
};
use ikada_dp_common::host::Family;
use std::collections::{BTreeMap, BTreeSet};

/// Dispatches a new connection to the NAT chain of its workload.
pub(super) const CALLERS: &str = "callers";
/// Takes the new connections of no workload.
pub(super) const NO_WORKLOAD: &str = "no_workload";
/// Dispatches a sidecar's connection to an enrolled port.
pub(super) const SIDECARS: &str = "sidecars";
pub(super) const UNKNOWN_SIDECAR: &str = "unknown_sidecar";
/// Dispatches like [`CALLERS`], outside the NAT chains.
pub(super) const OWNERS: &str = "owners";
pub(super) const NO_OWNER: &str = "no_owner";

/// A cgroup of version 2, with all that are below it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cgroup {
    /// It leads from /sys/fs/cgroup to a directory that the guard holds open, and has no part of
    /// a name. `nft` takes no id, and gives the kernel the inode number of that directory.
    pub path: String,
    /// The root has the level 0.
    pub level: u32,
}

/// What the units and containers of a workload are at present.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Members {
    pub cgroups: BTreeSet<Cgroup>,
    /// Those with the host's network are among the cgroups.
    pub containers: Vec<BridgedContainer>,
    /// It tells the sidecars of several workloads apart, because they all have one user.
    pub sidecar: Option<Cgroup>,
}

/// A workload whose sidecar has given a list. The members of any other count as not listed.
pub(super) struct ActiveWorkload<'a> {
    pub config: &'a Workload,
    pub interception: &'a Interception,
    members: Option<&'a Members>,
    /// The ports of the list, without those that are excluded or taken.
    pub enrolled_ports: Vec<u16>,
}

impl Workload {
    pub(crate) fn key(&self) -> WorkloadKey {
        WorkloadKey(self.ports.outbound)
    }
}

impl<'a> ActiveWorkload<'a> {
    pub fn all(config: &'a Config, machine: &'a Machine) -> Vec<ActiveWorkload<'a>> {
        let sidecar_ports = config.workloads.iter().map(|it| it.ports);
        let mut taken: BTreeSet<u16> = sidecar_ports
            .flat_map(|it| [it.inbound, it.outbound])
            .collect();
        let mut active = Vec::new();

        for workload in &config.workloads {
            let Some(interception) = machine.interceptions.get(&workload.name) else {
                continue;
            };
            let mut enrolled_ports = Vec::from_iter(interception.inbound_ports.iter().copied());
            enrolled_ports.retain(|it| config.redirect.inbound.takes(*it) && taken.insert(*it));
            active.push(ActiveWorkload {
                config: workload,
                interception,
                members: machine.members.get(&workload.name),
                enrolled_ports,
            });
        }
        active
    }

    pub fn key(&self) -> WorkloadKey {
        self.config.key()
    }

    pub fn containers(&self) -> &[BridgedContainer] {
        self.members.map_or(&[], |it| &it.containers)
    }

    /// Returns the name of this workload's chain of a kind.
    pub fn chain(&self, kind: &str) -> String {
        format!("{kind}_{}", self.key().0)
    }

    /// Tests for a connection to one of its enrolled ports.
    pub fn own_port(&self) -> Test {
        let port = PortField::Destination(Protocol::Tcp);
        Test::PortIn(port, PortSet::EnrolledBy(self.key()))
    }
}

/// Returns the sets of the workload that has this chain, for one chain of each workload.
pub fn sets_of_workload(chain: &str) -> Option<[Set; 3]> {
    let number = chain.strip_prefix(OWNERS)?.strip_prefix('_')?;
    let key = WorkloadKey(number.parse().ok()?);
    Some([
        Set::Ports(PortSet::EnrolledBy(key)),
        Set::Destinations(key),
        Set::ContainerPortsOf(key),
    ])
}

/// Returns the chains and sets that change with the members. They lead to the chains that
/// [`ActiveWorkload::chain`] names after [`CALLERS`], [`OWNERS`] and [`SIDECARS`].
pub fn membership(config: &Config, machine: &Machine, family: Family) -> Ruleset {
    let workloads = ActiveWorkload::all(config, machine);
    let mut rules = Ruleset {
        chains: Vec::new(),
        sets: container_ports::sets(&workloads, family),
        links: links(config, &workloads),
        closed_link_ports: container_ports::closed_link_ports(&workloads),
    };

    for (name, stage, fallback) in [
        (CALLERS, Stage::Nat, NO_WORKLOAD),
        (OWNERS, Stage::BeforeFilters, NO_OWNER),
    ] {
        let (by_cgroup, cgroups) = dispatch_by_cgroup(
            name,
            &workloads,
            |members| members.cgroups.iter().collect(),
            &Test::NotUser(machine.proxy_user),
        );
        let whole_machine = workloads.iter().find(|it| it.config.whole_machine);
        let last = whole_machine.map_or(fallback.to_owned(), |it| it.chain(name));

        let mut chain = Chain::called(name, stage, by_cgroup);
        chain.rules.extend([
            Rule::always(Action::Dispatch(Set::Users(name))),
            Rule(vec![Test::Listed(Set::UserKeys(name))], Action::Accept),
            Rule::always(Action::Goto(last)),
        ]);
        rules.chains.push(chain);
        rules.sets.extend(cgroups);
        rules.sets.extend(users(name, &workloads));
    }

    add_sidecars(config, machine, &workloads, &mut rules);
    rules
}

/// The sidecar of the only workload is known by its user, so such a machine needs no cgroups.
fn add_sidecars(
    config: &Config,
    machine: &Machine,
    workloads: &[ActiveWorkload<'_>],
    rules: &mut Ruleset,
) {
    let (by_cgroup, cgroups) = dispatch_by_cgroup(
        SIDECARS,
        workloads,
        |members| members.sidecar.iter().collect(),
        &user(machine.proxy_user),
    );
    // An earlier ruleset may have filled the map, which must be flushed before its chains go.
    rules.sets.extend(cgroups);

    let mut chain = Chain::called(SIDECARS, Stage::Nat, Vec::new());
    let last = if let ([_], [only]) = (&config.workloads[..], workloads) {
        only.chain(SIDECARS)
    } else {
        chain.rules = by_cgroup;
        UNKNOWN_SIDECAR.to_owned()
    };

    chain.rules.push(Rule::always(Action::Goto(last)));
    rules.chains.push(chain);
}

/// Returns the rules of each level, and their sets. The deepest level comes first, because a
/// container may run within a unit.
///
/// `user_test` fails for a packet without a socket. Linux 5.14 can crash if `socket` gets one.
fn dispatch_by_cgroup(
    name: &'static str,
    workloads: &[ActiveWorkload<'_>],
    cgroups_of: fn(&Members) -> Vec<&Cgroup>,
    user_test: &Test,
) -> (Vec<Rule>, [FilledSet; 2]) {
    let mut chains = BTreeMap::new();
    for workload in workloads {
        for cgroup in workload.members.into_iter().flat_map(cgroups_of) {
            chains.entry(cgroup).or_insert_with(|| workload.chain(name));
        }
    }

    let levels: BTreeSet<u32> = chains.keys().map(|it| it.level).collect();
    let rules = levels.into_iter().rev().flat_map(|level| {
        let dispatch = Action::DispatchCgroup { map: name, level };
        let is_listed = Test::CgroupListed { set: name, level };
        [
            Rule(vec![user_test.clone()], dispatch),
            Rule(vec![user_test.clone(), is_listed], Action::Accept),
        ]
    });

    let entries = chains.into_iter();
    let entries = entries.map(|(cgroup, chain)| (Element::Cgroup(Box::new(cgroup.clone())), chain));
    let sets = map_and_keys(Set::Cgroups(name), Set::CgroupKeys(name), entries.collect());
    (rules.collect(), sets)
}

fn users(name: &'static str, workloads: &[ActiveWorkload<'_>]) -> [FilledSet; 2] {
    let mut entries = Vec::new();
    for workload in workloads {
        let users = workload.config.users.iter();
        entries.extend(users.map(|id| (Element::User(*id), workload.chain(name))));
    }
    map_and_keys(Set::Users(name), Set::UserKeys(name), entries)
}

/// Each entry has a key and the name of its chain.
fn map_and_keys(map: Set, set: Set, entries: Vec<(Element, String)>) -> [FilledSet; 2] {
    let keys = FilledSet::new(set, entries.iter().map(|(key, _)| key.clone()));
    let elements = entries
        .into_iter()
        .map(|(key, chain)| key.leading_to(chain));
    [FilledSet::new(map, elements), keys]
}

fn links(config: &Config, workloads: &[ActiveWorkload<'_>]) -> Option<BTreeMap<u32, WorkloadKey>> {
    let mut links = BTreeMap::new();
    for workload in workloads {
        for link in workload.containers().iter().flat_map(|it| &it.links) {
            links.entry(*link).or_insert(workload.key());
        }
    }
    has_containers(config).then_some(links)
}

pub(super) fn has_containers(config: &Config) -> bool {
    config.workloads.iter().any(|it| !it.containers.is_empty())
}
