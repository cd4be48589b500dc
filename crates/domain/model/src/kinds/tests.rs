//! What holds for every kind.

use super::*;
use crate::{
    decode,
    labels::Labels,
    policy::common::{PolicySpec, SingleSpec},
    resource::Json,
    unknown::MAX_NAMED,
};
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Map, json};

/// Kinds with a schema.
fn with_schema() -> Vec<&'static KindSpec> {
    Kind::all()
        .map(spec_of)
        .filter(|k| matches!(k.shape, Shape::Spec(_)))
        .collect()
}

fn schema(kind: &KindSpec) -> &'static Schema {
    match kind.shape {
        Shape::Spec(schema) => schema(),
        Shape::Flat(_) => panic!("{} has no schema", kind.kind),
    }
}

fn read(kind: Kind, body: &Value) -> Result<Value, ReadError> {
    spec_of(kind).read(body.clone())
}

/// What the rules of a flat kind say about the conf in a body.
pub(super) fn conf_errors(kind: &KindSpec, conf: Value) -> Vec<String> {
    match kind.read(json!({"conf": conf})) {
        Ok(_) => Vec::new(),
        Err(ReadError::Invalid(all)) => all
            .iter()
            .filter(|v| v.field.starts_with("conf"))
            .map(|v| v.to_string())
            .collect(),
        Err(ReadError::Malformed(error)) => panic!("{error}"),
    }
}

fn body(kind: Kind, spec: &Value) -> Value {
    json!({"type": kind.name(), "mesh": "default", "name": "x", "spec": spec})
}

/// What the typed reading of a kind writes back.
fn through_types(kind: Kind, spec: &Value) -> Value {
    fn through<T: serde::de::DeserializeOwned + serde::Serialize>(v: &Value) -> Value {
        serde_json::to_value(T::deserialize(v).unwrap()).unwrap()
    }
    match kind {
        Kind::MeshTimeout => through::<mesh_timeout::MeshTimeout>(spec),
        Kind::MeshRetry => through::<mesh_retry::MeshRetry>(spec),
        Kind::MeshCircuitBreaker => through::<mesh_circuit_breaker::MeshCircuitBreaker>(spec),
        Kind::MeshHealthCheck => through::<PolicySpec<mesh_health_check::Conf>>(spec),
        Kind::MeshRateLimit => through::<PolicySpec<mesh_rate_limit::Conf>>(spec),
        Kind::MeshGlobalRateLimit => through::<PolicySpec<mesh_global_rate_limit::Conf>>(spec),
        Kind::MeshTrafficPermission => {
            through::<mesh_traffic_permission::MeshTrafficPermission>(spec)
        }
        Kind::MeshHTTPRoute => through::<mesh_http_route::MeshHTTPRoute>(spec),
        Kind::MeshTCPRoute => through::<mesh_tcp_route::MeshTCPRoute>(spec),
        Kind::MeshService => through::<crate::MeshService>(spec),
        Kind::HostnameGenerator => through::<hostname_generator::HostnameGenerator>(spec),
        Kind::MeshExternalService => through::<mesh_external_service::MeshExternalService>(spec),
        Kind::MeshMultiZoneService => {
            through::<mesh_multi_zone_service::MeshMultiZoneService>(spec)
        }
        Kind::MeshIdentity => through::<mesh_identity::MeshIdentity>(spec),
        Kind::MeshTrust => through::<mesh_trust::MeshTrust>(spec),
        Kind::MeshOpenTelemetryBackend => {
            through::<mesh_open_telemetry_backend::MeshOpenTelemetryBackend>(spec)
        }
        Kind::MeshZoneAddress => through::<mesh_zone_address::MeshZoneAddress>(spec),
        // It has nothing in it.
        Kind::Workload => spec.clone(),
        Kind::MeshTLS => through::<PolicySpec<mesh_tls::Conf>>(spec),
        Kind::MeshOPA => through::<SingleSpec<mesh_opa::Conf>>(spec),
        Kind::MeshPassthrough => through::<SingleSpec<mesh_passthrough::Conf>>(spec),
        Kind::MeshLoadBalancingStrategy => {
            through::<PolicySpec<mesh_load_balancing_strategy::Conf>>(spec)
        }
        Kind::MeshAccessLog => through::<PolicySpec<mesh_access_log::Conf>>(spec),
        Kind::MeshTrace => through::<SingleSpec<mesh_trace::Conf>>(spec),
        Kind::MeshFaultInjection => through::<PolicySpec<mesh_fault_injection::Conf>>(spec),
        Kind::MeshMetric => through::<SingleSpec<mesh_metric::Conf>>(spec),
        Kind::MeshProxyPatch => through::<SingleSpec<mesh_proxy_patch::Conf>>(spec),
        other => panic!("no types for {other}"),
    }
}

