//! What the firewall of a sidecar with the scope `mesh` has to redirect, as its listeners say it.
//!
//! A listener that does not bind gets connections only by redirection. What no such listener shows
//! is in the metadata of the outbound passthrough listener for IPv4. That is there only if the node
//! is certain, so without it all outgoing connections are redirected.

use crate::{
    ADMITTED_CHAIN,
    context::{Generated, type_urls},
    view::ProxyView,
    wire::{encode::version, json, proto::string_struct, resources::ResourceSet},
};
use envoy_types::pb::{
    envoy::config::{
        core::v3::{Address, Metadata, TrafficDirection, address, socket_address::PortSpecifier},
        listener::v3::AdditionalAddress,
    },
    google::protobuf::{BoolValue, Struct, value::Kind},
};
use ikada_message::message;
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
};

/// Its value is [`LEFT_ALONE`] if no policy restricts or changes calls to the outside.
const OUTSIDE_KEY: &str = "io.ikada.outside";
const LEFT_ALONE: &str = "leftAlone";
const PATCHED: &str = "patched";
/// Its value has the ports on which inbounds call the application in 127.0.0.0/8, with commas.
const LOOPBACK_KEY: &str = "io.ikada.loopback_ports";
const VALUE: &str = "value";

/// What one listener needs of the firewall.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ListenerInterception {
    pub inbound_ports: Vec<u16>,
    /// The inbound ports that accept plain text at most from the addresses that a permission names.
    pub strict_ports: Vec<u16>,
    pub loopback_ports: Vec<u16>,
    pub destinations: Vec<SocketAddr>,
    /// The connections that no other listener takes need not pass Envoy.
    pub leaves_outside_alone: bool,
}

/// The fields of a `Listener` that say which connections it gets.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ListenerHead {
    #[prost(message, optional, tag = "2")]
    pub address: Option<Address>,
    #[prost(int32, tag = "16")]
    traffic_direction: i32,
    #[prost(message, optional, tag = "26")]
    pub bind_to_port: Option<BoolValue>,
    #[prost(message, repeated, tag = "33")]
    pub additional_addresses: Vec<AdditionalAddress>,
}

/// The field `metadata` of a `Listener`.
#[derive(Clone, PartialEq, Message)]
struct ListenerMetadata {
    #[prost(message, optional, tag = "6")]
    metadata: Option<Metadata>,
}

/// The filter chains of a `Listener`.
#[derive(Clone, PartialEq, Message)]
struct ListenerChains {
    #[prost(message, repeated, tag = "3")]
    filter_chains: Vec<ChainTransport>,
    #[prost(message, optional, tag = "25")]
    default_filter_chain: Option<ChainTransport>,
}

/// The name of a `FilterChain`, and whether it has a transport socket.
#[derive(Clone, PartialEq, Message)]
struct ChainTransport {
    #[prost(message, optional, tag = "6")]
    transport_socket: Option<()>,
    #[prost(string, tag = "7")]
    name: String,
}

fn accepts_plain_text(listener: &[u8]) -> bool {
    let listener = ListenerChains::decode(listener).unwrap_or_default();
    let mut chains = (listener.filter_chains.iter()).chain(&listener.default_filter_chain);
    chains.any(|chain| chain.transport_socket.is_none() && chain.name != ADMITTED_CHAIN)
}

pub(crate) fn socket_of(address: &Address) -> Option<SocketAddr> {
    let Some(address::Address::SocketAddress(socket)) = &address.address else {
        return None;
    };
    let Some(PortSpecifier::PortValue(port)) = socket.port_specifier else {
        return None;
    };
    let ip = socket.address.parse().ok()?;
    Some(SocketAddr::new(ip, port.try_into().ok()?))
}

impl ListenerHead {
    pub(crate) fn sockets(&self) -> impl Iterator<Item = SocketAddr> {
        let additional = self.additional_addresses.iter().flat_map(|it| &it.address);
        self.address.iter().chain(additional).filter_map(socket_of)
    }
}

impl ListenerMetadata {
    fn text(&self, key: &str) -> Option<&str> {
        let fields = &self.metadata.as_ref()?.filter_metadata.get(key)?.fields;
        match &fields.get(VALUE)?.kind {
            Some(Kind::StringValue(text)) => Some(text),
            _ => None,
        }
    }
}

impl ListenerInterception {
    /// Reads an encoded `Listener`. One that is malformed needs nothing.
    pub fn of(listener: &[u8]) -> ListenerInterception {
        let head = ListenerHead::decode(listener).unwrap_or_default();
        let metadata = ListenerMetadata::decode(listener).unwrap_or_default();
        let ports = metadata.text(LOOPBACK_KEY).unwrap_or_default().split(',');
        let mut needs = ListenerInterception {
            loopback_ports: ports.filter_map(|port| port.parse().ok()).collect(),
            leaves_outside_alone: metadata.text(OUTSIDE_KEY) == Some(LEFT_ALONE),
            ..ListenerInterception::default()
        };
        if head.bind_to_port.is_none_or(|binds| binds.value) {
            return needs;
        }

        let sockets = head.sockets();
        if head.traffic_direction == TrafficDirection::Inbound as i32 {
            needs.inbound_ports.extend(sockets.map(|it| it.port()));
            if !accepts_plain_text(listener) {
                needs.strict_ports.clone_from(&needs.inbound_ports);
            }
        } else {
            let canonical = sockets.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
            needs.destinations.extend(canonical);
        }
        needs
    }
}

