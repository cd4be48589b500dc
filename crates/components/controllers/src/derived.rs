//! Status of MeshExternalServices, MeshMultiZoneServices and what refers to collectors, and
//! Workloads.
//!
//! For each mesh an index is kept of who concerns whom: what changes costs what depends on it,
//! however large the mesh is.

use super::{
    collectors::{self, References},
    effort::Effort,
    hostnames::{self, NameRequest, Names},
    multi_zone::Matches,
    proxy_facts::proxy_facts,
    vips::Allocator,
    workloads::{Workloads, workload_of},
};
use ikada_metrics::Component;
use ikada_model::{
    Json, Key, Kind, Resource,
    kinds::{
        mesh_external_service::MeshExternalServiceStatus,
        mesh_multi_zone_service::MeshMultiZoneServiceStatus,
    },
    mesh_service::Vip,
};
use ikada_policy::budget;
use ikada_world::{Change, Op, Put, World};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Instant,
};

/// What of a mesh has to be looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Touched {
    /// These resources changed.
    Resources(BTreeSet<Key>),
    /// Everything.
    Whole,
}

impl Default for Touched {
    fn default() -> Self {
        Touched::Resources(BTreeSet::new())
    }
}

/// Kinds that something here is made of or made for, without MeshServices.
const KINDS: [Kind; 4] = [
    Kind::MeshMultiZoneService,
    Kind::MeshExternalService,
    Kind::Dataplane,
    Kind::Workload,
];

/// The resource to look at because of a change, if there is any.
pub fn concerned(change: &Change) -> Option<Key> {
    let key = change.key()?;
    let before = change.before.as_deref();
    let after = change.after.as_deref();
    let labelled = |r: Option<&Resource>| r.is_some_and(|r| workload_of(r).is_some());
    let concerns = match key.kind {
        Kind::MeshExternalService | Kind::MeshMultiZoneService | Kind::Workload => true,
        // Without a spec: its counts, which are no matter here.
        Kind::MeshService => before.map(|r| &r.labels) != after.map(|r| &r.labels),
        Kind::Dataplane => labelled(before) || labelled(after),
        Kind::DataplaneInsight if before.map(proxy_facts) != after.map(proxy_facts) => {
            return Some(Key {
                kind: Kind::Dataplane,
                ..key.clone()
            });
        }
        kind => collectors::KINDS.contains(&kind),
    };
    concerns.then(|| key.clone())
}

#[derive(Default)]
struct Index {
    external: Names,
    multi_zone: Names,
    matches: Matches,
    workloads: Workloads,
    collectors: References,
}

/// What is remembered from one plan to the next.
pub struct Derived {
    external: Allocator,
    multi_zone: Allocator,
    meshes: HashMap<Arc<str>, Index>,
    /// What the plans took, until the caller takes it.
    pub effort: Effort,
}

impl Derived {
    /// With the addresses of MeshExternalServices and MeshMultiZoneServices.
    pub fn new(external: Allocator, multi_zone: Allocator) -> Self {
        Derived {
            external,
            multi_zone,
            meshes: HashMap::new(),
            effort: Effort::default(),
        }
    }

    /// Another node may have led meanwhile, or generators changed.
    pub fn start_over(&mut self) {
        self.meshes.clear();
    }

    /// The allocators, each with the kind whose addresses it has.
    pub fn allocators(&mut self) -> [(Kind, &mut Allocator); 2] {
        [
            (Kind::MeshExternalService, &mut self.external),
            (Kind::MeshMultiZoneService, &mut self.multi_zone),
        ]
    }

