//! Decides what a full history drops, so that no writer and no single revision can evict the
//! records of others.
//!
//! Oversized revisions go first. Then the writer who holds the most loses its oldest revision, in
//! the mesh in which it holds the most. A writer who holds less than an equal share of the history
//! therefore loses nothing to others.

use super::{
    After, Versions,
    kept::{KeptEdit, Writer, writer},
    mesh_of,
};
use imbl::Vector;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};

/// A revision that takes more than one part in this many of the history is kept only while there is
/// room for it.
const OVERSIZED: u64 = 2;
/// An eviction reads the whole history, so it frees one part in this many for the next writes.
const HEADROOM: u64 = 32;
/// The meshes whose dropped revisions are told apart. Beyond that, they count for every mesh.
const MAX_INCOMPLETE_MESHES: usize = 4096;

/// Which revisions a full history drops. It is part of the log entry, because all nodes must drop
/// the same ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Eviction {
    /// The oldest ones. A cluster uses this rule while one of its members knows no other.
    Oldest,
    /// Those of the writer who holds the most.
    #[default]
    ByWriter,
}

/// The kept edits of one log entry. A revision that spans meshes is charged to the first of them.
struct Revision<'a> {
    first: &'a KeptEdit,
    bytes: u64,
}

/// The total size and the numbers and sizes, oldest first, of one writer's revisions in one mesh. A
/// heap yields the largest first.
type Share = (u64, VecDeque<(u64, u64)>);

/// Returns revisions that together hold at least `excess` bytes.
fn choose(edits: &Vector<KeptEdit>, max_bytes: u64, mut excess: u64) -> BTreeSet<u64> {
    let mut revisions: Vec<Revision<'_>> = Vec::with_capacity(edits.len());
    for edit in edits {
        match revisions
            .last_mut()
            .filter(|last| last.first.revision == edit.revision)
        {
            Some(last) => last.bytes += edit.bytes,
            None => revisions.push(Revision {
                first: edit,
                bytes: edit.bytes,
            }),
        }
    }

    let mut chosen = BTreeSet::new();
    // One that can never fit must not take the others with it.
    revisions.sort_by_key(|revision| revision.bytes <= max_bytes);
    revisions.retain(|revision| {
        let is_chosen = excess > 0 && revision.bytes > max_bytes / OVERSIZED;
        if is_chosen {
            chosen.insert(revision.first.revision);
            excess = excess.saturating_sub(revision.bytes);
        }
        !is_chosen
    });

    let mut shares: BTreeMap<Writer<'_>, BTreeMap<&str, Share>> = BTreeMap::new();
    for series in revisions.chunk_by(|a, b| a.first.series == b.first.series) {
        let edit = &series[0].first.edit;
        let (total, of_share) = shares
            .entry(writer(edit))
            .or_default()
            .entry(mesh_of(&edit.key))
            .or_default();
        for revision in series {
            *total += revision.bytes;
            of_share.push_back((revision.first.revision, revision.bytes));
        }
    }

    // Revision numbers are unique, so no two entries of a heap are equal, and every node takes the
    // same one.
    let mut shares: Vec<BinaryHeap<Share>> = shares
        .into_values()
        .map(|meshes| meshes.into_values().collect())
        .collect();
    let mut writers: BinaryHeap<(u64, usize)> = shares
        .iter()
        .map(|meshes| meshes.iter().map(|share| share.0).sum())
        .zip(0..)
        .collect();
    while excess > 0
        && let Some((held, writer)) = writers.pop()
        && let Some((total, mut revisions)) = shares[writer].pop()
        && let Some((revision, bytes)) = revisions.pop_front()
    {
        chosen.insert(revision);
        excess = excess.saturating_sub(bytes);
        shares[writer].push((total - bytes, revisions));
        writers.push((held - bytes, writer));
    }
    chosen
}

impl Versions {
    /// Drops revisions until the history fits into `max_bytes`.
    pub(super) fn evict_by_writer(&mut self, max_bytes: u64) {
        // A pass can free less than it chose, because it hands versions back to the writers who
        // wrote them.
        while self.bytes > max_bytes {
            let chosen = choose(
                &self.edits,
                max_bytes,
                self.bytes - max_bytes + max_bytes / HEADROOM,
            );
            self.drop_revisions(&chosen);
        }
    }

    fn drop_revisions(&mut self, revisions: &BTreeSet<u64>) {
        // The edits after the last dropped revision stay as they are, and they are most of the
        // history.
        let affected = self
            .edits
            .iter()
            .take_while(|edit| Some(&edit.revision) <= revisions.last())
            .count();
        let edits: Vec<KeptEdit> = std::iter::from_fn(|| self.edits.pop_front())
            .take(affected)
            .collect();
        let mut kept: Vec<KeptEdit> = Vec::with_capacity(edits.len());
        let mut newest_kept = BTreeMap::new();
        for candidate in &edits {
            let edit = &candidate.edit;
            if !revisions.contains(&edit.revision) {
                newest_kept.insert(&edit.key, kept.len());
                kept.push(candidate.clone());
                continue;
            }
            if kept.is_empty() {
                self.floor = self.floor.max(Some(edit.revision));
            } else {
                self.mark_incomplete(mesh_of(&edit.key), edit.revision);
            }
            if let Some(earlier) = newest_kept
                .remove(&edit.key)
                .map(|at| &mut kept[at])
                .filter(|earlier| earlier.edit.after == After::Next)
            {
                let is_kept = edit.before.is_none() || writer(&earlier.edit) != writer(edit);
                let after = if is_kept {
                    After::Kept(edit.before.clone())
                } else {
                    After::Dropped
                };
                earlier.set_after(after);
            }
        }
        let bytes = |edits: &[KeptEdit]| edits.iter().map(|edit| edit.bytes).sum::<u64>();
        self.bytes = self.bytes + bytes(&kept) - bytes(&edits);
        kept.into_iter()
            .rev()
            .for_each(|edit| self.edits.push_front(edit));
        self.forget_losses_below_floor();
    }

    pub(super) fn forget_losses_below_floor(&mut self) {
        self.incomplete = self
            .incomplete
            .iter()
            .filter(|(_, at)| Some(**at) > self.floor)
            .map(|(mesh, at)| (mesh.clone(), *at))
            .collect();
    }

    fn mark_incomplete(&mut self, mesh: &str, revision: u64) {
        let has_room =
            self.incomplete.len() < MAX_INCOMPLETE_MESHES || self.incomplete.contains_key(mesh);
        let newest = self
            .incomplete
            .entry(if has_room { mesh } else { super::EVERY_MESH }.to_owned())
            .or_default();
        *newest = revision.max(*newest);
    }
}
