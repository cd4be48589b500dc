//! What a resource refers to and how much is in it, found by following a few fields of it.

use crate::wire::{all, number, one, text};

/// The types that a sidecar asks for, in the order in which state is kept for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Type {
    /// CDS.
    Cluster,
    /// EDS.
    Endpoints,
    /// LDS.
    Listener,
    /// RDS.
    Route,
    /// SDS.
    Secret,
}

/// All of them.
pub const TYPES: [Type; 5] = [
    Type::Cluster,
    Type::Endpoints,
    Type::Listener,
    Type::Route,
    Type::Secret,
];

impl Type {
    /// Type URL.
    pub fn url(self) -> &'static str {
        match self {
            Type::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Type::Endpoints => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Type::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Type::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
            Type::Secret => "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
        }
    }
    /// By type URL.
    pub fn by_url(url: &str) -> Option<Type> {
        TYPES.into_iter().find(|t| t.url() == url)
    }
    /// Whether all resources are asked for rather than names.
    pub fn wildcard(self) -> bool {
        matches!(self, Type::Cluster | Type::Listener)
    }
}

/// Name of a resource: the first field of all five types.
pub fn name_of(resource: &[u8]) -> Option<&str> {
    text(resource, 1)
}

/// The name under which a cluster asks for its endpoints, if it asks (type EDS).
pub fn endpoints_of(cluster: &[u8]) -> Option<&str> {
    const EDS: u64 = 3;
    if number(cluster, 2) != EDS {
        return None;
    }
    one(cluster, 3)
        .and_then(|eds| text(eds, 2))
        .filter(|n| !n.is_empty())
        .or_else(|| name_of(cluster))
}

/// Number of endpoints in an assignment.
pub fn endpoint_count(assignment: &[u8]) -> usize {
    all(assignment, 2)
        .map(|locality| all(locality, 2).count())
        .sum()
}

/// Secrets that a cluster refers to.
pub fn secrets_of_cluster(cluster: &[u8], found: &mut impl FnMut(&str)) {
    for socket in all(cluster, 24) {
        secrets_of_socket(socket, found);
    }
    for socket in all(cluster, 43).filter_map(|m| one(m, 3)) {
        secrets_of_socket(socket, found);
    }
}

/// Secrets and route configurations that a listener refers to.
pub fn refs_of_listener(
    listener: &[u8],
    secret: &mut impl FnMut(&str),
    route: &mut impl FnMut(&str),
) {
    for chain in all(listener, 3).chain(all(listener, 25)) {
        for socket in all(chain, 6) {
            secrets_of_socket(socket, secret);
        }
        for config in all(chain, 3).filter_map(|filter| one(filter, 4)) {
            if text(config, 1).is_some_and(|t| t.ends_with(".HttpConnectionManager"))
                && let Some(name) = one(config, 2)
                    .and_then(|m| one(m, 3))
                    .and_then(|rds| text(rds, 2))
            {
                route(name);
            }
        }
    }
}

/// The TLS contexts of both directions have their common part in field 1.
fn secrets_of_socket(socket: &[u8], found: &mut impl FnMut(&str)) {
    let Some(config) = one(socket, 3) else { return };
    if !text(config, 1)
        .is_some_and(|t| t.ends_with(".UpstreamTlsContext") || t.ends_with(".DownstreamTlsContext"))
    {
        return;
    }
    let Some(common) = one(config, 2).and_then(|context| one(context, 1)) else {
        return;
    };
    for sds in all(common, 6)
        .chain(all(common, 7))
        .chain(all(common, 8).filter_map(|combined| one(combined, 2)))
    {
        if one(sds, 2).is_some()
            && let Some(name) = text(sds, 1)
        {
            found(name);
        }
    }
}
