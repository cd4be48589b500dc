//! Passes the redirection to the init container as a file.
//!
//! Annotations override the ConfigMap, which overrides the settings. The user and the ports come
//! from the settings alone.

use super::{
    Arguments, CONFIG_FILE, DEFAULT_DNS, DEFAULT_INBOUND, DEFAULT_OUTBOUND, DEFAULT_UID, add_port,
    split,
};
use crate::{
    ConfigMapError, InjectError, Injector, Plan,
    containers::read_only_mount,
    json::{field, fields},
};
use ikada_k8s_annotations::{
    DNS, DROP_INVALID_PACKETS, EXCLUDE_INBOUND_IPS, EXCLUDE_INBOUND_PORTS, EXCLUDE_OUTBOUND_IPS,
    EXCLUDE_OUTBOUND_PORTS, EXCLUDE_OUTBOUND_PORTS_FOR_UIDS, IP_FAMILY_MODE, IPTABLES_LOGS,
    TRANSPARENT_PROXY_CONFIG, TRANSPARENT_PROXY_CONFIG_MAP, values,
};
use ikada_model::{Labels, yaml};
use k8s_openapi::api::core::v1::{
    ConfigMapVolumeSource, DownwardAPIVolumeFile, DownwardAPIVolumeSource, ObjectFieldSelector,
    Volume,
};
use serde_json::Value;

/// The JSON pointers of the fields that injection reads or sets.
mod key {
    pub const USER: &str = "/kumaDPUser";
    pub const CNI_MODE: &str = "/cniMode";
    pub const IP_FAMILY_MODE: &str = "/ipFamilyMode";
    pub const DROP_INVALID_PACKETS: &str = "/dropInvalidPackets";
    pub const LOG_ENABLED: &str = "/log/enabled";
    pub const DNS_ENABLED: &str = "/redirect/dns/enabled";
    pub const DNS_CAPTURE_ALL: &str = "/redirect/dns/captureAll";
    pub const DNS_PORT: &str = "/redirect/dns/port";
    pub const INBOUND_ENABLED: &str = "/redirect/inbound/enabled";
    pub const INBOUND_PORT: &str = "/redirect/inbound/port";
    pub const INBOUND_EXCLUDE_PORTS: &str = "/redirect/inbound/excludePorts";
    pub const INBOUND_EXCLUDE_IPS: &str = "/redirect/inbound/excludePortsForIPs";
    pub const OUTBOUND_PORT: &str = "/redirect/outbound/port";
    pub const OUTBOUND_EXCLUDE_PORTS: &str = "/redirect/outbound/excludePorts";
    pub const OUTBOUND_EXCLUDE_IPS: &str = "/redirect/outbound/excludePortsForIPs";
    pub const OUTBOUND_EXCLUDE_UIDS: &str = "/redirect/outbound/excludePortsForUIDs";
}

/// The transparent proxy's configuration. It stays JSON, because the ConfigMap's other fields must
/// reach the init container.
pub struct ConfigFile(Value);

pub fn parse(text: Option<&str>) -> Result<ConfigFile, ConfigMapError> {
    let text = text
        .filter(|text| !text.trim().is_empty())
        .ok_or(ConfigMapError::Missing)?;
    match yaml::parse(text)? {
        config @ Value::Object(_) => Ok(ConfigFile(config)),
        _ => Err(ConfigMapError::NotAMapping),
    }
}

impl ConfigFile {
    fn get(&self, key: &str) -> &Value {
        self.0.pointer(key).unwrap_or(&Value::Null)
    }

    /// Sets a field, or removes it if the value is the default.
    fn set<T: PartialEq + Into<Value>>(&mut self, key: &str, value: T, default: T) {
        if value != default {
            *key.split('/').skip(1).fold(&mut self.0, field) = value.into();
        } else if let Some((parent, name)) = key.rsplit_once('/')
            && let Some(parent) = self.0.pointer_mut(parent)
        {
            fields(parent).remove(name);
        }
    }