    /// What has to be written for one mesh.
    pub fn plan(
        &mut self,
        world: &World,
        mesh: &str,
        part: &Touched,
        zone: &str,
        notes: &mut Vec<String>,
    ) -> Vec<Op> {
        let Some(mesh) = world.mesh(mesh) else {
            self.meshes.remove(mesh);
            return Vec::new();
        };
        let name = &mesh.key.name;
        let known = self.meshes.remove(name);
        let (mut index, touched) = match (part, known) {
            (Touched::Resources(touched), Some(index)) => {
                // What earlier plans have built up counts too, or many small writes would add up to
                // any size.
                budget::for_kind(Kind::MeshMultiZoneService, || {
                    budget::bytes(index.matches.weight())
                });
                budget::for_kind(Kind::HostnameGenerator, || {
                    budget::bytes(index.external.weight + index.multi_zone.weight)
                });
                (index, touched.clone())
            }
            _ => {
                let all = KINDS
                    .into_iter()
                    .chain(collectors::KINDS)
                    .flat_map(|kind| world.list_in(kind, name))
                    .map(|r| r.key.clone())
                    .collect();
                (
                    Index {
                        matches: Matches::of(world, name),
                        ..Index::default()
                    },
                    all,
                )
            }
        };
        let generators = hostnames::generators(world);
        let mut services = BTreeSet::new();
        let mut workloads = BTreeSet::new();
        let (of_collectors, others): (Vec<&Key>, Vec<&Key>) = touched
            .iter()
            .partition(|key| collectors::KINDS.contains(&key.kind));
        for key in others {
            let now = world.get(key);
            let mut name_in = |names: &mut Names| {
                let began = Instant::now();
                let renamed = names.set(
                    &key.name,
                    now.map(|r| NameRequest::new(&generators, r, &r.labels, r.creation_time)),
                );
                self.effort.add(Component::HostnameGenerator, began);
                renamed
            };
            let mut look_at = |kind: Kind, all: BTreeSet<Arc<str>>| {
                services.extend(all.into_iter().map(|name| (kind, name)))
            };
            match key.kind {
                Kind::MeshExternalService => {
                    look_at(key.kind, [key.name.clone()].into());
                    look_at(key.kind, name_in(&mut index.external));
                }
                Kind::MeshMultiZoneService => {
                    index
                        .matches
                        .set_selector(world, name, &key.name, now.map(|r| &**r));
                    look_at(key.kind, [key.name.clone()].into());
                    look_at(key.kind, name_in(&mut index.multi_zone));
                }
                Kind::MeshService => look_at(
                    Kind::MeshMultiZoneService,
                    index.matches.set_service(&key.name, now.map(|r| &**r)),
                ),
                Kind::Dataplane => {
                    workloads.extend(index.workloads.set(&key.name, now.map(|r| &**r), zone))
                }
                _ => drop(workloads.insert(key.name.clone())),
            }
        }
        let mut services: Vec<_> = services
            .into_iter()
            .filter_map(|(kind, service)| world.find(kind, name, &service))
            .collect();
        // The older one gets an address that two want.
        services.sort_by_key(|r| (r.creation_time, &r.key));
        let mut ops = Vec::new();
        for service in services {
            let began = Instant::now();
            ops.extend(self.status(world, &index, service, notes));
            if service.kind() == Kind::MeshMultiZoneService {
                self.effort.add(Component::MultiZoneServiceStatus, began);
            }
        }
        for workload in &workloads {
            let began = Instant::now();
            ops.extend(index.workloads.plan(world, mesh, workload, zone));
            self.effort.add(Component::WorkloadStatus, began);
        }
        self.effort.exhaustions +=
            self.external.take_exhaustions() + self.multi_zone.take_exhaustions();
        ops.extend(index.collectors.plan(world, name, &of_collectors));
        self.meshes.insert(name.clone(), index);
        ops
    }

