//! What one Envoy and the control plane have been sent, and have acknowledged.
//!
//! The relay subscribes to everything that Envoy may ever need, and holds it. Envoy gets the
//! resources without a mark, the listeners on the addresses in use, and the clusters that those
//! need. Nothing is evicted. Either stream may be missing, and may be replaced at any time.
//!
//! A node may send a `catalogue` in place of marked resources. The `generator` then makes the
//! `expansions` of the addresses in use, and `merge` joins them with what the node has sent.
//! `catalogue_stream` has that part of the protocol. The `listed` addresses of instances are loaded
//! in the same way, with or without a catalogue, and come over `listed_stream`.
//!
//! Invariants:
//! - Envoy gets a marked listener only when its clusters are warm, or when `warming` has ended the
//!   wait. It loses a cluster only when it has answered for all listeners.
//! - A response of the control plane is answered when Envoy has answered for each of its resources
//!   that is loaded, with a NACK if Envoy has rejected one. A resource that Envoy rejects later is
//!   requested again, so that there is a response to NACK.
//! - A new stream to the control plane claims no version that Envoy has rejected or not yet ACKed.
//! - The node's listener wins over a generated one by name or address, and its cluster by name.

mod addresses;
mod catalogue;
mod catalogue_stream;
mod expansions;
mod firewall;
mod flush;
mod freshness;
mod generator;
mod held;
mod last_known;
mod listed;
mod listed_stream;
mod merge;
mod resources;
#[cfg(test)]
mod tests;
mod warming;

pub use catalogue::CatalogueError;
pub use firewall::{FirewallList, FirewallRules};
pub use freshness::Unsaved;
pub use warming::{WARMING_LIMIT, WARMING_TICK};

use crate::{
    SavedConfiguration, SessionWarning,
    listeners::StagedRequest,
    names::Names,
    wire::{CLUSTER, ENDPOINTS, LISTENER, Request, Response, SECRET},
};
use bytes::Bytes;
use catalogue::Catalogue;
use catalogue_stream::CatalogueStream;
use expansions::Expansions;
use firewall::FirewallState;
use flush::FlushRequests;
use freshness::ConfigFreshness;
use generator::NewGenerator;
use held::{Held, Name};
use ikada_envoy::catalogue::GENERATOR;
use ikada_first_use::{
    REPORT_TYPE, Report,
    catalogue::TYPE_URL as CATALOGUE,
    listed::{PAGES_TYPE, TEMPLATE_TYPE, is_call},
};
use last_known::LastKnown;
use listed::ListedAddresses;
use listed_stream::ListedStream;
use merge::Outdated;
use resources::{Outcome, Resources};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};
use warming::Wait;

/// How far the listeners on an address are. Of several listeners, the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoadProgress {
    /// The address has no listener that could be loaded.
    Absent,
    Rejected,
    Loaded,
    /// Envoy has not subscribed to listeners on its present stream, or the node may be about to
    /// send the listener.
    Unknown,
    Pending,
}

/// The messages to send, in order.
#[derive(Default)]
pub struct Output {
    pub to_envoy: Vec<Response>,
    pub to_control_plane: Vec<Request>,
}

impl Output {
    pub fn append(&mut self, later: Output) {
        self.to_envoy.extend(later.to_envoy);
        self.to_control_plane.extend(later.to_control_plane);
    }
}

/// The stream to the control plane.
#[derive(Default)]
struct Upstream {
    has_node: bool,
    knows_feature: bool,
    asks_for_catalogue: bool,
    catalogue: CatalogueStream,
    listed: Option<ListedStream>,
    flushes: FlushRequests,
}

pub struct RelayState {
    clusters: Resources,
    endpoints: Resources,
    secrets: Resources,
    listeners: Resources,
    others: Vec<Resources>,
    catalogue: Catalogue,
    expansions: Expansions,
    listed: ListedAddresses,
    outdated: Outdated,
    /// The clusters that warm. It stays empty if no service waits for its first use.
    waits: BTreeMap<Name, Wait>,
    /// The addresses of all listeners of the control plane.
    node_sockets: BTreeSet<SocketAddr>,
    /// The listeners that are or were marked, or that have an address of the catalogue.
    by_address: BTreeMap<SocketAddr, Name>,
    in_use: BTreeSet<IpAddr>,
    /// These addresses are reported, but not yet in use. See [`RelayState::announce`].
    announced: BTreeSet<IpAddr>,
    /// Envoy's, from the first request of its stream.
    node: Bytes,
    upstream: Option<Upstream>,
    freshness: ConfigFreshness,
    last_known: LastKnown,
    firewall: Option<FirewallState>,
    /// Counts the changes that may affect the [`Report`].
    revision: u64,
    address_revision: u64,
}

