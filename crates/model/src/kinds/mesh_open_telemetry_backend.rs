//! MeshOpenTelemetryBackend.

use super::{KindSpec, endpoint, status::Condition};
use crate::{
    kind::Kind,
    meta::ValidateContext,
    policy::common,
    resource::View,
    schema::{Int, Schema, boolean, field, int, object, text},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A collector that policies send traces, logs and metrics to. Defaults are not stored; this view fills them in.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshOpenTelemetryBackend {
    /// Where it is; absent = on the proxy's own machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Endpoint>,
    /// How it is spoken to.
    pub protocol: Protocol,
    /// What the environment of a proxy may say instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env: Option<EnvPolicy>,
}

/// How a collector is spoken to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// OTLP over gRPC.
    #[default]
    Grpc,
    /// OTLP over HTTP, with TLS on port 443.
    Http,
}

/// `spec.endpoint`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// IP address or DNS name; absent = the proxy's own machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Default 4317.
    pub port: u32,
    /// Before the paths of the signals; with HTTP only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

impl Default for Endpoint {
    fn default() -> Self {
        Endpoint { address: None, port: DEFAULT_PORT, path: None }
    }
}

/// Whether a proxy's environment has a say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EnvMode {
    /// None.
    Disabled,
    /// It may.
    #[default]
    Optional,
    /// Without it nothing is sent.
    Required,
}

/// Who wins where the backend and the environment differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EnvPrecedence {
    /// The backend.
    ExplicitFirst,
    /// The environment.
    #[default]
    EnvFirst,
}

/// `spec.env`
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EnvPolicy {
    /// Whether it has a say.
    pub mode: EnvMode,
    /// Who wins.
    pub precedence: EnvPrecedence,
    /// It may say other things of traces, logs and metrics each.
    pub allow_signal_overrides: bool,
}

impl Default for EnvPolicy {
    fn default() -> Self {
        EnvPolicy { mode: EnvMode::default(), precedence: EnvPrecedence::default(), allow_signal_overrides: true }
    }
}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshOpenTelemetryBackendStatus {
    /// `ReferencedByPolicies`
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

const DEFAULT_PORT: u32 = 4317;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    object(vec![
        field("endpoint", object(vec![field("address", text()), field("port", int(Int::U32)), field("path", text())])),
        field("protocol", text().one_of(&["grpc", "http"])),
        field(
            "env",
            object(vec![
                field("mode", text().one_of(&["Disabled", "Optional", "Required"])),
                field("precedence", text().one_of(&["ExplicitFirst", "EnvFirst"])),
                field("allowSignalOverrides", boolean()),
            ]),
        ),
    ])
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec { validate, ..KindSpec::spec(Kind::MeshOpenTelemetryBackend, || &SCHEMA) };

impl View for MeshOpenTelemetryBackend {
    const KIND: Kind = Kind::MeshOpenTelemetryBackend;
}

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<MeshOpenTelemetryBackend>(spec, out) else { return };
    let Some(e) = &spec.endpoint else { return };
    let at = Path::of("spec").field("endpoint");
    match e.address.as_deref() {
        None => {}
        Some("") => out.add(at.field("address"), "must not be empty"),
        Some(address) => endpoint::address(address, &at.field("address"), out),
    }
    common::port(e.port, &at.field("port"), out);
    let Some(path) = &e.path else { return };
    let at = at.field("path");
    if spec.protocol == Protocol::Grpc {
        return out.add(at, "must not be set when protocol is grpc");
    }
    if !path.starts_with('/') {
        out.add(&at, "must start with /");
    }
    if path.contains(['?', '#']) {
        out.add(&at, "must not contain query or fragment");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn defaults_apply_but_are_not_stored() {
        let env = json!({"mode": "Optional", "precedence": "EnvFirst", "allowSignalOverrides": true});
        for (written, effective) in [
            (json!({}), json!({"protocol": "grpc"})),
            (json!({"endpoint": {}, "env": {}}), json!({"endpoint": {"port": 4317}, "protocol": "grpc", "env": env})),
        ] {
            assert_eq!(KIND.canonical(&written).unwrap(), written);
            assert_eq!(json!(MeshOpenTelemetryBackend::deserialize(&written).unwrap()), effective);
        }
    }

    #[test]
    fn env_is_not_said_to_be_without_effect() {
        let spec = json!({"env": {"mode": "Required"}});
        assert_eq!(KIND.unknown(&json!({"spec": spec})), Vec::<String>::new());
        assert_eq!(KIND.only_stored(&spec).next(), None);
    }

    #[test]
    fn endpoints() {
        let found = |endpoint: Value, protocol: &str| {
            let mut out = Violations::new();
            validate(&ValidateContext::default(), &KIND.canonical(&json!({"endpoint": endpoint, "protocol": protocol})).unwrap(), &mut out);
            out.into_iter().map(|v| v.to_string().replace("spec.endpoint.", "")).collect::<Vec<_>>()
        };
        assert_eq!(found(json!({"path": "/otlp"}), "grpc"), ["path: must not be set when protocol is grpc"]);
        assert_eq!(found(json!({"path": "/otlp"}), "http"), Vec::<String>::new());
        assert_eq!(found(json!({"path": "otlp#x"}), "http"), ["path: must start with /", "path: must not contain query or fragment"]);
        assert_eq!(
            found(json!({"address": "http://collector", "port": 0}), "http"),
            ["address: address has to be a valid IP or hostname", "port: port must be a valid (1-65535)"]
        );
    }
}
