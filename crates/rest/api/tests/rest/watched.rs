//! The verdict of a watched write when proxies misbehave. They are simulated here, and real in
//! `tests/system/observed`.

use crate::observed::{ZONE, permission, rules, start_with};
use async_trait::async_trait;
use ikada_api::{ApiState, EnvoyError, EnvoyQuestion, Envoys, RolloutSource};
use ikada_api_types::{
    batch::{PendingProxy, ProxyState, Rollout, ZoneRollout, ZoneRolloutState},
    watched_write::{WatchState, WatchedWrite},
};
use ikada_model::Resource;
use serde_json::json;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    QuietClient,
    UnreadClient,
    LateRejection,
    KumaZone,
}

/// `web` calls `api` 100 times between two readings, and no call fails.
struct Proxies {
    fault: Fault,
    readings: AtomicU64,
    rollouts: AtomicU64,
}

#[async_trait]
impl Envoys for Proxies {
    async fn ask(&self, proxy: &Resource, _: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        let calls = match (proxy.name(), self.fault) {
            ("web", _) => 100 * (self.readings.fetch_add(1, SeqCst) + 1),
            ("db", Fault::QuietClient) => 7,
            ("db", Fault::UnreadClient) => {
                return Err(EnvoyError::Proxy("connection refused".to_owned()));
            }
            _ => 0,
        };
        Ok(
            format!("server.uptime: 7200\ncluster.api.upstream_rq_completed: {calls}\n")
                .into_bytes(),
        )
    }
}

#[async_trait]
impl RolloutSource for Proxies {
    async fn rollout(&self, _: u64, _: Vec<String>) -> Rollout {
        // The first question comes before the write, and the second finds it acknowledged.
        match (self.fault, self.rollouts.fetch_add(1, SeqCst)) {
            (Fault::LateRejection, 2..) => {
                let [mesh, name, node, zone] = ["default", "api", "cp", ""].map(str::to_owned);
                vec![PendingProxy {
                    state: ProxyState::Rejected,
                    mesh,
                    name,
                    node,
                    zone,
                    reason: None,
                }]
                .into()
            }
            (Fault::KumaZone, _) => {
                let zone = ZoneRollout {
                    name: "old".to_owned(),
                    state: ZoneRolloutState::Unsupported,
                    acknowledged: 0,
                    pending: 0,
                    reason: None,
                };
                Rollout {
                    zones: vec![zone],
                    ..Rollout::default()
                }
            }
            _ => Rollout::default(),
        }
    }
}

async fn check((fault, state, summary): (Fault, WatchState, &str)) {
    let proxies = Arc::new(Proxies {
        fault,
        readings: AtomicU64::new(0),
        rollouts: AtomicU64::new(0),
    });
    let connect = |mut state: ApiState| {
        state.rollouts = Some(proxies.clone());
        state.with_envoys(proxies.clone())
    };
    let app = start_with(
        ZONE,
        vec![permission(
            "all",
            rules("allow", "Prefix", "spiffe://default"),
        )],
        connect,
    )
    .await;
    let request = json!({
        "batch": {"resources": [permission("no", rules("deny", "Exact", "spiffe://default/bad"))]},
        "seconds": 1,
    });
    let answer = app
        .send(
            "POST",
            "/_batch/watch",
            Some(request.to_string().as_bytes()),
        )
        .await;
    let (_, last) = answer
        .text
        .rsplit_once("data: ")
        .unwrap_or_else(|| panic!("{answer:?}"));
    let end: WatchedWrite = serde_json::from_str(last).unwrap();
    assert!(
        end.state == state && end.summary.contains(summary),
        "{fault:?}: {end:#?}"
    );
}

#[tokio::test]
async fn a_write_passes_only_with_evidence() {
    let cases = [
        (
            Fault::None,
            WatchState::Passed,
            "No affected call fails more often",
        ),
        (
            Fault::QuietClient,
            WatchState::Inconclusive,
            "1 of 2 had too little traffic",
        ),
        (
            Fault::UnreadClient,
            WatchState::Inconclusive,
            "1 of 4 proxies were restarted or could not be read",
        ),
        (
            Fault::KumaZone,
            WatchState::Inconclusive,
            "have not acknowledged",
        ),
        (
            Fault::LateRejection,
            WatchState::Failed,
            "the proxy api rejected it",
        ),
    ];
    futures::future::join_all(cases.map(check)).await;
}
