//! The TLS settings of a server: `tlsMinVersion`, `tlsMaxVersion`, `tlsCipherSuites` of the server
//! and of `general`, of which the stricter one counts, and certificates of clients.

use super::load::Values;
use anyhow::{Context, Result, bail};
use std::{ffi::OsStr, fs, net::IpAddr, path::Path, sync::Arc};
use tokio_rustls::rustls::{
    ProtocolVersion, ServerConfig, SignatureAlgorithm, SupportedCipherSuite,
    SupportedProtocolVersion,
    crypto::{CryptoProvider, aws_lc_rs},
    server::{ResolvesServerCert, danger::ClientCertVerifier},
    version::{TLS12, TLS13},
};

/// Rules of one server.
#[derive(Clone, Debug)]
pub struct TlsRules {
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    /// Clients have to show a certificate that this accepts.
    clients: Option<Arc<dyn ClientCertVerifier>>,
    /// For errors.
    section: &'static str,
}

fn version(v: &Values, key: &str) -> Result<Option<u16>> {
    match v.text(key).as_str() {
        "" => Ok(None),
        "TLSv1_2" => Ok(Some(2)),
        // What is older is never spoken: a lower bound there allows nothing more.
        "TLSv1_0" | "TLSv1_1" if key.ends_with("tlsMinVersion") => Ok(Some(2)),
        "TLSv1_3" => Ok(Some(3)),
        other => bail!(
            "{key}{}: {other:?} is not supported, use \"TLSv1_2\" or \"TLSv1_3\"",
            v.origin(key)
        ),
    }
}

/// As Go names it.
fn name(suite: &SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replacen("TLS13_", "TLS_", 1)
}

/// Suites that Go knows and this server never offers, as they give up secrecy or integrity.
fn is_weak(name: &str) -> bool {
    name.starts_with("TLS_RSA_WITH_")
        || (name.starts_with("TLS_ECDHE_") && (name.contains("_CBC_") || name.contains("_RC4_")))
}

/// Takes away what a list does not name. As in Go, one that names no suite of TLS 1.3 says nothing
/// of that version.
fn restrict(v: &mut Values, key: &str, all: &mut Vec<SupportedCipherSuite>) -> Result<()> {
    let listed = v.list(key).unwrap_or_default();
    if listed.is_empty() {
        return Ok(());
    }
    let known: Vec<String> = aws_lc_rs::ALL_CIPHER_SUITES.iter().map(name).collect();
    // Go has an older name for one of them.
    let wanted: Vec<String> = listed
        .iter()
        .map(|n| {
            if n.ends_with("_CHACHA20_POLY1305") {
                format!("{n}_SHA256")
            } else {
                n.clone()
            }
        })
        .collect();
    // A FIPS build offers fewer suites than it knows.
    let offered: Vec<String> = aws_lc_rs::DEFAULT_CIPHER_SUITES.iter().map(name).collect();
    for name in wanted.iter().filter(|n| !offered.contains(n)) {
        if !is_weak(name) && !known.contains(name) {
            bail!(
                "{key}{}: {name:?} is not supported, use some of {}",
                v.origin(key),
                offered.join(", ")
            );
        }
        let flaw = if is_weak(name) {
            "weak"
        } else {
            "not approved by FIPS"
        };
        let warning = format!("{key}{}: {name} is {flaw} and never offered", v.origin(key));
        // "general" is read for every server.
        if !v.warnings.contains(&warning) {
            v.warnings.push(warning);
        }
    }
    let is_13 = |suite: &SupportedCipherSuite| suite.tls13().is_some();
    let names_13 = aws_lc_rs::ALL_CIPHER_SUITES
        .iter()
        .any(|s| is_13(s) && wanted.contains(&name(s)));
    all.retain(|s| wanted.contains(&name(s)) || (is_13(s) && !names_13));
    Ok(())
}

