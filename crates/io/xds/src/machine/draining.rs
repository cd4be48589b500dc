//! Keeps the clusters of an Envoy's earlier routes until no connection can use them.
//!
//! An ACK of listeners does not end that use. A connection keeps the inline routes of the listener
//! that accepted it, until Envoy has drained that listener. So these clusters stay for the drain
//! time after the ACK:
//!
//! - those that the earlier version of a changed listener names,
//! - those that the client has from an earlier stream, whose listeners are unknown.
//!
//! With deltas, the client names what it has from an earlier stream. With the state of the world it
//! does not, and any response removes the clusters that it leaves out. The first response therefore
//! waits for the request for endpoints, and has a [`placeholder`] for each other name in that.
//! A cluster without EDS cannot be found this way.

use super::{Machine, Variant, order::ClusterNames};
use crate::{
    resource::{Encoded, Resource},
    snapshot::Snapshot,
    type_url::{CLUSTER, ENDPOINTS, LISTENER},
};
use envoy_types::pb::{
    envoy::{config::cluster::v3::Cluster, service::discovery::v3 as discovery},
    google::protobuf::Any,
};
use ikada_message::message;
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

const WRAPPER_TYPE: &str = "type.googleapis.com/envoy.service.discovery.v3.Resource";
/// Replaces `warming_limit` while routes of an earlier stream are in use. A busy Envoy needs
/// seconds to rebuild all its clusters, and stops waiting for endpoints after 15 s.
const INHERITED_WARMING_LIMIT: Duration = Duration::from_secs(20);

/// The clusters that the client keeps although the snapshot lacks them.
#[derive(Debug)]
pub(super) struct DrainingClusters {
    drain_time: Duration,
    /// When each is removed. That is unknown until the client has ACKed its listeners and routes.
    deadlines: BTreeMap<Arc<str>, Option<Instant>>,
    inherited: InheritedClusters,
}

/// The clusters that the client has from an earlier stream, and that the snapshot lacks.
#[derive(Debug, PartialEq, Eq)]
enum InheritedClusters {
    Unknown,
    InUse,
    /// There are none, or the client has ACKed routes without them.
    Replaced,
}

/// Makes Envoy keep a cluster as it is, without knowing its definition.
///
/// Envoy decides what to remove by the names of the wrappers, and what to update by the names of
/// the clusters in them. It adds the empty cluster in this wrapper, which no route uses, and
/// removes it with the next response.
fn placeholder(name: Arc<str>) -> Arc<Encoded> {
    let empty = message!(Cluster {
        name: format!("ikada_keeps_{name}"),
    });
    let wrapper = message!(discovery::Resource {
        name: name.to_string(),
        resource: Some(message!(Any {
            type_url: CLUSTER.to_owned(),
            value: empty.encode_to_vec(),
        })),
    });
    let resource = Resource {
        name,
        type_url: WRAPPER_TYPE,
        version: 0,
        body: wrapper.encode_to_vec().into(),
    };
    Encoded::marked(&resource, "placeholder")
}

fn find<'s>(snapshot: &'s Snapshot, type_url: &str, name: &str) -> Option<&'s Arc<Encoded>> {
    snapshot.typed(type_url)?.get(name)
}

fn all<'s>(snapshot: &'s Snapshot, type_url: &str) -> std::slice::Iter<'s, Arc<Encoded>> {
    let typed = snapshot.typed(type_url);
    typed.map(|typed| typed.iter()).unwrap_or_default()
}

impl DrainingClusters {
    /// Takes a snapshot whose clusters have changed.
    pub fn on_snapshot(&mut self, old: &Snapshot, new: &Snapshot) {
        let is_gone = |name: &str| find(new, CLUSTER, name).is_none();
        self.deadlines.retain(|name, _| is_gone(name));

        let names = all(old, CLUSTER).map(|cluster| &**cluster.name());
        let gone: Vec<&str> = names.filter(|name| is_gone(name)).collect();
        if gone.is_empty() {
            return;
        }

        let wanted = ClusterNames::new(gone.iter().copied());
        let changed = all(old, LISTENER).filter(|before| {
            find(new, LISTENER, before.name()).is_some_and(|now| now.version() != before.version())
        });
        let bodies: Vec<_> = changed.map(|listener| listener.body()).collect();
        let used: BTreeSet<&[u8]> = bodies
            .iter()
            .flat_map(|body| wanted.find_in(body))
            .collect();
        for name in gone {
            if used.contains(name.as_bytes()) {
                self.deadlines.insert(name.into(), None);
            }
        }
    }

