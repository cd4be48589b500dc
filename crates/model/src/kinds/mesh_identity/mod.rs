//! MeshIdentity: what is known of it, and the typed view of its canonical
//! spec and status.

mod names;
mod rules;

use super::{
    KindSpec,
    label_selector::LabelSelector,
    status::{Condition, Truth},
};
use crate::{
    duration::GoDuration,
    kind::Kind,
    labels::Labels,
    resource::{Resource, View},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Who proxies are, and who vouches for them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshIdentity {
    /// Whose identity it is; absent = nobody's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<Selector>,
    /// What it is called.
    #[serde(rename = "spiffeID", skip_serializing_if = "Option::is_none")]
    pub spiffe_id: Option<SpiffeId>,
    /// Who issues certificates; absent = nobody, identities are only computed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider: Option<Provider>,
}

/// `spec.selector`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Selector {
    /// Dataplanes by label; absent = none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane: Option<LabelSelector>,
}

/// `spec.spiffeID`: Go templates of the two parts of `spiffe://<trust domain><path>`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SpiffeId {
    /// Absent = `{{ .Mesh }}.{{ .Zone }}.mesh.local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust_domain: Option<String>,
    /// Absent = `/workload/{{ .Workload }}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// Kinds of providers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProviderType {
    /// The control plane.
    #[default]
    Bundled,
    /// A SPIRE agent beside the proxy.
    Spire,
    /// Something that only another control plane knows.
    Extension,
}

/// `spec.provider`: the part that its type names is looked at.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Provider {
    /// Which one.
    #[serde(rename = "type")]
    pub kind: ProviderType,
    /// For `Bundled`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundled: Option<Bundled>,
    /// For `Spire`, optional.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spire: Option<Spire>,
    /// For `Extension`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extension: Option<ProviderExtension>,
}

/// Whether a MeshTrust is made with an identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MeshTrustCreation {
    /// Under the identity's name.
    #[default]
    Enabled,
    /// Somebody else makes it.
    Disabled,
}

/// `spec.provider.bundled`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Bundled {
    /// Whether others are told to trust it.
    pub mesh_trust_creation: MeshTrustCreation,
    /// The CA may be one that signed itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub insecure_allow_self_signed: Option<bool>,
    /// Of the certificates of proxies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_parameters: Option<CertificateParameters>,
    /// Whether the control plane makes the CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autogenerate: Option<Autogenerate>,
    /// The CA, when it does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<Ca>,
}

/// `spec.provider.bundled.certificateParameters`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateParameters {
    /// Life of a certificate; absent = 24 h.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry: Option<GoDuration>,
}

/// `spec.provider.bundled.autogenerate`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Autogenerate {
    /// Off unless it says so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
}

/// `spec.provider.bundled.ca`. Both are needed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[allow(missing_docs)]
pub struct Ca {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<SecureSource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private_key: Option<SecureSource>,
}

/// Kinds of places.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceType {
    /// A file on each control plane.
    #[default]
    File,
    /// A Secret of the mesh.
    Secret,
    /// A variable in the environment of each control plane.
    EnvVar,
    /// The resource itself, where everybody can read it.
    InsecureInline,
}

/// Where a certificate or key is. The part that its type names is looked at.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SecureSource {
    /// Which part.
    #[serde(rename = "type")]
    pub kind: SourceType,
    /// For `File`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<FileSource>,
    /// For `Secret`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// For `EnvVar`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env_var: Option<EnvVarSource>,
    /// For `InsecureInline`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub insecure_inline: Option<InlineSource>,
}

/// `file`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSource {
    /// Absolute.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path: String,
}

/// `secretRef`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SecretRef {
    /// `Secret`
    pub kind: String,
    /// In the mesh of the identity.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
}

/// `envVar`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EnvVarSource {
    /// Of the variable.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
}

/// `insecureInline`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct InlineSource {
    /// PEM.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub value: String,
}

/// `spec.provider.spire`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spire {
    /// How it is spoken to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<SpireAgent>,
}

/// `spec.provider.spire.agent`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SpireAgent {
    /// Timeout of connecting; 1 s when unset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
}

/// `spec.provider.extension`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProviderExtension {
    /// Who reads it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// For that one alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<Value>,
}

/// What proxies have of an identity: whom it is for, what it calls them, and who vouches. When any of it changes, everybody is told first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Terms {
    /// With the trust domain as it came out, and of the provider what it is.
    #[serde(flatten)]
    pub spec: MeshIdentity,
    /// Certificates of the CA, PEM; empty where the control plane does not issue.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ca: String,
}

