//! Sync positions: which state of its log a sender has sent, what a receiver has applied, and
//! whether the sender still has that.

use crate::{
    entry::Entry,
    machine::shortened,
    proto::ikada::{Mark, Position},
    rules::Direction,
};
use ikada_model::{Json, JsonExt, Key, Resource, labels};
use ikada_world::{ChangeSet, Op, World};
use ikada_zone_state::{
    history::{self, Histories},
    holds::Authority,
    zones::Peer,
};
use serde_json::json;
use std::sync::Arc;

/// Where a catalog is in the log of its cluster.
#[derive(Clone, Default)]
pub(crate) struct Origin {
    index: u64,
    newest: i64,
    /// Of a global, with the version of their record.
    histories: Option<(u64, Arc<Histories>)>,
    /// The last known change of what is written on the global.
    last_change: u64,
    /// No such change before the catalog began is later. The world does not tell what a deletion
    /// has deleted, so any deletion counts.
    unseen: u64,
}

type Published<'a> = (Option<&'a Arc<Entry>>, Option<&'a Arc<Entry>>);

impl Origin {
    /// Follows the catalog to a later world. `published`: entries before and after. True:
    /// [`Origin::last_change`] has moved.
    pub fn advance<'a>(
        &mut self,
        direction: Direction,
        world: &World,
        changes: &ChangeSet,
        published: impl Iterator<Item = Published<'a>>,
    ) -> bool {
        let since = std::mem::replace(&mut self.index, world.index());
        let last_change = self.last_change();
        let written = changes
            .policy
            .iter()
            .chain(&changes.status)
            .filter_map(|change| change.after.as_ref());
        self.newest = written
            .map(|r| r.modification_time.0)
            .fold(self.newest, i64::max);
        if direction == Direction::ToGlobal {
            return false;
        }
        if since == 0 {
            // A write can also take a resource away from the zones, by a label.
            let is_written_here = |r: &&Arc<Resource>| {
                direction.carries(r.kind())
                    && Authority::of(r.kind(), &r.labels) == Authority::Global
                    && r.label(labels::ORIGIN) != Some("zone")
            };
            let writes = changes
                .policy
                .iter()
                .filter_map(|change| change.after.as_ref())
                .filter(is_written_here);
            self.unseen = writes
                .map(|r| r.version)
                .fold(world.last_deletion_bound(), u64::max);
        }
        let version = history::version(world);
        if self
            .histories
            .as_ref()
            .is_none_or(|(known, _)| *known != version)
        {
            self.histories = Histories::read(world).map(|histories| (version, Arc::new(histories)));
        }
        let is_globals = |entry: &Arc<Entry>| {
            Authority::of(entry.item.key.kind, &entry.item.labels) == Authority::Global
        };
        for (_, after) in published.filter(|(before, after)| {
            before != after && before.iter().chain(after).any(|entry| is_globals(entry))
        }) {
            let written = after
                .map(|entry| entry.version)
                .filter(|version| *version > since);
            self.last_change = self.last_change.max(written.unwrap_or(world.revision()));
        }
        self.last_change() != last_change
    }

    /// Moves on by itself after very many elections, so that no zone keeps a position in a history
    /// that leaves the list.
    pub fn last_change(&self) -> u64 {
        self.histories.as_ref().map_or(0, |(_, histories)| {
            self.last_change.max(histories.oldest_safe_index())
        })
    }

    pub fn index(&self) -> u64 {
        self.index
    }

    pub fn position(&self) -> Position {
        let mark = |index| {
            self.histories.as_ref().map(|(_, histories)| Mark {
                history: histories.id_at(index).to_owned(),
                index,
            })
        };
        Position {
            index: self.index,
            newest: self.newest,
            history: mark(self.index).unwrap_or_default().history,
            last_change: mark(self.last_change()),
            last_change_bound: mark(self.last_change().max(self.unseen)),
        }
    }
}

/// Whether this log lacks an entry that a receiver has seen. Times show a fork without histories:
/// that of a virtual machine which was set back with its memory, and any fork after a position that
/// was stored without one. The log then has old indexes with times that the receiver never saw.
fn lacks(world: &World, history: &str, index: u64, newest: i64) -> bool {
    let is_listed = || {
        Histories::read(world).is_some_and(|histories| histories.contains(world, history, index))
    };
    world.index() < index
        || (!history.is_empty() && !is_listed())
        || world
            .iter()
            .any(|(_, r)| r.version <= index && r.modification_time.0 > newest)
}

