//! Derives the configuration of each part from the flags, the proxy and the plan.

use super::{RunSettings, pod, takeover::NEXT_ADMIN_SOCKET};
use crate::{
    control_plane::{
        self, ReceivedRevision,
        credentials::CredentialsConfig,
        forwarding::ForwardingConfig,
        login::Login,
        own_addresses::AddressConfig,
        token::{Lifetime, Token},
    },
    envoy::EnvoyBinary,
    host::workdir::WorkDir,
    plain_text::{PlainTextCallers, PlainTextConfig, Redirection},
    plan::{
        Plan, Proxy,
        outage::{OutageConfig, Reuse},
    },
    services::{
        dns::{DnsConfig, DnsState},
        probes::ProbeConfig,
        readiness::{Readiness, ReadinessConfig},
        report::SidecarReporter,
        send::SendConfig,
        telemetry::TelemetryConfig,
    },
    stages::StageState,
    tunnels::TunnelConfig,
    xds::{
        Interceptor, RelayDriver, denials::DenialConfig, first_use::FirstUseConfig,
        relay::RelayConfig, relay_socket,
    },
};
use anyhow::Context;
use ikada_dp_common::{admin::AdminAddress, dynamic::Source};
use ikada_dp_opa::Authorizer;
use ikada_enroll::check_in::ProxyName;
use ikada_model::ProxyKind;
use ikada_rate_limit::Limiter;
use ikada_relay::{RelayEvent, SavedConfiguration, SidecarRelay};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

/// Where Envoy serves the control plane's documents, such as those for DNS, metrics and tunnels.
pub fn documents(settings: &RunSettings, dir: &WorkDir) -> Source {
    Source {
        socket: dir.socket("kuma-mesh-metric-config"),
        interval: settings.services.refresh_interval,
    }
}

/// DNS starts before there is a plan.
pub fn dns<'a>(settings: &RunSettings, proxy: &'a Proxy, dir: &WorkDir) -> DnsConfig<'a> {
    DnsConfig {
        port: proxy.dns_port,
        documents: documents(settings, dir),
        redirect: proxy.redirect.as_ref().map(|config| &config.redirect),
        is_transparent: proxy.is_transparent(),
        has_mesh_scope: proxy.has_mesh_scope(),
        upstream: settings.services.dns_upstream.clone(),
        logs_queries: settings.services.logs_dns_queries,
        is_resumed: settings.reload_step.is_some(),
    }
}

/// What the configurations of the other parts come from.
pub struct PartConfigs<'a> {
    pub settings: &'a RunSettings,
    pub proxy: &'a Proxy,
    pub plan: &'a Plan,
    pub token: Option<&'a Token>,
    pub envoy: &'a EnvoyBinary<'a>,
    pub dir: &'a WorkDir,
    pub driver: Arc<RelayDriver>,
    pub epoch: u32,
    pub saved: Option<&'a SavedConfiguration>,
    /// Only a sidecar with the scope `mesh` has it.
    pub stages: Option<&'a StageState>,
}

impl<'a> PartConfigs<'a> {
    pub fn is_sidecar(&self) -> bool {
        self.proxy.kind == ProxyKind::Dataplane
    }

    /// Whether Envoy reaches the nodes through this program. By itself it knows one node and one
    /// token for life.
    pub fn needs_forwarding(&self) -> bool {
        let nodes = &self.settings.plan.control_plane;
        let has_several_nodes =
            nodes.follow_nodes || control_plane::addresses(&nodes.addresses).len() > 1;
        let is_renewable = |token: &Token| Lifetime::of_renewable(&token.current()).is_some();
        // The kubelet replaces a Pod's token.
        let has_changing_token = self.token.is_some_and(is_renewable)
            || self.settings.plan.auth.auth_type.is_some()
            || self.settings.pod.is_some();

        has_several_nodes
            || has_changing_token
            || self.settings.hot_restart
            || self.stages.is_some()
            || self.plan.xds_mode().has_relay()
    }

    pub fn proxy_name(&self) -> ProxyName {
        ProxyName {
            proxy_type: self.proxy.kind.as_str().to_owned(),
            mesh: self.plan.identity.mesh.clone(),
            name: self.plan.identity.name.clone(),
        }
    }

    fn admin(&self) -> Option<AdminAddress> {
        self.plan.bootstrap.envoy.admin().cloned()
    }

    /// The proxy's address according to the control plane, or else to its definition.
    fn address(&self) -> Option<IpAddr> {
        let registered = self.plan.bootstrap.address.parse().ok();
        registered.or_else(|| self.plan.identity.address.as_deref()?.parse().ok())
    }

    pub fn credentials(&self) -> anyhow::Result<CredentialsConfig> {
        let settings = &self.settings.plan;
        let driver = self.driver.clone();
        Ok(CredentialsConfig {
            token: self.token.cloned(),
            login: Login::of(&settings.auth, &settings.control_plane)?,
            on_refused: Box::new(move || driver.handle(RelayEvent::LoginRefused)),
            follows_token_file: self.needs_forwarding()
                || self.plan.bootstrap.envoy.reads_token_file(),
        })
    }

    pub fn forwarding(&self) -> ForwardingConfig<'a> {
        let settings = &self.settings.plan.control_plane;
        let has_configuration = self.plan.reuse != Reuse::Never || self.saved.is_some();
        let driver = self.driver.clone();
        let revision = ReceivedRevision::load(settings, has_configuration, move || {
            driver.is(SidecarRelay::has_lasting_certificate)
        });

