//! Transparent proxying: passthrough listeners, and the outbounds that virtual addresses make.

use crate::{
    catalogue::names,
    context::GenerateError,
    destination::{Destination, endpoints::PLACEHOLDER_PORT, service_kind, virtual_services},
    memo::{Remembered, reach::Read, weight},
    parts::{
        client_address,
        outbound::Outbound,
        permitted::{Permissions, Permitted},
        resilience::{self, Resilience},
    },
    view::{MeshView, ProxyView},
    wire::{
        hcm::tcp_proxy,
        inspectors,
        proto::{boolv, socket, u32v},
        resources::{Chain, ClusterItem, ListenerItem, NetworkFilter, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::envoy::config::{
    cluster::v3::cluster::{DiscoveryType, LbPolicy},
    core::v3::TrafficDirection,
    listener::v3::{FilterChainMatch, Listener},
};
use ikada_message::message;
use ikada_model::{
    Kind,
    dataplane::{JoinState, Tags, TransparentProxying},
    labels::TAG_SERVICE,
    mesh::{MeshServicesMode, TlsMode},
};
use ikada_policy::{budget, legacy::addresses};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

/// Takes connections to undeclared ports of a workload without ports.
pub(crate) const NO_DESTINATION: &str = "self_transparentproxy_no_destination_inbound";

/// How traffic of this proxy is redirected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transparent {
    inbound_port: u32,
    outbound_port: u32,
    pub(crate) ipv6: bool,
}

impl Transparent {
    /// `None`: traffic is not redirected.
    pub(crate) fn of(proxy: &ProxyView<'_>) -> Result<Option<Transparent>, GenerateError> {
        let meta = proxy.context.metadata;
        let networking = &proxy.dataplane.networking;
        let found = if meta.has_feature("feature-transparent-proxy-in-dataplane-metadata") {
            match &meta.transparent_proxy {
                Some(t) => Transparent {
                    inbound_port: t.inbound_port,
                    outbound_port: t.outbound_port,
                    ipv6: t.ip_family_mode != "ipv4",
                },
                None => Transparent {
                    inbound_port: 15006,
                    outbound_port: 15001,
                    ipv6: true,
                },
            }
        } else {
            let Some(t) = &networking.transparent_proxying else {
                return Ok(None);
            };
            Transparent {
                inbound_port: t.redirect_port_inbound,
                outbound_port: t.redirect_port_outbound,
                ipv6: t.ip_family_mode != "IPv4",
            }
        };
        let reachable = found.ipv6
            || proxy
                .world
                .resolve(&networking.address)
                .is_some_and(|a| a.parse::<Ipv4Addr>().is_ok());
        if found.inbound_port.max(found.outbound_port) > 65535 {
            return Err(
                proxy.invalid("redirect ports of transparent proxying must be in [0, 65535]")
            );
        }
        Ok((found.inbound_port.max(found.outbound_port) > 0 && reachable).then_some(found))
    }

    /// Adds the passthrough listeners and clusters.
    pub(crate) fn generate(self, proxy: &ProxyView<'_>, set: &mut ResourceSet) {
        if self.outbound_port == 0 {
            return;
        }
        let is_strict = proxy.inbound_tls() == Some(TlsMode::Strict);
        let strict: BTreeSet<u32> = proxy
            .dataplane
            .networking
            .inbound
            .iter()
            .filter(|_| is_strict)
            .map(|i| i.port)
            .collect();
        for (family, any, is_ipv6) in [("ipv4", "0.0.0.0", false), ("ipv6", "::", true)] {
            if is_ipv6 && !self.ipv6 {
                continue;
            }
            let name = proxy.naming.passthrough("outbound", family);
            if proxy.mesh.passthrough() {
                set.add_cluster(original_dst(&name));
            }
            let mut outbound = passthrough(
                proxy,
                &name,
                any,
                self.outbound_port,
                TrafficDirection::Outbound,
                vec![to(&name)],
            );
            outbound.listener.drain_type = Resilience::of(proxy).drain_type();
            // The kernel forgets the redirection of a half-closed connection after a minute without
            // a packet. The server's late answer would then never reach the application.
            outbound.listener.tcp_keepalive = resilience::client_probes(proxy);
            client_address::mark_as_sidecars(proxy, &mut outbound.listener);
            set.add_listener(outbound);
            if self.inbound_port == 0 {
                continue;
            }
            let name = proxy.naming.passthrough("inbound", family);
            let mut cluster = original_dst(&name);
            let source = client_address::own_source(client_address::is_kept(proxy), &[is_ipv6]);
            cluster.cluster.upstream_bind_config = Some(source);
            set.add_cluster(cluster);

            let mut inbound = inbound_passthrough(proxy, &name, any, self.inbound_port, &strict);
            client_address::keep(proxy, &mut inbound.listener, is_ipv6);
            client_address::mark_as_sidecars(proxy, &mut inbound.listener);
            set.add_listener(inbound);
        }
        let mut nowhere =
            ClusterItem::new(NO_DESTINATION, DiscoveryType::Static, ProxyPart::System);
        nowhere.cluster.alt_stat_name = NO_DESTINATION.to_owned();
        set.add_cluster(nowhere);
    }
}

/// Redirected connections pass the inspectors of a MeshPassthrough before they reach their
/// outbound, which may lead to a server that speaks first.
///
/// A connection that was held for a first use stays on this listener, and is drained if the wait
/// changes. So there it must not depend on the services.
pub(crate) fn limit_wait_of_handoffs(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    outbounds: &[Outbound],
) {
    let holds_connections = proxy.context.metadata.has_feature(ikada_first_use::FEATURE)
        || set.listeners.contains_key(ikada_first_use::listed::NAME);
    let direct = set
        .listeners
        .keys()
        .filter(|name| name.starts_with("direct_access_"));
    let direct: Vec<u32> = direct
        .filter_map(|name| name.rsplit(':').next()?.parse().ok())
        .collect();
    for family in ["ipv4", "ipv6"] {
        let item = set
            .listeners
            .get_mut(&proxy.naming.passthrough("outbound", family));
        if let Some(item) = item.filter(|item| !item.listener.listener_filters.is_empty()) {
            if holds_connections {
                inspectors::limit_wait_for_any_handoff(&mut item.listener);
            } else {
                let tcp = outbounds
                    .iter()
                    .filter(|o| !o.destination.protocol.is_http())
                    .map(|o| o.port);
                inspectors::limit_wait_for_handoff(
                    &mut item.listener,
                    tcp.chain(direct.iter().copied()),
                );
            }
        }
    }
}

/// A cluster that sends to where the connection was going.
pub(crate) fn original_dst(name: &str) -> ClusterItem {
    let mut item = ClusterItem::new(name, DiscoveryType::OriginalDst, ProxyPart::System);
    item.cluster.lb_policy = LbPolicy::ClusterProvided as i32;
    item
}

pub(crate) fn to(cluster: &str) -> Chain {
    Chain {
        filters: vec![NetworkFilter::TcpProxy(Box::new(tcp_proxy(
            cluster, cluster,
        )))],
        ..Default::default()
    }
}

pub(crate) fn passthrough(
    proxy: &ProxyView<'_>,
    name: &str,
    address: &str,
    port: u32,
    direction: TrafficDirection,
    chains: Vec<Chain>,
) -> ListenerItem {
    ListenerItem {
        listener: message!(Listener {
            name: name.to_owned(),
            stat_prefix: proxy.naming.stat_prefix(name),
            address: socket(address, port),
            use_original_dst: boolv(true),
            max_connections_to_accept_per_socket_event: crate::parts::limits::accept_batch(proxy),
            traffic_direction: direction as i32,
        }),
        chains,
        part: ProxyPart::System,
    }
}

fn inbound_passthrough(
    proxy: &ProxyView<'_>,
    name: &str,
    address: &str,
    port: u32,
    strict: &BTreeSet<u32>,
) -> ListenerItem {
    let mut item = passthrough(
        proxy,
        name,
        address,
        port,
        TrafficDirection::Inbound,
        inbound_chains(proxy, name, strict),
    );
    item.listener.enable_reuse_port =
        boolv(proxy.context.metadata.has_feature("feature-reuse-port"));
    item.listener.tcp_keepalive = resilience::client_probes(proxy);
    item
}

/// The inbound passthrough listeners that Kuma 2.14 gives a proxy without redirected traffic. The
/// kernel chooses their ports, and their cluster does not exist, so they close every connection.
pub(crate) fn add_idle_passthrough(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    strict: &BTreeSet<u32>,
) {
    let metadata = proxy.context.metadata;
    if metadata.has_feature("feature-bind-outbounds") || !matches!(Transparent::of(proxy), Ok(None))
    {
        return;
    }
    for (family, any) in [("ipv4", "0.0.0.0")]
        .into_iter()
        .chain(metadata.ipv6_enabled.then_some(("ipv6", "::")))
    {
        set.add_listener(inbound_passthrough(
            proxy,
            &proxy.naming.passthrough("inbound", family),
            any,
            0,
            strict,
        ));
    }
}

/// `strict` has the ports of the inbounds that take mTLS alone. If there are any, only declared
/// ports pass, so that plain text cannot get around it. Kuma passes a declared port on the
/// machine's other addresses, where the same application usually listens. `ikada-dp` asks to close
/// those too.
pub(crate) fn inbound_chains(
    proxy: &ProxyView<'_>,
    name: &str,
    strict: &BTreeSet<u32>,
) -> Vec<Chain> {
    let inbounds = proxy.dataplane.networking.inbound.iter();
    let mut ports = BTreeSet::from_iter(inbounds.map(|it| it.port));
    // The firewall redirects a port that is added or removed also to an Envoy without its inbound.
    if proxy.context.metadata.has_mesh_scope() {
        let changing = JoinState::of(&proxy.context.dataplane.labels).ports;
        ports.extend(changing.into_iter().map(u32::from));
    }

    // With the scope `all`, this would open every port of the machine.
    let is_open =
        proxy.context.metadata.has_mesh_scope() && super::plain_text::is_allowed_by_stage(proxy);
    if strict.is_empty()
        || is_open
        || !proxy
            .context
            .metadata
            .has_feature("feature-strict-inbound-ports")
    {
        return vec![to(name)];
    }
    let closes_other_addresses = proxy
        .context
        .metadata
        .has_feature("feature-strict-inbound-addresses");
    ports
        .into_iter()
        .map(|port| {
            let mut chain =
                if port == PLACEHOLDER_PORT || closes_other_addresses && strict.contains(&port) {
                    let mut tcp = tcp_proxy(name, NO_DESTINATION);
                    tcp.stat_prefix = crate::wire::proto::sanitize(name);
                    Chain {
                        filters: vec![NetworkFilter::TcpProxy(Box::new(tcp))],
                        ..Default::default()
                    }
                } else {
                    to(name)
                };
            chain.filter_chain_match = Some(message!(FilterChainMatch {
                destination_port: u32v(port),
            }));
            chain
        })
        .collect()
}

/// Domain names of virtual addresses.
pub(crate) type Domains = BTreeMap<String, BTreeSet<IpAddr>>;

/// Equal tables are one object, so that keys can name them by their address.
impl Remembered for Arc<Domains> {
    type Value = Arc<Domains>;
    const NAME: &'static str = "dns_tables";
    /// The key is the value, so this adds only the nodes of its trees.
    fn weight(&self, domains: &Arc<Domains>) -> usize {
        weight::TREE_NODE * (1 + domains.len() / 2)
    }
}

/// What the virtual outbounds of a proxy depend on, apart from its permissions.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct VirtualKey {
    pub(crate) lists: TransparentProxying,
    /// The virtual addresses are the machine's own, so the listeners bind them.
    pub(crate) binds: bool,
    /// The services that the node generates for a proxy that has the catalogue.
    pub(crate) only: Option<BTreeSet<String>>,
    /// The addresses that get no outbound, because the proxy has an inbound there.
    pub(crate) taken: BTreeSet<(IpAddr, u32)>,
}

/// Everything that the mesh gave a virtual address and such a proxy may reach, and the names of
/// those addresses.
pub(crate) fn virtual_outbounds(
    mesh_view: &MeshView<'_>,
    key: &VirtualKey,
    permissions: Option<&Permissions>,
) -> (Vec<Outbound>, Domains) {
    let mut out = Vec::new();
    let mut domains = Domains::new();
    let reach = &key.lists;
    let binds = key.binds;
    let permitted = permissions.map(Permissions::services);
    let only: Option<Vec<&str>> = key.only.as_ref().map(|only| {
        let plain = only
            .iter()
            .filter_map(|service| names::without_namespace(service));
        only.iter().map(String::as_str).chain(plain).collect()
    });
    let is_kept = |service: &str| key.only.as_ref().is_none_or(|only| only.contains(service));
    let reads_each = match only.as_deref() {
        Some([]) => {
            mesh_view.world.reader.read(Read::Catalogue);
            return (out, domains);
        }
        Some(services) => {
            read_services(mesh_view, services);
            true
        }
        None => read_virtual(mesh_view, reach, permitted.as_ref()),
    };
    // Two headless Services have the address of a Pod that both select, and a ClusterIP can also
    // lead to a legacy service. The first one wins.
    let mut used = HashSet::new();
    // A name leads to its legacy address only for ports that no service resource has under that
    // name. Clients then leave that address before an Exclusive mesh removes it.
    let mut succeeded: BTreeMap<String, HashSet<u32>> = BTreeMap::new();
    let has_legacy = mesh_view.mesh.mesh_services.mode != MeshServicesMode::Exclusive;
    let mut add = |ip: IpAddr,
                   (address, is_alias): (&str, bool),
                   port: u32,
                   (destination, protocol): (Arc<Destination>, _),
                   tags: Arc<Tags>,
                   names: &[String]| {
        if port == 0 || port > 65535 || key.taken.contains(&(ip, port)) {
            return;
        }
        budget::bytes(size_of::<Outbound>() + address.len());
        budget::steps(names.iter().map(|name| 2 + name.len() / 32).sum());
        // The catalogue has all names.
        for name in names.iter().filter(|_| key.only.is_none()) {
            if has_legacy && destination.kri.is_some() {
                succeeded.entry(name.clone()).or_default().insert(port);
            } else if succeeded.get(name).is_some_and(|all| all.contains(&port)) {
                continue;
            }
            domains.entry(name.clone()).or_default().insert(ip);
        }
        if used.insert((ip, port)) {
            out.push(Outbound {
                address: address.to_owned(),
                port,
                destination,
                bind: binds,
                is_alias,
                tags,
                protocol,
            });
        }
    };
    let no_tags = Arc::<Tags>::default();
    let names = only
        .clone()
        .or_else(|| resource_names(reach, permitted.as_ref()));
    for service in virtual_services::named(mesh_view, names).iter() {
        if (only.is_some() && !is_kept(&names::of(&service.resource)))
            || permitted
                .as_ref()
                .is_some_and(|permitted| !permitted.keeps(&service.resource))
        {
            continue;
        }
        // The addresses of a cluster are not the machine's own, so Envoy would reject a listener
        // that binds one.
        if binds && service.resource.is_derived_from_kubernetes() {
            continue;
        }
        let first_ip = service.ports.first().map(|(ip, ..)| ip);
        for (ip, address, port, destination) in &service.ports {
            budget::steps(
                reach
                    .reachable_backends
                    .as_ref()
                    .map_or(0, |backends| backends.refs.len() / 8),
            );
            if !reach.reaches(mesh_view.mesh.mesh_services.mode, &service.resource, *port) {
                continue;
            }
            if reach.reachable_backends.is_some() || reads_each {
                mesh_view.world.reader.found(&service.resource);
            }
            add(
                *ip,
                (address, first_ip != Some(ip)),
                *port,
                (destination.clone(), None),
                no_tags.clone(),
                &service.names,
            );
        }
    }
    if has_legacy {
        // A proxy that binds its outbounds cannot take the real address of an ExternalService.
        let vips = legacy_vips(mesh_view);
        let candidates = virtual_services::pick(
            &vips.all,
            &vips.by_service,
            only.or_else(|| legacy_names(reach, permitted.as_ref())),
        );
        for address in candidates
            .into_iter()
            .filter(|address| address.is_virtual || !binds)
        {
            let is_reachable = |service: &String| match &permitted {
                Some(permitted) => permitted.keeps_legacy(service),
                None if !is_kept(service) => false,
                None => {
                    reach.reachable_services.is_empty()
                        || reach.reachable_services.contains(service)
                }
            };
            for (port, tags) in address
                .ports
                .iter()
                .filter(|(_, tags)| tags.get(TAG_SERVICE).is_some_and(is_reachable))
            {
                add(
                    address.ip,
                    (&address.ip.to_string(), false),
                    *port,
                    Destination::legacy_traced(mesh_view, tags.clone()),
                    tags.clone(),
                    &address.names,
                );
            }
        }
    }
    (out, domains)
}

/// The names of all destination resources that a proxy may reach, so that it need not look at the
/// others. `None` if it may reach any.
fn resource_names<'a>(
    reach: &'a TransparentProxying,
    permitted: Option<&'a Permitted<'_>>,
) -> Option<Vec<&'a str>> {
    match &reach.reachable_backends {
        Some(backends) => backends
            .refs
            .iter()
            .map(|r| r.labels.is_empty().then_some(r.name.as_str()))
            .collect(),
        None if !reach.reachable_services.is_empty() => Some(Vec::new()),
        None => Some(
            permitted?
                .few()?
                .filter_map(|(kind, name)| kind.map(|_| name))
                .collect(),
        ),
    }
}

