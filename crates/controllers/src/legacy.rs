//! What clients of legacy services (`kuma.io/service`) need beside the dataplanes: virtual addresses for transparent proxying, and in a PERMISSIVE
//! mesh the count of certificates, which decides when a client speaks mTLS.

use super::{
    Touched,
    mesh_services::{NO_PORT, is_local, proxy_facts},
    synced_services::is_synced,
    vips::Allocator,
};
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Mesh, Resource,
    dataplane::State,
    kinds::{external_service::ExternalService, zone_ingress::ZoneIngress},
    labels::TAG_SERVICE,
    mesh::{MeshServicesMode, TlsMode},
};
use ikada_world::{Expect, Op, Put, World};
use serde_json::{Map, Value, json};
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

/// Addresses of legacy services. Each mesh has the whole CIDR.
pub struct LegacyVips {
    cidr: String,
    meshes: HashMap<Arc<str>, Addresses>,
}

struct Addresses {
    allocator: Allocator,
    /// The services that the stored view was right for, their ports, and its version. It is only read again when one of both is another.
    right: Option<(u64, BTreeMap<Arc<str>, u32>)>,
}

/// Name of the resource of kind Config that has the addresses of a mesh.
fn view_name(mesh: &str) -> String {
    format!("kuma-{mesh}-dns-vips")
}

/// Key of a service in the stored view; other entries begin with another number.
fn entry_key(service: &str) -> String {
    format!("0:{service}")
}

impl LegacyVips {
    /// For an IPv4 CIDR such as `240.0.0.0/4`. Errors are texts for people.
    pub fn new(cidr: &str) -> Result<Self, String> {
        Allocator::new(cidr)?;
        Ok(LegacyVips { cidr: cidr.to_owned(), meshes: HashMap::new() })
    }

    /// Another node may have handed out addresses meanwhile.
    pub fn start_over(&mut self) {
        self.meshes.clear();
    }

    /// What has to be written so that every service that clients can reach has an address. Services that are gone lose theirs; it is not given to
    /// another one while this node leads.
    pub fn plan(&mut self, world: &World, mesh: &Arc<Resource>, part: &Touched, zone: &str, notes: &mut Vec<String>) -> Option<Op> {
        let name = mesh.name();
        let key = Key::new(Kind::Config, "", &view_name(name));
        let stored = world.get(&key);
        let right = self.meshes.get(name).and_then(|m| m.right.as_ref());
        let right = right.filter(|(version, _)| stored.is_some_and(|r| r.version == *version)).map(|(_, services)| services);
        if let (Some(services), Touched::Services(touched)) = (right, part)
            && touched.iter().all(|s| services.get(s.as_str()).copied() == offered_port(world, name, s, zone))
        {
            return None;
        }
        let elsewhere = ingresses(world, zone).flat_map(|i| i.services(name)).chain(external_services(world, name).map(ExternalService::service));
        let services = world.services(name).cloned().chain(elsewhere.map(Arc::from));
        let offered: BTreeMap<_, _> = services.filter_map(|s| offered_port(world, name, &s, zone).map(|port| (s, port))).collect();
        if right == Some(&offered) {
            return None;
        }
        let text = stored.and_then(|r| r.spec.value().get("config")?.as_str());
        let before: Map<String, Value> = text.and_then(|t| serde_json::from_str(t).ok()).unwrap_or_default();
        let Addresses { allocator, right } = match self.meshes.get_mut(name) {
            Some(known) => known,
            None => {
                let mut new = Allocator::new(&self.cidr).ok()?;
                new.start_over(before.values().filter_map(|entry| entry.get("address")?.as_str()));
                self.meshes.entry(name.into()).or_insert(Addresses { allocator: new, right: None })
            }
        };
        *right = None;
        let mut missing = false;
        let mut view = Map::new();
        for (service, port) in &offered {
            let entry_key = entry_key(service);
            // Another CIDR than before: what is outside of it gets a new address.
            let known = before.get(&entry_key).and_then(|e| e.get("address")?.as_str()).filter(|a| allocator.reserve(a));
            match known.map(str::to_owned).or_else(|| allocator.allocate(&Key::new(Kind::ServiceInsight, name, service))) {
                Some(address) => {
                    let outbound = json!({"Port": port, "TagSet": {TAG_SERVICE: &**service}, "Origin": "service"});
                    view.insert(entry_key, json!({"address": address, "outbounds": [outbound]}));
                }
                None => {
                    missing = true;
                    notes.push(format!("no virtual IP is left for service {service:?}: widen dnsServer.CIDR"));
                }
            }
        }
        if view == before {
            *right = stored.filter(|_| !missing).map(|r| (r.version, offered));
            return None;
        }
        let spec = Json::from_value(&json!({"config": Value::Object(view).to_string()}));
        Some(Op::Put(Put { owner: Some(mesh.key.clone()), expect: unchanged(stored), ..Put::new(key, Labels::new(), spec) }))
    }
}

