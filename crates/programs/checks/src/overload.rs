//! The finding about a node that leaves proxies waiting, and the fixes of what follows from that.
//!
//! Absent proxies and late answers look like faults of the network. Their findings keep their ids
//! and severities during an overload, and only their fixes change.

use crate::cluster::label;
use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity},
    cluster_status::MemberInfo,
};

/// For proxies that are not connected, and for their services.
pub(super) const WAITING_FIX: &str = "Proxies are waiting for an overloaded node, so follow the \
                                      fix for that node first. Do not restart or delete a proxy \
                                      that runs.";

/// For members that answer late.
pub(super) const LATE_FIX: &str = "A node that is short of CPU answers late, so follow the fix for \
                                   that node first. Run the check again once no proxies wait.";

/// Puts a finding for each overloaded member before all others. It is as severe as the worst one
/// about absent proxies, or those would push it off the report's list.
pub fn add_overloads(findings: &mut Vec<Finding>, members: &[MemberInfo]) {
    let explained = findings.iter().filter(|finding| finding.fix == WAITING_FIX);
    let severity = explained
        .map(|finding| finding.severity)
        .fold(Severity::Warning, Severity::max);

    let overloads = members.iter().filter_map(|member| {
        let overload = member.overload?;
        let fix = overload.limit.fix();
        Some(Cause::NodeOverloaded.finding(severity, label(member), overload.to_string(), fix))
    });
    findings.splice(0..0, overloads);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterFacts, NodeFacts, of_cluster};
    use ikada_api_types::{
        check::{CheckReport, Topic},
        cluster_status::{
            ClusterStatus, Health, MemberProblem, MemberProblemKind as Kind, NodeOverload,
            OverloadLimit,
        },
    };
    use ikada_model::now;
    use std::collections::BTreeMap;

    fn voter(id: u64, reachable: bool, limit: Option<OverloadLimit>) -> MemberInfo {
        MemberInfo {
            id,
            name: format!("n{id}"),
            voter: true,
            reachable,
            overload: limit.map(|limit| NodeOverload {
                limit,
                waiting_proxies: 900,
            }),
            ..MemberInfo::default()
        }
    }

    /// All fixes for three voters without a leader, of which node 1 is asked.
    fn fixes(members: [MemberInfo; 3]) -> String {
        let health = Health {
            voters: 3,
            reachable_voters: members.iter().filter(|member| member.reachable).count(),
            ..Health::default()
        };
        let facts = ClusterFacts {
            status: ClusterStatus {
                node: 1,
                health,
                members: members.into(),
                ..ClusterStatus::default()
            },
            own: NodeFacts::default().report(now()),
            others: BTreeMap::new(),
        };
        let findings = of_cluster(facts, now());
        findings.into_iter().map(|finding| finding.fix).collect()
    }

    fn with_late_answers(mut member: MemberInfo) -> MemberInfo {
        let kinds = [Kind::Stale, Kind::Behind, Kind::BrokenLink, Kind::Unknown];
        member.problems.extend(kinds.map(|kind| MemberProblem {
            kind,
            peer: None,
            message: String::new(),
        }));
        member
    }

    #[test]
    fn late_answers_are_blamed_on_the_peer_port_unless_a_node_is_short_of_cpu() {
        let fixes_at = |limit| {
            let late = with_late_answers(voter(2, true, None));
            fixes([voter(1, true, None), late, voter(3, false, Some(limit))])
        };

        let short_of_cpu = fixes_at(OverloadLimit::Cpu);
        for advice in ["peer port", "Start", "upgrade"] {
            assert!(!short_of_cpu.contains(advice), "{short_of_cpu}");
        }
        assert!(fixes_at(OverloadLimit::Rate).contains("Open the peer port"));
    }

    #[test]
    fn an_overloaded_survivor_does_not_hide_a_lost_quorum() {
        let survivor = voter(1, true, Some(OverloadLimit::Cpu));

        let fixes = fixes([survivor, voter(2, false, None), voter(3, false, None)]);

        assert!(fixes.contains("ikadactl cluster recover"), "{fixes}");
        assert!(fixes.contains("Otherwise start it"), "{fixes}");
    }

    #[test]
    fn an_overload_is_listed_before_its_effects_and_is_no_more_severe() {
        let members = [
            voter(1, true, None),
            voter(2, true, Some(OverloadLimit::Memory)),
        ];
        for (effects, severity) in [(0, Severity::Warning), (50, Severity::Critical)] {
            let effect = Cause::ProxiesUnknown.finding(Severity::Critical, "web", "", WAITING_FIX);
            let mut findings = vec![effect; effects];

            add_overloads(&mut findings, &members);

            let mut report = CheckReport::new(String::new(), false);
            report.add(Topic::Proxies, &findings);
            let first = &report.checks[0].findings[0];
            assert_eq!(report.status, severity);
            assert_eq!(first.subject, "node 2 (n2)");
            assert_eq!(
                first.message,
                "it is short of memory, and about 900 proxies wait for it"
            );
        }
    }
}
