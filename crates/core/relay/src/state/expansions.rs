//! What has been generated from the catalogue for each address that Envoy is to serve.

use super::{
    catalogue::Catalogue,
    generator::{Generator, GeneratorError, NewGenerator, guarded},
    held::{Held, Local, Name},
};
use crate::{
    FIRST_USE_LOG_TARGET as LOG_TARGET, SessionWarning,
    saved::{EarlierManifests, SavedExpansion},
    wire::{Any, CLUSTER, ENDPOINTS, LISTENER, Resource},
};
use ikada_envoy::{Generated, catalogue::GENERATOR};
use ikada_first_use::catalogue::{EVERY_SERVICE, Manifest};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// One step of the relay expands at most this many addresses, at about 1 ms each.
pub const MAX_PER_STEP: usize = 32;

/// Listeners with their clusters and endpoints.
#[derive(Default)]
pub struct Outbounds {
    pub listeners: Local,
    pub clusters: Local,
    pub endpoints: Local,
}

fn copy(to: &mut Local, from: &Local, name: &str) {
    if let Some((name, held)) = from.get_key_value(name) {
        to.entry(name.clone()).or_insert_with(|| held.clone());
    }
}

impl Outbounds {
    fn of(generated: &[Generated]) -> Outbounds {
        let mut outbounds = Outbounds::default();
        for one in generated {
            outbounds.insert(one.type_url, one.name.clone(), Held::of(one));
        }
        outbounds
    }

    fn insert(&mut self, type_url: &str, name: Name, held: Arc<Held>) {
        match type_url {
            LISTENER => self.listeners.insert(name, held),
            CLUSTER => self.clusters.insert(name, held),
            ENDPOINTS => self.endpoints.insert(name, held),
            _ => None,
        };
    }

    /// Adds the chosen listeners of `other` with all that they need, and replaces nothing.
    pub fn add(&mut self, other: &Outbounds, is_chosen: impl Fn(&str, &Held) -> bool) {
        for (name, listener) in &other.listeners {
            if is_chosen(name, listener) {
                copy(&mut self.listeners, &other.listeners, name);
                self.add_clusters(other, listener);
            }
        }
    }

    /// Adds what `other` has of a listener's clusters and their endpoints, and replaces nothing.
    pub fn add_clusters(&mut self, other: &Outbounds, listener: &Held) {
        for cluster in listener.clusters() {
            copy(&mut self.clusters, &other.clusters, cluster);
            let held = other.clusters.get(cluster.as_str());
            if let Some(endpoints) = held.and_then(|held| held.endpoints.as_ref()) {
                copy(&mut self.endpoints, &other.endpoints, endpoints);
            }
        }
    }

    fn save(&self) -> Vec<Resource> {
        let types = [
            (LISTENER, &self.listeners),
            (CLUSTER, &self.clusters),
            (ENDPOINTS, &self.endpoints),
        ];
        let mut saved = Vec::new();
        for (type_url, resources) in types {
            saved.extend(
                resources
                    .iter()
                    .map(|(name, held)| held.marked(type_url, name)),
            );
        }
        saved
    }

    fn restore(saved: Vec<Resource>) -> Outbounds {
        let mut outbounds = Outbounds::default();
        for Resource {
            name,
            version,
            resource,
        } in saved
        {
            let Any { type_url, value } = resource.unwrap_or_default();
            let name = Name::from(name);
            let held = Held::new(&type_url, &name, version, &value, None);
            outbounds.insert(&type_url, name, Arc::new(held));
        }
        outbounds
    }
}

/// The state of one address.
#[derive(Default)]
pub struct Expanded {
    pub outbounds: Outbounds,
    /// Why the outbounds are older than the catalogue, or missing.
    pub error: Option<GeneratorError>,
    /// The services whose rows were read.
    services: BTreeSet<String>,
    /// It keeps a listener that only the node can generate now, until the node's has arrived.
    awaits_node: bool,
    /// The node has removed its listeners on these ports. Their copies stay while generation fails.
    adopted: BTreeSet<SocketAddr>,
}

impl Expanded {
    pub fn is_current(&self) -> bool {
        self.error.is_none() && !self.awaits_node
    }
}

pub struct Expansions {
    new_generator: NewGenerator,
    manifest: Option<Manifest>,
    generator: Option<Box<dyn Generator>>,
    /// A manifest arrives before the listeners that it names. If those are renamed, only the
    /// previous generator can hold the connections to ClusterIPs meanwhile.
    previous_generator: Option<Box<dyn Generator>>,
    /// An address has been expanded with the manifest.
    is_proven: bool,
    pub earlier: EarlierManifests,
    by_ip: BTreeMap<IpAddr, Expanded>,
    /// These are to be expanded, for the first time or again.
    stale: BTreeSet<IpAddr>,
    /// The node's passthrough listeners with the filter chains for ClusterIPs.
    pub passthrough: Local,
    /// The first failure that has not been reported.
    pub warning: Option<SessionWarning>,
}

