//! What a data directory holds when a store starts.

use crate::{
    cache, encryption,
    machine::{read_snapshot, write_snapshot},
    options::{OpenError, Options, Start},
    seam::uuid_v4,
    settings::Settings,
    types::{Membership, Position, mark},
};
use ikada_store::{
    ClusterId, DataDir, FileLog, FileLogOptions, Identity, Keyring, LogStore, Mark, SledState,
    SnapshotStore, StoreError,
};
use ikada_world::World;
use std::{io::ErrorKind, path::Path, sync::Arc};

/// Id of the node that makes a cluster. Others get theirs when they join; an id is never used
/// twice.
pub(crate) const FIRST_NODE: u64 = 1;

/// What the data directory held.
pub(crate) struct Opened {
    pub dir: DataDir,
    pub log: Arc<FileLog>,
    pub snapshots: Arc<SnapshotStore>,
    pub position: Position,
    pub cache: Cache,
    /// The cache does not have the position.
    pub refill: bool,
    /// A snapshot could not be read, and a new one is to be written.
    pub snapshot_due: bool,
}

/// The state cache.
pub(crate) enum Cache {
    Off,
    /// Open already, or to be opened.
    On(Option<SledState>),
}

pub(crate) fn open_dir(options: &Options, settings: &Settings) -> Result<Opened, OpenError> {
    let fresh = || match options.start {
        Start::Create { .. } => Identity {
            cluster: ClusterId(uuid_v4(&*options.randomness)),
            node: FIRST_NODE,
        },
        Start::Join { cluster, node } => Identity { cluster, node },
    };
    let dir = DataDir::open(
        options.disk.clone(),
        &options.data_dir,
        options.keyring(),
        fresh,
    )?;
    refuse_lost_log(options, &dir)?;
    let sizes = FileLogOptions {
        segment_bytes: settings.segment_bytes,
    };
    let keyring = dir.keyring();
    let log = FileLog::open_in(&dir, sizes)?;
    match log.note_in(dir.identity_file()) {
        // A log that was there before is no worse for it.
        Err(e @ StoreError::Full { .. }) if !dir.created() => tracing::warn!("{e}"),
        noted => noted?,
    }
    let snapshots = SnapshotStore::open(
        options.disk.clone(),
        &dir.snapshots(),
        dir.identity(),
        keyring.cloned(),
    )?;
    let named = snapshots.newest();
    snapshots.forget_unreadable()?;
    let mut cached = None;
    // A new directory has nothing to read; the cache is made when it is first written.
    let mut cache = if options.simulated {
        Cache::Off
    } else {
        Cache::On(None)
    };
    // A cache for which there is no room is deleted by its writer.
    if !options.simulated && !dir.created() && (options.has_room_for_cache)(0) {
        cache = match open_cache(&dir.state(), dir.identity(), keyring) {
            Some((store, found)) => {
                found.as_ref().map_or(Ok(()), |position| {
                    refuse_short_log(&dir, &log, position, "the state cache")
                })?;
                cached = found.filter(|position| fits(&log, &snapshots, named, position));
                Cache::On(Some(store))
            }
            None => Cache::Off,
        };
    }
    let refill = cached.is_none();
    let position = match cached {
        Some(position) => position,
        None => read_newest(&snapshots, &log, &dir.snapshots())?,
    };
    refuse_short_log(&dir, &log, &position, "the newest snapshot")?;
    if let Some(at) = position.last.as_ref().map(mark)
        && contradicts(&log, at, &dir.log())?
    {
        log.purge_to(at)?;
        log.sync()?;
    }
    let state = log.state();
    refuse_gap(state.purged, &position, &dir.snapshots())?;
    encryption::reseal(&dir, &log, &snapshots)?;
    let snapshot_due = replace_unreadable(&snapshots, state.purged, &position)?;
    let snapshots = Arc::new(snapshots);
    log.keep_for(snapshots.clone());
    Ok(Opened {
        dir,
        log: Arc::new(log),
        snapshots,
        position,
        cache,
        refill,
        snapshot_due,
    })
}

