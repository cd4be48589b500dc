//! The flags of `join` and `leave`.

use crate::control_plane::login::Auth;
use clap::Args;
use ikada_dp_common::flags::Switch;
use ikada_enroll::MachineArgs;
use serde_json::{Value, json};
use std::{net::IpAddr, path::PathBuf};

#[derive(Debug, Args)]
#[command(
    after_help = "It writes /etc/ikada/dp/SERVICE.{yaml,token,env,ca.pem}, starts the unit ikada-dp@SERVICE, and waits until the proxy is ready.
It refuses if a port that it would redirect has callers that would be locked out, or has been in service and would become strict.
If it fails or is killed, the machine stays as it was. Running it again changes only what the token and the flags say.
Run it once for each service of a machine. With --transparent-proxy, name the service's processes; `ikada-dp survey` lists them.
A closed ingress gets this command's HTTPS_PROXY and NO_PROXY, and dials other zones through that proxy.

Examples:
  ikada-dp join ikada1-... --transparent-proxy --application-unit web
  ikada-dp join ikada1-... --transparent-proxy --user reports --container renderer
  ikada-dp join ikada1-... --transparent-proxy --whole-machine
  ikada-dp join ikada1-... --outbound 5432:db:5432 --outbound 9001:west/web:8080
  ikada-dp join - --advertised-address west.example.org < ingress.token
  HTTPS_PROXY=http://proxy.example.org:3128 ikada-dp join - < closed-ingress.token
  ikada-dp join --auth-type aws --cp-address https://cp.example.org:5678 --ca-cert-file ca.pem --port 8080"
)]
pub struct Join {
    /// The token from `ikadactl enroll`; - reads it from standard input, where other users cannot
    /// see it
    #[arg(required_unless_present = "auth_type", conflicts_with = "auth_type")]
    pub token: Option<String>,
    /// With --auth-type, connect to the control plane at these addresses, separated by commas
    #[arg(
        long,
        value_name = "URL",
        requires = "auth_type",
        conflicts_with = "token"
    )]
    pub cp_address: Option<String>,
    /// With --auth-type, receive requests on this port [default for an ingress: 10001, for an
    /// egress: 10002]
    #[arg(long, requires = "auth_type", conflicts_with = "token", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// With --auth-type, give the service this protocol, unless its role has the tag
    /// kuma.io/protocol [default: the one that the port has, or tcp]
    #[arg(long, requires = "auth_type", conflicts_with = "token", value_parser = ["http", "http2", "grpc", "tcp", "kafka"])]
    pub protocol: Option<String>,
    /// With --auth-type, make an ingress dial those of other zones, and accept no connection from
    /// them [default: as in an earlier join]
    #[arg(long, requires = "auth_type", conflicts_with = "token")]
    pub closed: bool,
    /// Redirect the enrolled ports and the service's calls to the mesh through the sidecar, which
    /// needs nftables
    #[arg(long)]
    pub transparent_proxy: bool,
    /// Start this systemd unit after the sidecar is ready, and at a shutdown stop it after the
    /// drain. With --transparent-proxy, its processes call the mesh as the service (repeatable)
    /// [default: the units of an earlier join]
    #[arg(long, value_name = "UNIT")]
    pub application_unit: Vec<String>,
    /// Let the processes of this user call the mesh as the service (repeatable) [default: the users
    /// of an earlier join]
    #[arg(long)]
    pub user: Vec<String>,
    /// Let this container of Docker or Podman call the mesh as the service (repeatable) [default:
    /// the containers of an earlier join]
    #[arg(long, value_name = "NAME")]
    pub container: Vec<String>,
    /// Let every process that no other service has call the mesh as this one; =false takes that
    /// back [default: as in an earlier join, or false]
    #[arg(long, switch = None)]
    pub whole_machine: Option<bool>,
    /// Do not redirect inbound connections to these ports, even if they are enrolled
    #[arg(
        long,
        hide = true,
        value_name = "PORTS",
        value_delimiter = ',',
        requires = "transparent_proxy"
    )]
    pub exclude_inbound_ports: Vec<String>,
    /// Make a service's port available on a port of localhost (repeatable). Write ZONE/SERVICE for
    /// a service of another zone
    #[arg(long, value_name = "LOCAL_PORT:[ZONE/]SERVICE:PORT", value_parser = outbound, conflicts_with = "transparent_proxy")]
    pub outbound: Vec<Outbound>,
    /// Forward inbound connections to this port of the application; give one for each port of the
    /// token, in the same order [default: the service's port]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub service_port: Vec<u16>,
    /// Forward inbound connections to this address [default: 127.0.0.1, or with --transparent-proxy
    /// the machine's address]
    #[arg(long, value_name = "IP")]
    pub service_address: Option<IpAddr>,
    /// Join although the application listens on more than 127.0.0.1, where callers reach it without
    /// mTLS and permissions
    #[arg(long, env = "IKADA_DP_ALLOW_BYPASS", switch = false)]
    pub allow_bypass: bool,
    /// Join although callers without mTLS may be locked out, or rules of this machine's firewall
    /// would fail calls or lose their effect
    #[arg(long)]
    pub force: bool,
    /// Get requests only while the application passes this probe: tcp, or an HTTP path such as
    /// /healthz, which applies only to its first port
    #[arg(long, value_name = "tcp|PATH", value_parser = probe)]
    pub service_probe: Option<Value>,
    /// Run the rate limit service of MeshGlobalRateLimit in place of an application; the token must
    /// have the protocol grpc
    #[arg(long, conflicts_with_all = ["transparent_proxy", "service_port", "service_address", "service_probe"])]
    pub rate_limit_service: bool,
    /// Keep its counters in the Redis or Valkey whose URL is in this file; --rate-limit-service
    /// without this flag returns to counters in memory
    #[arg(long, value_name = "FILE", requires = "rate_limit_service")]
    pub redis_url_file: Option<PathBuf>,
    /// Give the proxy this name, which must be unique in its zone [default: SERVICE-HOSTNAME]
    #[arg(long)]
    pub name: Option<String>,
    /// Tell other proxies this address [default: the one that reaches the control plane]
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Tell other zones this address of an ingress [default: --address]
    #[arg(long, value_name = "HOST")]
    pub advertised_address: Option<String>,
    /// Tell other zones this port of an ingress [default: the port that it listens on]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub advertised_port: Option<u16>,
    /// Verify the control plane with this CA instead of the one that the token names, if the nodes
    /// have your own certificates; --auth-type needs it
    #[arg(long, value_name = "FILE")]
    pub ca_cert_file: Option<PathBuf>,
    /// Run this Envoy binary [default: the one of an earlier join, envoy in PATH, or that of the
    /// package ikada-envoy]
    #[arg(long, env = "KUMA_DATAPLANE_RUNTIME_BINARY_PATH", value_name = "FILE")]
    pub binary_path: Option<PathBuf>,
    /// Run this many Envoy worker threads; 0 means one per available CPU [default: the number of an
    /// earlier join, or 2 for a sidecar and 0 for other proxies]
    #[arg(long, env = "KUMA_DATAPLANE_RUNTIME_CONCURRENCY", value_name = "COUNT")]
    pub concurrency: Option<u32>,
    /// Preload libikada_hold.so into a sidecar's Envoy. Without it the sidecar loads all services,
    /// and a denial drains the connections of all clients [default: as in an earlier join, or true]
    #[arg(long, env = "IKADA_DP_ENVOY_LIBRARY", switch = None)]
    pub envoy_library: Option<bool>,
    /// Accept an Envoy that is older than the tested versions
    #[arg(long)]
    pub allow_old_envoy: bool,
    /// Serve /ready on this loopback port [default: 9902, or a free one if another proxy has that]
    #[arg(long, env = "KUMA_READINESS_PORT", value_name = "PORT", value_parser = clap::value_parser!(u16).range(2..))]
    pub readiness_port: Option<u16>,
    /// Serve Envoy's admin API to the control plane on this port [default: the readiness port minus
    /// 1]
    #[arg(long, env = "IKADA_DATAPLANE_ADMIN_PORT", value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub admin_port: Option<u16>,
    #[command(flatten)]
    pub machine: MachineArgs,
    #[command(flatten)]
    pub auth: Auth,
}

