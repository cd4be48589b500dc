//! Leads the kubelet's probes and HTTP hooks to the sidecar, because the kubelet cannot speak mTLS.

use crate::{InjectError, Settings};
use ikada_k8s_annotations::{GATEWAY, PROBE_PROXY_PORT, VIRTUAL_PROBES, VIRTUAL_PROBES_PORT};
use ikada_model::Labels;
use k8s_openapi::{
    api::core::v1::{Container, HTTPGetAction, HTTPHeader, Lifecycle, PodSpec, Probe},
    apimachinery::pkg::util::intstr::IntOrString,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The sidecar's variable with the paths of the Pod's probes. Its probe proxy serves no others.
const ALLOWED: &str = "IKADA_DP_PROBES";

/// Who answers a Pod's probes: `ikada-dp` if it has a port, or else Envoy if they are virtual.
pub struct Probing {
    pub proxy_port: u16,
    is_virtual: bool,
    virtual_port: u16,
}

impl Probing {
    pub fn read(settings: &Settings, annotations: &Labels) -> Result<Probing, InjectError> {
        let unable_to_set = |key| move |error| InjectError::ProbeAnnotation { key, error };
        let is_virtual = VIRTUAL_PROBES
            .get(annotations)
            .map_err(unable_to_set(VIRTUAL_PROBES.key))?;
        let is_gateway = GATEWAY
            .get(annotations)
            .map_err(unable_to_set(VIRTUAL_PROBES.key))?
            .unwrap_or(false);
        let virtual_port = VIRTUAL_PROBES_PORT
            .get(annotations)
            .map_err(unable_to_set(VIRTUAL_PROBES_PORT.key))?
            .unwrap_or(settings.virtual_probes_port);
        let port = PROBE_PROXY_PORT
            .get(annotations)
            .map_err(unable_to_set(PROBE_PROXY_PORT.key))?;
        if !is_gateway {
            return Ok(Probing {
                proxy_port: port.unwrap_or(settings.application_probe_proxy_port),
                is_virtual: is_virtual
                    .unwrap_or(settings.virtual_probes_enabled || port == Some(0)),
                virtual_port,
            });
        }
        if is_virtual == Some(true) {
            return Err(InjectError::VirtualProbesOnGateway);
        }
        if port.is_some_and(|port| port != 0) {
            return Err(InjectError::ProbeProxyOnGateway);
        }
        Ok(Probing {
            proxy_port: 0,
            is_virtual: false,
            virtual_port,
        })
    }

    pub fn annotations(&self) -> Labels {
        let is_virtual = if self.is_virtual {
            "enabled"
        } else {
            "disabled"
        };
        let mut annotations = Labels::new();
        PROBE_PROXY_PORT.set(&mut annotations, self.proxy_port);
        VIRTUAL_PROBES.set(&mut annotations, is_virtual);
        VIRTUAL_PROBES_PORT.set(&mut annotations, self.virtual_port);
        annotations
    }

    /// Rewrites the probes and hooks of `spec` in its JSON. Returns the variable that the probe
    /// proxy needs.
    pub fn rewrite(
        &self,
        spec: &PodSpec,
        hook_key: &str,
        spec_json: &mut Value,
    ) -> Result<Option<(&'static str, String)>, InjectError> {
        if self.proxy_port == 0 {
            if self.is_virtual {
                for (handler, probe) in probes(spec) {
                    handler.send_to_envoy(probe, self.virtual_port, spec_json)?;
                }
            }
            return Ok(None);
        }
        let mut paths = BTreeSet::new();
        for (handler, probe) in probes(spec) {
            if let Some(path) = handler.send_to_proxy(probe, self.proxy_port, spec_json)? {
                paths.insert(as_list_item(&path));
            }
        }
        for (pointer, container) in long_running(spec) {
            for (name, get) in container.lifecycle.iter().flat_map(http_hooks) {
                let hook = Handler {
                    container,
                    pointer: format!("{pointer}/lifecycle/{name}"),
                };
                let path = hook.send_hook(get, self.proxy_port, hook_key, spec_json)?;
                paths.insert(as_list_item(&path));
            }
        }
        // An empty variable would count as none, which allows all.
        if paths.is_empty() {
            paths.insert("/".to_owned());
        }
        Ok(Some((ALLOWED, Vec::from_iter(paths).join(","))))
    }
}

/// Removes the query of a path, and escapes the rest for a list in a variable.
fn as_list_item(path: &str) -> String {
    let path = path.split(['?', '#']).next().unwrap_or_default();
    path.replace(',', "%2C").replace('$', "%24")
}

/// A probe or a hook of a container.
struct Handler<'a> {
    container: &'a Container,
    /// The JSON pointer from the Pod's spec to the probe or the hook.
    pointer: String,
}

