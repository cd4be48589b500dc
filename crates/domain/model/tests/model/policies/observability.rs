//! MeshAccessLog, MeshTrace and MeshMetric.

use super::{check, mesh, stored, warnings};
use ikada_model::Kind;
use serde_json::{Value, json};

const ENDPOINT_DEPRECATED: &str = "openTelemetry.endpoint is deprecated, use \
                                   openTelemetry.backendRef with a MeshOpenTelemetryBackend \
                                   resource instead";

fn reference() -> Value {
    json!({"kind": "MeshOpenTelemetryBackend", "labels": {"a": "b"}})
}

#[test]
fn access_log() {
    let to =
        |backend: Value| json!({"to": [{"targetRef": mesh(), "default": {"backends": [backend]}}]});
    let at = "spec.to[0].default.backends[0]";
    let attributes = |keys: &[&str]| {
        let all: Vec<Value> = keys
            .iter()
            .map(|k| json!({"key": k, "value": "v"}))
            .collect();
        to(json!({
            "type": "OpenTelemetry",
            "openTelemetry": {"backendRef": reference(), "attributes": all},
        }))
    };
    check(
        Kind::MeshAccessLog,
        attributes(&["mesh", "service.version", "process.command_args", "a.1"]),
        &[],
    );
    let format = "must start with a lowercase letter, use only lowercase letters, digits, '.' or \
                  '_', avoid consecutive delimiters, and end with a letter or digit";
    check(
        Kind::MeshAccessLog,
        attributes(&["%KUMA_MESH%", "otel.a", "A", "1a", "a._b", "a.", "a-b", ""]),
        &[
            &format!(
                "{at}.openTelemetry.attributes[0].key: must be a static OpenTelemetry attribute \
                 name; placeholders are only supported in values"
            ),
            &format!(
                "{at}.openTelemetry.attributes[1].key: must not use the reserved OpenTelemetry \
                 prefix 'otel.'"
            ),
            &format!("{at}.openTelemetry.attributes[2].key: {format}"),
            &format!("{at}.openTelemetry.attributes[3].key: {format}"),
            &format!("{at}.openTelemetry.attributes[4].key: {format}"),
            &format!("{at}.openTelemetry.attributes[5].key: {format}"),
            &format!("{at}.openTelemetry.attributes[6].key: {format}"),
            &format!("{at}.openTelemetry.attributes[7].key: {format}"),
        ],
    );
    // Keys and values are escaped by who writes them.
    let json = |key: &str, value: &str| {
        to(json!({
            "type": "File",
            "file": {
                "path": "/a",
                "format": {"type": "Json", "json": [{"key": key, "value": value}]},
            },
        }))
    };
    check(Kind::MeshAccessLog, json("a", r#"\"%START_TIME%\""#), &[]);
    check(
        Kind::MeshAccessLog,
        json("", "a\n"),
        &[
            &format!("{at}.file.format.json[0]: is not a valid JSON object"),
            &format!("{at}.file.format.json[0].key: key cannot be empty"),
        ],
    );
    let gateway = json!({"kind": "MeshGateway", "name": "g", "tags": {"port": "http"}});
    let item =
        json!({"targetRef": {"kind": "MeshService", "name": "a"}, "default": {"backends": []}});
    check(
        Kind::MeshAccessLog,
        json!({"targetRef": gateway, "to": [item]}),
        &["spec.to[0].targetRef.kind: value 'MeshService' is not supported"],
    );
    let matches = json!([{"spiffeID": {"type": "Exact", "value": "a"}}]);
    check(
        Kind::MeshAccessLog,
        json!({
            "targetRef": {"kind": "Dataplane", "sectionName": "http"},
            "rules": [{"matches": matches, "default": {"backends": []}}],
        }),
        &[
            "spec.rules[0].matches[0].spiffeID: must be a valid Spiffe ID: scheme is missing or \
             invalid",
        ],
    );
}

#[test]
fn access_log_as_stored() {
    let backends = |backends: Value| json!({"rules": [{"default": {"backends": backends}}]});
    let body = json!({"kvlistValue": {"values": [null, 1.50]}});
    let spec = backends(json!([
        {
            "type": "Tcp",
            "tcp": {"address": "127.0.0.1:5000", "format": {"type": "Plain", "plain": "x"}},
        },
        {
            "type": "OpenTelemetry",
            "openTelemetry": {"endpoint": "", "backendRef": reference(), "body": body},
        },
        {"type": "OpenTelemetry", "openTelemetry": {"endpoint": "otel", "body": null}},
    ]));
    assert_eq!(
        stored(Kind::MeshAccessLog, spec.clone()),
        backends(json!([
            {
                "type": "Tcp",
                "tcp": {
                    "address": "127.0.0.1:5000",
                    "format": {"type": "Plain", "plain": "x", "omitEmptyValues": false},
                },
            },
            {"type": "OpenTelemetry", "openTelemetry": {"backendRef": reference(), "body": body}},
            {"type": "OpenTelemetry", "openTelemetry": {"endpoint": "otel"}},
        ]))
    );
    assert_eq!(warnings(Kind::MeshAccessLog, spec), [ENDPOINT_DEPRECATED]);
}

#[test]
fn trace() {
    let backend = |backend: Value| json!({"default": {"backends": [backend]}});
    let datadog = |url: &str| backend(json!({"type": "Datadog", "datadog": {"url": url}}));
    let at = "spec.default.backends[0]";
    check(Kind::MeshTrace, json!({"default": {"backends": []}}), &[]);
    check(Kind::MeshTrace, datadog("http://[::1]:8126"), &[]);
    check(
        Kind::MeshTrace,
        datadog("https://u:p@agent:65536/?a"),
        &[
            &format!("{at}.datadog.url: path must not be defined"),
            &format!("{at}.datadog.url: port must be a valid (1-65535)"),
            &format!("{at}.datadog.url: query must not be defined"),
            &format!("{at}.datadog.url: scheme must be http"),
            &format!("{at}.datadog.url: user must not be defined"),
        ],
    );
    check(
        Kind::MeshTrace,
        datadog("http://agent:port"),
        &[&format!("{at}.datadog.url: must be a valid url")],
    );
    check(
        Kind::MeshTrace,
        backend(json!({"type": "Datadog"})),
        &[&format!("{at}.datadog: must be defined")],
    );
    check(
        Kind::MeshTrace,
        backend(json!({"type": "OpenTelemetry"})),
        &[&format!("{at}.openTelemetry: must be defined")],
    );
    check(
        Kind::MeshTrace,
        json!({"default": {"backends": [{"type": "Zipkin"}, {"type": "Zipkin"}]}}),
        &["spec.default.backends: in body should have at most 1 items"],
    );
    let sampling = json!({"overall": -1, "client": "100.01", "random": "0.5"});
    let tags = json!([{"name": "a", "literal": "", "header": {"name": "b"}}]);
    check(
        Kind::MeshTrace,
        json!({"default": {"backends": [], "sampling": sampling, "tags": tags}}),
        &[
            "spec.default.sampling.client: must be between 0 and 100",
            "spec.default.sampling.overall: must be between 0 and 100",
            "spec.default.tags[0]: tag must have only one type defined: header, literal",
        ],
    );
    assert_eq!(
        stored(
            Kind::MeshTrace,
            backend(json!({"type": "Zipkin", "zipkin": {"url": "http://a:9411"}}))
        ),
        backend(json!({
            "type": "Zipkin",
            "zipkin": {
                "url": "http://a:9411",
                "traceId128bit": false,
                "apiVersion": "httpJson",
                "sharedSpanContext": true,
            },
        }))
    );
    let mut old = backend(json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": "otel"}}));
    check(Kind::MeshTrace, old.clone(), &[]);
    old["targetRef"] = json!({"kind": "MeshService", "name": "a"});
    assert_eq!(
        warnings(Kind::MeshTrace, old),
        [
            ENDPOINT_DEPRECATED,
            "MeshService value for 'targetRef.kind' is deprecated, use Dataplane with labels \
             instead"
        ]
    );
}

#[test]
fn metric() {
    let backends = |all: Value| json!({"default": {"backends": all}});
    let collector =
        |endpoint: &str| json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": endpoint}});
    let at = "spec.default.backends.backend";
    check(Kind::MeshMetric, json!({}), &[]);
    check(
        Kind::MeshMetric,
        backends(json!([collector("otel:4317"), collector("[::1]:4317")])),
        &[],
    );
    check(
        Kind::MeshMetric,
        backends(json!([
            {"type": "Prometheus"},
            {"type": "Prometheus", "prometheus": {"port": 0}},
            {"type": "OpenTelemetry"},
            collector("::1"),
        ])),
        &[
            &format!("{at}[0].prometheus: must be defined"),
            &format!("{at}[1].port: port must be a valid (1-65535)"),
            &format!("{at}[2].openTelemetry: must be defined"),
            &format!("{at}[3].openTelemetry.endpoint: must be in host:port format"),
        ],
    );
    let profiles = json!({
        "include": [{"type": "Exact", "match": "("}, {"type": "Regex", "match": "("}],
        "appendProfiles": [{"name": "None"}],
    });
    check(
        Kind::MeshMetric,
        json!({"default": {"sidecar": {"profiles": profiles}}}),
        &["spec.default.sidecar.profiles.include[1].match: invalid regex"],
    );
    let open_telemetry = json!({
        "type": "OpenTelemetry",
        "openTelemetry": {"backendRef": reference(), "refreshInterval": "60s"},
    });
    let spec = json!({"default": {
        "applications": [{"port": 80}],
        "backends": [{"type": "Prometheus", "prometheus": {"tls": {}}}, open_telemetry],
    }});
    assert_eq!(
        stored(Kind::MeshMetric, spec),
        json!({
            "default": {
                "applications": [{"port": 80, "path": "/metrics"}],
                "backends": [
                    {
                        "type": "Prometheus",
                        "prometheus": {
                            "port": 5670,
                            "path": "/metrics",
                            "tls": {"mode": "Disabled"},
                        },
                    },
                    {
                        "type": "OpenTelemetry",
                        "openTelemetry": {
                            "endpoint": "",
                            "backendRef": reference(),
                            "refreshInterval": "1m0s",
                        },
                    },
                ],
            },
        })
    );
}