/// The value without the empty fields of references and without empty labels: types do not tell
/// them from absent ones.
fn without_empty(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_empty).collect(),
        Value::Object(fields) => {
            let is_empty =
                |v: &Value| v.as_str() == Some("") || v.as_object().is_some_and(Map::is_empty);
            let is_reference = fields.contains_key("kind");
            fields
                .iter()
                .filter(|(k, v)| !((is_reference || *k == "matchLabels") && is_empty(v)))
                .map(|(k, v)| (k.clone(), without_empty(v)))
                .collect()
        }
        other => other.clone(),
    }
}

/// Every field of every schema has a place in the typed form, under the same name.
#[test]
fn types_know_all_fields_of_the_schemas() {
    for k in with_schema() {
        let example = schema(k).example();
        let mut errors = Vec::new();
        schema(k).check(&example, "spec", &mut errors);
        assert_eq!(errors, Vec::<String>::new(), "{}", k.kind);
        assert_eq!(k.canonical(&example).unwrap(), example, "{}", k.kind);
        assert_eq!(through_types(k.kind, &example), example, "{}", k.kind);
    }
}

#[test]
fn envelope() {
    let invalid = |v: Value| match read(Kind::MeshTimeout, &v) {
        Err(ReadError::Invalid(v)) => v
            .into_iter()
            .map(|v| (v.field, v.message))
            .collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    };
    let found = invalid(json!({"type": "MeshRetry", "mesh": 1, "labels": {"a": 1}}));
    let all: Vec<&str> = found
        .iter()
        .map(|(f, m)| if f.is_empty() { m.as_str() } else { f.as_str() })
        .collect();
    assert_eq!(
        all,
        [
            ".name in body is required",
            ".spec in body is required",
            "mesh in body must be of type string: \"number\"",
            "type in body should be one of [MeshTimeout]",
            "labels.a in body must be of type string: \"number\"",
        ]
    );
    let spec = json!({"targetRef": {"kind": "Nope"}, "to": 1});
    let found = invalid(body(Kind::MeshTimeout, &spec));
    let kinds = "in body should be one of [Mesh MeshSubset MeshGateway MeshService \
                 MeshExternalService MeshMultiZoneService MeshServiceSubset MeshHTTPRoute \
                 Dataplane]";
    assert_eq!(
        found,
        [
            ("spec.targetRef.kind".to_owned(), kinds.to_owned()),
            (
                "spec.to".to_owned(),
                "in body must be of type array: \"number\"".to_owned()
            ),
        ]
    );
}

#[test]
fn what_types_refuse_is_malformed() {
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1x"}}]});
    assert_eq!(
        read(Kind::MeshTimeout, &body(Kind::MeshTimeout, &spec)),
        Err(ReadError::Malformed(
            r#"invalid MeshTimeout object: "time: unknown unit \"x\" in duration \"1x\"""#
                .to_owned()
        ))
    );
}

#[test]
fn stored_form() {
    let spec = json!({
        "to": [{
            "default": {"connectionTimeout": "90s", "nope": 1},
            "targetRef": {"kind": "Mesh", "weight": 2},
        }],
        "status": {},
    });
    let stored = read(Kind::MeshTimeout, &body(Kind::MeshTimeout, &spec)).unwrap();
    assert_eq!(
        stored,
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "1m30s"}}]})
    );
    let a = Json::from_value(&stored);
    let b = Json::from_value(&json!({
        "to": [{"default": {"connectionTimeout": "1m30s"}, "targetRef": {"kind": "Mesh"}}],
    }));
    assert_eq!(a.text(), b.text());
}

