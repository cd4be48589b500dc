//! `POST /_batch`: writes and deletions that are validated together and committed as one command.
//!
//! A request becomes a [`Plan`], and [`check`] turns that into operations without proposing them.
//! Rollbacks and previews use the same steps, and [`outcome`] holds a write to its preview.

mod check;
mod outcome;
mod plan;

pub use check::{Checked, check_plan};
pub use outcome::{PREVIEW_ID, preview_id, previewed, require_previewed};
pub use plan::{Plan, Purpose, is_local, key_of};

use crate::{
    base::{
        call::Call,
        error::{ApiError, title},
        headers::etag,
        reply::{Json, RequestBody, Unparsed},
    },
    handlers::writes::{
        protection::{Examination, add_to_items},
        write::{ATTEMPTS, is_race},
    },
};
use http::StatusCode;
use ikada_api_types::batch::{BatchRequest, BatchResult, Precondition, ResourceId};
use ikada_model::Key;
use ikada_world::{Via, World, versions::Edit};
use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

/// The title of errors.
pub const TITLE: &str = "Nothing was written";
/// The limit of a request body, in bytes.
pub const MAX_BODY: usize = 16 << 20;
/// The limit of a message, in bytes.
const MAX_MESSAGE: usize = 500;
/// Begins the history's message of a rollback, before the revision.
const ROLLBACK_NOTE: &str = "rollback to revision ";

/// Checks access and validity of a request against a world. Nothing is proposed, and the result of
/// a preview must never be.
///
/// # Errors
/// The caller may not write one of the resources, or some of them are not valid.
pub async fn check(
    call: &Call,
    world: &World,
    request: &BatchRequest,
    purpose: Purpose,
) -> Result<Checked, ApiError> {
    let checked = check_plan(
        call,
        world,
        Plan {
            purpose,
            ..Plan::of(call, world, request)?
        },
    )
    .await?;
    check_preconditions(call, world, request, &checked.result)?;
    previewed(call, world, checked).await
}

fn has_etag(version: u64, wanted: &str) -> bool {
    etag(version).as_bytes() == wanted.as_bytes()
}

/// Whether the caller made this edit, on the version that a precondition demands.
fn is_own_edit(call: &Call, edit: &Edit, wanted: Option<&str>) -> bool {
    let author = edit.author.as_deref();
    let is_own = author.is_some_and(|it| it.via == Via::Api && it.name == call.caller.user.name);
    is_own
        && match (&edit.before, wanted) {
            (Some(before), Some(wanted)) => has_etag(before.version, wanted),
            (before, wanted) => before.is_none() && wanted.is_none(),
        }
}

/// The operations demand the versions of this world, so what holds here holds when they are
/// applied. Only the batch's own resources may be named, because the caller's access to others is
/// not checked.
///
/// A repeated batch passes: it changes nothing, and only its own first attempt has outdated its
/// preconditions.
fn check_preconditions(
    call: &Call,
    world: &World,
    request: &BatchRequest,
    result: &BatchResult,
) -> Result<(), ApiError> {
    let own: BTreeSet<&ResourceId> = result.items.iter().map(|item| &item.id).collect();
    let is_done = !result.has_changes();
    let latest_edits = LazyCell::new(|| {
        let edits = world.versions().edits().map(|edit| (&edit.key, &**edit));
        edits.collect::<BTreeMap<&Key, &Edit>>()
    });

    for Precondition { id, etag: wanted } in &request.preconditions {
        let key = key_of(id)?;
        let id = ResourceId::from(&key);
        if !own.contains(&id) {
            return Err(ApiError::bad_request(format!(
                "bad request: a precondition names {id}, which the batch neither writes nor \
                 deletes"
            )));
        }
        let problem = match (world.get(&key), wanted) {
            (Some(_), None) => "exists already",
            (None, Some(_)) => "was deleted",
            (Some(stored), Some(wanted)) if !has_etag(stored.version, wanted) => "has changed",
            _ => continue,
        };
        let is_own = |edit: &&Edit| is_own_edit(call, edit, wanted.as_deref());
        if is_done && latest_edits.get(&key).is_some_and(is_own) {
            continue;
        }

        return Err(ApiError::new(
            StatusCode::PRECONDITION_FAILED,
            TITLE,
            format!("{id} {problem}: read it again"),
        ));
    }
    Ok(())
}

/// Checks the length of a reason for the history.
pub fn check_message(message: &str) -> Result<(), ApiError> {
    if message.len() > MAX_MESSAGE {
        return Err(ApiError::bad_request(format!(
            "bad request: the message has {} bytes, the limit is {MAX_MESSAGE}",
            message.len()
        )));
    }
    Ok(())
}

/// The revision that an edit returned to, if it is a rollback.
pub fn rolled_back_to(edit: &Edit) -> Option<u64> {
    let rest = edit.author.as_ref()?.note.strip_prefix(ROLLBACK_NOTE)?;
    rest.split(':').next()?.parse().ok()
}

/// Commits what `checked` makes of the newest world, and starts over if another write came first.
pub async fn commit<F>(
    call: &Call,
    dry_run: bool,
    message: &str,
    checked: impl Fn(World) -> F,
) -> Result<BatchResult, ApiError>
where
    F: Future<Output = Result<Checked, ApiError>>,
{
    check_message(message)?;
    let mut attempt = 0;
    loop {
        let world = World::clone(&*call.fresh_world().await?);
        let Checked {
            ops,
            after,
            mut result,
        } = checked(world.clone()).await?;
        if dry_run {
            let fits = call.state.replicator.quota().check(&world, &ops);
            fits.map_err(|e| ApiError::from_store(title::PROCESS, &e.into()))?;
        }
        let examination = Examination::start(call, &world, &ops);
        // A write that waits for the store keeps no world alive.
        drop((world, after));
        if dry_run || ops.is_empty() {
            add_to_items(&call.caller, &mut result.items, examination.finish().await);
            return Ok(result);
        }
        let note = match (result.to_revision, message) {
            (Some(revision), "") => format!("{ROLLBACK_NOTE}{revision}"),
            (Some(revision), _) => format!("{ROLLBACK_NOTE}{revision}: {message}"),
            // Only a rollback may read like one.
            (None, _) if message.starts_with(ROLLBACK_NOTE) => format!("\"{message}\""),
            (None, _) => message.to_owned(),
        };
        attempt += 1;
        match call
            .caller
            .clone()
            .with_note(note)
            .commit(call.state.replicator.new_id(), ops)
            .await
        {
            Ok(applied) => {
                result.written = true;
                result.revision = applied.index;
                add_to_items(&call.caller, &mut result.items, examination.finish().await);
                return Ok(result);
            }
            Err(e) if is_race(&e) && attempt < ATTEMPTS => {}
            Err(e) => return Err(ApiError::from_store("Could not write the resources", &e)),
        }
    }
}

/// `POST /_batch`
pub async fn post(
    call: Call,
    body: Unparsed<Json<BatchRequest>>,
) -> Result<Json<BatchResult>, ApiError> {
    let Json(request) = Json::<BatchRequest>::read(body.0, title::PROCESS)?;
    let call = &call;
    let request = &request;
    let purpose = Purpose::of(request.dry_run);
    let checked = |world: World| async move { check(call, &world, request, purpose).await };

    let result = commit(call, request.dry_run, &request.message, checked);
    Box::pin(result).await.map(Json)
}
