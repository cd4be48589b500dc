//! openraft's log over [`LogStore`].
//!
//! One writer does all changes in the order in which openraft asks for them, votes and entries
//! alike. It takes whatever has queued up while it synced, writes it, syncs once, and only then
//! tells openraft (group commit). `append` does not wait for it: entries are readable from memory
//! until the writer has written them.

mod recent;
mod writer;

use crate::{
    commit_notices::NoticePacer,
    options::Fatal,
    record,
    room::{Promise, Room},
    timings::Recorder,
    types::{Entry, LogId, TypeConfig, Vote, hard_state, log_id, mark, vote},
};
use ikada_store::{HardState, LogRecord, LogStore, Mark, StoreError};
use openraft::{
    EntryPayload, LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use recent::Recent;
use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use writer::Writer;

/// Jobs that may queue up before openraft has to wait.
const QUEUE: usize = 1024;
/// Most bytes of one answer of the reader.
const READ_BYTES: usize = 1 << 20;

type Answer<T> = oneshot::Sender<Result<T, StoreError>>;

enum Job {
    Append {
        records: Vec<LogRecord>,
        /// The disk space that was reserved for the records.
        promises: Vec<Arc<Promise>>,
        callback: IOFlushed<TypeConfig>,
        /// The writer drops this after the sync, which completes [`RaftLog::synced`].
        unsynced: DropGuard,
    },
    Vote(HardState, Answer<()>),
    Truncate(u64, Answer<()>),
    Purge(Mark),
    /// Room for an entry of so many bytes.
    Room(u64, Answer<Promise>),
    Sync(Answer<()>),
}

/// A full disk.
#[derive(Clone, Debug)]
pub(crate) struct FullDisk {
    pub message: String,
    /// A write that was accepted is waiting for space.
    pub stalled: bool,
}

struct LogHandles {
    log: Arc<dyn LogStore>,
    recent: Mutex<Recent>,
    vote: Mutex<Option<HardState>>,
    /// How far the log is committed, until it is written, with the next sync that is needed anyway.
    committed: Mutex<Option<Mark>>,
    full: Mutex<Option<FullDisk>>,
    /// This is cancelled when the sync of the latest append has returned.
    last_append: Mutex<Option<CancellationToken>>,
    room: Arc<Room>,
    fatal: watch::Sender<Option<Fatal>>,
}

impl LogHandles {
    fn fail(&self, e: &StoreError) {
        self.fatal.send_if_modified(|fatal| {
            let first = fatal.is_none();
            if first {
                tracing::error!("leaving service: {e}");
                *fatal = Some(Fatal(e.to_string()));
            }
            first
        });
    }
}

/// Records how much of the log is durable, so that the next start refuses a shorter one. A failure
/// only leaves the earlier note in place.
pub(crate) async fn note_length(log: Arc<dyn LogStore>, blocking: bool) {
    let note = move || {
        log.note_length()
            .unwrap_or_else(|e| tracing::warn!("the length of the Raft log was not recorded: {e}"))
    };
    if blocking {
        tokio::task::spawn_blocking(note).await.unwrap_or_default()
    } else {
        note()
    }
}

/// Why the log takes no entry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoRoom {
    #[error("{message}")]
    DiskFull { message: String },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the store is shutting down")]
    ShuttingDown,
}

/// openraft's door to the log, and its reader.
#[derive(Clone)]
pub(crate) struct RaftLog {
    shared: Arc<LogHandles>,
    jobs: mpsc::Sender<Job>,
    pub(crate) pacer: Arc<NoticePacer>,
    /// Files are read off the runtime.
    blocking: bool,
}

impl RaftLog {
    /// Returns a future that completes when the entries appended so far are synced, or have failed.
    pub(crate) fn synced(&self) -> Option<WaitForCancellationFutureOwned> {
        self.shared
            .last_append
            .lock()
            .clone()
            .map(CancellationToken::cancelled_owned)
    }

    /// Starts the writer: on a thread of its own, or as a task when everything must run on one
    /// thread. It ends, and lets go of `guard`, when the last clone of the log is dropped. Once
    /// `closing` turns true nobody waits for a full disk any more.
    pub(crate) fn start(
        log: Arc<dyn LogStore>,
        fatal: watch::Sender<Option<Fatal>>,
        timings: Arc<Recorder>,
        own_thread: bool,
        closing: watch::Receiver<bool>,
        guard: impl Send + 'static,
    ) -> io::Result<RaftLog> {
        let state = log.state();
        let written = state.last.map_or(0, |m| m.index + 1);
        let recent = Mutex::new(Recent {
            written,
            ..Recent::default()
        });
        let shared = Arc::new(LogHandles {
            log,
            recent,
            vote: Mutex::new(state.hard),
            committed: Mutex::default(),
            full: Mutex::new(None),
            last_append: Mutex::default(),
            room: Arc::default(),
            fatal,
        });
        let (jobs, queue) = mpsc::channel(QUEUE);
        let writer = Writer {
            shared: shared.clone(),
            queue,
            timings,
            own_thread,
            closing,
            given_up: None,
        };
        if own_thread {
            let runtime = tokio::runtime::Handle::current();
            let work = move || {
                runtime.block_on(writer.run());
                drop(guard);
            };
            std::thread::Builder::new()
                .name("ikada-log".to_owned())
                .spawn(work)?;
        } else {
            tokio::spawn(async move {
                writer.run().await;
                drop(guard);
            });
        }
        Ok(RaftLog {
            shared,
            jobs,
            pacer: Arc::default(),
            blocking: own_thread,
        })
    }

