//! What Envoy demands of the keys, dates and extensions of a chain.

use super::{CLOCK_SKEW, Certificate, Flaw, unreadable};
use std::{collections::BTreeSet, time::SystemTime};
use x509_parser::{
    oid_registry::{
        OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521,
        OID_SIG_ED25519,
    },
    prelude::{ParsedExtension, X509Certificate},
    public_key::PublicKey,
};

const ANY_POLICY: &str = "2.5.29.32.0";

/// As a client, Envoy offers neither P-384 and P-521 as curves, nor Ed25519 for signatures. The
/// keys of CAs are not affected.
pub(super) fn check_key(leaf: &X509Certificate<'_>) -> Result<(), Flaw> {
    let key = leaf.public_key();
    let kind = &key.algorithm.algorithm;
    let parameters = key.algorithm.parameters.as_ref();
    let curve = parameters.and_then(|parameters| parameters.as_oid().ok());
    let name = match (key.parsed(), curve) {
        (Ok(PublicKey::RSA(rsa)), _) if rsa.key_size() >= 2048 => return Ok(()),
        (Ok(PublicKey::RSA(_)), _) => "a short RSA key",
        (_, Some(curve)) if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == OID_EC_P256 => {
            return Ok(());
        }
        (_, Some(curve)) if curve == OID_NIST_EC_P384 => "P-384",
        (_, Some(curve)) if curve == OID_NIST_EC_P521 => "P-521",
        _ if *kind == OID_SIG_ED25519 => "Ed25519",
        _ => "of an unknown type",
    };
    Err(Flaw::Key(name))
}

/// Checks a path from a leaf to its anchor.
pub(super) fn check_chain(chain: &[Certificate], now: SystemTime) -> Result<(), Flaw> {
    let parsed = chain
        .iter()
        .map(Certificate::x509)
        .collect::<Result<Vec<_>, _>>()?;
    let untrusted = parsed.split_last().map_or(&[][..], |(_, below)| below);
    for (depth, (certificate, x509)) in chain.iter().zip(&parsed).enumerate() {
        let usage = x509.key_usage().map_err(unreadable)?;
        let usage = usage.map(|usage| usage.value);
        let what = if certificate.info.not_after <= now {
            Some("has expired")
        } else if certificate.info.not_before > now + CLOCK_SKEW {
            Some(
                "begins more than five minutes from now: compare the clocks of the node and the CA",
            )
        } else if depth == 0 && usage.is_some_and(|usage| !usage.digital_signature()) {
            Some("lacks the key usage digitalSignature")
        } else if depth > 0 && usage.is_some_and(|usage| !usage.key_cert_sign()) {
            Some("lacks the key usage keyCertSign")
        } else if depth < untrusted.len() {
            // Envoy ignores these extensions in the certificate that it trusts.
            broken_extension(x509, depth, untrusted)?
        } else {
            None
        };
        if let Some(what) = what {
            let certificate = match depth {
                0 => "it".to_owned(),
                _ => format!("the CA {:?}", certificate.info.subject),
            };
            return Err(Flaw::Rule { certificate, what });
        }
    }
    Ok(())
}

/// The rule that the certificate at this depth breaks. The leaf has the depth 0.
fn broken_extension(
    x509: &X509Certificate<'_>,
    depth: usize,
    untrusted: &[X509Certificate<'_>],
) -> Result<Option<&'static str>, Flaw> {
    if depth > 0 && !x509.is_ca() {
        return Ok(Some("lacks the basic constraint CA:TRUE"));
    }
    let limit = x509.basic_constraints().map_err(unreadable)?;
    let limit = limit.and_then(|constraints| constraints.value.path_len_constraint);
    if limit.is_some_and(|limit| (limit as usize) < depth.saturating_sub(1)) {
        return Ok(Some("has a path length that allows fewer CAs below it"));
    }
    let purposes = x509.extended_key_usage().map_err(unreadable)?;
    if purposes.is_some_and(|usage| !(usage.value.server_auth && usage.value.client_auth)) {
        return Ok(Some(
            "lacks the extended key usage serverAuth or clientAuth",
        ));
    }
    let mut critical = x509.iter_extensions().filter(|one| one.critical);
    if critical.any(|one| !is_understood(one.parsed_extension())) {
        return Ok(Some("has a critical extension that Envoy does not know"));
    }
    let policy = x509.policy_constraints().map_err(unreadable)?;
    let exempt = policy.and_then(|constraints| constraints.value.require_explicit_policy);
    if exempt.is_some_and(|exempt| exempt as usize <= depth) && !share_a_policy(untrusted) {
        return Ok(Some("requires a certificate policy that the chain lacks"));
    }
    Ok(None)
}

fn is_understood(extension: &ParsedExtension<'_>) -> bool {
    matches!(
        extension,
        ParsedExtension::BasicConstraints(_)
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::InhibitAnyPolicy(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::NameConstraints(_)
            | ParsedExtension::PolicyConstraints(_)
            | ParsedExtension::PolicyMappings(_)
            | ParsedExtension::SubjectAlternativeName(_)
    )
}

/// Whether a policy of the leaf is valid for the whole path. Mappings of policies are not followed.
fn share_a_policy(untrusted: &[X509Certificate<'_>]) -> bool {
    let policies = |x509: &X509Certificate<'_>| -> BTreeSet<String> {
        x509.iter_extensions()
            .filter_map(|extension| match extension.parsed_extension() {
                ParsedExtension::CertificatePolicies(all) => Some(all),
                _ => None,
            })
            .flatten()
            .map(|policy| policy.policy_id.to_id_string())
            .collect()
    };
    let all: Vec<BTreeSet<String>> = untrusted.iter().map(policies).collect();
    all.iter().flatten().any(|policy| {
        all.iter()
            .all(|own| own.contains(policy) || own.contains(ANY_POLICY))
    })
}
