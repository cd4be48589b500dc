//! Retry: which requests and connections clients try again.

use super::{KindSpec, mesh_gateway::Selector, mesh_retry as successor, selectors};
use crate::{
    JsonExt,
    checks::{self, ABOVE_ZERO, UNDEFINED},
    duration::GoDuration,
    go,
    kind::Kind,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// Makes clients repeat requests and connections that fail. MeshRetry is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Retry")]
pub struct Retry {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the services that the clients call.
    #[proto(2)]
    pub destinations: Vec<Selector>,
    /// The retries, by protocol.
    #[proto(3)]
    pub conf: Conf,
}

impl View for Retry {
    const KIND: Kind = Kind::Retry;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The retries of one service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Retry.Conf")]
pub struct Conf {
    /// Applies to services with the protocol `http`, and not to `http2`.
    #[proto(1)]
    pub http: Option<Http>,
    /// Applies to TCP services.
    #[proto(2)]
    pub tcp: Option<Tcp>,
    /// Applies to gRPC services.
    #[proto(3)]
    pub grpc: Option<Grpc>,
}

/// The retries of HTTP requests.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Retry.Conf.Http")]
pub struct Http {
    /// The most retries of one request. The default is 1.
    #[proto(2)]
    pub num_retries: Option<u32>,
    /// Limits the time of each attempt.
    #[proto(3)]
    pub per_try_timeout: Option<GoDuration>,
    /// The pause before a retry.
    #[proto(4)]
    pub back_off: Option<BackOff>,
    /// Responses with these statuses are retried too.
    #[proto(5)]
    pub retriable_status_codes: Vec<u32>,
    /// Only requests with these methods are retried. The default is all.
    #[proto(6)]
    pub retriable_methods: Vec<Method>,
    /// The failures to retry. The default is `gateway_error`, `connect_failure` and
    /// `refused_stream`.
    #[proto(7)]
    pub retry_on: Vec<HttpRetryOn>,
}

/// The retries of TCP connections.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Retry.Conf.Tcp")]
pub struct Tcp {
    /// The most attempts to open a connection.
    #[proto(1)]
    pub max_connect_attempts: u32,
}

/// The retries of gRPC calls.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Retry.Conf.Grpc")]
pub struct Grpc {
    /// The statuses to retry. The default is `cancelled`, `resource_exhausted`, `unavailable` and
    /// connection failures.
    #[proto(1)]
    pub retry_on: Vec<GrpcRetryOn>,
    /// The most retries of one request. The default is 1.
    #[proto(2)]
    pub num_retries: Option<u32>,
    /// Limits the time of each attempt.
    #[proto(3)]
    pub per_try_timeout: Option<GoDuration>,
    /// The pause before a retry.
    #[proto(4)]
    pub back_off: Option<BackOff>,
}

/// A random pause that grows with each retry.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Retry.Conf.BackOff")]
pub struct BackOff {
    /// The longest pause before the first retry.
    #[proto(1)]
    pub base_interval: Option<GoDuration>,
    /// The longest pause. The default is ten times `baseInterval`.
    #[proto(2)]
    pub max_interval: Option<GoDuration>,
}

/// An HTTP method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "UPPERCASE")]
#[proto("kuma.mesh.v1alpha1.HttpMethod")]
#[allow(missing_docs)]
pub enum Method {
    None,
    Connect,
    Delete,
    Get,
    Head,
    Options,
    Patch,
    Post,
    Put,
    Trace,
}

/// A failure of an HTTP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "snake_case")]
#[proto("kuma.mesh.v1alpha1.HttpRetryOn")]
#[allow(missing_docs)]
pub enum HttpRetryOn {
    #[serde(rename = "all_5xx")]
    All5xx,
    GatewayError,
    Reset,
    ConnectFailure,
    EnvoyRatelimited,
    #[serde(rename = "retriable_4xx")]
    Retriable4xx,
    RefusedStream,
    RetriableStatusCodes,
    RetriableHeaders,
    Http3PostConnectFailure,
}

/// A gRPC status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "snake_case")]
#[proto("kuma.mesh.v1alpha1.Retry.Conf.Grpc.RetryOn")]
#[allow(missing_docs)]
pub enum GrpcRetryOn {
    Cancelled,
    DeadlineExceeded,
    Internal,
    ResourceExhausted,
    Unavailable,
}

impl HttpRetryOn {
    /// Its name in Envoy, and in a MeshRetry if it has one there.
    pub fn names(self) -> (&'static str, Option<&'static str>) {
        match self {
            HttpRetryOn::All5xx => ("5xx", Some("5xx")),
            HttpRetryOn::GatewayError => ("gateway-error", Some("GatewayError")),
            HttpRetryOn::Reset => ("reset", Some("Reset")),
            HttpRetryOn::ConnectFailure => ("connect-failure", Some("ConnectFailure")),
            HttpRetryOn::EnvoyRatelimited => ("envoy-ratelimited", Some("EnvoyRatelimited")),
            HttpRetryOn::Retriable4xx => ("retriable-4xx", Some("Retriable4xx")),
            HttpRetryOn::RefusedStream => ("refused-stream", Some("RefusedStream")),
            HttpRetryOn::RetriableStatusCodes => ("retriable-status-codes", None),
            HttpRetryOn::RetriableHeaders => ("retriable-headers", None),
            HttpRetryOn::Http3PostConnectFailure => (
                "http3-post-connect-failure",
                Some("Http3PostConnectFailure"),
            ),
        }
    }
}

impl GrpcRetryOn {
    /// Its name in Envoy, and in a MeshRetry.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            GrpcRetryOn::Cancelled => ("cancelled", "Canceled"),
            GrpcRetryOn::DeadlineExceeded => ("deadline-exceeded", "DeadlineExceeded"),
            GrpcRetryOn::Internal => ("internal", "Internal"),
            GrpcRetryOn::ResourceExhausted => ("resource-exhausted", "ResourceExhausted"),
            GrpcRetryOn::Unavailable => ("unavailable", "Unavailable"),
        }
    }
}

