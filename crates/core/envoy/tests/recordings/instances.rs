//! Last resorts, and the shares of zones by their numbers of instances.

use crate::{common::Filler, live_zones::configuration};
use ikada_envoy::{
    ProxyMetadata,
    last_known::{AssignedEndpoints, verifies_servers},
    type_urls::{CLUSTER, ENDPOINT},
};
use ikada_model::{JsonExt, labels};
use serde_json::{Value, json};

const ONE: &str = "10.0.0.1";
const TWO: &str = "10.0.0.2";
const THREE: &str = "10.0.0.3";
const WEST: &str = "10.1.0.1";
const MULTI_ZONE: &str = "_mzsvc_80";

#[derive(Clone, Copy, PartialEq)]
enum InstanceState {
    Ready,
    Stopped,
    LongStopped,
    Hung,
    Terminating,
    TakenOut,
}

/// The zone `east`, in which `shop` calls `web` by its tag and as a MeshMultiZoneService.
struct EastZone(Filler);

impl EastZone {
    fn new(has_new_defaults: bool, second: InstanceState) -> EastZone {
        let mut zone = EastZone(Filler::default());
        let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
        let mut mesh = json!({"type": "Mesh", "name": "default", "mtls": mtls});
        mesh["meshServices"] = json!({"mode": "Everywhere"});
        if has_new_defaults {
            mesh["labels"] = json!({labels::DEFAULTS: "0.5.0"});
        }
        zone.0.put(&mesh);
        let networking = json!({"address": "10.0.0.8", "port": 10001});
        zone.0
            .put(&json!({"type": "ZoneIngress", "name": "ingress", "networking": networking}));

        zone.put("MeshService", "web", web_service("Available"));
        let selector = json!({"meshService": {"matchLabels": {"app": "web"}}});
        let spec = json!({"selector": selector, "ports": [{"port": 80}]});
        zone.put("MeshMultiZoneService", "all", json!({"spec": spec}));

        let backend = json!({"kind": "MeshMultiZoneService", "name": "all", "port": 80});
        let networking = json!({
            "address": "10.0.0.9",
            "inbound": [{"port": 80, "tags": {"kuma.io/service": "shop"}}],
            "outbound": [
                {"port": 1001, "backendRef": backend},
                {"port": 1002, "tags": {"kuma.io/service": "web"}},
            ],
        });
        zone.put("Dataplane", "shop", json!({"networking": networking}));
        zone.put_instance(ONE, InstanceState::Ready);
        zone.put_instance(TWO, second);
        zone
    }

    fn put(&mut self, kind: &str, name: &str, mut body: Value) {
        body["type"] = kind.into();
        body["mesh"] = "default".into();
        body["name"] = name.into();
        self.0.put_in_zone(&body, "east");
    }

    fn put_instance(&mut self, address: &str, state: InstanceState) {
        let mut inbound = json!({"port": 80, "tags": {"kuma.io/service": "web"}});
        if state != InstanceState::Ready {
            inbound["state"] = "NotReady".into();
        }
        let mut body = json!({"networking": {"address": address, "inbound": [inbound]}});
        if state == InstanceState::Stopped {
            body["labels"] = json!({labels::NOT_READY: labels::BY_WATCH});
        } else if state == InstanceState::Hung {
            body["labels"] = json!({labels::NOT_READY: labels::FAILING, labels::SUSPECTED: "true"});
        } else if state == InstanceState::LongStopped {
            body["labels"] = json!({labels::NOT_READY: labels::FAILING});
        } else if state == InstanceState::Terminating {
            body["labels"] = json!({labels::NOT_READY: labels::TERMINATING});
        }
        self.put("Dataplane", address, body);
    }

    /// Adds a zone with four instances. Those that are not ready have stopped.
    fn put_west(&mut self, ready: u32) {
        let mut service = web_service(if ready > 0 {
            "Available"
        } else {
            "Unavailable"
        });
        service["name"] = "web-west".into();
        service["labels"][labels::ORIGIN] = "global".into();
        service["labels"][labels::ZONE] = "west".into();
        service["labels"][labels::INSTANCES] = format!("{ready}-of-4").into();
        self.0.put(&service);

        let tags = json!({"kuma.io/service": "web", "kuma.io/zone": "west"});
        let offers: Vec<Value> = [("default", ready), ("default:last-resort", 4 - ready)]
            .into_iter()
            .filter(|(_, instances)| *instances > 0)
            .map(|(mesh, instances)| json!({"mesh": mesh, "tags": tags, "instances": instances}))
            .collect();
        self.0.put(&json!({
            "type": "ZoneIngress",
            "name": "west",
            "zone": "west",
            "networking": {"port": 1, "advertisedAddress": WEST, "advertisedPort": 1},
            "availableServices": offers,
        }));
    }

