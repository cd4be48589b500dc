//! Writes that are harmless alone, and lift a protection together.

use super::context;
use crate::{WriteSequence, Zone};
use ikada_model::{Json, Key, Kind, Labels, rest};
use ikada_world::{Expect, Op, Put, World};
use serde_json::{Value, json};

fn identity(name: &str) -> Value {
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "apps.example.org", "path": "/all"},
        "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}},
    });
    json!({"type": "MeshIdentity", "mesh": "m", "name": name, "spec": spec})
}

/// A mesh with one proxy.
fn world(mtls: Option<Value>, identities: &[&str]) -> World {
    let mut mesh = json!({"type": "Mesh", "name": "m", "meshServices": {"mode": "Exclusive"}});
    if let Some(mtls) = mtls {
        mesh["mtls"] = mtls;
    }
    let inbound = json!({"port": 80, "tags": {"kuma.io/service": "web"}});
    let networking = json!({"address": "192.0.2.1", "inbound": [inbound]});
    let proxy = json!({"type": "Dataplane", "mesh": "m", "name": "web", "networking": networking});

    let identities = identities.iter().copied().map(identity);
    let bodies = [mesh, proxy].into_iter().chain(identities);
    let resources = bodies.map(|body| rest::from_value_verbatim(&body).unwrap());
    resources.fold(World::empty(), World::with_resource)
}

fn delete_identity(name: &str) -> Op {
    Op::Delete {
        key: Key::new(Kind::MeshIdentity, "m", name),
        expect: Expect::Any,
    }
}

#[tokio::test]
async fn of_two_writes_that_together_turn_off_mtls_the_second_is_refused() {
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    let without_mtls = Json::from(json!({"meshServices": {"mode": "Exclusive"}}));
    let drop_mtls = Put::new(Key::new(Kind::Mesh, "", "m"), Labels::new(), without_mtls);
    let zone = Zone::default();

    for (world, writes) in [
        (
            world(Some(mtls), &["a"]),
            [Op::Put(drop_mtls), delete_identity("a")],
        ),
        (world(None, &["a", "b"]), ["a", "b"].map(delete_identity)),
    ] {
        for (first, second) in [(0, 1), (1, 0)] {
            let mut sequence = WriteSequence::new(context(&zone, &world));

            assert_eq!(sequence.push(&writes[first..=first]).await, Ok(()));

            let refusal = sequence.push(&writes[second..=second]).await.unwrap_err();
            assert!(refusal.to_string().contains("all permissions"), "{refusal}");
        }
    }
}
