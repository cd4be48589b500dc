//! Makes one incident of a chain of failing services.
//!
//! A fault follows from others if the failures of the service's own calls are enough to account
//! for it. The faults that follow from none are roots, and take over those that follow from them.
//! The work is linear in the number of dependencies between faults.

use super::{Analysis, DiagnosedFault, calls::causes_of};
use ikada_api_types::incident::IncidentCause as Cause;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A service is listed as affected by at most so many roots, which are the nearest.
const MAX_ROOTS: usize = 8;
/// A service must have at least this many failed calls of its own for each that it fails. It is
/// below 1, because two proxies are read at different times.
const MIN_OWN_FAILURES: f64 = 0.5;

/// The calls of one or several proxies that fail by known faults.
#[derive(Default)]
pub(super) struct OwnFailures {
    pub(super) per_second: f64,
    /// A few calls that wait can occupy all workers of an application.
    pub(super) are_waiting: bool,
    /// The positions of the faults.
    pub(super) faults: BTreeSet<usize>,
}

impl OwnFailures {
    pub(super) fn add(&mut self, other: &OwnFailures) {
        self.per_second += other.per_second;
        self.are_waiting |= other.are_waiting;
        self.faults.extend(&other.faults);
    }

    fn account_for(&self, failed_per_second: f64) -> bool {
        !self.faults.is_empty()
            && (self.are_waiting || are_enough(self.per_second, failed_per_second))
    }
}

/// Whether a service's own failed calls account for those that it fails.
pub(super) fn are_enough(own_per_second: f64, failed_per_second: f64) -> bool {
    own_per_second >= MIN_OWN_FAILURES * failed_per_second
}

/// Which faults follow from which. Each is given by its position.
#[derive(Default)]
struct FaultDependencies {
    /// The faults that follow from each one, at some instances or at all.
    followers: BTreeMap<usize, Vec<usize>>,
    /// The faults that others account for entirely.
    explained: BTreeSet<usize>,
}

impl FaultDependencies {
    fn followers_of(&self, position: usize) -> impl Iterator<Item = usize> {
        self.followers.get(&position).into_iter().flatten().copied()
    }

    /// Adds a fault to `reached`, with the explained faults that follow from it. Returns false if
    /// it was there already.
    fn reach(&self, start: usize, reached: &mut BTreeSet<usize>) -> bool {
        let is_new = reached.insert(start);
        let mut next = Vec::from_iter(is_new.then_some(start));

        while let Some(position) = next.pop() {
            for follower in self.followers_of(position) {
                if self.explained.contains(&follower) && reached.insert(follower) {
                    next.push(follower);
                }
            }
        }
        is_new
    }

    /// Makes a root of one fault of each cycle that follows from nothing else, and returns those.
    fn break_cycles(&mut self) -> Vec<usize> {
        let mut reached = BTreeSet::new();
        for root in self.followers.keys() {
            if !self.explained.contains(root) {
                self.reach(*root, &mut reached);
            }
        }

        // No search reaches the start of a later one, so the last start is in such a cycle.
        let mut searched = reached.clone();
        let mut starts = Vec::from_iter(self.explained.iter().copied());
        starts.retain(|start| self.reach(*start, &mut searched));
        starts.reverse();
        starts.retain(|start| self.reach(*start, &mut reached));

        for start in &starts {
            self.explained.remove(start);
        }
        starts
    }

    /// Each root with each fault that follows from it. The nearer ones come first.
    fn links(&self) -> Vec<ChainLink> {
        let roots = self.followers.keys().copied();
        let roots = roots.filter(|it| !self.explained.contains(it));
        let mut next = VecDeque::from_iter(roots.map(|root| ChainLink { root, fault: root }));
        let mut roots_of = BTreeMap::<usize, BTreeSet<usize>>::new();
        let mut links = Vec::new();

        while let Some(ChainLink { root, fault }) = next.pop_front() {
            for follower in self.followers_of(fault).filter(|it| *it != root) {
                let known = roots_of.entry(follower).or_default();
                if known.len() == MAX_ROOTS || !known.insert(root) {
                    continue;
                }

                let link = ChainLink {
                    root,
                    fault: follower,
                };
                links.push(link);
                if self.explained.contains(&follower) {
                    next.push_back(link);
                }
            }
        }
        links
    }
}

#[derive(Clone, Copy)]
struct ChainLink {
    root: usize,
    fault: usize,
}

