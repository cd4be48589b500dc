//! MeshPassthrough: what redirected traffic may reach that the mesh does not know.

mod resolved;

use super::conf;
use crate::{
    parts::transparent::original_dst,
    view::ProxyView,
    wire::{
        encode::pack,
        hcm::{direct_response, http, manager, prefix_route, tcp_proxy, to_cluster},
        inspectors::{self, HTTP_INSPECTOR},
        proto::{cidr, header_with, inline_text, matching, seconds, u32v},
        resources::{
            Chain, ClusterItem, HttpVersion, ListenerItem, NetworkFilter, ResourceSet,
            TLS_INSPECTOR,
        },
    },
};
use envoy_types::pb::envoy::{
    config::{
        listener::v3::{
            FilterChainMatch, ListenerFilter, ListenerFilterChainMatchPredicate, listener_filter,
        },
        route::v3::VirtualHost,
    },
    extensions::filters::listener::{
        http_inspector::v3::HttpInspector, original_dst::v3::OriginalDst,
        tls_inspector::v3::TlsInspector,
    },
};
use ikada_message::message;
use ikada_model::kinds::mesh_passthrough::{Conf, Match, MatchType, Mode, Protocol};
use ikada_policy::{TypedMatch, budget};
use prost::{Message, Name};
use resolved::Resolver;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// What a client gets that asks for a name that nothing allows.
const NOT_ALLOWED: &str = "This response comes from Kuma Sidecar. No routes matched this domain - \
                           check configuration of your MeshPassthrough policy.\n";

/// Edits what traffic meets that no outbound takes. Only proxies that it is redirected to have
/// that.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    let Some(rule) = rules
        .single
        .as_ref()
        .filter(|_| !proxy.dataplane.is_builtin_gateway())
    else {
        return;
    };
    let conf: Conf = conf::read(&rule.conf);
    let listeners = [false, true].map(|ipv6| {
        (
            ipv6,
            proxy
                .naming
                .passthrough("outbound", if ipv6 { "ipv6" } else { "ipv4" }),
        )
    });
    for (ipv6, name) in &listeners {
        let Some(listener) = set.listeners.get_mut(name) else {
            continue;
        };
        match conf.passthrough_mode.unwrap_or(Mode::Matched) {
            Mode::All => set.add_cluster(original_dst(name)),
            Mode::None => drop(set.clusters.remove(name)),
            Mode::Matched => {
                let allowed = Allowed::new(conf.append_match.as_deref().unwrap_or_default(), *ipv6);
                if !allowed.is_empty() {
                    allowed.edit(proxy, listener);
                }
                set.clusters.remove(name);
                allowed
                    .clusters(proxy)
                    .for_each(|item| set.add_cluster(item));
            }
        }
    }
}

/// Where a connection goes, as Envoy can tell it before a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Name(String),
    /// Any name that ends so.
    Suffix(String),
    Range {
        length: u32,
        address: IpAddr,
    },
    Address(IpAddr),
}

/// Every port.
const EVERY: u32 = 0;

/// The matches for one address family, each under what can be told apart. Of several for the same
/// the last one, which is the strongest, counts. Addresses are there as Envoy compares them and as
/// they were written, which their names are made from.
#[derive(Default)]
struct Allowed {
    /// TCP and TLS by port and place.
    connections: BTreeMap<(u32, bool, Place), (Place, Protocol)>,
    /// HTTP by port and address.
    addresses: BTreeMap<(u32, Place), (Place, Protocol)>,
    /// HTTP by port and the name that requests say.
    names: BTreeMap<u32, BTreeMap<Place, Protocol>>,
}

