//! Certificate authorities and what they issue.

use crate::{
    Error, Renewal, Result,
    cert::{CertInfo, certificates_der, parse_certificate, private_key_der},
    key,
    signer::Signer,
};
use ikada_text::pem;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, string::Ia5String,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, SystemTime},
};
use time::OffsetDateTime;

/// Life of CAs and of our own server certificates: 10 years of 365 days.
pub const DEFAULT_CA_EXPIRY: Duration = Duration::from_secs(3650 * 24 * 3600);
/// Life of a workload certificate when `dpCert.rotation.expiration` is unset.
pub const DEFAULT_WORKLOAD_EXPIRY: Duration = Duration::from_secs(24 * 3600);
/// Common name of the CA of Envoy admin listeners.
pub const ADMIN_CA_COMMON_NAME: &str = "Envoy Admin CA";
/// Certificates are valid from this long before they are made, because the clock of a peer may be
/// behind. Kuma allows 10 s.
pub const CLOCK_SKEW: Duration = Duration::from_secs(5 * 60);
/// A CA with a life up to this keeps its true start, from which the warnings of its expiry are
/// computed.
const SHORT_CA_LIFE: Duration = Duration::from_secs(365 * 24 * 3600);

/// A certificate (or chain) and its private key.
#[derive(Clone, PartialEq, Eq)]
pub struct PemPair {
    /// `CERTIFICATE` blocks, leaf first.
    pub cert_pem: String,
    /// One private key block.
    pub key_pem: String,
}

impl std::fmt::Debug for PemPair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PemPair")
            .field("cert_pem", &self.cert_pem)
            .finish_non_exhaustive()
    }
}

impl PemPair {
    /// Certificate followed by key: the data of GlobalSecrets `envoy-admin-ca` and `inter-cp-ca`.
    pub fn bundle(&self) -> String {
        format!("{}{}", self.cert_pem, self.key_pem)
    }
    /// Takes a [`bundle`](Self::bundle) apart.
    ///
    /// # Errors
    /// A certificate or a key is missing or damaged.
    pub fn from_bundle(data: &str) -> Result<PemPair> {
        let cert_pem = certificates_der(data)?
            .iter()
            .map(|der| pem::encode("CERTIFICATE", der))
            .collect();
        Ok(PemPair {
            cert_pem,
            key_pem: key::private_pem(&private_key_der(data)?)?,
        })
    }

    /// This self-signed CA for another `life`, if it is due. It keeps its key and its subject, so
    /// the old and the new certificate verify the same leaves. A renewal only widens the validity,
    /// even if the clock is wrong.
    ///
    /// # Errors
    /// The pair is damaged, or the library cannot sign.
    pub fn renewed_ca(&self, life: Duration, now: SystemTime) -> Result<Option<PemPair>> {
        let chain = certificates_der(&self.cert_pem)?;
        let der = chain.first().ok_or(Error::NoPem("certificate"))?;
        let info = parse_certificate(der)?;
        if !(info.is_ca && info.is_self_issued && Renewal::of_internal(&info, life).is_due(now)) {
            return Ok(None);
        }

        let end = now.checked_add(life).ok_or(Error::Time)?;
        let mut params = empty_params();
        params.serial_number = Some(random_serial());
        params.not_before = OffsetDateTime::UNIX_EPOCH;
        params.not_after = seconds(end.max(info.not_after))?;
        Ok(Some(PemPair {
            cert_pem: Ca::from_pair(self)?.signer.sign_again(der, &params)?,
            key_pem: self.key_pem.clone(),
        }))
    }
}

/// A workload's identity.
#[derive(Clone)]
pub struct WorkloadCertificate {
    /// The leaf certificate, PEM, and for a MeshIdentity what leads from it to the root.
    pub chain_pem: String,
    /// PKCS#8 PEM of its P-256 key.
    pub key_pem: String,
    /// Start of validity: `now` − 5 min.
    pub not_before: SystemTime,
    /// End of validity: `now` + expiry.
    pub not_after: SystemTime,
    /// Serial number, lower-case hexadecimal.
    pub serial: String,
}

impl std::fmt::Debug for WorkloadCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WorkloadCertificate")
            .field("serial", &self.serial)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

/// A CA parsed once and used for many certificates.
#[derive(Debug)]
pub struct Ca {
    signer: Signer,
    info: CertInfo,
    /// Its certificates but the root, PEM.
    intermediates: String,
}

pub(crate) fn crypto(e: rcgen::Error) -> Error {
    Error::Crypto(e.to_string())
}

pub(crate) fn seconds(at: SystemTime) -> Result<OffsetDateTime> {
    let since = at
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_err(|_| Error::Time)?;
    let since = i64::try_from(since.as_secs()).map_err(|_| Error::Time)?;
    OffsetDateTime::from_unix_timestamp(since).map_err(|_| Error::Time)
}

