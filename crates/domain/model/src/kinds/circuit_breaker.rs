//! CircuitBreaker: when clients leave out an instance, and how much they ask of all.

use super::{KindSpec, mesh_circuit_breaker as successor, mesh_gateway::Selector, selectors};
use crate::{
    checks,
    duration::GoDuration,
    kind::Kind,
    policy::common::IntOrString,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// Limits the load that clients put on a service, and ejects instances that fail.
/// MeshCircuitBreaker is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CircuitBreaker")]
pub struct CircuitBreaker {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the services that the clients call.
    #[proto(2)]
    pub destinations: Vec<Selector>,
    /// The limits and detectors.
    #[proto(3)]
    pub conf: Conf,
}

impl View for CircuitBreaker {
    const KIND: Kind = Kind::CircuitBreaker;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The limits and detectors of one service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CircuitBreaker.Conf")]
pub struct Conf {
    /// The time between two checks for instances to eject.
    #[proto(1)]
    pub interval: Option<GoDuration>,
    /// An instance is ejected for this long, times the number of its ejections.
    #[proto(2)]
    pub base_ejection_time: Option<GoDuration>,
    /// At most this share of the instances is ejected.
    #[proto(3)]
    pub max_ejection_percent: Option<u32>,
    /// Counts connection errors apart from error responses.
    #[proto(4)]
    pub split_external_and_local_errors: bool,
    /// The reasons to eject an instance.
    #[proto(5)]
    pub detectors: Option<Detectors>,
    /// The limits of each client.
    #[proto(6)]
    pub thresholds: Option<Thresholds>,
}

/// The reasons to eject an instance.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CircuitBreaker.Conf.Detectors")]
pub struct Detectors {
    /// Counts 5xx responses and connection errors.
    #[proto(1)]
    pub total_errors: Option<Errors>,
    /// Counts the responses 502, 503 and 504.
    #[proto(2)]
    pub gateway_errors: Option<Errors>,
    /// Counts connection errors, if `splitExternalAndLocalErrors` is set.
    #[proto(3)]
    pub local_errors: Option<Errors>,
    /// Compares the success rate of an instance with that of the others.
    #[proto(4)]
    pub standard_deviation: Option<StandardDeviation>,
    /// Compares the failure rate of an instance with a threshold.
    #[proto(5)]
    pub failure: Option<Failure>,
}

/// Ejects an instance after errors in a row.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CircuitBreaker.Conf.Detectors.Errors")]
pub struct Errors {
    /// The number of errors. The default is 5.
    #[proto(1)]
    pub consecutive: Option<u32>,
}

/// Ejects an instance whose success rate is far below the mean.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CircuitBreaker.Conf.Detectors.StandardDeviation")]
pub struct StandardDeviation {
    /// An instance counts if it had this many requests in the interval.
    #[proto(1)]
    pub request_volume: Option<u32>,
    /// Nothing is ejected unless this many instances count.
    #[proto(2)]
    pub minimum_hosts: Option<u32>,
    /// The distance from the mean, in standard deviations.
    #[proto(3)]
    pub factor: Option<f64>,
}

/// Ejects an instance whose failure rate reaches a threshold.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CircuitBreaker.Conf.Detectors.Failure")]
pub struct Failure {
    /// An instance counts if it had this many requests in the interval.
    #[proto(1)]
    pub request_volume: Option<u32>,
    /// Nothing is ejected unless this many instances count.
    #[proto(2)]
    pub minimum_hosts: Option<u32>,
    /// The failure rate in percent.
    #[proto(3)]
    pub threshold: Option<u32>,
}

/// The limits of each client.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CircuitBreaker.Conf.Thresholds")]
pub struct Thresholds {
    /// The most open connections.
    #[proto(1)]
    pub max_connections: Option<u32>,
    /// The most requests that wait for a connection.
    #[proto(2)]
    pub max_pending_requests: Option<u32>,
    /// The most retries at a time.
    #[proto(3)]
    pub max_retries: Option<u32>,
    /// The most requests at a time.
    #[proto(4)]
    pub max_requests: Option<u32>,
}

/// What Envoy takes for a detector without a number.
const CONSECUTIVE: u32 = 5;

impl Conf {
    /// The conf of a MeshCircuitBreaker with the same effect.
    pub fn successor(&self) -> successor::Conf {
        let limits = self
            .thresholds
            .as_ref()
            .map(|t| successor::ConnectionLimits {
                max_connections: t.max_connections,
                max_pending_requests: t.max_pending_requests,
                max_retries: t.max_retries,
                max_requests: t.max_requests,
                ..Default::default()
            });
        successor::Conf {
            connection_limits: limits,
            outlier_detection: self.detectors.is_some().then(|| self.outlier_detection()),
        }
    }

    /// The successor's `outlierDetection`. Durations that Envoy would reject are left out.
    pub fn outlier_detection(&self) -> successor::OutlierDetection {
        let given = self.detectors.clone().unwrap_or_default();
        let in_a_row = |errors: Option<Errors>| {
            errors.map(|e| successor::Consecutive {
                consecutive: e.consecutive.or(Some(CONSECUTIVE)),
            })
        };
        let detectors = successor::Detectors {
            total_failures: in_a_row(given.total_errors),
            gateway_failures: in_a_row(given.gateway_errors),
            local_origin_failures: in_a_row(given.local_errors),
            success_rate: given.standard_deviation.map(|d| successor::SuccessRate {
                minimum_hosts: d.minimum_hosts,
                request_volume: d.request_volume,
                standard_deviation_factor: d.factor.map(IntOrString::of_decimal),
            }),
            failure_percentage: given.failure.map(|f| successor::FailurePercentage {
                minimum_hosts: f.minimum_hosts,
                request_volume: f.request_volume,
                threshold: f.threshold,
            }),
        };
        successor::OutlierDetection {
            interval: self.interval.filter(|d| d.nanos() > 0),
            base_ejection_time: self.base_ejection_time.filter(|d| d.nanos() > 0),
            max_ejection_percent: self.max_ejection_percent,
            split_external_and_local_errors: self.split_external_and_local_errors.then_some(true),
            detectors: Some(detectors),
            ..Default::default()
        }
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::outbound(spec, out);
        conf(
            &Path::of("conf"),
            spec.get("conf").unwrap_or(&Value::Null),
            out,
        );
    },
    ..KindSpec::message::<CircuitBreaker>(Kind::CircuitBreaker)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    let section = |name: &str| {
        conf.get(name)
            .map(|section| section.as_object().is_some_and(|fields| !fields.is_empty()))
    };
    let detectors = section("detectors");
    let thresholds = section("thresholds");
    if detectors != Some(true) && thresholds != Some(true) {
        return out.add(
            at,
            "must have at least one of the detector or threshold configured",
        );
    }
    if detectors == Some(false) {
        out.add(at.field("detectors"), "can't be empty");
    }
    if let Some(percent) = conf.get("maxEjectionPercent") {
        checks::percentage(&at.field("maxEjectionPercent"), percent, out);
    }
    if let Some(percent) = conf.pointer("/detectors/failure/threshold") {
        checks::percentage(
            &at.field("detectors").field("failure").field("threshold"),
            percent,
            out,
        );
    }
    if thresholds == Some(false) {
        out.add(at.field("thresholds"), "can't be empty");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn one_section_is_enough() {
        let nothing = ["conf: must have at least one of the detector or threshold configured"];
        assert_eq!(
            conf_errors(&KIND, json!({"interval": "5s", "maxEjectionPercent": 101})),
            nothing
        );
        assert_eq!(conf_errors(&KIND, json!({"detectors": {}})), nothing);
        // A detector without settings has Envoy's, a threshold of 0 is one.
        assert!(
            conf_errors(
                &KIND,
                json!({"detectors": {"localErrors": {}}, "maxEjectionPercent": 100})
            )
            .is_empty()
        );
        assert!(conf_errors(&KIND, json!({"thresholds": {"maxRetries": 0}})).is_empty());
    }
}
