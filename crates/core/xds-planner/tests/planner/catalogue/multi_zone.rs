//! What policies mean for a service that runs in two zones, in the node and in the sidecar alike.

use super::{
    Bed,
    cases::{bed, with_address},
};
use crate::node::{delete, id, labelled, put};
use ikada_envoy::{
    json::to_value,
    type_urls::{ENDPOINT, LISTENER},
};
use ikada_model::{
    Kind, Mode,
    labels::{DEFAULTS, DISPLAY_NAME, ORIGIN, POLICY_ROLE, ZONE},
};
use ikada_policy::no_effect;
use ikada_world::Op;
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

const MESH: &str = "default";
const OWN_ZONE: &str = "default";
const MODE: Mode = Mode::Zone { federated: true };
// The last bytes of the virtual IPs.
const REMOTE: u8 = 10;
const LOCAL: u8 = 20;
const ALL_ZONES: u8 = 30;

fn origin(zone: &str) -> (&'static str, &'static str) {
    (ORIGIN, if zone == OWN_ZONE { "zone" } else { "global" })
}

fn service(name: &str, zone: &str, number: u8) -> Op {
    let labels = [(DISPLAY_NAME, name), (ZONE, zone), origin(zone)];
    let spec = json!({
        "selector": {"dataplaneTags": {"kuma.io/service": name}},
        "ports": [{"port": 80, "targetPort": 80, "appProtocol": "http"}],
    });
    let name = format!("{name}-{number}");
    with_address(
        labelled(Kind::MeshService, MESH, &name, &labels, spec),
        number,
    )
}

fn multi_zone_service(protocol: &str) -> Op {
    let labels = [(DISPLAY_NAME, "all"), (ORIGIN, "global")];
    let spec = json!({
        "selector": {"meshService": {"matchLabels": {DISPLAY_NAME: "api"}}},
        "ports": [{"port": 80, "appProtocol": protocol}],
    });
    let service = labelled(Kind::MeshMultiZoneService, MESH, "all", &labels, spec);
    with_address(service, ALL_ZONES)
}

fn change(bed: &mut Bed, operations: Vec<Op>) {
    bed.node.apply(operations);
    bed.settle();
    bed.compare("after a change");
}

/// Both zones run `api` and `canary`. Those of `west` are older, and it has no ingress.
fn two_zones() -> Bed {
    let mut bed = bed();
    for (zone, number) in [("west", REMOTE), (OWN_ZONE, LOCAL)] {
        bed.node.apply(vec![
            service("api", zone, number),
            service("canary", zone, number + 1),
        ]);
    }
    change(&mut bed, vec![multi_zone_service("http")]);
    bed
}

fn adopt_defaults(bed: &mut Bed) {
    let spec = bed.node.world.mesh(MESH).unwrap().spec.parsed();
    let mesh = labelled(Kind::Mesh, "", MESH, &[(DEFAULTS, "0.5.0")], spec);
    change(bed, vec![mesh]);
}

fn by_labels(name: &str) -> Value {
    json!({"kind": "MeshService", "labels": {DISPLAY_NAME: name}})
}

fn route(kind: Kind) -> Op {
    let backends = ["api", "canary"].map(|name| {
        let mut backend = by_labels(name);
        backend["port"] = json!(80);
        backend
    });
    let mut rule = json!({"default": {"backendRefs": backends}});
    if kind == Kind::MeshHTTPRoute {
        rule["matches"] = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
    }
    let to = json!([{"targetRef": by_labels("api"), "rules": [rule]}]);
    put(kind, MESH, "release", json!({"to": to}))
}

fn retry(name: &str, labels: &[(&str, &str)], target: Value, count: u32) -> Op {
    let to = json!([{"targetRef": target, "default": {"http": {"numRetries": count}}}]);
    labelled(Kind::MeshRetry, MESH, name, labels, json!({"to": to}))
}

fn collect_fields(value: &Value, name: &str, found: &mut Vec<Value>) {
    found.extend(value.get(name).cloned());
    let fields = value.as_object().into_iter().flat_map(|all| all.values());
    for part in fields.chain(value.as_array().into_iter().flatten()) {
        collect_fields(part, name, found);
    }
}

