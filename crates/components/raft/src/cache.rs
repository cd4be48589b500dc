//! Keeps the state cache near the applied world, off the path of writes.
//!
//! Written is what the newest world has different from the one that was written last, so a resource
//! that changes a hundred times a second is written once, and applying an entry notes nothing. The
//! cache holds the whole state of one position or it is thrown away: snapshot and log have
//! everything.

use crate::{
    fitness::disk::{DiskWatch, DiskWork},
    record::{self, RecordError, WorldBuilder},
    types::{LogId, Membership, Position, log_id},
};
use ikada_model::{Key, Resource};
use ikada_store::{
    Identity, Keyring, SledState, StateBatch, StateImage, StateMark, StateStore, StoreError,
};
use ikada_world::{
    CommandId, World,
    record::{OutcomeRecordV1, ResourceRecordV1},
    versions::Edit,
};
use parking_lot::Mutex;
use std::{path::PathBuf, sync::Arc, time::Duration};
use tokio::sync::{Notify, watch};

/// How long changes are collected before they are written. There is no timer while nothing changes.
const COLLECT: Duration = Duration::from_secs(1);
/// Writing takes at most one part in so many of the time: under load it is the replication that
/// needs the processor, and what changed twice meanwhile is written once.
const SHARE: u32 = 100;
/// But no later than this: until then the world that was written last stays in memory, and a stop
/// has to write all of it.
const LONGEST: Duration = Duration::from_secs(60);
/// sled never gives space back: above both, its files are deleted and it is written anew.
const BLOAT_FACTOR: u64 = 4;
pub(crate) const BLOAT_BYTES: u64 = 64 << 20;
/// After so many bytes sled keeps several times as much in memory, until it is closed.
const BULK_BYTES: usize = 16 << 20;
/// The cache is given about so much at a time.
const PART_BYTES: usize = 1 << 20;

/// The newest applied position, for the cache.
#[derive(Default)]
pub(crate) struct Pending {
    newest: Mutex<Newest>,
    changed: Notify,
}

#[derive(Default)]
enum Newest {
    /// There is no cache: no world is kept for it.
    #[default]
    Off,
    Written,
    At(Arc<World>, LogId, Membership),
}

fn resource_key(is_status: bool, key: &Key) -> Vec<u8> {
    let mut k = vec![b'r', u8::from(is_status)];
    for part in [key.kind.name(), &key.mesh, &key.name] {
        k.extend(part.as_bytes());
        k.push(0);
    }
    k
}

fn outcome_key(index: u64, id: &CommandId) -> Vec<u8> {
    let mut k = vec![b'o'];
    k.extend(index.to_be_bytes());
    k.extend(id);
    k
}

/// The key of what the version history covers.
const VERSIONS_KEY: &[u8] = b"H";

/// An edit with its revision and its position in that revision.
type PlacedEdit<'a> = ((u64, u32), &'a Arc<Edit>);

fn placed_edits(world: &World) -> impl Iterator<Item = PlacedEdit<'_>> {
    world
        .versions()
        .edits()
        .scan((0, 0), |(revision, position), edit| {
            *position = if *revision == edit.revision {
                *position + 1
            } else {
                0
            };
            *revision = edit.revision;
            Some(((*revision, *position), edit))
        })
}

/// The keys of edits sort as the edits do.
fn edit_key((revision, position): (u64, u32)) -> Vec<u8> {
    [&b"h"[..], &revision.to_be_bytes(), &position.to_be_bytes()].concat()
}

/// Returns the edits that are new or different since an earlier world, and the keys of those that
/// were dropped.
fn changed_edits<'a>(before: &World, world: &'a World) -> (Vec<PlacedEdit<'a>>, Vec<Vec<u8>>) {
    let mut earlier = placed_edits(before).peekable();
    let mut changed = Vec::new();
    let mut dropped = Vec::new();
    for (place, edit) in placed_edits(world) {
        dropped.extend(
            std::iter::from_fn(|| earlier.next_if(|(at, _)| *at < place))
                .map(|(at, _)| edit_key(at)),
        );
        if !earlier
            .next_if(|(at, _)| *at == place)
            .is_some_and(|(_, was)| Arc::ptr_eq(was, edit))
        {
            changed.push((place, edit));
        }
    }
    dropped.extend(earlier.map(|(at, _)| edit_key(at)));
    (changed, dropped)
}