/// The same for legacy services.
fn legacy_names<'a>(
    reach: &'a TransparentProxying,
    permitted: Option<&'a Permitted<'_>>,
) -> Option<Vec<&'a str>> {
    match permitted {
        Some(permitted) => Some(
            permitted
                .few()?
                .filter_map(|(kind, name)| kind.is_none().then_some(name))
                .collect(),
        ),
        None => (!reach.reachable_services.is_empty()).then(|| {
            reach
                .reachable_services
                .iter()
                .map(String::as_str)
                .collect()
        }),
    }
}

/// Records a read of everything that has one of these names.
fn read_services(mesh_view: &MeshView<'_>, services: &[&str]) {
    let reader = &mesh_view.world.reader;
    reader.read(Read::VirtualAddresses);
    for &service in services {
        for kind in crate::destination::resource::KINDS {
            reader.read(Read::Destination(kind, service.into()));
        }
        if mesh_view.mesh.mesh_services.mode != MeshServicesMode::Exclusive {
            reader.read(Read::Address(service.into()));
            reader.service(service);
        }
    }
}

/// Leaves the traces of [`virtual_outbounds`]: of lists what they name, without one everything.
/// Returns whether it has recorded the permitted services one by one instead.
fn read_virtual(
    mesh_view: &MeshView<'_>,
    reach: &TransparentProxying,
    permitted: Option<&Permitted<'_>>,
) -> bool {
    let reader = &mesh_view.world.reader;
    let mode = mesh_view.mesh.mesh_services.mode;
    reader.read(Read::VirtualAddresses);
    let few = permitted.and_then(Permitted::few);
    let reads_each = few.is_some();
    for (kind, name) in few.into_iter().flatten() {
        match kind {
            Some(kind) => reader.read(Read::Destination(kind, name.into())),
            None => {
                reader.read(Read::Address(name.into()));
                reader.service(name);
            }
        }
    }
    match &reach.reachable_backends {
        Some(backends) => {
            for r in &backends.refs {
                service_kind(&r.kind)
                    .into_iter()
                    .for_each(|kind| reader.destination(kind, &r.name, &r.labels));
            }
        }
        None if reads_each => {}
        None if reach.reachable_services.is_empty()
            && mode != MeshServicesMode::ReachableBackends =>
        {
            reader.read(Read::EveryMeshService)
        }
        None => {}
    }
    if mode == MeshServicesMode::Exclusive || reads_each {
        return reads_each;
    }
    if reach.reachable_services.is_empty() {
        reader.read(Read::EveryAddress);
    }
    for service in &reach.reachable_services {
        reader.read(Read::Address(service.as_str().into()));
        reader.service(service);
    }
    false
}

