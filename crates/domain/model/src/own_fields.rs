//! The fields that were added to a kind after its first release, and what a control plane gets in
//! place of what it does not know.
//!
//! Kuma and older releases of Ikada drop an unknown field and skip an unknown kind. If that would
//! allow more traffic, they are sent something that allows less.

use crate::{
    Json, Labels, decode,
    kind::Kind,
    kinds::{access::Access, mesh::external_ca, mesh_opa},
    policy::target_ref::UNRESOLVED_BACKEND,
    request_path,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The SPIFFE ID that replaces a client whose permission has conditions. No certificate has it.
const NOBODY: &str = "spiffe://needs-ikada.invalid/path-or-method";

/// The item of a permission that replaces one with `plainTextFrom`. Without the field, that item
/// would have no condition.
const NO_CLIENT: &str =
    r#"{"spiffeID": {"type": "Exact", "value": "spiffe://needs-ikada.invalid/plain-text"}}"#;

/// The service that a MeshGateway selects if all its ports are closed. No gateway has it.
const NO_GATEWAY: &str = "needs-ikada.invalid";

/// The filters of a route that replace `CORS` and `WebSocket`.
const NO_ORIGIN: &str = r#"{"type": "ResponseHeaderModifier", "responseHeaderModifier": {"remove": ["access-control-allow-origin"]}}"#;
const NO_UPGRADE: &str =
    r#"{"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": ["upgrade"]}}"#;

/// A last step of [`OwnField::path`]: the field `path`, but only with a value that matches no
/// request if it is compared literally.
const PATH_TEMPLATE: &str = "path?template";

/// A last step of [`OwnField::path`]: the string before it, but only if it names an external CA. No
/// [`Fallback`] changes it.
const EXTERNAL_CA: &str = "?external";
/// The same for the type `certmanager`, which came later.
const CERT_MANAGER: &str = "?certmanager";
/// The same for the access value `SEND_REQUEST`.
const SEND_REQUEST: &str = "?sendRequest";
/// A last step: the listeners before it, but only if one port has several protocols.
const MIXED_PORTS: &str = "?mixed";

/// The label of a resource that a zone has in place of one that it cannot read. Its value is the
/// kind of that resource.
pub const STAND_IN_LABEL: &str = "ikada.io/stands-in-for";

/// The [`OwnField::id`] of a ZoneIngress's `networking.closed`.
pub const CLOSED_INGRESS: &str = "closed";

/// A network filter that closes every connection. It has a name of its own, so that patches of the
/// RBAC filter leave it alone.
const DENY_ALL: &str = "\
name: ikada.unsupported_policy
typedConfig:
  '@type': type.googleapis.com/envoy.extensions.filters.network.rbac.v3.RBAC
  statPrefix: unsupported_policy.
  rules: {}
";

/// What becomes of a field for a control plane that does not know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// It is left out, which has no effect on who may call whom.
    Omit,
    /// It is a condition of a denial. It is left out, so that more is denied.
    WidenDenial,
    /// It is a condition of a permission. Its item is replaced by one that matches no client. The
    /// item must not be removed: an inbound without `rules` falls back to other permissions.
    AllowNobody,
    /// It decides who may connect to a gateway's listener. All listeners of that port are left out,
    /// because a wildcard would take over the host name.
    ClosePort,
    /// It decides where a gateway's routes lead. The MeshGateway selects no gateway, because they
    /// would lead to other servers, or without TLS.
    CloseGateway,
    /// It may protect a backend of a route, so that backend becomes one that does not exist.
    FailBackend,
    /// The item that has it is replaced by this JSON.
    ReplaceItem(&'static str),
}

/// A field that only some releases have.
#[derive(Debug, PartialEq, Eq)]
pub struct OwnField {
    /// The kind that has it.
    pub kind: Kind,
    /// Its name in announcements, which is unique within the kind and never changes.
    pub id: &'static str,
    /// Where it stands in the spec. `*` is any item of a list, and `|` separates alternatives.
    path: &'static str,
    /// Its name in messages.
    pub name: &'static str,
    /// What a zone that lacks it does.
    pub without: &'static str,
    /// What that zone is sent.
    pub fallback: Fallback,
}

/// Every such field. A test fails if a kind gains a field that is not here.
pub static ALL: &[OwnField] = &[
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "allowConditions",
        path: "rules/*/default/allow|allowWithShadowDeny/*/path|method",
        name: "path or method in allow",
        without: "these items allow nobody there",
        fallback: Fallback::AllowNobody,
    },
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "denyConditions",
        path: "rules/*/default/deny/*/path|method",
        name: "path or method in deny",
        without: "these items deny every request of their clients there",
        fallback: Fallback::WidenDenial,
    },
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "allowMethods",
        path: "rules/*/default/allow|allowWithShadowDeny/*/methods",
        name: "methods in allow",
        without: "these items allow nobody there",
        fallback: Fallback::AllowNobody,
    },
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "denyMethods",
        path: "rules/*/default/deny/*/methods",
        name: "methods in deny",
        without: "these items deny every method there",
        fallback: Fallback::WidenDenial,
    },
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "allowPathTemplates",
        path: "rules/*/default/allow|allowWithShadowDeny/*/path?template",
        name: "a path template in allow",
        without: "these items allow nobody there",
        fallback: Fallback::AllowNobody,
    },
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "denyPathTemplates",
        path: "rules/*/default/deny/*/path?template",
        name: "a path template in deny",
        without: "these items deny every path there",
        fallback: Fallback::WidenDenial,
    },
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "allowPlainTextFrom",
        path: "rules/*/default/allow|allowWithShadowDeny/*/plainTextFrom",
        name: "plainTextFrom in allow",
        without: "strict inbounds reject these addresses there",
        fallback: Fallback::ReplaceItem(NO_CLIENT),
    },
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "denyPlainTextFrom",
        path: "rules/*/default/deny/*/plainTextFrom",
        name: "plainTextFrom in deny",
        without: "only strict inbounds reject these addresses there",
        fallback: Fallback::ReplaceItem(NO_CLIENT),
    },
    OwnField {
        kind: Kind::MeshTrafficPermission,
        id: "ambiguousSlashes",
        path: "rules/*/default/ambiguousSlashes",
        name: "ambiguousSlashes",
        without: "slashes are normalized there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "directBackends",
        path: "conf/directBackends|backendClientCertificate",
        name: "directBackends or backendClientCertificate",
        without: "this MeshGateway selects no gateway there",
        fallback: Fallback::CloseGateway,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "udpListeners",
        path: "conf/udpListeners",
        name: "udpListeners",
        without: "these ports are closed there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "mixedPorts",
        path: "conf/listeners/?mixed",
        name: "HTTPS and TLS listeners on one port",
        without: "these ports are closed there",
        fallback: Fallback::ClosePort,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "serverFirst",
        path: "conf/listeners/*/serverFirst",
        name: "serverFirst",
        without: "these listeners wait for the client's first bytes there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "frontendValidationMode",
        path: "conf/listeners/*/tls/frontendValidation/mode",
        name: "tls.frontendValidation.mode",
        without: "clients need a valid certificate there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "frontendValidation",
        path: "conf/listeners/*/tls/frontendValidation",
        name: "tls.frontendValidation",
        without: "the ports of these listeners are closed there",
        fallback: Fallback::ClosePort,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "proxyProtocol",
        path: "conf/listeners/*/proxyProtocol",
        name: "proxyProtocol",
        without: "the ports of these listeners are closed there",
        fallback: Fallback::ClosePort,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "numTrustedHops",
        path: "conf/listeners/*/numTrustedHops",
        name: "numTrustedHops",
        without: "the nearest proxy counts as the client there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "internalCidrs",
        path: "conf/listeners/*/internalCidrs",
        name: "internalCidrs",
        without: "ipam.knownInternalCIDRs decides there whose x-envoy headers are trusted",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "escapedSlashesAction",
        path: "conf/listeners/*/escapedSlashesAction",
        name: "escapedSlashesAction",
        without: "a path with an escaped slash is redirected there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "headersWithUnderscoresAction",
        path: "conf/listeners/*/headersWithUnderscoresAction",
        name: "headersWithUnderscoresAction",
        without: "a header with an underscore is rejected there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "grpcWeb",
        path: "conf/listeners/*/grpcWeb",
        name: "grpcWeb",
        without: "gRPC-Web is not translated there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshGateway,
        id: "hsts",
        path: "conf/listeners/*/hsts",
        name: "hsts",
        without: "gateways there send HSTS for a year, with subdomains",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshHTTPRoute,
        id: "cors",
        path: "to/*/rules/*/default/filters/*/cors",
        name: "the CORS filter",
        without: "these rules allow no other origin there",
        fallback: Fallback::ReplaceItem(NO_ORIGIN),
    },
    OwnField {
        kind: Kind::MeshHTTPRoute,
        id: "webSocket",
        path: "to/*/rules/*/default/filters/*/webSocket",
        name: "the WebSocket filter",
        without: "these rules carry no WebSockets there",
        fallback: Fallback::ReplaceItem(NO_UPGRADE),
    },
    OwnField {
        kind: Kind::MeshHTTPRoute,
        id: "keepQuery",
        path: "to/*/rules/*/default/filters/*/requestRedirect/keepQuery",
        name: "keepQuery",
        without: "the redirects of gateways drop the query there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshHTTPRoute,
        id: "timeouts",
        path: "to/*/rules/*/default/timeouts",
        name: "timeouts in a rule",
        without: "MeshTimeouts decide there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshHTTPRoute,
        id: "retry",
        path: "to/*/rules/*/default/retry",
        name: "retry in a rule",
        without: "MeshRetries decide there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshHTTPRoute,
        id: "gatewayApi",
        path: "to/*/rules/*/default/gatewayApi",
        name: "gatewayApi",
        without: "these rules match as Kuma's do there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshHTTPRoute,
        id: "backendFilters",
        path: "to/*/rules/*/default/backendRefs/*/filters",
        name: "filters of a backend",
        without: "these backends count as missing there",
        fallback: Fallback::FailBackend,
    },
    OwnField {
        kind: Kind::MeshGatewayRoute,
        id: "keepQuery",
        path: "conf/http/rules/*/filters/*/redirect/keepQuery",
        name: "keepQuery",
        without: "redirects drop the query there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshCircuitBreaker,
        id: "retryBudget",
        path: "to|from|rules/*/default/connectionLimits/retryBudget",
        name: "retryBudget",
        without: "maxRetries limits the retries there",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::Mesh,
        id: "webSockets",
        path: "networking/webSockets",
        name: "networking.webSockets",
        without: "proxies there reject WebSockets on HTTP ports",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::Mesh,
        id: "externalCa",
        path: "mtls/backends/*/type/?external",
        name: "the CA backends vault and acmpca",
        without: "proxies there get no certificates from them",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshIdentity,
        id: "externalCa",
        path: "provider/extension/name/?external",
        name: "the extensions vault and acmpca",
        without: "proxies there do not get this identity",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::Mesh,
        id: "certManager",
        path: "mtls/backends/*/type/?certmanager",
        name: "the CA backend certmanager",
        without: "proxies there get no certificates from it",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshIdentity,
        id: "certManager",
        path: "provider/extension/name/?certmanager",
        name: "the extension certmanager",
        without: "proxies there do not get this identity",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::AccessRole,
        id: "tokenLabels",
        path: "rules/*/when/*/dpToken/labels",
        name: "labels in dpToken",
        without: "nothing changes there, because roles are never synced",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::AccessRole,
        id: "sendRequest",
        path: "rules/*/access/*/?sendRequest",
        name: "the access SEND_REQUEST",
        without: "nothing changes there, because roles are never synced",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::AccessAudit,
        id: "sendRequest",
        path: "rules/*/access/*/?sendRequest",
        name: "the access SEND_REQUEST",
        without: "nothing changes there, because audit rules are never synced",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::MeshExternalService,
        id: "direct",
        path: "direct",
        name: "direct",
        without: "clients there need an egress",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::ZoneIngress,
        id: CLOSED_INGRESS,
        path: "networking/closed",
        name: "networking.closed",
        without: "clients there cannot reach this ingress",
        fallback: Fallback::Omit,
    },
    OwnField {
        kind: Kind::ZoneIngress,
        id: "tunnel",
        path: "tunnel",
        name: "tunnel",
        without: "ingresses there have no tunnel with this one",
        fallback: Fallback::Omit,
    },
];

