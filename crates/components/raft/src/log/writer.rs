//! Writes what queued up, and does what can be done about a full disk.

use super::{FullDisk, Job, LogHandles, Promise, QUEUE};
use crate::timings::Recorder;
use ikada_store::{Mark, StoreError};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

/// With less room than this ahead, in bytes, and a full disk, entries are refused: the largest one
/// has to fit.
const LOW_ROOM: u64 = 2 << 20;
/// Most room that is reserved at a time.
const MOST_ROOM: u64 = 256 << 20;
/// Most room that is reserved beyond what is needed: one batch of a leader.
const SURPLUS: u64 = 1 << 20;
/// Pause before a write that met a full disk is tried again.
const FULL_RETRY: Duration = Duration::from_millis(200);
/// While the disk is full it is looked at this often, whoever writes.
const FULL_LOOK: Duration = Duration::from_secs(1);

pub(super) struct Writer {
    pub(super) shared: Arc<LogHandles>,
    pub(super) queue: mpsc::Receiver<Job>,
    pub(super) timings: Arc<Recorder>,
    pub(super) own_thread: bool,
    pub(super) closing: watch::Receiver<bool>,
    /// What was not written when the node closed: nothing may follow it.
    pub(super) given_up: Option<StoreError>,
}

impl Writer {
    pub(super) async fn run(mut self) {
        let mut batch = Vec::with_capacity(QUEUE);
        self.look_ahead().ok();
        loop {
            let full = self.shared.full.lock().is_some();
            let next = self.queue.recv_many(&mut batch, QUEUE);
            match if full {
                tokio::time::timeout(FULL_LOOK, next).await
            } else {
                Ok(next.await)
            } {
                Ok(0) => return,
                Ok(_) => self.process(&mut batch).await,
                Err(_) => drop(self.look_ahead()),
            }
        }
    }

    async fn process(&mut self, batch: &mut Vec<Job>) {
        let mut flushed = Vec::new();
        let mut answers = Vec::new();
        let mut failed = self.given_up.clone();
        for job in batch.drain(..) {
            let done = match &failed {
                Some(e) => Err(StoreError::clone(e)),
                None => self.write(&job).await,
            };
            match job {
                Job::Append {
                    callback, unsynced, ..
                } => {
                    failed = done.err().or(failed);
                    flushed.push((callback, unsynced));
                }
                Job::Vote(_, answer) | Job::Truncate(_, answer) | Job::Sync(answer) => {
                    failed = done.err().or(failed);
                    answers.push(answer);
                }
                // Not having got room is no failure of the log.
                Job::Room(bytes, answer) => {
                    drop(answer.send(done.and_then(|()| self.make_room(bytes))))
                }
                Job::Purge(_) => failed = done.err().or(failed),
            }
        }
        let log = self.shared.log.clone();
        // What only says how far the log is committed or purged may wait for the next sync.
        let sync = !(flushed.is_empty() && answers.is_empty());
        if failed.is_none()
            && sync
            && let Some(mark) = self.committed()
        {
            failed = self.retried(|| log.save_committed(mark)).await.err();
        }
        if failed.is_none() && sync {
            let began = Instant::now();
            let delay = log.sync_delay();
            if !self.own_thread && !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            failed = log.sync().err();
            self.timings.fsync(began.elapsed());
        }
        match &failed {
            // Only when the node closes: what was accepted and is not written is as if the process
            // had died.
            Some(StoreError::Full { .. }) => self.given_up.clone_from(&failed),
            Some(e) => self.shared.fail(e),
            None => {}
        }
        let result = || failed.clone().map_or(Ok(()), Err);
        for (callback, _unsynced) in flushed {
            callback.io_completed(result().map_err(io::Error::from));
        }
        for answer in answers {
            answer.send(result()).ok();
        }
        if failed.is_none() {
            self.look_ahead().ok();
        }
    }

    /// How far the log is committed, if that is to be written and the entry is.
    fn committed(&self) -> Option<Mark> {
        let last = self.shared.log.state().last;
        self.shared
            .committed
            .lock()
            .take_if(|mark| last.is_some_and(|last| mark.index <= last.index))
    }