/// Addresses and ports of the proxy's own inbounds, on its side and the workload's.
pub(crate) fn own_ports(proxy: &ProxyView<'_>) -> BTreeSet<(IpAddr, u32)> {
    let networking = &proxy.dataplane.networking;
    let inbounds = super::inbound::inbounds(proxy).unwrap_or_default();
    let copies = inbounds.iter().flat_map(|i| {
        let addresses = i.second_addresses(proxy).into_iter();
        addresses.map(|address| (address, i.inbound.port))
    });
    networking
        .inbound
        .iter()
        .flat_map(|i| {
            [
                (networking.inbound_address(i), i.port),
                (networking.workload_address(i), i.workload_port()),
            ]
        })
        .filter_map(|(address, port)| Some((proxy.world.resolve(address)?.parse().ok()?, port)))
        .chain(copies)
        .collect()
}

/// The legacy virtual addresses of a mesh.
#[derive(Default)]
struct LegacyVips {
    all: Vec<addresses::Address>,
    /// Their positions, by the services that their ports lead to.
    by_service: HashMap<String, Vec<usize>>,
}

#[derive(PartialEq, Eq, Hash)]
struct LegacyVipsKey {
    mesh: String,
}

impl Remembered for LegacyVipsKey {
    type Value = Arc<LegacyVips>;
    const NAME: &'static str = "legacy_virtual_ips";
    fn weight(&self, vips: &Arc<LegacyVips>) -> usize {
        let each = vips.all.iter().map(|address| {
            weight::TREE_NODE * (1 + address.ports.len())
                + weight::of_hashed(&(&address.names, &address.ports))
        });
        each.sum()
    }
}

