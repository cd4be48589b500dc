//! WebSockets through HTTP services, in the meshes that pass them.
//!
//! Proxies speak HTTP/2 to each other, so Envoy carries an upgrade between them as an extended
//! CONNECT (RFC 8441). Both ends must allow that.

use ikada_message::message;
use crate::{
    view::MeshView,
    wire::resources::{ClusterItem, Hcm},
};
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::{
    http_connection_manager::UpgradeConfig,
};

fn are_enabled(mesh_view: &MeshView<'_>) -> bool {
    mesh_view.mesh.passes_web_sockets(mesh_view.behaviour())
}

/// Makes a connection manager accept upgrades. They pass the same HTTP filters as other requests,
/// including RBAC.
pub(crate) fn accept(mesh_view: &MeshView<'_>, hcm: &mut Hcm) {
    if are_enabled(mesh_view) {
        hcm.manager.upgrade_configs = vec![message!(UpgradeConfig {
            upgrade_type: "websocket".to_owned(),
        })];
        hcm.manager
            .http2_protocol_options
            .get_or_insert_default()
            .allow_connect = true;
    }
}

/// Lets an HTTP/2 cluster carry upgrades.
pub(crate) fn carry(mesh_view: &MeshView<'_>, item: &mut ClusterItem) {
    if let Some(options) = item.http2_options() {
        options.allow_connect = are_enabled(mesh_view);
    }
}
