//! Reads the lists that `ikada-dp` writes.

use crate::{
    protocol::{self, List, Stamp},
    sys::{self, Errno, Fd},
};
use core::net::SocketAddr;

/// A list as it was when it was opened.
pub enum Snapshot {
    Missing,
    Unreadable,
    Open { file: Fd, records: usize },
}

impl Snapshot {
    pub fn of(list: List) -> Snapshot {
        let open = |path| {
            let file = Fd::open(path)?;
            let records = file.record_count()?;
            Ok(Snapshot::Open { file, records })
        };
        match sys::variable(list.variable()).map(open) {
            None | Some(Err(Errno::ENOENT)) => Snapshot::Missing,
            Some(opened) => opened.unwrap_or(Snapshot::Unreadable),
        }
    }

    /// Returns `None` if the list cannot be read.
    pub fn contains(&self, address: SocketAddr) -> Option<bool> {
        match self {
            Snapshot::Missing => Some(false),
            Snapshot::Unreadable => None,
            Snapshot::Open { file, records } => {
                let wanted = protocol::encode(address);
                protocol::contains(*records, |at| file.read_after(at), &wanted).ok()
            }
        }
    }

    pub fn stamp(&self) -> Option<Stamp> {
        match self {
            Snapshot::Missing | Snapshot::Unreadable => None,
            Snapshot::Open { file, records } => file.read_after(*records).ok(),
        }
    }
}
