//! The types and names of the objects that gateways depend on.

use crate::object::Object;
use ikada_k8s_resources::{
    API_VERSION, Metadata,
    metadata::{OwnerReference, set_label},
};
use ikada_model::{
    kri::fnv1a64,
    labels::{MESH, ORIGIN},
};
use serde_json::{Value, json};
use std::fmt;

/// The label of a custom resource or a Secret that was generated. Kuma's have it too, so they are
/// replaced.
pub(crate) const OWNER: &str = ikada_policy::writer::GATEWAY_API_OWNER;

/// A collection of objects. Those that are generated are in the order in which they depend on each
/// other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Type {
    Namespace,
    GatewayClass,
    Config,
    Gateway,
    ListenerSet,
    HttpRoute,
    GrpcRoute,
    TlsRoute,
    TcpRoute,
    UdpRoute,
    BackendTlsPolicy,
    ReferenceGrant,
    EndpointSlice,
    ConfigMap,
    /// The Secrets of type `kubernetes.io/tls`.
    Certificate,
    /// The Secrets of meshes.
    MeshSecret,
    MeshGateway,
    MeshRoute,
    MeshTcpRoute,
    Instance,
    Service,
    Deployment,
}

impl Type {
    /// All of them.
    pub const ALL: [Type; 22] = {
        use Type::*;
        [
            Namespace,
            GatewayClass,
            Config,
            Gateway,
            ListenerSet,
            HttpRoute,
            GrpcRoute,
            TlsRoute,
            TcpRoute,
            UdpRoute,
            BackendTlsPolicy,
            ReferenceGrant,
            EndpointSlice,
            ConfigMap,
            Certificate,
            MeshSecret,
            MeshGateway,
            MeshRoute,
            MeshTcpRoute,
            Instance,
            Service,
            Deployment,
        ]
    };

    /// The `apiVersion`, the `kind` and the plural of its objects.
    pub const fn names(self) -> (&'static str, &'static str, &'static str) {
        const V1: &str = "gateway.networking.k8s.io/v1";
        match self {
            Type::Namespace => ("v1", "Namespace", "namespaces"),
            Type::GatewayClass => (V1, "GatewayClass", "gatewayclasses"),
            Type::Config => (API_VERSION, "MeshGatewayConfig", "meshgatewayconfigs"),
            Type::Gateway => (V1, "Gateway", "gateways"),
            Type::HttpRoute => (V1, "HTTPRoute", "httproutes"),
            Type::GrpcRoute => (V1, "GRPCRoute", "grpcroutes"),
            Type::TlsRoute => (V1, "TLSRoute", "tlsroutes"),
            Type::TcpRoute => (V1, "TCPRoute", "tcproutes"),
            Type::UdpRoute => (V1, "UDPRoute", "udproutes"),
            Type::ListenerSet => (V1, "ListenerSet", "listenersets"),
            Type::BackendTlsPolicy => (V1, "BackendTLSPolicy", "backendtlspolicies"),
            Type::EndpointSlice => ("discovery.k8s.io/v1", "EndpointSlice", "endpointslices"),
            Type::ConfigMap => ("v1", "ConfigMap", "configmaps"),
            Type::ReferenceGrant => (
                "gateway.networking.k8s.io/v1beta1",
                "ReferenceGrant",
                "referencegrants",
            ),
            Type::Certificate | Type::MeshSecret => ("v1", "Secret", "secrets"),
            Type::MeshGateway => (API_VERSION, "MeshGateway", "meshgateways"),
            Type::MeshRoute => (API_VERSION, "MeshHTTPRoute", "meshhttproutes"),
            Type::MeshTcpRoute => (API_VERSION, "MeshTCPRoute", "meshtcproutes"),
            Type::Instance => (API_VERSION, "MeshGatewayInstance", "meshgatewayinstances"),
            Type::Service => ("v1", "Service", "services"),
            Type::Deployment => ("apps/v1", "Deployment", "deployments"),
        }
    }

    /// The `kind` of its objects.
    pub fn kind(self) -> &'static str {
        self.names().1
    }

    /// Whether it is a route of Gateway API that forwards connections or datagrams, not requests.
    pub(crate) fn is_stream_route(self) -> bool {
        matches!(self, Type::TlsRoute | Type::TcpRoute | Type::UdpRoute)
    }

    /// Whether it is any route of Gateway API.
    pub(crate) fn is_route(self) -> bool {
        self.is_stream_route() || matches!(self, Type::HttpRoute | Type::GrpcRoute)
    }
}