        ForwardingConfig {
            settings,
            proxy: self.proxy_name(),
            token: self.token.cloned(),
            revision: Arc::new(revision),
            stage: self.stages.map(StageState::stage),
            dialled_node: self.plan.bootstrap.node(),
            socket: relay_socket(self.dir, self.epoch),
            has_predecessor: self.epoch > 0,
        }
    }

    /// It is `None` unless this is a sidecar outside Kubernetes.
    pub fn addresses(&self) -> Option<AddressConfig> {
        (self.is_sidecar() && self.settings.pod.is_none()).then(|| AddressConfig {
            proxy: self.proxy_name(),
            main_address: self.address(),
            redirected: self.proxy.redirected_addresses(),
            work_dir: self.dir.path().to_owned(),
        })
    }

    pub fn relay(&self) -> RelayConfig<'a> {
        RelayConfig {
            mode: self.plan.xds_mode(),
            epoch: self.epoch,
            is_sidecar: self.is_sidecar(),
            saved: self.saved,
            state_dir: self.settings.plan.state_dir().unwrap_or(self.dir.path()),
        }
    }

    pub fn outage(&self) -> OutageConfig<'a> {
        OutageConfig {
            settings: &self.settings.plan,
            plan: self.plan,
            token: self.token.cloned(),
        }
    }

    pub fn first_use(&self) -> FirstUseConfig<'a> {
        FirstUseConfig {
            epoch: self.epoch,
            library: self.plan.has_library.then_some(&self.settings.plan.library),
            next_admin: AdminAddress::Pipe(self.dir.socket(NEXT_ADMIN_SOCKET)),
        }
    }

    pub fn plain_text(&self, stages: Option<Arc<StageState>>) -> PlainTextConfig<'a> {
        let rules = self.proxy.redirect.as_ref();
        // The rules of a Pod are older than its application.
        let is_pod = self.proxy.is_injected || self.settings.pod.is_some();
        let workload = rules.and_then(|it| it.workload(&self.proxy.workload));
        let has_local_strangers = stages.is_some() && workload.is_some_and(|it| !it.whole_machine);

        PlainTextConfig {
            proxy: self.proxy_name(),
            state_dir: self.settings.plan.state_dir().unwrap_or(self.dir.path()),
            redirection: Redirection {
                inbound: rules.map(|it| it.redirect.inbound.clone()),
                stages,
                may_be_bypassed: self.proxy.is_transparent() && !is_pod,
                has_local_strangers,
            },
        }
    }

    pub fn denials(&self, callers: Arc<PlainTextCallers>) -> DenialConfig<'a> {
        let takes_library = self.plan.has_library || self.plan.closes_connections;
        DenialConfig {
            epoch: self.epoch,
            envoy: self.envoy,
            library: takes_library.then_some(&self.settings.plan.library),
            observer: Arc::new(move |report| callers.on_report(report)),
        }
    }

    pub fn readiness(
        &self,
        dns: &DnsState,
        authorizer: Option<Arc<Authorizer>>,
        interceptor: Option<Arc<Interceptor>>,
    ) -> ReadinessConfig {
        let port = self.settings.plan.bootstrap.readiness_port;
        let listen = match (self.admin(), self.address()) {
            _ if self.settings.pod.is_some() => pod::everywhere(port),
            (Some(AdminAddress::Tcp(ip, _)), _) => SocketAddr::new(ip, port),
            (_, Some(IpAddr::V6(_))) => (Ipv6Addr::LOCALHOST, port).into(),
            _ => (Ipv4Addr::LOCALHOST, port).into(),
        };

        ReadinessConfig {
            listen,
            admin: self.admin(),
            records: dns.needed_records.clone(),
            authorizer,
            interceptor,
        }
    }

    /// It is `None` unless this is a Pod with a probe proxy.
    pub fn probes(&self) -> anyhow::Result<Option<ProbeConfig>> {
        let Some(own_pod) = &self.settings.pod else {
            return Ok(None);
        };
        let Some(port) = own_pod.probe_port else {
            return Ok(None);
        };

        let application = own_pod.ip.or(self.address());
        Ok(Some(ProbeConfig {
            listen: pod::everywhere(port),
            application: application.context("the probe proxy needs INSTANCE_IP")?,
            allowed: own_pod.probes.clone(),
        }))
    }

    /// The FIFO to which Envoy writes access logs.
    pub fn access_log(&self) -> PathBuf {
        let ProxyName { name, mesh, .. } = self.proxy_name();
        self.dir.socket(&format!("kuma-al-{name}-{mesh}"))
    }

    pub fn telemetry(&self, dns: &DnsState, limiter: Option<Arc<Limiter>>) -> TelemetryConfig<'a> {
        TelemetryConfig {
            identity: &self.plan.identity,
            documents: documents(self.settings, self.dir),
            admin: self.admin(),
            address: self.plan.bootstrap.address.clone(),
            aggregate: self.plan.bootstrap.aggregate.clone(),
            otel: self.proxy.otel.clone(),
            host_ip: self.settings.plan.bootstrap.host_ip.clone(),
            system_ca: self.proxy.system_ca.clone(),
            dns: dns.counters.clone(),
            limiter,
        }
    }

    /// It is `None` unless this is an ingress.
    pub fn tunnels(&self) -> Option<TunnelConfig<'a>> {
        (self.proxy.kind == ProxyKind::Ingress).then(|| TunnelConfig {
            proxy: self.proxy_name(),
            documents: documents(self.settings, self.dir),
            dir: self.dir,
            state_dir: self.settings.plan.state_dir().unwrap_or(self.dir.path()),
            threads: self.settings.envoy.concurrency,
            log: self.settings.log.clone(),
        })
    }

    pub fn send(&self, dns: &DnsState, readiness: &Arc<Readiness>) -> SendConfig {
        SendConfig {
            own_address: self.address(),
            reporter: SidecarReporter::new(readiness.clone(), dns.counters.clone()),
        }
    }
}
