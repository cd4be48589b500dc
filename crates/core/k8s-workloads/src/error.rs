//! The reasons for which a Pod cannot be converted.

use ikada_k8s_annotations::{
    AnnotationError, INGRESS_CLOSED, INGRESS_PUBLIC_ADDRESS, INGRESS_PUBLIC_PORT, TAGS,
    VIRTUAL_PROBES_PORT, ZONE_PROXY_TYPE,
};

/// A Pod cannot be converted to a proxy. The text becomes an Event on the Pod.
#[derive(Debug, thiserror::Error)]
pub enum ConversionError {
    #[error(transparent)]
    Annotation(#[from] AnnotationError),
    #[error("mesh {0:?} does not exist")]
    MeshNotFound(String),
    #[error("transparent proxying {direction} port has to be set in transparent mode")]
    NoRedirectPort { direction: &'static str },
    #[error("{VIRTUAL_PROBES_PORT} annotation doesn't exist")]
    NoVirtualProbesPort,

    #[error("a builtin gateway needs the annotation {TAGS}")]
    NoGatewayTags,
    #[error(
        "the tags of a builtin gateway must have kuma.io/service: NAME_{namespace}_svc, and no \
         other namespace"
    )]
    ForeignGatewayTags { namespace: String },
    #[error("invalid delegated gateway type '{0}'")]
    InvalidGatewayType(String),

    #[error(
        "service {namespace}/{service} has invalid {ZONE_PROXY_TYPE} label value {value:?}; \
         allowed: \"ingress\", \"egress\""
    )]
    InvalidZoneProxyType {
        namespace: String,
        service: String,
        value: String,
    },
    #[error(
        "conflicting listener types on port {port}: services {first:?} and {second:?} have \
         different {ZONE_PROXY_TYPE} labels"
    )]
    ConflictingListeners {
        port: u32,
        first: String,
        second: String,
    },
    #[error("a zone {proxy} can only be deployed in the system namespace {system:?}")]
    OutsideSystemNamespace { proxy: &'static str, system: String },
    #[error("{proxy} should be matched by exactly one service. Matched {count} services")]
    ServiceCount { proxy: &'static str, count: usize },
    #[error(
        "generated {count} inbound interfaces, expected 1: the Service of a zone {proxy} must \
         have one port"
    )]
    InboundCount { proxy: &'static str, count: usize },
    #[error("both {INGRESS_PUBLIC_ADDRESS} and {INGRESS_PUBLIC_PORT} have to be defined")]
    IncompletePublicAddress,
    #[error("an ingress with {INGRESS_CLOSED} cannot have {INGRESS_PUBLIC_ADDRESS}")]
    PublicAddressOfClosed,
}