/// Where an object is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// Its collection.
    pub of: Type,
    /// It is empty for a cluster-scoped object.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl Id {
    pub(crate) fn new(of: Type, namespace: &str, name: &str) -> Id {
        Id {
            of,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// The place of an object.
    pub fn of(of: Type, object: &Value) -> Id {
        let Metadata {
            namespace, name, ..
        } = Metadata::of(object);
        Id {
            of,
            namespace,
            name,
        }
    }

    /// Returns the place of the object of another type that has the same namespace and name.
    #[must_use]
    pub fn with_type(&self, of: Type) -> Id {
        Id { of, ..self.clone() }
    }

    /// Returns an object in this place. `content` has its other fields, such as `spec`.
    pub(crate) fn object(&self, mut content: Value) -> Value {
        let (version, kind, _) = self.of.names();
        content["apiVersion"] = version.into();
        content["kind"] = kind.into();
        content["metadata"] = match self.namespace.as_str() {
            "" => json!({"name": self.name}),
            namespace => json!({"name": self.name, "namespace": namespace}),
        };
        content
    }

    /// Returns a custom resource or a Secret in this place that is generated from `owner`.
    pub(crate) fn generated(&self, owner: &Id, mesh: &str, content: Value) -> Value {
        let mut object = self.object(content);
        set_label(&mut object, OWNER, &owner.as_label());
        set_label(&mut object, MESH, mesh);
        set_label(&mut object, ORIGIN, "zone");
        object
    }

    /// Returns the reference for what this object controls, and what Kubernetes deletes with it.
    pub(crate) fn as_owner(&self, object: &Object) -> OwnerReference {
        let (version, kind, _) = self.of.names();
        OwnerReference {
            api_version: version.to_owned(),
            kind: kind.to_owned(),
            name: self.name.clone(),
            uid: object.metadata.uid.clone(),
            controller: Some(true),
        }
    }

    /// The value of [`OWNER`] for what is generated from this object. Kuma finds generated objects
    /// only by this value, so it must be Kuma's for the way back from a takeover.
    pub(crate) fn as_label(&self) -> String {
        let readable = format!("{}_{}", self.namespace, self.name);
        let hash = fnv1_32(self.namespace.bytes().chain(self.name.bytes()));
        format!("{readable:.54}-{hash:08x}")
    }
}

/// The 32-bit FNV-1 hash. Unlike FNV-1a, it multiplies first.
fn fnv1_32(bytes: impl Iterator<Item = u8>) -> u32 {
    const OFFSET_BASIS: u32 = 0x811c_9dc5;
    const PRIME: u32 = 0x0100_0193;
    bytes.fold(OFFSET_BASIS, |hash, byte| {
        hash.wrapping_mul(PRIME) ^ u32::from(byte)
    })
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => write!(f, "{} {}", self.of.kind(), self.name),
            namespace => write!(f, "{} {namespace}/{}", self.of.kind(), self.name),
        }
    }
}

/// A name of at most `limit` characters that begins with `readable`. It differs for each `readable`
/// and `parts`.
pub(crate) fn hashed(readable: &str, limit: usize, parts: &[&str]) -> String {
    let hash = fnv1a64(
        &[&[readable], parts]
            .concat()
            .into_iter()
            .flat_map(|part| [part, "/"])
            .collect::<Vec<_>>(),
    );
    format!(
        "{}-{:012x}",
        readable[..readable.floor_char_boundary(limit - 13)].trim_end_matches(['.', '-']),
        hash >> 16
    )
}

/// Whether [`hashed`] could have returned this name.
pub(crate) fn has_hash(name: &str) -> bool {
    name.rsplit_once('-')
        .is_some_and(|(_, end)| end.len() == 12 && end.bytes().all(|it| it.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_label_has_the_value_that_kuma_looks_for() {
        for (of, namespace, name, expected) in [
            (Type::Gateway, "shop", "gw", "shop_gw-607eea6b"),
            (Type::HttpRoute, "shop", "inner", "shop_inner-e068e68f"),
            (
                Type::HttpRoute,
                "legacy",
                "public",
                "legacy_public-b0764493",
            ),
        ] {
            assert_eq!(Id::new(of, namespace, name).as_label(), expected);
        }
    }

    #[test]
    fn a_long_name_is_cut_to_fit_a_label() {
        let route = Id::new(Type::HttpRoute, "shop", &"a".repeat(253));
        assert_eq!(route.as_label().len(), 63);
    }
}