impl TlsRules {
    /// Of the settings below `section`.
    pub(super) fn read(v: &mut Values, section: &'static str) -> Result<TlsRules> {
        let key = |section: &str, name: &str| format!("{section}.{name}");
        let of = |name: &str| -> Result<[Option<u16>; 2]> {
            Ok([
                version(v, &key("general", name))?,
                version(v, &key(section, name))?,
            ])
        };
        let least = of("tlsMinVersion")?
            .into_iter()
            .flatten()
            .max()
            .unwrap_or(2);
        let most = of("tlsMaxVersion")?
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(3);
        if least > most {
            bail!(
                "{section}: tlsMinVersion is above tlsMaxVersion (those of \"general\" count \
                 too): no client could connect"
            );
        }
        let mut provider = aws_lc_rs::default_provider();
        for section in ["general", section] {
            restrict(
                v,
                &key(section, "tlsCipherSuites"),
                &mut provider.cipher_suites,
            )?;
        }
        let usable = |version: &SupportedProtocolVersion| {
            provider
                .cipher_suites
                .iter()
                .any(|s| s.version().version == version.version)
        };
        let versions: Vec<_> = [(2, &TLS12), (3, &TLS13)]
            .into_iter()
            .filter(|(n, v)| (least..=most).contains(n) && usable(v))
            .map(|(_, v)| v)
            .collect();
        if versions.is_empty() {
            bail!(
                "{section}: tlsCipherSuites leaves nothing for the versions that are allowed: no \
                 client could connect"
            );
        }
        Ok(TlsRules {
            provider: Arc::new(provider),
            versions,
            clients: None,
            section,
        })
    }

    /// Requires a client certificate if the setting `key` names the file of its CA.
    pub(super) fn with_client_ca(mut self, v: &Values, key: &str) -> Result<TlsRules> {
        if let Some(file) = v.optional(key) {
            let bundle = ikada_fs::read_text(file.as_ref())
                .with_context(|| format!("{key}{}: cannot read {file}", v.origin(key)))?;
            self.clients = Some(
                ikada_pki::tls::client_verifier(&bundle)
                    .with_context(|| format!("{key}{}", v.origin(key)))?,
            );
        }
        Ok(self)
    }

    /// With REST's settings about certificates of clients.
    pub(super) fn with_clients(mut self, v: &mut Values) -> Result<TlsRules> {
        const REQUIRE: &str = "apiServer.https.requireClientCert";
        const FILE: &str = "apiServer.https.tlsCaFile";
        const DIR: &str = "apiServer.auth.clientCertsDir";
        if !v.flag(REQUIRE) {
            for key in [FILE, DIR] {
                if v.optional(key).is_some() {
                    v.warnings.push(format!(
                        "{key}{} has no effect without {REQUIRE}",
                        v.origin(key)
                    ));
                }
            }
            return Ok(self);
        }
        let mut bundle = String::new();
        if let Some(file) = v.optional(FILE) {
            bundle = ikada_fs::read_text(file.as_ref())
                .with_context(|| format!("{FILE}{}: cannot read {file}", v.origin(FILE)))?;
        }
        if let Some(dir) = v.optional(DIR) {
            let failed = || format!("{DIR}{}: cannot read {dir}", v.origin(DIR));
            let mut files = fs::read_dir(&dir)
                .and_then(|all| {
                    all.map(|e| e.map(|e| e.path()))
                        .collect::<Result<Vec<_>, _>>()
                })
                .with_context(failed)?;
            files.sort();
            for file in files {
                let ends = |in_this: fn(&OsStr, &str) -> bool| {
                    file.extension()
                        .is_some_and(|e| ["pem", "crt"].iter().any(|known| in_this(e, known)))
                };
                if !ends(|e, known| e == known) {
                    // Nobody is let in by a file that has been lying there without effect.
                    if ends(|e, known| e.eq_ignore_ascii_case(known)) {
                        v.warnings.push(format!(
                            "{DIR}: {} is not read: only names that end in .pem or .crt, in lower \
                             case, are",
                            file.display()
                        ));
                    }
                    continue;
                }
                let read = |file: &Path| {
                    ikada_fs::read_text(file)
                        .with_context(|| format!("{DIR}: cannot read {}", file.display()))
                };
                bundle = bundle + "\n" + &read(&file)?;
            }
        }
        if bundle.trim().is_empty() {
            bail!(
                "{REQUIRE}{}: needs the certificates that are accepted, or their CA: {FILE} or \
                 {DIR}",
                v.origin(REQUIRE)
            );
        }
        if v.flag("apiServer.http.enabled")
            && v.text("apiServer.http.interface")
                .parse::<IpAddr>()
                .is_ok_and(|ip| !ip.is_loopback())
        {
            v.warnings.push(format!(
                "{REQUIRE} is about REST over TLS; the plain port asks for no certificate: see \
                 apiServer.http.enabled"
            ));
        }
        self.clients = Some(
            ikada_pki::tls::client_verifier(&bundle).with_context(|| format!("{FILE}, {DIR}"))?,
        );
        Ok(self)
    }

