//! Decides whether the leader may act on what it has listed: every list is complete, and all come
//! from the cluster that the zone knows.
//!
//! An empty list from another cluster would otherwise delete every policy, and its Mesh would
//! replace this zone's.

use crate::{
    api::{Collection, NAMESPACES},
    leader::Leader,
    object::{ObjectId, Reference},
    watch::Update,
};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_world::{Expect, Op, ProposeError, Put, Replicator, World};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

/// An annotation of the system namespace. Its value is the uid of the cluster that this one may
/// replace.
pub const REPLACES_CLUSTER: &str = "ikada.io/replaces-cluster";
pub const NO_DEFINITION: &str = "the cluster lacks its CustomResourceDefinition";
const RETRY: Duration = Duration::from_secs(1);

/// What the zone stores about its cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// The uid of the namespace `kube-system`.
    pub uid: String,
    /// The default Mesh was created in that cluster, or was not needed.
    pub has_default_mesh: bool,
    /// The Raft cluster in which the store became complete, or an empty string until it has.
    /// Releases up to 0.4.0 did not write it, and their stores count as complete.
    pub complete_in: Option<String>,
    #[serde(skip)]
    version: Option<u64>,
}

impl Record {
    fn key() -> Key {
        Key::new(Kind::Config, "", "ikada-kubernetes-cluster")
    }

    pub fn of(world: &World) -> Option<Record> {
        let stored = world.get(&Record::key())?;
        Some(Record {
            version: Some(stored.version),
            ..serde_json::from_str(stored.spec.text()).unwrap_or_default()
        })
    }

    pub fn is_complete_in(&self, raft_cluster: &str) -> bool {
        self.complete_in
            .as_ref()
            .is_none_or(|id| id == raft_cluster)
    }

