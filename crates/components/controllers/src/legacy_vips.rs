//! Gives virtual IPs to legacy services (`kuma.io/service`), to the hosts of ExternalServices, and
//! to the host names of VirtualOutbounds and of cross-mesh gateways.

use super::{
    changes::Touched,
    cross_mesh, kubernetes,
    mesh_services::{NO_PORT, is_local},
    plan::Plan,
    vips::{Allocator, CidrError},
};
use ikada_model::{
    Dataplane, Key, Kind, Resource, Tags,
    dataplane::State,
    kinds::{
        external_service::ExternalService,
        virtual_outbound::{Templates, VirtualOutbound},
        zone_ingress::ZoneIngress,
    },
    labels::TAG_SERVICE,
};
use ikada_policy::{
    budget::{self, weight_of_tags},
    derived::Problem,
    legacy::{
        addresses::{self, Entries, HOST, NAME, Port, SERVICE, Table},
        best_rank, sources,
    },
};
use ikada_world::World;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::Arc,
};

/// The most host names that the VirtualOutbounds of a mesh give to one service. Each becomes a
/// listener of every transparent proxy.
const MAX_NAMES: usize = 1000;

/// The most bytes of the ports of one address, which are stored together.
const MAX_ENTRY_BYTES: usize = 1 << 20;

/// Addresses of legacy services. Each mesh has the whole CIDR.
pub struct LegacyVips {
    cidr: String,
    /// The allocator with which each mesh begins.
    unused: Allocator,
    /// `dnsServer.serviceVipEnabled`. Host names get addresses either way.
    for_services: bool,
    /// `dnsServer.domain`.
    domain: String,
    meshes: HashMap<Arc<str>, Addresses>,
    hasher: RandomState,
}

struct Addresses {
    allocator: Allocator,
    /// Set while the stored table is known to be right.
    settled: Option<Settled>,
}

/// The table is only read again when one of these changes.
struct Settled {
    /// The version of each record.
    versions: Vec<u64>,
    /// The hash of the claims of each service that has any.
    claims: HashMap<Arc<str>, u64>,
}

/// One port of the entry with this key. Of two claims on one port, the first wins.
#[derive(Hash)]
pub struct Claim {
    pub key: String,
    pub port: Port,
}

impl Claim {
    /// Its approximate bytes in a record, where each quote and backslash of a tag takes up to four.
    fn bytes(&self) -> usize {
        let escapes = |text: &String| {
            text.bytes()
                .filter(|byte| matches!(byte, b'"' | b'\\' | ..b' '))
                .count()
        };
        let escapes: usize = self
            .port
            .tag_set
            .iter()
            .map(|(key, value)| escapes(key) + escapes(value))
            .sum();
        64 + self.key.len()
            + self.port.origin.len()
            + weight_of_tags(&self.port.tag_set)
            + 6 * escapes
    }
}

impl LegacyVips {
    /// For an IPv4 CIDR such as `240.0.0.0/4`.
    pub fn new(cidr: &str, for_services: bool, domain: &str) -> Result<Self, CidrError> {
        Ok(LegacyVips {
            unused: Allocator::new(cidr)?,
            cidr: cidr.to_owned(),
            for_services,
            domain: domain.to_owned(),
            meshes: HashMap::new(),
            hasher: RandomState::new(),
        })
    }

    /// Leaves out the range of another kind of service, which the CIDR may include.
    pub fn exclude(&mut self, other: &Allocator) {
        self.unused.exclude(other);
    }

    /// Another node may have handed out addresses meanwhile.
    pub fn start_over(&mut self) {
        self.meshes.clear();
    }

