//! Reads and validates the configuration of `ikada-cp`.
//!
//! Settings have Kuma's keys. They come from YAML [`files`], then `KUMA_` variables, then `IKADA_`
//! variables, then flags; the later one wins. [`Config::load`] returns the typed result and the
//! warnings to log.

mod access;
mod backup;
mod cloud;
mod default_resources;
mod encryption;
mod exposure;
mod external_ca;
pub mod files;
pub mod joining;
mod kubernetes;
mod load;
mod mads;
mod multizone;
mod networks;
mod replication;
mod servers;
mod settings;
pub mod shared;
mod telemetry;
mod tls;
mod tokens;
mod weaker;
mod zone_proxies;

pub use access::{AUDIT_LOG, AccessControl};
pub use backup::Backup;
pub use cloud::{Cloud, Route53};
pub use exposure::OpenPort;
pub use external_ca::ExternalCa;
pub use kubernetes::{Kubernetes, Takeover};
pub use mads::Mads;
pub use multizone::{KdsServer, Multizone};
pub use networks::{DebugEndpoints, Network};
pub use replication::{JoinSettingsError, Replication};
pub use servers::{ApiServer, DiagnosticsTls, DpServer, ProxyAuth};
pub use settings::{SETTINGS, Setting, Sharing, ValueKind};
pub use telemetry::{OtelVariables, Telemetry};
pub use tls::TlsRules;
pub use tokens::TokenKeys;
pub use zone_proxies::ZoneProxies;

use load::Values;
use servers::{auth, tls_files, tls_names};

use anyhow::{Context, Result, bail};
use ikada_access::users::{Allowed, StaticAccess};
use ikada_config_types::envoy::{BootstrapParams, KNOWN_INTERNAL_CIDRS};
use ikada_model::{Labels, Mode, labels, mesh::MeshMode};
use ikada_send_sync::SendSync;
use ikada_store::Keys;
use std::{
    ffi::OsStr,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

/// All addresses of this machine, IPv6 and IPv4; only IPv4 where there is no IPv6.
pub fn everywhere(port: u16) -> SocketAddr {
    let v6 = SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, port));
    let works = std::net::TcpListener::bind((std::net::Ipv6Addr::UNSPECIFIED, 0)).is_ok();
    if works {
        v6
    } else {
        SocketAddr::from((std::net::Ipv4Addr::UNSPECIFIED, port))
    }
}

/// A file with a certificate chain and one with its key, both PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
}

/// Insights and their clean-up.
#[derive(Debug, Clone)]
pub struct Insights {
    /// Shortest time between two writes of changed insights.
    pub flush_interval: Duration,
    /// Time between a proxy's disconnect and its removal.
    pub deregistration_delay: Duration,
    /// How long the machine of a proxy may be silent before it counts as dead. Zero turns that off.
    pub silence_timeout: Duration,
    /// Subscriptions kept per insight; 0 = no insights.
    pub subscription_limit: usize,
    /// An insight of a control plane that is gone is closed after this.
    pub idle_timeout: Duration,
    /// Offline dataplanes are deleted after this.
    pub cleanup_age: Duration,
}

/// Health discovery; all times are positive.
#[derive(Debug, Clone)]
pub struct Health {
    /// Time between two reports of an Envoy.
    pub interval: Duration,
    /// Timeout of a probe that names none.
    pub check_timeout: Duration,
    /// Interval of a probe that names none.
    pub check_interval: Duration,
    /// The same for clusters without traffic.
    pub check_no_traffic_interval: Duration,
    /// Good results after which a workload counts as healthy.
    pub healthy_threshold: u32,
    /// Bad results after which it does not.
    pub unhealthy_threshold: u32,
}

fn health(v: &Values) -> Result<Health> {
    let positive = |key: &str| match v.duration(key)? {
        d if d.is_zero() => bail!("{key}{}: must be longer than 0s", v.origin(key)),
        d => Ok(d),
    };
    let threshold = |key: &str| match v.number(key)? {
        0 => bail!("{key}{}: must be at least 1", v.origin(key)),
        n => Ok(n),
    };
    Ok(Health {
        interval: positive("dpServer.hds.interval")?,
        check_timeout: positive("dpServer.hds.checkDefaults.timeout")?,
        check_interval: positive("dpServer.hds.checkDefaults.interval")?,
        check_no_traffic_interval: positive("dpServer.hds.checkDefaults.noTrafficInterval")?,
        healthy_threshold: threshold("dpServer.hds.checkDefaults.healthyThreshold")?,
        unhealthy_threshold: threshold("dpServer.hds.checkDefaults.unhealthyThreshold")?,
    })
}

