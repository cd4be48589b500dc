//! Validates custom resources and Secrets, by admission on the stored resources.

use super::{Operation, Request, Response, others};
use crate::{
    API_VERSION, Object, Refusal, Zone,
    labels::{self, Place},
    wanted::{decoded, owned, read_object},
};
use ikada_admission::{
    Candidate, Context, Origin, WriteRequest, admit_deletion, deprecations,
    safeguards::{Intent, find_harm},
    unproven_tags, with_defaults,
};
use ikada_model::{
    Json, Kind, Labels, Resource, Violation, Violations, decode, ident, kinds,
    labels::{MESH, ORIGIN},
};
use ikada_world::{Op, Put, World};
use serde_json::Value;

async fn check(cx: Context<'_>, kind: Kind, write: WriteRequest<'_>) -> Result<(), Refusal> {
    let mut candidate = Candidate::new(cx, write).map_err(|e| Refusal::of_admission(kind, e))?;
    candidate
        .check()
        .await
        .map_err(|e| Refusal::of_admission(kind, e))
}

/// The writers of the kinds that can do harm are the mesh's administrators, so the error may name
/// its permissions and proxies.
async fn check_harm(cx: Context<'_>, ops: &[Op]) -> Result<(), Refusal> {
    match find_harm(cx, ops, Intent::Change).await {
        Ok(None) => Ok(()),
        Ok(Some(harm)) => Err(Refusal::of_admission(harm.key.kind, harm.into_error(true))),
        Err(error) => Err(Refusal::Unavailable(error.to_string())),
    }
}

async fn check_deletion(
    zone: &Zone,
    cx: Context<'_>,
    request: &Request<'_>,
) -> Result<(), Refusal> {
    let object = request.placed_object();
    let stored = object
        .key()
        .and_then(|key| cx.world.get(&key))
        .filter(|stored| stored.kubernetes_uid().is_some());
    let Some(stored) = stored.filter(|_| !request.is_privileged(zone) && !object.is_copy(zone))
    else {
        return Ok(());
    };

    let deletion = admit_deletion(cx, Origin::Kubernetes, stored)
        .map_err(|e| Refusal::Invalid(e.into_violations()))?;
    check_harm(cx, &deletion.ops).await
}

/// Checks an object that is written, and returns the warnings that tell nothing about other
/// resources. The other warnings become Events when it is taken in.
async fn check_write(
    zone: &Zone,
    cx: Context<'_>,
    kind: Kind,
    request: &Request<'_>,
) -> Result<Vec<String>, Refusal> {
    // The control plane writes the status of an object that it has refused.
    if request.is_finalizing() || (request.is_privileged(zone) && request.keeps_content()) {
        return Ok(Vec::new());
    }
    let object = request.placed_object();
    let place = Place::of(kind, &object);
    let mut found = Violations::new();
    if kind.is_mesh_scoped() {
        ident::validate_mesh(place.mesh, &mut found);
    }
    if let Some(origin) = object
        .metadata
        .label(ORIGIN)
        .filter(|origin| found.is_empty() && !matches!(*origin, "zone" | "global"))
    {
        found.add(
            format!("labels[{ORIGIN:?}]"),
            format!("unknown resource origin {origin:?}"),
        );
    }
    if !found.is_empty() {
        return Err(Refusal::Invalid(found.into_vec()));
    }
    let key = place.key();
    let mut shown = labels::given(&object);
    let spec = if request.is_privileged(zone) || object.is_copy(zone) {
        // A copy may be older than the rules for new writes, and the stored resources may be ahead
        // of it.
        let spec = decoded(&key, object.resource_spec(kind), decode::stored)?.spec;
        shown
            .entry(ikada_model::labels::DISPLAY_NAME.to_owned())
            .or_insert_with(|| place.name.to_owned());
        check(
            Context::offline(),
            kind,
            WriteRequest::new(Origin::Stored, &key, &shown, &spec),
        )
        .await?;
        spec
    } else {
        let wanted = read_object(zone, &object)?;
        check(cx, kind, wanted.request()).await?;
        if request.is(Operation::Create) {
            wanted.check_mesh(cx.world)?;
        }
        let written = wanted.resource();
        let put = Put::new(written.key, Labels::clone(&written.labels), written.spec);
        check_harm(cx, &[Op::Put(put)]).await?;

        shown = wanted.labels;
        wanted.spec
    };
    let mut warnings = deprecations(&key, &shown, spec.value());
    let written = Resource::new(key, spec).with_labels(shown);
    warnings.extend(unproven_tags(cx.world, &written));
    Ok(warnings)
}

