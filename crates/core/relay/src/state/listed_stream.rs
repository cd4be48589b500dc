//! The subscriptions to the listed addresses and to their template, and what the relay says of
//! them.
//!
//! A node that does not know them is not asked, and the relay keeps what it has. So a sidecar that
//! moves to a node of 0.6.0 during an upgrade goes on calling with mTLS.

use super::{LoadProgress, RelayState, expansions::Outbounds, held::Held};
use crate::wire::{Request, Response};
use ikada_envoy::last_known::AssignedEndpoints;
use ikada_first_use::listed::{PAGES_TYPE, TEMPLATE_TYPE};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

/// What one stream to the control plane does about the listed addresses.
#[derive(Default)]
pub struct ListedStream {
    template: ListedSubscription,
    pages: ListedSubscription,
}

#[derive(Default)]
struct ListedSubscription {
    is_sent: bool,
    has_response: bool,
    /// The nonce of the last response.
    unanswered: Option<String>,
}

impl ListedSubscription {
    fn request(
        &mut self,
        type_url: &str,
        versions: impl FnOnce() -> BTreeMap<String, String>,
        may_ack: bool,
    ) -> Option<Request> {
        let mut request = Request::default();
        if std::mem::replace(&mut self.is_sent, true) {
            request.nonce = self.unanswered.take_if(|_| may_ack)?;
        } else {
            request.subscribe.push("*".to_owned());
            request.initial_versions = versions();
        }
        type_url.clone_into(&mut request.type_url);
        Some(request)
    }
}

impl RelayState {
    /// The response headers have said that the control plane knows listed addresses. A proxy that
    /// cannot hold connections asks only so that it loses those that it has.
    pub(crate) fn on_listed_known(&mut self, holds_connections: bool) {
        if let Some(upstream) = &mut self.upstream
            && (holds_connections || !self.listed.is_empty())
        {
            upstream.listed = Some(ListedStream::default());
        }
    }

    fn listed_stream(&self) -> Option<&ListedStream> {
        self.upstream.as_ref()?.listed.as_ref()
    }

    pub(super) fn on_listed_response(&mut self, mut response: Response) {
        let Some(stream) = self.upstream.as_mut().and_then(|it| it.listed.as_mut()) else {
            return;
        };
        let is_template = response.type_url == TEMPLATE_TYPE;
        let subscription = if is_template {
            &mut stream.template
        } else {
            &mut stream.pages
        };
        subscription.has_response = true;
        subscription.unanswered = Some(response.nonce);
        self.listed.is_known |= stream.template.has_response && stream.pages.has_response;

        if response.resources.is_empty() && response.removed.is_empty() {
            return;
        }
        let outcome = if is_template {
            let changed = self.listed.set_template(response.resources.pop());
            changed.map(|has_changed| self.outdated.merged |= has_changed)
        } else {
            self.listed
                .apply_pages(response.resources, &response.removed)
        };
        if let Err(error) = outcome {
            self.catalogue.error = Some(error);
        }
        self.address_revision += 1;
    }

    /// An ACK says that the next connection to an address gets what the response has said.
    pub(super) fn listed_requests(&mut self) -> Vec<Request> {
        if self.listed_stream().is_none() || self.node.is_empty() || self.catalogue.error.is_some()
        {
            return Vec::new();
        }
        let has_unanswered = self.listed_stream().is_some_and(|stream| {
            stream.template.unanswered.is_some() || stream.pages.unanswered.is_some()
        });
        let is_applied = has_unanswered && self.is_settled();
        let is_in_force = is_applied && self.is_in_firewall();

        let Some(stream) = self.upstream.as_mut().and_then(|it| it.listed.as_mut()) else {
            return Vec::new();
        };
        let listed = &self.listed;
        let template =
            stream
                .template
                .request(TEMPLATE_TYPE, || listed.template_versions(), is_applied);
        let pages = stream
            .pages
            .request(PAGES_TYPE, || listed.page_versions(), is_in_force);
        template.into_iter().chain(pages).collect()
    }

    /// Whether a new Envoy has to wait with its listeners. It would otherwise pass its first calls
    /// by address as plain text.
    pub(super) fn awaits_listed(&self) -> bool {
        !self.listed.is_known && self.listed_stream().is_some() && self.listeners.is_starting()
    }

    /// Whether a listener of the node or an outbound of the catalogue has the address.
    fn has_ordinary_listener(&self, address: SocketAddr) -> bool {
        self.node_sockets.contains(&address) || self.catalogue.has_port(address)
    }

