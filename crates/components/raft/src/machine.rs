//! openraft's state machine over [`World`]: applies, publishes, and takes snapshots.

use crate::{
    cache::Pending,
    digests::{self, Digests},
    observer::Observer,
    record::{self, WorldBuilder},
    terms::Terms,
    types::{
        Entry, LogId, Membership, Position, Proposal, Reply, SnapshotFile, Stamped, TypeConfig,
        log_id, mark,
    },
};
use arc_swap::ArcSwap;
use futures::{Stream, StreamExt};
use ikada_send_sync::SendSync;
use ikada_store::{LogStore, Mark, SnapshotStore, StoreError};
use ikada_world::{ChangeSet, EntryMeta, World};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
    alias::{SnapshotMetaOf, SnapshotOf},
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::{Notify, broadcast, oneshot, watch};

/// Change sets that a subscriber may be behind before it has to start over.
const BUS_CAPACITY: usize = 4096;
/// Pause before a snapshot that met a full disk is tried again.
const FULL_RETRY: Duration = Duration::from_secs(5);

/// Most entries that become one world; far below what a subscriber may be behind.
const STEP: usize = 512;
/// Waiters for one entry above which those that gave up are removed first.
const MANY_WAITING: usize = 64;

pub(crate) type RaftNode = openraft::Raft<TypeConfig, Machine>;

/// A world, and the changes after it.
type Subscription = (Arc<World>, broadcast::Receiver<Arc<ChangeSet>>);

/// Where readers find the applied world.
#[derive(SendSync)]
pub(crate) struct Published {
    pub world: ArcSwap<World>,
    pub bus: broadcast::Sender<Arc<ChangeSet>>,
    /// The world at the start and a subscription from then on, until somebody takes them.
    pub from_start: Mutex<Option<Subscription>>,
    pub digests: Digests,
    pub terms: Terms,
    pub observer: OnceLock<Box<dyn Observer>>,
    /// Who waits for an entry to be applied, by its index.
    waiting: Mutex<BTreeMap<u64, Vec<oneshot::Sender<()>>>>,
}

impl Published {
    pub(crate) fn new(position: &Position) -> Self {
        let world = ArcSwap::new(position.world.clone());
        let terms = Terms::default();
        position.last.iter().for_each(|last| terms.note(mark(last)));
        let (bus, first) = broadcast::channel(BUS_CAPACITY);
        let from_start = Mutex::new(Some((position.world.clone(), first)));
        Published {
            world,
            bus,
            from_start,
            digests: Digests::default(),
            terms,
            observer: OnceLock::new(),
            waiting: Mutex::default(),
        }
    }

    /// Waits until the world has the entry at `index`.
    pub(crate) async fn applied(&self, index: u64) {
        let applied = || self.world.load().index() >= index;
        if applied() {
            return;
        }
        let (tell, told) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            if applied() {
                return;
            }
            let same = waiting.entry(index).or_default();
            if same.len() >= MANY_WAITING {
                same.retain(|w| !w.is_closed());
            }
            same.push(tell);
        }
        told.await.ok();
    }

    /// Wakes who waits for entries that the world has now.
    fn wake(&self) {
        let due = {
            let mut waiting = self.waiting.lock();
            if waiting.is_empty() {
                return;
            }
            let rest = waiting.split_off(&(self.world.load().index() + 1));
            std::mem::replace(&mut *waiting, rest)
        };
        for tell in due.into_values().flatten() {
            tell.send(()).ok();
        }
    }

    /// Publishes a world, then tells what the entries changed that led to it; whoever is told finds
    /// it.
    fn publish(&self, world: Arc<World>, changes: impl IntoIterator<Item = ChangeSet>) {
        self.world.store(world);
        let published = Some(Instant::now());
        for set in changes {
            if !set.policy.is_empty() {
                tracing::debug!(
                    target: "ikada_trace",
                    revision = set.index,
                    resources = set.policy.len(),
                    "committed"
                );
            }
            // Nobody listening is no error.
            self.bus.send(Arc::new(ChangeSet { published, ..set })).ok();
        }
    }
}