    fn put_strategy(&mut self, awareness: Value) {
        let conf = json!({"localityAwareness": awareness});
        let mesh = json!({"kind": "Mesh"});
        let spec = json!({"targetRef": mesh, "to": [{"targetRef": mesh, "default": conf}]});
        self.put("MeshLoadBalancingStrategy", "zones", json!({"spec": spec}));
    }

    fn put_threshold(&mut self, percentage: u32) {
        self.put_strategy(json!({"crossZone": {
            "failover": [{"to": {"type": "Any"}}],
            "failoverThreshold": {"percentage": percentage},
        }}));
    }

    fn resource(&self, proxy: &str, type_url: &str, suffix: &str) -> Value {
        let metadata = ProxyMetadata::from_json(&json!({"workdir": "/tmp"}));
        let xds = configuration(&self.0.world, "east", proxy, &metadata);
        let found = xds[type_url]
            .entries()
            .find(|(name, _)| name.ends_with(suffix));
        found.unwrap().1.clone()
    }

    /// Compares the address, priority and weight of each endpoint.
    #[track_caller]
    fn assert_endpoints(&self, proxy: &str, suffix: &str, expected: &[(&str, u64, u64)]) {
        let assignment = self.resource(proxy, ENDPOINT, suffix);
        let mut found = Vec::new();
        for group in assignment["endpoints"].items() {
            assert!(group["metadata"].is_null());
            for endpoint in group["lbEndpoints"].items() {
                found.push((
                    endpoint["endpoint"]["address"]["socketAddress"]["address"].text(),
                    group["priority"].as_u64().unwrap_or(0),
                    endpoint["loadBalancingWeight"].as_u64().unwrap(),
                ));
            }
        }
        assert_eq!(found, expected, "{proxy} to {suffix}");
    }

    #[track_caller]
    fn assert_both_names(&self, expected: &[(&str, u64, u64)]) {
        self.assert_endpoints("shop", MULTI_ZONE, expected);
        self.assert_endpoints("shop", "web", expected);
    }
}

fn web_service(state: &str) -> Value {
    let spec = json!({
        "state": state,
        "selector": {"dataplaneTags": {"kuma.io/service": "web"}},
        "ports": [{"port": 80, "targetPort": 80}],
    });
    json!({"type": "MeshService", "mesh": "default", "labels": {"app": "web"}, "spec": spec})
}

#[test]
fn a_stopped_instance_is_a_last_resort_and_one_that_was_taken_out_is_no_endpoint() {
    let mut zone = EastZone::new(false, InstanceState::Stopped);
    zone.assert_both_names(&[(ONE, 0, 1), (TWO, 1, 1)]);
    zone.assert_endpoints("ingress", MULTI_ZONE, &[(ONE, 0, 1), (TWO, 1, 1)]);

    zone.put_instance(ONE, InstanceState::TakenOut);
    zone.assert_both_names(&[(TWO, 1, 1)]);
    zone.assert_endpoints("ingress", MULTI_ZONE, &[(TWO, 1, 1)]);
}

#[test]
fn a_zone_without_ready_instances_is_a_last_resort_unless_a_strategy_excludes_it() {
    let mut zone = EastZone::new(false, InstanceState::TakenOut);
    zone.put_west(0);

    zone.put_strategy(json!({"disabled": true}));
    zone.assert_endpoints("shop", MULTI_ZONE, &[(ONE, 0, 1), (WEST, 1, 1)]);

    zone.put_instance(ONE, InstanceState::TakenOut);
    zone.assert_endpoints("shop", MULTI_ZONE, &[(WEST, 1, 1)]);
    zone.assert_endpoints("shop", "web", &[(WEST, 1, 4)]);

    zone.put_strategy(json!({"crossZone": {"failover": [{"to": {"type": "None"}}]}}));
    zone.assert_both_names(&[]);
}

