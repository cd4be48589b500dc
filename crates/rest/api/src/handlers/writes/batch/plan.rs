//! Reads from a batch request which resources to write and to delete.

use super::{SPLIT_FOLDER, TITLE};
use crate::{
    base::{
        auth::Action,
        call::Call,
        error::{ApiError, Parameter},
        require::check_writable,
        state::ApiState,
    },
    handlers::writes::write::decode_error,
};
use ikada_admission::safeguards::Intent;
use ikada_api_types::batch::{BatchRequest, Prune, ResourceId, ResourceText};
use ikada_model::{Decoded, JsonExt, Key, Kind, Mode, Resource, decode, labels};
use ikada_world::{
    World,
    versions::{is_versioned, is_versioned_kind, mesh_of},
};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

/// The most resources that a request may name.
const MAX_ITEMS: usize = 250_000;
/// The most mistakes that an error lists.
const MAX_MISTAKES: usize = 100;

/// A resource to create or replace.
pub enum PlannedPut<'a> {
    /// The request has it at this position. It is decoded whenever it is needed.
    Text { position: usize, text: &'a RawValue },
    /// It is an earlier version.
    Version(Decoded),
}

impl PlannedPut<'_> {
    pub(super) fn decode(&self, kind: Kind) -> Result<Decoded, ApiError> {
        match self {
            PlannedPut::Text { text, .. } => {
                decode::from_bytes(kind, text.get().as_bytes()).map_err(decode_error)
            }
            PlannedPut::Version(decoded) => Ok(decoded.clone()),
        }
    }

    /// What an error calls it if it does not decode.
    pub(super) fn place(&self, key: &Key) -> String {
        match self {
            PlannedPut::Text { position, .. } => place_in_request(*position),
            PlannedPut::Version(_) => ResourceId::from(key).to_string(),
        }
    }
}

fn place_in_request(position: usize) -> String {
    format!("resources[{position}]")
}

/// What a batch wants.
#[derive(Default)]
pub struct BatchPlan<'a> {
    /// The resources to create or replace.
    pub puts: BTreeMap<Key, PlannedPut<'a>>,
    /// The resources to delete.
    pub deletes: BTreeSet<Key>,
    /// What has selected some of them.
    pub prune: Option<Prune>,
    /// For a rollback, the revision that it returns to.
    pub to_revision: Option<u64>,
    pub purpose: Purpose,
    pub intent: Intent,
}

/// Why a batch is checked.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Purpose {
    /// It is about to be committed. Only then are its external CAs called.
    #[default]
    Write,
    /// The caller asks whether it could be committed.
    DryRun,
    /// It is only shown. It may then change what Kubernetes owns, as kubectl would.
    Preview,
}

impl Purpose {
    /// That of a request with the field `dryRun`.
    pub fn of(dry_run: bool) -> Purpose {
        if dry_run {
            Purpose::DryRun
        } else {
            Purpose::Write
        }
    }
}

/// The mistakes of a batch, so that one answer names all of them.
#[derive(Default)]
pub(super) struct Mistakes(Vec<Parameter>);

impl Mistakes {
    /// Notes what is wrong with one resource. A failure of the server ends the batch at once.
    pub(super) fn add(
        &mut self,
        resource: impl std::fmt::Display,
        error: ApiError,
    ) -> Result<(), ApiError> {
        if error.status.is_server_error() {
            return Err(error);
        }
        if error.parameters.is_empty() {
            self.0.push(Parameter::new(
                resource.to_string(),
                error.detail.trim_end(),
            ));
        }
        let place = |field: &str| {
            if field.is_empty() {
                resource.to_string()
            } else {
                format!("{resource}: {field}")
            }
        };
        self.0.extend(
            error
                .parameters
                .into_iter()
                .map(|p| Parameter::new(place(&p.field), p.reason)),
        );
        if self.0.len() >= MAX_MISTAKES {
            self.finish()
        } else {
            Ok(())
        }
    }

    pub(super) fn finish(&mut self) -> Result<(), ApiError> {
        self.0.truncate(MAX_MISTAKES);
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(ApiError::invalid(TITLE, std::mem::take(&mut self.0)))
        }
    }
}

fn kind_of(name: &str) -> Result<Kind, ApiError> {
    let kind = Kind::by_name(name).filter(|kind| !kind.descriptor().path.is_empty());
    kind.ok_or_else(|| ApiError::bad_request(format!("there is no resource type {name:.64?}")))
}

/// The key of a resource that a request names.
pub fn key_of(id: &ResourceId) -> Result<Key, ApiError> {
    let kind = kind_of(&id.kind)?;
    if id.name.is_empty() || kind.is_mesh_scoped() && id.mesh.is_empty() {
        return Err(ApiError::bad_request(format!(
            "a {kind} needs a name{}",
            if kind.is_mesh_scoped() {
                " and a mesh"
            } else {
                ""
            }
        )));
    }
    Ok(Key::new(kind, &id.mesh, &id.name))
}

