//! The backends that a gateway calls without the mesh: those that have no sidecar, and those that
//! have a BackendTLSPolicy.

use super::{
    Gateway,
    backend_tls::Policies,
    budget,
    mesh_gateway::{Conf, DirectBackend},
};
use crate::{
    Id, Input, Plan,
    backends::{Port, Transport, service_tag},
    routes::Routes,
};
use ikada_model::kinds::mesh_gateway::MAX_DIRECT_BACKENDS;

/// A backend counts as at least this many bytes, so that the budget also limits their number.
const MIN_BYTES: usize = budget::DIRECT_BACKENDS.div_ceil(MAX_DIRECT_BACKENDS);

/// Repeats the backend of a MeshService under the `kuma.io/service` that Kuma's routes name.
fn with_kumas_name<'a, 'c>(
    (service, backend): (&'a Id, DirectBackend<'c>),
) -> impl Iterator<Item = (&'a Id, DirectBackend<'c>)> {
    let alias = backend.port.map(|port| DirectBackend {
        name: service_tag(service, port),
        namespace: None,
        port: None,
        ..backend.clone()
    });
    std::iter::once(backend)
        .chain(alias)
        .map(move |it| (service, it))
}

/// Adds them to a MeshGateway. Returns the Services that do not fit.
pub(super) fn add<'a: 'c, 'c>(
    input: Input<'a>,
    gateway: &Gateway<'_>,
    routes: &Routes,
    policies: &mut Policies<'a>,
    conf: &mut Conf<'c>,
    plan: &mut Plan,
) -> Vec<Id> {
    let mut with_policy = Vec::new();
    let mut plain = Vec::new();
    for ((service, number), usage) in routes.backends(gateway.id) {
        let Some(port) = Port::find(input, service, Transport::Tcp, *number) else {
            continue;
        };
        let is_in_mesh = port.is_in_mesh(input, gateway.mesh);
        if usage.is_current() {
            policies.add_caller(gateway.id, &port, is_in_mesh);
        }
        let policy = policies.of(&port);
        if policy.is_none() && is_in_mesh {
            continue;
        }
        let reference = port.backend(input, gateway.mesh);
        let mut backend = DirectBackend {
            name: reference.name,
            namespace: reference.namespace,
            port: reference.port,
            http2: port.is_http2() || usage.is_grpc,
            endpoints: port.endpoints(input),
            tls: policy.and_then(|policy| policy.tls(gateway.mesh)),
        };
        let Some(policy) = policy else {
            plain.push((service, backend));
            continue;
        };
        // The backend of an invalid policy must not get plain text.
        if backend.tls.is_none() {
            backend.endpoints.clear();
        }
        for credential in &policy.authorities.valid {
            credential.copy(input, gateway.mesh, plan);
        }
        with_policy.push((service, backend));
    }
    // A namespace that exceeds its share loses its plain backends first.
    let mut all = with_policy;
    all.append(&mut plain);
    if input.objects.has_kuma_routes() {
        all = all.into_iter().flat_map(with_kumas_name).collect();
    }
    let removed = budget::trim(&mut all, budget::DIRECT_BACKENDS, |(service, backend)| {
        (service, budget::size(backend).max(MIN_BYTES))
    });
    conf.direct_backends = all.into_iter().map(|(_, backend)| backend).collect();
    removed
}
