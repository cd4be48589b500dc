//! MeshHealthCheck.

use super::{KindSpec, mesh_http_route::HeaderModifier};
use crate::{
    duration::GoDuration,
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, IntOrString, PolicySpec},
        target_ref::{self, Allowed, TargetRefKind as K, TopLevel},
    },
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshHealthCheck makes proxies probe their destinations and avoid unhealthy endpoints.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// The time between two checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<GoDuration>,
    /// The timeout of one check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
    /// The number of consecutive failures that makes an endpoint unhealthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unhealthy_threshold: Option<i32>,
    /// The number of consecutive successes that makes an endpoint healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy_threshold: Option<i32>,
    /// The first check waits a random time up to this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initial_jitter: Option<GoDuration>,
    /// A random time up to this is added to each interval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval_jitter: Option<GoDuration>,
    /// A random percentage of the interval, up to this, is added to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval_jitter_percent: Option<i32>,
    /// The percentage of healthy endpoints below which traffic goes to all. It is deprecated in
    /// favor of MeshCircuitBreaker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy_panic_threshold: Option<IntOrString>,
    /// Fails requests below the panic threshold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fail_traffic_on_panic: Option<bool>,
    /// The file to which Envoy logs changes of health.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event_log_path: Option<String>,
    /// Logs every failure, not only the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub always_log_health_check_failures: Option<bool>,
    /// The interval for a destination that has had no traffic yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_traffic_interval: Option<GoDuration>,
    /// The check of TCP destinations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp: Option<Tcp>,
    /// The check of HTTP destinations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<Http>,
    /// The check of gRPC destinations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc: Option<Grpc>,
    /// Keeps the connection open between checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reuse_connection: Option<bool>,
}

/// `tcp`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Tcp {
    /// Turns this check off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The data to send. Without it, connecting is enough.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub send: Option<String>,
    /// The data that must come back, in this order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<Vec<String>>,
}

/// `http`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Http {
    /// Turns this check off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The path to request. The default is `/`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The headers of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(without("remove"))]
    pub request_headers_to_add: Option<HeaderModifier>,
    /// The status codes of a healthy endpoint. The default is 200.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected_statuses: Option<Vec<i32>>,
}

/// `grpc`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Grpc {
    /// Turns this check off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The service to ask for in the gRPC health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_name: Option<String>,
    /// The `:authority` header of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    common::lists::<Conf, Conf>()
        .without("from")
        .without("rules")
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    ..KindSpec::spec(Kind::MeshHealthCheck, || &SCHEMA)
};

const TOP: TopLevel<'_> = TopLevel {
    always: &[
        K::Mesh,
        K::MeshSubset,
        K::MeshGateway,
        K::MeshService,
        K::MeshServiceSubset,
        K::Dataplane,
    ],
    system: &[],
    gateway_tags: true,
};

const PANIC_DEPRECATED: &str = "healthyPanicThreshold for 'to[].default' is deprecated. The \
                                setting has been moved to MeshCircuitBreaker policy, please use \
                                MeshCircuitBreaker policy instead.";

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, out) else {
        return;
    };
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, false, out);
    let kinds = &[
        K::Mesh,
        K::MeshService,
        K::MeshExternalService,
        K::MeshMultiZoneService,
    ];
    for (i, item) in spec.to().iter().enumerate() {
        let at = Path::of("spec").field("to").index(i);
        target_ref::validate(
            &item.target_ref,
            &at.field("targetRef"),
            &Allowed::only(kinds),
            out,
        );
        validate_conf(&item.default, &at.field("default"), out);
    }
}

fn validate_conf(conf: &Conf, at: &Path, out: &mut Violations) {
    let positive = |n: Option<i32>, name: &str, out: &mut Violations| {
        if n.is_some_and(|n| n <= 0) {
            out.add(at.field(name), "must be greater than zero when defined");
        }
    };
    common::duration_positive(conf.interval, &at.field("interval"), out);
    common::duration_positive(conf.timeout, &at.field("timeout"), out);
    positive(conf.unhealthy_threshold, "unhealthyThreshold", out);
    positive(conf.healthy_threshold, "healthyThreshold", out);
    common::duration_positive(conf.initial_jitter, &at.field("initialJitter"), out);
    common::duration_positive(conf.interval_jitter, &at.field("intervalJitter"), out);
    if conf
        .interval_jitter_percent
        .is_some_and(|p| !(0..=100).contains(&p))
    {
        out.add(
            at.field("intervalJitterPercent"),
            "must be in inclusive range [0, 100]",
        );
    }
    common::percentage(
        conf.healthy_panic_threshold.as_ref(),
        &at.field("healthyPanicThreshold"),
        out,
    );
    common::duration_positive(
        conf.no_traffic_interval,
        &at.field("noTrafficInterval"),
        out,
    );
    if conf
        .event_log_path
        .as_deref()
        .is_some_and(|p| !common::is_file_path(p))
    {
        out.add(
            at.field("eventLogPath"),
            "must be a valid path when defined",
        );
    }
    if let Some(http) = &conf.http {
        let at = at.field("http");
        match http.path.as_deref() {
            Some("") => out.add(at.field("path"), "must be defined"),
            path => header_value(path, &at.field("path"), out),
        }
        let headers = http
            .request_headers_to_add
            .iter()
            .flat_map(|h| [("set", &h.set), ("add", &h.add)]);
        for (list, headers) in headers {
            for (i, h) in headers.iter().flatten().enumerate() {
                header_value(
                    Some(&h.value),
                    &at.field("requestHeadersToAdd")
                        .field(list)
                        .index(i)
                        .field("value"),
                    out,
                );
            }
        }
        for (i, status) in http.expected_statuses.iter().flatten().enumerate() {
            if !(100..=599).contains(status) {
                out.add(
                    at.field("expectedStatuses").index(i),
                    "must be in inclusive range [100, 599]",
                );
            }
        }
    }
    header_value(
        conf.grpc.as_ref().and_then(|g| g.authority.as_deref()),
        &at.field("grpc").field("authority"),
        out,
    );
    common::at_least_one(
        &[
            ("http", conf.http.is_some()),
            ("tcp", conf.tcp.is_some()),
            ("grpc", conf.grpc.is_some()),
        ],
        at,
        out,
    );
}

/// Envoy refuses the cluster, and all others with it, when one has a line break.
fn header_value(text: Option<&str>, at: &Path, out: &mut Violations) {
    if text.is_some_and(|t| t.contains(char::is_control)) {
        out.add(at, "must not contain control characters");
    }
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let panic = spec
        .to()
        .iter()
        .any(|i| i.default.healthy_panic_threshold.is_some())
        .then(|| PANIC_DEPRECATED.to_owned());
    target_ref::top_level_warning(spec.target_ref.as_ref())
        .into_iter()
        .chain(panic)
        .collect()
}
