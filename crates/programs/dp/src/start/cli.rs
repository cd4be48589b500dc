//! Flags and environment variables. Every `KUMA_…` variable can also be written `IKADA_…`, which
//! takes precedence. Flags override both.

use crate::{
    control_plane::login::Auth,
    join::args::{Join, Leave},
    run::ReloadStep,
    survey::SurveyArgs,
    xds::LoadServices,
};
use clap::{
    Args, CommandFactory, FromArgMatches, Parser, Subcommand,
    builder::{PossibleValuesParser, TypedValueParser},
};
use ikada_cli::Pairs;
use ikada_dp_cni::installer::Installer;
use ikada_dp_common::flags::Switch;
use ikada_dp_firewall::{
    args::{FollowContainers, Guard, Install, RefreshFirewall, TryUnits, Uninstall},
    validator::Validate,
};
use ikada_log::LogArgs;
use ikada_model::ProxyKind;
use std::{ffi::OsString, net::SocketAddr, path::PathBuf, time::Duration};

/// Run Envoy as the data plane proxy of an Ikada (or Kuma) mesh.
#[derive(Debug, Parser)]
#[command(name = "ikada-dp", version)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
    #[command(flatten)]
    pub log: LogArgs,
}

/// Commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Fetch the bootstrap configuration and run Envoy
    Run(Box<Run>),
    /// List this machine's TCP ports, their owners and peers, and the commands that enroll them
    Survey(SurveyArgs),
    /// Set up this machine's proxy from a token of `ikadactl enroll` or from its cloud identity,
    /// and start it
    Join(Box<Join>),
    /// Stop a proxy that has joined, and remove its files and firewall rules
    Leave(Leave),
    /// Wait until `join` has ended, and undo it if it was interrupted
    #[command(hide = true)]
    UndoJoin(ikada_enroll::MachineArgs),
    /// Upgrade a running proxy to the installed ikada-dp and Envoy, without closing its connections
    Reload(Reload),
    /// Wait until a proxy is ready
    Wait(Wait),
    /// Drain the inbounds of this container's proxy, as a Pod's preStop hook
    #[command(hide = true)]
    Drain {
        /// Drain the proxy of a machine that has this work directory, and wait for its drain time
        #[arg(long, value_name = "DIR")]
        work_dir: Option<PathBuf>,
    },
    /// Install the transparent proxy rules
    #[command(subcommand)]
    Install(Installed),
    /// Remove the transparent proxy rules
    #[command(subcommand)]
    Uninstall(Uninstalled),
    /// Install the transparent proxy rules, and keep them in place until stopped
    Firewall(Guard),
    /// Make `firewall` read its configuration again, and wait until the kernel has it
    #[command(hide = true)]
    ReloadFirewall,
    /// Make `firewall` look for units and containers that have started, and wait for that
    #[command(hide = true)]
    RefreshFirewall(RefreshFirewall),
    /// Tell `firewall` about each start of a workload's containers, until stopped
    #[command(hide = true)]
    FollowContainers(FollowContainers),
    /// Try in a private network whether the kernel can tell this unit's sockets from others
    #[command(hide = true)]
    TryUnits(TryUnits),
    /// Forward this machine's redirected DNS queries whenever no sidecar serves them
    DnsFallback(DnsFallback),
    /// Copy the files of `run` into the runtime directory of a systemd unit
    #[command(hide = true)]
    CopyInputs(Box<Run>),
    /// Carry the tunnels of the ingress whose `run` has started this process
    #[command(hide = true)]
    CarryTunnels {
        /// Its sockets, key and threads, as JSON
        config: String,
    },
    /// Write the library for Envoy to standard output, from where the packages take it
    #[command(hide = true)]
    PrintLibrary,
    /// Print a completion script for a shell
    #[command(
        after_help = "Example:\n  ikada-dp completion bash > /etc/bash_completion.d/ikada-dp"
    )]
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print the version
    Version {
        /// Accepted for compatibility with kuma-dp
        #[arg(short = 'a', long, hide = true, switch = false)]
        detailed: bool,
    },
}

