//! Random changes of what traffic between zones depends on.

use crate::{
    authorities::CAS,
    node::{delete, labelled, put},
    random::{HOSTS, PROXIES, Random},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{Json, Key, Kind, ProxyId, ProxyKind, labels::ORIGIN};
use ikada_world::{Op, Put, World};
use serde_json::{Value, json};

/// The name and the zone of each ingress.
const INGRESSES: [(&str, &str); 5] = [
    ("own", ""),
    ("second", ""),
    ("e1", "east"),
    ("e2", "east"),
    ("w", "west"),
];

/// Those that are connected.
pub fn zone_proxies() -> [ProxyId; 2] {
    [ProxyKind::Ingress, ProxyKind::Egress].map(|kind| ProxyId {
        kind,
        mesh: "".into(),
        name: "own".into(),
    })
}

impl Random<'_> {
    fn gate_address(&mut self) -> &'static str {
        if self.chance(70) {
            "10.1.0.1"
        } else {
            self.one(&["10.1.0.2", HOSTS[1], ""])
        }
    }

    fn ingress(&mut self) -> Op {
        let n = self.number(INGRESSES.len());
        let (name, zone) = INGRESSES[n];
        let offer = |r: &mut Self| {
            let mut tags = r.tags();
            tags.insert("kuma.io/zone".into(), zone.into());
            json!({
                "tags": tags,
                "instances": r.number(3),
                "mesh": r.mesh_name(),
                "externalService": r.chance(10),
            })
        };
        let mut networking = json!({"address": self.gate_address(), "port": 1});
        if self.chance(35) {
            networking["closed"] = true.into();
        } else {
            networking["advertisedAddress"] = self.gate_address().into();
            networking["advertisedPort"] = (n + 1).into();
        }
        let spec = json!({
            "zone": zone,
            "networking": networking,
            "availableServices": self.several(4, offer),
            "tunnel": {"key": self.tunnel_key(), "ports": self.tunnel_ports()},
        });

        let origin = if zone.is_empty() { "zone" } else { "global" };
        labelled(Kind::ZoneIngress, "", name, &[(ORIGIN, origin)], spec)
    }

    fn tunnel_key(&mut self) -> String {
        self.one(&["", "a", "b", "c"]).repeat(64)
    }

    fn tunnel_ports(&mut self) -> Value {
        let mut ports = json!({});
        for (zone, first) in [("east", 23_000), ("west", 23_010)] {
            if self.chance(75) {
                ports[zone] = (first + self.number(2)).into();
            }
        }
        ports
    }

    /// Changes one field of an ingress on which tunnels depend, and nothing else.
    pub fn tunnel_tweak(&mut self, world: &World) -> Op {
        let (name, _) = INGRESSES[self.number(INGRESSES.len())];
        let Some(ingress) = world.find(Kind::ZoneIngress, "", name) else {
            return self.ingress();
        };

        let mut spec = ingress.spec.parsed();
        match self.number(5) {
            0 => spec["networking"]["closed"] = (spec["networking"]["closed"] != true).into(),
            1 => spec["networking"]["address"] = self.gate_address().into(),
            2 => spec["networking"]["port"] = (1 + self.number(2)).into(),
            3 => spec["tunnel"]["key"] = self.tunnel_key().into(),
            _ => spec["tunnel"]["ports"] = self.tunnel_ports(),
        }
        let spec = Json::from_value(&spec);
        Op::Put(Put::new(ingress.key.clone(), ingress.labels.clone(), spec))
    }

    /// A client of destinations of all kinds.
    fn caller(&mut self) -> Op {
        let outbound = |r: &mut Self| {
            let kind = r.one(&["MeshService", "MeshMultiZoneService", "MeshExternalService"]);
            let reference = match r.chance(30) {
                true => json!({"kind": kind, "name": r.one(&["web", "db"]), "port": 80}),
                false => json!({"kind": kind, "labels": {"app": r.one(&["a", "b"])}, "port": 80}),
            };
            json!({"port": 10_000 + r.number(40), "backendRef": reference})
        };
        let networking = json!({
            "address": "10.0.9.1",
            "inbound": [{"port": 8080, "tags": self.tags()}],
            "outbound": self.several(5, outbound),
        });
        put(
            Kind::Dataplane,
            "default",
            &format!("d{}", self.number(PROXIES - 2)),
            json!({ "networking": networking }),
        )
    }

    /// A Dataplane that is a zone proxy, the address of one in another zone, or what they need.
    fn mesh_gate(&mut self) -> Op {
        match self.number(6) {
            0 | 1 => {
                let zone = self.one(&["east", "west"]);
                labelled(
                    Kind::MeshZoneAddress,
                    "default",
                    zone,
                    &[("kuma.io/zone", zone)],
                    json!({"address": self.gate_address(), "port": 9}),
                )
            }
            2 => {
                let names = json!({"trustDomain": "t", "path": self.one(&["/a", "/b"])});
                let terms = json!({
                    "selector": {"dataplane": {}},
                    "spiffeID": names,
                    "provider": {"type": "Bundled"},
                    "ca": "CA",
                });
                let status = Some(Json::from_value(&json!({ "inUse": terms })));
                Op::Put(Put {
                    status,
                    ..Put::new(
                        Key::new(Kind::MeshIdentity, "default", "gates"),
                        Default::default(),
                        Json::from_value(&terms),
                    )
                })
            }
            _ => {
                let listeners = json!([
                    {"type": "ZoneIngress", "port": 1},
                    {
                        "type": "ZoneEgress",
                        "port": 2,
                        "state": self.one(&["Ready", "Ready", "NotReady"]),
                    },
                ]);
                let spec =
                    json!({"networking": {"address": self.gate_address(), "listeners": listeners}});
                labelled(
                    Kind::Dataplane,
                    "default",
                    &format!("d{}", self.number(2)),
                    &[("kuma.io/listener-zoneegress", "enabled")],
                    spec,
                )
            }
        }
    }

    fn outside(&mut self, mesh: &str, name: &str, app: (&str, &str)) -> Op {
        let ca = json!({"secret": "outside"});
        let enabled = self.chance(50);
        let selector =
            |r: &mut Self| json!([{"match": {"kuma.io/service": r.one(&["*", "web", "db"])}}]);
        match self.number(6) {
            0 => put(
                Kind::Secret,
                mesh,
                "outside",
                json!({"data": STANDARD.encode(self.one(&[CAS[0], CAS[1], "-----BEGIN A"]))}),
            ),
            1 => put(
                Kind::TrafficPermission,
                mesh,
                name,
                json!({"sources": selector(self), "destinations": selector(self)}),
            ),
            2 | 3 => {
                let networking =
                    json!({"address": "a.example:80", "tls": {"enabled": enabled, "caCert": ca}});
                put(
                    Kind::ExternalService,
                    mesh,
                    name,
                    json!({"tags": self.tags(), "networking": networking}),
                )
            }
            _ => {
                let spec = json!({
                    "match": {"port": 80, "protocol": self.one(&["http", "tcp"])},
                    "endpoints": [{"address": "a.example", "port": 80}],
                    "tls": {"enabled": enabled, "verification": {"caCert": ca}},
                });
                if self.chance(50) {
                    return labelled(Kind::MeshExternalService, mesh, name, &[app], spec);
                }
                // The global binds it to this zone, to another one, or to none.
                let zone = ("kuma.io/zone", self.one(&["default", "east", ""]));
                let labels = [
                    app,
                    zone,
                    ("kuma.io/origin", "global"),
                    ("kuma.io/display-name", name),
                ];
                labelled(
                    Kind::MeshExternalService,
                    mesh,
                    &format!("{name}-hashed"),
                    &labels,
                    spec,
                )
            }
        }
    }

    pub fn zone_operation(&mut self) -> Op {
        let mesh = self.mesh_name();
        let name = self.one(&["web", "db"]);
        let app = ("app", self.one(&["a", "b"]));
        let ports: Value = json!([{"port": 80, "appProtocol": "http"}]);
        let op = match self.number(25) {
            20.. => self.mesh_gate(),
            0..5 => self.ingress(),
            5 | 6 => labelled(
                Kind::ZoneEgress,
                "",
                self.one(&["own", "own", "x"]),
                &[(
                    self.one(&["ikada.io/not-ready", "other"]),
                    self.one(&["true", "terminating"]),
                )],
                json!({"networking": {"address": self.gate_address(), "port": 1 + self.number(2)}}),
            ),
            7..10 => {
                let zone = self.one(&["east", "west"]);
                let labels = [
                    app,
                    ("kuma.io/origin", "global"),
                    ("kuma.io/zone", zone),
                    ("kuma.io/display-name", name),
                ];
                let spec = json!({
                    "ports": ports,
                    "state": self.one(&["Available", "Unavailable"]),
                    "identities": [{"type": "ServiceTag", "value": name}],
                });
                labelled(
                    Kind::MeshService,
                    mesh,
                    &format!("{name}-{zone}"),
                    &labels,
                    spec,
                )
            }
            10 | 11 => labelled(
                Kind::MeshMultiZoneService,
                mesh,
                name,
                &[app],
                json!({
                    "selector": {"meshService": {"matchLabels": self.selector()}},
                    "ports": ports,
                }),
            ),
            12 | 13 => {
                let vip = json!({"ip": format!("242.0.0.{}", self.number(4))});
                let (kind, status) = if self.chance(50) {
                    (Kind::MeshExternalService, json!({"vip": vip}))
                } else {
                    (Kind::MeshMultiZoneService, json!({"vips": [vip]}))
                };
                Op::Status {
                    key: Key::new(kind, mesh, name),
                    status: Json::from_value(&status),
                }
            }
            14 | 15 => self.caller(),
            _ => self.outside(mesh, name, app),
        };
        match op {
            Op::Put(put) if self.chance(12) => delete(put.key.kind, &put.key.mesh, &put.key.name),
            op => op,
        }
    }
}
