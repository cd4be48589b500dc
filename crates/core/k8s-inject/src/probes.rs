//! Leads the kubelet's probes to the sidecar, because the kubelet cannot speak mTLS.

use crate::{
    Settings,
    annotations::{Annotations, Strings},
    json::{field, fields, list},
    redirect::GATEWAY,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub const PROXY_PORT: &str = "kuma.io/application-probe-proxy-port";
pub const VIRTUAL: &str = "kuma.io/virtual-probes";
pub const VIRTUAL_PORT: &str = "kuma.io/virtual-probes-port";
/// The sidecar's variable with the paths of the Pod's probes. Its probe proxy serves no others.
const ALLOWED: &str = "IKADA_DP_PROBES";

/// Who answers a Pod's probes: `ikada-dp` if it has a port, or else Envoy if they are virtual.
pub struct Probing {
    pub proxy_port: u16,
    is_virtual: bool,
    virtual_port: u16,
}

impl Probing {
    pub fn read(settings: &Settings, given: Annotations<'_>) -> Result<Probing, String> {
        let unable = |key: &'static str| move |e: String| format!("unable to set {key}: {e}");
        let is_virtual = given.switch(VIRTUAL).map_err(unable(VIRTUAL))?;
        let is_gateway = given.switch(GATEWAY).map_err(unable(VIRTUAL))? == Some(true);
        let virtual_port = given
            .number(VIRTUAL_PORT)
            .map_err(unable(VIRTUAL_PORT))?
            .unwrap_or(settings.virtual_probes_port);
        let port: Option<u16> = given.number(PROXY_PORT).map_err(unable(PROXY_PORT))?;
        match is_gateway {
            true if is_virtual == Some(true) => Err(unable(VIRTUAL)(
                "virtual probes can't be enabled in gateway mode".to_owned(),
            )),
            true if port > Some(0) => Err(unable(PROXY_PORT)(
                "application probe proxies probes can't be enabled in gateway mode".to_owned(),
            )),
            true => Ok(Probing {
                proxy_port: 0,
                is_virtual: false,
                virtual_port,
            }),
            false => {
                let is_virtual =
                    is_virtual.unwrap_or(settings.virtual_probes_enabled || port == Some(0));
                Ok(Probing {
                    proxy_port: port.unwrap_or(settings.application_probe_proxy_port),
                    is_virtual,
                    virtual_port,
                })
            }
        }
    }

    pub fn annotations(&self) -> Strings {
        let is_virtual = if self.is_virtual {
            "enabled"
        } else {
            "disabled"
        };
        let all = [
            (PROXY_PORT, self.proxy_port.to_string()),
            (VIRTUAL, is_virtual.to_owned()),
            (VIRTUAL_PORT, self.virtual_port.to_string()),
        ];
        all.into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect()
    }

    /// Rewrites the probes of a Pod's own containers and sidecars. Returns the variable that the
    /// probe proxy needs.
    pub fn rewrite(&self, spec: &mut Value) -> Result<Option<(&'static str, String)>, String> {
        let mut paths = BTreeSet::new();
        for part in ["initContainers", "containers"] {
            let containers = spec
                .get_mut(part)
                .and_then(Value::as_array_mut)
                .into_iter()
                .flatten();
            for container in containers
                .filter(|container| part == "containers" || container["restartPolicy"] == "Always")
            {
                let ports = container["ports"].clone();
                for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
                    match container.get_mut(name) {
                        Some(probe) if self.proxy_port != 0 => {
                            paths.extend(through_proxy(probe, &ports, self.proxy_port)?)
                        }
                        Some(probe) if self.is_virtual && probe["httpGet"].is_object() => {
                            let get = field(probe, "httpGet");
                            let path = http_path(get, port(get, &ports, self.virtual_port)?);
                            fields(get).extend([
                                ("path".to_owned(), path.into()),
                                ("port".to_owned(), self.virtual_port.into()),
                            ]);
                        }
                        _ => {}
                    }
                }
            }
        }
        // An empty variable would count as none, which allows all.
        let allowed = if paths.is_empty() {
            "/".to_owned()
        } else {
            Vec::from_iter(paths).join(",")
        };
        Ok((self.proxy_port != 0).then_some((ALLOWED, allowed)))
    }
}

/// The number of the port that a probe's action names.
fn port(action: &Value, ports: &Value, reserved: u16) -> Result<u16, String> {
    let named = |name: &str| {
        name.parse().ok().or_else(|| {
            list(ports).iter().find(|port| port["name"] == name)?["containerPort"].as_u64()
        })
    };
    let number = action["port"]
        .as_u64()
        .or_else(|| named(action["port"].as_str()?));
    match number.and_then(|number| u16::try_from(number).ok()) {
        None => Err(format!(
            "cannot override Pod's probes. The container has no port {}",
            action["port"]
        )),
        Some(port) if port == reserved => Err(format!(
            "cannot override Pod's probes. Port for probe cannot be set to {port}. It is reserved \
             for the dataplane that will serve pods without mTLS."
        )),
        Some(port) => Ok(port),
    }
}

fn http_path(get: &Value, port: u16) -> String {
    let path = get["path"].as_str().unwrap_or_default();
    format!("/{port}/{}", path.strip_prefix('/').unwrap_or(path))
}

/// Makes a probe one of the probe proxy. Returns its path without the query, escaped for a list in
/// a variable.
fn through_proxy(
    probe: &mut Value,
    ports: &Value,
    proxy_port: u16,
) -> Result<Option<String>, String> {
    let Some(kind) = ["httpGet", "tcpSocket", "grpc"]
        .into_iter()
        .find(|kind| probe[kind].is_object())
    else {
        return Ok(None);
    };
    let action = fields(probe).remove(kind).unwrap_or_default();
    let port = port(&action, ports, proxy_port)?;
    let header =
        |name: &str, value: &str| json!({"name": format!("X-Kuma-Probes-{name}"), "value": value});
    let renamed = |own: &Value| match own["name"].as_str() {
        Some(name) if name.eq_ignore_ascii_case("host") => {
            header("Host", own["value"].as_str().unwrap_or_default())
        }
        _ => own.clone(),
    };
    let mut headers: Vec<Value> = list(&action["httpHeaders"]).iter().map(renamed).collect();
    headers.extend(
        action["scheme"]
            .as_str()
            .filter(|scheme| !["", "HTTP"].contains(scheme))
            .map(|scheme| header("Scheme", scheme)),
    );
    headers.extend(
        probe["timeoutSeconds"]
            .as_u64()
            .filter(|seconds| *seconds > 1)
            .map(|seconds| header("Timeout", &seconds.to_string())),
    );
    headers.extend(
        action["service"]
            .as_str()
            .filter(|service| !service.is_empty())
            .map(|service| header("GRPC-Service", service)),
    );
    let path = match kind {
        "httpGet" => http_path(&action, port),
        "tcpSocket" => format!("/tcp/{port}"),
        _ => format!("/grpc/{port}"),
    };
    let get = field(probe, "httpGet");
    *get = json!({"path": path, "port": proxy_port});
    if !headers.is_empty() {
        *field(get, "httpHeaders") = headers.into();
    }
    Ok(path
        .split(['?', '#'])
        .next()
        .map(|path| path.replace(',', "%2C").replace('$', "%24")))
}