impl Terms {
    /// What a spec gives. `domain`: its trust domain, unless the template is to stay; `ca`: certificates.
    pub fn new(spec: &MeshIdentity, domain: Option<&str>, ca: String) -> Terms {
        let mut names = spec.spiffe_id.clone().unwrap_or_default();
        names.trust_domain = domain.map(str::to_owned).or(names.trust_domain);
        // Its CA may be written beside it, with the key.
        let provider = spec.provider.as_ref().map(|p| Provider { kind: p.kind, spire: p.spire.clone(), ..Provider::default() });
        Terms { spec: MeshIdentity { selector: spec.selector.clone(), spiffe_id: Some(names), provider }, ca }
    }
    /// The trust domain that its CA vouches for.
    pub fn domain_of_ca(&self) -> Option<&str> {
        self.spec.spiffe_id.as_ref()?.trust_domain.as_deref().filter(|_| !self.ca.is_empty())
    }
}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshIdentityStatus {
    /// `DependenciesReady`, [`SPIFFE_ID_PROVIDER`], `Provider`, `MeshTrustCreated` and last [`READY`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// Ours: what proxies have, whatever the spec says by now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_use: Option<Terms>,
    /// Ours: what everybody is being told of, and what is in use after that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<Terms>,
    /// Ours: what was in use before, of another trust domain, as long as somebody has a certificate of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former: Option<Terms>,
}

/// The condition whose message is [`MeshIdentity::pattern`] of what the status is about.
pub const SPIFFE_ID_PROVIDER: &str = "SpiffeIDProvider";
/// The condition that says whether proxies have the identity.
pub const READY: &str = "Ready";
/// Reason of [`READY`] when something fails of an identity that proxies have: they keep it. Without this they do not have it yet.
pub const FAILURE: &str = "Failure";

/// What is known of the kind.
pub static KIND: KindSpec =
    KindSpec { validate: rules::validate, warnings: rules::warnings, ..KindSpec::spec(Kind::MeshIdentity, || &rules::SCHEMA) };

impl View for MeshIdentity {
    const KIND: Kind = Kind::MeshIdentity;
}

impl MeshIdentity {
    /// Whether it is for a Dataplane with these labels. Of several the one with the most labels counts.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.selector.as_ref().and_then(|s| s.dataplane.as_ref()).is_some_and(|s| s.selects(labels))
    }
    /// How narrow its selector is: of several identities of a proxy the one with the most labels counts.
    pub fn weight(&self) -> usize {
        self.selector.as_ref().and_then(|s| s.dataplane.as_ref()).map_or(0, |s| s.match_labels.len())
    }
    /// Secrets of the mesh that hold its CA, certificate first; none where that is elsewhere. `name`: of the identity.
    pub fn ca_secrets(&self, name: &str) -> Vec<String> {
        let Some(bundled) = self.bundled() else { return Vec::new() };
        if bundled.makes_ca() {
            return vec![format!("{name}-root-ca"), format!("{name}-private-key")];
        }
        let sources = bundled.ca.iter().flat_map(|ca| [&ca.certificate, &ca.private_key]).flatten();
        sources.filter(|s| s.kind == SourceType::Secret).filter_map(|s| Some(s.secret_ref.as_ref()?.name.clone())).collect()
    }
    /// The part of the provider `Bundled`, when it is that.
    pub fn bundled(&self) -> Option<&Bundled> {
        self.provider.as_ref().filter(|p| p.kind == ProviderType::Bundled)?.bundled.as_ref()
    }
}

impl Bundled {
    /// The control plane makes the CA.
    pub fn makes_ca(&self) -> bool {
        self.autogenerate.as_ref().and_then(|a| a.enabled).unwrap_or(false)
    }
}

impl MeshIdentityStatus {
    /// The status of a MeshIdentity.
    pub fn of(identity: &Resource) -> MeshIdentityStatus {
        serde_json::from_str(identity.status.text()).unwrap_or_default()
    }
    /// All whose CA proxies accept.
    pub fn known(&self) -> impl Iterator<Item = &Terms> {
        [&self.former, &self.in_use, &self.next].into_iter().flatten()
    }
}

/// What proxies have of an identity; `None`: nothing yet.
pub fn in_use(identity: &Resource) -> Option<Terms> {
    let spec = identity.view::<MeshIdentity>()?;
    let status = MeshIdentityStatus::of(identity);
    if status.in_use.is_some() {
        return status.in_use;
    }
    // As another control plane leaves it: ready, with the names that it still gives.
    let has = |holds: &dyn Fn(&Condition) -> bool| status.conditions.iter().any(holds);
    let ready = has(&|c| c.kind == READY && (c.status == Truth::True || c.reason == FAILURE))
        && has(&|c| c.kind == SPIFFE_ID_PROVIDER && c.message == spec.pattern());
    ready.then(|| Terms::new(spec, None, String::new()))
}
