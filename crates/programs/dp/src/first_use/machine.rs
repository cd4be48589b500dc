//! All state of the relay between one Envoy and the control plane, without clock, socket or task.
//!
//! The machine subscribes to everything that Envoy may ever need, and holds it. Envoy gets the
//! resources without a mark, the listeners on the addresses in use, and the clusters that those
//! need. Nothing is evicted. Either stream may be missing, and may be replaced at any time.
//!
//! Invariants:
//! - Envoy gets a marked listener only when its clusters are warm, and loses a cluster only when it
//!   has answered for all listeners.
//! - A response of the control plane is answered when Envoy has answered for each of its resources
//!   that is loaded, with a NACK if Envoy has rejected one. A resource that Envoy rejects later is
//!   requested again, so that there is a response to NACK.
//! - A new stream to the control plane claims no version that Envoy has rejected or not yet ACKed.

mod resources;
#[cfg(test)]
mod tests;

use super::wire::{CLUSTER, ENDPOINTS, LISTENER, Request, Response, SECRET};
use bytes::Bytes;
use ikada_first_use::Report;
use resources::{Held, Name, Outcome, Resources};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

/// The control plane sends every change at once to a proxy that reports more assignments than this.
const MAX_BATCHED: usize = 1000;

/// How far the listeners on an address are. Of several listeners, the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    /// The address has no listener that could be loaded.
    Absent,
    Rejected,
    Loaded,
    /// Envoy has not subscribed to listeners on its present stream.
    Unknown,
    Pending,
}

/// The messages to send, in order.
#[derive(Default)]
pub struct Output {
    pub to_envoy: Vec<Response>,
    pub to_control_plane: Vec<Request>,
}

/// The stream to the control plane.
#[derive(Default)]
struct Upstream {
    has_node: bool,
    knows_feature: bool,
}

pub struct Machine {
    clusters: Resources,
    endpoints: Resources,
    secrets: Resources,
    listeners: Resources,
    others: Vec<Resources>,
    /// The listeners that are or were marked, by address.
    by_address: BTreeMap<SocketAddr, Name>,
    in_use: BTreeSet<IpAddr>,
    /// Envoy's, from the first request of its stream.
    node: Bytes,
    upstream: Option<Upstream>,
    /// Counts the changes that may affect the [`Report`].
    revision: u64,
}

impl Machine {
    /// `saved` is what [`Machine::save`] has returned, or nothing.
    pub fn new(in_use: BTreeSet<IpAddr>, saved: Vec<Response>) -> Machine {
        let [clusters, endpoints, secrets, listeners] =
            [CLUSTER, ENDPOINTS, SECRET, LISTENER].map(Resources::new);
        let others = Vec::new();
        let by_address = BTreeMap::new();
        let node = Bytes::new();
        let mut machine = Machine {
            clusters,
            endpoints,
            secrets,
            listeners,
            others,
            by_address,
            in_use,
            node,
            upstream: None,
            revision: 0,
        };
        saved
            .into_iter()
            .for_each(|response| machine.on_response(response));
        machine
    }

