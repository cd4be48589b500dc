//! The CA of the control planes' own servers, and the certificates that nodes issue themselves from
//! it.

use crate::{
    Error, PemPair, Result,
    ca::{Ca, empty_params, random_serial, self_signed, server_names, set_ca_validity, validity},
    cert::{certificates_der, x509},
    cluster::CLUSTER_CA_EXPIRY,
    key,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
};
use std::{
    net::IpAddr,
    time::{Duration, SystemTime},
};

/// How far before `now` these certificates start, against skewed clocks of proxies.
const SKEW: Duration = Duration::from_secs(3600);

/// Subject and rights of the CA; the same for both of its certificates, or chains would not fit.
fn ca_params(organization: &str, common_name: &str) -> CertificateParams {
    let mut params = empty_params();
    params.serial_number = Some(random_serial());
    params
        .distinguished_name
        .push(DnType::OrganizationName, organization);
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// The CA of the servers: P-256, `O=Ikada, CN=Ikada servers <name>`, CA:TRUE with path length 0,
/// valid for twenty years. `name` tells it from those of other clusters in one bundle.
///
/// # Errors
/// The library cannot sign; a clock before 1970.
pub fn server_ca(name: &str, now: SystemTime) -> Result<PemPair> {
    ikada_ca(&format!("Ikada servers {name}"), now)
}

pub(crate) fn ikada_ca(common_name: &str, now: SystemTime) -> Result<PemPair> {
    let mut params = ca_params("Ikada", common_name);
    set_ca_validity(&mut params, CLUSTER_CA_EXPIRY, now)?;
    self_signed(&params)
}

impl Ca {
    /// Certificate and key of a server: P-256, empty subject, these names and addresses,
    /// serverAuth, valid from an hour before `now` until `now` + `life`, or until the CA ends.
    ///
    /// # Errors
    /// A name that is not ASCII; the CA has ended; a clock before 1970.
    pub fn server_certificate(
        &self,
        names: &[String],
        addresses: &[IpAddr],
        life: Duration,
        now: SystemTime,
    ) -> Result<PemPair> {
        let end = now
            .checked_add(life)
            .ok_or(Error::Time)?
            .min(self.info().not_after);
        if end <= now {
            return Err(Error::Certificate("the CA has ended".to_owned()));
        }
        let mut params = empty_params();
        validity(&mut params, now, SKEW, end)?;
        params.subject_alt_names = server_names(names, addresses)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let (cert_pem, key_pem, _) = self.issue(params)?;
        Ok(PemPair { cert_pem, key_pem })
    }

    /// A second certificate for the key of `other`, a [`server_ca`], issued by this CA. Sent along
    /// with a server's certificate it lets those in who trust only this one. It ends with the first
    /// of both.
    ///
    /// # Errors
    /// `other` is damaged, or one of them has ended.
    pub fn vouch_for(&self, other: &PemPair, now: SystemTime) -> Result<String> {
        let chain = certificates_der(&other.cert_pem)?;
        let der = chain.first().ok_or(Error::NoPem("certificate"))?;
        let cert = x509(der)?;
        let organization = cert
            .subject()
            .iter_organization()
            .next()
            .and_then(|o| o.as_str().ok())
            .unwrap_or_default();
        let common_name = cert
            .subject()
            .iter_common_name()
            .next()
            .and_then(|n| n.as_str().ok())
            .unwrap_or_default();
        let end = crate::parse_certificate(der)?
            .not_after
            .min(self.info().not_after);
        if end <= now {
            return Err(Error::Certificate("it has ended".to_owned()));
        }
        let mut params = ca_params(organization, common_name);
        params.use_authority_key_identifier_extension = true;
        validity(&mut params, now, SKEW, end)?;
        let key = key::signing_key(&other.key_pem)?;
        self.sign(&params, &key)
    }
}
