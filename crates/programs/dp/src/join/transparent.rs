//! The units and the file that a transparent proxy needs besides its own. A machine has them once.

use super::{PROGRAM, args::Join, leave::set_aside};
use anyhow::ensure;
use ikada_dp_firewall::{args::Uninstall, config};
use ikada_enroll::{Machine, to_yaml};
use serde_json::{Value, json};
use std::{collections::BTreeSet, net::IpAddr};

pub const CONFIG: &str = "/etc/ikada/redirect.yaml";
/// The first line of a configuration file that did not exist before `join`.
const OWN_CONFIG: &str = "# `ikada-dp join` wrote this file, and `ikada-dp leave` removes it.\n";
const FIREWALL: (&str, &str) = (
    "ikada-dp-firewall.service",
    include_str!("../../../../../deploy/systemd/ikada-dp-firewall.service"),
);
const DNS: (&str, &str) = (
    "ikada-dp-dns.service",
    include_str!("../../../../../deploy/systemd/ikada-dp-dns.service"),
);
const CONTROL_PLANE_PORTS: [&str; 7] = ["5676", "5678", "5680", "5681", "5682", "5685", "5690"];

/// The port in a line of sshd's configuration, or of its socket unit.
fn listening_port(line: &str) -> Option<u16> {
    let mut words = line.split([' ', '\t', '=']).filter(|word| !word.is_empty());
    let keyword = words.next()?.to_ascii_lowercase();
    let value = words.next()?.trim_matches('"');
    let has_port = ["port", "listenaddress", "listenstream"].contains(&keyword.as_str())
        && value.parse::<IpAddr>().is_err();
    value
        .rsplit(':')
        .next()?
        .parse()
        .ok()
        .filter(|port| has_port && *port != 0)
}

/// The ports that sshd is configured for, that of the operator's own connection, and 22. A missing
/// one would lock the operator out.
fn ssh_ports(machine: &Machine) -> Vec<String> {
    let folders = [
        "/etc/ssh/sshd_config.d",
        "/etc/systemd/system/ssh.socket.d",
        "/etc/systemd/system/sshd.socket.d",
    ];
    let drop_ins = folders
        .into_iter()
        .filter_map(|folder| std::fs::read_dir(machine.path(folder)).ok())
        .flatten()
        .flatten();
    let files = [
        "/etc/ssh/sshd_config",
        "/etc/systemd/system/ssh.socket",
        "/etc/systemd/system/sshd.socket",
    ]
    .map(|file| machine.path(file));
    let texts: Vec<String> = drop_ins
        .map(|entry| entry.path())
        .chain(files)
        .filter_map(|path| std::fs::read_to_string(path).ok())
        .collect();
    let own = std::env::var("SSH_CONNECTION")
        .ok()
        .and_then(|fields| fields.split(' ').nth(3)?.parse::<u16>().ok());
    texts
        .iter()
        .flat_map(|text| text.lines())
        .filter_map(listening_port)
        .chain(own)
        .chain([22])
        .map(|port| port.to_string())
        .collect()
}

/// Adds to a list of the file, and keeps what the operator has put there.
fn extend(list: &mut Value, more: impl IntoIterator<Item = String>) {
    let mut items = match list.take() {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        one => vec![one],
    };
    for item in more.into_iter().collect::<BTreeSet<_>>() {
        let item = item
            .parse::<u16>()
            .map_or_else(|_| json!(item), |port| json!(port));
        if !items.contains(&item) {
            items.push(item);
        }
    }
    *list = items.into();
}

/// A configuration file, and what it means.
pub struct Redirection {
    text: String,
    pub config: config::Config,
}

/// Returns the present configuration, with the exclusions that this machine needs.
pub fn configuration(
    machine: &Machine,
    args: &Join,
    control_plane: &[String],
) -> anyhow::Result<Redirection> {
    ensure!(
        machine.has_systemd(),
        "--transparent-proxy needs systemd: without it, use `ikada-dp install transparent-proxy` \
         and `ikada-dp run`"
    );
    ikada_dp_firewall::check_tools()?;
    let text = machine.read(CONFIG)?;
    let present = text.as_deref().map(config::layer).transpose()?;
    let mut file = present.clone().unwrap_or_else(
        || json!({"kumaDPUser": "ikada-dp", "redirect": {"dns": {"enabled": true}}}),
    );
    config::Config::of(vec![file.clone()])?;
    let is_node = machine.path("/etc/ikada/cp.yaml").exists();
    let node_ports = || {
        CONTROL_PLANE_PORTS
            .iter()
            .filter(move |_| is_node)
            .map(|port| (*port).to_owned())
    };
    let inbound = ssh_ports(machine)
        .into_iter()
        .chain(args.exclude_inbound_ports.iter().cloned())
        .chain(node_ports());
    extend(&mut file["redirect"]["inbound"]["excludePorts"], inbound);
    if is_node {
        extend(
            &mut file["redirect"]["outbound"]["excludePorts"],
            node_ports(),
        );
    }
    // Root must reach the control plane while the sidecar is down, to join again with a new token.
    let ports = control_plane
        .iter()
        .filter_map(|url| reqwest::Url::parse(url).ok()?.port_or_known_default());
    extend(
        &mut file["redirect"]["outbound"]["excludePortsForUIDs"],
        ports.map(|port| format!("tcp:{port}:0")),
    );

    let config = config::Config::of(vec![file.clone()])?;
    let text = match text {
        Some(text) if present.as_ref() == Some(&file) => text,
        Some(text) if !text.starts_with(OWN_CONFIG) => to_yaml(&file)?,
        _ => format!("{OWN_CONFIG}{}", to_yaml(&file)?),
    };
    Ok(Redirection { text, config })
}

/// Starts the DNS fallback before the rules that send queries to it.
pub fn set_up(machine: &Machine, redirection: &Redirection) -> anyhow::Result<()> {
    machine.configure(FIREWALL.0, CONFIG, &redirection.text, 0o644)?;
    for (unit, text) in [DNS, FIREWALL] {
        machine.install_unit(unit, text, PROGRAM)?;
        machine.start(unit, None)?;
        machine.wait(unit).until_active()?;
    }
    Ok(())
}

pub fn remove(machine: &Machine) -> anyhow::Result<()> {
    machine.disable(FIREWALL.0)?;
    if machine.has_systemd() {
        ikada_dp_firewall::uninstall(&Uninstall {
            dry_run: false,
            verbose: false,
        })?;
    }
    machine.disable(DNS.0)?;
    machine.uninstall_unit(FIREWALL.0)?;
    machine.uninstall_unit(DNS.0)?;

    match machine.read(CONFIG) {
        Ok(Some(text)) if text.starts_with(OWN_CONFIG) => Ok(machine.remove(CONFIG)?),
        _ => set_aside(machine, CONFIG),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_name_an_ssh_port_is_read() {
        for line in [
            "Port 2222",
            "  port=2222",
            "ListenAddress 10.0.0.1:2222",
            "ListenAddress [::]:2222 rdomain a",
            "ListenStream=2222",
        ] {
            assert_eq!(listening_port(line), Some(2222), "{line}");
        }
        for line in [
            "#Port 2222",
            "ListenAddress fd00::1",
            "ListenAddress 10.0.0.1",
            "ListenStream=",
            "MaxSessions 10",
            "",
        ] {
            assert_eq!(listening_port(line), None, "{line}");
        }
    }
}
