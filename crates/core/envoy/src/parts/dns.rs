//! The DNS records of virtual addresses, for Envoy's DNS listener or the sidecar's own server.

use super::{
    dynamic_config::{Body, DynamicConfig},
    transparent::{Domains, Transparent},
};
use crate::{
    context::{Generated, type_urls},
    memo::{ByPtr, Remembered, weight},
    view::{MeshView, ProxyView},
    wire::{
        proto::{boolv, listener_filter, seconds, socket_address},
        resources::{ResourceSet, encoded},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{Address, TrafficDirection, address, socket_address::Protocol as Transport},
        listener::v3::Listener,
    },
    data::dns::v3::{
        DnsTable,
        dns_table::{AddressList, DnsEndpoint, DnsVirtualDomain, dns_endpoint},
    },
    extensions::filters::udp::dns_filter::v3::{
        DnsFilterConfig,
        dns_filter_config::{ServerContextConfig, server_context_config},
    },
};
use ikada_message::message;
use ikada_model::labels;
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

/// Life of DNS answers, seconds.
const DNS_TTL: i64 = 30;

/// An IPv4 address as IPv6 clients get it: `::ffff:f100:1`, halves without zero padding.
fn mapped(ip: Ipv4Addr) -> String {
    let [a, b, c, d] = ip.octets();
    format!(
        "::ffff:{:x}:{:x}",
        u16::from_be_bytes([a, b]),
        u16::from_be_bytes([c, d])
    )
}

fn answers(ips: &BTreeSet<IpAddr>, ipv6: bool) -> Vec<String> {
    let mut out: Vec<String> = ips.iter().map(IpAddr::to_string).collect();
    if ipv6 {
        out.extend(ips.iter().filter_map(|ip| match ip {
            IpAddr::V4(v4) => Some(mapped(*v4)),
            IpAddr::V6(_) => None,
        }));
    }
    out
}

impl Transparent {
    /// Adds the DNS listener, or hands the records to the sidecar's own DNS server.
    pub(crate) fn dns(
        self,
        proxy: &ProxyView<'_>,
        set: &mut ResourceSet,
        dynamic: &mut DynamicConfig,
        domains: &Arc<Domains>,
    ) {
        let meta = proxy.context.metadata;
        if meta.dns_port == 0 {
            return;
        }
        if meta.has_feature("feature-embedded-dns") {
            let records = proxy.derived(
                RecordsKey {
                    domains: ByPtr(domains.clone()),
                    ipv6: self.ipv6,
                },
                |_| true,
                records,
            );
            let dp = proxy.context.dataplane;
            let extra_labels: BTreeMap<&str, &str> = [
                (
                    "kuma_workload",
                    dp.label(labels::WORKLOAD).unwrap_or_default(),
                ),
                ("k8s_kuma_io_namespace", dp.namespace()),
                ("mesh", proxy.mesh_name),
                ("kuma_io_zone", dp.zone()),
            ]
            .into_iter()
            .filter(|(_, v)| !v.is_empty())
            .collect();
            // The fields are in Kuma's order, so the ETag is the same as Kuma's.
            let own = format!(
                r#","ttl":{DNS_TTL},"extraLabels":{}}}"#,
                serde_json::to_string(&extra_labels).unwrap_or_default()
            );
            dynamic.add(
                "/dns",
                Body {
                    shared: Some(ByPtr(records)),
                    own,
                },
            );
            return;
        }
        let key = DnsKey {
            domains: ByPtr(domains.clone()),
            ipv6: self.ipv6,
            port: meta.dns_port,
            unified: proxy.naming.unified,
        };
        set.add_ready_listener(proxy.memo.intern(key, || {
            let name = proxy.naming.dns();
            encoded(
                type_urls::LISTENER,
                &name,
                &dns_listener(&name, self.ipv6, meta.dns_port, domains),
            )
        }));
    }
}

#[derive(PartialEq, Eq, Hash)]
struct RecordsKey {
    domains: ByPtr<Domains>,
    ipv6: bool,
}

impl Remembered for RecordsKey {
    type Value = Arc<str>;
    const NAME: &'static str = "dns_records";
    fn weight(&self, text: &Arc<str>) -> usize {
        text.len()
    }
}

/// The beginning of the JSON object that the sidecar's DNS server reads.
fn records(_: &MeshView<'_>, key: &RecordsKey) -> Arc<str> {
    let all: Vec<_> = key
        .domains
        .0
        .iter()
        .map(|(name, ips)| DnsRecord {
            name,
            ips: answers(ips, key.ipv6),
        })
        .collect();
    format!(
        r#"{{"records":{}"#,
        serde_json::to_string(&all).unwrap_or_default()
    )
    .into()
}

#[derive(Serialize)]
struct DnsRecord<'a> {
    name: &'a str,
    ips: Vec<String>,
}

/// Everything that the DNS listener is made from.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct DnsKey {
    domains: ByPtr<Domains>,
    ipv6: bool,
    port: u32,
    unified: bool,
}

impl Remembered for DnsKey {
    type Value = Generated;
    const NAME: &'static str = "dns_listeners";
    fn weight(&self, listener: &Generated) -> usize {
        weight::of_resource(listener)
    }
}

fn dns_listener(name: &str, ipv6: bool, port: u32, domains: &Domains) -> Listener {
    let virtual_domains = domains
        .iter()
        .map(|(name, ips)| {
            message!(DnsVirtualDomain {
                name: name.clone(),
                endpoint: Some(message!(DnsEndpoint {
                    endpoint_config: Some(dns_endpoint::EndpointConfig::AddressList(message!(
                        AddressList {
                            address: answers(ips, ipv6),
                        }
                    ))),
                })),
                answer_ttl: seconds(DNS_TTL),
            })
        })
        .collect();
    let table = message!(DnsTable { virtual_domains });
    let config = message!(DnsFilterConfig {
        stat_prefix: "kuma_dns".to_owned(),
        server_config: Some(message!(ServerContextConfig {
            config_source: Some(server_context_config::ConfigSource::InlineDnsTable(table)),
        })),
    });
    let mut at = socket_address("127.0.0.1", port);
    at.protocol = Transport::Udp as i32;
    message!(Listener {
        name: name.to_owned(),
        address: Some(message!(Address {
            address: Some(address::Address::SocketAddress(at)),
        })),
        listener_filters: vec![listener_filter("envoy.filters.udp.dns_filter", &config)],
        traffic_direction: TrafficDirection::Inbound as i32,
        // UDP needs one socket per worker.
        enable_reuse_port: boolv(true),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_as_ipv6() {
        assert_eq!(mapped(Ipv4Addr::new(240, 0, 0, 1)), "::ffff:f000:1");
        assert_eq!(mapped(Ipv4Addr::new(241, 0, 0, 0)), "::ffff:f100:0");
        let ips = BTreeSet::from(["240.0.0.1".parse().unwrap(), "2001:db8::1".parse().unwrap()]);
        assert_eq!(
            answers(&ips, true),
            ["240.0.0.1", "2001:db8::1", "::ffff:f000:1"]
        );
        assert_eq!(answers(&ips, false), ["240.0.0.1", "2001:db8::1"]);
    }
}
