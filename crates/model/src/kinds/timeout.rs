//! Timeout: how long clients wait for a service.

use super::{KindSpec, NO_EFFECT, selectors};
use crate::{
    checks::{self, ABOVE_ZERO, UNDEFINED},
    kind::Kind,
    protobuf::{Message, Type, field},
    violation::{Path, Violations},
};
use serde_json::Value;

static CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.Timeout.Conf",
    fields: &[
        field(1, "connectTimeout", Type::Duration),
        field(2, "tcp", Type::Message(&Message { name: "kuma.mesh.v1alpha1.Timeout.Conf.Tcp", fields: &[field(1, "idleTimeout", Type::Duration)] })),
        field(
            3,
            "http",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.Timeout.Conf.Http",
                fields: &[
                    field(1, "requestTimeout", Type::Duration),
                    field(2, "idleTimeout", Type::Duration),
                    field(3, "streamIdleTimeout", Type::Duration),
                    field(4, "maxStreamDuration", Type::Duration),
                ],
            }),
        ),
        field(
            4,
            "grpc",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.Timeout.Conf.Grpc",
                fields: &[field(1, "streamIdleTimeout", Type::Duration), field(2, "maxStreamDuration", Type::Duration)],
            }),
        ),
    ],
};
static TIMEOUT: Message = Message { name: "kuma.mesh.v1alpha1.Timeout", fields: &selectors::connection(&CONF) };

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::outbound(spec, out);
        match spec.get("conf") {
            Some(conf) => self::conf(&Path::of("conf"), conf, out),
            None => out.add("conf", UNDEFINED),
        }
    },
    inert: Some(NO_EFFECT),
    ..KindSpec::flat(Kind::Timeout, &TIMEOUT)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    const NONE: &str = "at least one timeout in section has to be defined";
    if let Some(tcp) = conf.get("tcp") {
        match tcp.get("idleTimeout") {
            None => out.add(at.field("tcp"), NONE),
            idle if checks::nanos(idle) <= 0 => out.add(at.field("tcp").field("idleTimeout"), ABOVE_ZERO),
            _ => {}
        }
    }
    // The other two timeouts of HTTP are not looked at.
    for (name, timeouts) in [("http", ["requestTimeout", "idleTimeout"]), ("grpc", ["streamIdleTimeout", "maxStreamDuration"])] {
        let Some(section) = conf.get(name) else { continue };
        let at = at.field(name);
        if timeouts.iter().all(|t| section.get(t).is_none()) {
            out.add(&at, NONE);
        }
        for timeout in timeouts {
            checks::optional_duration(&at.field(timeout), section.get(timeout), out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn sections() {
        let errors = |conf: Value| conf_errors(&KIND, conf);
        let none = |section: &str| [format!("conf.{section}: at least one timeout in section has to be defined")];
        assert!(errors(json!({"connectTimeout": "0s"})).is_empty());
        assert_eq!(errors(json!({"tcp": {}})), none("tcp"));
        assert_eq!(errors(json!({"http": {"streamIdleTimeout": "1s", "maxStreamDuration": "1s"}})), none("http"));
        assert_eq!(errors(json!({"grpc": {}})), none("grpc"));
        assert!(errors(json!({"http": {"idleTimeout": "1ms", "streamIdleTimeout": "0s"}, "grpc": {"maxStreamDuration": "1h"}})).is_empty());
        assert_eq!(
            errors(json!({"tcp": {"idleTimeout": "0s"}, "http": {"requestTimeout": "0s", "idleTimeout": "-1s"}})),
            [
                "conf.tcp.idleTimeout: has to be greater than 0",
                "conf.http.requestTimeout: has to be greater than 0 when defined",
                "conf.http.idleTimeout: has to be greater than 0 when defined",
            ]
        );
    }
}