    /// What has to be written so that everything that clients can reach has an address. What is
    /// gone loses its address. The result is `None` if no touched service has other claims.
    pub fn plan(
        &mut self,
        world: &World,
        mesh: &Resource,
        part: &Touched,
        zone: &str,
    ) -> Option<Plan> {
        let name = mesh.name();
        let versions: Vec<u64> =
            addresses::records(name, |name| world.find(Kind::Config, "", name))
                .iter()
                .map(|record| record.version)
                .collect();
        let offers = Offers::of(world, name, zone, self.for_services);
        let hash = |claims: &[Claim]| (!claims.is_empty()).then(|| self.hasher.hash_one(claims));
        let settled = self
            .meshes
            .get(name)
            .and_then(|known| known.settled.as_ref())
            .filter(|settled| settled.versions == versions);
        if let (Some(settled), Touched::Services(touched)) = (settled, part)
            && touched.iter().all(|s| {
                settled.claims.get(s.as_str()).copied()
                    == budget::temporary(|| hash(&offers.claims(s, &mut Vec::new())))
            })
        {
            return None;
        }
        let mut plan = Plan::default();
        let mut table = Entries::new();
        let mut hashes = HashMap::new();
        let mut sizes = HashMap::new();
        for service in offers.services() {
            let claims = offers.claims(&service, &mut plan.notes);
            hashes.extend(hash(&claims).map(|hash| (service, hash)));
            add(&mut table, &mut sizes, claims, &mut plan);
        }
        let stored = Table::of(world, name);
        let (own, foreign) = cross_mesh::offers(world, name, &self.domain, &mut plan.problems);
        add(
            &mut table,
            &mut sizes,
            own.into_iter().map(cross_mesh::Offer::into_claim).collect(),
            &mut plan,
        );
        let mut admitted =
            cross_mesh::admit(world, mesh, &self.domain, foreign, &table, &stored.entries);
        let mut of_others = Entries::new();
        add(&mut of_others, &mut sizes, admitted.claims, &mut plan);

        let known = self.meshes.entry(name.into());
        let Addresses { allocator, settled } = known.or_insert_with(|| Addresses {
            allocator: self.unused.clone(),
            settled: None,
        });
        let holder = |key: &str| Key::new(Kind::ServiceInsight, name, key);
        let entries = stored.entries.iter();
        allocator.reserve(entries.map(|(key, entry)| (holder(key), &entry.address)));
        let in_use = stored.entries.values().map(|entry| &entry.address);
        allocator.reclaim(in_use, std::time::Instant::now());
        let wanted = table.len() + of_others.len();
        let mut has_address = |key: &String, entry: &mut addresses::Entry| {
            let own = key
                .strip_prefix(HOST)
                .filter(|host| host.parse::<IpAddr>().is_ok());
            // Another CIDR than before: what is outside of it gets a new address.
            let known = own.or_else(|| {
                stored
                    .entries
                    .get(key)
                    .map(|entry| entry.address.as_str())
                    .filter(|address| allocator.contains(address))
            });
            let found = known
                .map(str::to_owned)
                .or_else(|| allocator.allocate(&holder(key)));
            plan.notes.extend(found.is_none().then(|| {
                format!(
                    "no virtual IP is left for {}: widen dnsServer.CIDR",
                    describe(key)
                )
            }));
            found.map(|address| entry.address = address).is_some()
        };
        // The mesh's own names come first when addresses run out.
        table.retain(&mut has_address);
        of_others.retain(&mut has_address);
        table.append(&mut of_others);
        let is_complete = table.len() == wanted;
        plan.effort.exhaustions = allocator.take_exhaustions();
        if !is_complete {
            plan.problems.insert(
                0,
                lack_of_vips(format!(
                    "{} has none left for {} names",
                    self.cidr,
                    wanted - table.len()
                )),
            );
        }
        table.append(&mut admitted.contested);
        plan.problems.append(&mut admitted.problems);
        plan.ops = stored.replace(world, name, &table);
        *settled = (plan.ops.is_empty() && is_complete).then_some(Settled {
            versions,
            claims: hashes,
        });
        Some(plan)
    }
}

/// The problem that some legacy services cannot be called by transparent proxies.
pub fn lack_of_vips(why: String) -> Problem {
    let fix = "Give dnsServer.CIDR a wide IPv4 range, such as 240.0.0.0/4, on all nodes, and \
               restart them."
        .to_owned();
    Problem {
        message: format!("legacy services get no virtual IP: {why}"),
        fix,
        stops: false,
        lacks_vips: true,
    }
}

