//! MeshTrust.

use super::KindSpec;
use crate::{
    kind::Kind,
    meta::ValidateContext,
    pem::{self, Flaw},
    policy::common,
    resource::{Resource, View},
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::{LazyLock, OnceLock};

/// A MeshTrust lists the CAs whose certificates proxies accept for a trust domain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshTrust {
    /// This is deprecated in favor of `status.origin`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The trust domain, which follows `spiffe://` in its identities.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(at_most(MAX_TRUST_DOMAIN), omit_empty)]
    pub trust_domain: String,
    /// The trusted CAs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_bundles: Option<Vec<CaBundle>>,
    #[serde(skip)]
    authorities: Authorities,
}

/// What [`MeshTrust::authorities`] has found: no part of the resource, and not of its copies, which
/// may be changed.
#[derive(Debug, Default)]
struct Authorities(OnceLock<String>);

impl Clone for Authorities {
    fn clone(&self) -> Self {
        Authorities::default()
    }
}

impl PartialEq for Authorities {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// The MeshIdentity that a MeshTrust was made for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Origin {
    /// The identifier of the MeshIdentity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kri: Option<String>,
}

/// How CAs are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum CaBundleType {
    /// As PEM.
    #[default]
    Pem,
}

/// `spec.caBundles[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct CaBundle {
    /// The format of the bundle.
    #[serde(rename = "type")]
    #[schema(required)]
    pub kind: CaBundleType,
    /// The bundle as PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pem: Option<Pem>,
}

/// `spec.caBundles[].pem`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Pem {
    /// One or more certificates.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(omit_empty)]
    pub value: String,
}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct MeshTrustStatus {
    /// The MeshIdentity that this MeshTrust was created for, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

const FORMAT: &str = "provided certificate has incorrect format";
/// Longest name of a trust domain, in characters.
const MAX_TRUST_DOMAIN: u32 = 253;

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshTrust::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    unused,
    status: Some(MeshTrustStatus::schema),
    ..KindSpec::spec(Kind::MeshTrust, || &SCHEMA)
};

impl View for MeshTrust {
    const KIND: Kind = Kind::MeshTrust;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

impl MeshTrust {
    /// PEM texts of its CAs.
    pub fn pems(&self) -> impl Iterator<Item = &str> {
        self.ca_bundles
            .iter()
            .flatten()
            .filter_map(|b| b.pem.as_ref())
            .map(|p| p.value.as_str())
    }
    /// Certificates of its CAs, as proxies get them. One that cannot be read would have Envoy
    /// refuse all, and what else was stored is for nobody.
    pub fn authorities(&self) -> &str {
        self.authorities
            .0
            .get_or_init(|| self.pems().map(pem::certificates).collect())
    }
}

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<MeshTrust>(spec, out) else {
        return;
    };
    let at = Path::of("spec");
    if spec.trust_domain.is_empty() {
        out.add(at.field("trustDomain"), "trustDomain needs to be defined");
    }
    let at = at.field("caBundles");
    if spec.ca_bundles.as_ref().is_none_or(Vec::is_empty) {
        out.add(&at, "must not be empty");
    }
    for (i, bundle) in spec.ca_bundles.iter().flatten().enumerate() {
        let at = at.index(i).field("pem");
        match &bundle.pem {
            None => out.add(at, "must be defined"),
            Some(pem) => match pem::check_certificates(&pem.value) {
                Ok(()) | Err(Flaw::Unreadable(_)) => {}
                Err(Flaw::Format) => out.add(at.field("value"), FORMAT),
                Err(Flaw::Contents(why)) => out.add(at.field("value"), format!("{FORMAT}: {why}")),
            },
        }
    }
}

/// Certificates that proxies do not get.
fn unused(spec: &Value) -> Vec<String> {
    let at = Path::of("spec").field("caBundles");
    let pems = spec
        .get("caBundles")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .map(|b| b.pointer("/pem/value").and_then(Value::as_str));
    let flaw = |(i, pem): (usize, Option<&str>)| match pem.map(pem::check_certificates) {
        Some(Err(Flaw::Unreadable(why))) => Some(format!(
            "{}: {why}",
            at.index(i).field("pem").field("value")
        )),
        _ => None,
    };
    pems.enumerate().filter_map(flaw).collect()
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    spec.get("origin")
        .map(|_| "setting spec.origin field is deprecated".to_owned())
        .into_iter()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pem::tests::{CA, block};
    use serde_json::json;

    fn found(spec: Value) -> Vec<String> {
        let mut out = Violations::new();
        validate(
            &ValidateContext::default(),
            &KIND.canonical(&spec).unwrap(),
            &mut out,
        );
        out.into_iter().map(|v| v.to_string()).collect()
    }

    #[test]
    fn certificates_alone() {
        let spec = |value: String| {
            json!({
                "trustDomain": "a",
                "caBundles": [{"type": "Pem", "pem": {"value": value}}],
            })
        };
        let with = |value: String| found(spec(value));
        assert_eq!(with(format!("# two\n{CA}{CA}")), Vec::<String>::new());
        let format = "spec.caBundles[0].pem.value: provided certificate has incorrect format";
        assert_eq!(with("x".to_owned()), [format]);
        for (bad, why) in [
            ("EC PRIVATE KEY", "block 2 (EC PRIVATE KEY)"),
            ("CERTIFICATE", "block 2 does not begin"),
        ] {
            let found = with(format!("{CA}{}", block(bad)));
            assert!(
                found.len() == 1 && found[0].starts_with(&format!("{format}: {why}")),
                "{found:?}"
            );
            // Stored before it was refused.
            let stored: MeshTrust =
                serde_json::from_value(spec(format!("{}{CA}", block(bad)))).unwrap();
            assert_eq!(stored.authorities(), CA);
        }
        let cut = format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            CA.lines().nth(1).unwrap()
        );
        assert_eq!(with(cut.clone()), Vec::<String>::new(), "as Kuma");
        assert!(
            unused(&spec(cut))[0]
                .starts_with("spec.caBundles[0].pem.value: certificate 1 cannot be read")
        );
        assert!(unused(&spec(CA.to_owned())).is_empty());
    }

    #[test]
    fn what_is_missing() {
        assert_eq!(
            found(json!({})),
            [
                "spec.trustDomain: trustDomain needs to be defined",
                "spec.caBundles: must not be empty"
            ]
        );
        assert_eq!(
            found(json!({"trustDomain": "a", "caBundles": [{"type": "Pem"}]})),
            ["spec.caBundles[0].pem: must be defined"]
        );
    }
}
