//! A `kumactl` of another release drops the fields that it does not know, before it sends a
//! resource and after it has read one.

use crate::base::{call::Call, error::ApiError};
use http::{StatusCode, header};
use ikada_model::{Json, JsonExt, Kind, Resource, release::Release};
use ikada_world::{Capabilities, Capability};
use ikada_zone_state::sync::{
    export::FEATURES,
    forms::{self, MeshFacts},
    item::Item,
    reader::Reader,
};
use serde_json::Value;
use std::collections::BTreeSet;

fn caller_release(call: &Call) -> Option<Release> {
    let agent = call.parts.headers.get(header::USER_AGENT)?;
    Release::of_kumactl(agent.to_str().ok()?)
}

fn other_release(call: &Call) -> Option<Release> {
    caller_release(call).filter(|release| *release != Release::default())
}

/// Returns the kinds that the calling `kumactl` does not know, and that have no resources.
///
/// `kumactl export` warns of every listed kind that it does not know, in a comment that makes
/// `kumactl apply` reject the file. That warning is right only if the export lacks a resource.
/// Roles and audit rules do not count, because every cluster has its own.
pub fn hidden_kinds(call: &Call) -> Vec<Kind> {
    let Some(release) = caller_release(call) else {
        return Vec::new();
    };
    let kuma = Capabilities::of_kuma();
    let missing = release.traits().missing_kinds;
    let world = call.world();

    Kind::all()
        .filter(|kind| !kuma.has(Capability::Kind(*kind)) || missing.contains(kind))
        .filter(|kind| kind.is_access_control() || world.list(*kind).next().is_none())
        .collect()
}

/// Leaves out of a resource what would make the caller reject the whole answer.
pub fn make_readable(call: &Call, kind: Kind, resource: &mut Value) {
    if kind == Kind::MeshService
        && other_release(call).is_some_and(|release| release.traits().has_workloads_only)
        && let Some(Value::Array(identities)) = resource.pointer_mut("/spec/identities")
    {
        identities.retain(|identity| identity["type"] != "ServiceTag");
    }
}

/// Whether `kumactl` 3.0 drops this field of a policy.
fn is_removed_in_3_0(parent: &str, field: &str) -> bool {
    match parent {
        "targetRef" | "backendRef" | "backendRefs" => {
            matches!(field, "name" | "namespace" | "mesh" | "tags" | "proxyTypes")
        }
        "spec" => field == "from",
        "default" => field == "healthyPanicThreshold",
        "openTelemetry" => field == "endpoint",
        "ringHash" | "maglev" => field == "hashPolicies",
        _ => false,
    }
}

/// The paths of the fields in a value that `kumactl` 3.0 drops, without the positions in lists.
fn removed_fields(path: &str, value: &Value) -> BTreeSet<String> {
    let parent = path.rsplit('.').next().unwrap_or(path);
    let items = value.items().iter();
    let mut found: BTreeSet<String> = items.flat_map(|item| removed_fields(path, item)).collect();

    for (name, field) in value.entries() {
        let path = format!("{path}.{name}");
        if is_removed_in_3_0(parent, name) {
            found.insert(path);
        } else {
            found.extend(removed_fields(&path, field));
        }
    }
    found
}

/// What the stored resource has, the new spec lacks, and the release could not have sent.
fn lost(release: Release, stored: &Resource, new: &Json) -> Option<String> {
    let kind = stored.kind();
    if kind == Kind::Mesh {
        let mut fields = stored.spec.value().entries();
        let (name, _) = fields.find(|(name, value)| {
            value.entries().next().is_some() && new.value()[name.as_str()].is_null()
        })?;
        return release.traits().has_workloads_only.then(|| name.clone());
    }
    if !kind.is_target_ref_policy() {
        return None;
    }
    if release == Release::V3_0 {
        let before = removed_fields("spec", stored.spec.value());
        let after = removed_fields("spec", new.value());
        return before.difference(&after).next().cloned();
    }

    let reader = Reader::silent(&release.to_string(), &FEATURES, "").ok()?;
    let facts = MeshFacts::default();
    let item = |spec: &Json| Item {
        key: stored.key.clone(),
        labels: stored.labels.clone(),
        spec: spec.clone(),
        status: None,
    };
    let form = forms::lacked_by(&reader, kind).find(|form| {
        form.is_used_by(&reader, &facts, &item(&stored.spec))
            && !form.is_used_by(&reader, &facts, &item(new))
    });
    form.map(|form| form.name.to_owned())
}

/// Rejects an update from which the caller may have dropped a part without its user's knowledge.
pub fn check_update(
    call: &Call,
    title: &str,
    stored: &Resource,
    new: &Json,
) -> Result<(), ApiError> {
    if let Some(release) = other_release(call)
        && let Some(part) = lost(release, stored, new)
    {
        let detail = format!(
            "kumactl {release} does not know {part}, and this write would remove that from the \
             stored resource. Use ikadactl, or kumactl {}",
            Release::default()
        );
        return Err(ApiError::new(StatusCode::BAD_REQUEST, title, detail));
    }
    Ok(())
}