/// The state machine.
#[derive(SendSync)]
pub(crate) struct Machine {
    pub published: Arc<Published>,
    pub position: Position,
    pub snapshots: Arc<SnapshotStore>,
    pub log: Arc<dyn LogStore>,
    /// Whose turn it is to write a snapshot.
    pub snapshot_turn: Arc<tokio::sync::Mutex<()>>,
    pub pending: Arc<Pending>,
    /// Bytes of entries since the last snapshot, how many there may be, and who is told when they
    /// are there.
    pub grown: u64,
    pub snapshot_bytes: u64,
    pub snapshot_due: Arc<Notify>,
    /// The bytes of the newest snapshot that this process has written.
    pub snapshot_size: Arc<AtomicU64>,
    /// The last entry of the newest snapshot that was written here.
    pub snapshot_written: watch::Sender<Option<LogId>>,
    /// Files are read and written off the runtime.
    pub blocking: bool,
    pub closing: watch::Receiver<bool>,
}

/// Entries that were committed together, on their way to one world: what several of them touch is
/// copied once, and who reads sees all of them or none.
struct Step {
    world: World,
    last: Option<LogId>,
    membership: Option<Membership>,
    changes: Vec<ChangeSet>,
    /// Who waits for an entry is told when the world that has it can be read.
    replies: Vec<(Responder, Reply)>,
    digests: Vec<digests::Mark>,
    entries: usize,
    bytes: u64,
}

type Responder = ApplyResponder<TypeConfig>;

impl Step {
    fn after(position: &Position) -> Self {
        let world = World::clone(&position.world);
        let last = position.last;
        Step {
            world,
            last,
            membership: None,
            changes: Vec::new(),
            replies: Vec::new(),
            digests: Vec::new(),
            entries: 0,
            bytes: 0,
        }
    }

    fn apply(&mut self, entry: Entry, published: &Published) -> io::Result<Reply> {
        let at = entry.log_id;
        let reply = match entry.payload {
            EntryPayload::Normal(Proposal { bytes, decoded, .. }) => {
                self.bytes += bytes.len() as u64;
                let Stamped {
                    time,
                    command,
                    stamp,
                } = match decoded.and_then(|shared| shared.lock().take()) {
                    Some(decoded) => decoded,
                    None => record::decode_command(&bytes)?,
                };
                let (changes, outcome) = self.world.advance_stamped(
                    EntryMeta {
                        index: at.index,
                        time,
                    },
                    &command,
                    stamp.as_ref(),
                );
                if let Some(observer) = published.observer.get() {
                    observer.applied(&command, &changes);
                }
                if !changes.is_empty() {
                    self.changes.push(changes);
                }
                Some(outcome)
            }
            EntryPayload::Blank => {
                self.world.skip(at.index);
                None
            }
            EntryPayload::Membership(members) => {
                self.world.skip(at.index);
                self.membership = Some(Membership::new(Some(at), members));
                None
            }
        };
        if digests::is_marked(at.index) {
            self.digests.push((at.index, self.world.digest()));
        }
        self.last = Some(at);
        self.entries += 1;
        Ok(Reply(reply))
    }
}

