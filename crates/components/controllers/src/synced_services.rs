//! MeshServices of other zones. Their spec and labels are the owner's; virtual IP and host names
//! are given by each zone.

use super::{hostnames::Names, vips::Allocator};
use ikada_model::{Json, Kind, Resource};
use ikada_topology::is_from_global;
use ikada_world::{Op, Put, World};
use serde_json::json;
use std::sync::Arc;

/// Those of a mesh.
pub fn of_mesh<'w>(
    world: &'w World,
    mesh: &str,
) -> impl Iterator<Item = &'w Arc<Resource>> + use<'w> {
    world
        .list_in(Kind::MeshService, mesh)
        .filter(|r| is_from_global(r))
}

/// What has to be written so that one has the status that it should have.
pub fn plan(
    service: &Resource,
    names: &Names,
    vips: &mut Allocator,
    notes: &mut Vec<String>,
) -> Option<Op> {
    let mut status = json!({"tls": {}, "dataplaneProxies": {}});
    let stored = service.status.parsed();
    if let Some(list) = vips.keep_or_allocate(&service.key, &stored, notes) {
        status["vips"] = list;
    }
    let (addresses, generators) = names.status(Kind::MeshService, service.name());
    for (field, list) in [
        ("addresses", json!(addresses)),
        ("hostnameGenerators", json!(generators)),
    ] {
        if list != json!([]) {
            status[field] = list;
        }
    }
    (stored != status).then(|| {
        Op::Put(Put {
            status: Some(Json::from_value(&status)),
            ..Put::replacing(service, service.spec.clone())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            changes::Touched,
            mesh_services::{self, Context},
            testing::{apply, dataplane, labelled, put},
        },
        *,
    };
    use ikada_model::{Timestamp, labels};
    use std::time::Duration;

    fn planned(world: &World, zone: &str) -> Vec<Op> {
        let mut vips = Allocator::new("241.0.0.0/8").unwrap();
        vips.reserve(crate::vips::stored(world, Kind::MeshService));
        mesh_services::plan(
            world,
            "m",
            &Touched::Whole,
            &Context {
                zone,
                now: Timestamp::from_millis(2_000_000),
                grace: Duration::ZERO,
                by_workload: false,
                custom_selectors: &[],
            },
            &mut vips,
        )
        .ops
    }

    #[test]
    fn a_service_of_another_zone_gets_a_status_and_nothing_else() {
        let marks = [
            (labels::ORIGIN, "global"),
            (labels::ZONE, "west"),
            (labels::DISPLAY_NAME, "web"),
            (labels::MANAGED_BY, "meshservice-generator"),
        ];
        let spec = json!({
            "state": "Unavailable",
            "selector": {"dataplaneTags": {"kuma.io/service": "web"}},
        });
        let generator = json!({
            "selector": {"meshService": {"matchLabels": {}}},
            "template": "{{ .DisplayName }}.{{ .Zone }}",
        });
        let mut world = apply(
            &World::empty(),
            vec![
                put(
                    Kind::Mesh,
                    "",
                    "m",
                    json!({"meshServices": {"mode": "Exclusive"}}),
                ),
                put(Kind::HostnameGenerator, "", "g", generator),
                labelled(put(Kind::MeshService, "m", "web-x", spec.clone()), &marks),
                dataplane("a", "web", 80),
            ],
        );
        // Addresses stay when the zone is renamed.
        for zone in ["default", "east"] {
            world = apply(&world, planned(&world, zone));
            assert!(planned(&world, zone).is_empty());
            let [far, near] =
                ["web-x", "web"].map(|name| world.find(Kind::MeshService, "m", name).unwrap());
            assert_eq!((far.spec.value(), far.labels.len()), (&spec, marks.len()));
            let found = [far, near]
                .map(|r| r.status.value())
                .map(|s| [&s["vips"][0]["ip"], &s["addresses"][0]["hostname"]]);
            assert_eq!(
                json!(found),
                json!([
                    ["241.131.197.108", "web.west"],
                    ["241.14.157.226", format!("web.{zone}")]
                ])
            );
        }
    }
}
