//! Which incoming connections a Pod's firewall redirects to its sidecar. Only those can have mTLS.

use crate::objects::Pod;
use ikada_k8s_annotations::{
    EXCLUDE_INBOUND_IPS, EXCLUDE_INBOUND_PORTS, IP_FAMILY_MODE, TRANSPARENT_PROXY_CONFIG,
    TRANSPARENT_PROXY_CONFIG_MAP, values::split_list,
};
use ikada_model::{
    Labels,
    dataplane::{addresses::AddressRecord, exclusions::InboundExclusions},
    yaml,
};
use serde_json::Value;
use std::{collections::BTreeSet, net::IpAddr, ops::RangeInclusive};

/// What injection has noted in a Pod's annotations, either as flags or as a configuration file.
#[derive(Debug, PartialEq)]
pub(crate) struct InboundRedirection {
    excluded_ports: Vec<RangeInclusive<u32>>,
    /// If there are any, all others are excluded.
    included_ports: Vec<RangeInclusive<u32>>,
    excluded_clients: BTreeSet<String>,
    /// Only the Pod reads that ConfigMap, which overrides all of this.
    has_own_config_map: bool,
    has_ipv6: bool,
}

/// The items of an annotation, and those of the same setting in the file.
fn items(annotated: Option<&str>, in_file: &Value) -> BTreeSet<String> {
    let values = in_file
        .as_array()
        .map_or(std::slice::from_ref(in_file), Vec::as_slice);

    let mut lists = Vec::from_iter(annotated.map(str::to_owned));
    lists.extend(values.iter().filter_map(|value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }));
    let all = lists.iter().flat_map(|list| split_list(list));
    all.map(str::to_owned).collect()
}

fn port_ranges(annotated: Option<&str>, in_file: &Value) -> Vec<RangeInclusive<u32>> {
    let all = items(annotated, in_file);
    all.iter().filter_map(|text| port_range(text)).collect()
}

impl InboundRedirection {
    pub fn read(annotations: &Labels) -> InboundRedirection {
        let file = TRANSPARENT_PROXY_CONFIG
            .text(annotations)
            .and_then(|text| yaml::parse(text).ok())
            .unwrap_or_default();
        let inbound = &file["redirect"]["inbound"];

        let mut excluded_ports = port_ranges(
            EXCLUDE_INBOUND_PORTS.text(annotations),
            &inbound["excludePorts"],
        );
        if inbound["enabled"] == false {
            excluded_ports.push(0..=u32::MAX);
        }

        let mode = file["ipFamilyMode"]
            .as_str()
            .or(IP_FAMILY_MODE.text(annotations));
        InboundRedirection {
            excluded_ports,
            included_ports: port_ranges(None, &inbound["includePorts"]),
            excluded_clients: items(
                EXCLUDE_INBOUND_IPS.text(annotations),
                &inbound["excludePortsForIPs"],
            ),
            has_own_config_map: TRANSPARENT_PROXY_CONFIG_MAP
                .non_empty(annotations)
                .is_some()
                && TRANSPARENT_PROXY_CONFIG.is_set(annotations),
            has_ipv6: !mode.is_some_and(|mode| mode.eq_ignore_ascii_case("ipv4")),
        }
    }

    /// Whether the connections to a port go past the sidecar.
    pub fn excludes(&self, port: u32) -> bool {
        let is_in = |ranges: &[RangeInclusive<u32>]| ranges.iter().any(|it| it.contains(&port));
        is_in(&self.excluded_ports)
            || !(self.included_ports.is_empty() || is_in(&self.included_ports))
    }

    /// It leaves out the other ports, because nearly every Pod excludes that of its probes.
    fn exclusions(&self, ports: impl Iterator<Item = u32>) -> InboundExclusions {
        if self.has_own_config_map {
            return InboundExclusions::unknown();
        }

        let ports = ports.filter(|port| self.excludes(*port));
        let mut all = self.excluded_clients.clone();
        all.extend(ports.map(|port| port.to_string()));
        InboundExclusions::parse(&Vec::from_iter(all).join(","))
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
        self.redirection.exclusions(ports).write(labels);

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
