//! The count of certificates of each legacy service (`kuma.io/service`) in a PERMISSIVE mesh. It
//! decides when a client speaks mTLS.

use super::proxy_facts::proxy_facts;
use ikada_model::{
    Dataplane, Json, Key, Kind, Mesh, Resource,
    kinds::service_insight::ServiceInsight,
    mesh::{MeshServicesMode, TlsMode},
};
use ikada_policy::{
    budget,
    derived::{Item, SYNCED_RECORD_BYTES, distribute, write_records},
};
use ikada_topology::is_from_global;
use ikada_world::{Expect, Op, World};
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, sync::Arc};

#[derive(Default)]
struct Count {
    online: u32,
    offline: u32,
    issued: BTreeMap<String, u32>,
}

/// Only where a client has to know whether a service can terminate mTLS.
pub fn wants_insight(mesh: &Mesh) -> bool {
    mesh.mesh_services.mode != MeshServicesMode::Exclusive
        && mesh
            .enabled_backend()
            .is_some_and(|b| b.mode == TlsMode::Permissive)
}

/// The first record has Kuma's name. Ikada reads every ServiceInsight of a mesh.
fn insight_key(mesh: &str, number: usize) -> Key {
    Key::new(
        Kind::ServiceInsight,
        mesh,
        &if number == 0 {
            format!("all-services-{mesh}")
        } else {
            format!("more-services-{number}")
        },
    )
}

/// The operations that store these services as the ServiceInsights of a mesh.
pub fn store_insight(world: &World, mesh: &str, services: Map<String, Value>) -> Vec<Op> {
    let stored: Vec<_> = (0..)
        .map_while(|number| world.get(&insight_key(mesh, number)))
        .collect();
    let records = stored
        .iter()
        .enumerate()
        .filter_map(|(number, record)| Some((number, record.view::<ServiceInsight>()?)));
    let record_of: BTreeMap<&str, usize> = records
        .flat_map(|(number, record)| {
            record
                .services
                .keys()
                .map(move |name| (name.as_str(), number))
        })
        .collect();
    let items = services.into_iter().map(|(name, counts)| Item {
        bytes: json!(name).to_string().len() + counts.to_string().len() + 2,
        record: record_of.get(name.as_str()).copied(),
        value: (name, counts),
    });
    let spec = |services: Vec<(String, Value)>| {
        Json::from_value(&json!({"services": Map::from_iter(services)}))
    };
    let specs: Vec<Json> = distribute(items.collect(), SYNCED_RECORD_BYTES)
        .into_iter()
        .map(spec)
        .collect();
    write_records(world, mesh, |number| insight_key(mesh, number), &specs)
}

/// What has to be written so that the ServiceInsights of a mesh are as they should be.
pub fn plan_insight(world: &World, mesh: &Arc<Resource>) -> Vec<Op> {
    let name = mesh.name();
    // A global counts for all zones.
    if world
        .get(&insight_key(name, 0))
        .is_some_and(|r| is_from_global(r))
    {
        let own = (1..)
            .map_while(|number| world.get(&insight_key(name, number)))
            .filter(|r| !is_from_global(r));
        return own
            .map(|r| Op::Delete {
                key: r.key.clone(),
                expect: Expect::Version(r.version),
            })
            .collect();
    }
    if !mesh.view::<Mesh>().is_some_and(wants_insight) {
        return store_insight(world, name, Map::new());
    }
    let mut services: BTreeMap<String, Count> = BTreeMap::new();
    for r in world.list_in(Kind::Dataplane, name) {
        let Some(dp) = r.view::<Dataplane>() else {
            continue;
        };
        let insight = world.find(Kind::DataplaneInsight, name, r.name());
        let (online, backend) = insight.map_or((false, ""), |i| {
            (proxy_facts(i).online, proxy_facts(i).issuer)
        });
        for service in dp.services() {
            if !services.get(&service).is_some_and(|count| {
                count.issued.keys().any(|known| known == backend) || backend.is_empty()
            }) {
                budget::for_kind(Kind::Dataplane, || {
                    budget::bytes(2048 + 4 * (service.len() + backend.len()))
                });
            }
            let count = services.entry(service).or_default();
            *if online {
                &mut count.online
            } else {
                &mut count.offline
            } += 1;
            if !backend.is_empty() {
                *count.issued.entry(backend.to_owned()).or_default() += 1;
            }
        }
    }
    store_insight(
        world,
        name,
        services
            .into_iter()
            .map(|(service, count)| (service, count.to_json()))
            .collect(),
    )
}

impl Count {
    fn to_json(&self) -> Value {
        let status = match (self.online, self.offline) {
            (0, _) => "offline",
            (_, 0) => "online",
            _ => "partially_degraded",
        };
        json!({
            "status": status,
            "dataplanes": {"online": self.online, "offline": self.offline},
            "issuedBackends": self.issued,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{apply, dataplane, put};

    #[test]
    fn certificates_are_counted_where_mtls_is_permissive() {
        let mesh = |mode: &str| {
            put(
                Kind::Mesh,
                "",
                "m",
                json!({
                    "mtls": {
                        "enabledBackend": "ca",
                        "backends": [{"name": "ca", "type": "builtin", "mode": mode}],
                    },
                }),
            )
        };
        let insight = |name: &str| {
            put(
                Kind::DataplaneInsight,
                "m",
                name,
                json!({
                    "subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}],
                    "mTLS": {"issuedBackend": "ca"},
                }),
            )
        };
        let w = apply(
            &World::empty(),
            vec![
                mesh("STRICT"),
                dataplane("a", "web", 80),
                dataplane("b", "web", 80),
                insight("a"),
            ],
        );
        assert!(plan_insight(&w, w.mesh("m").unwrap()).is_empty());
        let w = apply(&w, vec![mesh("PERMISSIVE")]);
        let w = apply(&w, plan_insight(&w, w.mesh("m").unwrap()));
        let services = &w
            .find(Kind::ServiceInsight, "m", "all-services-m")
            .unwrap()
            .spec
            .value()["services"];
        assert_eq!(
            services["web"],
            json!({
                "status": "partially_degraded",
                "dataplanes": {"online": 1, "offline": 1},
                "issuedBackends": {"ca": 1},
            })
        );
        assert!(plan_insight(&w, w.mesh("m").unwrap()).is_empty());
        let w = apply(&w, vec![mesh("STRICT")]);
        assert!(matches!(
            plan_insight(&w, w.mesh("m").unwrap())[..],
            [Op::Delete { .. }]
        ));
    }
}
