//! The listed addresses of a mesh, at which a sidecar calls an instance with mTLS.
//!
//! A node keeps them in the pages of [`Table::Listed`](crate::catalogue::Table::Listed). The
//! service of a row is an address with its port, its id is the name of a Dataplane, and its value
//! is an [`Owner`]. A sidecar must know an address before its first connection, so these pages wait
//! for no batch, and also reach the proxies that have no catalogue.
//!
//! Each proxy also gets a [`CallTemplate`]. At the first connection to an address, its sidecar
//! fills in that address and its owners.
//!
//! A neighbour is another workload of the sidecar's own machine. No row has its loopback addresses,
//! which every machine has. The sidecar derives them from the rows at [`CallTemplate::local_ips`].
//!
//! Nodes and sidecars of different releases read these messages, so fields may only be added.

use crate::catalogue::Page;
use prost::Message;
use std::{net::SocketAddr, sync::Arc};

/// The feature of a sidecar that can hold the first connection to a listed address.
pub const FEATURE: &str = "feature-ikada-calls-by-address";
/// The response header of a delta ADS stream whose server knows the next two types.
pub const HEADER: &str = "ikada-listed-addresses";
/// The xDS type of the pages. A sidecar subscribes to it with `*`, and never NACKs.
pub const PAGES_TYPE: &str = "type.googleapis.com/ikada.first_use.ListedAddresses";
/// The xDS type of the [`CallTemplate`]. A sidecar subscribes to it with `*`.
pub const TEMPLATE_TYPE: &str = "type.googleapis.com/ikada.first_use.CallTemplate";
/// The name of the template, and the start of the names of all that is generated from it.
pub const NAME: &str = "by_address";

/// The name of the listener and of the cluster of an address.
pub fn call_name(address: SocketAddr) -> String {
    format!("{NAME}:{address}")
}

/// Whether this is a [`call_name`].
pub fn is_call(name: &str) -> bool {
    let address = name
        .strip_prefix(NAME)
        .and_then(|rest| rest.strip_prefix(':'));
    address.is_some_and(|address| address.parse::<SocketAddr>().is_ok())
}

/// An instance that lists an address. A floating address has several.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Owner {
    /// The name under which clients count their calls to it.
    #[prost(string, tag = "1")]
    pub statistics: String,
    /// Its certificate has one of these SPIFFE IDs.
    #[prost(string, repeated, tag = "2")]
    pub identities: Vec<String>,
    /// Its inbound also takes this port at each of its machine's [`CallTemplate::local_ips`].
    #[prost(bool, tag = "3")]
    pub is_on_local_ips: bool,
    /// Its firewall lets the clients of these networks past its sidecar. Commas separate them.
    #[prost(string, tag = "4")]
    pub excluded_clients: String,
}

/// How one proxy calls any listed address.
#[derive(Clone, PartialEq, Message)]
pub struct CallTemplate {
    /// An encoded `Listener` without an address.
    #[prost(bytes = "vec", tag = "1")]
    pub listener: Vec<u8>,
    /// An encoded `Cluster` that accepts no server.
    #[prost(bytes = "vec", tag = "2")]
    pub cluster: Vec<u8>,
    /// The encoded `Cluster` for calls to the outside, unless a policy may restrict those.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub passthrough: Option<Vec<u8>>,
    /// The secrets of the cluster, which the sidecar must hold before a first use needs them.
    #[prost(string, repeated, tag = "4")]
    pub secrets: Vec<String>,
    /// The addresses that the proxy itself lists, each with its port.
    #[prost(string, repeated, tag = "5")]
    pub own_addresses: Vec<String>,
    /// Whether IPv6 connections are redirected to the proxy.
    #[prost(bool, tag = "6")]
    pub has_ipv6: bool,
    /// The addresses of the proxy's machine, with the loopback and the unproven ones. It is empty
    /// unless the scope is `mesh`.
    #[prost(string, repeated, tag = "7")]
    pub local_ips: Vec<String>,
    /// The addresses from which the proxy's calls may come, with the likeliest one first.
    #[prost(string, repeated, tag = "8")]
    pub source_ips: Vec<String>,
    /// The zone of the proxy, and of all listed addresses.
    #[prost(string, tag = "9")]
    pub zone: String,
}

/// The listed addresses of one mesh, as a node holds them.
#[derive(Debug, Default)]
pub struct ListedPages {
    /// The index of the world in which they last changed.
    pub revision: u64,
    /// They are in the order of their names, and none is empty.
    pub pages: Vec<Arc<Page>>,
}
