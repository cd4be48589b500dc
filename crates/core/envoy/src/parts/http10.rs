//! HTTP/1.0 through proxies, in meshes that accept it. Envoy forwards such a request in the
//! protocol of its cluster, so only the proxy that gets it from a client needs this.

use crate::{view::MeshView, wire::resources::Hcm};

/// Later versions of HTTP require a `Host`. This one names no real server (RFC 2606).
const DEFAULT_HOST: &str = "unknown.invalid";

pub(crate) fn accept(mesh_view: &MeshView<'_>, hcm: &mut Hcm) {
    if mesh_view.behaviour().accepts_http10 {
        let options = hcm.manager.http_protocol_options.get_or_insert_default();
        options.accept_http_10 = true;
        options.default_host_for_http_10 = DEFAULT_HOST.to_owned();
    }
}
