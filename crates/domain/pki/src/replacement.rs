//! Decides whether an operator's new certificate may replace the one that a program presents.

use crate::{CertInfo, parse_chain};
use std::time::{Duration, SystemTime};

/// How far the issuer's clock may be ahead. Some issuers do not backdate, and nothing repeats a
/// reload that was refused.
const ISSUER_SKEW: Duration = Duration::from_secs(60);

/// Why a peer that accepts the current certificate would reject the new one.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnfitReplacement {
    /// It has the certificate's subject.
    #[error("the certificate {0:?} has expired")]
    Expired(String),
    /// It has the certificate's subject.
    #[error("the certificate {0:?} is not valid yet")]
    NotYetValid(String),
    /// It has the name or the address.
    #[error("the certificate lacks {0}, which is in use; only a restart drops such a name")]
    LacksName(String),
}

fn check_dates(certificate: &CertInfo, now: SystemTime) -> Result<(), UnfitReplacement> {
    if now > certificate.not_after {
        Err(UnfitReplacement::Expired(certificate.subject.clone()))
    } else if now + ISSUER_SKEW < certificate.not_before {
        Err(UnfitReplacement::NotYetValid(certificate.subject.clone()))
    } else {
        Ok(())
    }
}

/// Compares two chains. Anything may replace a certificate that does not work, and the syntax is
/// left to whoever loads the chain.
///
/// `current_pem` is empty if it is not known. Then only the leaf counts, because a working chain
/// can have an expired cross-certificate.
///
/// # Errors
/// The new chain adds a certificate that is not valid now, or it loses one of `names_in_use`.
pub fn check_replacement(
    current_pem: &str,
    new_pem: &str,
    names_in_use: &[String],
    now: SystemTime,
) -> Result<(), UnfitReplacement> {
    let current = parse_chain(current_pem).unwrap_or_default();
    let new = parse_chain(new_pem).unwrap_or_default();
    if current
        .first()
        .is_some_and(|it| check_dates(it, now).is_err())
    {
        return Ok(());
    }

    let checked = if current.is_empty() { 1 } else { new.len() };
    for added in new.iter().take(checked).filter(|it| !current.contains(it)) {
        check_dates(added, now)?;
    }

    let Some((current, new)) = current.first().zip(new.first()) else {
        return Ok(());
    };
    let lost = names_in_use
        .iter()
        .find(|name| current.covers_host(name) && !new.covers_host(name));
    lost.map_or(Ok(()), |name| {
        Err(UnfitReplacement::LacksName(name.clone()))
    })
}

#[cfg(test)]
mod tests {
    use super::{UnfitReplacement::*, *};
    use crate::{DEFAULT_CA_EXPIRY, self_signed_server};

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn issued(names: &str, at: SystemTime) -> String {
        self_signed_server(&words(names), &[], at).unwrap().cert_pem
    }

    #[test]
    fn only_a_certificate_that_is_valid_now_replaces_a_working_one() {
        let now = SystemTime::now();
        let working = issued("cp", now);
        let expired = issued("cp", now - DEFAULT_CA_EXPIRY - DAY);
        let early = issued("cp", now + DAY);
        let check = |current: &str, new: &str| check_replacement(current, new, &[], now);

        assert_eq!(check(&working, &issued("cp", now)), Ok(()));
        assert!(matches!(check(&working, &expired), Err(Expired(_))));
        assert!(matches!(check("", &expired), Err(Expired(_))));
        assert!(matches!(check(&working, &early), Err(NotYetValid(_))));
        assert_eq!(check(&expired, &early), Ok(()));
    }

    #[test]
    fn the_issuers_clock_may_be_a_minute_ahead() {
        let now = SystemTime::now();
        let working = issued("cp", now);
        let new = issued("cp", now + DAY);
        let start = parse_chain(&new).unwrap()[0].not_before;
        let early_by =
            |seconds| check_replacement(&working, &new, &[], start - Duration::from_secs(seconds));

        assert_eq!(early_by(60), Ok(()));
        assert!(matches!(early_by(61), Err(NotYetValid(_))));
    }

    #[test]
    fn an_expired_issuer_counts_only_if_it_is_known_to_be_new() {
        let now = SystemTime::now();
        let issuer = issued("ca", now - DEFAULT_CA_EXPIRY - DAY);
        let working = issued("cp", now);
        let new = issued("cp", now) + &issuer;

        assert!(check_replacement(&working, &new, &[], now).is_err());
        assert!(check_replacement("", &new, &[], now).is_ok());
        assert!(check_replacement(&(working + &issuer), &new, &[], now).is_ok());
    }

    #[test]
    fn only_the_names_in_use_must_stay() {
        let now = SystemTime::now();
        let working = issued("*.example.org retired", now);
        let in_use = words("cp.example.org uncovered");
        let check = |names| check_replacement(&working, &issued(names, now), &in_use, now);

        assert_eq!(check("cp.example.org"), Ok(()));
        assert_eq!(
            check("retired"),
            Err(LacksName("cp.example.org".to_owned()))
        );
    }
}
