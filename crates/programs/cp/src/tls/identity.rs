//! What a server shows to its clients.

use anyhow::{Context, Result, anyhow};
use ikada_config::{Takeover, TlsFiles, TlsRules};
use ikada_pki::{CertInfo, tls::ServerCas};
use parking_lot::Mutex;
use std::{collections::BTreeSet, fmt, net::IpAddr, path::Path, sync::Arc};
use tokio::sync::watch;
use tokio_rustls::rustls::{
    ServerConfig, SignatureAlgorithm,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::CertifiedKey,
};

/// Further names that clients dial are not noted. Only a wildcard covers so many.
const MAX_DIALLED_NAMES: usize = 1000;

tokio::task_local! {
    /// The local address of the socket whose handshake runs. rustls does not tell its resolver.
    pub static LOCAL_ADDRESS: Option<IpAddr>;
}

/// A certificate chain with its key, ready to be shown.
pub struct Certificate {
    key: Arc<CertifiedKey>,
    /// What a proxy that brings no CA is told to trust (PEM).
    pub anchor_pem: String,
    /// The issuer as it was before its renewals. Enrollment tokens have the hash of this text.
    /// Enrolled proxies and zones read only its key and its subject, which a renewal keeps.
    pub pinned_pem: String,
    /// The CAs of the cluster's servers, if one of them has issued it.
    pub cas: Option<ServerCas>,
    /// Their id, once a rotation has changed them. Each poll of a sidecar is answered with it.
    pub changed_cas_id: Option<String>,
    /// What the server's own certificate says; `None` when only rustls can read it.
    pub info: Option<CertInfo>,
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider())
}

/// What clients must trust to accept an operator's chain. Anybody may download this text.
fn anchor_of(chain_pem: &str, chain: &[CertificateDer<'_>], leaf: Option<&CertInfo>) -> String {
    // A bootstrap request is rejected if its CA file begins with a certificate that is no CA.
    let skips_leaf =
        chain.len() > 1 && leaf.is_some_and(|leaf| leaf.has_basic_constraints && !leaf.is_ca);
    if !skips_leaf && !chain_pem.contains("PRIVATE KEY") {
        // Enrollment tokens have the hash of this exact text.
        return chain_pem.to_owned();
    }
    chain
        .iter()
        .skip(usize::from(skips_leaf))
        .map(|certificate| ikada_pki::certificate_pem(certificate))
        .collect()
}

impl Certificate {
    /// From PEM texts. Proxies are told to trust `anchor`, or else the CAs of the chain.
    pub fn new(chain_pem: &str, key_pem: &str, anchor_pem: Option<&str>) -> Result<Certificate> {
        let chain = CertificateDer::pem_slice_iter(chain_pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|e| anyhow!("not a PEM certificate: {e}"))?;
        let info = ikada_pki::parse_certificate(
            chain.first().context("no certificate in PEM form found")?,
        )
        .ok();
        let anchor_pem = match anchor_pem {
            Some(given) => given.to_owned(),
            None => anchor_of(chain_pem, &chain, info.as_ref()),
        };
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
            .map_err(|e| anyhow!("not a PEM private key: {e}"))?;
        let key =
            Arc::new(CertifiedKey::from_der(chain, key, &provider()).map_err(|e| anyhow!("{e}"))?);
        Ok(Certificate {
            key,
            pinned_pem: anchor_pem.clone(),
            anchor_pem,
            cas: None,
            changed_cas_id: None,
            info,
        })
    }

    /// Notes that one of the cluster's CAs has issued it.
    pub(super) fn set_cas(&mut self, cas: ServerCas) {
        self.changed_cas_id = cas.have_changed().then(|| cas.id());
        self.cas = Some(cas);
    }

    /// From files of the operator. Errors name them.
    pub fn read(files: &TlsFiles) -> Result<Certificate> {
        let cert = read(&files.cert)?;
        let key = read(&files.key)?;
        Certificate::new(&cert, &key, None).with_context(|| {
            format!(
                "certificate {} with key {}",
                files.cert.display(),
                files.key.display()
            )
        })
    }

    /// Whether both present the same certificates.
    pub fn has_chain_of(&self, other: &Certificate) -> bool {
        self.key.cert == other.key.cert
    }

    /// The certificates that it presents.
    pub fn chain_pem(&self) -> String {
        let chain = self.key.cert.iter();
        chain.map(|it| ikada_pki::certificate_pem(it)).collect()
    }

    /// The server's own certificate, as DER.
    pub fn leaf(&self) -> &[u8] {
        self.key.cert.first().map_or(&[], |leaf| leaf)
    }
}

/// The names and addresses of a server's certificates that clients have dialled since its start.
#[derive(Clone, Default)]
pub(super) struct DialledNames(Arc<Mutex<BTreeSet<String>>>);

impl DialledNames {
    /// A client that dials an address sends no name. It stands for the socket's address if the
    /// certificate has that. Otherwise it came through a translation, and stands for all addresses.
    fn note(&self, server_name: &str, certificate: &CertInfo) {
        let mut names = self.0.lock();
        if server_name.is_empty() {
            let local = LOCAL_ADDRESS.try_with(|it| *it).ok().flatten();
            let local = local.map(|it| it.to_canonical().to_string());
            match local.filter(|it| certificate.covers_host(it)) {
                Some(address) => names.extend([address]),
                None => names.extend(certificate.ip_addresses.iter().map(ToString::to_string)),
            }
        } else if names.len() < MAX_DIALLED_NAMES && certificate.covers_host(server_name) {
            names.insert(server_name.to_owned());
        }
    }

    pub(super) fn list(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }
}

/// The certificate of a server, as it is now: it may be renewed while the server runs.
#[derive(Clone)]
pub struct Identity {
    own: watch::Receiver<Option<Arc<Certificate>>>,
    /// Kuma's certificate, for the clients that dial Kuma's name.
    kumas: Option<(Arc<Takeover>, Arc<Certificate>)>,
    pub(super) dialled: DialledNames,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Identity").field(&self.names()).finish()
    }
}

