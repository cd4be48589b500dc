//! Mesh: fields, rules, defaults.

use super::{ca, metrics, parse_lifetime};
use crate::{
    JsonExt,
    checks::{self, EMPTY, text_map},
    go,
    kinds::selectors::{self, Needs},
    meta::ValidateContext,
    protobuf::{self, Message, Type, field},
    url::{RequestUri, split_host_port},
    violation::{Path, Violations},
};
use serde_json::Value;
use std::collections::HashSet;

static FILE_CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.FileLoggingBackendConfig",
    fields: &[field(1, "path", Type::String)],
};
static TCP_CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.TcpLoggingBackendConfig",
    fields: &[field(1, "address", Type::String)],
};
pub(crate) static ZIPKIN_CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.ZipkinTracingBackendConfig",
    fields: &[
        field(1, "url", Type::String),
        field(2, "traceId128bit", Type::Bool),
        field(3, "apiVersion", Type::String),
        field(4, "sharedSpanContext", Type::BoolValue),
    ],
};
pub(crate) static DATADOG_CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.DatadogTracingBackendConfig",
    fields: &[
        field(1, "address", Type::String),
        field(2, "port", Type::U32),
        field(3, "splitService", Type::Bool),
    ],
};

/// A Mesh may have one CA backend at a time.
const MAX_CA_BACKENDS: usize = 1;

/// Rules on a Mesh. With a name also those of the CA backends, which Kuma's manager checks before
/// it stores the Mesh.
pub fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let section = |name: &str| spec.get(name).unwrap_or(&Value::Null);
    mtls(&Path::of("mtls"), section("mtls"), out);
    logging(&Path::of("logging"), section("logging"), out);
    tracing(&Path::of("tracing"), section("tracing"), out);
    backends(
        &Path::of("metrics"),
        section("metrics"),
        "enabledBackend",
        "backends in the mesh",
        out,
        |at, backend, out| match backend["type"].text() {
            metrics::PROMETHEUS => {
                metrics::validate_conf(&at.field("conf"), backend.get("conf"), out)
            }
            _ => out.add(
                at.field("type"),
                "unknown backend type. Available backends: \"prometheus\"",
            ),
        },
    );
    let proxy = section("constraints")
        .get("dataplaneProxy")
        .unwrap_or(&Value::Null);
    for field in ["requirements", "restrictions"] {
        for (i, rules) in proxy[field].items().iter().enumerate() {
            let at = Path::of("constraints.dataplaneProxy")
                .field(field)
                .index(i)
                .field("tags");
            selectors::tags(&at, &text_map(rules, "tags"), Needs::Tag, out);
        }
    }
    if section("routing")["zoneEgress"].is_true()
        && section("mtls")["enabledBackend"].text().is_empty()
    {
        out.add("mtls", "has to be set when zoneEgress enabled");
    }
    if !ctx.name.is_empty() && out.is_empty() {
        ca::validate_backends(ctx.name, spec, out);
    }
}

fn mtls(at: &Path, mtls: &Value, out: &mut Violations) {
    let list = mtls["backends"].items();
    let at_backends = at.field("backends");
    if list.len() > MAX_CA_BACKENDS {
        out.add(
            &at_backends,
            format!("cannot have more than {MAX_CA_BACKENDS} backends"),
        );
    }
    let mut used = HashSet::new();
    for (i, backend) in list.iter().enumerate() {
        unique_name(&at_backends.index(i), backend, &mut used, out);
        if let Some(dp_cert) = backend.get("dpCert") {
            let expiration = dp_cert
                .get("rotation")
                .map_or("", |r| r["expiration"].text());
            if parse_lifetime(expiration).is_none() {
                // No index and lower case, as Kuma writes it.
                out.add(
                    at.field("dpcert.rotation.expiration"),
                    "has to be a valid format",
                );
            }
        }
    }
    enabled(
        at,
        mtls,
        "enabledBackend",
        "backends in the mesh",
        &used,
        out,
    );
}