/// The marked resources that Envoy has, without those of calls by address.
fn of_services(resources: &Resources) -> impl Iterator<Item = &Name> {
    resources.loaded().filter(|name| !is_call(name))
}

impl RelayState {
    /// `saved` is what [`RelayState::save`] has returned, or nothing.
    pub(crate) fn new(in_use: BTreeSet<IpAddr>, saved: SavedConfiguration) -> RelayState {
        RelayState::with_generator(in_use, saved, generator::linked)
    }

    fn with_generator(
        in_use: BTreeSet<IpAddr>,
        saved: SavedConfiguration,
        generator: NewGenerator,
    ) -> RelayState {
        let mut state = RelayState {
            clusters: Resources::new(CLUSTER),
            endpoints: Resources::new(ENDPOINTS),
            secrets: Resources::new(SECRET),
            listeners: Resources::new(LISTENER),
            others: Vec::new(),
            catalogue: Catalogue::default(),
            expansions: Expansions::new(generator),
            listed: ListedAddresses::default(),
            outdated: Outdated::default(),
            waits: BTreeMap::new(),
            node_sockets: BTreeSet::new(),
            by_address: BTreeMap::new(),
            in_use,
            announced: BTreeSet::new(),
            node: Bytes::new(),
            upstream: None,
            freshness: ConfigFreshness::default(),
            last_known: LastKnown::default(),
            firewall: None,
            revision: 0,
            address_revision: 0,
        };
        state.restore(saved);
        state
    }

    /// Takes an earlier configuration. There must be no stream to the control plane.
    pub(crate) fn restore(&mut self, saved: SavedConfiguration) {
        self.drop_catalogue();
        self.freshness.is_stale = saved.is_stale;
        self.secrets.reports_missing = saved.is_stale;
        self.last_known.restore(saved.last_known);
        if saved.listed.is_some() || !saved.responses.is_empty() {
            self.listed.restore(saved.listed.unwrap_or_default());
            self.address_revision += 1;
            self.outdated.merged = true;
        }
        for mut response in saved.responses {
            // A newer trust bundle must not be rolled back.
            if response.type_url == SECRET {
                response
                    .resources
                    .retain(|one| self.secrets.get(&one.name).is_none());
            }
            self.apply(response);
        }
        for one in saved.superseded {
            let body = one.resource.unwrap_or_default();
            let resources = self.of_type(&body.type_url);
            resources.restore_superseded(one.name.into(), one.version, &body.value);
        }
        let changes = self.catalogue.apply(saved.catalogue, &[]);
        self.on_catalogue_changed(changes);
        let earlier = saved.earlier_manifests.unwrap_or_default();
        self.expansions.restore(saved.expansions, earlier);
        self.refresh();
    }

    /// Returns all that the control plane has sent, and what was generated from it.
    pub(crate) fn save(&self) -> SavedConfiguration {
        SavedConfiguration {
            responses: self.types().filter_map(Resources::save).collect(),
            superseded: self.types().flat_map(Resources::save_superseded).collect(),
            is_stale: self.freshness.is_stale,
            ..self.save_catalogue()
        }
    }

    fn types(&self) -> impl Iterator<Item = &Resources> {
        let types = [
            &self.clusters,
            &self.listeners,
            &self.endpoints,
            &self.secrets,
        ];
        types.into_iter().chain(&self.others)
    }