    async fn write(&self, job: &Job) -> Result<(), StoreError> {
        let log = &self.shared.log;
        match job {
            Job::Append {
                records, promises, ..
            } => {
                self.retried(|| log.append(records)).await?;
                self.shared.room.set(if self.shared.full.lock().is_some() {
                    0
                } else {
                    log.room()
                });
                promises.iter().for_each(|promise| promise.kept());
                if let Some(last) = records.last() {
                    let mut recent = self.shared.recent.lock();
                    recent.written = last.mark.index + 1;
                    recent.shrink();
                }
                Ok(())
            }
            Job::Vote(hard, _) => self.retried(|| log.save_hard_state(*hard)).await,
            Job::Truncate(from, _) => self.retried(|| log.truncate_from(*from)).await,
            Job::Purge(mark) => self.retried(|| log.purge_to(*mark)).await,
            Job::Room(..) | Job::Sync(_) => Ok(()),
        }
    }

    /// Tries until the disk has space, or the node closes. It has room reserved for all that comes
    /// here; but not every file system keeps what it reserves.
    async fn retried(
        &self,
        mut change: impl FnMut() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        loop {
            match change() {
                Err(e @ StoreError::Full { .. }) if *self.closing.borrow() => return Err(e),
                Err(e @ StoreError::Full { .. }) => self.set_full(Some(FullDisk {
                    message: e.to_string(),
                    stalled: true,
                })),
                other => {
                    if self.shared.full.lock().as_ref().is_some_and(|f| f.stalled) {
                        self.set_full(None);
                    }
                    return other;
                }
            }
            if self.own_thread {
                std::thread::sleep(FULL_RETRY);
            } else {
                tokio::time::sleep(FULL_RETRY).await;
            }
        }
    }

    fn set_full(&self, full: Option<FullDisk>) {
        // The log may wait for the disk, and readers of the alarm must not.
        let room = if full.is_some() {
            0
        } else {
            self.shared.log.room()
        };
        let mut now = self.shared.full.lock();
        match (&*now, &full) {
            (None, Some(f)) => tracing::error!("read-only: {}", f.message),
            (Some(_), None) => tracing::info!("there is space on the disk again, writes resume"),
            _ => {}
        }
        self.shared.room.set(room);
        *now = full;
    }

    /// Reserves the next part of the log, so that a full disk is noticed while there is still room.
    fn look_ahead(&self) -> Result<(), StoreError> {
        match self.shared.log.prepare(0) {
            Err(e @ StoreError::Full { .. }) if self.shared.log.room() < LOW_ROOM => {
                self.set_full(Some(FullDisk {
                    message: e.to_string(),
                    stalled: false,
                }));
                return Err(e);
            }
            Err(e @ StoreError::Full { .. }) => tracing::debug!("{e}"),
            Err(e) => tracing::warn!("{e}"),
            Ok(()) => {}
        }
        if self.shared.full.lock().is_some() {
            self.set_full(None);
        } else {
            self.shared.room.set(self.shared.log.room());
        }
        Ok(())
    }

    /// Promises room for an entry, with more space of the disk if need be.
    fn make_room(&self, bytes: u64) -> Result<Promise, StoreError> {
        self.look_ahead()?;
        let room = &self.shared.room;
        loop {
            if let Some(promise) = room.take(bytes) {
                return Ok(promise);
            }
            let needed = room.promised().saturating_add(bytes);
            if needed > MOST_ROOM {
                return Err(StoreError::Invalid(format!(
                    "{needed} bytes of entries wait to be written: try again"
                )));
            }
            // More than that, if the disk has it: each step takes a sync, and entries come by the
            // hundred to a follower that catches up.
            let log = &self.shared.log;
            let prepared = match log.prepare(needed + needed.min(SURPLUS)) {
                Err(StoreError::Full { .. }) => log.prepare(needed),
                prepared => prepared,
            };
            match prepared {
                Err(e) if log.room() < needed => return Err(e),
                _ => room.set(log.room()),
            }
        }
    }
}
