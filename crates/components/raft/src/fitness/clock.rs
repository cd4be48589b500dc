//! Whether the wall clock can be trusted.
//!
//! A reading of any node's wall clock is carried forward with this node's monotonic clock. So a
//! step of the own clock shows at once, and also if it has broken TLS to all peers.
//!
//! A silent voter's last reading counts until it responds or is removed, or this node restarts.
//! An outvoted node still issues its first serving certificate, and without a quorum its
//! certificate for peers, so that it cannot lock itself out. A leader that most voters contradict
//! gives its writes their time.

use crate::seam::Clock;
use ikada_model::Timestamp;
use std::{fmt, time::Duration};
use tokio::time::Instant;

/// Certificates of proxies begin five minutes early, which covers two fit nodes that err in
/// opposite directions.
const TOLERANCE: Duration = Duration::from_secs(120);
/// A doubtful clock must come this close, so that one at the limit does not flap.
const TOLERANCE_TO_RECOVER: Duration = Duration::from_secs(110);

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// What a wall clock showed at a moment of this node's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockReading {
    pub wall: Timestamp,
    pub at: Instant,
}

impl ClockReading {
    pub(super) fn of(clock: &dyn Clock) -> Self {
        ClockReading {
            wall: clock.now(),
            at: Instant::now(),
        }
    }

    /// The nanoseconds by which this clock is ahead of one that was read later.
    pub(super) fn ahead_of(self, later: ClockReading) -> i64 {
        let elapsed = nanos(later.at.saturating_duration_since(self.at));
        self.wall
            .0
            .saturating_add(elapsed)
            .saturating_sub(later.wall.0)
    }

    fn agrees_with(self, later: ClockReading) -> bool {
        self.ahead_of(later).saturating_abs() <= nanos(TOLERANCE)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClockDoubt {
    /// Most voters differ in the same direction. Their median is so many nanoseconds ahead.
    Outvoted { peers_ahead: i64 },
    /// The voters disagree without a majority. This is only an alarm, because signing nothing would
    /// be worse than signing with either clock.
    Disputed,
}

impl ClockDoubt {
    pub(super) fn makes_unfit(&self) -> bool {
        matches!(self, ClockDoubt::Outvoted { .. })
    }
}

impl fmt::Display for ClockDoubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClockDoubt::Outvoted { peers_ahead } => {
                let seconds = Duration::from_nanos(peers_ahead.unsigned_abs()).as_secs();
                let minutes = (seconds + 30) / 60;
                let direction = if *peers_ahead > 0 {
                    "behind"
                } else {
                    "ahead of"
                };
                write!(
                    f,
                    "the clock of this node is {minutes} minutes {direction} most voters: check \
                     its time synchronization"
                )
            }
            ClockDoubt::Disputed => f.write_str(
                "the clock of this node differs from that of another voter, and no quorum \
                 confirms it: check the time synchronization of all nodes",
            ),
        }
    }
}

pub(super) struct ClockCheck {
    previous: ClockReading,
    is_doubtful: bool,
    /// The latest reading that most voters agreed with.
    confirmed: Option<ClockReading>,
    /// The latest step or doubt, or else the start.
    steady_since: Instant,
}

impl ClockCheck {
    pub(super) fn new(now: ClockReading) -> Self {
        ClockCheck {
            previous: now,
            is_doubtful: false,
            confirmed: None,
            steady_since: now.at,
        }
    }

    /// `peers` has the clocks of the other voters, as far as they are known.
    pub(super) fn evaluate(
        &mut self,
        now: ClockReading,
        peers: &[ClockReading],
        is_voter: bool,
    ) -> Option<ClockDoubt> {
        let has_stepped = !std::mem::replace(&mut self.previous, now).agrees_with(now);
        let doubt = self.compare(now, peers, is_voter);

        self.is_doubtful = doubt.is_some();
        if has_stepped || self.is_doubtful {
            self.steady_since = now.at;
        }
        doubt
    }