fn describe(key: &str) -> String {
    let (kind, name) = key.split_at_checked(SERVICE.len()).unwrap_or_default();
    format!(
        "{} {name:?}",
        if kind == SERVICE { "service" } else { "host" }
    )
}

/// Adds claims to the entries, without addresses. `sizes` has the bytes of each entry.
fn add(
    table: &mut Entries,
    sizes: &mut HashMap<String, usize>,
    claims: Vec<Claim>,
    plan: &mut Plan,
) {
    for claim in claims {
        let bytes = claim.bytes();
        let Claim { key, port } = claim;
        let ports = table.get(&key).map_or(&[][..], |entry| &entry.outbounds);
        match ports.binary_search_by_key(&port.port, |known| known.port) {
            Err(at) => {
                let size = sizes.entry(key.clone()).or_default();
                if *size + bytes <= MAX_ENTRY_BYTES {
                    *size += bytes;
                    table.entry(key).or_default().outbounds.insert(at, port);
                } else {
                    plan.problems.push(Problem {
                        message: format!(
                            "port {} of {} is ignored: its ports and their tags exceed \
                             {MAX_ENTRY_BYTES} bytes",
                            port.port,
                            describe(&key)
                        ),
                        fix: format!("Give {} fewer ports or tags.", port.origin),
                        stops: false,
                        lacks_vips: false,
                    });
                }
            }
            Ok(at) if ports[at].tag_set == port.tag_set => {}
            Ok(at) => plan.notes.push(format!(
                "port {} of {} would lead to different instances: {} keeps it, and {} is ignored \
                 there",
                port.port,
                describe(&key),
                ports[at].origin,
                port.origin
            )),
        }
    }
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
    /// The cost of comparing one instance with their selectors.
    steps_to_match: usize,
}