impl Allowed {
    fn new(matches: &[Match], ipv6: bool) -> Self {
        let mut allowed = Allowed::default();
        let places = || {
            matches
                .iter()
                .filter_map(|m| Some((m, place(m)?)))
                .filter(|(_, p)| p.is_reached_by(ipv6))
        };
        // Envoy looks at ports first, and then at nothing that is for all of them: what is for all
        // is said of each port again, as far as nothing else is said there.
        let ports: BTreeSet<u32> = places().filter_map(|(m, _)| m.port).collect();
        for (m, place) in places().filter(|(m, _)| m.port.is_none()) {
            budget::bytes((ports.len() + 1) * (1024 + 4 * m.value.len()));
            ports
                .iter()
                .chain([&EVERY])
                .for_each(|port| allowed.insert(*port, m.protocol, place.clone()));
        }
        for (m, place) in places() {
            m.port
                .into_iter()
                .for_each(|port| allowed.insert(port, m.protocol, place.clone()));
        }
        allowed
    }

    fn insert(&mut self, port: u32, protocol: Protocol, place: Place) {
        match (protocol.is_http(), &place) {
            (true, Place::Name(_) | Place::Suffix(_)) => {
                self.names.entry(port).or_default().insert(place, protocol);
            }
            (true, _) => drop(
                self.addresses
                    .insert((port, place.compared()), (place, protocol)),
            ),
            (false, _) => drop(self.connections.insert(
                (port, protocol == Protocol::Tls, place.compared()),
                (place, protocol),
            )),
        }
    }

    fn is_empty(&self) -> bool {
        self.connections.is_empty() && self.addresses.is_empty() && self.names.is_empty()
    }

    fn clusters(&self, proxy: &ProxyView<'_>) -> impl Iterator<Item = ClusterItem> {
        let resolver = Resolver { ipv6: proxy.ipv6 };
        let needs_http1_options = proxy.behaviour().is_ikada();
        let connections = self
            .connections
            .iter()
            .map(|((port, ..), (place, protocol))| (*port, place, *protocol));
        let addresses = self
            .addresses
            .iter()
            .map(|((port, _), (place, protocol))| (*port, place, *protocol));
        let names = self.names.iter().flat_map(|(port, names)| {
            names
                .iter()
                .map(|(place, protocol)| (*port, place, *protocol))
        });
        connections
            .chain(addresses)
            .chain(names)
            .map(move |(port, place, protocol)| {
                let name = named(protocol, Some(place), port);
                let mut item = match place {
                    _ if place.is_resolved_on_demand(port) => resolver.cluster_on_demand(&name),
                    Place::Name(host) => resolver.cluster_of_host(&name, host, port),
                    _ => original_dst(&name),
                };
                if matches!(protocol, Protocol::Http2 | Protocol::Grpc) {
                    item.speak(HttpVersion::Two);
                } else if protocol == Protocol::Http && needs_http1_options {
                    item.speak(HttpVersion::One);
                }
                item
            })
    }

    /// The address has both a TCP and an HTTP match on this port, so only the client's first bytes
    /// can tell them apart.
    fn is_tcp_and_http(&self, port: u32, compared: &Place) -> bool {
        self.connections
            .contains_key(&(port, false, compared.clone()))
            && self.addresses.contains_key(&(port, compared.clone()))
    }

