//! A zone sends its journals to the global whenever they change, and the global stores a copy. It
//! therefore has the events of a zone that is offline, and never has to ask.

use super::recorder::Recorder;
use ikada_health::events::{Class, Journal, Record, Source, of_nodes};
use ikada_model::now;
use ikada_world::{Change, Replicator};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

/// The largest report that a global reads, in bytes. A full journal has less than half of it.
const MAX_REPORT: usize = 512 * 1024;

/// All that a zone has in one class.
#[derive(Serialize, Deserialize)]
struct Report {
    class: Class,
    journal: Journal,
}

/// Sends a report of each class, and another after each change. It returns when `send` returns
/// false, or the store closes.
pub async fn send_to_global<F: Future<Output = bool>>(
    store: &dyn Replicator,
    send: impl Fn(Vec<u8>) -> F,
) {
    let mut changes = store.subscribe();
    let mut pending = Class::ALL.to_vec();
    loop {
        for class in pending {
            let journal = of_nodes(&store.world(), class, now());
            let report = serde_json::to_vec(&Report { class, journal }).unwrap_or_default();
            if !send(report).await {
                return;
            }
        }
        pending = match changes.recv().await {
            Ok(set) => {
                let keys = set.status.iter().filter_map(Change::key);
                let changed: Vec<Record> = keys.filter_map(Record::of).collect();
                let is_changed = |class: &Class| changed.iter().any(|one| one.class == *class);
                Class::ALL.into_iter().filter(is_changed).collect()
            }
            Err(RecvError::Lagged(_)) => Class::ALL.to_vec(),
            Err(RecvError::Closed) => return,
        };
    }
}

/// Stores what one zone reports on one stream.
pub struct ZoneCopies {
    recorders: [(Class, Recorder); Class::ALL.len()],
    /// When the stream opened, in seconds since 1970.
    opened: i64,
}

impl ZoneCopies {
    /// `zone` is the name under which the stream was authenticated.
    pub fn new(store: &Arc<dyn Replicator>, zone: &str) -> ZoneCopies {
        let recorder = |class| {
            let source = Source::Zone(zone.to_owned());
            (
                class,
                Recorder::new(store.clone(), Record { class, source }),
            )
        };
        ZoneCopies {
            recorders: Class::ALL.map(recorder),
            opened: now().seconds(),
        }
    }

    /// Takes a report. It ignores one that it cannot read, such as a class of a later version.
    pub fn receive(&self, report: &[u8]) {
        let report = Some(report).filter(|report| report.len() <= MAX_REPORT);
        let Some(Report { class, journal }) = report.and_then(|r| serde_json::from_slice(r).ok())
        else {
            return;
        };
        let copy = Journal {
            sent_since: (class == Class::Topology).then_some(self.opened),
            ..journal.accepted_from_zone(class, now())
        };
        if let Some((_, recorder)) = self.recorders.iter().find(|(own, _)| *own == class) {
            recorder.edit(|journal| {
                *journal = copy;
                true
            });
        }
    }

    /// Writes the copies. It never returns.
    pub async fn run(&self) {
        let [(_, first), (_, second), (_, third), (_, fourth)] = &self.recorders;
        tokio::join!(first.run(), second.run(), third.run(), fourth.run());
    }
}
