//! Gives virtual IPs to legacy services (`kuma.io/service`), to the hosts of ExternalServices, and to the host names of VirtualOutbounds and of
//! cross-mesh gateways.

use super::{
    Touched,
    legacy::unchanged,
    mesh_services::{NO_PORT, is_local},
    vips::Allocator,
};
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Resource, Tags,
    dataplane::State,
    kinds::{
        external_service::ExternalService,
        virtual_outbound::{Templates, VirtualOutbound},
        zone_ingress::ZoneIngress,
    },
    labels::TAG_SERVICE,
};
use ikada_policy::{
    gateway::cross_mesh::entrances,
    legacy::{
        addresses::{self, Entries, HOST, NAME, Port, SERVICE},
        best_rank, sources,
    },
};
use ikada_world::{Op, Put, World};
use serde_json::json;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

/// The most host names that the VirtualOutbounds of a mesh give to one service. Each becomes a listener of every transparent proxy.
const MAX_NAMES: usize = 1000;

/// Stands in for a service in the claims of cross-mesh gateways. It sorts after every service, so a mesh keeps its own host names.
const GATEWAYS: &str = "~";

/// Addresses of legacy services. Each mesh has the whole CIDR.
pub struct LegacyVips {
    cidr: String,
    /// `dnsServer.serviceVipEnabled`. Host names get addresses either way.
    for_services: bool,
    /// `dnsServer.domain`.
    domain: String,
    meshes: HashMap<Arc<str>, Addresses>,
    /// The services that found the CIDR used up, until the caller takes the count.
    pub exhaustions: u64,
}

struct Addresses {
    allocator: Allocator,
    /// The version of the stored view, and the claims that it was right for. It is only read again when one of both changes.
    right: Option<(u64, Claims)>,
}

/// One port of the entry with this key.
#[derive(PartialEq)]
struct Claim {
    key: String,
    port: Port,
}

/// The claims of each service that has any. Of two claims on one port, the first wins.
type Claims = BTreeMap<Arc<str>, Vec<Claim>>;

impl LegacyVips {
    /// For an IPv4 CIDR such as `240.0.0.0/4`. Errors are texts for people.
    pub fn new(cidr: &str, for_services: bool, domain: &str) -> Result<Self, String> {
        Allocator::new(cidr)?;
        Ok(LegacyVips { cidr: cidr.to_owned(), for_services, domain: domain.to_owned(), meshes: HashMap::new(), exhaustions: 0 })
    }

    /// Another node may have handed out addresses meanwhile.
    pub fn start_over(&mut self) {
        self.meshes.clear();
    }

    /// What has to be written so that everything that clients can reach has an address. What is gone loses its address, which is not given to
    /// anything else while this node leads.
    pub fn plan(&mut self, world: &World, mesh: &Arc<Resource>, part: &Touched, zone: &str, notes: &mut Vec<String>) -> Option<Op> {
        let name = mesh.name();
        let key = Key::new(Kind::Config, "", &addresses::config_name(name));
        let stored = world.get(&key);
        let right = self.meshes.get(name).and_then(|m| m.right.as_ref());
        let right = right.filter(|(version, _)| stored.is_some_and(|r| r.version == *version)).map(|(_, claims)| claims);
        let offers = Offers::of(world, name, zone, self.for_services);
        if let (Some(claims), Touched::Services(touched)) = (right, part)
            && touched.iter().all(|s| claims.get(s.as_str()).map_or(&[][..], Vec::as_slice) == offers.claims(s, &mut Vec::new()))
        {
            return None;
        }
        let mut claims = offers.all_claims(notes);
        claims.insert(GATEWAYS.into(), gateway_claims(world, &self.domain));
        if right == Some(&claims) {
            return None;
        }
        let before = stored.map(|config| addresses::entries(config)).unwrap_or_default();
        let Addresses { allocator, right } = match self.meshes.get_mut(name) {
            Some(known) => known,
            None => {
                let mut new = Allocator::new(&self.cidr).ok()?;
                new.start_over(before.values().map(|entry| entry.address.as_str()));
                self.meshes.entry(name.into()).or_insert(Addresses { allocator: new, right: None })
            }
        };
        *right = None;
        let mut view = entries(claims.values().flatten(), notes);
        let wanted = view.len();
        view.retain(|key, entry| {
            let own = key.strip_prefix(HOST).filter(|host| host.parse::<IpAddr>().is_ok());
            // Another CIDR than before: what is outside of it gets a new address.
            let known = own.or_else(|| before.get(key).map(|entry| entry.address.as_str()).filter(|address| allocator.reserve(address)));
            let found = known.map(str::to_owned).or_else(|| allocator.allocate(&Key::new(Kind::ServiceInsight, name, key)));
            notes.extend(found.is_none().then(|| format!("no virtual IP is left for {}: widen dnsServer.CIDR", describe(key))));
            found.map(|address| entry.address = address).is_some()
        });
        self.exhaustions += allocator.take_exhaustions();
        if view == before {
            *right = stored.filter(|_| view.len() == wanted).map(|r| (r.version, claims));
            return None;
        }
        let spec = Json::from_value(&json!({"config": json!(view).to_string()}));
        Some(Op::Put(Put { owner: Some(mesh.key.clone()), expect: unchanged(stored), ..Put::new(key, Labels::new(), spec) }))
    }
}