/// The fields of a resource that name it. Admission rejects a body that decodes to other names.
#[derive(Deserialize)]
struct WrittenNames {
    #[serde(rename = "type")]
    kind: String,
    mesh: Option<String>,
    name: String,
}

fn unreadable(error: serde_json::Error) -> ApiError {
    ApiError::bad_request(format!("the resource cannot be read: {error}"))
}

/// The key of a resource, whose other fields are skipped.
fn written_key(text: &RawValue) -> Result<Key, ApiError> {
    let WrittenNames { kind, mesh, name } = serde_json::from_str(text.get()).map_err(unreadable)?;
    let mesh = decode::mesh_or_default(kind_of(&kind)?, mesh).unwrap_or_default();
    key_of(&ResourceId { kind, mesh, name })
}

/// The key of a resource that decodes.
fn decoded_key(text: &RawValue) -> Result<Key, ApiError> {
    let body: Value = serde_json::from_str(text.get()).map_err(unreadable)?;
    let kind = kind_of(body["type"].text())?;
    let decoded = decode::decode(kind, &body).map_err(decode_error)?;
    key_of(&ResourceId {
        kind: kind.name().to_owned(),
        mesh: decoded.mesh.unwrap_or_default(),
        name: decoded.name,
    })
}

/// Whether this control plane owns a resource, as opposed to holding a copy that KDS or Kubernetes
/// keeps up to date.
pub fn is_local(state: &ApiState, resource: &Resource) -> bool {
    let origin = resource.label(labels::ORIGIN);
    let zone = resource.label(labels::ZONE);
    let is_copy = match state.options.mode {
        Mode::Global => origin == Some("zone"),
        Mode::Zone { federated: true } => {
            origin == Some("global") || zone.is_some_and(|zone| zone != state.options.zone)
        }
        Mode::Zone { federated: false } => false,
    };
    !is_copy
        && resource.kubernetes_uid().is_none()
        && !ikada_model::access::is_read_only(state.options.mode, resource.kind(), false)
}

/// Whether a resource has the labels of a selector, and is in its mesh.
pub(super) fn is_selected(prune: &Prune, resource: &Resource) -> bool {
    let mut labels = prune.labels.iter();
    prune.mesh.as_deref().is_none_or(|it| it == resource.mesh())
        && labels.all(|(label, value)| resource.label(label) == Some(value.as_str()))
}

/// A folder owns its label only in the meshes that the request names. In another one, the label may
/// be that of another folder.
fn check_pruned_meshes(
    plan: &BatchPlan<'_>,
    prune: &Prune,
    pruned: &[Key],
) -> Result<(), ApiError> {
    let mut named = BTreeSet::from_iter(plan.puts.keys().map(mesh_of));
    named.extend(prune.mesh.iter().chain(&prune.meshes).map(String::as_str));

    let mut mistakes = Mistakes::default();
    for key in pruned {
        if key.kind.is_mesh_scoped() && !named.contains(&*key.mesh) {
            let detail = format!(
                "it has the label, but nothing names its mesh. If it is another folder's, give \
                 each folder its own value, and add --take-over once. To prune it, add \
                 --prune-mesh {} (prune.meshes)",
                key.mesh
            );
            mistakes.add(ResourceId::from(key), ApiError::bad_request(detail))?;
        }
    }
    mistakes.finish()
}

/// The stored resources that a selector prunes, as far as the caller can see them.
fn pruned(
    call: &Call,
    world: &World,
    plan: &BatchPlan<'_>,
    prune: &Prune,
) -> Result<Vec<Key>, ApiError> {
    // The control plane sets these on everything, so they would select resources that nobody
    // labelled.
    if prune
        .labels
        .keys()
        .all(|label| label.starts_with("kuma.io/"))
    {
        return Err(ApiError::bad_request(
            "bad request: pruning needs at least one label outside of kuma.io/",
        ));
    }
    // An unset variable in a pipeline would give unrelated folders the same label.
    if let Some((label, _)) = prune.labels.iter().find(|(_, value)| value.is_empty()) {
        return Err(ApiError::bad_request(format!(
            "bad request: pruning needs a value for the label {label:?}"
        )));
    }
    let is_secret = |kind| matches!(kind, Kind::Secret | Kind::GlobalSecret);
    let kinds = Kind::all()
        .filter(|kind| *kind != Kind::Mesh && (is_versioned_kind(*kind) || is_secret(*kind)));
    let selected = kinds
        .flat_map(|kind| world.list(kind))
        .filter(|r| !plan.puts.contains_key(&r.key))
        .filter(|r| is_selected(prune, r) && (is_versioned(r) || is_secret(r.kind())));
    Ok(selected
        .filter(|r| is_local(&call.state, r) && call.caller.reads(&r.key))
        .map(|r| r.key.clone())
        .collect())
}

