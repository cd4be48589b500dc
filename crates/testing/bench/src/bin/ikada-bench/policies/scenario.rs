//! The mesh that is measured.

use anyhow::{Error, Result};
use ikada_model::{Timestamp, labels, rest};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

/// Services that a sidecar reaches.
pub const REACH: usize = 20;

/// A world, and what is to be written next.
pub struct Builder {
    /// As of the last commit.
    pub world: World,
    index: u64,
    ops: Vec<Op>,
}

impl Builder {
    /// With mTLS and the policies that a new mesh gets.
    pub fn mesh() -> Result<Self> {
        let mut b = Builder {
            world: World::empty(),
            index: 0,
            ops: Vec::new(),
        };
        b.put(
            json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"},
            "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}}),
        )?;
        let any = json!({"kind": "Mesh"});
        let item = |conf: Value| json!([{"targetRef": any, "default": conf}]);
        let proxies = |kind: &str| json!({"kind": "Mesh", "proxyTypes": [kind]});
        let retries = json!({
            "numRetries": 5,
            "perTryTimeout": "16s",
            "backOff": {"baseInterval": "25ms", "maxInterval": "250ms"},
        });
        b.policy(
            "MeshTimeout",
            "mesh-timeout-all-default",
            json!({
                "targetRef": proxies("Sidecar"),
                "from": item(
                    json!({
                        "connectionTimeout": "10s",
                        "idleTimeout": "2h0m0s",
                        "http": {
                            "requestTimeout": "0s",
                            "streamIdleTimeout": "1h0m0s",
                            "maxStreamDuration": "0s",
                        },
                    })
                ),
                "to": item(
                    json!({
                        "connectionTimeout": "5s",
                        "idleTimeout": "1h0m0s",
                        "http": {"requestTimeout": "15s", "streamIdleTimeout": "30m0s"},
                    })
                ),
            }),
        )?;
        b.policy(
            "MeshTimeout",
            "mesh-gateways-timeout-all-default",
            json!({
                "targetRef": proxies("Gateway"),
                "from": item(
                    json!({
                        "idleTimeout": "5m0s",
                        "http": {"streamIdleTimeout": "5s", "requestHeadersTimeout": "500ms"},
                    })
                ),
                "to": item(json!({"idleTimeout": "1h0m0s", "http": {"streamIdleTimeout": "5s"}})),
            }),
        )?;
        b.policy(
            "MeshCircuitBreaker",
            "mesh-circuit-breaker-all-default",
            json!({
                "targetRef": any,
                "to": item(
                    json!({
                        "connectionLimits": {
                            "maxConnections": 1024,
                            "maxPendingRequests": 1024,
                            "maxRequests": 1024,
                            "maxRetries": 3,
                        },
                    })
                ),
            }),
        )?;
        b.policy(
            "MeshRetry",
            "mesh-retry-all-default",
            json!({
                "targetRef": any,
                "to": item(
                    json!({"tcp": {"maxConnectAttempt": 5}, "http": retries, "grpc": retries})
                ),
            }),
        )?;
        b.policy(
            "MeshTrafficPermission",
            "allow-all",
            json!({"from": item(json!({"action": "Allow"}))}),
        )?;
        Ok(b)
    }

    /// Puts a resource.
    pub fn put(&mut self, body: Value) -> Result<()> {
        let mut r = rest::from_value_verbatim(&body).map_err(Error::msg)?;
        let mut all = r.labels.clone();
        if !r.mesh().is_empty() {
            labels::compute(
                labels::Mode::Zone { federated: false },
                "default",
                r.kind(),
                r.mesh(),
                r.spec.value(),
                &mut all,
            );
        }
        r = r.with_labels(all);
        let status = (!r.status.is_empty()).then(|| r.status.clone());
        self.ops.push(Op::Put(Put {
            status,
            ..Put::new(r.key, r.labels.clone(), r.spec)
        }));
        Ok(())
    }

    /// Puts a policy.
    pub fn policy(&mut self, kind: &str, name: &str, spec: Value) -> Result<()> {
        self.put(json!({"type": kind, "mesh": "default", "name": name, "spec": spec}))
    }

    /// Puts a MeshService with a virtual address.
    pub fn service(&mut self, s: usize) -> Result<()> {
        let name = format!("s{s}");
        self.put(json!({
            "type": "MeshService",
            "mesh": "default",
            "name": name,
            "spec": {
                "selector": {"dataplaneTags": {"kuma.io/service": name}},
                "identities": [{"type": "ServiceTag", "value": name}],
                "ports": [{"port": 80, "targetPort": 80, "appProtocol": "http"}],
            },
            "status": {
                "vips": [{"ip": format!("241.0.{}.{}", s / 250, s % 250)}],
                "addresses": [{"hostname": format!("{name}.svc.mesh.local")}],
            },
        }))
    }

    /// Puts a dataplane with one inbound and these parts of `networking`.
    pub fn dataplane(&mut self, s: usize, i: usize, more: Value) -> Result<String> {
        let name = format!("s{s}-{i}");
        let tags = json!({
            "kuma.io/service": format!("s{s}"),
            "kuma.io/zone": "default",
            "kuma.io/protocol": "http",
        });
        let mut networking = json!({"address": format!("10.{}.{}.{}", s / 250, s % 250, i % 250),
            "inbound": [{"port": 80, "servicePort": 8080, "protocol": "http", "tags": tags}]});
        if let (Value::Object(all), Value::Object(more)) = (&mut networking, more) {
            all.extend(more);
        }
        let labels = json!({"kuma.io/workload": format!("s{s}")});
        self.put(json!({
            "type": "Dataplane",
            "mesh": "default",
            "name": name,
            "labels": labels,
            "networking": networking,
        }))?;
        Ok(name)
    }

    /// Applies what was put, as one entry.
    pub fn commit(&mut self) -> Result<()> {
        self.index += 1;
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.index.to_be_bytes());
        let meta = EntryMeta {
            index: self.index,
            time: Timestamp::from_millis(self.index),
        };
        let (world, _, outcome) = self.world.apply(
            meta,
            &Command {
                id,
                ops: std::mem::take(&mut self.ops),
            },
        );
        outcome.map_err(|e| Error::msg(e.to_string()))?;
        self.world = world;
        Ok(())
    }
}

/// Outbounds of a service's instances, to the services that follow it. A service has another port
/// on each of its clients.
pub fn outbounds(services: usize, s: usize) -> Value {
    let to = |o: usize| {
        let target = (s + o) % services;
        json!({
            "port": 20_000 + o,
            "backendRef": {"kind": "MeshService", "name": format!("s{target}"), "port": 80},
        })
    };
    json!({ "outbound": (0..REACH).map(to).collect::<Vec<_>>() })
}
