//! Checks the certificate that a user brings for a listener of a gateway.

use crate::{PemPair, certificates_der, forbids_handshakes, key_matches, parse_chain};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};
use x509_parser::{
    oid_registry::{OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION},
    prelude::{FromDer, X509Certificate},
};

/// The types of keys that Envoy accepts for a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKey {
    /// RSA.
    Rsa,
    /// ECDSA.
    Ecdsa,
}

impl ServerKey {
    /// Its name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            ServerKey::Rsa => "rsa",
            ServerKey::Ecdsa => "ecdsa",
        }
    }
}

/// Why Envoy could not serve a bundle. The texts never quote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BundleFlaw {
    /// It has no readable certificate.
    #[error("it has no server certificate in PEM")]
    NoCertificate,
    /// It has no key, or several.
    #[error("it must have exactly one unencrypted private key in PEM, beside the certificates")]
    KeyCount,
    /// The key has another type or size.
    #[error("its key must be RSA of 2048 bits or more, or ECDSA with P-256, P-384 or P-521")]
    KeyType,
    /// The key belongs to another certificate.
    #[error("its private key is not that of its first certificate")]
    Mismatch,
    /// The certificate forbids signing.
    #[error("the key usage of its certificate lacks digitalSignature")]
    KeyUsage,
    /// Envoy needs an OCSP response for such a certificate, and gets none.
    #[error("its certificate requires OCSP stapling (Must-Staple), which a gateway cannot do")]
    MustStaple,
}

/// Whether a certificate has the extension "TLS Feature" with `status_request`.
fn must_staple(certificate: &X509Certificate<'_>) -> bool {
    const TLS_FEATURE: &str = "1.3.6.1.5.5.7.1.24";
    const STATUS_REQUEST: [u8; 3] = [2, 1, 5];
    let mut extensions = certificate.extensions().iter();
    extensions.any(|extension| {
        extension.oid.to_id_string() == TLS_FEATURE
            && extension.value.windows(3).any(|it| it == STATUS_REQUEST)
    })
}

/// Splits a PEM text with a private key and a certificate chain, of which the server's own
/// certificate comes first.
///
/// # Errors
/// Envoy would not load it.
pub fn server_bundle(pem: &str) -> Result<(ServerKey, PemPair), BundleFlaw> {
    let chain = parse_chain(pem)
        .and_then(|_| certificates_der(pem))
        .map_err(|_| BundleFlaw::NoCertificate)?;
    if PrivateKeyDer::pem_slice_iter(pem.as_bytes())
        .take(2)
        .count()
        != 1
    {
        return Err(BundleFlaw::KeyCount);
    }
    let pair = PemPair::from_bundle(pem).map_err(|_| BundleFlaw::KeyCount)?;
    let (_, leaf) = chain
        .first()
        .and_then(|der| X509Certificate::from_der(der).ok())
        .ok_or(BundleFlaw::NoCertificate)?;
    let key = match &leaf.public_key().algorithm.algorithm {
        oid if *oid == OID_PKCS1_RSAENCRYPTION => ServerKey::Rsa,
        oid if *oid == OID_KEY_TYPE_EC_PUBLIC_KEY => ServerKey::Ecdsa,
        _ => return Err(BundleFlaw::KeyType),
    };
    if !key_matches(&pair.cert_pem, &pair.key_pem).map_err(|_| BundleFlaw::KeyType)? {
        return Err(BundleFlaw::Mismatch);
    }
    if forbids_handshakes(&pair.cert_pem) {
        Err(BundleFlaw::KeyUsage)
    } else if must_staple(&leaf) {
        Err(BundleFlaw::MustStaple)
    } else {
        Ok((key, pair))
    }
}
