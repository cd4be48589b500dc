//! Chooses the ports of a proxy, so that no two proxies of a machine claim the same one.
//!
//! Binding a port does not show that. A stopped proxy keeps its ports, and the Envoys of one user
//! can all listen on one port, whose connections the kernel then spreads over them.

use super::{definition, variables::READINESS_PORT};
use anyhow::{Context, bail};
use ikada_dp_firewall::config::{MAX_WORKLOADS, SidecarPorts};
use ikada_enroll::Environment;
use ikada_model::labels::METRICS_PORT;
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, TcpListener, UdpSocket},
    ops::RangeInclusive,
};

pub const FIRST_READINESS_PORT: u16 = 9902;
/// A zone ingress and egress have their ports just above the first range.
const READINESS_PORTS: [RangeInclusive<u16>; 2] = [FIRST_READINESS_PORT..=9998, 16102..=16300];

/// Each further sidecar gets a block of ports: inbound, outbound, DNS, and then those for metrics.
const FIRST_BLOCK: u16 = 15100;
const BLOCK_SIZE: u16 = 10;
const METRICS_OFFSET: u16 = 3;

pub fn readiness_port_of(environment: &Environment) -> Option<u16> {
    let port = environment.get(READINESS_PORT)?.parse().ok();
    port.filter(|port| *port > 1)
}

/// The ports on which a proxy or its application listens, without its [`SidecarPorts`].
pub fn used_by(definition: &Value, readiness_port: u16) -> BTreeSet<u16> {
    let networking = &definition["networking"];
    let mut fields = vec![&networking["port"], &definition["probes"]["port"]];
    for inbound in definition::served_inbounds(definition) {
        fields.extend([&inbound["port"], &inbound["servicePort"]]);
    }
    let outbounds = networking["outbound"].as_array().into_iter().flatten();
    fields.extend(outbounds.map(|outbound| &outbound["port"]));

    let mut ports: BTreeSet<u16> = (fields.into_iter())
        .filter_map(|field| u16::deserialize(field).ok())
        .filter(|port| *port != 0)
        .collect();
    let admin_port = u16::deserialize(&networking["admin"]["port"]).ok();
    let default_admin_port = (readiness_port == FIRST_READINESS_PORT).then(|| readiness_port - 1);
    ports.extend(admin_port.or(default_admin_port));
    ports.insert(readiness_port);

    let label = definition["labels"][METRICS_PORT].as_str();
    if let Some(first) = label.and_then(|port| port.parse::<u16>().ok()) {
        ports.extend(first..first.saturating_add(BLOCK_SIZE - METRICS_OFFSET));
    }
    ports
}

/// The ports that a new transparent sidecar gets.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ChosenPorts {
    pub sidecar: SidecarPorts,
    /// It is `None` for the one sidecar that serves metrics on the port of its policies.
    pub metrics: Option<u16>,
}

struct PortOwner {
    proxy: String,
    is_transparent: bool,
}

/// The ports of the machine's other proxies.
#[derive(Default)]
pub struct PortClaims {
    owners: BTreeMap<u16, PortOwner>,
    /// The joining proxy needs these for something else.
    reserved: BTreeSet<u16>,
}

fn can_bind(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok()
}

impl PortClaims {
    pub fn add(&mut self, proxy: &str, is_transparent: bool, ports: impl IntoIterator<Item = u16>) {
        for port in ports {
            let proxy = proxy.to_owned();
            let owner = PortOwner {
                proxy,
                is_transparent,
            };
            self.owners.insert(port, owner);
        }
    }

    /// Keeps these ports from being chosen.
    pub fn reserve(&mut self, ports: impl IntoIterator<Item = u16>) {
        self.reserved.extend(ports);
    }

    fn is_free(&self, port: u16) -> bool {
        !self.owners.contains_key(&port) && !self.reserved.contains(&port) && can_bind(port)
    }

    /// Fails if another proxy has one of these ports. Two proxies without redirection may have the
    /// same port, on different addresses.
    pub fn check(&self, ports: &BTreeSet<u16>, is_transparent: bool) -> anyhow::Result<()> {
        for port in ports {
            if let Some(owner) = self.owners.get(port)
                && (is_transparent || owner.is_transparent)
            {
                bail!(
                    "port {port} belongs to {0} on this machine: use another one, or take it from \
                     {0} first",
                    owner.proxy
                );
            }
        }
        Ok(())
    }

