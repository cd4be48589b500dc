//! Computes the findings of `GET /_check` from plain values. It does no I/O, and needs no quorum.
//!
//! Each member turns what only it can see into a [`NodeReport`]. The node that was asked compares
//! those reports in [`of_cluster`], reads the rest from its own copy of the replicated state in
//! [`of_state`], and groups the findings with [`report`].
//!
//! [`upgrade`] finds what the upgrade from the last release affects.

mod calls;
mod certificates;
mod cluster;
mod credentials;
mod denials;
mod derived;
mod kubernetes;
mod machines;
mod members;
mod mesh_defaults;
mod node;
mod overload;
mod plain_text;
mod policies;
mod protections;
mod proxies;
mod rate_limits;
mod rejections;
mod signing_keys;
mod synced_names;
#[cfg(test)]
mod tests;
mod tunnels;
pub mod upgrade;
mod validity;
mod zone_overrides;
mod zones;

pub use calls::CallReport;
pub use cluster::{ClusterFacts, MemberReport, of_cluster};
pub use credentials::{Credential, Purpose, of_chain, stored_credentials};
pub use denials::notes_on_denials;
pub use derived::of_controllers;
pub use kubernetes::{
    KubernetesReport, notes_on_kubernetes, of_kubernetes, unknown_kubernetes, without_kumas_topics,
};
pub use machines::notes_on_machines;
pub use mesh_defaults::notes_on_defaults;
pub use node::{BackupFacts, FailingCa, NodeFacts, NodeReport, OpenPort, of_rejections};
pub use overload::add_overloads;
pub use proxies::are_many_absent;
pub use rate_limits::{
    RateLimitCalls, limited_proxies, of_rate_limit_stats, of_unread_rate_limits,
};
pub use validity::Validity;
pub use zone_overrides::notes_on_overrides;
pub use zones::{of_silent_zone, of_zone_cluster};

use ikada_api_types::{
    cause::Cause,
    check::{CheckReport, Finding, Severity, Topic},
    protection::Protection,
};
use ikada_health::Survey;
use ikada_model::{Mode, Timestamp};
use ikada_world::World;

/// One finding for each line that describes a setting on which the members differ.
pub fn of_settings(differences: Vec<String>) -> Vec<Finding> {
    let fix = "Give the setting the same value on all nodes, and restart those that you changed.";
    differences
        .into_iter()
        .map(|line| Cause::SettingsDiffer.finding(Severity::Warning, "cluster", line, fix))
        .collect()
}

/// The findings about certificates, zones, proxies and policies. It reads every policy and every
/// insight, so call it off the async runtime. `is_overloaded` says that absent proxies may be
/// waiting for a node.
pub fn of_state(
    world: &World,
    mode: Mode,
    zone: &str,
    survey: &Survey,
    protection: &Protection,
    is_overloaded: bool,
    now: Timestamp,
) -> Vec<Finding> {
    let all = [
        certificates::findings(world, mode, now),
        signing_keys::findings(world),
        zones::findings(world, mode, zone, now),
        tunnels::findings(world, &survey.visibility, now),
        rejections::findings(world, &survey.visibility, now),
        proxies::findings(world, survey, is_overloaded, now),
        of_controllers(world, mode, now)
            .into_iter()
            .map(|(_, finding)| finding)
            .collect(),
        protections::findings(world, mode, protection, policies::findings(world, mode)),
    ];
    synced_names::add_to(world, mode, all.concat())
}

/// The findings and the notes about callers without mTLS. It reads every insight too.
pub fn of_plain_text(
    world: &World,
    mode: Mode,
    zone: &str,
    now: Timestamp,
) -> (Vec<Finding>, Vec<String>) {
    let own_zone = (mode != Mode::Global).then_some(zone);
    let check = plain_text::PlainTextCheck::of(world, own_zone, now);

    let notes = check.notes();
    (synced_names::add_to(world, mode, check.findings), notes)
}

/// Groups findings by their topic. `is_stale` says that the node has no recent contact with a
/// leader.
pub fn report(
    findings: &[Finding],
    is_stale: bool,
    has_kubernetes: bool,
    now: Timestamp,
) -> CheckReport {
    let mut report = CheckReport::new(now.to_string(), is_stale);
    Topic::ALL
        .into_iter()
        .filter(|topic| has_kubernetes || *topic != Topic::Kubernetes)
        .for_each(|topic| report.add(topic, findings));
    for topic in [Topic::Zones, Topic::Proxies, Topic::Policies]
        .into_iter()
        .filter(|_| is_stale)
    {
        let message = "it has no quorum or is behind, so its state may be old";
        let fix = "Restore the quorum, or check another node with --address.";
        report.add(
            topic,
            &[Finding {
                topic,
                ..Cause::StateUnknown.finding(Severity::Warning, "this node", message, fix)
            }],
        );
    }
    report
}
