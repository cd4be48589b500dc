//! The schedule of certificate deadlines. It has the earliest deadline of each stream.

use super::Holder;
use ikada_model::ProxyId;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
    time::SystemTime,
};

#[derive(Default)]
pub(super) struct Renewals(Mutex<Schedule>);

#[derive(Default)]
struct Schedule {
    by_time: BTreeMap<(SystemTime, u64), Weak<Holder>>,
    by_stream: HashMap<u64, SystemTime>,
}

impl Renewals {
    /// Schedules a deadline, unless the stream has an earlier one.
    pub fn add(&self, at: SystemTime, holder: &Arc<Holder>) {
        let mut schedule = self.0.lock();
        match schedule.by_stream.get(&holder.stream_id).copied() {
            Some(earlier) if earlier <= at => return,
            Some(later) => drop(schedule.by_time.remove(&(later, holder.stream_id))),
            None => {}
        }
        schedule.by_stream.insert(holder.stream_id, at);
        schedule
            .by_time
            .insert((at, holder.stream_id), Arc::downgrade(holder));
    }

    pub fn remove(&self, holder: &Holder) {
        let mut schedule = self.0.lock();
        if let Some(at) = schedule.by_stream.remove(&holder.stream_id) {
            schedule.by_time.remove(&(at, holder.stream_id));
        }
    }

    pub fn pop_due(&self, now: SystemTime) -> Option<Arc<Holder>> {
        let mut schedule = self.0.lock();
        while let Some(first) = schedule
            .by_time
            .first_entry()
            .filter(|entry| entry.key().0 <= now)
        {
            let ((_, stream), holder) = first.remove_entry();
            schedule.by_stream.remove(&stream);
            if let Some(holder) = holder.upgrade() {
                return Some(holder);
            }
        }
        None
    }

    /// All proxies that have a deadline.
    pub fn proxies(&self) -> Vec<ProxyId> {
        let holders: Vec<_> = self.0.lock().by_time.values().cloned().collect();
        let connected = holders.iter().filter_map(Weak::upgrade);
        connected.map(|holder| holder.id.clone()).collect()
    }

    pub fn next(&self) -> Option<SystemTime> {
        self.0
            .lock()
            .by_time
            .first_key_value()
            .map(|((at, _), _)| *at)
    }
}
