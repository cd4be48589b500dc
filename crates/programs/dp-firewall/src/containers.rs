//! Lets the proxy reach applications in containers.
//!
//! The proxy calls its application from 127.0.0.6, and a container engine sends a published port on
//! to a bridge. The kernel routes a loopback address there only if the bridge has `route_localnet`,
//! which Podman sets and Docker usually does not.

use crate::firewall::Step;
use anyhow::Context;
use serde_json::Value;
use std::{fs, path::PathBuf};

const SETTINGS: &str = "/proc/sys/net/ipv4/conf";
/// The kernel takes any number but 0 as on. Other programs write 1, so this one tells which
/// settings are ours to undo.
const ON: &str = "2";

/// The bridges that lead only to this machine's containers and virtual machines. A machine without
/// the `ip` command has none that we know.
pub fn bridges() -> Vec<String> {
    let links = Step::new("ip -json -details link show")
        .run()
        .ok()
        .and_then(|text| serde_json::from_str::<Vec<Value>>(&text).ok());
    private_bridges(
        &links.unwrap_or_default(),
        &fs::read_to_string("/proc/net/route").unwrap_or_default(),
    )
}

/// A bridge with a network card or with the default route has other machines on it.
fn private_bridges(links: &[Value], routes: &str) -> Vec<String> {
    let is = |link: &Value, kind: &str| link["linkinfo"]["info_kind"] == kind;
    let has_card = |name: &str| {
        links
            .iter()
            .any(|port| port["master"] == name && !is(port, "veth") && !is(port, "tun"))
    };
    let is_default = |name: &str| {
        routes
            .lines()
            .any(|route| route.split_whitespace().take(2).eq([name, "00000000"]))
    };
    // The name becomes part of a firewall's script.
    let is_plain = |name: &str| {
        name.chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let names = links
        .iter()
        .filter(|link| is(link, "bridge"))
        .filter_map(|link| link["ifname"].as_str());
    names
        .filter(|name| is_plain(name) && !has_card(name) && !is_default(name))
        .map(str::to_owned)
        .collect()
}

/// Whether Docker, Podman or nerdctl has named a bridge. Other machines reach its containers only
/// through published ports.
pub fn is_of_an_engine(bridge: &str) -> bool {
    let numbered = ["docker", "podman", "cni-podman", "nerdctl"]
        .into_iter()
        .filter_map(|prefix| bridge.strip_prefix(prefix));
    let hashed = bridge.strip_prefix("br-").filter(|id| id.len() == 12);
    numbered
        .chain(hashed)
        .any(|id| id.chars().all(|c| c.is_ascii_hexdigit()))
}

/// The names of all interfaces. Unlike [`bridges`], this starts no program.
pub fn interfaces() -> Vec<String> {
    fs::read_dir(SETTINGS)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

fn setting(interface: &str) -> PathBuf {
    [SETTINGS, interface, "route_localnet"].iter().collect()
}

fn has(interface: &str, value: &str) -> bool {
    fs::read_to_string(setting(interface)).is_ok_and(|text| text.trim() == value)
}

/// Whether the proxy's connections cannot leave by an interface.
pub fn is_closed(interface: &str) -> bool {
    has(interface, "0") && has("all", "0")
}

/// Opens these bridges to the proxy, and closes the others that we have opened. The rules that
/// guard the loopback addresses must be in place.
pub fn open_only(bridges: &[String]) -> anyhow::Result<()> {
    for interface in interfaces() {
        let value = match bridges.contains(&interface) {
            true if is_closed(&interface) => ON,
            false if has(&interface, ON) => "0",
            _ => continue,
        };
        fs::write(setting(&interface), value)
            .with_context(|| format!("cannot write {}", setting(&interface).display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_bridge_that_other_machines_are_on_is_left_alone() {
        let link = |name: &str, kind: &str, master: &str| {
            json!({
                "ifname": name,
                "master": master,
                "linkinfo": {"info_kind": kind},
            })
        };
        let mut links = Vec::from(
            ["docker0", "empty", "storage", "lan", "a\"b"].map(|name| link(name, "bridge", "")),
        );
        links.extend([
            link("veth1", "veth", "docker0"),
            link("eth0", "veth", "lan"),
            json!({"ifname": "eth1", "master": "storage"}),
        ]);
        let routes = "Iface\tDestination\nlan\t00000000\t010200C0\ndocker0\t000011AC\t00000000\n";
        assert_eq!(private_bridges(&links, routes), ["docker0", "empty"]);
        assert_eq!(
            [
                "docker0",
                "br-0123456789ab",
                "podman1",
                "br-lan",
                "virbr0",
                "cni0"
            ]
            .map(is_of_an_engine),
            [true, true, true, false, false, false]
        );
    }
}