/// Truncated to what a certificate holds: whole seconds.
fn instant(at: OffsetDateTime) -> SystemTime {
    let since = u64::try_from(at.unix_timestamp()).unwrap_or(0);
    SystemTime::UNIX_EPOCH
        .checked_add(Duration::from_secs(since))
        .unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Random in [2^126, 2^127): DER integers are signed, so with the first octet in 0x40..=0x7f all 16
/// octets are written as they are.
pub(crate) fn random_serial() -> SerialNumber {
    let mut bytes: [u8; 16] = crate::random();
    bytes[0] = (bytes[0] & 0x3f) | 0x40;
    SerialNumber::from_slice(&bytes)
}

pub(crate) fn validity(
    params: &mut CertificateParams,
    from: SystemTime,
    skew: Duration,
    to: SystemTime,
) -> Result<()> {
    params.not_before = seconds(from.checked_sub(skew).ok_or(Error::Time)?)?;
    params.not_after = seconds(to)?;
    Ok(())
}

/// A CA with a long life begins in 1970. Its copies are hard to replace, and so they are valid even
/// if the clock was ahead when it was created.
pub(crate) fn set_ca_validity(
    params: &mut CertificateParams,
    life: Duration,
    now: SystemTime,
) -> Result<()> {
    params.not_after = seconds(now.checked_add(life).ok_or(Error::Time)?)?;
    params.not_before = if life > SHORT_CA_LIFE {
        OffsetDateTime::UNIX_EPOCH
    } else {
        seconds(now.checked_sub(CLOCK_SKEW).ok_or(Error::Time)?)?
    };
    Ok(())
}

pub(crate) fn ascii(text: &str) -> Result<Ia5String> {
    Ia5String::try_from(text).map_err(|_| Error::Name(text.to_owned()))
}

pub(crate) fn empty_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
}

/// Gives a certificate a new P-256 key, and signs it with that.
pub(crate) fn self_signed(params: &CertificateParams) -> Result<PemPair> {
    let key = key::p256()?;
    Ok(PemPair {
        cert_pem: params.self_signed(&key).map_err(crypto)?.pem(),
        key_pem: key.serialize_pem(),
    })
}

pub(crate) fn server_names(names: &[String], addresses: &[IpAddr]) -> Result<Vec<SanType>> {
    let names = names.iter().map(|name| ascii(name).map(SanType::DnsName));
    let addresses = addresses.iter().map(|ip| Ok(SanType::IpAddress(*ip)));
    names.chain(addresses).collect()
}

/// Our own server certificate: self-signed P-256, empty subject, CA:TRUE (clients get it as their
/// CA bundle), SANs as given, valid from five minutes before `now` for ten years. (Kuma makes an
/// RSA key; the shape is otherwise its own.)
///
/// # Errors
/// A host name that is not ASCII.
pub fn self_signed_server(
    hostnames: &[String],
    ips: &[IpAddr],
    now: SystemTime,
) -> Result<PemPair> {
    let mut params = empty_params();
    let start = now.checked_sub(CLOCK_SKEW).ok_or(Error::Time)?;
    validity(
        &mut params,
        start,
        Duration::ZERO,
        start.checked_add(DEFAULT_CA_EXPIRY).ok_or(Error::Time)?,
    )?;
    params.serial_number = Some(random_serial());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.subject_alt_names = server_names(hostnames, ips)?;
    self_signed(&params)
}

fn root(
    common_name: &str,
    uri: Option<String>,
    serial: SerialNumber,
    rsa_bits: u32,
    expiry: Duration,
    now: SystemTime,
) -> Result<PemPair> {
    let mut params = empty_params();
    set_ca_validity(&mut params, expiry, now)?;
    params.serial_number = Some(serial);
    params
        .distinguished_name
        .push(DnType::OrganizationName, "Kuma");
    params
        .distinguished_name
        .push(DnType::OrganizationalUnitName, "Mesh");
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    if let Some(uri) = uri {
        params.subject_alt_names.push(SanType::URI(ascii(&uri)?));
    }

    if rsa_bits == 0 {
        return self_signed(&params);
    }
    let (key, key_pem) = key::rsa(rsa_bits)?;
    let cert = params.self_signed(&key).map_err(crypto)?;
    Ok(PemPair {
        cert_pem: cert.pem(),
        key_pem,
    })
}

/// Serial of Kuma's CAs of meshes: they are told apart by key, never by serial.
fn no_serial() -> SerialNumber {
    SerialNumber::from_slice(&[0])
}

