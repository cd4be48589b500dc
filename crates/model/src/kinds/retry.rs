//! Retry: which requests and connections clients try again.

use super::{KindSpec, NO_EFFECT, selectors};
use crate::{
    checks::{self, ABOVE_ZERO, UNDEFINED, list, number},
    go,
    kind::Kind,
    protobuf::{Enum, Message, Type, field},
    violation::{Path, Violations},
};
use serde_json::Value;
use std::collections::BTreeMap;

static HTTP_METHOD: Enum = Enum {
    name: "kuma.mesh.v1alpha1.HttpMethod",
    values: &[
        ("NONE", 0),
        ("CONNECT", 1),
        ("DELETE", 2),
        ("GET", 3),
        ("HEAD", 4),
        ("OPTIONS", 5),
        ("PATCH", 6),
        ("POST", 7),
        ("PUT", 8),
        ("TRACE", 9),
    ],
};
static HTTP_RETRY_ON: Enum = Enum {
    name: "kuma.mesh.v1alpha1.HttpRetryOn",
    values: &[
        ("all_5xx", 0),
        ("gateway_error", 1),
        ("reset", 2),
        ("connect_failure", 3),
        ("envoy_ratelimited", 4),
        ("retriable_4xx", 5),
        ("refused_stream", 6),
        ("retriable_status_codes", 7),
        ("retriable_headers", 8),
        ("http3_post_connect_failure", 9),
    ],
};
static GRPC_RETRY_ON: Enum = Enum {
    name: "kuma.mesh.v1alpha1.Retry.Conf.Grpc.RetryOn",
    values: &[("cancelled", 0), ("deadline_exceeded", 1), ("internal", 2), ("resource_exhausted", 3), ("unavailable", 4)],
};
static BACK_OFF: Message = Message {
    name: "kuma.mesh.v1alpha1.Retry.Conf.BackOff",
    fields: &[field(1, "baseInterval", Type::Duration), field(2, "maxInterval", Type::Duration)],
};
static CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.Retry.Conf",
    fields: &[
        field(
            1,
            "http",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.Retry.Conf.Http",
                fields: &[
                    field(2, "numRetries", Type::U32Value),
                    field(3, "perTryTimeout", Type::Duration),
                    field(4, "backOff", Type::Message(&BACK_OFF)),
                    field(5, "retriableStatusCodes", Type::List(&Type::U32)),
                    field(6, "retriableMethods", Type::List(&Type::Enum(&HTTP_METHOD))),
                    field(7, "retryOn", Type::List(&Type::Enum(&HTTP_RETRY_ON))),
                ],
            }),
        ),
        field(2, "tcp", Type::Message(&Message { name: "kuma.mesh.v1alpha1.Retry.Conf.Tcp", fields: &[field(1, "maxConnectAttempts", Type::U32)] })),
        field(
            3,
            "grpc",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.Retry.Conf.Grpc",
                fields: &[
                    field(1, "retryOn", Type::List(&Type::Enum(&GRPC_RETRY_ON))),
                    field(2, "numRetries", Type::U32Value),
                    field(3, "perTryTimeout", Type::Duration),
                    field(4, "backOff", Type::Message(&BACK_OFF)),
                ],
            }),
        ),
    ],
};
static RETRY: Message = Message { name: "kuma.mesh.v1alpha1.Retry", fields: &selectors::connection(&CONF) };

const EMPTY: &str = "field cannot be empty";

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::outbound(spec, out);
        match spec.get("conf") {
            Some(conf) => self::conf(&Path::of("conf"), conf, out),
            None => out.add("conf", UNDEFINED),
        }
    },
    inert: Some(NO_EFFECT),
    ..KindSpec::flat(Kind::Retry, &RETRY)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    let (http, grpc, tcp) = (conf.get("http"), conf.get("grpc"), conf.get("tcp"));
    if http.or(grpc).or(tcp).is_none() {
        out.add(at, "missing protocol [grpc|http|tcp] configuration");
    }
    if let Some(http) = http {
        let at = at.field("http");
        requests(&at, http, out);
        for (i, _) in list(http, "retriableMethods").iter().enumerate().filter(|(_, method)| *method == "NONE") {
            out.add(at.field("retriableMethods").index(i), EMPTY);
        }
        if list(http, "retriableStatusCodes").is_empty() {
            for (i, _) in list(http, "retryOn").iter().enumerate().filter(|(_, reason)| *reason == "retriable_status_codes") {
                out.add(at.field("retryOn").index(i), "retriableStatusCodes cannot be empty when this option is specified");
            }
        }
    }
    if let Some(grpc) = grpc {
        let at = at.field("grpc");
        repeated(&at.field("retryOn"), list(grpc, "retryOn"), out);
        requests(&at, grpc, out);
    }
    if tcp.is_some_and(|tcp| number(tcp, "maxConnectAttempts") == 0) {
        out.add(at.field("tcp").field("maxConnectAttempts"), ABOVE_ZERO);
    }
}

/// What HTTP and gRPC have in common.
fn requests(at: &Path, conf: &Value, out: &mut Violations) {
    if conf.as_object().is_some_and(|fields| fields.is_empty()) {
        out.add(at, EMPTY);
    }
    if conf.get("numRetries").is_some_and(|n| n == 0) {
        out.add(at.field("numRetries"), "has to be greater than 0 when defined");
    }
    checks::optional_duration(&at.field("perTryTimeout"), conf.get("perTryTimeout"), out);
    let Some(back_off) = conf.get("backOff") else { return };
    let at = at.field("backOff");
    match back_off.get("baseInterval") {
        None => out.add(at.field("baseInterval"), UNDEFINED),
        base if checks::nanos(base) <= 0 => out.add(at.field("baseInterval"), ABOVE_ZERO),
        _ => checks::optional_duration(&at.field("maxInterval"), back_off.get("maxInterval"), out),
    }
}

fn repeated(at: &Path, reasons: &[Value], out: &mut Violations) {
    let mut places: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (i, reason) in reasons.iter().enumerate() {
        places.entry(reason.as_str().unwrap_or_default()).or_default().push(i);
    }
    for (reason, places) in places.into_iter().filter(|(_, places)| places.len() > 1) {
        out.add(at, format!("repeated value {} at indexes {places:?}", go::quote(reason)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn conf_rules() {
        let errors = |conf: Value| conf_errors(&KIND, conf);
        assert!(errors(json!({"http": {"retryOn": ["retriable_status_codes"], "retriableStatusCodes": [503]}})).is_empty());
        assert!(errors(json!({"http": {"retriableMethods": ["GET"]}, "grpc": {"retryOn": [0, 1]}, "tcp": {"maxConnectAttempts": 1}})).is_empty());
        // An empty list sets nothing.
        assert_eq!(errors(json!({"http": {"retryOn": []}})), ["conf.http: field cannot be empty"]);
        assert_eq!(
            errors(
                json!({"http": {"backOff": {"baseInterval": "1s", "maxInterval": "0s"}}, "grpc": {"backOff": {"baseInterval": "0s", "maxInterval": "0s"}}})
            ),
            ["conf.http.backOff.maxInterval: has to be greater than 0 when defined", "conf.grpc.backOff.baseInterval: has to be greater than 0",]
        );
        assert_eq!(errors(json!({"grpc": {"retryOn": ["internal", 2]}})), ["conf.grpc.retryOn: repeated value \"internal\" at indexes [0, 1]"]);
    }
}
