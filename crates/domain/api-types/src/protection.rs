//! Protective resources that do not protect, according to the generated configuration.

use crate::batch::ResourceId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Whether the protective resources hold. All do if there are no gaps, and none are unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Protection {
    /// The gaps, ordered by resource.
    pub gaps: Vec<Gap>,
    /// The meshes that may have more gaps.
    pub unknown: Vec<Unexamined>,
    /// The policies of zones that weaken a resource of the global. They are no gaps, because a zone
    /// may make such an exception on purpose.
    #[serde(rename = "zoneOverrides", skip_serializing_if = "Vec::is_empty")]
    pub zone_overrides: Vec<ZoneOverride>,
}

/// A zone's policy that lets in what a resource of the global was written to stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZoneOverride {
    /// The zone's MeshTLS or MeshTrafficPermission.
    pub policy: ResourceId,
    /// The global's resource.
    pub weakened: ResourceId,
    /// The names of up to five affected Dataplanes.
    pub proxies: Vec<String>,
    /// The number of affected Dataplanes.
    pub total_proxies: usize,
}

/// What a write takes away from the protective resources.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProtectionChange {
    /// The gaps of the written resources, and those that the write creates in other resources.
    pub gaps: Vec<Gap>,
    /// The denied calls that the write allows as a side effect.
    pub opened: Vec<OpenedCall>,
    /// The meshes in which the write may take more away.
    pub unknown: Vec<Unexamined>,
}

impl ProtectionChange {
    /// Whether the write is known to take nothing away.
    pub fn is_empty(&self) -> bool {
        self.gaps.is_empty() && self.opened.is_empty() && self.unknown.is_empty()
    }
}

/// A protective resource, or a part of it, that does not stop what it was written to stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Gap {
    /// The resource.
    pub resource: ResourceId,
    /// The kind of the gap.
    pub cause: GapCause,
    /// What is wrong, as a clause. It names neither a proxy nor another resource.
    pub message: String,
    /// What to do about it, as sentences.
    pub advice: String,
    /// The names of up to five affected Dataplanes.
    pub proxies: Vec<String>,
    /// The number of affected Dataplanes. It is 0 if the gap does not depend on a proxy.
    pub total_proxies: usize,
}

impl Gap {
    /// The mesh of the resource, which may be the Mesh itself.
    pub fn mesh(&self) -> &str {
        match self.resource.mesh.as_str() {
            "" => &self.resource.name,
            mesh => mesh,
        }
    }

    /// The text for a reader who knows which resource is meant.
    pub fn warning(&self) -> String {
        format!("its protection has a gap: {self}. {}", self.advice)
    }
}

/// The message, with the affected proxies.
impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        let names = self.proxies.join(", ");
        match self.total_proxies.saturating_sub(self.proxies.len()) {
            _ if names.is_empty() => Ok(()),
            0 => write!(f, " (on {names})"),
            more => write!(f, " (on {names} and {more} more)"),
        }
    }
}

/// The kind of a gap.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum GapCause {
    /// The resource selects no proxy.
    SelectsNoProxy,
    /// A selected proxy does not get the certificate that the resource issues or needs.
    NoCertificate,
    /// A selected inbound also accepts calls without mTLS.
    AcceptsPlainText,
    /// The resource applies only to HTTP, and the selected ports have another protocol.
    NotHttp,
    /// The resource does not apply to the type of proxy that it selects.
    WrongProxyType,
    /// The filter that enforces the resource is missing or switched off.
    NoFilter,
    /// A denial or a limit has a condition that no client or request meets.
    MatchesNothing,
    /// The resource lacks a setting without which it does nothing.
    Incomplete,
    /// Another policy takes the place of the resource.
    Overridden,
    /// A selected proxy cannot use its new configuration, and keeps an earlier one.
    NotDelivered,
    /// A cause that only a later release knows.
    #[serde(other)]
    Other,
}

/// The name in metrics and conditions, such as `NotHttp`.
impl fmt::Display for GapCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A call that is denied before a write, and allowed after it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OpenedCall {
    /// The mesh.
    pub mesh: String,
    /// The service of the client. It is empty for a client without a certificate.
    pub client: String,
    /// The address or range of a client without a certificate, unless it may have any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain_text_from: Option<String>,
    /// The service that is called.
    pub service: String,
    /// The permission that denies the call before the write. It is absent if none allows the call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub denied_by: Option<ResourceId>,
}

impl fmt::Display for OpenedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.client.as_str() {
            "" => f.write_str("calls without a certificate")?,
            client => write!(f, "calls from {client:?}")?,
        }
        if let Some(network) = &self.plain_text_from {
            write!(f, " from {network}")?;
        }
        write!(f, " to {:?} were denied", self.service)?;
        if let Some(policy) = &self.denied_by {
            write!(f, " by {} {:?}", policy.kind, policy.name)?;
        }
        f.write_str(", and this change allows them")
    }
}

/// A mesh that was not examined in full.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Unexamined {
    /// The mesh.
    pub mesh: String,
    /// Why, as a clause. It names no resource.
    pub reason: String,
}

impl Unexamined {
    /// The text for the writer or the reader of a resource.
    pub fn warning(&self) -> String {
        let reason = &self.reason;
        format!("not all protections were examined: {reason}. Run `ikadactl check`")
    }
}
