//! Slows the pushes that can wait while many proxies arrive. Each new proxy is a new instance, so
//! those pushes would otherwise leave no time for the next proxies.
//!
//! The pushes of one urgency reach all proxies of a mesh once in a *circle*, however many changes
//! there are. That of further instances is short, because the earlier ones may be dead or
//! overloaded. It grows only while the arriving proxies have to wait too.

use super::members::PushUrgency;
use crate::{configure::deferred::batch_period, connect::arrivals::MAX_DELAY};
use std::time::{Duration, Instant};

/// The circle of further instances while proxies are admitted in time.
const SHORTEST_CIRCLE: Duration = Duration::from_secs(4);
/// The circle of further instances on an overloaded node.
const LONGEST_CIRCLE: Duration = Duration::from_secs(60);
/// Between those, a circle takes this many times as long as an arriving proxy waits.
const WAIT_FACTOR: u32 = 2;
/// The circle of deferrable pushes, unless the mesh is so large that its batches are slower even
/// without a crowd. Arrivals change nearly all pages, so each circle sends much of the catalogue to
/// every proxy again. Few crowds last this long.
const DEFERRABLE_CIRCLE: Duration = Duration::from_secs(300);

/// Many proxies arrive.
#[derive(Clone, Copy)]
pub(super) struct Crowd {
    /// How long the first of them has waited for its admission.
    pub(super) longest_wait: Duration,
    /// The connected proxies of the mesh.
    pub(super) members: usize,
}

impl Crowd {
    fn circle(self, urgency: PushUrgency) -> Duration {
        match urgency {
            PushUrgency::Prompt => Duration::ZERO,
            PushUrgency::Instances => {
                (self.longest_wait * WAIT_FACTOR).clamp(SHORTEST_CIRCLE, LONGEST_CIRCLE)
            }
            PushUrgency::Deferrable => DEFERRABLE_CIRCLE.max(batch_period(self.members)),
        }
    }
}

/// The pushes of one round.
#[derive(Clone, Copy)]
struct LastPushes {
    /// When they were due.
    due: Instant,
    share_of_circle: f64,
}

/// The last pushes of each urgency, if those were in a crowd.
#[derive(Default)]
pub(super) struct PushPace([Option<LastPushes>; PushUrgency::ALL.len()]);

impl PushPace {
    fn end_of_pause(&self, urgency: PushUrgency, crowd: Crowd) -> Option<Instant> {
        let last = self.0[urgency as usize]?;
        Some(last.due + crowd.circle(urgency).mul_f64(last.share_of_circle))
    }

    /// When the next pushes are due, or when to ask again, since a crowd ends without notice.
    pub(super) fn due(&self, urgency: PushUrgency, crowd: Option<Crowd>, now: Instant) -> Instant {
        let end = crowd.and_then(|crowd| self.end_of_pause(urgency, crowd));
        end.map_or(now, |end| end.clamp(now, now + MAX_DELAY))
    }

    /// Records pushes to this share of a mesh's proxies. If they are a little late, the next ones
    /// make up for that.
    pub(super) fn record(
        &mut self,
        urgency: PushUrgency,
        crowd: Option<Crowd>,
        share_of_circle: f64,
        now: Instant,
    ) {
        self.0[urgency as usize] = crowd.map(|crowd| {
            let earliest = now.checked_sub(MAX_DELAY).unwrap_or(now);
            let end = self.end_of_pause(urgency, crowd);
            LastPushes {
                due: end.map_or(now, |end| end.clamp(earliest, now)),
                share_of_circle: share_of_circle.min(1.0),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The simulated seconds until 3,000 proxies have had a push, in rounds of 40 ms.
    fn circle_seconds(urgency: PushUrgency, longest_wait: Option<u64>) -> u64 {
        let crowd = longest_wait.map(|millis| Crowd {
            longest_wait: Duration::from_millis(millis),
            members: 3000,
        });
        let start = Instant::now();
        let mut now = start;
        let mut pace = PushPace::default();

        let mut left = 3000 / 40;
        while left > 0 {
            if pace.due(urgency, crowd, now) <= now {
                pace.record(urgency, crowd, 40.0 / 3000.0, now);
                left -= 1;
            }
            now += Duration::from_millis(40);
        }
        (now - start).as_secs_f64().round() as u64
    }

    #[test]
    fn further_instances_reach_everybody_within_4_s_unless_arriving_proxies_wait() {
        let seconds = |wait| circle_seconds(PushUrgency::Instances, wait);

        assert_eq!(seconds(None), 3);
        assert_eq!(seconds(Some(2000)), 4);
        assert_eq!(seconds(Some(6000)), 12);
        assert_eq!(seconds(Some(30_000)), 59);
    }

    #[test]
    fn a_crowd_slows_a_batch_but_no_prompt_push() {
        assert_eq!(circle_seconds(PushUrgency::Deferrable, Some(0)), 296);
        assert_eq!(circle_seconds(PushUrgency::Prompt, Some(30_000)), 3);
    }

    #[test]
    fn a_crowd_never_speeds_up_the_batches_of_a_large_mesh() {
        let crowd = Crowd {
            longest_wait: Duration::ZERO,
            members: 50_000,
        };

        assert_eq!(crowd.circle(PushUrgency::Deferrable), batch_period(50_000));
        assert_eq!(crowd.circle(PushUrgency::Instances), SHORTEST_CIRCLE);
    }
}
