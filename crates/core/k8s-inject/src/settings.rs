//! The settings `runtime.kubernetes.injector`, and the few others that injection needs.

use crate::{SettingsError, resources::Resources};
use ikada_k8s_annotations::values::{check_networks, check_ports, ip_family_mode};
use ikada_model::Labels;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

/// The validated settings of injection.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    pub(crate) sidecar_container: Sidecar,
    pub(crate) init_container: Init,
    pub(crate) validation_container: Init,
    pub(crate) container_patches: Vec<String>,
    pub(crate) image_pull_secrets: Vec<String>,
    pub(crate) cni_enabled: bool,
    pub(crate) virtual_probes_enabled: bool,
    pub(crate) virtual_probes_port: u16,
    pub(crate) application_probe_proxy_port: u16,
    pub(crate) sidecar_traffic: Traffic,
    pub(crate) exceptions: Exceptions,
    #[serde(rename = "builtinDNS")]
    pub(crate) dns: Dns,
    transparent_proxy_config_map: String,
    pub(crate) unified_resource_naming_enabled: bool,
    pub(crate) otel_pipe_enabled: bool,
    pub(crate) spire: Spire,
    #[serde(skip)]
    pub(crate) bootstrap: Bootstrap,
    #[serde(skip)]
    pub(crate) delta_xds: bool,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Sidecar {
    pub image: String,
    pub uid: u32,
    pub gid: u32,
    pub drain_time: String,
    pub env_vars: Labels,
    pub redirect_port_inbound: u16,
    pub redirect_port_outbound: u16,
    pub ip_family_mode: String,
    pub startup_probe: ProbeTiming,
    pub readiness_probe: ProbeTiming,
    pub liveness_probe: ProbeTiming,
    pub resources: Resources,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ProbeTiming {
    pub initial_delay_seconds: u32,
    pub timeout_seconds: u32,
    pub period_seconds: u32,
    /// Only the readiness probe has this setting.
    #[serde(default)]
    pub success_threshold: u32,
    pub failure_threshold: u32,
}

/// The ports and networks that are not redirected.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Traffic {
    pub exclude_inbound_ports: Vec<String>,
    pub exclude_outbound_ports: Vec<String>,
    #[serde(rename = "excludeInboundIPs")]
    pub exclude_inbound_ips: Vec<String>,
    #[serde(rename = "excludeOutboundIPs")]
    pub exclude_outbound_ips: Vec<String>,
}

#[derive(Clone, Deserialize)]
pub(crate) struct Init {
    #[serde(default)]
    pub image: String,
    pub resources: Resources,
}

#[derive(Clone, Deserialize)]
pub(crate) struct Exceptions {
    pub labels: Labels,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Dns {
    pub enabled: bool,
    pub port: u16,
    pub logging: bool,
    pub experimental_proxy: bool,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Spire {
    pub enabled: bool,
    pub mount_path: String,
    pub socket_file_name: String,
}

/// `bootstrapServer.params`
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Bootstrap {
    pub admin_port: u16,
    pub readiness_port: u16,
    pub envoy_admin_unix_socket: bool,
}

/// Decodes the settings under a dotted key. A key that does not exist is an error.
fn decode<T: DeserializeOwned>(
    effective: &Value,
    section: &'static str,
) -> Result<T, SettingsError> {
    let value = section
        .split('.')
        .fold(effective, |parent, name| &parent[name]);
    T::deserialize(value).map_err(|error| SettingsError::Section { section, error })
}

impl Settings {
    /// Reads them from the control plane's effective configuration, which has every default.
    ///
    /// # Errors
    /// A value would make Pods that cannot start.
    pub fn read(effective: &Value) -> Result<Settings, SettingsError> {
        let mut settings: Settings = decode(effective, "runtime.kubernetes.injector")?;
        settings.bootstrap = decode(effective, "bootstrapServer.params")?;
        settings.delta_xds = decode(effective, "experimental.deltaXds")?;
        if settings.init_container.image.is_empty() {
            settings
                .init_container
                .image
                .clone_from(&settings.sidecar_container.image);
        }
        settings.check()?;
        Ok(settings)
    }

    /// The ConfigMap of the system namespace that configures the redirection.
    pub fn config_map(&self) -> Option<&str> {
        Some(self.transparent_proxy_config_map.as_str()).filter(|name| !name.is_empty())
    }

    /// The labels of Pods that get no sidecar. The value `*` stands for any.
    pub fn exceptions(&self) -> &Labels {
        &self.exceptions.labels
    }

    /// A mistake would otherwise show only as an init container that fails again and again.
    fn check(&self) -> Result<(), SettingsError> {
        let invalid = |key| move |error| SettingsError::Value { key, error };
        let traffic = &self.sidecar_traffic;
        self.sidecar_container
            .resources
            .check()
            .map_err(invalid("sidecarContainer.resources"))?;
        self.init_container
            .resources
            .check()
            .map_err(invalid("initContainer.resources"))?;
        self.validation_container
            .resources
            .check()
            .map_err(invalid("validationContainer.resources"))?;
        ip_family_mode(&self.sidecar_container.ip_family_mode)
            .map_err(invalid("sidecarContainer.ipFamilyMode"))?;
        check_ports(&traffic.exclude_outbound_ports.join(","))
            .map_err(invalid("sidecarTraffic.excludeOutboundPorts"))?;
        check_networks(&traffic.exclude_outbound_ips.join(","))
            .map_err(invalid("sidecarTraffic.excludeOutboundIPs"))?;
        check_ports(&traffic.exclude_inbound_ports.join(","))
            .map_err(invalid("sidecarTraffic.excludeInboundPorts"))?;
        check_networks(&traffic.exclude_inbound_ips.join(","))
            .map_err(invalid("sidecarTraffic.excludeInboundIPs"))
    }
}