/// Lists a Pod's native sidecars and containers, each with its JSON pointer.
fn long_running(spec: &PodSpec) -> impl Iterator<Item = (String, &Container)> {
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .enumerate()
        .filter(|(_, container)| container.restart_policy.as_deref() == Some("Always"))
        .map(|(index, container)| (format!("/initContainers/{index}"), container));
    let containers = spec
        .containers
        .iter()
        .enumerate()
        .map(|(index, container)| (format!("/containers/{index}"), container));
    sidecars.chain(containers)
}

/// With a `host`, the kubelet calls that host and not the Pod, so the call meets no sidecar.
fn is_for_the_pod(host: Option<&String>) -> bool {
    host.is_none_or(String::is_empty)
}

/// Lists the probes that the kubelet may send to the Pod.
fn probes(spec: &PodSpec) -> Vec<(Handler<'_>, &Probe)> {
    let mut all = Vec::new();
    for (pointer, container) in long_running(spec) {
        for (field, probe) in [
            ("livenessProbe", &container.liveness_probe),
            ("readinessProbe", &container.readiness_probe),
            ("startupProbe", &container.startup_probe),
        ] {
            let Some(probe) = probe else { continue };
            let http_host = probe.http_get.as_ref().and_then(|get| get.host.as_ref());
            let tcp_host = probe.tcp_socket.as_ref().and_then(|tcp| tcp.host.as_ref());
            if is_for_the_pod(http_host.or(tcp_host)) {
                let pointer = format!("{pointer}/{field}");
                all.push((Handler { container, pointer }, probe));
            }
        }
    }
    all
}

/// Lists the HTTP hooks that the kubelet sends to the Pod, with the names of their fields.
fn http_hooks(lifecycle: &Lifecycle) -> impl Iterator<Item = (&'static str, &HTTPGetAction)> {
    [
        ("postStart", &lifecycle.post_start),
        ("preStop", &lifecycle.pre_stop),
    ]
    .into_iter()
    .filter_map(|(name, hook)| Some((name, hook.as_ref()?.http_get.as_ref()?)))
    .filter(|(_, get)| is_for_the_pod(get.host.as_ref()))
}

