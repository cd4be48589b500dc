//! Reads `/_rollout` as `ikadactl apply --wait` does.

use crate::{
    facts::RolloutOutcome,
    http::{Ask, Client, Reply},
    workload::Shared,
};
use serde::Deserialize;
use std::time::Duration;
use tokio::time::sleep;

/// The header in which a write returns its revision.
pub const REVISION_HEADER: &str = "ikada-revision";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
struct Rollout {
    pending: usize,
    proxies: Vec<ProxyOrZone>,
    #[serde(default)]
    zones: Vec<ProxyOrZone>,
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Deserialize)]
struct ProxyOrZone {
    name: String,
    state: String,
    reason: Option<String>,
}

pub fn request(revision: i64) -> Ask {
    Ask::get(format!(
        "/_rollout?revision={revision}&meshes=default&since={revision}"
    ))
}

/// Returns `None` for an answer after which the command would keep waiting.
pub fn outcome(body: &[u8]) -> Option<RolloutOutcome> {
    let rollout: Rollout = serde_json::from_slice(body).ok()?;

    if rollout.pending == 0 && rollout.zones.iter().all(|zone| zone.state == "applied") {
        let mut warnings = rollout.warnings;
        warnings.extend(rollout.zones.into_iter().filter_map(|zone| zone.reason));
        return Some(if warnings.is_empty() {
            RolloutOutcome::Confirmed
        } else {
            RolloutOutcome::Warned(warnings)
        });
    }

    let rejecting: Vec<String> = rollout
        .proxies
        .into_iter()
        .filter(|proxy| matches!(proxy.state.as_str(), "rejected" | "failed"))
        .map(|proxy| proxy.name)
        .collect();
    (!rejecting.is_empty()).then_some(RolloutOutcome::Rejected(rejecting))
}

/// Asks one node until the rollout is complete or rejected, which may never happen.
pub async fn await_outcome(shared: &Shared, host: usize, revision: i64) -> RolloutOutcome {
    let mut client = Client::new(shared.hosts[host].clone());
    let mut pause = FIRST_PAUSE;
    loop {
        if let Reply::Answer(answer) = client.ask(&request(revision), ANSWER_TIMEOUT).await
            && let Some(outcome) = outcome(&answer.body)
        {
            return outcome;
        }
        sleep(pause).await;
        pause = LONGEST_PAUSE.min(2 * pause);
    }
}
