//! Builtin gateways: the listeners of a MeshGateway, their routes, and the clusters of the
//! backends.
//!
//! Listeners and routes do not depend on the Dataplanes of the backends. They are remembered as a
//! whole, so an instance that comes or goes costs only its endpoints.

mod backends;
mod certificates;
mod chains;
mod client_cas;
mod cors;
mod edge;
mod legacy;
mod mesh_routes;
mod routes;
mod table;
mod unrouted;

use crate::{
    context::{GenerateError, Generated, type_urls},
    destination::{Destination, assignments::Made},
    memo::{ByPtr, Remembered, weight},
    policies::POLICIES,
    view::{ProxyView, Refusal},
    wire::{
        resources::{Protocol, ResourceSet, encoded},
        tls::Membership,
    },
};
use backends::{Backend, Backends};
use certificates::Certificates;
pub use certificates::listener_flaw;
pub use client_cas::{CLIENT_CA_PREFIX, client_ca_flaw};
use envoy_types::pb::{
    envoy::service::runtime::v3::Runtime,
    google::protobuf::{Struct, Value, value},
};
use ikada_model::{Key, Kind, Labels, Resource, kinds::mesh_gateway::MeshGateway};
use ikada_policy::{
    InboundRule, ListenerKey, Matched, ToRules, budget, gateway::ports, select::selected_gateway,
};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
pub use table::{route_kind, virtual_hosts};

/// The runtime layer that the bootstrap of a gateway waits for.
const RUNTIME_LAYER: &str = "gateway.listeners";

/// Everything of a gateway but its clusters and endpoints, ready to be sent.
struct Front {
    /// No other has it, so it stands for everything that this was made from.
    number: u64,
    /// Listeners, route configurations, certificates and the runtime layer.
    resources: Vec<Generated>,
    backends: Vec<Backend>,
    is_cross_mesh: bool,
}

/// Everything but inputs that a [`Front`] and the clusters behind it are made from.
#[derive(PartialEq, Eq, Hash)]
struct FrontKey {
    dataplane: (Key, String, Labels),
    /// The work directory and the file of system CAs.
    paths: [String; 2],
    features: Vec<String>,
    ipv6: bool,
    redacted: bool,
    membership: Arc<Membership>,
    policies: Vec<ByPtr<Resource>>,
    to: Vec<ByPtr<ToRules>>,
    inbound: Vec<ByPtr<Vec<InboundRule>>>,
}

impl Remembered for FrontKey {
    type Value = Arc<Front>;
    const NAME: &'static str = "gateway_listeners";
    fn weight(&self, front: &Arc<Front>) -> usize {
        weight::of_resources(&front.resources)
            + (size_of::<Backend>() + weight::TREE_NODE) * front.backends.len()
    }
}

impl FrontKey {
    fn of(proxy: &ProxyView<'_>, matched: &Matched) -> FrontKey {
        let resource = proxy.context.dataplane;
        let metadata = proxy.context.metadata;
        let kinds = || POLICIES.iter().map(|policy| matched.of(policy.kind));
        let to = kinds().flat_map(|m| {
            [&m.to]
                .into_iter()
                .chain(m.gateway.by_listener.values())
                .chain(m.gateway.by_listener_and_hostname.values())
        });
        FrontKey {
            dataplane: (
                resource.key.clone(),
                resource.spec.text().to_owned(),
                Labels::clone(&resource.labels),
            ),
            paths: [metadata.workdir.clone(), metadata.system_ca.clone()],
            features: metadata.features.iter().cloned().collect(),
            ipv6: proxy.ipv6,
            redacted: proxy.context.secrets.redacted,
            membership: proxy.membership.clone(),
            policies: kinds()
                .flat_map(|m| &m.policies)
                .cloned()
                .map(ByPtr)
                .collect(),
            // Empty rules are made for each generation, and the policies already say that they are
            // empty.
            to: to
                .filter(|rules| !rules.is_empty())
                .cloned()
                .map(ByPtr)
                .collect(),
            inbound: kinds()
                .flat_map(|m| m.inbound.values())
                .cloned()
                .map(ByPtr)
                .collect(),
        }
    }
}

/// What the protocols and the endpoints of a gateway's backends were made from.
#[derive(Default)]
pub(crate) struct Reached {
    pub(crate) protocols: Vec<Made>,
    pub(crate) endpoints: Vec<Made>,
}

/// Adds what makes a Dataplane a builtin gateway.
pub(crate) fn add(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    matched: &Matched,
) -> Result<Reached, GenerateError> {
    let front = proxy.remembered_for_proxy(FrontKey::of(proxy, matched), |proxy| {
        budget::temporary(|| front(proxy, matched)).map(Arc::new)
    });
    let front = front.map_err(|refusal| proxy.refused(refusal))?;
    front
        .resources
        .iter()
        .for_each(|resource| set.add_ready(resource.clone()));
    if front.is_cross_mesh {
        certificates::trust_all_meshes(proxy, set);
    }
    let mut reached = Reached::default();
    for backend in &front.backends {
        backend
            .add(proxy, set, (front.number, matched), &mut reached)
            .map_err(|refusal| proxy.refused(refusal))?;
    }
    Ok(reached)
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
    let front = front(proxy, matched).map_err(|refusal| proxy.refused(refusal))?;
    Ok(front
        .backends
        .iter()
        .map(|backend| backend.routed(proxy))
        .collect())
}

fn front(proxy: &ProxyView<'_>, matched: &Matched) -> Result<Front, Refusal> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    proxy
        .world
        .list_in(Kind::MeshGateway, proxy.mesh_name)
        .for_each(|_| budget::steps(1));
    let mut builder = chains::Builder {
        proxy,
        matched,
        backends: Backends::default(),
        certificates: Certificates::default(),
        resources: Vec::new(),
    };
    let mut limits = Struct::default();
    let mut is_cross_mesh = false;
    if let Some(gateway) = selected_gateway(
        proxy.world.unrecorded(),
        proxy.context.dataplane,
        proxy.dataplane,
    ) {
        let spec = gateway
            .view::<MeshGateway>()
            .ok_or_else(|| Refusal::Other(GenerateError::unreadable(gateway)))?;
        for port in budget::for_kind(Kind::MeshGateway, || ports(spec, proxy.dataplane)) {
            let name = builder.add_port(gateway, &port)?;
            is_cross_mesh |= port.is_cross_mesh();
            let limit = port.connection_limit().map(|limit| Value {
                kind: Some(value::Kind::NumberValue(limit.into())),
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
        backends,
        certificates,
        mut resources,
        ..
    } = builder;
    resources.extend(certificates.into_secrets());
    resources.push(encoded(
        type_urls::RUNTIME,
        RUNTIME_LAYER,
        &Runtime {
            name: RUNTIME_LAYER.to_owned(),
            layer: Some(limits),
        },
    ));
    Ok(Front {
        number: NEXT.fetch_add(1, Ordering::Relaxed),
        resources,
        backends: backends.into_list(),
        is_cross_mesh,
    })
}
