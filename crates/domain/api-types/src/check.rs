//! `GET /_check`: what needs an operator's attention, and how to fix it.

use crate::{incident::Incident, zone_paths::ZonePath};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// How urgent a finding is.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Nothing needs to be done.
    Ok,
    /// Something will fail later, or does not do what was intended.
    Warning,
    /// Something fails now, or will within days.
    Critical,
}

/// The subject of a check.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum Topic {
    /// The API answers. Only a client can report this.
    Api,
    /// The cluster has a leader, and all members are fit, up to date, and reach each other.
    Quorum,
    /// Every node has room on its disk, and syncs it quickly.
    Disks,
    /// The clocks of nodes and proxies agree.
    Clocks,
    /// Nodes, zones and proxies run versions that work together.
    Versions,
    /// The nodes agree on the settings that must agree.
    Settings,
    /// No CA or certificate is unusable or about to expire.
    Certificates,
    /// No token that is in use is about to expire.
    Tokens,
    /// No port accepts changes or hands out keys without a credential.
    Ports,
    /// Scheduled backups succeed.
    Backups,
    /// Zones are connected and in sync, and their proxies reach each other.
    Zones,
    /// Every proxy is connected and has its configuration, every service has a ready proxy, and
    /// their calls succeed.
    Proxies,
    /// Every policy has an effect, and every protection holds.
    Policies,
    /// The API server answers, its resources are accepted, and Pods have their current sidecars.
    /// Only a zone on Kubernetes has this check.
    Kubernetes,
}

impl Topic {
    /// All topics, in the order of a report.
    pub const ALL: [Topic; 14] = [
        Topic::Api,
        Topic::Quorum,
        Topic::Disks,
        Topic::Clocks,
        Topic::Versions,
        Topic::Settings,
        Topic::Certificates,
        Topic::Tokens,
        Topic::Ports,
        Topic::Backups,
        Topic::Zones,
        Topic::Proxies,
        Topic::Policies,
        Topic::Kubernetes,
    ];
}

impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_ascii_lowercase())
    }
}

/// One problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// What kind of problem it is, such as `no-quorum`. It ends in `-unknown` if something could
    /// not be checked.
    pub id: String,
    /// The check that found it.
    pub topic: Topic,
    /// How urgent it is.
    pub severity: Severity,
    /// The node, zone or resource that has the problem.
    pub subject: String,
    /// What is wrong.
    pub message: String,
    /// What to do about it.
    pub fix: String,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Check {
    /// What was checked.
    pub topic: Topic,
    /// The severity of its worst finding.
    pub status: Severity,
    /// Up to 20 findings, the worst first.
    pub findings: Vec<Finding>,
    /// The number of further findings.
    pub omitted: usize,
}

/// The results of all checks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CheckReport {
    /// The severity of the worst finding.
    pub status: Severity,
    /// The time of the answering node, in RFC 3339.
    pub time: String,
    /// True if the node has no quorum, so that findings about zones, proxies and policies describe
    /// an earlier state.
    pub stale: bool,
    /// One entry for each topic that was checked.
    pub checks: Vec<Check>,
    /// Which zone reaches which, the worst first. A zone lists only its own calls, and a global up
    /// to 1,000 paths.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zone_paths: Vec<ZonePath>,
    /// Why calls fail, the worst 20 first. The findings report them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incidents: Vec<Incident>,
    /// Advice that does not affect the status, such as how a mesh adopts newer defaults.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl CheckReport {
    /// The most findings that a report lists for one topic.
    pub const LISTED: usize = 20;

    /// A report without any check.
    pub fn new(time: String, stale: bool) -> CheckReport {
        CheckReport {
            status: Severity::Ok,
            time,
            stale,
            checks: Vec::new(),
            zone_paths: Vec::new(),
            incidents: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Records that a topic was checked, and adds those of the findings that belong to it.
    pub fn add(&mut self, topic: Topic, findings: &[Finding]) {
        let at = self
            .checks
            .binary_search_by_key(&topic, |check| check.topic)
            .unwrap_or_else(|at| {
                self.checks.insert(
                    at,
                    Check {
                        topic,
                        status: Severity::Ok,
                        findings: Vec::new(),
                        omitted: 0,
                    },
                );
                at
            });
        let Some(check) = self.checks.get_mut(at) else {
            return;
        };
        check.findings.extend(
            findings
                .iter()
                .filter(|finding| finding.topic == topic)
                .cloned(),
        );
        check
            .findings
            .sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        check.omitted += check.findings.len().saturating_sub(Self::LISTED);
        check.findings.truncate(Self::LISTED);
        check.status = check
            .findings
            .first()
            .map_or(Severity::Ok, |worst| worst.severity);
        self.status = self.status.max(check.status);
    }

    /// Drops the checks of these topics.
    pub fn ignore(&mut self, topics: &[Topic]) {
        self.checks.retain(|check| !topics.contains(&check.topic));
        if topics.contains(&Topic::Zones) {
            self.zone_paths.clear();
        }
        if topics.contains(&Topic::Proxies) {
            self.incidents.clear();
        }
        self.status = self
            .checks
            .iter()
            .map(|check| check.status)
            .max()
            .unwrap_or(Severity::Ok);
    }
}
