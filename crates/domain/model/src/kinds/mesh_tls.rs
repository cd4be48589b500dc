//! MeshTLS.

use super::KindSpec;
use crate::{
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, PolicySpec},
        target_ref::{self, Allowed, TargetRefKind as K, TopLevel},
    },
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshTLS sets the mTLS mode, versions and ciphers of inbounds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// The TLS versions that may be used. Only a policy for the whole mesh can set them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_version: Option<VersionRange>,
    /// The cipher suites that may be used. Only a policy for the whole mesh can set them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_ciphers: Option<Vec<Cipher>>,
    /// Whether inbounds also accept plain text. The default is the mesh's mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
}

/// What inbounds do with traffic that is not encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum Mode {
    /// It passes.
    Permissive,
    /// It is refused.
    Strict,
}

/// `tlsVersion`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct VersionRange {
    /// The lowest version.
    #[schema(or("TLSAuto"))]
    pub min: Version,
    /// The highest version.
    #[schema(or("TLSAuto"))]
    pub max: Version,
}

/// Versions in their order, after the one that leaves the choice to Envoy.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Describe,
)]
#[allow(missing_docs)]
pub enum Version {
    #[default]
    #[serde(rename = "TLSAuto")]
    Auto,
    #[serde(rename = "TLS10")]
    Tls10,
    #[serde(rename = "TLS11")]
    Tls11,
    #[serde(rename = "TLS12")]
    Tls12,
    #[serde(rename = "TLS13")]
    Tls13,
}

/// Cipher suites, under the names that OpenSSL and Envoy use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum Cipher {
    #[serde(rename = "ECDHE-ECDSA-AES128-GCM-SHA256")]
    EcdsaAes128,
    #[serde(rename = "ECDHE-ECDSA-AES256-GCM-SHA384")]
    EcdsaAes256,
    #[serde(rename = "ECDHE-ECDSA-CHACHA20-POLY1305")]
    EcdsaChacha20,
    #[serde(rename = "ECDHE-RSA-AES128-GCM-SHA256")]
    RsaAes128,
    #[serde(rename = "ECDHE-RSA-AES256-GCM-SHA384")]
    RsaAes256,
    #[serde(rename = "ECDHE-RSA-CHACHA20-POLY1305")]
    RsaChacha20,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    common::lists::<Conf, Conf>()
        .without("to")
        .without("rules.matches")
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings: common::deprecations::<Conf>,
    ..KindSpec::spec(Kind::MeshTLS, || &SCHEMA)
};

const TOP: TopLevel<'_> = TopLevel {
    always: &[K::Mesh, K::MeshSubset, K::Dataplane],
    system: &[],
    gateway_tags: false,
};

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, out) else {
        return;
    };
    let root = Path::of("spec");
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, spec.is_inbound(), out);
    if !spec.rules().is_empty() && !spec.from().is_empty() {
        out.add(&root, "field 'from' must be empty when 'rules' is defined");
    }
    let whole_mesh = spec.target_ref.as_ref().is_none_or(|r| r.kind == K::Mesh);
    for (i, rule) in spec.rules().iter().enumerate() {
        validate_conf(
            &rule.default,
            whole_mesh,
            &root.field("rules").index(i).field("default"),
            out,
        );
    }
    for (i, item) in spec.from().iter().enumerate() {
        let at = root.field("from").index(i);
        target_ref::validate(
            &item.target_ref,
            &at.field("targetRef"),
            &Allowed::only(&[K::Mesh]),
            out,
        );
        validate_conf(&item.default, whole_mesh, &at.field("default"), out);
    }
}

fn validate_conf(conf: &Conf, whole_mesh: bool, at: &Path, out: &mut Violations) {
    let ciphers = conf.tls_ciphers.as_ref().is_some_and(|c| !c.is_empty());
    for (name, _) in [
        ("tlsCiphers", ciphers),
        ("tlsVersion", conf.tls_version.is_some()),
    ]
    .iter()
    .filter(|(_, given)| *given && !whole_mesh)
    {
        out.add(
            at.field(name),
            format!("{name} can only be defined with top level targetRef kind: Mesh"),
        );
    }
    if let Some(VersionRange { min, max }) = conf.tls_version
        && whole_mesh
        && max != Version::Auto
        && min > max
    {
        out.add(
            at.field("tlsVersion").field("min"),
            "min version must be lower than max",
        );
    }
}
