//! FaultInjection: requests that a service delays, fails or answers slowly, on purpose.

use super::{
    KindSpec, mesh_fault_injection as successor,
    mesh_gateway::Selector,
    selectors::{self, Needs},
};
use crate::{
    checks::{self, EMPTY},
    duration::GoDuration,
    envoy_rules::kbps,
    kind::Kind,
    policy::common::IntOrString,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// Delays, aborts or slows the HTTP requests of some clients, to test them. MeshFaultInjection is
/// its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.FaultInjection")]
pub struct FaultInjection {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the inbounds and ExternalServices by their tags.
    #[proto(2)]
    pub destinations: Vec<Selector>,
    /// The faults.
    #[proto(3)]
    pub conf: Conf,
}

impl View for FaultInjection {
    const KIND: Kind = Kind::FaultInjection;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The faults of one service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.FaultInjection.Conf")]
pub struct Conf {
    /// Delays requests.
    #[proto(1)]
    pub delay: Option<Delay>,
    /// Answers requests without calling the service.
    #[proto(2)]
    pub abort: Option<Abort>,
    /// Slows responses.
    #[proto(3)]
    pub response_bandwidth: Option<ResponseBandwidth>,
}

/// A delay of requests.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.FaultInjection.Conf.Delay")]
pub struct Delay {
    /// The share of the requests, from 0 to 100.
    #[proto(1)]
    pub percentage: Option<f64>,
    /// The length of the delay.
    #[proto(2)]
    pub value: Option<GoDuration>,
}

/// An answer in place of the service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.FaultInjection.Conf.Abort")]
pub struct Abort {
    /// The share of the requests, from 0 to 100.
    #[proto(1)]
    pub percentage: Option<f64>,
    /// The status of the answer.
    #[proto(2)]
    pub http_status: Option<u32>,
}

/// A limit of the speed of responses.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.FaultInjection.Conf.ResponseBandwidth")]
pub struct ResponseBandwidth {
    /// The share of the requests, from 0 to 100.
    #[proto(1)]
    pub percentage: Option<f64>,
    /// The speed in kbps, mbps or gbps, such as `50 kbps`.
    #[proto(2)]
    pub limit: Option<String>,
}

impl Conf {
    /// The same as an element of a MeshFaultInjection's `http`.
    pub fn successor(&self) -> successor::Fault {
        let share = |percentage: Option<f64>| percentage.map(IntOrString::of_decimal);
        let abort = |a: &Abort| {
            Some(successor::Abort {
                http_status: a.http_status?.try_into().ok()?,
                percentage: share(a.percentage)?,
            })
        };
        let delay = |d: &Delay| {
            Some(successor::Delay {
                value: d.value?,
                percentage: share(d.percentage)?,
            })
        };
        // The two kinds spell the larger units differently.
        let bandwidth = |b: &ResponseBandwidth| {
            Some(successor::ResponseBandwidth {
                limit: format!("{} kbps", kbps(b.limit.as_ref()?)?),
                percentage: share(b.percentage)?,
            })
        };
        successor::Fault {
            abort: self.abort.as_ref().and_then(abort),
            delay: self.delay.as_ref().and_then(delay),
            response_bandwidth: self.response_bandwidth.as_ref().and_then(bandwidth),
        }
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::check(spec, "sources", Needs::Tag, out);
        selectors::check(spec, "destinations", Needs::HttpProtocol, out);
        conf(
            &Path::of("conf"),
            spec.get("conf").unwrap_or(&Value::Null),
            out,
        );
    },
    ..KindSpec::message::<FaultInjection>(Kind::FaultInjection)
};

/// The faults, each with what it does besides its percentage.
const FAULTS: [(&str, &str); 3] = [
    ("delay", "value"),
    ("abort", "httpStatus"),
    ("responseBandwidth", "limit"),
];

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    // An empty fault is none.
    let given = |name: &str| {
        conf.get(name)
            .filter(|fault| fault.as_object().is_some_and(|fields| !fields.is_empty()))
    };
    if FAULTS.iter().all(|(name, _)| given(name).is_none()) {
        out.add(at, "must have at least one of the faults configured");
    }
    for (name, effect) in FAULTS {
        let Some(fault) = given(name) else { continue };
        let at = at.field(name);
        match fault.get("percentage") {
            Some(percentage) => checks::percentage(&at.field("percentage"), percentage, out),
            None => out.add(at.field("percentage"), EMPTY),
        }
        let error = match (effect, fault.get(effect)) {
            (_, None) => EMPTY,
            ("httpStatus", Some(status)) if !status.as_u64().is_some_and(is_status) => {
                "http status code is incorrect"
            }
            ("limit", Some(limit)) if !limit.as_str().is_some_and(is_bandwidth) => {
                "has to be in kbps/mbps/gbps units"
            }
            _ => continue,
        };
        out.add(at.field(effect), error);
    }
}

/// A status that has a name in Go's list.
fn is_status(code: u64) -> bool {
    matches!(
        code,
        100..=103 | 200..=208 | 226 | 300..=305 | 307 | 308 | 400..=418 | 421..=426 | 428 | 429 | 431 | 451 | 500..=508 | 510 | 511
    )
}

/// The unit is looked at, and what stands around it is not.
fn is_bandwidth(limit: &str) -> bool {
    ["kbps", "mbps", "gbps"]
        .iter()
        .any(|unit| limit.contains(unit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn faults() {
        assert_eq!(
            conf_errors(&KIND, json!({})),
            ["conf: must have at least one of the faults configured"]
        );
        // A percentage of 0 is one.
        assert!(
            conf_errors(
                &KIND,
                json!({"delay": {"percentage": 0, "value": "0s"}, "abort": {}})
            )
            .is_empty()
        );
        let abort = |status: u64| {
            conf_errors(
                &KIND,
                json!({"abort": {"percentage": 100, "httpStatus": status}}),
            )
        };
        assert!(
            [200, 418, 503, 511]
                .into_iter()
                .all(|status| abort(status).is_empty())
        );
        assert!([0, 99, 306, 419, 509, 600].into_iter().all(
            |status| abort(status) == ["conf.abort.httpStatus: http status code is incorrect"]
        ));
        let limit = |limit: &str| {
            conf_errors(
                &KIND,
                json!({"responseBandwidth": {"percentage": 1, "limit": limit}}),
            )
        };
        assert!(limit("50 kbps").is_empty() && limit("gbps").is_empty());
        assert_eq!(
            limit("50Mbps"),
            ["conf.responseBandwidth.limit: has to be in kbps/mbps/gbps units"]
        );
    }
}
