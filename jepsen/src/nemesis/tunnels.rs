//! Plans the faults of a run with `--closed-zones`.

use super::{Kinds, Step, length, partner, step};
use crate::{
    faults::{
        self, FaultKind, NodeKill,
        tunnels::{self, DROPPED_NAT},
    },
    rng::Rng,
    topology::Topology,
};
use std::time::Duration;

/// Clients have ejected what is broken, and tried it again.
pub(super) const USUAL_HOLD: Duration = Duration::from_secs(20);
/// What a step has broken is healthy again before the next relies on it, and calls show that.
pub(super) const QUIET_MILLIS: u64 = 34_000;
/// The connections through a cut link outlive this.
const BRIEF_HOLD: Duration = Duration::from_secs(4);
/// Every timeout of a silent connection has passed.
const LONG_HOLD: Duration = Duration::from_secs(45);
const CALM_START: Duration = Duration::from_secs(15);

/// Plans passes over all faults until they fill `time`, or one pass if that is zero. Half of them
/// get a second fault, which may also be the death of a cluster's nodes.
pub fn tunnel_plan(mut rng: Rng, topology: &Topology, time: Duration) -> Vec<Step> {
    let mut steps = vec![step(&[], CALM_START, &mut rng, topology, true)];
    let mut kinds: Kinds = tunnels::ALL.iter().map(|it| it as &dyn FaultKind).collect();
    let mut partners = kinds.clone();
    partners.extend([&NodeKill as &dyn FaultKind; 3]);
    partners.extend([faults::named(DROPPED_NAT); 6].into_iter().flatten());

    loop {
        rng.shuffle(&mut kinds);
        for &kind in &kinds {
            let mut together = vec![kind];
            together.extend(partner(kind, &partners, 50, &mut rng));
            rng.shuffle(&mut together);

            let hold = choose_hold(&together, &mut rng);
            steps.push(step(&together, hold, &mut rng, topology, true));
            if !time.is_zero() && length(&steps) >= time {
                return steps;
            }
        }
        if time.is_zero() {
            return steps;
        }
    }
}

fn choose_hold(kinds: &Kinds, rng: &mut Rng) -> Duration {
    let needs_repair = kinds
        .iter()
        .any(|kind| kind.as_tunnel_fault().is_none_or(|it| it.needs_repair()));
    match rng.below(6) {
        0 if needs_repair => LONG_HOLD,
        1..4 if needs_repair => USUAL_HOLD,
        _ => BRIEF_HOLD,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{nemesis::tests::names, timeline::FAILOVER_SECONDS};

    #[test]
    fn a_pass_has_every_fault_and_waits_for_the_bound_after_each() {
        for seed in 0..10 {
            let topology = Topology::with_closed_zones(1);
            let steps = tunnel_plan(Rng::new(seed), &topology, Duration::ZERO);
            let names = names(&steps);

            assert!(tunnels::ALL.iter().all(|kind| names.contains(kind.name())));
            for step in &steps[1..] {
                assert!(step.quiet.as_secs_f64() > FAILOVER_SECONDS);
            }
        }
    }
}
