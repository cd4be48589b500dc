//! Builds the parts of a Dataplane that come from the annotations of its Pod. Each is empty or
//! `null` if the Pod asks for none.

use crate::{ConversionError, objects::Pod};
use ikada_k8s_annotations::{
    ADMIN_PORT, DIRECT_ACCESS_SERVICES, INBOUND_PORT, METRICS_PATH, METRICS_PORT, OUTBOUND_PORT,
    PROBE_PROXY_PORT, REACHABLE_BACKENDS, REACHABLE_SERVICES, TRANSPARENT_PROXY_CONFIG,
    TRANSPARENT_PROXYING, VIRTUAL_PROBES, VIRTUAL_PROBES_PORT, aggregated_metrics, ip_family_mode,
    values::{IpFamilyMode, ReachableBackends},
};
use serde::Serialize;
use serde_json::{Value, json};

/// The parts of a sidecar's Dataplane that only annotations decide.
#[derive(Default)]
pub(crate) struct AnnotatedParts {
    pub proxying: TransparentProxying,
    pub admin: Value,
    pub metrics: Value,
    pub probes: Value,
}

impl AnnotatedParts {
    pub fn read(pod: &Pod) -> Result<AnnotatedParts, ConversionError> {
        Ok(AnnotatedParts {
            proxying: transparent_proxying(pod)?,
            admin: admin(pod)?,
            metrics: metrics(pod)?,
            probes: probes(pod)?,
        })
    }

    /// Replaces these parts of a Dataplane's spec by those of another. An absent one is `null`.
    pub fn copy(from: &Value, to: &mut Value) {
        for field in ["transparentProxying", "admin"] {
            to["networking"][field] = from["networking"][field].clone();
        }
        for field in ["metrics", "probes"] {
            to[field] = from[field].clone();
        }
    }
}

#[derive(Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TransparentProxying {
    direct_access_services: Vec<String>,
    reachable_services: Vec<String>,
    pub reachable_backends: Option<ReachableBackends>,
    redirect_port_inbound: Option<u32>,
    redirect_port_outbound: Option<u32>,
    ip_family_mode: Option<IpFamilyMode>,
}

/// `networking.transparentProxying`. If the rules come from a ConfigMap, the proxy reports their
/// ports itself.
fn transparent_proxying(pod: &Pod) -> Result<TransparentProxying, ConversionError> {
    let annotations = &pod.meta.annotations;
    let has_ports = TRANSPARENT_PROXYING.get(annotations)? == Some(true);
    if !has_ports && TRANSPARENT_PROXY_CONFIG.non_empty(annotations).is_none() {
        return Ok(TransparentProxying::default());
    }
    let mut proxying = TransparentProxying {
        direct_access_services: DIRECT_ACCESS_SERVICES.items(annotations),
        reachable_services: REACHABLE_SERVICES.items(annotations),
        reachable_backends: REACHABLE_BACKENDS.get(annotations)?,
        ..Default::default()
    };
    if has_ports {
        let missing = |direction| ConversionError::NoRedirectPort { direction };
        let inbound = INBOUND_PORT.get_u32(annotations)?;
        proxying.redirect_port_inbound = Some(inbound.ok_or(missing("inbound"))?);
        let outbound = OUTBOUND_PORT.get_u32(annotations)?;
        proxying.redirect_port_outbound = Some(outbound.ok_or(missing("outbound"))?);
        proxying.ip_family_mode = Some(ip_family_mode(annotations)?);
    }
    Ok(proxying)
}

/// `networking.admin`.
pub(crate) fn admin(pod: &Pod) -> Result<Value, ConversionError> {
    let port = ADMIN_PORT.get_u32(&pod.meta.annotations)?;
    Ok(port.map_or(Value::Null, |port| json!({"port": port})))
}

/// `metrics`.
fn metrics(pod: &Pod) -> Result<Value, ConversionError> {
    let annotations = &pod.meta.annotations;
    let aggregate = aggregated_metrics(annotations)?;
    let port = METRICS_PORT.get_u32(annotations)?;
    let path = METRICS_PATH.non_empty(annotations);
    if port.is_none() && path.is_none() && aggregate.is_empty() {
        return Ok(Value::Null);
    }
    Ok(json!({"type": "prometheus", "conf": {"port": port, "path": path, "aggregate": aggregate}}))
}

/// `probes`: the HTTP probes that injection has rewritten to `/PORT/PATH`.
fn probes(pod: &Pod) -> Result<Value, ConversionError> {
    let annotations = &pod.meta.annotations;
    if VIRTUAL_PROBES.get(annotations)? != Some(true) {
        return Ok(Value::Null);
    }
    let port = VIRTUAL_PROBES_PORT
        .get_u32(annotations)?
        .ok_or(ConversionError::NoVirtualProbesPort)?;
    let of_proxy = PROBE_PROXY_PORT.get_u32(annotations)?;
    let endpoint = |path: &str| {
        let rest = path.strip_prefix('/')?;
        let (inbound_port, inbound_path) = rest.split_once('/').unwrap_or((rest, ""));
        Some(json!({
            "inboundPort": inbound_port.parse::<u16>().ok()?,
            "inboundPath": format!("/{inbound_path}"),
            "path": path,
        }))
    };
    let rewritten = pod
        .containers
        .iter()
        .flat_map(|container| &container.probes)
        .filter(|(to, _)| *to == port || Some(*to) == of_proxy);
    Ok(json!({
        "port": port,
        "endpoints": rewritten.filter_map(|(_, path)| endpoint(path)).collect::<Vec<_>>(),
    }))
}