impl Handler<'_> {
    /// Resolves the port that the probe names. The sidecar itself listens on `reserved`.
    fn port(&self, port: &IntOrString, reserved: u16) -> Result<u16, InjectError> {
        let number = match port {
            IntOrString::Int(number) => Some(*number),
            IntOrString::String(name) => name.parse().ok().or_else(|| {
                let mut ports = self.container.ports.iter().flatten();
                let named = ports.find(|port| port.name.as_ref() == Some(name))?;
                Some(named.container_port)
            }),
        };
        match number.and_then(|number| u16::try_from(number).ok()) {
            None => Err(InjectError::ProbePortNotFound(port.clone())),
            Some(number) if number == reserved => Err(InjectError::ProbePortReserved(number)),
            Some(number) => Ok(number),
        }
    }

    fn http_path(&self, get: &HTTPGetAction, reserved: u16) -> Result<String, InjectError> {
        let port = self.port(&get.port, reserved)?;
        let path = get.path.as_deref().unwrap_or_default();
        Ok(format!(
            "/{port}/{}",
            path.strip_prefix('/').unwrap_or(path)
        ))
    }

    /// Makes an HTTP probe a virtual probe.
    fn send_to_envoy(
        &self,
        probe: &Probe,
        port: u16,
        spec_json: &mut Value,
    ) -> Result<(), InjectError> {
        let Some(get) = &probe.http_get else {
            return Ok(());
        };
        let path = self.http_path(get, port)?;
        let pointer = format!("{}/httpGet", self.pointer);
        if let Some(Value::Object(fields)) = spec_json.pointer_mut(&pointer) {
            fields.insert("path".to_owned(), path.into());
            fields.insert("port".to_owned(), port.into());
        }
        Ok(())
    }

    /// Replaces a network probe by a request to the probe proxy, and returns that request's path.
    fn send_to_proxy(
        &self,
        probe: &Probe,
        proxy_port: u16,
        spec_json: &mut Value,
    ) -> Result<Option<String>, InjectError> {
        let replaced;
        let path;
        let mut headers = Vec::new();
        let mut grpc_service = None;
        if let Some(get) = &probe.http_get {
            replaced = "httpGet";
            path = self.http_path(get, proxy_port)?;
            headers = self.http_headers(get, spec_json);
        } else if let Some(tcp) = &probe.tcp_socket {
            replaced = "tcpSocket";
            path = format!("/tcp/{}", self.port(&tcp.port, proxy_port)?);
        } else if let Some(grpc) = &probe.grpc {
            let port = self.port(&IntOrString::Int(grpc.port), proxy_port)?;
            replaced = "grpc";
            path = format!("/grpc/{port}");
            grpc_service = grpc.service.as_deref().filter(|name| !name.is_empty());
        } else {
            return Ok(None);
        }
        if let Some(seconds @ 2..) = probe.timeout_seconds {
            headers.push(proxy_header("Timeout", &seconds.to_string()));
        }
        if let Some(service) = grpc_service {
            headers.push(proxy_header("GRPC-Service", service));
        }
        self.replace(replaced, &path, proxy_port, headers, spec_json);
        Ok(Some(path))
    }

    /// Replaces an HTTP hook by a request to the probe proxy, and returns that request's path.
    /// Anybody can reach the probe proxy, and a hook may stop the application, so the path has
    /// a key.
    fn send_hook(
        &self,
        get: &HTTPGetAction,
        proxy_port: u16,
        key: &str,
        spec_json: &mut Value,
    ) -> Result<String, InjectError> {
        let path = format!("/hook/{key}{}", self.http_path(get, proxy_port)?);
        let headers = self.http_headers(get, spec_json);
        self.replace("httpGet", &path, proxy_port, headers, spec_json);
        Ok(path)
    }

    /// Puts a request to the probe proxy in the place of the action `replaced`.
    fn replace(
        &self,
        replaced: &str,
        path: &str,
        proxy_port: u16,
        headers: Vec<Value>,
        spec_json: &mut Value,
    ) {
        let mut request = json!({"path": path, "port": proxy_port});
        if !headers.is_empty() {
            request["httpHeaders"] = headers.into();
        }
        if let Some(Value::Object(fields)) = spec_json.pointer_mut(&self.pointer) {
            fields.remove(replaced);
            fields.insert("httpGet".to_owned(), request);
        }
    }

    /// Copies the headers of an HTTP probe, and passes its host and its scheme to the probe proxy.
    fn http_headers(&self, get: &HTTPGetAction, spec_json: &Value) -> Vec<Value> {
        let mut headers = Vec::new();
        for (index, header) in get.http_headers.iter().flatten().enumerate() {
            if header.name.eq_ignore_ascii_case("host") {
                headers.push(proxy_header("Host", &header.value));
            } else {
                let pointer = format!("{}/httpGet/httpHeaders/{index}", self.pointer);
                headers.extend(spec_json.pointer(&pointer).cloned());
            }
        }
        match get.scheme.as_deref() {
            None | Some("" | "HTTP") => {}
            Some(scheme) => headers.push(proxy_header("Scheme", scheme)),
        }
        headers
    }
}

/// Builds a header that tells the probe proxy how to call the application.
fn proxy_header(name: &str, value: &str) -> Value {
    let header = HTTPHeader {
        name: format!("X-Kuma-Probes-{name}"),
        value: value.to_owned(),
    };
    json!(header)
}