impl Pending {
    /// For a cache that will be written.
    pub(crate) fn for_cache() -> Self {
        Pending {
            newest: Mutex::new(Newest::Written),
            changed: Notify::new(),
        }
    }

    /// Notes where the applied state is.
    pub(crate) fn note(&self, position: &Position) {
        let Some(last) = position.last else { return };
        match &mut *self.newest.lock() {
            Newest::Off => return,
            Newest::At(world, at, membership) => {
                *world = position.world.clone();
                *at = last;
                // It seldom changes, and is not small.
                if membership.log_id() != position.membership.log_id() {
                    *membership = position.membership.clone();
                }
                return;
            }
            written @ Newest::Written => {
                *written = Newest::At(position.world.clone(), last, position.membership.clone())
            }
        }
        self.changed.notify_one();
    }
}

/// Why the state cache cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CacheError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Codec(#[from] ikada_store::codec::CodecError),
    #[error("it belongs to {owner}")]
    OtherOwner { owner: Identity },
    #[error("the node has too little memory for it")]
    NoMemory,
}

/// Reads the cache of this node. `None` when it is empty.
pub(crate) fn load(
    store: &dyn StateStore,
    owner: Identity,
) -> Result<Option<Position>, CacheError> {
    let Some(StateImage { mark, values }) = store.load()? else {
        return Ok(None);
    };
    let (found, meta) = record::decode_cache(&mark.meta)?;
    if found != owner {
        return Err(CacheError::OtherOwner { owner: found });
    }
    let build = || -> Result<Position, RecordError> {
        let (revision, status_revision, membership) = record::decode_meta(&meta)?;
        let mut builder = WorldBuilder::default();
        // Each record is freed at once, so that a start does not hold the state twice.
        for bytes in values.into_values() {
            builder.push(&bytes)?;
        }
        let world = Arc::new(builder.build(mark.mark.index, revision, status_revision));
        Ok(Position {
            world,
            last: Some(log_id(mark.mark)),
            membership,
        })
    };
    build().map(Some).map_err(CacheError::Record)
}

/// Writes pending changes to a cache.
pub(crate) struct CacheWriter {
    /// The cache, opened at the first write if it was not needed before.
    pub store: Option<SledState>,
    pub dir: PathBuf,
    pub keyring: Option<Arc<Keyring>>,
    pub owner: Identity,
    pub pending: Arc<Pending>,
    /// The world in the cache; `None` when it is to be written from scratch.
    pub written: Option<Arc<World>>,
    /// [`BLOAT_BYTES`].
    pub bloat: u64,
    /// [`crate::Options::has_room_for_cache`].
    pub has_room: fn(u64) -> bool,
    pub disk_watch: Arc<DiskWatch>,
}

impl CacheWriter {
    /// Runs until the cache fails or `closing` turns true or is gone, then writes what is left.
    /// Lets go of `guard` after the cache.
    pub(crate) async fn run(mut self, mut closing: watch::Receiver<bool>, guard: impl Send) {
        let pending = self.pending.clone();
        let mut last = false;
        let mut collect = COLLECT;
        // sled keeps every page that the start has read, so the first write closes it.
        let mut since_opened = if self.store.is_some() { BULK_BYTES } else { 0 };
        while !last {
            tokio::select! {
                () = pending.changed.notified() => {}
                _ = closing.wait_for(|c| *c) => last = true,
            }
            if !last {
                tokio::select! {
                    () = tokio::time::sleep(collect) => {}
                    _ = closing.wait_for(|c| *c) => last = true,
                }
            }
            let begun = tokio::time::Instant::now();
            let flush = tokio::task::spawn_blocking(move || {
                let disk_watch = self.disk_watch.clone();
                let _pending = disk_watch.begin(DiskWork::StateCache);
                let written = self.flush().map(|bytes| since_opened + bytes);
                if last || written.as_ref().is_ok_and(|bytes| *bytes >= BULK_BYTES) {
                    // Closing waits for the disk.
                    self.store = None;
                }
                (self, written)
            });
            let Ok((writer, written)) = flush.await else {
                break;
            };
            self = writer;
            since_opened = written
                .as_ref()
                .map_or(0, |bytes| if self.store.is_some() { *bytes } else { 0 });
            collect = begun
                .elapsed()
                .saturating_mul(SHARE)
                .clamp(COLLECT, LONGEST);
            if let Err(e) = written {
                tracing::warn!(
                    "the state cache is not used any more, the next start reads snapshot and log: \
                     {e}"
                );
                break;
            }
        }
        *pending.newest.lock() = Newest::Off;
        drop(guard);
    }