/// What `install` takes.
#[derive(Debug, Subcommand)]
pub enum Installed {
    /// Redirect this machine's traffic to its proxy, with nftables or iptables
    TransparentProxy(Box<Install>),
    /// Fail unless a CNI plugin has installed the rules of this Pod
    #[command(hide = true)]
    TransparentProxyValidator(Validate),
    /// Keep the CNI plugin installed on this node, as a Pod of the DaemonSet ikada-cni
    #[command(hide = true)]
    Cni(Installer),
}

/// What `uninstall` takes.
#[derive(Debug, Subcommand)]
pub enum Uninstalled {
    /// Remove the rules that redirect this machine's traffic; other firewall rules stay
    TransparentProxy(Uninstall),
}

/// `run`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Every KUMA_… variable can also be written IKADA_….

Examples:
  ikada-dp run --dataplane-file web.yaml --dataplane-token-file web.token --cp-address https://cp.example.org:5678 --ca-cert-file ca.pem
  ikada-dp run -d dataplane.yaml -v name=web-1,address=10.0.0.7 --dataplane-token-file web.token
  ikada-dp run --name web-1 --mesh default --dataplane-token-file web.token    # the Dataplane is in the control plane already
  ikada-dp run -d web.yaml --dataplane-token-file web.token --transparent-proxy
  ikada-dp run -d web.yaml --auth-type aws --cp-address https://cp.example.org:5678 --ca-cert-file ca.pem
  ikada-dp run --proxy-type ingress -d zone-ingress.yaml --dataplane-token-file zone.token