    /// Returns all that the control plane has sent.
    pub fn save(&self) -> Vec<Response> {
        [
            &self.clusters,
            &self.listeners,
            &self.endpoints,
            &self.secrets,
        ]
        .into_iter()
        .chain(&self.others)
        .filter_map(Resources::save)
        .collect()
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Resources> {
        [
            &mut self.clusters,
            &mut self.endpoints,
            &mut self.secrets,
            &mut self.listeners,
        ]
        .into_iter()
        .chain(&mut self.others)
    }

    fn of_type(&mut self, type_url: &str) -> &mut Resources {
        match type_url {
            CLUSTER => &mut self.clusters,
            ENDPOINTS => &mut self.endpoints,
            SECRET => &mut self.secrets,
            LISTENER => &mut self.listeners,
            _ => {
                let at = self
                    .others
                    .iter()
                    .position(|other| other.type_url == type_url)
                    .unwrap_or(self.others.len());
                if at == self.others.len() {
                    self.others.push(Resources::new(type_url));
                }
                &mut self.others[at]
            }
        }
    }

    /// Envoy's stream has ended. The stream to the control plane ends with it, so that a proxy
    /// without Envoy is offline.
    pub fn on_envoy_closed(&mut self) {
        self.all().for_each(|resources| resources.envoy = None);
        self.node = Bytes::new();
        self.on_upstream_closed();
    }

    pub fn on_upstream_opened(&mut self) {
        self.upstream = Some(Upstream::default());
    }

    /// The response headers have said that the control plane knows the feature.
    pub fn on_feature_known(&mut self) {
        self.upstream
            .iter_mut()
            .for_each(|upstream| upstream.knows_feature = true);
    }

    pub fn on_upstream_closed(&mut self) {
        self.all().for_each(|resources| resources.upstream = None);
        self.upstream = None;
    }

    pub fn on_request(&mut self, request: Request) {
        if self.node.is_empty() {
            self.node = request.node.clone();
        }
        let changes_subscription = !request.subscribe.is_empty() || !request.unsubscribe.is_empty();
        self.revision +=
            u64::from(changes_subscription || matches!(&*request.type_url, CLUSTER | LISTENER));
        let is_first_for_listeners = request.type_url == LISTENER && self.listeners.envoy.is_none();
        self.of_type(&request.type_url).on_request(request);
        if is_first_for_listeners {
            self.need_clusters();
        }
    }

    pub fn on_response(&mut self, response: Response) {
        let type_url = response.type_url.clone();
        self.of_type(&type_url).on_response(response);
        if type_url == LISTENER {
            let addresses = self.listeners.held.iter().flat_map(|(name, held)| {
                held.addresses
                    .iter()
                    .map(|address| (*address, name.clone()))
            });
            self.by_address = addresses.collect();
            let in_use = self
                .by_address
                .iter()
                .filter(|(address, _)| self.in_use.contains(&address.ip()));
            self.listeners
                .set_needed(in_use.map(|(_, name)| name.clone()).collect());
            self.need_clusters();
        }
        if matches!(&*type_url, CLUSTER | LISTENER) {
            self.revision += 1;
            self.endpoints.set_needed(
                self.clusters
                    .held
                    .values()
                    .filter_map(|held| held.endpoints.clone())
                    .collect(),
            );
            let secrets: BTreeSet<&String> = self
                .clusters
                .held
                .values()
                .chain(self.listeners.held.values())
                .flat_map(Held::secrets)
                .collect();
            self.secrets.set_needed(
                secrets
                    .into_iter()
                    .map(|name| name.as_str().into())
                    .collect(),
            );
        }
    }

    fn need_clusters(&mut self) {
        let wanted = self
            .listeners
            .held
            .iter()
            .filter(|(name, _)| self.listeners.is_wanted(name));
        self.clusters.set_needed(
            wanted
                .flat_map(|(_, held)| held.clusters())
                .map(|name| name.as_str().into())
                .collect(),
        );
    }

    fn listeners_at(&self, ip: IpAddr, port: Option<u16>) -> impl Iterator<Item = &Name> {
        let first = SocketAddr::new(ip, port.unwrap_or(0));
        let last = SocketAddr::new(ip, port.unwrap_or(u16::MAX));
        self.by_address.range(first..=last).map(|(_, name)| name)
    }

    /// Loads the listeners on all ports of an address, also those that come later.
    pub fn load(&mut self, ip: IpAddr) {
        self.in_use.insert(ip);
        self.revision += 1;
        for name in self.listeners_at(ip, None).cloned().collect::<Vec<_>>() {
            for cluster in self
                .listeners
                .held
                .get(&name)
                .into_iter()
                .flat_map(Held::clusters)
            {
                self.clusters.need(cluster.as_str().into());
            }
            self.listeners.need(name);
        }
    }

    /// Without a `port`, this is about all ports.
    pub fn progress(&self, ip: IpAddr, port: Option<u16>) -> Progress {
        let of = |name: &Name| match self
            .listeners
            .envoy
            .as_ref()
            .map(|envoy| (envoy.slot(name), envoy.due.contains(name)))
        {
            None => Progress::Unknown,
            Some((Some(slot), _)) if slot.is_active => Progress::Loaded,
            Some((Some(slot), false)) if matches!(slot.outcome, Outcome::Rejected(_)) => {
                Progress::Rejected
            }
            Some(_) => Progress::Pending,
        };
        self.listeners_at(ip, port)
            .map(of)
            .max()
            .unwrap_or(Progress::Absent)
    }

    /// Envoy ACKs clusters when they are warm, but none while any cluster warms, which a health
    /// check can make last for a minute. So a cluster that waits for nothing but xDS counts as warm
    /// when Envoy has its endpoints and secrets.
    fn is_warm(&self, cluster: &str) -> bool {
        let Some(held) = self.clusters.held.get(cluster) else {
            return true;
        };
        let is_sent = self
            .clusters
            .envoy
            .as_ref()
            .is_some_and(|envoy| !envoy.due.contains(cluster) && envoy.slot(cluster).is_some());
        let has_endpoints = || {
            held.endpoints
                .as_ref()
                .is_some_and(|name| self.endpoints.is_answered(name))
        };
        let has_secrets = || {
            held.secrets()
                .iter()
                .all(|name| self.secrets.is_answered(name))
        };
        self.clusters.is_answered(cluster)
            || (is_sent && !held.is_health_checked && has_endpoints() && has_secrets())
    }

    /// Returns what can be sent now. It counts as sent.
    pub fn poll(&mut self) -> Output {
        let mut to_envoy = Vec::new();
        let may_remove = self
            .listeners
            .envoy
            .as_ref()
            .is_some_and(|envoy| envoy.is_quiet());
        let clusters = self
            .clusters
            .due(|name| may_remove || self.clusters.held.contains_key(name));
        // Envoy does not ask again for endpoints that another cluster has already, but it waits for
        // them.
        for name in clusters.iter().filter(|name| {
            self.clusters
                .envoy
                .as_ref()
                .is_some_and(|envoy| envoy.slot(name).is_none())
        }) {
            self.clusters
                .held
                .get(name)
                .and_then(|held| held.endpoints.as_ref())
                .into_iter()
                .for_each(|name| self.endpoints.repeat(name));
        }
        self.clusters.send(clusters, &mut to_envoy);
        for resources in [&mut self.endpoints, &mut self.secrets] {
            resources.send(resources.due(|_| true), &mut to_envoy);
        }
        let listeners = self.listeners.due(|name| {
            self.listeners
                .held
                .get(name)
                .into_iter()
                .flat_map(Held::clusters)
                .all(|name| self.is_warm(name))
        });
        self.listeners.send(listeners, &mut to_envoy);
        for resources in &mut self.others {
            resources.send(resources.due(|_| true), &mut to_envoy);
        }

        let knows_feature = self
            .upstream
            .as_ref()
            .filter(|_| !self.node.is_empty())
            .map(|upstream| upstream.knows_feature);
        // Subscriptions come before answers, since the control plane may go on to the listeners
        // when it has the ACK of the clusters.
        let mut to_control_plane: Vec<Request> = self
            .all()
            .filter_map(|resources| resources.subscribe(knows_feature))
            .collect();
        to_control_plane.extend(self.all().filter_map(Resources::answer));
        if let Some((upstream, first)) = self
            .upstream
            .as_mut()
            .filter(|upstream| !upstream.has_node)
            .zip(to_control_plane.first_mut())
        {
            first.node = self.node.clone();
            upstream.has_node = true;
        }
        Output {
            to_envoy,
            to_control_plane,
        }
    }

    /// The first request of a stream is never a report, because it lacks the node.
    pub fn can_report(&self) -> bool {
        self.upstream
            .as_ref()
            .is_some_and(|upstream| upstream.has_node && upstream.knows_feature)
    }

    /// Whether the control plane may be late with the endpoints of what is not loaded.
    pub fn may_be_batched(&self) -> bool {
        self.can_report()
            && self
                .endpoints
                .envoy
                .as_ref()
                .is_none_or(|envoy| envoy.subscribed.len() <= MAX_BATCHED)
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn report(&self) -> Report {
        let coming = self
            .clusters
            .needed
            .iter()
            .filter_map(|name| self.clusters.held.get(name)?.endpoints.as_ref());
        let endpoints: BTreeSet<&Name> = self
            .endpoints
            .envoy
            .iter()
            .flat_map(|envoy| &envoy.subscribed)
            .chain(coming)
            .collect();
        let endpoints = endpoints.into_iter().map(|name| name.to_string()).collect();
        let [listeners, clusters] = [&self.listeners, &self.clusters]
            .map(|resources| resources.loaded().map(|name| name.to_string()).collect());
        Report {
            listeners,
            clusters,
            endpoints,
            ..Report::default()
        }
    }

    /// Returns how many listeners are marked, and how many of those Envoy has.
    pub fn counts(&self) -> (usize, usize) {
        (
            self.listeners
                .held
                .values()
                .filter(|held| held.needs.is_some())
                .count(),
            self.listeners.loaded().count(),
        )
    }

    /// Whether a listener or cluster is held back for its first use.
    pub fn is_held_back(&self, name: &str) -> bool {
        [&self.listeners, &self.clusters]
            .iter()
            .any(|resources| resources.held.contains_key(name) && !resources.is_wanted(name))
    }

    /// Whether a new Envoy would get its configuration without the control plane.
    pub fn is_complete(&self) -> bool {
        self.clusters.is_complete && self.listeners.is_complete
    }
}
