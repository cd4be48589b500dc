//! Reads listeners and their filter chains.

use super::{
    FilterConfig, FilterView, HttpManager, RbacRules, TlsSettings, decode,
    filter::TcpFilter,
    values::{non_empty, socket_of, tags_in},
};
use envoy_types::pb::envoy::config::{
    core::v3::TrafficDirection,
    listener::v3::{FilterChain, FilterChainMatch, Listener, filter, listener_filter},
};
use ikada_envoy::{Generated, JOINING_CHAIN};
use ikada_model::labels::TAG_SERVICE;
use ikada_model::url::join_host_port;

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

impl ListenerView {
    /// It is `None` if the listener is too large to read.
    pub(crate) fn read(resource: &Generated) -> Option<ListenerView> {
        let listener: Listener = decode(resource)?;
        let (host, port) = socket_of(listener.address.as_ref());
        let mut tags = tags_in(&listener.metadata, "io.kuma.tags").unwrap_or_default();
        let filters = &listener.listener_filters;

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
            chains: Option::from_iter(listener.filter_chains.into_iter().map(ChainView::read))?,
            default_chain: match listener.default_filter_chain {
                Some(chain) => Some(ChainView::read(chain)?),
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

    pub(crate) fn plain_chain(&self) -> Option<&ChainView> {
        self.chains.iter().find(|chain| chain.tls.is_none())
    }
}

pub(crate) struct ChainView {
    pub(crate) matcher: FilterChainMatch,
    /// It accepts plain text only while its machine joins or leaves.
    pub(crate) is_for_joining: bool,
    pub(crate) tls: Option<TlsSettings>,
    /// The network filters.
    pub(crate) filters: Vec<FilterView>,
}

impl ChainView {
    fn read(chain: FilterChain) -> Option<ChainView> {
        let filters = chain.filters.into_iter().map(|it| match it.config_type {
            Some(filter::ConfigType::TypedConfig(config)) => FilterView::read(it.name, config, 0),
            _ => Some(FilterView::without_config(&it.name, &it)),
        });

        Some(ChainView {
            is_for_joining: chain.name == JOINING_CHAIN,
            matcher: chain.filter_chain_match.unwrap_or_default(),
            tls: chain.transport_socket.as_ref().map(TlsSettings::read),
            filters: Option::from_iter(filters)?,
        })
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

    /// A field of the chain's match that is not about the TLS handshake.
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
            ("sourcePrefixRanges", !source_prefix_ranges.is_empty()),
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