If the file has no name or no networking.address, this machine's host name or address is used.
With -v the file is rendered as a Mustache template first: {{ name }} is HTML-escaped, {{{ name }}} is not, dotted names nest.")]
pub struct Run {
    /// Connect to the control plane's data plane server at this address; separate the addresses of
    /// several nodes by commas
    #[arg(
        long,
        env = "KUMA_CONTROL_PLANE_URL",
        default_value = "https://localhost:5678",
        value_name = "URL"
    )]
    pub cp_address: String,
    /// Ask the control plane for its current nodes, and connect to those directly
    #[arg(long, env = "IKADA_CONTROL_PLANE_FOLLOW_NODES", switch = false)]
    pub follow_nodes: bool,
    /// Save the renewed token, the list of nodes, what identifies the machine and the last good
    /// configuration in this directory
    #[arg(long, env = "IKADA_DATAPLANE_STATE_DIR", value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// Save a new CA of the control plane in this directory, if a reboot empties --state-dir
    #[arg(long, env = "IKADA_DATAPLANE_CA_DIR", value_name = "DIR")]
    pub ca_dir: Option<PathBuf>,
    /// Keep the last good configuration with its private keys in --state-dir, and start from it
    /// while the control plane is down
    #[arg(long, env = "IKADA_DP_SAVE_CONFIGURATION", switch = true)]
    pub save_configuration: bool,
    /// Allow `ikada-dp reload` and SIGHUP to replace ikada-dp and Envoy without closing
    /// connections; needs --work-dir
    #[arg(long, env = "IKADA_DATAPLANE_HOT_RESTART", switch = false)]
    pub hot_restart: bool,
    /// After a hot restart, keep the previous Envoy and its connections for this long
    #[arg(long, env = "IKADA_DATAPLANE_HOT_RESTART_LINGER", default_value = "1h", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub hot_restart_linger: Duration,
    /// Give Envoy each service when it is first used, or all at once. On first use a transparent
    /// sidecar needs far less memory and CPU in a large mesh, and has no statistics of services
    /// that it has not called
    #[arg(
        long,
        env = "IKADA_DP_LOAD_SERVICES",
        value_enum,
        default_value_t,
        value_name = "WHEN"
    )]
    pub load_services: LoadServices,
    /// Preload libikada_hold.so into a sidecar's Envoy. Without it the sidecar loads all services,
    /// and a denial drains the connections of all clients
    #[arg(long, env = "IKADA_DP_ENVOY_LIBRARY", switch = true)]
    pub envoy_library: bool,
    #[arg(long, hide = true, default_value = "/etc/machine-id")]
    pub machine_id_file: PathBuf,
    #[arg(long, hide = true, value_enum)]
    pub reload_step: Option<ReloadStep>,
    /// Verify the control plane with the CA in this PEM file, or with its self-signed certificate
    /// [default: the system's CAs]
    #[arg(long, env = "KUMA_CONTROL_PLANE_CA_CERT_FILE", value_name = "FILE")]
    pub ca_cert_file: Option<PathBuf>,
    #[arg(
        long,
        env = "KUMA_CONTROL_PLANE_CA_CERT",
        hide = true,
        hide_env_values = true
    )]
    pub ca_cert: Option<String>,
    /// Do not verify the control plane's certificate
    #[arg(long, env = "KUMA_CONTROL_PLANE_TLS_SKIP_VERIFY", switch = false)]
    pub skip_verify: bool,
    /// Use the Dataplane with this name that is stored in the control plane, instead of
    /// --dataplane-file
    #[arg(long, env = "KUMA_DATAPLANE_NAME")]
    pub name: Option<String>,
    /// Look for the Dataplane of --name in this mesh [default: default]
    #[arg(long, env = "KUMA_DATAPLANE_MESH")]
    pub mesh: Option<String>,
    /// Run this type of proxy; ingress and egress need a ZoneIngress or ZoneEgress as
    /// --dataplane-file, and a zone token
    #[arg(long, env = "KUMA_DATAPLANE_PROXY_TYPE", default_value = "dataplane", value_parser = proxy_kinds())]
    pub proxy_type: ProxyKind,
    /// Read the Dataplane from this YAML or JSON file; - means standard input
    #[arg(
        short = 'd',
        long,
        env = "KUMA_DATAPLANE_RUNTIME_RESOURCE_PATH",
        value_name = "FILE",
        conflicts_with = "dataplane"
    )]
    pub dataplane_file: Option<PathBuf>,
    /// Use this Dataplane definition instead of a file
    #[arg(long, env = "KUMA_DATAPLANE_RUNTIME_RESOURCE", value_name = "YAML")]
    pub dataplane: Option<String>,
    /// Set template variables in the Dataplane definition (repeatable)
    #[arg(short = 'v', long, value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    pub dataplane_var: Vec<Pairs>,
    /// Read the proxy's token from this file; create one with `ikadactl generate dataplane-token`
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_TOKEN_PATH",
        value_name = "FILE",
        conflicts_with = "dataplane_token"
    )]
    pub dataplane_token_file: Option<PathBuf>,
    /// Use this token instead of a token file
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_TOKEN",
        value_name = "JWT",
        hide_env_values = true
    )]
    pub dataplane_token: Option<String>,
    /// Drain connections for this long after SIGTERM or SIGINT; a second signal stops the proxy at
    /// once
    #[arg(long, env = "KUMA_DATAPLANE_DRAIN_TIME", default_value = "30s", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub drain_time: Duration,
    /// Run this Envoy binary; a bare name is searched in PATH, in the working directory and beside
    /// ikada-dp
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_BINARY_PATH",
        default_value = "envoy",
        value_name = "FILE"
    )]
    pub binary_path: PathBuf,
    /// Run this many Envoy worker threads; 0 means one per available CPU
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_CONCURRENCY",
        default_value_t = crate::join::default_concurrency()
    )]
    pub concurrency: u32,
    /// Keep the bootstrap configuration and sockets in this directory [default: a temporary
    /// directory]
    #[arg(
        long,
        alias = "config-dir",
        env = "KUMA_DATAPLANE_RUNTIME_WORK_DIR",
        value_name = "DIR"
    )]
    pub work_dir: Option<PathBuf>,
    /// Set Envoy's log level [default: the value of --log-level, or after `join` warning in place
    /// of info]
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_ENVOY_LOG_LEVEL",
        value_name = "LEVEL"
    )]
    pub envoy_log_level: Option<String>,
    /// Set log levels for components of Envoy, for example upstream:debug,connection:trace
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_ENVOY_COMPONENT_LOG_LEVEL",
        value_name = "LEVELS"
    )]
    pub envoy_component_log_level: Option<String>,
    /// Serve /ready on this loopback port; each proxy on a machine needs its own
    #[arg(long, env = "KUMA_READINESS_PORT", default_value_t = 9902, value_parser = clap::value_parser!(u16).range(1..))]
    pub readiness_port: u16,
    /// Kill Envoy and exit if it neither answers on its admin API nor works for this long; 0s
    /// disables the check
    #[arg(long, env = "IKADA_DATAPLANE_ENVOY_HANG_TIMEOUT", default_value = "2m", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub envoy_hang_timeout: Duration,
    /// Take the proxy out of its service while the application has stopped listening or answering
    #[arg(long, env = "IKADA_DATAPLANE_WATCH_APPLICATION", switch = true)]
    pub watch_application: bool,
    /// Run as a transparent proxy on the default ports; install the rules first with
    /// `ikada-dp install transparent-proxy`
    #[arg(long, env = "KUMA_DATAPLANE_RUNTIME_TRANSPARENT_PROXY", default_missing_value = "true", num_args = 0..=1, require_equals = true,
          value_name = "BOOL|YAML")]
    pub transparent_proxy: Option<String>,
    /// Run as a transparent proxy with the file that the rules were installed from; - means
    /// standard input, and later files override earlier ones
    #[arg(
        long,
        env = "IKADA_DATAPLANE_RUNTIME_TRANSPARENT_PROXY_CONFIG",
        value_name = "FILE",
        value_delimiter = ','
    )]
    pub transparent_proxy_config: Vec<PathBuf>,
    /// Be the sidecar of this entry in that file's list of workloads [default: the name of
    /// --dataplane-file, without its extension]
    #[arg(long, value_name = "NAME")]
    pub workload: Option<String>,
    /// Listen on the virtual IP of every service, without firewall rules; the control plane must
    /// allocate loopback addresses
    #[arg(long, env = "KUMA_DATAPLANE_RUNTIME_BIND_OUTBOUNDS", switch = false)]
    pub bind_outbounds: bool,
    /// Serve the proxy's gRPC inbounds as the rate limit service of MeshGlobalRateLimit, instead of
    /// forwarding them to an application
    #[arg(long, env = "IKADA_DP_RATE_LIMIT_SERVICE", switch = false)]
    pub rate_limit_service: bool,
    /// Keep the counters of the rate limit service in the Redis or Valkey whose URL is in this file
    #[arg(
        long,
        env = "IKADA_DP_REDIS_URL_FILE",
        value_name = "FILE",
        requires = "rate_limit_service"
    )]
    pub redis_url_file: Option<PathBuf>,
    /// Serve Prometheus metrics with this PEM certificate when their TLS mode is ProvidedTLS
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_METRICS_CERT_PATH",
        value_name = "FILE"
    )]
    pub metrics_cert_path: Option<String>,
    /// Use this private key for the certificate of --metrics-cert-path
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_METRICS_KEY_PATH",
        value_name = "FILE"
    )]
    pub metrics_key_path: Option<String>,
    /// Wait at most this long between two bootstrap requests
    #[arg(long, env = "KUMA_CONTROL_PLANE_RETRY_BACKOFF", default_value = "3s", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub retry_backoff: Duration,
    /// Exit if the control plane has not sent the bootstrap configuration after this long
    #[arg(long, env = "KUMA_CONTROL_PLANE_RETRY_MAX_DURATION", default_value = "5m", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub retry_max_duration: Duration,
    /// Name listeners, clusters and their metrics after the resources that they belong to; requires
    /// meshServices.mode Exclusive
    #[arg(
        long,
        env = "KUMA_DATAPLANE_RUNTIME_UNIFIED_RESOURCE_NAMING_ENABLED",
        switch = false
    )]
    pub unified_resource_naming: bool,
    #[arg(
        long,
        hide = true,
        env = "KUMA_DATAPLANE_RUNTIME_STRICT_INBOUND_PORTS_ENABLED",
        switch = true
    )]
    pub strict_inbound_ports: bool,
    #[arg(
        long,
        hide = true,
        env = "KUMA_DATAPLANE_RUNTIME_REUSE_PORT_ENABLED",
        switch = true
    )]
    pub reuse_port: bool,
    #[arg(
        long,
        hide = true,
        env = "KUMA_DATAPLANE_RUNTIME_IPV6_ENABLED",
        switch = true
    )]
    pub ipv6_enabled: bool,
    #[arg(
        long,
        hide = true,
        env = "KUMA_DATAPLANE_RUNTIME_DYNAMIC_SYSTEM_CA_PATH"
    )]
    pub system_ca_path: Option<PathBuf>,
    #[arg(
        long,
        hide = true,
        env = "KUMA_DATAPLANE_RESOURCES_MAX_MEMORY_BYTES",
        default_value_t = 0
    )]
    pub max_memory_bytes: u64,
    #[arg(long, hide = true, env = "HOST_IP")]
    pub host_ip: Option<String>,
    #[arg(
        long,
        hide = true,
        env = "KUMA_DATAPLANE_RUNTIME_OTEL_PIPE_ENABLED",
        switch = true
    )]
    pub otel_pipe: bool,
    #[arg(
        long,
        hide = true,
        env = "KUMA_DATAPLANE_RUNTIME_SPIRE_SUPPORTED",
        switch = false
    )]
    pub spire: bool,
    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_SPIRE_SOCKET_PATH")]
    pub spire_socket_path: Option<String>,
    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_ENVOY_XDS_TRANSPORT_PROTOCOL_VARIANT", default_value = "DELTA_GRPC",
          value_parser = ["GRPC", "DELTA_GRPC"])]
    pub xds_variant: String,
    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_DYNAMIC_CONFIGURATION_REFRESH_INTERVAL", default_value = "1s",
          value_parser = ikada_cli::duration)]
    pub dynamic_configuration_interval: Duration,
    #[command(flatten)]
    pub pod: Pod,
    #[command(flatten)]
    pub unused: Unused,
    #[command(flatten)]
    pub dns: Dns,
    #[command(flatten)]
    pub auth: Auth,
}

