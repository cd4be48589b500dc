//! The settings `runtime.kubernetes.injector`, and the few others that injection needs.

use crate::{annotations::Strings, redirect, resources::Resources};
use serde::Deserialize;
use serde_json::Value;

const SECTION: &str = "runtime.kubernetes.injector";

/// The validated settings of injection.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    pub(crate) sidecar_container: Sidecar,
    pub(crate) init_container: Init,
    pub(crate) validation_container: Init,
    pub(crate) container_patches: Vec<String>,
    pub(crate) cni_enabled: bool,
    pub(crate) virtual_probes_enabled: bool,
    pub(crate) virtual_probes_port: u16,
    pub(crate) application_probe_proxy_port: u16,
    /// Lists of ports and addresses, by the names of [`redirect::EXCLUSIONS`].
    pub(crate) sidecar_traffic: std::collections::BTreeMap<String, Vec<String>>,
    pub(crate) exceptions: Exceptions,
    #[serde(rename = "builtinDNS")]
    pub(crate) dns: Dns,
    pub(crate) transparent_proxy_config_map: String,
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
    pub env_vars: Strings,
    pub redirect_port_inbound: u16,
    pub redirect_port_outbound: u16,
    pub ip_family_mode: String,
    pub startup_probe: Timing,
    pub readiness_probe: Timing,
    pub liveness_probe: Timing,
    pub resources: Resources,
}

/// The numbers of a probe, by Kubernetes' names.
pub(crate) type Timing = std::collections::BTreeMap<String, u32>;

#[derive(Clone, Deserialize)]
pub(crate) struct Init {
    #[serde(default)]
    pub image: String,
    pub resources: Resources,
}

#[derive(Clone, Deserialize)]
pub(crate) struct Exceptions {
    pub labels: Strings,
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

impl Settings {
    /// Reads them from the control plane's effective configuration, which has every default.
    ///
    /// # Errors
    /// A value would make Pods that cannot start.
    pub fn read(effective: &Value) -> Result<Settings, String> {
        let mut settings = Settings::deserialize(&effective["runtime"]["kubernetes"]["injector"])
            .map_err(|e| format!("{SECTION}: {e}"))?;
        settings.bootstrap = Bootstrap::deserialize(&effective["bootstrapServer"]["params"])
            .map_err(|e| format!("bootstrapServer.params: {e}"))?;
        settings.delta_xds = effective["experimental"]["deltaXds"] == true;
        if settings.init_container.image.is_empty() {
            settings
                .init_container
                .image
                .clone_from(&settings.sidecar_container.image);
        }
        settings.check().map_err(|e| format!("{SECTION}.{e}"))?;
        Ok(settings)
    }

    fn check(&self) -> Result<(), String> {
        self.sidecar_container
            .resources
            .check()
            .map_err(|e| format!("sidecarContainer.resources: {e}"))?;
        self.init_container
            .resources
            .check()
            .map_err(|e| format!("initContainer.resources: {e}"))?;
        self.validation_container
            .resources
            .check()
            .map_err(|e| format!("validationContainer.resources: {e}"))?;
        redirect::family_mode(&self.sidecar_container.ip_family_mode)
            .map_err(|e| format!("sidecarContainer.ipFamilyMode: {e}"))?;
        for exclusion in &redirect::EXCLUSIONS {
            exclusion
                .check(&exclusion.in_settings(self))
                .map_err(|e| format!("sidecarTraffic.{}: {e}", exclusion.setting))?;
        }
        Ok(())
    }
}
