//! HTTP/1.0 through sidecars, in meshes that have [`HTTP10_LABEL`]. Envoy forwards such a request
//! in the protocol of its cluster, so only the proxy that gets it from a client needs this.

use crate::{view::MeshView, wire::resources::Hcm};

/// The label of a Mesh whose sidecars accept HTTP/1.0. Unlike a new field, a label survives
/// `kumactl` and a global that runs Kuma.
pub const HTTP10_LABEL: &str = "ikada.io/http10";
/// The value that turns it on.
pub const HTTP10_ENABLED: &str = "enabled";

/// Later versions of HTTP require a `Host`. This one names no real server (RFC 2606).
const DEFAULT_HOST: &str = "unknown.invalid";

pub(crate) fn is_enabled(mesh_view: &MeshView<'_>) -> bool {
    let mesh = mesh_view.world.mesh(mesh_view.mesh_name);
    mesh.and_then(|mesh| mesh.label(HTTP10_LABEL)) == Some(HTTP10_ENABLED)
}

pub(crate) fn accept(mesh_view: &MeshView<'_>, hcm: &mut Hcm) {
    if is_enabled(mesh_view) {
        let options = hcm.manager.http_protocol_options.get_or_insert_default();
        options.accept_http_10 = true;
        options.default_host_for_http_10 = DEFAULT_HOST.to_owned();
    }
}