fn unchanged(stored: Option<&Arc<Resource>>) -> Expect {
    stored.map_or(Expect::Absent, |r| Expect::Version(r.version))
}

/// Those of other zones.
fn ingresses<'w>(world: &'w World, zone: &'w str) -> impl Iterator<Item = &'w ZoneIngress> {
    world.list(Kind::ZoneIngress).filter_map(|r| r.view::<ZoneIngress>()).filter(move |ingress| ingress.is_remote(zone))
}

/// They are reached by way of an egress alone.
fn external_services<'w>(world: &'w World, mesh: &str) -> impl Iterator<Item = &'w ExternalService> + use<'w> {
    let by_egress = world.mesh(mesh).and_then(|m| m.view::<Mesh>()).is_some_and(|m| m.routing.zone_egress);
    world.list_in(Kind::ExternalService, mesh).take_while(move |_| by_egress).filter_map(|r| r.view())
}

/// The port that clients dial beside the usual one, else 0; `None` when nobody offers the service.
fn offered_port(world: &World, mesh: &str, service: &str, zone: &str) -> Option<u32> {
    let external = external_services(world, mesh).filter(|s| s.service() == service).find_map(ExternalService::host_and_port);
    let in_mesh = || is_offered(world, mesh, service, zone) || ingresses(world, zone).any(|i| i.offers(mesh, service).next().is_some());
    external.map(|(_, port)| port).or_else(|| in_mesh().then_some(0))
}

/// A local dataplane has an inbound for the service.
fn is_offered(world: &World, mesh: &str, service: &str, zone: &str) -> bool {
    world.dataplanes_of_service(mesh, service).filter(|r| is_local(r, zone)).filter_map(|r| r.view::<Dataplane>()).any(|dp| {
        let inbounds = &dp.networking.inbound;
        inbounds.iter().any(|i| i.state != State::Ignored && i.port != NO_PORT && i.service() == Some(service))
    })
}

#[derive(Default)]
struct Count {
    online: u32,
    offline: u32,
    issued: BTreeMap<String, u32>,
}

/// Only where a client has to know whether a service can terminate mTLS.
pub fn wants_insight(mesh: &Mesh) -> bool {
    mesh.mesh_services.mode != MeshServicesMode::Exclusive && mesh.enabled_backend().is_some_and(|b| b.mode == TlsMode::Permissive)
}

/// What has to be written so that the ServiceInsight of a mesh is as it should be.
pub fn plan_insight(world: &World, mesh: &Arc<Resource>) -> Option<Op> {
    let name = mesh.name();
    let key = Key::new(Kind::ServiceInsight, name, &format!("all-services-{name}"));
    let stored = world.get(&key);
    // A stock global counts for all zones.
    if stored.is_some_and(|r| is_synced(r)) {
        return None;
    }
    if !mesh.view::<Mesh>().is_some_and(wants_insight) {
        return stored.map(|r| Op::Delete { key, expect: Expect::Version(r.version) });
    }
    let mut services: BTreeMap<String, Count> = BTreeMap::new();
    for r in world.list_in(Kind::Dataplane, name) {
        let Some(dp) = r.view::<Dataplane>() else { continue };
        let insight = world.find(Kind::DataplaneInsight, name, r.name());
        let (online, backend) = insight.map_or((false, ""), |i| (proxy_facts(i).online, proxy_facts(i).issuer));
        for service in dp.services() {
            let count = services.entry(service).or_default();
            *if online { &mut count.online } else { &mut count.offline } += 1;
            if !backend.is_empty() {
                *count.issued.entry(backend.to_owned()).or_default() += 1;
            }
        }
    }
    let services: Map<String, Value> = services.into_iter().map(|(service, count)| (service, count.to_json())).collect();
    let spec = Json::from_value(&json!({ "services": services }));
    let same = stored.is_some_and(|r| r.spec == spec);
    (!same).then(|| Op::Put(Put { owner: Some(mesh.key.clone()), expect: unchanged(stored), ..Put::new(key, Labels::new(), spec) }))
}

