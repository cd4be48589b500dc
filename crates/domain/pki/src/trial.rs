//! Issues a certificate that nobody gets, and verifies it as a proxy would, to find a provided CA
//! that would break mTLS before it is stored.

use crate::{Ca, Error, Result, cert::x509, certificates_der};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};
use x509_parser::prelude::{GeneralName, GeneralSubtree};

/// Checks the issuer, the signature and the name constraints of a trial certificate for a proxy of
/// this mesh. Dates are not checked.
///
/// # Errors
/// The CA cannot issue, or proxies would reject what it issues.
pub fn verify_trial_certificate(cert_pem: &str, key_pem: &str, mesh: &str) -> Result<()> {
    let services = BTreeSet::from(["trial".to_owned()]);
    let tags = BTreeMap::from([("kuma.io/service".to_owned(), services.clone())]);
    let day = Duration::from_secs(86_400);
    let trial = Ca::from_pem(cert_pem, key_pem)?.workload_certificate(
        mesh,
        &services,
        &tags,
        day,
        SystemTime::UNIX_EPOCH + day,
    )?;
    let leaves = certificates_der(&trial.chain_pem)?;
    let authorities = certificates_der(cert_pem)?;
    let (Some(leaf_der), Some(ca_der)) = (leaves.first(), authorities.first()) else {
        return Err(Error::NoPem("certificate"));
    };
    let leaf = x509(leaf_der)?;
    let ca = x509(ca_der)?;
    if leaf.issuer().as_raw() != ca.subject().as_raw() {
        return Err(Error::Trial(
            "its issuer is not the subject of the CA".to_owned(),
        ));
    }
    match leaf.verify_signature(Some(ca.public_key())) {
        // Envoy knows more algorithms than this verifier.
        Ok(()) | Err(x509_parser::error::X509Error::SignatureUnsupportedAlgorithm) => {}
        Err(e) => return Err(Error::Trial(format!("its signature is not valid: {e}"))),
    }
    let Some(constraints) = ca
        .name_constraints()
        .map_err(|e| Error::Certificate(e.to_string()))?
    else {
        return Ok(());
    };
    let permitted = uri_hosts(&constraints.value.permitted_subtrees);
    let excluded = uri_hosts(&constraints.value.excluded_subtrees);
    for uri in crate::parse_certificate(leaf_der)?.uris {
        let host = uri.split('/').nth(2).unwrap_or_default();
        let is_covered = |subtrees: &[&str]| subtrees.iter().any(|subtree| covers(subtree, host));
        if is_covered(&excluded) || !(permitted.is_empty() || is_covered(&permitted)) {
            return Err(Error::Trial(format!(
                "the name constraints of the CA do not allow the host {host:?} in the URI {uri}"
            )));
        }
    }
    Ok(())
}

fn uri_hosts<'a>(subtrees: &Option<Vec<GeneralSubtree<'a>>>) -> Vec<&'a str> {
    subtrees
        .iter()
        .flatten()
        .filter_map(|subtree| {
            if let GeneralName::URI(host) = subtree.base {
                Some(host)
            } else {
                None
            }
        })
        .collect()
}

/// A constraint with a leading dot covers the hosts below it; any other covers exactly one host
/// (RFC 5280, section 4.2.1.10).
fn covers(subtree: &str, host: &str) -> bool {
    let subtree = subtree.to_ascii_lowercase();
    let host = host.to_ascii_lowercase();
    if subtree.starts_with('.') {
        host.len() > subtree.len() && host.ends_with(&subtree)
    } else {
        host == subtree
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ca::empty_params, key};
    use rcgen::{BasicConstraints, CustomExtension, IsCa};

    const PERMITTED: u8 = 0xa0;
    const EXCLUDED: u8 = 0xa1;
    const DNS: u8 = 0x82;
    const URI: u8 = 0x86;

    fn trial(list: u8, names: &[(u8, &str)], mesh: &str) -> Result<()> {
        let der = |tag: u8, content: &[u8]| {
            [&[tag, u8::try_from(content.len()).unwrap()][..], content].concat()
        };
        let subtrees: Vec<u8> = names
            .iter()
            .flat_map(|(kind, name)| der(0x30, &der(*kind, name.as_bytes())))
            .collect();
        let mut params = empty_params();
        let key = key::p256().unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .custom_extensions
            .push(CustomExtension::from_oid_content(
                &[2, 5, 29, 30],
                der(0x30, &der(list, &subtrees)),
            ));
        verify_trial_certificate(
            &params.self_signed(&key).unwrap().pem(),
            &key.serialize_pem(),
            mesh,
        )
    }

    #[test]
    fn name_constraints_must_allow_the_uris_of_a_proxy() {
        assert_eq!(trial(PERMITTED, &[(DNS, ".example.com")], "shop"), Ok(()));
        assert_eq!(
            trial(PERMITTED, &[(URI, "Shop"), (URI, ".io")], "shop"),
            Ok(())
        );
        assert_eq!(trial(EXCLUDED, &[(URI, "other")], "shop"), Ok(()));
        for (list, subtree, host) in [
            (PERMITTED, ".example.com", "shop"),
            (PERMITTED, "shop", "kuma.io"),
            (EXCLUDED, "shop", "shop"),
        ] {
            let error = trial(list, &[(URI, subtree)], "shop")
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(&format!("do not allow the host {host:?}")),
                "{error}"
            );
        }
    }
}
