//! Findings that come from comparing the members.

use crate::{
    kubernetes::{KubernetesReport, unknown_kubernetes},
    members::{self, CLOCK_FIX, has_clock_problem},
    node::{NodeReport, TRUSTED_CERTIFICATE},
    overload::LATE_FIX,
};
use ikada_api_types::{
    cause::Cause,
    check::{
        Finding,
        Severity::{Critical, Warning},
    },
    cluster_status::{ClusterStatus, MemberInfo},
};
use ikada_health::cluster::{has_delaying_overload, is_quorum_overloaded};
use ikada_model::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// Differences between clocks, in milliseconds, that are a warning and critical. Certificates are
/// backdated by five minutes.
const CLOCK_OFFSETS: (i64, i64) = (2_000, 60_000);

/// What the node that was asked knows about its cluster.
pub struct ClusterFacts {
    /// The members and their health.
    pub status: ClusterStatus,
    /// This node's own report.
    pub own: NodeReport,
    /// The reports of the other members that answered, by their ids.
    pub others: BTreeMap<u64, MemberReport>,
}

/// The report of another member.
pub struct MemberReport {
    pub report: NodeReport,
    /// This node's clock when it sent the question.
    pub asked: Timestamp,
    /// This node's clock when the answer arrived.
    pub answered: Timestamp,
}

/// The findings about the quorum and about each member.
pub fn of_cluster(facts: ClusterFacts, now: Timestamp) -> Vec<Finding> {
    let mut all = members(&facts.status, now);
    all.extend(reports(&facts.status, facts.own, facts.others));
    all
}

pub(super) fn label(member: &MemberInfo) -> String {
    format!(
        "node {} ({})",
        member.id,
        if member.name.is_empty() {
            &member.address
        } else {
            &member.name
        }
    )
}

/// Quorum, alarms and versions.
fn members(status: &ClusterStatus, now: Timestamp) -> Vec<Finding> {
    let mut all = Vec::new();
    let health = &status.health;
    if !health.writable {
        let (cause, fix) = if status.leader.is_some() {
            (
                Cause::WritesStopped,
                "Fix what the findings about the nodes' disks name. Writes then resume by \
                 themselves.",
            )
        } else if status.members.iter().any(has_clock_problem) {
            (Cause::NoQuorum, CLOCK_FIX)
        } else if is_quorum_overloaded(&status.members) {
            (Cause::NoQuorum, LATE_FIX)
        } else if health.reachable_voters > health.voters / 2 {
            (
                Cause::NoQuorum,
                "Wait for the election. If there is no leader within a minute, check the peer \
                 port between all nodes.",
            )
        } else {
            let fix = "Start the missing nodes, and check the peer port in both directions. If \
                       they are lost for good, run `ikadactl --read stale cluster snapshot save \
                       FILE`, then see `ikadactl cluster recover --help`.";
            (Cause::NoQuorum, fix)
        };
        all.push(cause.finding(Critical, "cluster", &health.summary, fix));
    }
    for node in &status.abandoned {
        let message = format!(
            "a node of the replaced cluster {} still runs at {}, and can give old policies to \
             proxies",
            node.cluster, node.address
        );
        let fix = "Stop that node and move its data directory away. If this cluster is only a \
                   test, create it again with --copy.";
        all.push(Cause::OtherCluster.finding(Critical, "cluster", message, fix));
    }
    let voters = status.members.iter().filter(|member| member.voter);
    if health.voters.is_multiple_of(2)
        && let Some(spare) = voters.max_by_key(|member| (!member.counted, member.id))
    {
        let message = format!(
            "{} voters tolerate no more failures than {}",
            health.voters,
            health.voters - 1
        );
        all.push(Cause::EvenVoters.finding(
            Warning,
            "cluster",
            message,
            format!(
                "Join one more node, or remove one: `ikadactl cluster remove {}`.",
                spare.id
            ),
        ));
    }
    for member in &status.members {
        all.extend(members::findings(status, member));
        let fix = "Free space on a full disk, repair one that hangs, and correct a wrong clock. \
                   For other alarms, see \"Disk failures\" in docs/operate/backup.md.";
        all.extend(
            member
                .alarms
                .iter()
                .map(|alarm| Cause::StoreAlarm.finding(Critical, label(member), alarm, fix)),
        );
        let expires = member
            .certificate_expires
            .as_deref()
            .and_then(|time| Timestamp::parse(time).ok());
        if expires.is_some_and(|expires| expires <= now) {
            let fix = "Check its clock and its disk: a node renews this certificate by itself.";
            all.push(Cause::PeerCertificateExpired.finding(
                Critical,
                label(member),
                "its certificate for other nodes has expired",
                fix,
            ));
        }
    }
    if status
        .members
        .iter()
        .filter_map(|member| member.version.as_ref().zip(Some(member.format)))
        .collect::<BTreeSet<_>>()
        .len()
        > 1
    {
        let each = status.members.iter().filter_map(|m| {
            Some(format!(
                "{} (data format {}) on {}",
                m.version.as_ref()?,
                m.format,
                label(m)
            ))
        });
        let message = format!(
            "the nodes run different versions: {}",
            each.collect::<Vec<_>>().join(", ")
        );
        all.push(Cause::NodeVersions.finding(
            Warning,
            "cluster",
            message,
            "Finish the upgrade, one node at a time.",
        ));
    }
    all
}