    /// Has a listener take this and nothing else.
    fn edit(&self, proxy: &ProxyView<'_>, item: &mut ListenerItem) {
        let mut chains: Vec<(Order, Chain)> = Vec::new();
        let resolver = Resolver { ipv6: proxy.ipv6 };
        for ((port, tls, compared), (place, protocol)) in &self.connections {
            let name = named(*protocol, Some(place), *port);
            let filter = NetworkFilter::TcpProxy(Box::new(tcp_proxy(&name, &name)));
            // A TCP match takes every protocol, TLS included.
            let transport = match tls {
                true => "tls",
                false if self.is_tcp_and_http(*port, compared) => "raw_buffer",
                false => "",
            };
            let mut chain = chain(name, matcher(*port, Some(place), transport, &[]), filter);
            if place.is_resolved_on_demand(*port) {
                chain
                    .filters
                    .splice(..0, [resolved::keep_port(), resolver.sni_filter()]);
            }
            chains.push((Order::new(*protocol, place.clone(), *port), chain));
        }
        let requests = |matcher: FilterChainMatch, name: String, hosts: Vec<VirtualHost>| {
            let mut hcm = manager(&name, &proxy.known_internal(), &name, "", Vec::new());
            hcm.routes.virtual_hosts = hosts;
            crate::parts::http10::accept(proxy, &mut hcm);
            if proxy.behaviour().is_ikada() {
                crate::parts::web_sockets::accept(proxy, &mut hcm);
            }
            chain(name, matcher, http(hcm))
        };
        for ((port, compared), (place, protocol)) in &self.addresses {
            let alpn: &[&str] = if self.is_tcp_and_http(*port, compared) {
                &["http/1.1", "h2c"]
            } else {
                &[]
            };
            let name = named(*protocol, Some(place), *port);
            let host = virtual_host(&name, vec!["*".to_owned()], &name);
            let order = Order::new(*protocol, place.clone(), *port);
            chains.push((
                order,
                requests(
                    matcher(*port, Some(place), "raw_buffer", alpn),
                    name,
                    vec![host],
                ),
            ));
        }
        for (port, names) in &self.names {
            let Some((first, protocol)) = names.iter().next() else {
                continue;
            };
            let hosts = names.iter().map(|(place, protocol)| {
                virtual_host(
                    &place.to_string(),
                    domains(place, *port),
                    &named(*protocol, Some(place), *port),
                )
            });
            let mut hosts: Vec<VirtualHost> = hosts.collect();
            if !names.contains_key(&Place::Suffix(String::new())) {
                hosts.push(no_match());
            }
            let order = Order::new(*protocol, first.clone(), *port);
            let mut chain = requests(
                matcher(*port, None, "raw_buffer", &[]),
                named(*protocol, None, *port),
                hosts,
            );
            if names.keys().any(|place| place.is_resolved_on_demand(*port)) {
                chain
                    .hcms_mut()
                    .for_each(|hcm| hcm.manager.http_filters.insert(0, resolver.http_filter()));
                chain.filters.insert(0, resolved::keep_port());
            }
            chains.push((order, chain));
        }
        chains.sort_by(|(a, _), (b, _)| a.cmp(b));
        item.chains = chains.into_iter().map(|(_, chain)| chain).collect();
        self.inspect(item);
    }

    /// Enables each inspector only on the ports where a match needs the client's first bytes, and
    /// never on a MySQL port.
    fn inspect(&self, item: &mut ListenerItem) {
        let mysql: BTreeSet<u32> = self
            .connections
            .iter()
            .filter(|(_, (_, p))| *p == Protocol::Mysql)
            .map(|((port, ..), _)| *port)
            .collect();
        let tls: BTreeSet<u32> = self
            .connections
            .keys()
            .filter(|(_, tls, _)| *tls)
            .map(|(port, ..)| *port)
            .collect();
        let http: BTreeSet<u32> = self
            .addresses
            .keys()
            .filter(|(port, place)| self.is_tcp_and_http(*port, place))
            .map(|(port, _)| *port)
            .collect();
        // `None`: no port needs the inspector.
        let disabled = |needed: &BTreeSet<u32>| match needed.contains(&EVERY) {
            true => Some(inspectors::on_ports(mysql.iter().copied())),
            false => inspectors::on_ports(needed.difference(&mysql).copied())
                .map(|ports| Some(inspectors::not(ports))),
        };
        let filters = &mut item.listener.listener_filters;
        *filters = vec![listener_filter(
            "envoy.filters.listener.original_dst",
            &message!(OriginalDst {}),
            None,
        )];
        filters
            .extend(disabled(&tls).map(|disabled| {
                listener_filter(TLS_INSPECTOR, &TlsInspector::default(), disabled)
            }));
        filters.extend(disabled(&http).map(|disabled| {
            listener_filter(HTTP_INSPECTOR, &message!(HttpInspector {}), disabled)
        }));
    }
}

