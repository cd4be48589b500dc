//! The health of an instance, and its form in Envoy's health report.

use std::time::Duration;

/// An application that has stopped may only restart for this long. Afterwards it counts as failing.
pub const RESTART_TIME: Duration = Duration::from_secs(30);

/// Which calls an instance should get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceHealth {
    /// It gets its share.
    Ready,
    /// All its ports refuse connections. It has the lowest priority.
    Stopped,
    /// Its calls seem to fail. It has the lowest priority, unless [`ignores_suspicions`] applies.
    Suspected(Symptom),
    /// Its owner has stopped or drained the proxy. It gets no calls.
    Drained,
}

/// What happens to the calls of a suspected instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// They get no answer.
    Hangs,
    /// They get server errors.
    Errors,
    /// The application closes their connections.
    Closes,
    /// [`HealthChecks`] do not say.
    Unknown,
}

/// Which of the three checks pass that a node makes Envoy run against its own proxy. Nodes and
/// sidecars of different releases must agree on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthChecks {
    /// Envoy's own `/ready`, which `/healthcheck/fail` turns off.
    pub is_envoy_ready: bool,
    /// `/last-resort` of `ikada-dp`. A stock `kuma-dp` lacks it.
    pub is_last_resort: bool,
    /// `/last-resort/answers` of `ikada-dp`.
    pub has_answers: bool,
}

impl InstanceHealth {
    /// The results that the proxy must give to the checks.
    pub fn encode(self) -> HealthChecks {
        HealthChecks {
            is_envoy_ready: self == InstanceHealth::Ready,
            is_last_resort: self != InstanceHealth::Drained,
            has_answers: !matches!(self, InstanceHealth::Suspected(_)),
        }
    }

    /// Envoy runs the checks at different times, so any combination can arrive.
    pub fn decode(checks: HealthChecks) -> InstanceHealth {
        if checks.is_envoy_ready {
            InstanceHealth::Ready
        } else if !checks.is_last_resort {
            InstanceHealth::Drained
        } else if checks.has_answers {
            InstanceHealth::Stopped
        } else {
            InstanceHealth::Suspected(Symptom::Unknown)
        }
    }
}

/// Whether the suspected instances of a service in one zone get calls like its ready ones.
///
/// If most are suspected, the cause is probably shared, and their calls would overload the few
/// others. Without a ready instance they all have one priority anyway, after the other zones.
pub fn ignores_suspicions(ready: usize, suspected: usize) -> bool {
    ready > 0 && suspected > ready
}

#[cfg(test)]
mod tests {
    use super::{InstanceHealth::*, *};

    #[test]
    fn each_health_has_the_checks_that_were_released() {
        for (health, [is_envoy_ready, is_last_resort, has_answers]) in [
            (Ready, [true, true, true]),
            (Stopped, [false, true, true]),
            (Suspected(Symptom::Unknown), [false, true, false]),
            (Drained, [false, false, true]),
        ] {
            let checks = HealthChecks {
                is_envoy_ready,
                is_last_resort,
                has_answers,
            };

            assert_eq!(health.encode(), checks);
            assert_eq!(InstanceHealth::decode(checks), health);
        }
    }

    #[test]
    fn suspicions_count_until_they_are_the_majority() {
        assert!(!ignores_suspicions(1, 1));
        assert!(!ignores_suspicions(2, 2));
        assert!(ignores_suspicions(1, 2));
        assert!(!ignores_suspicions(0, 4));
    }
}