#[test]
fn a_suspected_instance_stays_an_endpoint_beside_a_ready_instance_or_zone() {
    let mut zone = EastZone::new(false, InstanceState::Hung);
    zone.assert_both_names(&[(ONE, 0, 1), (TWO, 1, 1)]);

    zone.put_instance(ONE, InstanceState::TakenOut);
    zone.put_west(4);
    zone.assert_endpoints("shop", MULTI_ZONE, &[(WEST, 1, 1), (TWO, 2, 1)]);
}

#[test]
fn a_terminating_or_long_stopped_instance_stays_an_endpoint_beside_a_ready_one() {
    for state in [InstanceState::Terminating, InstanceState::LongStopped] {
        let mut zone = EastZone::new(false, state);
        zone.assert_both_names(&[(ONE, 0, 1), (TWO, 1, 1)]);

        zone.put_instance(ONE, InstanceState::TakenOut);
        zone.assert_both_names(&[(TWO, 1, 1)]);
    }
}

#[test]
fn calls_go_to_all_instances_if_most_are_suspected_but_not_if_most_have_stopped() {
    let all = [(ONE, 0, 1), (TWO, 0, 1), (THREE, 0, 1)];
    let mut zone = EastZone::new(false, InstanceState::Hung);
    zone.put_instance(THREE, InstanceState::Hung);
    zone.assert_both_names(&all);
    zone.assert_endpoints("ingress", MULTI_ZONE, &all);

    zone.put_instance(THREE, InstanceState::Stopped);
    zone.assert_both_names(&[(ONE, 0, 1), (TWO, 1, 1), (THREE, 1, 1)]);
}

#[test]
fn another_zone_takes_a_share_only_below_the_threshold() {
    let mut zone = EastZone::new(false, InstanceState::Stopped);
    zone.put_west(3);

    zone.put_threshold(90);
    zone.assert_both_names(&[(ONE, 0, 5600), (WEST, 0, 4400), (TWO, 1, 1)]);

    zone.put_threshold(50);
    zone.assert_endpoints(
        "shop",
        MULTI_ZONE,
        &[(ONE, 0, 1), (WEST, 1, 1), (TWO, 2, 1)],
    );
}

#[test]
fn an_instance_that_was_taken_out_counts_as_missing_with_the_new_defaults() {
    for (has_new_defaults, expected) in [
        (false, [(ONE, 0, 1), (WEST, 1, 1)]),
        (true, [(ONE, 0, 5000), (WEST, 0, 5000)]),
    ] {
        let mut zone = EastZone::new(has_new_defaults, InstanceState::TakenOut);
        zone.put_west(4);
        zone.put_threshold(100);

        zone.assert_endpoints("shop", MULTI_ZONE, &expected);
    }
}

#[test]
fn a_zone_weighs_as_much_as_its_ready_instances() {
    let mut zone = EastZone::new(true, InstanceState::Ready);
    zone.put_west(3);
    zone.put_strategy(json!({"disabled": true}));

    zone.assert_both_names(&[(ONE, 0, 12), (TWO, 0, 12), (WEST, 0, 36)]);
}

#[test]
fn a_sidecar_recognizes_local_instances_and_mtls_in_what_is_generated() {
    let encoded = |zone: &EastZone, type_url: &str| {
        let resource = zone.resource("shop", type_url, MULTI_ZONE);
        ikada_envoy::json::from_value(type_url, &resource).unwrap()
    };
    let has_one_instance = |zone: &EastZone| {
        let found = AssignedEndpoints::read(&encoded(zone, ENDPOINT));
        matches!(found, Some(AssignedEndpoints::Instances(all)) if all.len() == 1)
    };
    let mut zone = EastZone::new(true, InstanceState::TakenOut);
    zone.put_west(4);
    assert!(has_one_instance(&zone));
    assert!(verifies_servers(&encoded(&zone, CLUSTER)));

    zone.put_threshold(100);
    assert!(has_one_instance(&zone));

    let services = json!({"mode": "Everywhere"});
    zone.0
        .put(&json!({"type": "Mesh", "name": "default", "meshServices": services}));
    assert!(!verifies_servers(&encoded(&zone, CLUSTER)));
}
