//! Keeps one journal in memory, and writes it to the store at a bounded rate.

use ikada_api_types::events::Event;
use ikada_health::events::{Class, Journal, Record, Source};
use ikada_model::Kind;
use ikada_world::{ProposeError, Replicator};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};

/// How long a higher count waits for other changes before it is written.
const COUNT_DELAY: Duration = Duration::from_secs(30);
/// The pause after a write has failed.
const RETRY: Duration = Duration::from_secs(2);

/// Allows a burst of writes, and then one in each interval.
struct Pace {
    interval: Duration,
    burst: u32,
    /// When the whole burst is available again.
    rested: Instant,
}

impl Pace {
    fn of(class: Class) -> Pace {
        let (seconds, burst) = match class {
            Class::Topology | Class::Services => (5, 10),
            Class::Proxies => (10, 5),
            Class::Clients => (60, 3),
        };
        Pace {
            interval: Duration::from_secs(seconds),
            burst,
            rested: Instant::now(),
        }
    }

    /// Returns when the next write may begin, and counts that write.
    fn reserve(&mut self, now: Instant) -> Instant {
        self.rested = self.rested.max(now) + self.interval;
        now + (self.rested - now).saturating_sub(self.interval * self.burst)
    }
}

/// The one writer of a record.
pub(super) struct Recorder {
    store: Arc<dyn Replicator>,
    record: Record,
    journal: Mutex<Journal>,
    changed: Notify,
    counted: Notify,
}

impl Recorder {
    /// Continues the stored journal, so the store must have caught up.
    pub fn new(store: Arc<dyn Replicator>, record: Record) -> Recorder {
        Recorder {
            journal: Mutex::new(record.read(&store.world())),
            store,
            record,
            changed: Notify::new(),
            counted: Notify::new(),
        }
    }

    pub fn add(&self, event: Event) {
        if self.journal.lock().add(self.record.class, event) {
            self.changed.notify_one();
        } else {
            self.counted.notify_one();
        }
    }

    /// Changes the journal. `edit` returns whether it has changed anything.
    pub fn edit(&self, edit: impl FnOnce(&mut Journal) -> bool) {
        if edit(&mut self.journal.lock()) {
            self.changed.notify_one();
        }
    }

    pub fn journal(&self) -> Journal {
        self.journal.lock().clone()
    }

    pub fn has_ongoing(&self) -> bool {
        self.journal.lock().events.iter().any(|event| event.ongoing)
    }

    /// Writes the changes. It never returns.
    pub async fn run(&self) {
        let mut pace = Pace::of(self.record.class);
        loop {
            let counted = async {
                self.counted.notified().await;
                sleep(COUNT_DELAY).await;
            };
            tokio::select! {
                () = self.changed.notified() => {}
                () = counted => {}
            }
            sleep_until(pace.reserve(Instant::now())).await;
            while let Err(error) = self.write().await {
                tracing::debug!(%error, "events are not stored yet");
                sleep(RETRY).await;
            }
        }
    }

    async fn write(&self) -> Result<(), ProposeError> {
        // The store would reject a copy without its Zone, but only after it has logged the entry.
        if let Source::Zone(zone) = &self.record.source
            && self.store.world().find(Kind::Zone, "", zone).is_none()
        {
            return Err(ProposeError::Unavailable(format!(
                "it has no zone {zone:?}"
            )));
        }
        let journal = self.journal();
        let ops = self.record.write(&self.store.world(), &journal);
        if !ops.is_empty() {
            self.store.propose_ops(ops).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_cause_three_writes_at_once_and_then_one_a_minute() {
        let mut pace = Pace::of(Class::Clients);
        let start = Instant::now();
        let mut now = start;
        let mut seconds = Vec::new();
        for _ in 0..6 {
            now = pace.reserve(now);
            seconds.push((now - start).as_secs());
        }
        assert_eq!(seconds, [0, 0, 0, 60, 120, 180]);
        let later = now + Duration::from_secs(3600);
        assert_eq!(pace.reserve(later), later);
    }
}
