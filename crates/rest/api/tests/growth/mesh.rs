//! The installed mesh at any size, behind the API of a zone or of a global with two zones.
//!
//! Each service has a transparent instance and a permission. Each team of ten services has a
//! timeout, and a route to its first service.

use crate::backends::NodeBackends;
use axum::{body::Body, extract::ConnectInfo};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use ikada_api::{ApiOptions, ApiState, handle};
use ikada_controllers::{ServiceOptions, plan_ingresses};
use ikada_fake_store::FakeStore;
use ikada_model::{Json, Key, Kind, Labels, Mode, decode::decode, labels};
use ikada_world::{Op, Put, Replicator, World};
use ikada_zone_state::sync::export::{Exported, Exporter};
use serde_json::{Value, json};
use std::{net::SocketAddr, sync::Arc};

/// The name of the service that requests are about, and of its instance, permission and route.
pub const SUBJECT: &str = "service-0";
pub const PORT: u16 = 8080;
/// A permission allows this many of the services that follow its own.
pub const CLIENTS: usize = 3;
const TEAM_SIZE: usize = 10;

#[derive(Clone, Copy)]
pub struct MeshLayout {
    pub services: usize,
    /// The last one has one service of each team, and the first one the others. Two have a global.
    pub zones: &'static [&'static str],
}

pub fn resource(kind: Kind, name: &str, spec: Value) -> Value {
    json!({"type": kind.name(), "mesh": "default", "name": name, "spec": spec})
}

pub fn to_mesh(conf: Value) -> Value {
    json!([{"targetRef": {"kind": "Mesh"}, "default": conf}])
}

pub fn route(service: usize) -> Value {
    let name = format!("service-{service}");
    let labels = json!({labels::DISPLAY_NAME: name});
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": format!("/{name}")}}],
        "default": {"backendRefs": [{"kind": "MeshService", "labels": labels, "port": PORT}]},
    });
    let to = json!({"targetRef": {"kind": "MeshService", "labels": labels}, "rules": [rule]});
    resource(Kind::MeshHTTPRoute, &name, json!({"to": [to]}))
}

/// The ingress, the egress and the builtin gateway of a zone.
fn other_proxies(zone: usize) -> [Value; 3] {
    let address = format!("192.0.2.{}", zone + 1);
    let ingress = json!({
        "address": address,
        "port": 10001,
        "advertisedAddress": address,
        "advertisedPort": 10001,
    });
    let egress = json!({"address": address, "port": 10002});
    let gateway = json!({
        "address": address,
        "gateway": {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}},
    });
    [
        json!({"type": "ZoneIngress", "name": "ingress", "networking": ingress}),
        json!({"type": "ZoneEgress", "name": "egress", "networking": egress}),
        json!({"type": "Dataplane", "name": "edge", "networking": gateway}),
    ]
}

fn subscriptions() -> Value {
    json!([{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}])
}

fn record(key: Key, spec: &Value) -> Op {
    Op::Put(Put::new(key, Labels::new(), Json::from_value(spec)))
}

/// A resource of a zone or of the global, with the labels that admission would add.
fn put(body: &Value, zone: Option<&str>) -> Put {
    let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
    let decoded = decode(kind, body).unwrap();
    let mesh = if kind.is_mesh_scoped() { "default" } else { "" };

    let mut all = decoded.labels;
    if let Some(zone) = zone {
        all.insert(labels::ORIGIN.to_owned(), "zone".to_owned());
        if !kind.is_target_ref_policy() {
            all.insert(labels::DISPLAY_NAME.to_owned(), decoded.name.clone());
        }
        all.insert(labels::ZONE.to_owned(), zone.to_owned());
    }
    Put::new(
        Key::new(kind, mesh, &decoded.name),
        all,
        Json::from_value(decoded.spec.value()),
    )
}

fn settle(world: World, zone: &str) -> World {
    let options = ServiceOptions {
        zone: zone.to_owned(),
        ..ServiceOptions::default()
    };
    ikada_controllers::settle(world, &options)
}

