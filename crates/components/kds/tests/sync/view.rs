//! The global's view of a zone is what that zone has after a real sync.

use crate::site::{PROTOCOLS, Site, Stream, dataplane, policy, secret, service};
use ikada_kds::{Direction, Protocol};
use ikada_model::{Key, Kind, Labels};
use ikada_world::World;
use ikada_zone_state::sync::{view::ZoneView, withheld};
use serde_json::{Value, json};
use std::collections::BTreeMap;

fn labelled(mut resource: Value, labels: Value) -> Value {
    resource["labels"] = labels;
    resource
}

fn producer(name: &str, target: Value) -> Value {
    let to = json!({
        "targetRef": {"kind": "MeshService", "name": "web"},
        "default": {"idleTimeout": "1s"},
    });
    json!({
        "type": "MeshTimeout",
        "name": format!("{name}.shop"),
        "labels": {
            "kuma.io/policy-role": "producer",
            "kuma.io/display-name": name,
            "k8s.kuma.io/namespace": "shop",
        },
        "spec": {"targetRef": target, "to": [to]},
    })
}

/// The labels and specs of what the global has sent.
fn copies(world: &World) -> BTreeMap<Key, (Labels, Value)> {
    Direction::ToZone
        .kinds()
        .flat_map(|kind| world.list(kind))
        .filter(|copy| copy.label("kuma.io/origin") == Some("global"))
        .map(|copy| {
            (
                copy.key.clone(),
                (Labels::clone(&copy.labels), copy.spec.parsed()),
            )
        })
        .collect()
}

#[test]
fn zones_learn_the_instances_behind_a_multi_zone_service() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let [mut east, mut west] = ["east", "west"].map(Site::new);
        let mut counts_in_east = |global: &mut Site, healthy: u32| {
            let mut web = labelled(service("web", 80), json!({"app": "web"}));
            web["status"] = json!({"dataplaneProxies": {"healthy": healthy, "total": 2}});
            west.put([web]);
            Stream::open(protocol, &mut west, global);
            Stream::open(protocol, global, &mut east);
            let copy = east.world.list(Kind::MeshService).next().unwrap();
            copy.label("ikada.io/instances").map(str::to_owned)
        };
        assert_eq!(counts_in_east(&mut global, 0), None);

        let selector = json!({"meshService": {"matchLabels": {"app": "web"}}});
        let spec = json!({"selector": selector, "ports": [{"port": 80}]});
        global.put([json!({"type": "MeshMultiZoneService", "name": "all", "spec": spec})]);
        assert_eq!(counts_in_east(&mut global, 0).as_deref(), Some("0-of-2"));
        assert_eq!(counts_in_east(&mut global, 1), None);

        let mesh = json!({"type": "Mesh", "name": "default"});
        global.put([labelled(mesh, json!({"ikada.io/defaults": "0.5.0"}))]);
        assert_eq!(counts_in_east(&mut global, 1).as_deref(), Some("1-of-2"));
    }
}

#[test]
fn the_view_has_what_the_sync_delivers() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zones = ["east", "west", "off"].map(Site::new);
        let only_in = |zone| json!({"kind": "MeshSubset", "tags": {"kuma.io/zone": zone}});
        global.put([
            policy("same", 1),
            labelled(
                policy("renamed", 2),
                json!({"kuma.io/display-name": "same"}),
            ),
            labelled(policy("local", 3), json!({"kuma.io/kds-sync": "disabled"})),
            secret("key", 1),
            json!({"type": "Zone", "name": "off", "enabled": false}),
        ]);
        for zone in &mut zones {
            let networking = json!({"address": "10.0.0.1", "port": 1});
            zone.put([
                service("web", 80),
                dataplane("web", 80),
                policy("same", 4),
                producer("all", json!({"kind": "Mesh"})),
                producer("for-east", only_in("east")),
                json!({"type": "ZoneIngress", "name": "in", "networking": networking}),
            ]);
            Stream::open(protocol, zone, &mut global);
        }
        let mut timeouts = Vec::new();
        for zone in &mut zones {
            Stream::open(protocol, &mut global, zone);
            let view = ZoneView::of(&global.world, global.world.iter(), &zone.name, &[]).world;
            assert_eq!(copies(&view), copies(&zone.world), "{}", zone.name);
            for kind in Direction::ToGlobal.kinds() {
                let keys = |world: &World| Vec::from_iter(world.list(kind).map(|r| r.key.clone()));
                assert_eq!(keys(&view), keys(&zone.world), "{}", zone.name);
            }
            timeouts.push(view.list(Kind::MeshTimeout).count());
        }
        // Each has three of its own, one of the global, and the producer policies that are for it.
        assert_eq!(timeouts, [6, 5, 6]);
    }
}

#[test]
fn a_zone_tells_the_kinds_of_the_policies_that_it_keeps_to_itself() {
    let mut global = Site::global();
    let mut east = Site::new("east");
    let insight = json!({"type": "DataplaneInsight", "name": "web", "mesh": "default"});
    east.put([dataplane("web", 80), insight]);
    let mut stream = Stream::open(Protocol::Ikada, &mut east, &mut global);
    let mut told = |east: &mut Site| {
        stream.settle(east, &mut global).unwrap();
        assert_eq!(global.world.list(Kind::MeshTimeout).count(), 0);
        let insight = global.world.list(Kind::DataplaneInsight).next().unwrap();
        Vec::from_iter(withheld::kinds(insight))
    };
    let local = json!({"kuma.io/kds-sync": "disabled"});
    east.put([labelled(service("db", 80), local.clone())]);
    assert_eq!(told(&mut east), []);
    east.put([labelled(policy("local", 1), local)]);
    assert_eq!(told(&mut east), [Kind::MeshTimeout]);
    east.delete(Kind::MeshTimeout, "local");
    assert_eq!(told(&mut east), []);
}
