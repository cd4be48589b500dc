//! Plans the faults on the path of calls.

use super::{Step, length, step};
use crate::{
    faults::{FaultKind, traffic},
    rng::Rng,
    topology::Topology,
};
use std::time::Duration;

/// A call that begins just after the bound of 30 s times out before a fault of this length ends.
pub(super) const USUAL_HOLD: Duration = Duration::from_secs(45);
/// Within this time, ejected endpoints are tried again and the nodes give up on silent proxies.
const LONGEST_HOLD_SECONDS: u64 = 110;
/// Real calls try a suspected application about every 28 s. Their share needs two whole cycles
/// after the bound, and the timeout of a call.
const HOLD_WITH_TRIALS: Duration = Duration::from_secs(96);
const CALM_START: Duration = Duration::from_secs(15);

/// Plans passes over all ways of dying until they fill `time`, or one pass if that is zero.
///
/// A pass has one form of each, and the next pass has the other. So has the next seed. From the
/// third pass on, faults last longer.
pub fn failover_plan(seed: u64, topology: &Topology, time: Duration) -> Vec<Step> {
    let mut rng = Rng::new(seed);
    let mut steps = vec![step(&[], CALM_START, &mut rng, topology, true)];
    let first_form = usize::from(seed.is_multiple_of(2));

    for pass in 0_usize.. {
        let mut kinds: Vec<&'static dyn FaultKind> = Vec::new();
        for (index, &forms) in traffic::GROUPS.iter().enumerate() {
            kinds.push(&forms[(first_form + pass + index) % forms.len()]);
        }
        rng.shuffle(&mut kinds);

        for kind in kinds {
            let hold = if traffic::is_tried_by_calls(kind.name()) {
                HOLD_WITH_TRIALS
            } else if pass < 2 {
                USUAL_HOLD
            } else {
                Duration::from_secs(rng.between(USUAL_HOLD.as_secs(), LONGEST_HOLD_SECONDS))
            };
            steps.push(step(&[kind], hold, &mut rng, topology, true));
            if !time.is_zero() && length(&steps) >= time {
                return steps;
            }
        }
        if time.is_zero() {
            break;
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::tests::names;

    fn plan(seed: u64, seconds: u64) -> Vec<Step> {
        failover_plan(
            seed,
            &Topology::for_failover(1),
            Duration::from_secs(seconds),
        )
    }

    #[test]
    fn one_pass_has_every_way_of_dying_in_under_a_quarter_of_an_hour() {
        let steps = plan(1, 0);

        assert_eq!(names(&steps).len(), traffic::GROUPS.len());
        assert!(length(&steps) < Duration::from_secs(840));
    }

    #[test]
    fn two_passes_or_two_consecutive_seeds_have_every_form() {
        let forms = traffic::all().count();
        for seed in 0..4 {
            let both = [plan(seed, 0), plan(seed + 1, 0)].concat();

            assert_eq!(names(&both).len(), forms);
            assert_eq!(names(&plan(seed, 1700)).len(), forms);
        }
    }
}
