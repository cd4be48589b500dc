//! Atomic writes, rollbacks, and their way to the proxies.

use crate::explain::Impact;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, value::RawValue};
use sha2::{Digest, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// Names one resource.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub struct ResourceId {
    /// The resource's type, such as `MeshTimeout`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its mesh. Global resources have none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    /// Its name.
    pub name: String,
}

impl ResourceId {
    /// Its key, if its type is known.
    pub fn key(&self) -> Option<ikada_model::Key> {
        let kind = ikada_model::Kind::by_name(&self.kind)?;
        Some(ikada_model::Key::new(kind, &self.mesh, &self.name))
    }
}

impl From<&ikada_model::Key> for ResourceId {
    fn from(key: &ikada_model::Key) -> Self {
        ResourceId {
            kind: key.kind.name().to_owned(),
            mesh: key.mesh.to_string(),
            name: key.name.to_string(),
        }
    }
}

impl fmt::Display for ResourceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.mesh.is_empty() { "" } else { "/" };
        write!(f, "{} {}{separator}{}", self.kind, self.mesh, self.name)
    }
}

/// Selects stored resources that are deleted unless the batch contains them. Meshes, zones,
/// proxies, generated resources and resources of other control planes are never pruned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Prune {
    /// A resource must have all of these labels. At least one of them must be outside `kuma.io/`.
    pub labels: BTreeMap<String, String>,
    /// Limits pruning to one mesh. Without it, the batch is rejected if it would prune in a mesh
    /// that neither its resources nor `meshes` name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<String>,
    /// Meshes that may be pruned although the batch has no resource of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub meshes: Vec<String>,
    /// Lets the batch replace resources that have one of these labels with another value, and so
    /// belong to another folder.
    #[serde(
        default,
        rename = "takeOver",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub take_over: bool,
}

/// What a batch demands of a stored resource, as `If-Match` and `If-None-Match` do for a single
/// write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Precondition {
    /// A resource that the batch writes or deletes.
    #[serde(flatten)]
    pub id: ResourceId,
    /// The `ETag` that a GET of the resource has shown. Without it, the resource must not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

/// A resource of a request that is not parsed. A large folder takes many times more memory as
/// trees, so `ikadactl` and a node parse one resource at a time.
pub type ResourceText = Box<RawValue>;

/// Writes and deletions that take effect together or not at all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[schemars(bound = "R: Default + JsonSchema + Serialize")]
pub struct BatchRequest<R = Value> {
    /// The resources to create or replace, each as in a PUT. Their order does not matter.
    pub resources: Vec<R>,
    /// The resources to delete. One that does not exist is reported as unchanged.
    pub delete: Vec<ResourceId>,
    /// Also deletes the resources with these labels that are not among `resources`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prune: Option<Prune>,
    /// The versions that `resources` are based on. The batch fails with 412 unless all of these
    /// hold, or it repeats a write that the caller has made on them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preconditions: Vec<Precondition>,
    /// Checks everything and writes nothing.
    pub dry_run: bool,
    /// The reason for the write, which the history keeps. It may have 500 bytes.
    pub message: String,
}

/// Returns one resource, or all policies of a mesh, to an earlier revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct RollbackRequest {
    /// The resource to roll back. Give either this or `mesh`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<ResourceId>,
    /// The mesh to roll back with everything in it that has a history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mesh: Option<String>,
    /// With `mesh`, leaves the Mesh resource itself as it is.
    pub keep_mesh: bool,
    /// The revision to return to. Without it, the latest change of `resource` is undone, unless
    /// that is a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Checks everything and writes nothing.
    pub dry_run: bool,
    /// The reason for the rollback, which the history keeps. It may have 500 bytes.
    pub message: String,
}

/// What a batch does to a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ItemOutcome {
    /// It did not exist.
    Created,
    /// Its spec or labels changed.
    Updated,
    /// It was deleted or pruned.
    Deleted,
    /// It already was as requested.
    Unchanged,
    /// A rollback left it alone, because another control plane owns it.
    Skipped,
}

impl ItemOutcome {
    /// Whether the resource is written or deleted.
    pub fn is_change(self) -> bool {
        !matches!(self, ItemOutcome::Unchanged | ItemOutcome::Skipped)
    }
}

/// One resource of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BatchItem {
    /// The resource.
    #[serde(flatten)]
    pub id: ResourceId,
    /// What happened to it.
    pub outcome: ItemOutcome,
    /// Warnings about the resource, given the state after the whole batch.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// What a batch or a rollback did, or would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BatchResult {
    /// Whether anything was written. It is false for a dry run, and when nothing had to change.
    pub written: bool,
    /// The revision of the write. If nothing was written, the revision that last wrote one of the
    /// resources.
    pub revision: u64,
    /// For a rollback, the revision that it returns to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_revision: Option<u64>,
    /// The resources, in the order in which they are applied.
    pub items: Vec<BatchItem>,
    /// What else changes with them, such as the contents of a deleted mesh. Deletions come first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub companions: Vec<BatchItem>,
    /// The number of further companions: those that the caller may not read, and those beyond
    /// 10,000.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unlisted_companions: usize,
    /// Stands for these changes. A write with it as the parameter `previewId` makes exactly them,
    /// or none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview_id: Option<String>,
    /// The proxies that drain a listener, and the affected callers in plain text. It needs the
    /// parameter `forecast`, and is absent if nothing changes or the node had no time for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<Box<Impact>>,
}

