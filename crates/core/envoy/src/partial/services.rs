//! The services that all sidecars of one edition can call, apart from any policy.

use super::{fingerprint, with_sidecar};
use crate::{
    Memo, ProxyContext,
    destination::{Target, traits::Peer},
    encode::encode,
    generate::{MeshOfProxy, view},
    parts::outbound::Outbound,
    sidecar::outbounds::Virtual,
    view::MeshView,
};
use ikada_model::labels::TRAFFIC_DISTRIBUTION;
use ikada_policy::budget;
use ikada_topology::is_from_global;
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// The services that have outbounds.
pub struct ServiceNames {
    pub all: BTreeSet<String>,
    /// The service of each listener and cluster, by the name of that resource.
    pub by_resource: HashMap<String, String>,
    /// The addresses of the outbounds. Those of a headless service are also those of its proxies.
    pub addresses: HashSet<IpAddr>,
    /// The fingerprint of the DNS table.
    pub dns: u64,
}

pub fn service_names(context: &ProxyContext<'_>, memo: &Memo) -> Option<Arc<ServiceNames>> {
    with_sidecar(context, memo, "names", |proxy, _| {
        let outbounds = Virtual::of_edition(proxy);
        let read = || Arc::new(ServiceNames::of(proxy, &outbounds));
        Some(outbounds.names.get_or_init(read).clone())
    })
}

impl ServiceNames {
    fn of(mesh_view: &MeshView<'_>, outbounds: &Virtual) -> ServiceNames {
        let mut names = ServiceNames {
            all: BTreeSet::new(),
            by_resource: HashMap::new(),
            addresses: HashSet::new(),
            dns: fingerprint(&outbounds.domains),
        };

        for outbound in outbounds.all() {
            let service = outbound.service();
            let cluster = outbound.destination.cluster.clone();
            names
                .by_resource
                .insert(outbound.listener_name(mesh_view), service.clone());
            names.by_resource.insert(cluster, service.clone());
            names.addresses.extend(outbound.address.parse::<IpAddr>());
            names.all.insert(service);
        }
        names
    }
}

/// The service of the outbound at each address.
pub fn services_by_address(
    context: &ProxyContext<'_>,
    memo: &Memo,
) -> Option<HashMap<SocketAddr, String>> {
    with_sidecar(context, memo, "names", |proxy, _| {
        let outbounds = Virtual::of_edition(proxy);
        let entries = outbounds.all().iter().filter_map(|outbound| {
            let port = u16::try_from(outbound.port).ok()?;
            let address = SocketAddr::new(outbound.address.parse().ok()?, port);
            Some((address, outbound.service()))
        });
        Some(entries.collect())
    })
}

/// What the outbounds of a service depend on in the mesh.
#[derive(Default)]
pub struct ServiceTraits {
    /// Equal for services that differ only in their names, addresses and instances.
    pub class: u64,
    /// The fingerprint of its addresses, its resource and its clusters.
    pub content: u64,
    /// The fingerprint of its endpoints.
    pub endpoints: u64,
    /// It is outside of the mesh, and depends on more than these fields say.
    pub is_external: bool,
}

/// Reads the instances of all services. As in a catalogue, each has a budget of its own.
pub fn service_traits(
    context: &ProxyContext<'_>,
    memo: &Memo,
) -> Option<BTreeMap<String, ServiceTraits>> {
    let outbounds = with_sidecar(context, memo, "names", |proxy, _| {
        Some(Virtual::of_edition(proxy))
    })?;
    let own_mesh = MeshOfProxy::of(context).ok()?;
    let proxy = view(context, memo, &own_mesh).ok()?;

    let mut all = BTreeMap::<String, ServiceTraits>::new();
    for outbound in outbounds.all() {
        let traits = all.entry(outbound.service()).or_default();
        budget::run(context.settings.budget, || {
            traits.add(&proxy.again(), outbound)
        })
        .ok()?;
    }
    Some(all)
}

impl ServiceTraits {
    fn add(&mut self, mesh_view: &MeshView<'_>, outbound: &Outbound) {
        let destination = &outbound.destination;
        let service = match &destination.target {
            Target::Resource { resource, .. } => Some(resource),
            Target::Legacy { .. } => None,
        };
        let mut traits = destination.traits(mesh_view);
        let endpoints = destination.endpoints(mesh_view);

        self.is_external |= traits.is_external
            || destination.named_mesh().is_some()
            || !destination.direct_servers(mesh_view).is_empty();
        self.endpoints = fingerprint((self.endpoints, encode(&endpoints)));
        self.content = fingerprint((
            self.content,
            (&outbound.address, outbound.port, &outbound.tags),
            (&destination.cluster, destination.protocol),
            service.map(|it| (&it.labels, it.spec.text())),
            traits.encode_to_vec(),
        ));

        traits.peer = traits.peer.map(|_| Peer::default());
        let localities = endpoints.endpoints.iter();
        let zones: BTreeSet<_> = localities
            .filter(|group| !group.lb_endpoints.is_empty())
            .map(|group| (group.locality.as_ref().map(|it| &it.zone), group.priority))
            .collect();
        self.class = fingerprint((
            self.class,
            (destination.protocol, destination.has_session_affinity()),
            service.map(|it| {
                (
                    it.kind(),
                    is_from_global(it),
                    it.label(TRAFFIC_DISTRIBUTION),
                )
            }),
            traits.encode_to_vec(),
            zones,
        ));
    }
}