/// What the command line says; it wins over file and environment.
#[derive(Default, Clone)]
pub struct Flags {
    /// `--data-dir`.
    pub data_dir: Option<PathBuf>,
    /// `--join`.
    pub join: Vec<String>,
    /// `--join-token`.
    pub join_token: Option<String>,
    /// `--join-token-file`.
    pub join_token_file: Option<PathBuf>,
}

impl Flags {
    fn set(&self, v: &mut Values) -> Result<()> {
        let text = |path: &PathBuf| path.display().to_string();
        if let Some(dir) = &self.data_dir {
            v.set("raft.dataDir", &text(dir), "--data-dir")?;
        }
        if !self.join.is_empty() {
            v.set("raft.join.addresses", &self.join.join(","), "--join")?;
        }
        if self.join_token.is_some() || self.join_token_file.is_some() {
            v.unset("raft.join.token");
            v.unset("raft.join.tokenFile");
        }
        if let Some(token) = &self.join_token {
            v.set("raft.join.token", token, "--join-token")?;
        }
        if let Some(file) = &self.join_token_file {
            v.set("raft.join.tokenFile", &text(file), "--join-token-file")?;
        }
        Ok(())
    }
}

/// Everything.
#[derive(Debug, Clone, SendSync)]
pub struct Config {
    /// Data directory.
    pub data_dir: PathBuf,
    /// Replication: the section `raft:`.
    pub raft: Replication,
    /// Mode.
    pub mode: Mode,
    /// Name of the zone.
    pub zone: String,
    /// The Kubernetes cluster that this zone serves.
    pub kubernetes: Option<Kubernetes>,
    /// Sync with zones, or with the global.
    pub multizone: Multizone,
    /// Directory of the generated TLS pair; `None` = in the data directory.
    pub work_dir: Option<PathBuf>,
    /// Certificate for every server without its own.
    pub tls: Option<TlsFiles>,
    /// Further names and addresses in the certificate that this node issues itself.
    pub tls_names: Vec<String>,
    /// REST.
    pub api: ApiServer,
    /// DP server; `None` on a global.
    pub dp: Option<DpServer>,
    /// Service discovery for Prometheus; `None` = off.
    pub mads: Option<Mads>,
    /// Diagnostics; `None` = off.
    pub diagnostics: Option<SocketAddr>,
    /// `diagnostics.publicMetrics`.
    pub public_metrics: bool,
    /// TLS of that port; `None` = plain.
    pub diagnostics_tls: Option<DiagnosticsTls>,
    /// What may be looked at there; `None` = off.
    pub debug: Option<DebugEndpoints>,
    /// The process may leave core dumps.
    pub core_dumps: bool,
    /// Bootstrap.
    pub bootstrap: BootstrapParams,
    /// Insights.
    pub insights: Insights,
    /// Health discovery.
    pub health: Health,
    /// Zone ingresses and egresses.
    pub zone_proxies: ZoneProxies,
    /// Fallback for a proxy that names no readiness port.
    pub readiness_port: u32,
    /// How long a resolved name of a dataplane's address is good.
    pub dns_cache_ttl: Duration,
    /// Least time between two pushes to one proxy.
    pub refresh_interval: std::time::Duration,
    /// Suffix of the names of legacy services.
    pub dns_domain: String,
    /// Where SPIRE agents listen beside proxies that do not say it.
    pub spire_socket: String,
    /// Port of the outbounds of legacy services under transparent proxying.
    pub service_vip_port: u32,
    /// `experimental.autoReachableServices`.
    pub auto_reachable_services: bool,
    /// `xdsServer.generationBudget.bytes`.
    pub generation_bytes: usize,
    /// `xdsServer.generationBudget.steps`.
    pub generation_steps: usize,
    /// Who may do what.
    pub access: StaticAccess,
    /// RBAC, the audit log and OIDC.
    pub access_control: AccessControl,
    /// Proxies that join with an IAM role or a JWT, and records in Route 53.
    pub cloud: Cloud,
    /// CIDR of the VIPs of legacy services and their host names.
    pub legacy_cidr: String,
    /// Legacy services get VIPs.
    pub service_vips: bool,
    /// New meshes get a TrafficRoute and a TrafficPermission.
    pub create_mesh_routing_resources: bool,
    /// `defaults.meshLabels`.
    pub mesh_labels: Labels,
    /// `log.level`, which is one of the levels of `--log-level`.
    pub log_level: &'static str,
    /// CIDR of MeshService VIPs.
    pub mesh_service_cidr: String,
    /// CIDR of MeshExternalService VIPs.
    pub mesh_external_service_cidr: String,
    /// CIDR of MeshMultiZoneService VIPs.
    pub mesh_multi_zone_service_cidr: String,
    /// `internal_address_config` of HTTP connection managers; `None` = Kuma's default list.
    pub known_internal_cidrs: Option<Vec<String>>,
    /// An empty MeshService is removed after this.
    pub mesh_service_grace: Duration,
    /// Keys with which the data directory is encrypted; `None` = it is not.
    pub encryption: Option<Keys>,
    /// The limits of the version history.
    pub history: ikada_world::versions::Retention,
    /// Scheduled backups; `None` = off.
    pub backup: Option<Backup>,
    /// What an external CA may use of this machine.
    pub external_ca: ExternalCa,
    /// The control plane's own metrics and traces.
    pub telemetry: Telemetry,
    /// The store's quota in bytes. With `None`, it follows from the node's memory.
    pub store_quota: Option<u64>,
    /// Skip delete checks.
    pub unsafe_delete: bool,
    /// Create no mesh at start.
    pub skip_mesh_creation: bool,
    /// `defaults.resources`.
    pub default_resources: Vec<ikada_model::Resource>,
    /// Create nothing at start.
    pub skip_tenant_resources: bool,
    /// Create no hostname generators at start.
    pub skip_hostname_generators: bool,
    /// Do not check origin labels.
    pub disable_origin_label_validation: bool,
    /// All settings by their keys, as they were given.
    settings: serde_json::Value,
}