pub(crate) fn is_zero(count: &usize) -> bool {
    *count == 0
}

impl BatchResult {
    /// Whether a resource is written or deleted.
    pub fn has_changes(&self) -> bool {
        let mut all = self.items.iter().chain(&self.companions);
        self.unlisted_companions > 0 || all.any(|item| item.outcome.is_change())
    }
}

/// Why a proxy does not have a revision.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum ProxyState {
    /// Envoy rejected the configuration.
    Rejected,
    /// Its configuration cannot be generated.
    Failed,
    /// The node that it is connected to does not answer.
    Unreachable,
    /// Its configuration is not generated yet.
    Generating,
    /// It has not acknowledged its configuration yet.
    Unacknowledged,
}

/// A proxy that does not have a revision.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct PendingProxy {
    /// Why it does not.
    pub state: ProxyState,
    /// Its mesh. Zone proxies have none.
    pub mesh: String,
    /// Its name.
    pub name: String,
    /// The node that it is connected to.
    pub node: String,
    /// On a global, the proxy's zone. `name` is its name there.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Envoy's or the generator's error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// How far a revision of the global has reached a zone's control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ZoneRolloutState {
    /// The zone has stored the revision, and has counted its proxies.
    Applied,
    /// The zone has not stored the revision yet.
    Syncing,
    /// The zone is frozen, and applies nothing until an operator confirms.
    Held,
    /// The zone is offline or does not answer.
    Unreachable,
    /// The zone runs Kuma, which does not report rollouts.
    Unsupported,
}

/// The part of one zone in a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ZoneRollout {
    /// The zone's name.
    pub name: String,
    /// Whether the zone has the revision. Its proxies are counted only if it has.
    pub state: ZoneRolloutState,
    /// The number of its proxies that have acknowledged a change.
    pub acknowledged: usize,
    /// The number of its proxies that do not have the revision.
    pub pending: usize,
    /// Why the zone does not have the revision. If it has, a warning about resources that are not
    /// synced to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Whether every proxy that some resources select has confirmed a revision. The best comes first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum Confirmation {
    /// Each has acknowledged it, and can enforce it.
    Confirmed,
    /// Some have not confirmed it, but still may.
    Waiting,
    /// Waiting does not help, for example because a proxy was deleted.
    Impossible,
}

/// Stands for a Dataplane in the answers of nodes and zones, which may list tens of thousands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProxyDigest(u64);

impl ProxyDigest {
    /// The digest within the proxy's zone.
    pub fn in_zone(mesh: &str, name: &str) -> ProxyDigest {
        ProxyDigest::of(&[mesh, name])
    }

    /// The digest that a zone's Dataplane shares with its copy on the global.
    pub fn on_global(proxy: &ikada_model::Resource) -> ProxyDigest {
        ProxyDigest::of(&[proxy.mesh(), proxy.display_name(), proxy.namespace()])
    }

    fn of(parts: &[&str]) -> ProxyDigest {
        let hash = Sha256::digest(parts.join("\0"));
        let first = hash.iter().take(size_of::<u64>());
        ProxyDigest(first.fold(0, |number, byte| (number << 8) | u64::from(*byte)))
    }
}

/// How far a revision has reached the connected proxies of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Rollout {
    /// The number of proxies that have acknowledged a configuration that the revision changed.
    /// Nodes count this for their last 128 changes.
    pub acknowledged: usize,
    /// The number of proxies that do not have the revision. The rollout is complete when it is 0
    /// and all `zones` are `applied`.
    pub pending: usize,
    /// The first 100 of them, with rejections and failures first.
    pub proxies: Vec<PendingProxy>,
    /// On a global, the zones that the revision is sent to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<ZoneRollout>,
    /// Once the rollout is complete, they name the selected proxies that have not confirmed it, or
    /// that cannot keep the promise of a denial.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The answer to the parameter `confirm`, once the rollout is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmation: Option<Confirmation>,
    /// Once the rollout is complete, and only if the revision takes access away: whether all
    /// proxies that must enforce that have acknowledged it, and can enforce it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enforcement: Option<Confirmation>,
    /// The connected Dataplanes that have acknowledged everything up to the revision. A global has
    /// them by zone, and a zone has its own under the empty name. Only nodes and zones exchange
    /// this.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(skip)]
    pub confirmed: BTreeMap<String, BTreeSet<ProxyDigest>>,
}

impl Rollout {
    /// Whether every zone and every affected proxy has the revision.
    pub fn is_complete(&self) -> bool {
        self.pending == 0
            && self
                .zones
                .iter()
                .all(|zone| zone.state == ZoneRolloutState::Applied)
    }

    /// Adds the proxies of another report.
    pub fn merge(&mut self, other: Rollout) {
        const NAMED: usize = 100;
        self.acknowledged = self.acknowledged.saturating_add(other.acknowledged);
        self.pending = self.pending.saturating_add(other.pending);
        self.proxies.extend(other.proxies);
        self.proxies.sort();
        self.proxies.truncate(NAMED);

        for (zone, proxies) in other.confirmed {
            self.confirmed.entry(zone).or_default().extend(proxies);
        }
    }
}

impl From<Vec<PendingProxy>> for Rollout {
    fn from(proxies: Vec<PendingProxy>) -> Self {
        let mut rollout = Rollout::default();
        rollout.merge(Rollout {
            pending: proxies.len(),
            proxies,
            ..Rollout::default()
        });
        rollout
    }
}
