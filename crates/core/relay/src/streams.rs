//! Decides which of the open streams that Envoy reports are denied by now.

use crate::{EnvoyRole, ListenerStart, SidecarRelay};
use ikada_listeners::{Call, Permissions, SourceRanges, StreamReport};
use std::collections::HashMap;

const MAX_CACHED_DECISIONS: usize = 1024;
/// The decision about a longer path is not cached.
const MAX_CACHED_PATH_BYTES: usize = 1024;

/// Why a denial may leave a stream open. No denial is confirmed while one of these recurs.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum StreamFault {
    #[error("Envoy's reports of open streams do not arrive")]
    ReportsLost,
    #[error("a report of an open stream cannot be read")]
    UnreadableReport,
    #[error("a denied connection cannot be closed")]
    NotClosed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StreamVerdict {
    /// No denial concerns it, or one that does drains its chain.
    Kept,
    Denied,
    /// It cannot be judged yet, and will be reported again.
    Postponed,
    /// Its chain has been removed, so it has no permissions, and ends with the drain. That is
    /// ordinary, and no [`StreamFault`].
    Draining,
}

/// A cache of the relay's newest permissions, and of what they have decided.
#[derive(Default)]
pub struct StreamDecisions {
    revision: Option<u64>,
    has_listeners: bool,
    permissions: HashMap<String, Permissions>,
    is_denied: HashMap<(String, Call), bool>,
    plain_text_sources: HashMap<String, SourceRanges>,
    /// The denied addresses, by the name of each chain that keeps the connections of a join.
    joining_chains: HashMap<String, SourceRanges>,
}

impl StreamDecisions {
    /// Takes the permissions of the own Envoy, which also apply to the streams of the old one.
    pub fn follow(&mut self, relay: &SidecarRelay) {
        let stage = relay.own().stage();
        self.has_listeners = stage.start() == ListenerStart::Accepted;
        let revision = stage.permissions_revision();
        if self.revision.replace(revision) != Some(revision) {
            self.permissions = stage.permissions().collect();
            self.is_denied.clear();
            self.plain_text_sources = stage.plain_text_sources().collect();

            let sessions = relay.accepting().chain(relay.session(EnvoyRole::Lingering));
            let joining = sessions.flat_map(|it| it.stage().removed_chains());
            self.joining_chains = joining
                .map(|(listener, chain)| (chain.to_owned(), stage.denied_sources(listener)))
                .collect();
        }
    }

    /// A chain drains if it has no successor and is not that of a join, or if its reports have no
    /// key. Its streams then need no verdict.
    fn judge_plain_text(&self, report: &StreamReport, chain_name: &str) -> StreamVerdict {
        let address = report.peer.ip();
        let admitted = self.plain_text_sources.get(&report.chain);
        let is_denied = match self.joining_chains.get(chain_name) {
            Some(denied) => denied.contains(address) && !report.chain.is_empty(),
            None => admitted.is_some_and(|it| !it.contains(address)),
        };

        match is_denied {
            true => StreamVerdict::Denied,
            false => StreamVerdict::Kept,
        }
    }

    pub fn judge(&mut self, report: &StreamReport) -> StreamVerdict {
        if let Some(chain_name) = &report.plain_chain {
            return self.judge_plain_text(report, chain_name);
        }
        // During a TLS handshake, nothing has reached the application.
        if report.call.names.is_none() && !report.has_upstream() {
            return StreamVerdict::Postponed;
        }
        let Some(permissions) = self.permissions.get(&report.chain) else {
            return match self.has_listeners {
                true => StreamVerdict::Draining,
                false => StreamVerdict::Postponed,
            };
        };

        let mut call = report.call.clone();
        call.names.get_or_insert_default();
        if self.is_denied.len() >= MAX_CACHED_DECISIONS {
            self.is_denied.clear();
        }
        let is_denied = if call.path.as_ref().map_or(0, String::len) > MAX_CACHED_PATH_BYTES {
            permissions.deny(&call)
        } else {
            let entry = self.is_denied.entry((report.chain.clone(), call));
            *entry.or_insert_with_key(|(_, call)| permissions.deny(call))
        };

        match is_denied {
            true => StreamVerdict::Denied,
            false => StreamVerdict::Kept,
        }
    }
}