fn bootstrap_params(v: &mut Values, dp_port: u16) -> Result<BootstrapParams> {
    let admin_address = v.text("bootstrapServer.params.adminAddress");
    const COREFILE: &str = "bootstrapServer.params.corefileTemplatePath";
    let corefile_template = match v.optional(COREFILE) {
        None => None,
        Some(path) => {
            let text = ikada_fs::read_text(path.as_ref())
                .with_context(|| format!("{COREFILE}: cannot read {path}"))?;
            Some(text.into_bytes())
        }
    };
    let xds_port = match v.number("bootstrapServer.params.xdsPort")? {
        0 => dp_port,
        port => port,
    };
    Ok(BootstrapParams {
        admin_address,
        admin_port: u32::from(v.number::<u16>("bootstrapServer.params.adminPort")?),
        admin_access_log_path: v.text("bootstrapServer.params.adminAccessLogPath"),
        envoy_admin_unix_socket: v.flag("bootstrapServer.params.envoyAdminUnixSocket"),
        xds_host: v.text("bootstrapServer.params.xdsHost"),
        xds_port,
        xds_connect_timeout: v.duration("bootstrapServer.params.xdsConnectTimeout")?,
        xds_grpc_max_receive_message_bytes: v
            .number("bootstrapServer.params.xdsGrpcMaxReceiveMessageBytes")?,
        corefile_template,
        hds_enabled: v.flag("dpServer.hds.enabled"),
        enable_reloadable_tokens: v.flag("dpServer.authn.enableReloadableTokens"),
        dp_token_required: auth(v, "dpServer.authn.dpProxy.type", "dpToken")? == ProxyAuth::Token,
        zone_token_required: auth(v, "dpServer.authn.zoneProxy.type", "zoneToken")?
            == ProxyAuth::Token,
        gateway_global_downstream_max_connections: v
            .number("proxy.gateway.globalDownstreamMaxConnections")?,
        inbound_tags_disabled: v.flag("experimental.inboundTagsDisabled"),
    })
}

fn log_level(v: &Values) -> Result<&'static str> {
    const KEY: &str = "log.level";
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

    let text = v.text(KEY);
    let level = LEVELS.into_iter().find(|it| it.eq_ignore_ascii_case(&text));
    level.with_context(|| {
        let origin = v.origin(KEY);
        format!("{KEY}{origin}: {text:?} is none of {}", LEVELS.join(", "))
    })
}