    /// The addresses that the proxy calls by a listener of their own.
    pub(super) fn listed_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.listed.addresses();
        all.filter(|address| !self.node_sockets.contains(address))
    }

    /// Whether a held connection to this address is a call by address.
    pub fn is_listed(&self, address: SocketAddr) -> bool {
        self.listed.had(address) && !self.has_ordinary_listener(address)
    }

    /// Whether the mesh has calls by address.
    pub fn has_listed(&self) -> bool {
        !self.listed.is_empty()
    }

    /// Whether `ip` lists each port of these virtual IPs, under an identity that a call to it
    /// would accept. The instance may be the proxy itself, and need not be ready.
    pub fn leads_to(&self, virtual_ips: &[IpAddr], ip: IpAddr) -> bool {
        let mut listeners = self.listeners.iter().filter_map(|(_, held)| {
            let socket = held.socket.filter(|it| virtual_ips.contains(&it.ip()))?;
            Some(self.accepts_owner(held, SocketAddr::new(ip, socket.port())))
        });
        listeners.next() == Some(true) && listeners.all(|accepts| accepts)
    }

    /// Whether these virtual IPs lead only to services of this zone that have neither an endpoint
    /// nor a listed address. So it is before their first machine has joined, and after the last has
    /// left. A service whose instances are down is not vacant.
    pub fn is_vacant(&self, virtual_ips: &[IpAddr]) -> bool {
        let listeners = self.listeners.iter().map(|(_, held)| held);
        let names = listeners
            .filter(|held| held.socket.is_some_and(|it| virtual_ips.contains(&it.ip())))
            .flat_map(Held::strings);

        // A listener also names the clusters of its logs and traces, which have no assignment.
        let mut services = names.filter_map(|name| {
            let cluster = self.clusters.get(name)?;
            let assignment = self.endpoints.get(cluster.endpoints.as_ref()?);
            let endpoints = assignment.and_then(|it| AssignedEndpoints::read(&it.body));
            let identities = cluster.strings().filter(|it| it.starts_with("spiffe://"));
            Some(
                endpoints == Some(AssignedEndpoints::Empty)
                    && !self.listed.may_have_instance(name, identities),
            )
        });
        services.next() == Some(true) && services.all(|is_vacant| is_vacant)
    }

    fn accepts_owner(&self, listener: &Held, address: SocketAddr) -> bool {
        let identities = self.listed.identities_at(address);
        let clusters = listener
            .strings()
            .filter_map(|name| self.clusters.get(name));
        let mut strings = clusters.flat_map(Held::strings);
        strings.any(|text| identities.contains(text))
    }

    /// Gives Envoy the listener of an address. The pages may be behind those of another Envoy.
    pub(crate) fn use_listed(&mut self, address: SocketAddr) {
        self.listed.begin_use(address);
    }

    /// How far an address in use is before it has a listener.
    pub(super) fn listed_progress(&self, address: SocketAddr) -> LoadProgress {
        if !self.listed.is_in_use(address)
            || self.by_address.contains_key(&address)
            || self.has_ordinary_listener(address)
        {
            LoadProgress::Absent
        } else if self.listeners.envoy.is_none() || !self.listed.is_known {
            LoadProgress::Unknown
        } else {
            LoadProgress::Pending
        }
    }

    /// The addresses that are no longer listed, and keep a listener for their open connections.
    pub fn withdrawn_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.listed.withdrawn()
    }

    /// Envoy has no connection to these withdrawn addresses.
    pub(crate) fn on_withdrawn_idle(&mut self, addresses: &[SocketAddr]) {
        for address in addresses {
            self.outdated.merged |= self.listed.end_use(*address);
        }
    }

    pub(super) fn generate_calls(&mut self) {
        if self.is_complete() && self.listed.has_stale() {
            let warning = self.listed.generate();
            self.expansions.warning = self.expansions.warning.take().or(warning);
            self.outdated.merged = true;
        }
    }

    /// Adds the calls by address. Envoy rejects two listeners on one address, so any other wins.
    pub(super) fn add_calls(&self, local: &mut Outbounds) {
        let generated: BTreeSet<_> = local.listeners.values().map(|held| held.socket).collect();
        for call in self.listed.calls() {
            local.add(call, |_, held| {
                let is_taken = |socket| self.has_ordinary_listener(socket);
                !generated.contains(&held.socket) && !held.socket.is_some_and(is_taken)
            });
        }
    }
}
