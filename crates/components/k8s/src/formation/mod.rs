//! Forms one Raft cluster of the Pods of a StatefulSet, through a Secret that the chart creates
//! empty.
//!
//! The leader keeps a join token in the Secret, and a node with an empty volume joins with it.
//! Without a token, each such node notes in the Secret that it is empty, and the first Pod creates
//! a cluster once all have. So no second cluster is created while any volume has data, even if the
//! Secret was replaced. A node that has data never needs the API server to start.

mod scaling;

use crate::{
    Api,
    api::{CONFIG_MAPS, Collection, SECRETS},
};
use anyhow::{Context, Result};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_cluster::{ClusterNode, Join, NewToken};
use ikada_world::Replicator;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::time::{Instant, sleep};

const STATEFUL_SETS: Collection = Collection::new("apps/v1", "StatefulSet", "statefulsets");
/// The keys of the Secret.
const TOKEN: &str = "token";
const TOKEN_ID: &str = "tokenId";
const RENEW_AT: &str = "renewAt";
const EMPTY_PREFIX: &str = "empty.";
const TOKEN_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
const TOKEN_USES: u32 = 100;
/// A leader reads the Secret this often while all members answer, and every [`LEADER_INTERVAL`]
/// while one may have to rejoin.
const CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const LEADER_INTERVAL: Duration = Duration::from_secs(5);
/// A member that has not answered for this long may have lost its volume.
const SILENCE: Duration = Duration::from_secs(10);

/// The StatefulSet of this node.
pub struct Formation {
    api: Api,
    namespace: String,
    name: String,
}

/// The one field that formation needs. A node must start whatever the Pod template holds.
#[derive(Deserialize)]
struct StatefulSet {
    spec: StatefulSetSpec,
}

#[derive(Deserialize)]
struct StatefulSetSpec {
    replicas: Option<u32>,
}

#[derive(Debug, PartialEq)]
enum Step {
    Join(String),
    NoteEmpty,
    /// The node waits for the Pod with this name.
    Wait(String),
    Create,
}

fn field(secret: &Secret, key: &str) -> Option<String> {
    let bytes = secret.data.as_ref()?.get(key)?;
    String::from_utf8(bytes.0.clone()).ok()
}

/// What the empty node in `pod` does next. `pods` are all of the StatefulSet, in order.
fn next_step(secret: &Secret, pods: &[String], pod: &str) -> Step {
    let is_empty = |pod: &str| field(secret, &format!("{EMPTY_PREFIX}{pod}")).is_some();
    if let Some(token) = field(secret, TOKEN) {
        return Step::Join(token);
    }
    if !is_empty(pod) {
        return Step::NoteEmpty;
    }
    match (pods.iter().find(|other| !is_empty(other)), pods.first()) {
        (None, Some(first)) if first == pod => Step::Create,
        (other, first) => Step::Wait(other.or(first).cloned().unwrap_or_default()),
    }
}

fn unix_seconds() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

