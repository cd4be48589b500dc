//! The write that undoes a watched one. It comes from the world before that write, because the
//! history has no Secrets and no keys.

use crate::{
    base::{call::Call, error::ApiError},
    handlers::writes::{
        batch::{self, BatchPlan, Checked, TITLE, key_of},
        rollback::as_request,
    },
};
use http::StatusCode;
use ikada_admission::safeguards::Intent;
use ikada_api_types::batch::{BatchResult, ItemOutcome, ResourceId};
use ikada_model::{Key, Kind, Resource};
use ikada_world::{
    World,
    versions::{is_same_spec, is_versioned},
};
use std::{collections::BTreeMap, sync::Arc};

/// The limit of the reason in bytes, so that it fits into a message of the history.
const MAX_REASON: usize = 400;

/// The changed resources, before and after the write.
#[derive(Default)]
pub(super) struct Undo(BTreeMap<Key, [Option<Arc<Resource>>; 2]>);

impl Undo {
    pub(super) fn of(before: &World, checked: &Checked) -> Undo {
        let named = checked
            .result
            .items
            .iter()
            .filter(|item| item.outcome != ItemOutcome::Unchanged)
            .filter_map(|item| key_of(&item.id).ok());
        // Such as the permission that a Mesh's write deletes. Keys and insights have no author.
        let companions = checked.result.companions.iter();
        let authored = companions
            .filter_map(|item| item.id.key())
            .filter(|key| before.get(key).is_some_and(|stored| is_versioned(stored)));

        let changed = named.chain(authored);
        Undo(
            changed
                .map(|key| {
                    (
                        key.clone(),
                        [before, &checked.after].map(|world| world.get(&key).cloned()),
                    )
                })
                .collect(),
        )
    }

    fn plan(&self, to_revision: u64) -> BatchPlan<'static> {
        let mut plan = BatchPlan {
            to_revision: Some(to_revision),
            intent: Intent::UndoOfFailure,
            ..BatchPlan::default()
        };
        for (key, [before, _]) in &self.0 {
            match before {
                Some(before) => drop(plan.puts.insert(key.clone(), as_request(before))),
                // Deleting a new mesh would delete what others have put into it since.
                None if key.kind == Kind::Mesh => {}
                None => drop(plan.deletes.insert(key.clone())),
            }
        }
        plan
    }

    /// Fails if the caller could not undo the write in the world that it leads to.
    pub(super) async fn check(&self, call: &Call, after: &World) -> Result<(), ApiError> {
        let refused = |error: ApiError| ApiError {
            detail: format!("the write could not be rolled back: {}", error.detail),
            ..error
        };
        if let Some((key, _)) = self
            .0
            .iter()
            .find(|(key, [_, after])| key.kind == Kind::Mesh && after.is_none())
        {
            return Err(refused(ApiError::new(
                StatusCode::BAD_REQUEST,
                TITLE,
                format!("it deletes {}", ResourceId::from(key)),
            )));
        }
        let plan = BatchPlan {
            purpose: batch::Purpose::DryRun,
            ..self.plan(0)
        };
        batch::check_plan(call, after, plan)
            .await
            .map(drop)
            .map_err(refused)
    }

    /// A resource that somebody has changed since the write. Controllers also raise the version of
    /// a resource, so that is not compared.
    pub(super) fn changed_since(&self, world: &World, revision: u64) -> Option<Key> {
        let differs = |(key, [_, written]): &(&Key, &[Option<Arc<Resource>>; 2])| match (
            written,
            world.get(key),
        ) {
            (Some(written), Some(now)) => {
                written.labels != now.labels || !is_same_spec(key.kind, &written.spec, &now.spec)
            }
            (written, now) => written.is_some() != now.is_some(),
        };
        let edited = world
            .versions()
            .edits_after(revision)
            .map(|edit| &edit.key)
            .find(|key| self.0.contains_key(*key));
        edited
            .or_else(|| self.0.iter().find(differs).map(|(key, _)| key))
            .cloned()
    }

    /// Undoes all of the write, or nothing: half of a change may be worse than the whole. The
    /// operations demand the versions that were checked.
    pub(super) async fn commit(
        &self,
        call: &Call,
        revision: u64,
        reason: &str,
    ) -> Result<BatchResult, ApiError> {
        let check = |world: World| async move {
            if let Some(key) = self.changed_since(&world, revision) {
                let detail = format!(
                    "{} has changed since, and a rollback would overwrite that change",
                    ResourceId::from(&key)
                );
                return Err(ApiError::new(StatusCode::CONFLICT, TITLE, detail));
            }
            batch::check_plan(call, &world, self.plan(revision.saturating_sub(1))).await
        };
        batch::commit(
            call,
            false,
            &reason[..reason.floor_char_boundary(MAX_REASON)],
            check,
        )
        .await
    }
}
