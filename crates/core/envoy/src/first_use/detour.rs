//! The filter chains that hold a connection to a virtual IP until its listener is loaded, and the
//! addresses that are certain to reach them.
//!
//! They match whole pools of virtual IPs. Envoy drains a chain that changes, so they must not
//! depend on the services. The range of ClusterIPs also has Services outside the mesh, whose
//! connections must pass. So each ClusterIP of the mesh has a chain of its own.

use super::marks::Content;
use crate::{
    context::{Generated, type_urls},
    interception::{ListenerHead, socket_of},
    memo::{Remembered, weight},
    view::ProxyView,
    wire::{
        encode::encode,
        hcm::tcp_proxy,
        inspectors::HTTP_INSPECTOR,
        proto::{seconds, u32v},
        resources::{TCP_PROXY, TLS_INSPECTOR, network_filter, of_bytes},
    },
};
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{
                ApiVersion, BackoffStrategy, CidrRange, GrpcService, RetryPolicy, grpc_service,
            },
            listener::v3::{Filter, FilterChain, FilterChainMatch, Listener},
            ratelimit::v3::RateLimitServiceConfig,
        },
        extensions::{
            common::ratelimit::v3::{RateLimitDescriptor, rate_limit_descriptor::Entry},
            filters::network::{ratelimit::v3::RateLimit, tcp_proxy::v3::TcpProxy},
        },
    },
    google::protobuf::Duration,
};
use ikada_first_use::{DESTINATION, HOLD_CLUSTER, HOLD_TIMEOUT, NAME, RETURN_CLUSTER};
use ikada_message::message;
use ikada_policy::budget;
use prost::Message;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// The listener filters that leave a connection's addresses and bytes as they are.
const INSPECTORS: [&str; 3] = [
    "envoy.filters.listener.original_dst",
    TLS_INSPECTOR,
    HTTP_INSPECTOR,
];

/// A range of addresses. Wider ranges come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Range {
    length: u32,
    first: IpAddr,
}

impl Range {
    fn new(address: IpAddr, length: u32) -> Range {
        match address {
            IpAddr::V4(a) => Range {
                length: length.min(32),
                first: IpAddr::V4(
                    (u32::from(a) & !u32::MAX.checked_shr(length).unwrap_or(0)).into(),
                ),
            },
            IpAddr::V6(a) => Range {
                length: length.min(128),
                first: IpAddr::V6(
                    (u128::from(a) & !u128::MAX.checked_shr(length).unwrap_or(0)).into(),
                ),
            },
        }
    }
    fn parse(text: &str) -> Option<Range> {
        let (address, length) = text.split_once('/')?;
        Some(Range::new(address.parse().ok()?, length.parse().ok()?))
    }
    fn contains(self, address: IpAddr) -> bool {
        Range::new(address, self.length) == self
    }
    fn covers(self, other: Range) -> bool {
        self.length <= other.length && self.contains(other.first)
    }
}

/// The connections that are held when they have no listener.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Detour {
    pools: Vec<Range>,
    /// The parts of the pools that other filter chains take.
    taken: Vec<Range>,
    /// Envoy hands a connection without a listener of its own to one that has its port on every
    /// address.
    wildcard_ports: BTreeSet<u16>,
    /// The listeners that hold connections, each with the ClusterIPs that it has chains for.
    listeners: BTreeMap<Arc<str>, Arc<BTreeSet<SocketAddr>>>,
}

/// A passthrough listener and the ClusterIPs of a proxy.
#[derive(PartialEq, Eq, Hash)]
struct ClusterIpsKey(Content, Arc<BTreeSet<SocketAddr>>);

impl Remembered for ClusterIpsKey {
    type Value = (Generated, Arc<BTreeSet<SocketAddr>>);
    const NAME: &'static str = "cluster_ip_listeners";
    fn weight(&self, (listener, held): &Self::Value) -> usize {
        let ClusterIpsKey(Content(original), _) = self;
        weight::of_resources([original, listener]) + 2 * size_of::<SocketAddr>() * held.len()
    }
}

fn with_chains(listener: &Generated, filter_chains: Vec<FilterChain>) -> Generated {
    let chains = encode(&message!(Listener { filter_chains }));
    of_bytes(
        type_urls::LISTENER,
        &listener.name,
        [&listener.bytes[..], &chains[..]].concat(),
    )
}

fn chain(name: &str, port: Option<u32>, ranges: &[Range], filters: &[Filter]) -> FilterChain {
    let prefix_ranges = ranges
        .iter()
        .map(|range| {
            message!(CidrRange {
                address_prefix: range.first.to_string(),
                prefix_len: u32v(range.length),
            })
        })
        .collect();
    message!(FilterChain {
        name: port.map_or_else(|| name.to_owned(), |port| format!("{name}_{port}")),
        filter_chain_match: Some(message!(FilterChainMatch {
            destination_port: port.and_then(u32v),
            prefix_ranges,
        })),
        filters: filters.to_vec(),
    })
}