/// With everything in memory, snapshots that cannot be read are not needed any more, if another one
/// and the log have the same. Else a new one is written first. Gives whether one is still to be
/// written.
fn replace_unreadable(
    snapshots: &SnapshotStore,
    purged: Option<Mark>,
    position: &Position,
) -> Result<bool, StoreError> {
    let covered = purged.is_none_or(|purged| {
        snapshots
            .newest()
            .is_some_and(|newest| newest.index >= purged.index)
    });
    if covered {
        let due = !snapshots.unreadable().is_empty();
        snapshots.remove_unreadable();
        return Ok(due);
    }
    let Some(last) = &position.last else {
        return Ok(false);
    };
    match write_snapshot(snapshots, &position.world, last, &position.membership) {
        Ok(_) => {
            tracing::info!(
                "wrote a new snapshot at {}: there was none that the log goes on from",
                mark(last)
            );
            Ok(false)
        }
        // The state cache has everything meanwhile.
        Err(e @ StoreError::Full { .. }) => {
            tracing::error!(
                "there is no snapshot that the log goes on from, and a new one cannot be written \
                 yet: {e}"
            );
            Ok(true)
        }
        Err(e) => Err(e),
    }
}

/// Fails if entries are missing between a state and the log that was purged up to `purged`.
pub(crate) fn refuse_gap(
    purged: Option<Mark>,
    position: &Position,
    dir: &Path,
) -> Result<(), StoreError> {
    let last = position.last.as_ref();
    if let Some(purged) = purged
        && last.is_none_or(|last| last.index < purged.index)
    {
        let at = last.map_or_else(|| "nothing".to_owned(), |last| mark(last).to_string());
        let what = format!("the log begins after {purged}, the newest snapshot has {at}");
        return Err(StoreError::damaged(dir, 0, what));
    }
    Ok(())
}

/// The state of the newest snapshot; without one, of an empty log. One that cannot be read counts
/// as absent if the log goes through its place: then an older one serves as well.
pub(crate) fn read_newest(
    snapshots: &SnapshotStore,
    log: &FileLog,
    dir: &Path,
) -> Result<Position, StoreError> {
    let purged = log.state().purged;
    let reaches = |at: Mark| purged == Some(at) || log.mark_at(at.index) == Some(at);
    for at in snapshots.marks().into_iter().rev() {
        if snapshots
            .unreadable()
            .iter()
            .any(|newer| newer.index > at.index)
            && !(reaches(at) && has_all(log, snapshots, at))
        {
            break;
        }
        match read_snapshot(snapshots, at).map_err(|e| as_store_error(e, dir)) {
            Err(e) if e.is_unreadable() => snapshots.forget(at, &e),
            read => return read,
        }
    }
    match snapshots.damage() {
        Some(damage)
            if purged.is_some() || !has_all(log, snapshots, Mark { index: 0, term: 0 }) =>
        {
            Err(damage)
        }
        _ => Ok(Position {
            world: Arc::new(World::empty()),
            last: None,
            membership: Membership::default(),
        }),
    }
}

/// Whether the log has what is in the unreadable snapshots after `from`.
fn has_all(log: &dyn LogStore, snapshots: &SnapshotStore, from: Mark) -> bool {
    snapshots
        .unreadable()
        .iter()
        .all(|at| at.index <= from.index || log.mark_at(at.index) == Some(*at))
}

/// Whether the log has another entry where a snapshot ends. Such entries were never committed: the
/// node stopped after it had received the snapshot and before they went. What is known to be
/// committed is the same everywhere: there it is damage.
pub(crate) fn contradicts(log: &FileLog, at: Mark, path: &Path) -> Result<bool, StoreError> {
    let Some(entry) = log.mark_at(at.index).filter(|entry| *entry != at) else {
        return Ok(false);
    };
    if log
        .state()
        .committed
        .is_some_and(|committed| committed.index >= at.index)
    {
        return Err(StoreError::damaged(
            path,
            0,
            format!("entry {entry} was committed, the newest snapshot has {at} in its place"),
        ));
    }
    tracing::warn!(
        "{}: entries from {entry} on were never committed, the snapshot at {at} takes their place",
        path.display()
    );
    Ok(true)
}

/// A log that is gone, or the end of it, was removed by somebody: with a new one the node would
/// forget what it has promised, and acknowledged writes with it. The log is made before anything
/// else but `IDENTITY`, so a crash does not leave this behind.
fn refuse_lost_log(options: &Options, dir: &DataDir) -> Result<(), StoreError> {
    if dir.created() {
        return Ok(());
    }
    let newest = FileLog::newest_segment(&*options.disk, &dir.log())?;
    let lost = match (newest, dir.segment()) {
        (Some(newest), Some(had)) if newest < had => "the end of the log is gone",
        (None, Some(_)) => "the log is gone",
        (None, None) if left_behind(options, dir)? => "the log is gone",
        _ => return Ok(()),
    };
    let Identity { cluster, node } = dir.identity();
    let what = format!(
        "{lost}, which node {node} of the cluster {cluster} has had: without it the node does not \
         know what it has acknowledged"
    );
    Err(StoreError::damaged(&dir.log(), 0, what))
}

