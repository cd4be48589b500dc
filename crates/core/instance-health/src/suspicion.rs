//! Decides from its calls and from probes whether one port of the application is suspected.
//!
//! Counters cannot tell a hang from a long poll, or a broken application from bad requests. So
//! failing calls only cause a probe, and the port is suspected if that fails too.
//!
//! A failed probe does not prolong a suspicion, because a healthy application may reject or ignore
//! our requests. Only real calls do that, and the kernel's word that nothing is being accepted.

use crate::{PortKind, Symptom};
use std::time::{Duration, Instant};

/// Fewer failed calls than this cause no probe.
const MIN_FAILURES: u64 = 3;
/// How long no call must have succeeded before a probe.
const FAILURE_TIME: Duration = Duration::from_secs(5);
/// How long a probe waits for the application.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A suspicion ends this long after its last evidence. That leaves time to tell the callers.
const SUSPICION_TIME: Duration = Duration::from_secs(20);

/// What has happened to the calls of one port between two readings. For TCP, a call is a
/// connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallCounts {
    /// Calls that have arrived.
    pub begun: u64,
    /// Calls that got a server error, or lost their connection.
    pub errors: u64,
    /// Those of the errors that lost their connection.
    pub closed: u64,
    /// Calls that their client or a timeout ended.
    pub abandoned: u64,
    /// Whether a call has found the port closed.
    pub has_refusal: bool,
    /// Whether the application has sent an answer that is no server error. For TCP, any byte is.
    pub has_success: bool,
}

/// What a probe of one port has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The application has sent any answer but a server error. A TCP application has accepted its
    /// connections.
    Answered,
    /// It has sent only server errors, or closed the connections.
    Failed,
    /// It has not answered in time.
    TimedOut,
    /// Connections have waited in its accept queue for the whole time, so nothing was sent.
    NotAccepted,
}

/// The calls of a port since the last success or answered probe.
pub(crate) struct FailingCalls {
    since: Instant,
    last_evidence: Instant,
    /// Whether calls began before the previous reading, and so have had time to succeed.
    had_new_calls: bool,
    errors: u64,
    closed: u64,
    /// Calls that have ended without an answer, or TCP connections that have got no byte.
    unanswered: u64,
    probe: Option<ProbeOutcome>,
}

impl FailingCalls {
    pub(crate) fn new(since: Instant) -> FailingCalls {
        FailingCalls {
            since,
            last_evidence: since,
            had_new_calls: false,
            errors: 0,
            closed: 0,
            unanswered: 0,
            probe: None,
        }
    }

    pub(crate) fn add(
        &mut self,
        kind: PortKind,
        calls: CallCounts,
        probe: Option<ProbeOutcome>,
        now: Instant,
    ) {
        let unanswered = match kind {
            PortKind::Tcp => calls.begun,
            PortKind::Http | PortKind::ProbedByOwner => calls.abandoned,
        };
        self.errors = self.errors.saturating_add(calls.errors);
        self.closed = self.closed.saturating_add(calls.closed);
        self.unanswered = self.unanswered.saturating_add(unanswered);
        self.probe = probe.or(self.probe);

        // A call that only ends now may have begun before the application recovered.
        let have_new_calls_failed = self.had_new_calls || (calls.begun > 0 && calls.errors > 0);
        if have_new_calls_failed || probe == Some(ProbeOutcome::NotAccepted) {
            self.last_evidence = now;
        }
        self.had_new_calls = calls.begun > 0;
    }

    pub(crate) fn needs_probe(&self, now: Instant) -> bool {
        self.errors.saturating_add(self.unanswered) >= MIN_FAILURES
            && now - self.since >= FAILURE_TIME
            && now - self.last_evidence < SUSPICION_TIME
    }

    /// It is `None` unless the port is suspected.
    pub(crate) fn symptom(&self, now: Instant) -> Option<Symptom> {
        if !self.needs_probe(now) {
            return None;
        }

        match self.probe? {
            ProbeOutcome::TimedOut | ProbeOutcome::NotAccepted => Some(Symptom::Hangs),
            // A rejected probe does not explain calls that wait.
            ProbeOutcome::Failed if self.errors < MIN_FAILURES => None,
            ProbeOutcome::Failed if self.closed > self.errors / 2 => Some(Symptom::Closes),
            ProbeOutcome::Failed => Some(Symptom::Errors),
            ProbeOutcome::Answered => None,
        }
    }
}
