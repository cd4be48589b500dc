//! The version history: what each policy was before it changed, with the author, time and revision
//! of the change.
//!
//! It is an undo log inside the [`World`]. An edit holds the version that it replaced; the version
//! that it wrote is held by the next edit of that resource, or is the current one. Because it is
//! replicated state, snapshots, the state cache, backups and encryption cover it.

mod evict;
mod kept;
mod record;

pub use evict::Eviction;
pub use record::{EditRecordV1, EditRecordV2, VersionsRecordV1, VersionsRecordV2};

use crate::{
    author::{Author, Stamp},
    change::Change,
    command::EntryMeta,
    world::World,
};
use ikada_model::{Json, Key, Kind, Resource, Timestamp, hidden, labels};
use imbl::{OrdMap, Vector};
use kept::KeptEdit;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// What an edit takes in memory besides its texts, in bytes.
const EDIT_OVERHEAD: u64 = 384;
/// What a label takes in memory besides its texts, in bytes.
const LABEL_OVERHEAD: usize = 64;
/// Restores that are told apart. Older ones are merged, and the revisions between them count as
/// unknown.
const MAX_GAPS: usize = 64;

/// Stands for all meshes in [`Versions::incomplete`]. No mesh can have this name.
const EVERY_MESH: &str = "*";

/// The limits of the version history. A revision is always dropped whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// How long a version is kept after it was replaced.
    pub max_age: Duration,
    /// The size of all kept versions. Zero turns the history off.
    pub max_bytes: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Retention {
            max_age: Duration::from_secs(30 * 24 * 3600),
            max_bytes: 16 << 20,
        }
    }
}

/// Where the version is that an edit wrote.
#[derive(Clone, Debug, PartialEq)]
pub enum After {
    /// The next edit of the resource holds it, or it is the current one.
    Next,
    /// The next edit was dropped, and left the version here. `None` if this edit deleted the
    /// resource.
    Kept(Option<Arc<Resource>>),
    /// It was dropped with the next edit, which had the same writer.
    Dropped,
}

/// One change of one resource.
#[derive(Clone, Debug, PartialEq)]
pub struct Edit {
    /// The entry that made the change.
    pub revision: u64,
    /// The leader's clock at that entry.
    pub time: Timestamp,
    /// Who made the change, without groups and address.
    pub author: Option<Arc<Author>>,
    /// The resource that changed.
    pub key: Key,
    /// The version that was replaced or deleted, without status and with stand-ins for inline keys.
    /// `None` if the resource was created.
    pub before: Option<Arc<Resource>>,
    /// The version that was written.
    pub after: After,
}

impl Edit {
    fn bytes(&self) -> u64 {
        let version = |r: &Resource| {
            r.spec.text().len()
                + r.labels
                    .iter()
                    .map(|(k, v)| k.len() + v.len() + LABEL_OVERHEAD)
                    .sum::<usize>()
        };
        let author = self
            .author
            .as_ref()
            .map_or(0, |a| a.name.len() + a.note.len());
        let after = if let After::Kept(Some(after)) = &self.after {
            version(after)
        } else {
            0
        };
        EDIT_OVERHEAD
            + (self.key.mesh.len()
                + self.key.name.len()
                + author
                + self.before.as_deref().map_or(0, version)
                + after) as u64
    }
}

/// The mesh whose history has a resource's edits. It is empty for a resource outside of meshes.
pub fn mesh_of(key: &Key) -> &str {
    if key.kind == Kind::Mesh {
        &key.name
    } else {
        &key.mesh
    }
}

