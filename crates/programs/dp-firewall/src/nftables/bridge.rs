//! The table of the family `bridge`, which a machine has if a workload has containers. It goes with
//! that of IPv4.
//!
//! The IP hooks see only the bridge by which a container's packet arrives, and not its link. So
//! this table tags packets in their priority, which the kernel clears when they leave a container.
//! It also drops the calls to a closed port, because not every kernel can reject them in a bridge.

use super::{
    HELD, OWNER_FLAG, element_command, is_present,
    syntax::{SYN, link_tag},
};
use crate::rules::{ClosedLinkPort, Ruleset};
use ikada_dp_common::host::Family;

const BRIDGE: &str = "bridge";
const LINKS: &str = "map links { type iface_index : classid; }";

/// Replaces the table, or removes it if the rules have no links.
pub(super) fn table(name: &str, family: Family, present: &str, rules: &Ruleset) -> String {
    if family != Family::V4 {
        return String::new();
    }
    let table = format!("table {BRIDGE} {name}");
    let flags = if name == HELD { OWNER_FLAG } else { "" };

    if rules.links.is_none() {
        // The held table may have ended with its process since it was listed.
        let removal = format!("{table} {{\n{flags}}}\ndelete {table}\n");
        let has_table = is_present(present, BRIDGE, name);
        return if has_table { removal } else { String::new() };
    }

    // The map stays, for the reason that `clearing` gives.
    let clearing = format!("{table} {{\n{flags}  {LINKS}\n}}\nflush {table}\n");
    let tag = "meta priority set iif map @links";
    let chains = format!(
        "{table} {{\n{flags}  {LINKS}\n  \
         chain tagging {{\n    type filter hook prerouting priority -301;\n    \
         {SYN} {tag}\n    udp dport 53 {tag}\n  }}\n  \
         chain closed_ports {{\n  }}\n  \
         chain forwarding {{\n    type filter hook forward priority -301;\n    \
         {SYN} jump closed_ports\n  }}\n}}\n"
    );
    clearing + &chains + &member_changes(name, rules)
}

/// Replaces the links and the closed ports.
pub(super) fn member_changes(table: &str, rules: &Ruleset) -> String {
    let Some(links) = &rules.links else {
        return String::new();
    };
    let map = format!("{BRIDGE} {table} links");
    let chain = format!("{BRIDGE} {table} closed_ports");
    let mut text = format!("flush map {map}\nflush chain {chain}\n");

    let elements = links.iter();
    let elements = elements.map(|(link, workload)| format!("{link} : {}", link_tag(*workload)));
    text += &element_command("add", &map, elements);

    for ClosedLinkPort { link, port, owner } in &rules.closed_link_ports {
        let tag = link_tag(*owner);
        text +=
            &format!("add rule {chain} oif {link} tcp dport {port} meta priority != {tag} drop\n");
    }
    text
}