impl Run {
    /// Returns the files that `copy-inputs` copies.
    pub fn input_files(&self) -> impl Iterator<Item = &PathBuf> {
        [
            &self.dataplane_file,
            &self.dataplane_token_file,
            &self.ca_cert_file,
            &self.redis_url_file,
        ]
        .into_iter()
        .flatten()
        .chain(&self.transparent_proxy_config)
    }
}

/// The flags of `run` for DNS.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "DNS")]
pub struct Dns {
    /// Answer DNS queries for mesh host names; a proxy without virtual IPs opens no DNS port
    #[arg(long, env = "KUMA_DNS_ENABLED", switch = true)]
    pub dns_enabled: bool,
    /// Serve DNS on this port of 127.0.0.1 and ::1 [default: the port in
    /// --transparent-proxy-config, or 15053]
    #[arg(long, env = "KUMA_DNS_PROXY_PORT", value_name = "PORT")]
    pub dns_proxy_port: Option<u16>,
    #[arg(long, hide = true, env = "KUMA_DNS_CORE_DNS_PORT")]
    pub dns_coredns_port: Option<u16>,
    /// Forward all other queries to these name servers, in order [default: those in
    /// /etc/resolv.conf]
    #[arg(long, env = "IKADA_DNS_UPSTREAM", value_name = "IP[:PORT]", value_delimiter = ',', value_parser = name_server)]
    pub dns_upstream: Vec<SocketAddr>,
    /// Log every DNS query
    #[arg(long, env = "KUMA_DNS_ENABLE_LOGGING", switch = false)]
    pub dns_enable_logging: bool,
}

