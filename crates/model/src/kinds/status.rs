//! Parts of `status` that several kinds have.

use serde::{Deserialize, Serialize};

/// Whether a condition holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Truth {
    /// It does.
    True,
    /// It does not.
    False,
    /// Nobody has looked yet.
    #[default]
    Unknown,
}

/// What a control plane found out about a resource. A status has at most one of each type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Condition {
    /// What it is about: `Ready`, `Generated`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Whether it holds.
    pub status: Truth,
    /// Why, as one word for programs.
    pub reason: String,
    /// Why, for people.
    pub message: String,
}

/// Who made a host name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressOrigin {
    /// A HostnameGenerator.
    #[default]
    HostnameGenerator,
    /// The cluster that the service was synced from.
    Kubernetes,
}

/// A HostnameGenerator by its name in this control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GeneratorRef {
    /// Name in the store: of a synced one with its hash.
    pub core_name: String,
}

/// A host name of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Address {
    /// The name that clients look up.
    pub hostname: String,
    /// Who made it.
    pub origin: AddressOrigin,
    /// Which generator, where one made it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname_generator_ref: Option<GeneratorRef>,
}

/// What became of a HostnameGenerator that selects the service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GeneratorStatus {
    /// The generator.
    pub hostname_generator_ref: GeneratorRef,
    /// `Generated`, with a reason when it is not.
    pub conditions: Vec<Condition>,
}
