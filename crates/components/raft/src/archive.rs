//! Copies of everything outside of a data directory, and data directories out of copies.
//!
//! - **save**: a linearizable copy of all resources, remembered outcomes and the version history as
//!   one file ([`RaftStore::archive`]).
//! - **restore**: a new data directory out of such a file.
//! - **recover**: a new cluster out of what one node of a lost majority has.
//!
//! Restored and recovered directories are clusters of their own: a new cluster id, so that nodes of
//! the old one keep away; this node with id 1 as its only voter; all resources with their versions
//! and revisions, and the outcomes of commands, so that a repeated write is still done once. The
//! log goes on far above the last entry of the copy, and that is the revision of everything: what
//! the old cluster did after the copy had revisions too, and none that somebody remembers may come
//! back with another meaning. Who asks for what changed after one of them is told to begin anew.
//!
//! An archive has the secrets of the control plane in the clear. Whoever writes the file restricts
//! who reads it.

mod encrypted;
mod format;
mod lineage;
mod recover;

pub use encrypted::{decrypt_backup, encrypt_backup, read_backup};
pub use lineage::{Lineage, Predecessor};
pub use recover::{Recovered, Remains, recover, remains};

use crate::{
    machine::write_snapshot,
    options::{Options, Start},
    record::{self, WorldBuilder},
    seam::uuid_v4,
    settings::Settings,
    store::RaftStore,
    types::{Configuration, LogId, Membership, NodeRecord, Position, log_id, mark},
};
use format::{Reader, Writer};
use ikada_model::Timestamp;
use ikada_store::{
    ClusterId, FileLog, FileLogOptions, HardState, Identity, LogStore, Mark, NewDir, SnapshotStore,
    StoreError,
};
use ikada_world::{ProposeError, RESTORE_GAP, Replicator, World};
use lineage::Source;
use openraft::async_runtime::watch::WatchReceiver;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read, Write},
    sync::Arc,
};

/// Id of the node that a restored or recovered cluster begins with. Ids of others come from the
/// log, which begins above.
const ONLY_NODE: u64 = 1;

/// Why an archive was not written, read, or made into a data directory. One line that says what to
/// do.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The file is something else.
    #[error("this is not a backup (`ikadactl cluster snapshot save` creates one)")]
    NotAnArchive,
    /// The file was written by a later version.
    #[error(
        "the backup has version {found}, this program reads up to {supported}: use the version \
         that wrote it, or a later one"
    )]
    Newer {
        /// Version of the file.
        found: u16,
        /// Newest that this program reads.
        supported: u16,
    },
    /// The file is not as it was written.
    #[error("the backup is damaged at byte {at}: {what}; nothing was restored. Use another backup")]
    Damaged {
        /// Where in the file.
        at: u64,
        /// What is wrong.
        what: String,
    },
    /// The file cannot be read.
    #[error("cannot read the backup: {0}")]
    Read(String),
    /// The file cannot be written.
    #[error("cannot write the backup: {0}")]
    Write(String),
    /// The data directory.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// What was asked for is not possible.
    #[error("{0}")]
    Refused(String),
}

/// A consistent copy of everything, to be written.
pub struct Archive {
    world: Arc<World>,
    at: LogId,
    members: Membership,
    identity: Identity,
    time: Timestamp,
    program: String,
}

/// What was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Saved {
    /// Last entry in it.
    pub index: u64,
    /// Number of resources.
    pub resources: u64,
    /// Size of the file in bytes.
    pub bytes: u64,
}

/// What an archive says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    /// The cluster it is of.
    pub cluster: ClusterId,
    /// The node that wrote it.
    pub node: u64,
    /// The ids of that cluster's members.
    pub members: Vec<u64>,
    /// Last entry in it.
    pub index: u64,
    /// When it was written, by that node's clock.
    pub time: Timestamp,
    /// Version of the program that wrote it.
    pub program: String,
    /// Number of resources.
    pub resources: u64,
}

/// A data directory that was made out of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Id of the new cluster.
    pub cluster: ClusterId,
    /// Its first entry is above this index, and so are all revisions that anybody knows of the old
    /// one.
    pub index: u64,
    /// As a zone, it will wait for its proxies before it changes their configuration.
    pub awaits_proxies: bool,
    /// What the archive was.
    pub from: Contents,
}

impl RaftStore {
    /// A copy that contains every write that was acknowledged before the call. Takes no memory of
    /// its own: worlds share what is equal.
    pub async fn archive(&self) -> Result<Archive, ProposeError> {
        Ok(self.archive_of(self.linearizable().await?))
    }

    /// A copy of what this node has applied. It needs no quorum, and may lack the latest
    /// acknowledged writes.
    pub fn local_archive(&self) -> Archive {
        self.archive_of(self.world())
    }

