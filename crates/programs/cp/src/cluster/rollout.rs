//! Asks every node how far a revision has reached its proxies.

use super::instances::instance;
use async_trait::async_trait;
use ikada_api_types::{
    batch::{PendingProxy, ProxyState, Rollout},
    cluster_status::Health,
    propagation::PropagationReport,
};
use ikada_cluster::{ClusterNode, Relay};
use ikada_model::{Kind, Resource};
use ikada_proxies::Proxies;
use ikada_raft::Member;
use ikada_send_sync::SendSync;
use ikada_world::{Replicator, World};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use tokio::sync::Mutex;

/// Begins a question to the other nodes. It is no valid protobuf, so the other users of the relay
/// ignore it.
const PREFIX: &[u8] = b"\0rollout";
/// How long a member may take to answer.
const ANSWER: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Question {
    revision: u64,
    meshes: Vec<String>,
    /// It asks for the field `confirmed`.
    with_confirmed: bool,
}

/// Answers `GET /_rollout`, and the same question from other nodes.
#[derive(SendSync)]
pub struct Rollouts {
    cluster: Arc<ClusterNode>,
    proxies: Arc<Proxies>,
    /// One question at a time, so that clients who poll leave room for the cluster's own calls.
    turn: Mutex<()>,
}

impl Rollouts {
    pub fn start(cluster: Arc<ClusterNode>, proxies: Arc<Proxies>) -> Arc<Rollouts> {
        let rollouts = Arc::new(Rollouts {
            cluster,
            proxies,
            turn: Mutex::default(),
        });
        rollouts
            .cluster
            .answer_with(Arc::<Rollouts>::downgrade(&rollouts));
        rollouts
    }

    /// How the last changes have reached the proxies of this node.
    pub fn propagation(&self, last: usize) -> PropagationReport {
        self.proxies.propagation_report(Some(last))
    }

    /// The health of this node's cluster, as of a few seconds ago.
    pub fn cluster_health(&self) -> Health {
        self.cluster.latest_status().health
    }

    fn here(&self, question: &Question) -> Rollout {
        let status = self.cluster.store().status();
        let node = status
            .members
            .iter()
            .find(|m| m.member.id == status.node)
            .map(|m| name_of(&m.member))
            .unwrap_or_default();
        let mut rollout = self
            .proxies
            .rollout(question.revision, &question.meshes, &node);

        if question.with_confirmed && rollout.pending == 0 {
            let confirmed = self.proxies.confirmed(question.revision, &question.meshes);
            rollout.confirmed.insert(String::new(), confirmed);
        }
        rollout
    }
}

fn name_of(member: &Member) -> String {
    if member.name.is_empty() {
        format!("node {}", member.id)
    } else {
        member.name.clone()
    }
}

/// The proxies whose insights say that they are connected to a member. Those that have moved to
/// another node no longer count, so a node that is down holds up a rollout only until its proxies
/// have reconnected.
fn connected_to(world: &World, member: &Member, meshes: &[String]) -> Vec<PendingProxy> {
    let Some(instance) = instance(world, member.id) else {
        return Vec::new();
    };
    let is_connected = |insight: &Resource| {
        let spec = insight.spec.parsed();
        let last = spec["subscriptions"].as_array().and_then(|all| all.last());
        last.is_some_and(|last| {
            last["controlPlaneInstanceId"] == instance.as_str() && last["disconnectTime"].is_null()
        })
    };
    [
        Kind::DataplaneInsight,
        Kind::ZoneIngressInsight,
        Kind::ZoneEgressInsight,
    ]
    .into_iter()
    .flat_map(|kind| world.list(kind))
    .filter(|insight| {
        meshes.is_empty()
            || insight.mesh().is_empty()
            || meshes.iter().any(|mesh| mesh == insight.mesh())
    })
    .filter(|insight| insight.spec.text().contains(&instance) && is_connected(insight))
    .map(|insight| PendingProxy {
        state: ProxyState::Unreachable,
        mesh: insight.mesh().to_owned(),
        name: insight.name().to_owned(),
        node: name_of(member),
        zone: String::new(),
        reason: None,
    })
    .collect()
}