/// A label that admission rejects would make every write of a Mesh fail.
fn mesh_labels(v: &Values) -> Result<Labels> {
    const KEY: &str = "defaults.meshLabels";

    let all = v.map(KEY);
    for (name, value) in &all {
        let mut errors = labels::qualified_name_errors(name);
        errors.extend(labels::value_errors(value));
        if name == labels::DEFAULTS && MeshMode::parse(value).is_none() {
            errors.push(r#"must be "ikada" or "kuma""#.to_owned());
        }
        if name.starts_with("kuma.io/") || name == labels::KUBERNETES_UID {
            errors.push("only the control plane or the Mesh itself may set it".to_owned());
        }
        if let Some(error) = errors.first() {
            bail!("{KEY}{}: the label {name:?}: {error}", v.origin(KEY));
        }
    }
    Ok(all)
}

/// The parts of `access.static` by name.
fn access_rows(all: &mut StaticAccess) -> [(&'static str, &mut Allowed); 9] {
    [
        ("adminResources", &mut all.admin_resources),
        ("generateDpToken", &mut all.generate_dp_token),
        ("generateUserToken", &mut all.generate_user_token),
        ("generateZoneToken", &mut all.generate_zone_token),
        ("viewConfigDump", &mut all.view_config_dump),
        ("viewStats", &mut all.view_stats),
        ("viewClusters", &mut all.view_clusters),
        ("sendRequest", &mut all.send_request),
        ("controlPlaneMetadata", &mut all.control_plane_metadata),
    ]
}

fn access(v: &Values) -> StaticAccess {
    let mut all = StaticAccess::default();
    for (name, allowed) in access_rows(&mut all) {
        if let Some(users) = v.list(&format!("access.static.{name}.users")) {
            allowed.users = users;
        }
        if let Some(groups) = v.list(&format!("access.static.{name}.groups")) {
            allowed.groups = groups;
        }
    }
    all
}

impl Config {
    /// Where the generated certificate of the servers is.
    pub fn certificate_dir(&self) -> PathBuf {
        let dir = self
            .work_dir
            .clone()
            .unwrap_or_else(|| self.data_dir.join("tls"));
        std::path::absolute(&dir).unwrap_or(dir)
    }
    /// Reads file and environment; flags win. Errors are one line and name the setting.
    pub fn load(
        file: Option<&Path>,
        env: impl IntoIterator<Item = (String, String)>,
        flags: &Flags,
    ) -> Result<(Config, Vec<String>)> {
        let env: Vec<_> = env.into_iter().collect();
        let credentials = env
            .iter()
            .find(|(name, _)| name == "CREDENTIALS_DIRECTORY")
            .map(|(_, value)| OsStr::new(value).to_owned());
        let otel_variables = OtelVariables::of(&env);
        let mut v = Values::load(file, env)?;
        flags.set(&mut v)?;
        let encryption = encryption::keys(&mut v, credentials.as_deref())?;
        let federated = v.optional("multizone.zone.globalAddress").is_some();
        let mode = match v.text("mode").as_str() {
            "zone" | "standalone" => Mode::Zone { federated },
            "global" => Mode::Global,
            other => bail!(
                "mode{}: {other:?} is not supported, use \"zone\" or \"global\"",
                v.origin("mode")
            ),
        };
        match v.text("store.type").as_str() {
            "memory" | "raft" => {}
            "kubernetes" if v.text("environment") == "kubernetes" => {}
            "postgres" => v.warnings.push(format!(
                "store.type{}: \"postgres\" has no effect: the state is kept in raft.dataDir, and \
                 nothing is read from the database",
                v.origin("store.type")
            )),
            other => bail!(
                "store.type{}: {other:?} is not supported, leave it out: state is always in \
                 raft.dataDir",
                v.origin("store.type")
            ),
        }
        let zone = v.text("multizone.zone.name");
        if let Some(reason) = ikada_model::ident::zone_error(&zone) {
            bail!(
                "multizone.zone.name{}: {zone:?} {reason}",
                v.origin("multizone.zone.name")
            );
        }
        if !ikada_model::ident::is_rfc1123_subdomain(&zone) {
            v.warnings.push(format!(
                "multizone.zone.name{}: {zone:?} is not an RFC 1123 name; it cannot be part of a \
                 generated host name, and Kuma versions after 2.14 reject it",
                v.origin("multizone.zone.name")
            ));
        }
        match v.text("apiServer.authn.type").as_str() {
            "tokens" => {}
            other => bail!(
                "apiServer.authn.type{}: {other:?} is not supported in this version, use \
                 \"tokens\"",
                v.origin("apiServer.authn.type")
            ),
        }
        let api = ApiServer::read(&mut v, mode)?;
        if api.http.is_none() && api.https.is_none() {
            bail!(
                "apiServer.http.enabled and apiServer.https.enabled are both false: the control \
                 plane could not be reached"
            );
        }
        let dp_port: u16 = v.number("dpServer.port")?;
        let dp = match mode {
            Mode::Global => None,
            Mode::Zone { .. } => Some(DpServer::read(&mut v, dp_port)?),
        };
        let diagnostics = match v.number::<u16>("diagnostics.serverPort")? {
            0 => None,
            port => Some(crate::everywhere(port)),
        };
        let bootstrap = bootstrap_params(&mut v, dp_port)?;
        let insights = Insights {
            flush_interval: v.duration("xdsServer.dataplaneStatusFlushInterval")?,
            deregistration_delay: v.duration("xdsServer.dataplaneDeregistrationDelay")?,
            silence_timeout: servers::silence_timeout(&v)?,
            subscription_limit: v.number("metrics.dataplane.subscriptionLimit")?,
            idle_timeout: v.duration("metrics.dataplane.idleTimeout")?,
            cleanup_age: v.duration("runtime.universal.dataplaneCleanupAge")?,
        };
        let data_dir = PathBuf::from(v.text("raft.dataDir"));
        let access = access(&v);
        let config = Config {
            raft: replication::replication(&v)?,
            mode,
            zone,
            kubernetes: Kubernetes::read(&mut v, mode, dp_port)?,
            multizone: Multizone::read(&mut v, mode)?,
            work_dir: v.optional("general.workDir").map(PathBuf::from),
            tls: tls_files(&v, "general.tlsCertFile", "general.tlsKeyFile")?,
            tls_names: tls_names(&v)?,
            api,
            dp,
            mads: Mads::read(&mut v, mode)?,
            diagnostics,
            public_metrics: v.flag("diagnostics.publicMetrics"),
            diagnostics_tls: DiagnosticsTls::read(&mut v)?,
            debug: networks::DebugEndpoints::read(&v)?,
            core_dumps: v.flag("diagnostics.coreDumps"),
            zone_proxies: ZoneProxies::read(&mut v, bootstrap.zone_token_required)?,
            bootstrap,
            insights,
            health: health(&v)?,
            readiness_port: v.number("bootstrapServer.params.readinessPort")?,
            dns_cache_ttl: v.duration("general.dnsCacheTTL")?,
            refresh_interval: v.duration("xdsServer.dataplaneConfigurationRefreshInterval")?,
            dns_domain: v.text("dnsServer.domain"),
            spire_socket: v.text("runtime.universal.spire.socketPath"),
            generation_bytes: v.number("xdsServer.generationBudget.bytes")?,
            generation_steps: v.number("xdsServer.generationBudget.steps")?,
            service_vip_port: u32::from(v.number::<u16>("dnsServer.serviceVipPort")?),
            auto_reachable_services: v.flag("experimental.autoReachableServices"),
            access_control: AccessControl::read(&mut v, &access, &data_dir)?,
            access,
            cloud: Cloud::read(&mut v)?,
            legacy_cidr: v.text("dnsServer.CIDR"),
            service_vips: v.flag("dnsServer.serviceVipEnabled"),
            create_mesh_routing_resources: v.flag("defaults.createMeshRoutingResources"),
            mesh_labels: mesh_labels(&v)?,
            log_level: log_level(&v)?,
            mesh_service_cidr: v.text("ipam.meshService.cidr"),
            mesh_external_service_cidr: v.text("ipam.meshExternalService.cidr"),
            mesh_multi_zone_service_cidr: v.text("ipam.meshMultiZoneService.cidr"),
            known_internal_cidrs: v.list("ipam.knownInternalCIDRs"),
            mesh_service_grace: v.duration("meshService.deletionGracePeriod")?,
            encryption,
            backup: Backup::read(&v, &data_dir)?,
            external_ca: ExternalCa::read(&v)?,
            telemetry: Telemetry::read(&v, otel_variables),
            history: ikada_world::versions::Retention {
                max_age: v.duration("store.history.maxAge")?,
                max_bytes: v.number("store.history.maxBytes")?,
            },
            store_quota: Some(v.number::<u64>("store.quotaBytes")?).filter(|bytes| *bytes > 0),
            unsafe_delete: v.flag("store.unsafeDelete"),
            skip_mesh_creation: v.flag("defaults.skipMeshCreation"),
            default_resources: default_resources::read(&v)?,
            skip_tenant_resources: v.flag("defaults.skipTenantResources"),
            skip_hostname_generators: v.flag("defaults.SkipHostnameGenerators"),
            disable_origin_label_validation: v.flag("multizone.zone.disableOriginLabelValidation"),
            settings: v.tree(),
            data_dir,
        };
        Ok((config, v.warnings))
    }

    /// The keys of the settings that were given other values in `other`.
    pub fn changed_settings(&self, other: &Config) -> Vec<&'static str> {
        let differs = |key: &&str| {
            let pointer = format!("/{}", key.replace('.', "/"));
            self.settings.pointer(&pointer) != other.settings.pointer(&pointer)
        };
        let effective = SETTINGS.iter().filter(|setting| setting.effective);
        effective.map(|it| it.key).filter(differs).collect()
    }

    /// The whole effective configuration in Kuma's structure, for `GET /config`. What was left to
    /// the control plane is shown as it decided. There is nothing secret to mask: settings of
    /// Postgres, which hold its password, are not kept.
    pub fn effective(&self) -> serde_json::Value {
        let mut all = self.settings.clone();
        let mut set = |key: &str, value: serde_json::Value| load::insert(&mut all, key, value);
        for (key, value) in self
            .raft
            .effective()
            .into_iter()
            .chain(self.multizone.masked())
        {
            set(key, value);
        }
        set(
            "bootstrapServer.params.xdsPort",
            self.bootstrap.xds_port.into(),
        );
        let auth = |required, kind: &str| {
            if required {
                kind.to_owned()
            } else {
                "none".to_owned()
            }
        };
        set(
            "dpServer.authn.dpProxy.type",
            auth(
                self.bootstrap.dp_token_required,
                if self.cloud.aws_dataplanes {
                    cloud::AWS_IAM
                } else {
                    "dpToken"
                },
            )
            .into(),
        );
        set(
            "dpServer.authn.zoneProxy.type",
            auth(
                self.bootstrap.zone_token_required,
                if self.cloud.aws_zone_proxies {
                    cloud::AWS_IAM
                } else {
                    "zoneToken"
                },
            )
            .into(),
        );
        let cidrs = self
            .known_internal_cidrs
            .clone()
            .unwrap_or_else(|| KNOWN_INTERNAL_CIDRS.map(str::to_owned).to_vec());
        set("ipam.knownInternalCIDRs", cidrs.into());
        let general = self.tls.as_ref();
        let dp = self.dp.as_ref().and_then(|d| d.tls.as_ref()).or(general);
        for (section, files) in [
            ("apiServer.https", self.api.tls.as_ref().or(general)),
            ("dpServer", dp),
        ] {
            if let Some(files) = files {
                set(
                    &format!("{section}.tlsCertFile"),
                    files.cert.display().to_string().into(),
                );
                set(
                    &format!("{section}.tlsKeyFile"),
                    files.key.display().to_string().into(),
                );
            }
        }
        set(
            "dpServer.authn.zoneProxy.zoneToken.validator.publicKeys",
            self.zone_proxies.token_keys.shown(),
        );
        set(
            "apiServer.authn.tokens.validator.publicKeys",
            self.api.token_keys.shown(),
        );
        if let Some(dp) = &self.dp {
            set(
                "dpServer.authn.dpProxy.dpToken.validator.publicKeys",
                dp.token_keys.shown(),
            );
        }
        set(
            "access.rbac.defaultAdminRoleGroups",
            self.access_control.rbac.default_groups.clone().into(),
        );
        set(
            "access.audit.skipDefaultTypes",
            self.access_control.audit.skip_default_types.clone().into(),
        );
        if let Some(backup) = &self.backup {
            let directory = backup.directory.display().to_string();
            set(backup::DIRECTORY, directory.into());
        }
        let mut access = self.access.clone();
        for (name, allowed) in access_rows(&mut access) {
            set(
                &format!("access.static.{name}.users"),
                std::mem::take(&mut allowed.users).into(),
            );
            set(
                &format!("access.static.{name}.groups"),
                std::mem::take(&mut allowed.groups).into(),
            );
        }
        all
    }
}

#[cfg(test)]
mod tests;
