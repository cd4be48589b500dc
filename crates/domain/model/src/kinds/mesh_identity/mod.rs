//! MeshIdentity: what is known of it, and the typed view of its canonical
//! spec and status.

mod names;
mod rules;

pub use names::SpiffeIdError;

use super::{
    KindSpec,
    label_selector::LabelSelector,
    mesh::{CaBackend, DpCert, Rotation},
    status::{Condition, Truth},
};
use crate::{
    duration::GoDuration,
    kind::Kind,
    labels::Labels,
    resource::{Resource, View},
    schema::{Describe, Schema},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshIdentity gives proxies their SPIFFE IDs and says who issues their certificates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct MeshIdentity {
    /// The proxies that get this identity. The default is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<Selector>,
    /// The templates of the SPIFFE ID.
    #[serde(rename = "spiffeID", skip_serializing_if = "Option::is_none")]
    pub spiffe_id: Option<SpiffeId>,
    /// The issuer of certificates. Without one, the IDs are only computed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider: Option<Provider>,
}

/// `spec.selector`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Selector {
    /// Selects Dataplanes by their labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane: Option<LabelSelector>,
}

/// `spec.spiffeID`: Go templates of the two parts of `spiffe://<trust domain><path>`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct SpiffeId {
    /// A Go template for the trust domain. The default is `{{ .Mesh }}.{{ .Zone }}.mesh.local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust_domain: Option<String>,
    /// A Go template for the path. The default is `/workload/{{ .Workload }}`, and for a Pod
    /// `/ns/{{ .Namespace }}/sa/{{ .ServiceAccount }}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// Kinds of providers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum ProviderType {
    /// The control plane.
    #[default]
    Bundled,
    /// A SPIRE agent beside the proxy.
    Spire,
    /// An external CA, or something that only another control plane knows.
    Extension,
}

/// `spec.provider`: the part that its type names is looked at.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Provider {
    /// The type of provider. The field of the same name configures it.
    #[serde(rename = "type")]
    #[schema(required)]
    pub kind: ProviderType,
    /// The control plane issues the certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundled: Option<Bundled>,
    /// A SPIRE agent beside the proxy provides the certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spire: Option<Spire>,
    /// The extension `vault`, `acmpca` or `certmanager`, or one of another control plane, issues
    /// the certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extension: Option<ProviderExtension>,
}

/// Whether a MeshTrust is made with an identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum MeshTrustCreation {
    /// Under the identity's name.
    #[default]
    Enabled,
    /// Somebody else makes it.
    Disabled,
}

/// `spec.provider.bundled`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Bundled {
    /// Whether a MeshTrust is created for the CA. The default is `Enabled`.
    pub mesh_trust_creation: MeshTrustCreation,
    /// Allows a self-signed CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub insecure_allow_self_signed: Option<bool>,
    /// The settings of the proxies' certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_parameters: Option<CertificateParameters>,
    /// Whether the control plane generates the CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autogenerate: Option<Autogenerate>,
    /// The CA to use if none is generated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<Ca>,
}

/// `spec.provider.bundled.certificateParameters`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct CertificateParameters {
    /// The lifetime of a certificate. The default is 24 hours.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry: Option<GoDuration>,
}

/// `spec.provider.bundled.autogenerate`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Autogenerate {
    /// Generates the CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
}

/// `spec.provider.bundled.ca`. Both are needed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Ca {
    /// The CA's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<SecureSource>,
    /// The CA's private key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private_key: Option<SecureSource>,
}

/// Kinds of places.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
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
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct SecureSource {
    /// The type of source. The field of the same name configures it.
    #[serde(rename = "type")]
    #[schema(required)]
    pub kind: SourceType,
    /// Reads a file on each control plane node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<FileSource>,
    /// Reads a Secret of the mesh.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// Reads an environment variable of each control plane node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env_var: Option<EnvVarSource>,
    /// Holds the data in this resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub insecure_inline: Option<InlineSource>,
}

/// `file`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct FileSource {
    /// The absolute path of the file.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(omit_empty)]
    pub path: String,
}

/// `secretRef`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct SecretRef {
    /// The kind of the resource.
    #[schema(required, one_of(&["Secret"]))]
    pub kind: String,
    /// The name of the Secret.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(omit_empty)]
    pub name: String,
}

/// `envVar`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct EnvVarSource {
    /// The name of the variable.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(omit_empty)]
    pub name: String,
}

/// `insecureInline`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct InlineSource {
    /// The data, as PEM.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(omit_empty)]
    pub value: String,
}

/// `spec.provider.spire`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Spire {
    /// The connection to the agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<SpireAgent>,
}

/// `spec.provider.spire.agent`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct SpireAgent {
    /// The connection timeout. The default is one second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
}

/// `spec.provider.extension`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct ProviderExtension {
    /// The name of the extension.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(omit_empty)]
    pub name: String,
    /// The configuration that the extension reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(omit_empty)]
    pub config: Option<Value>,
}

/// What proxies have of an identity: whom it is for, what it calls them, and who vouches. When any
/// of it changes, everybody is told first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Terms {
    /// With the trust domain as it came out, and of the provider what it is.
    #[serde(flatten)]
    pub spec: MeshIdentity,
    /// The CA's certificates as PEM, if the control plane issues the certificates.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ca: String,
}