/// The ranges and the ports that the chains of a listener match.
fn matched(listener: &Listener) -> (BTreeSet<Range>, BTreeSet<u32>) {
    let matches = || {
        listener
            .filter_chains
            .iter()
            .filter_map(|chain| chain.filter_chain_match.as_ref())
    };
    let range = |cidr: &CidrRange| {
        Some(Range::new(
            cidr.address_prefix.parse().ok()?,
            cidr.prefix_len.unwrap_or_default().value,
        ))
    };
    (
        matches()
            .flat_map(|m| &m.prefix_ranges)
            .filter_map(range)
            .collect(),
        matches()
            .filter_map(|m| Some(m.destination_port?.value))
            .collect(),
    )
}

/// Adds chains for the ClusterIPs of the listener's family that no other chain names, and returns
/// those addresses.
fn hold_cluster_ips(
    resource: &Generated,
    all: &BTreeSet<SocketAddr>,
) -> (Generated, Arc<BTreeSet<SocketAddr>>) {
    let listener = Listener::decode(&*resource.bytes).unwrap_or_default();
    let is_ipv6 = listener
        .address
        .as_ref()
        .and_then(socket_of)
        .is_some_and(|address| address.is_ipv6());
    let (ranges, ports) = matched(&listener);
    let filters = filters();
    let alone = |address: &SocketAddr| Range::new(address.ip(), u32::MAX);
    let held: BTreeSet<SocketAddr> = all
        .iter()
        .filter(|a| a.is_ipv6() == is_ipv6 && !ranges.contains(&alone(a)))
        .copied()
        .collect();
    let own_port =
        |address: &SocketAddr| Some(u32::from(address.port())).filter(|port| ports.contains(port));
    let wanted: BTreeSet<(Range, Option<u32>)> = held
        .iter()
        .map(|address| (alone(address), own_port(address)))
        .collect();
    budget::bytes(2048 * wanted.len());
    let chains = wanted
        .into_iter()
        .map(|(range, port)| chain(&format!("{NAME}_{}", range.first), port, &[range], &filters))
        .collect();
    (with_chains(resource, chains), Arc::new(held))
}

impl Detour {
    /// Adds the chains to the outbound passthrough listeners among a proxy's own resources.
    pub(super) fn add(
        proxy: &ProxyView<'_>,
        own: &mut [Generated],
        cluster_ips: &Arc<BTreeSet<SocketAddr>>,
    ) -> Detour {
        let mut detour = Detour::default();
        let passthrough =
            ["ipv4", "ipv6"].map(|family| proxy.naming.passthrough("outbound", family));
        for resource in own
            .iter_mut()
            .filter(|resource| resource.type_url == type_urls::LISTENER)
        {
            let head = ListenerHead::decode(&*resource.bytes).unwrap_or_default();
            let wildcards = head.sockets().filter(|a| a.ip().is_unspecified());
            detour.wildcard_ports.extend(wildcards.map(|a| a.port()));
            if passthrough.iter().any(|name| **name == *resource.name)
                && let Some(filter_chains) =
                    detour.chains(resource, &proxy.world.settings().virtual_ip_pools)
            {
                *resource = with_chains(resource, filter_chains);
                detour
                    .listeners
                    .insert(resource.name.clone(), Arc::default());
                if !cluster_ips.is_empty() {
                    let key = ClusterIpsKey(Content(resource.clone()), cluster_ips.clone());
                    let (listener, held) = proxy
                        .memo
                        .intern(key, || hold_cluster_ips(resource, cluster_ips));
                    *resource = listener;
                    detour.listeners.insert(resource.name.clone(), held);
                }
            }
        }
        detour
    }

    /// Adds the chains for ClusterIPs to a listener that [`Detour::add`] has given none. It returns
    /// `None` if the listener needs none.
    pub(crate) fn add_cluster_ips(
        &mut self,
        name: &str,
        listener: &[u8],
        cluster_ips: impl Iterator<Item = SocketAddr>,
    ) -> Option<Generated> {
        let known = self.listeners.get_mut(name)?;
        let plain = of_bytes(type_urls::LISTENER, name, listener.to_vec());
        let (listener, held) = hold_cluster_ips(&plain, &cluster_ips.collect());
        *known = held;
        (!known.is_empty()).then_some(listener)
    }

