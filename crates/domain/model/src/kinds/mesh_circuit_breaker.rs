//! MeshCircuitBreaker.

use super::KindSpec;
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

/// A MeshCircuitBreaker limits the load on a destination and ejects endpoints that fail.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// The limits beyond which requests fail at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection_limits: Option<ConnectionLimits>,
    /// When failing endpoints are ejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outlier_detection: Option<OutlierDetection>,
}

/// `connectionLimits`; all greater than 0.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct ConnectionLimits {
    /// The maximum number of connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_connections: Option<u32>,
    /// The maximum number of connection pools.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_connection_pools: Option<u32>,
    /// The maximum number of requests that wait for a connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_pending_requests: Option<u32>,
    /// The maximum number of concurrent retries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_retries: Option<u32>,
    /// The maximum number of concurrent requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_requests: Option<u32>,
    /// Limits concurrent retries to a share of the active requests, in place of `maxRetries`. Only
    /// Ikada has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_budget: Option<RetryBudget>,
}

/// `connectionLimits.retryBudget`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct RetryBudget {
    /// The percentage of active and pending requests that may be retries. The default is 20.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(100))]
    pub percent: Option<u32>,
    /// The number of concurrent retries that is always allowed. The default is 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_concurrency: Option<u32>,
}

/// `outlierDetection`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct OutlierDetection {
    /// Turns outlier detection off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The time between two evaluations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<GoDuration>,
    /// The length of the first ejection. Each further one is longer by this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base_ejection_time: Option<GoDuration>,
    /// The largest percentage of endpoints that may be ejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_ejection_percent: Option<u32>,
    /// Counts local errors, such as timeouts and resets, separately from error responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split_external_and_local_errors: Option<bool>,
    /// What counts as failing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detectors: Option<Detectors>,
    /// The percentage of healthy endpoints below which traffic goes to all endpoints.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy_panic_threshold: Option<IntOrString>,
}

/// `outlierDetection.detectors`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Detectors {
    /// Counts 5xx responses and local errors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total_failures: Option<Consecutive>,
    /// Counts 502, 503 and 504 responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway_failures: Option<Consecutive>,
    /// Counts local errors. It needs `splitExternalAndLocalErrors`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_origin_failures: Option<Consecutive>,
    /// Compares an endpoint's success rate with that of the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub success_rate: Option<SuccessRate>,
    /// Compares an endpoint's failure rate with a fixed threshold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_percentage: Option<FailurePercentage>,
}

/// A number of failures in a row.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Consecutive {
    /// The number of consecutive failures that ejects an endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consecutive: Option<u32>,
}

/// `successRate`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct SuccessRate {
    /// The number of endpoints that must have had enough requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minimum_hosts: Option<u32>,
    /// The number of requests per interval that is enough.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_volume: Option<u32>,
    /// How many standard deviations below the mean an endpoint must be to be ejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standard_deviation_factor: Option<IntOrString>,
}

/// `failurePercentage`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct FailurePercentage {
    /// The number of endpoints that must have had enough requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minimum_hosts: Option<u32>,
    /// The number of requests per interval that is enough.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_volume: Option<u32>,
    /// The percentage of failures that ejects an endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threshold: Option<u32>,
}

/// A MeshCircuitBreaker's spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MeshCircuitBreaker(pub PolicySpec<Conf>);

static SCHEMA: LazyLock<Schema> =
    LazyLock::new(|| common::lists::<Conf, Conf>().without("rules.matches"));

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings: common::deprecations::<Conf>,
    ..KindSpec::spec(Kind::MeshCircuitBreaker, || &SCHEMA)
};