/// What a global stores of a zone.
fn synced(world: &World, zone: &str) -> Vec<Op> {
    let exporter = Exporter::of_zone(zone);
    let mut ops = Vec::new();
    for stored in Kind::all().flat_map(|kind| world.list(kind)) {
        if let Some(Exported { item, mut spec, .. }) = exporter.export(world, stored) {
            if matches!(stored.kind(), Kind::ZoneIngress | Kind::ZoneEgress) {
                spec["zone"] = zone.into();
            }
            ops.push(Op::Put(Put {
                status: item.status,
                ..Put::new(item.key, item.labels, Json::from_value(&spec))
            }));
        }
    }
    ops
}

impl MeshLayout {
    pub fn has_global(self) -> bool {
        self.zones.len() > 1
    }

    fn zone_of(self, service: usize) -> &'static str {
        // A zone with just too few workloads for classes can reach the time limit of a preview.
        match service % TEAM_SIZE {
            1 => self.zones[self.zones.len() - 1],
            _ => self.zones[0],
        }
    }

    pub fn cluster(self, service: usize) -> String {
        format!(
            "kri_msvc_default_{}__service-{service}_{PORT}",
            self.zone_of(service)
        )
    }

    pub fn permission(self, service: usize, clients: usize) -> Value {
        let name = format!("service-{service}");
        let allow = (1..=clients).map(|offset| {
            let client = (service + offset) % self.services;
            let id = format!("spiffe://default/service-{client}");
            json!({"spiffeID": {"type": "Exact", "value": id}})
        });
        let spec = json!({
            "targetRef": {"kind": "Dataplane", "labels": {"app": name}},
            "rules": [{"default": {"allow": Value::from_iter(allow)}}],
        });
        resource(Kind::MeshTrafficPermission, &name, spec)
    }

    pub fn instance(self, service: usize) -> Value {
        let name = format!("service-{service}");
        let zone = self.zone_of(service);
        json!({
            "type": "Dataplane",
            "mesh": "default",
            "name": name,
            "labels": {"app": name, "team": format!("team-{}", service / TEAM_SIZE)},
            "networking": {
                "address": format!("10.0.{}.{}", service / 250, 1 + service % 250),
                "inbound": [{
                    "port": PORT,
                    "tags": {
                        "kuma.io/service": name,
                        "kuma.io/protocol": "http",
                        "kuma.io/zone": zone,
                    },
                }],
                "transparentProxying": {
                    "redirectPortInbound": 15006,
                    "redirectPortOutbound": 15001,
                    "ipFamilyMode": "IPv4",
                },
            },
        })
    }

    fn policies(self) -> Vec<Value> {
        let file = json!({"backends": [{"type": "File", "file": {"path": "/dev/stdout"}}]});
        let mut all = vec![
            resource(Kind::MeshAccessLog, "all", json!({"to": to_mesh(file)})),
            json!({
                "type": "MeshGateway",
                "name": "edge",
                "selectors": [{"match": {"kuma.io/service": "edge"}}],
                "conf": {"listeners": [{"port": PORT, "protocol": "HTTP"}]},
            }),
        ];

        for team in 0..self.services / TEAM_SIZE {
            let name = format!("team-{team}");
            let timeout = json!({
                "targetRef": {"kind": "Dataplane", "labels": {"team": name}},
                "to": to_mesh(json!({"http": {"requestTimeout": format!("{}s", 16 + team)}})),
            });
            all.push(resource(Kind::MeshTimeout, &name, timeout));
            all.push(route(team * TEAM_SIZE));
        }
        all.extend((0..self.services).map(|service| self.permission(service, CLIENTS)));
        all
    }

    /// Stores the connected proxies of one zone, and what its controllers derive from them.
    async fn fill_zone(self, store: &FakeStore, position: usize) {
        let zone = self.zones[position];
        let services = (0..self.services).filter(|service| self.zone_of(*service) == zone);
        let sidecars = services.map(|service| self.instance(service));
        let features = [ikada_first_use::FEATURE, "feature-unified-resource-naming"];

        let mut ops = Vec::new();
        for body in sidecars.chain(other_proxies(position)) {
            let proxy = put(&body, Some(zone));
            let mut insight = json!({"subscriptions": subscriptions()});
            if proxy.key.kind == Kind::Dataplane {
                insight["mTLS"] = json!({"issuedBackend": "ca"});
                insight["metadata"] = json!({"features": features});
            }
            let key = ikada_model::ProxyId::of(&proxy.key).unwrap().insight();
            ops.extend([Op::Put(proxy), record(key, &insight)]);
        }
        store.apply(ops);

        let settled = settle(World::clone(&store.world()), zone);
        let derived = settled
            .list(Kind::MeshService)
            .chain(settled.list(Kind::Config));
        store
            .preload(derived.map(|it| (**it).clone()).collect())
            .await;
        store.apply(plan_ingresses(&store.world(), zone));
    }
}