fn name_server(text: &str) -> Result<SocketAddr, std::net::AddrParseError> {
    text.trim()
        .parse()
        .or_else(|_| Ok(SocketAddr::new(text.trim().parse()?, 53)))
}

/// Flags and variables of `kuma-dp` that are accepted and have no effect.
#[derive(Debug, Clone, Args)]
pub struct Unused {
    #[arg(long, hide = true, env = "KUMA_DNS_ENVOY_DNS_PORT")]
    dns_envoy_port: Option<String>,
    #[arg(long, hide = true, env = "KUMA_DNS_CORE_DNS_BINARY_PATH")]
    dns_coredns_path: Option<String>,
    #[arg(long, hide = true, env = "KUMA_DNS_CORE_DNS_CONFIG_TEMPLATE_PATH")]
    dns_coredns_config_template_path: Option<String>,
    #[arg(long, hide = true, env = "KUMA_DNS_CONFIG_DIR")]
    dns_server_config_dir: Option<String>,
    #[arg(long, hide = true, env = "KUMA_DNS_PROMETHEUS_PORT")]
    dns_prometheus_port: Option<String>,
    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_CONFIG_DIR")]
    old_config_dir: Option<String>,
    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_SOCKET_DIR")]
    old_socket_dir: Option<String>,
}

