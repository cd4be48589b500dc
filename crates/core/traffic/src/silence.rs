//! Tells calls that hang from calls that are usually slow, and from long polls.

use crate::{ClusterStats, Counters};

/// A shorter silence may be a pause of a healthy process.
const MIN_SECONDS: f64 = 4.0;
const MIN_CALLS: u64 = 3;
/// Calls that end sooner have met a short timeout, which does not show a hang.
const MIN_WAIT_SECONDS: f64 = 1.0;
/// A service that usually takes this long holds its answers back on purpose.
const LONG_POLL_SECONDS: f64 = 5.0;
/// More requests than this do not begin without any answer in between.
const MAX_STREAMS: u64 = 50;
/// So many answers show what is usual.
pub(crate) const MIN_ANSWERS: u64 = 10;

/// The time since a cluster's last answer, or since its first reading.
#[derive(Clone, Copy)]
pub(crate) struct ClusterSilence<'a> {
    pub(crate) cluster: &'a ClusterStats,
    /// It is false if the last interval had an answer, or no call.
    pub(crate) has_begun: bool,
    pub(crate) seconds: f64,
    /// The counters when it began.
    pub(crate) before: &'a Counters,
}

impl ClusterSilence<'_> {
    fn counted(&self) -> Counters {
        self.cluster.counters.since(self.before)
    }

    /// The requests that have no answer yet. An open stream that has one is not among them.
    pub(crate) fn waiting(&self) -> u64 {
        let total = &self.cluster.counters;
        let ended = total.answered.saturating_add(total.client_resets);
        let at_least = total
            .entered
            .saturating_sub(ended)
            .max(self.counted().attempts);

        at_least.min(
            self.cluster
                .open_requests
                .saturating_add(self.cluster.waiting),
        )
    }

    fn usual_seconds(&self) -> f64 {
        f64::from(self.cluster.usual_millis) / 1000.0
    }

    /// Whether several requests have had no answer in it.
    pub(crate) fn has_requests(&self) -> bool {
        self.has_begun
            && self.cluster.is_http
            && self.waiting().max(self.counted().attempts) >= MIN_CALLS
    }

    /// Whether requests have had no answer for far longer than usual.
    pub(crate) fn is_long(&self) -> bool {
        self.has_requests() && self.seconds >= MIN_SECONDS.max(2.0 * self.usual_seconds())
    }

    /// Whether it is shorter than `seconds`, and could be long by then.
    pub(crate) fn may_be_long_within(&self, seconds: f64) -> bool {
        self.has_begun && self.seconds < seconds && 2.0 * self.usual_seconds() <= seconds
    }

    /// Whether each request also waits far longer than usual. The mean wait is by Little's law.
    pub(crate) fn is_hang(&self) -> bool {
        let begun = self.counted().attempts.max(self.waiting()).max(1);
        let mean_wait = self.seconds * self.waiting() as f64 / begun as f64;

        self.is_long() && mean_wait >= MIN_WAIT_SECONDS.max(2.0 * self.usual_seconds())
    }

    /// Whether answers are usually late, clients had often given up, or too little is known.
    pub(crate) fn may_be_long_polls(&self) -> bool {
        let before = self.before;
        let given_up = if before.entered > 0 {
            before.client_resets
        } else {
            before.given_up()
        };

        !self.is_usually_quick() || given_up > before.requests / 2
    }

    pub(crate) fn is_usually_quick(&self) -> bool {
        self.usual_seconds() < LONG_POLL_SECONDS && self.before.requests >= MIN_ANSWERS
    }

    /// Whether the requests are few and have not failed. Uploads and gRPC watches look so.
    pub(crate) fn may_be_streams(&self) -> bool {
        let counted = self.counted();
        counted.given_up().saturating_add(counted.timeouts) < MIN_CALLS
            && counted.attempts < MAX_STREAMS
    }

    /// The TCP connections that have ended without a byte from the server. Those of a health check
    /// or of a write-only protocol do too, but their client closes them first.
    pub(crate) fn empty_connections(&self) -> u64 {
        if self.cluster.is_http {
            return 0;
        }

        let counted = self.counted();
        let ended = match (self.before.received_bytes, counted.sent_bytes) {
            (0, 0) => 0,
            // Envoy calls it a local close if the server has closed its half first.
            (0, _) | (_, 0) => counted.abandoned_connections,
            _ => counted.abandoned_connections.saturating_add(counted.resets),
        };
        ended.min(counted.attempts)
    }

    /// The TCP connections that were opened in it, and are still open. A pool's and a watch's are
    /// older. One that its client has given up stays open as long as its server hangs.
    fn unanswered_connections(&self) -> u64 {
        if self.cluster.is_http || self.before.received_bytes == 0 {
            return 0;
        }

        let counted = self.counted();
        let ended = counted.abandoned_connections.saturating_add(counted.resets);
        let left = counted.attempts.saturating_sub(ended);
        left.min(self.cluster.open_connections)
    }

    /// Those connections, if they have sent bytes and are too many to be slow queries.
    pub(crate) fn hung_connections(&self) -> u64 {
        let count = self.unanswered_connections();
        let is_hang =
            count >= MAX_STREAMS && self.seconds >= MIN_SECONDS && self.counted().sent_bytes > 0;

        if is_hang { count } else { 0 }
    }

    /// Whether several calls have begun in it, although their server usually answers.
    pub(crate) fn has_unanswered_calls(&self) -> bool {
        if self.cluster.is_http {
            return self.counted().attempts >= MIN_CALLS
                && self.seconds >= 2.0 * self.usual_seconds()
                && !self.may_be_long_polls();
        }

        let open = self.unanswered_connections();
        open.saturating_add(self.empty_connections()) >= MIN_CALLS
    }

    /// Whether open TCP connections have had no byte from the server for some seconds.
    pub(crate) fn has_silent_connections(&self) -> bool {
        !self.cluster.is_http && self.cluster.open_connections > 0 && self.seconds >= MIN_SECONDS
    }

    /// Whether the clients of such connections have sent bytes, and then closed them first. That is
    /// usual if the server has never answered, as in a write-only protocol.
    pub(crate) fn are_connections_given_up(&self) -> bool {
        let counted = self.counted();

        self.has_silent_connections()
            && !self.are_connections_brief()
            && self.before.received_bytes > 0
            && counted.sent_bytes > 0
            && counted.resets > counted.abandoned_connections
    }

    /// Whether those connections were too short for their client to have given up.
    pub(crate) fn are_connections_brief(&self) -> bool {
        let counted = self.counted();
        let mean_life =
            self.seconds * self.cluster.open_connections as f64 / counted.attempts.max(1) as f64;

        mean_life < MIN_WAIT_SECONDS / 2.0
    }
}