    /// What has to be written so that a service has the status that it should have. It is laid over
    /// the service, whose version and times are about what its users wrote: an ETag stays good
    /// while nobody else writes.
    fn status(
        &mut self,
        world: &World,
        index: &Index,
        r: &Arc<Resource>,
        notes: &mut Vec<String>,
    ) -> Vec<Op> {
        let before = world.status_of(r);
        let mut address = |vips: &mut Allocator, path: &str, setting: &str| {
            let known = before
                .pointer(path)
                .and_then(|ip| ip.as_str())
                .filter(|ip| !ip.is_empty())
                .map(str::to_owned);
            let ip = known.or_else(|| vips.allocate(&r.key));
            if ip.is_none() && !vips.is_empty() {
                notes.push(format!(
                    "no virtual IP is left for {}: widen ipam.{setting}.cidr",
                    r.key
                ));
            }
            ip
        };
        let status = if r.kind() == Kind::MeshExternalService {
            let ip =
                address(&mut self.external, "/vip/ip", "meshExternalService").unwrap_or_default();
            let (addresses, hostname_generators) = index.external.status(r.kind(), r.name());
            serde_json::json!(MeshExternalServiceStatus {
                vip: Vip { ip },
                addresses,
                hostname_generators,
            })
        } else {
            let ip = address(&mut self.multi_zone, "/vips/0/ip", "meshMultiZoneService");
            let (addresses, hostname_generators) = index.multi_zone.status(r.kind(), r.name());
            let (mesh_services, condition) = index.matches.status(r.name());
            let vips = ip.map(|ip| Vip { ip }).into_iter().collect();
            serde_json::json!(MeshMultiZoneServiceStatus {
                addresses,
                vips,
                mesh_services,
                hostname_generators,
                conditions: vec![condition],
            })
        };
        let status = Json::from_value(&status);
        let mut ops = Vec::new();
        // Of a restored resource, for one. What is laid over it does not hide every field.
        if !r.status.is_empty() {
            ops.push(Op::Put(Put {
                status: Some(Json::default()),
                times: Some((r.creation_time, r.modification_time)),
                ..Put::replacing(r, r.spec.clone())
            }));
        }
        if world.status_overlay(&r.key) != Some(&status) {
            ops.push(Op::Status {
                key: r.key.clone(),
                status,
            });
        }
        ops
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{apply, changed, dataplane, labelled, put};
    use ikada_model::{Timestamp, labels};
    use ikada_world::Expect;
    use serde_json::{Value, json};

    /// A world and what was made of it so far.
    struct Zone {
        world: World,
        derived: Derived,
    }

    impl Zone {
        fn new(ops: Vec<Op>) -> Zone {
            let world = apply(&World::empty(), vec![put(Kind::Mesh, "", "m", json!({}))]);
            let vips = |cidr: &str| Allocator::new(cidr).unwrap();
            let mut zone = Zone {
                world,
                derived: Derived::new(vips("242.0.0.0/8"), vips("243.0.0.0/8")),
            };
            zone.change(ops);
            zone
        }
        /// What is written because of a change.
        fn change(&mut self, ops: Vec<Op>) -> Vec<Key> {
            let mut written = Vec::new();
            let mut ops = ops;
            while !ops.is_empty() {
                let (world, changes) = changed(&self.world, ops);
                self.world = world;
                let touched = Touched::Resources(
                    changes
                        .policy
                        .iter()
                        .chain(&changes.status)
                        .filter_map(concerned)
                        .collect(),
                );
                ops = self
                    .derived
                    .plan(&self.world, "m", &touched, "default", &mut Vec::new());
                written.extend(ops.iter().filter_map(|op| match op {
                    Op::Put(Put { key, .. }) | Op::Status { key, .. } | Op::Delete { key, .. } => {
                        Some(key.clone())
                    }
                    Op::Require { .. } => None,
                }));
            }
            written
        }
        fn status(&self, kind: Kind, name: &str) -> Value {
            self.world
                .status_of(self.world.find(kind, "m", name).unwrap())
        }
    }

    fn generator(kind: &str) -> Op {
        put(
            Kind::HostnameGenerator,
            "",
            kind,
            json!({"selector": {kind: {}}, "template": "{{ .DisplayName }}.x"}),
        )
    }
    fn external(name: &str, port: u32) -> Op {
        put(
            Kind::MeshExternalService,
            "m",
            name,
            json!({"match": {"port": port}}),
        )
    }

    #[test]
    fn a_change_is_written_where_it_matters_and_addresses_stay() {
        let many = (0..100).map(|n| external(&format!("e{n:02}"), 80));
        let mut zone = Zone::new(
            [generator("meshExternalService")]
                .into_iter()
                .chain(many)
                .collect(),
        );
        let first = zone.status(Kind::MeshExternalService, "e00");
        assert_eq!(
            (&first["vip"]["ip"], &first["addresses"][0]["hostname"]),
            (&json!("242.61.23.12"), &json!("e00.x"))
        );
        assert_eq!(
            first["hostnameGenerators"][0]["conditions"][0]["status"],
            "True"
        );
        assert!(
            zone.change(vec![external("e00", 81)]).is_empty(),
            "its status is as it was"
        );
        assert_eq!(zone.status(Kind::MeshExternalService, "e00"), first);
        let key = Key::new(Kind::MeshExternalService, "m", "new");
        assert_eq!(
            zone.change(vec![external("new", 80)]),
            [key],
            "the others are left alone"
        );
        assert_eq!(
            zone.status(Kind::MeshExternalService, "new")["vip"]["ip"],
            "242.43.121.85"
        );
    }

    #[test]
    fn a_status_is_no_new_version() {
        let spec = json!({
            "selector": {"meshService": {"matchLabels": {"team": "a"}}},
            "ports": [{"port": 80}],
        });
        let mut zone = Zone::new(vec![
            external("e", 80),
            put(Kind::MeshMultiZoneService, "m", "all", spec),
        ]);
        let written = |zone: &Zone| {
            let of = |kind, name| {
                zone.world
                    .find(kind, "m", name)
                    .map(|r| (r.version, r.modification_time))
                    .unwrap()
            };
            [
                of(Kind::MeshExternalService, "e"),
                of(Kind::MeshMultiZoneService, "all"),
            ]
        };
        let first = written(&zone);
        assert_eq!(first[0], first[1], "of the entry with both");
        zone.change(vec![
            generator("meshExternalService"),
            labelled(
                put(Kind::MeshService, "m", "web", json!({})),
                &[("team", "a")],
            ),
        ]);
        assert_eq!(
            zone.status(Kind::MeshMultiZoneService, "all")["meshServices"][0]["name"],
            "web"
        );
        assert_eq!(written(&zone), first);

        // One that has its status from elsewhere keeps its address and its time.
        let key = Key::new(Kind::MeshExternalService, "m", "old");
        let status = json!({"vip": {"ip": "242.0.0.77"}, "addresses": [{"hostname": "gone"}]});
        let Op::Put(old) = external("old", 80) else {
            unreachable!()
        };
        zone.change(vec![Op::Put(Put {
            status: Some(Json::from_value(&status)),
            times: Some((Timestamp(1), Timestamp(2))),
            ..old
        })]);
        assert_eq!(
            zone.status(Kind::MeshExternalService, "old")["vip"]["ip"],
            "242.0.0.77"
        );
        assert_ne!(
            zone.status(Kind::MeshExternalService, "old")["addresses"][0]["hostname"],
            "gone"
        );
        assert_eq!(
            zone.world.get(&key).unwrap().modification_time,
            Timestamp(2)
        );
    }

    #[test]
    fn mesh_services_are_found_by_their_labels() {
        let service = |name: &str, team: &str| {
            labelled(
                put(Kind::MeshService, "m", name, json!({})),
                &[("team", team), (labels::ZONE, "east")],
            )
        };
        let spec = json!({
            "selector": {"meshService": {"matchLabels": {"team": "a"}}},
            "ports": [{"port": 80}],
        });
        let all = put(Kind::MeshMultiZoneService, "m", "all", spec);
        let mut zone = Zone::new(vec![
            service("web", "a"),
            service("db", "b"),
            all,
            generator("meshMultiZoneService"),
        ]);
        let status = zone.status(Kind::MeshMultiZoneService, "all");
        assert_eq!(
            status["meshServices"],
            json!([{"name": "web", "namespace": "", "zone": "east", "mesh": "m"}])
        );
        assert_eq!(
            (&status["vips"], &status["addresses"][0]["hostname"]),
            (&json!([{"ip": "243.205.234.133"}]), &json!("all.x"))
        );
        let matched = |zone: &Zone| {
            let status = zone.status(Kind::MeshMultiZoneService, "all");
            (
                status["meshServices"].as_array().map_or(0, Vec::len),
                status["conditions"][0]["reason"].clone(),
            )
        };
        assert!(zone.change(vec![service("other", "b")]).is_empty());
        assert_eq!(zone.change(vec![service("db", "a")]).len(), 1);
        assert_eq!(matched(&zone), (2, json!("MatchesFound")));
        zone.change(vec![service("db", "b"), service("web", "b")]);
        assert_eq!(matched(&zone), (0, json!("NoMatchesFound")));
    }

    #[test]
    fn policies_and_collectors_say_whether_they_have_met() {
        let to = |team: &str| {
            json!({
                "backends": [{"openTelemetry": {"backendRef": {"labels": {"team": team, "x": "y"}}}}],
            })
        };
        let collector = |name: &str| {
            labelled(
                put(Kind::MeshOpenTelemetryBackend, "m", name, json!({})),
                &[("team", "a"), ("x", "y")],
            )
        };
        let mut zone = Zone::new(vec![
            put(
                Kind::MeshAccessLog,
                "m",
                "log",
                json!({"to": [{"default": to("a")}], "rules": [{"default": to("a")}]}),
            ),
            put(Kind::MeshTrace, "m", "trace", json!({"default": to("b")})),
            put(
                Kind::MeshMetric,
                "m",
                "plain",
                json!({"default": {"backends": [{"type": "Prometheus"}]}}),
            ),
        ]);
        let said = |zone: &Zone, kind, name| {
            let condition = &zone.status(kind, name)["conditions"][0];
            ["type", "status", "reason", "message"]
                .map(|field| condition[field].as_str().unwrap().to_owned())
                .join(" | ")
        };
        let unresolved = "BackendRefsResolved | False | UnresolvedBackendRefs | Unresolved \
                          MeshOpenTelemetryBackend references: labels:team=a,x=y";
        assert_eq!(said(&zone, Kind::MeshAccessLog, "log"), unresolved);
        assert!(said(&zone, Kind::MeshMetric, "plain").ends_with(
            "True | AllBackendRefsResolved | No MeshOpenTelemetryBackend references configured"
        ));
        assert_eq!(
            zone.change(vec![collector("old")]).len(),
            2,
            "the others are left alone"
        );
        assert!(said(&zone, Kind::MeshAccessLog, "log").ends_with("references are resolved"));
        assert!(said(&zone, Kind::MeshTrace, "trace").ends_with("labels:team=b,x=y"));
        zone.change(vec![collector("new")]);
        assert_eq!(
            said(&zone, Kind::MeshOpenTelemetryBackend, "old"),
            "ReferencedByPolicies | True | Referenced | Referenced by 2 policy backend(s)"
        );
        assert!(
            said(&zone, Kind::MeshOpenTelemetryBackend, "new")
                .ends_with("False | NotReferenced | Not referenced by any observability policy")
        );
        zone.change(vec![Op::Delete {
            key: Key::new(Kind::MeshAccessLog, "m", "log"),
            expect: Expect::Any,
        }]);
        assert!(said(&zone, Kind::MeshOpenTelemetryBackend, "old").contains("NotReferenced"));
    }

    #[test]
    fn the_workload_of_a_gateway_is_healthy_while_it_is_connected() {
        let spec = json!({
            "networking": {
                "address": "127.0.0.1",
                "gateway": {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}},
            },
        });
        let mut zone = Zone::new(vec![labelled(
            put(Kind::Dataplane, "m", "edge", spec),
            &[(labels::WORKLOAD, "front")],
        )]);
        assert_eq!(
            zone.status(Kind::Workload, "front"),
            json!({"dataplaneProxies": {"connected": 0, "healthy": 0, "total": 1}})
        );
        let stream = json!({"subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}]});
        zone.change(vec![put(Kind::DataplaneInsight, "m", "edge", stream)]);
        assert_eq!(
            zone.status(Kind::Workload, "front"),
            json!({"dataplaneProxies": {"connected": 1, "healthy": 1, "total": 1}})
        );
        zone.change(vec![Op::Delete {
            key: Key::new(Kind::Dataplane, "m", "edge"),
            expect: Expect::Any,
        }]);
        assert_eq!(zone.world.list(Kind::Workload).count(), 0);
    }

    #[test]
    fn workloads_come_and_go_with_their_dataplanes() {
        let of = |name: &str, workload: &str| {
            labelled(dataplane(name, "web", 80), &[(labels::WORKLOAD, workload)])
        };
        let mut zone = Zone::new(vec![of("a", "api"), of("b", "api"), of("c", "Not a name")]);
        let numbers = |connected: u32, total: u32| {
            json!({
                "dataplaneProxies": {"connected": connected, "healthy": total, "total": total},
            })
        };
        assert_eq!(zone.status(Kind::Workload, "api"), numbers(0, 2));
        assert_eq!(zone.world.list(Kind::Workload).count(), 1);
        let stream = json!({"subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}]});
        assert_eq!(
            zone.change(vec![put(Kind::DataplaneInsight, "m", "a", stream)])
                .len(),
            1
        );
        assert_eq!(zone.status(Kind::Workload, "api"), numbers(1, 2));
        zone.change(vec![
            of("b", "batch"),
            put(Kind::Workload, "m", "mine", json!({})),
        ]);
        assert_eq!(
            (
                zone.status(Kind::Workload, "api"),
                zone.status(Kind::Workload, "batch")
            ),
            (numbers(1, 1), numbers(0, 1))
        );
        zone.change(vec![
            of("a", ""),
            Op::Delete {
                key: Key::new(Kind::Dataplane, "m", "b"),
                expect: Expect::Any,
            },
        ]);
        let left: Vec<_> = zone
            .world
            .list(Kind::Workload)
            .map(|r| r.name().to_owned())
            .collect();
        assert_eq!(left, ["mine"], "what somebody wrote is his");
        assert_eq!(zone.status(Kind::Workload, "mine"), numbers(0, 0));
    }
}