impl Unused {
    /// Logs a warning for each one that is set.
    pub fn warn(&self) {
        let no_coredns = "ikada-dp serves DNS itself, without CoreDNS";
        let work_dir = "use --work-dir";
        for (value, name, why) in [
            (&self.dns_envoy_port, "--dns-envoy-port", no_coredns),
            (&self.dns_coredns_path, "--dns-coredns-path", no_coredns),
            (
                &self.dns_coredns_config_template_path,
                "--dns-coredns-config-template-path",
                "set other name servers with --dns-upstream",
            ),
            (
                &self.dns_server_config_dir,
                "--dns-server-config-dir",
                no_coredns,
            ),
            (
                &self.dns_prometheus_port,
                "--dns-prometheus-port",
                "use a MeshMetric to get DNS metrics",
            ),
            (
                &self.old_config_dir,
                "KUMA_DATAPLANE_RUNTIME_CONFIG_DIR",
                work_dir,
            ),
            (
                &self.old_socket_dir,
                "KUMA_DATAPLANE_RUNTIME_SOCKET_DIR",
                work_dir,
            ),
        ] {
            if value.as_ref().is_some_and(|value| value != "0") {
                tracing::warn!("{name} has no effect: {why}");
            }
        }
    }
}

fn proxy_kinds() -> impl TypedValueParser<Value = ProxyKind> {
    PossibleValuesParser::new(ProxyKind::ALL.map(ProxyKind::as_str))
        .try_map(|kind| kind.parse::<ProxyKind>())
}

