//! CircuitBreaker: when clients leave out an instance, and how much they ask of all.

use super::{KindSpec, NO_EFFECT, selectors};
use crate::{
    checks,
    kind::Kind,
    protobuf::{Message, Type, field},
    violation::{Path, Violations},
};
use serde_json::Value;

static ERRORS: Message =
    Message { name: "kuma.mesh.v1alpha1.CircuitBreaker.Conf.Detectors.Errors", fields: &[field(1, "consecutive", Type::U32Value)] };
static DETECTORS: Message = Message {
    name: "kuma.mesh.v1alpha1.CircuitBreaker.Conf.Detectors",
    fields: &[
        field(1, "totalErrors", Type::Message(&ERRORS)),
        field(2, "gatewayErrors", Type::Message(&ERRORS)),
        field(3, "localErrors", Type::Message(&ERRORS)),
        field(
            4,
            "standardDeviation",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.CircuitBreaker.Conf.Detectors.StandardDeviation",
                fields: &[field(1, "requestVolume", Type::U32Value), field(2, "minimumHosts", Type::U32Value), field(3, "factor", Type::DoubleValue)],
            }),
        ),
        field(
            5,
            "failure",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.CircuitBreaker.Conf.Detectors.Failure",
                fields: &[field(1, "requestVolume", Type::U32Value), field(2, "minimumHosts", Type::U32Value), field(3, "threshold", Type::U32Value)],
            }),
        ),
    ],
};
static CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.CircuitBreaker.Conf",
    fields: &[
        field(1, "interval", Type::Duration),
        field(2, "baseEjectionTime", Type::Duration),
        field(3, "maxEjectionPercent", Type::U32Value),
        field(4, "splitExternalAndLocalErrors", Type::Bool),
        field(5, "detectors", Type::Message(&DETECTORS)),
        field(
            6,
            "thresholds",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.CircuitBreaker.Conf.Thresholds",
                fields: &[
                    field(1, "maxConnections", Type::U32Value),
                    field(2, "maxPendingRequests", Type::U32Value),
                    field(3, "maxRetries", Type::U32Value),
                    field(4, "maxRequests", Type::U32Value),
                ],
            }),
        ),
    ],
};
static CIRCUIT_BREAKER: Message = Message { name: "kuma.mesh.v1alpha1.CircuitBreaker", fields: &selectors::connection(&CONF) };

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::outbound(spec, out);
        conf(&Path::of("conf"), spec.get("conf").unwrap_or(&Value::Null), out);
    },
    inert: Some(NO_EFFECT),
    ..KindSpec::flat(Kind::CircuitBreaker, &CIRCUIT_BREAKER)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    let section = |name: &str| conf.get(name).map(|section| section.as_object().is_some_and(|fields| !fields.is_empty()));
    let (detectors, thresholds) = (section("detectors"), section("thresholds"));
    if detectors != Some(true) && thresholds != Some(true) {
        return out.add(at, "must have at least one of the detector or threshold configured");
    }
    if detectors == Some(false) {
        out.add(at.field("detectors"), "can't be empty");
    }
    if let Some(percent) = conf.get("maxEjectionPercent") {
        checks::percentage(&at.field("maxEjectionPercent"), percent, out);
    }
    if let Some(percent) = conf.pointer("/detectors/failure/threshold") {
        checks::percentage(&at.field("detectors").field("failure").field("threshold"), percent, out);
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
        assert_eq!(conf_errors(&KIND, json!({"interval": "5s", "maxEjectionPercent": 101})), nothing);
        assert_eq!(conf_errors(&KIND, json!({"detectors": {}})), nothing);
        // A detector without settings has Envoy's, a threshold of 0 is one.
        assert!(conf_errors(&KIND, json!({"detectors": {"localErrors": {}}, "maxEjectionPercent": 100})).is_empty());
        assert!(conf_errors(&KIND, json!({"thresholds": {"maxRetries": 0}})).is_empty());
    }
}
