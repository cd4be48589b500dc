//! Joins what the node has sent with what is generated here, and decides what Envoy needs of it.

use super::{
    RelayState,
    catalogue::{Changes, ManifestChange},
    expansions::Outbounds,
    held::{Held, Name},
};
use ikada_first_use::Needs;
use std::{
    collections::BTreeSet,
    mem::take,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// What [`RelayState::refresh`] has to derive again.
#[derive(Default)]
pub struct Outdated {
    pub node_listeners: bool,
    /// The addresses whose connections Envoy holds.
    detour: bool,
    pub merged: bool,
}

impl RelayState {
    pub(super) fn on_catalogue_changed(&mut self, changes: Changes) {
        self.expansions
            .on_rows_changed(&changes.services, &changes.addresses);
        match changes.manifest {
            ManifestChange::None if changes.addresses.is_empty() => return,
            ManifestChange::None => {}
            ManifestChange::Replaced(manifest) => self.expansions.set_manifest(manifest),
            ManifestChange::Removed => self.expansions.clear(),
        }
        for ip in self.in_use.iter().filter(|ip| self.catalogue.has(**ip)) {
            self.expansions.add(*ip);
        }
        self.address_revision += 1;
        self.outdated.detour = true;
        self.outdated.merged = true;
    }

    pub(crate) fn drop_catalogue(&mut self) {
        let changes = self.catalogue.clear();
        self.on_catalogue_changed(changes);
    }

    /// Takes over the listeners that the node leaves to the catalogue, if Envoy has them. One that
    /// was loaded without a first use may have connections too.
    pub(super) fn adopt(&mut self, removed: &[String]) {
        for name in removed {
            if self.listeners.slot(name).is_some()
                && let Some((name, listener)) = self.listeners.held.get_key_value(name.as_str())
                && let Some(socket) = listener.socket
                && self.catalogue.has_port(socket)
            {
                let copy = self.copy_outbound(name, listener, socket);
                self.expansions.adopt(socket, copy);
            }
        }
    }

    /// Copies a listener of the node with its clusters and their endpoints.
    fn copy_outbound(&self, name: &Name, listener: &Held, socket: SocketAddr) -> Outbounds {
        let mut marked = listener.clone();
        if marked.needs.is_none() {
            let clusters = listener
                .strings()
                .filter(|text| self.clusters.held.contains_key(*text));
            marked.needs = Some(Box::new(Needs {
                addresses: vec![socket.to_string()],
                clusters: clusters.map(str::to_owned).collect(),
                secrets: Vec::new(),
            }));
        }
        let mut copy = Outbounds::default();
        for name in marked.clusters() {
            let Some(cluster) = self.clusters.get(name) else {
                continue;
            };
            copy.clusters
                .insert(name.as_str().into(), Arc::new(cluster.clone()));
            if let Some(name) = &cluster.endpoints
                && let Some(endpoints) = self.endpoints.get(name)
            {
                copy.endpoints
                    .insert(name.clone(), Arc::new(endpoints.clone()));
            }
        }
        copy.listeners.insert(name.clone(), Arc::new(marked));
        copy
    }

    /// Whether more calls of [`RelayState::poll`] are needed before anything is sent. Nothing is
    /// generated before the node's listeners are known, because Envoy takes its first ones for all.
    pub fn is_generating(&self) -> bool {
        self.is_complete() && self.expansions.has_stale()
    }

    /// The addresses that cannot be generated, and that the node does not generate either.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (IpAddr, String)> {
        self.expansions.iter().filter_map(|(ip, expanded)| {
            let error = expanded.error.as_ref()?;
            let mut ports = self.catalogue.ports_at(*ip);
            let address = ports.find(|port| !self.node_sockets.contains(port))?;
            Some((
                *ip,
                format!("cannot generate the outbound {address}: {error}"),
            ))
        })
    }

    pub(super) fn refresh(&mut self) {
        if take(&mut self.outdated.node_listeners) {
            self.node_sockets = self
                .listeners
                .held
                .values()
                .filter_map(|held| held.socket)
                .collect();
            self.expansions.on_node_listeners_changed();
            self.read_listeners_for_firewall();
            self.address_revision += 1;
            self.outdated.detour = true;
            self.outdated.merged = true;
        }
        if self.is_complete() && take(&mut self.outdated.detour) {
            self.expansions
                .hold(&self.listeners.held, &self.catalogue, &self.node_sockets);
        }
        if self.is_generating() {
            self.expansions.step(&self.catalogue, &self.node_sockets);
            self.outdated.merged = true;
        }
        self.generate_calls();
        if !self.is_generating() && take(&mut self.outdated.merged) {
            self.revision += 1;
            self.need_endpoints();
            self.merge();
            self.need_listeners();
            self.need_clusters();
            self.need_secrets();
        }
    }

    fn need_endpoints(&mut self) {
        let clusters = self.clusters.held.values();
        self.endpoints
            .set_needed(clusters.filter_map(|held| held.endpoints.clone()).collect());
        self.endpoints.limit_to_needed(self.has_catalogue());
    }

    fn merge(&mut self) {
        let mut local = Outbounds {
            listeners: self.expansions.passthrough.clone(),
            ..Outbounds::default()
        };
        let is_free = |name: &str, held: &Held| {
            !self.listeners.held.contains_key(name)
                && held
                    .socket
                    .is_none_or(|socket| !self.node_sockets.contains(&socket))
        };
        // Addresses can share a cluster, which must not stay old because one of them has failed.
        let mut all: Vec<_> = self
            .expansions
            .iter()
            .map(|(_, expanded)| expanded)
            .collect();
        all.sort_by_key(|expanded| !expanded.is_current());
        for expanded in all {
            local.add(&expanded.outbounds, is_free);
            // A node that has waited long for an ACK sends a listener ahead of its clusters.
            let names = expanded.outbounds.listeners.keys();
            for listener in names.filter_map(|name| self.listeners.held.get(name)) {
                local.add_clusters(&expanded.outbounds, listener);
            }
        }
        self.add_calls(&mut local);
        local
            .clusters
            .retain(|name, _| !self.clusters.held.contains_key(name));
        // A cluster of the node uses the generated endpoints until its own have arrived.
        local.endpoints.retain(|name, _| {
            !self.endpoints.needed.contains(name) || !self.endpoints.held.contains_key(name)
        });
        self.listeners.set_local(local.listeners);
        self.clusters.set_local(local.clusters);
        self.endpoints.set_local(local.endpoints);
    }

    fn need_listeners(&mut self) {
        self.by_address.clear();
        let mut needed = BTreeSet::new();
        for (name, held) in self.listeners.iter() {
            let listed = held
                .socket
                .filter(|socket| self.catalogue.has_port(*socket));
            for address in held.addresses.iter().copied().chain(listed) {
                self.by_address.insert(address, name.clone());
                let is_expanded = self.expansions.get(address.ip()).is_some();
                if is_expanded
                    || self.listeners.is_local(name)
                    || self.in_use.contains(&address.ip())
                {
                    needed.insert(name.clone());
                }
            }
        }
        self.listeners.set_needed(needed);
    }

    fn need_secrets(&mut self) {
        let resources = self.clusters.iter().chain(self.listeners.iter());
        let mut secrets: BTreeSet<&String> =
            resources.flat_map(|(_, held)| held.secrets()).collect();
        if let Some(manifest) = self.expansions.manifest() {
            secrets.extend(&manifest.secrets);
        }
        secrets.extend(self.listed.secrets());
        self.secrets.set_needed(
            secrets
                .into_iter()
                .map(|name| name.as_str().into())
                .collect(),
        );
    }
}