#[async_trait]
impl Relay for Rollouts {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        let question: Question = serde_json::from_slice(question.strip_prefix(PREFIX)?).ok()?;
        serde_json::to_vec(&self.here(&question)).ok()
    }
}

#[async_trait]
impl ikada_api::RolloutSource for Rollouts {
    async fn rollout(&self, revision: u64, meshes: Vec<String>) -> Rollout {
        self.ask_nodes(revision, meshes, false).await
    }

    async fn rollout_with_confirmed(&self, revision: u64, meshes: Vec<String>) -> Rollout {
        self.ask_nodes(revision, meshes, true).await
    }
}

impl Rollouts {
    /// Merges the answers of all nodes.
    pub async fn ask_nodes(
        &self,
        revision: u64,
        meshes: Vec<String>,
        with_confirmed: bool,
    ) -> Rollout {
        let _turn = self.turn.lock().await;
        let question = Question {
            revision,
            meshes,
            with_confirmed,
        };
        let encoded = [PREFIX, &serde_json::to_vec(&question).unwrap_or_default()].concat();
        let answers = self.cluster.ask_each(&encoded, ANSWER).await;
        let store = self.cluster.store();
        let mut rollout = self.here(&question);
        for member in store
            .status()
            .members
            .iter()
            .map(|m| &m.member)
            .filter(|m| m.id != store.node_id())
        {
            let answer = answers
                .get(&member.id)
                .and_then(|answer| serde_json::from_slice::<Rollout>(&answer.content).ok());
            rollout.merge(
                answer.unwrap_or_else(|| {
                    connected_to(&store.world(), member, &question.meshes).into()
                }),
            );
        }
        rollout
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Labels};
    use ikada_world::{Command, EntryMeta, Op, Put};
    use serde_json::{Value, json};

    #[test]
    fn a_silent_node_counts_only_for_the_proxies_that_are_still_connected_to_it() {
        let put = |kind, mesh: &str, name: &str, spec: Value| {
            Op::Put(Put::new(
                Key::new(kind, mesh, name),
                Labels::new(),
                Json::from_value(&spec),
            ))
        };
        let insight = |mesh, name, subscriptions: Value| {
            put(
                Kind::DataplaneInsight,
                mesh,
                name,
                json!({"subscriptions": subscriptions}),
            )
        };
        let ops = vec![
            put(
                Kind::Config,
                "",
                "ikada-cluster-instance-7",
                json!({"instance": "cp-7"}),
            ),
            insight(
                "shop",
                "stayed",
                json!([{"controlPlaneInstanceId": "cp-7"}]),
            ),
            insight(
                "shop",
                "moved",
                json!([{"controlPlaneInstanceId": "cp-7"}, {"controlPlaneInstanceId": "cp-1"}]),
            ),
            insight(
                "shop",
                "gone",
                json!([{
                    "controlPlaneInstanceId": "cp-7",
                    "disconnectTime": "2026-01-01T00:00:00Z",
                }]),
            ),
            insight(
                "other",
                "elsewhere",
                json!([{"controlPlaneInstanceId": "cp-7"}]),
            ),
        ];
        let world = World::empty()
            .apply(
                EntryMeta {
                    index: 1,
                    time: Default::default(),
                },
                &Command { id: [1; 16], ops },
            )
            .0;
        let member = Member {
            id: 7,
            address: String::new(),
            name: String::new(),
            wants_vote: true,
            format: 3,
        };
        let found = connected_to(&world, &member, &["shop".to_owned()]);
        assert_eq!(
            found
                .iter()
                .map(|p| (p.name.as_str(), p.node.as_str()))
                .collect::<Vec<_>>(),
            [("stayed", "node 7")]
        );
    }
}