    fn save_catalogue(&self) -> SavedConfiguration {
        SavedConfiguration {
            catalogue: self.catalogue.save(),
            earlier_manifests: Some(self.expansions.earlier.clone()),
            expansions: self.expansions.save(),
            last_known: self.save_last_known(),
            listed: self.listed.save(),
            ..SavedConfiguration::default()
        }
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
    pub(crate) fn on_envoy_closed(&mut self) {
        self.all().for_each(|resources| resources.envoy = None);
        self.node = Bytes::new();
        self.waits.clear();
        self.on_upstream_closed();
    }

    pub(crate) fn on_upstream_opened(&mut self, asks_for_catalogue: bool) {
        self.catalogue.error = None;
        self.upstream = Some(Upstream {
            asks_for_catalogue,
            ..Upstream::default()
        });
    }

    /// The response headers have said that the control plane knows the feature.
    pub(crate) fn on_feature_known(&mut self) {
        self.upstream
            .iter_mut()
            .for_each(|upstream| upstream.knows_feature = true);
    }

    pub(crate) fn on_upstream_closed(&mut self) {
        self.all().for_each(|resources| resources.upstream = None);
        self.upstream = None;
        self.note_disconnection();
    }

    /// Takes a request of an Envoy that has no stage.
    #[cfg(test)]
    fn on_request(&mut self, request: Request) {
        self.on_staged_request(request.into());
    }

    pub(crate) fn on_staged_request(&mut self, staged: StagedRequest) {
        let StagedRequest { request, blame } = staged;
        self.note_request(&request);
        self.last_known.on_request(&request);
        if self.node.is_empty() {
            self.node = request.node.clone();
        }
        let changes_subscription = !request.subscribe.is_empty() || !request.unsubscribe.is_empty();
        self.revision +=
            u64::from(changes_subscription || matches!(&*request.type_url, CLUSTER | LISTENER));
        let is_first_for_listeners = request.type_url == LISTENER && self.listeners.envoy.is_none();
        self.of_type(&request.type_url).on_request(request, &blame);
        if is_first_for_listeners {
            self.need_clusters();
        }
    }

    /// Whether a new Envoy has yet to ACK listeners.
    pub fn is_starting(&self) -> bool {
        self.listeners.is_starting()
    }

    pub(crate) fn on_response(&mut self, response: Response) {
        self.note_response(&response);
        self.apply(response);
    }

    fn apply(&mut self, response: Response) {
        match &*response.type_url {
            REPORT_TYPE => return self.on_batch_answer(&response.nonce),
            CATALOGUE => return self.on_catalogue_response(response),
            PAGES_TYPE | TEMPLATE_TYPE => return self.on_listed_response(response),
            LISTENER => {
                self.adopt(&response.removed);
                self.note_listeners();
                self.outdated.node_listeners = true;
            }
            CLUSTER => self.outdated.merged = true,
            ENDPOINTS => {
                let is_local = |name: &String| self.endpoints.is_local(name);
                self.outdated.merged |= response.resources.iter().any(|one| is_local(&one.name));
            }
            _ => {}
        }
        let type_url = response.type_url.clone();
        self.of_type(&type_url).on_response(response);
    }

    fn need_clusters(&mut self) {
        let wanted = self
            .listeners
            .iter()
            .filter(|(name, _)| self.listeners.is_wanted(name));
        let clusters = wanted.flat_map(|(_, held)| held.clusters());
        self.clusters
            .set_needed(clusters.map(|name| name.as_str().into()).collect());
    }

    fn listeners_at(&self, ip: IpAddr, port: Option<u16>) -> impl Iterator<Item = &Name> {
        let first = SocketAddr::new(ip, port.unwrap_or(0));
        let last = SocketAddr::new(ip, port.unwrap_or(u16::MAX));
        self.by_address.range(first..=last).map(|(_, name)| name)
    }

    /// Begins a first use, which [`Self::load`] completes. An address of the catalogue is only
    /// reported until then. The node may hold back a change of its policies for a batch, or may
    /// generate it differently, and a listener that is replaced drains its connections.
    pub(crate) fn announce(&mut self, ip: IpAddr) {
        if self.catalogue.has(ip) {
            self.announced.insert(ip);
        } else {
            self.load(ip);
        }
    }

    /// Loads the listeners on all ports of an address, also those that come later.
    pub(crate) fn load(&mut self, ip: IpAddr) {
        self.announced.remove(&ip);
        self.in_use.insert(ip);
        self.revision += 1;
        if self.catalogue.has(ip) {
            self.expansions.add(ip);
        }
        for name in self.listeners_at(ip, None).cloned().collect::<Vec<_>>() {
            for cluster in self
                .listeners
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
    pub fn progress(&self, ip: IpAddr, port: Option<u16>) -> LoadProgress {
        let of = |name: &Name| match self
            .listeners
            .envoy
            .as_ref()
            .map(|envoy| (envoy.slot(name), envoy.due.contains(name)))
        {
            None => LoadProgress::Unknown,
            Some((Some(slot), _)) if slot.is_active => LoadProgress::Loaded,
            Some((Some(slot), false)) if matches!(slot.outcome, Outcome::Rejected(_)) => {
                LoadProgress::Rejected
            }
            Some(_) => LoadProgress::Pending,
        };
        let lacks_listener = self.catalogue.ports_at(ip).any(|address| {
            port.is_none_or(|port| port == address.port())
                && !self.by_address.contains_key(&address)
        });
        let of_lacking = match self.expansions.get(ip) {
            _ if !lacks_listener => LoadProgress::Absent,
            _ if self.listeners.envoy.is_none() => LoadProgress::Unknown,
            None => LoadProgress::Pending,
            Some(_) if self.expansions.has_stale() => LoadProgress::Pending,
            Some(expanded) if expanded.error.is_some() => LoadProgress::Rejected,
            Some(_) if self.has_open_flush() => LoadProgress::Unknown,
            Some(_) => LoadProgress::Absent,
        };
        let of_listed = port.map(|port| self.listed_progress(SocketAddr::new(ip, port)));
        self.listeners_at(ip, port)
            .map(of)
            .chain(of_listed)
            .fold(of_lacking, LoadProgress::max)
    }

    /// Returns what can be sent now. It counts as sent.
    pub(crate) fn poll(&mut self) -> Output {
        self.drop_unsupported_catalogue();
        self.refresh();
        if self.is_generating() {
            return Output::default();
        }
        let mut to_envoy = Vec::new();
        self.send_clusters(&mut to_envoy);
        self.send_endpoints(&mut to_envoy);
        self.secrets.send(self.secrets.due(|_| true), &mut to_envoy);
        if !self.awaits_listed() {
            self.send_listeners(&mut to_envoy);
        }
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
        self.demand_all_listeners(&mut to_control_plane);
        to_control_plane.extend(self.all().filter_map(Resources::answer));
        to_control_plane.extend(self.catalogue_request());
        to_control_plane.extend(self.listed_requests());
        if let Some(upstream) = self.upstream.as_mut().filter(|upstream| !upstream.has_node)
            && let Some(first) = to_control_plane.first_mut()
        {
            upstream.has_node = true;
            first.node = self.node.clone();
            first.report = upstream.asks_for_catalogue.then(|| self.report());
        }
        Output {
            to_envoy,
            to_control_plane,
        }
    }

    /// The first request of a stream is never a report, because it lacks the node.
    pub(crate) fn can_report(&self) -> bool {
        self.upstream
            .as_ref()
            .is_some_and(|upstream| upstream.has_node && upstream.knows_feature)
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn report(&self) -> Report {
        let coming = self
            .clusters
            .needed
            .iter()
            .filter_map(|name| self.clusters.get(name)?.endpoints.as_ref());
        let endpoints: BTreeSet<&Name> = self
            .endpoints
            .envoy
            .iter()
            .flat_map(|envoy| &envoy.subscribed)
            .chain(coming)
            .collect();
        let endpoints = endpoints.into_iter().map(|name| name.to_string()).collect();
        let [listeners, clusters] = [&self.listeners, &self.clusters].map(|resources| {
            of_services(resources)
                .map(|name| name.to_string())
                .collect()
        });
        let mut report = Report {
            listeners,
            clusters,
            endpoints,
            ..Report::default()
        };
        if self
            .upstream
            .as_ref()
            .is_some_and(|upstream| upstream.asks_for_catalogue)
        {
            let mut services: BTreeSet<String> = self.expansions.services().cloned().collect();
            for ip in self.announced.iter().chain(self.expansions.stale()) {
                services.extend(self.catalogue.directory().services_at(*ip));
            }
            report.generator = GENERATOR.to_owned();
            report.services = services.into_iter().collect();
        }
        report
    }

    /// Returns how many listeners can wait for their first use, and how many of those Envoy has.
    pub fn counts(&self) -> (usize, usize) {
        let marked = self
            .listeners
            .held
            .values()
            .filter(|held| held.needs.is_some());
        let mut listed: BTreeSet<SocketAddr> = self.catalogue.ports().collect();
        listed.retain(|address| !self.node_sockets.contains(address));
        (
            marked.count() + listed.len(),
            of_services(&self.listeners).count(),
        )
    }

    /// Whether a listener or cluster is held back for its first use. The names in a catalogue are
    /// unknown before that, so any name may be one of them.
    pub(crate) fn is_held_back(&self, name: &str) -> bool {
        let types = [&self.listeners, &self.clusters];
        let mut having = types
            .iter()
            .filter(|resources| resources.get(name).is_some())
            .peekable();
        (having.peek().is_none() && self.has_catalogue())
            || having.any(|resources| !resources.is_wanted(name))
    }

    pub fn has_catalogue(&self) -> bool {
        self.expansions.manifest().is_some()
    }

    /// The DNS names of the catalogue, if there is one.
    pub(crate) fn names(&self) -> Option<&Names> {
        self.has_catalogue().then_some(&self.catalogue.names)
    }

    /// Takes the DNS names of a catalogue that has been dropped.
    pub(crate) fn take_former_names(&mut self) -> Option<Names> {
        self.catalogue.former_names.take()
    }

    pub(crate) fn take_generator_warning(&mut self) -> Option<SessionWarning> {
        self.expansions.warning.take()
    }

    /// Whether a new Envoy would get its configuration without the control plane.
    pub fn is_complete(&self) -> bool {
        self.clusters.is_complete && self.listeners.is_complete
    }
}
