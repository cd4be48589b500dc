//! Which incoming connections a Pod's firewall redirects to its sidecar. Only those can have mTLS.

use crate::objects::Pod;
use ikada_k8s_annotations::{
    EXCLUDE_INBOUND_PORTS, IP_FAMILY_MODE, TRANSPARENT_PROXY_CONFIG, values::split_list,
};
use ikada_model::{
    Labels, dataplane::addresses::AddressRecord, labels::EXCLUDED_PORT_PREFIX, yaml,
};
use serde_json::Value;
use std::{net::IpAddr, ops::RangeInclusive};

/// What injection has noted in a Pod's annotations, either as flags or as a configuration file.
#[derive(Debug, PartialEq)]
pub(crate) struct InboundRedirection {
    excluded_ports: Vec<RangeInclusive<u32>>,
    has_ipv6: bool,
}

impl InboundRedirection {
    pub fn read(annotations: &Labels) -> InboundRedirection {
        let file = TRANSPARENT_PROXY_CONFIG
            .text(annotations)
            .and_then(|text| yaml::parse(text).ok())
            .unwrap_or_default();
        let inbound = &file["redirect"]["inbound"];

        let annotated = EXCLUDE_INBOUND_PORTS.text(annotations).unwrap_or_default();
        let mut excluded_ports = Vec::from_iter(split_list(annotated).filter_map(port_range));
        for item in inbound["excludePorts"].as_array().into_iter().flatten() {
            excluded_ports.extend(match item {
                Value::String(text) => port_range(text),
                number => port_range(&number.to_string()),
            });
        }
        if inbound["enabled"] == false {
            excluded_ports.push(0..=u32::MAX);
        }

        let mode = file["ipFamilyMode"]
            .as_str()
            .or(IP_FAMILY_MODE.text(annotations));
        InboundRedirection {
            excluded_ports,
            has_ipv6: !mode.is_some_and(|mode| mode.eq_ignore_ascii_case("ipv4")),
        }
    }

    /// Whether the connections to a port go past the sidecar.
    pub fn excludes(&self, port: u32) -> bool {
        self.excluded_ports.iter().any(|it| it.contains(&port))
    }
}

fn port_range(text: &str) -> Option<RangeInclusive<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
}

impl Pod {
    /// Adds the labels that calls by address need besides the Pod's main address. `ports` are those
    /// of its inbounds.
    pub(crate) fn label_addresses(&self, ports: impl Iterator<Item = u32>, labels: &mut Labels) {
        for port in ports.filter(|port| self.redirection.excludes(*port)) {
            labels.insert(format!("{EXCLUDED_PORT_PREFIX}{port}"), "true".to_owned());
        }

        // A second address gets inbound listeners, and Kuma's sidecar keeps Kuma's configuration.
        let second = self
            .second_address
            .parse()
            .ok()
            .filter(|address: &IpAddr| address.is_ipv4() || self.redirection.has_ipv6)
            .filter(|_| self.is_injected_by_ikada);
        AddressRecord::of(second.map(|address| (address, true))).write(labels);
    }
}