/// Words that schemas know, so that arbitrary values come past the outermost checks.
fn word() -> impl Strategy<Value = String> {
    const WORDS: &str = "type mesh name spec labels targetRef kind to from rules default matches \
                         path value method headers queryParams filters backendRefs urlRewrite \
                         requestRedirect hostname port statusCode weight tags proxyTypes \
                         sectionName http tcp grpc retryOn backOff baseInterval hostSelection \
                         predicate connectionTimeout idleTimeout requestTimeout outlierDetection \
                         detectors interval successRate standardDeviationFactor spiffeID sni \
                         allow deny action selector dataplaneTags ports targetPort identities";
    const VALUES: &str = "Mesh MeshService Dataplane MeshGateway Exact PathPrefix GET / 1s 2h 0s \
                          -1s x 5xx 503 Allow ReplacePrefixMatch URLRewrite RequestRedirect \
                          OmitPreviousPriorities Seconds spiffe://a/b";
    let all: Vec<String> = WORDS
        .split_whitespace()
        .chain(VALUES.split_whitespace())
        .map(str::to_owned)
        .collect();
    prop_oneof![8 => select(all), 1 => "\\PC{0,8}"]
}

fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        (-2_i64..70_000).prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        word().prop_map(Value::from),
    ];
    leaf.prop_recursive(6, 64, 6, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            vec((word(), inner), 0..6)
                .prop_map(|kv| Value::Object(kv.into_iter().collect::<Map<_, _>>())),
        ]
    })
}

/// The full example of a kind with parts replaced by arbitrary values or removed.
fn damaged(kind: &'static KindSpec) -> impl Strategy<Value = Value> {
    vec(
        (any::<prop::sample::Index>(), prop::option::of(any_json())),
        0..4,
    )
    .prop_map(move |changes| {
        let mut spec = schema(kind).example();
        for (index, new) in changes {
            let paths = pointers(&spec);
            let path = &paths[index.index(paths.len())];
            match (new, path.rsplit_once('/')) {
                (None, Some((parent, key))) => {
                    if let Some(Value::Object(map)) = spec.pointer_mut(parent) {
                        map.remove(key);
                    }
                }
                (Some(v), _) => {
                    if let Some(place) = spec.pointer_mut(path) {
                        *place = v;
                    }
                }
                (None, None) => {}
            }
        }
        spec
    })
}

fn pointers(v: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match v {
        Value::Object(m) => m
            .iter()
            .map(|(k, v)| (k.replace('~', "~0").replace('/', "~1"), v))
            .collect(),
        Value::Array(a) => a
            .iter()
            .enumerate()
            .map(|(i, v)| (i.to_string(), v))
            .collect(),
        _ => Vec::new(),
    };
    let below = children
        .iter()
        .flat_map(|(k, v)| pointers(v).into_iter().map(move |p| format!("/{k}{p}")));
    std::iter::once(String::new()).chain(below).collect()
}

/// Removes the defaults that a typed view has filled in and that are not stored.
fn remove_view_defaults(kind: Kind, typed: &mut Value, stored: &Value) {
    let defaults: &[(&str, &str)] = match kind {
        Kind::MeshIdentity => &[("/provider/bundled", "meshTrustCreation")],
        Kind::MeshOpenTelemetryBackend => &[
            ("", "protocol"),
            ("/endpoint", "port"),
            ("/env", "mode"),
            ("/env", "precedence"),
            ("/env", "allowSignalOverrides"),
        ],
        _ => &[],
    };
    for (parent, field) in defaults
        .iter()
        .filter(|(parent, field)| stored.pointer(&format!("{parent}/{field}")).is_none())
    {
        if let Some(Value::Object(fields)) = typed.pointer_mut(parent) {
            fields.remove(*field);
        }
    }
}