    async fn ask<T>(&self, job: impl FnOnce(Answer<T>) -> Job) -> Result<T, StoreError> {
        let gone = || StoreError::Poisoned {
            reason: "the log has stopped".to_owned(),
        };
        let (answer, result) = oneshot::channel();
        self.jobs.send(job(answer)).await.map_err(|_| gone())?;
        result.await.map_err(|_| gone())?
    }

    async fn tell(&self, job: Job) -> io::Result<()> {
        self.jobs
            .send(job)
            .await
            .map_err(|_| io::Error::other("the log has stopped"))
    }

    /// Promises room for an entry with a payload of so many bytes, or says why there is none. What
    /// Raft accepts without room would hold up everything behind it: votes, and the answers to
    /// heartbeats.
    pub(crate) async fn room_for(&self, payload: usize) -> Result<Promise, NoRoom> {
        let bytes = ikada_store::entry_bytes(payload);
        if let Some(promise) = self.shared.room.take(bytes) {
            return Ok(promise);
        }
        if let Some(full) = self.shared.full.lock().clone().filter(|full| full.stalled) {
            return Err(NoRoom::DiskFull {
                message: full.message,
            });
        }
        self.ask(|answer| Job::Room(bytes, answer))
            .await
            .map_err(NoRoom::Store)
    }

    /// Why the log takes no writes at the moment, without trying to change that.
    pub(crate) fn alarm(&self) -> Option<String> {
        self.shared
            .full
            .lock()
            .as_ref()
            .map(|full| full.message.clone())
    }

    /// Makes everything durable.
    pub(crate) async fn sync(&self) -> Result<(), StoreError> {
        self.ask(Job::Sync).await
    }

    /// Records how much of the log is durable, see [`note_length`].
    pub(crate) async fn note_length(&self) {
        note_length(self.shared.log.clone(), self.blocking).await;
    }

    /// Whether the entry was written, or purged since. After [`RaftLog::sync`] it is durable.
    pub(crate) fn holds(&self, at: Mark) -> bool {
        let log = &self.shared.log;
        log.mark_at(at.index) == Some(at)
            || log
                .state()
                .purged
                .is_some_and(|purged| purged.index >= at.index)
    }

    /// The last entry before the newest ones that take so many bytes on the disk.
    pub(crate) async fn before_newest(&self, bytes: u64) -> Option<u64> {
        let shared = self.shared.clone();
        let look = move || shared.log.before_newest(bytes).map(|mark| mark.index);
        if self.blocking {
            tokio::task::spawn_blocking(look).await.ok().flatten()
        } else {
            look()
        }
    }

    fn last(&self) -> Option<LogId> {
        let recent = self
            .shared
            .recent
            .lock()
            .entries
            .back()
            .map(|(e, _)| e.log_id);
        recent.or_else(|| self.shared.log.state().last.map(log_id))
    }

    /// Entries from `start`, up to `end` or `max_bytes`, at least one if there is any.
    async fn read(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut size = 0;
        let mut next = start;
        while next < end && (size < max_bytes || entries.is_empty()) {
            let in_memory_from = {
                let recent = self.shared.recent.lock();
                if let Some((entry, bytes)) = recent.get(next) {
                    size += bytes;
                    if size > max_bytes && !entries.is_empty() {
                        break;
                    }
                    entries.push(entry.clone());
                    next += 1;
                    continue;
                }
                recent
                    .first()
                    .filter(|first| *first > next)
                    .unwrap_or(u64::MAX)
            };
            let log = self.shared.log.clone();
            let range = next..end.min(in_memory_from);
            let room = max_bytes.saturating_sub(size);
            let read = move || log.read(range, room);
            let found = if self.blocking {
                tokio::task::spawn_blocking(read)
                    .await
                    .map_err(io::Error::other)??
            } else {
                read()?
            };
            if found.first().is_none_or(|record| record.mark.index != next) {
                break;
            }
            for record in found {
                size += record.payload.len();
                next = record.mark.index + 1;
                entries.push(record::entry(record)?);
            }
        }
        Ok(entries)
    }
}

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(i) => i.saturating_add(1),
            Bound::Excluded(i) => *i,
            Bound::Unbounded => self.last().map_or(0, |l| l.index + 1),
        };
        self.read(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, READ_BYTES).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.vote.lock().map(vote))
    }
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = RaftLog;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let purged = self.shared.log.state().purged.map(log_id);
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: self.last(),
        })
    }

    async fn get_log_reader(&mut self) -> RaftLog {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let hard = hard_state(vote);
        self.ask(|answer| Job::Vote(hard, answer)).await?;
        *self.shared.vote.lock() = Some(hard);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // No reason to wake the writer: a node that starts again and knows too little hears it from
        // the others.
        *self.shared.committed.lock() = committed.as_ref().map(mark);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.log.state().committed.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let mut promises = Vec::new();
        {
            let mut recent = self.shared.recent.lock();
            for entry in entries {
                let record = record::log_record(&entry)?;
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    promises.extend(proposal.promise.clone());
                }
                recent.push(entry, record.payload.len());
                records.push(record);
            }
        }
        let last = records.last().map(|record| record.mark.index);
        let synced = CancellationToken::new();
        *self.shared.last_append.lock() = Some(synced.clone());
        self.tell(Job::Append {
            records,
            promises,
            callback,
            unsynced: synced.drop_guard(),
        })
        .await?;

        if let Some(last) = last {
            self.pacer.note_append(last);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        self.ask(|answer| Job::Truncate(from, answer)).await?;
        self.shared.recent.lock().truncate_from(from);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        // At once: the next entry may be appended before the writer comes to it.
        self.shared.recent.lock().purge_to(log_id.index);
        self.tell(Job::Purge(mark(&log_id))).await
    }
}
