//! What the owner of a service may set for its clients.

use ikada_model::{
    JsonExt, Kind,
    policy::reach::{Owned, Reach, confine, declaration, violations},
    yaml,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const TEAM: Owned<'static> = Owned::Namespace("team");

fn element(schema: &Value) -> Option<&Value> {
    schema.get("items").or(schema.get("additionalProperties"))
}

fn assert_declared(reach: Reach, schema: &Value, path: &str) {
    let fields: BTreeSet<&str> = schema["properties"]
        .entries()
        .map(|(name, _)| name.as_str())
        .collect();
    match reach {
        Reach::Machine | Reach::Target | Reach::BackendTags => {}
        Reach::Backend | Reach::Mirror => {
            let known = "kind labels mesh name namespace port proxyTypes sectionName tags weight";
            assert_eq!(fields, BTreeSet::from_iter(known.split(' ')), "{path}");
        }
        Reach::FilteredBackend(inner) => {
            let mut plain = schema.clone();
            let fields = plain["properties"].as_object_mut().unwrap();
            assert_declared(*inner, &fields.remove("filters").unwrap(), path);
            assert_declared(Reach::Backend, &plain, path);
        }
        Reach::Object(declared) | Reach::Header(declared) => {
            let names = declared.iter().flat_map(|(names, _)| names.split(' '));
            assert_eq!(
                fields,
                BTreeSet::from_iter(names),
                "declare each field of {path} in policy/reach/table.rs"
            );
            for (names, inner) in declared {
                for name in names.split(' ') {
                    assert_declared(
                        *inner,
                        &schema["properties"][name],
                        &format!("{path}.{name}"),
                    );
                }
            }
        }
        Reach::Rules(declared) => assert_declared(Reach::Object(declared), &schema["items"], path),
        Reach::List(_, inner) | Reach::Each(inner) => {
            assert_declared(*inner, element(schema).expect(path), path)
        }
        Reach::Calls => match element(schema) {
            Some(inner) => assert_declared(reach, inner, path),
            None => assert!(
                schema.get("type").is_some_and(|of| of != "object"),
                "{path} has fields"
            ),
        },
        Reach::AtMost(_) => assert!(schema["type"].to_string().contains("integer"), "{path}"),
        Reach::Bytes(_) | Reach::AtLeastSeconds(_) | Reach::AtMostSeconds(_) => {
            assert_eq!(schema["type"], "string", "{path}")
        }
    }
}

#[test]
fn every_field_that_reaches_a_client_declares_its_reach() {
    let of_servers = [
        Kind::TrafficPermission,
        Kind::FaultInjection,
        Kind::RateLimit,
    ];
    for kind in Kind::all().filter(|kind| !of_servers.contains(kind)) {
        let schema = kind.json_schema();
        let fields = &schema.pointer("/properties/spec").unwrap_or(&schema)["properties"];
        if fields.get("to").or(fields.get("destinations")).is_some() {
            let (name, reach) = declaration(kind).unwrap_or_else(|| panic!("declare {kind}"));
            assert_declared(reach, &fields[name], kind.name());
        }
    }
}

fn spec(kind: Kind, conf: &str) -> Value {
    let conf = yaml::parse(conf).unwrap();
    let mut item = match kind {
        Kind::MeshHTTPRoute | Kind::MeshTCPRoute => json!({"rules": [{"default": conf}]}),
        _ => json!({"default": conf}),
    };
    item["targetRef"] = json!({"kind": "MeshService", "name": "api"});
    json!({"to": [item]})
}

#[test]
fn a_value_that_acts_on_the_machine_is_removed_or_set_to_its_bound() {
    let payload = format!("{{tcp: {{send: {}}}}}", "x".repeat(1025));
    for (kind, given, confined) in [
        (
            Kind::MeshHealthCheck,
            "{eventLogPath: /tmp/a, interval: 10s}",
            "{interval: 10s}",
        ),
        (Kind::MeshHealthCheck, "{interval: 5ms}", "{interval: 1s}"),
        (Kind::MeshHealthCheck, "{timeout: 1h}", "{timeout: 15s}"),
        (Kind::MeshHealthCheck, payload.as_str(), "{tcp: {}}"),
        (
            Kind::MeshHTTPRoute,
            "{retry: {attempts: 11}}",
            "{retry: {attempts: 10}}",
        ),
        (
            Kind::MeshHTTPRoute,
            "{backendRefs: [{kind: MeshService, name: db_team_svc_80, filters: \
             [{requestHeaderModifier: {set: [{name: x-envoy-max-retries, value: '99'}]}}]}]}",
            "{backendRefs: [{kind: MeshService, name: db_team_svc_80, filters: \
             [{requestHeaderModifier: {set: []}}]}]}",
        ),
        (Kind::MeshAccessLog, "{backends: []}", "{}"),
        (Kind::MeshTimeout, "{undeclared: 1}", "{}"),
        (
            Kind::MeshRetry,
            "{http: {numRetries: 11}}",
            "{http: {numRetries: 10}}",
        ),
        (
            Kind::MeshLoadBalancingStrategy,
            "{loadBalancer: {type: RingHash, ringHash: {minRingSize: 8000000}}}",
            "{loadBalancer: {type: RingHash, ringHash: {minRingSize: 65536, maxRingSize: 65536}}}",
        ),
        (
            Kind::MeshTCPRoute,
            "{backendRefs: [{kind: MeshService, name: db, weight: 3}, \
             {kind: MeshService, name: db, port: 80}]}",
            "{backendRefs: [{kind: MeshService, weight: 3}, \
             {kind: MeshService, name: db, namespace: team, port: 80}]}",
        ),
    ] {
        let mut actual = spec(kind, given);
        assert_eq!(confine(kind, &mut actual, TEAM).len(), 1, "{given}");
        assert_eq!(actual, spec(kind, confined));
    }
}

fn allows_filters(filter: &str, count: usize) -> bool {
    let conf = format!("{{filters: [{}]}}", vec![filter; count].join(", "));
    violations(Kind::MeshHTTPRoute, &spec(Kind::MeshHTTPRoute, &conf), TEAM).is_empty()
}

#[test]
fn a_route_has_a_few_mirrors_in_its_own_namespace() {
    for (backend, is_own) in [
        ("MeshService, name: db, port: 80", true),
        (
            "MeshService, labels: {k8s.kuma.io/namespace: team}, port: 80",
            true,
        ),
        ("MeshServiceSubset, name: db_team_svc_80", true),
        ("MeshService, name: db, namespace: shop, port: 80", false),
        ("MeshService, labels: {app: db}, port: 80", false),
        ("MeshService, name: db_shop_svc_80, namespace: team", false),
        ("MeshService, name: db_team", false),
        (
            "MeshServiceSubset, name: db_team_svc, tags: {kuma.io/mesh: bank}",
            false,
        ),
        ("MeshExternalService, name: bank", false),
    ] {
        let mirror = format!("{{requestMirror: {{backendRef: {{kind: {backend}}}}}}}");
        assert_eq!(allows_filters(&mirror, 4), is_own, "{backend}");
        assert!(!allows_filters(&mirror, 5));
    }
}

#[test]
fn a_header_neither_reads_the_machine_nor_instructs_envoy() {
    let copies = "%REQ(cookie)%".repeat(17);
    for (name, value, is_allowed) in [
        ("x-a", "100% of %REQ(x-b)%", true),
        ("x-a", "%ENVIRONMENT(TOKEN)%", false),
        ("x-a", "%START_TIME(,%ENVIRONMENT(TOKEN)%", false),
        ("x-a", "%CEL(xds.node)%", false),
        ("x-a", copies.as_str(), false),
        ("X-Envoy-Max-Retries", "1000", false),
    ] {
        let filter = json!({"requestHeaderModifier": {"set": [{"name": name, "value": value}]}});
        assert_eq!(
            allows_filters(&filter.to_string(), 1),
            is_allowed,
            "{filter}"
        );
    }
}

#[test]
fn a_policy_cannot_borrow_the_services_of_a_route() {
    let mut policy = spec(Kind::MeshTimeout, "{http: {requestTimeout: 1ms}}");
    policy["targetRef"] = json!({"kind": "MeshHTTPRoute", "name": "of-others"});
    let found = confine(Kind::MeshTimeout, &mut policy, TEAM);
    assert_eq!(found[0].field, "spec.targetRef");
    assert_eq!(policy["to"], json!([]));
}