fn is_set(value: &Value, path: &str) -> bool {
    let (step, rest) = path.split_once('/').unwrap_or((path, ""));
    match step {
        "" => !matches!(value, Value::Null | Value::Bool(false)),
        "*" => value
            .as_array()
            .is_some_and(|items| items.iter().any(|item| is_set(item, rest))),
        PATH_TEMPLATE => value["path"]["value"]
            .as_str()
            .is_some_and(|path| !request_path::is_literal(path)),
        EXTERNAL_CA => value.as_str().is_some_and(|name| {
            external_ca::TYPES.contains(&name) && name != external_ca::CERT_MANAGER
        }),
        MIXED_PORTS => value
            .as_array()
            .is_some_and(|all| !mixed_ports(all).is_empty()),
        CERT_MANAGER => value == external_ca::CERT_MANAGER,
        SEND_REQUEST => value == Access::SendRequest.as_str(),
        names => names.split('|').any(|name| is_set(&value[name], rest)),
    }
}

fn fall_back(value: &mut Value, path: &str, fallback: Fallback) {
    match (path.split_once('/'), value) {
        (Some(("*", rest)), Value::Array(items)) => items
            .iter_mut()
            .for_each(|item| fall_back(item, rest, fallback)),
        (Some((names, rest)), Value::Object(fields)) => {
            let named = fields
                .iter_mut()
                .filter(|(name, _)| names.split('|').any(|wanted| wanted == *name));
            named.for_each(|(_, field)| fall_back(field, rest, fallback));
        }
        (None, item) if fallback == Fallback::FailBackend && is_set(item, path) => {
            let weight = item["weight"].as_u64().unwrap_or(1);
            *item = json!({"kind": "MeshService", "name": UNRESOLVED_BACKEND, "weight": weight});
        }
        (None, item) if matches!(fallback, Fallback::ReplaceItem(_)) => {
            if let (Fallback::ReplaceItem(other), true) = (fallback, is_set(item, path)) {
                *item = serde_json::from_str(other).unwrap_or_default();
            }
        }
        (None, item)
            if (fallback == Fallback::AllowNobody || path == PATH_TEMPLATE)
                && !is_set(item, path) => {}
        (None, item) if fallback == Fallback::AllowNobody => {
            *item = json!({"spiffeID": {"type": "Exact", "value": NOBODY}})
        }
        (None, item) if path == PATH_TEMPLATE => fall_back(item, "path", fallback),
        (None, Value::Object(fields)) => {
            fields.retain(|name, _| path.split('|').all(|unknown| unknown != name))
        }
        _ => {}
    }
}