fn logging(at: &Path, logging: &Value, out: &mut Violations) {
    backends(
        at,
        logging,
        "defaultBackend",
        "logging backend in mesh",
        out,
        |at, backend, out| {
            if backend["name"].text().is_empty() {
                out.add(at.field("name"), EMPTY);
            }
            let at_conf = at.field("config");
            match backend["type"].text() {
                "file" => {
                    with_conf(&at_conf, &FILE_CONF, backend, out, |conf, out| {
                        if conf["path"].text().is_empty() {
                            out.add(at_conf.field("path"), EMPTY);
                        }
                    });
                }
                "tcp" => with_conf(&at_conf, &TCP_CONF, backend, out, |conf, out| {
                    match conf["address"].text() {
                        "" => out.add(at_conf.field("address"), EMPTY),
                        address => {
                            if !split_host_port(address)
                                .is_some_and(|(host, port)| !host.is_empty() && !port.is_empty())
                            {
                                out.add(
                                    at_conf.field("address"),
                                    "has to be in format of HOST:PORT",
                                );
                            }
                        }
                    }
                }),
                _ => out.add(
                    at.field("type"),
                    "unknown backend type. Available backends: \"tcp\", \"file\"",
                ),
            }
        },
    );
}

fn tracing(at: &Path, tracing: &Value, out: &mut Violations) {
    backends(
        at,
        tracing,
        "defaultBackend",
        "tracing backend in mesh",
        out,
        |at, backend, out| {
            if backend["name"].text().is_empty() {
                out.add(at.field("name"), EMPTY);
            }
            if let Some(sampling) = backend.get("sampling") {
                checks::percentage(&at.field("sampling"), sampling, out);
            }
            let at_conf = at.field("config");
            match backend["type"].text() {
                "zipkin" => with_conf(&at_conf, &ZIPKIN_CONF, backend, out, |conf, out| {
                    if let Some(error) = collector_url_error(conf["url"].text()) {
                        out.add(at_conf.field("url"), error);
                    }
                    if !matches!(
                        conf["apiVersion"].text(),
                        "" | "httpJsonV1" | "httpJson" | "httpProto"
                    ) {
                        out.add(
                            at_conf.field("apiVersion"),
                            "has invalid value. Allowed values: httpJsonV1, httpJson, httpProto",
                        );
                    }
                }),
                "datadog" => with_conf(&at_conf, &DATADOG_CONF, backend, out, |conf, out| {
                    if conf["address"].text().is_empty() {
                        out.add(at_conf.field("address"), EMPTY);
                    }
                    checks::port(&at_conf.field("port"), conf["port"].number(), out);
                }),
                _ => out.add(
                    at.field("type"),
                    "unknown backend type. Available backends: \"zipkin\", \"datadog\"",
                ),
            }
        },
    );
}

/// A URL of a collector: scheme, host and an explicit port.
fn collector_url_error(url: &str) -> Option<&'static str> {
    match RequestUri::parse(url) {
        _ if url.is_empty() => Some(EMPTY),
        None => Some("invalid URL"),
        Some(uri) if uri.port.is_empty() => Some("port has to be explicitly specified"),
        Some(_) => None,
    }
}

/// The rules that the three sections with backends share: each backend's own, unique names, and the
/// chosen one exists.
fn backends(
    at: &Path,
    section: &Value,
    chosen: &str,
    what: &str,
    out: &mut Violations,
    rules: impl Fn(&Path, &Value, &mut Violations),
) {
    let mut used = HashSet::new();
    for (i, backend) in section["backends"].items().iter().enumerate() {
        let at = at.field("backends").index(i);
        rules(&at, backend, out);
        unique_name(&at, backend, &mut used, out);
    }
    enabled(at, section, chosen, what, &used, out);
}

fn unique_name<'a>(
    at: &Path,
    backend: &'a Value,
    used: &mut HashSet<&'a str>,
    out: &mut Violations,
) {
    let name = backend["name"].text();
    if !used.insert(name) {
        out.add(
            at.field("name"),
            format!(
                "{} name is already used for another backend",
                go::quote(name)
            ),
        );
    }
}

