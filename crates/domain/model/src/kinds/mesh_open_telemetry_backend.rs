//! MeshOpenTelemetryBackend.

use super::{KindSpec, endpoint, status::Condition};
use crate::{
    kind::Kind,
    meta::ValidateContext,
    policy::common,
    resource::{Resource, View},
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshOpenTelemetryBackend is a collector to which policies send traces, logs and metrics.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct MeshOpenTelemetryBackend {
    /// The address of the collector. The default is the proxy's own machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Endpoint>,
    /// The transport of OTLP. The default is `grpc`.
    pub protocol: Protocol,
    /// How a proxy's `OTEL_*` environment variables are used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env: Option<EnvPolicy>,
}

/// How a collector is spoken to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// OTLP over gRPC.
    #[default]
    Grpc,
    /// OTLP over HTTP, with TLS on port 443.
    Http,
}

/// `spec.endpoint`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Endpoint {
    /// An IP address or a DNS name. The default is the proxy's own machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The port of the collector. The default is 4317.
    pub port: u32,
    /// The prefix of the signals' paths. It applies only to HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

impl Default for Endpoint {
    fn default() -> Self {
        Endpoint {
            address: None,
            port: DEFAULT_PORT,
            path: None,
        }
    }
}

/// Whether a proxy's environment has a say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Describe)]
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Describe)]
pub enum EnvPrecedence {
    /// The backend.
    ExplicitFirst,
    /// The environment.
    #[default]
    EnvFirst,
}

/// `spec.env`
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct EnvPolicy {
    /// Whether the variables are ignored, optional or required. The default is `Optional`.
    pub mode: EnvMode,
    /// Which wins if the variables and this resource differ. The default is `EnvFirst`.
    pub precedence: EnvPrecedence,
    /// Allows separate variables for traces, logs and metrics.
    pub allow_signal_overrides: bool,
}

impl Default for EnvPolicy {
    fn default() -> Self {
        EnvPolicy {
            mode: EnvMode::default(),
            precedence: EnvPrecedence::default(),
            allow_signal_overrides: true,
        }
    }
}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct MeshOpenTelemetryBackendStatus {
    /// Whether any policy refers to the backend.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

const DEFAULT_PORT: u32 = 4317;

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshOpenTelemetryBackend::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    status: Some(MeshOpenTelemetryBackendStatus::schema),
    ..KindSpec::spec(Kind::MeshOpenTelemetryBackend, || &SCHEMA)
};

impl View for MeshOpenTelemetryBackend {
    const KIND: Kind = Kind::MeshOpenTelemetryBackend;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<MeshOpenTelemetryBackend>(spec, out) else {
        return;
    };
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
        let env =
            json!({"mode": "Optional", "precedence": "EnvFirst", "allowSignalOverrides": true});
        for (written, effective) in [
            (json!({}), json!({"protocol": "grpc"})),
            (
                json!({"endpoint": {}, "env": {}}),
                json!({"endpoint": {"port": 4317}, "protocol": "grpc", "env": env}),
            ),
        ] {
            assert_eq!(KIND.canonical(&written).unwrap(), written);
            assert_eq!(
                json!(MeshOpenTelemetryBackend::deserialize(&written).unwrap()),
                effective
            );
        }
    }

    #[test]
    fn env_is_not_said_to_be_without_effect() {
        let spec = json!({"env": {"mode": "Required"}});
        assert_eq!(
            KIND.unknown(&json!({"spec": spec})).into_texts(),
            Vec::<String>::new()
        );
        assert_eq!(KIND.only_stored(&spec).next(), None);
    }

    #[test]
    fn endpoints() {
        let found = |endpoint: Value, protocol: &str| {
            let mut out = Violations::new();
            validate(
                &ValidateContext::default(),
                &KIND
                    .canonical(&json!({"endpoint": endpoint, "protocol": protocol}))
                    .unwrap(),
                &mut out,
            );
            out.into_iter()
                .map(|v| v.to_string().replace("spec.endpoint.", ""))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            found(json!({"path": "/otlp"}), "grpc"),
            ["path: must not be set when protocol is grpc"]
        );
        assert_eq!(
            found(json!({"path": "/otlp"}), "http"),
            Vec::<String>::new()
        );
        assert_eq!(
            found(json!({"path": "otlp#x"}), "http"),
            [
                "path: must start with /",
                "path: must not contain query or fragment"
            ]
        );
        assert_eq!(
            found(json!({"address": "http://collector", "port": 0}), "http"),
            [
                "address: address has to be a valid IP or hostname",
                "port: port must be a valid (1-65535)"
            ]
        );
    }
}