impl Terms {
    /// What a spec gives. `domain`: its trust domain, unless the template is to stay; `ca`:
    /// certificates.
    pub fn new(spec: &MeshIdentity, domain: Option<&str>, ca: String) -> Terms {
        let mut names = spec.spiffe_id.clone().unwrap_or_default();
        names.trust_domain = domain.map(str::to_owned).or(names.trust_domain);
        // Its CA may be written beside it, with the key.
        let provider = spec.provider.as_ref().map(|p| Provider {
            kind: p.kind,
            spire: p.spire.clone(),
            ..Provider::default()
        });
        Terms {
            spec: MeshIdentity {
                selector: spec.selector.clone(),
                spiffe_id: Some(names),
                provider,
            },
            ca,
        }
    }
    /// The trust domain that its CA vouches for.
    pub fn domain_of_ca(&self) -> Option<&str> {
        self.spec
            .spiffe_id
            .as_ref()?
            .trust_domain
            .as_deref()
            .filter(|_| !self.ca.is_empty())
    }
}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshIdentityStatus {
    /// The progress of the identity. The last condition is `Ready`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// The identity that proxies have now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_use: Option<Terms>,
    /// The identity that is being announced, and is used after that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<Terms>,
    /// The previous identity, while a proxy still has one of its certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former: Option<Terms>,
}

/// The condition whose message is [`MeshIdentity::pattern`] of what the status is about.
pub const SPIFFE_ID_PROVIDER: &str = "SpiffeIDProvider";
/// The condition that says whether proxies have the identity.
pub const READY: &str = "Ready";
/// Reason of [`READY`] when something fails of an identity that proxies have: they keep it. Without
/// this they do not have it yet.
pub const FAILURE: &str = "Failure";

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshIdentity::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    warnings: rules::warnings,
    status: Some(MeshIdentityStatus::schema),
    ..KindSpec::spec(Kind::MeshIdentity, || &SCHEMA)
};

impl View for MeshIdentity {
    const KIND: Kind = Kind::MeshIdentity;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

impl MeshIdentity {
    /// Whether it is for a Dataplane with these labels. Of several the one with the most labels
    /// counts.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.selector
            .as_ref()
            .and_then(|s| s.dataplane.as_ref())
            .is_some_and(|s| s.selects(labels))
    }
    fn is_issued_by_control_plane(&self) -> bool {
        self.provider
            .as_ref()
            .is_some_and(|provider| provider.kind != ProviderType::Spire)
    }
    /// How narrow its selector is: of several identities of a proxy the one with the most labels
    /// counts.
    pub fn weight(&self) -> usize {
        self.selector
            .as_ref()
            .and_then(|s| s.dataplane.as_ref())
            .map_or(0, |s| s.match_labels.len())
    }
    /// Secrets of the mesh that hold its CA, certificate first; none where that is elsewhere.
    /// `name`: of the identity.
    pub fn ca_secrets(&self, name: &str) -> Vec<String> {
        let Some(bundled) = self.bundled() else {
            return self
                .external()
                .map(|backend| backend.secrets(""))
                .unwrap_or_default();
        };
        if bundled.makes_ca() {
            return vec![format!("{name}-root-ca"), format!("{name}-private-key")];
        }
        let sources = bundled
            .ca
            .iter()
            .flat_map(|ca| [&ca.certificate, &ca.private_key])
            .flatten();
        sources
            .filter(|s| s.kind == SourceType::Secret)
            .filter_map(|s| Some(s.secret_ref.as_ref()?.name.clone()))
            .collect()
    }
    /// The extension of an external CA as a backend. Its `config` is the backend's `conf`, with the
    /// certificates' lifetime in `expiry`.
    pub fn external(&self) -> Option<CaBackend> {
        let ProviderExtension { name, config } = self
            .provider
            .as_ref()
            .filter(|p| p.kind == ProviderType::Extension)?
            .extension
            .as_ref()?;
        let mut conf = config.clone();
        let expiry = conf
            .as_mut()
            .and_then(|conf| conf.as_object_mut()?.remove("expiry"));
        let rotation = expiry.map(|expiry| Rotation {
            expiration: expiry.as_str().unwrap_or_default().to_owned(),
        });
        let dp_cert = Some(DpCert {
            rotation,
            request_timeout: None,
        });
        Some(CaBackend {
            name: name.clone(),
            kind: name.clone(),
            dp_cert,
            conf,
            ..CaBackend::default()
        })
        .filter(CaBackend::is_external)
    }
    /// The part of the provider `Bundled`, when it is that.
    pub fn bundled(&self) -> Option<&Bundled> {
        self.provider
            .as_ref()
            .filter(|p| p.kind == ProviderType::Bundled)?
            .bundled
            .as_ref()
    }
}

impl Bundled {
    /// The control plane makes the CA.
    pub fn makes_ca(&self) -> bool {
        self.autogenerate
            .as_ref()
            .and_then(|a| a.enabled)
            .unwrap_or(false)
    }
}

impl MeshIdentityStatus {
    /// The status of a MeshIdentity.
    pub fn of(identity: &Resource) -> MeshIdentityStatus {
        serde_json::from_str(identity.status.text()).unwrap_or_default()
    }
    /// All whose CA proxies accept.
    pub fn known(&self) -> impl Iterator<Item = &Terms> {
        [&self.former, &self.in_use, &self.next]
            .into_iter()
            .flatten()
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

/// The versions of an identity by which the control plane issues certificates, now or soon.
pub fn issuing_specs(identity: &Resource) -> Vec<MeshIdentity> {
    let status = MeshIdentityStatus::of(identity);
    [status.in_use, status.next]
        .into_iter()
        .flatten()
        .map(|terms| terms.spec)
        .chain(identity.view::<MeshIdentity>().cloned())
        .filter(MeshIdentity::is_issued_by_control_plane)
        .collect()
}
