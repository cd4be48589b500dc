//! FaultInjection: requests that a service delays, fails or answers slowly, on purpose.

use super::{
    KindSpec,
    selectors::{self, Needs},
};
use crate::{
    checks::{self, EMPTY},
    kind::Kind,
    protobuf::{Message, Type, field},
    violation::{Path, Violations},
};
use serde_json::Value;

static CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.FaultInjection.Conf",
    fields: &[
        field(
            1,
            "delay",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.FaultInjection.Conf.Delay",
                fields: &[field(1, "percentage", Type::DoubleValue), field(2, "value", Type::Duration)],
            }),
        ),
        field(
            2,
            "abort",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.FaultInjection.Conf.Abort",
                fields: &[field(1, "percentage", Type::DoubleValue), field(2, "httpStatus", Type::U32Value)],
            }),
        ),
        field(
            3,
            "responseBandwidth",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.FaultInjection.Conf.ResponseBandwidth",
                fields: &[field(1, "percentage", Type::DoubleValue), field(2, "limit", Type::StringValue)],
            }),
        ),
    ],
};
static FAULT_INJECTION: Message = Message { name: "kuma.mesh.v1alpha1.FaultInjection", fields: &selectors::connection(&CONF) };

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::check(spec, "sources", Needs::Tag, out);
        selectors::check(spec, "destinations", Needs::HttpProtocol, out);
        conf(&Path::of("conf"), spec.get("conf").unwrap_or(&Value::Null), out);
    },
    ..KindSpec::flat(Kind::FaultInjection, &FAULT_INJECTION)
};

/// The faults, each with what it does besides its percentage.
const FAULTS: [(&str, &str); 3] = [("delay", "value"), ("abort", "httpStatus"), ("responseBandwidth", "limit")];

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    // An empty fault is none.
    let given = |name: &str| conf.get(name).filter(|fault| fault.as_object().is_some_and(|fields| !fields.is_empty()));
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
            ("httpStatus", Some(status)) if !status.as_u64().is_some_and(is_status) => "http status code is incorrect",
            ("limit", Some(limit)) if !limit.as_str().is_some_and(is_bandwidth) => "has to be in kbps/mbps/gbps units",
            _ => continue,
        };
        out.add(at.field(effect), error);
    }
}

/// A status that has a name in Go's list.
fn is_status(code: u64) -> bool {
    matches!(code, 100..=103 | 200..=208 | 226 | 300..=305 | 307 | 308 | 400..=418 | 421..=426 | 428 | 429 | 431 | 451 | 500..=508 | 510 | 511)
}

/// The unit is looked at, and what stands around it is not.
fn is_bandwidth(limit: &str) -> bool {
    ["kbps", "mbps", "gbps"].iter().any(|unit| limit.contains(unit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn faults() {
        assert_eq!(conf_errors(&KIND, json!({})), ["conf: must have at least one of the faults configured"]);
        // A percentage of 0 is one.
        assert!(conf_errors(&KIND, json!({"delay": {"percentage": 0, "value": "0s"}, "abort": {}})).is_empty());
        let abort = |status: u64| conf_errors(&KIND, json!({"abort": {"percentage": 100, "httpStatus": status}}));
        assert!([200, 418, 503, 511].into_iter().all(|status| abort(status).is_empty()));
        assert!([0, 99, 306, 419, 509, 600].into_iter().all(|status| abort(status) == ["conf.abort.httpStatus: http status code is incorrect"]));
        let limit = |limit: &str| conf_errors(&KIND, json!({"responseBandwidth": {"percentage": 1, "limit": limit}}));
        assert!(limit("50 kbps").is_empty() && limit("gbps").is_empty());
        assert_eq!(limit("50Mbps"), ["conf.responseBandwidth.limit: has to be in kbps/mbps/gbps units"]);
    }
}
