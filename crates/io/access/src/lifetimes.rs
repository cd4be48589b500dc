//! The limits on the lifetimes of tokens that a control plane issues.

use ikada_model::go::format_duration;
use std::time::Duration;

/// The settings below `access.tokens`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lifetimes {
    /// The limit for a new token.
    pub valid_for: Limit,
    /// The limit for a token that is exchanged or renewed.
    pub renew_for: Limit,
}

/// The longest lifetime. Zero stands for no limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limit(pub Duration);

/// A lifetime exceeds its limit.
#[derive(Debug, thiserror::Error)]
#[error("must be at most {}, which is the limit in the control plane's settings below access.tokens", format(*.0))]
pub struct TooLong(Duration);

impl Limit {
    /// Shortens a lifetime that the caller has not chosen.
    pub fn shorten(self, life: Duration) -> Duration {
        if self.0.is_zero() {
            life
        } else {
            life.min(self.0)
        }
    }

    /// Checks a lifetime that the caller has chosen.
    ///
    /// # Errors
    /// It exceeds the limit.
    pub fn check(self, life: Duration) -> Result<(), TooLong> {
        if self.shorten(life) == life {
            Ok(())
        } else {
            Err(TooLong(self.0))
        }
    }
}

/// Writes a lifetime as an operator would, such as `720h` or `1h30m`.
pub fn format(life: Duration) -> String {
    let text = format_duration(i64::try_from(life.as_nanos()).unwrap_or(i64::MAX));
    text.replace("m0s", "m").replace("h0m", "h")
}
