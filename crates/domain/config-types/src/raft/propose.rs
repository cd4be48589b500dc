//! Settings that fit what was measured, and why.

use super::{Settings, Text, ms};
use std::time::Duration;

/// If no round trip is faster, the nodes are sites apart: batches wait for each other, more of the
/// log is kept, snapshots get longer.
const SITES_APART: Duration = ms(5);
/// The slowest of a thousand syncs, by the slowest of a hundred. Flushes of a drive's cache make
/// the tail long.
const SYNC_TAIL: u32 = 3;
/// Least time for the transfer of a batch, and for a scheduler that is late.
const SLACK: Duration = ms(5);
/// Shortest heartbeat that is proposed, that of profile `lan`: a shorter one gains a fraction of a
/// second of a failover, and takes a machine that stalls for a moment for dead.
const LEAST_HEARTBEAT: Duration = ms(100);

fn round_up(d: Duration, to: Duration) -> Duration {
    let to = to.as_millis().max(1);
    let steps = d.as_nanos().div_ceil(to * 1_000_000);
    ms(u64::try_from(steps * to).unwrap_or(u64::MAX))
}

/// How long an append takes that is slower than nearly all: round trip, sync of the follower,
/// transfer of a batch (which a link needs about another round trip for while its window grows).
fn slow_append(rtt_p99: Duration, fsync_p99: Duration) -> Duration {
    [
        rtt_p99,
        fsync_p99.saturating_mul(SYNC_TAIL),
        rtt_p99.max(SLACK),
    ]
    .into_iter()
    .fold(Duration::ZERO, Duration::saturating_add)
}

/// The least heartbeat and election timeout.
fn least(rtt_p99: Duration, fsync_p99: Duration) -> (Duration, Duration) {
    let append = slow_append(rtt_p99, fsync_p99);
    // The transport gets three quarters of a heartbeat.
    let heartbeat = append.saturating_mul(4) / 3;
    (
        heartbeat,
        heartbeat
            .saturating_mul(4)
            .max(rtt_p99.saturating_mul(10))
            .max(append.saturating_mul(10)),
    )
}

impl Settings {
    /// Settings for a cluster whose slowest link has round trips of `rtt` (fastest, 99th
    /// percentile), and whose slowest disk a 99th percentile of `fdatasync` of `fsync_p99`, both
    /// under load. The fastest tells how far apart nodes are: a busy machine answers late, too.
    ///
    /// The heartbeat, which is the budget of an append as well, is at least 4/3 of a slow append
    /// (round trip, three times the sync, the transfer), and 100 ms. The shortest election timeout
    /// is at least four heartbeats, ten round trips and ten slow appends; the longest half as much
    /// again, so that two nodes rarely stand at once. [`Settings::reasons`] says it with the
    /// numbers.
    pub fn propose((rtt_min, rtt_p99): (Duration, Duration), fsync_p99: Duration) -> Settings {
        let longest = ms(60_000);
        let rtt_p99 = rtt_p99.min(longest);
        let fsync_p99 = fsync_p99.min(longest);
        let base = if rtt_min >= SITES_APART {
            Settings::wan()
        } else {
            Settings::lan()
        };
        let (heartbeat, _) = least(rtt_p99, fsync_p99);
        let heartbeat = round_up(heartbeat.max(LEAST_HEARTBEAT), ms(50));
        let (_, election) = least(rtt_p99, fsync_p99);
        let min = round_up(election.max(heartbeat.saturating_mul(4)), ms(100));
        let max = round_up(min.saturating_mul(3) / 2, ms(100));
        let mut settings = Settings {
            heartbeat,
            election: (min, max),
            ..base
        };
        // A failover and a retry.
        let failover = settings.derived().worst_failover.saturating_add(max);
        settings.proposal_deadline =
            round_up(failover.max(Settings::lan().proposal_deadline), ms(1000)).min(super::LONGEST);
        settings
    }

    /// Why [`Settings::propose`] gives what it gives, one line each.
    pub fn reasons((rtt_min, rtt_p99): (Duration, Duration), fsync_p99: Duration) -> Vec<String> {
        let proposed = Settings::propose((rtt_min, rtt_p99), fsync_p99);
        let rtt = Text(rtt_p99);
        let append = slow_append(rtt_p99, fsync_p99);
        let mut reasons = vec![
            format!(
                "heartbeat {}: a slow append takes {} (round trip {rtt}, sync up to {}, transfer \
                 {}), the transport gets 3/4 of a heartbeat, and below {} a busy machine looks \
                 dead",
                Text(proposed.heartbeat),
                Text(append),
                Text(fsync_p99.saturating_mul(SYNC_TAIL)),
                Text(rtt_p99.max(SLACK)),
                Text(LEAST_HEARTBEAT),
            ),
            format!(
                "election {}–{}: at least 4 heartbeats ({}), 10 round trips ({}) and 10 slow \
                 appends ({})",
                Text(proposed.election.0),
                Text(proposed.election.1),
                Text(proposed.heartbeat.saturating_mul(4)),
                Text(rtt_p99.saturating_mul(10)),
                Text(append.saturating_mul(10)),
            ),
            format!(
                "proposal deadline {}: above the worst failover ({}) and one retry",
                Text(proposed.proposal_deadline),
                Text(proposed.derived().worst_failover)
            ),
        ];
        reasons.extend(proposed.reason_for_sites(rtt_min));
        reasons
    }