/// The variables that injection gives a proxy.
#[derive(Debug, Clone, Args)]
pub struct Pod {
    #[arg(long, hide = true, env = "POD_NAME")]
    pub pod_name: Option<String>,
    #[arg(long, hide = true, env = "POD_NAMESPACE")]
    pub pod_namespace: Option<String>,
    #[arg(long, hide = true, env = "INSTANCE_IP")]
    pub pod_ip: Option<String>,
    #[arg(
        long,
        hide = true,
        env = "KUMA_APPLICATION_PROBE_PROXY_PORT",
        default_value_t = 0
    )]
    pub application_probe_proxy_port: u16,
    /// The only paths that the probe proxy serves.
    #[arg(long, hide = true, env = "IKADA_DP_PROBES", value_delimiter = ',')]
    pub probes: Vec<String>,
    /// The proxy does not start unless the CNI plugin has installed the Pod's rules.
    #[arg(long, hide = true, env = "IKADA_DP_REQUIRE_RULES", switch = false)]
    pub require_rules: bool,
}

/// `reload`.
#[derive(Debug, Args)]
#[command(
    after_help = "The proxy must run with --hot-restart. It reads its files again, but keeps its \
                  flags and variables.

Examples:
  systemctl reload ikada-dp@web
  ikada-dp reload --work-dir /run/web"
)]
pub struct Reload {
    /// The work directory of the proxy
    #[arg(long, env = "KUMA_DATAPLANE_RUNTIME_WORK_DIR", value_name = "DIR")]
    pub work_dir: PathBuf,
    /// Keep the old Envoy and fail if the new one is not ready after this long
    #[arg(long, default_value = "5m", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub timeout: Duration,
}

/// `dns-fallback`.
#[derive(Debug, Args)]
#[command(
    after_help = "Run it as the sidecar's user. The unit ikada-dp-dns does that.\n\nExample:\n  \
                  sudo -u ikada-dp ikada-dp dns-fallback"
)]
pub struct DnsFallback {
    /// Share the DNS port of each workload in this file of `firewall`, which SIGHUP reads again
    #[arg(long, value_name = "FILE")]
    pub config_file: Vec<PathBuf>,
    /// Share this port with the sidecar's DNS server [default: those in --config-file, or 15053]
    #[arg(long, env = "KUMA_DNS_PROXY_PORT", value_name = "PORT")]
    pub dns_proxy_port: Option<u16>,
    /// Forward queries to these name servers, in order [default: those in /etc/resolv.conf]
    #[arg(long, env = "IKADA_DNS_UPSTREAM", value_name = "IP[:PORT]", value_delimiter = ',', value_parser = name_server)]
    pub dns_upstream: Vec<SocketAddr>,
}

/// `wait`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  ikada-dp wait --url http://localhost:9902/ready\n  ikada-dp wait \
                  --unix-socket /run/web/kuma-envoy-admin.sock --timeout 30s"
)]
pub struct Wait {
    /// Poll this loopback URL: the readiness port of ikada-dp, or Envoy's admin port if it has one
    #[arg(
        long,
        default_value = "http://localhost:9902/ready",
        value_name = "URL"
    )]
    pub url: String,
    /// Poll through this Unix socket instead of the URL's host and port
    #[arg(long, value_name = "FILE")]
    pub unix_socket: Option<PathBuf>,
    /// Wait this long between two polls
    #[arg(long, default_value = "1s", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub check_frequency: Duration,
    /// Wait at most this long for each response
    #[arg(long, default_value = "500ms", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub request_timeout: Duration,
    /// Fail if the proxy is not ready after this long
    #[arg(long, default_value = "180s", value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub timeout: Duration,
}

