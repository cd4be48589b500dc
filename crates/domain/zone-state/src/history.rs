//! The histories of a cluster's log, by which a zone learns whether its global has lost a write.
//!
//! A log index alone does not identify an entry: after a start from a stale disk, the same indexes
//! are written again. A log can only fork where a new Raft term begins, so every term gets a
//! history with a random id. The list is an ordinary resource, which backups and disk images take
//! along. An entry is still in the log exactly if its history is in the list and the next history
//! begins after it.

use crate::zones::{DataOwner, put_record, read_record};
use ikada_model::{JsonExt, Key, Kind};
use ikada_world::{NewTerm, Op, RESTORE_GAP, World};
use serde::{Deserialize, Serialize};

/// Histories that are kept. A zone that was disconnected for more than half as many elections can
/// no longer be checked, and freezes.
const MAX_HISTORIES: usize = 1000;
/// Cluster ids that are kept of a lineage: the first and the latest ones.
pub const MAX_LINEAGE: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct History {
    id: String,
    /// Index of its first log entry.
    first: u64,
}

/// The stored list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Histories {
    /// The Raft cluster and the term of the last history.
    cluster: String,
    term: u64,
    /// Ids of the Raft clusters that have had this data, oldest first. A restore or a recovery adds
    /// one.
    pub lineage: Vec<String>,
    list: Vec<History>,
}

fn key() -> Key {
    Key::new(Kind::Config, "", "ikada-sync-history")
}

/// Changes whenever a history begins; 0 before the first.
pub fn version(world: &World) -> u64 {
    world.get(&key()).map_or(0, |r| r.version)
}

/// Whether the last history covers the end of the log. `newer_term` is
/// [`ikada_world::Replicator::newer_term`]; it has to be asked after `world` was read.
pub fn is_current(
    world: &World,
    cluster: &str,
    newer_term: impl Fn(u64) -> Option<NewTerm>,
) -> bool {
    world
        .get(&key())
        .map(|r| r.spec.value())
        .is_some_and(|last| {
            last["cluster"] == cluster && newer_term(last["term"].number()).is_none()
        })
}

/// Operations that begin the history `id`; none if the last one [is current](is_current).
pub fn begin(
    world: &World,
    cluster: &str,
    newer_term: impl Fn(u64) -> Option<NewTerm>,
    id: String,
) -> Vec<Op> {
    if is_current(world, cluster, &newer_term) {
        return Vec::new();
    }
    let mut all = Histories::read(world).unwrap_or_default();
    let newer = newer_term(all.term);
    let first = match newer {
        _ if all.list.is_empty() => 0,
        Some(newer) if all.cluster == cluster => newer.first_index,
        _ => end_of_backup(world) + 1,
    };
    all.term = newer.map_or(all.term, |newer| newer.term);
    all.list.push(History {
        id,
        first: first.max(all.list.last().map_or(0, |last| last.first)),
    });
    all.list
        .drain(..all.list.len().saturating_sub(MAX_HISTORIES));
    // Data of a version without histories names its former clusters in another record.
    let former = DataOwner::read(world)
        .filter(|_| all.lineage.is_empty())
        .into_iter()
        .flat_map(|owner| [owner.cluster, owner.holder]);
    for id in former.chain([cluster.to_owned()]) {
        if !all.lineage.contains(&id) {
            all.lineage.push(id);
        }
    }
    if all.lineage.len() > MAX_LINEAGE {
        all.lineage.remove(1);
    }
    cluster.clone_into(&mut all.cluster);
    [Op::Put(put_record(world, key(), &all))]
        .into_iter()
        .chain(DataOwner::note(world, cluster))
        .collect()
}

/// The last command of the backup that this cluster was restored from. The log goes on far above
/// it.
fn end_of_backup(world: &World) -> u64 {
    let indexes = world
        .outcome_records()
        .map(|outcome| outcome.index)
        .chain(world.iter().map(|(_, r)| r.version));
    indexes
        .filter(|index| *index <= world.index().saturating_sub(RESTORE_GAP))
        .max()
        .unwrap_or(0)
}

