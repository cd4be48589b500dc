//! Validates custom resources and Secrets, by admission on the stored resources.

use super::{Request, others};
use crate::{
    API_VERSION, Refusal, Zone, is_copy, key_of, kind_of,
    labels::{self, Place},
    objects::{label, spec_of},
    read,
    wanted::{decoded, owned},
};
use ikada_admission::{
    Candidate, Context, Origin, WriteRequest, admit_deletion, deprecations, with_defaults,
};
use ikada_model::{
    Json, Kind, Resource, Violation, Violations,
    checks::text,
    decode, ident, kinds,
    labels::{MESH, ORIGIN},
};
use ikada_world::World;
use serde_json::Value;

async fn check(cx: Context<'_>, kind: Kind, write: WriteRequest<'_>) -> Result<(), Refusal> {
    let mut candidate = Candidate::new(cx, write).map_err(|e| Refusal::of_admission(kind, e))?;
    candidate
        .check()
        .await
        .map_err(|e| Refusal::of_admission(kind, e))
}

fn check_deletion(zone: &Zone, cx: Context<'_>, request: Request<'_>) -> Result<(), Refusal> {
    let object = request.placed_object();
    let stored = key_of(&object)
        .and_then(|key| cx.world.get(&key))
        .filter(|stored| stored.kubernetes_uid().is_some());
    match stored.filter(|_| !request.is_privileged(zone) && !is_copy(zone, &object)) {
        Some(stored) => admit_deletion(cx, Origin::Kubernetes, stored)
            .map(drop)
            .map_err(|e| Refusal::Invalid(e.into_violations())),
        None => Ok(()),
    }
}

/// Checks an object that is written, and returns Kuma's warnings about deprecations. The other
/// warnings become Events when it is taken in.
async fn check_write(
    zone: &Zone,
    cx: Context<'_>,
    kind: Kind,
    request: Request<'_>,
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
    if let Some(origin) = label(&object, ORIGIN)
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
    let spec = if request.is_privileged(zone) || is_copy(zone, &object) {
        // A copy may be older than the rules for new writes, and the stored resources may be ahead
        // of it.
        let spec = decoded(&key, spec_of(kind, &object), decode::stored)?.spec;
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
        let wanted = read(zone, &object)?;
        check(cx, kind, wanted.request()).await?;
        if request.is("CREATE") {
            wanted.check_mesh(cx.world)?;
        }
        shown = wanted.labels;
        wanted.spec
    };
    Ok(deprecations(&key, &shown, spec.value()))
}

async fn resource(
    zone: &Zone,
    cx: Context<'_>,
    request: Request<'_>,
) -> Result<Vec<String>, Refusal> {
    let object = request.object();
    let Some(kind) = kind_of(object) else {
        let is_checked = object["apiVersion"] == API_VERSION
            && !request.is("DELETE")
            && !request.is_finalizing();
        match text(object, "kind") {
            "ContainerPatch" if is_checked => others::container_patch(zone, request)?,
            "MeshGatewayInstance" if is_checked => others::gateway_instance(zone, request)?,
            _ => {}
        }
        return Ok(Vec::new());
    };
    request.check_operation(zone, kind)?;
    if request.is("DELETE") {
        check_deletion(zone, cx, request).map(|()| Vec::new())
    } else {
        check_write(zone, cx, kind, request).await
    }
}

/// Answers `/validate-kuma-io-v1alpha1`.
pub async fn validate(zone: &Zone, cx: Context<'_>, request: &Value) -> Value {
    let request = Request(request);
    request.respond(resource(zone, cx, request).await)
}

async fn secret(
    zone: &Zone,
    cx: Context<'_>,
    request: Request<'_>,
) -> Result<Vec<String>, Refusal> {
    let object = request.object();
    let Some(kind) = kind_of(object).filter(|_| request.namespace() == zone.system_namespace)
    else {
        return Ok(Vec::new());
    };
    if request.is("DELETE") {
        return check_deletion(zone, cx, request).map(|()| Vec::new());
    }
    let of_mesh = match kind {
        Kind::GlobalSecret => label(object, MESH).map(|_| "mesh cannot be set on global secret"),
        _ => (request.is("UPDATE")
            && Place::of(kind, object).mesh != Place::of(kind, &request.0["oldObject"]).mesh)
            .then_some(
                "cannot change mesh of the Secret. Delete the Secret first and apply it again.",
            ),
    };
    let of_data = text(&object["data"], "value")
        .is_empty()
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
pub async fn validate_secret(zone: &Zone, cx: Context<'_>, request: &Value) -> Value {
    let request = Request(request);
    request.respond(secret(zone, cx, request).await)
}

/// The mesh that a request needs and the world lacks. kubectl applies a Mesh and its policies
/// faster than a watch brings the Mesh.
pub fn missing_mesh(zone: &Zone, world: &World, request: &Value) -> Option<String> {
    let request = Request(request);
    let key =
        key_of(request.object()).filter(|key| !key.mesh.is_empty() && key.kind != Kind::Secret)?;
    (request.is("CREATE") && !request.is_privileged(zone) && world.mesh(&key.mesh).is_none())
        .then(|| key.mesh.to_string())
}

/// A copy of a world that also has the resources of these objects. They are not validated, and
/// other objects are ignored.
pub fn with_objects(zone: &Zone, world: &World, objects: &[Value]) -> World {
    let resource = |object: &Value| {
        let kind = kind_of(object)?;
        let place = Place::of(kind, object);
        let spec = kinds::spec_of(kind)
            .canonical(&spec_of(kind, object))
            .ok()?;
        let all = owned(
            labels::computed(zone, place, &spec, labels::given(object)).ok()?,
            text(&object["metadata"], "uid"),
        );
        Some(
            Resource::new(place.key(), Json::from_value(&with_defaults(kind, &spec)))
                .with_labels(all),
        )
    };
    objects
        .iter()
        .filter_map(resource)
        .fold(world.clone(), World::with_resource)
}
