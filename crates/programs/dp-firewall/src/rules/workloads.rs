//! The workloads that the rules serve, and the chains that find the workload of a socket.

use super::{
    Action, Chain, Element, FilledSet, Machine, PortField, PortSet, Rule, Ruleset, Set, Stage,
    Test, WorkloadKey, user,
};
use crate::{
    config::{Config, Workload},
    interception::Interception,
    values::Protocol,
};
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
    /// The interface index of the host's end of each container's veth pair.
    pub links: BTreeSet<u32>,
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
pub fn sets_of_workload(chain: &str) -> Option<[Set; 2]> {
    let number = chain.strip_prefix(OWNERS)?.strip_prefix('_')?;
    let key = WorkloadKey(number.parse().ok()?);
    Some([Set::Ports(PortSet::EnrolledBy(key)), Set::Destinations(key)])
}

/// Returns the chains and maps that change with the members. They lead to the chains that
/// [`ActiveWorkload::chain`] names after [`CALLERS`], [`OWNERS`] and [`SIDECARS`].
pub fn membership(config: &Config, machine: &Machine) -> Ruleset {
    let workloads = ActiveWorkload::all(config, machine);
    let mut rules = Ruleset {
        links: links(config, &workloads),
        ..Ruleset::default()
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
            Rule::always(Action::Goto(last)),
        ]);
        rules.chains.push(chain);
        rules.sets.extend([cgroups, users(name, &workloads)]);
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
    rules.sets.push(cgroups);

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

/// Returns a rule for each level and their map. The deepest level comes first, because a container
/// may run within a unit.
///
/// `user_test` fails for a packet without a socket. Linux 5.14 can crash if `socket` gets one.
fn dispatch_by_cgroup(
    name: &'static str,
    workloads: &[ActiveWorkload<'_>],
    cgroups_of: fn(&Members) -> Vec<&Cgroup>,
    user_test: &Test,
) -> (Vec<Rule>, FilledSet) {
    let mut chains = BTreeMap::new();
    for workload in workloads {
        for cgroup in workload.members.into_iter().flat_map(cgroups_of) {
            chains.entry(cgroup).or_insert_with(|| workload.chain(name));
        }
    }

    let levels: BTreeSet<u32> = chains.keys().map(|it| it.level).collect();
    let rules = levels.into_iter().rev().map(|level| {
        let action = Action::DispatchCgroup { map: name, level };
        Rule(vec![user_test.clone()], action)
    });
    let elements = chains
        .into_iter()
        .map(|(cgroup, chain)| Element::Cgroup(Box::new(cgroup.clone()), chain));
    (
        rules.collect(),
        FilledSet::new(Set::Cgroups(name), elements),
    )
}

fn users(name: &'static str, workloads: &[ActiveWorkload<'_>]) -> FilledSet {
    let mut elements = Vec::new();
    for workload in workloads {
        let users = workload.config.users.iter();
        elements.extend(users.map(|id| Element::User(*id, workload.chain(name))));
    }
    FilledSet::new(Set::Users(name), elements)
}

fn links(config: &Config, workloads: &[ActiveWorkload<'_>]) -> Option<BTreeMap<u32, WorkloadKey>> {
    let mut links = BTreeMap::new();
    for workload in workloads {
        for link in workload.members.into_iter().flat_map(|it| &it.links) {
            links.entry(*link).or_insert(workload.key());
        }
    }
    has_containers(config).then_some(links)
}

pub(super) fn has_containers(config: &Config) -> bool {
    config.workloads.iter().any(|it| !it.containers.is_empty())
}