/// Services of the stored view of legacy virtual addresses.
fn legacy_vips(mesh_view: &MeshView<'_>) -> Arc<LegacyVips> {
    let key = LegacyVipsKey {
        mesh: mesh_view.mesh_name.to_owned(),
    };
    mesh_view
        .remembered(key, |mesh_view| Ok(Arc::new(read_legacy_vips(mesh_view))))
        .unwrap_or_default()
}

/// The legacy virtual addresses of a mesh, as they are stored.
pub(crate) fn legacy_addresses(mesh_view: &MeshView<'_>) -> Vec<addresses::Address> {
    let records = addresses::records(mesh_view.mesh_name, |name| {
        mesh_view.world.find(Kind::Config, "", name)
    });
    let settings = mesh_view.world.settings();
    let mut entries = addresses::Entries::new();
    records
        .into_iter()
        .for_each(|record| entries.extend(addresses::entries(record)));
    addresses::addresses(entries, &settings.dns_domain, settings.service_vip_port)
}

fn read_legacy_vips(mesh_view: &MeshView<'_>) -> LegacyVips {
    let all = legacy_addresses(mesh_view);
    let mut by_service = HashMap::<_, Vec<_>>::new();
    for (position, address) in all.iter().enumerate() {
        for service in address
            .ports
            .values()
            .filter_map(|tags| tags.get(TAG_SERVICE))
        {
            by_service
                .entry(service.clone())
                .or_default()
                .push(position);
        }
    }
    LegacyVips { all, by_service }
}
