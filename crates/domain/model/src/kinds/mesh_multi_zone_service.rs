//! MeshMultiZoneService.

use super::{
    KindSpec,
    label_selector::LabelSelector,
    mesh_service::Vip,
    status::{Address, Condition, GeneratorStatus},
};
use crate::{
    ident,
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

/// A MeshMultiZoneService offers MeshServices of several zones under one name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct MeshMultiZoneService {
    /// The MeshServices that serve it.
    #[schema(always)]
    pub selector: Selector,
    /// The ports that clients use. Each leads to the same port of the MeshServices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<Port>>,
}

/// `spec.selector`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Selector {
    /// Selects MeshServices by their labels.
    #[schema(always)]
    pub mesh_service: LabelSelector,
}

/// `spec.ports[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Port {
    /// The name by which policies can select the port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The port number.
    #[schema(required)]
    pub port: u32,
    /// The protocol of the port.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(or("tcp"), omit_empty)]
    pub app_protocol: String,
}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshMultiZoneServiceStatus {
    /// The host names of the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<Address>,
    /// The virtual IPs in this zone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<Vip>,
    /// The MeshServices that the selector found.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mesh_services: Vec<MatchedMeshService>,
    /// The result of each HostnameGenerator that selects the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hostname_generators: Vec<GeneratorStatus>,
    /// Whether any MeshService matches.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

/// `status.meshServices[]`, by display name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct MatchedMeshService {
    /// The display name of the MeshService.
    pub name: String,
    /// Its Kubernetes namespace, if it has one.
    pub namespace: String,
    /// Its zone.
    pub zone: String,
    /// Its mesh.
    pub mesh: String,
}

/// What a port may speak.
pub const PROTOCOLS: [&str; 5] = ["grpc", "http", "http2", "kafka", "tcp"];

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshMultiZoneService::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    status: Some(MeshMultiZoneServiceStatus::schema),
    ..KindSpec::spec(Kind::MeshMultiZoneService, || &SCHEMA)
};

impl View for MeshMultiZoneService {
    const KIND: Kind = Kind::MeshMultiZoneService;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

impl MeshMultiZoneService {
    /// `ports`, or none.
    pub fn ports(&self) -> &[Port] {
        self.ports.as_deref().unwrap_or_default()
    }
}

impl Port {
    /// The port's name, else its number.
    pub fn section(&self) -> String {
        self.name
            .clone()
            .filter(|n| !n.is_empty())
            .unwrap_or_else(|| self.port.to_string())
    }
}

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<MeshMultiZoneService>(spec, out) else {
        return;
    };
    let at = Path::of("spec");
    if spec.selector.mesh_service.match_labels.is_empty() {
        out.add(
            at.field("selector")
                .field("meshService")
                .field("matchLabels"),
            "cannot be empty",
        );
    }
    let at = at.field("ports");
    if spec.ports.as_ref().is_none_or(Vec::is_empty) {
        out.add(&at, "cannot be empty");
    }
    for (i, port) in spec.ports.iter().flatten().enumerate() {
        let at = at.index(i);
        if port.name.as_deref() == Some("") {
            out.add(at.field("name"), "must not be empty");
        }
        common::port(port.port, &at.field("port"), out);
        if !PROTOCOLS.contains(&port.app_protocol.as_str()) {
            out.add(
                at.field("appProtocol"),
                format!("appProtocol must be one of: {}", PROTOCOLS.join(", ")),
            );
        }
    }
}

fn warnings(ctx: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let spec =
        common::read::<MeshMultiZoneService>(spec, &mut Violations::new()).unwrap_or_default();
    ident::service_warnings(
        Kind::MeshMultiZoneService,
        ctx,
        spec.ports().iter().map(Port::section),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_is_missing() {
        let found = |spec: Value| {
            let mut out = Violations::new();
            validate(
                &ValidateContext::default(),
                &KIND.canonical(&spec).unwrap(),
                &mut out,
            );
            out.into_iter().map(|v| v.to_string()).collect::<Vec<_>>()
        };
        let no_labels = "spec.selector.meshService.matchLabels: cannot be empty";
        assert_eq!(
            found(json!({"selector": {"meshService": {"matchLabels": {}}}})),
            [no_labels, "spec.ports: cannot be empty"]
        );
        assert_eq!(
            found(json!({"ports": [{"port": 70000}]})),
            [
                no_labels,
                "spec.ports[0].port: port must be a valid (1-65535)"
            ]
        );
    }
}
