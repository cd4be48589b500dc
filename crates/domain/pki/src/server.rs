//! The CA of the control planes' own servers, and the certificates that nodes issue themselves from
//! it.

use crate::{
    Error, PemPair, Result,
    ca::{Ca, crypto, empty_params, random_serial, set_ca_validity, validity},
    cert::certificates_der,
    cluster::CLUSTER_CA_EXPIRY,
    key,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
    SanType, string::Ia5String,
};
use std::{
    net::IpAddr,
    time::{Duration, SystemTime},
};
use x509_parser::prelude::{FromDer, X509Certificate};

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
    let mut params = ca_params("Ikada", &format!("Ikada servers {name}"));
    set_ca_validity(&mut params, CLUSTER_CA_EXPIRY, now)?;
    let key = key::p256()?;
    let cert = params.self_signed(&key).map_err(crypto)?;
    Ok(PemPair {
        cert_pem: cert.pem(),
        key_pem: key.serialize_pem(),
    })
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
        params.serial_number = Some(random_serial());
        params.use_authority_key_identifier_extension = true;
        for name in names {
            params.subject_alt_names.push(SanType::DnsName(
                Ia5String::try_from(name.as_str()).map_err(|_| Error::Name(name.clone()))?,
            ));
        }
        params
            .subject_alt_names
            .extend(addresses.iter().copied().map(SanType::IpAddress));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = key::p256()?;
        Ok(PemPair {
            cert_pem: self.sign(&params, &key)?,
            key_pem: key.serialize_pem(),
        })
    }

    /// A second certificate for the key of `other`, a [`server_ca`], issued by this CA. Sent along
    /// with a server's certificate it lets those in who trust only this one. It ends with the first
    /// of both.
    ///
    /// # Errors
    /// `other` is damaged, or one of them has ended.
    pub fn vouch_for(&self, other: &PemPair, now: SystemTime) -> Result<String> {
        let bad = |e: &dyn std::fmt::Display| Error::Certificate(e.to_string());
        let chain = certificates_der(&other.cert_pem)?;
        let der = chain.first().ok_or(Error::NoPem("certificate"))?;
        let (_, cert) = X509Certificate::from_der(der).map_err(|e| bad(&e))?;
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
            return Err(bad(&"it has ended"));
        }
        let mut params = ca_params(organization, common_name);
        validity(&mut params, now, SKEW, end)?;
        let key = key::signing_key(&other.key_pem)?;
        self.sign(&params, &key)
    }
}