/// The ports that have both an HTTPS and a TLS listener.
fn mixed_ports(listeners: &[Value]) -> BTreeSet<Option<u64>> {
    let ports_of = |protocol: &str| {
        let all = listeners.iter().filter(|one| one["protocol"] == protocol);
        BTreeSet::from_iter(all.map(|one| one["port"].as_u64()))
    };
    &ports_of("HTTPS") & &ports_of("TLS")
}

fn select_no_gateway(gateway: &mut Value) {
    gateway["selectors"] = json!([{"match": {"kuma.io/service": NO_GATEWAY}}]);
}

/// Removes the ports on which a listener has the field at `path`. A MeshGateway needs a listener,
/// so one that would have none selects nothing.
fn close_ports(gateway: &mut Value, path: &str) {
    let field = path.trim_start_matches("conf/listeners/*/");
    let Some(listeners) = gateway
        .pointer_mut("/conf/listeners")
        .and_then(Value::as_array_mut)
    else {
        return;
    };
    if field.ends_with(MIXED_PORTS) {
        let mixed = mixed_ports(listeners);
        return listeners.retain(|one| !mixed.contains(&one["port"].as_u64()));
    }
    let closed: BTreeSet<Option<u64>> = listeners
        .iter()
        .filter(|one| is_set(one, field))
        .map(|one| one["port"].as_u64())
        .collect();
    let is_open = |listener: &Value| !closed.contains(&listener["port"].as_u64());
    if listeners.iter().any(is_open) {
        listeners.retain(is_open);
    } else if !closed.is_empty() {
        select_no_gateway(gateway);
    }
}