/// Every mesh has the cross-mesh listeners of all meshes.
fn gateway_claims(world: &World, domain: &str) -> Vec<Claim> {
    let mut all = Vec::new();
    for gateway in world.list(Kind::MeshGateway) {
        for entrance in entrances(gateway, domain) {
            let origin = format!("mesh-gateway:{}:{}:{}", gateway.mesh(), gateway.name(), entrance.host);
            all.push(Claim { key: format!("{NAME}{}", entrance.host), port: Port { port: entrance.port, tag_set: entrance.tags, origin } });
        }
    }
    all
}

fn describe(key: &str) -> String {
    let (kind, name) = key.split_at_checked(SERVICE.len()).unwrap_or_default();
    format!("{} {name:?}", if kind == SERVICE { "service" } else { "host" })
}

/// The entries for these claims, without addresses.
fn entries<'c>(claims: impl Iterator<Item = &'c Claim>, notes: &mut Vec<String>) -> Entries {
    let mut view = Entries::new();
    for Claim { key, port } in claims {
        let ports = &mut view.entry(key.clone()).or_default().outbounds;
        match ports.binary_search_by_key(&port.port, |known| known.port) {
            Err(at) => ports.insert(at, port.clone()),
            Ok(at) if ports[at].tag_set == port.tag_set => {}
            Ok(at) => notes.push(format!(
                "port {} of {} would lead to different instances: {} keeps it, and {} is ignored there",
                port.port,
                describe(key),
                ports[at].origin,
                port.origin
            )),
        }
    }
    view
}

/// Everything in a mesh that may claim an address.
struct Offers<'w> {
    world: &'w World,
    mesh: &'w str,
    zone: &'w str,
    for_services: bool,
    /// Those of other zones.
    ingresses: Vec<&'w ZoneIngress>,
    external: BTreeMap<&'w str, Vec<(&'w str, &'w ExternalService)>>,
    virtual_outbounds: Vec<(&'w Resource, &'w VirtualOutbound, Templates<'w>)>,
}

