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
    /// A warning in the last 30 days, and critical in the last 7. What is short-lived is renewed often, so for it these are the last sixth and the
    /// last twentieth of its life.
    pub(crate) fn problem(self, now: Timestamp) -> Option<(Severity, String)> {
        let (life, left) = (self.until.saturating_sub(self.from), self.until.saturating_sub(now.seconds()));
        if left <= 0 {
            return Some((Severity::Critical, format!("expired {} ago", span(left.saturating_neg()))));
        }
        if self.from.saturating_sub(now.seconds()) > 300 {
            return Some((Severity::Critical, "is not valid yet".to_owned()));
        }
        let severity = if left < (life / 20).min(7 * DAY) { Severity::Critical } else { Severity::Warning };
        (left < (life / 6).min(30 * DAY)).then(|| (severity, format!("expires in {}", span(left))))
    }

    /// The validity of a certificate.
    pub fn of_certificate(certificate: &ikada_pki::CertInfo) -> Validity {
        let seconds = |time: SystemTime| Timestamp::from(time).seconds();
        Validity { from: seconds(certificate.not_before), until: seconds(certificate.not_after) }
    }

    pub(crate) fn of_token(token: &str) -> Option<Validity> {
        let (from, until) = ikada_pki::token::unverified_validity(token.trim())?;
        Some(Validity { from, until })
    }
}
