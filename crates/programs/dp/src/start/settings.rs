//! Turns the flags of `run` into the settings of the parts that need them.

use super::cli::Run;
use crate::{
    control_plane::{ControlPlaneSettings, Incarnations, token::TokenSettings},
    envoy::library::LibrarySettings,
    host::lasting::is_lasting,
    join,
    plan::{BootstrapSettings, DefinitionSettings, PlanSettings, ProxySettings},
    run::{EnvoySettings, PodSettings, RunSettings, ServiceSettings},
    services::rate_limit::RateLimitSettings,
    xds::LoadServices,
};
use ikada_log::{LogArgs, LogLevel};
use std::sync::Arc;

impl Run {
    pub fn warn_of_unused_flags(&self) {
        self.unused.warn();
        if self.pod.application_probe_proxy_port != 0 && self.probe_port().is_none() {
            tracing::warn!(
                "KUMA_APPLICATION_PROBE_PROXY_PORT has no effect outside a Pod: use the probes of \
                 the Dataplane"
            );
        }
    }

    pub fn settings(&self, log: LogArgs) -> RunSettings {
        RunSettings {
            plan: self.plan_settings(),
            services: self.service_settings(),
            envoy: self.envoy_settings(log.log_level),
            pod: self.pod_settings(),
            work_dir: self.work_dir.clone(),
            hot_restart: self.hot_restart,
            reload_step: self.reload_step,
            watch_application: self.watch_application,
            require_rules: self.pod.require_rules,
            log,
        }
    }

    /// The name of the Pod's Dataplane, `POD.NAMESPACE`. A proxy with a name or a definition of its
    /// own is that of a machine, wherever it runs.
    fn pod_proxy(&self) -> Option<String> {
        let name = self.pod.pod_name.as_ref()?;
        let namespace = self.pod.pod_namespace.as_ref()?;
        (self.name.is_none() && self.dataplane_file.is_none() && self.dataplane.is_none())
            .then(|| format!("{name}.{namespace}"))
    }

    /// The port of the probe proxy.
    fn probe_port(&self) -> Option<u16> {
        Some(self.pod.application_probe_proxy_port)
            .filter(|port| *port != 0 && self.pod_proxy().is_some())
    }

    fn pod_settings(&self) -> Option<PodSettings> {
        self.pod_proxy().map(|_| PodSettings {
            ip: self.pod.pod_ip.as_deref().and_then(|ip| ip.parse().ok()),
            probe_port: self.probe_port(),
            probes: self.pod.probes.clone(),
        })
    }

    fn envoy_settings(&self, log_level: LogLevel) -> EnvoySettings {
        let given_level = self.envoy_log_level.clone();
        EnvoySettings {
            binary: self.binary_path.clone(),
            concurrency: self.concurrency,
            log_level: given_level.unwrap_or_else(|| join::default_envoy_log_level(log_level)),
            component_log_level: self.envoy_component_log_level.clone(),
            drain_time: self.drain_time,
            hang_timeout: self.envoy_hang_timeout,
            linger: self.hot_restart_linger,
        }
    }

    fn service_settings(&self) -> ServiceSettings {
        ServiceSettings {
            refresh_interval: self.dynamic_configuration_interval,
            dns_upstream: self.dns.dns_upstream.clone(),
            logs_dns_queries: self.dns.dns_enable_logging,
            rate_limit: self.rate_limit_service.then(|| RateLimitSettings {
                redis_url_file: self.redis_url_file.clone(),
            }),
        }
    }

    fn plan_settings(&self) -> PlanSettings {
        PlanSettings {
            control_plane: self.control_plane_settings(),
            token: TokenSettings {
                is_from_login: self.auth.auth_type.is_some(),
                file: self.dataplane_token_file.clone(),
                value: self.dataplane_token.clone(),
                state_dir: self.state_dir.clone(),
            },
            auth: self.auth.clone(),
            proxy: self.proxy_settings(),
            bootstrap: self.bootstrap_settings(),
            library: LibrarySettings {
                is_enabled: self.envoy_library,
                state_dir: self.state_dir.clone(),
            },
            machine_id_file: self.machine_id_file.clone(),
            save_configuration: self.save_configuration,
        }
    }

    fn control_plane_settings(&self) -> ControlPlaneSettings {
        let lasting_dir = self.state_dir.as_deref().or(self.work_dir.as_deref());
        ControlPlaneSettings {
            incarnations: Arc::new(Incarnations::load(lasting_dir)),
            addresses: self.cp_address.clone(),
            follow_nodes: self.follow_nodes,
            ca_cert_file: self.ca_cert_file.clone(),
            ca_cert: self.ca_cert.clone(),
            skip_verify: self.skip_verify,
            retry_backoff: self.retry_backoff,
            retry_max_duration: self.retry_max_duration,
            ca_dir: self.ca_dir.clone(),
            state_dir: self.state_dir.clone(),
            work_dir: self.work_dir.clone(),
        }
    }

    fn proxy_settings(&self) -> ProxySettings {
        let dns_ports = [self.dns.dns_proxy_port, self.dns.dns_coredns_port];
        // A reload keeps flags and variables, so a sidecar of 0.6.0 cannot be given the name.
        let file_stem = self.dataplane_file.as_ref().and_then(|it| it.file_stem());
        let default_workload = file_stem.map(|it| it.to_string_lossy().into_owned());
        ProxySettings {
            definition: DefinitionSettings {
                kind: self.proxy_type,
                file: self.dataplane_file.clone(),
                text: self.dataplane.clone(),
                variables: self.dataplane_var.clone(),
                name: self.name.clone(),
                mesh: self.mesh.clone(),
                pod_proxy: self.pod_proxy(),
            },
            transparent_proxy: self.transparent_proxy.clone(),
            transparent_proxy_config: self.transparent_proxy_config.clone(),
            workload: self.workload.clone().or(default_workload),
            dns_enabled: self.dns.dns_enabled,
            dns_port: dns_ports.into_iter().flatten().find(|port| *port != 0),
            otel_pipe: self.otel_pipe,
            system_ca_path: self.system_ca_path.clone(),
        }
    }

    fn bootstrap_settings(&self) -> BootstrapSettings {
        let is_delta = self.xds_variant == "DELTA_GRPC";
        let ca_dir = self.ca_dir.as_ref().or(self.state_dir.as_ref());
        let saves_cas = ca_dir.is_some_and(|dir| is_lasting(dir, self.ca_cert_file.as_deref()));
        BootstrapSettings {
            is_delta,
            load_services: if self.envoy_library {
                self.load_services
            } else {
                LoadServices::All
            },
            allows_library: self.envoy_library,
            // Only the relay learns of a new CA.
            follows_cas: saves_cas && (is_delta || self.hot_restart),
            has_ca_dir: self.ca_dir.is_some(),
            readiness_port: self.readiness_port,
            has_probe_proxy: self.probe_port().is_some(),
            host_ip: self.host_ip.clone(),
            ipv6_enabled: self.ipv6_enabled,
            max_memory_bytes: self.max_memory_bytes,
            metrics_cert_path: self.metrics_cert_path.clone(),
            metrics_key_path: self.metrics_key_path.clone(),
            spire: self.spire,
            spire_socket_path: self.spire_socket_path.clone(),
            bind_outbounds: self.bind_outbounds,
            rate_limit_service: self.rate_limit_service,
            reuse_port: self.reuse_port,
            strict_inbound_ports: self.strict_inbound_ports,
            unified_resource_naming: self.unified_resource_naming,
        }
    }
}
