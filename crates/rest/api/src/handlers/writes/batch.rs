//! `POST /_batch`: writes and deletions that are validated together and committed as one command.
//!
//! A request becomes a [`BatchPlan`], and [`check`] turns that into operations without proposing
//! them. Rollbacks and previews use the same steps, and [`outcome`] holds a write to its preview.
//!
//! A request may be a whole folder of which little changes. So its resources stay text, and are
//! decoded one at a time. Only those that change count towards the limits of [`parts`] and
//! [`memory`].

mod check;
mod draft;
mod forecast;
mod memory;
mod order;
mod outcome;
mod parts;
mod plan;
mod warnings;

pub use check::{Checked, check_plan};
pub use forecast::FORECAST;
pub use outcome::{PREVIEW_ID, preview_id, previewed, require_previewed};
pub use parts::IN_PARTS;
pub use plan::{BatchPlan, PlannedPut, Purpose, is_local, key_of};

use crate::{
    base::{
        call::Call,
        caller::Caller,
        error::{ApiError, title},
        headers::etag,
        reply::{Json, Unparsed, read_json},
    },
    handlers::writes::{
        protection::add_to_items,
        write::{ATTEMPTS, is_race},
    },
};
use http::StatusCode;
use ikada_api_types::batch::{BatchRequest, BatchResult, Precondition, ResourceId, ResourceText};
use ikada_model::Key;
use ikada_world::{Op, ProposeError, Via, World, versions::Edit};
use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

/// The title of errors.
pub const TITLE: &str = "Nothing was written";
/// The way out for a request that exceeds its own limits.
pub const SPLIT_FOLDER: &str = "split the files into folders, each with its own value for --prune";
/// The title of the error of a commit.
const COMMIT_TITLE: &str = "Could not write the resources";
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
    request: &BatchRequest<ResourceText>,
    purpose: Purpose,
) -> Result<Checked, ApiError> {
    let checked = check_plan(
        call,
        world,
        BatchPlan {
            purpose,
            ..BatchPlan::of(call, world, request)?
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
    request: &BatchRequest<ResourceText>,
    result: &BatchResult,
) -> Result<(), ApiError> {
    if request.preconditions.is_empty() {
        return Ok(());
    }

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

/// The message of a write in the history.
fn history_note(to_revision: Option<u64>, message: &str) -> String {
    match (to_revision, message) {
        (Some(revision), "") => format!("{ROLLBACK_NOTE}{revision}"),
        (Some(revision), _) => format!("{ROLLBACK_NOTE}{revision}: {message}"),
        // Only a rollback may read like one.
        (None, _) if message.starts_with(ROLLBACK_NOTE) => format!("\"{message}\""),
        (None, _) => message.to_owned(),
    }
}

/// A part that was not committed.
struct FailedPart {
    error: ProposeError,
    /// The revisions of the parts before it.
    written: Vec<u64>,
    /// The number of all parts.
    count: usize,
}

impl From<FailedPart> for ApiError {
    fn from(failed: FailedPart) -> ApiError {
        let mut error = ApiError::from_store(COMMIT_TITLE, &failed.error);
        if let Some(revision) = failed.written.last() {
            error.detail += &format!(
                ". The first {} of {} parts stay written, up to revision {revision}: repeat the \
                 command to write the rest",
                failed.written.len(),
                failed.count
            );
        }
        error
    }
}

/// Commits the parts in turn, and returns the revision of the last.
async fn commit_parts(call: &Call, caller: Caller, parts: Vec<Vec<Op>>) -> Result<u64, FailedPart> {
    let count = parts.len();
    let mut written = Vec::new();
    for ops in parts {
        match caller.commit(call.state.replicator.new_id(), ops).await {
            Ok(applied) => written.push(applied.index),
            Err(error) => {
                return Err(FailedPart {
                    error,
                    written,
                    count,
                });
            }
        }
    }
    Ok(written.pop().unwrap_or_default())
}

/// Commits what `checked` makes of the newest world, and starts over if another write came first.
/// A dry run ends when its client leaves.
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
    let attempts = Box::pin(attempt_commit(call, dry_run, message, checked));
    if dry_run {
        let answer = call.abandoned.run_until_cancelled(attempts).await;
        answer.unwrap_or_else(|| Err(ApiError::bad_request("the client has left")))
    } else {
        attempts.await
    }
}

async fn attempt_commit<F>(
    call: &Call,
    dry_run: bool,
    message: &str,
    checked: impl Fn(World) -> F,
) -> Result<BatchResult, ApiError>
where
    F: Future<Output = Result<Checked, ApiError>>,
{
    let mut attempt = 0;
    loop {
        let world = World::clone(&*call.fresh_world().await?);
        let checked = checked(world.clone()).await?;
        // Each commit asks the quota only for itself.
        if dry_run || checked.parts.len() > 1 {
            let quota = call.state.replicator.quota();
            let fits = quota.check(&world, &checked.parts.concat());
            fits.map_err(|e| ApiError::from_store(title::PROCESS, &e.into()))?;
        }

        let examination = checked.examine(call, &world);
        let Checked {
            parts,
            after,
            mut result,
            charge: _charge,
        } = checked;
        // A write that waits for the store keeps no world alive.
        drop((world, after));

        attempt += 1;
        if !dry_run && !parts.is_empty() {
            let note = history_note(result.to_revision, message);
            match commit_parts(call, call.caller.clone().with_note(note), parts).await {
                Ok(revision) => {
                    result.written = true;
                    result.revision = revision;
                }
                // After a written part, another attempt would report its changes as none.
                Err(e) if is_race(&e.error) && e.written.is_empty() && attempt < ATTEMPTS => {
                    continue;
                }
                Err(e) => return Err(e.into()),
            }
        }

        add_to_items(&call.caller, &mut result.items, examination.finish().await);
        return Ok(result);
    }
}

/// `POST /_batch`
pub async fn post(
    call: Call,
    body: Unparsed<Json<BatchRequest>>,
) -> Result<Json<BatchResult>, ApiError> {
    let request = &read_json::<BatchRequest<ResourceText>>(&body.0, title::PROCESS)?;
    let call = &Arc::new(call);
    let wants_forecast = call.flag(FORECAST.name, false)?;
    let began = Instant::now();

    let checked = |world: World| async move {
        let mut checked = check(call, &world, request, Purpose::of(request.dry_run)).await?;
        if wants_forecast {
            forecast::add_to(&mut checked, call, world, request.dry_run, began).await;
        }
        Ok(checked)
    };
    let result = commit(call, request.dry_run, &request.message, checked).await?;
    Ok(Json(result))
}