impl Expansions {
    pub fn new(new_generator: NewGenerator) -> Expansions {
        Expansions {
            new_generator,
            manifest: None,
            generator: None,
            previous_generator: None,
            is_proven: false,
            earlier: EarlierManifests::default(),
            by_ip: BTreeMap::new(),
            stale: BTreeSet::new(),
            passthrough: Local::new(),
            warning: None,
        }
    }

    pub fn clear(&mut self) {
        *self = Expansions::new(self.new_generator);
    }

    pub fn manifest(&self) -> Option<&Manifest> {
        self.manifest.as_ref()
    }

    pub fn set_manifest(&mut self, manifest: Manifest) {
        self.previous_generator = self.previous_generator.take().or(self.generator.take());
        self.generator = guarded(|| (self.new_generator)(&manifest));
        let previous = self.manifest.replace(manifest);
        if self.by_ip.values().all(|expanded| expanded.error.is_none()) {
            if self.is_proven || self.earlier.proven.is_none() {
                self.earlier.proven.clone_from(&previous);
            }
            self.earlier.faultless = previous;
        }
        self.is_proven = false;
        self.invalidate(|_, _| true);
    }

    pub fn get(&self, ip: IpAddr) -> Option<&Expanded> {
        self.by_ip.get(&ip)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&IpAddr, &Expanded)> {
        self.by_ip.iter()
    }

    pub fn services(&self) -> impl Iterator<Item = &String> {
        let all = self.by_ip.values().flat_map(|expanded| &expanded.services);
        all.filter(|service| *service != EVERY_SERVICE)
    }

    pub fn stale(&self) -> &BTreeSet<IpAddr> {
        &self.stale
    }

    pub fn has_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    /// Keeps an address expanded for as long as the catalogue has it.
    pub fn add(&mut self, ip: IpAddr) {
        if !self.by_ip.contains_key(&ip) {
            self.stale.insert(ip);
        }
    }

    /// Adds an address with a `copy` of the node's outbound, in case it cannot be generated.
    pub fn adopt(&mut self, socket: SocketAddr, mut copy: Outbounds) {
        let expanded = self.by_ip.entry(socket.ip()).or_default();
        copy.add(&expanded.outbounds, |_, held| held.socket != Some(socket));
        expanded.outbounds = copy;
        expanded.adopted.insert(socket);
        self.stale.insert(socket.ip());
    }

    fn invalidate(&mut self, is_affected: impl Fn(&IpAddr, &Expanded) -> bool) {
        let affected = self
            .by_ip
            .iter()
            .filter(|(ip, expanded)| is_affected(ip, expanded));
        self.stale.extend(affected.map(|(ip, _)| *ip));
    }

    pub fn on_rows_changed(&mut self, services: &BTreeSet<String>, addresses: &BTreeSet<IpAddr>) {
        self.invalidate(|ip, expanded| {
            // A panic does not say which rows were read.
            let has_panicked = matches!(expanded.error, Some(GeneratorError::Panicked));
            services.contains(EVERY_SERVICE)
                || addresses.contains(ip)
                || !expanded.services.is_disjoint(services)
                || (has_panicked && !services.is_empty())
        });
    }

    pub fn on_node_listeners_changed(&mut self) {
        self.previous_generator = None;
        self.invalidate(|_, expanded| expanded.awaits_node);
    }

    /// Adds the chains for ClusterIPs to the node's `listeners`. The addresses whose connections
    /// Envoy still cannot hold are expanded without a use.
    pub fn hold(
        &mut self,
        listeners: &BTreeMap<Name, Held>,
        catalogue: &Catalogue,
        node_sockets: &BTreeSet<SocketAddr>,
    ) {
        let add_chains = |generator: &mut Option<Box<dyn Generator>>| {
            let mut passthrough = Local::new();
            for (name, held) in listeners.iter().filter(|(_, held)| held.needs.is_none()) {
                let hold = || {
                    generator
                        .as_mut()?
                        .hold_cluster_ips(name, &held.body, catalogue.directory())
                };
                if let Some(listener) = guarded(hold).flatten() {
                    passthrough.insert(name.clone(), Held::of(&listener));
                }
            }
            passthrough
        };
        if self.manifest.is_none() {
            return;
        }
        self.passthrough = add_chains(&mut self.generator);
        let mut previous = self.previous_generator.take();
        if self.passthrough.is_empty() {
            self.passthrough = add_chains(&mut previous);
            self.previous_generator = previous.filter(|_| !self.passthrough.is_empty());
        }
        let Some(generator) = self.previous_generator.as_ref().or(self.generator.as_ref()) else {
            return;
        };
        let is_unheld = |port: &SocketAddr| !node_sockets.contains(port) && !generator.holds(*port);
        let unheld = guarded(|| catalogue.ports().filter(is_unheld).collect::<Vec<_>>());
        for address in unheld.into_iter().flatten() {
            self.add(address.ip());
        }
    }