impl OwnField {
    /// Whether a spec of its kind uses it.
    pub fn is_set(&self, spec: &Value) -> bool {
        is_set(spec, self.path)
    }

    /// Applies its [`Fallback`] to a spec of its kind.
    pub fn fall_back(&self, spec: &mut Value) {
        let changes_gateway = self.kind == Kind::MeshGateway && self.is_set(spec);
        if changes_gateway && self.fallback == Fallback::CloseGateway {
            select_no_gateway(spec);
        }
        if self.fallback == Fallback::ClosePort {
            close_ports(spec, self.path);
        }
        fall_back(spec, self.path, self.fallback);
        // A MeshGateway without any listener would be rejected.
        if changes_gateway && !is_set(spec, "conf/listeners|udpListeners/*") {
            select_no_gateway(spec);
            spec["conf"]["listeners"] = json!([{"port": 1, "protocol": "TCP"}]);
        }
    }
}

/// Whether a zone that lacks the kind of this policy gets a [denial](deny_all) in its place. One
/// that only logs needs none.
pub fn needs_stand_in(kind: Kind, spec: &Value) -> bool {
    kind.guards_inbounds() && mesh_opa::Conf::of(kind, spec).is_none_or(|conf| conf.enforces())
}

/// What a zone does with a policy whose kind it lacks.
pub fn without_kind(kind: Kind, spec: &Value) -> &'static str {
    if needs_stand_in(kind, spec) {
        "the proxies that it selects there deny all inbound connections"
    } else {
        "it has no effect there"
    }
}

