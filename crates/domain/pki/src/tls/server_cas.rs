//! What the nodes tell their clients about the CAs of their servers, once those have changed.
//!
//! It is an edit of a client's bundle and no replacement, because the bundle may also have the CA
//! of an operator's certificate.

use crate::{Error, Result, cert::bundle_der, certificate_fingerprint, certificate_pem, sha256};
use serde::{Deserialize, Serialize};

/// A client remembers this many trusted CAs, and as many withdrawn ones.
const MAX_CAS: usize = 64;

/// A certificate with the hash of its key, which a renewal keeps.
struct KeyedCa {
    key: [u8; 32],
    pem: String,
}

fn read(bundle: &str) -> Result<Vec<KeyedCa>> {
    if bundle.trim().is_empty() {
        return Ok(Vec::new());
    }
    let all = bundle_der(bundle)?.into_iter().map(|der| KeyedCa {
        // An operating system's bundle may have a certificate that only webpki reads.
        key: certificate_fingerprint(&der).unwrap_or_else(|_| sha256(&der)),
        pem: certificate_pem(&der),
    });
    Ok(all.collect())
}

fn without(all: Vec<KeyedCa>, removed: &[KeyedCa]) -> impl Iterator<Item = KeyedCa> + '_ {
    all.into_iter()
        .filter(|ca| removed.iter().all(|other| other.key != ca.key))
}

/// Whether two bundles have a CA in common. One that cannot be read has none.
fn overlap(one: &str, other: &str) -> bool {
    let one = read(one).unwrap_or_default();
    let other = read(other).unwrap_or_default();
    one.iter().any(|ca| other.iter().any(|it| it.key == ca.key))
}

/// The CAs that clients are to trust, and those that they are to trust no longer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerCas {
    /// PEM, oldest first.
    pub trusted: String,
    /// PEM, oldest first.
    pub withdrawn: String,
}

impl ServerCas {
    /// Whether a rotation has ever begun.
    pub fn have_changed(&self) -> bool {
        !self.withdrawn.is_empty() || bundle_der(&self.trusted).is_ok_and(|all| all.len() > 1)
    }

    /// Whether this trusts a CA that `earlier` has never heard of, so that it is not behind.
    pub fn is_ahead_of(&self, earlier: &ServerCas) -> bool {
        let trusted = read(&self.trusted).unwrap_or_default();
        trusted.iter().any(|ca| !earlier.concerns(&ca.pem))
    }

    /// A short name of the trusted CAs, by which a client says that it has them.
    pub fn id(&self) -> String {
        let certificates = bundle_der(&self.trusted).unwrap_or_default();
        let bytes: Vec<u8> = certificates.iter().flat_map(|der| der.to_vec()).collect();
        let hash = sha256(&bytes);
        hex::encode(&hash[..8])
    }

    /// Whether a bundle has a CA that is withdrawn.
    pub fn has_withdrawn(&self, bundle: &str) -> bool {
        overlap(&self.withdrawn, bundle)
    }

    /// Whether a bundle has a present or former CA of this cluster.
    pub fn concerns(&self, bundle: &str) -> bool {
        overlap(&self.trusted, bundle) || self.has_withdrawn(bundle)
    }

    /// Combines this with what a client was told `earlier`. Only a withdrawal ends the trust in a
    /// CA, and it lasts, because this may come from a node that is behind.
    ///
    /// # Errors
    /// A certificate cannot be read, or no CA would be left.
    pub fn after(&self, earlier: &ServerCas) -> Result<ServerCas> {
        let latest = read(&self.withdrawn)?;
        let mut withdrawn: Vec<_> = without(read(&earlier.withdrawn)?, &latest).collect();
        withdrawn.extend(latest);
        withdrawn.drain(..withdrawn.len().saturating_sub(MAX_CAS));

        let told = read(&self.trusted)?;
        let mut trusted: Vec<_> = without(read(&earlier.trusted)?, &told).collect();
        trusted.extend(told);
        trusted.drain(..trusted.len().saturating_sub(MAX_CAS));
        let trusted: String = without(trusted, &withdrawn).map(|ca| ca.pem).collect();
        if trusted.is_empty() {
            return Err(Error::NoPem("trusted CA"));
        }
        Ok(ServerCas {
            trusted,
            withdrawn: withdrawn.into_iter().map(|ca| ca.pem).collect(),
        })
    }

    /// Returns a bundle with the trusted CAs, and without the withdrawn ones.
    ///
    /// # Errors
    /// A certificate cannot be read.
    pub fn apply_to(&self, bundle: &str) -> Result<String> {
        let mut known = read(&self.trusted)?;
        known.extend(read(&self.withdrawn)?);
        let others: String = without(read(bundle)?, &known).map(|ca| ca.pem).collect();
        Ok(format!("{}{others}", self.trusted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server_ca;
    use proptest::prelude::*;
    use std::time::SystemTime;

    fn ca(name: &str) -> String {
        let pem = server_ca(name, SystemTime::now()).unwrap().cert_pem;
        crate::bundle_pem(&pem).unwrap()
    }

    #[test]
    fn a_client_keeps_its_other_cas_and_never_trusts_a_withdrawn_one_again() {
        let [old, new, operators] = ["old", "new", "operator"].map(ca);
        let configured = format!("{old}{operators}");
        let both = ServerCas {
            trusted: format!("{old}{new}"),
            withdrawn: String::new(),
        };
        let only_new = ServerCas {
            trusted: new.clone(),
            withdrawn: old.clone(),
        };

        let started = both.after(&ServerCas::default()).unwrap();
        let finished = only_new.after(&started).unwrap();
        let told_late = both.after(&finished).unwrap();

        assert_eq!(started.id(), both.id());
        assert_ne!(finished.id(), both.id());
        assert_eq!(
            started.apply_to(&configured).unwrap(),
            format!("{old}{new}{operators}")
        );
        assert_eq!(
            finished.apply_to(&configured).unwrap(),
            format!("{new}{operators}")
        );
        assert_eq!(told_late, finished);

        let only_old = ServerCas {
            trusted: old,
            withdrawn: String::new(),
        };
        assert!(only_old.after(&started).unwrap().trusted.contains(&new));
    }

    proptest! {
        #[test]
        fn text_without_a_certificate_is_rejected(trusted in ".*", withdrawn in ".*") {
            let told = ServerCas { trusted, withdrawn };
            prop_assert!(told.after(&ServerCas::default()).is_err());
        }
    }
}
