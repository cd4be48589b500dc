//! The wall clock by which certificates are issued and scheduled.

use ikada_world::Replicator;
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

/// A smaller step back only delays the schedule by that much, and regenerates no proxy.
const SMALLEST_STEP: Duration = Duration::from_secs(10);

pub(crate) struct IssuingClock {
    store: Arc<dyn Replicator>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_reading: Option<SystemTime>,
    /// The clock has stepped back, or a certificate was withheld because of it.
    is_schedule_wrong: bool,
    #[cfg(test)]
    ahead: Duration,
}

impl IssuingClock {
    pub fn new(store: Arc<dyn Replicator>) -> IssuingClock {
        IssuingClock {
            store,
            state: Mutex::default(),
        }
    }

    pub fn now(&self) -> SystemTime {
        // The lock orders the readings, so a thread that was not scheduled looks like no step.
        let mut state = self.state.lock();
        let now = SystemTime::now();
        #[cfg(test)]
        let now = now + state.ahead;
        let last = state.last_reading.replace(now);
        state.is_schedule_wrong |= last.is_some_and(|last| last > now + SMALLEST_STEP);
        now
    }

    /// The time for a new certificate. There is none while the clock is doubtful.
    pub fn time_of_issue(&self) -> Option<SystemTime> {
        let now = self.now();
        if self.is_doubtful() {
            self.state.lock().is_schedule_wrong = true;
            return None;
        }
        Some(now)
    }

    /// Returns true once after a fault of the clock, when every certificate has to be checked.
    pub fn take_recovery(&self) -> bool {
        let mut state = self.state.lock();
        state.is_schedule_wrong
            && !self.is_doubtful()
            && std::mem::take(&mut state.is_schedule_wrong)
    }

    fn is_doubtful(&self) -> bool {
        self.store.fitness().doubtful_clock.is_some()
    }

    #[cfg(test)]
    pub fn set_ahead(&self, ahead: Duration) {
        self.state.lock().ahead = ahead;
    }
}
