//! The one rule by which certificates are renewed: after a share of their life, or when they are
//! not valid yet, because the clock was ahead when they were issued.

use crate::{CertInfo, ca::CLOCK_SKEW};
use std::time::{Duration, SystemTime};

/// The longest sleep of a task that renews certificates. Timers do not follow the wall clock, so a
/// step of it is noticed only by reading it.
pub const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two certificates of a proxy, however short their life.
const SHORTEST_ROTATION: Duration = Duration::from_secs(1);

/// The time in which a certificate needs no renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    not_before: SystemTime,
    due_at: SystemTime,
}

fn between(start: SystemTime, end: SystemTime) -> Duration {
    end.duration_since(start).unwrap_or_default()
}

impl Renewal {
    /// A proxy's certificate is renewed after 45% of its life. Half of it is then left for an
    /// outage even if the renewal is late, and a CA signs less than twice as often as for Kuma.
    pub fn of_workload(issued_at: SystemTime, not_after: SystemTime) -> Renewal {
        let used = between(issued_at, not_after).mul_f64(0.45);
        Renewal::after(issued_at, used.max(SHORTEST_ROTATION))
    }

    /// An intermediate is renewed after a third of its life. The rest is for an outage of the
    /// external CA, and limits the life of the certificates that it signs.
    pub fn of_intermediate(issued_at: SystemTime, not_after: SystemTime) -> Renewal {
        Renewal::after(issued_at, between(issued_at, not_after) / 3)
    }

    /// The certificates of nodes and the internal CAs are renewed when a third of `life` is left.
    /// They are backdated, so their dates do not show the life for which they were issued.
    pub fn of_internal(certificate: &CertInfo, life: Duration) -> Renewal {
        let validity = between(certificate.not_before, certificate.not_after);
        Renewal {
            not_before: certificate.not_before,
            due_at: certificate.not_after - life.min(validity) / 3,
        }
    }

    fn after(issued_at: SystemTime, used: Duration) -> Renewal {
        Renewal {
            not_before: issued_at.checked_sub(CLOCK_SKEW).unwrap_or(issued_at),
            due_at: issued_at + used,
        }
    }

    /// Whether the certificate has to be replaced.
    pub fn is_due(self, now: SystemTime) -> bool {
        !(self.not_before..self.due_at).contains(&now)
    }

    /// When it becomes due, unless the clock steps back.
    pub fn due_at(self) -> SystemTime {
        self.due_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Ca, PemPair, builtin_ca, certificates_der, identity_ca, parse_chain, server_ca};
    use x509_parser::prelude::{FromDer, X509Certificate};

    const DAY: Duration = Duration::from_secs(86_400);

    fn day(number: u32) -> SystemTime {
        SystemTime::UNIX_EPOCH + DAY * (20_000 + number)
    }

    fn info(pair: &PemPair) -> CertInfo {
        parse_chain(&pair.cert_pem).unwrap().remove(0)
    }

    #[test]
    fn every_kind_is_due_before_it_begins_and_after_its_share() {
        let ca = Ca::from_pair(&server_ca("c", day(0)).unwrap()).unwrap();
        let server = ca.server_certificate(&[], &[], DAY * 30, day(10)).unwrap();

        for (renewal, due) in [
            (Renewal::of_workload(day(10), day(41)), 24),
            (Renewal::of_intermediate(day(10), day(40)), 20),
            (Renewal::of_internal(&info(&server), DAY * 30), 30),
        ] {
            assert!(renewal.is_due(day(9)));
            assert!(!renewal.is_due(day(10) - Duration::from_secs(120)));
            assert!(!renewal.is_due(day(due - 1)));
            assert!(renewal.is_due(day(due)));
        }
    }

    /// The parts of the life of a proxy's certificate after it is due, and before.
    fn reserve_and_interval(life: Duration) -> (Duration, Duration) {
        let due = Renewal::of_workload(day(0), day(0) + life).due_at();
        (between(due, day(0) + life), between(day(0), due))
    }

    #[test]
    fn a_proxy_always_has_half_of_its_lifetime_left_for_an_outage() {
        for life in [DAY, DAY * 5] {
            let (reserve, interval) = reserve_and_interval(life);

            assert!(reserve >= life / 2 + CLOCK_SKEW);
            // Kuma renews after four fifths.
            assert!(interval * 2 >= life * 4 / 5);
        }
    }

    #[test]
    fn an_intermediate_of_a_week_leaves_its_last_certificate_sixty_hours() {
        let replaced = Renewal::of_intermediate(day(0), day(7)).due_at() + CLOCK_SKEW * 2;

        let (reserve, _) = reserve_and_interval(between(replaced, day(7)).min(DAY * 5));

        assert!(reserve >= Duration::from_secs(60 * 3600));
    }

    #[test]
    fn what_lives_for_years_is_valid_although_the_clock_was_ahead() {
        let admin = crate::envoy_admin_ca(day(365)).unwrap();
        let client = Ca::from_pair(&admin).unwrap().admin_client_certificate();

        for pair in [
            server_ca("c", day(365)),
            identity_ca("m", day(365)),
            client,
            Ok(admin),
        ] {
            assert!(info(&pair.unwrap()).not_before < day(0));
        }
    }

    #[test]
    fn a_renewed_ca_differs_only_in_its_dates_and_its_serial_number() {
        let life = DAY * 300;
        let old = builtin_ca("m", 0, life, day(100)).unwrap();
        assert_eq!(old.renewed_ca(life, day(299)).unwrap(), None);

        for (now, not_after) in [
            (day(0), day(400)),
            (day(301), day(601)),
            (day(900), day(1200)),
        ] {
            let new = old.renewed_ca(life, now).unwrap().unwrap();

            let expected = CertInfo {
                not_before: SystemTime::UNIX_EPOCH,
                not_after,
                serial: info(&new).serial,
                ..info(&old)
            };
            assert_eq!(info(&new), expected);
            assert_eq!(new.renewed_ca(life, now).unwrap(), None);
            let der = certificates_der(&new.cert_pem).unwrap();
            let (_, parsed) = X509Certificate::from_der(&der[0]).unwrap();
            parsed.verify_signature(None).unwrap();
        }
    }
}
