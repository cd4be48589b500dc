//! With automatic reachable services, a change regenerates only the proxies that gain or lose a
//! service, and those that it would anyway.

use crate::{
    node::{Node, delete, id, labelled, put},
    random::{MESHES, PROXIES, Random},
};
use ikada_envoy::ProxyMetadata;
use ikada_model::{Json, Kind};
use ikada_world::Op;
use serde_json::{Value, json};

const MESH: &str = MESHES[0];
const SERVICES: [&str; 4] = ["a", "b", "c", "d"];

fn transparent() -> Value {
    json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001})
}

fn instance(name: &str, service: &str, app: &str, host: usize) -> Op {
    let inbound = json!({"port": 8080, "tags": {"kuma.io/service": service}});
    let networking = json!({
        "address": format!("10.0.0.{host}"),
        "inbound": [inbound],
        "transparentProxying": transparent(),
    });
    labelled(
        Kind::Dataplane,
        MESH,
        name,
        &[("app", app)],
        json!({ "networking": networking }),
    )
}

fn allow(app: &str, clients: &[&str]) -> Op {
    let from: Vec<Value> = clients
        .iter()
        .map(|name| {
            json!({
                "targetRef": {"kind": "MeshService", "name": name},
                "default": {"action": "Allow"},
            })
        })
        .collect();
    put(
        Kind::MeshTrafficPermission,
        MESH,
        app,
        json!({"targetRef": {"kind": "Dataplane", "labels": {"app": app}}, "from": from}),
    )
}

fn addresses(services: &[&str]) -> Op {
    let entry = |(at, service): (usize, &&str)| {
        (
            format!("0:{service}"),
            json!({"address": format!("240.0.0.{at}")}),
        )
    };
    let entries: Value = services.iter().enumerate().map(entry).collect();
    put(
        Kind::Config,
        "",
        "kuma-default-dns-vips",
        json!({"config": entries.to_string()}),
    )
}

fn strict_mesh(mode: &str) -> Op {
    let backends = json!([{"name": "ca-1", "type": "builtin"}]);
    put(
        Kind::Mesh,
        "",
        MESH,
        json!({
            "meshServices": {"mode": mode},
            "mtls": {"enabledBackend": "ca-1", "backends": backends},
        }),
    )
}

fn ca() -> Op {
    put(
        Kind::Secret,
        MESH,
        "default.ca-builtin-cert-ca-1",
        json!({"data": "ca"}),
    )
}

#[test]
fn only_the_clients_that_gain_or_lose_a_service_are_regenerated() {
    let mut node = Node::new();
    node.settings.auto_reachable_services = true;
    node.apply(vec![strict_mesh("Disabled"), ca(), addresses(&SERVICES)]);
    node.apply(
        SERVICES
            .iter()
            .enumerate()
            .map(|(at, service)| instance(service, service, service, at))
            .collect(),
    );
    SERVICES
        .iter()
        .for_each(|name| node.connect(id(MESH, name), ProxyMetadata::default()));
    let steps = [
        (allow("a", &["b"]), "a b"),
        (allow("a", &["b", "c"]), "a c"),
        (instance("a2", "a", "a", 10), "b c"),
        (instance("d2", "d", "d", 11), ""),
        (allow("canary", &["d"]), ""),
        // The first instance that the permission selects gives d the service.
        (instance("a3", "a", "canary", 12), "b c d"),
        (delete(Kind::Dataplane, MESH, "a3"), "b c d"),
        (instance("e", "e", "canary", 13), ""),
        (addresses(&["a", "b", "c", "d", "e"]), "d"),
        (delete(Kind::Dataplane, MESH, "e"), "d"),
        (addresses(&SERVICES), ""),
        (delete(Kind::MeshTrafficPermission, MESH, "a"), "a b c"),
    ];
    for (step, (change, expected)) in steps.into_iter().enumerate() {
        node.apply(vec![change]);
        let woken = node.settle();
        assert_eq!(
            woken
                .iter()
                .map(|(id, _)| &*id.name)
                .collect::<Vec<_>>()
                .join(" "),
            expected,
            "step {step}"
        );
        assert!(
            woken.iter().all(|(_, has_changed)| *has_changed),
            "step {step}: {woken:?}"
        );
        assert_eq!(node.difference(), None, "step {step}");
    }
}

impl Random<'_> {
    /// A change in a mesh in which permissions decide much: it has strict mTLS, and most of its
    /// proxies are transparent without lists.
    pub fn permitted_operation(&mut self) -> Op {
        match self.number(20) {
            0 => strict_mesh(self.one(&[
                "Disabled",
                "Everywhere",
                "Everywhere",
                "ReachableBackends",
                "Exclusive",
            ])),
            1..6 => {
                let n = self.number(PROXIES - 2);
                self.transparent_dataplane(n)
            }
            6..9 => {
                let name = self.service();
                self.mesh_service(MESH, name)
            }
            9 => self.legacy_policy(Kind::TrafficPermission),
            10 => self.policy_of(Kind::MeshTLS, MESH),
            11 => self.policy_of(Kind::MeshHTTPRoute, MESH),
            _ => self.policy_of(Kind::MeshTrafficPermission, MESH),
        }
    }

    pub fn permitted_beginning(&mut self) -> Vec<Op> {
        (0..PROXIES - 2)
            .map(|n| self.transparent_dataplane(n))
            .chain([strict_mesh("Everywhere"), ca()])
            .collect()
    }

    fn transparent_dataplane(&mut self, n: usize) -> Op {
        let Op::Put(mut put) = self.dataplane(MESH, n) else {
            unreachable!()
        };
        let mut spec = put.spec.parsed();
        spec["networking"]["transparentProxying"] = transparent();
        put.spec = Json::from_value(&spec);
        Op::Put(put)
    }
}
