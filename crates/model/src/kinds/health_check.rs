//! HealthCheck: how clients find out which instances of a service are well.

use super::{KindSpec, NO_EFFECT, selectors};
use crate::{
    checks::{self, EMPTY, UNDEFINED, list, number, text},
    kind::Kind,
    protobuf::{Message, Type, field},
    violation::{Path, Violations},
};
use serde_json::Value;

static HEADER: Message = Message {
    name: "kuma.mesh.v1alpha1.HealthCheck.Conf.Http.HeaderValueOption",
    fields: &[
        field(
            1,
            "header",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.HealthCheck.Conf.Http.HeaderValue",
                fields: &[field(1, "key", Type::String), field(2, "value", Type::String)],
            }),
        ),
        field(2, "append", Type::BoolValue),
    ],
};
static CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.HealthCheck.Conf",
    fields: &[
        field(1, "interval", Type::Duration),
        field(2, "timeout", Type::Duration),
        field(3, "unhealthyThreshold", Type::U32),
        field(4, "healthyThreshold", Type::U32),
        field(7, "initialJitter", Type::Duration),
        field(8, "intervalJitter", Type::Duration),
        field(9, "intervalJitterPercent", Type::U32),
        field(10, "healthyPanicThreshold", Type::FloatValue),
        field(11, "failTrafficOnPanic", Type::BoolValue),
        field(12, "eventLogPath", Type::String),
        field(13, "alwaysLogHealthCheckFailures", Type::BoolValue),
        field(14, "noTrafficInterval", Type::Duration),
        field(
            5,
            "tcp",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.HealthCheck.Conf.Tcp",
                fields: &[field(1, "send", Type::BytesValue), field(2, "receive", Type::List(&Type::BytesValue))],
            }),
        ),
        field(
            6,
            "http",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.HealthCheck.Conf.Http",
                fields: &[
                    field(1, "path", Type::String),
                    field(2, "requestHeadersToAdd", Type::List(&Type::Message(&HEADER))),
                    field(3, "expectedStatuses", Type::List(&Type::U32Value)),
                ],
            }),
        ),
        field(15, "reuseConnection", Type::BoolValue),
    ],
};
static HEALTH_CHECK: Message = Message { name: "kuma.mesh.v1alpha1.HealthCheck", fields: &selectors::connection(&CONF) };

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::outbound(spec, out);
        match spec.get("conf") {
            Some(conf) => self::conf(&Path::of("conf"), conf, out),
            None => out.add("conf", UNDEFINED),
        }
    },
    inert: Some(NO_EFFECT),
    ..KindSpec::flat(Kind::HealthCheck, &HEALTH_CHECK)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    for name in ["interval", "timeout"] {
        checks::positive_duration(&at.field(name), conf.get(name), out);
    }
    for name in ["unhealthyThreshold", "healthyThreshold"] {
        checks::threshold(&at.field(name), number(conf, name), out);
    }
    for name in ["initialJitter", "intervalJitter", "noTrafficInterval"].into_iter().filter(|name| conf.get(name).is_some()) {
        checks::positive_duration(&at.field(name), conf.get(name), out);
    }
    if conf.get("healthyPanicThreshold").is_some_and(|percent| !checks::is_percentage(percent)) {
        out.add(at.field("healthyPanicThreshold"), "must be in range [0.0 - 100.0]");
    }
    let Some(http) = conf.get("http") else { return };
    self::http(&at.field("http"), http, out);
    if conf.get("tcp").is_some() {
        out.add(at, "http and tcp cannot be defined at the same time");
    }
}

fn http(at: &Path, http: &Value, out: &mut Violations) {
    if text(http, "path").is_empty() {
        out.add(at.field("path"), "has to be defined and cannot be empty");
    }
    for (i, status) in list(http, "expectedStatuses").iter().enumerate() {
        if !status.as_u64().is_some_and(|status| (100..600).contains(&status)) {
            out.add(at.field("expectedStatuses").index(i), "must be in range [100, 600)");
        }
    }
    for (i, header) in list(http, "requestHeadersToAdd").iter().enumerate() {
        let at = at.field("requestHeadersToAdd").index(i).field("header");
        match header.get("header") {
            None => out.add(at, UNDEFINED),
            Some(header) if text(header, "key").is_empty() => out.add(at.field("key"), EMPTY),
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn conf_rules() {
        let errors = |more: Value| {
            let mut conf = json!({"interval": "1s", "timeout": "1s", "unhealthyThreshold": 1, "healthyThreshold": 1});
            conf.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            conf_errors(&KIND, conf)
        };
        assert!(errors(json!({})).is_empty());
        assert!(errors(json!({"tcp": {"send": "YQ==", "receive": ["Yg=="]}, "healthyPanicThreshold": 0})).is_empty());
        assert!(errors(json!({"http": {"path": "/", "expectedStatuses": [100, 599]}, "healthyPanicThreshold": 100})).is_empty());
        assert_eq!(errors(json!({"healthyPanicThreshold": -0.1})), ["conf.healthyPanicThreshold: must be in range [0.0 - 100.0]"]);
        assert_eq!(errors(json!({"timeout": null, "noTrafficInterval": "-1s"})).len(), 2);
    }
}
