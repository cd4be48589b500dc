//! The catalogue: the addresses, endpoints and outbound policies of a mesh, which a node encodes
//! once for all its proxies. `ikada-dp` generates a service's listener and clusters from it.
//!
//! It consists of [`Row`]s in [`Table`]s. Each row belongs to a service, which is a display name or
//! a `kuma.io/service`. The rows of a table are spread over compressed [`Page`]s by that name. A
//! page is one xDS resource of the type [`TYPE_URL`], and so is each proxy's own [`Manifest`]. A
//! proxy that has an earlier version of a page is sent only the rows that have changed.
//!
//! Nodes and sidecars of different releases read these messages, so fields may only be added, and
//! [`Table::page_of`] must not change.

mod log;
mod page;
mod replica;
#[cfg(test)]
mod tests;

pub use page::{Page, PageError, Row, Update};
pub use replica::Replica;

use prost::Message;
use std::collections::BTreeMap;

/// The xDS type of pages and manifests. A sidecar subscribes to it with `*`.
pub const TYPE_URL: &str = "type.googleapis.com/ikada.first_use.Catalogue";
/// The response header of a delta ADS stream whose server knows that type.
pub const HEADER: &str = "ikada-catalogue";
/// The name of the resource that is the [`Manifest`].
pub const MANIFEST: &str = "manifest";
/// Stands for the service of a row that may concern any service.
pub const EVERY_SERVICE: &str = "";

/// A kind of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// Its rows are [`Addresses`].
    Addresses,
    /// Its rows have the endpoints of services, and say how to connect to them.
    Destinations,
    /// Its rows are the policies of one audience. Those select the same proxies, and only those
    /// proxies get the table.
    Policies(u64),
    /// Its rows are the owners of [listed](crate::listed) addresses. It has an xDS type of its own.
    Listed,
}

impl Table {
    /// The name of the page that has the rows of a service.
    pub fn page_of(self, service: &str) -> String {
        let fnv = service.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
        let hash = fnv ^ (fnv >> 16);
        match self {
            Table::Addresses => format!("addresses/{}", hash % 8),
            Table::Destinations => format!("destinations/{}", hash % 48),
            Table::Listed => format!("listed/{}", hash % 16),
            Table::Policies(audience) if service == EVERY_SERVICE => {
                format!("policies/{audience:x}/all")
            }
            Table::Policies(audience) => format!("policies/{audience:x}/{}", hash % 8),
        }
    }

    /// The table of the page with this name. A later release may have others.
    pub fn of_page(name: &str) -> Option<Table> {
        let mut parts = name.split('/');
        match parts.next()? {
            "addresses" => Some(Table::Addresses),
            "destinations" => Some(Table::Destinations),
            "listed" => Some(Table::Listed),
            "policies" => u64::from_str_radix(parts.next()?, 16)
                .ok()
                .map(Table::Policies),
            _ => None,
        }
    }
}

/// The virtual addresses of a service.
#[derive(Clone, PartialEq, Message)]
pub struct Addresses {
    /// The DNS names of these addresses.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
    #[prost(message, repeated, tag = "2")]
    pub outbounds: Vec<Outbound>,
}

/// One port of a virtual address.
#[derive(Clone, PartialEq, Message)]
pub struct Outbound {
    #[prost(string, tag = "1")]
    pub ip: String,
    #[prost(uint32, tag = "2")]
    pub port: u32,
    /// Whether the address is the ClusterIP of a Kubernetes Service.
    #[prost(bool, tag = "3")]
    pub is_cluster_ip: bool,
    /// The tags of a legacy service.
    #[prost(btree_map = "string, string", tag = "4")]
    pub tags: BTreeMap<String, String>,
}

/// What `ikada-dp` needs to know about its own proxy in order to use the catalogue.
#[derive(Clone, PartialEq, Message)]
pub struct Manifest {
    /// The fingerprint of the node's generator. If the sidecar has another one, the node generates
    /// the services that the sidecar reports, and the sidecar's own result only stands in for them.
    #[prost(string, tag = "1")]
    pub generator: String,
    /// The addresses with their ports that get no outbound, because the proxy has an inbound there.
    #[prost(string, repeated, tag = "2")]
    pub taken: Vec<String>,
    /// Whether DNS answers have each IPv4 address as a mapped IPv6 address too.
    #[prost(bool, tag = "3")]
    pub maps_to_ipv6: bool,
    /// The proxy's secrets, which the sidecar must hold before a first use needs them.
    #[prost(string, repeated, tag = "4")]
    pub secrets: Vec<String>,
    /// Which connections Envoy holds. Only the generator reads it.
    #[prost(bytes = "vec", tag = "5")]
    pub detour: Vec<u8>,
    /// The proxy as its outbounds depend on it. Only the generator reads it.
    #[prost(bytes = "vec", tag = "6")]
    pub client: Vec<u8>,
}