    /// Whether clients have to show a certificate.
    pub fn requires_client_certificate(&self) -> bool {
        self.clients.is_some()
    }

    /// Settings of a server that shows these certificates, whose key is of this kind.
    pub fn server(
        &self,
        certificates: Arc<dyn ResolvesServerCert>,
        key: SignatureAlgorithm,
    ) -> Result<ServerConfig> {
        let only_12 = self
            .versions
            .iter()
            .all(|v| v.version == ProtocolVersion::TLSv1_2);
        if only_12
            && !self.provider.cipher_suites.iter().any(|s| {
                s.version().version == ProtocolVersion::TLSv1_2
                    && s.usable_for_signature_algorithm(key)
            })
        {
            bail!(
                "{}: no suite of tlsCipherSuites fits the certificate, whose key is {key:?}: no \
                 client could connect",
                self.section
            );
        }
        let builder = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&self.versions)?;
        let builder = match &self.clients {
            Some(clients) => builder.with_client_cert_verifier(clients.clone()),
            None => builder.with_no_client_auth(),
        };
        Ok(builder.with_cert_resolver(certificates))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject};

    /// Versions and suites of a section.
    fn rules(
        section: &'static str,
        env: &[(&str, &str)],
    ) -> Result<(Vec<u16>, Vec<String>, usize)> {
        let mut v = Values::load(
            None,
            env.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())),
        )?;
        let rules = TlsRules::read(&mut v, section)?;
        let versions = rules
            .versions
            .iter()
            .map(|v| u16::from(v.version))
            .collect();
        Ok((
            versions,
            rules.provider.cipher_suites.iter().map(name).collect(),
            v.warnings.len(),
        ))
    }

    #[test]
    fn the_stricter_of_both_settings_counts() {
        const BOTH: [u16; 2] = [0x303, 0x304];
        assert_eq!(rules("dpServer", &[]).unwrap().0, BOTH);
        assert_eq!(
            rules("dpServer", &[("KUMA_DP_SERVER_TLS_MIN_VERSION", "TLSv1_3")])
                .unwrap()
                .0,
            [0x304]
        );
        assert_eq!(
            rules(
                "dpServer",
                &[("KUMA_API_SERVER_HTTPS_TLS_MIN_VERSION", "TLSv1_3")]
            )
            .unwrap()
            .0,
            BOTH
        );
        assert_eq!(
            rules(
                "apiServer.https",
                &[("IKADA_GENERAL_TLS_MIN_VERSION", "TLSv1_3")]
            )
            .unwrap()
            .0,
            [0x304]
        );
        assert_eq!(
            rules(
                "diagnostics",
                &[("KUMA_DIAGNOSTICS_TLS_MAX_VERSION", "TLSv1_2")]
            )
            .unwrap()
            .0,
            [0x303]
        );
        let contradiction = [
            ("KUMA_GENERAL_TLS_MAX_VERSION", "TLSv1_2"),
            ("KUMA_DP_SERVER_TLS_MIN_VERSION", "TLSv1_3"),
        ];
        assert!(
            rules("dpServer", &contradiction)
                .unwrap_err()
                .to_string()
                .contains("tlsMinVersion is above tlsMaxVersion")
        );
        assert_eq!(
            rules("dpServer", &[("KUMA_DP_SERVER_TLS_MIN_VERSION", "TLSv1_1")])
                .unwrap()
                .0,
            BOTH
        );
        let e = rules("dpServer", &[("KUMA_DP_SERVER_TLS_MAX_VERSION", "TLSv1_1")])
            .unwrap_err()
            .to_string();
        assert_eq!(
            e,
            "dpServer.tlsMaxVersion (from KUMA_DP_SERVER_TLS_MAX_VERSION): \"TLSv1_1\" is not \
             supported, use \"TLSv1_2\" or \"TLSv1_3\""
        );
    }

    #[test]
    fn certificates_of_clients_are_read_by_their_names() {
        let dir = tempfile::tempdir().unwrap();
        let put = |name: &str, bytes: &[u8]| fs::write(dir.path().join(name), bytes).unwrap();
        let load = || {
            let env = [
                ("REQUIRE_CLIENT_CERT", "HTTPS", "true".to_owned()),
                ("CLIENT_CERTS_DIR", "AUTH", dir.path().display().to_string()),
            ];
            let mut v = Values::load(
                None,
                env.map(|(name, section, value)| {
                    (format!("KUMA_API_SERVER_{section}_{name}"), value)
                }),
            )?;
            v.warnings.clear();
            TlsRules::read(&mut v, "apiServer.https")?.with_clients(&mut v)?;
            anyhow::Ok(
                v.warnings
                    .into_iter()
                    .filter(|w| w.contains("is not read"))
                    .collect::<Vec<_>>(),
            )
        };
        let ca = ikada_pki::server_ca("clients", std::time::SystemTime::now())
            .unwrap()
            .cert_pem;
        put("a.pem", ca.as_bytes());
        put("B.CRT", b"\x30\x82 not even a certificate");
        put("notes.txt", b"");
        let warnings = load().unwrap();
        assert!(
            warnings.len() == 1 && warnings[0].contains("B.CRT is not read"),
            "{warnings:?}"
        );
        let der = CertificateDer::from_pem_slice(ca.as_bytes()).unwrap();
        put("c.crt", &der);
        let e = format!("{:#}", load().unwrap_err());
        assert!(
            e.contains("c.crt") && e.ends_with("a certificate or key as PEM"),
            "{e}"
        );
    }

    #[test]
    fn only_listed_suites_are_offered() {
        const KEY: &str = "KUMA_DP_SERVER_TLS_CIPHER_SUITES";
        let (versions, suites, warnings) = rules(
            "dpServer",
            &[(KEY, "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256")],
        )
        .unwrap();
        assert_eq!(
            (versions.len(), suites.len(), warnings),
            (2, 4, 0),
            "{suites:?}"
        );
        // As in Kuma's own example; the first one is never offered.
        let (versions, suites, warnings) = rules(
            "dpServer",
            &[(KEY, "TLS_RSA_WITH_AES_128_CBC_SHA,TLS_AES_256_GCM_SHA384")],
        )
        .unwrap();
        assert_eq!(
            (versions, suites, warnings),
            (vec![0x304], vec!["TLS_AES_256_GCM_SHA384".to_owned()], 1)
        );
        let general = (
            "KUMA_GENERAL_TLS_CIPHER_SUITES",
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        );
        let both = [
            general,
            (
                KEY,
                "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,\
                 TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
            ),
        ];
        assert_eq!(rules("dpServer", &both).unwrap().1.len(), 4);
        let nothing = [
            ("KUMA_DP_SERVER_TLS_MAX_VERSION", "TLSv1_2"),
            (KEY, "TLS_AES_256_GCM_SHA384"),
        ];
        assert!(
            rules("dpServer", &nothing)
                .unwrap_err()
                .to_string()
                .contains("leaves nothing")
        );
        assert!(
            rules("dpServer", &[(KEY, "AES128")])
                .unwrap_err()
                .to_string()
                .contains("\"AES128\" is not supported, use some of TLS_")
        );
    }
}
