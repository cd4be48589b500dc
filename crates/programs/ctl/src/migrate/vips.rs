//! Finds the virtual IPs that the source has assigned outside its resources.

use super::side::Side;
use crate::base::{
    client::{Client, item},
    lenient,
    server_config::ServerConfig,
};
use ikada_model::{JsonExt, Key, Kind, Tags, labels};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

/// The most proxies of one mesh whose configuration is read for virtual IPs.
const VIP_SOURCES: usize = 50;

/// The virtual IPs that no resource holds, by mesh and name.
#[derive(Default)]
pub struct Vips {
    /// Those of services without a MeshService.
    pub services: BTreeMap<String, BTreeMap<String, String>>,
    /// Those of the host names of ExternalServices, VirtualOutbounds and cross-mesh gateways.
    pub hosts: BTreeMap<String, BTreeMap<String, String>>,
    /// The meshes of which some may be missing.
    pub incomplete: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mesh {
    mesh_services: MeshServices,
}

#[derive(Default, Deserialize)]
struct MeshServices {
    mode: String,
}

#[derive(Default, Deserialize)]
struct Dataplane {
    networking: Networking,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Networking {
    transparent_proxying: Option<TransparentProxying>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TransparentProxying {
    reachable_services: Option<IgnoredAny>,
    reachable_backends: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
struct DataplaneInsight {
    metadata: NodeMetadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeMetadata {
    transparent_proxy: Option<IgnoredAny>,
}

/// The answer of a Dataplane's `_config`.
#[derive(Default, Deserialize)]
struct ProxyConfig {
    xds: XdsResources,
}

#[derive(Default, Deserialize)]
struct XdsResources {
    #[serde(rename = "type.googleapis.com/envoy.config.listener.v3.Listener")]
    listeners: BTreeMap<String, Listener>,
}

/// The filters stay JSON, because their fields depend on their `@type`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Listener {
    traffic_direction: String,
    bind_to_port: Option<bool>,
    address: Address,
    metadata: ListenerMetadata,
    listener_filters: Value,
    filter_chains: Value,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Address {
    socket_address: SocketAddress,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SocketAddress {
    address: String,
    port_value: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListenerMetadata {
    filter_metadata: FilterMetadata,
}

#[derive(Default, Deserialize)]
struct FilterMetadata {
    #[serde(rename = "io.kuma.tags")]
    tags: Tags,
}

/// The dynamic configuration of the sidecar's DNS server.
#[derive(Default, Deserialize)]
struct DnsConfig {
    records: Vec<DnsRecord>,
}

#[derive(Default, Deserialize)]
struct DnsRecord {
    name: Option<String>,
    ips: Vec<String>,
}

impl Side {
    /// No endpoint lists these addresses, so they are taken from the listeners and the DNS records
    /// of transparent proxies.
    pub async fn vips(&self, client: &Client) -> Vips {
        let mut all = Vips::default();
        for (mesh, _) in self.of_kind(Kind::Mesh).filter(|(_, mesh)| {
            lenient::read::<Mesh>(mesh).mesh_services.mode != "Exclusive" && !self.is_global()
        }) {
            let mut proxies: Vec<(bool, &Key)> = Vec::new();
            let of_mesh = |key: &Key| key.kind == Kind::Dataplane && key.mesh == mesh.name;
            for (key, dataplane) in self.documents.iter().filter(|(key, _)| of_mesh(key)) {
                let insight =
                    self.document(&Key::new(Kind::DataplaneInsight, &key.mesh, &key.name));
                let insight: DataplaneInsight = lenient::read(&insight.unwrap_or_default());
                let dataplane: Dataplane = lenient::read(&dataplane.parsed());
                if let Some(transparent) = dataplane.networking.transparent_proxying {
                    let is_limited = transparent.reachable_services.is_some()
                        || transparent.reachable_backends.is_some();
                    proxies.push((is_limited, key));
                } else if insight.metadata.transparent_proxy.is_some() {
                    proxies.push((false, key));
                }
            }
            // One proxy that reaches everything knows all addresses.
            proxies.sort();
            let mut unread = proxies.len();
            for (is_limited, key) in proxies.into_iter().take(VIP_SOURCES) {
                let answer = client
                    .get(&format!("{}/_config", item(key.kind, &key.mesh, &key.name)))
                    .await;
                let Ok(config) = answer.and_then(|answer| answer.ok()?.decode_leniently()) else {
                    continue;
                };
                self.add_vips(&mut all, &mesh.name, &config);
                unread = if is_limited { unread - 1 } else { 0 };
                if unread == 0 {
                    break;
                }
            }
            all.incomplete
                .extend((unread > 0).then(|| mesh.name.to_string()));
        }
        all
    }

    /// Adds the addresses in one proxy's configuration. Several may lead to one service, and only
    /// the DNS records tell them apart.
    fn add_vips(&self, all: &mut Vips, mesh: &str, config: &ProxyConfig) {
        let dns = lenient::read::<ServerConfig>(&self.config).dns_server;
        let port = dns.service_vip_port.unwrap_or(80);
        let domain = dns.domain.as_deref().unwrap_or("mesh");
        let has_service_vips = dns.service_vip_enabled.unwrap_or(true);
        let listeners = &config.xds.listeners;
        let records: BTreeMap<String, Ipv4Addr> =
            listeners.values().flat_map(dns_records).collect();
        let named: BTreeSet<Ipv4Addr> = records.values().copied().collect();
        let mut of_services = BTreeSet::new();
        let mut of_listeners = BTreeSet::new();
        // An outbound listener that does not bind is one on a virtual IP.
        for listener in listeners.values().filter(|listener| {
            listener.traffic_direction == "OUTBOUND" && listener.bind_to_port == Some(false)
        }) {
            let address = &listener.address.socket_address;
            let tags = &listener.metadata.filter_metadata.tags;
            let ip = address.address.parse::<Ipv4Addr>().ok();
            let Some((ip, service)) = ip.zip(tags.get(labels::TAG_SERVICE)) else {
                continue;
            };
            of_listeners.insert(ip);
            let is_whole = address.port_value == Some(port) && tags.len() == 1;
            let is_own = records
                .get(&format!("{service}.{domain}"))
                .map_or(!named.contains(&ip), |own| *own == ip);
            if has_service_vips && is_whole && is_own {
                of_services.insert(ip);
                all.services
                    .entry(mesh.to_owned())
                    .or_default()
                    .insert(service.to_owned(), ip.to_string());
            }
        }
        for (host, ip) in records
            .into_iter()
            .filter(|(_, ip)| of_listeners.contains(ip) && !of_services.contains(ip))
        {
            all.hosts
                .entry(mesh.to_owned())
                .or_default()
                .insert(host, ip.to_string());
        }
    }
}

/// Returns the records that a listener holds, either for Envoy's DNS filter or for the sidecar's
/// own DNS server.
fn dns_records(listener: &Listener) -> Vec<(String, Ipv4Addr)> {
    let mut records = Vec::new();
    let server = &listener.listener_filters[0]["typedConfig"]["serverConfig"];
    for domain in server["inlineDnsTable"]["virtualDomains"].items() {
        records.push(DnsRecord {
            name: lenient::read(&domain["name"]),
            ips: lenient::read(&domain["endpoint"]["addressList"]["address"]),
        });
    }
    let manager = &listener.filter_chains[0]["filters"][0]["typedConfig"];
    for route in manager["routeConfig"]["virtualHosts"][0]["routes"].items() {
        if route["match"]["path"] == "/dns" {
            let body = route["directResponse"]["body"]["inlineString"].text();
            let config: DnsConfig = lenient::read(&serde_json::from_str(body).unwrap_or_default());
            records.extend(config.records);
        }
    }
    let first_ipv4 = |ips: &[String]| ips.iter().find_map(|ip| ip.parse().ok());
    records
        .into_iter()
        .filter_map(|record| record.name.zip(first_ipv4(&record.ips)))
        .collect()
}
