//! Creates the default Mesh with the permissions of `defaults.resources`, and the default policies
//! of each Mesh, as custom resources. Each is created once, and is the user's from then on. The
//! default policies are created again only if they went with the system namespace.

use crate::{
    api::{ApiError, NAMESPACES},
    guard::{Guard, Record},
    leader::{Leader, retry},
    object::{MESHES, collection},
    watch::{self, Update, Watch},
};
use ikada_k8s_resources::{
    API_VERSION, DEFAULTS_GENERATED, Metadata, Object, default_policies,
    metadata::{OwnerReference, set_owner},
    write,
};
use ikada_model::{
    Kind, Labels,
    mesh::{BEHAVIOUR_LABELS, shown_labels},
};
use ikada_world::ProposeError;
use serde_json::{Value, json};

const DEFAULT: &str = "default";
/// An annotation of a Mesh that is older than the system namespace. It has the uid of the namespace
/// in which the default policies were created.
const DEFAULTS_NAMESPACE: &str = "ikada.io/defaults-namespace";

#[derive(Debug, thiserror::Error)]
enum CreateMeshError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Store(#[from] ProposeError),
}

/// The Mesh comes last, so that the next leader finishes what this one has begun.
async fn create_mesh_objects(leader: &Leader) -> Result<(), ApiError> {
    let api = &leader.runtime.api;
    let of_kind = |kind: Kind| {
        let resources = leader.runtime.default_resources.iter();
        resources.filter(move |resource| resource.kind() == kind)
    };
    let (Some(mesh), Some(permissions)) = (
        of_kind(Kind::Mesh).next(),
        collection(Kind::MeshTrafficPermission),
    ) else {
        return Ok(());
    };
    // A Mesh that the store lacks may have been rejected, and must not get a permission.
    if api.get(MESHES, "", DEFAULT).await?.is_some() {
        return Ok(());
    }

    let system = &leader.zone.system_namespace;
    let mut created = Vec::new();
    for permission in of_kind(Kind::MeshTrafficPermission) {
        let object = write(system, permission, &Value::Null);
        match api.create(permissions, system, &object).await {
            Ok(object) => created.push(Metadata::of(&object).name),
            Err(error) if error.is(409) => {}
            Err(error) => return Err(error),
        }
    }

    let object = json!({
        "apiVersion": API_VERSION,
        "kind": MESHES.kind,
        "metadata": {"name": DEFAULT, "labels": Labels::clone(&mesh.labels)},
        "spec": mesh.spec.parsed(),
    });
    match api.create(MESHES, "", &object).await {
        // A user's Mesh has arrived meanwhile, and must not get a permission either.
        Err(error) if error.is(409) => {
            for name in created {
                api.delete(permissions, system, &name, None).await?;
            }
            Ok(())
        }
        other => other.map(drop),
    }
}

async fn create_mesh(leader: &Leader) -> Result<(), CreateMeshError> {
    leader
        .until(|guard| guard.is_open() && guard.has_policies)
        .await;
    let runtime = &leader.runtime;
    let world = leader.runtime.store.world();
    let Some(mut record) = Record::of(&world).filter(|record| !record.has_default_mesh) else {
        return Ok(());
    };
    if runtime.creates_default_mesh && world.mesh(DEFAULT).is_none() {
        create_mesh_objects(leader).await?;
    }
    // The store may have been marked as complete meanwhile.
    record = Record::of(&runtime.store.world()).unwrap_or(record);
    record.has_default_mesh = true;
    Ok(record.write(&*runtime.store).await?)
}

/// Both times are RFC 3339 in UTC, so their texts sort alike.
fn is_older(mesh: &Object, system: &Metadata) -> bool {
    mesh.metadata.creation_timestamp < system.creation_timestamp
}

fn lacks_policies(leader: &Leader, system: &Metadata, mesh: &Object) -> bool {
    let were_generated = mesh.metadata.annotation(DEFAULTS_GENERATED) == Some("true");
    let went_with_namespace = is_older(mesh, system)
        && mesh.metadata.annotation(DEFAULTS_NAMESPACE) != Some(system.uid.as_str());
    (!were_generated || went_with_namespace) && !mesh.is_copy(&leader.zone)
}