    /// The chains for one listener. A patch can leave it unfit for them.
    fn chains(&mut self, resource: &Generated, pools: &[String]) -> Option<Vec<FilterChain>> {
        budget::bytes(resource.bytes.len());
        let listener = Listener::decode(&*resource.bytes).ok()?;
        let only_inspects = listener
            .listener_filters
            .iter()
            .all(|filter| INSPECTORS.contains(&filter.name.as_str()));
        if !only_inspects
            || listener.filter_chain_matcher.is_some()
            || !listener.use_original_dst?.value
        {
            return None;
        }
        let is_ipv6 = socket_of(listener.address.as_ref()?)?.is_ipv6();
        let (mut others, ports) = matched(&listener);
        // A chain without ranges has them all, and Envoy rejects two chains with the same match.
        let is_free = |pool: &Range| {
            pool.first.is_ipv6() == is_ipv6 && pool.length > 0 && !others.contains(pool)
        };
        let mut widest: Vec<Range> = Vec::new();
        for pool in pools
            .iter()
            .filter_map(|text| Range::parse(text))
            .filter(is_free)
            .collect::<BTreeSet<_>>()
        {
            if !widest.iter().any(|wider| wider.covers(pool)) {
                widest.push(pool);
            }
        }
        if widest.is_empty() {
            return None;
        }
        others.retain(|other| widest.iter().any(|pool| pool.covers(*other)));
        self.taken.extend(others);
        self.pools.extend(&widest);
        // Envoy looks at the port first, and then at no chain that is for all ports.
        let filters = filters();
        budget::bytes(1024 * (1 + ports.len()));
        Some(
            [None]
                .into_iter()
                .chain(ports.into_iter().map(Some))
                .map(|port| chain(NAME, port, &widest, &filters))
                .collect(),
        )
    }

    /// Whether no connection is held.
    pub(super) fn is_empty(&self) -> bool {
        self.pools.is_empty()
    }

    /// The address of a listener, if every connection to it is held while Envoy lacks the listener.
    pub(super) fn held_address(&self, listener: &Generated) -> Option<SocketAddr> {
        let found = ListenerHead::decode(&*listener.bytes).ok()?;
        let address = socket_of(found.address.as_ref()?)?;
        let is_virtual = !found.bind_to_port?.value && found.additional_addresses.is_empty();
        (is_virtual && self.holds(address)).then_some(address)
    }

    /// Whether the connections to an address are held while it has no listener.
    pub(crate) fn holds(&self, address: SocketAddr) -> bool {
        let is_in = |ranges: &[Range]| ranges.iter().any(|range| range.contains(address.ip()));
        let has_chain = is_in(&self.pools) && !is_in(&self.taken)
            || self.listeners.values().any(|held| held.contains(&address));
        has_chain && !self.wildcard_ports.contains(&address.port())
    }
}

/// The rate limit filter waits for `ikada-dp`, and the TCP proxy then leads the connection back
/// into Envoy.
fn filters() -> Vec<Filter> {
    let envoy = message!(grpc_service::EnvoyGrpc {
        cluster_name: HOLD_CLUSTER.to_owned(),
        authority: "localhost".to_owned(),
    });
    // The retries carry a held connection over a reload of `ikada-dp`.
    let retries = message!(RetryPolicy {
        retry_on: "reset,connect-failure,refused-stream".to_owned(),
        num_retries: u32v(10),
        retry_back_off: Some(message!(BackoffStrategy {
            base_interval: Some(message!(Duration {
                seconds: 0,
                nanos: 50_000_000,
            })),
            max_interval: seconds(1),
        })),
    });
    let service = message!(GrpcService {
        target_specifier: Some(grpc_service::TargetSpecifier::EnvoyGrpc(envoy)),
        retry_policy: Some(retries),
    });
    let destination = message!(Entry {
        key: "destination".to_owned(),
        value: DESTINATION.to_owned(),
    });
    let hold = message!(RateLimit {
        stat_prefix: NAME.to_owned(),
        domain: NAME.to_owned(),
        descriptors: vec![message!(RateLimitDescriptor {
            entries: vec![destination],
        })],
        timeout: seconds(HOLD_TIMEOUT.as_secs().cast_signed()),
        // Without its listener, a connection that goes on could come back to this chain.
        failure_mode_deny: true,
        rate_limit_service: Some(message!(RateLimitServiceConfig {
            grpc_service: Some(service),
            transport_api_version: ApiVersion::V3 as i32,
        })),
    });
    // The service's own listener has the idle timeout.
    let back = message!(TcpProxy {
        idle_timeout: seconds(0),
        ..tcp_proxy(NAME, RETURN_CLUSTER)
    });
    vec![
        network_filter("envoy.filters.network.ratelimit", &hold),
        network_filter(TCP_PROXY, &back),
    ]
}