impl<'a> BatchPlan<'a> {
    pub(super) fn of(
        call: &Call,
        world: &World,
        request: &'a BatchRequest<ResourceText>,
    ) -> Result<BatchPlan<'a>, ApiError> {
        let count = request.resources.len() + request.delete.len();
        if count > MAX_ITEMS {
            return Err(ApiError::bad_request(format!(
                "bad request: the batch names {count} resources, the limit is {MAX_ITEMS}: \
                 {SPLIT_FOLDER}"
            )));
        }
        if count == 0 {
            // Otherwise the permission for each resource is asked for.
            call.caller.require(Action::list(Kind::Mesh, None))?;
        }

        // An error names the resources that do not decode too, in the words of a PUT.
        let mut plan = BatchPlan::named(call, world, request, written_key)
            .or_else(|_| BatchPlan::named(call, world, request, decoded_key))?;
        if let Some(prune) = &request.prune {
            let pruned = pruned(call, world, &plan, prune)?;
            check_pruned_meshes(&plan, prune, &pruned)?;
            plan.deletes.extend(pruned);
            plan.prune = Some(prune.clone());
        }
        Ok(plan)
    }

    /// The resources that a request names itself.
    fn named(
        call: &Call,
        world: &World,
        request: &'a BatchRequest<ResourceText>,
        key_of_text: fn(&RawValue) -> Result<Key, ApiError>,
    ) -> Result<BatchPlan<'a>, ApiError> {
        let mut plan = BatchPlan::default();
        let mut mistakes = Mistakes::default();
        let twice = || ApiError::bad_request("the batch names this resource twice");
        for (position, text) in request.resources.iter().enumerate() {
            match key_of_text(text).map(|key| plan.puts.entry(key)) {
                Ok(Entry::Occupied(named)) => {
                    mistakes.add(ResourceId::from(named.key()), twice())?;
                }
                Ok(Entry::Vacant(free)) => {
                    free.insert(PlannedPut::Text { position, text });
                }
                Err(e) => mistakes.add(place_in_request(position), e)?,
            }
        }
        for (i, id) in request.delete.iter().enumerate() {
            match key_of(id) {
                Ok(key) if plan.puts.contains_key(&key) => mistakes.add(id, twice())?,
                Ok(key) => drop(plan.deletes.insert(key)),
                Err(e) => mistakes.add(format!("delete[{i}]"), e)?,
            }
        }

        plan.check_deleted_meshes(&mut mistakes)?;
        if let Some(prune) = request.prune.as_ref().filter(|prune| !prune.take_over) {
            plan.check_other_folders(call, world, prune, &mut mistakes)?;
        }
        mistakes.finish()?;
        Ok(plan)
    }

    fn check_deleted_meshes(&self, mistakes: &mut Mistakes) -> Result<(), ApiError> {
        let meshes = self.deletes.iter().filter(|key| key.kind == Kind::Mesh);
        let meshes = BTreeSet::from_iter(meshes.map(|key| &key.name));
        for key in self.puts.keys().filter(|key| meshes.contains(&key.mesh)) {
            let error = ApiError::bad_request("the batch deletes the mesh of this resource");
            mistakes.add(ResourceId::from(key), error)?;
        }
        Ok(())
    }

    fn check_other_folders(
        &self,
        call: &Call,
        world: &World,
        prune: &Prune,
        mistakes: &mut Mistakes,
    ) -> Result<(), ApiError> {
        for (label, value) in &prune.labels {
            for stored in self.puts.keys().filter_map(|key| world.get(key)) {
                // A caller who may not read a resource learns nothing about it here, and cannot
                // write it either unless a role says so.
                if let Some(other) = stored.label(label).filter(|other| other != value)
                    && call.caller.reads(&stored.key)
                {
                    let detail = format!(
                        "it belongs to another folder, {label}={other}: remove it there, or take \
                         it over (--take-over, prune.takeOver)"
                    );
                    mistakes.add(ResourceId::from(&stored.key), ApiError::bad_request(detail))?;
                }
            }
        }
        Ok(())
    }

    /// Refuses the whole batch if one of its resources cannot be written here, or not by this
    /// caller.
    pub(super) fn require_access(&self, call: &Call) -> Result<(), ApiError> {
        let puts = self.puts.keys().map(|key| (key, Action::put(key)));
        for (key, action) in puts.chain(self.deletes.iter().map(|key| (key, Action::delete(key)))) {
            check_writable(&call.state, key.kind)
                .and_then(|()| call.caller.require(action))
                .map_err(|e| naming(key, e))?;
        }
        Ok(())
    }
}

/// Adds the resource to an error that is about one resource of a batch.
pub(super) fn naming(key: &Key, error: ApiError) -> ApiError {
    ApiError {
        detail: format!("{}: {}", ResourceId::from(key), error.detail.trim_end()),
        ..error
    }
}
