//! Defines the annotations and labels that Ikada reads on Pods, Services and Namespaces.
//!
//! To add one, give it a constant here with a parser from `parse.rs`. Then read it in `k8s-inject`
//! if it changes the injected containers, or in `k8s-workloads` if it changes a Dataplane or a
//! MeshService. The CNI plugin uses this crate too, so it must not depend on `k8s-openapi`.

mod annotation;
mod error;
mod parse;
#[cfg(test)]
mod tests;
pub mod values;

pub use annotation::{Annotation, StringMap};
pub use error::{AnnotationError, ValueError};

use annotation::{define, read};
use ikada_model::{GoDuration, Labels, Tags, labels};
use std::collections::BTreeSet;
use values::{ApplicationMetrics, GatewayKind, IpFamilyMode, ReachableBackends};

// Membership in a mesh

/// This label of a Pod or a Namespace asks for a sidecar.
pub const INJECTION: Annotation<bool> = define("kuma.io/sidecar-injection", parse::enabled);
/// Injection sets this annotation.
pub const INJECTED: Annotation<bool> = define("kuma.io/sidecar-injected", parse::enabled);
/// The mesh can be a label or an annotation. [`mesh`] reads both.
pub const MESH: Annotation = define(labels::MESH, parse::text);

/// Returns the mesh that an object names. Its label wins over its annotation.
pub fn mesh<'a>(labels: &'a impl StringMap, annotations: &'a impl StringMap) -> Option<&'a str> {
    MESH.non_empty(labels).or(MESH.non_empty(annotations))
}

// The sidecar container

pub const ADMIN_PORT: Annotation<u16> = define("kuma.io/envoy-admin-port", parse::number);
pub const CONCURRENCY: Annotation<u32> = define("kuma.io/sidecar-proxy-concurrency", parse::number);
pub const CONTAINER_PATCHES: Annotation<Vec<String>> =
    define("kuma.io/container-patches", parse::comma_list);
pub const DEFAULT_CONTAINER: Annotation =
    define("kubectl.kubernetes.io/default-container", parse::text);
pub const DRAIN_TIME: Annotation<GoDuration> =
    define("kuma.io/sidecar-drain-time", parse::duration);
pub const ENV_VARS: Annotation<Labels> = define("kuma.io/sidecar-env-vars", parse::map);
pub const ENVOY_COMPONENT_LOG_LEVEL: Annotation =
    define("kuma.io/envoy-component-log-level", parse::text);
pub const ENVOY_LOG_LEVEL: Annotation = define("kuma.io/envoy-log-level", parse::text);
pub const SPIRE_SUPPORT: Annotation<bool> = define("k8s.kuma.io/spire-support", parse::enabled);
pub const TOKEN_VOLUME: Annotation = define("kuma.io/service-account-token-volume", parse::text);
pub const XDS_VARIANT: Annotation = define("kuma.io/xds-transport-protocol-variant", parse::text);

// The sidecar's resources, which a Namespace can set too

pub const CPU_REQUEST: Annotation = define("ikada.io/sidecar-cpu-request", parse::quantity);
pub const CPU_LIMIT: Annotation = define("ikada.io/sidecar-cpu-limit", parse::quantity);
pub const MEMORY_REQUEST: Annotation = define("ikada.io/sidecar-memory-request", parse::quantity);
pub const MEMORY_LIMIT: Annotation = define("ikada.io/sidecar-memory-limit", parse::quantity);

// Probes

/// Port 0 turns the probe proxy off.
pub const PROBE_PROXY_PORT: Annotation<u16> =
    define("kuma.io/application-probe-proxy-port", parse::number);
pub const VIRTUAL_PROBES: Annotation<bool> = define("kuma.io/virtual-probes", parse::enabled);
pub const VIRTUAL_PROBES_PORT: Annotation<u16> =
    define("kuma.io/virtual-probes-port", parse::number);

// The transparent proxy

pub const TRANSPARENT_PROXYING: Annotation<bool> =
    define("kuma.io/transparent-proxying", parse::enabled);
pub const SIDECAR_UID: Annotation<u32> = define("kuma.io/sidecar-uid", parse::number);
pub const INBOUND_PORT: Annotation<u16> =
    define("kuma.io/transparent-proxying-inbound-port", parse::number);