    /// Gives the number of bytes that were written.
    fn flush(&mut self) -> Result<usize, CacheError> {
        let (world, at, membership) = {
            let mut newest = self.pending.newest.lock();
            match std::mem::replace(&mut *newest, Newest::Written) {
                Newest::At(world, at, membership) => (world, at, membership),
                other => {
                    *newest = other;
                    return Ok(0);
                }
            }
        };
        if !(self.has_room)(world.size()) {
            self.store = None;
            SledState::wipe(&self.dir)?;
            return Err(CacheError::NoMemory);
        }

        let open = || SledState::open(&self.dir, self.keyring.clone());
        let mut store = self.store.take().map_or_else(open, Ok)?;
        let (on_disk, live) = store.usage()?;
        if on_disk > self.bloat && on_disk > live.saturating_mul(BLOAT_FACTOR) {
            drop(store);
            SledState::wipe(&self.dir)?;
            store = open()?;
            self.written = None;
        }
        let store = self.store.insert(store);
        let position = (&*world, at, &membership);
        let bytes = match self.written.take() {
            Some(before) => {
                let changes = world.changes_since(&before);
                let lists = [(false, &changes.policy), (true, &changes.status)];
                let changed = lists.into_iter().flat_map(|(is_status, list)| {
                    list.iter().map(move |change| (is_status, change))
                });
                let resources = changed.filter_map(|(is_status, change)| {
                    Some((is_status, change.key()?, change.after.as_deref()))
                });
                let forgotten = world
                    .forgotten_since(&before)
                    .map(|(index, id)| outcome_key(*index, id));
                let (edits, dropped) = changed_edits(&before, &world);
                write(
                    store,
                    self.owner,
                    position,
                    resources,
                    world.outcome_records_after(before.index()),
                    edits.into_iter(),
                    forgotten.chain(dropped),
                )?
            }
            None => {
                store.clear()?;
                let resources = world
                    .iter()
                    .map(|(is_status, r)| (is_status, &r.key, Some(&**r)));
                write(
                    store,
                    self.owner,
                    position,
                    resources,
                    world.outcome_records(),
                    placed_edits(&world),
                    std::iter::empty(),
                )?
            }
        };
        self.written = Some(world);
        Ok(bytes)
    }
}

/// Writes resources (whether of status state, key, `None` when gone), outcomes and edits, deletes
/// keys, and says of which position the cache is now. Gives the number of bytes.
fn write<'a>(
    store: &SledState,
    owner: Identity,
    (world, at, membership): (&World, LogId, &Membership),
    resources: impl Iterator<Item = (bool, &'a Key, Option<&'a Resource>)>,
    outcomes: impl Iterator<Item = OutcomeRecordV1<'a>>,
    edits: impl Iterator<Item = PlacedEdit<'a>>,
    forgotten: impl Iterator<Item = Vec<u8>>,
) -> Result<usize, CacheError> {
    let meta = record::encode_meta(world, &at, membership)?;
    let mark = StateMark {
        mark: meta.mark,
        meta: record::encode_cache(owner, meta.meta)?,
    };
    // In parts: sled needs several times the memory of what it is given at once.
    let mut part = WriteChunk::default();
    let mut sent = 0;
    for (is_status, key, resource) in resources {
        let key = resource_key(is_status, key);
        match resource {
            Some(r) => part.put(
                key,
                record::encode_resource(&ResourceRecordV1::new(is_status, r))?,
            ),
            None => part.delete(key),
        }
        sent += part.send_if_large(store)?;
    }
    for outcome in outcomes {
        part.put(
            outcome_key(outcome.index, &outcome.id),
            record::encode_outcome(&outcome)?,
        );
        sent += part.send_if_large(store)?;
    }
    for (place, edit) in edits {
        part.put(edit_key(place), record::encode_edit(edit)?);
        sent += part.send_if_large(store)?;
    }
    if let Some(head) = world.versions().head_record() {
        part.put(VERSIONS_KEY.to_vec(), record::encode_versions(head)?);
    }
    for key in forgotten {
        part.delete(key);
        sent += part.send_if_large(store)?;
    }
    part.batch.mark = Some(mark);
    store.apply(part.batch)?;
    Ok(sent + part.bytes)
}