impl Histories {
    /// `None` before the first history.
    pub fn read(world: &World) -> Option<Histories> {
        read_record(world, &key())
    }

    /// The id of the history that has this log entry.
    pub fn id_at(&self, index: u64) -> &str {
        self.list
            .iter()
            .rfind(|history| history.first <= index)
            .map_or("", |history| &history.id)
    }

    /// Entries before this one are in histories that will soon be dropped from the list, so a
    /// position should not name them.
    pub fn oldest_safe_index(&self) -> u64 {
        self.list
            .iter()
            .nth_back(MAX_HISTORIES / 2)
            .map_or(0, |history| history.first)
    }

    /// Whether the log that ends with `world` has the entry `index` of this history.
    pub fn contains(&self, world: &World, history: &str, index: u64) -> bool {
        index <= world.index() && !history.is_empty() && self.id_at(index) == history
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_world::{Command, EntryMeta};

    fn apply(world: &mut World, ops: Vec<Op>) {
        let index = world.index() + 1;
        world
            .advance(
                EntryMeta {
                    index,
                    time: Default::default(),
                },
                &Command {
                    id: u128::from(index).to_be_bytes(),
                    ops,
                },
            )
            .1
            .unwrap();
    }

    /// A leader is elected, commits `early` entries, and begins its history.
    fn elect(world: &mut World, cluster: &str, term: u64, early: usize, id: &str) {
        let first_index = world.index() + 1;
        (0..early).for_each(|_| apply(world, Vec::new()));
        let newer_term = |than| (term > than).then_some(NewTerm { term, first_index });
        apply(world, begin(world, cluster, newer_term, id.to_owned()));
        assert!(begin(world, cluster, newer_term, "again".to_owned()).is_empty());
    }

    fn contains(world: &World, history: &str, index: u64) -> bool {
        Histories::read(world)
            .unwrap()
            .contains(world, history, index)
    }

    #[test]
    fn a_stale_disk_lacks_the_entries_after_its_image_even_if_it_reuses_their_indexes() {
        let mut world = World::empty();
        elect(&mut world, "a", 1, 4, "first");
        let image = world.index();
        elect(&mut world, "a", 2, 10, "second");
        assert!(contains(&world, "first", image) && !contains(&world, "first", image + 1));
        assert!(
            contains(&world, "second", world.index())
                && !contains(&world, "second", world.index() + 1)
        );
        assert!(!contains(&world, "lost", 1) && !contains(&world, "", 1));
    }

    #[test]
    fn a_restored_cluster_has_the_entries_of_its_backup_and_its_lineage() {
        let mut world = World::empty();
        elect(&mut world, "a", 1, 4, "first");
        apply(&mut world, Vec::new());
        let backup = world.index();
        world.skip(backup + RESTORE_GAP);
        elect(&mut world, "b", 3, 2, "second");
        assert!(contains(&world, "first", backup) && !contains(&world, "first", backup + 1));
        assert_eq!(Histories::read(&world).unwrap().lineage, ["a", "b"]);
    }

    #[test]
    fn the_list_and_the_lineage_are_bounded() {
        let mut all = Histories {
            cluster: "0".to_owned(),
            term: 1,
            lineage: (0..MAX_LINEAGE).map(|n| n.to_string()).collect(),
            list: Vec::new(),
        };
        all.list
            .extend((0..MAX_HISTORIES as u64).map(|first| History {
                id: first.to_string(),
                first,
            }));
        let mut world = World::empty();
        world.skip(5000);
        let stored = put_record(&world, key(), &all);
        apply(&mut world, vec![Op::Put(stored)]);
        world.skip(world.index() + RESTORE_GAP);
        elect(&mut world, "next", 2, 0, "next");
        let all = Histories::read(&world).unwrap();
        assert_eq!(
            (
                all.list.len(),
                all.lineage.len(),
                &*all.lineage[0],
                all.oldest_safe_index()
            ),
            (MAX_HISTORIES, MAX_LINEAGE, "0", 500)
        );
        assert!(!contains(&world, "0", 0) && contains(&world, "1", 1));
    }
}
