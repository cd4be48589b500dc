//! RateLimit: how many requests a service takes from its clients.

use super::{
    KindSpec,
    selectors::{self, Needs},
};
use crate::{
    checks::{list, number, text},
    kind::Kind,
    protobuf::{Message, Type, field},
    violation::{Path, Violations},
};
use serde_json::Value;

static HEADER: Message = Message {
    name: "kuma.mesh.v1alpha1.RateLimit.Conf.Http.OnRateLimit.HeaderValue",
    fields: &[field(1, "key", Type::String), field(2, "value", Type::String), field(3, "append", Type::BoolValue)],
};
static HTTP: Message = Message {
    name: "kuma.mesh.v1alpha1.RateLimit.Conf.Http",
    fields: &[
        field(1, "requests", Type::U32),
        field(2, "interval", Type::Duration),
        field(
            3,
            "onRateLimit",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.RateLimit.Conf.Http.OnRateLimit",
                fields: &[field(1, "status", Type::U32Value), field(3, "headers", Type::List(&Type::Message(&HEADER)))],
            }),
        ),
    ],
};
static CONF: Message = Message { name: "kuma.mesh.v1alpha1.RateLimit.Conf", fields: &[field(1, "http", Type::Message(&HTTP))] };
static RATE_LIMIT: Message = Message { name: "kuma.mesh.v1alpha1.RateLimit", fields: &selectors::connection(&CONF) };

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::check(spec, "sources", Needs::Tag, out);
        selectors::check(spec, "destinations", Needs::Tag, out);
        match spec.get("conf").map(|conf| conf.get("http")) {
            Some(Some(http)) => self::http(&Path::of("conf.http"), http, out),
            Some(None) => {}
            None => out.add("conf", "must have conf"),
        }
    },
    ..KindSpec::flat(Kind::RateLimit, &RATE_LIMIT)
};

fn http(at: &Path, http: &Value, out: &mut Violations) {
    if number(http, "requests") == 0 {
        out.add(at.field("requests"), "requests must be set");
    }
    if http.get("interval").is_none() {
        out.add(at.field("interval"), "interval must be set");
    }
    let headers = http.get("onRateLimit").map_or(&[][..], |answer| list(answer, "headers"));
    for (i, header) in headers.iter().enumerate() {
        // The field is called `headers`, and its elements have no names; Kuma writes it this way.
        let at = at.field("onRateLimit").field("header").key(&i.to_string());
        for part in ["key", "value"].into_iter().filter(|part| text(header, part).is_empty()) {
            out.add(&at, format!("{part} must be set"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn http_section() {
        assert!(conf_errors(&KIND, json!({})).is_empty());
        assert!(conf_errors(&KIND, json!({"http": {"requests": 1, "interval": "0s"}})).is_empty());
        assert_eq!(
            conf_errors(&KIND, json!({"http": {"onRateLimit": {"headers": [{"key": "a", "value": "b"}, {"key": "a"}, {}]}}})),
            [
                "conf.http.requests: requests must be set",
                "conf.http.interval: interval must be set",
                "conf.http.onRateLimit.header[\"1\"]: value must be set",
                "conf.http.onRateLimit.header[\"2\"]: key must be set",
                "conf.http.onRateLimit.header[\"2\"]: value must be set",
            ]
        );
    }
}
