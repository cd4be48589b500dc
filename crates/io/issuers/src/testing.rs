//! CAs of any shape, for the tests of this crate.

use ikada_pki::{PemPair, certificate_pem};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType, SignatureAlgorithm,
};
use std::time::{Duration, SystemTime};

pub const HOUR: Duration = Duration::from_secs(3600);
/// The SPIFFE ID of every leaf.
pub const URI: &str = "spiffe://m/web";

pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    name: String,
    /// Its certificate and those above it.
    pub chain: String,
}

/// Of a certificate that began an hour ago, and has 100 hours left.
fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (SystemTime::now() - HOUR).into();
    params.not_after = (SystemTime::now() + 100 * HOUR).into();
    params
}

impl Authority {
    fn new(
        name: String,
        parent: Option<&Authority>,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Authority {
        let key = KeyPair::generate().unwrap();
        let mut params = params(&name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        let above = parent.map_or("", |parent| &parent.chain);
        Authority {
            chain: certificate_pem(certificate.unwrap().der()) + above,
            issuer: Issuer::new(params, key),
            name,
        }
    }

    pub fn root(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Authority {
        Authority::new(name.to_owned(), None, change)
    }

    pub fn below(&self, change: impl FnOnce(&mut CertificateParams)) -> Authority {
        Authority::new(format!("below {}", self.name), Some(self), change)
    }

    pub fn leaf(&self, change: impl FnOnce(&mut CertificateParams)) -> PemPair {
        self.leaf_with(&rcgen::PKCS_ECDSA_P256_SHA256, change)
    }

    pub fn leaf_with(
        &self,
        algorithm: &'static SignatureAlgorithm,
        change: impl FnOnce(&mut CertificateParams),
    ) -> PemPair {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let mut params = params("leaf");
        params.subject_alt_names = vec![SanType::URI(URI.try_into().unwrap())];
        change(&mut params);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        PemPair {
            cert_pem: certificate.pem() + &self.chain,
            key_pem: key.serialize_pem(),
        }
    }
}