impl Count {
    fn to_json(&self) -> Value {
        let status = match (self.online, self.offline) {
            (0, _) => "offline",
            (_, 0) => "online",
            _ => "partially_degraded",
        };
        json!({"status": status, "dataplanes": {"online": self.online, "offline": self.offline}, "issuedBackends": self.issued})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{apply, dataplane, put};

    fn plan(vips: &mut LegacyVips, world: &World) -> Option<Op> {
        vips.plan(world, world.mesh("m").unwrap(), &Touched::Whole, "default", &mut Vec::new())
    }
    fn view(world: &World) -> Value {
        let config = world.find(Kind::Config, "", "kuma-m-dns-vips").unwrap();
        serde_json::from_str(config.spec.value()["config"].as_str().unwrap()).unwrap()
    }

    #[test]
    fn services_of_other_zones_and_behind_an_egress_have_addresses() {
        let ingress = |name, zone: &str| {
            put(Kind::ZoneIngress, "", name, json!({"zone": zone, "availableServices": [{"mesh": "m", "tags": {TAG_SERVICE: name}}]}))
        };
        let db = put(Kind::ExternalService, "m", "db", json!({"networking": {"address": "db.example:5432"}, "tags": {TAG_SERVICE: "db"}}));
        let mesh = put(Kind::Mesh, "", "m", json!({"routing": {"zoneEgress": true}}));
        let w = apply(&World::empty(), vec![mesh, db, ingress("far", "west"), ingress("gone", "")]);
        let view = view(&apply(&w, vec![plan(&mut LegacyVips::new("240.0.0.0/4").unwrap(), &w).unwrap()]));
        let ports: Value = view.as_object().unwrap().iter().map(|(key, entry)| json!([key, entry["outbounds"][0]["Port"]])).collect();
        assert_eq!(ports, json!([["0:db", 5432], ["0:far", 0]]));
    }

    #[test]
    fn every_service_has_an_address_and_keeps_it() {
        let mut vips = LegacyVips::new("240.0.0.0/4").unwrap();
        let w = apply(
            &World::empty(),
            vec![put(Kind::Mesh, "", "m", json!({})), dataplane("a", "web", 80), dataplane("b", "db", 81), dataplane("c", "idle", NO_PORT)],
        );
        let w = apply(&w, vec![plan(&mut vips, &w).unwrap()]);
        let entry = |address: &str, service: &str| json!({"address": address, "outbounds": [{"Port": 0, "TagSet": {"kuma.io/service": service}, "Origin": "service"}]});
        assert_eq!(view(&w), json!({"0:db": entry("240.0.0.0", "db"), "0:web": entry("240.0.0.1", "web")}));
        assert!(plan(&mut vips, &w).is_none(), "nothing to do the second time");
        assert!(plan(&mut vips, &w).is_none(), "nor the third");
        let gone = apply(&w, vec![Op::Delete { key: Key::new(Kind::Config, "", "kuma-m-dns-vips"), expect: Expect::Any }]);
        let again = apply(&gone, vec![plan(&mut vips, &gone).unwrap()]);
        assert_eq!(view(&again)["0:web"], entry("240.0.0.1", "web"), "a service that lost its address gets the same one");

        let w = apply(&w, vec![Op::Delete { key: Key::new(Kind::Dataplane, "m", "b"), expect: Expect::Any }, dataplane("d", "api", 82)]);
        let mut elsewhere = LegacyVips::new("240.0.0.0/4").unwrap();
        let there = apply(&w, vec![plan(&mut elsewhere, &w).unwrap()]);
        assert_eq!(
            view(&there),
            json!({"0:api": entry("240.0.0.2", "api"), "0:web": entry("240.0.0.1", "web")}),
            "another leader knows what is taken"
        );

        let mut moved = LegacyVips::new("10.0.0.0/8").unwrap();
        let there = apply(&w, vec![plan(&mut moved, &w).unwrap()]);
        assert_eq!(view(&there)["0:web"]["address"], "10.0.0.1");
    }

    #[test]
    fn certificates_are_counted_where_mtls_is_permissive() {
        let mesh = |mode: &str| {
            put(Kind::Mesh, "", "m", json!({"mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin", "mode": mode}]}}))
        };
        let insight = |name: &str| {
            put(
                Kind::DataplaneInsight,
                "m",
                name,
                json!({"subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}], "mTLS": {"issuedBackend": "ca"}}),
            )
        };
        let w = apply(&World::empty(), vec![mesh("STRICT"), dataplane("a", "web", 80), dataplane("b", "web", 80), insight("a")]);
        assert!(plan_insight(&w, w.mesh("m").unwrap()).is_none());
        let w = apply(&w, vec![mesh("PERMISSIVE")]);
        let w = apply(&w, vec![plan_insight(&w, w.mesh("m").unwrap()).unwrap()]);
        let services = &w.find(Kind::ServiceInsight, "m", "all-services-m").unwrap().spec.value()["services"];
        assert_eq!(services["web"], json!({"status": "partially_degraded", "dataplanes": {"online": 1, "offline": 1}, "issuedBackends": {"ca": 1}}));
        assert!(plan_insight(&w, w.mesh("m").unwrap()).is_none());
        let w = apply(&w, vec![mesh("STRICT")]);
        assert!(matches!(plan_insight(&w, w.mesh("m").unwrap()), Some(Op::Delete { .. })));
    }
}
