//! Spreads the HTTP requests of one client over the instances in another zone.
//!
//! A zone ingress does not decrypt, so it picks an instance once per connection. Sidecars speak
//! HTTP/2 and would keep one connection per worker. The client therefore opens a new connection
//! after a number of requests. Requests in flight finish on the old one.

use crate::{
    destination::{Destination, Target, resource},
    view::MeshView,
    wire::{proto::u32v, resources::ClusterItem},
};
use ikada_topology::is_from_global;

/// Each new connection costs a TLS handshake between the zones.
const REQUESTS_PER_CONNECTION: u32 = 50;
/// A replaced connection counts against `maxConnections` until its last stream ends. Below this
/// limit, a few long streams would block all requests.
pub(crate) const MIN_CONNECTIONS: u32 = 100;

/// Whether some instances of an HTTP destination are behind a zone ingress.
pub(crate) fn is_needed(mesh_view: &MeshView<'_>, destination: &Destination) -> bool {
    // An egress decrypts and picks an endpoint per request.
    if !destination.protocol.is_http() || destination.is_external(mesh_view) {
        return false;
    }
    match &destination.target {
        Target::Resource { resource, .. } => resource::members(mesh_view, resource)
            .into_iter()
            .any(|(r, _)| is_from_global(r)),
        Target::Legacy { .. } => !mesh_view.topology().offers(destination.label()).is_empty(),
    }
}

/// Limits the requests per connection, unless the cluster may have only a few connections.
pub(crate) fn renew_connections(item: &mut ClusterItem) {
    let breakers = item.cluster.circuit_breakers.iter();
    let mut limits = breakers
        .flat_map(|breakers| &breakers.thresholds)
        .filter_map(|limits| limits.max_connections);
    if limits.all(|limit| limit.value >= MIN_CONNECTIONS) {
        limit_requests(item);
    }
}

/// Makes a cluster replace its connections.
pub(crate) fn limit_requests(item: &mut ClusterItem) {
    let options = item
        .http
        .get_or_insert_default()
        .common_http_protocol_options
        .get_or_insert_default();
    options.max_requests_per_connection = u32v(REQUESTS_PER_CONNECTION);
}
