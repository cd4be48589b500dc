//! What is redirected where: the file that `install transparent-proxy` and `run` both read. Its
//! keys are those of Kuma's, and `scope` and `workloads`.

mod workloads;

pub use workloads::{MAX_MEMBERS, MAX_WORKLOADS, SidecarPorts, UNLISTED_WORKLOAD, Workload};

use crate::values::{self, List, Span, UserPorts, VirtualNetwork};
use anyhow::{Context, anyhow, bail, ensure};
use ikada_dp_common::input::read_file_or_stdin;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::PathBuf;

/// The default port of Envoy for inbound connections.
pub const INBOUND_PORT: u16 = 15006;
/// The default port of the DNS server.
pub const DNS_PORT: u16 = 15053;
/// The file with the machine's name servers.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Keys of Kuma's file that do not change what is redirected.
const WITHOUT_EFFECT: [&str; 10] = [
    "ebpf",
    "storeFirewalld",
    "cniMode",
    "retry",
    "iptablesExecutables",
    "log",
    "comments",
    "wait",
    "waitInterval",
    "namePrefix",
];

/// The whole file, with defaults.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Config {
    /// Name or number of the user whose traffic is the proxy's own.
    #[serde(rename = "kumaDPUser", deserialize_with = "values::text")]
    pub user: String,
    pub ip_family_mode: FamilyMode,
    #[serde(default)]
    pub scope: Scope,
    /// A file without this key has one workload: the whole machine, with the ports of `redirect`.
    #[serde(default)]
    pub workloads: Vec<Workload>,
    pub redirect: Redirect,
    pub drop_invalid_packets: bool,
    pub dry_run: bool,
    pub verbose: bool,
}

/// Which connections the rules redirect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Those that the sidecar lists. This needs nftables and `ikada-dp firewall`.
    Mesh,
    /// All TCP connections that are not excluded.
    #[default]
    All,
}

/// Whether IPv6 is redirected too.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FamilyMode {
    #[serde(alias = "DualStack")]
    Dualstack,
    #[serde(alias = "IPv4")]
    Ipv4,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redirect {
    pub inbound: Flow,
    pub outbound: Flow,
    pub dns: Dns,
    pub vnet: VirtualNetworks,
    /// The networks from which the control plane assigns virtual IPs.
    #[serde(rename = "virtualIPs")]
    pub virtual_ips: List<IpNet>,
}