    /// Notes that the client has ACKed the listeners and routes of the snapshot.
    pub fn start_drain(&mut self, now: Instant) {
        if self.inherited == InheritedClusters::InUse {
            self.inherited = InheritedClusters::Replaced;
        }
        for deadline in self.deadlines.values_mut() {
            deadline.get_or_insert(now + self.drain_time);
        }
    }

    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.values().flatten().min().copied()
    }
}

impl Machine {
    /// See [`crate::Session::drain_time`].
    pub fn with_drain_time(mut self, drain_time: Option<Duration>) -> Self {
        self.draining = drain_time.map(|drain_time| {
            Box::new(DrainingClusters {
                drain_time,
                deadlines: BTreeMap::new(),
                inherited: InheritedClusters::Unknown,
            })
        });
        self
    }

    fn inherited_clusters(&self) -> &InheritedClusters {
        let draining = self.draining.as_ref();
        draining.map_or(&InheritedClusters::Replaced, |it| &it.inherited)
    }

    /// Whether a response with clusters could remove some that are in use.
    pub(super) fn has_unknown_clusters(&self) -> bool {
        *self.inherited_clusters() == InheritedClusters::Unknown
    }

    /// How long listeners and routes wait for the clusters that they name.
    pub(super) fn warming_limit(&self) -> Duration {
        if *self.inherited_clusters() == InheritedClusters::InUse {
            self.options.warming_limit.max(INHERITED_WARMING_LIMIT)
        } else {
            self.options.warming_limit
        }
    }

    /// Takes the draining clusters out of the removals. The diffs must be current.
    pub(super) fn keep_draining_clusters(&mut self, snapshot: &Snapshot, now: Instant) {
        let learned = self.has_unknown_clusters() && self.learn_inherited_clusters(snapshot, now);
        let clusters = self.types.iter_mut().find(|t| &**t.type_url() == CLUSTER);
        let (Some(draining), Some(clusters)) = (&mut self.draining, clusters) else {
            return;
        };

        let deadlines = &mut draining.deadlines;
        let before = deadlines.len();
        deadlines.retain(|name, at| at.is_none_or(|at| at > now) && clusters.has_or_is_sent(name));
        if learned || deadlines.len() != before {
            clusters.diff = None;
            let typed = snapshot.typed(CLUSTER).map(|typed| &**typed);
            clusters.refresh(self.variant, typed, &BTreeMap::new());
        }
        let Some(diff) = &mut clusters.diff else {
            return;
        };

        if learned && diff.removals.is_empty() {
            draining.inherited = InheritedClusters::Replaced;
        } else if learned {
            tracing::debug!(clusters = ?diff.removals, "keeping the clusters of an earlier stream");
            draining.inherited = InheritedClusters::InUse;
            deadlines.extend(diff.removals.iter().map(|name| (name.clone(), None)));
        }
        diff.removals.retain(|name| !deadlines.contains_key(name));
    }

    /// Returns false while the client may still tell which clusters it has.
    fn learn_inherited_clusters(&mut self, snapshot: &Snapshot, now: Instant) -> bool {
        let Some(clusters) = self.state(CLUSTER) else {
            return false;
        };
        if self.variant == Variant::Delta || !clusters.has_unknown_state() {
            return true;
        }
        let Some(endpoints) = self.state(ENDPOINTS) else {
            // An Envoy without EDS clusters never asks, and one that is starting has no listeners.
            let until = if self.knows(LISTENER) {
                self.settle_until
            } else {
                self.first_requests_deadline()
            };
            return until.is_none_or(|until| until <= now);
        };

        let names = endpoints.subscribed().filter(|name| {
            find(snapshot, CLUSTER, name).is_some() || find(snapshot, ENDPOINTS, name).is_none()
        });
        let placeholders = names.cloned().map(placeholder).collect();
        if let Some(clusters) = self.state_mut(CLUSTER) {
            clusters.inherit(placeholders);
        }
        true
    }

    /// When even a busy Envoy has sent the first request of each type, if clusters wait for that.
    pub(super) fn first_requests_deadline(&self) -> Option<Instant> {
        let until = self.settle_until? + self.options.warming_limit;
        self.has_unknown_clusters().then_some(until)
    }
}
