//! Clients that have to show a certificate.

use super::check_validity;
use crate::{Error, Result, cert::bundle_der, parse_certificate};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use std::{sync::Arc, time::SystemTime};

#[derive(Debug)]
struct Clients {
    own: Vec<CertificateDer<'static>>,
    webpki: Arc<dyn ClientCertVerifier>,
}

/// Lets in clients whose certificate was issued by, or is, one of these (PEM). kumactl makes
/// self-signed ones, which webpki takes for CAs and refuses.
///
/// # Errors
/// The text has no certificate that can be read.
pub fn client_verifier(bundle: &str) -> Result<Arc<dyn ClientCertVerifier>> {
    let own = bundle_der(bundle)?;
    let webpki = webpki_verifier(own.clone())?;
    Ok(Arc::new(Clients { own, webpki }))
}

fn webpki_verifier(roots: Vec<CertificateDer<'static>>) -> Result<Arc<dyn ClientCertVerifier>> {
    let mut anchors = RootCertStore::empty();
    anchors.add_parsable_certificates(roots);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    WebPkiClientVerifier::builder_with_provider(Arc::new(anchors), provider)
        .build()
        .map_err(|e| Error::Certificate(e.to_string()))
}

/// Whether Envoy takes a chain (PEM, leaf first) for one of a trust domain with this bundle: it has
/// to end in a root that is in the bundle. Another certificate there is a link on the way, and no
/// end of it.
///
/// # Errors
/// It does not; why.
pub fn check_member(bundle: &str, chain: &str, now: SystemTime) -> Result<()> {
    let bad = |e: &dyn std::fmt::Display| Error::Certificate(e.to_string());
    let is_root = |der: &CertificateDer<'_>| parse_certificate(der).is_ok_and(|c| c.is_self_issued);
    let (roots, links): (Vec<_>, Vec<_>) = bundle_der(bundle)?.into_iter().partition(is_root);
    if roots.is_empty() {
        return Err(bad(&"no root CA is trusted: one that signed itself has \
                         to be among the trusted certificates"));
    }
    let verifier = webpki_verifier(roots)?;
    let mut chain = bundle_der(chain)?.into_iter();
    let leaf = chain.next().ok_or(Error::NoPem("certificate"))?;
    let links: Vec<_> = chain.chain(links).collect();
    let now = now
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_err(|_| Error::Time)?;
    verifier
        .verify_client_cert(&leaf, &links, UnixTime::since_unix_epoch(now))
        .map(drop)
        .map_err(|e| match e {
            // The text is kept and compared: it does not say what time it is.
            rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. }) => {
                bad(&"it has ended")
            }
            rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext { .. }) => {
                bad(&"it is not valid yet")
            }
            _ => bad(&e),
        })
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Self-signed certificates have no subject: a client that goes by hints would send none.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        if self.own.contains(end_entity) {
            check_validity(end_entity, now)?;
            return Ok(ClientCertVerified::assertion());
        }
        self.webpki
            .verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

#[cfg(test)]
mod members {
    use super::*;
    use crate::{Ca, identity_ca, server_ca};
    use std::time::Duration;

    #[test]
    fn a_chain_ends_in_a_trusted_root() {
        let now = SystemTime::now();
        let root = identity_ca("root", now).unwrap();
        let other = identity_ca("m", now).unwrap();
        let below = server_ca("below", now).unwrap();
        let link = Ca::from_pair(&root)
            .unwrap()
            .vouch_for(&below, now)
            .unwrap();
        let leaf = |certs: &str, key: &str| {
            Ca::from_pem(certs, key)
                .unwrap()
                .identity_certificate("spiffe://m/a", Duration::from_secs(60), now)
                .unwrap()
                .chain_pem
        };
        let chain = leaf(&link, &below.key_pem);
        for certs in [link.clone(), format!("{link}{}", root.cert_pem)] {
            assert_eq!(
                leaf(&certs, &below.key_pem).matches("BEGIN").count(),
                2,
                "the root does not go with it"
            );
        }
        check_member(&root.cert_pem, &chain, now).unwrap();
        check_member(
            &format!("{}{link}{}", other.cert_pem, root.cert_pem),
            &chain,
            now,
        )
        .unwrap();
        assert!(
            check_member(&link, &chain, now)
                .unwrap_err()
                .to_string()
                .contains("root")
        );
        assert!(check_member(&other.cert_pem, &chain, now).is_err());
        check_member(&other.cert_pem, &leaf(&other.cert_pem, &other.key_pem), now).unwrap();
    }
}
