//! The parts of a Dataplane that come from the annotations of its Pod. Each is `null` if the Pod
//! asks for none.

use crate::objects::{Meta, Pod};
use ikada_model::{Labels, yaml};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const METRICS: &str = "prometheus.metrics.kuma.io/";

/// Whether a label or annotation turns something on.
pub(crate) fn is_on(value: Option<&str>) -> bool {
    matches!(value, Some("enabled" | "true" | "yes"))
}

impl Meta {
    pub(crate) fn switch(&self, key: &str) -> Result<Option<bool>, String> {
        match self.annotation(key) {
            None => Ok(None),
            Some("disabled" | "false" | "no") => Ok(Some(false)),
            value if is_on(value) => Ok(Some(true)),
            Some(other) => Err(format!("annotation {key:?} has wrong value {other:?}")),
        }
    }

    pub(crate) fn number(&self, key: &str) -> Result<Option<u32>, String> {
        self.annotation(key)
            .map(|value| {
                value.parse().map_err(|_| {
                    format!("failed to parse annotation {key:?}: {value:?} is no number")
                })
            })
            .transpose()
    }

    fn list(&self, key: &str) -> Vec<&str> {
        self.annotation(key)
            .unwrap_or_default()
            .split(',')
            .filter(|item| !item.is_empty())
            .collect()
    }
}

#[derive(Default, Deserialize, Serialize)]
struct ReachableBackends {
    refs: Option<Vec<BackendRef>>,
}

#[derive(Deserialize, Serialize)]
struct BackendRef {
    kind: Option<String>,
    name: Option<String>,
    namespace: Option<String>,
    port: Option<u32>,
    labels: Option<Labels>,
}

fn reachable_backends(text: &str) -> Option<ReachableBackends> {
    if text.trim().is_empty() {
        return Some(ReachableBackends::default());
    }
    serde_json::from_value::<Option<ReachableBackends>>(yaml::parse(text).ok()?)
        .ok()
        .map(Option::unwrap_or_default)
}

/// `networking.transparentProxying`. If the rules come from a ConfigMap, the proxy reports their
/// ports itself.
pub(crate) fn transparent_proxying(pod: &Meta) -> Result<Value, String> {
    let has_ports = pod.switch("kuma.io/transparent-proxying")? == Some(true);
    if !has_ports
        && pod
            .annotation("traffic.kuma.io/transparent-proxy-config")
            .is_none_or(str::is_empty)
    {
        return Ok(Value::Null);
    }
    let mut all = json!({});
    for (field, key) in [
        ("directAccessServices", "kuma.io/direct-access-services"),
        (
            "reachableServices",
            "kuma.io/transparent-proxying-reachable-services",
        ),
    ] {
        let list = pod.list(key);
        if !list.is_empty() {
            all[field] = json!(list);
        }
    }
    if let Some(text) = pod.annotation("kuma.io/reachable-backends") {
        all["reachableBackends"] = json!(
            reachable_backends(text)
                .ok_or("cannot parse, kuma.io/reachable-backends has invalid format")?
        );
    }
    if has_ports {
        for (field, direction) in [
            ("redirectPortInbound", "inbound"),
            ("redirectPortOutbound", "outbound"),
        ] {
            let port = pod.number(&format!("kuma.io/transparent-proxying-{direction}-port"))?;
            all[field] = port
                .ok_or_else(|| {
                    format!(
                        "transparent proxying {direction} port has to be set in transparent mode"
                    )
                })?
                .into();
        }
        all["ipFamilyMode"] = match pod.annotation("kuma.io/transparent-proxying-ip-family-mode") {
            None | Some("" | "dualstack") => "DualStack".into(),
            Some("ipv4") => "IPv4".into(),
            Some(other) => return Err(format!("invalid ip family mode '{other}'")),
        };
    }
    Ok(if all == json!({}) { Value::Null } else { all })
}

/// `networking.admin`.
pub(crate) fn admin(pod: &Meta) -> Result<Value, String> {
    Ok(pod
        .number("kuma.io/envoy-admin-port")?
        .map_or(Value::Null, |port| json!({"port": port})))
}

/// `metrics`.
pub(crate) fn metrics(pod: &Meta) -> Result<Value, String> {
    let settings = pod.annotations.keys().filter_map(|key| {
        key.strip_prefix(METRICS)?
            .strip_prefix("aggregate-")?
            .rsplit_once('-')
    });
    let applications: BTreeSet<&str> = settings
        .filter(|(_, field)| ["port", "path", "enabled"].contains(field))
        .map(|(name, _)| name)
        .collect();
    let aggregate = |name: &str| {
        let key = |field: &str| format!("{METRICS}aggregate-{name}-{field}");
        let enabled = pod.switch(&key("enabled"))?.unwrap_or(true);
        let port = pod.number(&key("port"))?;
        if enabled && port.is_none() {
            return Err("port needs to be specified for metrics scraping".to_owned());
        }
        let path = pod.annotation(&key("path")).unwrap_or("/metrics");
        Ok(json!({
            "name": name,
            "enabled": enabled,
            "port": port,
            "path": path,
            "address": pod.annotation(&key("address")),
        }))
    };
    let aggregate = applications
        .into_iter()
        .map(aggregate)
        .collect::<Result<Vec<_>, String>>()?;
    let port = pod.number(&format!("{METRICS}port"))?;
    let path = pod
        .annotation(&format!("{METRICS}path"))
        .filter(|path| !path.is_empty());
    if port.is_none() && path.is_none() && aggregate.is_empty() {
        return Ok(Value::Null);
    }
    Ok(json!({"type": "prometheus", "conf": {"port": port, "path": path, "aggregate": aggregate}}))
}

/// `probes`: the HTTP probes that injection has rewritten to `/PORT/PATH`.
pub(crate) fn probes(pod: &Pod) -> Result<Value, String> {
    if pod.meta.switch("kuma.io/virtual-probes")? != Some(true) {
        return Ok(Value::Null);
    }
    let port = pod
        .meta
        .number("kuma.io/virtual-probes-port")?
        .ok_or("kuma.io/virtual-probes-port annotation doesn't exist")?;
    let of_proxy = pod.meta.number("kuma.io/application-probe-proxy-port")?;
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