/// Why the history cannot answer for a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Uncovered {
    /// The cluster still replicates an older data format.
    #[error("there is no history yet: it begins when every member of the cluster is upgraded")]
    NotStarted,
    /// The changes since that revision are not all kept.
    #[error(
        "the history no longer covers revision {revision}: the oldest revision that it covers is \
         {oldest}"
    )]
    TooOld {
        /// The revision that was asked for.
        revision: u64,
        /// The oldest revision that is covered.
        oldest: u64,
    },
    /// The revision has not happened.
    #[error("revision {revision} does not exist yet: the newest revision is {newest}")]
    InFuture {
        /// The revision that was asked for.
        revision: u64,
        /// The last applied entry.
        newest: u64,
    },
    /// The revision came after the backup that this cluster was restored from.
    #[error(
        "revision {revision} was lost when the cluster was restored from its state at revision \
         {backup}"
    )]
    Lost {
        /// The revision that was asked for.
        revision: u64,
        /// The last revision of the backup.
        backup: u64,
    },
}

/// The kept edits, oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Versions {
    edits: Vector<KeptEdit>,
    /// No edit up to this revision is kept. `None` before the first entry of format 3.
    floor: Option<u64>,
    /// For each mesh that has lost edits after `floor`, the newest revision that it has lost.
    incomplete: OrdMap<String, u64>,
    /// The last revision before and the first after each restore.
    gaps: Arc<[(u64, u64)]>,
    bytes: u64,
}

/// Whether resources of this kind have a history. Secrets and trust bundles have none, and neither
/// has what proxies and zones register.
pub fn is_versioned_kind(kind: Kind) -> bool {
    let excluded = matches!(
        kind,
        Kind::Secret
            | Kind::GlobalSecret
            | Kind::MeshTrust
            | Kind::Config
            | Kind::Zone
            | Kind::MeshZoneAddress
    );
    !(excluded || kind.descriptor().insight || kind.descriptor().is_proxy())
}

/// Whether a resource has a history. One that a controller generates counts as absent.
pub fn is_versioned(resource: &Resource) -> bool {
    let is_generated = matches!(resource.kind(), Kind::MeshService | Kind::Workload)
        && resource.label(labels::MANAGED_BY).is_some_and(is_generator);
    is_versioned_kind(resource.kind()) && !is_generated
}

fn is_generator(manager: &str) -> bool {
    manager.ends_with("-generator") || manager == "k8s-controller"
}

/// A spec without the fields that controllers keep up to date in it. Those change with every proxy
/// that comes or goes.
fn authored(kind: Kind, spec: &Json) -> Json {
    if kind != Kind::MeshService {
        return spec.clone();
    }
    let mut value = spec.parsed();
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| name != "state" && name != "identities");
    }
    Json::from_value(&value)
}

/// Whether two specs of a kind are the same in everything that their authors decide.
pub fn is_same_spec(kind: Kind, a: &Json, b: &Json) -> bool {
    a == b || authored(kind, a) == authored(kind, b)
}

/// A resource as the history keeps it: without status, owner and what controllers derive, and with
/// stand-ins for inline keys.
pub fn as_version(resource: &Resource) -> Resource {
    let mut spec = authored(resource.kind(), &resource.spec);
    if hidden::may_hold(spec.text()) {
        let mut value = spec.parsed();
        hidden::visit(&mut value, &mut |_, key, form| {
            *key = hidden::write(&hidden::stand_in(key), form)
        });
        spec = Json::from_value(&value);
    }
    let mut version = Resource::new(resource.key.clone(), spec);
    version.labels = resource.labels.share();
    version.creation_time = resource.creation_time;
    version.modification_time = resource.modification_time;
    version.version = resource.version;
    version
}

/// The versioned resources whose spec or labels an entry changed, each with its version before the
/// entry.
fn replaced(changes: &[Change]) -> impl Iterator<Item = (&Key, Option<&Resource>)> {
    let mut net = BTreeMap::new();
    for change in changes {
        let Some(key) = change.key().filter(|key| is_versioned_kind(key.kind)) else {
            continue;
        };
        let before = change.before.as_deref().filter(|r| is_versioned(r));
        let after = change.after.as_deref().filter(|r| is_versioned(r));
        // By the kind's name, because the order of kinds differs between releases.
        net.entry((key.kind.name(), key))
            .or_insert((before, after))
            .1 = after;
    }
    let differs = |pair: (Option<&Resource>, Option<&Resource>)| match pair {
        (Some(before), Some(after)) => {
            !is_same_spec(after.kind(), &before.spec, &after.spec) || before.labels != after.labels
        }
        (before, after) => before.is_some() || after.is_some(),
    };
    net.into_iter()
        .filter(move |(_, pair)| differs(*pair))
        .map(|((_, key), (before, _))| (key, before))
}