/// The CA of a `builtin` backend: serial 0, `O=Kuma, OU=Mesh, CN=<mesh>`, URI SAN
/// `spiffe://<mesh>`, valid until `now` + `expiry`. `rsa_bits` 0 means a P-256 key,
/// which signs thirty times as fast as Kuma's default of RSA 2048; sizes that the library lacks are
/// rounded up (2048, 3072, 4096), and their keys take long to make.
///
/// # Errors
/// More than 4096 bits; a life beyond the year 9999.
pub fn builtin_ca(mesh: &str, rsa_bits: u32, expiry: Duration, now: SystemTime) -> Result<PemPair> {
    root(
        mesh,
        Some(format!("spiffe://{mesh}")),
        no_serial(),
        rsa_bits,
        expiry,
        now,
    )
}

/// The CA of the Envoy admin listeners: P-256, serial 0, `O=Kuma, OU=Mesh, CN=Envoy Admin CA`, ten
/// years.
///
/// # Errors
/// The library cannot make a key.
pub fn envoy_admin_ca(now: SystemTime) -> Result<PemPair> {
    root(
        ADMIN_CA_COMMON_NAME,
        None,
        no_serial(),
        0,
        DEFAULT_CA_EXPIRY,
        now,
    )
}

/// The CA that the control plane makes for a MeshIdentity: as that of a mesh with the name of the
/// trust domain, with a random serial and a P-256 key, for ten years.
///
/// # Errors
/// A trust domain that is not ASCII.
pub fn identity_ca(trust_domain: &str, now: SystemTime) -> Result<PemPair> {
    root(
        trust_domain,
        Some(format!("spiffe://{trust_domain}")),
        random_serial(),
        0,
        DEFAULT_CA_EXPIRY,
        now,
    )
}

/// The URI SANs of a [workload certificate](Ca::workload_certificate).
pub fn workload_uris(
    mesh: &str,
    services: &BTreeSet<String>,
    tags: &BTreeMap<String, BTreeSet<String>>,
) -> Vec<String> {
    let of_tags = tags.iter().flat_map(|(tag, values)| {
        values
            .iter()
            .map(move |value| format!("kuma://{tag}/{value}"))
    });
    services
        .iter()
        .map(|service| format!("spiffe://{mesh}/{service}"))
        .chain(of_tags)
        .collect()
}

impl Ca {
    /// The URI by which the certificate of an admin listener names its proxy.
    pub fn admin_identity(kind: &str, mesh: &str, name: &str) -> String {
        format!(
            "ikada://proxy/{kind}/{}/{}",
            mesh.escape_default(),
            name.escape_default()
        )
    }

    /// Parses certificate chain and key. Certificates are signed in the name of the chain's first
    /// certificate.
    ///
    /// # Errors
    /// Either text is damaged, or the key is not the first certificate's.
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Ca> {
        let key = key::signing_key(key_pem)?;
        let chain = certificates_der(cert_pem)?;
        let first = chain.first().ok_or(Error::NoPem("certificate"))?;
        let info = parse_certificate(first)?;
        if key.subject_public_key_info() != info.public_key {
            return Err(Error::Mismatch);
        }
        let signer = Signer::new(first, key)?;
        let is_root = |der: &[u8]| parse_certificate(der).is_ok_and(|c| c.is_self_issued);
        let intermediates = chain
            .iter()
            .filter(|der| !is_root(der))
            .map(|der| pem::encode("CERTIFICATE", der))
            .collect();
        Ok(Ca {
            signer,
            info,
            intermediates,
        })
    }

    /// From a [`PemPair`].
    ///
    /// # Errors
    /// As [`from_pem`](Self::from_pem).
    pub fn from_pair(pair: &PemPair) -> Result<Ca> {
        Ca::from_pem(&pair.cert_pem, &pair.key_pem)
    }

    /// What the CA's own certificate says.
    pub fn info(&self) -> &CertInfo {
        &self.info
    }

    /// Signs a certificate and returns it as PEM.
    pub(crate) fn sign(
        &self,
        params: &CertificateParams,
        public_key: &impl PublicKeyData,
    ) -> Result<String> {
        self.signer.sign(params, public_key)
    }

    pub(crate) fn issue(&self, mut params: CertificateParams) -> Result<(String, String, String)> {
        let serial = random_serial();
        let hex = hex::encode(serial.to_bytes());
        params.serial_number = Some(serial);
        params.use_authority_key_identifier_extension = true;
        // An X509-SVID must have basic constraints with `cA: false`.
        params.is_ca = IsCa::ExplicitNoCa;
        let key = key::p256()?;
        Ok((self.sign(&params, &key)?, key.serialize_pem(), hex))
    }