pub const OUTBOUND_PORT: Annotation<u16> =
    define("kuma.io/transparent-proxying-outbound-port", parse::number);
pub const IP_FAMILY_MODE: Annotation = define(
    "kuma.io/transparent-proxying-ip-family-mode",
    parse::ip_family_mode,
);
pub const DNS: Annotation<bool> = define("kuma.io/builtin-dns", parse::enabled);
pub const DNS_PORT: Annotation<u16> = define("kuma.io/builtin-dns-port", parse::number);
pub const DNS_LOGGING: Annotation<bool> = define("kuma.io/builtin-dns-logging", parse::enabled);
pub const EXCLUDE_INBOUND_PORTS: Annotation =
    define("traffic.kuma.io/exclude-inbound-ports", parse::ports);
pub const EXCLUDE_INBOUND_IPS: Annotation =
    define("traffic.kuma.io/exclude-inbound-ips", parse::networks);
pub const EXCLUDE_OUTBOUND_PORTS: Annotation =
    define("traffic.kuma.io/exclude-outbound-ports", parse::ports);
pub const EXCLUDE_OUTBOUND_IPS: Annotation =
    define("traffic.kuma.io/exclude-outbound-ips", parse::networks);
pub const EXCLUDE_OUTBOUND_PORTS_FOR_UIDS: Annotation<Vec<String>> = define(
    "traffic.kuma.io/exclude-outbound-ports-for-uids",
    parse::semicolon_list,
);
pub const DROP_INVALID_PACKETS: Annotation<bool> =
    define("traffic.kuma.io/drop-invalid-packets", parse::boolean);
pub const IPTABLES_LOGS: Annotation<bool> = define("traffic.kuma.io/iptables-logs", parse::boolean);
/// Injection writes the whole configuration here as YAML, if the settings name a ConfigMap.
pub const TRANSPARENT_PROXY_CONFIG: Annotation =
    define("traffic.kuma.io/transparent-proxy-config", parse::text);
/// This ConfigMap of the Pod's namespace overrides [`TRANSPARENT_PROXY_CONFIG`].
pub const TRANSPARENT_PROXY_CONFIG_MAP: Annotation = define(
    "traffic.kuma.io/transparent-proxy-configmap-name",
    parse::text,
);
/// The CNI plugin handles the Pods that list [`CNI_NETWORK`] here.
pub const CNI_NETWORKS: Annotation<Vec<String>> =
    define("k8s.v1.cni.cncf.io/networks", parse::comma_list);
pub const CNI_NETWORK: &str = "kuma-cni";
/// The variable of a sidecar that Ikada has injected. It has the digest of the injection's plan,
/// followed by the defaulted annotations that the Pod had set itself.
pub const INJECTION_RECORD: &str = "IKADA_INJECTION";

/// Reads [`IP_FAMILY_MODE`] for a Dataplane. Unlike injection, this accepts only lower case.
pub fn ip_family_mode(annotations: &impl StringMap) -> Result<IpFamilyMode, AnnotationError> {
    match IP_FAMILY_MODE.non_empty(annotations) {
        None | Some(values::DUAL_STACK) => Ok(IpFamilyMode::DualStack),
        Some(values::IPV4) => Ok(IpFamilyMode::IPv4),
        Some(other) => Err(AnnotationError::IpFamilyMode(other.to_owned())),
    }
}

// Outbounds

pub const DIRECT_ACCESS_SERVICES: Annotation<Vec<String>> =
    define("kuma.io/direct-access-services", parse::comma_list);
pub const REACHABLE_SERVICES: Annotation<Vec<String>> = define(
    "kuma.io/transparent-proxying-reachable-services",
    parse::comma_list,
);
pub const REACHABLE_BACKENDS: Annotation<ReachableBackends> =
    define("kuma.io/reachable-backends", parse::reachable_backends);

// Metrics

pub const METRICS_PORT: Annotation<u16> = define("prometheus.metrics.kuma.io/port", parse::number);
pub const METRICS_PATH: Annotation = define("prometheus.metrics.kuma.io/path", parse::text);

