//! Flags of `install transparent-proxy` and `uninstall transparent-proxy`; they are named as
//! kumactl's.

use crate::{
    config::{self, Config},
    firewall::Firewall,
    membership::ContainerEngine,
};
use anyhow::Context;
use clap::Args;
use ikada_dp_common::flags::Switch;
use serde_json::json;
use std::path::PathBuf;

/// `install transparent-proxy`.
#[derive(Debug, Args)]
#[command(
    after_help = "Flags override environment variables, which override files. The rules last \
                  until the machine restarts. Running the command again
replaces them. Open connections are not affected.

If this machine filters incoming connections, do not open port 15006: that would expose every \
                  port. Match the original port instead:
  nftables:  meta l4proto tcp ct original proto-dst 8080 accept
  iptables:  -A INPUT -p tcp -m conntrack --ctorigdstport 8080 -j ACCEPT

Examples:
  ikada-dp install transparent-proxy --kuma-dp-user ikada-dp --redirect-dns \
                  --exclude-inbound-ports 22
  ikada-dp install transparent-proxy --config-file redirect.yaml --firewall iptables --dry-run"
)]
pub struct Install {
    /// Read settings from this YAML or JSON file; - means standard input, and later files override
    /// earlier ones
    #[arg(long, alias = "transparent-proxy-config", value_name = "FILE")]
    config_file: Vec<PathBuf>,
    /// Apply these settings, or the file at this absolute path, on top of those from files
    /// (repeatable)
    #[arg(long, value_name = "YAML")]
    config: Vec<String>,
    /// Install the rules in this firewall [default: the first one that works]
    #[arg(long, value_enum)]
    pub firewall: Option<Firewall>,
    /// Print the commands and change nothing
    #[arg(long, env = "KUMA_TRANSPARENT_PROXY_DRY_RUN", switch = None)]
    dry_run: Option<bool>,
    /// Print the commands that are run
    #[arg(long, env = "KUMA_TRANSPARENT_PROXY_VERBOSE", switch = None)]
    verbose: Option<bool>,
    /// Exempt the traffic of this user name or UID, which must run only ikada-dp [default:
    /// ikada-dp, kuma-dp or 5678, whichever exists]
    #[arg(
        long,
        visible_alias = "user",
        alias = "kuma-dp-uid",
        env = "KUMA_TRANSPARENT_PROXY_KUMA_DP_USER",
        value_name = "USER"
    )]
    kuma_dp_user: Option<String>,
    /// Redirect both IPv4 and IPv6, or IPv4 only [default: dualstack]
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_IP_FAMILY_MODE",
        value_parser = ["dualstack", "ipv4"],
        value_name = "MODE"
    )]
    ip_family_mode: Option<String>,
    /// Redirect inbound connections; set this to false for a gateway [default: true]
    #[arg(long, env = "KUMA_TRANSPARENT_PROXY_REDIRECT_INBOUND_ENABLED", switch = None)]
    redirect_inbound: Option<bool>,
    /// Continue even if port 22 is in use and not excluded; this can lock you out
    #[arg(long, env = "IKADA_TRANSPARENT_PROXY_REDIRECT_SSH", switch = false)]
    pub redirect_ssh: bool,
    /// Redirect inbound connections to this port of Envoy [default: 15006]
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_INBOUND_PORT",
        value_name = "PORT"
    )]
    redirect_inbound_port: Option<u16>,
    /// Redirect outbound connections to this port of Envoy [default: 15001]
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_OUTBOUND_PORT",
        value_name = "PORT"
    )]
    redirect_outbound_port: Option<u16>,
    /// Redirect DNS queries that go to the name servers in /etc/resolv.conf
    #[arg(long, env = "KUMA_TRANSPARENT_PROXY_REDIRECT_DNS_ENABLED", switch = None)]
    redirect_dns: Option<bool>,
    /// Redirect DNS queries that go to any name server
    #[arg(long, env = "KUMA_TRANSPARENT_PROXY_REDIRECT_DNS_CAPTURE_ALL", switch = None)]
    redirect_all_dns_traffic: Option<bool>,
    /// Redirect DNS queries to this port of ikada-dp [default: 15053]
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_DNS_PORT",
        value_name = "PORT"
    )]
    redirect_dns_port: Option<u16>,
    /// Do not use conntrack zones for DNS, for kernels that lack them
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_DNS_SKIP_CONNTRACK_ZONE_SPLIT",
        switch = None
    )]
    skip_dns_conntrack_zone_split: Option<bool>,
    /// Do not redirect inbound connections to these ports, for example 22,9000-9100
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_INBOUND_EXCLUDE_PORTS",
        value_name = "PORTS"
    )]
    exclude_inbound_ports: Option<Vec<String>>,
    /// Do not redirect inbound connections from these addresses, for example 10.0.0.5,fd00::/64
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_INBOUND_EXCLUDE_PORTS_FOR_IPS",
        value_name = "NETWORKS"
    )]
    exclude_inbound_ips: Option<Vec<String>>,
    /// Do not redirect outbound connections to these ports
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_OUTBOUND_EXCLUDE_PORTS",
        value_name = "PORTS"
    )]
    exclude_outbound_ports: Option<Vec<String>>,
    /// Do not redirect outbound connections to these addresses
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_OUTBOUND_EXCLUDE_PORTS_FOR_IPS",
        value_name = "NETWORKS"
    )]
    exclude_outbound_ips: Option<Vec<String>>,
    /// Do not redirect outbound traffic of these UIDs, for example 0 or tcp:443:1000-1010
    /// (repeatable)
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_OUTBOUND_EXCLUDE_PORTS_FOR_UIDS",
        value_name = "[[PROTOCOL:]PORTS:]UIDS"
    )]
    exclude_outbound_ports_for_uids: Option<Vec<String>>,
    /// Redirect outbound connections from these container networks too, for example
    /// docker0:172.17.0.0/16
    #[arg(
        long,
        env = "KUMA_TRANSPARENT_PROXY_REDIRECT_VNET_NETWORKS",
        value_name = "INTERFACE:NETWORK"
    )]
    vnet: Option<Vec<String>>,
    /// Drop packets that conntrack marks as invalid; they can reset a redirected connection
    #[arg(long, env = "KUMA_TRANSPARENT_PROXY_DROP_INVALID_PACKETS", switch = None)]
    drop_invalid_packets: Option<bool>,
    #[arg(long, hide = true, switch = false)]
    iptables_logs: bool,
}