async fn resource(
    zone: &Zone,
    cx: Context<'_>,
    request: &Request<'_>,
) -> Result<Vec<String>, Refusal> {
    let object = request.object();
    let Some(kind) = object.resource_kind() else {
        let is_checked = object.api_version == API_VERSION
            && !request.is(Operation::Delete)
            && !request.is_finalizing();
        match object.kind.as_str() {
            "ContainerPatch" if is_checked => others::container_patch(zone, request)?,
            "MeshGatewayInstance" if is_checked => others::gateway_instance(zone, request)?,
            _ => {}
        }
        return Ok(Vec::new());
    };
    request.check_operation(zone, kind)?;
    if request.is(Operation::Delete) {
        check_deletion(zone, cx, request).await.map(|()| Vec::new())
    } else {
        check_write(zone, cx, kind, request).await
    }
}

/// Answers `/validate-kuma-io-v1alpha1`.
pub async fn validate(zone: &Zone, cx: Context<'_>, request: &Request<'_>) -> Response {
    request.respond(resource(zone, cx, request).await)
}

async fn secret(
    zone: &Zone,
    cx: Context<'_>,
    request: &Request<'_>,
) -> Result<Vec<String>, Refusal> {
    let object = request.object();
    let Some(kind) = object
        .resource_kind()
        .filter(|_| request.namespace == zone.system_namespace)
    else {
        return Ok(Vec::new());
    };
    if request.is(Operation::Delete) {
        return check_deletion(zone, cx, request).await.map(|()| Vec::new());
    }
    let of_mesh = match kind {
        Kind::GlobalSecret => object
            .metadata
            .label(MESH)
            .map(|_| "mesh cannot be set on global secret"),
        _ => (request.is(Operation::Update)
            && Place::of(kind, object).mesh != Place::of(kind, &request.old).mesh)
            .then_some(
                "cannot change mesh of the Secret. Delete the Secret first and apply it again.",
            ),
    };
    let of_data = object
        .data
        .value
        .as_str()
        .is_none_or(str::is_empty)
        .then(|| Violation::new("data.value", "cannot be empty."));
    let found: Vec<Violation> = of_mesh
        .map(|reason| Violation::new(format!("metadata.labels[{MESH:?}]"), reason))
        .into_iter()
        .chain(of_data)
        .collect();
    if found.is_empty() {
        check_write(zone, cx, kind, request).await
    } else {
        Err(Refusal::Invalid(found))
    }
}

/// Answers `/validate-v1-secret`.
pub async fn validate_secret(zone: &Zone, cx: Context<'_>, request: &Request<'_>) -> Response {
    request.respond(secret(zone, cx, request).await)
}

/// The mesh that a request needs and the world lacks. kubectl applies a Mesh and its policies
/// faster than a watch brings the Mesh.
pub fn missing_mesh(zone: &Zone, world: &World, request: &Request<'_>) -> Option<String> {
    let key = request
        .object()
        .key()
        .filter(|key| !key.mesh.is_empty() && key.kind != Kind::Secret)?;
    (request.is(Operation::Create)
        && !request.is_privileged(zone)
        && world.mesh(&key.mesh).is_none())
    .then(|| key.mesh.to_string())
}

/// A copy of a world that also has the resources of these objects. They are not validated, and
/// other objects are ignored.
pub fn with_objects(zone: &Zone, world: &World, objects: &[Value]) -> World {
    let resource = |object: &Value| {
        let object = &Object::of(object);
        let kind = object.resource_kind()?;
        let place = Place::of(kind, object);
        let spec = kinds::spec_of(kind)
            .canonical(&object.resource_spec(kind))
            .ok()?;
        let all = owned(
            labels::computed(zone, place, &spec, labels::given(object)).ok()?,
            &object.metadata.uid,
        );
        Some(
            Resource::new(
                place.key(),
                Json::from_value(&with_defaults(kind, &all, &spec)),
            )
            .with_labels(all),
        )
    };
    objects
        .iter()
        .filter_map(resource)
        .fold(world.clone(), World::with_resource)
}