    /// The identity of a data plane proxy: a P-256 leaf with empty subject and URI SANs
    /// `spiffe://<mesh>/<service>` for each service (sorted), then `kuma://<tag>/<value>` for every
    /// tag and value (sorted). `services` are the values of `kuma.io/service`, or the label
    /// `kuma.io/workload` for a proxy without one; `tags` is the proxy's tag set. Key usage
    /// keyEncipherment, keyAgreement, digitalSignature; extended key usage serverAuth and
    /// clientAuth. A life beyond the year 9999 ends with the CA's.
    ///
    /// # Errors
    /// A tag that is not ASCII; a clock before 1970.
    pub fn workload_certificate(
        &self,
        mesh: &str,
        services: &BTreeSet<String>,
        tags: &BTreeMap<String, BTreeSet<String>>,
        expiry: Duration,
        now: SystemTime,
    ) -> Result<WorkloadCertificate> {
        self.certificate_of(&workload_uris(mesh, services, tags), expiry, now)
    }

    /// The certificate of a workload with a MeshIdentity: the same with its SPIFFE id and no other
    /// name. The CA's own follow it, unless that is a root: Envoy needs all up to the root.
    ///
    /// # Errors
    /// An id that is not ASCII; a clock before 1970.
    pub fn identity_certificate(
        &self,
        spiffe_id: &str,
        expiry: Duration,
        now: SystemTime,
    ) -> Result<WorkloadCertificate> {
        self.chained_certificate(&[spiffe_id.to_owned()], expiry, now)
    }

    /// A certificate with these URIs, followed by the CA's own up to the root.
    ///
    /// # Errors
    /// A URI is not ASCII, or the clock is before 1970.
    pub fn chained_certificate(
        &self,
        uris: &[String],
        expiry: Duration,
        now: SystemTime,
    ) -> Result<WorkloadCertificate> {
        let mut certificate = self.certificate_of(uris, expiry, now)?;
        certificate.chain_pem.push_str(&self.intermediates);
        Ok(certificate)
    }

    /// A certificate with these URIs alone.
    ///
    /// # Errors
    /// A URI is not ASCII, or the clock is before 1970.
    pub fn certificate_of(
        &self,
        uris: &[String],
        expiry: Duration,
        now: SystemTime,
    ) -> Result<WorkloadCertificate> {
        let mut params = empty_params();
        // A life that no certificate can hold must not leave a whole mesh without identities:
        // nothing outlives its CA usefully.
        let end = now
            .checked_add(expiry)
            .filter(|end| seconds(*end).is_ok())
            .unwrap_or(self.info.not_after);
        validity(&mut params, now, CLOCK_SKEW, end)?;
        let not_before = instant(params.not_before);
        let not_after = instant(params.not_after);
        for uri in uris {
            params.subject_alt_names.push(SanType::URI(ascii(uri)?));
        }
        params.key_usages = vec![
            KeyUsagePurpose::KeyEncipherment,
            KeyUsagePurpose::KeyAgreement,
            KeyUsagePurpose::DigitalSignature,
        ];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let (chain_pem, key_pem, serial) = self.issue(params)?;
        Ok(WorkloadCertificate {
            chain_pem,
            key_pem,
            not_before,
            not_after,
            serial,
        })
    }

    /// Server certificate of a proxy's admin listener: P-256, SANs = `addresses` (IPs as IP, URIs
    /// as URI, others as DNS names), serverAuth. Call it on the Envoy admin CA.
    ///
    /// # Errors
    /// An address that is not ASCII.
    pub fn admin_server_certificate(&self, addresses: &[String]) -> Result<PemPair> {
        self.admin_certificate(addresses, ExtendedKeyUsagePurpose::ServerAuth)
    }

    /// Client certificate with which the control plane calls admin listeners: DNS SAN `kuma-cp`,
    /// clientAuth.
    ///
    /// # Errors
    /// The library cannot sign.
    pub fn admin_client_certificate(&self) -> Result<PemPair> {
        self.admin_certificate(&["kuma-cp".to_owned()], ExtendedKeyUsagePurpose::ClientAuth)
    }

    /// It has the dates of its CA and is replaced with it, so it depends on no node's clock.
    fn admin_certificate(
        &self,
        names: &[String],
        usage: ExtendedKeyUsagePurpose,
    ) -> Result<PemPair> {
        let mut params = empty_params();
        params.not_before = seconds(self.info.not_before.max(SystemTime::UNIX_EPOCH))?;
        params.not_after = seconds(self.info.not_after)?;
        for name in names {
            params.subject_alt_names.push(match name.parse::<IpAddr>() {
                Ok(ip) => SanType::IpAddress(ip),
                Err(_) if name.contains("://") => SanType::URI(ascii(name)?),
                Err(_) => SanType::DnsName(ascii(name)?),
            });
        }
        params.key_usages = vec![
            KeyUsagePurpose::KeyEncipherment,
            KeyUsagePurpose::DigitalSignature,
        ];
        params.extended_key_usages = vec![usage];
        let (cert_pem, key_pem, _) = self.issue(params)?;
        Ok(PemPair { cert_pem, key_pem })
    }
}
