//! The findings about a member that is down, unfit or cut off, each with the fix for its cause.

use crate::{cluster::label, overload::LATE_FIX};
use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity::Warning, Topic},
    cluster_status::{ClusterStatus, MemberInfo, MemberProblemKind as Kind},
};
use ikada_health::cluster::has_delaying_overload;

pub(super) const CLOCK_FIX: &str = "Compare the clocks of all nodes, and correct the wrong one \
                                    with NTP; `timedatectl` shows its state.";

pub(super) fn findings(status: &ClusterStatus, member: &MemberInfo) -> Vec<Finding> {
    let mut all = Vec::new();
    if !member.reachable {
        let message = format!(
            "it does not answer at {}: {}",
            member.address,
            member.error.as_deref().unwrap_or("no reason is known")
        );
        let fix = fix_of_unreachable(status, member);
        all.push(Cause::MemberDown.finding(Warning, label(member), message, fix));
    }

    for problem in &member.problems {
        let (cause, fix) = cause_and_fix(status, problem.kind);
        let finding = cause.finding(Warning, label(member), &problem.message, fix);
        // The check of the clocks may not pass either. An overdue sync has an alarm of its own.
        if problem.kind == Kind::DoubtfulClock {
            all.push(Finding {
                topic: Topic::Clocks,
                ..finding.clone()
            });
        }
        all.push(finding);
    }
    all
}

pub(super) fn has_clock_problem(member: &MemberInfo) -> bool {
    let mut kinds = member.problems.iter().map(|problem| problem.kind);
    kinds.any(|kind| matches!(kind, Kind::DoubtfulClock | Kind::Rejected))
}

fn fix_of_unreachable(status: &ClusterStatus, member: &MemberInfo) -> String {
    // Only a member that is known to run has problems.
    if let Some(problem) = member.problems.first() {
        let (_, fix) = cause_and_fix(status, problem.kind);
        return fix.to_owned();
    }
    if member.overload.is_some() {
        return "It runs, but is overloaded. Follow the fix for that first.".to_owned();
    }

    let start = if has_delaying_overload(&status.members) {
        "If ikada-cp runs on it, it may be short of CPU too. Otherwise start it."
    } else {
        "Start ikada-cp on it. If it runs, check its peer port and its CPU."
    };
    // A change of the membership is a write.
    if !status.health.writable {
        return start.to_owned();
    }

    let remove = format!("`ikadactl cluster remove {}`", member.id);
    let mut later = status.members.iter().filter(|other| other.id > member.id);
    match later.find(|other| other.address == member.address) {
        Some(other) => format!("Node {} has replaced it, so run {remove}.", other.id),
        None if member.voter && !status.health.voters.is_multiple_of(2) => {
            format!("{start} If it is gone for good, join another node and run {remove}.")
        }
        None => format!("{start} If it is gone for good, run {remove}."),
    }
}

fn cause_and_fix(status: &ClusterStatus, kind: Kind) -> (Cause, &'static str) {
    let (cause, fix) = usual_cause_and_fix(kind);
    let may_be_delay = matches!(
        kind,
        Kind::Stale | Kind::Behind | Kind::BrokenLink | Kind::Unknown
    );
    if may_be_delay && has_delaying_overload(&status.members) {
        return (cause, LATE_FIX);
    }
    (cause, fix)
}

fn usual_cause_and_fix(kind: Kind) -> (Cause, &'static str) {
    match kind {
        Kind::OverdueSync => (
            Cause::MemberUnfit,
            "Repair its disk, or replace the node. It recovers by itself when its syncs return.",
        ),
        Kind::DoubtfulClock => (Cause::MemberUnfit, CLOCK_FIX),
        Kind::Rejected => (Cause::ClockOffset, CLOCK_FIX),
        Kind::Stale => (
            Cause::MemberUnfit,
            "Wait if it is catching up. Otherwise check its CPU, and the peer port between it and \
             the leader in both directions.",
        ),
        Kind::Behind => (
            Cause::MemberBehind,
            "Wait if it has just started. Otherwise check its disk, its CPU and its connection to \
             the leader.",
        ),
        Kind::BrokenLink => (
            Cause::LinkBroken,
            "Open the peer port between the two nodes, and check their CPU. If the line is slow, \
             run `ikadactl cluster tune --apply` and restart the nodes one at a time.",
        ),
        Kind::ClosedPort => (
            Cause::PortClosed,
            "Open that port again. If you have closed it only between the nodes, restart the node \
             that reports it.",
        ),
        Kind::Unknown => (
            Cause::MemberUnknown,
            "Check the CPU of the node that has not reported, and that its peer port accepts new \
             connections.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_api_types::cluster_status::MemberProblem;

    fn findings_of(reachable: bool, kind: Option<Kind>) -> Vec<Finding> {
        let problem = kind.map(|kind| MemberProblem {
            kind,
            peer: None,
            message: String::new(),
        });
        let member = MemberInfo {
            reachable,
            problems: Vec::from_iter(problem),
            ..MemberInfo::default()
        };
        findings(&ClusterStatus::default(), &member)
    }

    #[test]
    fn a_member_that_runs_is_not_to_be_started() {
        assert!(findings_of(false, None)[0].fix.starts_with("Start"));
        assert_eq!(findings_of(false, Some(Kind::Rejected))[0].fix, CLOCK_FIX);
        assert!(
            findings_of(false, Some(Kind::BrokenLink))[0]
                .fix
                .starts_with("Open")
        );
    }

    #[test]
    fn no_removal_is_advised_without_a_quorum() {
        assert!(!findings_of(false, None)[0].fix.contains("remove"));
    }

    #[test]
    fn a_doubtful_clock_fails_the_checks_of_the_clocks_and_of_the_quorum() {
        let found = findings_of(true, Some(Kind::DoubtfulClock));

        let topics = Vec::from_iter(found.iter().map(|finding| finding.topic));
        assert_eq!(topics, [Topic::Clocks, Topic::Quorum]);
    }
}
