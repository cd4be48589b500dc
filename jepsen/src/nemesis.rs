//! Plans what is broken when. A plan follows from the seed.

mod carry_out;
mod failover;
mod incidents;
mod request;
mod tunnels;

pub use carry_out::PlanExecutor;
pub use failover::failover_plan;
pub use incidents::{IncidentExecutor, incident_plan};
pub use request::StepRequest;
pub use tunnels::tunnel_plan;

use crate::{
    faults::{self, Fault, FaultKind, FaultRequirement, Target},
    mesh::layout::PRIMARY_ZONE,
    rng::Rng,
    topology::{Site, Topology},
};
use anyhow::{Result, ensure};
use std::{fmt, time::Duration};

/// A fault of this length outlasts the minute in which denials and verdicts must follow.
pub const LASTING: Duration = Duration::from_secs(80);
/// The kinds that come first in a plan for the store, so that short runs have them.
const FIRST: [&str; 5] = ["kill", "power-loss", "partition", "pause", "link"];

type Kinds = Vec<&'static dyn FaultKind>;

/// Faults at the same time, how long they last, and how long it is quiet afterwards.
#[derive(Clone)]
pub struct Step {
    pub faults: Vec<(Site, Fault)>,
    pub hold: Duration,
    pub quiet: Duration,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut faults: Vec<String> = self
            .faults
            .iter()
            .map(|(site, fault)| fault.at(site))
            .collect();
        if faults.is_empty() {
            faults.push("no fault".to_owned());
        }
        // The step of an incident has no fixed times.
        if self.quiet.is_zero() {
            return f.write_str(&faults.join(" and "));
        }
        write!(
            f,
            "{} for {:.1} s, then quiet for {:.1} s",
            faults.join(" and "),
            self.hold.as_secs_f64(),
            self.quiet.as_secs_f64()
        )
    }
}

/// The clusters that a kind of fault can hit.
fn sites_for<'a>(kind: &dyn FaultKind, topology: &'a Topology) -> Vec<&'a Site> {
    let is_met = |need: &FaultRequirement, site: &Site| match *need {
        FaultRequirement::Nodes(count) => site.hosts.len() >= count,
        FaultRequirement::Zones => !topology.zones.is_empty(),
        FaultRequirement::Balancer | FaultRequirement::ChangingPermissions => {
            topology.tests_store() && *site == topology.mesh_zones()[0]
        }
        FaultRequirement::Failover => {
            topology.tests_failover && *site == topology.zones[PRIMARY_ZONE]
        }
        FaultRequirement::ClosedZones => {
            topology.has_closed_zones && *site == topology.zones[PRIMARY_ZONE]
        }
        FaultRequirement::Incidents => topology.tests_incidents,
        FaultRequirement::Mesh | FaultRequirement::FakeClock | FaultRequirement::Alone => true,
    };
    topology
        .sites()
        .filter(|site| kind.needs().iter().all(|need| is_met(need, site)))
        .collect()
}

fn possible_kinds(topology: &Topology, impossible: &[&str]) -> Kinds {
    let mut kinds = faults::ALL.to_vec();
    kinds.retain(|kind| {
        !impossible.contains(&kind.name()) && !sites_for(*kind, topology).is_empty()
    });
    kinds
}

/// Chooses the cluster, the variant and the target of a kind that is possible.
fn place(kind: &'static dyn FaultKind, rng: &mut Rng, topology: &Topology) -> (Site, Fault) {
    let site = match sites_for(kind, topology)[..] {
        [only] => only,
        ref sites => sites[rng.index(sites.len())],
    };
    let variant = kind.variant(rng);
    let target = kind.target(variant, rng, site);
    (
        site.clone(),
        Fault {
            kind,
            target,
            variant,
        },
    )
}

/// Returns false for two kinds of which one would undo the other.
fn can_combine(a: &dyn FaultKind, b: &dyn FaultKind) -> bool {
    let needs = [a.needs(), b.needs()];
    let on_path = a.as_traffic_fault().zip(b.as_traffic_fault());
    a.name() != b.name()
        && on_path.is_none_or(|(a, b)| a.is_independent_of(b))
        && !needs
            .iter()
            .any(|needs| needs.contains(&FaultRequirement::Alone))
        && !needs
            .iter()
            .all(|needs| needs.contains(&FaultRequirement::FakeClock))
}

/// With a chance of so many percent, chooses a kind to go with `kind`.
fn partner(
    kind: &dyn FaultKind,
    kinds: &Kinds,
    percent: u64,
    rng: &mut Rng,
) -> Option<&'static dyn FaultKind> {
    if kind.needs().contains(&FaultRequirement::Alone) || !rng.chance(percent) {
        return None;
    }
    let mut others = kinds.clone();
    others.retain(|other| can_combine(kind, *other));
    others.get(rng.index(others.len())).copied()
}

