//! Collects a rollout from all zones.

use super::{Answer, OPERATION, Question};
use crate::envoy_admin::{
    RemoteEnvoys,
    error::AdminError,
    global::zone_insight,
    wire::{AdminRequest, Forwarded},
};
use async_trait::async_trait;
use ikada_api::{PropagationError, RolloutSource};
use ikada_api_types::{
    batch::{Rollout, ZoneRollout, ZoneRolloutState},
    check::{CheckReport, Finding},
    cluster_status::Health,
    propagation::PropagationReport,
};
use ikada_kds::Global;
use ikada_model::Kind;
use ikada_world::Replicator;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    collections::HashMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    task::JoinSet,
    time::timeout,
};

/// How long a question waits for its turn, and then for its answer. A zone waits up to 2 s for its
/// own nodes.
const ANSWER: Duration = Duration::from_secs(5);
/// The limit of a zone's answer, in bytes.
const MAX_ANSWER: usize = 1024 * 1024;

/// How many changes a zone reports if the request does not say.
const PROPAGATED_CHANGES: usize = 20;

/// Answers `GET /_rollout` and `GET /_propagation?zone=` on a global.
pub struct GlobalRollouts {
    store: Arc<dyn Replicator>,
    zones: Arc<RemoteEnvoys>,
    sync: OnceLock<Weak<Global>>,
    turns: Arc<Turns>,
}

/// Each zone gets one question at a time, so that clients who poll do not multiply its work. A zone
/// that hangs delays no other.
#[derive(Default)]
struct Turns(parking_lot::Mutex<HashMap<String, Arc<Mutex<()>>>>);

impl Turns {
    async fn take(&self, zone: &str, limit: Duration) -> Option<OwnedMutexGuard<()>> {
        let turn = {
            let mut turns = self.0.lock();
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            turns.entry(zone.to_owned()).or_default().clone()
        };
        timeout(limit, turn.lock_owned()).await.ok()
    }
}

impl GlobalRollouts {
    pub fn new(store: Arc<dyn Replicator>, zones: Arc<RemoteEnvoys>) -> Arc<GlobalRollouts> {
        Arc::new(GlobalRollouts {
            store,
            zones,
            sync: OnceLock::new(),
            turns: Arc::default(),
        })
    }

    /// Learns from this KDS server which writes are sent to zones. Without one, all count as sent.
    pub fn follow(&self, sync: &Arc<Global>) {
        self.sync.get_or_init(|| Arc::downgrade(sync));
    }

    /// Asks each connected zone of Ikada whether its own nodes are healthy.
    pub async fn check_clusters(&self) -> Vec<Finding> {
        let mut calls = JoinSet::new();
        for insight in self.store.world().list(Kind::ZoneInsight) {
            let spec = insight.spec.parsed();
            if is_online(&spec) && spec["sync"]["protocol"] != "kuma" {
                let name = insight.name().to_owned();
                calls.spawn(check_cluster(self.zones.clone(), self.turns.clone(), name));
            }
        }

        let mut findings = Vec::from_iter(calls.join_all().await.into_iter().flatten());
        findings.sort_by(|a, b| a.subject.cmp(&b.subject));
        findings
    }

    async fn may_sync(&self, revision: u64) -> bool {
        match self.sync.get().and_then(Weak::upgrade) {
            Some(sync) => revision > 0 && sync.may_sync(revision).await,
            None => revision > 0,
        }
    }
}

fn without_proxies(name: &str, state: ZoneRolloutState, reason: &str) -> ZoneRollout {
    ZoneRollout {
        name: name.to_owned(),
        state,
        acknowledged: 0,
        pending: 0,
        reason: Some(reason.to_owned()),
    }
}

fn is_online(insight: &Value) -> bool {
    let last = insight["subscriptions"]
        .as_array()
        .and_then(|all| all.last());
    last.is_some_and(|last| last["connectTime"].is_string() && last["disconnectTime"].is_null())
}

/// Names a resource that the zone lacks although it is in sync.
fn unsynced(insight: &Value) -> Option<String> {
    let example = |field: &str, what: &str| {
        insight["sync"][field][0]
            .as_str()
            .map(|text| format!("{what}: {text}"))
    };
    example("refusedByPeer", "it has refused a resource")
        .or_else(|| example("notSent", "a resource is not sent to it"))
}

