//! Keeps the saved configuration in step with the one that the own Envoy has accepted.
//!
//! There is one save at a time. It takes what is unsaved when it begins, so a save that is asked
//! for during another one follows that. A file that may allow what is denied now is removed if it
//! cannot be replaced.

use crate::{
    DiskOrder, DiskOutcome, RelayAction, RelayState, RemovalReason, events::Effects, state::Unsaved,
};
use std::time::Duration;

/// A confirmation or a stop waits this long for the disk.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// A change of instances alone is written this long after the previous write.
const INSTANCE_INTERVAL: Duration = Duration::from_secs(60);
/// The responses of one change usually arrive within this time.
const GATHERING: Duration = Duration::from_millis(100);
/// A write waits this long for the secrets and routes that Envoy has asked for.
const SUBSCRIPTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a write has one second, and one more for each MiB, up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// Saves are numbered in their order, from 1.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
pub struct SaveNumber(u64);

/// The steps of the saves that nobody waits for, in their order.
#[derive(Clone, Copy)]
enum RoutineStep {
    AwaitsPolicies { until: Duration },
    AwaitsInstances,
    Gathers { until: Duration },
    AwaitsSubscribed { until: Duration },
    Saves(SaveNumber),
    Pauses { until: Duration },
}

/// What the disk is doing for the present save.
#[derive(Clone, Copy)]
enum DiskStep {
    Writes(Unsaved),
    /// New policies could not be written. The old file's space may be what is missing.
    RemovesOutdated,
    WritesAgain,
    /// Envoy has no configuration that could replace the file.
    RemovesUnreplaceable(Unsaved),
    RemovesRejected,
}

#[derive(Default)]
pub struct SaveSchedule {
    /// It is `None` while no configuration is saved.
    routine: Option<RoutineStep>,
    running: Option<DiskStep>,
    requested: SaveNumber,
    finished: SaveNumber,
    /// How long the routine pauses after the last save.
    pause: Duration,
}

impl SaveSchedule {
    pub fn start(&mut self, now: Duration) {
        self.routine = Some(RoutineStep::AwaitsPolicies {
            until: now + INSTANCE_INTERVAL,
        });
    }

    pub fn stop(&mut self) {
        self.routine = None;
    }

    /// Asks for a save that begins after this call. Returns `None` if nothing is saved.
    pub fn request(&mut self) -> Option<SaveNumber> {
        self.routine?;
        self.requested = SaveNumber(self.finished.0 + 1 + u64::from(self.running.is_some()));
        Some(self.requested)
    }

    pub fn has_finished(&self, save: SaveNumber) -> bool {
        self.finished >= save
    }

    pub fn next_deadline(&self) -> Option<Duration> {
        match self.routine? {
            RoutineStep::AwaitsPolicies { until }
            | RoutineStep::Gathers { until }
            | RoutineStep::AwaitsSubscribed { until }
            | RoutineStep::Pauses { until } => Some(until),
            RoutineStep::AwaitsInstances | RoutineStep::Saves(_) => None,
        }
    }

    /// Begins the saves that are due.
    pub fn advance(&mut self, state: &mut RelayState, effects: &mut Effects) {
        loop {
            while let Some(next) = self.next_routine_step(state, effects.now.elapsed) {
                self.routine = Some(next);
            }

            let is_free = self.routine.is_some() && self.running.is_none();
            if !is_free || self.has_finished(self.requested) {
                return;
            }
            self.begin(state, effects);
        }
    }

    fn next_routine_step(&mut self, state: &RelayState, now: Duration) -> Option<RoutineStep> {
        let is_over = self.next_deadline().is_some_and(|until| now >= until);
        match self.routine? {
            RoutineStep::AwaitsPolicies { .. }
                if is_over || state.has_unsaved(Unsaved::Policies) =>
            {
                Some(RoutineStep::AwaitsInstances)
            }
            RoutineStep::AwaitsInstances if state.has_unsaved(Unsaved::Instances) => {
                let until = now + GATHERING;
                Some(RoutineStep::Gathers { until })
            }
            RoutineStep::Gathers { .. } if is_over => {
                let until = now + SUBSCRIPTION_TIMEOUT;
                Some(RoutineStep::AwaitsSubscribed { until })
            }
            RoutineStep::AwaitsSubscribed { .. } if is_over || !state.lacks_subscribed() => {
                self.request().map(RoutineStep::Saves)
            }
            RoutineStep::Saves(save) if self.has_finished(save) => {
                let until = now + self.pause;
                Some(RoutineStep::Pauses { until })
            }
            RoutineStep::Pauses { .. } if is_over => {
                let until = now + INSTANCE_INTERVAL;
                Some(RoutineStep::AwaitsPolicies { until })
            }
            _ => None,
        }
    }

    fn begin(&mut self, state: &mut RelayState, effects: &mut Effects) {
        match state.take_unsaved() {
            Unsaved::Nothing => self.finish(Duration::ZERO),
            Unsaved::Rejection => {
                let order = DiskOrder::Remove(RemovalReason::ProxyRejected);
                self.order(order, DiskStep::RemovesRejected, effects);
            }
            unsaved if state.has_last_good() => {
                let order = DiskOrder::Write {
                    configuration: Box::new(state.last_good()),
                    is_last_attempt: unsaved != Unsaved::Policies,
                };
                self.order(order, DiskStep::Writes(unsaved), effects);
            }
            unsaved => {
                let order = DiskOrder::Remove(RemovalReason::ListenersRejected);
                self.order(order, DiskStep::RemovesUnreplaceable(unsaved), effects);
            }
        }
    }

    fn order(&mut self, order: DiskOrder, step: DiskStep, effects: &mut Effects) {
        self.running = Some(step);
        effects.actions.push(RelayAction::Disk(order));
    }

    pub fn on_outcome(
        &mut self,
        outcome: DiskOutcome,
        state: &mut RelayState,
        effects: &mut Effects,
    ) {
        let Some(step) = self.running else { return };
        match (step, outcome) {
            (_, DiskOutcome::Written { bytes }) => {
                self.finish(Duration::from_secs(1 + (bytes >> 20)).min(LONGEST_PAUSE));
            }
            (DiskStep::Writes(Unsaved::Policies), DiskOutcome::WriteFailed { error }) => {
                let order = DiskOrder::Remove(RemovalReason::WriteFailed(error));
                self.order(order, DiskStep::RemovesOutdated, effects);
            }
            (DiskStep::RemovesOutdated, _) if state.has_last_good() => {
                let order = DiskOrder::Write {
                    configuration: Box::new(state.last_good()),
                    is_last_attempt: true,
                };
                self.order(order, DiskStep::WritesAgain, effects);
            }
            (DiskStep::RemovesOutdated | DiskStep::WritesAgain, _) => {
                self.give_up(Unsaved::Policies, state);
            }
            (DiskStep::Writes(unsaved) | DiskStep::RemovesUnreplaceable(unsaved), _) => {
                self.give_up(unsaved, state);
            }
            (DiskStep::RemovesRejected, _) => self.finish(Duration::ZERO),
        }
    }

    /// Leaves what is `unsaved` to the next save.
    fn give_up(&mut self, unsaved: Unsaved, state: &mut RelayState) {
        state.note_unsaved(unsaved);
        self.finish(LONGEST_PAUSE);
    }

    fn finish(&mut self, pause: Duration) {
        self.running = None;
        self.finished.0 += 1;
        self.pause = pause;
    }
}