/// The spec of the MeshProxyPatch that replaces a policy of a kind that [guards
/// inbounds](Kind::guards_inbounds). It closes the inbounds and gateway listeners of the selected
/// proxies. Unlike a permission it needs no mTLS, and no other policy overrides it, because patches
/// add up.
pub fn deny_all(mesh: &str, labels: &Labels, policy: &Json) -> Value {
    let close = |origin| {
        json!({
            "networkFilter": {"operation": "AddFirst", "match": {"origin": origin}, "value": DENY_ALL},
        })
    };
    let patch = |target: Value| {
        json!({
            "targetRef": target,
            "default": {"appendModifications": [close("inbound"), close("gateway")]},
        })
    };
    // A patch selects whole proxies. If it cannot have the policy's target at all, it selects the
    // mesh.
    let policy = policy.parsed();
    let target = policy["targetRef"]
        .as_object()
        .cloned()
        .or_else(|| subset_of_selectors(&policy))
        .map(|mut target| {
            target.remove("sectionName");
            patch(target.into())
        });
    let valid = target.filter(|spec| {
        decode::validate(Kind::MeshProxyPatch, mesh, "deny-all", labels, spec).is_empty()
    });
    valid.unwrap_or_else(|| patch(json!({"kind": "Mesh"})))
}

/// A reference to the proxies of a legacy policy, by the tags that all its selectors demand.
fn subset_of_selectors(policy: &Value) -> Option<serde_json::Map<String, Value>> {
    let selectors = policy["selectors"].as_array()?;
    let mut tags = selectors.first()?["match"].as_object()?.clone();
    tags.retain(|name, value| {
        value != "*"
            && selectors
                .iter()
                .all(|selector| selector["match"][name] == *value)
    });
    json!({"kind": "MeshSubset", "tags": tags})
        .as_object()
        .filter(|_| !tags.is_empty())
        .cloned()
}

#[cfg(test)]
mod tests;
