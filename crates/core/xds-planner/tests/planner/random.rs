//! Random resources and changes over a small vocabulary, so that everything meets everything.

use crate::node::{delete, identity, labelled, trust};
use ikada_envoy::ProxyMetadata;
use ikada_model::{Json, Key, Kind};
use ikada_world::{Expect, Op, Put, World};
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Map, Value, json};

pub const MESHES: [&str; 2] = ["default", "other"];
pub const PROXIES: usize = 9;
const SERVICES: [&str; 5] = ["web", "db", "api", "web_ns_svc_80", "cart"];
pub const HOSTS: [&str; 2] = ["one.example", "two.example"];

pub struct Random<'r>(pub &'r mut StdRng);

impl Random<'_> {
    pub fn chance(&mut self, percent: u32) -> bool {
        self.0.random_range(0..100) < percent
    }
    pub fn one<'a>(&mut self, of: &[&'a str]) -> &'a str {
        of.choose(self.0).copied().unwrap_or_default()
    }
    pub fn number(&mut self, n: usize) -> usize {
        self.0.random_range(0..n)
    }
    pub fn mesh_name(&mut self) -> &'static str {
        if self.chance(85) {
            MESHES[0]
        } else {
            MESHES[1]
        }
    }
    pub fn service(&mut self) -> &'static str {
        self.one(&SERVICES)
    }
    pub fn several(&mut self, most: usize, make: impl Fn(&mut Self) -> Value) -> Vec<Value> {
        (0..self.number(most + 1)).map(|_| make(self)).collect()
    }
    /// Labels that selectors and scopes look at.
    fn labels(&mut self) -> Vec<(&'static str, &'static str)> {
        let mut out = Vec::new();
        if self.chance(50) {
            out.push(("app", self.one(&["a", "b"])));
        }
        if self.chance(20) {
            out.push(("env", self.one(&["x", "y"])));
        }
        if self.chance(15) {
            out.push(("kuma.io/zone", self.one(&["default", "east"])));
        }
        if self.chance(10) {
            out.push(("kuma.io/origin", self.one(&["zone", "global"])));
        }
        if self.chance(10) {
            out.push(("k8s.kuma.io/namespace", self.one(&["ns", "other"])));
        }
        if self.chance(10) {
            out.push(("kuma.io/display-name", self.service()));
        }
        out
    }
    pub fn selector(&mut self) -> Value {
        match self.number(4) {
            0 => json!({"app": self.one(&["a", "b"])}),
            1 => json!({"app": self.one(&["a", "b"]), "env": self.one(&["x", "y"])}),
            2 => json!({"env": self.one(&["x", "y"])}),
            _ => json!({"kuma.io/display-name": self.service()}),
        }
    }

    fn mesh(&mut self, name: &str) -> Op {
        let mut spec = json!({
            "meshServices": {
                "mode": self.one(
                    &["Disabled", "Everywhere", "ReachableBackends", "Exclusive", "Exclusive"]
                ),
            },
            "routing": {
                "localityAwareLoadBalancing": self.chance(30),
                "zoneEgress": self.chance(50),
            },
            "networking": {"outbound": {"passthrough": self.chance(70)}},
        });
        if self.chance(70) {
            let mode = self.one(&["STRICT", "STRICT", "PERMISSIVE"]);
            let backend = |name: &str| json!({"name": name, "type": "builtin", "mode": mode});
            spec["mtls"] = json!({
                "enabledBackend": self.one(&["ca-1", "ca-1", "ca-2"]),
                "backends": [backend("ca-1"), backend("ca-2")],
            });
        }
        self.add_backends(&mut spec);
        let defaults = [("ikada.io/defaults", self.one(&["0.4.0", "0.5.0"]))];
        labelled(Kind::Mesh, "", name, &defaults, spec)
    }

    pub fn tags(&mut self) -> Map<String, Value> {
        let mut tags =
            Map::from_iter([("kuma.io/service".to_owned(), Value::from(self.service()))]);
        if self.chance(40) {
            tags.insert("version".into(), self.one(&["v1", "v2"]).into());
        }
        if self.chance(60) {
            tags.insert(
                "kuma.io/protocol".into(),
                self.one(&["http", "http", "grpc", "tcp", "http2"]).into(),
            );
        }
        tags
    }

    pub fn dataplane(&mut self, mesh: &str, n: usize) -> Op {
        let address = match self.number(12) {
            0 => self.one(&HOSTS).to_owned(),
            _ => format!("10.0.{}.{n}", self.number(2)),
        };
        let inbound = |r: &mut Self| {
            let mut i = json!({"port": 8080 + r.number(3), "servicePort": 80, "tags": r.tags()});
            if r.chance(30) {
                i["name"] = r.one(&["main", "side"]).into();
            }
            if r.chance(15) {
                i["state"] = r.one(&["NotReady", "Ignored"]).into();
            }
            i
        };
        let outbound = |r: &mut Self| {
            let port = 10_000 + r.number(40);
            match r.number(4) {
                0 => {
                    let kind = if r.chance(2) {
                        "MeshExternalService"
                    } else {
                        "MeshService"
                    };
                    json!({
                        "port": port,
                        "backendRef": {"kind": kind, "name": r.service(), "port": 80},
                    })
                }
                1 => {
                    json!({
                        "port": port,
                        "backendRef": {"kind": "MeshService", "labels": r.selector(), "port": 80},
                    })
                }
                _ => {
                    let mut tags = r.tags();
                    tags.remove("kuma.io/protocol");
                    json!({"port": port, "tags": tags})
                }
            }
        };
        let mut networking = json!({
            "address": address,
            "inbound": self.several(2, inbound),
            "outbound": self.several(3, outbound),
        });
        if self.chance(8) {
            networking["advertisedAddress"] = self.one(&["192.168.0.1", HOSTS[0]]).into();
        }
        if self.chance(14) {
            networking["gateway"] = json!({
                "type": self.one(&["DELEGATED", "DELEGATED", "DELEGATED", "DELEGATED", "BUILTIN"]),
                "tags": {"kuma.io/service": self.service(), "edge": "yes"},
            });
            networking["inbound"] = json!([]);
        }
        if self.chance(40) {
            let mut t = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
            if self.chance(50) {
                t["reachableServices"] = self.several(3, |r| r.service().into()).into();
            }
            if self.chance(35) {
                let one = |r: &mut Self| match r.number(3) {
                    0 => json!({"kind": "MeshService", "labels": r.selector()}),
                    1 => json!({"kind": "MeshService", "name": r.service(), "port": 80}),
                    _ => json!({"kind": "MeshService", "name": r.service()}),
                };
                t["reachableBackends"] = json!({"refs": self.several(3, one)});
            }
            if self.chance(15) {
                t["directAccessServices"] = json!([self.one(&["*", "web", "db"])]);
            }
            networking["transparentProxying"] = t;
        }
        let labels = self.labels();
        labelled(
            Kind::Dataplane,
            mesh,
            &format!("d{n}"),
            &labels,
            json!({"networking": networking}),
        )
    }

    fn status(&mut self) -> Value {
        let mut status = Map::new();
        if self.chance(60) {
            status.insert(
                "vips".into(),
                json!([{"ip": format!("241.0.0.{}", self.number(4))}]),
            );
        }
        if self.chance(50) {
            status.insert(
                "addresses".into(),
                json!([{
                    "hostname": format!("h{}.svc.mesh.local", self.number(3)),
                    "status": "Available",
                }]),
            );
        }
        if self.chance(50) {
            status.insert(
                "tls".into(),
                json!({"status": self.one(&["Ready", "NotReady"])}),
            );
        }
        status.insert("dataplaneProxies".into(), json!({"total": self.number(3)}));
        status.into()
    }

    pub fn mesh_service(&mut self, mesh: &str, name: &str) -> Op {
        let selector = match self.number(8) {
            6 | 7 => json!({"dataplaneLabels": {"matchLabels": self.selector()}}),
            0 => json!({"dataplaneRef": {"name": format!("d{}", self.number(PROXIES))}}),
            1 => json!({"dataplaneLabels": {"matchLabels": self.selector()}}),
            2 => json!({"dataplaneTags": {"version": self.one(&["v1", "v2"])}}),
            3 => json!({"dataplaneTags": {"kuma.io/service": self.service(), "version": "v1"}}),
            _ => json!({"dataplaneTags": {"kuma.io/service": self.service()}}),
        };
        let port = |r: &mut Self| {
            let target = if r.chance(25) {
                Value::from("main")
            } else {
                (8080 + r.number(2)).into()
            };
            json!({
                "port": 80 + r.number(2),
                "targetPort": target,
                "appProtocol": r.one(&["http", "tcp", "grpc"]),
                "name": r.one(&["", "", "p"]),
            })
        };
        let spec = json!({
            "selector": selector,
            "ports": self.several(2, port),
            "state": self.one(&["Available", "Unavailable"]),
            "identities": self.several(1, |r| json!({"type": "ServiceTag", "value": r.service()})),
        });
        let labels = self.labels();
        let Op::Put(put) = labelled(Kind::MeshService, mesh, name, &labels, spec) else {
            unreachable!()
        };
        let status = self.chance(60).then(|| Json::from_value(&self.status()));
        Op::Put(Put { status, ..put })
    }

    fn top_level(&mut self) -> Value {
        match self.number(17) {
            14 => json!({"kind": "MeshSubset", "tags": {"edge": "yes"}}),
            15 => json!({"kind": "MeshHTTPRoute", "name": self.one(&["r0", "r1", "r2"])}),
            0 => json!({"kind": "MeshSubset", "tags": {"version": self.one(&["v1", "v2", "*"])}}),
            1 => {
                json!({
                    "kind": "MeshSubset",
                    "tags": {"kuma.io/service": self.service(), "version": "v1"},
                })
            }
            2 | 3 => json!({"kind": "MeshService", "name": self.service()}),
            4 => {
                json!({
                    "kind": "MeshServiceSubset",
                    "name": self.service(),
                    "tags": {"version": "v1"},
                })
            }
            5 => json!({"kind": "Dataplane", "labels": self.selector()}),
            6 => json!({"kind": "Dataplane", "name": format!("d{}", self.number(PROXIES))}),
            7 => json!({"kind": "Dataplane", "sectionName": self.one(&["main", "8080"])}),
            8 => json!({"kind": "MeshGateway", "name": "edge"}),
            9 => json!({"kind": "MeshHTTPRoute", "name": self.one(&["r0", "r1"])}),
            10 => json!({"kind": "Mesh", "proxyTypes": [self.one(&["Sidecar", "Gateway"])]}),
            _ => json!({"kind": "Mesh"}),
        }
    }
    fn destination(&mut self) -> Value {
        match self.number(12) {
            0 => json!({"kind": "Mesh"}),
            1 => json!({"kind": "MeshService", "labels": self.selector()}),
            2 => {
                json!({
                    "kind": "MeshService",
                    "name": self.service(),
                    "sectionName": self.one(&["80", "p"]),
                })
            }
            3 => {
                json!({
                    "kind": "MeshServiceSubset",
                    "name": self.service(),
                    "tags": {"version": "v1"},
                })
            }
            4 => json!({"kind": "MeshHTTPRoute", "name": self.one(&["r0", "r1"])}),
            5 => json!({"kind": "MeshExternalService", "name": self.service()}),
            _ => json!({"kind": "MeshService", "name": self.service()}),
        }
    }
    fn client(&mut self) -> Value {
        match self.number(3) {
            0 => json!({"kind": "Mesh"}),
            1 => json!({"kind": "MeshSubset", "tags": {"version": self.one(&["v1", "v2"])}}),
            _ => json!({"kind": "MeshService", "name": self.service()}),
        }
    }
    pub fn backend(&mut self) -> Value {
        let weight = self.number(3);
        match self.number(7) {
            0 | 6 => {
                json!({"kind": "MeshService", "name": self.service(), "port": 80, "weight": weight})
            }
            1 => {
                json!({
                    "kind": "MeshService",
                    "labels": self.selector(),
                    "port": 80,
                    "weight": weight,
                })
            }
            2 => {
                json!({
                    "kind": "MeshServiceSubset",
                    "name": self.service(),
                    "tags": {"version": "v1"},
                    "weight": weight,
                })
            }
            3 if self.chance(10) => {
                json!({"kind": "MeshExternalService", "name": self.service(), "weight": weight})
            }
            _ => json!({"kind": "MeshService", "name": self.service(), "weight": weight}),
        }
    }
    fn conf(&mut self, kind: Kind) -> Value {
        let n = 1 + self.number(3);
        match kind {
            Kind::MeshTimeout => {
                json!({
                    "connectionTimeout": format!("{n}s"),
                    "http": {"requestTimeout": format!("{n}s")},
                })
            }
            Kind::MeshRetry => json!({"http": {"numRetries": n}, "tcp": {"maxConnectAttempt": n}}),
            Kind::MeshHealthCheck => json!({"interval": format!("{n}s"), "http": {}}),
            Kind::MeshCircuitBreaker => json!({"connectionLimits": {"maxConnections": n}}),
            Kind::MeshTLS => {
                json!({
                    "mode": self.one(&["Strict", "Permissive"]),
                    "tlsVersion": {"min": self.one(&["TLS12", "TLS13"]), "max": "TLS13"},
                })
            }
            Kind::MeshLoadBalancingStrategy => {
                let tags = self.several(
                    2,
                    |r| json!({"key": r.one(&["version", "app", "kuma.io/zone"])}),
                );
                json!({
                    "loadBalancer": {"type": self.one(&["Random", "Maglev"])},
                    "localityAwareness": {"localZone": {"affinityTags": tags}},
                })
            }
            Kind::MeshFaultInjection => {
                json!({"http": [{"abort": {"httpStatus": 500 + n, "percentage": 50}}]})
            }
            Kind::MeshRateLimit => {
                json!({"local": {"http": {"requestRate": {"num": n, "interval": "1s"}}}})
            }
            Kind::MeshGlobalRateLimit => {
                let service = json!({"url": format!("mesh://{}", self.service())});
                json!({
                    "http": {"requestRate": {"num": n, "interval": "1s"}},
                    "backend": {"rateLimitService": service},
                })
            }
            Kind::MeshAccessLog => {
                let labels = json!({"app": self.one(&["a", "b"])});
                let collector =
                    json!({"backendRef": {"kind": "MeshOpenTelemetryBackend", "labels": labels}});
                match self.number(3) {
                    0 => {
                        json!({"backends": [{"type": "OpenTelemetry", "openTelemetry": collector}]})
                    }
                    _ => {
                        json!({
                            "backends": [{"type": "File", "file": {"path": format!("/log/{n}")}}],
                        })
                    }
                }
            }
            _ => json!({"action": self.one(&["Allow", "Deny", "AllowWithShadowDeny"])}),
        }
    }
    fn route_item(&mut self, kind: Kind) -> Value {
        let refs = |r: &mut Self| Value::from(r.several(2, Self::backend));
        if kind == Kind::MeshTCPRoute {
            return json!({
                "targetRef": self.destination(),
                "rules": [{"default": {"backendRefs": refs(self)}}],
            });
        }
        let rule = |r: &mut Self| {
            let mut default = json!({});
            if r.chance(60) {
                default["backendRefs"] = refs(r);
            }
            if r.chance(20) {
                default["filters"] = json!([{
                    "type": "RequestMirror",
                    "requestMirror": {"backendRef": r.backend()},
                }]);
            }
            json!({
                "matches": [{"path": {"type": "PathPrefix", "value": r.one(&["/", "/a"])}}],
                "default": default,
            })
        };
        json!({"targetRef": self.destination(), "rules": self.several(2, rule)})
    }

    fn policy(&mut self, mesh: &str) -> Op {
        let kind = match self.number(24) {
            0 if self.chance(50) => Kind::MeshTLS,
            1 if self.chance(50) => Kind::MeshPassthrough,
            0..6 => Kind::MeshHTTPRoute,
            6..9 => Kind::MeshTCPRoute,
            9..13 => Kind::MeshTimeout,
            13..17 => Kind::MeshTrafficPermission,
            17 if self.chance(50) => Kind::MeshRateLimit,
            17 if self.chance(50) => Kind::MeshFaultInjection,
            17 => Kind::MeshHealthCheck,
            18 if self.chance(50) => Kind::MeshLoadBalancingStrategy,
            18..20 => Kind::MeshCircuitBreaker,
            20..22 => Kind::MeshRetry,
            22 if self.chance(50) => Kind::MeshProxyPatch,
            22 => Kind::MeshAccessLog,
            _ if self.chance(50) => Kind::MeshTrace,
            _ => Kind::MeshMetric,
        };
        self.policy_of(kind, mesh)
    }

    /// A policy of this kind for all proxies and destinations: by chance alone some kinds would
    /// never meet a proxy.
    pub fn wide_policy(&mut self, kind: Kind) -> Op {
        let mut op = if kind.is_target_ref_policy() {
            self.policy_of(kind, MESHES[0])
        } else {
            self.legacy_policy(kind)
        };
        if let Op::Put(put) = &mut op {
            let mut spec = put.spec.parsed();
            for target in ["/targetRef", "/to/0/targetRef"] {
                spec.pointer_mut(target)
                    .into_iter()
                    .for_each(|t| *t = json!({"kind": "Mesh"}));
            }
            put.spec = Json::from_value(&spec);
        }
        op
    }

    pub fn policy_of(&mut self, kind: Kind, mesh: &str) -> Op {
        let name = if kind == Kind::MeshHTTPRoute {
            format!("r{}", self.number(3))
        } else {
            format!("p{}", self.number(3))
        };
        if self.chance(25) {
            return delete(kind, mesh, &name);
        }
        let mut spec = json!({"targetRef": self.top_level()});
        let info = kind.descriptor().policy.unwrap();
        match kind {
            Kind::MeshPassthrough => {
                let to = |r: &mut Self| {
                    json!({
                        "type": "Domain",
                        "value": r.one(&["a.example", "*.example"]),
                        "port": 80 + r.number(2),
                        "protocol": r.one(&["tls", "http"]),
                    })
                };
                spec["default"] = json!({
                    "passthroughMode": self.one(&["All", "Matched", "None"]),
                    "appendMatch": self.several(2, to),
                });
            }
            Kind::MeshProxyPatch => {
                let operation = json!({
                    "op": "add",
                    "path": "/connectTimeout",
                    "value": format!("{}s", 10 + self.number(3)),
                });
                let cluster = json!({
                    "operation": "Patch",
                    "match": {"origin": self.one(&["inbound", "outbound"])},
                    "jsonPatches": [operation],
                });
                spec["default"] = json!({"appendModifications": [{ "cluster": cluster }]});
            }
            Kind::MeshMetric => {
                let prometheus = json!({"port": 5670 + self.number(3), "path": "/m"});
                spec["default"] =
                    json!({"backends": [{"type": "Prometheus", "prometheus": prometheus}]});
            }
            Kind::MeshTrace => {
                spec["default"] = json!({
                    "backends": [{
                        "type": "Datadog",
                        "datadog": {"url": format!("http://10.0.0.1:{}", 80 + self.number(3))},
                    }],
                })
            }
            Kind::MeshHTTPRoute | Kind::MeshTCPRoute => {
                spec["to"] = self.several(2, |r| r.route_item(kind)).into()
            }
            _ => {
                if info.to {
                    spec["to"] = self
                        .several(
                            2,
                            |r| json!({"targetRef": r.destination(), "default": r.conf(kind)}),
                        )
                        .into();
                }
                if info.from && self.chance(50) {
                    spec["from"] = self
                        .several(
                            2,
                            |r| json!({"targetRef": r.client(), "default": r.conf(kind)}),
                        )
                        .into();
                } else if info.rules && self.chance(50) {
                    let rule = |r: &mut Self| {
                        let id = json!({
                            "spiffeID": {
                                "type": "Exact",
                                "value": format!("spiffe://default/{}", r.service()),
                            },
                        });
                        match kind {
                            Kind::MeshTrafficPermission => json!({"default": {"allow": [id]}}),
                            _ if r.chance(30) => json!({"matches": [id], "default": r.conf(kind)}),
                            _ => json!({"default": r.conf(kind)}),
                        }
                    };
                    spec["rules"] = self.several(2, rule).into();
                }
            }
        }
        if self.chance(1) {
            spec["to"] = "unreadable".into();
        }
        let mut labels = Vec::new();
        if self.chance(6) {
            labels.push(("kuma.io/effect", "shadow"));
        }
        if self.chance(15) {
            labels.push((
                "kuma.io/policy-role",
                self.one(&["producer", "consumer", "workload-owner", "system"]),
            ));
        }
        if self.chance(15) {
            labels.extend(self.labels());
        }
        labelled(kind, mesh, &name, &labels, spec)
    }

    /// Identities, whom their certificates are accepted by, and their CAs.
    fn identity(&mut self, mesh: &str) -> Op {
        let name = self.one(&["i", "j"]);
        let domain = self.one(&["one", "two"]);
        let n = self.number(3);
        match self.number(10) {
            0..3 => delete(Kind::MeshIdentity, mesh, name),
            3..7 => {
                let selector = if self.chance(50) {
                    json!({})
                } else {
                    self.selector()
                };
                identity(mesh, name, &selector, domain, self.chance(75))
            }
            7 if self.chance(50) => delete(Kind::MeshTrust, mesh, domain),
            7 | 8 => trust(mesh, domain, n),
            _ => labelled(
                Kind::Secret,
                mesh,
                &format!("{name}-root-ca"),
                &[],
                json!({ "data": n }),
            ),
        }
    }

    fn virtual_addresses(&mut self, mesh: &str) -> Op {
        let mut view = Map::new();
        for (n, service) in SERVICES.iter().enumerate() {
            if self.chance(50) {
                let entry = json!({
                    "address": format!("240.0.0.{n}"),
                    "outbounds": [{
                        "Port": 80 + self.number(2),
                        "TagSet": {"kuma.io/service": service},
                    }],
                });
                view.insert(format!("0:{service}"), entry);
            }
        }
        for (key, address) in [
            ("1:a.example", "240.0.1.1"),
            ("1:192.0.2.1", "192.0.2.1"),
            ("2:web.v1.test", "240.0.1.2"),
        ] {
            if self.chance(40) {
                view.insert(
                    key.to_owned(),
                    json!({"address": address, "outbounds": [{"Port": 80, "TagSet": self.tags()}]}),
                );
            }
        }
        let config = Value::Object(view).to_string();
        labelled(
            Kind::Config,
            "",
            &format!("kuma-{mesh}-dns-vips"),
            &[],
            json!({ "config": config }),
        )
    }

    fn service_insight(&mut self, mesh: &str) -> Op {
        let mut services = Map::new();
        for service in SERVICES {
            if self.chance(60) {
                let issued = self.number(2);
                services.insert(
                    service.into(),
                    json!({"issuedBackends": {"ca-1": issued}, "dataplanes": {"online": 1}}),
                );
            }
        }
        labelled(
            Kind::ServiceInsight,
            mesh,
            "all-services",
            &[],
            json!({ "services": services }),
        )
    }

    fn gateway(&mut self, mesh: &str) -> Op {
        let name = self.one(&["edge", "edge2"]);
        if self.chance(40) {
            return delete(Kind::MeshGateway, mesh, name);
        }
        let spec = json!({
            "selectors": [{"match": {"kuma.io/service": self.service()}}],
            "tags": {"edge": "yes"},
            "conf": {
                "listeners": [{
                    "port": 8080,
                    "protocol": "HTTP",
                    "tags": {"kuma.io/service": self.service(), "version": self.one(&["v1", "v2"])},
                }],
            },
        });
        labelled(Kind::MeshGateway, mesh, name, &[], spec)
    }

    /// Everything that the first proxies need.
    pub fn beginning(&mut self) -> Vec<Op> {
        let mut ops = Vec::new();
        for mesh in MESHES {
            ops.push(self.mesh(mesh));
            for ca in ["ca-1", "ca-2"] {
                ops.push(self.secret(mesh, ca));
            }
        }
        ops.push(labelled(
            Kind::GlobalSecret,
            "",
            "envoy-admin-ca",
            &[],
            json!({"data": "first"}),
        ));
        ops.extend((0..PROXIES).map(|n| self.dataplane(MESHES[usize::from(n >= PROXIES - 2)], n)));
        ops.push(self.virtual_addresses(MESHES[0]));
        ops
    }
    fn secret(&mut self, mesh: &str, ca: &str) -> Op {
        let name = format!(
            "{mesh}.{}-{ca}",
            self.one(&["ca-builtin-cert", "ca-builtin-cert", "ca-builtin-key"])
        );
        labelled(
            Kind::Secret,
            mesh,
            &name,
            &[],
            json!({"data": format!("{}", self.number(3))}),
        )
    }

    /// One operation on something.
    pub fn operation(&mut self) -> Op {
        let mesh = self.mesh_name();
        match self.number(100) {
            0..26 => {
                // Proxies stay in the mesh where they began.
                let n = self.number(PROXIES);
                let mesh = MESHES[usize::from(n >= PROXIES - 2)];
                if self.chance(12) {
                    delete(Kind::Dataplane, mesh, &format!("d{n}"))
                } else {
                    self.dataplane(mesh, n)
                }
            }
            26..55 => self.policy(mesh),
            55..60 | 87 => self.identity(mesh),
            60..72 => {
                let name = self.service();
                if self.chance(25) {
                    delete(Kind::MeshService, mesh, name)
                } else {
                    self.mesh_service(mesh, name)
                }
            }
            72..78 => Op::Status {
                key: Key::new(Kind::MeshService, mesh, self.service()),
                status: Json::from_value(&self.status()),
            },
            78..82 => self.virtual_addresses(mesh),
            82..85 => self.service_insight(mesh),
            85..87 => self.gateway(mesh),
            88 => {
                let name = self.service();
                let spec =
                    json!({"match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"}});
                if self.chance(70) {
                    delete(Kind::MeshExternalService, mesh, name)
                } else {
                    labelled(Kind::MeshExternalService, mesh, name, &[], spec)
                }
            }
            89..92 => {
                let ca = self.one(&["ca-1", "ca-2"]);
                self.secret(mesh, ca)
            }
            92 => labelled(
                Kind::GlobalSecret,
                "",
                self.one(&["envoy-admin-ca", "other"]),
                &[],
                json!({"data": format!("{}", self.number(3))}),
            ),
            93 => labelled(
                Kind::DataplaneInsight,
                mesh,
                &format!("d{}", self.number(PROXIES)),
                &[],
                json!({"n": self.number(5)}),
            ),
            94 if self.chance(50) => {
                let spec = json!({
                    "protocol": "grpc",
                    "endpoint": {"address": format!("10.0.0.{}", self.number(3)), "port": 4317},
                });
                labelled(
                    Kind::MeshOpenTelemetryBackend,
                    mesh,
                    "o",
                    &[("app", self.one(&["a", "b"]))],
                    spec,
                )
            }
            94 => labelled(
                Kind::HostnameGenerator,
                "",
                "g",
                &[],
                json!({"n": self.number(5)}),
            ),
            95 if self.chance(20) => delete(Kind::Mesh, "", mesh),
            _ => self.mesh(mesh),
        }
    }

    /// Something that is stored, with one thing changed; or made anew as it was, which makes it
    /// younger.
    pub fn tweak(&mut self, world: &World) -> Vec<Op> {
        let kinds = [
            Kind::Dataplane,
            Kind::Dataplane,
            Kind::MeshService,
            Kind::MeshService,
            Kind::MeshHTTPRoute,
            Kind::MeshTimeout,
            Kind::MeshRetry,
            Kind::MeshTCPRoute,
        ];
        let kind = kinds[self.number(kinds.len())];
        let all: Vec<_> = world.list(kind).collect();
        if all.is_empty() {
            return Vec::new();
        }
        let old = all[self.number(all.len())];
        let mut put = Put {
            status: Some(old.status.clone()),
            ..Put::new(old.key.clone(), old.labels.clone(), old.spec.clone())
        };
        match self.number(3) {
            0 if kind == Kind::MeshService => {
                return vec![
                    Op::Delete {
                        key: old.key.clone(),
                        expect: Expect::Any,
                    },
                    Op::Put(put),
                ];
            }
            1 if kind == Kind::Dataplane => {
                let mut spec = old.spec.value().clone();
                let state = self.one(&["Ready", "NotReady"]);
                if let Some(inbound) = spec.pointer_mut("/networking/inbound/0") {
                    inbound["state"] = state.into();
                }
                put.spec = Json::from_value(&spec);
            }
            _ => {
                let key = self.one(&["app", "env", "kuma.io/zone", "kuma.io/display-name"]);
                let value = match key {
                    "app" => self.one(&["a", "b"]),
                    "env" => self.one(&["x", "y"]),
                    "kuma.io/zone" => self.one(&["default", "east"]),
                    _ => self.service(),
                };
                if put.labels.remove(key).is_none() || self.chance(50) {
                    put.labels.insert(key.to_owned(), value.to_owned());
                }
            }
        }
        vec![Op::Put(put)]
    }

    pub fn host(&mut self) -> (&'static str, Option<String>) {
        let name = self.one(&HOSTS);
        (
            name,
            self.chance(80).then(|| {
                let answers = ["172.16.0.0", "172.16.0.1", "172.16.0.1 172.16.0.2"];
                self.one(&answers).to_owned()
            }),
        )
    }

    pub fn metadata(&mut self) -> ProxyMetadata {
        let admin = self.chance(30);
        let mut metadata = ProxyMetadata::from_json(
            &json!({"dataplane.admin.port": if admin { "9901" } else { "0" }}),
        );
        metadata.dns_port = if self.chance(50) { 15053 } else { 0 };
        for feature in [
            "feature-unified-resource-naming",
            "feature-embedded-dns",
            "feature-strict-inbound-ports",
        ] {
            if self.chance(30) {
                metadata.features.insert(feature.to_owned());
            }
        }
        metadata
    }
}
