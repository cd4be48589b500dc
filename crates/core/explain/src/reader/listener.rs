//! Reads listeners and their filter chains.

use super::{
    FilterConfig, FilterView, HttpManager, RbacRules, TlsSettings, decode,
    filter::TcpFilter,
    values::{non_empty, socket_of, tags_in},
};
use envoy_types::pb::envoy::config::{
    core::v3::{CidrRange, TrafficDirection},
    listener::v3::{FilterChain, FilterChainMatch, Listener, filter, listener_filter},
};
use ikada_envoy::{ADMITTED_CHAIN, Generated, JOINING_CHAIN};
use ikada_model::labels::TAG_SERVICE;
use ikada_model::url::join_host_port;
use ipnet::IpNet;
use std::net::IpAddr;

#[derive(Default)]
pub(crate) struct ListenerView {
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) port: u32,
    pub(crate) stat_prefix: Option<String>,
    pub(crate) is_outbound: bool,
    /// Its `kuma.io/service` tag.
    pub(crate) service: Option<String>,
    /// For the outbound of a service resource, the KRI of the port.
    pub(crate) unified_name: Option<String>,
    pub(crate) inspects_tls: bool,
    pub(crate) expects_proxy_protocol: bool,
    pub(crate) chains: Vec<ChainView>,
    pub(crate) default_chain: Option<ChainView>,
}

/// Whether the listener with this name belongs to an inbound.
pub(crate) fn is_inbound(name: &str) -> bool {
    name.starts_with("inbound:") || name.starts_with("self_inbound")
}

/// The listener with this host and port, or else the first one on the port.
pub(crate) fn listener_at<'c>(
    listeners: impl IntoIterator<Item = &'c ListenerView>,
    host: &str,
    port: u32,
) -> Option<&'c ListenerView> {
    let on_port = listeners.into_iter().filter(|it| it.port == port);
    on_port.min_by_key(|it| it.host != host)
}

/// Keeps the chains that have the source in their ranges, or else those without ranges.
pub(crate) fn narrow_by_source(chains: &mut Vec<&ChainView>, source: Option<IpAddr>) {
    let names_source = |chain: &&ChainView| !chain.sources.is_empty() && chain.takes(source);
    if chains.iter().any(names_source) {
        chains.retain(names_source);
    } else {
        chains.retain(|chain| chain.sources.is_empty());
    }
}

impl ListenerView {
    /// It is `None` if the listener is too large to read.
    pub(crate) fn read(resource: &Generated) -> Option<ListenerView> {
        let listener: Listener = decode(resource)?;
        let (host, port) = socket_of(listener.address.as_ref());
        let mut tags = tags_in(&listener.metadata, "io.kuma.tags").unwrap_or_default();
        let filters = &listener.listener_filters;
        let is_of_inbound = is_inbound(&listener.name);
        let read_chain = |chain| ChainView::read(chain, is_of_inbound);

        Some(ListenerView {
            is_outbound: listener.traffic_direction() == TrafficDirection::Outbound,
            name: listener.name,
            host: host.to_owned(),
            port,
            stat_prefix: non_empty(listener.stat_prefix),
            service: tags.remove(TAG_SERVICE),
            unified_name: tags.remove("kuma.io/unified-name"),
            inspects_tls: filters.iter().any(|filter| match &filter.config_type {
                Some(listener_filter::ConfigType::TypedConfig(config)) => {
                    config.type_url.ends_with(".TlsInspector")
                }
                _ => false,
            }),
            expects_proxy_protocol: filters
                .iter()
                .any(|it| it.name == "envoy.filters.listener.proxy_protocol"),
            chains: Option::from_iter(listener.filter_chains.into_iter().map(read_chain))?,
            default_chain: match listener.default_filter_chain {
                Some(chain) => Some(read_chain(chain)?),
                None => None,
            },
        })
    }

    pub(crate) fn address(&self) -> String {
        join_host_port(&self.host, self.port)
    }

    /// The filter chains with the default one.
    pub(crate) fn all_chains(&self) -> impl Iterator<Item = &ChainView> {
        self.chains.iter().chain(&self.default_chain)
    }

    pub(crate) fn tls_chain(&self) -> Option<&ChainView> {
        self.chains.iter().find(|chain| chain.tls.is_some())
    }

    /// The chain for plain text from an address that no permission names.
    pub(crate) fn plain_chain(&self) -> Option<&ChainView> {
        self.plain_chain_from(None)
    }

    /// The chain for plain text from a source, which may be unknown.
    pub(crate) fn plain_chain_from(&self, source: Option<IpAddr>) -> Option<&ChainView> {
        let mut plain = self.chains.iter().filter(|chain| chain.tls.is_none());
        plain.find(|chain| chain.takes(source))
    }
}

