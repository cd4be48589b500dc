//! Keeps the saved configuration in step with the one that the own Envoy has accepted.
//!
//! There is one save at a time. It takes what is unsaved when it begins, so a save that is asked
//! for during another one follows that. A file that may allow what is denied now is removed if it
//! cannot be replaced.
//!
//! During a start or a reload, the own Envoy has no configuration that may replace the file. New
//! permissions are then added to the inbounds that the file has.
//!
//! If Envoy has rejected a listener or cluster, the file has the version that Envoy still uses. An
//! inbound in that version also denies whom the rejected one denies. The file is removed if Envoy
//! rejects the first listeners that it gets.

use crate::{
    DiskOrder, DiskOutcome, EnvoySession, RelayAction, RelayState, RemovalReason, events::Effects,
    state::Unsaved,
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
    Gathers { until: Duration, latest: Duration },
    Saves(SaveNumber),
    Pauses { until: Duration },
}

/// What the disk is doing for the present save.
#[derive(Clone, Copy)]
enum DiskStep {
    /// It writes the file, or removes it because Envoy has no configuration that could replace it.
    Replaces(Unsaved),
    /// It restricts the file, or removes that of a rejected proxy.
    Restricts,
}

#[derive(Default)]
pub struct SaveSchedule {
    is_attached: bool,
    /// It is `None` while the own Envoy's configuration is not saved.
    routine: Option<RoutineStep>,
    running: Option<DiskStep>,
    requested: SaveNumber,
    finished: SaveNumber,
    /// The last save that new permissions wait for.
    for_permissions: SaveNumber,
    /// The last save after which no file had older permissions.
    secured: SaveNumber,
    /// How long the routine pauses after the last save.
    pause: Duration,
}

impl SaveSchedule {
    pub fn attach(&mut self) {
        self.is_attached = true;
    }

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
        Some(self.request_next())
    }

    /// The same for new permissions. Returns `None` if the proxy can have no file.
    pub fn request_for_permissions(&mut self) -> Option<SaveNumber> {
        if !self.is_attached {
            return None;
        }
        self.for_permissions = self.request_next();
        Some(self.for_permissions)
    }

    fn request_next(&mut self) -> SaveNumber {
        self.requested = SaveNumber(self.finished.0 + 1 + u64::from(self.running.is_some()));
        self.requested
    }

    /// Whether no start can bring back permissions from before this save.
    pub fn has_secured(&self, save: SaveNumber) -> bool {
        self.secured >= save
    }

    pub fn has_finished(&self, save: SaveNumber) -> bool {
        self.finished >= save
    }

    pub fn next_deadline(&self) -> Option<Duration> {
        match self.routine? {
            RoutineStep::AwaitsPolicies { until }
            | RoutineStep::Gathers { until, .. }
            | RoutineStep::Pauses { until } => Some(until),
            RoutineStep::AwaitsInstances | RoutineStep::Saves(_) => None,
        }
    }

    /// Begins the saves that are due.
    pub fn advance(&mut self, own: &mut EnvoySession, effects: &mut Effects) {
        loop {
            while let Some(next) = self.next_routine_step(&own.state, effects.now.elapsed) {
                self.routine = Some(next);
            }

            if self.running.is_some() || self.has_finished(self.requested) {
                return;
            }
            if self.routine.is_some() && own.state.can_save() {
                self.begin(&mut own.state, effects);
            } else {
                self.restrict(own, effects);
            }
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
                let latest = until + SUBSCRIPTION_TIMEOUT;
                Some(RoutineStep::Gathers { until, latest })
            }
            // The search is too slow to follow each event.
            RoutineStep::Gathers { latest, .. }
                if is_over && now < latest && state.lacks_subscribed() =>
            {
                let until = latest.min(now + GATHERING);
                Some(RoutineStep::Gathers { until, latest })
            }
            RoutineStep::Gathers { .. } if is_over => self.request().map(RoutineStep::Saves),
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

    fn restrict(&mut self, own: &EnvoySession, effects: &mut Effects) {
        if self.has_finished(self.for_permissions) {
            return self.finish(Duration::ZERO);
        }
        let inbounds = own.stage.newest_inbounds();
        if inbounds.is_empty() {
            return self.secure(Duration::ZERO);
        }
        self.order(DiskOrder::Restrict(inbounds), DiskStep::Restricts, effects);
    }

    fn begin(&mut self, state: &mut RelayState, effects: &mut Effects) {
        match state.take_unsaved() {
            Unsaved::Nothing => self.secure(Duration::ZERO),
            Unsaved::Rejection => {
                let order = DiskOrder::Remove(RemovalReason::ProxyRejected);
                self.order(order, DiskStep::Restricts, effects);
            }
            unsaved if state.has_last_good() => {
                let order = DiskOrder::Write {
                    configuration: Box::new(state.last_good()),
                    has_new_policies: unsaved == Unsaved::Policies,
                };
                self.order(order, DiskStep::Replaces(unsaved), effects);
            }
            unsaved => {
                let order = DiskOrder::Remove(RemovalReason::ListenersRejected);
                self.order(order, DiskStep::Replaces(unsaved), effects);
            }
        }
    }

    fn order(&mut self, order: DiskOrder, step: DiskStep, effects: &mut Effects) {
        self.running = Some(step);
        effects.actions.push(RelayAction::Disk(order));
    }

    pub fn on_outcome(&mut self, outcome: DiskOutcome, state: &mut RelayState) {
        let Some(step) = self.running else { return };
        let pause = match (step, outcome) {
            (_, DiskOutcome::Written { bytes }) => {
                Duration::from_secs(1 + (bytes >> 20)).min(LONGEST_PAUSE)
            }
            (DiskStep::Replaces(unsaved), _) => {
                // The next save tries again.
                state.note_unsaved(unsaved);
                LONGEST_PAUSE
            }
            (DiskStep::Restricts, _) => Duration::ZERO,
        };

        if matches!(outcome, DiskOutcome::RemovalFailed) {
            self.finish(pause);
        } else {
            self.secure(pause);
        }
    }

    /// Finishes a save that has left no file with older permissions.
    fn secure(&mut self, pause: Duration) {
        self.finish(pause);
        self.secured = self.finished;
    }

    fn finish(&mut self, pause: Duration) {
        self.running = None;
        self.finished.0 += 1;
        self.pause = pause;
    }
}