/// How far a member's clock is ahead of this one's at least, in milliseconds. It was read at some
/// moment between question and answer.
pub(super) fn clock_offset(theirs: Timestamp, asked: Timestamp, answered: Timestamp) -> i64 {
    theirs
        .0
        .saturating_sub(theirs.0.clamp(asked.0, answered.0.max(asked.0)))
        / 1_000_000
}

/// The members' own findings, and their clocks.
fn reports(
    status: &ClusterStatus,
    own: NodeReport,
    mut others: BTreeMap<u64, MemberReport>,
) -> Vec<Finding> {
    let mut all = Vec::new();
    let mut has_backups = own.has_backups;
    let mut is_complete = true;
    let has_kubernetes = own.kubernetes.is_some();
    let mut has_source = false;
    let mut named =
        |mut findings: Vec<Finding>, kubernetes: Option<KubernetesReport>, node: String| {
            has_source |= kubernetes
                .as_ref()
                .is_some_and(|report| report.is_of_leader);
            findings.extend(kubernetes.into_iter().flat_map(|report| report.findings));
            findings.into_iter().map(move |finding| {
                if finding.subject.is_empty() {
                    Finding {
                        subject: node.clone(),
                        ..finding
                    }
                } else {
                    finding
                }
            })
        };
    let this_node = status
        .members
        .iter()
        .find(|member| member.id == status.node)
        .map_or_else(|| format!("node {}", status.node), label);
    let mut issuers = BTreeMap::<String, Vec<String>>::new();
    issuers.extend(own.issuer.map(|issuer| (issuer, vec![this_node.clone()])));
    all.extend(named(own.findings, own.kubernetes, this_node.clone()));
    for member in status
        .members
        .iter()
        .filter(|member| member.id != status.node)
    {
        let Some(MemberReport {
            report,
            asked,
            answered,
        }) = others.remove(&member.id)
        else {
            is_complete = false;
            if member.reachable {
                let message =
                    "it sent no report, so its disk, clock, ports and backups were not checked";
                let fix = if has_delaying_overload(&status.members) {
                    LATE_FIX
                } else {
                    "Read the log of that node."
                };
                all.push(Cause::NodeUnknown.finding(Warning, label(member), message, fix));
            }
            continue;
        };
        let offset = clock_offset(report.time, asked, answered);
        if offset.abs() >= CLOCK_OFFSETS.0 {
            let message = format!(
                "its clock is {} s {} that of {this_node}",
                offset.abs() / 1000,
                if offset > 0 { "ahead of" } else { "behind" }
            );
            let severity = if offset.abs() >= CLOCK_OFFSETS.1 {
                Critical
            } else {
                Warning
            };
            all.push(Cause::ClockOffset.finding(
                severity,
                label(member),
                message,
                "Synchronise both clocks with NTP; `timedatectl` shows its state.",
            ));
        }
        has_backups |= report.has_backups;
        if let Some(issuer) = report.issuer {
            issuers.entry(issuer).or_default().push(label(member));
        }
        all.extend(named(report.findings, report.kubernetes, label(member)));
    }
    all.extend((has_kubernetes && !has_source).then(unknown_kubernetes));
    if issuers.len() > 1 {
        let each: Vec<String> = issuers
            .iter()
            .map(|(issuer, nodes)| format!("{issuer} on {}", nodes.join(", ")))
            .collect();
        let message = format!(
            "a proxy that trusts one node may reject another, as their certificates have \
             different issuers: {}",
            each.join("; ")
        );
        all.push(Cause::CertificateIssuersDiffer.finding(
            Warning,
            "cluster",
            message,
            TRUSTED_CERTIFICATE,
        ));
    }
    if !has_backups && is_complete {
        let fix = "Set backup.directory, and a backup.interval other than 0s. If another tool takes \
             your backups, pass `--ignore backups`.";
        all.push(Cause::NoBackups.finding(
            Warning,
            "cluster",
            "no node writes scheduled backups",
            fix,
        ));
    }
    all
}
