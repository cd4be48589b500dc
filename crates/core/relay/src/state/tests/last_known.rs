//! The last known instances of a service that has none.

use super::*;
use ikada_envoy::json::{from_value, to_value};
use ikada_model::JsonExt;
use serde_json::{Value, json};
use std::time::{Duration, UNIX_EPOCH};

const TLS_CONTEXT: &str =
    "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext";

fn respond(state: &mut RelayState, type_url: &str, body: &Value) {
    let resource = Resource {
        name: "web".to_owned(),
        version: body.to_string(),
        resource: Some(Any {
            type_url: type_url.to_owned(),
            value: from_value(type_url, body).unwrap().into(),
        }),
    };
    state.on_response(Response {
        type_url: type_url.to_owned(),
        resources: vec![resource],
        ..Response::default()
    });
}

fn subscribed(saved: SavedConfiguration) -> RelayState {
    let mut state = RelayState::new(BTreeSet::new(), saved);
    state.on_request(Request {
        type_url: ENDPOINTS.to_owned(),
        subscribe: vec!["web".to_owned()],
        ..Request::default()
    });
    state
}

/// The ports in the assignment that Envoy is sent next.
fn sent_ports(state: &mut RelayState) -> Option<Vec<u64>> {
    let body = state.poll().to_envoy.pop()?.resources.pop()?.resource?;
    let assignment = to_value(ENDPOINTS, &body.value).unwrap();
    let endpoints = assignment["endpoints"][0]["lbEndpoints"].items();
    let port = |it: &Value| it["endpoint"]["address"]["socketAddress"]["portValue"].as_u64();
    Some(endpoints.iter().filter_map(port).collect())
}

/// A relay whose service has had instances on these ports, one set after the other.
fn after_instances(matcher: &str, history: &[&[u64]]) -> RelayState {
    let name = json!({"sanType": "URI", "matcher": {matcher: "spiffe://default/web"}});
    let validation = json!({"defaultValidationContext": {"matchTypedSubjectAltNames": [name]}});
    let common = json!({"combinedValidationContext": validation});
    let socket = json!({"typedConfig": {"@type": TLS_CONTEXT, "commonTlsContext": common}});
    let cluster = json!({"name": "web", "edsClusterConfig": {}, "transportSocket": socket});
    let mut state = subscribed(SavedConfiguration::default());
    respond(&mut state, CLUSTER, &cluster);

    let instance = |port: &u64| {
        json!({
            "endpoint": {"address": {"socketAddress": {"address": "10.0.0.1", "portValue": port}}},
            "metadata": {"filterMetadata": {"io.kuma.labels": {"app": "web"}}},
        })
    };
    for ports in history {
        let instances: Vec<Value> = ports.iter().map(instance).collect();
        let assignment = json!({"endpoints": [{"lbEndpoints": instances}]});
        respond(&mut state, ENDPOINTS, &assignment);
        assert_eq!(sent_ports(&mut state), Some(ports.to_vec()));
    }
    state
}

#[test]
fn the_last_instances_are_endpoints_only_during_an_outage() {
    let mut state = after_instances("exact", &[&[1], &[2, 3], &[3], &[]]);

    state.set_outage(true);
    assert_eq!(sent_ports(&mut state), Some(vec![2, 3]));

    state.set_outage(false);
    assert_eq!(sent_ports(&mut state), Some(Vec::new()));
}

#[test]
fn an_instance_that_left_long_before_the_last_one_is_not_called() {
    let hour = Duration::from_secs(3600);
    let mut state = after_instances("exact", &[&[1, 2], &[1]]);
    state.set_time(UNIX_EPOCH + hour);
    respond(&mut state, ENDPOINTS, &json!({}));
    assert_eq!(sent_ports(&mut state), Some(Vec::new()));

    state.set_time(UNIX_EPOCH + hour * 2);
    state.set_outage(true);

    assert_eq!(sent_ports(&mut state), Some(vec![1]));
}

#[test]
fn the_last_instances_survive_a_reboot_and_end_with_a_rejection() {
    let saved = after_instances("exact", &[&[1], &[]]).last_good();

    let mut state = subscribed(saved);
    assert_eq!(sent_ports(&mut state), Some(vec![1]));

    state.on_rejected();
    assert_eq!(sent_ports(&mut state), Some(Vec::new()));
}

#[test]
fn an_outage_adds_nothing_beside_an_instance_or_without_proof_of_the_server() {
    let mut with_instance = after_instances("exact", &[&[1, 2], &[2]]);
    with_instance.set_outage(true);
    assert_eq!(sent_ports(&mut with_instance), None);

    let mut without_proof = after_instances("prefix", &[&[1], &[]]);
    without_proof.set_outage(true);
    assert_eq!(sent_ports(&mut without_proof), Some(Vec::new()));
}
