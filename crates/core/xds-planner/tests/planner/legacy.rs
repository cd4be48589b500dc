//! Random legacy policies, and what they depend on.

use crate::{
    authorities::CAS,
    node::{delete, put},
    random::{MESHES, Random},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::Kind;
use ikada_world::Op;
use serde_json::{Value, json};

/// The route without which sidecars ignore most other legacy policies.
pub fn route_all() -> Op {
    let any = json!({"kuma.io/service": "*"});
    put(
        Kind::TrafficRoute,
        MESHES[0],
        "all",
        json!({
            "sources": [{"match": any}],
            "destinations": [{"match": any}],
            "conf": {"destination": any},
        }),
    )
}

impl Random<'_> {
    /// Gives a Mesh the backends that TrafficLogs and TrafficTraces name.
    pub fn add_backends(&mut self, mesh: &mut Value) {
        let path = format!("/log/{}", self.number(2));
        let port = 80 + self.number(2);
        mesh["logging"] = json!({
            "backends": [{
                "name": self.one(&["a", "a", "b"]),
                "type": "file",
                "conf": {"path": path},
            }],
        });
        mesh["tracing"] = json!({
            "backends": [{
                "name": self.one(&["a", "a", "b"]),
                "type": "datadog",
                "conf": {"address": "10.0.0.1", "port": port},
            }],
        });
    }

    fn any_or_one(&mut self) -> Value {
        json!({"kuma.io/service": self.one(&["*", "*", "web", "db", "api"])})
    }

    fn subset(&mut self) -> Value {
        let mut tags = self.any_or_one();
        if self.chance(40) {
            tags["version"] = self.one(&["v1", "v2", "*"]).into();
        }
        tags
    }

    fn legacy_conf(&mut self, kind: Kind) -> Value {
        let n = 1 + self.number(3);
        let time = format!("{}s", 1 + self.number(3));
        match kind {
            Kind::TrafficRoute => {
                let rules = self.several(
                    1,
                    |r| json!({"match": {"path": {"prefix": "/a"}}, "destination": r.subset()}),
                );
                let split = json!([
                    {"weight": n, "destination": self.subset()},
                    {"weight": self.number(2), "destination": self.subset()},
                ]);
                let balancer = if self.chance(50) {
                    json!({"random": {}})
                } else {
                    json!({"maglev": {}})
                };
                json!({"http": rules, "split": split, "loadBalancer": balancer})
            }
            Kind::Timeout => {
                json!({"tcp": {"idleTimeout": time}, "http": {"requestTimeout": time}})
            }
            Kind::Retry => json!({"http": {"numRetries": n}, "tcp": {"maxConnectAttempts": n}}),
            Kind::HealthCheck => {
                json!({
                    "interval": time,
                    "timeout": time,
                    "healthyThreshold": n,
                    "unhealthyThreshold": n,
                })
            }
            Kind::CircuitBreaker => json!({"detectors": {"totalErrors": {"consecutive": n}}}),
            Kind::FaultInjection => json!({"abort": {"httpStatus": 500 + n, "percentage": 5}}),
            Kind::RateLimit => json!({"http": {"requests": n, "interval": "1s"}}),
            Kind::TrafficLog | Kind::TrafficTrace => json!({"backend": self.one(&["a", "a", "b"])}),
            Kind::ProxyTemplate => {
                let change = match self.number(3) {
                    0 => json!({"operation": "remove", "match": {"name": "web"}}),
                    _ => {
                        json!({
                            "operation": "patch",
                            "match": {"origin": "outbound"},
                            "value": format!("connectTimeout: {time}"),
                        })
                    }
                };
                json!({"imports": ["default-proxy"], "modifications": [{"cluster": change}]})
            }
            Kind::VirtualOutbound => {
                let parameters =
                    json!([{"name": "service", "tagKey": "kuma.io/service"}, {"name": "version"}]);
                json!({
                    "host": "{{.service}}.{{.version}}.test",
                    "port": format!("8{n}"),
                    "parameters": parameters,
                })
            }
            _ => json!({}),
        }
    }

    pub fn legacy_policy(&mut self, kind: Kind) -> Op {
        let name = self.one(&["p", "q", "all"]);
        if self.chance(25) {
            return delete(kind, MESHES[0], name);
        }
        let mut spec = json!({"conf": self.legacy_conf(kind)});
        if matches!(
            kind,
            Kind::TrafficTrace | Kind::ProxyTemplate | Kind::VirtualOutbound
        ) {
            spec["selectors"] = json!([{"match": self.subset()}]);
        } else {
            spec["sources"] = json!([{"match": self.subset()}]);
            spec["destinations"] = json!([{"match": self.any_or_one()}]);
        }
        put(kind, MESHES[0], name, spec)
    }

    pub fn legacy_operation(&mut self) -> Op {
        let mesh = MESHES[0];
        let name = self.one(&["x", "y"]);
        match self.number(12) {
            0 => put(
                Kind::Secret,
                mesh,
                "outside",
                json!({"data": STANDARD.encode(self.one(&[CAS[0], CAS[1], "-----BEGIN A"]))}),
            ),
            1 => delete(Kind::ExternalService, mesh, name),
            2 | 3 => {
                let tls = json!({"enabled": self.chance(50), "caCert": {"secret": "outside"}});
                let networking = json!({
                    "address": self.one(&["a.example:80", "b.example:80", "192.0.2.1:80"]),
                    "tls": tls,
                });
                put(
                    Kind::ExternalService,
                    mesh,
                    name,
                    json!({"tags": self.tags(), "networking": networking}),
                )
            }
            4 => self.legacy_policy(Kind::VirtualOutbound),
            5 | 6 => self.legacy_policy(Kind::TrafficRoute),
            7 => self.legacy_policy(Kind::TrafficPermission),
            _ => {
                let kinds: Vec<Kind> = ikada_envoy::legacy_kinds().collect();
                let kind = kinds[self.number(kinds.len())];
                self.legacy_policy(kind)
            }
        }
    }
}