impl Formation {
    /// Makes no call. Without a kubeconfig it uses the Pod's service account.
    pub async fn new(kubeconfig: Option<&Path>, namespace: &str, name: &str) -> Result<Formation> {
        let api = Api::connect(kubeconfig)
            .await
            .context("raft.join.statefulSet needs access to Kubernetes")?;
        Ok(Formation {
            api,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    fn secret_name(&self) -> String {
        format!("{}-join", self.name)
    }

    async fn get<T: DeserializeOwned>(&self, collection: Collection, name: &str) -> Result<T> {
        let found = self.api.get(collection, &self.namespace, name).await?;
        let found = found.with_context(|| {
            format!(
                "the {} {}/{name} is missing; apply the chart again",
                collection.kind, self.namespace
            )
        })?;
        T::deserialize(&found).with_context(|| format!("cannot read the {}", collection.kind))
    }

    /// Writes keys of the Secret, unless it has changed since it was read. `None` removes a key.
    async fn write(
        &self,
        secret: &Secret,
        keys: impl IntoIterator<Item = (String, Option<String>)>,
    ) -> Result<()> {
        let data: Map<String, Value> = keys
            .into_iter()
            .map(|(key, value)| (key, value.map(|value| STANDARD.encode(value)).into()))
            .collect();
        let patch = json!({
            "metadata": {"resourceVersion": secret.metadata.resource_version},
            "data": data,
        });
        self.api
            .merge(SECRETS, &self.namespace, &self.secret_name(), &patch)
            .await?;
        Ok(())
    }

    /// Takes one step for the empty node in `pod`. Returns it with the names of all Pods.
    async fn step(&self, pod: &str) -> Result<(Step, Vec<String>)> {
        let replicas = self.replicas().await?;
        let pods: Vec<String> = (0..replicas.min(64))
            .map(|ordinal| format!("{}-{ordinal}", self.name))
            .collect();
        let secret: Secret = self.get(SECRETS, &self.secret_name()).await?;
        let step = next_step(&secret, &pods, pod);
        if step == Step::NoteEmpty {
            self.write(
                &secret,
                [(format!("{EMPTY_PREFIX}{pod}"), Some("true".to_owned()))],
            )
            .await?;
        }
        Ok((step, pods))
    }

    /// Waits until the empty node in `pod` may join a cluster, or create one (`None`). The other
    /// Pods' addresses follow from `advertise`.
    pub async fn wait(&self, pod: &str, advertise: &str, learner: bool) -> Result<Option<Join>> {
        let domain = advertise
            .strip_prefix(pod)
            .filter(|_| pod.starts_with(&self.name));
        let domain = domain.with_context(|| {
            format!(
                "with raft.join.statefulSet, raft.advertise must begin with the name of this Pod \
                 of {}",
                self.name
            )
        })?;
        let mut logged = String::new();
        loop {
            let reason = match self.step(pod).await {
                Ok((Step::Join(token), pods)) => {
                    tracing::info!(
                        "the StatefulSet has a cluster; if all its volumes are lost, restore a \
                         backup, or uninstall and install the chart"
                    );
                    let addresses = pods
                        .iter()
                        .filter(|other| *other != pod)
                        .map(|other| format!("{other}{domain}"))
                        .collect();
                    return Ok(Some(Join {
                        addresses,
                        token,
                        learner,
                    }));
                }
                Ok((Step::Create, _)) => return Ok(None),
                Ok((Step::NoteEmpty, _)) => "the volume of this Pod is empty".to_owned(),
                Ok((Step::Wait(other), _)) => {
                    format!("the Pod {other} may have a cluster, or is about to create one")
                }
                Err(error) => format!("{error:#}"),
            };
            if reason != logged {
                tracing::info!("waiting for a join token: {reason}");
                logged = reason;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Puts a token into the Secret unless it has a good one. `unpublished` keeps a token that
    /// could not be written, since their number is limited. Returns the id of the Secret's token.
    async fn publish_token(
        &self,
        node: &ClusterNode,
        unpublished: &mut Option<NewToken>,
    ) -> Result<String> {
        let secret: Secret = self.get(SECRETS, &self.secret_name()).await?;
        let tokens = node.join_tokens().await?;
        let is_usable = |id: &str| tokens.iter().any(|token| token.id == id && !token.spent);
        let is_fresh = field(&secret, RENEW_AT)
            .and_then(|time| time.parse::<u64>().ok())
            .is_some_and(|time| time > unix_seconds());
        if is_fresh
            && field(&secret, TOKEN).is_some()
            && let Some(id) = field(&secret, TOKEN_ID).filter(|id| is_usable(id))
        {
            *unpublished = None;
            return Ok(id);
        }
        let token = match unpublished.take().filter(|token| is_usable(&token.info.id)) {
            Some(token) => token,
            None => {
                node.create_join_token(TOKEN_LIFETIME, true, TOKEN_USES)
                    .await?
            }
        };
        let renew_at = unix_seconds() + TOKEN_LIFETIME.as_secs() / 2;
        let notes = secret
            .data
            .iter()
            .flatten()
            .filter(|(key, _)| key.starts_with(EMPTY_PREFIX));
        let mut keys: Vec<_> = notes.map(|(key, _)| (key.clone(), None)).collect();
        let values = [
            (TOKEN, token.token.clone()),
            (TOKEN_ID, token.info.id.clone()),
            (RENEW_AT, renew_at.to_string()),
        ];
        keys.extend(values.map(|(key, value)| (key.to_owned(), Some(value))));
        let id = token.info.id.clone();
        *unpublished = Some(token);
        self.write(&secret, keys).await?;
        *unpublished = None;
        Ok(id)
    }

    /// Puts the CA that proxies or zones must trust into a ConfigMap, which the chart also creates
    /// empty.
    async fn publish_ca(&self, pem: Option<String>) -> Result<()> {
        let patch =
            json!({"data": {"ca.crt": pem.context("this node has no server certificate yet")?}});
        self.api
            .merge(
                CONFIG_MAPS,
                &self.namespace,
                &format!("{}-ca", self.name),
                &patch,
            )
            .await
            .context("cannot publish the CA")?;
        Ok(())
    }

    /// While this node leads, publishes a token and the CA. It also removes each member whose Pod
    /// has joined again with an empty volume, or has gone because `replicas` was lowered.
    pub async fn lead(self, node: Arc<ClusterNode>, ca_pem: impl Fn() -> Option<String>) {
        let store = node.store();
        let mut leads = store.leadership();
        let mut checked = None::<Instant>;
        let mut published_ca = None;
        let mut published_token = String::new();
        let mut unpublished = None;
        let mut logged = String::new();
        loop {
            if !*leads.borrow_and_update() {
                checked = None;
                if leads.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let members = store.status().members;
            for old in members.iter().map(|old| &old.member) {
                if members.iter().any(|new| {
                    new.member.id > old.id
                        && new.member.name == old.name
                        && new.member.address == old.address
                }) {
                    // This is rejected until the new member has caught up and can take over the
                    // vote.
                    match node.remove(old.id, false).await {
                        Ok(()) => tracing::info!(
                            node = old.id,
                            pod = old.name,
                            "removed a member whose Pod has joined again"
                        ),
                        Err(error) => {
                            tracing::info!(
                                node = old.id,
                                pod = old.name,
                                %error,
                                "cannot remove a replaced member yet"
                            )
                        }
                    }
                }
            }
            let is_silent = members.iter().any(|m| {
                m.member.id != store.node_id()
                    && m.progress
                        .and_then(|p| p.last_ack)
                        .is_none_or(|ago| ago > SILENCE)
            });
            if is_silent && let Err(error) = self.remove_surplus(&node).await {
                tracing::debug!("cannot remove the members beyond `replicas`: {error:#}");
            }
            let ca = ca_pem();
            let is_due = checked.is_none_or(|at| at.elapsed() > CHECK_INTERVAL);
            // A new peer CA ends all join tokens.
            let tokens = node.join_tokens().await;
            let is_revoked = tokens.is_ok_and(|all| all.iter().all(|it| it.id != published_token));
            if is_silent || is_due || is_revoked || ca != published_ca {
                let result = self
                    .publish_token(&node, &mut unpublished)
                    .await
                    .map(|id| published_token = id)
                    .context("cannot publish the join token");
                let result = result.and(self.publish_ca(ca.clone()).await);
                published_ca = ca;
                checked = result.is_ok().then(Instant::now);
                let error = result
                    .err()
                    .map(|error| format!("{error:#}"))
                    .unwrap_or_default();
                if error != logged && !error.is_empty() {
                    tracing::warn!("{error}; trying again");
                }
                logged = error;
            }
            sleep(LEADER_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(keys: &[&str], pod: &str) -> Step {
        let data: Map<String, Value> = keys
            .iter()
            .map(|key| ((*key).to_owned(), STANDARD.encode("x").into()))
            .collect();
        next_step(
            &Secret::deserialize(&json!({ "data": data })).unwrap(),
            &["cp-0", "cp-1", "cp-2"].map(String::from),
            pod,
        )
    }

    #[test]
    fn only_the_first_pod_creates_a_cluster_and_only_if_all_volumes_are_empty() {
        let all = ["empty.cp-0", "empty.cp-1", "empty.cp-2"];
        assert_eq!(step(&[], "cp-0"), Step::NoteEmpty);
        assert_eq!(step(&all[..2], "cp-0"), Step::Wait("cp-2".into()));
        assert_eq!(step(&all, "cp-1"), Step::Wait("cp-0".into()));
        assert_eq!(step(&all, "cp-0"), Step::Create);
        assert_eq!(
            step(&[&all[..], &[TOKEN]].concat(), "cp-0"),
            Step::Join("x".into())
        );
    }
}
