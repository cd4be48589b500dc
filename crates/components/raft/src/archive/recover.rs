//! The way out of a lost majority.

use super::{
    ArchiveError, READ_BYTES, Source, fill, first_node, new_identity, position_of, replay,
};
use crate::{
    open::{contradicts, read_newest, refuse_gap},
    options::Options,
    types::{NodeRecord, Position},
};
use ikada_store::{
    ClusterId, DataDir, FileLog, Identity, LogState, LogStore, Mark, NewDir, SnapshotStore,
    StoreError,
    disk::{Disk, OpenMode},
};
use std::{
    io,
    path::{Path, PathBuf},
};

const IDENTITY: &str = "IDENTITY";
/// Begin of the text that says what is being done.
const WHAT: &str = "recovery out of ";
const ASIDE: &str = "before-recovery-";

/// A new cluster out of the data of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Id of the new cluster.
    pub cluster: ClusterId,
    /// Its first entry is above this index.
    pub index: u64,
    /// Number of resources.
    pub resources: u64,
    /// Entries of the old log that this node did not know to be committed: they are in.
    pub uncommitted: u64,
    /// Whose data it was.
    pub former: Identity,
    /// Where the old data is kept.
    pub kept: PathBuf,
}

/// What one node of a lost majority has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remains {
    /// Whose data it is.
    pub owner: Identity,
    /// Its last entry. Of several nodes the one with the highest term has the most, and among those
    /// the one with the highest index: it has every acknowledged write that any of them has.
    pub last: Mark,
    /// Index up to which it knows entries to be committed. Says nothing about which node has the
    /// most.
    pub committed: u64,
    /// Number of resources, as [`recover`] would keep them.
    pub resources: u64,
}

/// Reads what [`recover`] would make a cluster of, and changes nothing. Refused when a process has
/// the directory open. Blocking.
pub fn remains(options: &Options) -> Result<Remains, ArchiveError> {
    let disk = &options.disk;
    let path = &options.data_dir;
    let (owner, _lock) = DataDir::look(&**disk, path, options.keyring().as_deref())?;
    let RecoveredState {
        position,
        committed,
        ..
    } = read_all(options, path, owner)?;
    Ok(Remains {
        owner,
        last: position_of(&position),
        committed,
        resources: position.world.len() as u64,
    })
}

/// Makes what `options.data_dir` has, the newest snapshot and the whole log, a new cluster of this
/// node alone. For when a majority of the voters is lost for good: stop the others first. Blocking.
///
/// Entries that this node did not know to be committed are taken as well: among them may be some
/// that were acknowledged (the leader knows first), and some that were not, whose writers were told
/// that the outcome is unknown. Acknowledged entries that never reached this node are lost: choose
/// the node by [`Remains::last`].
///
/// The old data is copied to `before-recovery-<time>` in the data directory first. Refused when a
/// process has the directory open. A crash leaves the old directory, or one that no node opens and
/// that the same call goes on with.
pub fn recover(options: &Options) -> Result<Recovered, ArchiveError> {
    let node = first_node(options)?;
    let disk = &options.disk;
    let path = &options.data_dir;
    let refused = |what: &str| {
        ArchiveError::Store(StoreError::NotADataDir {
            path: path.clone(),
            what: what.to_owned(),
        })
    };
    let names = disk
        .list(path)
        .map_err(|e| StoreError::io("read", path, e))?;
    let identity = new_identity(options);
    if names.iter().any(|n| n == IDENTITY) {
        // An identity that is there is never made.
        let dir = DataDir::open(disk.clone(), path, options.keyring(), || identity)?;
        let former = dir.identity();
        let aside = aside(options, &names);
        let kept = path.join(&aside);
        let copied = copy(options, &kept)?;
        tracing::info!("{copied} files of {former} are kept in {}", kept.display());
        let found = read_all(options, path, former)?;
        let new = NewDir::replace(dir, identity, &format!("{WHAT}{aside}"))?;
        return finish(new, &found, former, kept, node, options);
    }
    let what =
        NewDir::interrupted(&**disk, path)?.ok_or_else(|| refused("it has no IDENTITY file"))?;
    let aside = what
        .strip_prefix(WHAT)
        .filter(|name| names.iter().any(|n| n == name))
        .ok_or_else(|| refused(&what))?;
    let kept = path.join(aside);
    let new = NewDir::begin(disk.clone(), path, identity, options.keyring(), &what)?;
    let former = {
        let dir = DataDir::open(disk.clone(), &kept, options.keyring(), || identity)?;
        dir.identity()
    };
    let found = read_all(options, &kept, former)?;
    finish(new, &found, former, kept, node, options)
}

