//! Keeps HTTP calls from affecting each other in the connections that Envoy shares.
//!
//! - A stream that nobody reads holds its window. So the window of an HTTP/2 connection has room
//!   for those of all its streams, and a small window for each stream bounds the memory.
//! - A login can belong to a connection, as with NTLM. So each client has connections of its own to
//!   an application.

use crate::{
    view::ProxyView,
    wire::{
        encode::pack,
        proto::u32v,
        resources::{Chain, ClusterItem, Hcm, ProxyPart, ResourceSet, http_filter},
    },
};
use envoy_types::pb::envoy::{
    config::core::v3::{
        DataSource, Http2ProtocolOptions, SubstitutionFormatString, data_source::Specifier,
        substitution_format_string::Format,
    },
    extensions::filters::{
        common::set_filter_state::v3::{
            FilterStateValue,
            filter_state_value::{Key, SharedWithUpstream, Value},
        },
        http::set_filter_state::v3::Config as SetFilterState,
    },
};
use ikada_message::message;
use std::sync::LazyLock;

/// The feature with which `ikada-dp` asks for this. It does so when it starts, because a sidecar of
/// 0.6.0 would drain its inbounds for the filter that it does not know.
pub const ISOLATION_FEATURE: &str = "feature-isolated-calls";

/// The most that HTTP/2 allows. A receiver renews it only by halves, and one half has room for the
/// 1,024 streams that Envoy puts on a connection within a zone. One to another zone gets 50.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// What tells the clients of an inbound apart: the certificate, which also differs behind one
/// ingress, and the address. Programs can share both. So the first letter of the authentication
/// scheme keeps requests without credentials off the connections that have had a login.
///
/// The connection of the client would be more exact. But Envoy keeps the pool of a closed one, so
/// a client without keep-alive would leave the application an idle connection for each request.
const CLIENT_FORMAT: &str = "%DOWNSTREAM_PEER_FINGERPRINT_256% \
                             %DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT% \
                             %REQ(authorization):1%";

/// Where the other end of a connection is. A stream carries at most its window in a round trip.
#[derive(Clone, Copy)]
pub(crate) enum PeerDistance {
    SameZone,
    /// It may be in another zone, or outside of the mesh.
    Remote,
}

impl PeerDistance {
    fn stream_window_bytes(self) -> u32 {
        match self {
            PeerDistance::SameZone => 1 << 20,
            // By default, Linux lets no TCP connection have more in flight.
            PeerDistance::Remote => 4 << 20,
        }
    }
}

pub(crate) fn is_enabled(proxy: &ProxyView<'_>) -> bool {
    proxy.context.metadata.has_feature(ISOLATION_FEATURE) && proxy.behaviour().is_ikada()
}

/// Edits inbounds and passthrough, after the policies.
pub(crate) fn edit_own(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    if !is_enabled(proxy) {
        return;
    }

    for item in set.clusters.values_mut() {
        if matches!(item.part, ProxyPart::Inbound(..)) {
            separate_upstream_streams(item, PeerDistance::SameZone);
        } else if super::limits::is_passthrough(item) {
            separate_upstream_streams(item, PeerDistance::Remote);
        }
    }

    for item in set.listeners.values_mut() {
        let is_inbound = matches!(item.part, ProxyPart::Inbound(..));
        if is_inbound || item.listener.use_original_dst.is_some() {
            item.chains.iter_mut().for_each(separate_downstream_streams);
        }
        if is_inbound {
            let managers = item.chains.iter_mut().flat_map(Chain::hcms_mut);
            managers.for_each(separate_clients);
        }
    }
}

/// Keeps an unread response from delaying the others of a cluster.
pub(crate) fn separate_upstream_streams(item: &mut ClusterItem, distance: PeerDistance) {
    if let Some(options) = item.http2_options() {
        set_windows(options, distance);
    }
}

/// Keeps an unread upload from delaying the others of its connection.
pub(crate) fn separate_downstream_streams(chain: &mut Chain) {
    for hcm in chain.hcms_mut() {
        let options = hcm.manager.http2_protocol_options.get_or_insert_default();
        set_windows(options, PeerDistance::SameZone);
    }
}

/// A gateway keeps its smaller windows for streams.
fn set_windows(options: &mut Http2ProtocolOptions, distance: PeerDistance) {
    let stream_window = &mut options.initial_stream_window_size;
    *stream_window = stream_window.or(u32v(distance.stream_window_bytes()));
    options.initial_connection_window_size = u32v(CONNECTION_WINDOW_BYTES);
}

fn separate_clients(hcm: &mut Hcm) {
    let filters = &mut hcm.manager.http_filters;
    let before_router = filters.len().saturating_sub(1);
    let filter = http_filter("envoy.filters.http.set_filter_state", &client_pools());
    filters.insert(before_router, filter);
}

/// Envoy has a pool of connections for each value of a hashable state that it shares with them.
fn client_pools() -> SetFilterState {
    let text = message!(DataSource {
        specifier: Some(Specifier::InlineString(CLIENT_FORMAT.to_owned())),
    });
    let client = message!(FilterStateValue {
        key: Some(Key::ObjectKey("ikada.client".to_owned())),
        factory_key: "envoy.hashable_string".to_owned(),
        value: Some(Value::FormatString(message!(SubstitutionFormatString {
            format: Some(Format::TextFormatSource(text)),
        }))),
        shared_with_upstream: SharedWithUpstream::Once as i32,
    });
    message!(SetFilterState {
        on_request_headers: vec![client],
    })
}

/// Whether this encoded configuration of the HTTP filter `set_filter_state` only gives each client
/// its own connections. That of a patch may do anything.
pub fn only_separates_clients(config: &[u8]) -> bool {
    static OWN: LazyLock<Vec<u8>> = LazyLock::new(|| pack(&client_pools()).value);

    *OWN == config
}