/// Why a zone did not report.
#[derive(Debug, thiserror::Error)]
enum ZoneError {
    #[error("it is still answering earlier questions")]
    Busy,
    #[error("it did not answer within {:?}", ANSWER)]
    Timeout,
    #[error("it is reconnecting")]
    NoStream,
    #[error("its answer has more than {} bytes", MAX_ANSWER)]
    TooLarge,
    #[error("its answer cannot be read")]
    Unreadable,
    #[error(transparent)]
    Admin(#[from] AdminError),
}

async fn ask<A: DeserializeOwned>(
    zones: &RemoteEnvoys,
    turns: &Turns,
    zone: &str,
    request: AdminRequest,
) -> Result<A, ZoneError> {
    let _turn = turns.take(zone, ANSWER).await.ok_or(ZoneError::Busy)?;
    let request = AdminRequest {
        id: uuid::Uuid::new_v4().to_string(),
        ..request
    };
    let asked = Forwarded {
        zone: zone.to_owned(),
        operation: OPERATION.to_owned(),
        request,
    };
    let answer = timeout(ANSWER, zones.call(&asked))
        .await
        .map_err(|_| ZoneError::Timeout)?;
    parse(answer)
}

async fn check_cluster(
    zones: Arc<RemoteEnvoys>,
    turns: Arc<Turns>,
    zone: String,
) -> Option<Finding> {
    let request = AdminRequest {
        health: true,
        ..AdminRequest::default()
    };
    match ask::<Health>(&zones, &turns, &zone, request).await {
        Ok(health) => ikada_checks::of_zone_cluster(&zone, &health),
        // The zone is reconnecting, or its stream has ended during the question.
        Err(ZoneError::NoStream | ZoneError::Admin(AdminError::Remote(_))) => None,
        Err(error) => Some(ikada_checks::of_silent_zone(&zone, &error.to_string())),
    }
}

fn parse<A: DeserializeOwned>(answer: Option<Result<Vec<u8>, AdminError>>) -> Result<A, ZoneError> {
    let answer = answer.ok_or(ZoneError::NoStream)??;
    if answer.len() > MAX_ANSWER {
        return Err(ZoneError::TooLarge);
    }
    serde_json::from_slice(&answer).map_err(|_| ZoneError::Unreadable)
}

fn add(
    rollout: &mut Rollout,
    name: &str,
    warning: Option<String>,
    answer: Result<Answer, ZoneError>,
) {
    let zone = match answer {
        Err(why) => without_proxies(name, ZoneRolloutState::Unreachable, &why.to_string()),
        Ok(Answer::Syncing) => without_proxies(
            name,
            ZoneRolloutState::Syncing,
            "it has not stored the change yet",
        ),
        Ok(Answer::Frozen) => without_proxies(
            name,
            ZoneRolloutState::Held,
            "it is frozen until you run `ikadactl zone confirm`",
        ),
        Ok(Answer::Applied(mut own)) => {
            let acknowledged = own.acknowledged;
            let pending = own.pending;
            own.proxies
                .iter_mut()
                .for_each(|proxy| name.clone_into(&mut proxy.zone));
            let confirmed = own.confirmed.remove("").unwrap_or_default();
            own.confirmed = [(name.to_owned(), confirmed)].into();
            rollout.merge(own);
            ZoneRollout {
                name: name.to_owned(),
                state: ZoneRolloutState::Applied,
                acknowledged,
                pending,
                reason: warning,
            }
        }
    };
    rollout.zones.push(zone);
}

impl GlobalRollouts {
    /// Merges the answers of all zones that the revision is sent to.
    async fn ask_zones(&self, revision: u64, meshes: Vec<String>, with_confirmed: bool) -> Rollout {
        let is_sent = self.may_sync(revision).await;
        let question = Question {
            revision,
            meshes,
            with_confirmed,
        };
        let question = serde_json::to_vec(&question).unwrap_or_default();
        let world = self.store.world();
        let mut rollout = Rollout::default();
        let mut calls = JoinSet::new();
        for zone in world.list(Kind::Zone) {
            let name = zone.name().to_owned();
            let insight = zone_insight(&world, &name);
            if insight["sync"]["protocol"] == "kuma" {
                rollout.zones.push(without_proxies(
                    &name,
                    ZoneRolloutState::Unsupported,
                    "it runs Kuma, which does not report rollouts",
                ));
            } else if is_sent && is_online(&insight) {
                let zones = self.zones.clone();
                let turns = self.turns.clone();
                let question = question.clone();
                let warning = unsynced(&insight);
                let request = AdminRequest {
                    rollout: question,
                    ..AdminRequest::default()
                };
                calls.spawn(async move {
                    (
                        ask::<Answer>(&zones, &turns, &name, request).await,
                        name,
                        warning,
                    )
                });
            } else if is_sent {
                rollout.zones.push(without_proxies(
                    &name,
                    ZoneRolloutState::Unreachable,
                    "it is offline, and gets the change when it reconnects",
                ));
            }
        }
        for (answer, name, warning) in calls.join_all().await {
            add(&mut rollout, &name, warning, answer);
        }
        rollout.zones.sort_by(|a, b| a.name.cmp(&b.name));
        rollout
    }
}

#[async_trait]
impl RolloutSource for GlobalRollouts {
    async fn rollout(&self, revision: u64, meshes: Vec<String>) -> Rollout {
        self.ask_zones(revision, meshes, false).await
    }

