//! When a certificate or a token is close enough to its expiry to be a finding.

use ikada_api_types::check::Severity;
use ikada_model::Timestamp;
use std::time::SystemTime;

pub(crate) const DAY: i64 = 86_400;

/// `3 days`, `5 hours`, `12 minutes` or `40 seconds`.
pub(crate) fn span(seconds: i64) -> String {
    match seconds {
        s if s >= 2 * DAY => format!("{} days", s / DAY),
        s if s >= 7200 => format!("{} hours", s / 3600),
        s if s >= 120 => format!("{} minutes", s / 60),
        s => format!("{s} seconds"),
    }
}

/// The validity of a certificate or token, in seconds since 1970.
#[derive(Clone, Copy)]
pub struct Validity {
    pub from: i64,
    pub until: i64,
}

impl Validity {
    /// The seconds before the expiry from which it is a warning, and critical: 30 days and 7 days.
    /// What is short-lived is renewed often, so for it these are the last sixth and the last
    /// twentieth of its life.
    pub(crate) fn notice(self) -> (i64, i64) {
        let life = self.until.saturating_sub(self.from);
        ((life / 6).min(30 * DAY), (life / 20).min(7 * DAY))
    }

    pub(crate) fn problem(
        self,
        (warning, critical): (i64, i64),
        now: Timestamp,
    ) -> Option<(Severity, String)> {
        let left = self.until.saturating_sub(now.seconds());
        if left <= 0 {
            return Some((
                Severity::Critical,
                format!("expired {} ago", span(left.saturating_neg())),
            ));
        }
        if self.is_early(now) {
            return Some((Severity::Critical, "is not valid yet".to_owned()));
        }
        let severity = if left < critical {
            Severity::Critical
        } else {
            Severity::Warning
        };
        (left < warning).then(|| (severity, format!("expires in {}", span(left))))
    }

    /// The validity of a chain of both: that of the one which ends first, unless the other has yet
    /// to begin.
    pub fn chained(self, other: Validity, now: Timestamp) -> Validity {
        std::cmp::min_by_key(self, other, |one| (!one.is_early(now), one.until))
    }

    fn is_early(self, now: Timestamp) -> bool {
        self.from.saturating_sub(now.seconds()) > 300
    }

    /// The validity of a certificate.
    pub fn of_certificate(certificate: &ikada_pki::CertInfo) -> Validity {
        let seconds = |time: SystemTime| Timestamp::from(time).seconds();
        Validity {
            from: seconds(certificate.not_before),
            until: seconds(certificate.not_after),
        }
    }

    /// The validity of a token. `None` if it does not expire, or if its holder renews it.
    pub fn of_token(token: &str) -> Option<Validity> {
        let (from, until) = ikada_pki::token::unverified_validity(token.trim())?;
        Some(Validity { from, until })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_is_not_valid_before_its_ca() {
        let days = |from: i64, until: i64| Validity {
            from: from * DAY,
            until: until * DAY,
        };
        let chained = |ca| days(0, 90).chained(ca, Timestamp(0));

        assert_eq!(chained(days(-1, 7000)).until, 90 * DAY);
        assert!(chained(days(1, 7000)).is_early(Timestamp(0)));
    }
}