    fn archive_of(&self, world: Arc<World>) -> Archive {
        let (term, members) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_term, (*metrics.membership_config).clone())
        };
        // The term of the last entry, or a later one: it only has to be below those of the restored
        // cluster.
        let at = log_id(Mark {
            index: world.index(),
            term,
        });
        Archive {
            world,
            at,
            members,
            identity: self.identity,
            time: self.now(),
            program: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Writes a consistent linearizable copy of everything. `out` is written to on the calling
    /// thread: for a slow one use [`RaftStore::archive`] and [`Archive::write`] off the runtime.
    pub async fn save(&self, out: &mut (dyn Write + Send)) -> Result<Saved, ArchiveError> {
        self.archive()
            .await
            .map_err(|e| ArchiveError::Refused(e.to_string()))?
            .write(out)
    }
}

impl Archive {
    /// Last entry in it.
    pub fn index(&self) -> u64 {
        self.at.index
    }

    /// Writes it, blocking.
    pub fn write(&self, out: &mut dyn Write) -> Result<Saved, ArchiveError> {
        let failed = |e: &dyn std::fmt::Display| ArchiveError::Write(e.to_string());
        let resources = self.world.len() as u64;
        let description = record::Description {
            identity: self.identity,
            time: self.time,
            program: self.program.clone(),
            resources,
        };
        let meta =
            record::encode_meta(&self.world, &self.at, &self.members).map_err(|e| failed(&e))?;
        let description = record::encode_archive(&description, meta).map_err(|e| failed(&e))?;
        // A backup from before the last member was upgraded is the way back, so the previous
        // release must be able to read it.
        let version = if self.world.versions().oldest_revision().is_some() {
            format::VERSION
        } else {
            1
        };
        let mut writer = Writer::new(out, version, &description).map_err(|e| failed(&e))?;
        for bytes in record::encode_world(&self.world) {
            writer
                .push(&bytes.map_err(|e| failed(&e))?)
                .map_err(|e| failed(&e))?;
        }
        let bytes = writer.finish().map_err(|e| failed(&e))?;
        Ok(Saved {
            index: self.at.index,
            resources,
            bytes,
        })
    }
}

/// Reads and checks a whole archive.
fn read(input: &mut dyn Read) -> Result<(Contents, Mark, World, Membership), ArchiveError> {
    let (mut reader, description) = Reader::new(input)?;
    let bad = |e: &dyn std::fmt::Display| ArchiveError::Damaged {
        at: 0,
        what: e.to_string(),
    };
    let (described, meta) = record::decode_archive(&description).map_err(|e| bad(&e))?;
    let (revision, status_revision, members) =
        record::decode_meta(&meta.meta).map_err(|e| bad(&e))?;
    let mut builder = WorldBuilder::default();
    while let Some(bytes) = reader.next_record()? {
        builder.push(&bytes).map_err(|e| bad(&e))?;
    }
    let at = meta.mark;
    let world = builder.build(at.index, revision, status_revision);
    if world.len() as u64 != described.resources {
        return Err(bad(&format!(
            "it has {} resources and announces {}",
            world.len(),
            described.resources
        )));
    }
    let record::Description {
        identity: Identity { cluster, node },
        time,
        program,
        resources,
    } = described;
    Ok((
        Contents {
            cluster,
            node,
            members: lineage::member_ids(&members),
            index: at.index,
            time,
            program,
            resources,
        },
        at,
        world,
        members,
    ))
}

/// Reads a whole archive, checks every byte of it, and says what it is.
pub fn inspect(archive: &mut dyn Read) -> Result<Contents, ArchiveError> {
    Ok(read(archive)?.0)
}

/// Checks an archive as [`inspect`] does, and also returns its resources.
pub fn read_world(archive: &mut dyn Read) -> Result<(Contents, World), ArchiveError> {
    let (contents, _, world, _) = read(archive)?;
    Ok((contents, world))
}

/// Makes a data directory out of an archive: `options.data_dir`, which must not exist or be empty,
/// encrypted with the first of `options.encryption` if there are keys, with address and name of
/// `options.start`, which must be [`Start::Create`]. See the module for what it holds. Blocking.
///
/// The whole archive is checked before anything is written, and a crash leaves a directory that no
/// node opens and that the same call makes anew.
pub fn restore(archive: &mut dyn Read, options: &Options) -> Result<Restored, ArchiveError> {
    let node = first_node(options)?;
    let (from, at, world, members) = read(archive)?;
    let identity = new_identity(options);
    let dir = NewDir::begin(
        options.disk.clone(),
        &options.data_dir,
        identity,
        options.keyring(),
        "restore",
    )?;
    let first = fill(
        dir,
        &world,
        at,
        &Source {
            cluster: from.cluster,
            members: &members,
            saved_at: Some(from.time),
        },
        node,
        options,
    )?;
    Ok(Restored {
        cluster: identity.cluster,
        index: first.index(),
        awaits_proxies: ikada_world::restore::pending_since(&first).is_some(),
        from,
    })
}

