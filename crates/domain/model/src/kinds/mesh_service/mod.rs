//! MeshService: what is known of it, and the typed view of its canonical spec and status.

mod instances;
mod rules;

pub use super::label_selector::LabelSelector;
pub use instances::InstanceCounts;

use super::KindSpec;
use crate::{
    Dataplane, Resource,
    dataplane::Inbound,
    kind::Kind,
    labels::TAG_SERVICE,
    protocol,
    resource::View,
    schema::{Describe, Schema},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// A MeshService is a destination in one zone, served by the Dataplanes that it selects.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshService {
    /// Whether any endpoint is healthy. The control plane sets this.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(one_of(&["Available", "Unavailable"]), or("Unavailable"))]
    pub state: String,
    /// The Dataplanes that serve it. At most one field is set.
    #[schema(always)]
    pub selector: Selector,
    /// The ports that clients use.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// The identities of its endpoints. The control plane sets these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub identities: Vec<Identity>,
}

/// At most one of its fields is set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Selector {
    /// Selects inbounds by their tags.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane_tags: Option<BTreeMap<String, String>>,
    /// Selects one Dataplane by its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane_ref: Option<DataplaneRef>,
    /// Selects Dataplanes by their labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane_labels: Option<LabelSelector>,
}

/// How a [`Selector`] selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SelectorRule<'a> {
    /// The inbounds that have all these tags.
    Tags(&'a BTreeMap<String, String>),
    /// All inbounds of the Dataplane with this name.
    Name(&'a str),
    /// All inbounds of the Dataplanes with these labels.
    Labels(&'a LabelSelector),
    /// No field is set.
    Nothing,
}

impl SelectorRule<'_> {
    /// Whether it selects a Dataplane of its own zone.
    pub fn selects(&self, dataplane: &Resource) -> bool {
        dataplane
            .view::<Dataplane>()
            .is_some_and(|spec| match self {
                SelectorRule::Tags(_) => spec.networking.inbound.iter().any(|it| self.takes(it)),
                SelectorRule::Name(name) => *name == dataplane.name(),
                SelectorRule::Labels(wanted) => wanted.selects(&dataplane.labels),
                SelectorRule::Nothing => false,
            })
    }

    /// Whether it takes an inbound of a Dataplane that it selects.
    pub fn takes(&self, inbound: &Inbound) -> bool {
        match self {
            SelectorRule::Tags(tags) => tags.iter().all(|(k, v)| inbound.tags.get(k) == Some(v)),
            _ => true,
        }
    }
}

impl Selector {
    /// The field that counts. Data that has bypassed validation may set several.
    pub fn rule(&self) -> SelectorRule<'_> {
        match (
            &self.dataplane_tags,
            &self.dataplane_ref,
            &self.dataplane_labels,
        ) {
            (Some(tags), ..) => SelectorRule::Tags(tags),
            (None, Some(named), _) => SelectorRule::Name(&named.name),
            (None, None, Some(labels)) => SelectorRule::Labels(labels),
            (None, None, None) => SelectorRule::Nothing,
        }
    }

    /// The `kuma.io/service` that a selector by tags names.
    pub fn service_tag(&self) -> Option<&str> {
        let tags = self.dataplane_tags.as_ref()?;
        tags.get(TAG_SERVICE).map(String::as_str)
    }

    /// The inbounds of a Dataplane that it takes, or `None` if it does not select the Dataplane.
    pub fn inbounds<'a>(&self, dataplane: &'a Resource) -> Option<Vec<&'a Inbound>> {
        let rule = self.rule();
        let all = dataplane.view::<Dataplane>()?.networking.inbound.iter();
        rule.selects(dataplane)
            .then(|| all.filter(|inbound| rule.takes(inbound)).collect())
    }
}

/// A dataplane by name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct DataplaneRef {
    /// The name of the Dataplane.
    #[schema(omit_empty)]
    pub name: String,
}

/// Number or name of an inbound.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub enum TargetPort {
    /// Inbound port.
    Number(u32),
    /// Inbound name.
    Name(String),
}

impl Describe for TargetPort {
    fn schema() -> Schema {
        crate::schema::int_or_text()
    }
}

/// `spec.ports[]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Port {
    /// The name by which policies can select the port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The port number.
    #[schema(required, signed)]
    pub port: u32,
    /// The port or name of the inbound. Without it, the port has no endpoints.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_port: Option<TargetPort>,
    /// The protocol of the port.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(or("tcp"))]
    pub app_protocol: String,
}

/// `spec.identities[]`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Identity {
    /// The type of identity.
    #[serde(rename = "type")]
    #[schema(required, one_of(&["ServiceTag", "SpiffeID"]))]
    pub kind: String,
    /// The service name or SPIFFE ID.
    #[schema(required)]
    pub value: String,
}

/// `status`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshServiceStatus {
    /// The virtual IPs in this zone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<Vip>,
    /// Whether clients can use mTLS.
    pub tls: TlsStatus,
}

/// `status.vips[]`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Vip {
    /// The IP address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ip: String,
}

/// `status.tls`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct TlsStatus {
    /// This is `Ready` once all endpoints have certificates, and `NotReady` before.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub status: String,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshService::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    warnings: rules::warnings,
    status: Some(MeshServiceStatus::schema),
    ..KindSpec::spec(Kind::MeshService, || &SCHEMA)
};

impl View for MeshService {
    const KIND: Kind = Kind::MeshService;

    fn parse(resource: &Resource) -> Option<Self> {
        let mut service: MeshService = resource.parse_spec()?;
        // A list with one item has room for four.
        service.ports.shrink_to_fit();
        service.identities.shrink_to_fit();
        Some(service)
    }
}

impl Port {
    /// Section: the port's name, else its number.
    pub fn section(&self) -> String {
        if self.name.is_empty() {
            self.port.to_string()
        } else {
            self.name.clone()
        }
    }
    /// Protocol under its own name, default tcp.
    pub fn protocol(&self) -> &str {
        if self.app_protocol.is_empty() {
            "tcp"
        } else {
            protocol::canonical(&self.app_protocol)
        }
    }
}
