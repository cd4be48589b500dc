//! Repairs a Pod that would not start with its sidecar, or rejects it with the remedy.

use crate::{
    InjectError, Injector,
    containers::read_only_mount,
    json::{field, list_field},
    sidecar::TOKEN_DIRECTORY,
};
use ikada_k8s_annotations::{GATEWAY, PROBE_PROXY_PORT, StringMap, values::quantity_size};
use ikada_model::Labels;
use k8s_openapi::api::core::v1::{Container, LimitRange, PodSpec, ResourceQuota};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The volume that injection adds to a Pod which mounts no service account token.
pub const OWN_TOKEN_VOLUME: &str = "ikada-sidecar-token";
/// The CPU limit of our containers where a quota demands one and nothing else sets it.
const QUOTA_CPU_LIMIT: &str = "1";

fn all_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
}

fn declared_tcp_ports(spec: &PodSpec) -> BTreeSet<u16> {
    all_containers(spec)
        .flat_map(|container| container.ports.iter().flatten())
        .filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"))
        .filter_map(|port| u16::try_from(port.container_port).ok())
        .collect()
}

/// Whether each container of a Pod has a CPU limit. Only such a Pod can meet a quota on them.
pub fn has_cpu_limits(spec: &PodSpec) -> bool {
    all_containers(spec).all(|container| {
        let limits = container.resources.as_ref().and_then(|r| r.limits.as_ref());
        limits.is_some_and(|limits| limits.contains_key("cpu"))
    })
}

/// Whether this quota rejects a container without a CPU limit.
pub fn demands_cpu_limits(quota: &ResourceQuota) -> bool {
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
    hard.is_some_and(|hard| hard.contains_key("limits.cpu"))
}

/// Whether this LimitRange gives a CPU limit to each container that has none. The API server
/// applies it again after injection.
pub fn supplies_cpu_limits(range: &LimitRange) -> bool {
    let items = range.spec.iter().flat_map(|spec| &spec.limits);
    items
        .filter(|item| item.type_ == "Container")
        .filter_map(|item| item.default.as_ref())
        .any(|defaults| defaults.contains_key("cpu"))
}

impl Injector {
    /// Rejects a Pod in which the sidecar cannot run, or would take a port of the application.
    pub(crate) fn check_can_start(
        &self,
        spec: &PodSpec,
        annotations: &Labels,
    ) -> Result<(), InjectError> {
        let system = spec.os.as_ref().map(|os| os.name.as_str());
        if system.or(spec.node_selector.value("kubernetes.io/os")) == Some("windows") {
            return Err(InjectError::Windows);
        }
        let sidecar = &self.settings.sidecar_container;
        let has_inbound = GATEWAY.get(annotations)? != Some(true);
        let own_ports = [
            Some(sidecar.redirect_port_outbound),
            has_inbound.then_some(sidecar.redirect_port_inbound),
            self.readiness_port(),
        ];
        let declared = declared_tcp_ports(spec);
        let mut taken = own_ports.into_iter().flatten();
        match taken.find(|port| declared.contains(port)) {
            Some(port) => Err(InjectError::PortOfSidecar(port)),
            None => Ok(()),
        }
    }

    /// Moves the probe proxy to the next free port if the application declares its default one.
    pub(crate) fn move_probe_proxy(&self, spec: &PodSpec, annotations: &mut Labels) {
        let default = self.settings.application_probe_proxy_port;
        let declared = declared_tcp_ports(spec);
        let is_gateway = GATEWAY.get(annotations).is_ok_and(|on| on == Some(true));
        if !declared.contains(&default) || PROBE_PROXY_PORT.is_set(annotations) || is_gateway {
            return;
        }
        if let Some(free) = (default..=u16::MAX).find(|port| !declared.contains(port)) {
            PROBE_PROXY_PORT.set(annotations, free);
        }
    }
}

/// Adds a token that only the sidecar mounts, and returns that mount.
pub fn add_token_volume(spec_json: &mut Value) -> Value {
    let volume = json!({
        "name": OWN_TOKEN_VOLUME,
        "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]},
    });
    list_field(spec_json, "volumes").push(volume);
    json!(read_only_mount(OWN_TOKEN_VOLUME, TOKEN_DIRECTORY))
}

/// The kubelet starts no container as root in a Pod with `runAsNonRoot`, unless the container
/// overrides that.
pub fn allow_root(spec: &PodSpec, container: &mut Value) {
    let security = spec.security_context.as_ref();
    if security.and_then(|security| security.run_as_non_root) != Some(true)
        || container["securityContext"]["runAsUser"] != 0
    {
        return;
    }
    let setting = field(field(container, "securityContext"), "runAsNonRoot");
    if setting.is_null() {
        *setting = false.into();
    }
}

/// Gives a container without a CPU limit one. An init container takes `of_sidecar`, so that it does
/// not raise what the Pod counts against the quota.
pub fn limit_cpu(container: &mut Value, of_sidecar: Option<&str>) {
    let resources = field(container, "resources");
    if !resources["limits"]["cpu"].is_null() {
        return;
    }
    let wanted = of_sidecar.unwrap_or(QUOTA_CPU_LIMIT);
    let request = resources["requests"]["cpu"].as_str().unwrap_or_default();
    let limit = if quantity_size(request) > quantity_size(wanted) {
        request.to_owned()
    } else {
        wanted.to_owned()
    };
    *field(field(resources, "limits"), "cpu") = limit.into();
}
