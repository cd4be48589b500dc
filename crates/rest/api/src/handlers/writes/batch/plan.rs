//! Decodes a batch request into the resources to write and to delete.

use super::TITLE;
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
use ikada_api_types::batch::{BatchRequest, Prune, ResourceId};
use ikada_model::{Decoded, JsonExt, Key, Kind, Mode, Resource, decode, labels};
use ikada_world::{
    World,
    versions::{is_versioned, is_versioned_kind, mesh_of},
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The most resources that a request may name.
const MAX_ITEMS: usize = 50_000;
/// The most mistakes that an error lists.
const MAX_MISTAKES: usize = 100;

/// What a batch wants.
#[derive(Default)]
pub struct Plan {
    /// The resources to create or replace.
    pub puts: BTreeMap<Key, Decoded>,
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

fn decode_resource(body: &Value) -> Result<(Key, Decoded), ApiError> {
    let kind = kind_of(body["type"].text())?;
    let decoded = decode::decode(kind, body).map_err(decode_error)?;
    let id = ResourceId {
        kind: kind.name().to_owned(),
        mesh: decoded.mesh.clone().unwrap_or_default(),
        name: decoded.name.clone(),
    };
    Ok((key_of(&id)?, decoded))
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
fn check_pruned_meshes(plan: &Plan, prune: &Prune, pruned: &[Key]) -> Result<(), ApiError> {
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
fn pruned(call: &Call, world: &World, prune: &Prune) -> Result<Vec<Key>, ApiError> {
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
        .filter(|r| is_selected(prune, r) && (is_versioned(r) || is_secret(r.kind())));
    Ok(selected
        .filter(|r| is_local(&call.state, r) && call.caller.reads(&r.key))
        .map(|r| r.key.clone())
        .collect())
}

impl Plan {
    pub(super) fn of(call: &Call, world: &World, request: &BatchRequest) -> Result<Plan, ApiError> {
        let count = request.resources.len() + request.delete.len();
        if count > MAX_ITEMS {
            return Err(ApiError::bad_request(format!(
                "bad request: the batch names {count} resources, the limit is {MAX_ITEMS}"
            )));
        }
        if count == 0 {
            // Otherwise the permission for each resource is asked for.
            call.caller.require(Action::list(Kind::Mesh, None))?;
        }
        let mut plan = Plan::default();
        let mut mistakes = Mistakes::default();
        let twice = || ApiError::bad_request("the batch names this resource twice");
        for (i, body) in request.resources.iter().enumerate() {
            match decode_resource(body) {
                Ok((key, _)) if plan.puts.contains_key(&key) => {
                    mistakes.add(ResourceId::from(&key), twice())?
                }
                Ok((key, decoded)) => drop(plan.puts.insert(key, decoded)),
                Err(e) => mistakes.add(format!("resources[{i}]"), e)?,
            }
        }
        for (i, id) in request.delete.iter().enumerate() {
            match key_of(id) {
                Ok(key) if plan.puts.contains_key(&key) => mistakes.add(id, twice())?,
                Ok(key) => drop(plan.deletes.insert(key)),
                Err(e) => mistakes.add(format!("delete[{i}]"), e)?,
            }
        }
        for key in plan.puts.keys().filter(|key| {
            key.kind.is_mesh_scoped() && plan.deletes.contains(&Key::new(Kind::Mesh, "", &key.mesh))
        }) {
            mistakes.add(
                ResourceId::from(key),
                ApiError::bad_request("the batch deletes the mesh of this resource"),
            )?;
        }
        for (label, value) in request
            .prune
            .iter()
            .filter(|prune| !prune.take_over)
            .flat_map(|prune| &prune.labels)
        {
            // A caller who may not read a resource learns nothing about it here, and cannot write
            // it either unless a role says so.
            for stored in plan
                .puts
                .keys()
                .filter_map(|key| world.get(key))
                .filter(|stored| call.caller.reads(&stored.key))
            {
                if let Some(other) = stored.label(label).filter(|other| other != value) {
                    let detail = format!(
                        "it belongs to another folder, {label}={other}: remove it there, or take \
                         it over (--take-over, prune.takeOver)"
                    );
                    mistakes.add(ResourceId::from(&stored.key), ApiError::bad_request(detail))?;
                }
            }
        }
        mistakes.finish()?;
        if let Some(prune) = &request.prune {
            let mut pruned = pruned(call, world, prune)?;
            pruned.retain(|key| !plan.puts.contains_key(key));
            check_pruned_meshes(&plan, prune, &pruned)?;
            plan.deletes.extend(pruned);
            plan.prune = Some(prune.clone());
        }
        Ok(plan)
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