/// The only voter of a cluster applies an entry only after its own log has it durably, so a state
/// that is ahead of the log proves a loss. This covers what `IDENTITY` has not noted: the writes
/// before a crash, and directories of earlier versions. With other voters the state may rightly be
/// ahead, because they can commit an entry without this node.
fn refuse_short_log(
    dir: &DataDir,
    log: &FileLog,
    position: &Position,
    source: &str,
) -> Result<(), StoreError> {
    let (Some(applied), end) = (position.last.as_ref().map(mark), log.state().last) else {
        return Ok(());
    };
    if !position.membership.voter_ids().eq([dir.identity().node])
        || end.is_some_and(|end| end.index >= applied.index)
    {
        return Ok(());
    }
    Err(StoreError::damaged(
        &dir.log(),
        0,
        format!("the log ends before entry {applied}, which {source} has, so its end is gone"),
    ))
}

/// Whether there is something that a node makes after its log. For directories of programs that did
/// not note in `IDENTITY` that they had one.
fn left_behind(options: &Options, dir: &DataDir) -> Result<bool, StoreError> {
    let names = |path: &Path| match options.disk.list(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(|e| StoreError::io("read", path, e)),
    };
    // While a node joins, its certificate has the key of the join beside it.
    let peer = names(&dir.path().join("peer"))?;
    let member = peer.iter().any(|name| name == "node.pem")
        && !peer.iter().any(|name| name == "joining.key");
    Ok(member || !names(&dir.snapshots())?.is_empty() || !names(&dir.state())?.is_empty())
}

fn as_store_error(e: std::io::Error, path: &Path) -> StoreError {
    match e
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<StoreError>())
    {
        Some(e) => e.clone(),
        None => StoreError::damaged(path, 0, e.to_string()),
    }
}

/// Opens the cache and reads it. One that cannot be read is emptied; without one a start only takes
/// longer.
fn open_cache(
    dir: &Path,
    owner: Identity,
    keyring: Option<&Arc<Keyring>>,
) -> Option<(SledState, Option<Position>)> {
    let open = || SledState::open(dir, keyring.cloned()).map_err(cache::CacheError::Store);
    let read = open().and_then(|store| Ok((cache::load(&store, owner)?, store)));
    match read {
        Ok((found, store)) => Some((store, found)),
        Err(e) => {
            tracing::warn!(
                "rebuilding the state cache in {} from snapshot and log: {e}",
                dir.display()
            );
            match SledState::wipe(dir)
                .map_err(cache::CacheError::Store)
                .and_then(|()| open())
            {
                Ok(store) => Some((store, None)),
                Err(e) => {
                    tracing::warn!("continuing without a state cache in {}: {e}", dir.display());
                    None
                }
            }
        }
    }
}

