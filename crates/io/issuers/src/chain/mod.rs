//! Judges the certificates of an external CA as Envoy does with its default TLS settings.
//!
//! The verifier of rustls cannot do that. It rejects every constraint on URIs, and accepts keys
//! with which two Envoys cannot finish a handshake. `tests/system/external_ca/test_chains.py`
//! compares the rules here with real Envoys.

mod names;
mod rules;
#[cfg(test)]
mod tests;

pub use names::{ForbiddenName, NameConstraints};

use ikada_pki::{CertInfo, PemPair, certificate_pem, certificates_der, parse_certificate};
use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};
use x509_parser::prelude::{FromDer, X509Certificate};

/// How far the clocks of the CA, the nodes and the proxies may differ.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(300);
/// The most certificates in one answer. The search for a path takes quadratic time.
const MAX_CERTIFICATES: usize = 16;

/// Why proxies cannot use a certificate.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Flaw {
    #[error("the CA signs under a root that proxies do not trust yet")]
    OtherRoot,
    #[error(transparent)]
    Unreadable(#[from] ikada_pki::Error),
    #[error("the chain has more than {MAX_CERTIFICATES} certificates")]
    TooLong,
    #[error(
        "its signatures do not lead to the last certificate of the chain, or use SHA-1 or an RSA \
         key below 2048 bits"
    )]
    Broken,
    #[error("it is the certificate of a CA")]
    IsCa,
    #[error("it does not have the SPIFFE IDs that were asked for")]
    OtherIds,
    #[error(
        "its key is {0}, and Envoys connect to each other only with P-256 keys and with RSA keys \
         of at least 2048 bits"
    )]
    Key(&'static str),
    #[error("{certificate} {what}")]
    Rule {
        certificate: String,
        what: &'static str,
    },
    #[error(transparent)]
    Name(#[from] ForbiddenName),
}

/// A certificate that can be parsed.
#[derive(Clone, Debug)]
struct Certificate {
    der: Vec<u8>,
    info: CertInfo,
}

impl Certificate {
    fn all(pem: &str) -> Result<Vec<Certificate>, Flaw> {
        let all = certificates_der(pem)?;
        if all.len() > MAX_CERTIFICATES {
            return Err(Flaw::TooLong);
        }
        let parse = |der: &[u8]| {
            Ok(Certificate {
                der: der.to_vec(),
                info: parse_certificate(der)?,
            })
        };
        all.iter().map(|der| parse(der)).collect()
    }

    fn x509(&self) -> Result<X509Certificate<'_>, Flaw> {
        match X509Certificate::from_der(&self.der) {
            Ok((_, parsed)) => Ok(parsed),
            Err(error) => Err(unreadable(error)),
        }
    }

    fn is_signed_by(&self, issuer: &Certificate) -> bool {
        let (Ok(own), Ok(issuer_x509)) = (self.x509(), issuer.x509()) else {
            return false;
        };
        let algorithms = rustls::crypto::aws_lc_rs::default_provider()
            .signature_verification_algorithms
            .all;
        let key = &issuer_x509.public_key().subject_public_key.data;
        let signed = own.tbs_certificate.as_ref();
        let contains = |der: &[u8], id: &[u8]| der.windows(id.len()).any(|part| part == id);
        self.info.issuer == issuer.info.subject
            && algorithms
                .iter()
                .filter(|one| contains(&issuer.info.public_key, &one.public_key_alg_id()))
                .filter(|one| contains(signed, &one.signature_alg_id()))
                .any(|one| {
                    one.verify_signature(key, signed, &own.signature_value.data)
                        .is_ok()
                })
    }
}

fn unreadable(error: impl ToString) -> Flaw {
    ikada_pki::Error::Certificate(error.to_string()).into()
}

fn pem_of(certificates: &[Certificate]) -> String {
    certificates
        .iter()
        .map(|one| certificate_pem(&one.der))
        .collect()
}

/// The shortest path from `first` to `anchor`, with both. Of two links that fit, it takes the one
/// that expires later.
fn path(
    first: &Certificate,
    links: &[Certificate],
    anchor: &Certificate,
) -> Option<Vec<Certificate>> {
    if first.der == anchor.der {
        return Some(vec![anchor.clone()]);
    }
    let mut unused: Vec<&Certificate> = links
        .iter()
        .filter(|link| !link.info.is_self_issued && link.der != first.der)
        .collect();
    unused.sort_by_key(|link| std::cmp::Reverse(link.info.not_after));
    let mut open = std::collections::VecDeque::from([vec![first]]);
    while let Some(begun) = open.pop_front() {
        let last = begun.last()?;
        if last.is_signed_by(anchor) {
            return Some(begun.into_iter().chain([anchor]).cloned().collect());
        }
        for link in unused.extract_if(.., |link| last.is_signed_by(link)) {
            open.push_back([&begun[..], &[link]].concat());
        }
    }
    None
}

