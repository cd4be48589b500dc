//! The CAs of a mesh, and the steps of their rotation.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A step of a CA rotation.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotationRequest {
    /// The step to take.
    pub step: RotationStep,
    /// The proxies that the step does not wait for.
    pub skip: Option<RotationSkip>,
    /// The name of the new backend.
    pub name: Option<String>,
    /// The new CA. Without it, the control plane creates one.
    pub provided: Option<ProvidedCa>,
    /// The new CA, if it is external.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<ExternalBackend>,
}

/// An external CA, as in `mtls.backends` of a Mesh.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExternalBackend {
    /// `vault`, `acmpca` or `certmanager`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its configuration.
    pub conf: serde_json::Value,
}

/// The steps of a CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RotationStep {
    /// Proxies also accept a new CA.
    Start,
    /// The new CA issues the certificates.
    Switch,
    /// The old CA is removed.
    Finish,
    /// The old CA issues the certificates again.
    SwitchBack,
    /// The new CA is removed.
    Abort,
}

/// The proxies that a step does not wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RotationSkip {
    /// Those that are not connected.
    Offline,
    /// All of them.
    All,
}

/// A CA that the operator provides.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProvidedCa {
    /// Its certificate chain, as PEM.
    pub cert: String,
    /// Its key, as PEM.
    pub key: String,
}

/// The CAs of a mesh.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CaStatus {
    /// The CAs. The first one issues the certificates.
    pub authorities: Vec<CaSummary>,
    /// The rotation, if one is under way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rotation: Option<RotationProgress>,
}

/// The public facts about a CA.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CaSummary {
    /// The name of its backend.
    pub name: String,
    /// The type of its backend.
    #[serde(rename = "type")]
    pub kind: String,
    /// Whether it issues the certificates.
    pub issues: bool,
    /// The subject of its certificate.
    pub subject: String,
    /// When its chain expires.
    pub expires: String,
    /// Why it cannot be read.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// Who has acknowledged the last step of a rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RotationProgress {
    /// The name of the old backend.
    pub old: String,
    /// The name of the new backend.
    pub new: String,
    /// Whether the new CA issues the certificates.
    pub switched: bool,
    /// The number of proxies that have acknowledged.
    pub acknowledged: usize,
    /// The connected proxies that have not.
    pub behind: Awaited,
    /// The disconnected proxies that have not, and the disconnected zones. They may still serve
    /// requests.
    pub offline: Awaited,
}

/// Proxies and zones that a step waits for.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Awaited {
    /// How many there are.
    pub count: usize,
    /// The names of the first 20.
    pub names: Vec<String>,
}

impl Awaited {
    /// Counts one more, and names it if there is room.
    pub fn add(&mut self, name: impl FnOnce() -> String) {
        self.count += 1;
        if self.names.len() < 20 {
            self.names.push(name());
        }
    }
}
