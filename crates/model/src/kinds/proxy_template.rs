//! ProxyTemplate: raw Envoy resources, and changes of those that are generated.

use super::{
    KindSpec, NO_EFFECT,
    selectors::{self, Needs, SELECTORS},
};
use crate::{
    checks::{EMPTY, list, text},
    go,
    kind::Kind,
    meta::ValidateContext,
    native,
    protobuf::{Field, Message, Type, field, one_of},
    violation::{Path, Violations},
};
use serde_json::Value;

const TAGS: Type = Type::Map(&Type::String);
const ORIGIN: Field = field(1, "origin", Type::String);
const NAME: Field = field(2, "name", Type::String);

/// The fields of a modification.
const fn modification(matches: &'static Message) -> [Field; 3] {
    [field(1, "match", Type::Message(matches)), field(2, "operation", Type::String), field(3, "value", Type::String)]
}

static CLUSTER_MATCH: Message = Message { name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.Cluster.Match", fields: &[ORIGIN, NAME] };
static LISTENER_MATCH: Message =
    Message { name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.Listener.Match", fields: &[ORIGIN, NAME, field(4, "tags", TAGS)] };
static NETWORK_FILTER_MATCH: Message = Message {
    name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.NetworkFilter.Match",
    fields: &[ORIGIN, NAME, field(3, "listenerName", Type::String), field(4, "listenerTags", TAGS)],
};
static HTTP_FILTER_MATCH: Message = Message {
    name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.HttpFilter.Match",
    fields: &[ORIGIN, NAME, field(3, "listenerName", Type::String), field(4, "listenerTags", TAGS)],
};
static VIRTUAL_HOST_MATCH: Message = Message {
    name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.VirtualHost.Match",
    fields: &[ORIGIN, NAME, field(3, "routeConfigurationName", Type::String)],
};
static CLUSTER: Message = Message { name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.Cluster", fields: &modification(&CLUSTER_MATCH) };
static LISTENER: Message = Message { name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.Listener", fields: &modification(&LISTENER_MATCH) };
static NETWORK_FILTER: Message =
    Message { name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.NetworkFilter", fields: &modification(&NETWORK_FILTER_MATCH) };
static HTTP_FILTER: Message =
    Message { name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.HttpFilter", fields: &modification(&HTTP_FILTER_MATCH) };
static VIRTUAL_HOST: Message =
    Message { name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications.VirtualHost", fields: &modification(&VIRTUAL_HOST_MATCH) };
static MODIFICATIONS: Message = Message {
    name: "kuma.mesh.v1alpha1.ProxyTemplate.Modifications",
    fields: &[
        one_of("type", 1, "cluster", Type::Message(&CLUSTER)),
        one_of("type", 2, "listener", Type::Message(&LISTENER)),
        one_of("type", 3, "networkFilter", Type::Message(&NETWORK_FILTER)),
        one_of("type", 4, "httpFilter", Type::Message(&HTTP_FILTER)),
        one_of("type", 5, "virtualHost", Type::Message(&VIRTUAL_HOST)),
    ],
};
static RAW_RESOURCE: Message = Message {
    name: "kuma.mesh.v1alpha1.ProxyTemplateRawResource",
    fields: &[field(1, "name", Type::String), field(2, "version", Type::String), field(3, "resource", Type::String)],
};
static CONF: Message = Message {
    name: "kuma.mesh.v1alpha1.ProxyTemplate.Conf",
    fields: &[
        field(1, "imports", Type::List(&Type::String)),
        field(2, "resources", Type::List(&Type::Message(&RAW_RESOURCE))),
        field(3, "modifications", Type::List(&Type::Message(&MODIFICATIONS))),
    ],
};
static PROXY_TEMPLATE: Message =
    Message { name: "kuma.mesh.v1alpha1.ProxyTemplate", fields: &[field(1, "selectors", SELECTORS), field(2, "conf", Type::Message(&CONF))] };

pub static KIND: KindSpec = KindSpec { validate, inert: Some(NO_EFFECT), ..KindSpec::flat(Kind::ProxyTemplate, &PROXY_TEMPLATE) };

/// What a template can import: all that is generated for a type of proxy.
const PROFILES: [&str; 4] = ["default-proxy", "egress-proxy", "gateway-proxy", "ingress-proxy"];

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    selectors::check_each(spec, "selectors", Needs::Service, out);
    let at = Path::of("conf");
    let Some(conf) = spec.get("conf") else { return };
    for (i, import) in list(conf, "imports").iter().enumerate() {
        match import.as_str().unwrap_or_default() {
            "" => out.add(at.field("imports").index(i), EMPTY),
            profile if PROFILES.contains(&profile) => {}
            _ => out.add(at.field("imports").index(i), format!("profile not found. Available profiles: {}", PROFILES.join(","))),
        }
    }
    for (i, resource) in list(conf, "resources").iter().enumerate() {
        let at = at.field("resources").index(i);
        for part in ["name", "version", "resource"].into_iter().filter(|part| text(resource, part).is_empty()) {
            out.add(at.field(part), EMPTY);
        }
        let raw = text(resource, "resource");
        if !raw.is_empty() {
            native(&at.field("resource"), native::check_resource(raw), out);
        }
    }
    for (i, item) in list(conf, "modifications").iter().enumerate() {
        for (part, modification) in item.as_object().into_iter().flatten() {
            modify(&at.field("modifications").index(i).field(part), part, modification, out);
        }
    }
}

fn native(at: &Path, checked: Result<(), String>, out: &mut Violations) {
    if let Err(error) = checked {
        out.add(at, format!("native Envoy resource is not valid: {error}"));
    }
}

/// One modification of a `part`, which is a field of `Modifications`.
fn modify(at: &Path, part: &str, modification: &Value, out: &mut Violations) {
    const OPERATIONS: [&str; 3] = ["add", "patch", "remove"];
    const FILTER_OPERATIONS: [&str; 6] = ["addFirst", "addLast", "addBefore", "addAfter", "patch", "remove"];
    let (message, operations) = match part {
        "cluster" => (&native::CLUSTER, &OPERATIONS[..]),
        "listener" => (&native::LISTENER, &OPERATIONS[..]),
        "virtualHost" => (&native::VIRTUAL_HOST, &OPERATIONS[..]),
        "networkFilter" => (&native::NETWORK_FILTER, &FILTER_OPERATIONS[..]),
        _ => (&native::HTTP_FILTER, &FILTER_OPERATIONS[..]),
    };
    let operation = text(modification, "operation");
    if !operations.contains(&operation) {
        let known: Vec<String> = operations.iter().map(|o| go::quote(o)).collect();
        return out.add(at.field("operation"), format!("invalid operation. Available operations: {}", known.join(", ")));
    }
    let at_match = at.field("match");
    let matches = modification.get("match");
    let named = matches.is_some_and(|m| !text(m, "name").is_empty());
    match operation {
        // A new virtual host is added to the route configurations that match.
        "add" if part == "virtualHost" && named => out.add(at_match.field("name"), "cannot be defined"),
        "add" if part != "virtualHost" && matches.is_some() => out.add(at_match, "cannot be defined"),
        "addBefore" if !named => out.add(at_match.field("name"), format!("{EMPTY}. You need to pick a filter before which this one will be added")),
        "addAfter" if !named => out.add(at_match.field("name"), format!("{EMPTY}. You need to pick a filter after which this one will be added")),
        "patch" if !named && operations == FILTER_OPERATIONS => out.add(at_match.field("name"), EMPTY),
        _ => {}
    }
    let value = text(modification, "value");
    match operation {
        "remove" => {}
        "patch" => native(&at.field("value"), native::check_patch(message, value), out),
        _ => native(&at.field("value"), native::check(message, value), out),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    fn errors(part: &str, modification: Value) -> Vec<String> {
        let found = conf_errors(&KIND, json!({"modifications": [{part: modification}]}));
        found.into_iter().map(|e| e.strip_prefix(&format!("conf.modifications[0].{part}.")).unwrap().to_owned()).collect()
    }

    #[test]
    fn modifications() {
        let nameless =
            |message: &str| [format!("value: native Envoy resource is not valid: invalid {message}.Name: value length must be at least 1 runes")];
        assert_eq!(errors("cluster", json!({"operation": "add"})), nameless("Cluster"));
        assert_eq!(errors("networkFilter", json!({"operation": "addLast", "value": "typedConfig: {}"})), nameless("Filter"));
        assert_eq!(errors("listener", json!({"operation": "add", "match": {}})), ["match: cannot be defined"]);
        for part in ["cluster", "listener", "virtualHost"] {
            assert!(errors(part, json!({"operation": "patch"})).is_empty() && errors(part, json!({"operation": "remove", "value": "{"})).is_empty());
        }
        for part in ["networkFilter", "httpFilter"] {
            assert_eq!(errors(part, json!({"operation": "patch", "match": {"origin": "inbound"}})), ["match.name: cannot be empty"]);
            assert_eq!(
                errors(part, json!({})),
                ["operation: invalid operation. Available operations: \"addFirst\", \"addLast\", \"addBefore\", \"addAfter\", \"patch\", \"remove\""]
            );
        }
    }
}