/// Whether the log goes on where the cache ends, and tells the same history. `newest`: snapshot,
/// readable or not.
fn fits(
    log: &dyn LogStore,
    snapshots: &SnapshotStore,
    newest: Option<Mark>,
    position: &Position,
) -> bool {
    let Some(at) = position.last.as_ref().map(mark) else {
        return false;
    };
    let state = log.state();
    let known = match log.mark_at(at.index) {
        Some(entry) => entry == at,
        None => state.purged == Some(at) || newest == Some(at),
    };
    // An older cache than a snapshot is of no use, unless that one cannot be read.
    let newest =
        snapshots.newest().is_none_or(|n| n.index <= at.index) && has_all(log, snapshots, at);
    known && newest && state.last.is_some_and(|l| at.index <= l.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        archive,
        machine::write_snapshot,
        record,
        store::RaftStore,
        types::Configuration,
        types::{Entry, NodeRecord, log_id},
    };
    use ikada_model::{Json, Key, Kind, Labels, Timestamp};
    use ikada_store::HardState;
    use ikada_world::{Command, EntryMeta, Op, Put, Replicator};
    use openraft::EntryPayload;
    use std::collections::{BTreeMap, BTreeSet};

    async fn fill(options: &Options, from: u64, to: u64) {
        let store = RaftStore::open(options.clone()).await.unwrap();
        for n in from..to {
            let put = Put::new(
                Key::new(Kind::MeshTimeout, "default", &format!("t-{}", n % 7)),
                Labels::new(),
                Json::default(),
            );
            store.propose_ops(vec![Op::Put(put)]).await.unwrap();
        }
        let delete = Op::Delete {
            key: Key::new(Kind::MeshTimeout, "default", "t-3"),
            expect: ikada_world::Expect::Any,
        };
        store.propose_ops(vec![delete]).await.unwrap();
        store.shutdown().await.unwrap();
    }

    /// What a start finds: whether the cache served it, and the world as text.
    fn found(options: &Options) -> (bool, String) {
        let opened = open_dir(options, &Settings::lan()).unwrap();
        let world = &opened.position.world;
        (
            !opened.refill,
            format!(
                "{:?} {:?}",
                world.resource_records().collect::<Vec<_>>(),
                world.outcome_records().collect::<Vec<_>>()
            ),
        )
    }

    fn copy(from: &Path, to: &Path) {
        std::fs::remove_dir_all(to).ok();
        assert!(
            std::process::Command::new("cp")
                .arg("-r")
                .arg(from)
                .arg(to)
                .status()
                .unwrap()
                .success()
        );
    }

    /// `IDENTITY` as programs wrote it that did not note that there was a log.
    fn forget_segment(dir: &Path) {
        let path = dir.join("IDENTITY");
        let text = std::fs::read_to_string(&path).unwrap();
        let body: String = text
            .lines()
            .filter(|l| {
                !l.starts_with("segment ")
                    && !l.starts_with("records ")
                    && !l.starts_with("crc32c ")
            })
            .map(|l| format!("{l}\n"))
            .collect();
        assert!(text.contains("\nsegment "), "{text}");
        std::fs::write(
            path,
            format!("{body}crc32c {:08x}\n", crc32c::crc32c(body.as_bytes())),
        )
        .unwrap();
    }

    #[tokio::test]
    async fn a_directory_that_had_a_log_is_refused_without_it() {
        let tmp = tempfile::tempdir().unwrap();
        let whole = tmp.path().join("whole");
        let dir = tmp.path().join("dir");
        let profile = |path: &Path| {
            let sizes = Settings {
                segment_bytes: 1 << 10,
                ..Settings::lan()
            };
            Options {
                profile: crate::Profile::Custom(sizes),
                ..Options::new(path)
            }
        };
        fill(&profile(&whole), 0, 20).await;
        let mut segments: Vec<_> = std::fs::read_dir(whole.join("log"))
            .unwrap()
            .map(|e| e.unwrap().file_name())
            .collect();
        segments.retain(|name| name.to_string_lossy().ends_with(".log"));
        segments.sort();
        assert!(segments.len() > 2);
        let first = &segments[0];
        let middle = &segments[1];
        let last = segments.last().unwrap();
        // What is removed of the log, what else is, and whether the directory is of a program that
        // did not note its log.
        let all = segments.iter().collect::<Vec<_>>();
        for (gone, others, older) in [
            (all.clone(), &[][..], false),
            (all.clone(), &["log", "state", "snapshots"], false),
            (all.clone(), &["state"], true),
            (vec![last], &[], false),
            (vec![last], &["state"], false),
            (vec![first], &["state"], false),
            (vec![middle], &["state"], true),
        ] {
            copy(&whole, &dir);
            std::fs::create_dir_all(dir.join("peer")).unwrap();
            std::fs::write(dir.join("peer/node.pem"), "").unwrap();
            if older {
                forget_segment(&dir);
            }
            gone.iter()
                .for_each(|name| std::fs::remove_file(dir.join("log").join(name)).unwrap());
            others
                .iter()
                .for_each(|name| std::fs::remove_dir_all(dir.join(name)).unwrap());
            for _ in 0..2 {
                let e = RaftStore::open(profile(&dir))
                    .await
                    .map(|_| ())
                    .unwrap_err()
                    .to_string();
                assert!(
                    e.contains("gone")
                        && e.contains("join it again with a new join token")
                        && !e.contains('\n'),
                    "{gone:?} {others:?}: {e}"
                );
            }
            // Nothing was made in its place: with the files it goes on.
            std::fs::create_dir_all(dir.join("log")).unwrap();
            gone.iter().for_each(|name| {
                std::fs::copy(whole.join("log").join(name), dir.join("log").join(name))
                    .map(|_| ())
                    .unwrap()
            });
            let store = RaftStore::open(profile(&dir)).await.unwrap();
            assert_eq!(store.world().len(), 6, "{gone:?} {others:?}");
            store.shutdown().await.unwrap();
        }
        assert!(
            std::fs::read_to_string(dir.join("IDENTITY"))
                .unwrap()
                .contains("\nsegment "),
            "an older directory gets the note"
        );
        // One that ended before it had a log has nothing to lose, and neither has one that had not
        // ended to join.
        for name in ["log", "state", "snapshots", "peer"] {
            std::fs::remove_dir_all(dir.join(name)).unwrap();
        }
        forget_segment(&dir);
        std::fs::create_dir(dir.join("peer")).unwrap();
        std::fs::write(dir.join("peer/node.pem"), "").unwrap();
        std::fs::write(dir.join("peer/joining.key"), "").unwrap();
        RaftStore::open(profile(&dir))
            .await
            .unwrap()
            .shutdown()
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn the_cache_serves_a_start_only_when_it_is_of_this_history() {
        let tmp = tempfile::tempdir().unwrap();
        let options = Options::new(tmp.path().join("a"));
        fill(&options, 0, 20).await;
        let store = RaftStore::open(options.clone()).await.unwrap();
        let world = store.world();
        let truth = format!(
            "{:?} {:?}",
            world.resource_records().collect::<Vec<_>>(),
            world.outcome_records().collect::<Vec<_>>()
        );
        store.shutdown().await.unwrap();
        drop(store);
        assert_eq!(found(&options), (true, truth.clone()));

        // The cache of another cluster.
        let a = tmp.path().join("a");
        let b = tmp.path().join("b");
        fill(&Options::new(&b), 0, 60).await;
        std::fs::remove_dir_all(a.join("state")).unwrap();
        std::fs::rename(b.join("state"), a.join("state")).unwrap();
        assert!(!found(&options).0);
        let store = RaftStore::open(options.clone()).await.unwrap();
        let world = store.world();
        let now = format!(
            "{:?} {:?}",
            world.resource_records().collect::<Vec<_>>(),
            world.outcome_records().collect::<Vec<_>>()
        );
        assert!(now == truth, "{now}");
        store.shutdown().await.unwrap();
        drop(store);
        assert!(found(&options) == (true, truth), "it was rebuilt");
    }

    #[tokio::test]
    async fn a_log_that_lost_its_end_is_refused_and_left_as_it_is() {
        let tmp = tempfile::tempdir().unwrap();
        let whole = tmp.path().join("whole");
        let dir = tmp.path().join("dir");
        let segment = "log/0000000000000000.log";
        let options = |path: &Path| {
            let sizes = Settings {
                segment_bytes: 64 << 10,
                ..Settings::lan()
            };
            Options {
                profile: crate::Profile::Custom(sizes),
                ..Options::new(path)
            }
        };
        fill(&options(&whole), 0, 10).await;
        let older_copy = std::fs::read(whole.join(segment)).unwrap();
        fill(&options(&whole), 10, 30).await;
        let good = std::fs::read(whole.join(segment)).unwrap();
        let end = good.iter().rposition(|byte| *byte != 0).unwrap();
        let zeroed = [&good[..end / 2], &vec![0; good.len() - end / 2][..]].concat();
        let mut last_record_changed = good.clone();
        last_record_changed[end] ^= 1;
        // The log, and whether the directory is of a version that did not note its length. Then the
        // state cache is the evidence.
        let cases = [
            (&zeroed[..], false),
            (&good[..end / 2], false),
            (&last_record_changed[..], false),
            (&older_copy[..], false),
            (&older_copy[..], true),
        ];
        for (case, (log, is_older_version)) in cases.into_iter().enumerate() {
            copy(&whole, &dir);
            std::fs::write(dir.join(segment), log).unwrap();
            if is_older_version {
                forget_segment(&dir);
            } else {
                std::fs::remove_dir_all(dir.join("state")).unwrap();
            }
            for _ in 0..2 {
                let e = RaftStore::open(options(&dir))
                    .await
                    .map(|_| ())
                    .unwrap_err()
                    .to_string();
                assert!(
                    e.contains("the store is damaged") && e.contains("its end is gone"),
                    "case {case}: {e}"
                );
            }
            assert!(
                std::fs::read(dir.join(segment)).unwrap() == log,
                "case {case}"
            );
            assert!(
                archive::recover(&options(&dir)).unwrap().resources > 0,
                "case {case}: an operator can accept the loss"
            );
            RaftStore::open(options(&dir))
                .await
                .unwrap()
                .shutdown()
                .await
                .unwrap();
        }
    }

    /// A node that stopped between the arrival of a snapshot of term 2 at entry 20 and the end of
    /// the entries of term 1 it contradicts.
    fn overtaken(options: &Options, committed: Option<u64>) {
        let put = |name: &str| {
            let put = Put::new(
                Key::new(Kind::MeshTimeout, "default", name),
                Labels::new(),
                Json::default(),
            );
            let mut id = [0; 16];
            id.iter_mut()
                .zip(name.bytes())
                .for_each(|(to, from)| *to = from);
            Command {
                id,
                ops: vec![Op::Put(put)],
            }
        };
        let owner = Identity {
            cluster: ClusterId([7; 16]),
            node: FIRST_NODE,
        };
        let dir = DataDir::open(options.disk.clone(), &options.data_dir, None, || owner).unwrap();
        let nodes = BTreeMap::from([(FIRST_NODE, NodeRecord::default())]);
        let members = Configuration::new(vec![BTreeSet::from([FIRST_NODE])], nodes).unwrap();
        let first = log_id(Mark { index: 0, term: 1 });
        let entry = |index: u64, payload| {
            record::log_record(&Entry {
                log_id: log_id(Mark { index, term: 1 }),
                payload,
            })
            .unwrap()
        };
        let mut entries = vec![entry(0, EntryPayload::Membership(members.clone()))];
        for n in 1..=30 {
            let command = put(&format!("lost-{n}"));
            entries.push(entry(
                n,
                EntryPayload::Normal(record::plain_proposal(Timestamp(0), command)),
            ));
        }
        let log = FileLog::open(
            options.disk.clone(),
            &dir.log(),
            owner,
            FileLogOptions::default(),
            None,
        )
        .unwrap();
        log.save_hard_state(HardState {
            term: 2,
            voted_for: FIRST_NODE,
            committed: true,
        })
        .unwrap();
        log.append(&entries).unwrap();
        if let Some(index) = committed {
            log.save_committed(Mark { index, term: 1 }).unwrap();
        }
        log.sync().unwrap();
        let snapshots =
            SnapshotStore::open(options.disk.clone(), &dir.snapshots(), owner, None).unwrap();
        let world = World::empty()
            .apply(
                EntryMeta {
                    index: 20,
                    time: Timestamp(0),
                },
                &put("kept"),
            )
            .0;
        write_snapshot(
            &snapshots,
            &world,
            &log_id(Mark { index: 20, term: 2 }),
            &Membership::new(Some(first), members),
        )
        .unwrap();
    }

    #[tokio::test]
    async fn entries_that_a_snapshot_contradicts_go() {
        let names = |world: &World| {
            world
                .resource_records()
                .map(|r| r.key.2.to_string())
                .collect::<Vec<_>>()
        };
        let tmp = tempfile::tempdir().unwrap();
        for (name, committed) in [("a", None), ("b", Some(19))] {
            let options = Options::new(tmp.path().join(name));
            overtaken(&options, committed);
            for _ in 0..2 {
                let store = RaftStore::open(options.clone()).await.unwrap();
                assert!(store.world().index() > 20);
                assert_eq!(names(&store.world()), ["kept"]);
                store.shutdown().await.unwrap();
            }
        }
        // Neither does the way out of a lost majority bring them back.
        let options = Options::new(tmp.path().join("c"));
        overtaken(&options, Some(19));
        let recovered = archive::recover(&options).unwrap();
        assert_eq!((recovered.resources, recovered.uncommitted), (1, 0));
        // Committed entries that a snapshot contradicts are damage.
        let options = Options::new(tmp.path().join("d"));
        overtaken(&options, Some(20));
        let e = RaftStore::open(options.clone())
            .await
            .map(|_| ())
            .unwrap_err()
            .to_string();
        assert!(e.contains("was committed") && !e.contains('\n'), "{e}");
        assert!(
            archive::recover(&options)
                .unwrap_err()
                .to_string()
                .contains("was committed")
        );
    }
}
