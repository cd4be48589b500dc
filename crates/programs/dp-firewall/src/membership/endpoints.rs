//! Reads a container's addresses and published ports from its engine's `inspect`.

use crate::rules::PublishedPort;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

/// An engine prints what a container lacks as `null`, as an empty text, or not at all.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkSettings {
    /// By the container's own port, as in `80/tcp`.
    ports: Option<BTreeMap<String, Option<Vec<PortBinding>>>>,
    networks: Option<BTreeMap<String, NetworkEndpoint>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PortBinding {
    host_port: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NetworkEndpoint {
    #[serde(rename = "IPAddress")]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: String,
    #[serde(rename = "MacAddress")]
    mac: String,
}

impl NetworkSettings {
    pub fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for endpoint in self.networks.iter().flat_map(BTreeMap::values) {
            addresses.extend(endpoint.ipv4.parse::<IpAddr>());
            addresses.extend(endpoint.ipv6.parse::<IpAddr>());
            addresses.extend(link_local_address(&endpoint.mac).map(IpAddr::from));
        }
        addresses
    }

    /// Only those of TCP.
    pub fn published_ports(&self) -> Vec<PublishedPort> {
        let port_of = |own: &str, binding: &PortBinding| {
            Some(PublishedPort {
                on_machine: binding.host_port.parse().ok()?,
                in_container: own.strip_suffix("/tcp")?.parse().ok()?,
            })
        };

        let mut published = Vec::new();
        for (own, bindings) in self.ports.iter().flatten() {
            published.extend(bindings.iter().flatten().filter_map(|it| port_of(own, it)));
        }
        published.dedup();
        published
    }
}

/// The address that the kernel gives an interface of a new network namespace (RFC 4291, appendix
/// A). No engine reports it.
fn link_local_address(mac: &str) -> Option<Ipv6Addr> {
    let number = u64::from_str_radix(&mac.replace(':', ""), 16).ok()?;
    let [_, _, a, b, c, d, e, f] = number.to_be_bytes();

    let interface = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
    Some(Ipv6Addr::from((0xfe80 << 112) | u128::from(interface)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_container_has_the_addresses_of_all_its_networks_and_its_published_tcp_ports() {
        let on_both_families = json!([
            {"HostIp": "0.0.0.0", "HostPort": "8080"},
            {"HostIp": "::", "HostPort": "8080"},
        ]);
        let settings = json!({
            "Ports": {"80/tcp": on_both_families, "53/udp": [{"HostPort": "53"}], "81/tcp": null},
            "Networks": {
                "a": {"IPAddress": "10.88.0.2", "GlobalIPv6Address": "", "MacAddress": ""},
                "b": {"GlobalIPv6Address": "fd00::2", "MacAddress": "02:42:ac:11:00:02"},
            },
        });

        let settings: NetworkSettings = serde_json::from_value(settings).unwrap();

        let addresses = Vec::from_iter(settings.addresses().iter().map(IpAddr::to_string));
        assert_eq!(addresses, ["10.88.0.2", "fd00::2", "fe80::42:acff:fe11:2"]);
        let expected = PublishedPort {
            on_machine: 8080,
            in_container: 80,
        };
        assert_eq!(settings.published_ports(), [expected]);
    }

    #[test]
    fn a_stopped_container_has_none() {
        let settings: NetworkSettings = serde_json::from_value(json!({"Ports": null})).unwrap();

        assert!(settings.addresses().is_empty());
        assert!(settings.published_ports().is_empty());
    }
}