impl Machine {
    /// Publishes what a step came to, and answers.
    fn finish(&mut self, step: Step) {
        let Step {
            world,
            last,
            membership,
            changes,
            replies,
            digests,
            entries,
            bytes,
        } = step;
        if entries == 0 {
            return;
        }
        self.position.world = Arc::new(world);
        self.position.last = last;
        if let Some(membership) = membership {
            self.position.membership = membership;
        }
        self.pending.note(&self.position);
        self.published.digests.extend(digests);
        self.published.publish(self.position.world.clone(), changes);
        for (responder, reply) in replies {
            responder.send(reply);
        }
        self.grown += bytes;
        // With a fixed limit, the cost of a write would grow with the state.
        if self.grown
            >= self
                .snapshot_bytes
                .max(self.snapshot_size.load(Ordering::Relaxed) / 2)
        {
            self.grown = 0;
            self.snapshot_due.notify_one();
        }
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.position.last, self.position.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut step = Step::after(&self.position);
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            if step
                .last
                .is_none_or(|last| mark(&last).term != mark(&entry.log_id).term)
            {
                self.published.terms.note(mark(&entry.log_id));
            }
            let reply = step.apply(entry, &self.published)?;
            step.replies
                .extend(responder.map(|responder| (responder, reply)));
            if step.entries == STEP {
                self.finish(step);
                step = Step::after(&self.position);
            }
        }
        self.finish(step);
        self.published.wake();
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        if self.position.last.is_none() {
            // Asked for too early: it is due with the first entries.
            self.grown = self.snapshot_bytes;
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.grown = 0;
        let Position {
            world,
            last,
            membership,
        } = &self.position;
        Builder {
            world: world.clone(),
            last: *last,
            membership: membership.clone(),
            snapshots: self.snapshots.clone(),
            log: self.log.clone(),
            snapshot_turn: self.snapshot_turn.clone(),
            written: self.snapshot_written.clone(),
            size: self.snapshot_size.clone(),
            blocking: self.blocking,
            closing: self.closing.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        // What came from a peer was read on the way.
        let read = snapshot.content.and_then(|content| content.lock().take());
        let position = match read {
            Some(position) => position,
            None => read_snapshot(&self.snapshots, snapshot.meta.mark)?,
        };
        if position.last != meta.last_log_id {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot file is not the one that was announced",
            ));
        }
        let changes = ChangeSet {
            from_snapshot: true,
            ..position.world.changes_since(&self.position.world)
        };
        self.position = position;
        self.published.digests.clear();
        self.position
            .last
            .iter()
            .for_each(|last| self.published.terms.note(mark(last)));
        self.pending.note(&self.position);
        // Also when nothing is different now: who tells every change has to know that some are not
        // known.
        self.published
            .publish(self.position.world.clone(), [changes]);
        self.published.wake();
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotFile>>> {
        // One that the log does not go on from is of no use to anybody.
        let purged = self.log.state().purged;
        let newest = self
            .snapshots
            .newest()
            .filter(|newest| purged.is_none_or(|purged| purged.index <= newest.index));
        match newest.map(|newest| described(&self.snapshots, newest)) {
            Some(Ok(stored)) => return Ok(Some(stored)),
            None if purged.is_none() => return Ok(None),
            Some(Err(e)) => {
                tracing::error!("sending the state from memory, a snapshot cannot be used: {e}")
            }
            None => {}
        }
        // Everything that a snapshot could have is here. A new one is written beside.
        let Position {
            world,
            last: Some(last),
            membership,
        } = &self.position
        else {
            return Ok(None);
        };
        self.snapshot_due.notify_one();
        let stored = SnapshotFile {
            memory: Some(world.clone()),
            ..SnapshotFile::stored(
                record::encode_meta(world, last, membership).map_err(io::Error::other)?,
            )
        };
        let meta = SnapshotMeta {
            last_log_id: Some(*last),
            last_membership: membership.clone(),
        };
        Ok(Some(Snapshot {
            meta,
            snapshot: stored,
        }))
    }
}

/// Why the description of a stored snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
enum UnusableSnapshot {
    #[error("{}", .0.cause())]
    Store(ikada_store::StoreError),
    #[error(transparent)]
    Record(#[from] record::RecordError),
}

/// The snapshot at a position, if its description can be read. One that is damaged is forgotten.
fn described(
    snapshots: &SnapshotStore,
    at: Mark,
) -> Result<SnapshotOf<TypeConfig, SnapshotFile>, UnusableSnapshot> {
    let stored = snapshots
        .read(at)
        .map(|reader| reader.meta().clone())
        .map_err(|e| {
            if e.is_unreadable() {
                snapshots.forget(at, &e);
            }
            UnusableSnapshot::Store(e)
        })?;
    let (_, _, membership) = record::decode_meta(&stored.meta)?;
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(at)),
        last_membership: membership,
    };
    Ok(Snapshot {
        meta,
        snapshot: SnapshotFile::stored(stored),
    })
}

