//! The CAs of a mesh, the keys of a cluster, and the steps of their rotation.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A step of a CA rotation.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct RotationRequest {
    /// The step to take.
    pub step: RotationStep,
    /// The proxies that the step does not wait for.
    pub skip: Option<RotationSkip>,
    /// More proxies and zones that it does not wait for, as the status names them. A final `*`
    /// stands for any text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip_names: Vec<String>,
    /// For the keys of a cluster: the `position` of the status by which this step was chosen. With
    /// it, a repeated step has no effect, and a step of a rotation that was aborted gets 412.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<RotationPosition>,
    /// The name of the new backend.
    pub name: Option<String>,
    /// The new CA. Without it, the control plane creates one.
    pub provided: Option<ProvidedCa>,
    /// The new CA, if it is external.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<ExternalBackend>,
}

impl RotationRequest {
    /// A step without a new CA of the operator.
    pub fn of(step: RotationStep, skip: Option<RotationSkip>) -> RotationRequest {
        RotationRequest {
            step,
            skip,
            skip_names: Vec::new(),
            position: None,
            name: None,
            provided: None,
            external: None,
        }
    }
}

/// Whether one of the `skip_names` of a request stands for this proxy or zone.
pub fn is_skipped(skip_names: &[String], name: &str) -> bool {
    skip_names.iter().any(|it| match it.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => it == name,
    })
}

/// The rotation of a cluster's keys that a step belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotationPosition {
    /// The id of the rotation that is under way, or else one for the next.
    pub id: String,
    /// The keys that are being replaced. It is absent before the first step.
    pub keys: Option<KeySet>,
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

impl RotationStep {
    /// The subcommand of `ikadactl ca` that takes it.
    pub fn command(self) -> &'static str {
        match self {
            RotationStep::Start => "start",
            RotationStep::Switch => "switch",
            RotationStep::Finish => "finish",
            RotationStep::SwitchBack | RotationStep::Abort => "abort",
        }
    }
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
    /// The proxies whose Dataplane was deleted although they may still run. No step waits for them.
    #[serde(skip_serializing_if = "Awaited::is_empty")]
    pub deleted: Awaited,
}

/// The keys of a cluster that are replaced together, in the order of a rotation. Its very first
/// step replaces the keys of users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum KeySet {
    /// The CA by which nodes know each other.
    PeerCa,
    /// The CA by which proxies, zones and clients of the API know the nodes.
    ServerCa,
    /// The keys of the tokens of zones, ingresses and egresses.
    ZoneTokens,
    /// The keys of the tokens of sidecars and gateways.
    DataplaneTokens,
}

impl KeySet {
    /// The keys that are replaced after these.
    pub fn next(self) -> Option<KeySet> {
        match self {
            KeySet::PeerCa => Some(KeySet::ServerCa),
            KeySet::ServerCa => Some(KeySet::ZoneTokens),
            KeySet::ZoneTokens => Some(KeySet::DataplaneTokens),
            KeySet::DataplaneTokens => None,
        }
    }
}

impl fmt::Display for KeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            KeySet::PeerCa => "the peer CA",
            KeySet::ServerCa => "the server CA",
            KeySet::ZoneTokens => "the keys of zone tokens",
            KeySet::DataplaneTokens => "the keys of dataplane tokens",
        })
    }
}

/// The rotation of a cluster's own keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterKeyStatus {
    /// The rotation, if one is under way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rotation: Option<KeyRotationProgress>,
    /// The nodes, zones and proxies that cannot follow a rotation by themselves, with the reasons.
    pub obstacles: Vec<String>,
    /// The keys that this rotation does not replace.
    pub remaining: Vec<String>,
    /// Who may hold a credential without being registered, and whether a rotation waits for them.
    pub absent: Vec<String>,
    /// The Secrets and GlobalSecrets that the remaining steps delete.
    pub deletes: Vec<String>,
    /// In the answer of a step: those whom it has not waited for, by what they need now.
    #[serde(rename = "leftBehind", skip_serializing_if = "Vec::is_empty")]
    pub left_behind: Vec<String>,
    /// What the request of the next step repeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<RotationPosition>,
    /// The proxies whose Dataplane was deleted although they may still run. No step waits for them.
    pub deleted: Awaited,
}

/// Where the rotation of a cluster's keys is, and whom its next step waits for.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyRotationProgress {
    /// The keys that are being replaced.
    pub keys: KeySet,
    /// The step that is due.
    pub next_step: RotationStep,
    /// The connected nodes, zones and proxies that have not acknowledged the last step.
    pub behind: Awaited,
    /// The disconnected ones. They may still run.
    pub offline: Awaited,
}

impl KeyRotationProgress {
    /// The group for somebody who has not acknowledged.
    pub fn group(&mut self, is_online: bool) -> &mut Awaited {
        if is_online {
            &mut self.behind
        } else {
            &mut self.offline
        }
    }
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
    /// The Secrets that a rotation deletes when it drops this CA. Only those that the control plane
    /// has created are.
    #[serde(rename = "ownSecrets", skip_serializing_if = "Vec::is_empty")]
    pub own_secrets: Vec<String>,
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

impl fmt::Display for Awaited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names.join(", "))?;
        match self.count.saturating_sub(self.names.len()) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

impl Awaited {
    /// Whether there is nobody.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Counts one more, and names it if there is room.
    pub fn add(&mut self, name: impl FnOnce() -> String) {
        self.count += 1;
        if self.names.len() < 20 {
            self.names.push(name());
        }
    }
}
