//! Requests to an external CA. `ikada-issuers` verifies its answers.

use crate::{
    Result,
    ca::{ascii, crypto, empty_params},
    certificates_der, key,
};
use rcgen::{DnType, SanType};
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

/// The number of CAs that the first certificate allows below it, if it limits them.
pub fn path_length(chain: &str) -> Option<u32> {
    let chain = certificates_der(chain).ok()?;
    let (_, first) = X509Certificate::from_der(chain.first()?).ok()?;
    first.basic_constraints().ok()??.value.path_len_constraint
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