/// Whether this cluster has lost any entry up to the position.
pub(crate) fn has_diverged(world: &World, position: &Position) -> bool {
    lacks(world, &position.history, position.index, position.newest)
}

/// Whether this global has lost a change of meshes, keys or policies that the zone has applied;
/// `None` if the zone names none.
pub(crate) fn has_lost_change(world: &World, position: &Position) -> Option<bool> {
    position
        .last_change
        .as_ref()
        .map(|mark| lacks(world, &mark.history, mark.index, position.newest))
}

/// What was applied last of the peer with this record; `None` before its first sync. It is the
/// status of the record: it changes with every batch, and regenerates no proxy.
pub(crate) fn read(world: &World, record: &Key) -> Option<Position> {
    let stored = world.status_overlay(record)?.parsed();
    let mark = &stored["lastChange"];
    Some(Position {
        index: stored["index"].as_u64()?,
        newest: stored["newest"].as_i64()?,
        history: stored["history"].text().to_owned(),
        last_change: mark["history"].as_str().zip(mark["index"].as_u64()).map(
            |(history, index)| Mark {
                history: history.to_owned(),
                index,
            },
        ),
        last_change_bound: None,
    })
}

/// In a zone, the index of the global's log up to which it has stored what the global sent. `None`
/// if the global is no Ikada.
pub fn applied_index(world: &World) -> Option<u64> {
    read(world, &Peer::key(None)).map(|position| position.index)
}

/// The new [`applied_index`], if these changes have moved it.
pub fn applied_index_in(changes: &ChangeSet) -> Option<u64> {
    let record = Peer::key(None);
    changes
        .status
        .iter()
        .filter_map(|change| change.after.as_ref())
        .rfind(|r| r.key == record)?
        .status
        .parsed()["index"]
        .as_u64()
}

/// What a command does with the meshes, keys and policies of the global.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Applying {
    /// The zone is frozen. It remembers the last change from before, so a global that gets that
    /// change back ends the freeze.
    Nothing,
    /// They continue those that the zone has, and none is deleted.
    Writes,
    /// They continue those that the zone has, and some are deleted.
    Deletions,
    /// The zone takes them as they are, whatever it had.
    Everything,
}

/// The position of a receiver's stream.
#[derive(Default)]
pub(crate) struct Tracker {
    /// Of the last batch.
    reached: Option<Position>,
    is_stored: bool,
}

impl Tracker {
    pub fn reach(&mut self, position: Position) {
        self.reached = Some(position);
    }

    /// Stores the position with the first batch, with every command that `has_changes`, and when
    /// the last applied change moves.
    pub fn write(
        &self,
        world: &World,
        record: &Key,
        applying: Applying,
        has_changes: bool,
    ) -> Option<Op> {
        let reached = self.reached.as_ref()?;
        let before = read(world, record).and_then(|stored| stored.last_change);
        let later = |mark: &Option<Mark>| {
            Some(
                before
                    .iter()
                    .fold(mark.as_ref()?, |a, b| if b.index > a.index { b } else { a })
                    .clone(),
            )
        };
        let last_change = match applying {
            Applying::Nothing => before.clone(),
            Applying::Writes if before.is_some() => later(&reached.last_change),
            // An earlier version stored no last change, so the zone may have applied any deletion.
            Applying::Writes | Applying::Deletions => later(&reached.last_change_bound),
            Applying::Everything => reached.last_change_bound.clone(),
        };
        let last_change = last_change.map(|mark| Mark {
            history: shortened(&mark.history),
            ..mark
        });
        if self.is_stored && !has_changes && last_change == before {
            return None;
        }
        let mut status = json!({
            "index": reached.index,
            "newest": reached.newest,
            "history": shortened(&reached.history),
        });
        if let Some(mark) = last_change {
            status["lastChange"] = json!({"history": mark.history, "index": mark.index});
        }
        Some(Op::Status {
            key: record.clone(),
            status: Json::from_value(&status),
        })
    }

    pub fn committed(&mut self) {
        self.is_stored = self.reached.is_some();
    }
}
