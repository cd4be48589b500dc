//! Says when the changes of the ledger are reported. Each report costs the cluster a write.
//!
//! Each kind of change has an allowance of its own, so a port scan delays no other kind.

use super::ledger::LedgerChange;
use std::time::Duration;
use tokio::time::Instant;

/// The changes within this time are reported together.
const GATHERING: Duration = Duration::from_millis(250);
const COUNTS_DELAY: Duration = Duration::from_mins(10);

/// Permits a burst of reports, and then one at each interval.
struct Allowance {
    interval: Duration,
    burst: u32,
    /// When the whole burst is available again.
    refilled: Instant,
    /// A change of its kind waits for the next report.
    is_claimed: bool,
}

impl Allowance {
    fn new(burst: u32, interval: Duration, now: Instant) -> Allowance {
        Allowance {
            interval,
            burst,
            refilled: now,
            is_claimed: false,
        }
    }

    /// Returns how long the change has to wait.
    fn claim(&mut self, now: Instant) -> Duration {
        self.is_claimed = true;
        let used = self.refilled.saturating_duration_since(now);
        used.saturating_sub(self.interval * (self.burst - 1))
    }

    /// A change that goes with the report of another kind may find nothing left to spend.
    fn spend(&mut self, now: Instant) {
        if std::mem::take(&mut self.is_claimed) {
            let exhausted = now + self.interval * self.burst;
            self.refilled = (self.refilled.max(now) + self.interval).min(exhausted);
        }
    }
}

pub struct ReportSchedule {
    due: Option<Instant>,
    needs_saving: bool,
    rejections: Allowance,
    callers: Allowance,
    lockouts: Allowance,
}

pub struct DueReport {
    /// It is false if only rejections have changed, so that a port scan does not wear the disk.
    pub needs_saving: bool,
}

impl ReportSchedule {
    pub fn new(now: Instant) -> ReportSchedule {
        ReportSchedule {
            due: None,
            needs_saving: false,
            rejections: Allowance::new(10, Duration::from_secs(15), now),
            callers: Allowance::new(20, Duration::from_secs(5), now),
            lockouts: Allowance::new(10, Duration::from_secs(1), now),
        }
    }

    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Returns whether the next report is due earlier than it was.
    pub fn note(&mut self, change: LedgerChange, now: Instant) -> bool {
        let wait = match change {
            LedgerChange::Counts => COUNTS_DELAY,
            LedgerChange::Rejections => self.rejections.claim(now),
            LedgerChange::Callers => self.callers.claim(now),
            LedgerChange::Lockout => self.lockouts.claim(now),
        };
        self.needs_saving |= change >= LedgerChange::Callers;

        let due = now + wait.max(GATHERING);
        let is_earlier = self.due.is_none_or(|it| due < it);
        if is_earlier {
            self.due = Some(due);
        }
        is_earlier
    }

    pub fn take_due(&mut self, now: Instant) -> Option<DueReport> {
        self.due.take_if(|due| *due <= now)?;
        let needs_saving = std::mem::take(&mut self.needs_saving) || !self.rejections.is_claimed;

        for allowance in [&mut self.rejections, &mut self.callers, &mut self.lockouts] {
            allowance.spend(now);
        }
        Some(DueReport { needs_saving })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    /// Notes a change at each step, and returns the reports and the end.
    fn repeat(
        schedule: &mut ReportSchedule,
        change: LedgerChange,
        steps: u32,
    ) -> (Vec<DueReport>, Instant) {
        let start = Instant::now();
        let mut reports = Vec::new();
        for now in (0..steps).map(|step| start + STEP * step) {
            schedule.note(change, now);
            reports.extend(schedule.take_due(now));
        }
        (reports, start + STEP * steps)
    }

    #[test]
    fn a_scan_causes_few_reports_and_delays_no_other_change() {
        for urgent in [LedgerChange::Callers, LedgerChange::Lockout] {
            let mut schedule = ReportSchedule::new(Instant::now());

            let (reports, end) = repeat(&mut schedule, LedgerChange::Rejections, 6000);
            schedule.note(urgent, end);

            assert!((40..=50).contains(&reports.len()), "{}", reports.len());
            assert!(reports.iter().all(|it| !it.needs_saving));
            assert!(schedule.take_due(end + GATHERING).unwrap().needs_saving);
        }
    }

    #[test]
    fn counts_are_reported_every_ten_minutes() {
        let mut schedule = ReportSchedule::new(Instant::now());
        assert_eq!(schedule.due(), None);

        let (reports, _) = repeat(&mut schedule, LedgerChange::Counts, 15_000);

        assert_eq!(reports.len(), 2);
    }
}