/// Shuffles kinds for popping, so that the preferred ones come first.
fn shuffled(kinds: &Kinds, rng: &mut Rng, is_preferred: impl Fn(&dyn FaultKind) -> bool) -> Kinds {
    let (mut first, mut later): (Kinds, Kinds) =
        kinds.iter().partition(|kind| is_preferred(**kind));
    rng.shuffle(&mut first);
    rng.shuffle(&mut later);
    [later, first].concat()
}

fn length(steps: &[Step]) -> Duration {
    steps.iter().map(|step| step.hold + step.quiet).sum()
}

/// Plans faults of a few seconds for the store, without the kinds in `impossible`.
pub fn plan(mut rng: Rng, topology: &Topology, time: Duration, impossible: &[&str]) -> Vec<Step> {
    let mut kinds = possible_kinds(topology, impossible);
    kinds.retain(|kind| !kind.needs().contains(&FaultRequirement::Mesh));
    let is_short = time < Duration::from_secs(90);
    // In short plans steps are short, so that all of the first kinds fit.
    let longest_millis = if is_short { 3500 } else { 8000 };
    let pair_percent = if topology.zones.is_empty() { 25 } else { 60 };

    let mut steps = Vec::new();
    let mut left = time;
    let mut bag = shuffled(&kinds, &mut rng, |kind| FIRST.contains(&kind.name()));
    while left > Duration::from_secs(6) {
        if bag.is_empty() {
            bag = shuffled(&kinds, &mut rng, |_| true);
        }
        let Some(kind) = bag.pop() else { break };

        let is_first_round = steps.len() < kinds.len();
        let mut faults = vec![place(kind, &mut rng, topology)];
        if !is_first_round && let Some(other) = partner(kind, &kinds, pair_percent, &mut rng) {
            faults.push(place(other, &mut rng, topology));
        }

        let mut hold = Duration::from_millis(rng.between(1500, longest_millis));
        // A link outlives a short cut by TCP alone. In long plans the first cuts last until both
        // ends have given it up.
        if is_first_round && !is_short && kind.needs().contains(&FaultRequirement::Zones) {
            hold += Duration::from_secs(12);
        }
        let quiet = Duration::from_millis(rng.between(1500, longest_millis.min(5000)));
        left = left.saturating_sub(hold + quiet);
        steps.push(Step {
            faults,
            hold,
            quiet,
        });
    }
    steps
}

/// Plans lasting faults for a mesh, alone and in pairs, with brief ones between them. The first and
/// then every sixth lasts for `longest_timeout`.
pub fn mesh_plan(
    mut rng: Rng,
    topology: &Topology,
    time: Duration,
    impossible: &[&str],
    longest_timeout: Duration,
) -> Vec<Step> {
    let kinds = possible_kinds(topology, impossible);
    let mut brief = plan(rng.fork(1), topology, time, impossible).into_iter();
    // In a long run, a false alert has the time to fire before the first fault.
    let calm = (time / 12).clamp(Duration::from_secs(10), Duration::from_secs(180));
    let mut steps = vec![step(&[], calm, &mut rng, topology, true)];

    // Every run needs a fault that the tools must report, so it begins with one.
    let mut bag = shuffled(&kinds, &mut rng, |kind| {
        kind.needs().contains(&FaultRequirement::Mesh)
    });
    let mut certain = kinds.clone();
    certain.retain(|kind| ["partition", "hung-disk", "pause"].contains(&kind.name()));
    bag.extend(certain.get(rng.index(certain.len())));

    for number in 0.. {
        if bag.is_empty() {
            bag = shuffled(&kinds, &mut rng, |_| true);
        }
        let Some(kind) = bag.pop() else { break };

        let mut together = vec![kind];
        if number > 0 {
            together.extend(partner(kind, &kinds, 50, &mut rng));
        }
        let left = time.saturating_sub(length(&steps));
        let hold = if number % 6 == 0 {
            longest_timeout.min(left).max(LASTING)
        } else {
            LASTING
        };
        steps.push(step(&together, hold, &mut rng, topology, true));

        if length(&steps) + LASTING > time {
            break;
        }
        steps.extend(brief.next());
    }
    steps
}

/// Plans the requested steps in order, and repeats them all until they fill `time`.
pub fn listed(
    mut rng: Rng,
    topology: &Topology,
    requests: &[StepRequest],
    time: Duration,
    is_mesh: bool,
) -> Result<Vec<Step>> {
    for kind in requests.iter().flat_map(|request| &request.kinds) {
        let remedy = if kind.needs().contains(&FaultRequirement::Incidents) {
            "--mesh --failover --incidents"
        } else if kind.needs().contains(&FaultRequirement::Failover) {
            "--mesh --failover"
        } else if kind.needs().contains(&FaultRequirement::ClosedZones) {
            "--mesh --closed-zones"
        } else if kind.needs().contains(&FaultRequirement::Balancer)
            || kind
                .needs()
                .contains(&FaultRequirement::ChangingPermissions)
        {
            "a run without --failover and --closed-zones"
        } else {
            "more nodes, or --zones"
        };
        ensure!(
            !sites_for(*kind, topology).is_empty(),
            "the fault {} needs {remedy}",
            kind.name()
        );
    }

    let usual = if topology.tests_failover {
        failover::USUAL_HOLD
    } else if topology.has_closed_zones {
        tunnels::USUAL_HOLD
    } else if is_mesh {
        LASTING
    } else {
        Duration::from_secs(5)
    };
    let mut steps = Vec::new();
    loop {
        for request in requests {
            steps.push(step(
                &request.kinds,
                request.hold.unwrap_or(usual),
                &mut rng,
                topology,
                is_mesh,
            ));
        }
        if steps.is_empty() || length(&steps) >= time {
            return Ok(steps);
        }
    }
}