    fn reason_for_sites(&self, rtt_min: Duration) -> Option<String> {
        (rtt_min >= SITES_APART).then(|| {
            format!(
                "round trips of at least {} are between sites: writes are collected for {}, {} \
                 entries stay in the log for those who were away, a snapshot gets {}",
                Text(rtt_min),
                Text(self.batch_linger),
                self.keep_entries,
                Text(self.snapshot_deadline)
            )
        })
    }

    /// What a cluster with these settings should change to, and why.
    ///
    /// [`Settings::propose`] multiplies the slowest syncs of a short measurement by 30, so its
    /// timeouts differ from run to run. The present ones therefore stay, unless an append as it was
    /// measured does not fit them, or a failover could take half the time.
    pub fn advice(
        &self,
        (rtt_min, rtt_p99): (Duration, Duration),
        fsync_p99: Duration,
    ) -> (Settings, Vec<String>) {
        let proposed = Settings::propose((rtt_min, rtt_p99), fsync_p99);
        let append = slow_append(rtt_p99, fsync_p99 / SYNC_TAIL);
        let budget = self.heartbeat.saturating_mul(3) / 4;
        let fits = append <= budget && self.doubts().is_empty();

        if !fits || proposed.election.0 <= self.election.0 / 2 {
            let mut reasons = Settings::reasons((rtt_min, rtt_p99), fsync_p99);
            reasons.extend(self.warnings(rtt_p99, fsync_p99));
            return (proposed, reasons);
        }

        let kept = Settings {
            heartbeat: self.heartbeat,
            election: self.election,
            proposal_deadline: self.proposal_deadline,
            ..proposed
        };
        let mut reasons = vec![format!(
            "the timeouts stay: a slow append took {}, and may take {}, which is 3/4 of a heartbeat",
            Text(round_up(append, ms(1))),
            Text(budget)
        )];
        reasons.extend(kept.reason_for_sites(rtt_min));
        (kept, reasons)
    }

    /// What is too tight in these settings for a cluster as measured (see [`Settings::propose`]),
    /// one line each: what one sees then, and what to set.
    pub fn warnings(&self, rtt_p99: Duration, fsync_p99: Duration) -> Vec<String> {
        let mut warnings = self.doubts();
        let (heartbeat, election) = least(rtt_p99, fsync_p99);
        if self.heartbeat < heartbeat {
            warnings.push(format!(
                "heartbeat {} is too short for round trips of {} and syncs of {}: appends that \
                 are on their way are given up and sent again; set at least {}",
                Text(self.heartbeat),
                Text(rtt_p99),
                Text(fsync_p99),
                Text(round_up(heartbeat, ms(50)))
            ));
        }
        if self.election.0 < election {
            warnings.push(format!(
                "electionMin {} is too short for round trips of {} and syncs of {}: a leader that \
                 is only slow is replaced; set at least {}",
                Text(self.election.0),
                Text(rtt_p99),
                Text(fsync_p99),
                Text(round_up(election, ms(100)))
            ));
        }
        warnings
    }

    /// What is allowed and probably not meant, one line each. Printed at start.
    pub fn doubts(&self) -> Vec<String> {
        let mut doubts = Vec::new();
        let derived = self.derived();
        let four = self.heartbeat.saturating_mul(4);
        if self.election.0 < four {
            doubts.push(format!(
                "electionMin {} is below four heartbeats ({}): two lost heartbeats trigger an \
                 election",
                Text(self.election.0),
                Text(four)
            ));
        }
        if self.election.1.saturating_sub(self.election.0) < self.election.0 / 4 {
            doubts.push(format!(
                "electionMin {} and electionMax {} are close: nodes start elections at the same \
                 time and split the votes",
                Text(self.election.0),
                Text(self.election.1)
            ));
        }
        if self.proposal_deadline < derived.worst_failover {
            doubts.push(format!(
                "proposalDeadline {} is below the worst failover ({}): a write during one is \
                 reported as unknown",
                Text(self.proposal_deadline),
                Text(derived.worst_failover)
            ));
        }
        doubts
    }
}