    fn compare(
        &mut self,
        now: ClockReading,
        peers: &[ClockReading],
        is_voter: bool,
    ) -> Option<ClockDoubt> {
        if peers.is_empty() {
            return None;
        }

        let tolerance = nanos(if self.is_doubtful {
            TOLERANCE_TO_RECOVER
        } else {
            TOLERANCE
        });
        let mut offsets: Vec<i64> = peers.iter().map(|peer| peer.ahead_of(now)).collect();
        offsets.extend(is_voter.then_some(0));
        offsets.sort_unstable();

        let half = offsets.len() / 2;
        let ahead = offsets.iter().filter(|offset| **offset > tolerance).count();
        let behind = offsets
            .iter()
            .filter(|offset| **offset < -tolerance)
            .count();
        if ahead.max(behind) > half {
            return Some(ClockDoubt::Outvoted {
                peers_ahead: offsets[half],
            });
        }

        if offsets.len() - ahead - behind > half {
            self.confirmed = Some(now);
            return None;
        }

        // In a tie, the time that was last agreed on has a vote. So a clock that has jumped away
        // from it replaces no certificate, while the others still keep that time and sign.
        let agreed = self.confirmed.map_or(0, |reading| reading.ahead_of(now));
        let keeping = offsets
            .iter()
            .filter(|offset| offset.saturating_sub(agreed).saturating_abs() <= tolerance)
            .count();
        if agreed.saturating_abs() > tolerance && keeping * 2 >= offsets.len() {
            return Some(ClockDoubt::Outvoted {
                peers_ahead: agreed,
            });
        }
        Some(ClockDoubt::Disputed)
    }

    /// For how long the clock had neither stepped nor been doubtful at the last evaluation.
    pub(super) fn steady_for(&self) -> Duration {
        self.previous
            .at
            .saturating_duration_since(self.steady_since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A voter's verdict after each round. A round has the errors of the clocks in seconds, the
    /// node's own first. Rounds are 20 s apart.
    fn verdicts(rounds: &[&[i64]]) -> Vec<&'static str> {
        let start = Instant::now();
        let reading = |round: usize, error: i64| {
            let elapsed = Duration::from_secs(20 * round as u64);
            ClockReading {
                wall: Timestamp(
                    error
                        .saturating_mul(1_000_000_000)
                        .saturating_add(nanos(elapsed)),
                ),
                at: start + elapsed,
            }
        };
        let mut check = ClockCheck::new(reading(0, rounds[0][0]));
        let evaluated = rounds.iter().enumerate().map(|(round, errors)| {
            let clocks: Vec<_> = errors.iter().map(|error| reading(round, *error)).collect();
            match check.evaluate(clocks[0], &clocks[1..], true) {
                Some(ClockDoubt::Outvoted { .. }) => "outvoted",
                Some(ClockDoubt::Disputed) => "disputed",
                None => "ok",
            }
        });
        evaluated.collect()
    }

    #[test]
    fn only_the_clock_that_differs_from_most_is_outvoted() {
        assert_eq!(verdicts(&[&[7200, 0, 0], &[0, 0, 0]]), ["outvoted", "ok"]);
        assert_eq!(verdicts(&[&[-7200, 0, 0, 0, -7200]]), ["outvoted"]);
        assert_eq!(verdicts(&[&[0, 7200, 0]]), ["ok"]);
        assert_eq!(verdicts(&[&[-60, 0, 0]]), ["ok"]);
        assert_eq!(verdicts(&[&[0, 0, 0, i64::MIN, i64::MAX]]), ["ok"]);
    }

    #[test]
    fn in_a_tie_only_a_clock_that_has_left_the_agreed_time_is_outvoted() {
        assert_eq!(verdicts(&[&[900, 0]]), ["disputed"]);
        assert_eq!(verdicts(&[&[0, 0], &[900, -900]]), ["ok", "disputed"]);
        assert_eq!(verdicts(&[&[0, 0], &[0, 900]]), ["ok", "disputed"]);
        assert_eq!(verdicts(&[&[0, 0], &[900, 0]]), ["ok", "outvoted"]);
        assert_eq!(verdicts(&[&[0, 900, -900]]), ["disputed"]);
        assert_eq!(verdicts(&[&[0, 0, 180, 180]]), ["disputed"]);
    }

    #[test]
    fn peers_confirm_a_step_that_all_have_made() {
        let found = verdicts(&[&[0, 0, 0], &[900, 0, 0], &[900, 900, 0]]);
        assert_eq!(found, ["ok", "outvoted", "ok"]);
    }

    #[test]
    fn a_node_without_peers_trusts_its_clock() {
        assert_eq!(verdicts(&[&[0], &[900], &[-900]]), ["ok"; 3]);
    }

    #[test]
    fn a_clock_at_the_tolerance_does_not_flap() {
        let found = verdicts(&[&[119, 0, 0], &[121, 0, 0], &[119, 0, 0], &[100, 0, 0]]);
        assert_eq!(found, ["ok", "outvoted", "outvoted", "ok"]);
    }
}