/// The path from the first of these certificates to their root that expires last. Without a root,
/// it ends in the last certificate.
fn own_path(all: &[Certificate]) -> Option<Vec<Certificate>> {
    let first = all.first()?;
    let mut roots: Vec<&Certificate> = all.iter().filter(|one| one.info.is_self_issued).collect();
    roots.sort_by_key(|root| root.info.not_after);
    roots
        .into_iter()
        .rev()
        .chain(all.last().filter(|last| last.info.is_ca))
        .find_map(|anchor| path(first, all, anchor))
}

/// The certificates of a CA: the one that signs, then those above it, up to the one that proxies
/// trust.
#[derive(Clone, Debug)]
pub(crate) struct CaChain(Vec<Certificate>);

impl CaChain {
    /// Puts the certificates that a CA shows in order. The one that signs must be the first.
    pub fn parse(pem: &str) -> Result<CaChain, Flaw> {
        own_path(&Certificate::all(pem)?)
            .map(CaChain)
            .ok_or(Flaw::Broken)
    }

    /// Takes the last certificate of a bundle that the user has given.
    pub fn pinned(pem: &str) -> Result<CaChain, Flaw> {
        let all = Certificate::all(pem)?;
        let last = all.last().filter(|last| last.info.is_ca);
        let last = last.ok_or_else(|| unreadable("it is not that of a CA"))?;
        let ordered = all.first().and_then(|first| path(first, &all, last));
        Ok(CaChain(ordered.unwrap_or_else(|| vec![last.clone()])))
    }

    pub fn pem(&self) -> String {
        pem_of(&self.0)
    }

    /// The certificate that proxies have to trust. It is the root, unless the CA does not show one.
    pub fn anchor(&self) -> String {
        pem_of(self.0.last().map(std::slice::from_ref).unwrap_or_default())
    }

    pub fn ends_in_a_root(&self) -> bool {
        self.0.last().is_some_and(|last| last.info.is_self_issued)
    }

    /// When its first certificate expires.
    pub fn not_after(&self) -> Option<SystemTime> {
        self.0.iter().map(|one| one.info.not_after).min()
    }

    /// The chain of the CA that has signed its first certificate.
    pub fn above(&self) -> CaChain {
        CaChain(self.0.iter().skip(1).cloned().collect())
    }
}

/// The certificate of a proxy from an external CA.
pub struct Leaf {
    /// The chain without its root, and the key.
    pub pair: PemPair,
    /// From when all certificates of the chain are valid.
    pub not_before: SystemTime,
    /// When the first certificate of the chain expires.
    pub not_after: SystemTime,
    /// The CA that has signed it.
    pub(crate) signer: CaChain,
}

fn spiffe_ids(uris: &[String]) -> BTreeSet<&String> {
    uris.iter()
        .filter(|uri| uri.starts_with("spiffe://"))
        .collect()
}

impl Leaf {
    /// Verifies an answer as the proxies that trust `anchor` would, or else under its own root. It
    /// must have exactly the SPIFFE IDs among `uris`, and may begin up to [`CLOCK_SKEW`] from now.
    pub(crate) fn verify(
        answer: &PemPair,
        uris: &[String],
        anchor: Option<&str>,
        now: SystemTime,
    ) -> Result<Leaf, Flaw> {
        let all = Certificate::all(&answer.cert_pem)?;
        let leaf = all.first().ok_or(Flaw::Broken)?;
        if leaf.info.is_ca {
            return Err(Flaw::IsCa);
        }
        rules::check_key(&leaf.x509()?)?;
        if !ikada_pki::key_matches(&answer.cert_pem, &answer.key_pem)? {
            return Err(ikada_pki::Error::Mismatch.into());
        }
        if spiffe_ids(&leaf.info.uris) != spiffe_ids(uris) {
            return Err(Flaw::OtherIds);
        }
        let chain = match anchor {
            Some(anchor) => Certificate::all(anchor)?
                .iter()
                .find_map(|anchor| path(leaf, &all, anchor))
                .ok_or(Flaw::OtherRoot)?,
            None => own_path(&all).ok_or(Flaw::Broken)?,
        };
        rules::check_chain(&chain, now)?;
        names::check_chain(&chain)?;
        let mut sent = chain.clone();
        sent.pop_if(|last| last.info.is_self_issued);
        let infos = || chain.iter().map(|one| &one.info);
        Ok(Leaf {
            pair: PemPair {
                cert_pem: pem_of(&sent),
                key_pem: answer.key_pem.clone(),
            },
            not_before: infos().map(|info| info.not_before).max().unwrap_or(now),
            not_after: infos().map(|info| info.not_after).min().unwrap_or(now),
            signer: CaChain(chain.iter().skip(1).cloned().collect()),
        })
    }
}