/// Reads and checks a whole snapshot.
pub(crate) fn read_snapshot(snapshots: &SnapshotStore, mark: Mark) -> io::Result<Position> {
    let mut reader = snapshots.read(mark)?;
    let (revision, status_revision, membership) = record::decode_meta(&reader.meta().meta)?;
    let mut builder = WorldBuilder::default();
    while let Some(bytes) = reader.next_record()? {
        builder.push(&bytes)?;
    }
    let world = Arc::new(builder.build(mark.index, revision, status_revision));
    Ok(Position {
        world,
        last: Some(log_id(mark)),
        membership,
    })
}

/// Writes one snapshot of a world that no longer changes.
pub(crate) struct Builder {
    world: Arc<World>,
    last: Option<LogId>,
    membership: Membership,
    snapshots: Arc<SnapshotStore>,
    log: Arc<dyn LogStore>,
    snapshot_turn: Arc<tokio::sync::Mutex<()>>,
    written: watch::Sender<Option<LogId>>,
    size: Arc<AtomicU64>,
    blocking: bool,
    closing: watch::Receiver<bool>,
}

/// Writes a snapshot, and returns its description and the bytes of its records.
pub(crate) fn write_snapshot(
    snapshots: &SnapshotStore,
    world: &World,
    at: &LogId,
    membership: &Membership,
) -> Result<(ikada_store::SnapshotMeta, u64), StoreError> {
    let invalid = |e: &dyn std::fmt::Display| StoreError::Invalid(e.to_string());
    let meta = record::encode_meta(world, at, membership).map_err(|e| invalid(&e))?;
    let mut writer = snapshots.create(&meta)?;
    let mut size = 0;
    for bytes in record::encode_world(world) {
        let bytes = bytes.map_err(|e| invalid(&e))?;
        writer.push(&bytes)?;
        size += bytes.len() as u64;
    }
    writer.finish()?;
    Ok((meta, size))
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotFile>> {
        let Some(last) = self.last else {
            return Err(io::Error::other("nothing was applied yet"));
        };
        loop {
            let snapshots = self.snapshots.clone();
            let world = self.world.clone();
            let membership = self.membership.clone();
            let write = move || write_snapshot(&snapshots, &world, &last, &membership);
            let turn = self.snapshot_turn.clone().lock_owned().await;
            let done = if self.blocking {
                tokio::task::spawn_blocking(write)
                    .await
                    .map_err(io::Error::other)?
            } else {
                write()
            };
            drop(turn);
            match done {
                Ok((stored, size)) => {
                    self.size.store(size, Ordering::Relaxed);
                    tracing::info!(
                        "snapshot of {} resources at {}",
                        self.world.len(),
                        mark(&last)
                    );
                    crate::log::note_length(self.log.clone(), self.blocking).await;
                    let meta = SnapshotMeta {
                        last_log_id: Some(last),
                        last_membership: self.membership.clone(),
                    };
                    self.written.send_replace(Some(last));
                    return Ok(Snapshot {
                        meta,
                        snapshot: SnapshotFile::stored(stored),
                    });
                }
                // The log stays until there is space.
                Err(e @ StoreError::Full { .. }) => {
                    tracing::warn!("snapshot postponed: {e}");
                    let closing = self.closing.wait_for(|closing| *closing);
                    if tokio::time::timeout(FULL_RETRY, closing).await.is_ok() {
                        return Err(e.into());
                    }
                }
                Err(e) => return Err(e.into()),
            }
        }
    }
}
