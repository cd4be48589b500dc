//! The key of an ingress, and TLS 1.3 with raw public keys (RFC 7250), which needs no clock.
//!
//! The dialler accepts only the key in its plan. The open side lets any key finish the handshake,
//! and checks it against the zone that the first message names. It can then say why it rejects one.

use anyhow::Context as _;
use ikada_model::tunnel::alpn_protocol;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
    client::{
        AlwaysResolvesClientRawPublicKeys, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{
        CryptoProvider, WebPkiSupportedAlgorithms,
        aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256, verify_tls13_signature_with_raw_key,
    },
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime},
    server::{
        AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};
use std::{io, path::Path, sync::Arc};
use tokio_rustls::{TlsAcceptor, TlsConnector};

const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP256_SHA256;

pub(crate) struct Identity {
    /// The name of its public key in plans and reports.
    pub key: String,
    pair: Arc<CertifiedKey>,
    provider: Arc<CryptoProvider>,
}

/// The name of a public key in plans and reports.
pub(crate) fn key_name(public_key: &[u8]) -> String {
    hex::encode(ikada_pki::sha256(public_key))
}

impl Identity {
    pub fn load_or_create(file: &Path) -> anyhow::Result<Identity> {
        let read = || match ikada_fs::read_text(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let pem = ikada_pki::generate_key()?;
                ikada_fs::atomic::write_private(file, pem.as_bytes())?;
                Identity::from_pem(&pem)
            }
            pem => Identity::from_pem(&pem?),
        };
        read().with_context(|| format!("cannot use the tunnels' key {}", file.display()))
    }

    fn from_pem(pem: &str) -> anyhow::Result<Identity> {
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        // Processors have instructions for SHA-256, but few for the default's SHA-384.
        provider.cipher_suites = vec![TLS13_AES_128_GCM_SHA256];

        let private = ikada_pki::private_key_der(pem)?;
        let signer = provider.key_provider.load_private_key(private)?;
        anyhow::ensure!(
            signer.choose_scheme(&[SCHEME]).is_some(),
            "it is not a P-256 key"
        );

        let public = signer
            .public_key()
            .context("it has no public key")?
            .to_vec();
        Ok(Identity {
            key: key_name(&public),
            pair: Arc::new(CertifiedKey::new(vec![public.into()], signer)),
            provider: Arc::new(provider),
        })
    }

    pub fn acceptor(&self) -> Result<TlsAcceptor, Error> {
        let own = AlwaysResolvesServerRawPublicKeys::new(self.pair.clone());
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(self.verifier(None))
            .with_cert_resolver(Arc::new(own));
        config.alpn_protocols = vec![alpn_protocol(&self.key).into_bytes()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config).into())
    }

    /// Dials the open ingress with this key.
    pub fn connector(&self, key: &str) -> Result<TlsConnector, Error> {
        let own = AlwaysResolvesClientRawPublicKeys::new(self.pair.clone());
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(self.verifier(Some(key)))
            .with_client_cert_resolver(Arc::new(own));
        config.alpn_protocols = vec![alpn_protocol(key).into_bytes()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config).into())
    }

    fn verifier(&self, server_key: Option<&str>) -> Arc<RawKeyVerifier> {
        Arc::new(RawKeyVerifier {
            server_key: server_key.map(str::to_owned),
            algorithms: self.provider.signature_verification_algorithms,
        })
    }
}

#[derive(Debug)]
struct RawKeyVerifier {
    server_key: Option<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl RawKeyVerifier {
    fn verify_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }
}

impl ServerCertVerifier for RawKeyVerifier {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.server_key != Some(key_name(key)) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SCHEME]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for RawKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SCHEME]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