/// Reads the annotations `prometheus.metrics.kuma.io/aggregate-NAME-FIELD`, sorted by name.
pub fn aggregated_metrics(
    annotations: &Labels,
) -> Result<Vec<ApplicationMetrics<'_>>, AnnotationError> {
    const PREFIX: &str = "prometheus.metrics.kuma.io/aggregate-";
    let names: BTreeSet<&str> = annotations
        .keys()
        .filter_map(|key| key.strip_prefix(PREFIX)?.rsplit_once('-'))
        .filter(|(_, field)| ["port", "path", "enabled"].contains(field))
        .map(|(name, _)| name)
        .collect();
    let mut applications = Vec::new();
    for name in names {
        let key = |field: &str| format!("{PREFIX}{name}-{field}");
        let enabled = read(annotations, &key("enabled"), parse::enabled)?.unwrap_or(true);
        let port = read(annotations, &key("port"), parse::resource_port)?;
        if enabled && port.is_none() {
            return Err(AnnotationError::NoMetricsPort);
        }
        applications.push(ApplicationMetrics {
            name,
            enabled,
            port,
            path: annotations.value(&key("path")).unwrap_or("/metrics"),
            address: annotations.value(&key("address")),
        });
    }
    Ok(applications)
}

// Gateways and zone proxies

/// Injection accepts only a boolean here. [`gateway_kind`] knows the other values.
pub const GATEWAY: Annotation<bool> = define("kuma.io/gateway", parse::enabled);
/// The Dataplane of a builtin gateway gets these tags.
pub const TAGS: Annotation<Tags> = define("kuma.io/tags", parse::tags);
pub const INGRESS: Annotation<bool> = define("kuma.io/ingress", parse::enabled);
pub const EGRESS: Annotation<bool> = define("kuma.io/egress", parse::enabled);
/// The ingress accepts no connection from other zones, and dials their ingresses instead.
pub const INGRESS_CLOSED: Annotation<bool> = define("ikada.io/ingress-closed", parse::enabled);
pub const INGRESS_PUBLIC_ADDRESS: Annotation =
    define("kuma.io/ingress-public-address", parse::text);
pub const INGRESS_PUBLIC_PORT: Annotation<u16> =
    define("kuma.io/ingress-public-port", parse::number);
/// This label of a Service or a Pod is `ingress` or `egress`.
pub const ZONE_PROXY_TYPE: Annotation = define("k8s.kuma.io/zone-proxy-type", parse::text);

/// Returns `None` if [`GATEWAY`] is absent or off.
pub fn gateway_kind(annotations: &impl StringMap) -> Option<GatewayKind<'_>> {
    match GATEWAY.text(annotations)? {
        "builtin" => Some(GatewayKind::Builtin),
        "provided" => Some(GatewayKind::Provided),
        other => match parse::enabled(GATEWAY.key, other) {
            Ok(is_on) => is_on.then_some(GatewayKind::Delegated),
            Err(_) => Some(GatewayKind::Unknown(other)),
        },
    }
}

// Services

/// The mesh ignores the Service. With `enabled`, it still gets a MeshService, but no inbounds.
pub const IGNORE: Annotation<bool> = define("kuma.io/ignore", parse::boolean);
/// With these annotations an ingress controller calls a Service's ClusterIP, which its sidecar
/// knows, and not the Pods.
pub const SERVICE_UPSTREAM: [Annotation<bool>; 2] = [
    define("ingress.kubernetes.io/service-upstream", parse::boolean),
    define(
        "nginx.ingress.kubernetes.io/service-upstream",
        parse::boolean,
    ),
];

/// This label of a MeshService is `true` if it stands for one Pod of a headless Service.
pub const IS_HEADLESS_SERVICE: Annotation<bool> =
    define("k8s.kuma.io/is-headless-service", parse::boolean);

/// Reads the annotation `PORT.service.kuma.io/protocol`. An empty value counts as absent.
pub fn service_protocol(
    annotations: &impl StringMap,
    port: impl std::fmt::Display,
) -> Option<&str> {
    annotations
        .value(&format!("{port}.service.kuma.io/protocol"))
        .filter(|protocol| !protocol.is_empty())
}