impl<'w> Offers<'w> {
    fn of(world: &'w World, mesh: &'w str, zone: &'w str, for_services: bool) -> Offers<'w> {
        let ingresses = world.list(Kind::ZoneIngress).filter_map(|r| r.view::<ZoneIngress>()).filter(|ingress| ingress.is_remote(zone)).collect();
        let mut external: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (name, spec) in world.list_in(Kind::ExternalService, mesh).filter_map(|r| Some((r.name(), r.view::<ExternalService>()?))) {
            external.entry(spec.service()).or_default().push((name, spec));
        }
        let policies = world.list_in(Kind::VirtualOutbound, mesh).filter_map(|r| Some((&**r, r.view::<VirtualOutbound>()?)));
        let virtual_outbounds = policies.filter_map(|(resource, spec)| Some((resource, spec, spec.conf.templates()?))).collect();
        Offers { world, mesh, zone, for_services, ingresses, external, virtual_outbounds }
    }

    fn all_claims(&self, notes: &mut Vec<String>) -> Claims {
        let elsewhere = self.ingresses.iter().flat_map(|ingress| ingress.services(self.mesh)).chain(self.external.keys().copied());
        let services: BTreeSet<Arc<str>> = self.world.services(self.mesh).cloned().chain(elsewhere.map(Arc::from)).collect();
        services.into_iter().map(|service| (service.clone(), self.claims(&service, notes))).filter(|(_, claims)| !claims.is_empty()).collect()
    }

    /// The tags of the instances of a service in this zone and in the others.
    fn instances<'s>(&'s self, service: &'s str) -> impl Iterator<Item = &'s Tags> {
        let local = self.world.dataplanes_of_service(self.mesh, service).filter(|r| is_local(r, self.zone)).filter_map(|r| r.view::<Dataplane>());
        let inbounds = local
            .flat_map(|dp| &dp.networking.inbound)
            .filter(move |i| i.state != State::Ignored && i.port != NO_PORT && i.service() == Some(service));
        inbounds
            .map(|inbound| &inbound.tags)
            .chain(self.ingresses.iter().flat_map(move |ingress| ingress.offers(self.mesh, service)).map(|offer| &offer.tags))
    }

    fn claims(&self, service: &str, notes: &mut Vec<String>) -> Vec<Claim> {
        let whole = Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())]);
        let claim = |kind: &str, name: &str, port, tags: &Tags, origin: String| Claim {
            key: format!("{kind}{name}"),
            port: Port { port, tag_set: tags.clone(), origin },
        };
        let mut all = Vec::new();
        if self.for_services && self.instances(service).next().is_some() {
            all.push(claim(SERVICE, service, 0, &whole, "service".to_owned()));
        }
        let external = self.external.get(service).map_or(&[][..], Vec::as_slice);
        for (name, spec) in external {
            let Some((host, port)) = spec.host_and_port() else { continue };
            all.extend(self.for_services.then(|| claim(SERVICE, service, port, &whole, "service".to_owned())));
            all.extend((!spec.networking.disable_host_dns_entry).then(|| claim(HOST, host, port, &whole, format!("external-service:{name}"))));
        }
        if self.virtual_outbounds.is_empty() {
            return all;
        }
        // An ExternalService is selected by its service alone.
        let instances: BTreeSet<&Tags> = self.instances(service).chain(external.first().map(|_| &whole)).collect();
        let (mut seen, most) = (BTreeSet::new(), all.len() + MAX_NAMES);
        for tags in instances {
            let mut matching: Vec<_> =
                self.virtual_outbounds.iter().filter_map(|policy| Some((best_rank(sources(policy.0), &[tags])?, policy))).collect();
            matching.sort_by_key(|(rank, (resource, ..))| Reverse((*rank, resource.creation_time)));
            for (_, (resource, spec, templates)) in matching {
                let subset = spec.conf.subset(tags);
                if !seen.insert((resource.name(), subset.clone())) {
                    continue;
                }
                if all.len() == most {
                    notes.push(format!("VirtualOutbounds give service {service:?} more than {MAX_NAMES} host names, and the others are ignored"));
                    return all;
                }
                all.extend(
                    templates.render(tags).map(|(host, port)| claim(NAME, &host, port, &subset, format!("virtual-outbound:{}", resource.name()))),
                );
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{apply, dataplane, put};
    use ikada_world::Expect;
    use serde_json::Value;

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
        let view = view(&apply(&w, vec![plan(&mut LegacyVips::new("240.0.0.0/4", true, "mesh").unwrap(), &w).unwrap()]));
        let ports: Value = view.as_object().unwrap().iter().map(|(key, entry)| json!([key, entry["outbounds"][0]["Port"]])).collect();
        assert_eq!(ports, json!([["0:db", 5432], ["0:far", 0], ["1:db.example", 5432]]));
    }

    #[test]
    fn cross_mesh_listeners_of_other_meshes_have_addresses() {
        let listeners = json!([{"port": 80, "crossMesh": true, "hostname": "a.example"}, {"port": 81, "crossMesh": true}, {"port": 82}]);
        let spec = json!({"selectors": [{"match": {TAG_SERVICE: "edge"}}], "conf": {"listeners": listeners}});
        let meshes = ["m", "shop"].map(|name| put(Kind::Mesh, "", name, json!({})));
        let w = apply(&apply(&World::empty(), meshes.into()), vec![put(Kind::MeshGateway, "shop", "g", spec)]);
        let view = view(&apply(&w, vec![plan(&mut LegacyVips::new("240.0.0.0/4", true, "mesh").unwrap(), &w).unwrap()]));
        let ports: Value = view.as_object().unwrap().iter().map(|(key, entry)| json!([key, entry["outbounds"][0]["Port"]])).collect();
        assert_eq!(ports, json!([["2:a.example", 80], ["2:internal.g.shop.mesh", 81]]));
        assert_eq!(view["2:a.example"]["outbounds"][0]["TagSet"], json!({TAG_SERVICE: "edge", "kuma.io/mesh": "shop"}));
    }

    #[test]
    fn every_service_has_an_address_and_keeps_it() {
        let mut vips = LegacyVips::new("240.0.0.0/4", true, "mesh").unwrap();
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
        let mut elsewhere = LegacyVips::new("240.0.0.0/4", true, "mesh").unwrap();
        let there = apply(&w, vec![plan(&mut elsewhere, &w).unwrap()]);
        assert_eq!(
            view(&there),
            json!({"0:api": entry("240.0.0.2", "api"), "0:web": entry("240.0.0.1", "web")}),
            "another leader knows what is taken"
        );

        let mut moved = LegacyVips::new("10.0.0.0/8", true, "mesh").unwrap();
        let there = apply(&w, vec![plan(&mut moved, &w).unwrap()]);
        assert_eq!(view(&there)["0:web"]["address"], "10.0.0.1");
    }

    #[test]
    fn host_names_follow_the_tags_of_instances() {
        let instance = |name, version: &str| {
            let inbound = json!({"port": 80, "tags": {TAG_SERVICE: "web", "version": version}});
            put(Kind::Dataplane, "m", name, json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}}))
        };
        let conf = json!({"host": "{{.service}}.{{.version}}.test", "port": "8080", "parameters": [{"name": "service", "tagKey": TAG_SERVICE}, {"name": "version"}]});
        let policy = put(Kind::VirtualOutbound, "m", "by-version", json!({"selectors": [{"match": {TAG_SERVICE: "*"}}], "conf": conf}));
        let store = put(Kind::ExternalService, "m", "store", json!({"networking": {"address": "192.0.2.7:9000"}, "tags": {TAG_SERVICE: "store"}}));
        let mut vips = LegacyVips::new("240.0.0.0/4", false, "mesh").unwrap();
        let w = apply(&World::empty(), vec![put(Kind::Mesh, "", "m", json!({})), policy, store, instance("a", "v1"), dataplane("b", "db", 81)]);
        let w = apply(&w, vec![plan(&mut vips, &w).unwrap()]);
        assert_eq!(Vec::from_iter(view(&w).as_object().unwrap().keys()), ["1:192.0.2.7", "2:web.v1.test"], "db has no version");
        assert_eq!(view(&w)["1:192.0.2.7"]["address"], "192.0.2.7");
        assert_eq!(view(&w)["2:web.v1.test"]["outbounds"][0]["TagSet"], json!({TAG_SERVICE: "web", "version": "v1"}));
        assert!(plan(&mut vips, &w).is_none());

        let w = apply(&w, vec![instance("c", "v2")]);
        let touched = Touched::Services(["web".to_owned()].into());
        let w = apply(&w, vec![vips.plan(&w, w.mesh("m").unwrap(), &touched, "default", &mut Vec::new()).unwrap()]);
        assert_eq!([&view(&w)["2:web.v1.test"]["address"], &view(&w)["2:web.v2.test"]["address"]], ["240.0.0.0", "240.0.0.1"]);
    }
}