impl Conf {
    /// The conf of a MeshRetry with the same retries. The successor also applies `http` to services
    /// with the protocol `http2`.
    pub fn successor(&self) -> successor::Conf {
        let back_off = |given: &Option<BackOff>| {
            given.as_ref().map(|b| successor::BackOff {
                base_interval: b.base_interval,
                max_interval: b.max_interval,
            })
        };
        let unless_empty = |words: Vec<String>| (!words.is_empty()).then_some(words);
        let http = self.http.as_ref().map(|http| {
            let failures = http
                .retry_on
                .iter()
                .filter_map(|failure| failure.names().1)
                .map(str::to_owned);
            let methods = http
                .retriable_methods
                .iter()
                .map(|method| format!("HttpMethod{method:?}"));
            let retry_on = unless_empty(
                failures
                    .chain(methods)
                    .chain(http.retriable_status_codes.iter().map(u32::to_string))
                    .collect(),
            );
            successor::Http {
                num_retries: http.num_retries,
                per_try_timeout: http.per_try_timeout,
                back_off: back_off(&http.back_off),
                retry_on,
                ..Default::default()
            }
        });
        let grpc = self.grpc.as_ref().map(|grpc| {
            let retry_on = unless_empty(
                grpc.retry_on
                    .iter()
                    .map(|status| status.names().1.to_owned())
                    .collect(),
            );
            successor::Grpc {
                num_retries: grpc.num_retries,
                per_try_timeout: grpc.per_try_timeout,
                back_off: back_off(&grpc.back_off),
                retry_on,
                ..Default::default()
            }
        });
        successor::Conf {
            tcp: self.tcp.as_ref().map(|tcp| successor::Tcp {
                max_connect_attempt: Some(tcp.max_connect_attempts),
            }),
            http,
            grpc,
        }
    }
}