impl Versions {
    /// The revision after which the history begins. `None` while the cluster replicates an older
    /// data format.
    pub fn oldest_revision(&self) -> Option<u64> {
        self.floor
    }

    /// The oldest revision at which a mesh, or with `None` everything, is known as a whole.
    pub fn oldest_complete(&self, mesh: Option<&str>) -> Option<u64> {
        let lost = match mesh {
            Some(mesh) => self
                .incomplete
                .get(mesh)
                .max(self.incomplete.get(EVERY_MESH)),
            None => self.incomplete.values().max(),
        };
        self.floor.max(lost.copied())
    }

    /// The size that counts against [`Retention::max_bytes`].
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The kept edits, oldest first.
    pub fn edits(&self) -> impl DoubleEndedIterator<Item = &Arc<Edit>> + ExactSizeIterator {
        self.edits.iter().map(|kept| &kept.edit)
    }

    /// The edits after a revision, newest first.
    pub fn edits_after(&self, revision: u64) -> impl Iterator<Item = &Arc<Edit>> {
        self.edits()
            .rev()
            .take_while(move |edit| edit.revision > revision)
    }

    /// Adds what an entry changed and drops what is beyond the limits. `revision` is the world's
    /// revision before the entry.
    pub(crate) fn record(
        &mut self,
        entry: EntryMeta,
        stamp: Option<&Stamp>,
        revision: u64,
        changes: &[Change],
    ) {
        let Some(Stamp {
            author,
            retention,
            eviction,
        }) = stamp.filter(|stamp| stamp.retention.max_bytes > 0)
        else {
            // A change that is not recorded makes everything before it unknown.
            if stamp.is_some() || self.floor.is_some() && replaced(changes).next().is_some() {
                self.floor = Some(entry.index);
                self.incomplete.clear();
                self.drop_while(|_, _| true);
            }
            return;
        };
        self.floor.get_or_insert(revision);
        let mut kept_author = None;
        for (key, before) in replaced(changes) {
            let brief = |a: &Arc<Author>| {
                Arc::new(Author {
                    via: a.via,
                    name: a.name.clone(),
                    note: a.note.clone(),
                    ..Author::default()
                })
            };
            let author = kept_author
                .get_or_insert_with(|| author.as_ref().map(brief))
                .clone();
            let before = before.map(|r| Arc::new(as_version(r)));
            self.push(Edit {
                revision: entry.index,
                time: entry.time,
                author,
                key: key.clone(),
                before,
                after: After::Next,
            });
        }
        let expiry = entry
            .time
            .0
            .saturating_sub(i64::try_from(retention.max_age.as_nanos()).unwrap_or(i64::MAX));
        self.drop_while(|oldest, bytes| {
            oldest.time.0 < expiry || *eviction == Eviction::Oldest && bytes > retention.max_bytes
        });
        self.evict_by_writer(retention.max_bytes);
    }

    fn push(&mut self, edit: Edit) {
        let kept = KeptEdit::following(self.edits.back(), edit);
        self.bytes += kept.bytes;
        self.edits.push_back(kept);
    }

    /// Drops the oldest revision, with all its edits, as long as `is_due` says so of its first edit
    /// and the total size.
    fn drop_while(&mut self, is_due: impl Fn(&Edit, u64) -> bool) {
        let floor = self.floor;
        while let Some(oldest) = self.edits.front().filter(|oldest| {
            Some(oldest.revision) <= self.floor || is_due(&oldest.edit, self.bytes)
        }) {
            self.floor = self.floor.max(Some(oldest.revision));
            self.bytes -= oldest.bytes;
            self.edits.pop_front();
        }
        if self.floor != floor {
            self.forget_losses_below_floor();
        }
    }

