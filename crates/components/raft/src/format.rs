//! The data format that the cluster replicates. While it has members of two releases, entries stay
//! readable for the older one.

use crate::{store::RaftStore, types::Stamped};
use ikada_model::Timestamp;
use ikada_world::{
    Author, Command, HISTORY_FORMAT, ProposeError, Stamp, World, versions::Eviction,
};
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;

/// The oldest format that can hold this state.
pub(crate) fn reached(world: &World) -> u16 {
    if world.versions().oldest_revision().is_some() {
        HISTORY_FORMAT
    } else {
        1
    }
}

impl RaftStore {
    /// The newest format that every member reads. It never goes back once the state holds data of a
    /// format.
    pub fn format(&self) -> u16 {
        let of_members = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .nodes()
            .map(|(_, node)| node.format)
            .min();
        of_members
            .unwrap_or(1)
            .max(reached(&self.published.world.load()))
    }

    /// A command in the cluster's format, unless a member cannot read it. Before format 3 the
    /// author is left out.
    ///
    /// The leader calls this for every entry. A follower does too, because its leader may run a
    /// release that checks less.
    pub(crate) fn stamped(
        &self,
        time: Timestamp,
        command: Arc<Command>,
        author: Option<Arc<Author>>,
    ) -> Result<Stamped, ProposeError> {
        self.check_readable(&command)?;
        Ok(Stamped {
            time,
            command,
            stamp: (self.format() >= HISTORY_FORMAT).then_some(Stamp {
                author,
                retention: self.entry_retention(),
                eviction: Eviction::ByWriter,
            }),
        })
    }
}