fn listeners_in(resources: &[Generated]) -> impl Iterator<Item = ListenerInterception> {
    let listeners = resources
        .iter()
        .filter(|it| it.type_url == type_urls::LISTENER);
    listeners.map(|it| ListenerInterception::of(&it.bytes))
}

/// Whether the calls to the outside pass the Envoy of a transparent proxy with these resources.
pub fn takes_outside(resources: &[Generated]) -> bool {
    !listeners_in(resources).any(|it| it.leaves_outside_alone)
}

fn entry(key: &str, value: &str) -> (String, Struct) {
    let fields = BTreeMap::from([(VALUE.to_owned(), value.to_owned())]);
    (key.to_owned(), string_struct(&fields))
}

/// The names of the outbound passthrough listeners and of their clusters, IPv4 first.
fn passthrough_names(proxy: &ProxyView<'_>) -> [String; 2] {
    ["ipv4", "ipv6"].map(|family| proxy.naming.passthrough("outbound", family))
}

fn loopback_ports(proxy: &ProxyView<'_>) -> BTreeSet<u32> {
    let networking = &proxy.dataplane.networking;
    let inbounds = networking.inbound.iter().filter(|inbound| {
        let address = proxy.world.resolve(networking.workload_address(inbound));
        address.is_some_and(|it| it.parse().is_ok_and(|ip: Ipv4Addr| ip.is_loopback()))
    });
    inbounds.map(|inbound| inbound.workload_port()).collect()
}

/// Adds the metadata, after the policies and before the patches.
pub(crate) fn describe(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    if !proxy.context.metadata.has_mesh_scope() {
        return;
    }
    let [name, _] = passthrough_names(proxy);
    // The Mesh and MeshPassthrough keep this cluster only if every destination is allowed.
    let allows_all = set.clusters.contains_key(&name);
    let Some(item) = set.listeners.get_mut(&name) else {
        return;
    };

    let metadata = item.listener.metadata.get_or_insert_default();
    let entries = &mut metadata.filter_metadata;
    entries.extend(allows_all.then(|| entry(OUTSIDE_KEY, LEFT_ALONE)));

    let ports = Vec::from_iter(loopback_ports(proxy).iter().map(u32::to_string));
    if !ports.is_empty() {
        entries.extend([entry(LOOPBACK_KEY, &ports.join(","))]);
    }
}

/// The outbound passthrough listeners and clusters, as they were before the patches.
pub(crate) struct UnpatchedPassthrough(Vec<Generated>);

impl UnpatchedPassthrough {
    /// Returns `None` if the outside is taken anyway.
    pub(crate) fn of(proxy: &ProxyView<'_>, resources: &[Generated]) -> Option<Self> {
        if !proxy.context.metadata.has_mesh_scope() {
            return None;
        }
        let names = passthrough_names(proxy);
        let is_passthrough = |it: &&Generated| names.iter().any(|name| **name == *it.name);
        let passthrough = Vec::from_iter(resources.iter().filter(is_passthrough).cloned());
        (!takes_outside(&passthrough)).then_some(UnpatchedPassthrough(passthrough))
    }

    /// Takes the outside if the patches may change what becomes of a call to it.
    pub(crate) fn compare(&self, patched: &mut [Generated]) {
        let is_kept = |old: &Generated| patched.iter().any(|new| has_same_meaning(old, new));
        // Such a listener gets the connections to its port on every address.
        let has_wildcard = || {
            let mut destinations = listeners_in(patched).flat_map(|it| it.destinations);
            destinations.any(|it| it.ip().is_unspecified())
        };
        if self.0.iter().all(is_kept) && !has_wildcard() {
            return;
        }

        // In concatenated messages, the last entry of a map counts.
        let metadata = Some(message!(Metadata {
            filter_metadata: [entry(OUTSIDE_KEY, PATCHED)].into(),
        }));
        let correction = ListenerMetadata { metadata }.encode_to_vec();
        for resource in patched {
            if !takes_outside(std::slice::from_ref(resource)) {
                resource.bytes = [&resource.bytes[..], &correction].concat().into();
                resource.version = version(&resource.bytes);
            }
        }
    }
}

/// A patch that has found nothing to change may still have encoded the resource differently.
fn has_same_meaning(old: &Generated, new: &Generated) -> bool {
    let as_json = |it: &Generated| json::to_value(it.type_url, &it.bytes).ok();
    old.name == new.name
        && old.type_url == new.type_url
        && (old.version == new.version || as_json(old).is_some_and(|it| Some(it) == as_json(new)))
}