const TOP: TopLevel<'_> = TopLevel {
    always: &[
        K::Mesh,
        K::MeshSubset,
        K::MeshService,
        K::MeshServiceSubset,
        K::MeshGateway,
        K::Dataplane,
    ],
    system: &[],
    gateway_tags: true,
};

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(MeshCircuitBreaker(spec)) = common::read(spec, out) else {
        return;
    };
    let to = spec.to();
    let from = spec.from();
    let rules = spec.rules();
    let root = Path::of("spec");
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, spec.is_inbound(), out);
    // Kuma 3.0 allows `rules` beside `to`. It has no `from`, and only these two targets.
    let target = spec
        .target_ref
        .as_ref()
        .map_or(K::Mesh, |target| target.kind);
    let is_form_of_v3 = from.is_empty() && matches!(target, K::Mesh | K::Dataplane);
    if rules.is_empty() || !is_form_of_v3 {
        common::to_from_rules(to.len(), from.len(), rules.len(), out);
    }
    for (name, items, kinds) in [
        ("from", from, &[K::Mesh] as &[K]),
        (
            "to",
            to,
            &[
                K::Mesh,
                K::MeshService,
                K::MeshExternalService,
                K::MeshMultiZoneService,
            ],
        ),
    ] {
        for (i, item) in items.iter().enumerate() {
            let at = root.field(name).index(i);
            target_ref::validate(
                &item.target_ref,
                &at.field("targetRef"),
                &Allowed::only(kinds),
                out,
            );
            validate_conf(&item.default, &at.field("default"), out);
        }
    }
    for (i, rule) in rules.iter().enumerate() {
        // Reported under `from`; clients see that path.
        validate_conf(
            &rule.default,
            &root.field("from").index(i).field("default"),
            out,
        );
    }
}

fn validate_conf(conf: &Conf, at: &Path, out: &mut Violations) {
    if conf.connection_limits.is_none() && conf.outlier_detection.is_none() {
        out.add(
            at,
            "at least one of: 'connectionLimits' or 'outlierDetection' should be configured",
        );
    }
    if let Some(l) = &conf.connection_limits {
        let at = at.field("connectionLimits");
        for (value, name) in [
            (l.max_connections, "maxConnections"),
            (l.max_connection_pools, "maxConnectionPools"),
            (l.max_pending_requests, "maxPendingRequests"),
            (l.max_retries, "maxRetries"),
            (l.max_requests, "maxRequests"),
        ] {
            common::uint_positive(value, &at.field(name), out);
        }
    }
    if let Some(o) = &conf.outlier_detection {
        validate_outlier_detection(o, &at.field("outlierDetection"), out);
    }
}

fn validate_outlier_detection(o: &OutlierDetection, at: &Path, out: &mut Violations) {
    common::duration_positive(o.interval, &at.field("interval"), out);
    common::duration_positive(o.base_ejection_time, &at.field("baseEjectionTime"), out);
    common::percentage_int(o.max_ejection_percent, &at.field("maxEjectionPercent"), out);
    common::percentage(
        o.healthy_panic_threshold.as_ref(),
        &at.field("healthyPanicThreshold"),
        out,
    );
    let at = at.field("detectors");
    let Some(d) = &o.detectors else {
        out.add(&at, "must be defined");
        return;
    };
    common::at_least_one(
        &[
            ("totalFailures", d.total_failures.is_some()),
            ("gatewayFailures", d.gateway_failures.is_some()),
            ("localOriginFailures", d.local_origin_failures.is_some()),
            ("successRate", d.success_rate.is_some()),
            ("failurePercentage", d.failure_percentage.is_some()),
        ],
        &at,
        out,
    );
    for (detector, name) in [
        (&d.total_failures, "totalFailures"),
        (&d.gateway_failures, "gatewayFailures"),
        (&d.local_origin_failures, "localOriginFailures"),
    ] {
        common::uint_positive(
            detector.as_ref().and_then(|c| c.consecutive),
            &at.field(name).field("consecutive"),
            out,
        );
    }
    if let Some(s) = &d.success_rate {
        let at = at.field("successRate");
        common::uint_positive(s.minimum_hosts, &at.field("minimumHosts"), out);
        common::uint_positive(s.request_volume, &at.field("requestVolume"), out);
        let at = at.field("standardDeviationFactor");
        match s
            .standard_deviation_factor
            .as_ref()
            .map(IntOrString::as_f64)
        {
            Some(None) => out.add(&at, "invalid number"),
            Some(Some(f)) if f <= 0.0 => out.add(&at, "must be greater than 0"),
            _ => {}
        }
    }
    if let Some(f) = &d.failure_percentage {
        let at = at.field("failurePercentage");
        common::uint_positive(f.minimum_hosts, &at.field("minimumHosts"), out);
        common::uint_positive(f.request_volume, &at.field("requestVolume"), out);
        common::percentage_int(f.threshold, &at.field("threshold"), out);
    }
}
