//! Decides when listeners and routes may be sent.
//!
//! A listener that reaches Envoy before its cluster is warm fails requests. But Envoy ACKs no
//! cluster while any cluster warms, and a health check can keep one warming for a minute, during
//! which a deleted permission must not stay in force. So an update waits in three phases:
//!
//! 1. Until `warming_grace`, for all clusters and endpoints. That normally takes milliseconds and
//!    gives one response per change.
//! 2. Until `warming_limit`, each resource waits only for the clusters that it names.
//! 3. After that nothing waits.

use super::{Diff, Machine, state::TypeState};
use crate::{
    resource::Encoded,
    snapshot::Snapshot,
    type_url::{CLUSTER, ENDPOINTS, LISTENER, ROUTE},
};
use std::{collections::HashSet, sync::Arc};
use tokio::time::Instant;

/// How much of the difference of a type may be sent now.
pub(super) enum Release {
    Nothing,
    /// These upserts, and no removal.
    Only(Vec<Arc<Encoded>>),
    Everything,
}

impl Machine {
    /// True when the client has ACKed everything of this type that is new or changed.
    pub fn is_quiet(&self, type_url: &str) -> bool {
        self.state(type_url)
            .is_none_or(|t| t.pending.is_none() && t.diff.as_ref().is_none_or(|d| !d.adds()))
    }

    /// True when the client has ACKed everything of this type, including its removals.
    pub(super) fn is_settled(&self, type_url: &str) -> bool {
        self.state(type_url).is_none_or(|t| {
            t.pending.is_none() && !t.has_rejected() && t.diff.as_ref().is_none_or(Diff::is_empty)
        })
    }

    pub(super) fn release_of(
        &self,
        t: &TypeState,
        diff: &Diff,
        snapshot: &Snapshot,
        now: Instant,
    ) -> Release {
        let is_route = &**t.type_url() == ROUTE;
        if !is_route && &**t.type_url() != LISTENER {
            return Release::Everything;
        }
        let clusters_quiet = self.is_quiet(CLUSTER)
            && self.is_quiet(ENDPOINTS)
            && self.expected_endpoints.is_empty();
        let waited = t
            .waiting_since
            .map(|since| now.saturating_duration_since(since))
            .unwrap_or_default();
        if !is_route && self.listeners_await_catalogue(t, diff, waited) {
            return Release::Nothing;
        }
        if (clusters_quiet && (!is_route || self.is_quiet(LISTENER)))
            || waited >= self.warming_limit()
        {
            return Release::Everything;
        }
        if waited < self.options.warming_grace {
            return Release::Nothing;
        }
        let cold = self.cold_clusters(snapshot);
        let ready: Vec<_> = diff
            .upserts
            .iter()
            .filter(|e| !cold.is_named_in(&e.body()))
            .cloned()
            .collect();
        if ready.len() == diff.upserts.len() {
            Release::Everything
        } else if ready.is_empty()
            || !diff.removals.is_empty()
            || diff.due
            || t.needs_complete_responses()
        {
            // A new listener may need the port of a removed one, and Envoy takes the first response
            // for the complete set.
            Release::Nothing
        } else {
            Release::Only(ready)
        }
    }

    /// Clusters of the snapshot that the client has not ACKed, or whose endpoints it has not.
    fn cold_clusters<'s>(&self, snapshot: &'s Snapshot) -> ClusterNames<'s> {
        let lacks = |type_url: &str, e: &Encoded| self.state(type_url).is_some_and(|t| t.lacks(e));
        let lacks_endpoints = |name: &Arc<str>| {
            self.expected_endpoints.contains(name)
                || snapshot
                    .typed(ENDPOINTS)
                    .and_then(|t| t.get(name))
                    .is_some_and(|e| lacks(ENDPOINTS, e))
        };
        let removals = self
            .state(CLUSTER)
            .and_then(|t| t.pending.as_ref())
            .map_or(&[][..], |p| &p.removals);
        let clusters = snapshot.typed(CLUSTER).into_iter().flat_map(|t| t.iter());
        let cold = clusters.filter(|c| {
            lacks(CLUSTER, c)
                || removals.binary_search(c.name()).is_ok()
                || c.endpoints().is_some_and(lacks_endpoints)
        });
        ClusterNames::new(cold.map(|c| &**c.name()))
    }
}

pub(super) struct ClusterNames<'a> {
    names: HashSet<&'a [u8]>,
    /// Indexed by length: whether any name is that long.
    lengths: Vec<bool>,
}

impl<'a> ClusterNames<'a> {
    pub fn new(names: impl Iterator<Item = &'a str>) -> Self {
        let names: HashSet<&[u8]> = names.map(str::as_bytes).collect();
        let mut lengths = vec![false; names.iter().map(|name| name.len() + 1).max().unwrap_or(0)];
        for name in &names {
            if let Some(is_used) = lengths.get_mut(name.len()) {
                *is_used = true;
            }
        }
        ClusterNames { names, lengths }
    }

    fn is_named_in(&self, message: &[u8]) -> bool {
        self.find_in(message).next().is_some()
    }

    /// Looks for a name as the whole value of a protobuf string, at any depth. This finds the
    /// clusters of every filter, logger and patch without knowing their types. A string that only
    /// equals the name of a cluster costs a bounded wait.
    pub fn find_in<'m>(&self, message: &'m [u8]) -> impl Iterator<Item = &'m [u8]> {
        (0..message.len()).filter_map(move |at| {
            let (length, rest) = match message.get(at..) {
                Some([short @ 0..0x80, rest @ ..]) => (usize::from(*short), rest),
                Some([low, high @ 0..0x80, rest @ ..]) => {
                    (usize::from(low & 0x7f) | usize::from(*high) << 7, rest)
                }
                _ => return None,
            };
            let text = rest.get(..length)?;
            (self.lengths.get(length) == Some(&true) && self.names.contains(text)).then_some(text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::{
        envoy::extensions::filters::network::tcp_proxy::v3::TcpProxy, google::protobuf::Any,
    };
    use ikada_message::message;
    use prost::Message;

    #[test]
    fn a_cluster_is_found_in_nested_messages_by_its_whole_name() {
        let long = "l".repeat(300);
        let cold = ClusterNames::new(["db", &long].into_iter());
        let nested = |name: &str| {
            let value = message!(TcpProxy {
                stat_prefix: name.to_owned(),
            })
            .encode_to_vec();
            message!(Any {
                type_url: "t".into(),
                value,
            })
            .encode_to_vec()
        };
        assert!(cold.is_named_in(&nested("db")) && cold.is_named_in(&nested(&long)));
        assert!(
            !cold.is_named_in(&nested("db-2"))
                && !cold.is_named_in(&nested("mongodb"))
                && !cold.is_named_in(&nested(&long[1..]))
        );
    }
}
