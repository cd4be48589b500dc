//! A sidecar chooses among the Pods of a Service as kube-proxy would, also with the catalogue.

use super::Bed;
use crate::node::{id, labelled, put};
use ikada_envoy::{json::to_value, type_urls};
use ikada_model::{JsonExt, Kind, labels};
use ikada_world::{Op, Put};
use serde_json::{Value, json};

const MESH: &str = "default";
const OF_KUBERNETES: [(&str, &str); 2] =
    [(labels::KUBERNETES_UID, "1"), (labels::NAMESPACE, "shop")];

/// A Pod on a node such as `a1`, whose letter is its zone. It has a state for each of its Services.
fn pod(name: &str, number: u8, node: &str, services: &[(&str, &str)]) -> Op {
    let inbound = |(service, state): &(&str, &str)| {
        let tags = json!({
            "app": name.split('-').next(),
            labels::NAMESPACE: "shop",
            labels::NODE_HOSTNAME: node,
            labels::NODE_ZONE: node[..1],
            labels::SERVICE_NAME: service,
            labels::TAG_SERVICE: format!("{service}_shop_svc_80"),
        });
        json!({"port": 8080, "state": state, "tags": tags})
    };
    let networking = json!({
        "address": format!("10.0.0.{number}"),
        "inbound": Vec::from_iter(services.iter().map(inbound)),
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    let spec = json!({"networking": networking});
    labelled(Kind::Dataplane, MESH, name, &OF_KUBERNETES, spec)
}

fn service(name: &str, selector: Value, ips: &[&str], more: &[(&str, &str)]) -> Op {
    let own = [
        (labels::MANAGED_BY, labels::KUBERNETES_CONTROLLER),
        (labels::SERVICE_NAME, name),
    ];
    let ports = json!([
        {"port": 80, "targetPort": 8080, "appProtocol": "http"},
        {"port": 81, "targetPort": 8080, "appProtocol": "tcp"},
    ]);
    let all = [&OF_KUBERNETES, &own, more].concat();
    let spec = json!({"selector": selector, "ports": ports});
    let Op::Put(put) = labelled(Kind::MeshService, MESH, name, &all, spec) else {
        unreachable!()
    };
    let vips: Value = ips.iter().map(|ip| json!({"ip": ip})).collect();
    let status = Some(json!({"vips": vips}).into());
    Op::Put(Put { status, ..put })
}

fn db(more: &[(&str, &str)]) -> Op {
    let selector = json!({"dataplaneTags": {"app": "db", labels::NAMESPACE: "shop"}});
    service("db", selector, &["10.96.0.1", "fd00::1"], more)
}

/// The client is on the node `a1`.
fn bed(has_unified_naming: bool) -> Bed {
    let mesh = json!({"meshServices": {"mode": "Exclusive"}});
    let mut bed = Bed::new();
    bed.node.apply(vec![
        put(Kind::Mesh, "", MESH, mesh),
        pod("client", 9, "a1", &[("client", "Ready")]),
        pod("db-1", 1, "a1", &[("db", "Ready")]),
        pod("db-2", 2, "a2", &[("db", "Ready")]),
        pod("db-3", 3, "b1", &[("db", "Ready")]),
        db(&[]),
    ]);
    bed.connect("client", has_unified_naming, false);
    assert_eq!(bed.compare("at first"), 4);
    bed
}

/// Returns the client's resources of a type after a change. They equal those of loading all.
fn after(bed: &mut Bed, change: Vec<Op>, type_url: &str) -> Vec<Value> {
    bed.node.apply(change);
    bed.settle();
    bed.compare("after a change");
    let client = bed.proxies.get_mut(&id(MESH, "client")).unwrap();
    let (configuration, _) = client.sidecar.configuration();
    let of_type = configuration
        .iter()
        .filter(|((url, _), _)| *url == type_url);
    of_type
        .map(|(_, body)| to_value(type_url, body).unwrap())
        .collect()
}

/// The last digit of each address to which port 80 of a service leads after a change.
fn reached(bed: &mut Bed, change: Vec<Op>, service: &str) -> String {
    let all = after(bed, change, type_urls::ENDPOINT);
    let is_wanted = |it: &&Value| {
        let name = it["clusterName"].text();
        name.contains(&format!("_{service}_")) && name.ends_with("80")
    };
    let localities = all.iter().find(is_wanted).unwrap()["endpoints"].items();
    let endpoints = localities.iter().flat_map(|it| it["lbEndpoints"].items());
    endpoints
        .map(|it| &it["endpoint"]["address"]["socketAddress"]["address"].text()[7..])
        .collect()
}

#[test]
fn a_client_calls_the_pods_that_are_nearest_to_its_node() {
    let mut bed = bed(false);
    let mut reached_by = |change: Vec<Op>| {
        bed.node.apply(change);
        ["Local", "PreferSameNode", "PreferSameZone", "Unknown"].map(|value| {
            let change = db(&[(labels::TRAFFIC_DISTRIBUTION, value)]);
            reached(&mut bed, vec![change], "db")
        })
    };
    let unready = |name, number, node| vec![pod(name, number, node, &[("db", "NotReady")])];
    assert_eq!(reached_by(vec![db(&[])]), ["1", "1", "12", "123"]);
    assert_eq!(reached_by(unready("db-1", 1, "a1")), ["", "2", "2", "23"]);
    assert_eq!(reached_by(unready("db-2", 2, "a2")), ["", "3", "3", "3"]);
}

#[test]
fn a_pod_that_is_not_ready_is_reached_only_by_its_address_or_a_service_that_publishes_it() {
    let mut bed = bed(false);
    let states = [("db", "NotReady"), ("peers", "Ready"), ("one", "NotReady")];
    let by_tags = json!({"dataplaneTags": {"app": "db", labels::NAMESPACE: "shop"}});
    let change = || {
        vec![
            pod("db-1", 1, "a1", &states),
            service("peers", by_tags.clone(), &["10.96.0.2"], &[]),
            service(
                "one",
                json!({"dataplaneRef": {"name": "db-1"}}),
                &["10.0.0.1"],
                &[],
            ),
        ]
    };
    let found = ["db", "peers", "one"].map(|name| reached(&mut bed, change(), name));
    assert_eq!(found, ["23", "1", "1"]);
}

#[test]
fn session_affinity_hashes_the_address_of_the_client() {
    let mut bed = bed(false);
    let mut count = |labels: &[(&str, &str)], type_url, text: &str| {
        let all = after(&mut bed, vec![db(labels)], type_url);
        all.iter()
            .filter(|it| it.to_string().contains(text))
            .count()
    };
    let affinity = [(labels::SESSION_AFFINITY, "ClientIP")];
    assert_eq!(count(&[], type_urls::CLUSTER, "RING_HASH"), 0);
    assert_eq!(count(&affinity, type_urls::CLUSTER, "RING_HASH"), 2);
    assert_eq!(count(&affinity, type_urls::LISTENER, "sourceIp"), 4);
}

#[test]
fn both_addresses_of_a_dual_stack_service_have_listeners() {
    for has_unified_naming in [false, true] {
        let all = after(
            &mut bed(has_unified_naming),
            vec![db(&[])],
            type_urls::LISTENER,
        );
        for ip in ["10.96.0.1", "fd00::1"] {
            let at_ip = all
                .iter()
                .filter(|it| it["address"]["socketAddress"]["address"] == ip);
            assert_eq!(at_ip.count(), 2, "{ip}");
        }
    }
}