/// In which chains come, as upstream; Envoy does not look at it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Order(
    u8,
    Reverse<u8>,
    Reverse<u32>,
    Reverse<usize>,
    Option<String>,
    Reverse<Option<Place>>,
);

impl Order {
    fn new(protocol: Protocol, place: Place, port: u32) -> Self {
        let protocol = match protocol {
            Protocol::Tls | Protocol::Mysql => 0,
            Protocol::Tcp => 1,
            Protocol::Http => 2,
            Protocol::Http2 => 3,
            Protocol::Grpc => 4,
        };
        let (class, labels) = match &place {
            Place::Suffix(name) => (1, name.matches('.').count()),
            Place::Name(name) => (2, name.matches('.').count()),
            Place::Range { address, .. } => (3 + u8::from(address.is_ipv6()), 0),
            Place::Address(address) => (5 + u8::from(address.is_ipv6()), 0),
        };
        let (name, address) = match place {
            Place::Name(name) | Place::Suffix(name) => (Some(name), None),
            address => (None, Some(address)),
        };
        Order(
            protocol,
            Reverse(class),
            Reverse(port),
            Reverse(labels),
            name,
            Reverse(address),
        )
    }
}

impl Place {
    /// As Envoy compares it: a range begins with its first address, and an address is a range of
    /// one.
    fn compared(&self) -> Place {
        let (address, length) = match self {
            Place::Suffix(_) | Place::Name(_) => return self.clone(),
            Place::Range { length, address } => (*address, *length),
            Place::Address(address) => (*address, if address.is_ipv6() { 128 } else { 32 }),
        };
        let address = match address {
            IpAddr::V4(a) => IpAddr::V4(
                (u32::from(a)
                    & u32::MAX
                        .checked_shl(32u32.saturating_sub(length))
                        .unwrap_or(0))
                .into(),
            ),
            IpAddr::V6(a) => IpAddr::V6(
                (u128::from(a)
                    & u128::MAX
                        .checked_shl(128u32.saturating_sub(length))
                        .unwrap_or(0))
                .into(),
            ),
        };
        Place::Range { length, address }
    }
    /// The host or the port is known only when a client connects. The lone `*` allows every name,
    /// so it pins nothing.
    fn is_resolved_on_demand(&self, port: u32) -> bool {
        match self {
            Place::Name(_) => port == EVERY,
            Place::Suffix(suffix) => !suffix.is_empty(),
            Place::Range { .. } | Place::Address(_) => false,
        }
    }
    /// An address says which family it belongs to; a name may have both.
    fn is_reached_by(&self, ipv6: bool) -> bool {
        match self {
            Place::Suffix(_) | Place::Name(_) => true,
            Place::Range { address, .. } | Place::Address(address) => address.is_ipv6() == ipv6,
        }
    }
}

/// As policies write it.
impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Place::Suffix(name) => write!(f, "*{name}"),
            Place::Name(name) => write!(f, "{name}"),
            Place::Range { length, address } => write!(f, "{address}/{length}"),
            Place::Address(address) => write!(f, "{address}"),
        }
    }
}

/// `None` for what is no such thing, which is stored only where nobody checked it.
fn place(m: &Match) -> Option<Place> {
    match m.match_type {
        MatchType::Ip => m.value.parse().ok().map(Place::Address),
        MatchType::Cidr => {
            let (address, length) = m.value.split_once('/')?;
            let address: IpAddr = address.parse().ok()?;
            let length: u32 = length.parse().ok()?;
            (length <= if address.is_ipv6() { 128 } else { 32 })
                .then_some(Place::Range { length, address })
        }
        MatchType::Domain => match m.value.strip_prefix('*') {
            Some(rest) => (rest.is_empty() || rest.starts_with('.') && !rest.contains('*'))
                .then(|| Place::Suffix(rest.to_ascii_lowercase())),
            None => (!m.value.is_empty() && !m.value.contains('*'))
                .then(|| Place::Name(m.value.to_ascii_lowercase())),
        },
    }
}