/// A part of what is written.
struct WriteChunk {
    batch: StateBatch,
    bytes: usize,
}

impl Default for WriteChunk {
    fn default() -> Self {
        WriteChunk {
            batch: StateBatch {
                mark: None,
                puts: Vec::new(),
                deletes: Vec::new(),
            },
            bytes: 0,
        }
    }
}

impl WriteChunk {
    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.bytes += key.len() + value.len();
        self.batch.puts.push((key, value));
    }

    fn delete(&mut self, key: Vec<u8>) {
        self.bytes += key.len();
        self.batch.deletes.push(key);
    }

    /// Gives the number of bytes that were sent.
    fn send_if_large(&mut self, store: &SledState) -> Result<usize, CacheError> {
        if self.bytes < PART_BYTES {
            return Ok(0);
        }
        let WriteChunk { batch, bytes } = std::mem::take(self);
        store.apply(batch)?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Kind, Labels};
    use ikada_store::{ClusterId, Mark};
    use ikada_world::{Command, EntryMeta, Op, Put};

    /// What grew beyond its limits is deleted, and made anew with everything.
    #[test]
    fn a_bloated_cache_is_written_anew() {
        let tmp = tempfile::tempdir().unwrap();
        let owner = Identity {
            cluster: ClusterId([7; 16]),
            node: 1,
        };
        let dir = tmp.path().join("state");
        let pending = Arc::new(Pending::for_cache());
        let mut writer = CacheWriter {
            has_room: |_| true,
            store: None,
            dir: dir.clone(),
            keyring: None,
            owner,
            pending: pending.clone(),
            written: None,
            bloat: 2 << 20,
            disk_watch: Arc::default(),
        };
        let mut world = World::empty();
        let mut index = 0;
        let mut sizes = vec![0];
        while sizes.len() < 20 {
            let names = (0..100).map(|n| Key::new(Kind::MeshTimeout, "m", &format!("n{n}")));
            // So many bytes that do not compress to nothing and are others each time.
            let text = |n: usize| {
                (0..5000)
                    .map(|i| char::from(b'a' + ((i * i + n * 31 + sizes.len() * 7) % 26) as u8))
                    .collect::<String>()
            };
            let put = |(n, key)| {
                Op::Put(Put::new(
                    key,
                    Labels::new(),
                    Json::from_text(&format!(r#"{{"text":"{}"}}"#, text(n))).unwrap(),
                ))
            };
            index += 1;
            let ops = names.enumerate().map(put).collect();
            world = world
                .apply(
                    EntryMeta {
                        index,
                        time: Default::default(),
                    },
                    &Command {
                        id: u128::from(index).to_be_bytes(),
                        ops,
                    },
                )
                .0;
            let last = Some(log_id(Mark { index, term: 1 }));
            pending.note(&Position {
                world: Arc::new(world.clone()),
                last,
                membership: Membership::default(),
            });
            writer.flush().unwrap();
            sizes.push(writer.store.as_ref().unwrap().usage().unwrap().0);
        }
        assert!(
            sizes
                .windows(2)
                .any(|two| two[0] > 2 << 20 && two[1] < 2 << 20),
            "{sizes:?}"
        );
        drop(writer);
        let found = load(&SledState::open(&dir, None).unwrap(), owner)
            .unwrap()
            .unwrap();
        assert_eq!(found.world.index(), index);
        assert!(found.world.resource_records().eq(world.resource_records()));
    }
}