    /// Notes that a restored cluster continues at `first` after a backup that ended at `last`.
    pub(crate) fn skip(&mut self, last: u64, first: u64) {
        if self.floor.is_none() {
            return;
        }
        let mut gaps = self.gaps.to_vec();
        gaps.push((last, first));
        if gaps.len() > MAX_GAPS {
            let (oldest, _) = gaps.remove(0);
            gaps.iter_mut().take(1).for_each(|gap| gap.0 = oldest);
        }
        self.gaps = gaps.into();
    }
}

impl World {
    /// The version history.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    /// This world as the start of a restored cluster, whose log continues at `index`.
    pub fn restored_at(mut self, index: u64) -> World {
        self.versions.skip(self.index, index);
        self.at(index, index, index)
    }

    /// The current version of a resource in the form of the history, if it has one.
    pub fn current_version(&self, key: &Key) -> Option<Arc<Resource>> {
        self.get(key)
            .filter(|r| is_versioned(r))
            .map(|r| Arc::new(as_version(r)))
    }

    fn check_covered(&self, mesh: Option<&str>, revision: u64) -> Result<(), Uncovered> {
        if revision > self.index {
            return Err(Uncovered::InFuture {
                revision,
                newest: self.index,
            });
        }
        if let Some((backup, _)) = self
            .versions
            .gaps
            .iter()
            .find(|(last, first)| *last < revision && revision < *first)
        {
            return Err(Uncovered::Lost {
                revision,
                backup: *backup,
            });
        }
        match self.versions.oldest_complete(mesh) {
            None => Err(Uncovered::NotStarted),
            Some(oldest) if revision < oldest => Err(Uncovered::TooOld { revision, oldest }),
            Some(_) => Ok(()),
        }
    }

    /// A resource of a versioned kind as it was at a revision. `None` if it did not exist.
    ///
    /// # Errors
    /// The history does not cover the revision, and the oldest known version of the resource was
    /// written after it.
    pub fn version_at(&self, key: &Key, revision: u64) -> Result<Option<Arc<Resource>>, Uncovered> {
        let next_edit = self
            .versions
            .edits_after(revision)
            .filter(|edit| edit.key == *key)
            .last();
        let version =
            next_edit.map_or_else(|| self.current_version(key), |edit| edit.before.clone());
        let written = || {
            self.versions
                .edits_after(revision.saturating_sub(1))
                .find(|edit| edit.revision == revision && edit.key == *key)
        };
        match self.check_covered(Some(mesh_of(key)), revision) {
            Err(Uncovered::TooOld { .. })
                if let Some(Edit {
                    after: After::Kept(written),
                    ..
                }) = written().map(|edit| &**edit) =>
            {
                Ok(written.clone())
            }
            Err(Uncovered::TooOld { .. } | Uncovered::NotStarted)
                if version.as_ref().is_some_and(|v| v.version <= revision) =>
            {
                Ok(version)
            }
            covered => covered.map(|()| version),
        }
    }

    /// Every resource of one mesh, or of all, that was edited after a revision, as it was at that
    /// revision. `None` if it did not exist.
    ///
    /// # Errors
    /// The history does not cover the revision.
    pub fn versions_at(
        &self,
        mesh: Option<&str>,
        revision: u64,
    ) -> Result<BTreeMap<Key, Option<Arc<Resource>>>, Uncovered> {
        self.check_covered(mesh, revision)?;
        let mut versions = BTreeMap::new();
        for edit in self
            .versions
            .edits_after(revision)
            .filter(|edit| mesh.is_none_or(|mesh| mesh == mesh_of(&edit.key)))
        {
            versions.insert(edit.key.clone(), edit.before.clone());
        }
        Ok(versions)
    }
}

#[cfg(test)]
mod tests;