fn kind_and_damaged() -> impl Strategy<Value = (&'static KindSpec, Value)> {
    select(with_schema()).prop_flat_map(|k| (Just(k), damaged(k)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn arbitrary_bodies_never_panic(kind in select(with_schema()), v in any_json()) {
        let _ = decode::decode(kind.kind, &v);
        let _ = decode::decode(kind.kind, &body(kind.kind, &v));
        // Data that bypassed the schema.
        let _ = decode::validate(kind.kind, "m", "n", &Labels::new(), &v);
        let _ = decode::warnings(kind.kind, "m", "n", &Labels::new(), &v);
    }

    #[test]
    fn damaged_specs((kind, spec) in kind_and_damaged()) {
        let decoded = decode::stored(kind.kind, &body(kind.kind, &spec));
        // Whatever passes the schema can be read as types, writes back the same, and is its own
        // canonical form.
        let mut filled = spec.clone();
        schema(kind).fill_defaults(&mut filled);
        let mut errors = Vec::new();
        schema(kind).check(&filled, "spec", &mut errors);
        if let (true, Ok(canonical)) = (errors.is_empty(), kind.canonical(&spec)) {
            prop_assert_eq!(&kind.canonical(&canonical).unwrap(), &canonical);
            if kind.kind != Kind::MeshService {
                let mut typed = through_types(kind.kind, &canonical);
                remove_view_defaults(kind.kind, &mut typed, &canonical);
                prop_assert_eq!(without_empty(&typed), without_empty(&canonical));
            }
            let valid = decode::validate(kind.kind, "default", "x", &Labels::new(), &canonical).is_empty();
            prop_assert_eq!(valid, decoded.is_ok());
        } else {
            prop_assert!(decoded.is_err());
        }
    }
}

fn unheeded(kind: Kind, body: Value) -> Vec<String> {
    let spec = decode::decode(kind, &body)
        .map(|d| d.spec.value().clone())
        .unwrap_or_default();
    spec_of(kind)
        .unknown(&body)
        .into_texts()
        .into_iter()
        .chain(spec_of(kind).only_stored(&spec))
        .collect()
}

#[test]
fn unknown_fields_are_named_wherever_they_are() {
    let inbound = json!({
        "port": 80,
        "service-port": 8080,
        "service_address": "127.0.0.1",
        "serviceProbe": {"smtp": {"path": "/"}},
    });
    let body = json!({
        "type": "Dataplane",
        "mesh": "m",
        "name": "d",
        "kri": "k",
        "networking": {"address": "10.0.0.1", "inbound": [inbound], "nothing": null},
    });
    assert_eq!(
        unheeded(Kind::Dataplane, body),
        [
            "networking.inbound[0].service-port: unknown field, it has no effect; \"servicePort\" \
             is known",
            "networking.inbound[0].serviceProbe.smtp: unknown field, it has no effect",
        ]
    );
    let item = json!({
        "targetRef": {"kind": "Mesh"},
        "default": {"http": {"request_timeout": "1s", "requestTimeout": "1s"}},
    });
    let body = json!({
        "type": "MeshTimeout",
        "name": "t",
        "to": [],
        "snis": [],
        "status": {},
        "spec": {"to": [item], "x y": 1},
    });
    assert_eq!(
        unheeded(Kind::MeshTimeout, body),
        [
            "to: unknown field, it has no effect",
            "spec.to[0].default.http.request_timeout: unknown field, it has no effect; \
             \"requestTimeout\" is known",
            "spec[\"x y\"]: unknown field, it has no effect",
        ]
    );
}

#[test]
fn free_parts_may_hold_anything() {
    let backend = json!({"name": "b", "type": "builtin", "conf": {"anything": 1}});
    assert!(
        unheeded(
            Kind::Mesh,
            json!({"type": "Mesh", "name": "m", "mtls": {"backends": [backend]}})
        )
        .is_empty()
    );
    let tags = json!({"kuma.io/service": "s", "any": "thing"});
    let body = json!({
        "type": "Dataplane",
        "name": "d",
        "networking": {"address": "10.0.0.1", "inbound": [{"port": 80, "tags": tags}]},
    });
    assert!(unheeded(Kind::Dataplane, body).is_empty());
}

#[test]
fn what_is_not_done_yet_is_said() {
    let generator =
        json!({"selector": {"meshService": {}}, "template": "a", "extension": {"type": "x"}});
    assert_eq!(
        unheeded(
            Kind::HostnameGenerator,
            json!({"type": "HostnameGenerator", "name": "g", "spec": generator})
        ),
        ["extension: stored, but this control plane does not act upon \"extension\" yet"]
    );
}

#[test]
fn every_legacy_policy_has_an_effect() {
    for kind in [Kind::TrafficLog, Kind::TrafficTrace] {
        assert_eq!(spec_of(kind).inert, None);
        assert_eq!(
            unheeded(kind, json!({"type": kind.name(), "mesh": "m", "name": "n"})),
            Vec::<String>::new()
        );
    }
}

#[test]
fn a_body_of_nonsense_gives_a_short_answer() {
    let fields: serde_json::Map<String, Value> = (0..1000)
        .map(|i| (format!("f{i}{}", "x".repeat(500)), json!(1)))
        .collect();
    let all = unheeded(Kind::Zone, Value::Object(fields));
    assert_eq!(all.len(), MAX_NAMED + 1);
    assert!(all.iter().all(|w| w.len() < 200) && all[MAX_NAMED].starts_with("990 more"));
}