pub(crate) struct ChainView {
    pub(crate) matcher: FilterChainMatch,
    /// It accepts plain text only while its machine joins or leaves.
    pub(crate) is_for_joining: bool,
    /// It accepts plain text only from the addresses that permissions admit to a strict inbound.
    pub(crate) is_for_admitted: bool,
    /// The only ranges from which it accepts plain text for an inbound, if it has any.
    pub(crate) sources: Vec<IpNet>,
    pub(crate) tls: Option<TlsSettings>,
    /// The network filters.
    pub(crate) filters: Vec<FilterView>,
}

fn network_of(range: &CidrRange) -> Option<IpNet> {
    let length = range.prefix_len.map_or(0, |length| length.value);
    IpNet::new(range.address_prefix.parse().ok()?, length.try_into().ok()?).ok()
}

impl ChainView {
    fn read(chain: FilterChain, is_of_inbound: bool) -> Option<ChainView> {
        let matcher = chain.filter_chain_match.unwrap_or_default();
        let mut sources = Vec::new();
        if is_of_inbound && chain.transport_socket.is_none() {
            sources.extend(matcher.source_prefix_ranges.iter().filter_map(network_of));
        }

        let filters = chain.filters.into_iter().map(|it| match it.config_type {
            Some(filter::ConfigType::TypedConfig(config)) => FilterView::read(it.name, config, 0),
            _ => Some(FilterView::without_config(&it.name, &it)),
        });

        Some(ChainView {
            is_for_joining: chain.name == JOINING_CHAIN,
            is_for_admitted: chain.name == ADMITTED_CHAIN && !sources.is_empty(),
            sources,
            matcher,
            tls: chain.transport_socket.as_ref().map(TlsSettings::read),
            filters: Option::from_iter(filters)?,
        })
    }

    /// An unknown source is one that permissions neither admit nor deny.
    fn takes(&self, source: Option<IpAddr>) -> bool {
        match source.map(|address| address.to_canonical()) {
            _ if self.sources.is_empty() => true,
            Some(address) => self.sources.iter().any(|range| range.contains(&address)),
            None => !self.is_for_admitted,
        }
    }

    pub(crate) fn has_mtls(&self) -> bool {
        self.tls
            .as_ref()
            .is_some_and(|tls| tls.requires_client_certificate)
    }

    /// The first TLS server name that the chain matches.
    pub(crate) fn server_name(&self) -> Option<&str> {
        self.matcher.server_names.first().map(String::as_str)
    }

    /// A field of the chain's match that is not about the TLS handshake, nor in `sources`.
    pub(crate) fn other_match(&self) -> Option<&'static str> {
        // The pattern names every field, so that a new one cannot be overlooked.
        #[warn(clippy::rest_pattern_accessible_field)]
        let FilterChainMatch {
            address_suffix,
            destination_port,
            direct_source_prefix_ranges,
            prefix_ranges,
            source_ports,
            source_prefix_ranges,
            source_type,
            suffix_len,
            server_names: _,
            transport_protocol: _,
            application_protocols: _,
            ..
        } = &self.matcher;

        let fields = [
            ("addressSuffix", !address_suffix.is_empty()),
            ("destinationPort", destination_port.is_some()),
            (
                "directSourcePrefixRanges",
                !direct_source_prefix_ranges.is_empty(),
            ),
            ("prefixRanges", !prefix_ranges.is_empty()),
            ("sourcePorts", !source_ports.is_empty()),
            (
                "sourcePrefixRanges",
                source_prefix_ranges.len() > self.sources.len(),
            ),
            ("sourceType", *source_type != 0),
            ("suffixLen", suffix_len.is_some()),
        ];
        fields
            .into_iter()
            .find_map(|(name, is_set)| is_set.then_some(name))
    }

    pub(crate) fn manager(&self) -> Option<&HttpManager> {
        self.filters.iter().find_map(|filter| match &filter.config {
            FilterConfig::Http(manager) => Some(&**manager),
            _ => None,
        })
    }

    pub(crate) fn tcp_proxy(&self) -> Option<&TcpFilter> {
        self.filters.iter().find_map(|filter| match &filter.config {
            FilterConfig::Tcp(proxy) => Some(proxy),
            _ => None,
        })
    }

    /// The network filters and then the HTTP filters.
    pub(crate) fn all_filters(&self) -> impl Iterator<Item = &FilterView> {
        let http = self.manager().into_iter().flat_map(|it| &it.filters);
        self.filters.iter().chain(http)
    }

    pub(crate) fn enabled_filters(&self) -> impl Iterator<Item = &FilterConfig> {
        let enabled = self.all_filters().filter(|filter| !filter.is_disabled);
        enabled.map(|filter| &filter.config)
    }

    /// What the RBAC filters enforce, in the order in which Envoy asks them.
    pub(crate) fn rbac_rules(&self) -> impl Iterator<Item = &RbacRules> {
        self.all_filters()
            .filter_map(|filter| match &filter.config {
                FilterConfig::Rbac(rbac) => rbac.rules.as_ref(),
                _ => None,
            })
    }

    /// The texts with which the RBAC filters compare the names in a client's certificate.
    pub(crate) fn client_names(&self) -> Vec<&str> {
        self.rbac_rules()
            .flat_map(RbacRules::client_names)
            .collect()
    }
}