async fn create_missing_policies(leader: &Leader, meshes: &[Object]) -> Result<(), ApiError> {
    let name = &leader.zone.system_namespace;
    let namespace = leader.runtime.api.get(NAMESPACES, "", name).await?;
    let system = Metadata::of(&namespace.unwrap_or_default());
    for mesh in meshes {
        if lacks_policies(leader, &system, mesh) {
            create_policies(leader, &system, &mesh.metadata.name).await?;
        }
    }
    Ok(())
}

/// The mode and the choices that a Mesh has in the store, or is about to get there.
fn behaviour_labels(leader: &Leader, mesh: &Object) -> Labels {
    let world = leader.runtime.store.world();
    let was_served = mesh.metadata.annotation(DEFAULTS_GENERATED) == Some("true");
    let stored = world.mesh(&mesh.metadata.name).map(|it| &*it.labels);
    let former = stored.or(was_served.then_some(&mesh.metadata.labels));

    let mut labels = mesh.metadata.labels.clone();
    let settings = &leader.zone.admission;
    settings.complete_mesh_labels(&mut labels, former);
    labels.retain(|name, _| BEHAVIOUR_LABELS.contains(&name.as_str()));
    shown_labels(&labels)
}

async fn create_policies(leader: &Leader, system: &Metadata, name: &str) -> Result<(), ApiError> {
    leader.until(Guard::is_open).await;
    let api = &leader.runtime.api;
    // The watch may be behind, and a policy that its user has deleted since must not come back.
    let Some(mesh) = api
        .get(MESHES, "", name)
        .await?
        .map(|mesh| Object::of(&mesh))
        .filter(|mesh| lacks_policies(leader, system, mesh))
    else {
        return Ok(());
    };
    let owner = OwnerReference {
        api_version: API_VERSION.to_owned(),
        kind: MESHES.kind.to_owned(),
        name: name.to_owned(),
        uid: mesh.metadata.uid.clone(),
        controller: None,
    };
    let labels = behaviour_labels(leader, &mesh);
    for mut body in default_policies(&leader.zone, &mesh, &labels) {
        let policy = Object::of(&body);
        let Some((kind, collection)) = policy
            .resource_kind()
            .and_then(|kind| Some((kind, collection(kind)?)))
        else {
            continue;
        };
        // A mesh that the zone had before it served this cluster has them already.
        if leader
            .runtime
            .store
            .world()
            .find(kind, name, &policy.metadata.name)
            .is_some()
        {
            continue;
        }
        set_owner(&mut body, &owner);
        let namespace = &policy.metadata.namespace;
        match api.create(collection, namespace, &body).await {
            Ok(_) => {}
            Err(error) if error.is(409) => {}
            Err(error) if error.is(422) => {
                tracing::warn!(mesh = name, %error, "a default policy was not created")
            }
            Err(error) => return Err(error),
        }
    }
    let mut annotations = json!({DEFAULTS_GENERATED: "true"});
    if is_older(&mesh, system) {
        annotations[DEFAULTS_NAMESPACE] = system.uid.as_str().into();
    }
    // A store that is built again from the objects learns the mode from the labels.
    let mut missing = labels;
    missing.retain(|name, _| !mesh.metadata.labels.contains_key(name));
    let patch = json!({"metadata": {"annotations": annotations, "labels": missing}});
    api.merge(MESHES, "", name, &patch).await.map(drop)
}

pub async fn run(leader: &Leader) {
    if leader.zone.admission.mode.is_federated() {
        return std::future::pending().await;
    }
    let mut updates = watch::start(&leader.runtime.api, [Watch::all(MESHES)]);
    while let Some((_, update)) = updates.recv().await {
        let meshes: Vec<Object> = match update {
            Update::Listed { objects, .. } => {
                retry("create the default Mesh", || create_mesh(leader)).await;
                objects
                    .iter()
                    .map(|mesh| Object::of(&mesh.parsed()))
                    .collect()
            }
            Update::Applied(mesh) => vec![Object::of(&mesh)],
            _ => continue,
        };
        retry("create the default policies", || {
            create_missing_policies(leader, &meshes)
        })
        .await;
    }
}
