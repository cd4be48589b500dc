//! Creates the default Mesh, and the default policies of each Mesh, as custom resources. Each is
//! created once, and is the user's from then on.

use crate::{
    api::ApiError,
    guard::{Guard, Record},
    leader::{Leader, retry},
    object::{MESHES, collection, meta},
    watch::{self, Update, Watch},
};
use ikada_k8s_resources::{API_VERSION, DEFAULTS_GENERATED, default_policies, is_copy, key_of};
use ikada_model::Json;
use serde_json::{Value, json};

const DEFAULT: &str = "default";

fn unless_it_exists(created: Result<Value, ApiError>) -> Result<(), ApiError> {
    created
        .map(drop)
        .or_else(|error| if error.is(409) { Ok(()) } else { Err(error) })
}

async fn create_mesh(leader: &Leader) -> Result<(), String> {
    leader
        .until(|guard| guard.is_open() && guard.has_policies)
        .await;
    let runtime = &leader.runtime;
    let world = leader.runtime.store.world();
    let Some(mut record) = Record::of(&world).filter(|record| !record.has_default_mesh) else {
        return Ok(());
    };
    if runtime.creates_default_mesh && world.mesh(DEFAULT).is_none() {
        let mesh = json!({
            "apiVersion": API_VERSION,
            "kind": MESHES.kind,
            "metadata": {"name": DEFAULT},
            "spec": {},
        });
        unless_it_exists(runtime.api.create(MESHES, "", &mesh).await)
            .map_err(|error| error.to_string())?;
    }
    record.has_default_mesh = true;
    record
        .write(&*runtime.store)
        .await
        .map_err(|error| error.to_string())
}

fn lacks_policies(leader: &Leader, mesh: &Value) -> bool {
    !mesh.is_null()
        && mesh["metadata"]["annotations"][DEFAULTS_GENERATED] != "true"
        && !is_copy(&leader.zone, mesh)
}

async fn create_policies(leader: &Leader, name: &str) -> Result<(), ApiError> {
    leader.until(Guard::is_open).await;
    let api = &leader.runtime.api;
    // The watch may be behind, and a policy that its user has deleted since must not come back.
    let Some(mesh) = api
        .get(MESHES, "", name)
        .await?
        .filter(|mesh| lacks_policies(leader, mesh))
    else {
        return Ok(());
    };
    for mut policy in default_policies(&leader.zone, &mesh) {
        let Some((kind, collection)) =
            key_of(&policy).and_then(|key| Some((key.kind, collection(key.kind)?)))
        else {
            continue;
        };
        // A mesh that the zone had before it served this cluster has them already.
        if leader
            .runtime
            .store
            .world()
            .find(kind, name, meta(&policy, "name"))
            .is_some()
        {
            continue;
        }
        policy["metadata"]["ownerReferences"] = json!([{
            "apiVersion": API_VERSION,
            "kind": MESHES.kind,
            "name": name,
            "uid": meta(&mesh, "uid"),
        }]);
        match unless_it_exists(
            api.create(collection, meta(&policy, "namespace"), &policy)
                .await,
        ) {
            Err(error) if error.is(422) => {
                tracing::warn!(mesh = name, %error, "a default policy was not created")
            }
            other => other?,
        }
    }
    api.merge(
        MESHES,
        "",
        name,
        &json!({"metadata": {"annotations": {DEFAULTS_GENERATED: "true"}}}),
    )
    .await
    .map(drop)
}

pub async fn run(leader: &Leader) {
    if leader.zone.admission.mode.is_federated() {
        return std::future::pending().await;
    }
    let mut updates = watch::start(&leader.runtime.api, [Watch::all(MESHES)]);
    while let Some((_, update)) = updates.recv().await {
        let meshes = match update {
            Update::Listed { objects, .. } => {
                retry("create the default Mesh", || create_mesh(leader)).await;
                objects.iter().map(Json::parsed).collect()
            }
            Update::Applied(mesh) => vec![mesh],
            _ => continue,
        };
        for mesh in meshes.iter().filter(|mesh| lacks_policies(leader, mesh)) {
            retry("create the default policies", || {
                create_policies(leader, meta(mesh, "name"))
            })
            .await;
        }
    }
}
