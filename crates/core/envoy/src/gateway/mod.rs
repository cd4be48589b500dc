//! Builtin gateways: the listeners of a MeshGateway, their routes, and the clusters of the
//! backends.
//!
//! Only the listeners are generated for each replica. Routes and clusters are in `shared`, where a
//! generation reuses every part of the previous one that a change has not affected.

mod backends;
mod certificates;
mod chains;
mod client_cas;
mod clusters;
mod cors;
mod direct;
mod edge;
mod encoding;
mod legacy;
mod mesh_routes;
mod reuse;
mod route_index;
mod routes;
mod routing;
mod shared;
mod table;
#[cfg(test)]
mod tests;
mod udp;
mod unrouted;

use crate::{
    context::{GenerateError, Generated, type_urls},
    destination::Destination,
    memo::{Remembered, weight},
    view::{ProxyView, Refusal},
    wire::resources::{Protocol, ResourceSet, encoded},
};
use certificates::Certificates;
pub use certificates::listener_flaw;
use chains::RoutedPort;
pub use client_cas::{CLIENT_CA_PREFIX, client_ca_flaw};
use clusters::Reached;
pub use direct::{DIRECT_BACKEND_METADATA, backend_tls_flaw};
use envoy_types::pb::{
    envoy::service::runtime::v3::Runtime,
    google::protobuf::{Struct, Value, value},
};
use ikada_message::message;
use ikada_model::{Key, Kind, Labels, Resource, kinds::mesh_gateway::MeshGateway};
use ikada_policy::{ListenerKey, Matched, budget, select::selected_gateway};
use routing::{Outline, ports_of};
use shared::Shared;
use std::{collections::BTreeSet, sync::Arc};
pub use table::{route_kind, virtual_hosts};

/// The runtime layer that the bootstrap of a gateway waits for.
const RUNTIME_LAYER: &str = "gateway.listeners";

/// What one replica has of its own, ready to be sent.
struct Front {
    /// Listeners, certificates, the clusters of UDP listeners, and the runtime layer.
    resources: Vec<Generated>,
    /// The route configurations that the listeners refer to.
    tables: BTreeSet<Arc<str>>,
    is_cross_mesh: bool,
}

/// Everything but inputs that a [`Front`] is made from.
#[derive(PartialEq, Eq, Hash)]
struct FrontKey {
    dataplane: (Key, String, Labels),
    workdir: String,
    features: Vec<String>,
    sheds_load: bool,
    /// It also stands for all that the replicas have in common.
    basis: u64,
    outlines: Arc<Vec<Vec<Outline>>>,
}

impl Remembered for FrontKey {
    type Value = Arc<Front>;
    const NAME: &'static str = "gateway_listeners";
    fn weight(&self, front: &Arc<Front>) -> usize {
        weight::of_resources(&front.resources) + weight::of_hashed(&front.tables)
    }
}

impl FrontKey {
    fn of(proxy: &ProxyView<'_>, shared: &Shared) -> FrontKey {
        let resource = proxy.context.dataplane;
        let metadata = proxy.context.metadata;
        FrontKey {
            dataplane: (
                resource.key.clone(),
                resource.spec.text().to_owned(),
                Labels::clone(&resource.labels),
            ),
            workdir: metadata.workdir.clone(),
            features: metadata.features.iter().cloned().collect(),
            sheds_load: metadata.sheds_load,
            basis: shared.basis,
            outlines: shared.outlines.clone(),
        }
    }
}

/// The MeshGateway that serves a proxy.
fn gateway_of<'a>(proxy: &ProxyView<'a>) -> Option<&'a Arc<Resource>> {
    budget::steps(
        proxy
            .world
            .list_in(Kind::MeshGateway, proxy.mesh_name)
            .count(),
    );
    selected_gateway(
        proxy.world.unrecorded(),
        proxy.context.dataplane,
        proxy.dataplane,
    )
}

