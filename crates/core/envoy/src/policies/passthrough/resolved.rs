//! Pins an allowed domain to its own addresses.
//!
//! The client chooses the `Host` header and the SNI freely, so a name proves nothing about the
//! address that it dialled. Envoy therefore resolves the name itself. An exact name with a port
//! gets a DNS cluster. A wildcard, or a name on every port, uses the dynamic forward proxy.

use crate::{
    policies::by_client::state_value,
    wire::{
        encode::pack,
        hcm::static_cluster,
        proto::{boolv, socket},
        resources::{ClusterItem, NetworkFilter, ProxyPart, http_filter, network_filter},
    },
};
use envoy_types::pb::envoy::{
    config::cluster::v3::cluster::{
        ClusterDiscoveryType, CustomClusterType, DiscoveryType, DnsLookupFamily, LbPolicy,
    },
    extensions::{
        clusters::dynamic_forward_proxy::v3::{
            ClusterConfig, cluster_config::ClusterImplementationSpecifier,
        },
        common::dynamic_forward_proxy::v3::DnsCacheConfig,
        filters::{
            common::set_filter_state::v3::FilterStateValue,
            http::dynamic_forward_proxy::v3 as by_host,
            network::{
                http_connection_manager::v3::HttpFilter, set_filter_state::v3 as set_filter_state,
                sni_dynamic_forward_proxy::v3 as by_sni,
            },
        },
    },
};
use ikada_message::message;

/// Resolves names for one proxy.
#[derive(Clone, Copy)]
pub(super) struct Resolver {
    /// The proxy has IPv6.
    pub(super) ipv6: bool,
}

impl Resolver {
    fn family(self) -> i32 {
        (if self.ipv6 {
            DnsLookupFamily::All
        } else {
            DnsLookupFamily::V4Only
        }) as i32
    }

    /// Envoy shares the cache between filters and clusters by its name, and requires equal settings
    /// in all of them.
    fn cache(self) -> DnsCacheConfig {
        message!(DnsCacheConfig {
            name: "meshpassthrough".to_owned(),
            dns_lookup_family: self.family(),
        })
    }

    /// A cluster that leads to one port of one host.
    // Every supported Envoy reads the DNS settings from the cluster itself.
    #[allow(deprecated)]
    pub(super) fn cluster_of_host(self, name: &str, host: &str, port: u32) -> ClusterItem {
        let mut item = static_cluster(name, socket(host, port), ProxyPart::System);
        item.cluster.cluster_discovery_type =
            Some(ClusterDiscoveryType::Type(DiscoveryType::LogicalDns as i32));
        item.cluster.dns_lookup_family = self.family();
        item.cluster.respect_dns_ttl = true;
        // A name server that does not answer must not delay the rest of the configuration.
        item.cluster.wait_for_warm_on_init = boolv(false);
        item
    }

    /// A cluster that leads to the host that [`Resolver::http_filter`] or [`Resolver::sni_filter`]
    /// has resolved.
    pub(super) fn cluster_on_demand(self, name: &str) -> ClusterItem {
        let cache = ClusterImplementationSpecifier::DnsCacheConfig(self.cache());
        // These clusters originate no TLS. Without the flag, Envoy rejects one that has HTTP
        // options but no SAN validation.
        let config = message!(ClusterConfig {
            cluster_implementation_specifier: Some(cache),
            allow_insecure_cluster_options: true,
        });
        let kind = message!(CustomClusterType {
            name: "envoy.clusters.dynamic_forward_proxy".to_owned(),
            typed_config: Some(pack(&config)),
        });
        let mut item = ClusterItem::new(name, DiscoveryType::Static, ProxyPart::System);
        item.cluster.cluster_discovery_type = Some(ClusterDiscoveryType::ClusterType(kind));
        item.cluster.lb_policy = LbPolicy::ClusterProvided as i32;
        item
    }

    /// Resolves the `Host` of requests whose route leads to a cluster on demand.
    pub(super) fn http_filter(self) -> HttpFilter {
        let cache = by_host::filter_config::ImplementationSpecifier::DnsCacheConfig(self.cache());
        http_filter(
            "envoy.filters.http.dynamic_forward_proxy",
            &message!(by_host::FilterConfig {
                implementation_specifier: Some(cache),
            }),
        )
    }

    /// Resolves the SNI of connections.
    pub(super) fn sni_filter(self) -> NetworkFilter {
        // Envoy requires a port here. The one from `keep_port` takes precedence.
        let port_specifier = Some(by_sni::filter_config::PortSpecifier::PortValue(443));
        let config = message!(by_sni::FilterConfig {
            dns_cache_config: Some(self.cache()),
            port_specifier,
        });
        NetworkFilter::Other(Box::new(network_filter(
            "envoy.filters.network.sni_dynamic_forward_proxy",
            &config,
        )))
    }
}

/// Makes a cluster on demand use the port that the client dialled, unless the `Host` header has a
/// port.
pub(super) fn keep_port() -> NetworkFilter {
    let port = message!(FilterStateValue {
        factory_key: String::new(),
        ..state_value("envoy.upstream.dynamic_port", "%DOWNSTREAM_LOCAL_PORT%")
    });
    let config = message!(set_filter_state::Config {
        on_new_connection: vec![port],
    });
    NetworkFilter::Other(Box::new(network_filter(
        "envoy.filters.network.set_filter_state",
        &config,
    )))
}
