//! What flags, files and the machine say of the proxy, before the control plane is asked.

use super::{DefinitionSettings, Plan, PlanSettings, envoy_plan::RETRIES, resource, workload};
use crate::{
    control_plane::{Identity, own_addresses::RedirectedAddresses},
    services::otel::Environment,
};
use anyhow::{Context, ensure};
use ikada_dp_common::host;
use ikada_dp_firewall::config::{self, Config, DNS_PORT};
use ikada_model::ProxyKind;
use std::{net::IpAddr, path::PathBuf, sync::Arc};

#[derive(Clone)]
pub struct ProxySettings {
    pub definition: DefinitionSettings,
    /// It is a boolean or YAML.
    pub transparent_proxy: Option<String>,
    pub transparent_proxy_config: Vec<PathBuf>,
    /// The name of the sidecar's entry in that configuration.
    pub workload: Option<String>,
    pub dns_enabled: bool,
    pub dns_port: Option<u16>,
    pub otel_pipe: bool,
    pub system_ca_path: Option<PathBuf>,
}

impl ProxySettings {
    /// How many of the files are standard input, which can be read only once.
    pub fn standard_inputs(&self) -> usize {
        let files = self
            .transparent_proxy_config
            .iter()
            .chain(&self.definition.file);
        files.filter(|path| path.as_os_str() == "-").count()
    }
}

#[derive(Clone)]
pub struct Proxy {
    pub kind: ProxyKind,
    pub identity: Identity,
    /// Where the flags, and not the Dataplane, say that traffic is redirected. Its ports are those
    /// of this sidecar.
    pub redirect: Option<Config>,
    /// The name by which the guard knows this sidecar. It is empty without `redirect`.
    pub workload: String,
    /// Says which processes of a machine call through this sidecar.
    pub processes: Option<String>,
    /// `None`: no DNS is served.
    pub dns_port: Option<u16>,
    /// `None`: Envoy speaks to collectors itself.
    pub otel: Option<Arc<Environment>>,
    pub system_ca: Option<PathBuf>,
    /// It is the sidecar of a Pod, whose traffic an init container or a CNI plugin has redirected.
    pub is_injected: bool,
}

impl Proxy {
    /// The definition is read only if the `identity` is not known. `last_address` is the one
    /// that the proxy had before.
    pub async fn read(
        settings: &PlanSettings,
        identity: Option<Identity>,
        last_address: Option<IpAddr>,
    ) -> anyhow::Result<Proxy> {
        let settings = settings.clone();
        // This may read standard input and resolve a name.
        tokio::task::spawn_blocking(move || Proxy::read_blocking(&settings, identity, last_address))
            .await
            .context("cannot read the dataplane definition")?
    }

    /// Reads the files and the machine beside a proxy that is `serving`.
    pub async fn read_again(
        settings: &PlanSettings,
        serving: Option<&Plan>,
    ) -> anyhow::Result<Proxy> {
        let settings = settings.retrying_for(RETRIES);
        let proxy = Proxy::read(&settings, None, serving.and_then(Plan::address)).await?;
        proxy.check_user()?;
        Ok(proxy)
    }

    fn read_blocking(
        settings: &PlanSettings,
        identity: Option<Identity>,
        last_address: Option<IpAddr>,
    ) -> anyhow::Result<Proxy> {
        let given = &settings.proxy;
        let kind = given.definition.kind;
        ensure!(
            given.standard_inputs() <= 1,
            "only one file can be read from standard input"
        );
        let is_sidecar = kind == ProxyKind::Dataplane;
        let is_injected = is_sidecar && given.definition.pod_proxy.is_some();
        let mut redirect = if is_sidecar {
            redirection(given)?
        } else {
            None
        };
        let workload = (redirect.as_mut())
            .map(|config| workload::select(config, given.workload.as_deref()))
            .transpose()?;

        let dns = redirect.as_ref().map(|config| &config.redirect.dns);
        let dns_port = (is_sidecar && given.dns_enabled).then(|| {
            given
                .dns_port
                .or(dns.map(|dns| dns.port))
                .unwrap_or(DNS_PORT)
        });
        if let Some(dns) = dns.filter(|dns| dns.enabled && Some(dns.port) != dns_port) {
            tracing::warn!(
                "DNS is redirected to port {}, where ikada-dp does not serve DNS: check \
                 --dns-enabled and --dns-proxy-port",
                dns.port
            );
        }
        let identity = match identity {
            Some(known) => known,
            None => resource::identity(&given.definition, &settings.control_plane, last_address)?,
        };
        Ok(Proxy {
            kind,
            identity,
            redirect,
            processes: (workload.as_ref())
                .filter(|_| !is_injected)
                .map(workload::describe_processes),
            workload: workload.map(|it| it.name).unwrap_or_default(),
            is_injected,
            dns_port,
            otel: (is_sidecar && given.otel_pipe)
                .then(|| Arc::new(Environment::read(|name| std::env::var(name).ok()))),
            system_ca: given.system_ca_path.clone().or_else(host::system_ca_path),
        })
    }

    /// A hint where the firewall's rules are probably for another user; an error where they are
    /// said to be.
    pub fn check_user(&self) -> anyhow::Result<Option<String>> {
        let named = self.redirect.as_ref().map_or("", |config| &config.user);
        let own = nix::unistd::geteuid().as_raw();
        let Some(user) = ikada_dp_firewall::proxy_user(named).ok().filter(|user| {
            self.is_transparent() && (!self.is_injected || !named.is_empty()) && *user != own
        }) else {
            return Ok(None);
        };
        let hint = format!(
            "ikada-dp runs as user {own}: if the rules exempt only user {user}, the proxy's own \
             connections are redirected and fail"
        );
        ensure!(named.is_empty(), "{hint}; run it as {named} (kumaDPUser)");
        Ok(Some(hint))
    }

    /// The second addresses of a Pod come from Kubernetes, so its sidecar reports none.
    pub fn redirected_addresses(&self) -> RedirectedAddresses {
        match &self.redirect {
            Some(config) if config.redirect.inbound.enabled && !self.is_injected => {
                match config.ip_family_mode {
                    config::FamilyMode::Ipv4 => RedirectedAddresses::Ipv4,
                    config::FamilyMode::Dualstack => RedirectedAddresses::All,
                }
            }
            _ => RedirectedAddresses::None,
        }
    }

    /// Whether the firewall redirects only the mesh's own traffic.
    pub fn has_mesh_scope(&self) -> bool {
        let scope = self.redirect.as_ref().map(|config| config.scope);
        scope == Some(config::Scope::Mesh)
    }

    /// Whether its traffic is known to be redirected.
    pub fn is_transparent(&self) -> bool {
        let port = self
            .identity
            .resource
            .as_ref()
            .and_then(|r| r.pointer("/networking/transparentProxying/redirectPortOutbound"));
        self.redirect.is_some() || self.is_injected || port.is_some_and(|port| port != 0)
    }
}

fn redirection(settings: &ProxySettings) -> anyhow::Result<Option<Config>> {
    let mut layers = config::layers(&settings.transparent_proxy_config)?;
    match settings
        .transparent_proxy
        .as_deref()
        .map(|given| (given.to_lowercase(), given))
    {
        Some((word, _)) if word == "true" || word == "1" => {}
        Some((word, settings)) if word != "false" && word != "0" => {
            layers.push(config::layer(settings).context("--transparent-proxy")?)
        }
        _ if layers.is_empty() => return Ok(None),
        _ => {}
    }
    Config::of(layers).map(Some)
}