pub struct ServedMesh {
    layout: MeshLayout,
    state: Arc<ApiState>,
}

impl ServedMesh {
    pub async fn start(layout: MeshLayout) -> ServedMesh {
        let store = FakeStore::new();
        let mut options = ApiOptions::default();
        if layout.has_global() {
            options.mode = Mode::Global;
        }
        let backends = Arc::new(NodeBackends::new(store.clone(), layout));
        let mut state =
            ApiState::new(store.clone(), backends.clone(), options).with_envoys(backends.clone());
        state.settle = Arc::new(settle);
        state.checker = Some(backends.clone());
        state.rollouts = Some(backends);

        let mesh = ServedMesh {
            layout,
            state: Arc::new(state),
        };
        mesh.fill(&store).await;
        mesh
    }

    async fn fill(&self, store: &FakeStore) {
        let layout = self.layout;
        let mesh = json!({
            "type": "Mesh",
            "name": "default",
            "meshServices": {"mode": "Exclusive"},
            "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
        });
        let (status, text) = self.send(&Method::PUT, "/meshes/default", &mesh).await;
        assert!(status.is_success(), "{text}");

        let connected = json!({"subscriptions": subscriptions()});
        for (position, zone) in layout.zones.iter().enumerate() {
            store.apply(vec![
                record(Key::new(Kind::Zone, "", zone), &json!({})),
                record(Key::new(Kind::ZoneInsight, "", zone), &connected),
            ]);
            if layout.has_global() {
                let of_zone = FakeStore::new();
                of_zone.apply(vec![Op::Put(put(&mesh, None))]);
                layout.fill_zone(&of_zone, position).await;
                store.apply(synced(&of_zone.world(), zone));
            } else {
                layout.fill_zone(store, position).await;
            }
        }

        let owner = (!layout.has_global()).then_some(layout.zones[0]);
        let policies = layout.policies();
        store.apply(
            policies
                .iter()
                .map(|body| Op::Put(put(body, owner)))
                .collect(),
        );
    }

    pub fn world(&self) -> Arc<World> {
        self.state.replicator.world()
    }

    /// Asks as a local administrator. A watch is read until it has sent the current state.
    pub async fn send(&self, method: &Method, uri: &str, body: &Value) -> (StatusCode, String) {
        let body = match body {
            Value::Null => Body::empty(),
            _ => Body::from(body.to_string()),
        };
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header("host", "localhost:5681")
            .header("content-type", "application/json")
            .extension(ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 50000))))
            .body(body)
            .unwrap();
        let (head, mut body) = handle(self.state.clone(), request).await.into_parts();

        let mut text = String::new();
        while let Some(frame) = body.frame().await {
            let data = frame.unwrap().into_data().unwrap_or_default();
            let part = String::from_utf8_lossy(&data);
            text += &part;
            if part.contains("event: synced") {
                break;
            }
        }
        (head.status, text)
    }
}
