//! How a gateway treats clients that nobody has authenticated.

use super::routes::STREAM_IDLE;
use crate::{
    policies,
    view::ProxyView,
    wire::{
        encode::pack,
        proto::{boolv, listener_filter, seconds, u32v},
        resources::http_filter,
    },
};
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{
                Http2ProtocolOptions, HttpProtocolOptions, TypedExtensionConfig,
                http_protocol_options::HeadersWithUnderscoresAction,
            },
            listener::v3::ListenerFilter,
        },
        extensions::{
            compression::gzip::compressor::v3::Gzip,
            filters::{
                http::{
                    compressor::v3::{Compressor, compressor::ResponseDirectionConfig},
                    grpc_web::v3::GrpcWeb,
                },
                listener::proxy_protocol::v3::ProxyProtocol,
                network::http_connection_manager::v3::{
                    HttpConnectionManager, http_connection_manager::PathWithEscapedSlashesAction,
                },
            },
        },
    },
    google::protobuf::Duration,
};
use ikada_message::message;
use ikada_model::kinds::mesh_gateway::{EscapedSlashesAction, Listener, UnderscoresAction};
use ikada_policy::gateway::Port;

/// Envoy's advice for proxies that face untrusted clients.
pub(super) const BUFFER_BYTES: u32 = 32 << 10;
const MAX_STREAMS: u32 = 100;

/// HTTP/2 with the small windows of the same advice.
pub(super) fn edge_http2() -> Http2ProtocolOptions {
    message!(Http2ProtocolOptions {
        initial_stream_window_size: u32v(64 << 10),
        initial_connection_window_size: u32v(1 << 20),
    })
}

/// A network without clients. Some releases of Envoy take an empty list to mean all private
/// networks.
const NO_NETWORK: &str = "0.0.0.0/32";

/// The networks whose `x-envoy-` headers are obeyed. The clients of a cross-mesh listener are
/// proxies, which a sidecar would trust too.
pub(super) fn internal_networks(
    proxy: &ProxyView<'_>,
    port: &Port<'_>,
    listener: &Listener,
) -> Vec<String> {
    match listener.internal_cidrs.as_slice() {
        [] if port.is_cross_mesh() => proxy.known_internal(),
        [] => vec![NO_NETWORK.to_owned()],
        written => written.to_vec(),
    }
}

/// The listener filter that reads the PROXY protocol. It must come before the TLS inspector.
pub(super) fn proxy_protocol() -> ListenerFilter {
    listener_filter(
        "envoy.filters.listener.proxy_protocol",
        &ProxyProtocol::default(),
    )
}

/// Sets Kuma's values for the edge, and those that the listener has in their place.
pub(super) fn face_the_internet(manager: &mut HttpConnectionManager, listener: &Listener) {
    manager.server_name = "Kuma Gateway".to_owned();
    manager.use_remote_address = boolv(true);
    manager.xff_num_trusted_hops = listener.num_trusted_hops;
    manager.normalize_path = boolv(true);
    manager.merge_slashes = true;
    manager.path_with_escaped_slashes_action = match listener.escaped_slashes_action {
        EscapedSlashesAction::UnescapeAndRedirect => {
            PathWithEscapedSlashesAction::UnescapeAndRedirect
        }
        EscapedSlashesAction::UnescapeAndForward => {
            PathWithEscapedSlashesAction::UnescapeAndForward
        }
        EscapedSlashesAction::KeepUnchanged => PathWithEscapedSlashesAction::KeepUnchanged,
        EscapedSlashesAction::RejectRequest => PathWithEscapedSlashesAction::RejectRequest,
    } as i32;
    manager.request_headers_timeout = Some(message!(Duration {
        seconds: 0,
        nanos: 500_000_000,
    }));
    manager.stream_idle_timeout = seconds(STREAM_IDLE);
    let on_underscores = match listener.headers_with_underscores_action {
        UnderscoresAction::RejectRequest => HeadersWithUnderscoresAction::RejectRequest,
        UnderscoresAction::DropHeader => HeadersWithUnderscoresAction::DropHeader,
        UnderscoresAction::Allow => HeadersWithUnderscoresAction::Allow,
    };
    manager.common_http_protocol_options = Some(message!(HttpProtocolOptions {
        idle_timeout: seconds(300),
        headers_with_underscores_action: on_underscores as i32,
    }));
    manager.http2_protocol_options = Some(message!(Http2ProtocolOptions {
        max_concurrent_streams: u32v(MAX_STREAMS),
        allow_connect: true,
        ..edge_http2()
    }));
    let gzip = message!(Compressor {
        compressor_library: Some(message!(TypedExtensionConfig {
            name: "gzip".to_owned(),
            typed_config: Some(pack(&Gzip::default())),
        })),
        response_direction_config: Some(message!(ResponseDirectionConfig {
            disable_on_etag_header: true,
        })),
    });
    let grpc_web = listener
        .grpc_web
        .then(|| http_filter("envoy.filters.http.grpc_web", &message!(GrpcWeb {})));
    manager.http_filters.splice(
        ..0,
        [
            policies::request_counter(),
            http_filter("gzip-compress", &gzip),
        ]
        .into_iter()
        .chain(grpc_web),
    );
}