    pub async fn write(&self, store: &dyn Replicator) -> Result<(), ProposeError> {
        let spec = Json::from_value(&serde_json::to_value(self).unwrap_or_default());
        let put = Put {
            expect: self.version.map_or(Expect::Absent, Expect::Version),
            ..Put::new(Record::key(), Labels::new(), spec)
        };
        store.propose_ops(vec![Op::Put(put)]).await.map(drop)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum List {
    #[default]
    Pending,
    /// The cluster lacks the kind. Nothing of it is deleted, and the other kinds do not wait for
    /// it.
    Missing,
    /// It came from the cluster with this uid.
    Complete(String),
}

/// The state of all lists.
#[derive(Debug, Default)]
pub struct Guard {
    lists: BTreeMap<Collection, List>,
    errors: BTreeMap<Collection, String>,
    /// The uid of the zone's cluster, once the store has it.
    known: Option<String>,
    /// The value of [`REPLACES_CLUSTER`].
    pub replaces: Option<String>,
    /// Why the listed cluster is not accepted.
    pub held: Option<String>,
    /// The custom resources have been taken in once. Proxies must not get Dataplanes before their
    /// policies.
    pub has_policies: bool,
    /// Asks the source of policies to compare all its objects with the store. The source resets it.
    pub awaits_policy_sweep: bool,
    /// The same request to the source of Pods.
    pub awaits_pod_sweep: bool,
}

impl Guard {
    pub fn new(collections: impl Iterator<Item = Collection>) -> Guard {
        Guard {
            lists: collections.map(|c| (c, List::Pending)).collect(),
            ..Guard::default()
        }
    }

    /// Marks a list as incomplete while its source takes in a new one.
    pub fn forget(&mut self, collection: Collection) {
        self.lists.insert(collection, List::Pending);
    }

    /// A failed watch keeps its last list, so that one kind cannot stop the endpoints of all
    /// services.
    pub fn observe(&mut self, collection: Collection, update: &Update) {
        match update {
            Update::Listed { cluster, .. } => {
                self.errors.remove(&collection);
                self.lists
                    .insert(collection, List::Complete(cluster.clone()));
            }
            Update::Missing => {
                self.errors.insert(collection, NO_DEFINITION.to_owned());
                self.lists.insert(collection, List::Missing);
            }
            Update::Failed(error) => {
                if !self.errors.values().any(|known| known == error) {
                    tracing::warn!(
                        kind = collection.kind,
                        "a watch has failed, and the store keeps what it has: {error}"
                    );
                }
                self.errors.insert(collection, error.clone());
            }
            Update::Applied(_) | Update::Deleted(_) => {}
        }
    }

    /// The cluster that all lists come from.
    fn listed_cluster(&self) -> Option<&str> {
        let Some(List::Complete(uid)) = self.lists.get(&NAMESPACES) else {
            return None;
        };
        let agrees = |list: &List| {
            matches!(list, List::Complete(other) if other == uid) || *list == List::Missing
        };
        self.lists.values().all(agrees).then_some(uid)
    }

    pub fn is_open(&self) -> bool {
        self.known.is_some() && self.listed_cluster() == self.known.as_deref()
    }

    pub fn is_complete(&self, collection: Collection) -> bool {
        matches!(self.lists.get(&collection), Some(List::Complete(_)))
    }

    pub fn has_failed(&self, collection: Collection) -> bool {
        self.errors.contains_key(&collection)
    }

    /// The kinds that are not being followed, each with the reason.
    pub fn incomplete(&self) -> Vec<String> {
        let reason = |c: &Collection, list: &List| {
            self.errors
                .get(c)
                .map(String::as_str)
                .or((*list == List::Pending).then_some("not listed yet"))
        };
        self.lists
            .iter()
            .filter_map(|(c, list)| Some(format!("{}: {}", c.kind, reason(c, list)?)))
            .collect()
    }
}

/// Stores the uid of the first cluster, and of one that its operator has confirmed.
pub async fn run(leader: &Leader) {
    let mut changes = leader.guard.subscribe();
    loop {
        let (listed, replaces) = {
            let guard = changes.borrow_and_update();
            (
                guard.listed_cluster().map(str::to_owned),
                guard.replaces.clone(),
            )
        };
        if let Some(listed) = listed
            && let Err(error) = decide(leader, listed, replaces).await
        {
            tracing::warn!(
                %error,
                "the uid of the Kubernetes cluster was not stored, trying again"
            );
            tokio::time::sleep(RETRY).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn decide(
    leader: &Leader,
    listed: String,
    replaces: Option<String>,
) -> Result<(), ProposeError> {
    let store = &*leader.runtime.store;
    let system = &leader.runtime.settings.system_namespace;
    match Record::of(&*store.linearizable().await?) {
        Some(record) if record.uid == listed => {}
        Some(Record { uid, .. }) if replaces.as_ref() != Some(&uid) => {
            let why = format!(
                "this is another Kubernetes cluster than the zone's, so nothing is taken from it \
                 and nothing is deleted. To replace the zone's custom resources and Pods with \
                 this cluster's, run `kubectl annotate --overwrite namespace {system} \
                 {REPLACES_CLUSTER}={uid}`"
            );
            if leader
                .guard
                .send_if_modified(|guard| guard.held.replace(why.clone()).is_none())
            {
                let id = ObjectId {
                    collection: NAMESPACES,
                    namespace: String::new(),
                    name: system.clone(),
                };
                leader.events.warn(
                    &Reference {
                        id,
                        uid: String::new(),
                    },
                    "AnotherCluster",
                    &why,
                );
            }
            return Ok(());
        }
        former => {
            Record {
                uid: listed.clone(),
                has_default_mesh: false,
                complete_in: former
                    .as_ref()
                    .map_or(Some(String::new()), |record| record.complete_in.clone()),
                version: former.and_then(|record| record.version),
            }
            .write(store)
            .await?;
            tracing::info!(
                uid = listed,
                "the zone now belongs to this Kubernetes cluster"
            );
        }
    }
    leader.guard.send_if_modified(|guard| {
        guard.held.take().is_some() | (guard.known.replace(listed.clone()) != Some(listed))
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{api::PODS, object::MESHES};

    #[test]
    fn a_new_or_restored_store_is_incomplete_and_an_upgraded_one_is_complete() {
        for (stored, is_complete) in [
            (r#"{"uid": "a", "hasDefaultMesh": true}"#, true),
            (r#"{"uid": "a", "completeIn": ""}"#, false),
            (r#"{"uid": "a", "completeIn": "former"}"#, false),
            (r#"{"uid": "a", "completeIn": "own"}"#, true),
        ] {
            let record: Record = serde_json::from_str(stored).unwrap();
            assert_eq!(record.is_complete_in("own"), is_complete, "{stored}");
        }
    }

    #[test]
    fn only_complete_lists_of_the_known_cluster_open_it() {
        let listed = |cluster: &str| Update::Listed {
            objects: Vec::new(),
            cluster: cluster.to_owned(),
        };
        let mut guard = Guard {
            known: Some("a".to_owned()),
            ..Guard::new([NAMESPACES, PODS, MESHES].into_iter())
        };
        for (collection, update, is_open) in [
            (NAMESPACES, listed("a"), false),
            (MESHES, Update::Missing, false),
            (PODS, Update::Failed("forbidden".to_owned()), false),
            (PODS, listed("a"), true),
            (PODS, Update::Failed("refused".to_owned()), true),
            (PODS, listed("b"), false),
            (NAMESPACES, listed("b"), false),
        ] {
            guard.observe(collection, &update);
            assert_eq!(guard.is_open(), is_open, "{collection:?} {update:?}");
        }
        assert_eq!(guard.listed_cluster(), Some("b"));
        assert!(!guard.is_complete(MESHES));
        assert_eq!(
            guard.incomplete(),
            ["Mesh: the cluster lacks its CustomResourceDefinition"]
        );
    }
}
