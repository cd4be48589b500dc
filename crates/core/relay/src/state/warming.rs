//! Decides when a listener has waited long enough for its clusters.
//!
//! Envoy ACKs clusters when they are warm, but none while any cluster warms. A silent name server
//! or a slow health check makes that last for a minute. So the state of each cluster is taken from
//! its endpoints and secrets, or from Envoy's admin API, and every wait has a limit.
//!
//! A proxy that loads all services keeps the old version of a cluster until a new health check has
//! passed. An unused service has no old version, so Envoy first gets a stand-in without the check.

use super::{RelayState, held::Name, resources::Outcome};
use crate::{FIRST_USE_LOG_TARGET as LOG_TARGET, wire::Response};
use ikada_first_use::listed::is_call;
use std::{collections::BTreeSet, net::IpAddr, time::Duration};

/// The time that one call of [`RelayState::tick`] stands for.
pub const WARMING_TICK: Duration = Duration::from_millis(50);
/// After this long, a new cluster delays only the connections that need it.
const SLOW: Duration = Duration::from_millis(500);
/// A change of a listener that Envoy has waits this long, as it does on a node.
const UPDATE_LIMIT: Duration = Duration::from_secs(3);
/// A new listener waits this long, which lets a resolver turn to its second name server.
pub const WARMING_LIMIT: Duration = Duration::from_secs(10);
/// Envoy is asked about a slow cluster once in this many ticks.
const SLOW_PROBE_TICKS: u32 = 5;

/// A cluster that Envoy was sent, and that is not known to be warm.
#[derive(Default)]
pub struct Wait {
    ticks: u32,
    stand_in: Option<StandIn>,
}

#[derive(Clone, Copy, PartialEq)]
enum StandIn {
    Sent,
    /// The real cluster has followed.
    Superseded,
}

impl Wait {
    fn time(&self) -> Duration {
        WARMING_TICK * self.ticks
    }

    fn is_over(&self) -> bool {
        self.time() >= WARMING_LIMIT
    }
}

impl RelayState {
    /// Whether a cluster needs neither a name server nor a health check to become warm.
    fn needs_only_xds(&self, cluster: &str) -> bool {
        let held = self.clusters.get(cluster);
        held.is_none_or(|held| held.endpoints.is_some() && !held.is_health_checked)
            || is_call(cluster)
    }

    fn is_warm(&self, cluster: &str) -> bool {
        let Some(held) = self.clusters.get(cluster) else {
            return true;
        };
        let is_sent = self
            .clusters
            .envoy
            .as_ref()
            .is_some_and(|envoy| !envoy.due.contains(cluster) && envoy.slot(cluster).is_some());
        let mut endpoints = held.endpoints.iter();
        let mut secrets = held.secrets().iter();
        self.clusters.is_answered(cluster)
            || (is_sent
                && self.needs_only_xds(cluster)
                && endpoints.all(|name| self.endpoints.is_answered(name))
                && secrets.all(|name| self.secrets.is_answered(name)))
    }

    fn waited(&self, cluster: &str) -> Duration {
        self.waits.get(cluster).map_or(Duration::ZERO, Wait::time)
    }

    fn is_slow(&self, cluster: &str) -> bool {
        self.waited(cluster) >= SLOW && !self.needs_only_xds(cluster)
    }

    /// Whether the answer to a page of the catalogue waits for this cluster.
    pub(super) fn delays_catalogue(&self, cluster: &str) -> bool {
        self.clusters.is_local(cluster)
            && !self.is_warm(cluster)
            && !self.clusters.postponed.contains(cluster)
            && self.waited(cluster) < UPDATE_LIMIT
    }

    /// The clusters for which a listener still waits. The node orders a listener without a mark,
    /// unless its connections are held until Envoy has it.
    fn awaited_clusters(&self, listener: &str) -> Vec<&str> {
        let Some(held) = self.listeners.get(listener) else {
            return Vec::new();
        };
        let is_update = self.listeners.is_active(listener);
        let holds_connections = || {
            !held.addresses.is_empty()
                || held
                    .socket
                    .is_some_and(|socket| self.catalogue.has_port(socket))
        };
        let mut clusters: Vec<&str> = held.clusters().iter().map(String::as_str).collect();
        if held.needs.is_none() && !is_update && !self.waits.is_empty() && holds_connections() {
            clusters.extend(held.strings().filter(|text| self.waits.contains_key(*text)));
        }
        clusters.retain(|cluster| {
            let limit = if is_update {
                UPDATE_LIMIT
            } else if self.clusters.is_active(cluster) {
                SLOW
            } else {
                WARMING_LIMIT
            };
            !self.is_warm(cluster) && self.waited(cluster) < limit
        });
        clusters
    }

    /// Whether the newest version of a cluster has to stay back for now.
    fn is_premature(&self, cluster: &str) -> bool {
        let Some(slot) = self.clusters.slot(cluster) else {
            // A new Envoy asks for no listener before all its first clusters are warm.
            return self.listeners.envoy.is_none()
                && self.clusters.is_marked(cluster)
                && !self.needs_only_xds(cluster);
        };
        let has_stand_in = |wait: &Wait| wait.stand_in == Some(StandIn::Sent) && !wait.is_over();
        matches!(slot.outcome, Outcome::Sent(_))
            && self.waits.get(cluster).is_some_and(has_stand_in)
    }

