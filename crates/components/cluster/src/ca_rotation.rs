//! Which CAs a node uses while the cluster's CA is replaced.
//!
//! A node that restarts or joins applies its log from an earlier point, so its world can be older
//! than its certificate. To follow that world would cut it off from the nodes that bring it up to
//! date.

use crate::identity::Credentials;
use ikada_ca::node_ca::NodeCa;
use ikada_pki::{certificates_der, sha256};

/// The SHA-256 of the first certificate of a PEM text.
pub(crate) fn hash_of(pem: &str) -> Option<[u8; 32]> {
    Some(sha256(certificates_der(pem).ok()?.first()?))
}

/// The hashes of the CAs that a node trusts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrustedCas {
    /// It has issued the node's own certificate.
    pub issuer: [u8; 32],
    pub idle: Option<[u8; 32]>,
}

impl TrustedCas {
    pub(crate) fn of_credentials(credentials: &Credentials) -> TrustedCas {
        TrustedCas {
            issuer: credentials.ca_hash(),
            idle: credentials.idle_ca.as_ref().map(|ca| sha256(ca)),
        }
    }

    pub(crate) fn of_record(stored: &NodeCa) -> Option<TrustedCas> {
        Some(TrustedCas {
            issuer: hash_of(&stored.cert)?,
            idle: stored.idle().and_then(hash_of),
        })
    }

    fn all(self) -> impl Iterator<Item = [u8; 32]> {
        std::iter::once(self.issuer).chain(self.idle)
    }

    /// Whether one of these is not among the `next` ones.
    pub(crate) fn loses_one_to(self, next: TrustedCas) -> bool {
        self.all().any(|ca| next.all().all(|kept| kept != ca))
    }

    /// Whether these come from a later state than the `stored` one.
    pub(crate) fn is_ahead_of(self, stored: &NodeCa) -> bool {
        let next = stored.next.as_ref().and_then(|next| hash_of(&next.cert));
        let withdrawn = stored.withdrawn.iter().map(String::as_str);
        let known: Vec<_> = withdrawn
            .chain([stored.cert.as_str()])
            .chain(stored.idle())
            .filter_map(hash_of)
            .collect();
        next == Some(self.issuer) || self.all().any(|ca| !known.contains(&ca))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::SystemTime;

    #[test]
    fn a_node_follows_every_later_state_and_no_earlier_one_that_would_cut_it_off() {
        let new_ca = || ikada_pki::cluster_ca("c", SystemTime::now()).unwrap();
        let mut ca = NodeCa::new(new_ca());
        let mut states = vec![ca.clone()];
        for _ in 0..2 {
            ca.start(new_ca());
            states.push(ca.clone());
            ca.switch();
            states.push(ca.clone());
            ca.withdraw_idle();
            states.push(ca.clone());
        }

        for (own_index, own) in states.iter().enumerate() {
            let own = TrustedCas::of_record(own).unwrap();
            for (index, stored) in states.iter().enumerate() {
                let other = TrustedCas::of_record(stored).unwrap();
                let is_harmful = other.issuer != own.issuer || own.loses_one_to(other);

                let expected = index < own_index && is_harmful;
                assert_eq!(own.is_ahead_of(stored), expected, "{own_index} {index}");
            }
        }
    }
}
