//! `POST /_rollback`. A rollback is a batch that is read from the version history, so it passes the
//! same checks as any other write.

use crate::{
    base::{auth::Action, call::Call, error::ApiError, reply::Json},
    handlers::{
        reads::versions::{require_versioned, uncovered},
        writes::batch::{self, BatchPlan, Checked, PlannedPut, TITLE, is_local, key_of},
    },
};
use http::StatusCode;
use ikada_api_types::batch::{BatchItem, BatchResult, ItemOutcome, ResourceId, RollbackRequest};
use ikada_model::{Decoded, Key, Kind, Resource};
use ikada_request_budget::cost;
use ikada_world::{
    World,
    versions::{After, Edit, mesh_of},
};
use std::{collections::BTreeMap, sync::Arc};

/// Resources as they were at a revision. `None` stands for one that did not exist.
type Targets = BTreeMap<Key, Option<Arc<Resource>>>;

fn refused(detail: String) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, TITLE, detail)
}

fn latest_edit<'w>(world: &'w World, key: &Key) -> Option<&'w Edit> {
    let mut edits = world.versions().edits().rev();
    edits.find(|edit| edit.key == *key).map(|edit| &**edit)
}

/// The answer to "undo the latest change" if that change is a rollback. The request is then likely
/// a repetition, and undoing the rollback would bring back what it removed.
async fn repeated(call: &Call, world: &World, key: &Key) -> Result<Option<Checked>, ApiError> {
    call.caller
        .require(Action::get(key.kind, &key.mesh, &key.name))?;
    let edit = latest_edit(world, key).filter(|edit| edit.after == After::Next);
    let Some((edit, to_revision)) = edit.zip(edit.and_then(batch::rolled_back_to)) else {
        return Ok(None);
    };

    let done = format!(
        "revision {} has rolled it back already. To undo that, roll back to revision {}",
        edit.revision,
        edit.revision - 1
    );
    // Another user's request is no repetition, so it must not look like a success.
    let author = edit.author.as_deref();
    if author.is_none_or(|author| author.name != call.caller.user.name) {
        return Err(refused(format!("{}: {done}", ResourceId::from(key))));
    }

    let mut checked = batch::check_plan(call, world, BatchPlan::default()).await?;
    checked.result.revision = edit.revision;
    checked.result.to_revision = Some(to_revision);
    checked.result.items.push(BatchItem {
        id: ResourceId::from(key),
        outcome: ItemOutcome::Unchanged,
        warnings: vec![done],
    });
    Ok(Some(checked))
}

/// The revision just before the latest change of a resource.
fn previous_revision(world: &World, key: &Key) -> Result<u64, ApiError> {
    let id = ResourceId::from(key);
    match latest_edit(world, key) {
        None => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            TITLE,
            format!("the history has no change of {id}"),
        )),
        Some(edit) if edit.after != After::Next => Err(ApiError::new(
            StatusCode::GONE,
            TITLE,
            format!("the history no longer has the latest change of {id}: give a revision"),
        )),
        Some(edit) if edit.before.is_none() => Err(refused(format!(
            "the latest change created {id}: delete it, or give a revision"
        ))),
        Some(edit) => Ok(edit.revision - 1),
    }
}

fn of_resource(
    call: &Call,
    world: &World,
    key: Key,
    revision: Option<u64>,
) -> Result<(u64, Targets), ApiError> {
    call.caller
        .require(Action::get(key.kind, &key.mesh, &key.name))?;
    require_versioned(world, &key)?;
    let revision = revision.map_or_else(|| previous_revision(world, &key), Ok)?;
    let version = world
        .version_at(&key, revision)
        .map_err(|e| uncovered(TITLE, e))?;
    if version.is_none()
        && world.get(&key).is_none()
        && !world.versions().edits().any(|edit| edit.key == key)
    {
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            TITLE,
            format!(
                "there is no {}, now or in the history",
                ResourceId::from(&key)
            ),
        ));
    }
    Ok((revision, Targets::from([(key, version)])))
}

fn of_mesh(
    call: &Call,
    world: &World,
    mesh: &str,
    revision: u64,
    keep_mesh: bool,
) -> Result<Targets, ApiError> {
    // Its errors name whichever resources have changed.
    call.caller.require(Action::Inspect { mesh: Some(mesh) })?;
    let mut targets = world
        .versions_at(Some(mesh), revision)
        .map_err(|e| uncovered(TITLE, e))?;
    let mesh_key = Key::new(Kind::Mesh, "", mesh);
    if world.get(&mesh_key).is_none() && targets.get(&mesh_key).is_none_or(Option::is_none) {
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            TITLE,
            format!("there is no mesh {mesh:?}, now or at revision {revision}"),
        ));
    }
    targets.retain(|key, _| {
        if *key == mesh_key {
            !keep_mesh
        } else {
            key.kind.is_mesh_scoped()
        }
    });
    Ok(targets)
}