/// Adds what makes a Dataplane a builtin gateway. `matched` need not have the MeshHTTPRoutes.
pub(crate) fn add(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    matched: &Matched,
) -> Result<Reached, GenerateError> {
    let refused = |refusal| proxy.refused(refusal);
    let gateway = gateway_of(proxy);
    let shared = Shared::of(proxy, gateway, matched).map_err(refused)?;
    let front = proxy.remembered_for_proxy(FrontKey::of(proxy, &shared), |proxy| {
        budget::temporary(|| front(proxy, gateway, matched, &shared.outlines)).map(Arc::new)
    });
    let front = front.map_err(refused)?;
    let tables = shared
        .tables
        .iter()
        .filter(|table| front.tables.contains(&table.name));
    for resource in front.resources.iter().chain(tables) {
        set.add_ready(resource.clone());
    }
    if front.is_cross_mesh {
        certificates::trust_all_meshes(proxy, set);
    }
    set.add_backends(shared.clusters);
    Ok(shared.reached)
}

/// The cluster that a route of a gateway leads to.
pub(crate) struct RoutedBackend {
    pub(crate) cluster: String,
    pub(crate) listener: ListenerKey,
    pub(crate) destination: Arc<Destination>,
    pub(crate) protocol: Protocol,
}

/// The backends of all routes of a builtin gateway.
pub(crate) fn backends_of(
    proxy: &ProxyView<'_>,
    matched: &Matched,
) -> Result<Vec<RoutedBackend>, GenerateError> {
    let shared = Shared::of(proxy, gateway_of(proxy), matched);
    let shared = shared.map_err(|refusal| proxy.refused(refusal))?;
    Ok(backends::distinct(&shared.backends)
        .iter()
        .map(|backend| backend.routed(proxy))
        .collect())
}

fn front(
    proxy: &ProxyView<'_>,
    gateway: Option<&Arc<Resource>>,
    matched: &Matched,
    outlines: &[Vec<Outline>],
) -> Result<Front, Refusal> {
    let mut builder = chains::Builder {
        proxy,
        matched,
        tables: BTreeSet::new(),
        certificates: Certificates::default(),
        resources: Vec::new(),
    };
    let mut limits = Struct::default();
    let mut is_cross_mesh = false;
    if let Some(gateway) = gateway {
        let spec = gateway.view::<MeshGateway>();
        for listener in spec.into_iter().flat_map(MeshGateway::udp_listeners) {
            budget::for_kind(Kind::MeshGateway, || builder.add_udp(gateway, listener))?;
        }
        let ports = ports_of(proxy, gateway)?;
        let routed = ports.iter().zip(outlines);
        let mut routed = routed
            .map(|(port, outlines)| RoutedPort { port, outlines })
            .peekable();
        while let Some(first) = routed.next() {
            let port = first.port;
            let tls = routed.next_if(|next| next.port.key == port.key);
            let name = builder.add_port(gateway, first, tls)?;
            is_cross_mesh |= port.is_cross_mesh();
            let limit = port
                .connection_limit()
                .or_else(|| tls?.port.connection_limit());
            let limit = limit.map(|limit| {
                message!(Value {
                    kind: Some(value::Kind::NumberValue(limit.into())),
                })
            });
            limits.fields.extend(limit.map(|limit| {
                (
                    format!("envoy.resource_limits.listener.{name}.connection_limit"),
                    limit,
                )
            }));
        }
    }
    let chains::Builder {
        tables,
        certificates,
        mut resources,
        ..
    } = builder;
    resources.extend(certificates.into_secrets());
    resources.push(encoded(
        type_urls::RUNTIME,
        RUNTIME_LAYER,
        &message!(Runtime {
            name: RUNTIME_LAYER.to_owned(),
            layer: Some(limits),
        }),
    ));
    Ok(Front {
        resources,
        tables,
        is_cross_mesh,
    })
}