    /// Expands some of the stale addresses.
    pub fn step(&mut self, catalogue: &Catalogue, node_sockets: &BTreeSet<SocketAddr>) {
        for _ in 0..MAX_PER_STEP {
            let Some(ip) = self.stale.pop_first() else {
                return;
            };
            let before = self.by_ip.remove(&ip).unwrap_or_default();
            if catalogue.has(ip) {
                let after = self.expand(ip, before, catalogue, node_sockets);
                tracing::debug!(
                    target: LOG_TARGET,
                    %ip,
                    listeners = ?after.outbounds.listeners.keys(),
                    error = after.error.as_ref().map(tracing::field::display),
                    "generated a service from the catalogue"
                );
                if let Some(error) = &after.error
                    && self.warning.is_none()
                {
                    let error = error.to_string();
                    self.warning = Some(SessionWarning::CannotGenerate { ip, error });
                }
                self.is_proven |= after.error.is_none() && !after.outbounds.listeners.is_empty();
                self.by_ip.insert(ip, after);
            }
        }
    }

    fn expand(
        &self,
        ip: IpAddr,
        mut before: Expanded,
        catalogue: &Catalogue,
        node_sockets: &BTreeSet<SocketAddr>,
    ) -> Expanded {
        let expansion = self.generator.as_ref().and_then(|generator| {
            guarded(|| generator.expand(&catalogue.replica, catalogue.directory(), ip))
        });
        let Some(expansion) = expansion else {
            return self.recover(ip, before, GeneratorError::Panicked, catalogue);
        };
        let mut outbounds = match expansion.resources {
            Ok(generated) => Outbounds::of(&generated),
            Err(error) => {
                before.services = expansion.services;
                return self.recover(ip, before, GeneratorError::Failed(error), catalogue);
            }
        };
        let generated = outbounds.listeners.len();
        let is_awaited = |port| {
            expansion.left_to_node.contains(&port)
                && !node_sockets.contains(&port)
                && !before.adopted.contains(&port)
        };
        outbounds.add(&before.outbounds, |_, held| {
            held.socket.is_some_and(is_awaited)
        });
        Expanded {
            awaits_node: outbounds.listeners.len() > generated,
            outbounds,
            error: None,
            services: expansion.services,
            adopted: BTreeSet::new(),
        }
    }

    /// An address keeps what it has, as a proxy does when its generation fails on a node. For the
    /// same reason, a first use gets what it would have got before the manifest that fails.
    fn recover(
        &self,
        ip: IpAddr,
        mut kept: Expanded,
        error: GeneratorError,
        catalogue: &Catalogue,
    ) -> Expanded {
        kept.error = Some(error);
        kept.services.extend(catalogue.directory().services_at(ip));
        if kept.outbounds.listeners.is_empty() {
            let expand = |manifest| {
                (self.new_generator)(manifest).expand(&catalogue.replica, catalogue.directory(), ip)
            };
            let mut earlier = self.earlier.faultless.iter().chain(&self.earlier.proven);
            let generated =
                earlier.find_map(|manifest| guarded(|| expand(manifest))?.resources.ok());
            kept.outbounds = Outbounds::of(&generated.unwrap_or_default());
        }
        kept
    }

    pub fn save(&self) -> Vec<SavedExpansion> {
        let all: BTreeSet<&IpAddr> = self.by_ip.keys().chain(&self.stale).collect();
        let nothing = Expanded::default();
        let save = |ip: &IpAddr| {
            let expanded = self.get(*ip).unwrap_or(&nothing);
            SavedExpansion {
                ip: ip.to_string(),
                resources: expanded.outbounds.save(),
                services: expanded.services.iter().cloned().collect(),
                is_current: expanded.is_current() && !self.stale.contains(ip),
            }
        };
        all.into_iter().map(save).collect()
    }

    /// Undoes [`Expansions::save`] after the manifest has been set. The previous program's results
    /// stay if this one's generator is not the node's, because they may be the node's.
    pub fn restore(&mut self, saved: Vec<SavedExpansion>, earlier: EarlierManifests) {
        let Some(manifest) = &self.manifest else {
            return;
        };
        self.earlier = earlier;
        for one in saved {
            let Ok(ip) = one.ip.parse() else { continue };
            let expanded = Expanded {
                outbounds: Outbounds::restore(one.resources),
                services: one.services.into_iter().collect(),
                ..Expanded::default()
            };
            self.by_ip.insert(ip, expanded);
            if one.is_current && manifest.generator != GENERATOR {
                self.stale.remove(&ip);
            } else {
                self.stale.insert(ip);
            }
        }
    }
}