/// Parses the flags of a `join` with a token.
#[cfg(test)]
pub fn parse_flags(flags: &str) -> Join {
    use clap::Parser;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        join: Join,
    }

    let words = ["join", "TOKEN"].into_iter();
    Command::parse_from(words.chain(flags.split_whitespace())).join
}

#[derive(Clone, Debug)]
pub struct Outbound {
    pub local_port: u16,
    pub service: String,
    pub port: u16,
}

/// The value of a flag is not valid.
#[derive(Debug, thiserror::Error)]
enum FlagError {
    #[error("write tcp, or a path that begins with /")]
    Probe,
    #[error("{0:?} is not a port")]
    Port(String),
    #[error(
        "write LOCAL_PORT:SERVICE:PORT, such as 10001:web:8080, or 10001:west/web:8080 for a \
         service of another zone"
    )]
    Outbound,
}

/// Returns the `serviceProbe` of an inbound.
fn probe(text: &str) -> Result<Value, FlagError> {
    match text {
        "tcp" => Ok(json!({"tcp": {}})),
        path if path.starts_with('/') => Ok(json!({"http": {"path": path}})),
        _ => Err(FlagError::Probe),
    }
}

fn outbound(text: &str) -> Result<Outbound, FlagError> {
    let port = |text: &str| {
        text.parse::<u16>()
            .ok()
            .filter(|port| *port != 0)
            .ok_or_else(|| FlagError::Port(text.to_owned()))
    };
    match text.split(':').collect::<Vec<_>>()[..] {
        [local, service, remote] if !service.is_empty() => Ok(Outbound {
            local_port: port(local)?,
            service: service.to_owned(),
            port: port(remote)?,
        }),
        _ => Err(FlagError::Outbound),
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = "It moves the traffic back, drains and stops the proxy, and removes its firewall rules and the files that `join` wrote. The control plane then deletes the Dataplane. The machine's other proxies stay as they are.
It refuses if the workload has called a service that would then reject it. If it is interrupted, run it again.

Examples:
  ikada-dp leave
  ikada-dp leave web"
)]
pub struct Leave {
    /// The service, or ingress or egress; needed if this machine has several proxies
    pub service: Option<String>,
    /// Leave although services that the workload has called may reject its plain text
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub machine: MachineArgs,
}