impl Install {
    /// Files and flags together.
    pub fn config(&self) -> anyhow::Result<Config> {
        let mut layers = config::layers(&self.config_file)?;
        for given in &self.config {
            layers.extend(if given.starts_with('/') {
                config::layers(&[given.into()])?
            } else {
                vec![config::layer(given).context("--config")?]
            });
        }
        if self.iptables_logs {
            tracing::warn!("--iptables-logs has no effect: trace packets with `nft monitor trace`");
        }
        let inbound = json!({
            "enabled": self.redirect_inbound,
            "port": self.redirect_inbound_port,
            "excludePorts": self.exclude_inbound_ports,
            "excludePortsForIPs": self.exclude_inbound_ips,
        });
        let outbound = json!({
            "port": self.redirect_outbound_port,
            "excludePorts": self.exclude_outbound_ports,
            "excludePortsForIPs": self.exclude_outbound_ips,
            "excludePortsForUIDs": self.exclude_outbound_ports_for_uids,
        });
        let dns = json!({
            "enabled": self.redirect_dns,
            "captureAll": self.redirect_all_dns_traffic,
            "port": self.redirect_dns_port,
            "skipConntrackZoneSplit": self.skip_dns_conntrack_zone_split,
        });
        layers.push(json!({
            "kumaDPUser": self.kuma_dp_user,
            "ipFamilyMode": self.ip_family_mode,
            "dryRun": self.dry_run,
            "verbose": self.verbose,
            "dropInvalidPackets": self.drop_invalid_packets,
            "redirect": {
                "inbound": inbound,
                "outbound": outbound,
                "dns": dns,
                "vnet": {"networks": self.vnet},
            },
        }));
        Config::of(layers)
    }
}

/// `firewall`.
#[derive(Debug, Args)]
#[command(
    after_help = "The rules stay when it stops. If the file cannot be used, the enrolled ports stay \
                  redirected, or else every port except 22. The unit ikada-dp-firewall runs it, \
                  and `systemctl reload ikada-dp-firewall` applies a changed file.

Example:
  ikada-dp firewall --config-file /etc/ikada/redirect.yaml"
)]
pub struct Guard {
    /// Read settings from this YAML or JSON file; later files override earlier ones
    #[arg(long, required = true, value_name = "FILE")]
    pub config_file: Vec<PathBuf>,
    /// Install the rules in this firewall [default: the first one that works]
    #[arg(long, value_enum, env = "IKADA_TRANSPARENT_PROXY_FIREWALL")]
    pub firewall: Option<Firewall>,
}

/// `refresh-firewall`.
#[derive(Debug, Args)]
pub struct RefreshFirewall {
    /// Fail after this long without an answer [default: 20000]
    #[arg(long, value_name = "MILLISECONDS")]
    pub timeout_millis: Option<u64>,
}

/// `follow-containers`.
#[derive(Debug, Args)]
pub struct FollowContainers {
    /// The engine that runs the containers
    #[arg(value_enum)]
    pub engine: ContainerEngine,
    /// The name of the workload
    pub workload: String,
    /// Read the workloads from this YAML or JSON file; later files override earlier ones
    #[arg(long, required = true, value_name = "FILE")]
    pub config_file: Vec<PathBuf>,
}

/// `try-units`.
#[derive(Debug, Args)]
pub struct TryUnits {
    /// The unit in which this command runs
    pub unit: String,
}

/// `uninstall transparent-proxy`.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  ikada-dp uninstall transparent-proxy --dry-run")]
pub struct Uninstall {
    /// Print the commands and change nothing
    #[arg(long, switch = false)]
    pub dry_run: bool,
    /// Print the commands that are run
    #[arg(long, switch = false)]
    pub verbose: bool,
}