/// Name of a chain and its cluster.
fn named(protocol: Protocol, place: Option<&Place>, port: u32) -> String {
    let protocol = match protocol {
        Protocol::Tcp | Protocol::Mysql => "tcp",
        Protocol::Tls => "tls",
        Protocol::Grpc => "grpc",
        Protocol::Http => "http",
        Protocol::Http2 => "http2",
    };
    let place = place.map(|p| format!("_{p}")).unwrap_or_default();
    let port = if port == EVERY {
        "*".to_owned()
    } else {
        port.to_string()
    };
    format!("meshpassthrough_{protocol}{place}_{port}")
}

fn chain(name: String, matcher: FilterChainMatch, filter: NetworkFilter) -> Chain {
    Chain {
        name,
        filter_chain_match: Some(matcher),
        filters: vec![filter],
        ..Default::default()
    }
}

fn matcher(port: u32, place: Option<&Place>, transport: &str, alpn: &[&str]) -> FilterChainMatch {
    let mut matcher = message!(FilterChainMatch {
        destination_port: u32v(port).filter(|_| port != EVERY),
        transport_protocol: transport.to_owned(),
        application_protocols: alpn.iter().map(|a| (*a).to_owned()).collect(),
    });
    match place {
        Some(Place::Range { .. } | Place::Address(_)) => {
            matcher.prefix_ranges = place.map(|p| cidr(&p.to_string())).into_iter().collect()
        }
        // Envoy has no way to write "any name" but to say none.
        Some(Place::Suffix(name)) if name.is_empty() => {}
        Some(name) => matcher.server_names = vec![name.to_string()],
        None => {}
    }
    matcher
}

/// How requests write a name: with the port, unless it is the usual one.
fn domains(place: &Place, port: u32) -> Vec<String> {
    let name = place.to_string();
    let with_port = match (place, port) {
        (Place::Suffix(rest), _) if rest.is_empty() => None,
        (Place::Name(_), EVERY) => Some(format!("{name}:*")),
        (_, EVERY) => None,
        (_, port) => Some(format!("{name}:{port}")),
    };
    std::iter::once(name).chain(with_port).collect()
}

fn virtual_host(name: &str, domains: Vec<String>, cluster: &str) -> VirtualHost {
    let mut action = to_cluster(cluster);
    // Nobody said how long the answers of strangers may take.
    action.timeout = seconds(0);
    let mut route = prefix_route("/", action);
    if domains.iter().any(|domain| domain.ends_with(":*")) {
        // The domain `a.example:*` also matches the host `a.example:x.other.example`, which Envoy
        // would then resolve.
        let header = header_with(":authority", matching("[^:]+(:[0-9]{1,5})?"));
        route.r#match.get_or_insert_default().headers.push(header);
    }
    message!(VirtualHost {
        name: name.to_owned(),
        domains,
        routes: vec![route],
    })
}

fn no_match() -> VirtualHost {
    let mut route = prefix_route("/", Default::default());
    route.action = Some(direct_response(503, Some(inline_text(NOT_ALLOWED))));
    message!(VirtualHost {
        name: "no_match".to_owned(),
        domains: vec!["*".to_owned()],
        routes: vec![route],
    })
}

fn listener_filter<M: Message + Name>(
    name: &str,
    config: &M,
    disabled: Option<ListenerFilterChainMatchPredicate>,
) -> ListenerFilter {
    let config_type = Some(listener_filter::ConfigType::TypedConfig(pack(config)));
    message!(ListenerFilter {
        name: name.to_owned(),
        config_type,
        filter_disabled: disabled,
    })
}
