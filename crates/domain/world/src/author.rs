//! Who asked for a command. From data format 3 on it is part of the log entry, so every node knows
//! it.

use crate::versions::{Eviction, Retention};
use std::sync::Arc;

/// How a write reached this control plane. A new variant needs a new data format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Via {
    /// A user called the REST API.
    #[default]
    Api,
    /// Another control plane sent it over KDS.
    Sync,
}

/// The author of a write. The control plane's own writes have none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Author {
    /// How the write arrived.
    pub via: Via,
    /// The user's name. For KDS it is `global` or `zone NAME`.
    pub name: String,
    /// The user's groups.
    pub groups: Vec<String>,
    /// The client's address, if it is known.
    pub address: String,
    /// The reason for the write, if the author gave one.
    pub note: String,
}

impl Author {
    /// A user of the REST API.
    pub fn user(
        name: impl Into<String>,
        groups: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        Author {
            name: name.into(),
            groups: groups.into_iter().map(Into::into).collect(),
            ..Author::default()
        }
    }

    /// The other end of a KDS connection.
    pub fn peer(name: impl Into<String>) -> Self {
        Author {
            via: Via::Sync,
            name: name.into(),
            ..Author::default()
        }
    }
}

/// What an entry of format 3 carries besides its command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// Who asked for the command.
    pub author: Option<Arc<Author>>,
    /// The leader's limits for the version history. They travel with the entry, so that all nodes
    /// forget the same versions.
    pub retention: Retention,
    /// What a full history drops.
    pub eviction: Eviction,
}

/// The first data format with authors and a version history.
pub const HISTORY_FORMAT: u16 = 3;