impl Analysis<'_> {
    /// Adds each chain to its root. Returns the faults that are no incident any more, each with
    /// its roots.
    pub(super) fn join_chains(&mut self) -> BTreeMap<usize, Vec<usize>> {
        let mut dependencies = FaultDependencies::default();
        for position in 0..self.result.faults.len() {
            if self.result.faults[position].may_follow {
                self.find_dependencies(position, &mut dependencies);
            }
        }

        for position in dependencies.break_cycles() {
            self.fault(position).incident.fix =
                "Read the logs of this service and of the affected ones. They call each other, so \
                 the counters do not show which has failed first."
                    .to_owned();
        }

        let mut joined = BTreeMap::<_, Vec<_>>::new();
        let mut listed = BTreeSet::new();
        for link in dependencies.links() {
            let Ok([root, fault]) = self.result.faults.get_disjoint_mut([link.root, link.fault])
            else {
                continue;
            };

            for node in fault.nodes.difference(&root.nodes) {
                if listed.insert((link.root, *node)) {
                    root.affected.push(*node);
                }
            }
            if dependencies.explained.contains(&link.fault) {
                root.take_over(fault);
                joined.entry(link.fault).or_default().push(link.root);
            }
        }
        joined
    }

    fn find_dependencies(&mut self, position: usize, dependencies: &mut FaultDependencies) {
        let fault = &self.result.faults[position];
        let mut causes = BTreeSet::new();
        let mut has_own_failures = false;
        let mut unexplained = BTreeSet::new();

        if fault.instances.is_empty() {
            let own = self.own_failures_of_services(&fault.nodes);
            has_own_failures = !own.faults.is_empty();
            if own.account_for(fault.incident.failed) {
                causes = own.faults;
            }
        }
        for (index, instance) in &fault.instances {
            let own = self.own_failures.get(index);
            has_own_failures |= own.is_some();

            let failed = self.failed_at(instance.node, *index, fault.incident.cause);
            match own.filter(|it| it.account_for(failed)) {
                Some(own) => causes.extend(&own.faults),
                None => {
                    unexplained.insert(*index);
                }
            }
        }

        causes.remove(&position);
        for cause in &causes {
            let followers = dependencies.followers.entry(*cause).or_default();
            followers.push(position);
        }

        if causes.is_empty() {
            self.fault(position).has_own_failures = has_own_failures;
        } else if unexplained.is_empty() {
            dependencies.explained.insert(position);
        } else {
            self.fault(position).keep_instances(&unexplained);
        }
    }

    /// The instances that a fault blames although it may follow from their own calls, and that no
    /// known fault excuses. Each has the calls per second that it is blamed for.
    pub(super) fn blamed_instances(&self, position: usize) -> BTreeMap<usize, f64> {
        let fault = &self.result.faults[position];
        let mut blamed = BTreeMap::new();
        if !fault.may_follow {
            return blamed;
        }

        if fault.instances.is_empty() {
            let instances = self.instances_of_services(&fault.nodes);
            let share = fault.incident.failed / instances.len() as f64;
            blamed.extend(instances.into_iter().map(|index| (index, share)));
        }
        for (index, instance) in &fault.instances {
            let failed = self.failed_at(instance.node, *index, fault.incident.cause);
            blamed.insert(*index, failed);
        }

        blamed.retain(|index, failed| {
            let own = self.own_failures.get(index);
            own.is_none_or(|it| !it.account_for(*failed))
        });
        blamed
    }

    fn instances_of_services(&self, nodes: &BTreeSet<usize>) -> BTreeSet<usize> {
        let directory = self.evidence.directory;
        let members = nodes.iter().flat_map(|it| directory.with_members(*it));
        let instances = members.filter_map(|it| self.instances.get(&it));

        instances.flatten().copied().collect()
    }

    fn own_failures_of_services(&self, nodes: &BTreeSet<usize>) -> OwnFailures {
        let mut sum = OwnFailures::default();
        for index in self.instances_of_services(nodes) {
            if let Some(own) = self.own_failures.get(&index) {
                sum.add(own);
            }
        }
        sum
    }

    /// The calls per second that fail at an instance in a way that fits this cause.
    fn failed_at(&self, node: usize, index: usize, cause: Cause) -> f64 {
        let Some(calls) = self.received.get(&(node, index)) else {
            return 0.0;
        };

        let mut symptoms = calls.tally.symptoms();
        symptoms.retain(|(symptom, _)| causes_of(*symptom).contains(&cause));
        symptoms.iter().map(|(_, rate)| rate).sum()
    }
}

impl DiagnosedFault {
    fn take_over(&mut self, follower: &DiagnosedFault) {
        self.incident.severity = self.incident.severity.max(follower.incident.severity);
        self.breaks_calls |= follower.breaks_calls || follower.incident.cause != Cause::Unknown;
        self.proxies.extend(&follower.proxies);
        self.affected_lines.extend(&follower.lines);
    }

    /// Leaves only these instances as its places.
    fn keep_instances(&mut self, kept: &BTreeSet<usize>) {
        let mut of_clients = std::mem::take(&mut self.incident.evidence);
        of_clients.retain(|sentence| self.instances.values().all(|it| it.evidence != *sentence));
        self.incident.places.clear();
        self.instance = kept.first().copied();

        for (index, instance) in std::mem::take(&mut self.instances) {
            if kept.contains(&index) {
                self.add_place(instance.place);
                self.add_evidence(instance.evidence);
            }
        }
        for sentence in of_clients {
            self.add_evidence(sentence);
        }
    }
}
