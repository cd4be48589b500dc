//! Mutual TLS for the benchmark's clients, and among etcd's members. Like our peers, all use
//! TLS 1.3 and P-256.

use anyhow::{Context, Result};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio_rustls::{
    TlsAcceptor, TlsConnector,
    rustls::{
        ClientConfig, RootCertStore, ServerConfig,
        crypto::{CryptoProvider, aws_lc_rs},
        pki_types::{CertificateDer, PrivateKeyDer},
        server::WebPkiClientVerifier,
        version::TLS13,
    },
};

/// The files of a CA, and of one certificate for 127.0.0.1 that servers and clients share.
#[derive(Clone, Debug, clap::Args)]
pub struct Certificates {
    /// The directory with ca.pem, cert.pem and key.pem.
    #[arg(long = "certificates")]
    dir: String,
}

impl Certificates {
    pub fn create(dir: &Path) -> Result<Certificates> {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "Benchmark");
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&key, &ca)?;

        let dir = dir.to_str().context("the directory's name is not UTF-8")?;
        let files = Certificates {
            dir: dir.to_owned(),
        };
        fs::write(files.ca_file(), ca.pem())?;
        fs::write(files.certificate_file(), certificate.pem())?;
        fs::write(files.key_file(), key.serialize_pem())?;
        Ok(files)
    }

    /// The arguments that pass these files to a child process.
    pub fn flags(&self) -> [&str; 2] {
        ["--certificates", &self.dir]
    }

    pub fn ca_file(&self) -> PathBuf {
        Path::new(&self.dir).join("ca.pem")
    }

    pub fn certificate_file(&self) -> PathBuf {
        Path::new(&self.dir).join("cert.pem")
    }

    pub fn key_file(&self) -> PathBuf {
        Path::new(&self.dir).join("key.pem")
    }

    fn roots(&self) -> Result<Arc<RootCertStore>> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read_chain(&self.ca_file())?);
        Ok(Arc::new(roots))
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>> {
        let pem = fs::read_to_string(self.key_file())?;
        Ok(ikada_pki::private_key_der(&pem)?)
    }

    pub fn connector(&self) -> Result<TlsConnector> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(self.roots()?)
            .with_client_auth_cert(read_chain(&self.certificate_file())?, self.key()?)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config).into())
    }

    pub fn acceptor(&self) -> Result<TlsAcceptor> {
        let clients =
            WebPkiClientVerifier::builder_with_provider(self.roots()?, provider()).build()?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(clients)
            .with_single_cert(read_chain(&self.certificate_file())?, self.key()?)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config).into())
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn read_chain(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    Ok(ikada_pki::certificates_der(&fs::read_to_string(file)?)?)
}
