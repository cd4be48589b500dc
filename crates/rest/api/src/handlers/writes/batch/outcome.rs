//! Holds a write to its preview.
//!
//! The outcome of a batch is the difference between the worlds before and after it, so it has
//! whatever admission adds and whatever the store deletes with an owner. `previewId` is a digest of
//! that difference and of nothing else, so unrelated writes do not outdate it.

use super::{BatchPlan, Checked, TITLE};
use crate::{
    base::{call::Call, caller::Caller, endpoint::Param, error::ApiError},
    handlers::writes::protection::add_to_items,
};
use digest_io::IoWrapper;
use http::StatusCode;
use ikada_api_types::batch::{BatchItem, BatchResult, ItemOutcome, ResourceId};
use ikada_model::{Key, Kind, Labels, Resource};
use ikada_world::{Change, World, versions::as_version};
use serde::Serialize;
use sha2::{Digest, Sha256};

/// The parameter of every write that has a preview.
pub const PREVIEW_ID: Param = Param::text(
    "previewId",
    "The `previewId` of a dry run or a preview. If the write would now make other changes, it \
     makes none and fails with 409. The error's `preview` then says what it would do.",
);

/// The most companions that an answer lists. The digest covers all.
const MAX_COMPANIONS: usize = 10_000;

/// A digest of all that the outcome of a write depends on.
pub fn preview_id(outcome: &impl Serialize) -> String {
    let mut digest = IoWrapper(Sha256::new());
    // The hasher takes any bytes, and an outcome has no map whose keys are not text.
    serde_json::to_writer(&mut digest, outcome).ok();
    hex::encode(&digest.0.finalize()[..16])
}

/// One side of a change, as the digest has it.
#[derive(Serialize)]
enum DigestedSide {
    /// Without what controllers keep up to date, which would outdate a preview.
    Content(Labels, String),
    /// For what a preview does not show, because a digest would confirm a guess of the content.
    Version(u64),
    /// New content that follows from the rest, or is random like a key, or is not shown.
    Written,
}

fn shown_content(caller: &Caller, resource: &Resource) -> Option<DigestedSide> {
    let kind = resource.kind();
    if kind.descriptor().admin_only || kind == Kind::Config || !caller.sees(resource) {
        return None;
    }

    let version = as_version(resource);
    let labels = Labels::clone(&version.labels);
    Some(DigestedSide::Content(
        labels,
        version.spec.text().to_owned(),
    ))
}

/// What a batch changes in the store.
pub(super) struct BatchOutcome<'a> {
    plan: &'a BatchPlan<'a>,
    changes: Vec<Change>,
}

impl<'a> BatchOutcome<'a> {
    pub(super) fn of(plan: &'a BatchPlan<'a>, before: &World, after: &World) -> Self {
        let mut changes = after.changes_since(before).policy;
        changes.retain(Change::is_material);
        BatchOutcome { plan, changes }
    }

    fn is_planned(&self, key: &Key) -> bool {
        self.plan.puts.contains_key(key) || self.plan.deletes.contains(key)
    }

    /// The stored resources that are deleted.
    pub(super) fn deleted(&self) -> impl Iterator<Item = &Resource> {
        let deletions = self.changes.iter().filter(|it| it.after.is_none());
        deletions.filter_map(|change| change.before.as_deref())
    }

    pub(super) fn id(&self, caller: &Caller) -> String {
        let stored =
            |r: &Resource| shown_content(caller, r).unwrap_or(DigestedSide::Version(r.version));
        let written = |r: &Resource| {
            let content = self.is_planned(&r.key).then(|| shown_content(caller, r));
            content.flatten().unwrap_or(DigestedSide::Written)
        };
        let described = |change: &Change| {
            let id = change.key().map(ResourceId::from);
            let before = change.before.as_deref().map(stored);
            preview_id(&(id, before, change.after.as_deref().map(written)))
        };

        // The order of kinds differs between releases.
        let mut all = Vec::from_iter(self.changes.iter().map(described));
        all.sort_unstable();
        preview_id(&all)
    }

    /// The changes that the plan does not name: those that an answer lists, and the number of the
    /// others.
    pub(super) fn companions(&self, caller: &Caller) -> (Vec<BatchItem>, usize) {
        let mut all: Vec<(&Resource, ItemOutcome)> = self
            .changes
            .iter()
            .filter_map(|change| match (&change.before, &change.after) {
                (Some(before), None) => Some((&**before, ItemOutcome::Deleted)),
                (Some(_), Some(after)) => Some((&**after, ItemOutcome::Updated)),
                (None, after) => Some((after.as_deref()?, ItemOutcome::Created)),
            })
            .filter(|(resource, _)| !self.is_planned(&resource.key))
            .collect();
        let total = all.len();

        all.sort_by_key(|(resource, outcome)| {
            (*outcome != ItemOutcome::Deleted, !is_authored(resource))
        });
        let listed: Vec<BatchItem> = all
            .into_iter()
            .filter(|(resource, _)| caller.sees(resource))
            .take(MAX_COMPANIONS)
            .map(|(resource, outcome)| BatchItem {
                id: ResourceId::from(&resource.key),
                outcome,
                warnings: Vec::new(),
            })
            .collect();
        let unlisted = total - listed.len();
        (listed, unlisted)
    }
}

/// Whether it is a policy or a Secret, which no proxy or controller brings back.
pub(super) fn is_authored(resource: &Resource) -> bool {
    ikada_world::versions::is_versioned(resource) || resource.kind() == Kind::Secret
}

/// A write that changes nothing is never outdated, so it can be repeated.
fn is_outdated(call: &Call, result: &BatchResult) -> bool {
    let wanted = call.query.get(PREVIEW_ID.name);
    wanted.is_some() && wanted != result.preview_id.as_deref() && result.has_changes()
}

/// Demands that a write does what the request's `previewId` stands for, if it has one. The
/// operations must demand the versions from which `result` was made.
///
/// # Errors
/// 409 with `result` as the new preview.
pub fn require_previewed(call: &Call, result: &BatchResult) -> Result<(), ApiError> {
    if !is_outdated(call, result) {
        return Ok(());
    }

    let detail = "the preview is outdated: the write would now make other changes";
    Err(ApiError {
        preview: Some(Box::new(result.clone())),
        ..ApiError::new(StatusCode::CONFLICT, TITLE, detail)
    })
}

/// [`require_previewed`] for a batch. Its new preview has the warnings of a dry run.
pub async fn previewed(
    call: &Call,
    world: &World,
    mut checked: Checked,
) -> Result<Checked, ApiError> {
    if is_outdated(call, &checked.result) {
        let examination = checked.examine(call, world);
        let change = examination.finish().await;
        add_to_items(&call.caller, &mut checked.result.items, change);
    }

    require_previewed(call, &checked.result)?;
    Ok(checked)
}