fn enabled(
    at: &Path,
    section: &Value,
    chosen: &str,
    what: &str,
    used: &HashSet<&str>,
    out: &mut Violations,
) {
    let name = section[chosen].text();
    if !name.is_empty() && !used.contains(name) {
        out.add(
            at.field(chosen),
            format!("has to be set to one of the {what}"),
        );
    }
}

/// Reads the free conf of a backend as `message`.
fn with_conf(
    at: &Path,
    message: &Message,
    backend: &Value,
    out: &mut Violations,
    rules: impl FnOnce(&Value, &mut Violations),
) {
    match protobuf::canonicalize(message, backend.get("conf").unwrap_or(&Value::Null)) {
        Ok(conf) => rules(&conf, out),
        Err(e) => out.add(at, format!("could not parse config: {e}")),
    }
}

/// Defaults that are stored with a Mesh: those of its Prometheus backends.
pub fn default_spec(mut spec: Value) -> Value {
    let backends = spec
        .pointer_mut("/metrics/backends")
        .and_then(Value::as_array_mut);
    for backend in backends
        .into_iter()
        .flatten()
        .filter(|b| b["type"].text() == metrics::PROMETHEUS)
    {
        let conf = metrics::default_conf(backend.get("conf"));
        if let Some(map) = backend.as_object_mut() {
            map.insert("conf".to_owned(), conf);
        }
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn errors(spec: Value) -> Vec<String> {
        let mut out = Violations::new();
        validate(
            &ValidateContext::default(),
            &protobuf::canonicalize(protobuf::message::<crate::Mesh>(), &spec).unwrap(),
            &mut out,
        );
        out.into_iter().map(|v| v.to_string()).collect()
    }

    #[test]
    fn expiration_and_constraints() {
        let with = |dp_cert: Value| {
            json!({
                "mtls": {"backends": [{"name": "b", "type": "builtin", "dpCert": dp_cert}]},
            })
        };
        assert!(errors(with(json!({"rotation": {"expiration": "1d"}}))).is_empty());
        for bad in [
            json!({}),
            json!({"rotation": {}}),
            json!({"rotation": {"expiration": "1d2h"}}),
        ] {
            assert_eq!(
                errors(with(bad)),
                ["mtls.dpcert.rotation.expiration: has to be a valid format"]
            );
        }
        assert_eq!(
            errors(json!({
                "constraints": {
                    "dataplaneProxy": {
                        "requirements": [{}],
                        "restrictions": [{"tags": {"a": "b*"}}],
                    },
                },
            })),
            [
                "constraints.dataplaneProxy.requirements[0].tags: must have at least one tag",
                "constraints.dataplaneProxy.restrictions[0].tags[\"a\"]: tag value must consist \
                 of alphanumeric characters, dots, dashes, slashes and underscores or be \"*\""
            ]
        );
    }

    #[test]
    fn urls() {
        for (url, error) in [
            ("http://zipkin:9411/api", None),
            ("http://[::1]:9411", None),
            ("http://u:p@host:1/x?y", None),
            (
                "http://zipkin/api",
                Some("port has to be explicitly specified"),
            ),
            ("http://[::1]", Some("port has to be explicitly specified")),
            ("zipkin", Some("invalid URL")),
            ("http://a:b/", Some("invalid URL")),
            ("", Some(EMPTY)),
        ] {
            assert_eq!(collector_url_error(url), error, "{url}");
        }
    }

    #[test]
    fn stored_defaults() {
        let spec = json!({
            "metrics": {
                "backends": [{"name": "p", "type": "prometheus"}, {"name": "x", "type": "other"}],
            },
        });
        let once = default_spec(spec);
        assert_eq!(
            once["metrics"]["backends"][0]["conf"],
            json!({
                "port": 5670,
                "path": "/metrics",
                "tags": {"kuma.io/service": "dataplane-metrics"},
                "tls": {},
            })
        );
        assert_eq!(once["metrics"]["backends"][1].get("conf"), None);
        assert_eq!(default_spec(once.clone()), once);
    }
}