const EMPTY: &str = "field cannot be empty";

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::outbound(spec, out);
        match spec.get("conf") {
            Some(conf) => self::conf(&Path::of("conf"), conf, out),
            None => out.add("conf", UNDEFINED),
        }
    },
    ..KindSpec::message::<Retry>(Kind::Retry)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    let http = conf.get("http");
    let grpc = conf.get("grpc");
    let tcp = conf.get("tcp");
    if http.or(grpc).or(tcp).is_none() {
        out.add(at, "missing protocol [grpc|http|tcp] configuration");
    }
    if let Some(http) = http {
        let at = at.field("http");
        requests(&at, http, out);
        for (i, _) in http["retriableMethods"]
            .items()
            .iter()
            .enumerate()
            .filter(|(_, method)| *method == "NONE")
        {
            out.add(at.field("retriableMethods").index(i), EMPTY);
        }
        if http["retriableStatusCodes"].items().is_empty() {
            for (i, _) in http["retryOn"]
                .items()
                .iter()
                .enumerate()
                .filter(|(_, reason)| *reason == "retriable_status_codes")
            {
                out.add(
                    at.field("retryOn").index(i),
                    "retriableStatusCodes cannot be empty when this option is specified",
                );
            }
        }
    }
    if let Some(grpc) = grpc {
        let at = at.field("grpc");
        repeated(&at.field("retryOn"), grpc["retryOn"].items(), out);
        requests(&at, grpc, out);
    }
    if tcp.is_some_and(|tcp| tcp["maxConnectAttempts"].number() == 0) {
        out.add(at.field("tcp").field("maxConnectAttempts"), ABOVE_ZERO);
    }
}

/// What HTTP and gRPC have in common.
fn requests(at: &Path, conf: &Value, out: &mut Violations) {
    if conf.as_object().is_some_and(|fields| fields.is_empty()) {
        out.add(at, EMPTY);
    }
    if conf.get("numRetries").is_some_and(|n| n == 0) {
        out.add(
            at.field("numRetries"),
            "has to be greater than 0 when defined",
        );
    }
    checks::optional_duration(&at.field("perTryTimeout"), conf.get("perTryTimeout"), out);
    let Some(back_off) = conf.get("backOff") else {
        return;
    };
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
        places
            .entry(reason.as_str().unwrap_or_default())
            .or_default()
            .push(i);
    }
    for (reason, places) in places.into_iter().filter(|(_, places)| places.len() > 1) {
        out.add(
            at,
            format!("repeated value {} at indexes {places:?}", go::quote(reason)),
        );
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
        assert!(
            errors(json!({
                "http": {"retryOn": ["retriable_status_codes"], "retriableStatusCodes": [503]},
            }))
            .is_empty()
        );
        assert!(
            errors(json!({
                "http": {"retriableMethods": ["GET"]},
                "grpc": {"retryOn": [0, 1]},
                "tcp": {"maxConnectAttempts": 1},
            }))
            .is_empty()
        );
        // An empty list sets nothing.
        assert_eq!(
            errors(json!({"http": {"retryOn": []}})),
            ["conf.http: field cannot be empty"]
        );
        assert_eq!(
            errors(json!({
                "http": {"backOff": {"baseInterval": "1s", "maxInterval": "0s"}},
                "grpc": {"backOff": {"baseInterval": "0s", "maxInterval": "0s"}},
            })),
            [
                "conf.http.backOff.maxInterval: has to be greater than 0 when defined",
                "conf.grpc.backOff.baseInterval: has to be greater than 0",
            ]
        );
        assert_eq!(
            errors(json!({"grpc": {"retryOn": ["internal", 2]}})),
            ["conf.grpc.retryOn: repeated value \"internal\" at indexes [0, 1]"]
        );
    }
}