    /// Returns the first list that has items: the annotation's, this file's or the setting's.
    fn exclusions(&self, key: &str, annotated: Option<String>, setting: &[String]) -> Vec<String> {
        let text = |item: &Value| {
            item.as_str()
                .map_or_else(|| item.to_string(), str::to_owned)
        };
        let own = match self.get(key) {
            Value::Null => String::new(),
            Value::Array(items) => Vec::from_iter(items.iter().map(text)).join(","),
            single => text(single),
        };
        [annotated.unwrap_or_default(), own, setting.join(",")]
            .iter()
            .map(|list| split(list))
            .find(|items| !items.is_empty())
            .unwrap_or_default()
    }

    /// Writes single ports as numbers, and all other items as strings.
    fn set_exclusions(&mut self, key: &str, items: Vec<String>) {
        let items = items
            .into_iter()
            .map(|item| item.parse::<u16>().map_or(item.into(), Value::from));
        self.set(key, Vec::from_iter(items), Vec::new());
    }
}

impl Injector {
    pub(super) fn plan_config_file(
        &self,
        plan: &mut Plan<'_>,
        annotations: &Labels,
        mut config: ConfigFile,
        has_inbound: bool,
    ) -> Result<Arguments, InjectError> {
        let has_inbound = has_inbound && config.get(key::INBOUND_ENABLED).as_bool() != Some(false);
        self.merge_basics(&mut config, annotations)?;
        config.set(key::INBOUND_ENABLED, has_inbound, true);
        self.merge_dns(&mut config, annotations)?;
        self.merge_outbound_exclusions(&mut config, annotations)?;
        if has_inbound {
            self.merge_inbound_exclusions(&mut config, annotations, plan.probing.proxy_port)?;
        }
        if let Some(is_on) = DROP_INVALID_PACKETS.get(annotations)? {
            config.set(key::DROP_INVALID_PACKETS, is_on, false);
        }
        if let Some(is_on) = IPTABLES_LOGS.get(annotations)? {
            config.set(key::LOG_ENABLED, is_on, false);
        }
        let text = serde_saphyr::to_string(&config.0)
            .map_err(|error| InjectError::ConfigEncoding(error.into()))?;
        TRANSPARENT_PROXY_CONFIG.set(&mut plan.annotations, text);
        Ok(mount_files(plan, annotations, has_inbound))
    }

    fn merge_basics(
        &self,
        config: &mut ConfigFile,
        annotations: &Labels,
    ) -> Result<(), InjectError> {
        let sidecar = &self.settings.sidecar_container;
        let annotated = IP_FAMILY_MODE.get(annotations)?;
        let mode = annotated
            .as_deref()
            .or(config.get(key::IP_FAMILY_MODE).as_str())
            .unwrap_or(&sidecar.ip_family_mode);
        let mode = values::ip_family_mode(mode)?.to_ascii_lowercase();
        config.set(key::IP_FAMILY_MODE, mode.as_str(), values::DUAL_STACK);
        config.set(key::USER, sidecar.uid.to_string(), DEFAULT_UID.to_string());
        config.set(key::CNI_MODE, self.settings.cni_enabled, false);
        config.set(
            key::OUTBOUND_PORT,
            sidecar.redirect_port_outbound,
            DEFAULT_OUTBOUND,
        );
        config.set(
            key::INBOUND_PORT,
            sidecar.redirect_port_inbound,
            DEFAULT_INBOUND,
        );
        Ok(())
    }

    fn merge_dns(&self, config: &mut ConfigFile, annotations: &Labels) -> Result<(), InjectError> {
        let dns = &self.settings.dns;
        let enabled = config.get(key::DNS_ENABLED).as_bool();
        let capture_all = config.get(key::DNS_CAPTURE_ALL).as_bool();
        let in_config_map = capture_all.filter(|is_on| *is_on).or(enabled);
        let has_dns = DNS
            .get(annotations)?
            .or(in_config_map)
            .unwrap_or(dns.enabled);
        let capture_all = has_dns && capture_all.unwrap_or(enabled != Some(true));
        let port = if has_dns { dns.port } else { DEFAULT_DNS };
        config.set(key::DNS_ENABLED, has_dns, false);
        config.set(key::DNS_CAPTURE_ALL, capture_all, false);
        config.set(key::DNS_PORT, port, DEFAULT_DNS);
        Ok(())
    }

