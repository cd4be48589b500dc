//! The history while it is made.

use crate::{
    edn::Edn,
    facts::MeshEvent,
    history::{Event, Process, Type},
};
use anyhow::{Context, Result};
use std::{
    fs::File,
    io::{BufWriter, Write},
    path::Path,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

/// Further keys of an event.
pub type Extra = Vec<(String, Edn)>;

/// Marks a conditional write whose condition did not hold.
pub const CONFLICT_KEY: &str = "conflict";

pub fn is_conflict(extra: &Extra) -> bool {
    extra.iter().any(|(key, _)| key == CONFLICT_KEY)
}

/// The operations of the store's clients so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCounts {
    pub begun: u64,
    pub ok: u64,
    /// Compare-and-sets that another client's write preceded. A healthy cluster has them too.
    pub conflicts: u64,
    pub failed: u64,
    pub indeterminate: u64,
}

struct Inner {
    events: Vec<Event>,
    counts: OperationCounts,
    file: BufWriter<File>,
}

/// Takes events from all clients; the order in which it takes them is the order of the history.
pub struct Recorder {
    begun: Instant,
    inner: Mutex<Inner>,
    next_process: AtomicU64,
}

impl Recorder {
    /// Also writes each event to `file`.
    pub fn create(file: &Path) -> Result<Recorder> {
        let file = File::create(file).with_context(|| file.display().to_string())?;
        Ok(Recorder {
            begun: Instant::now(),
            inner: Mutex::new(Inner {
                events: Vec::new(),
                counts: OperationCounts::default(),
                file: BufWriter::new(file),
            }),
            next_process: AtomicU64::new(0),
        })
    }
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
    /// A process number that was not used before.
    pub fn process(&self) -> u64 {
        self.next_process.fetch_add(1, Ordering::Relaxed)
    }
    /// Seconds since the begin.
    pub fn seconds(&self) -> f64 {
        self.begun.elapsed().as_secs_f64()
    }
    /// Adds an event now.
    pub fn add(&self, process: Process, kind: Type, f: &str, value: Edn, extra: Extra) {
        let mut inner = self.inner();
        if let Process::Client(_) = process {
            let counts = &mut inner.counts;
            match kind {
                Type::Invoke => counts.begun += 1,
                Type::Ok => counts.ok += 1,
                Type::Fail if is_conflict(&extra) => counts.conflicts += 1,
                Type::Fail => counts.failed += 1,
                Type::Info => counts.indeterminate += 1,
            }
        }

        let time = u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let event = Event {
            process,
            kind,
            f: f.to_owned(),
            value,
            index: inner.events.len() as u64,
            time,
            extra,
        };
        // A history that cannot be written is noticed at the end.
        writeln!(inner.file, "{}", event.to_edn()).ok();
        inner.events.push(event);
    }
    /// Adds a fact of the mesh now.
    pub fn note(&self, fact: MeshEvent) {
        let (f, value) = fact.to_edn();
        self.add(Process::Mesh, Type::Info, &f, value, Vec::new());
    }
    pub fn counts(&self) -> OperationCounts {
        self.inner().counts
    }
    /// Returns the events of the mesh from the index `next` on, and advances it. Clients can record
    /// while they are copied.
    pub fn facts_from(&self, next: &mut usize) -> Vec<Event> {
        let count = self.inner().events.len();
        (std::mem::replace(next, count)..count)
            .filter_map(|index| {
                let event = &self.inner().events[index];
                (event.process == Process::Mesh).then(|| event.clone())
            })
            .collect()
    }
    /// All events so far, and everything in the file.
    pub fn events(&self) -> Result<Vec<Event>> {
        let mut inner = self.inner();
        inner.file.flush().context("history")?;
        Ok(inner.events.clone())
    }
}

/// A client of the history: it does one thing at a time, and goes on under another number after
/// what nobody knows the outcome of.
pub struct Actor<'a> {
    recorder: &'a Recorder,
    process: u64,
    workload: &'static str,
}

impl<'a> Actor<'a> {
    /// A new process.
    pub fn new(recorder: &'a Recorder, workload: &'static str) -> Actor<'a> {
        Actor {
            recorder,
            process: recorder.process(),
            workload,
        }
    }
    /// The begin of an operation.
    pub fn invoke(&self, f: &str, value: Edn) {
        let extra = vec![("workload".to_owned(), Edn::keyword(self.workload))];
        self.recorder
            .add(Process::Client(self.process), Type::Invoke, f, value, extra);
    }
    /// Its end.
    pub fn end(&mut self, kind: Type, f: &str, value: Edn, extra: Extra) {
        self.recorder
            .add(Process::Client(self.process), kind, f, value, extra);
        if kind == Type::Info {
            self.process = self.recorder.process();
        }
    }
}