impl<'w> Offers<'w> {
    fn of(world: &'w World, mesh: &'w str, zone: &'w str, for_services: bool) -> Offers<'w> {
        let ingresses = world
            .list(Kind::ZoneIngress)
            .filter_map(|r| r.view::<ZoneIngress>())
            .filter(|ingress| ingress.is_remote(zone))
            .collect();
        let mut external: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (name, spec) in world
            .list_in(Kind::ExternalService, mesh)
            .filter_map(|r| Some((r.name(), r.view::<ExternalService>()?)))
        {
            external
                .entry(spec.service())
                .or_default()
                .push((name, spec));
        }
        let policies = world
            .list_in(Kind::VirtualOutbound, mesh)
            .filter_map(|r| Some((&**r, r.view::<VirtualOutbound>()?)));
        let virtual_outbounds: Vec<_> = policies
            .filter_map(|(resource, spec)| Some((resource, spec, spec.conf.templates()?)))
            .collect();
        let steps_to_match = virtual_outbounds
            .iter()
            .flat_map(|(resource, ..)| sources(resource))
            .map(|selector| 2 + selector.len())
            .sum();
        Offers {
            world,
            mesh,
            zone,
            for_services,
            ingresses,
            external,
            virtual_outbounds,
            steps_to_match,
        }
    }

    fn services(&self) -> BTreeSet<Arc<str>> {
        let elsewhere = self
            .ingresses
            .iter()
            .flat_map(|ingress| ingress.services(self.mesh))
            .chain(self.external.keys().copied());
        self.world
            .services(self.mesh)
            .cloned()
            .chain(elsewhere.map(Arc::from))
            .collect()
    }

    /// The tags of the instances of a service in this zone and in the others.
    fn instances<'s>(&'s self, service: &'s str) -> impl Iterator<Item = &'s Tags> {
        let local = self
            .world
            .dataplanes_of_service(self.mesh, service)
            .filter(|r| is_local(r, self.zone))
            .filter_map(|r| r.view::<Dataplane>());
        let inbounds = local
            .inspect(|dp| {
                budget::for_kind(Kind::Dataplane, || {
                    budget::steps(dp.networking.inbound.len())
                })
            })
            .flat_map(|dp| &dp.networking.inbound)
            .filter(move |i| {
                i.state != State::Ignored && i.port != NO_PORT && i.service() == Some(service)
            });
        inbounds.map(|inbound| &inbound.tags).chain(
            self.ingresses
                .iter()
                .flat_map(move |ingress| ingress.offers(self.mesh, service))
                .map(|offer| &offer.tags),
        )
    }

    /// The ClusterIP of a service, or the addresses of its Pods if it is headless.
    fn cluster_addresses(&self, service: &str) -> BTreeSet<(IpAddr, u32, Tags)> {
        let mut all = BTreeSet::new();
        for pod in self
            .world
            .dataplanes_of_service(self.mesh, service)
            .filter(|r| r.kubernetes_uid().is_some())
        {
            let inbounds = pod
                .view::<Dataplane>()
                .into_iter()
                .flat_map(|spec| &spec.networking.inbound);
            let own = inbounds.filter(|inbound| {
                inbound.state != State::Ignored && inbound.service() == Some(service)
            });
            let addresses = own.filter_map(|inbound| kubernetes::cluster_addresses(pod, inbound));
            all.extend(addresses.flatten());
        }
        all
    }

    fn claims(&self, service: &str, notes: &mut Vec<String>) -> Vec<Claim> {
        let whole = Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())]);
        let claim = |kind: &str, name: &str, port, tags: &Tags, origin: String| {
            // It is held as a new entry, as a stored entry, and as the text of both.
            budget::bytes(2048 + 4 * (name.len() + origin.len() + weight_of_tags(tags)));
            Claim {
                key: format!("{kind}{name}"),
                port: Port {
                    port,
                    tag_set: tags.clone(),
                    origin,
                },
            }
        };
        let mut all = Vec::new();
        if self.for_services && self.instances(service).next().is_some() {
            all.push(claim(SERVICE, service, 0, &whole, "service".to_owned()));
        }
        for (ip, port, tags) in self.cluster_addresses(service) {
            all.push(claim(
                HOST,
                &ip.to_string(),
                port,
                &tags,
                "kubernetes".to_owned(),
            ));
        }
        let external = self.external.get(service).map_or(&[][..], Vec::as_slice);
        for (name, spec) in external {
            let Some((host, port)) = spec.host_and_port() else {
                continue;
            };
            all.extend(
                self.for_services
                    .then(|| claim(SERVICE, service, port, &whole, "service".to_owned())),
            );
            all.extend(
                (!spec.networking.disable_host_dns_entry)
                    .then(|| claim(HOST, host, port, &whole, format!("external-service:{name}"))),
            );
        }
        if self.virtual_outbounds.is_empty() {
            return all;
        }
        // An ExternalService is selected by its service alone.
        let instances: BTreeSet<&Tags> = self
            .instances(service)
            .chain(external.first().map(|_| &whole))
            .collect();
        let mut seen = BTreeSet::new();
        let most = all.len() + MAX_NAMES;
        budget::for_kind(Kind::VirtualOutbound, || {
            for tags in instances {
                budget::steps(self.steps_to_match);
                let mut matching: Vec<_> = self
                    .virtual_outbounds
                    .iter()
                    .filter_map(|policy| Some((best_rank(sources(policy.0), &[tags])?, policy)))
                    .collect();
                matching
                    .sort_by_key(|(rank, (resource, ..))| Reverse((*rank, resource.creation_time)));
                for (_, (resource, spec, templates)) in matching {
                    budget::steps(64 + resource.spec.text().len() / 8);
                    let subset = spec.conf.subset(tags);
                    if seen.contains(&(resource.name(), subset.clone())) {
                        continue;
                    }
                    if all.len() == most {
                        return notes.push(format!(
                            "VirtualOutbounds give service {service:?} more than {MAX_NAMES} host \
                             names, and the others are ignored"
                        ));
                    }
                    let origin = format!("virtual-outbound:{}", resource.name());
                    all.extend(
                        templates
                            .render(tags)
                            .map(|(host, port)| claim(NAME, &host, port, &subset, origin)),
                    );
                    budget::bytes(weight_of_tags(&subset));
                    seen.insert((resource.name(), subset));
                }
            }
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{apply, dataplane, put};
    use ikada_world::{Expect, Op};
    use serde_json::{Value, json};

    fn plan(vips: &mut LegacyVips, world: &World) -> Option<Op> {
        vips.plan(world, world.mesh("m").unwrap(), &Touched::Whole, "default")?
            .ops
            .pop()
    }
    fn view(world: &World) -> Value {
        let config = world.find(Kind::Config, "", "kuma-m-dns-vips").unwrap();
        serde_json::from_str(config.spec.value()["config"].as_str().unwrap()).unwrap()
    }

    #[test]
    fn services_of_other_zones_and_behind_an_egress_have_addresses() {
        let ingress = |name, zone: &str| {
            put(
                Kind::ZoneIngress,
                "",
                name,
                json!({
                    "zone": zone,
                    "availableServices": [{"mesh": "m", "tags": {TAG_SERVICE: name}}],
                }),
            )
        };
        let db = put(
            Kind::ExternalService,
            "m",
            "db",
            json!({"networking": {"address": "db.example:5432"}, "tags": {TAG_SERVICE: "db"}}),
        );
        let mesh = put(
            Kind::Mesh,
            "",
            "m",
            json!({"routing": {"zoneEgress": true}}),
        );
        let w = apply(
            &World::empty(),
            vec![mesh, db, ingress("far", "west"), ingress("gone", "")],
        );
        let view = view(&apply(
            &w,
            vec![
                plan(
                    &mut LegacyVips::new("240.0.0.0/4", true, "mesh").unwrap(),
                    &w,
                )
                .unwrap(),
            ],
        ));
        let ports: Value = view
            .as_object()
            .unwrap()
            .iter()
            .map(|(key, entry)| json!([key, entry["outbounds"][0]["Port"]]))
            .collect();
        assert_eq!(
            ports,
            json!([["0:db", 5432], ["0:far", 0], ["1:db.example", 5432]])
        );
    }

    #[test]
    fn cross_mesh_listeners_of_other_meshes_have_addresses() {
        let listeners = json!([
            {"port": 80, "crossMesh": true, "hostname": "shop.example"},
            {"port": 81, "crossMesh": true},
            {"port": 82},
        ]);
        let spec = json!({
            "selectors": [{"match": {TAG_SERVICE: "edge"}}],
            "conf": {"listeners": listeners},
        });
        let meshes = ["m", "shop"].map(|name| put(Kind::Mesh, "", name, json!({})));
        let w = apply(
            &apply(&World::empty(), meshes.into()),
            vec![put(Kind::MeshGateway, "shop", "g", spec)],
        );
        let view = view(&apply(
            &w,
            vec![
                plan(
                    &mut LegacyVips::new("240.0.0.0/4", true, "mesh").unwrap(),
                    &w,
                )
                .unwrap(),
            ],
        ));
        let ports: Value = view
            .as_object()
            .unwrap()
            .iter()
            .map(|(key, entry)| json!([key, entry["outbounds"][0]["Port"]]))
            .collect();
        assert_eq!(
            ports,
            json!([["2:internal.g.shop.mesh", 81], ["2:shop.example", 80]])
        );
        assert_eq!(
            view["2:shop.example"]["outbounds"][0]["TagSet"],
            json!({TAG_SERVICE: "edge", "kuma.io/mesh": "shop"})
        );
    }

    #[test]
    fn every_service_has_an_address_and_keeps_it() {
        let mut vips = LegacyVips::new("240.0.0.0/4", true, "mesh").unwrap();
        let w = apply(
            &World::empty(),
            vec![
                put(Kind::Mesh, "", "m", json!({})),
                dataplane("a", "web", 80),
                dataplane("b", "db", 81),
                dataplane("c", "idle", NO_PORT),
            ],
        );
        let w = apply(&w, vec![plan(&mut vips, &w).unwrap()]);
        let entry = |address: &str, service: &str| {
            json!({
                "address": address,
                "outbounds": [{"Port": 0, "TagSet": {"kuma.io/service": service}, "Origin": "service"}],
            })
        };
        assert_eq!(
            view(&w),
            json!({"0:db": entry("240.254.6.144", "db"), "0:web": entry("240.71.166.2", "web")})
        );
        assert!(
            plan(&mut vips, &w).is_none(),
            "nothing to do the second time"
        );
        assert!(plan(&mut vips, &w).is_none(), "nor the third");
        let gone = apply(
            &w,
            vec![Op::Delete {
                key: Key::new(Kind::Config, "", "kuma-m-dns-vips"),
                expect: Expect::Any,
            }],
        );
        let again = apply(&gone, vec![plan(&mut vips, &gone).unwrap()]);
        assert_eq!(
            view(&again)["0:web"],
            entry("240.71.166.2", "web"),
            "a service that lost its address gets the same one"
        );

        let w = apply(
            &w,
            vec![
                Op::Delete {
                    key: Key::new(Kind::Dataplane, "m", "b"),
                    expect: Expect::Any,
                },
                dataplane("d", "api", 82),
            ],
        );
        let mut elsewhere = LegacyVips::new("240.0.0.0/4", true, "mesh").unwrap();
        let there = apply(&w, vec![plan(&mut elsewhere, &w).unwrap()]);
        assert_eq!(
            view(&there),
            json!({"0:api": entry("240.66.9.136", "api"), "0:web": entry("240.71.166.2", "web")}),
            "another leader knows what is taken"
        );

        let mut moved = LegacyVips::new("10.0.0.0/8", true, "mesh").unwrap();
        let there = apply(&w, vec![plan(&mut moved, &w).unwrap()]);
        assert_eq!(view(&there)["0:web"]["address"], "10.71.166.2");
    }

    #[test]
    fn host_names_follow_the_tags_of_instances() {
        let instance = |name, version: &str| {
            let inbound = json!({"port": 80, "tags": {TAG_SERVICE: "web", "version": version}});
            put(
                Kind::Dataplane,
                "m",
                name,
                json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}}),
            )
        };
        let conf = json!({
            "host": "{{.service}}.{{.version}}.test",
            "port": "8080",
            "parameters": [{"name": "service", "tagKey": TAG_SERVICE}, {"name": "version"}],
        });
        let policy = put(
            Kind::VirtualOutbound,
            "m",
            "by-version",
            json!({"selectors": [{"match": {TAG_SERVICE: "*"}}], "conf": conf}),
        );
        let store = put(
            Kind::ExternalService,
            "m",
            "store",
            json!({"networking": {"address": "192.0.2.7:9000"}, "tags": {TAG_SERVICE: "store"}}),
        );
        let mut vips = LegacyVips::new("240.0.0.0/4", false, "mesh").unwrap();
        let w = apply(
            &World::empty(),
            vec![
                put(Kind::Mesh, "", "m", json!({})),
                policy,
                store,
                instance("a", "v1"),
                dataplane("b", "db", 81),
            ],
        );
        let w = apply(&w, vec![plan(&mut vips, &w).unwrap()]);
        assert_eq!(
            Vec::from_iter(view(&w).as_object().unwrap().keys()),
            ["1:192.0.2.7", "2:web.v1.test"],
            "db has no version"
        );
        assert_eq!(view(&w)["1:192.0.2.7"]["address"], "192.0.2.7");
        assert_eq!(
            view(&w)["2:web.v1.test"]["outbounds"][0]["TagSet"],
            json!({TAG_SERVICE: "web", "version": "v1"})
        );
        assert!(plan(&mut vips, &w).is_none());

        let w = apply(&w, vec![instance("c", "v2")]);
        let touched = Touched::Services(["web".to_owned()].into());
        let w = apply(
            &w,
            vips.plan(&w, w.mesh("m").unwrap(), &touched, "default")
                .unwrap()
                .ops,
        );
        assert_eq!(
            [
                &view(&w)["2:web.v1.test"]["address"],
                &view(&w)["2:web.v2.test"]["address"]
            ],
            ["240.68.185.227", "240.52.237.144"]
        );
    }
}