    fn merge_outbound_exclusions(
        &self,
        config: &mut ConfigFile,
        annotations: &Labels,
    ) -> Result<(), InjectError> {
        let traffic = &self.settings.sidecar_traffic;
        let ports = config.exclusions(
            key::OUTBOUND_EXCLUDE_PORTS,
            EXCLUDE_OUTBOUND_PORTS.get(annotations)?,
            &traffic.exclude_outbound_ports,
        );
        config.set_exclusions(key::OUTBOUND_EXCLUDE_PORTS, ports);
        let ips = config.exclusions(
            key::OUTBOUND_EXCLUDE_IPS,
            EXCLUDE_OUTBOUND_IPS.get(annotations)?,
            &traffic.exclude_outbound_ips,
        );
        config.set_exclusions(key::OUTBOUND_EXCLUDE_IPS, ips);
        if let Some(items) = EXCLUDE_OUTBOUND_PORTS_FOR_UIDS.get(annotations)? {
            config.set(key::OUTBOUND_EXCLUDE_UIDS, items, Vec::new());
        }
        Ok(())
    }

    fn merge_inbound_exclusions(
        &self,
        config: &mut ConfigFile,
        annotations: &Labels,
        probe_port: u16,
    ) -> Result<(), InjectError> {
        let traffic = &self.settings.sidecar_traffic;
        let mut ports = config.exclusions(
            key::INBOUND_EXCLUDE_PORTS,
            EXCLUDE_INBOUND_PORTS.get(annotations)?,
            &traffic.exclude_inbound_ports,
        );
        add_port(&mut ports, self.readiness_port());
        add_port(&mut ports, Some(probe_port));
        config.set_exclusions(key::INBOUND_EXCLUDE_PORTS, ports);
        let ips = config.exclusions(
            key::INBOUND_EXCLUDE_IPS,
            EXCLUDE_INBOUND_IPS.get(annotations)?,
            &traffic.exclude_inbound_ips,
        );
        config.set_exclusions(key::INBOUND_EXCLUDE_IPS, ips);
        Ok(())
    }
}

/// Mounts the merged configuration, and the Pod's own ConfigMap if it names one.
fn mount_files(plan: &mut Plan<'_>, annotations: &Labels, has_inbound: bool) -> Arguments {
    let mut layers = vec![("base", annotation_volume())];
    if let Some(name) = TRANSPARENT_PROXY_CONFIG_MAP.non_empty(annotations) {
        layers.push(("custom", config_map_volume(name)));
    }
    let mut of_init = Vec::new();
    let mut of_validation = Vec::new();
    let mut mounts = Vec::new();
    for (layer, volume) in layers {
        let name = format!("transparent-proxy-{layer}");
        let directory = format!("/tmp/transparent-proxy/{layer}");
        let file = format!("{directory}/{CONFIG_FILE}");
        mounts.push(read_only_mount(&name, &directory));
        of_init.push(format!("--config={file}"));
        of_validation.push(format!("--transparent-proxy-config={file}"));
        plan.volumes.push(Volume { name, ..volume });
    }
    let sidecar_args = plan.sidecar.args.get_or_insert_default();
    sidecar_args.extend_from_slice(&of_validation);
    let sidecar_mounts = plan.sidecar.volume_mounts.get_or_insert_default();
    sidecar_mounts.splice(1..1, mounts.iter().cloned());
    Arguments {
        of_init,
        of_validation,
        mounts,
        has_inbound,
    }
}

fn annotation_volume() -> Volume {
    let file = DownwardAPIVolumeFile {
        path: CONFIG_FILE.to_owned(),
        field_ref: Some(ObjectFieldSelector {
            api_version: None,
            field_path: format!("metadata.annotations['{TRANSPARENT_PROXY_CONFIG}']"),
        }),
        ..Default::default()
    };
    Volume {
        downward_api: Some(DownwardAPIVolumeSource {
            items: Some(vec![file]),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn config_map_volume(name: &str) -> Volume {
    Volume {
        config_map: Some(ConfigMapVolumeSource {
            name: name.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    }
}
