//! Compares the certificates that a proxy has with those that Ikada would issue to it.

use super::{
    config::EnvoyConfig,
    intended::GATEWAY_NAMESPACE,
    permissions::NAMESPACE_URI,
    report::{ConfigDifference, DifferenceTopic},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::JsonExt;
use ikada_pki::{CertInfo, parse_chain, sha256};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The names of a proxy's own secrets. The first two end with its mesh.
const IDENTITY_PREFIXES: [&str; 3] = ["identity_cert:secret:", "system_mtls_identity_", "kri_mid_"];

/// A certificate that Ikada would issue.
#[derive(Deserialize)]
pub struct PlannedCertificate {
    mesh: String,
    uris: BTreeSet<String>,
    /// The issuer's certificates, as PEM.
    ca: String,
}

#[derive(Default)]
pub struct HeldCertificates {
    /// The proxy's own chains, by the name of their secret.
    chains: BTreeMap<String, Vec<CertInfo>>,
    trusted: Vec<CertInfo>,
}

/// The content of a `DataSource`.
fn content(source: &Value) -> String {
    let bytes = STANDARD
        .decode(source["inlineBytes"].text())
        .unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned() + source["inlineString"].text()
}

fn digest(bytes: &[u8]) -> String {
    hex::encode(&sha256(bytes)[..8])
}

fn fingerprint(certificate: &CertInfo) -> String {
    format!(
        "{} (key {})",
        certificate.subject,
        digest(&certificate.public_key)
    )
}

/// The set of the certificates in a `DataSource`.
pub fn fingerprints(source: &Value) -> Value {
    let pem = content(source);
    let describe = |it: &CertInfo| (format!("{}, serial {}", fingerprint(it), it.serial), true);
    match parse_chain(&pem) {
        Ok(all) => all.iter().map(describe).collect(),
        Err(_) => format!("data with the digest {}", digest(pem.trim().as_bytes())).into(),
    }
}

impl HeldCertificates {
    pub fn is_identity(secret: &str) -> bool {
        IDENTITY_PREFIXES.iter().any(|it| secret.starts_with(it))
    }

    pub fn add_identity(&mut self, name: String, secret: &Value) {
        let pem = content(&secret["tlsCertificate"]["certificateChain"]);
        self.chains
            .insert(name, parse_chain(&pem).unwrap_or_default());
    }

    pub fn add_trusted(&mut self, validation: &Value) {
        let domains = &validation["customValidatorConfig"]["typedConfig"]["trustDomains"];
        let bundles = domains.items().iter().map(|it| &it["trustBundle"]);
        for bundle in bundles.chain(validation.get("trustedCa")) {
            self.trusted
                .extend(parse_chain(&content(bundle)).unwrap_or_default());
        }
    }
}

/// `named_namespaces` has the URIs of the namespaces that any permission of the zone names.
pub fn compare(
    kumas: &EnvoyConfig,
    planned: &[PlannedCertificate],
    named_namespaces: Option<&BTreeSet<String>>,
) -> Vec<ConfigDifference> {
    use DifferenceTopic::{Authorities, Identities, Intended, Unknown};

    let held = &kumas.certificates;
    let mut differences = Vec::new();
    for (secret, chain) in &held.chains {
        let mut add = |topic, message: &str| {
            differences.push(ConfigDifference {
                topic,
                message: message.to_owned(),
                resource: format!("secret {secret}"),
            });
        };
        let Some((leaf, intermediates)) = chain.split_first() else {
            add(Unknown, "its certificate cannot be read");
            continue;
        };
        let mesh = IDENTITY_PREFIXES[..2]
            .iter()
            .find_map(|it| secret.strip_prefix(it));
        let Some(plan) = planned
            .iter()
            .find(|it| mesh.is_none_or(|mesh| it.mesh == mesh))
        else {
            add(Identities, "Ikada would not issue this certificate");
            continue;
        };

        let uris = BTreeSet::from_iter(leaf.uris.iter().cloned());
        for uri in uris.difference(&plan.uris) {
            add(Identities, &format!("only Kuma's certificate has {uri}"));
        }
        for uri in plan.uris.difference(&uris) {
            if uri.starts_with(NAMESPACE_URI)
                && named_namespaces.is_some_and(|it| !it.contains(uri))
            {
                add(Intended, GATEWAY_NAMESPACE);
            } else {
                add(Identities, &format!("only Ikada's certificate has {uri}"));
            }
        }

        let known: Vec<String> = held
            .trusted
            .iter()
            .chain(intermediates)
            .map(fingerprint)
            .collect();
        let issuers = parse_chain(&plan.ca).unwrap_or_default();
        let issuers: Vec<String> = issuers.iter().map(fingerprint).collect();
        if !issuers.iter().any(|issuer| known.contains(issuer)) {
            let issuer = issuers.join(" under ");
            add(
                Authorities,
                &format!("Ikada would sign with {issuer}, which is not trusted yet"),
            );
        }
    }
    differences
}