    fn needs_stand_in(&self, cluster: &str) -> bool {
        let held = self.clusters.get(cluster);
        let is_of_catalogue = self.clusters.is_local(cluster);
        held.is_some_and(|held| held.is_health_checked && (held.needs.is_none() || is_of_catalogue))
            && self.clusters.slot(cluster).is_none()
            && self.listeners.has_accepted_set()
    }

    /// Whether any service can wait for its first use.
    fn holds_services(&self) -> bool {
        self.has_catalogue() || !self.by_address.is_empty()
    }

    pub(super) fn send_clusters(&mut self, to_envoy: &mut Vec<Response>) {
        let listeners = self.listeners.envoy.as_ref();
        let is_quiet = listeners.is_some_and(|envoy| envoy.is_quiet());
        // Envoy keeps the previous version of a rejected listener, which needs its clusters.
        // Without a catalogue, the control plane sees to that.
        self.clusters.defers_removals = self.has_catalogue() && self.listeners.has_old_version();
        let may_remove = is_quiet && !self.clusters.defers_removals;
        let due = self.clusters.due(|name| match self.clusters.get(name) {
            Some(_) => !self.is_premature(name),
            None => may_remove,
        });
        let holds_services = self.holds_services();
        let (stand_ins, clusters): (Vec<Name>, Vec<Name>) = due
            .into_iter()
            .partition(|name| holds_services && self.needs_stand_in(name));
        for name in stand_ins.iter().chain(&clusters) {
            let mut follows_stand_in = false;
            if holds_services {
                let needs_stand_in = self.needs_stand_in(name);
                let wait = self.waits.entry(name.clone()).or_default();
                if needs_stand_in {
                    wait.stand_in = Some(StandIn::Sent);
                } else if wait.stand_in.is_some() {
                    wait.stand_in = Some(StandIn::Superseded);
                    follows_stand_in = true;
                }
            }
            // A new or changed cluster waits for its endpoints, but Envoy does not ask again for
            // those that it has. The control plane repeats its own after a change.
            let is_new = follows_stand_in || self.clusters.slot(name).is_none();
            if let Some(held) = self.clusters.get(name)
                && let Some(endpoints) = &held.endpoints
                && (is_new || self.endpoints.is_local(endpoints))
            {
                self.endpoints.repeat(endpoints);
            }
        }
        if holds_services && !clusters.is_empty() {
            tracing::debug!(target: LOG_TARGET, ?clusters, "sending clusters to Envoy");
        }
        self.clusters.send_stand_ins(stand_ins, to_envoy);
        self.clusters.send(clusters, to_envoy);
    }

    pub(super) fn send_listeners(&mut self, to_envoy: &mut Vec<Response>) {
        let mut waits = std::mem::take(&mut self.waits);
        waits.retain(|name, _| !self.is_warm(name));
        self.waits = waits;
        let slow = self.waits.iter().filter(|(name, _)| self.is_slow(name));
        let unused = slow.filter(|(name, wait)| {
            if self.clusters.is_active(name) {
                wait.stand_in.is_some()
            } else {
                self.clusters.is_marked(name)
            }
        });
        self.clusters.postponed = unused.map(|(name, _)| name.clone()).collect();

        let mut ready = Vec::new();
        let mut postponed = BTreeSet::new();
        for name in self.listeners.due(|_| true) {
            let awaited = self.awaited_clusters(&name);
            if awaited.is_empty() {
                ready.push(name);
            } else if !self.listeners.is_active(&name)
                && awaited.iter().any(|cluster| self.is_slow(cluster))
            {
                postponed.insert(name);
            }
        }
        self.listeners.postponed = postponed;
        if self.holds_services() && !ready.is_empty() {
            tracing::debug!(target: LOG_TARGET, listeners = ?ready, "sending listeners to Envoy");
        }
        self.listeners.send(ready, to_envoy);
    }

    /// Whether a listener on this address waits for a slow cluster.
    pub fn is_postponed(&self, ip: IpAddr) -> bool {
        let mut listeners = self.listeners_at(ip, None);
        listeners.any(|name| self.listeners.postponed.contains(name))
    }

    /// Whether [`RelayState::tick`] has to be called.
    pub fn is_warming(&self) -> bool {
        self.listeners.envoy.is_some() && !self.waits.values().all(Wait::is_over)
    }

    /// Whether Envoy is to be asked for its active clusters before the next tick.
    pub fn needs_probe(&self) -> bool {
        self.waits.iter().any(|(name, wait)| {
            if wait.time() < SLOW {
                !self.needs_only_xds(name)
            } else {
                !wait.is_over() && wait.ticks.is_multiple_of(SLOW_PROBE_TICKS)
            }
        })
    }

    /// Envoy's admin API has listed this version of a cluster as active.
    pub(crate) fn on_cluster_active(&mut self, name: &str, version: &str) {
        self.clusters.on_active(name, version);
    }

    /// Lets time pass, and returns the clusters that have now reached the [`WARMING_LIMIT`].
    pub(crate) fn tick(&mut self) -> Vec<Name> {
        let mut overdue = Vec::new();
        for (name, wait) in self.waits.iter_mut().filter(|(_, wait)| !wait.is_over()) {
            wait.ticks += 1;
            if wait.is_over() {
                overdue.push(name.clone());
            }
        }
        overdue
    }
}