/// The values of a field at any depth in the client's listener for a virtual IP.
fn fields_at(bed: &mut Bed, number: u8, name: &str) -> Vec<Value> {
    let proxy = bed.proxies.get_mut(&id(MESH, "web-1")).unwrap();
    let (configuration, _) = proxy.sidecar.configuration();
    let key: (&str, Arc<str>) = (LISTENER, format!("outbound:241.0.0.{number}:80").into());
    let listener = to_value(LISTENER, &configuration[&key]).unwrap();
    let mut found = Vec::new();
    collect_fields(&listener, name, &mut found);
    found
}

#[track_caller]
fn assert_split(bed: &mut Bed, number: u8, expected: [&str; 2]) {
    let splits = fields_at(bed, number, "weightedClusters");
    let clusters: BTreeSet<String> = splits
        .iter()
        .flat_map(|split| split["clusters"].as_array().unwrap())
        .map(|cluster| cluster["name"].as_str().unwrap().to_owned())
        .collect();
    let expected = expected.map(|name| format!("default_{name}_80"));
    assert_eq!(clusters, BTreeSet::from(expected));
}

fn retries(bed: &mut Bed) -> Option<u64> {
    fields_at(bed, ALL_ZONES, "numRetries").first()?.as_u64()
}

/// What the write of a stored resource would say.
fn warnings(bed: &Bed, kind: Kind, name: &str) -> String {
    let world = &bed.node.world;
    let resource = world.find(kind, MESH, name).unwrap();
    let mut all = no_effect::warnings(world, MODE, resource);
    all.extend(no_effect::conflicts(world, world, MODE, resource));
    all.into_iter().map(|finding| finding.text).collect()
}

#[test]
fn a_route_stays_in_the_called_zone_and_keeps_the_failover() {
    for kind in [Kind::MeshHTTPRoute, Kind::MeshTCPRoute] {
        let mut bed = two_zones();
        adopt_defaults(&mut bed);
        change(&mut bed, vec![route(kind)]);

        assert_split(
            &mut bed,
            LOCAL,
            ["api__default_msvc", "canary__default_msvc"],
        );
        assert_split(&mut bed, REMOTE, ["api__west_msvc", "canary__west_msvc"]);
        assert_split(&mut bed, ALL_ZONES, ["all___mzsvc", "canary__default_msvc"]);
        assert!(!warnings(&bed, kind, "release").contains("mean the oldest"));
    }
}

#[test]
fn the_catalogue_follows_the_entrance_to_a_closed_zone() {
    let mut bed = two_zones();
    let closed = json!({"zone": "west", "networking": {"closed": true}});
    change(&mut bed, vec![put(Kind::ZoneIngress, "", "west", closed)]);

    for (address, port) in [
        ("10.1.0.1", 23000),
        ("10.1.0.1", 23001),
        ("10.1.0.2", 23001),
    ] {
        let own = json!({"networking": {"address": address}, "tunnel": {"ports": {"west": port}}});
        change(&mut bed, vec![put(Kind::ZoneIngress, "", "own", own)]);

        let proxy = bed.proxies.get_mut(&id(MESH, "web-1")).unwrap();
        let (configuration, _) = proxy.sidecar.configuration();
        let key: (&str, Arc<str>) = (ENDPOINT, "default_api__west_msvc_80".into());
        let assignment = to_value(ENDPOINT, &configuration[&key]).unwrap();
        let mut found = Vec::new();
        collect_fields(&assignment, "socketAddress", &mut found);
        assert_eq!(found, [json!({"address": address, "portValue": port})]);
    }
}