/// Parses arguments; `IKADA_X` stands for `KUMA_X` where it is set, and an empty variable is none.
///
/// # Errors
/// clap's, with usage.
pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let mut command = ikada_cli::environment(Cli::command(), true);
    let optional = [
        "ca-cert-file",
        "dataplane-file",
        "dataplane",
        "dataplane-token-file",
        "dataplane-token",
        "work-dir",
        "config-dir",
        "envoy-log-level",
        "unix-socket",
    ];
    let matches =
        ikada_cli::parse_arguments(command.clone(), ikada_cli::without_empty(&optional, args))?;
    Cli::from_arg_matches(&matches).map_err(|e| e.format(&mut command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_has_only_the_new_ca_after_a_reboot_has_emptied_its_state_directory() {
        let [old, new] = ["old", "new"].map(|name| {
            let pair = ikada_pki::server_ca(name, std::time::SystemTime::now()).unwrap();
            ikada_pki::bundle_pem(&pair.cert_pem).unwrap()
        });
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().display();
        std::fs::write(dir.path().join("ca.pem"), &old).unwrap();
        std::fs::create_dir(dir.path().join("memory")).unwrap();
        let flags = format!(
            "ikada-dp run --ca-cert-file {path}/ca.pem --state-dir {path}/memory \
             --ca-dir {path}/disk"
        );
        let settings = || {
            let log = parse(flags.split(' ').map(OsString::from)).unwrap().log;
            run(&flags).settings(log).plan.control_plane
        };
        let told = ikada_pki::tls::ServerCas {
            trusted: new.clone(),
            withdrawn: old,
        };
        crate::control_plane::FollowedCas::load(&settings())
            .update(&told)
            .unwrap();

        std::fs::remove_dir_all(dir.path().join("memory")).unwrap();

        assert_eq!(settings().trust().unwrap().ca_pem, Some(new));
    }

    fn run(line: &str) -> Run {
        match parse(line.split(' ').map(OsString::from))
            .unwrap_or_else(|e| panic!("{line}: {e}"))
            .command
        {
            Command::Run(run) => *run,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn arguments_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn kuma_dps_spellings_parse() {
        let args = run(
            "ikada-dp run --dns-enabled=false --skip-verify -d - -v a=b --dataplane-var c.d=e,f=g \
             --concurrency=2 --drain-time=5s",
        );
        assert!(
            args.skip_verify
                && !args.dns.dns_enabled
                && args.strict_inbound_ports
                && args.reuse_port
        );
        assert_eq!(args.drain_time, Duration::from_secs(5));
        assert_eq!(args.concurrency, 2);
        assert_eq!(
            Pairs::all(&args.dataplane_var).collect::<Vec<_>>(),
            [("a", "b"), ("c.d", "e"), ("f", "g")]
        );
        assert_eq!(
            run("ikada-dp run --config-dir /x").work_dir,
            Some(PathBuf::from("/x"))
        );
        let refused = parse(["ikada-dp", "run", "--readiness-port", "0"].map(OsString::from));
        assert!(refused.is_err());
    }

    #[test]
    fn every_flag_of_kuma_dp_is_accepted_before_and_after_run() {
        let flags = "--log-level=debug --log-output-path=/l --log-max-retained-files=1 --log-max-size=1 --log-max-age=1 --cp-address=https://cp:5678 \
            --ca-cert-file=/ca --skip-verify=F --name=web --mesh=shop --proxy-type=dataplane --drain-time=1m --binary-path=/e --concurrency=1 \
            --work-dir=/w --dataplane-token-file=/t --dataplane-token= --dataplane-file=/d --dataplane= --dataplane-var=a=b --envoy-log-level=warn \
            --envoy-component-log-level=dns:debug --metrics-cert-path=/c --metrics-key-path=/k --bind-outbounds --transparent-proxy \
            --transparent-proxy-config=/p --dns-enabled=T --dns-envoy-port=1 --dns-coredns-port=2 --dns-coredns-path=c \
            --dns-coredns-config-template-path=/f --dns-server-config-dir=/s --dns-prometheus-port=3 --dns-enable-logging";
        for line in [
            format!("ikada-dp run {flags}"),
            format!("ikada-dp {flags} run"),
            format!("ikada-dp {flags} run {flags}"),
        ] {
            let args = run(&line);
            assert_eq!(
                (
                    args.mesh.as_deref(),
                    args.dataplane_token,
                    args.dns.dns_enable_logging
                ),
                (Some("shop"), None, true),
                "{line}"
            );
        }
        assert!(parse(["ikada-dp", "version", "--detailed"].map(OsString::from)).is_ok());
    }
}
