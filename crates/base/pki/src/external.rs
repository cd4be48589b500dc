//! Requests to an external CA, and checks of its answers.

use crate::{
    CertInfo, Error, PemPair, Result,
    ca::{ascii, crypto, empty_params},
    certificate_pem, certificates_der, forbids_handshakes, key, key_matches, parse_certificate,
    tls::client_verifier,
};
use rcgen::{DnType, SanType};
use rustls::{CertificateError, pki_types::UnixTime};
use std::time::SystemTime;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Returns a signing request and its new P-256 key, both in PEM. An empty common name gives an
/// empty subject.
///
/// # Errors
/// A URI is not ASCII.
pub fn signing_request(common_name: &str, uris: &[String]) -> Result<(String, String)> {
    signing_request_with_dns(common_name, uris, &[])
}

/// A [`signing_request`] that has DNS names after its URIs.
///
/// # Errors
/// A URI or a name is not ASCII.
pub fn signing_request_with_dns(
    common_name: &str,
    uris: &[String],
    dns_names: &[String],
) -> Result<(String, String)> {
    let mut params = empty_params();
    let key = key::p256()?;
    if !common_name.is_empty() {
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
    }
    for uri in uris {
        params.subject_alt_names.push(SanType::URI(ascii(uri)?));
    }
    for name in dns_names {
        params
            .subject_alt_names
            .push(SanType::DnsName(ascii(name)?));
    }
    Ok((
        params
            .serialize_request(&key)
            .and_then(|request| request.pem())
            .map_err(crypto)?,
        key.serialize_pem(),
    ))
}

/// The last certificate of a chain, which proxies have to trust. It is the root, unless the CA does
/// not show that.
///
/// # Errors
/// The chain cannot be read, or ends in a certificate that is no CA's.
pub fn anchor(chain: &str) -> Result<String> {
    let last = certificates_der(chain)?
        .pop()
        .ok_or(Error::NoPem("certificate"))?;
    if parse_certificate(&last)?.is_ca {
        Ok(certificate_pem(&last))
    } else {
        Err(Error::Certificate("it is not that of a CA".to_owned()))
    }
}

/// The number of CAs that the first certificate allows below it, if it limits them.
pub fn path_length(chain: &str) -> Option<u32> {
    let chain = certificates_der(chain).ok()?;
    let (_, first) = X509Certificate::from_der(chain.first()?).ok()?;
    first.basic_constraints().ok()??.value.path_len_constraint
}

/// The certificate of a proxy from an external CA. The chain has no root.
pub struct ExternalLeaf {
    /// The chain and the key.
    pub pair: PemPair,
    /// When the first certificate of the chain expires.
    pub not_after: SystemTime,
}

/// Why a proxy must not get a certificate.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeafFlaw {
    /// Its chain does not lead to the anchor.
    #[error("the CA signs under a root that proxies do not trust yet")]
    OtherRoot,
    /// It has another flaw.
    #[error("proxies could not use the certificate that the CA has issued: {0}")]
    Unusable(String),
}

impl From<Error> for LeafFlaw {
    fn from(e: Error) -> Self {
        LeafFlaw::Unusable(e.to_string())
    }
}

fn spiffe_ids(uris: &[String]) -> std::collections::BTreeSet<&String> {
    uris.iter()
        .filter(|uri| uri.starts_with("spiffe://"))
        .collect()
}

impl ExternalLeaf {
    /// Verifies an answer as the proxies that trust `anchor` would, and that it has exactly the
    /// SPIFFE IDs among `uris`.
    ///
    /// # Errors
    /// A proxy must not get it.
    pub fn verify(
        answer: PemPair,
        uris: &[String],
        anchor: &str,
        now: SystemTime,
    ) -> Result<ExternalLeaf, LeafFlaw> {
        let unusable = |why: &str| LeafFlaw::Unusable(why.to_owned());
        let mut chain: Vec<(_, CertInfo)> = Vec::new();
        for der in certificates_der(&answer.cert_pem)? {
            let info = parse_certificate(&der)?;
            if chain.is_empty()
                || !(info.is_self_issued || chain.iter().any(|(known, _)| *known == der))
            {
                chain.push((der, info));
            }
        }
        let (ders, infos): (Vec<_>, Vec<_>) = chain.into_iter().unzip();
        let (Some((leaf, links)), Some(info)) = (ders.split_first(), infos.first()) else {
            return Err(Error::NoPem("certificate").into());
        };
        if info.is_ca {
            return Err(unusable("it is the certificate of a CA"));
        }
        if !key_matches(&answer.cert_pem, &answer.key_pem)? {
            return Err(Error::Mismatch.into());
        }
        if spiffe_ids(&info.uris) != spiffe_ids(uris) {
            return Err(unusable(
                "it does not have the SPIFFE IDs that were asked for",
            ));
        }
        if forbids_handshakes(&answer.cert_pem) {
            return Err(unusable("it lacks the key usage digitalSignature"));
        }
        if !is_for_both_sides(leaf) {
            return Err(unusable(
                "it lacks the extended key usage serverAuth or clientAuth",
            ));
        }
        let time = UnixTime::since_unix_epoch(
            now.duration_since(SystemTime::UNIX_EPOCH)
                .map_err(|_| Error::Time)?,
        );
        client_verifier(anchor)?
            .verify_client_cert(leaf, links, time)
            .map_err(|e| match e {
                // A new root may have the name of the old one.
                rustls::Error::InvalidCertificate(
                    CertificateError::UnknownIssuer
                    | CertificateError::BadSignature
                    | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
                ) => LeafFlaw::OtherRoot,
                other => unusable(&other.to_string()),
            })?;
        let not_after = infos
            .iter()
            .map(|info| info.not_after)
            .fold(info.not_after, SystemTime::min);
        let cert_pem = ders.iter().map(|der| certificate_pem(der)).collect();
        Ok(ExternalLeaf {
            pair: PemPair {
                cert_pem,
                key_pem: answer.key_pem,
            },
            not_after,
        })
    }
}

fn is_for_both_sides(leaf: &[u8]) -> bool {
    let Ok((_, leaf)) = X509Certificate::from_der(leaf) else {
        return false;
    };
    leaf.extended_key_usage().is_ok_and(|usage| {
        usage.is_none_or(|usage| usage.value.server_auth && usage.value.client_auth)
    })
}

impl crate::Ca {
    /// Signs the request of an intermediate CA, as an external CA does. Tests use it in the place
    /// of one.
    ///
    /// # Errors
    /// The request cannot be read.
    pub fn sign_intermediate(
        &self,
        csr_pem: &str,
        path_length: u8,
        not_after: SystemTime,
        now: SystemTime,
    ) -> Result<String> {
        let mut request =
            rcgen::CertificateSigningRequestParams::from_pem(csr_pem).map_err(crypto)?;
        crate::ca::validity(
            &mut request.params,
            now,
            std::time::Duration::from_secs(30),
            not_after,
        )?;
        request.params.serial_number = Some(crate::ca::random_serial());
        request.params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(path_length));
        request.params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
        self.sign(&request.params, &request.public_key)
    }
}
