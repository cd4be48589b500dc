//! A sidecar that has used every address, and that does again only what it is told has changed.

use ikada_envoy::{
    Generated,
    catalogue::{Directory, Expander, Expansion},
    type_urls::{CLUSTER, ENDPOINT, LISTENER},
};
use ikada_first_use::{
    catalogue::{EVERY_SERVICE, Manifest, Page, Replica, TYPE_URL, Table},
    unmark,
};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

/// What Envoy has, by type and name.
pub type Configuration = BTreeMap<(&'static str, Arc<str>), Vec<u8>>;

pub fn without_marks<'a>(resources: impl IntoIterator<Item = &'a Generated>) -> Configuration {
    let entry = |resource: &Generated| {
        let body = unmark(&resource.bytes).map_or(&*resource.bytes, |(body, _)| body);
        ((resource.type_url, resource.name.clone()), body.to_vec())
    };
    resources.into_iter().map(entry).collect()
}

#[derive(Default)]
pub struct Sidecar {
    pub manifest: Option<Manifest>,
    pub directory: Directory,
    /// What the node has generated.
    own: Vec<Generated>,
    replica: Replica,
    expansions: BTreeMap<IpAddr, Expansion>,
}

impl Sidecar {
    pub fn take_resources(&mut self, mut resources: Vec<Generated>) {
        let manifest = resources.pop_if(|last| last.type_url == TYPE_URL);
        let manifest = manifest.map(|manifest| Manifest::decode(manifest.bytes).unwrap());
        if manifest != self.manifest {
            self.expansions.clear();
        }
        self.manifest = manifest;
        self.own = resources;
    }

    pub fn take_pages(&mut self, pages: &[Arc<Page>]) {
        let versions = self.replica.versions();
        let mut held: BTreeMap<_, _> = versions
            .map(|(name, version)| (name.to_owned(), version))
            .collect();
        for page in pages {
            let version = held.remove(&**page.name());
            if version != Some(page.version()) {
                let change = version.and_then(|version| page.since(version));
                let body = change.as_ref().unwrap_or(page.whole());
                let services = self
                    .replica
                    .apply(page.name(), page.version(), body)
                    .unwrap();
                self.forget(page.name(), &services);
            }
        }
        for name in held.keys() {
            let services = self.replica.remove(name);
            self.forget(name, &services);
        }
    }

    fn forget(&mut self, page: &str, services: &BTreeSet<String>) {
        if Table::of_page(page) == Some(Table::Addresses) {
            let changed = self.directory.update(&self.replica, page).unwrap();
            self.expansions.retain(|ip, _| !changed.contains(ip));
        }
        self.expansions.retain(|_, expansion| {
            !services.contains(EVERY_SERVICE) && expansion.services.is_disjoint(services)
        });
    }

    pub fn expand(&self, ip: &str) -> Expansion {
        let expander = Expander::new(self.manifest.as_ref().unwrap());
        expander.expand(&self.replica, &self.directory, ip.parse().unwrap())
    }

    /// The services that it would report.
    pub fn services(&self) -> BTreeSet<String> {
        let all = self.expansions.values();
        all.flat_map(|expansion| expansion.services.clone())
            .collect()
    }

    /// What Envoy gets, and how many of those listeners the sidecar has generated.
    pub fn configuration(&mut self) -> (Configuration, usize) {
        let mut all = without_marks(&self.own);
        let Some(manifest) = &self.manifest else {
            return (all, 0);
        };
        let mut expander = Expander::new(manifest);
        for own in self.own.iter().filter(|own| own.type_url == LISTENER) {
            let holding = expander.hold_cluster_ips(&own.name, &own.bytes, &self.directory);
            all.extend(without_marks(&holding));
        }
        let mut listeners = 0;
        for port in self.directory.ports() {
            let ip = port.address.ip();
            let expand = || expander.expand(&self.replica, &self.directory, ip);
            let resources = self
                .expansions
                .entry(ip)
                .or_insert_with(expand)
                .resources
                .as_ref()
                .unwrap();
            for (key, body) in without_marks(resources) {
                let is_cluster = |own: &Generated| own.type_url == CLUSTER && own.name == key.1;
                if all.contains_key(&key) || key.0 == ENDPOINT && self.own.iter().any(is_cluster) {
                    continue;
                }
                listeners += usize::from(key.0 == LISTENER);
                all.insert(key, body);
            }
        }
        (all, listeners)
    }
}
