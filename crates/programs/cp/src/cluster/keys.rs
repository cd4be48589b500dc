//! Asks all nodes whether they use the stored keys, for the rotation of the cluster's keys.

use crate::tls::Identity;
use async_trait::async_trait;
use ikada_api::KeyHolders;
use ikada_api_types::ca::Awaited;
use ikada_ca::{
    node_ca::{NodeCa, NodeCaRole},
    rotation::{ClusterRotation, NodeProgress},
};
use ikada_cluster::{ClusterNode, Relay};
use ikada_proxies::Proxies;
use ikada_world::{Replicator, World};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The start of the question. The revision that the node must have follows, as 8 bytes. It is not
/// valid protobuf, so the other users of the relay ignore it.
const QUESTION: &[u8] = b"\0keys";
/// How long a member may take to answer, at least.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// See [`ClusterRotation::needs_pause`].
const PAUSE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeAnswer {
    uses_stored_keys: bool,
    /// Its proxies or zones see a certificate of the server CA.
    serves_own_ca: bool,
}

pub struct NodeKeys {
    cluster: Arc<ClusterNode>,
    proxies: Arc<Proxies>,
    /// The certificate of the servers that have none of their own.
    general: Identity,
    /// The certificate that proxies or zones see.
    for_clients: Option<Identity>,
    /// The version of the rotation's record, and when this node first saw it.
    seen: Mutex<Option<(u64, Instant)>>,
}

impl NodeKeys {
    /// Starts to answer the other members.
    pub fn start(
        cluster: Arc<ClusterNode>,
        proxies: Arc<Proxies>,
        general: Identity,
        for_clients: Option<Identity>,
    ) -> Arc<NodeKeys> {
        let keys = Arc::new(NodeKeys {
            cluster,
            proxies,
            general,
            for_clients,
            seen: Mutex::default(),
        });
        keys.cluster.answer_with(Arc::<NodeKeys>::downgrade(&keys));
        keys
    }

    fn has_paused(&self, world: &World) -> bool {
        let needs_pause = ClusterRotation::read(world).is_some_and(|it| it.needs_pause());
        let Some(record) = world.get(&ClusterRotation::key()).filter(|_| needs_pause) else {
            return true;
        };

        let mut seen = self.seen.lock();
        seen.take_if(|(version, _)| *version != record.version);
        let (_, since) = seen.get_or_insert_with(|| (record.version, Instant::now()));
        since.elapsed() >= PAUSE
    }

    fn serves_stored_ca(&self, world: &World) -> bool {
        let shown = self.general.current().filter(|it| it.cas.is_some());
        let Some((shown, stored)) = shown.zip(NodeCa::read(world, NodeCaRole::Servers)) else {
            return true;
        };
        shown.cas.as_ref() == Some(&stored.for_clients())
            && shown.pinned_pem == stored.pinned.unwrap_or(stored.cert)
    }

    async fn uses_keys_of(&self, revision: u64) -> bool {
        let world = self.cluster.store().world();
        world.revision() >= revision
            && self.cluster.adopt_stored_ca().await
            && self.serves_stored_ca(&world)
            && self.has_paused(&world)
    }

    async fn own_answer(&self, revision: u64) -> NodeAnswer {
        let shown = self.for_clients.as_ref().and_then(Identity::current);
        NodeAnswer {
            uses_stored_keys: self.uses_keys_of(revision).await,
            serves_own_ca: shown.is_some_and(|certificate| certificate.cas.is_some()),
        }
    }
}

#[async_trait]
impl Relay for NodeKeys {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        let revision = u64::from_be_bytes(question.strip_prefix(QUESTION)?.try_into().ok()?);
        serde_json::to_vec(&self.own_answer(revision).await).ok()
    }
}

#[async_trait]
impl KeyHolders for NodeKeys {
    async fn nodes(&self, revision: u64) -> NodeProgress {
        let question = [QUESTION, &revision.to_be_bytes()].concat();
        let timeout = self.cluster.answer_timeout().max(ANSWER_TIMEOUT);
        let (own, answers) = tokio::join!(
            self.own_answer(revision),
            self.cluster.ask_each(&question, timeout)
        );

        let mut progress = NodeProgress::default();
        let status = self.cluster.store().status();
        for member in status.members.iter().map(|it| &it.member) {
            let answer = match member.id == status.node {
                true => Some(own),
                false => answers
                    .get(&member.id)
                    .and_then(|it| serde_json::from_slice(&it.content).ok()),
            };
            let name = format!("node {}", member.name);
            progress.serves_own_ca |= answer.is_some_and(|it| it.serves_own_ca);
            match answer.map(|it| it.uses_stored_keys) {
                Some(true) => {}
                Some(false) => progress.behind.push(name),
                None => progress.silent.push(name),
            }
        }
        progress
    }

    fn deleted_proxies(&self, mesh: Option<&str>) -> Awaited {
        self.proxies.deleted_with_certificate(mesh)
    }
}
