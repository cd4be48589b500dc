//! Stores the state of Kuma that does not follow from the cluster's other objects: the virtual IPs,
//! which applications have cached, and which certificate each proxy has.

use super::{
    Obstacle,
    completeness::{stored, system_objects},
};
use crate::{api::CONFIG_MAPS, leader::Leader, object::collection};
use ikada_admission::import::{Import, vip};
use ikada_k8s_resources::{Object, lenient};
use ikada_model::{Json, Kind, Resource};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

/// The most resources in one command.
const BATCH: usize = 100;
const MAX_INSIGHT_BYTES: usize = 4096;

/// The part of a DataplaneInsight's `mTLS` that decides how clients call the proxy.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Backends {
    issued_backend: String,
    supported_backends: Vec<String>,
}

#[derive(Deserialize)]
struct Entry {
    address: String,
}

/// Reads Kuma's table of a mesh. Its keys are `0:SERVICE`, `1:HOST` and `2:HOST`.
fn of_table(mesh: &str, table: &str) -> Import {
    let mut import = Import::default();
    let entries: BTreeMap<String, Entry> = serde_json::from_str(table).unwrap_or_default();
    for (key, entry) in entries {
        let address = entry.address.parse::<Ipv4Addr>().ok();
        let Some(((kind, name), address)) = key.split_once(':').zip(address) else {
            continue;
        };
        let by_mesh = match kind {
            "0" => &mut import.service_vips,
            // A ClusterIP is its own address.
            _ if name.parse::<IpAddr>().is_ok() => continue,
            _ => &mut import.host_vips,
        };
        let by_name = by_mesh.entry(mesh.to_owned()).or_default();
        by_name.insert(name.to_owned(), address);
    }
    import
}

/// The addresses of services without a MeshService, and of the host names of legacy policies.
async fn legacy_imports(leader: &Leader) -> Result<Vec<Import>, Obstacle> {
    let world = leader.runtime.store.world();
    let system = &leader.zone.system_namespace;
    let mut imports = Vec::new();
    for mesh in world.list(Kind::Mesh) {
        let name = format!("kuma-{}-dns-vips", mesh.name());
        // The store has a table of that name for each mesh that needs one.
        if world.find(Kind::Config, "", &name).is_none() {
            continue;
        }
        let found = leader.runtime.api.get(CONFIG_MAPS, system, &name).await?;
        let table =
            found.and_then(|found| lenient::read::<ConfigMap>(&found).data?.remove("config"));
        imports.extend(table.map(|table| of_table(mesh.name(), &table)));
    }
    Ok(imports)
}

/// The stored services whose object has another address in its status, each with that status.
async fn readdressed_services(leader: &Leader) -> Result<Vec<Resource>, Obstacle> {
    let mut services = Vec::new();
    for kind in Kind::all().filter(|kind| kind.descriptor().is_destination()) {
        let objects = system_objects(leader, kind).await?;
        let world = leader.runtime.store.world();
        for object in objects {
            if let Some((resource, address)) = stored(&world, &object).zip(vip(&object.status))
                && !ikada_k8s_workloads::is_derived(resource)
                && vip(&world.status_of(resource)) != Some(address)
            {
                let mut service = Resource::clone(resource);
                service.status = Json::from_value(&object.status);
                services.push(service);
            }
        }
    }
    Ok(services)
}

/// Without these, clients in a permissive mesh would call in plain text until each server's proxy
/// has reconnected.
async fn certificates(leader: &Leader) -> Result<Vec<Resource>, Obstacle> {
    let proxies = leader.sidecars.lock().proxies();
    let namespaces: BTreeSet<&str> = proxies.iter().map(|it| it.namespace.as_str()).collect();
    let mut insights = Vec::new();
    let Some(collection) = collection(Kind::DataplaneInsight) else {
        return Ok(insights);
    };
    for namespace in namespaces {
        for object in leader.runtime.api.list(collection, namespace, "").await? {
            let object = Object::of(&object);
            let backends: Backends = lenient::read(&object.status["mTLS"]);
            let spec = Json::from_value(&json!({"mTLS": backends}));
            if !backends.issued_backend.is_empty() && spec.text().len() <= MAX_INSIGHT_BYTES {
                insights.extend(object.key().map(|key| Resource::new(key, spec)));
            }
        }
    }
    let world = leader.runtime.store.world();
    insights.retain(|insight| {
        let certificate = |of: &Resource| lenient::read::<Backends>(&of.spec.parsed()["mTLS"]);
        let stored = world.get(&insight.key);
        stored.is_none_or(|stored| certificate(stored) != certificate(insight))
    });

    Ok(insights)
}

/// Returns whether it has written anything.
pub(super) async fn adopt(leader: &Leader) -> Result<bool, Obstacle> {
    let store = &leader.runtime.store;
    let mut imports = legacy_imports(leader).await?;
    let mut resources = readdressed_services(leader).await?;
    resources.extend(certificates(leader).await?);
    imports.extend(resources.chunks(BATCH).map(|batch| Import {
        resources: batch.to_vec(),
        ..Import::default()
    }));
    for import in &imports {
        let mode = leader.zone.admission.mode;
        let ops = import
            .ops(mode, &store.world(), ikada_model::now())
            .map_err(|error| Obstacle::Inheritance(error.to_string()))?;
        store
            .propose_ops(ops)
            .await
            .map_err(|error| Obstacle::Inheritance(error.to_string()))?;
    }
    Ok(!imports.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kumas_table_gives_the_addresses_of_services_and_host_names() {
        let table = r#"{
            "0:web_shop_svc_80": {"address": "240.0.0.7", "outbounds": []},
            "1:10.96.0.9": {"address": "10.96.0.9"},
            "1:example.org": {"address": "240.0.0.8"},
            "2:web.internal": {"address": "no address"}
        }"#;
        let import = of_table("old", table);
        let only = |name: &str, last| BTreeMap::from([(name.to_owned(), [240, 0, 0, last].into())]);
        assert_eq!(import.service_vips["old"], only("web_shop_svc_80", 7));
        assert_eq!(import.host_vips["old"], only("example.org", 8));
        assert!(of_table("old", "[").service_vips.is_empty());
    }
}
