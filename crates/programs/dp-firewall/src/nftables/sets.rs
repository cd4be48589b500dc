//! The names, types and elements of sets and maps.

use super::syntax::{link_tag, word};
use crate::rules::{Element, PortSet, Set};
use ikada_dp_common::host::Family;

pub(super) fn name(set: Set) -> String {
    let fixed = match set {
        Set::Ports(PortSet::EnrolledBy(workload)) => return format!("ports_{}", workload.0),
        Set::Destinations(workload) => return format!("destinations_{}", workload.0),
        Set::Cgroups(chain) => return format!("{chain}_by_cgroup"),
        Set::Users(chain) => return format!("{chain}_by_user"),
        Set::CgroupKeys(chain) => return format!("{chain}_cgroups"),
        Set::UserKeys(chain) => return format!("{chain}_users"),
        Set::ContainerPortsOf(workload) => return format!("container_ports_{}", workload.0),
        Set::ContainerPorts => "container_ports",
        Set::Ports(PortSet::Enrolled) => "inbound_ports",
        Set::Ports(PortSet::SidecarInbound) => "sidecar_inbound",
        Set::Ports(PortSet::SidecarOutbound) => "sidecar_outbound",
        Set::Ports(PortSet::SidecarDns) => "sidecar_dns",
        Set::Ports(PortSet::Sidecar) => "sidecar_ports",
        Set::Ports(PortSet::Transparent) => "transparent_ports",
        Set::Inbounds => "inbounds",
        Set::OpenConnections => "open_connections",
        Set::Called => "called",
        Set::Containers => "containers",
        Set::LinkTags => "link_tags",
        Set::LinkOwners => "link_owners",
        Set::MissedLinkTags => "missed_link_tags",
        Set::TaggedPorts => "tagged_ports",
    };
    fixed.to_owned()
}

/// The fields of a packet that are looked up in a set.
pub(super) fn key(family: Family, set: Set) -> String {
    let ip = word(family);
    match set {
        Set::Ports(_) | Set::Inbounds => "tcp dport".to_owned(),
        Set::Destinations(_) | Set::Called | Set::ContainerPorts | Set::ContainerPortsOf(_) => {
            format!("{ip} daddr . tcp dport")
        }
        Set::OpenConnections => {
            format!("ct original {ip} saddr . ct original proto-src . ct original proto-dst")
        }
        Set::Containers => format!("{ip} saddr . oifname"),
        Set::Cgroups(_) | Set::CgroupKeys(_) => "socket cgroupv2".to_owned(),
        Set::Users(_) | Set::UserKeys(_) => "meta skuid".to_owned(),
        Set::LinkTags | Set::LinkOwners | Set::MissedLinkTags => "meta priority".to_owned(),
        Set::TaggedPorts => "meta priority . tcp dport".to_owned(),
    }
}

fn data_type(family: Family, set: Set) -> String {
    let address = match family {
        Family::V4 => "ipv4_addr",
        Family::V6 => "ipv6_addr",
    };
    match set {
        Set::Ports(_) => "inet_service".to_owned(),
        Set::Inbounds => "inet_service : inet_service".to_owned(),
        Set::Destinations(_) | Set::Called | Set::ContainerPorts | Set::ContainerPortsOf(_) => {
            format!("{address} . inet_service")
        }
        Set::OpenConnections => format!("{address} . inet_service . inet_service"),
        Set::Containers => format!("{address} . ifname"),
        Set::Cgroups(_) => "cgroupsv2 : verdict".to_owned(),
        Set::Users(_) => "uid : verdict".to_owned(),
        Set::CgroupKeys(_) => "cgroupsv2".to_owned(),
        Set::UserKeys(_) => "uid".to_owned(),
        Set::LinkTags | Set::LinkOwners | Set::MissedLinkTags => "classid : verdict".to_owned(),
        Set::TaggedPorts => "classid . inet_service".to_owned(),
    }
}

pub(super) fn element(item: &Element) -> String {
    match item {
        Element::Port(port) => port.to_string(),
        Element::Inbound { enrolled, sidecar } => format!("{enrolled} : {sidecar}"),
        Element::Address(address) => format!("{} . {}", address.ip(), address.port()),
        Element::Connection(open) => {
            let client = open.client;
            format!("{} . {} . {}", client.ip(), client.port(), open.local_port)
        }
        Element::Cgroup(cgroup) => format!("\"{}\"", cgroup.path),
        Element::TaggedPort(workload, port) => format!("{} . {port}", link_tag(*workload)),
        Element::User(id) => id.to_string(),
        Element::LinkTag(workload) => link_tag(*workload),
        Element::Goto(key, chain) => format!("{} : goto {chain}", element(key)),
    }
}

/// Returns the elements in braces, or `None`, because nftables rejects an empty list.
pub(super) fn list(elements: impl Iterator<Item = String>) -> Option<String> {
    let elements: Vec<String> = elements.collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}

pub(super) fn kind(family: Family, set: Set) -> &'static str {
    if data_type(family, set).contains(':') {
        "map"
    } else {
        "set"
    }
}

pub(super) fn definition(family: Family, set: Set, elements: &[Element]) -> String {
    let kind = kind(family, set);
    let data_type = data_type(family, set);
    let mut text = format!("  {kind} {} {{ type {data_type};", name(set));

    if let Set::Called | Set::Containers | Set::Ports(PortSet::Transparent) = set {
        text += " flags dynamic; size 65535;";
    }
    if let Some(elements) = list(elements.iter().map(element)) {
        text += &format!(" elements = {elements};");
    }
    text + " }\n"
}