fn finish(
    new: NewDir,
    RecoveredState {
        position,
        uncommitted,
        ..
    }: &RecoveredState,
    former: Identity,
    kept: PathBuf,
    node: NodeRecord,
    options: &Options,
) -> Result<Recovered, ArchiveError> {
    let cluster = new.identity().cluster;
    let source = Source {
        cluster: former.cluster,
        members: &position.membership,
        saved_at: None,
    };
    let first = fill(
        new,
        &position.world,
        position_of(position),
        &source,
        node,
        options,
    )?;
    Ok(Recovered {
        cluster,
        index: first.index(),
        resources: position.world.len() as u64,
        uncommitted: *uncommitted,
        former,
        kept,
    })
}

/// Name of the directory with the old data; never one that exists.
fn aside(options: &Options, names: &[String]) -> String {
    let time: String = options
        .clock
        .now()
        .to_string()
        .chars()
        .take_while(|c| *c != '.')
        .filter(|c| c.is_ascii_alphanumeric())
        .collect();
    let base = format!("{ASIDE}{}Z", time.trim_end_matches('Z'));
    let taken = |name: &String| names.contains(name);
    let mut name = base.clone();
    let mut n = 1;
    while taken(&name) {
        n += 1;
        name = format!("{base}-{n}");
    }
    name
}

/// Copies identity, log and snapshots, the identity last: a copy that has one is whole. Gives the
/// number of files.
fn copy(options: &Options, to: &Path) -> Result<u64, ArchiveError> {
    let disk = &options.disk;
    let from = &options.data_dir;
    let mut copied = 0;
    let sync = |dir: &Path| {
        disk.sync_dir(dir)
            .map_err(|e| StoreError::io("sync", dir, e))
    };
    for sub in ["log", "snapshots"] {
        let from = from.join(sub);
        let to = to.join(sub);
        disk.create_dir_all(&to)
            .map_err(|e| StoreError::io("create", &to, e))?;
        let names = disk
            .list(&from)
            .map_err(|e| StoreError::io("read", &from, e))?;
        for name in names.iter().filter(|n| !n.ends_with(".tmp")) {
            copy_file(&**disk, &from.join(name), &to.join(name))?;
            copied += 1;
        }
        sync(&to)?;
    }
    copy_file(&**disk, &from.join(IDENTITY), &to.join(IDENTITY))?;
    sync(to)?;
    sync(from)?;
    Ok(copied + 1)
}

fn copy_file(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    let source = disk
        .open(from, OpenMode::Read)
        .map_err(|e| StoreError::io("open", from, e))?;
    let target = disk
        .open(to, OpenMode::Create)
        .map_err(|e| StoreError::io("create", to, e))?;
    let len = source.len().map_err(|e| StoreError::io("read", from, e))?;
    let mut buffer = vec![0; READ_BYTES.min(usize::try_from(len).unwrap_or(READ_BYTES))];
    let mut at = 0;
    while at < len {
        let read = source
            .read_at(&mut buffer, at)
            .map_err(|e| StoreError::io("read", from, e))?;
        let Some(bytes) = buffer.get(..read).filter(|b| !b.is_empty()) else {
            return Err(StoreError::io(
                "read",
                from,
                io::ErrorKind::UnexpectedEof.into(),
            ));
        };
        target
            .write_at(bytes, at)
            .map_err(|e| StoreError::io("write to", to, e))?;
        at += read as u64;
    }
    target
        .sync_data()
        .map_err(|e| StoreError::io("sync", to, e))
}

/// What a directory holds.
struct RecoveredState {
    /// After the whole log.
    position: Position,
    /// Index up to which entries are known to be committed.
    committed: u64,
    /// Entries beyond.
    uncommitted: u64,
}

/// The newest snapshot of a directory and its whole log. Changes nothing.
fn read_all(
    options: &Options,
    path: &Path,
    owner: Identity,
) -> Result<RecoveredState, ArchiveError> {
    let disk = &options.disk;
    let keyring = options.keyring();
    let log = path.join("log");
    let snapshots = path.join("snapshots");
    let names = disk
        .list(&log)
        .map_err(|e| StoreError::io("read", &log, e))?;
    if !names.iter().any(|n| n.ends_with(".log")) {
        return Err(StoreError::damaged(&log, 0, "the log is gone").into());
    }
    let log = FileLog::look(disk.clone(), &log, owner, keyring.clone())?;
    let found = SnapshotStore::look(disk.clone(), &snapshots, owner, keyring)?;
    found.forget_unreadable()?;
    let mut position = read_newest(&found, &log, &snapshots)?;
    let LogState {
        committed, purged, ..
    } = log.state();
    let in_snapshot = position_of(&position);
    let committed = committed.map_or(0, |at| at.index).max(in_snapshot.index);
    if contradicts(&log, in_snapshot, path)? {
        return Ok(RecoveredState {
            position,
            committed,
            uncommitted: 0,
        });
    }
    refuse_gap(purged, &position, path)?;
    let uncommitted = replay(&log, &mut position)?;
    Ok(RecoveredState {
        position,
        committed,
        uncommitted,
    })
}
