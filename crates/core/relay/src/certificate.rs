//! Whether the proxy's own certificate is overdue, or has expired.

use ikada_model::Timestamp;
use ikada_pki::CLOCK_SKEW;
use serde::Serialize;
use std::time::{Duration, SystemTime};

/// The beginnings of the names of the secrets with a proxy's own certificate.
const IDENTITY_PREFIXES: [&str; 3] = ["identity_cert:secret:", "system_mtls_identity_", "kri_mid_"];

/// A shorter time without a node is a reconnect, and no outage.
const LONGEST_RECONNECT: Duration = Duration::from_secs(60);

pub fn is_identity(secret: &str) -> bool {
    IDENTITY_PREFIXES
        .iter()
        .any(|prefix| secret.starts_with(prefix))
}

/// What the relay has of the proxy's certificate. A zone egress has one for each mesh, and the one
/// that expires first counts.
#[derive(Clone, Copy)]
pub enum OwnCertificate {
    /// The proxy needs none, or gets it from an agent.
    Unused,
    /// Envoy has asked for it, and no node has sent it yet.
    Awaited,
    /// The saved one had expired, so Envoy runs without it.
    Dropped,
    Held {
        not_before: SystemTime,
        not_after: SystemTime,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum CertificateState {
    Valid,
    Overdue,
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct CertificateStatus {
    pub state: CertificateState,
    /// It is unknown if the proxy has started without its expired certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
}

#[derive(Default)]
pub struct CertificateWatch {
    pub status: Option<CertificateStatus>,
    /// When the certificate of the status was first observed.
    first_seen: Option<SystemTime>,
    disconnected_since: Option<SystemTime>,
    /// The proxy has a certificate, with more than a fifth of its life left.
    pub is_lasting: bool,
}

impl CertificateWatch {
    pub fn observe(&mut self, own: OwnCertificate, is_connected: bool, now: SystemTime) {
        self.disconnected_since = if is_connected {
            None
        } else {
            self.disconnected_since.or(Some(now))
        };
        self.is_lasting = false;

        match own {
            OwnCertificate::Unused => self.status = None,
            OwnCertificate::Awaited => {}
            OwnCertificate::Dropped => {
                self.status = Some(CertificateStatus {
                    state: CertificateState::Expired,
                    expires: None,
                });
            }
            OwnCertificate::Held {
                not_before,
                not_after,
            } => self.observe_held(not_before, not_after, now),
        }
    }

    fn observe_held(&mut self, not_before: SystemTime, not_after: SystemTime, now: SystemTime) {
        let expires = Some(Timestamp::from(not_after));
        let previous = self.status.filter(|status| status.expires == expires);
        let first_seen = previous.and(self.first_seen).unwrap_or(now);

        // Nodes backdate a certificate by `CLOCK_SKEW`, and most other CAs by less.
        let issued = first_seen.min(not_before + CLOCK_SKEW);
        let life = not_after.duration_since(issued).unwrap_or_default();
        let left = not_after.duration_since(now).unwrap_or_default();

        // Kuma renews only when a fifth is left.
        let is_outage = self
            .disconnected_since
            .is_some_and(|since| since + LONGEST_RECONNECT.min(life / 50) <= now);
        let least_left = if is_outage { life / 2 } else { life / 6 };
        let was_overdue = previous.is_some_and(|it| it.state == CertificateState::Overdue);
        let state = if left.is_zero() {
            CertificateState::Expired
        } else if left < least_left || (was_overdue && left < life / 2) {
            CertificateState::Overdue
        } else {
            CertificateState::Valid
        };

        self.status = Some(CertificateStatus { state, expires });
        self.first_seen = Some(first_seen);
        self.is_lasting = left > life / 5;
    }
}

#[cfg(test)]
mod tests {
    use super::{CertificateState::*, *};

    const HOUR: u64 = 3600;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000 + seconds)
    }

    fn issued(start: u64, life: u64) -> OwnCertificate {
        OwnCertificate::Held {
            not_before: at(start) - CLOCK_SKEW,
            not_after: at(start + life),
        }
    }

    fn state_at(
        watch: &mut CertificateWatch,
        own: OwnCertificate,
        is_connected: bool,
        seconds: u64,
    ) -> Option<CertificateState> {
        watch.observe(own, is_connected, at(seconds));
        watch.status.map(|status| status.state)
    }

    #[test]
    fn in_an_outage_a_certificate_is_overdue_after_half_of_its_life_until_it_is_replaced() {
        let watch = &mut CertificateWatch::default();
        let day = issued(0, 24 * HOUR);

        assert_eq!(state_at(watch, day, false, 11 * HOUR), Some(Valid));
        assert_eq!(state_at(watch, day, false, 13 * HOUR), Some(Overdue));
        assert_eq!(state_at(watch, day, true, 14 * HOUR), Some(Overdue));
        assert_eq!(state_at(watch, day, false, 24 * HOUR), Some(Expired));

        let next = issued(25 * HOUR, 24 * HOUR);
        assert_eq!(state_at(watch, next, true, 25 * HOUR), Some(Valid));
    }

    #[test]
    fn a_node_that_renews_after_four_fifths_causes_no_warning() {
        let watch = &mut CertificateWatch::default();
        let own = issued(0, 100 * HOUR);

        assert_eq!(state_at(watch, own, false, 70 * HOUR), Some(Valid));
        assert_eq!(state_at(watch, own, false, 70 * HOUR + 10), Some(Valid));
        assert!(watch.is_lasting);

        assert_eq!(state_at(watch, own, true, 81 * HOUR), Some(Valid));
        assert!(!watch.is_lasting);
        assert_eq!(state_at(watch, own, true, 84 * HOUR), Some(Overdue));
    }

    #[test]
    fn backdating_does_not_count_as_life() {
        for backdated in [Duration::from_secs(10), CLOCK_SKEW] {
            let watch = &mut CertificateWatch::default();
            let own = OwnCertificate::Held {
                not_before: at(0) - backdated,
                not_after: at(60),
            };

            assert_eq!(state_at(watch, own, false, 0), Some(Valid));
            assert_eq!(state_at(watch, own, false, 29), Some(Valid));
            assert_eq!(state_at(watch, own, false, 31), Some(Overdue));
        }
    }

    #[test]
    fn a_dropped_certificate_is_expired_until_another_arrives_or_none_is_needed() {
        use OwnCertificate::{Awaited, Dropped, Unused};
        let watch = &mut CertificateWatch::default();

        assert_eq!(state_at(watch, Awaited, true, 0), None);
        assert_eq!(state_at(watch, Dropped, false, 1), Some(Expired));
        assert_eq!(state_at(watch, Awaited, true, 2), Some(Expired));
        assert_eq!(state_at(watch, Unused, true, 3), None);
    }
}
