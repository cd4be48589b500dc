//! What a builtin gateway listens on, and which routes each of its host names gets.

mod connections;
pub mod cross_mesh;
mod direct;
pub mod hostname;
mod legacy_routes;
mod table;

use crate::{
    budget,
    rules::{InboundKey, ListenerKey},
};
pub use connections::{CONNECTION_KINDS, Candidates};
pub use direct::direct_backend;
use ikada_model::{
    Dataplane, Kind, Tags,
    kinds::mesh_gateway::{self, MeshGateway, Protocol},
};
pub use legacy_routes::{hosts_of_gateway_routes, rules_of_gateway_route, selects};
use std::collections::BTreeMap;
pub use table::{Entry, Host, HostRank, PrefixRoutes, Rule, ordered, ordered_with};

/// A listener of a MeshGateway on one Dataplane.
pub struct Listener<'a> {
    /// The MeshGateway that has it.
    pub gateway: &'a MeshGateway,
    /// The listener as it was written.
    pub spec: &'a mesh_gateway::Listener,
    /// The key under which policies have rules for it.
    pub key: ListenerKey,
    /// The tags of the Dataplane, overridden by those of the MeshGateway and then by its own.
    pub tags: Tags,
}

/// The listeners of one port and protocol. Only HTTPS and TLS can share a port, and then become one
/// listener of Envoy together.
pub struct Port<'a> {
    /// Its address and number.
    pub key: InboundKey,
    /// The protocol of all its listeners.
    pub protocol: Protocol,
    /// The most exact host name comes first.
    pub listeners: Vec<Listener<'a>>,
    /// The host names of the TLS listeners that share an HTTPS port.
    tls_hostnames: Vec<String>,
}

/// The most bytes of tags that the listeners of one gateway may have together. Each has a copy of
/// the tags of the MeshGateway and the Dataplane.
const MAX_TAG_BYTES: usize = 16 << 20;

/// The listeners of a MeshGateway on a Dataplane, in the order in which they were written.
///
/// Listeners with too many tags exceed any budget, so the gateway's generation fails. A caller
/// without a budget gets none of them.
pub fn listeners<'a>(
    gateway: &'a MeshGateway,
    dataplane: &Dataplane,
) -> impl Iterator<Item = Listener<'a>> {
    let shared = weight_of_shared_tags(gateway, dataplane);
    let fits = gateway
        .listeners()
        .iter()
        .map(|spec| shared + budget::weight_of_tags(&spec.tags))
        .sum::<usize>()
        <= MAX_TAG_BYTES;
    if !fits {
        budget::for_kind(Kind::MeshGateway, || budget::bytes(usize::MAX));
    }
    gateway
        .listeners()
        .iter()
        .filter(move |_| fits)
        .map(|spec| listener(gateway, dataplane, spec))
}

fn weight_of_shared_tags(gateway: &MeshGateway, dataplane: &Dataplane) -> usize {
    dataplane
        .networking
        .gateway
        .iter()
        .map(|own| &own.tags)
        .chain([&gateway.tags])
        .map(budget::weight_of_tags)
        .sum()
}

fn listener<'a>(
    gateway: &'a MeshGateway,
    dataplane: &Dataplane,
    spec: &'a mesh_gateway::Listener,
) -> Listener<'a> {
    let networking = &dataplane.networking;
    let own = networking.gateway.iter().flat_map(|g| &g.tags);
    let tags: Tags = own
        .chain(&gateway.tags)
        .chain(&spec.tags)
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    let hostname = if spec.hostname.is_empty() {
        hostname::ANY
    } else {
        &spec.hostname
    }
    .to_owned();
    Listener {
        gateway,
        spec,
        tags,
        key: ListenerKey {
            listener: InboundKey {
                address: networking.address.clone(),
                port: spec.port,
            },
            hostname,
        },
    }
}

/// The same by port, in ascending order. HTTPS comes before TLS.
pub fn ports<'a>(gateway: &'a MeshGateway, dataplane: &Dataplane) -> Vec<Port<'a>> {
    let mut ports: BTreeMap<(u32, bool), Port<'a>> = BTreeMap::new();
    for listener in listeners(gateway, dataplane) {
        budget::bytes(size_of::<Listener<'_>>() + budget::weight_of_tags(&listener.tags));
        let new = || Port {
            key: listener.key.listener.clone(),
            protocol: listener.spec.protocol,
            listeners: Vec::new(),
            tls_hostnames: Vec::new(),
        };
        ports
            .entry((listener.spec.port, listener.spec.protocol == Protocol::Tls))
            .or_insert_with(new)
            .listeners
            .push(listener);
    }
    for port in ports.values_mut() {
        port.listeners.sort_by(|a, b| {
            hostname::exactness(&a.key.hostname).cmp(&hostname::exactness(&b.key.hostname))
        });
        // An empty host name and `*` pass validation side by side, and Envoy rejects two filter
        // chains for the same name.
        port.listeners
            .dedup_by(|a, b| a.key.hostname == b.key.hostname);
    }
    let mut all: Vec<Port<'a>> = Vec::new();
    for port in ports.into_values() {
        if let Some(https) = all.last_mut().filter(|last| last.key == port.key) {
            https.tls_hostnames = port.hostnames().map(str::to_owned).collect();
        }
        all.push(port);
    }
    all
}

impl<'a> Port<'a> {
    /// The host names of its listeners, and of the TLS listeners that take clients away from them.
    pub fn hostnames(&self) -> impl Iterator<Item = &str> {
        let own = self.listeners.iter().map(|one| &one.key.hostname);
        own.chain(&self.tls_hostnames).map(String::as_str)
    }

    /// Whether it routes requests rather than connections.
    pub fn is_http(&self) -> bool {
        matches!(self.protocol, Protocol::Http | Protocol::Https)
    }

    /// Whether its clients are proxies of other meshes. One such listener decides, so that none is
    /// ever served in plain text.
    pub fn is_cross_mesh(&self) -> bool {
        self.listeners.iter().any(|l| l.spec.cross_mesh)
    }

    /// Whether the server name of a TLS client chooses among its listeners.
    pub fn has_server_names(&self) -> bool {
        matches!(self.protocol, Protocol::Https | Protocol::Tls) && !self.is_cross_mesh()
    }

    /// The listeners of each filter chain.
    pub fn chains(&self) -> impl Iterator<Item = &[Listener<'a>]> {
        self.listeners.chunks(if self.has_server_names() {
            1
        } else {
            self.listeners.len().max(1)
        })
    }

    /// Whether its connections begin with a header of the PROXY protocol.
    pub fn has_proxy_protocol(&self) -> bool {
        self.listeners.iter().any(|l| l.spec.proxy_protocol)
    }

    /// The most connections that it accepts at a time.
    pub fn connection_limit(&self) -> Option<u32> {
        self.listeners
            .iter()
            .filter_map(|l| l.spec.resources)
            .map(|r| r.connection_limit)
            .find(|limit| *limit > 0)
    }
}
