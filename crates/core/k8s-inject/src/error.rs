//! The reasons for which a Pod or a setting is rejected.

use crate::patches::{MAX_NAMES, MAX_OPERATIONS};
use ikada_k8s_annotations::{
    AnnotationError, CONTAINER_PATCHES, INJECTION, PROBE_PROXY_PORT, TOKEN_VOLUME, VIRTUAL_PROBES,
    ValueError,
};
use ikada_model::yaml::YamlError;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// A Pod cannot get a sidecar, and must be rejected.
#[derive(Debug, thiserror::Error)]
pub enum InjectError {
    #[error(transparent)]
    Annotation(#[from] AnnotationError),
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error("in the namespace, {0}")]
    Namespace(Box<InjectError>),
    #[error("Mesh.kuma.io {0:?} not found")]
    MeshNotFound(String),
    #[error("no proxy can join the mesh {0:?}: create a mesh without a dot in its name")]
    MeshWithDot(String),
    #[error(
        "a sidecar in a Pod with hostNetwork would redirect the node's traffic: label the Pod \
         {INJECTION}: disabled"
    )]
    HostNetwork,
    #[error("a sidecar runs only on Linux: label the Pod {INJECTION}: disabled")]
    Windows,
    #[error(
        "a container declares port {0}, on which the sidecar listens: give the application \
         another port, or label the Pod {INJECTION}: disabled"
    )]
    PortOfSidecar(u16),
    #[error("containers using same UID as sidecar is unsupported: [{}]", quoted(.0))]
    SameUid(Vec<String>),
    #[error(
        "the control plane has no image for proxies: set \
         runtime.kubernetes.injector.sidecarContainer.image"
    )]
    NoImage,
    #[error("annotation {request:?} is above {limit:?}")]
    RequestAboveLimit {
        request: &'static str,
        limit: &'static str,
    },
    #[error("volume ({0}) specified for {TOKEN_VOLUME} but volume does not exist in pod spec")]
    TokenVolumeNotFound(String),

    #[error("unable to set {key}: {error}")]
    ProbeAnnotation {
        key: &'static str,
        error: AnnotationError,
    },
    #[error("unable to set {VIRTUAL_PROBES}: virtual probes can't be enabled in gateway mode")]
    VirtualProbesOnGateway,
    #[error(
        "unable to set {PROBE_PROXY_PORT}: application probe proxies probes can't be enabled in \
         gateway mode"
    )]
    ProbeProxyOnGateway,
    #[error("cannot override Pod's probes. The container has no port {}", port_as_json(.0))]
    ProbePortNotFound(IntOrString),
    #[error(
        "cannot override Pod's probes. Port for probe cannot be set to {0}. It is reserved for \
         the dataplane that will serve pods without mTLS."
    )]
    ProbePortReserved(u16),

    #[error("annotation \"{CONTAINER_PATCHES}\" has more than {MAX_NAMES} names")]
    TooManyPatches,
    #[error("it appears some expected container patches are missing: [{}]", quoted(.0))]
    PatchesNotFound(Vec<String>),
    #[error("could not apply patches [{name:?}]: {list}[{index}]: {error}")]
    Patch {
        name: String,
        list: &'static str,
        index: usize,
        error: PatchError,
    },

    #[error(
        "could not retrieve transparent proxy configuration from the ConfigMap {name}: {error}"
    )]
    ConfigMap { name: String, error: ConfigMapError },
    #[error("{0}")]
    ConfigEncoding(Box<dyn std::error::Error + Send + Sync>),
    #[error("annotation {0:?} is not supported with the CNI plugin")]
    UnsupportedWithCni(&'static str),
}

/// An operation of a ContainerPatch cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum PatchError {
    #[error("there are over {MAX_OPERATIONS} operations")]
    TooManyOperations,
    #[error("its value is not JSON; a string needs quotes inside the value: {0}")]
    InvalidValue(serde_json::Error),
    #[error("its path is too long")]
    PathTooLong,
    #[error(transparent)]
    InvalidOperation(serde_json::Error),
    #[error("{}: {}", .0.path, .0.kind)]
    Failed(json_patch::PatchError),
    #[error("the result is not a container of a usable size")]
    UnusableResult,
}

/// The transparent proxy's ConfigMap cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigMapError {
    #[error("it is missing, or has no config.yaml")]
    Missing,
    #[error("config.yaml is not a mapping")]
    NotAMapping,
    #[error(transparent)]
    Yaml(#[from] YamlError),
}

/// A setting would make Pods that cannot start.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("{section}: {error}")]
    Section {
        section: &'static str,
        error: serde_json::Error,
    },
    #[error("runtime.kubernetes.injector.{key}: {error}")]
    Value {
        key: &'static str,
        error: ValueError,
    },
}

/// Formats names as Go's `%q` does.
fn quoted(names: &[String]) -> String {
    let names: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    names.join(" ")
}

fn port_as_json(port: &IntOrString) -> serde_json::Value {
    serde_json::json!(port)
}