#[test]
fn an_older_mesh_keeps_the_oldest_backend_only_if_an_ingress_leads_there() {
    let mut bed = two_zones();
    change(&mut bed, vec![route(Kind::MeshHTTPRoute)]);
    assert_split(
        &mut bed,
        LOCAL,
        ["api__default_msvc", "canary__default_msvc"],
    );

    let networking = json!({"advertisedAddress": "10.1.0.1", "advertisedPort": 10001});
    let ingress = json!({"zone": "west", "networking": networking});
    change(&mut bed, vec![put(Kind::ZoneIngress, "", "west", ingress)]);
    assert_split(&mut bed, LOCAL, ["api__west_msvc", "canary__west_msvc"]);
    assert!(warnings(&bed, Kind::MeshHTTPRoute, "release").contains("mean the oldest"));
}

#[test]
fn retries_that_are_off_are_inherited_or_else_named() {
    let mut bed = two_zones();
    let general = retry("general", &[], json!({"kind": "Mesh"}), 5);
    let once = retry("once-only", &[], by_labels("api"), 0);
    change(&mut bed, vec![general, once]);
    assert_eq!(retries(&mut bed), Some(5));
    assert!(warnings(&bed, Kind::MeshMultiZoneService, "all").contains("once-only"));
    assert!(warnings(&bed, Kind::MeshRetry, "once-only").contains("does not apply"));

    adopt_defaults(&mut bed);
    assert_eq!(retries(&mut bed).unwrap_or(0), 0);
    assert!(!warnings(&bed, Kind::MeshMultiZoneService, "all").contains("once-only"));
    assert!(!warnings(&bed, Kind::MeshRetry, "once-only").contains("does not apply"));
}

#[test]
fn the_policies_of_producers_are_inherited_while_all_zones_agree() {
    let of_zone = |zone: &str, count| {
        let labels = [(ZONE, zone), origin(zone), (POLICY_ROLE, "producer")];
        let target = json!({"kind": "MeshService", "name": "api"});
        retry(zone, &labels, target, count)
    };
    let mut bed = two_zones();
    adopt_defaults(&mut bed);
    let general = retry("general", &[], json!({"kind": "Mesh"}), 5);
    change(
        &mut bed,
        vec![general, of_zone(OWN_ZONE, 2), of_zone("west", 2)],
    );
    assert_eq!(retries(&mut bed), Some(2));
    assert!(!warnings(&bed, Kind::MeshRetry, OWN_ZONE).contains("does not apply"));

    change(&mut bed, vec![of_zone("west", 1)]);
    assert_eq!(retries(&mut bed), Some(5));
    assert!(warnings(&bed, Kind::MeshRetry, OWN_ZONE).contains("\"west\" has no such item"));

    change(&mut bed, vec![delete(Kind::MeshService, MESH, "api-10")]);
    assert_eq!(retries(&mut bed), Some(2));
}

#[test]
fn an_item_for_the_multi_zone_service_wins_and_ends_the_warning() {
    let mut bed = two_zones();
    let target = json!({"kind": "MeshMultiZoneService", "name": "all"});
    let own = retry("own", &[], target, 3);
    let of_zone = retry("api", &[origin(OWN_ZONE)], by_labels("api"), 1);
    change(&mut bed, vec![own, of_zone]);
    assert!(!warnings(&bed, Kind::MeshRetry, "api").contains("does not apply"));

    adopt_defaults(&mut bed);
    assert_eq!(retries(&mut bed), Some(3));
}

#[test]
fn what_would_break_the_multi_zone_service_is_left_out_and_named() {
    let mut bed = two_zones();
    adopt_defaults(&mut bed);
    let conf = json!({"localityAwareness": {"localZone": {}}});
    let to = json!([{"targetRef": by_labels("api"), "default": conf}]);
    let strategy = put(
        Kind::MeshLoadBalancingStrategy,
        MESH,
        "near",
        json!({"to": to}),
    );
    let release = route(Kind::MeshHTTPRoute);
    change(&mut bed, vec![multi_zone_service("tcp"), release, strategy]);

    assert!(fields_at(&mut bed, ALL_ZONES, "routeConfig").is_empty());
    let said = warnings(&bed, Kind::MeshMultiZoneService, "all");
    assert!(said.contains("port 80 needs the appProtocol"), "{said}");
    assert!(
        said.contains("localityAwareness is not inherited"),
        "{said}"
    );
}
