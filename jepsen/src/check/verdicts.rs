//! When a fault has reduced for a minute what the mesh can do or survive, nothing says "healthy" or
//! "OK". If the status says that one more node may fail, stopping any one keeps writes working.
//! Without a fault, nothing pages.

use super::{Verdict, violations::ViolationCollector};
use crate::{
    facts::{HealthCommand, HealthLevel, Seconds},
    timeline::{MeshTimeline, REACTION_SECONDS, RECOVERY_SECONDS},
};

/// How many answers had to report a loss, and how many had to be calm.
#[derive(Default)]
struct AnswerCounts {
    reduced: usize,
    quiet: usize,
}

/// Returns the verdict, and what it rests on.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let mut violations = ViolationCollector::new(timeline);
    let commands = check_commands(timeline, &mut violations);
    let alerts = check_alerts(timeline, &mut violations);
    let trials = check_trials(timeline, &mut violations);

    // Only a remote run, which makes no calls, and one with closed zones do without Prometheus.
    let has_closed_zones = !timeline.layout.routes.is_empty();
    let needs_alerts =
        !timeline.alerts.is_empty() || !(timeline.calls.is_empty() || has_closed_zones);
    let needs_trial = timeline
        .readings
        .iter()
        .any(|reading| reading.tolerates > Some(0));
    // The faults on the path of calls need not take anything from the control plane.
    let needs_loss = timeline.layout.failover.is_none() && !has_closed_zones;
    let missing = if commands.reduced == 0 && needs_loss {
        Some("no tool was asked under a fault that had lasted long enough")
    } else if alerts.reduced == 0 && needs_alerts && commands.reduced > 0 {
        Some("Prometheus did not answer under a fault that had lasted long enough")
    } else if commands.quiet == 0 {
        Some("no tool was asked before the first fault, or two minutes after a repair")
    } else if trials == 0 && needs_trial {
        Some("no node was stopped on trial, since no step ended with a status that allowed it")
    } else {
        None
    };
    let alerts = if timeline.alerts.is_empty() {
        "alerts NOT evaluated".to_owned()
    } else {
        format!(
            "{} and {} evaluations of the alerts",
            alerts.reduced, alerts.quiet
        )
    };
    let looked_at = format!(
        "{} answers under lasting faults and {} without a fault, {alerts}, {trials} nodes stopped \
         on trial",
        commands.reduced, commands.quiet
    );
    (violations.into_verdict(missing), looked_at)
}

/// Returns true if the cluster had been without something that the tool covers for long enough.
fn is_reduced(
    timeline: &MeshTimeline,
    cluster: &String,
    tool: HealthCommand,
    from: Seconds,
    to: Seconds,
) -> bool {
    timeline.throughout(from - REACTION_SECONDS, to, |faults| {
        faults.degraded.contains(cluster)
            || faults.without_proxies.contains(cluster)
            || (tool == HealthCommand::Check && faults.impaired.contains(cluster))
    })
}

fn check_commands(
    timeline: &MeshTimeline,
    violations: &mut ViolationCollector<'_>,
) -> AnswerCounts {
    let mut counts = AnswerCounts::default();
    for reading in &timeline.readings {
        let must_report = timeline.layout.nodes.iter().any(|node| {
            node.name == reading.node
                && is_reduced(
                    timeline,
                    &node.cluster,
                    reading.tool,
                    reading.began,
                    reading.at,
                )
        });
        // A status that succeeds and says "unknown" reports absent proxies, but no lost voter.
        let must_fail = reading.tool == HealthCommand::Status
            && timeline.layout.nodes.iter().any(|node| {
                node.name == reading.node
                    && timeline.throughout(reading.began - REACTION_SECONDS, reading.at, |faults| {
                        faults.degraded.contains(&node.cluster)
                    })
            });
        let is_quiet = timeline.is_quiet(reading.began - RECOVERY_SECONDS, reading.at);
        counts.reduced += usize::from(must_report);
        counts.quiet += usize::from(is_quiet);

        let what = match reading.level {
            HealthLevel::Ok if must_report => "it hides the fault",
            HealthLevel::Warning if must_fail => "it succeeds despite the fault",
            HealthLevel::Critical if is_quiet => "it pages without a fault",
            _ => continue,
        };
        let subject = format!("{} on {}", reading.tool, reading.node);
        violations.add(reading.at, subject, format!("{what}: {}", reading.said));
    }
    counts
}

fn check_alerts(timeline: &MeshTimeline, violations: &mut ViolationCollector<'_>) -> AnswerCounts {
    let mut counts = AnswerCounts::default();
    for active in &timeline.alerts {
        let at = active.at;
        let mut nodes = timeline.layout.nodes.iter();
        if nodes.any(|node| is_reduced(timeline, &node.cluster, HealthCommand::Check, at, at)) {
            counts.reduced += 1;
            // An alert over a range of time may be left from an earlier fault.
            let is_reported = active.alerts.iter().any(|alert| alert.range == 0.0);
            if !is_reported {
                let what = "none is pending or firing for the fault".to_owned();
                violations.add(at, "the alerts".to_owned(), what);
            }
        }

        let quiet_since = at - RECOVERY_SECONDS;
        counts.quiet += usize::from(timeline.is_quiet(quiet_since, at));
        for alert in &active.alerts {
            if alert.critical && alert.firing && timeline.is_quiet(quiet_since - alert.range, at) {
                let what = format!("it pages without a fault: {}", alert.summary);
                violations.add(at, alert.name.clone(), what);
            }
        }
    }
    counts
}

fn check_trials(timeline: &MeshTimeline, violations: &mut ViolationCollector<'_>) -> usize {
    let mut count = 0;
    for trial in timeline
        .trials
        .iter()
        .filter(|trial| trial.status.tolerates > Some(0))
    {
        count += 1;
        if let Some(error) = &trial.error {
            let what = format!(
                "it said \"{}\", but without {} no write succeeded: {error}",
                trial.status.said, trial.stopped
            );
            violations.add(
                trial.at,
                format!("the status on {}", trial.status.node),
                what,
            );
        }
    }
    count
}