fn read(path: &Path) -> Result<String> {
    ikada_fs::read_text(path).with_context(|| format!("cannot read {}", path.display()))
}

impl Identity {
    /// One that is given later, through the sender.
    pub fn pending() -> (watch::Sender<Option<Arc<Certificate>>>, Identity) {
        let (to, own) = watch::channel(None);
        let identity = Identity {
            own,
            kumas: None,
            dialled: DialledNames::default(),
        };
        (to, identity)
    }
    /// Adds the certificate of the Kuma that this control plane replaces, if it replaces one.
    pub fn with_takeover(mut self, takeover: Option<&Takeover>) -> Result<Identity> {
        if let Some(takeover) = takeover {
            let file = |name: &str| read(&takeover.cert_dir.join(name));
            let ca = file("ca.crt")?;
            let certificate = Certificate::new(&file("tls.crt")?, &file("tls.key")?, Some(&ca))
                .context("runtime.kubernetes.takeover.certDir")?;
            self.kumas = Some((Arc::new(takeover.clone()), Arc::new(certificate)));
        }
        Ok(self)
    }
    /// What is shown now to a client that dials this host.
    pub fn for_host(&self, host: &str) -> Option<Arc<Certificate>> {
        match &self.kumas {
            Some((takeover, certificate)) if takeover.is_host(host) => Some(certificate.clone()),
            _ => self.current(),
        }
    }
    /// What is shown now.
    pub fn current(&self) -> Option<Arc<Certificate>> {
        self.own.borrow().clone()
    }
    /// Names and addresses that the certificate of now is for.
    pub fn names(&self) -> Vec<String> {
        self.current()
            .and_then(|c| c.info.as_ref().map(CertInfo::sans))
            .unwrap_or_default()
    }
    /// Until there is something to show. False: there never will be.
    pub async fn given(&self) -> bool {
        self.own.clone().wait_for(Option::is_some).await.is_ok()
    }
    /// Settings of a listener; offers HTTP/2 and HTTP/1.1.
    ///
    /// # Errors
    /// The rules leave no cipher suite for this certificate.
    pub fn server(&self, rules: &TlsRules) -> Result<Arc<ServerConfig>> {
        // Those that are given later are issued by this node.
        let key = self
            .current()
            .map_or(SignatureAlgorithm::ECDSA, |c| c.key.key.algorithm());
        let mut server = rules.server(Arc::new(self.clone()), key)?;
        // No resumption: a proxy keeps its connection, so what is remembered for it would be for
        // nothing, and ten thousand of them fit no cache.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Arc::new(server))
    }
}

