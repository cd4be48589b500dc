//! The ports of the application, as its Dataplane describes them.

use crate::control_plane::Identity;
use ikada_instance_health::PortKind;
use ikada_model::Dataplane;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortProtocol {
    Tcp,
    Http,
    Http2,
    Grpc,
}

/// An address to which inbounds forward.
#[derive(Debug)]
pub struct ApplicationPort {
    pub address: SocketAddr,
    pub protocol: PortProtocol,
    /// The names that its clusters can have in Envoy's statistics.
    pub clusters: BTreeSet<String>,
    /// Whether an HTTP `serviceProbe` says which answers are healthy.
    has_http_probe: bool,
}

impl ApplicationPort {
    fn new(address: SocketAddr, protocol: PortProtocol) -> ApplicationPort {
        ApplicationPort {
            address,
            protocol,
            clusters: BTreeSet::from([format!("localhost_{}", address.port())]),
            has_http_probe: false,
        }
    }

    #[cfg(test)]
    pub fn local(port: u16, protocol: PortProtocol) -> ApplicationPort {
        ApplicationPort::new(SocketAddr::from(([127, 0, 0, 1], port)), protocol)
    }

    pub fn kind(&self) -> PortKind {
        match self.protocol {
            _ if self.has_http_probe => PortKind::ProbedByOwner,
            PortProtocol::Tcp => PortKind::Tcp,
            PortProtocol::Http | PortProtocol::Http2 | PortProtocol::Grpc => PortKind::Http,
        }
    }

    /// It is `None` if the address of an inbound is a name.
    pub fn all(identity: &Identity) -> Option<Vec<ApplicationPort>> {
        let dataplane = Dataplane::deserialize(identity.resource.as_ref()?).ok()?;
        let networking = &dataplane.networking;

        let mut ports = BTreeMap::new();
        for inbound in networking.ports() {
            let ip = networking.workload_address(inbound).parse().ok()?;
            let address = SocketAddr::new(ip, inbound.workload_port().try_into().ok()?);
            let protocol = match inbound.protocol().map(str::to_ascii_lowercase).as_deref() {
                Some("http") => PortProtocol::Http,
                Some("http2") => PortProtocol::Http2,
                Some("grpc") => PortProtocol::Grpc,
                _ => PortProtocol::Tcp,
            };
            let section = inbound
                .section()
                .replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
            let probe = inbound.service_probe.as_ref();

            let port = ports
                .entry(address)
                .or_insert_with(|| ApplicationPort::new(address, protocol));
            port.clusters.insert(format!("self_inbound_dp_{section}"));
            port.has_http_probe |= probe.is_some_and(|probe| probe.get("http").is_some());
        }
        Some(ports.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn ports(inbounds: Value) -> Option<Vec<ApplicationPort>> {
        let networking = json!({"address": "192.0.2.1", "inbound": inbounds});
        ApplicationPort::all(&Identity {
            resource: Some(json!({"type": "Dataplane", "networking": networking})),
            ..Identity::default()
        })
    }

    #[test]
    fn a_service_that_only_calls_has_no_port_to_watch() {
        assert!(ports(json!([{"port": 49151}])).unwrap().is_empty());
    }

    #[test]
    fn inbounds_say_where_the_application_listens() {
        let forwarded = json!({"port": 81, "servicePort": 8081, "serviceAddress": "::1"});
        let both = ports(json!([{"port": 80}, forwarded])).unwrap();
        assert_eq!(both[0].address.to_string(), "192.0.2.1:80");
        assert_eq!(both[1].address.to_string(), "[::1]:8081");
        assert!(both[1].clusters.contains("localhost_8081"));
        assert!(both[1].clusters.contains("self_inbound_dp_81"));

        let named = json!({"port": 81, "serviceAddress": "app.example"});
        assert!(ports(json!([{"port": 80}, named])).is_none());
    }
}
