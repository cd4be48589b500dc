//! Computes the findings of `GET /_check`. It needs no quorum.
//!
//! Each member reports what only it can see (`node`). The node that was asked compares those reports (`cluster`), and reads the rest from its own
//! copy of the replicated state (`certificates`, `zones`, `proxies`, `policies`).

mod certificates;
mod cluster;
mod node;
mod policies;
mod proxies;
mod storage;
mod zones;

use crate::{backup::Backups, cluster::Agreement, tls::Identity};
use async_trait::async_trait;
use ikada_api_types::{
    check::{CheckReport, Finding, Severity, Topic},
    storage::NodeStorage,
};
use ikada_cluster::{ClusterNode, Relay};
use ikada_model::{Timestamp, now};
use ikada_proxies::Proxies;
use ikada_world::Replicator;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};

/// What a node asks the others. It is no valid protobuf, so the other users of the relay ignore it.
const QUESTION: &[u8] = b"\0check";
/// How long a member may take to answer.
const ANSWER: Duration = Duration::from_secs(3);
const DAY: i64 = 86_400;

/// Runs the checks on one node.
pub struct Checks {
    pub cluster: Arc<ClusterNode>,
    pub agreement: Arc<Agreement>,
    pub proxies: Arc<Proxies>,
    pub backups: Option<Arc<Backups>>,
    /// The certificates that this node's servers present, by the name of the server.
    pub servers: Mutex<Vec<(&'static str, Identity)>>,
    /// One check runs at a time, because it reads every policy and every insight.
    pub running: tokio::sync::Mutex<()>,
}

/// `3 days`, `5 hours`, `12 minutes` or `40 seconds`.
fn span(seconds: i64) -> String {
    match seconds {
        s if s >= 2 * DAY => format!("{} days", s / DAY),
        s if s >= 7200 => format!("{} hours", s / 3600),
        s if s >= 120 => format!("{} minutes", s / 60),
        s => format!("{s} seconds"),
    }
}

/// The validity of a certificate or token, in seconds since 1970.
#[derive(Clone, Copy)]
struct Validity {
    from: i64,
    until: i64,
}

impl Validity {
    /// A warning in the last 30 days, and critical in the last 7. What is short-lived is renewed often, so for it these are the last sixth and the
    /// last twentieth of its life.
    fn problem(self, now: Timestamp) -> Option<(Severity, String)> {
        let (life, left) = (self.until.saturating_sub(self.from), self.until.saturating_sub(now.seconds()));
        if left <= 0 {
            return Some((Severity::Critical, format!("expired {} ago", span(left.saturating_neg()))));
        }
        if self.from.saturating_sub(now.seconds()) > 300 {
            return Some((Severity::Critical, "is not valid yet".to_owned()));
        }
        let severity = if left < (life / 20).min(7 * DAY) { Severity::Critical } else { Severity::Warning };
        (left < (life / 6).min(30 * DAY)).then(|| (severity, format!("expires in {}", span(left))))
    }

    fn of_certificate(certificate: &ikada_pki::CertInfo) -> Validity {
        let seconds = |time| ikada_model::Timestamp::from(time).seconds();
        Validity { from: seconds(certificate.not_before), until: seconds(certificate.not_after) }
    }

    fn of_token(token: &str) -> Option<Validity> {
        let (from, until) = ikada_pki::token::unverified_validity(token.trim())?;
        Some(Validity { from, until })
    }
}

#[async_trait]
impl Relay for Checks {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        match question {
            QUESTION => serde_json::to_vec(&self.node_report()).ok(),
            storage::QUESTION => serde_json::to_vec(&self.own_storage()).ok(),
            _ => None,
        }
    }
}

#[async_trait]
impl ikada_api::Checker for Checks {
    async fn check(&self) -> CheckReport {
        let _running = self.running.lock().await;
        let store = self.cluster.store();
        let (status, answers) = tokio::join!(self.cluster.status(), self.cluster.ask_each(QUESTION, ANSWER));
        let mut findings: Vec<Finding> = Vec::new();
        if let Ok(status) = &status {
            findings.extend(cluster::members(status));
            findings.extend(cluster::reports(status, self.node_report(), &answers));
        }
        let fix = "Give the setting the same value on all nodes, and restart those that you changed.";
        findings.extend(self.agreement.differences().into_iter().map(|line| Topic::Settings.finding(Severity::Warning, "cluster", line, fix)));

        let (world, config, stale) = (store.world(), self.agreement.current(), !store.contact().is_recent());
        let of_state = tokio::task::spawn_blocking(move || {
            let mode = ikada_zone_state::zones::mode(config.mode, &world);
            let all = [
                certificates::findings(&world, mode, now()),
                zones::findings(&world, mode, &config.zone, now()),
                proxies::findings(&world, now()),
                policies::findings(&world, mode),
            ];
            all.concat()
        });
        let panicked = |e| Topic::Policies.finding(Severity::Critical, "cluster", format!("the check failed: {e}"), "Report this with the log.");
        findings.extend(of_state.await.unwrap_or_else(|e| vec![panicked(e)]));

        let mut report = CheckReport::new(now().to_string(), stale);
        Topic::ALL.into_iter().for_each(|topic| report.add(topic, &findings));
        report
    }

    async fn storage(&self) -> Vec<NodeStorage> {
        self.storage_of_members().await
    }
}

#[cfg(test)]
mod tests;