    /// Returns the first readiness port that is free together with the admin port below it.
    pub fn choose_readiness_port(&self) -> anyhow::Result<u16> {
        let mut ports = READINESS_PORTS.into_iter().flat_map(|it| it.step_by(2));
        let found = ports.find(|port| self.is_free(*port) && self.is_free(port - 1));
        found.with_context(|| {
            format!("no port of {READINESS_PORTS:?} is free: set --readiness-port")
        })
    }

    fn are_free(&self, ports: SidecarPorts) -> bool {
        ports.all().into_iter().all(|port| self.is_free(port))
            && UdpSocket::bind((Ipv4Addr::UNSPECIFIED, ports.dns)).is_ok()
    }

    /// Returns the `preferred` ports, or else the first free block.
    pub fn choose_sidecar_ports(&self, preferred: SidecarPorts) -> anyhow::Result<ChosenPorts> {
        if self.are_free(preferred) {
            return Ok(ChosenPorts {
                sidecar: preferred,
                metrics: None,
            });
        }

        for first in (FIRST_BLOCK..)
            .step_by(BLOCK_SIZE.into())
            .take(MAX_WORKLOADS)
        {
            let sidecar = SidecarPorts {
                inbound: first,
                outbound: first + 1,
                dns: first + 2,
            };
            let metrics = first + METRICS_OFFSET;
            if self.are_free(sidecar) && (metrics..first + BLOCK_SIZE).all(|it| self.is_free(it)) {
                let metrics = (!self.owners.is_empty()).then_some(metrics);
                return Ok(ChosenPorts { sidecar, metrics });
            }
        }
        bail!(
            "the sidecar needs {BLOCK_SIZE} free ports in a row, and finds none from \
             {FIRST_BLOCK} on"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::dataplane::PLACEHOLDER_PORT;
    use serde_json::json;

    const DEFAULTS: SidecarPorts = SidecarPorts {
        inbound: 15006,
        outbound: 15001,
        dns: 15053,
    };

    #[test]
    fn a_proxy_claims_every_port_of_its_definition() {
        let definition = json!({
            "labels": {METRICS_PORT: "15103"},
            "probes": {"port": 9000},
            "networking": {
                "inbound": [{"port": 80, "servicePort": 81}, {"port": PLACEHOLDER_PORT}],
                "outbound": [{"port": 5432}],
            },
        });

        let ports = used_by(&definition, FIRST_READINESS_PORT);

        let expected = [80, 81, 5432, 9000, 9901, 9902].into_iter();
        assert_eq!(ports, expected.chain(15103..15110).collect());
    }

    #[test]
    fn a_further_sidecar_avoids_stopped_proxies_and_its_own_application() {
        let mut claims = PortClaims::default();
        claims.add("shop", true, DEFAULTS.all());
        claims.add("db", true, [15109]);
        claims.reserve([15111]);

        let chosen = claims.choose_sidecar_ports(DEFAULTS).unwrap();

        assert!(chosen.sidecar.inbound >= 15120);
        assert_eq!(chosen.metrics, Some(chosen.sidecar.dns + 1));
    }

    #[test]
    fn the_only_sidecar_avoids_a_listener_and_keeps_the_metrics_port_of_its_policies() {
        let application = TcpListener::bind("127.0.0.1:0").unwrap();
        let preferred = SidecarPorts {
            outbound: application.local_addr().unwrap().port(),
            ..DEFAULTS
        };

        let chosen = PortClaims::default().choose_sidecar_ports(preferred);

        let chosen = chosen.unwrap();
        assert_ne!(chosen.sidecar, preferred);
        assert_eq!(chosen.metrics, None);
    }

    #[test]
    fn only_proxies_without_redirection_may_share_a_port() {
        let mut claims = PortClaims::default();
        claims.add("plain", false, [80]);
        claims.add("redis", true, [6379]);

        let error = claims.check(&[6379].into(), false).unwrap_err();

        assert!(error.to_string().starts_with("port 6379 belongs to redis"));
        assert!(claims.check(&[80].into(), true).is_err());
        assert!(claims.check(&[80].into(), false).is_ok());
    }
}