    async fn rollout_with_confirmed(&self, revision: u64, meshes: Vec<String>) -> Rollout {
        self.ask_zones(revision, meshes, true).await
    }

    /// It takes no turn, so that a slow check delays no rollout.
    async fn zone_check(&self, zone: &str) -> Result<CheckReport, PropagationError> {
        let asked = Forwarded {
            zone: zone.to_owned(),
            operation: OPERATION.to_owned(),
            request: AdminRequest {
                id: uuid::Uuid::new_v4().to_string(),
                check: true,
                ..AdminRequest::default()
            },
        };
        parse(self.zones.call(&asked).await).map_err(|error| {
            PropagationError::Request(match error {
                ZoneError::NoStream => "it is offline, or runs Kuma".to_owned(),
                other => other.to_string(),
            })
        })
    }

    async fn propagation(
        &self,
        zone: &str,
        last: Option<usize>,
    ) -> Result<PropagationReport, PropagationError> {
        let insight = zone_insight(&self.store.world(), zone);
        if insight["sync"]["protocol"] == "kuma" {
            return Err(PropagationError::KumaZone);
        }
        if !is_online(&insight) {
            return Err(PropagationError::Offline);
        }
        let propagation = u32::try_from(last.unwrap_or(PROPAGATED_CHANGES))
            .unwrap_or(u32::MAX)
            .max(1);
        ask(
            &self.zones,
            &self.turns,
            zone,
            AdminRequest {
                propagation,
                ..AdminRequest::default()
            },
        )
        .await
        .map_err(|error| PropagationError::Request(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn a_zone_that_hangs_holds_up_only_its_own_questions() {
        let turns = Turns::default();
        let hanging = turns.take("west", Duration::ZERO).await.unwrap();
        assert!(turns.take("east", Duration::ZERO).await.is_some());
        assert!(turns.take("west", Duration::ZERO).await.is_none());
        drop(hanging);
        assert!(turns.take("west", Duration::ZERO).await.is_some());
        assert_eq!(turns.0.lock().len(), 1);
    }

    #[test]
    fn a_zone_reports_only_on_itself() {
        let proxy = json!({
            "state": "rejected",
            "mesh": "default",
            "name": "web",
            "node": "cp-1",
            "zone": "east",
        });
        let other = json!({"name": "east", "state": "applied", "acknowledged": 1, "pending": 0});
        let answer = json!({
            "applied": {
                "acknowledged": usize::MAX,
                "pending": 1,
                "proxies": [proxy],
                "zones": [other],
                "confirmed": {"": [1], "east": [2]},
            },
        });
        let mut rollout = Rollout {
            acknowledged: 3,
            ..Rollout::default()
        };
        add(
            &mut rollout,
            "west",
            None,
            Ok(serde_json::from_value(answer).unwrap()),
        );
        assert_eq!(
            (
                rollout.proxies[0].zone.as_str(),
                rollout.zones.len(),
                rollout.acknowledged
            ),
            ("west", 1, usize::MAX)
        );
        assert_eq!(json!(rollout.confirmed), json!({"west": [1]}));
    }

    #[test]
    fn a_rollout_is_incomplete_while_a_zone_has_not_applied_it() {
        let is_complete = |answer| {
            let mut rollout = Rollout::default();
            add(&mut rollout, "west", None, answer);
            rollout.is_complete()
        };
        let answers = [
            Ok(Answer::Applied(Rollout::default())),
            Ok(Answer::Syncing),
            Ok(Answer::Frozen),
            Err(ZoneError::Timeout),
        ];
        assert_eq!(answers.map(is_complete), [true, false, false, false]);
    }
}
