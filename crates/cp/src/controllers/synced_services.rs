//! MeshServices of other zones. Their spec and labels are the owner's; virtual IP and host names are given by each zone (reference: multi-zone
//! contract §2.7).

use super::{hostnames::Names, vips::Allocator};
use ikada_model::{Json, Kind, Resource, labels};
use ikada_world::{Expect, Op, Put, World};
use serde_json::{Value, json};
use std::sync::Arc;

/// It came from the global.
pub fn is_synced(resource: &Resource) -> bool {
    resource.label(labels::ORIGIN) == Some("global")
}

/// Those of a mesh.
pub fn of_mesh<'w>(world: &'w World, mesh: &str) -> impl Iterator<Item = &'w Arc<Resource>> + use<'w> {
    world.list_in(Kind::MeshService, mesh).filter(|r| is_synced(r))
}

/// What has to be written so that one has the status that it should have.
pub fn plan(service: &Resource, names: &Names, vips: &mut Allocator, notes: &mut Vec<String>) -> Option<Op> {
    let mut status = json!({"tls": {}, "dataplaneProxies": {}});
    match service.status.value().pointer("/vips/0/ip").and_then(Value::as_str).map(str::to_owned).or_else(|| vips.allocate(&service.key)) {
        Some(ip) => status["vips"] = json!([{ "ip": ip }]),
        None if vips.is_empty() => {}
        None => notes.push(format!("no virtual IP is left for {}: widen ipam.meshService.cidr", service.key)),
    }
    let (addresses, generators) = names.status(Kind::MeshService, service.name());
    for (field, list) in [("addresses", json!(addresses)), ("hostnameGenerators", json!(generators))] {
        if list != json!([]) {
            status[field] = list;
        }
    }
    (*service.status.value() != status).then(|| {
        let unchanged = Put::new(service.key.clone(), service.labels.clone(), service.spec.clone());
        Op::Put(Put { status: Some(Json::from_value(&status)), expect: Expect::Version(service.version), ..unchanged })
    })
}