/// A stored resource as the request that writes it.
pub(super) fn as_request(version: &Resource) -> PlannedPut<'static> {
    PlannedPut::Version(Decoded {
        type_name: version.kind().name().to_owned(),
        name: version.name().to_owned(),
        mesh: version
            .kind()
            .is_mesh_scoped()
            .then(|| version.mesh().to_owned()),
        labels: ikada_model::Labels::clone(&version.labels),
        spec: version.spec.clone(),
        unheeded: Vec::new(),
    })
}

/// Checks access and validity of a rollback against a world. Nothing is proposed.
///
/// # Errors
/// The history does not cover the revision, or one of the earlier versions cannot be written now.
pub async fn check(
    call: &Call,
    world: &World,
    request: &RollbackRequest,
    purpose: batch::Purpose,
) -> Result<Checked, ApiError> {
    if let (Some(id), None, None) = (&request.resource, &request.mesh, request.revision)
        && let Some(done) = repeated(call, world, &key_of(id)?).await?
    {
        return Ok(done);
    }

    let (revision, targets) = match (&request.resource, &request.mesh, request.revision) {
        (Some(id), None, revision) => of_resource(call, world, key_of(id)?, revision)?,
        (None, Some(mesh), Some(revision)) => (
            revision,
            of_mesh(call, world, mesh, revision, request.keep_mesh)?,
        ),
        _ => {
            return Err(ApiError::bad_request(
                "bad request: a rollback needs either a resource, or a mesh and a revision",
            ));
        }
    };
    let mut plan = BatchPlan {
        to_revision: Some(revision),
        purpose,
        ..BatchPlan::default()
    };
    // A repeated rollback changes nothing, and waits for the write that has restored its targets.
    let mut edits = world.versions().edits();
    let of_first = edits.rfind(|edit| match &request.mesh {
        Some(mesh) => mesh_of(&edit.key) == mesh,
        None => targets.contains_key(&edit.key),
    });

    let mut skipped = Vec::new();
    let mut restored = Vec::new();
    for (key, target) in targets {
        let id = ResourceId::from(&key);
        let current = world.current_version(&key);
        if target.as_ref().map(|r| (&r.spec, &*r.labels))
            == current.as_ref().map(|r| (&r.spec, &*r.labels))
        {
            continue;
        }
        if !target
            .iter()
            .chain(&current)
            .all(|r| is_local(&call.state, r))
        {
            if request.resource.is_some() {
                let is_of_kubernetes = target
                    .iter()
                    .chain(&current)
                    .any(|r| r.kubernetes_uid().is_some());
                let owner = if is_of_kubernetes {
                    "Kubernetes"
                } else {
                    "another control plane"
                };
                return Err(refused(format!(
                    "{id} belongs to {owner}: roll it back there"
                )));
            }
            skipped.extend(call.caller.reads(&key).then(|| BatchItem {
                id,
                outcome: ItemOutcome::Skipped,
                warnings: Vec::new(),
            }));
            continue;
        }
        match target {
            Some(version) => {
                plan.puts.insert(key, as_request(&version));
                restored.push(version);
            }
            None if key.kind == Kind::Mesh => {
                return Err(refused(format!(
                    "{id} did not exist at revision {revision}, and a rollback deletes no mesh"
                )));
            }
            None => drop(plan.deletes.insert(key)),
        }
    }

    let specs = restored.iter().map(|version| version.spec.text());
    let cost = cost::of_resources(specs);
    let _charge = call.state.load.reserve(cost).await?;
    let mut checked = batch::check_plan(call, world, plan).await?;
    for item in
        checked.result.items.iter_mut().filter(|item| {
            item.id.kind == Kind::Mesh.name() && item.outcome == ItemOutcome::Created
        })
    {
        item.warnings.push(
            "the history has no Secrets, so the mesh gets new keys and its proxies need new tokens"
                .to_owned(),
        );
    }
    if let Some(first) = of_first.filter(|_| !checked.result.has_changes()) {
        checked.result.revision = first.revision;
    }
    checked.result.items.extend(skipped);
    batch::previewed(call, world, checked).await
}

/// `POST /_rollback`
pub async fn post(
    call: Call,
    Json(request): Json<RollbackRequest>,
) -> Result<Json<BatchResult>, ApiError> {
    let call = &call;
    let request = &request;
    batch::commit(
        call,
        request.dry_run,
        &request.message,
        |world| async move { check(call, &world, request, batch::Purpose::of(request.dry_run)).await },
    )
    .await
    .map(Json)
}