impl ResolvesServerCert for Identity {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default();
        let certificate = self.for_host(host)?;
        if let Some(info) = &certificate.info {
            self.dialled.note(host, info);
        }
        Some(certificate.key.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::{Certificate, DialledNames, LOCAL_ADDRESS, ServerCas};
    use ikada_pki::{Ca, certificates_der, parse_chain, self_signed_server, server_ca};
    use std::time::{Duration, SystemTime};

    #[test]
    fn the_cas_have_an_id_for_polls_only_once_a_rotation_has_begun() {
        let now = SystemTime::now();
        let [old, new] = ["old", "new"].map(|name| server_ca(name, now).unwrap().cert_pem);
        let pair = self_signed_server(&["cp".to_owned()], &[], now).unwrap();
        let mut certificate = Certificate::new(&pair.cert_pem, &pair.key_pem, None).unwrap();

        for (trusted, withdrawn, has_changed) in [
            (old.clone(), String::new(), false),
            (format!("{old}{new}"), String::new(), true),
            (new, old, true),
        ] {
            let cas = ServerCas { trusted, withdrawn };
            certificate.set_cas(cas.clone());

            assert_eq!(certificate.changed_cas_id, has_changed.then(|| cas.id()));
            assert_eq!(certificate.cas, Some(cas));
        }
    }

    #[test]
    fn a_client_without_a_name_stands_for_the_sockets_address_or_else_for_all() {
        let all = ["192.0.2.1", "192.0.2.2"];
        let addresses = all.map(|it| it.parse().unwrap());
        let pair = self_signed_server(&["cp".to_owned()], &addresses, SystemTime::now()).unwrap();
        let certificate = parse_chain(&pair.cert_pem).unwrap().remove(0);
        let dialled_at = |local: &str| {
            let dialled = DialledNames::default();
            LOCAL_ADDRESS.sync_scope(local.parse().ok(), || dialled.note("", &certificate));
            dialled.list()
        };

        assert_eq!(dialled_at("192.0.2.1"), ["192.0.2.1"]);
        assert_eq!(dialled_at("::ffff:192.0.2.1"), ["192.0.2.1"]);
        assert_eq!(dialled_at("10.0.0.1"), all);
    }

    #[test]
    fn clients_get_the_cas_of_a_chain_and_never_a_key_from_its_file() {
        let now = SystemTime::now();
        let root = server_ca("test", now).unwrap();
        let leaf = Ca::from_pem(&root.cert_pem, &root.key_pem)
            .unwrap()
            .server_certificate(&["cp".to_owned()], &[], Duration::from_secs(3600), now)
            .unwrap();
        let issued = format!("{}{}{}", leaf.cert_pem, root.cert_pem, leaf.key_pem);
        let self_signed = format!("{}{}", root.key_pem, root.cert_pem);
        for file in [issued, self_signed] {
            let anchor = Certificate::new(&file, &file, None).unwrap().anchor_pem;
            assert!(!anchor.contains("PRIVATE KEY"));
            assert_eq!(
                certificates_der(&anchor).unwrap(),
                certificates_der(&root.cert_pem).unwrap()
            );
        }
    }
}