/// Connections of one direction.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Flow {
    pub enabled: bool,
    #[serde(deserialize_with = "values::port")]
    pub port: u16,
    pub exclude_ports: List<Span<u16>>,
    /// Where there are any, only these are redirected.
    pub include_ports: List<Span<u16>>,
    /// Addresses of the other side.
    #[serde(rename = "excludePortsForIPs")]
    pub exclude_networks: List<IpNet>,
    #[serde(rename = "excludePortsForUIDs")]
    pub exclude_users: List<UserPorts>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Dns {
    pub enabled: bool,
    #[serde(deserialize_with = "values::port")]
    pub port: u16,
    /// Queries to servers that `resolv_config_path` does not list are redirected too.
    pub capture_all: bool,
    pub skip_conntrack_zone_split: bool,
    pub resolv_config_path: PathBuf,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VirtualNetworks {
    pub networks: List<VirtualNetwork>,
}

impl Flow {
    /// Whether connections to a port are redirected.
    pub fn takes(&self, port: u16) -> bool {
        let has = |list: &List<Span<u16>>| list.0.iter().any(|span| span.contains(port));
        self.enabled
            && !has(&self.exclude_ports)
            && (self.include_ports.0.is_empty() || has(&self.include_ports))
    }
}

/// One layer from YAML or JSON.
pub fn layer(text: &str) -> anyhow::Result<Value> {
    let layer = match ikada_model::yaml::documents(text).as_slice() {
        [] => bail!("the configuration is empty: write {{}} to use the defaults"),
        [one] => one
            .parse()
            .map_err(|e| anyhow!("the configuration is not valid YAML or JSON: {e}"))?,
        [_, second, ..] => bail!(
            "the configuration must be one document, but a second one begins in line {}",
            second.first_line()
        ),
    };
    ensure!(
        layer.is_object(),
        "the configuration must be an object with keys such as kumaDPUser and redirect"
    );
    Ok(layer)
}

/// A layer of each file.
pub fn layers(files: &[PathBuf]) -> anyhow::Result<Vec<Value>> {
    let read = |path: &PathBuf| {
        layer(&read_file_or_stdin(
            path,
            "transparent proxy configuration",
        )?)
        .with_context(|| path.display().to_string())
    };
    files.iter().map(read).collect()
}

/// Objects are merged, null is ignored, and any other value replaces the base.
fn overlay(base: &mut Value, top: Value) {
    match (base, top) {
        (Value::Object(base), Value::Object(top)) => {
            top.into_iter()
                .filter(|(_, value)| !value.is_null())
                .for_each(|(key, value)| overlay(base.entry(key).or_insert(Value::Null), value));
        }
        (base, top) => *base = top,
    }
}

impl Config {
    /// The defaults with layers over them, the last on top. Errors name the key.
    pub fn of(layers: Vec<Value>) -> anyhow::Result<Config> {
        let mut all = json!({
            "kumaDPUser": "",
            "ipFamilyMode": "dualstack",
            "dropInvalidPackets": false,
            "dryRun": false,
            "verbose": false,
            "redirect": {
                "inbound": {"enabled": true, "port": INBOUND_PORT},
                "outbound": {"enabled": true, "port": 15001},
                "dns": {"port": DNS_PORT, "resolvConfigPath": RESOLV_CONF},
                "vnet": {},
                "virtualIPs": "240.0.0.0/6",
            },
        });
        for mut layer in layers {
            // YAML reads a list without entries as null, and no key would mean the whole machine.
            if let Some(workloads @ Value::Null) = layer.get_mut("workloads") {
                *workloads = json!([]);
            }
            overlay(&mut all, layer);
        }
        for key in WITHOUT_EFFECT {
            let parent = if key == "namePrefix" { "/redirect" } else { "" };
            if all
                .pointer_mut(parent)
                .and_then(|fields| fields.as_object_mut()?.remove(key))
                .is_some()
            {
                tracing::warn!("{key} of the transparent proxy configuration has no effect");
            }
        }
        // The rules always come before those that the machine has.
        for flow in ["/redirect/inbound", "/redirect/outbound"] {
            if let Some(fields) = all.pointer_mut(flow).and_then(Value::as_object_mut) {
                fields.remove("insertRedirectInsteadOfAppend");
            }
        }
        let lists_workloads = all.get("workloads").is_some();
        let mut config: Config = serde_path_to_error::deserialize(all)
            .map_err(|e| anyhow!("the transparent proxy configuration is not valid: {e}"))?;
        let Redirect {
            inbound,
            outbound,
            dns,
            ..
        } = &mut config.redirect;
        dns.enabled |= dns.capture_all;
        ensure!(
            inbound.exclude_users.0.is_empty(),
            "redirect.inbound.excludePortsForUIDs: inbound connections have no UID to match"
        );
        let own_ports = SidecarPorts {
            inbound: inbound.port,
            outbound: outbound.port,
            dns: dns.port,
        };
        let ports = own_ports.all();
        ensure!(
            ports[0] != ports[1] && !ports[..2].contains(&ports[2]),
            "the inbound, outbound and DNS ports must differ: {ports:?}"
        );

        if lists_workloads {
            ensure!(
                config.scope == Scope::Mesh,
                "the key `workloads` needs `scope: mesh`"
            );
            workloads::validate(&config.workloads).map_err(|e| anyhow!("workloads: {e}"))?;
        } else {
            config.workloads = vec![Workload::unlisted(own_ports)];
        }
        Ok(config)
    }

    /// Returns the workload of a sidecar. Without the key `workloads`, that of every name is the
    /// whole machine.
    pub fn workload(&self, name: &str) -> Option<&Workload> {
        let mut workloads = self.workloads.iter();
        workloads.find(|it| it.name == name || it.name == UNLISTED_WORKLOAD)
    }

    /// Returns the part that the bootstrap request reports to the control plane.
    pub fn for_control_plane(&self, has_ipv6: bool) -> Value {
        let Redirect {
            inbound,
            outbound,
            dns,
            vnet,
            ..
        } = &self.redirect;
        let networks: Vec<String> = vnet
            .networks
            .0
            .iter()
            .map(|v| format!("{}:{}", v.interface, v.network))
            .collect();
        json!({
            "ipFamilyMode": if has_ipv6 { self.ip_family_mode } else { FamilyMode::Ipv4 },
            "redirect": {
                "inbound": {"enabled": inbound.enabled, "port": inbound.port},
                "outbound": {"enabled": outbound.enabled, "port": outbound.port},
                "dns": {"enabled": dns.enabled, "port": dns.port},
                "vnet": {"networks": networks},
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(texts: &[&str]) -> anyhow::Result<Config> {
        Config::of(
            texts
                .iter()
                .map(|text| layer(text))
                .collect::<anyhow::Result<_>>()?,
        )
    }

    #[test]
    fn later_layers_win_key_by_key() {
        let config = read(&[
            "kumaDPUser: 5678\nwait: 5\nredirect: {inbound: {port: 1, excludePorts: [22, '80, \
             90-99']}}",
            "redirect: {dns: , inbound: {port: '2', insertRedirectInsteadOfAppend: true}}",
        ])
        .unwrap();
        let inbound = &config.redirect.inbound;
        assert_eq!(
            (config.user.as_str(), inbound.port, config.redirect.dns.port),
            ("5678", 2, DNS_PORT)
        );
        assert_eq!(
            [22, 80, 95, 100].map(|port| inbound.takes(port)),
            [false, false, false, true]
        );
        assert_eq!(config.for_control_plane(false)["ipFamilyMode"], "ipv4");
    }

    #[test]
    fn mistakes_are_named() {
        for (text, expected) in [
            (
                "redirect: {inbound: {excludePort: 22}}",
                "unknown field `excludePort`",
            ),
            (
                "redirect: {inbound: {excludePorts: [ssh]}}",
                "redirect.inbound.excludePorts: \"ssh\"",
            ),
            ("redirect: {dns: {port: 70000}}", "redirect.dns.port"),
            ("redirect: {outbound: {port: 15006}}", "ports must differ"),
            ("- a", "an object"),
            ("", "empty"),
        ] {
            let error = read(&[text]).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