fn new_identity(options: &Options) -> Identity {
    Identity {
        cluster: ClusterId(uuid_v4(&*options.randomness)),
        node: ONLY_NODE,
    }
}

fn first_node(options: &Options) -> Result<NodeRecord, ArchiveError> {
    match &options.start {
        Start::Create { address, name } => Ok(NodeRecord {
            address: address.clone(),
            name: name.clone(),
            ..NodeRecord::default()
        }),
        Start::Join { .. } => Err(ArchiveError::Refused(
            "a restored backup becomes a new cluster and cannot join one".to_owned(),
        )),
    }
}

/// Where the log of a copy goes on. By the clock it is also above what an earlier copy of the same
/// came to, as long as that had fewer than 1000 entries a second.
fn far_above(index: u64, now: Timestamp) -> Option<u64> {
    let clock = u64::try_from(now.0 / 1_000_000).unwrap_or(0);
    index
        .checked_add(RESTORE_GAP)
        .map(|next| next.max(clock))
        .filter(|next| *next < u64::MAX / 2)
}

/// Writes a world as the beginning of a new cluster. Returns the world of its first snapshot.
///
/// Log before snapshot: a log that begins after an entry nobody has is refused at start, a snapshot
/// without a log as well; but neither is seen before [`NewDir::finish`].
fn fill(
    dir: NewDir,
    world: &World,
    last: Mark,
    source: &Source<'_>,
    node: NodeRecord,
    options: &Options,
) -> Result<World, ArchiveError> {
    let refused = |e: &dyn std::fmt::Display| ArchiveError::Refused(e.to_string());
    let end = || refused(&"its positions are at the end of their range");
    let term = last
        .term
        .checked_add(1)
        .filter(|term| *term < u64::MAX / 2)
        .ok_or_else(end)?;
    let now = options.clock.now();
    let at = Mark {
        index: far_above(last.index, now).ok_or_else(end)?,
        term,
    };
    let world = lineage::begin(
        world.clone().restored_at(at.index),
        dir.identity().cluster,
        source,
        options.is_copy,
        now,
    );
    let world = if source.knows_running_proxies(now) {
        world
    } else {
        ikada_world::restore::begin(world, now)
    };
    let nodes = BTreeMap::from([(dir.identity().node, node)]);
    let configuration = Configuration::new(vec![BTreeSet::from([dir.identity().node])], nodes)
        .map_err(|e| refused(&e))?;
    let membership = Membership::new(Some(log_id(at)), configuration);

    let sizes = FileLogOptions {
        segment_bytes: Settings::of(&options.profile).segment_bytes,
    };
    let log = FileLog::open(
        dir.disk().clone(),
        &dir.log(),
        dir.identity(),
        sizes,
        dir.keyring().cloned(),
    )?;
    log.save_hard_state(HardState {
        term: at.term,
        voted_for: dir.identity().node,
        committed: true,
    })?;
    log.purge_to(at)?;
    log.save_committed(at)?;
    log.sync()?;
    drop(log);
    let snapshots = SnapshotStore::open(
        dir.disk().clone(),
        &dir.snapshots(),
        dir.identity(),
        dir.keyring().cloned(),
    )?;
    write_snapshot(&snapshots, &world, &log_id(at), &membership)?;
    dir.finish()?;
    Ok(world)
}

/// Applies what the log has after a position, committed or not. Gives how many entries were not
/// known to be committed.
fn replay(log: &dyn LogStore, position: &mut Position) -> Result<u64, ArchiveError> {
    let state = log.state();
    let Some(last) = state.last else { return Ok(0) };
    let mut next = position.last.as_ref().map_or(0, |at| at.index + 1);
    let committed = state.committed.map_or(0, |at| at.index);
    let mut uncommitted = 0;
    let mut world = (*position.world).clone();
    while next <= last.index {
        let records = log.read(next..last.index.saturating_add(1), READ_BYTES)?;
        if records.is_empty() {
            return Err(ArchiveError::Refused(format!("the log lacks entry {next}")));
        }
        for found in records {
            let at = found.mark;
            let entry = record::entry(found).map_err(|e| {
                ArchiveError::Refused(format!("entry {at} of the log cannot be read: {e}"))
            })?;
            if let openraft::EntryPayload::Membership(members) = &entry.payload {
                position.membership = Membership::new(Some(log_id(at)), members.clone());
            }
            record::apply(&mut world, &entry).map_err(|e| {
                ArchiveError::Refused(format!("entry {at} of the log cannot be read: {e}"))
            })?;
            uncommitted += u64::from(at.index > committed);
            position.last = Some(log_id(at));
            next = at.index + 1;
        }
    }
    position.world = Arc::new(world);
    Ok(uncommitted)
}

/// Most bytes of entries in memory at a time.
const READ_BYTES: usize = 4 << 20;

fn position_of(position: &Position) -> Mark {
    position
        .last
        .as_ref()
        .map_or(Mark { index: 0, term: 0 }, mark)
}

#[cfg(test)]
mod tests;