fn step(
    kinds: &[&'static dyn FaultKind],
    hold: Duration,
    rng: &mut Rng,
    topology: &Topology,
    is_mesh: bool,
) -> Step {
    let mut faults: Vec<_> = kinds
        .iter()
        .map(|kind| place(*kind, rng, topology))
        .collect();
    // The mesh has few sidecars, so a node that is chosen blindly often has none.
    if is_mesh
        && let Some((_, first)) = faults.first_mut()
        && matches!(first.target, Target::One(_))
    {
        first.target = Target::Serving;
    }

    let quiet_millis = if topology.has_closed_zones && !kinds.is_empty() {
        tunnels::QUIET_MILLIS + rng.below(2000)
    } else if hold >= LASTING {
        rng.between(5000, 20_000)
    } else {
        rng.between(2000, 4000)
    };
    Step {
        faults,
        hold,
        quiet: Duration::from_millis(quiet_millis),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn store_plan(seed: u64, nodes: usize, seconds: u64, impossible: &[&str]) -> Vec<Step> {
        plan(
            Rng::new(seed),
            &Topology::alone(nodes),
            Duration::from_secs(seconds),
            impossible,
        )
    }

    pub(super) fn names(steps: &[Step]) -> BTreeSet<&'static str> {
        steps
            .iter()
            .flat_map(|step| &step.faults)
            .map(|(_, fault)| fault.name())
            .collect()
    }

    #[test]
    fn a_plan_follows_from_its_seed() {
        let text = |seed| Vec::from_iter(store_plan(seed, 3, 300, &[]).iter().map(Step::to_string));

        assert_eq!(text(5), text(5));
        assert_ne!(text(5), text(6));
    }

    #[test]
    fn a_plan_for_the_store_has_all_of_its_kinds_and_the_main_ones_first() {
        let first = BTreeSet::from(["kill", "partition", "pause", "power-loss"]);
        let later = BTreeSet::from(["clock", "full-disk", "one-way-partition", "replace"]);

        for seed in 0..20 {
            assert_eq!(names(&store_plan(seed, 3, 300, &[])), &first | &later);
            assert!(names(&store_plan(seed, 3, 35, &[])).is_superset(&first));
        }
    }

    #[test]
    fn a_plan_leaves_out_what_is_impossible() {
        assert!(!names(&store_plan(1, 3, 600, &["clock"])).contains("clock"));
        assert!(!names(&store_plan(1, 1, 600, &[])).contains("partition"));
        assert!(store_plan(1, 3, 3, &[]).is_empty());
    }

    #[test]
    fn an_hour_of_the_mesh_has_every_kind_and_pairs_and_outlasts_the_timeouts() {
        let longest = Duration::from_secs(180);
        for seed in 0..10 {
            let mut steps = mesh_plan(
                Rng::new(seed),
                &Topology::with_zones(3),
                Duration::from_secs(3600),
                &[],
                longest,
            );
            steps.retain(|step| step.hold >= LASTING);

            assert_eq!(names(&steps).len(), faults::ALL.len());
            assert!(steps.iter().any(|step| step.faults.len() == 2));
            assert!(steps.iter().any(|step| step.hold == longest));
        }
    }

    #[test]
    fn requested_steps_keep_their_order_and_their_times() {
        let requests = ["none:7", "kill+hung-disk"].map(|text| text.parse().unwrap());
        let steps = listed(
            Rng::new(1),
            &Topology::alone(3),
            &requests,
            Duration::ZERO,
            true,
        )
        .unwrap();

        assert!(steps[0].faults.is_empty());
        assert_eq!(steps[0].hold, Duration::from_secs(7));
        assert_eq!(names(&steps[1..]), BTreeSet::from(["hung-disk", "kill"]));
        assert_eq!(steps[1].hold, LASTING);
    }

    #[test]
    fn an_invalid_request_is_rejected() {
        for text in [
            "",
            "flood",
            "kill:soon",
            "kill+kill",
            "kill+replace",
            "hung-sidecar+silent-machine",
        ] {
            assert!(text.parse::<StepRequest>().is_err(), "{text}");
        }

        let link = ["link".parse().unwrap()];
        assert!(
            listed(
                Rng::new(1),
                &Topology::alone(3),
                &link,
                Duration::ZERO,
                true
            )
            .is_err()
        );
    }
}
