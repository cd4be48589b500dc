//! The order and the pace in which a zone dials its global, and what it says while that fails.

use super::stream::OPENING_SILENCE;
use crate::machine::LinkError;
use ikada_net::backoff::Backoff;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// How long one address may be silent, until none has answered for several rounds.
const FIRST_SILENCE: Duration = Duration::from_secs(3);
/// The pause after a round over all addresses doubles from the first value to the second.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A warning whose cause lasts is repeated after this time.
pub(super) const REMINDER: Duration = Duration::from_secs(600);

/// Where the zone has a list of addresses from.
#[derive(Clone, Copy)]
pub(super) enum AddressSource {
    /// From its settings, or from its join.
    Configured,
    /// From the global.
    Learned,
}

/// Dials each address of one list in turn, and pauses after the last.
pub(super) struct Rounds {
    pub source: AddressSource,
    /// A random start spreads the zones over the nodes of the global.
    first: usize,
    backoff: Backoff,
    begins: Instant,
    /// Why each attempt of this round has ended.
    failures: Vec<String>,
}

impl Rounds {
    pub fn new(source: AddressSource) -> Rounds {
        Rounds {
            source,
            first: uuid::Uuid::new_v4().as_fields().0 as usize,
            backoff: PAUSES.with_jitter(0.5..=1.5),
            begins: Instant::now(),
            failures: Vec::new(),
        }
    }

    pub async fn pause(&self) {
        sleep_until(self.begins).await;
    }

    /// Returns `None` at the end of a round.
    pub fn next<'a>(&self, addresses: &'a [String]) -> Option<&'a String> {
        let first = self.first.checked_rem(addresses.len())?;
        let mut round = addresses.iter().cycle().skip(first).take(addresses.len());
        round.nth(self.failures.len())
    }

    pub fn silence_limit(&self) -> Duration {
        if self.backoff.has_reached_limit() {
            OPENING_SILENCE
        } else {
            FIRST_SILENCE
        }
    }

    pub fn note_failure(&mut self, address: &str, why: &LinkError) {
        self.failures.push(format!("{address}: {why}"));
    }

    /// Ends a round, and returns its failures.
    pub fn finish(&mut self) -> String {
        self.begins = Instant::now().max(self.begins + self.backoff.next_delay());
        std::mem::take(&mut self.failures).join("; ")
    }

    /// Goes back to the shortest pause and limit, after a connection that has lasted.
    pub fn reset_backoff(&mut self) {
        self.backoff.reset();
    }
}

/// Why the zone has no connection.
#[derive(Default)]
pub(super) struct Outage {
    /// The failures in the last round over each list.
    configured: Option<String>,
    learned: Option<String>,
    /// The end of the last connection is in the log already, so the first reason is left out.
    skips_first_warning: bool,
    logged: Option<(String, Instant)>,
}

impl Outage {
    pub fn after_connection() -> Outage {
        Outage {
            skips_first_warning: true,
            ..Outage::default()
        }
    }

    pub fn note_round(&mut self, source: AddressSource, failures: String) {
        match source {
            AddressSource::Configured => self.configured = Some(failures),
            AddressSource::Learned => self.learned = Some(failures),
        }
    }

    /// Logs and returns the reason. There is none until both lists have failed, because a
    /// configured address may belong to a node that was replaced long ago.
    pub fn report(&mut self) -> Option<String> {
        let mut parts = vec![self.configured.as_deref()?, self.learned.as_deref()?];
        parts.retain(|part| !part.is_empty());
        parts.dedup();
        let why = parts.join("; ");

        let logged = self.logged.as_ref();
        let is_logged = logged.is_some_and(|(text, at)| *text == why && at.elapsed() < REMINDER);
        if !std::mem::take(&mut self.skips_first_warning) && !is_logged {
            tracing::warn!(
                "no KDS connection to the global; the zone keeps serving its current state: {why}"
            );
            self.logged = Some((why.clone(), Instant::now()));
        }
        Some(why)
    }
}
