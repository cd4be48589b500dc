//! Single rules of an HTTPRoute, as those of a MeshHTTPRoute.

use super::{Rules, Scope};
use crate::{Id, Input, Objects, Type, spec::route};
use ikada_k8s_resources::Zone;
use ikada_model::{Timestamp, policy::target_ref::UNRESOLVED_BACKEND, yaml};
use ikada_world::{Capabilities, World};
use serde_json::{Value, json};

const REWRITE: &str = "{type: URLRewrite, urlRewrite: {hostname: inner}}";
const MIRROR: &str = "{type: RequestMirror, requestMirror: {backendRef: {name: web, port: 80}}}";

/// Translates the rule of a route on a Service. Port 81 of the Service `web` has no protocol.
fn translated(of: Type, rule: &str) -> Rules {
    let ports = json!([{"port": 80, "appProtocol": "http"}, {"port": 81}]);
    let service = Id::new(Type::Service, "shop", "web").object(json!({"spec": {"ports": ports}}));
    let mut objects = Objects::default();
    objects.apply(Type::Service, service);
    let rule: route::Rule = serde_json::from_value(yaml::parse(rule).unwrap()).unwrap();
    let scope = Scope {
        input: Input {
            takeover: crate::TakeoverMode::Off,
            zone: &Zone::default(),
            objects: &objects,
            world: &World::empty(),
            members: &Capabilities::default(),
            container: &|_, _| unreachable!("a rule needs no container"),
            now: Timestamp::from_millis(0),
        },
        route: &Id::new(of, "shop", "web"),
        mesh: "default",
        is_gateway: false,
        is_for_others: true,
    };
    Rules::of(scope, &[rule])
}

fn conf(rule: &str) -> Value {
    json!(translated(Type::HttpRoute, rule).all[0].default)
}

fn two_backends(first: &str, second: &str) -> String {
    format!(
        "{{name: split, backendRefs: [{{name: web, port: 80, {first}}}, \
         {{name: web, port: 80, {second}}}]}}"
    )
}

#[test]
fn timeouts_and_retries_keep_their_zeros() {
    let conf = conf("{timeouts: {request: 0s}, retry: {attempts: 0, codes: [503]}}");
    assert_eq!(conf["timeouts"], json!({"request": "0s"}));
    assert_eq!(conf["retry"], json!({"attempts": 0, "codes": [503]}));
}

#[test]
fn a_mirror_of_all_backends_moves_to_the_rule() {
    let conf = conf(&two_backends(
        &format!("filters: [{REWRITE}, {MIRROR}]"),
        &format!("filters: [{MIRROR}]"),
    ));
    assert_eq!(conf["filters"][0]["type"], "RequestMirror");
    assert_eq!(
        conf["backendRefs"][0]["filters"],
        json!([yaml::parse(REWRITE).unwrap()])
    );
    assert_eq!(conf["backendRefs"][1]["filters"], Value::Null);
}

#[test]
fn a_filter_that_one_backend_cannot_have_drops_the_rule() {
    for filter in [MIRROR, "{type: ExternalAuth}"] {
        let rule = two_backends(&format!("filters: [{filter}]"), "weight: 1");
        let dropped = translated(Type::HttpRoute, &rule).dropped;
        assert!(dropped[0].starts_with("rules[0] (split): the filter"));
        assert_eq!(conf(&rule)["backendRefs"][0]["name"], UNRESOLVED_BACKEND);
    }
}

#[test]
fn a_backend_without_weight_stays_beside_one_that_has_some() {
    let idle = conf(&two_backends("weight: 0", "weight: 1"));
    assert_eq!(idle["backendRefs"][0]["weight"], 0);
    let none = conf(&two_backends("weight: 0", "weight: 0"));
    assert_eq!(none["backendRefs"][0]["name"], UNRESOLVED_BACKEND);
}

#[test]
fn a_sidecar_sends_only_grpc_to_a_port_without_a_protocol() {
    let rule = "{backendRefs: [{name: web, port: 81}]}";
    assert!(translated(Type::HttpRoute, rule).unresolved.is_some());
    let grpc = translated(Type::GrpcRoute, rule);
    assert!(grpc.unresolved.is_none() && grpc.all[0].default.gateway_api.has_http2());
}
