//! The objects of the cluster that gateways depend on.

use crate::object::{Content, Object};
use ikada_k8s_resources::{API_VERSION, Metadata, metadata::OwnerReference};
use ikada_model::kri::fnv1a64;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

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
    HttpRoute,
    GrpcRoute,
    ReferenceGrant,
    /// The Secrets of type `kubernetes.io/tls`.
    Certificate,
    /// The Secrets of meshes.
    MeshSecret,
    MeshGateway,
    MeshRoute,
    Instance,
    Service,
    Deployment,
}

impl Type {
    /// All of them.
    pub const ALL: [Type; 14] = {
        use Type::*;
        [
            Namespace,
            GatewayClass,
            Config,
            Gateway,
            HttpRoute,
            GrpcRoute,
            ReferenceGrant,
            Certificate,
            MeshSecret,
            MeshGateway,
            MeshRoute,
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
            Type::ReferenceGrant => (
                "gateway.networking.k8s.io/v1beta1",
                "ReferenceGrant",
                "referencegrants",
            ),
            Type::Certificate | Type::MeshSecret => ("v1", "Secret", "secrets"),
            Type::MeshGateway => (API_VERSION, "MeshGateway", "meshgateways"),
            Type::MeshRoute => (API_VERSION, "MeshHTTPRoute", "meshhttproutes"),
            Type::Instance => (API_VERSION, "MeshGatewayInstance", "meshgatewayinstances"),
            Type::Service => ("v1", "Service", "services"),
            Type::Deployment => ("apps/v1", "Deployment", "deployments"),
        }
    }

    pub(crate) fn kind(self) -> &'static str {
        self.names().1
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

    /// The value of [`OWNER`] for what is generated from this object.
    pub(crate) fn as_label(&self) -> String {
        hashed(
            &format!("{}_{}", self.namespace, self.name),
            63,
            &[self.of.kind()],
        )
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

/// What is known of a cluster.
#[derive(Default)]
pub struct Objects {
    all: BTreeMap<Id, Object>,
    listed: BTreeSet<Type>,
}

impl Objects {
    /// Adds or replaces an object, and tells whether a plan could differ now.
    pub fn apply(&mut self, of: Type, object: Value) -> bool {
        let id = Id::of(of, &object);
        let object = Object::read(of, &object);
        let is_changed = self.all.get(&id) != Some(&object);
        self.all.insert(id, object);
        is_changed
    }

    /// Removes an object.
    pub fn remove(&mut self, id: &Id) {
        self.all.remove(id);
    }

    /// Replaces a collection by a complete list.
    pub fn replace(&mut self, of: Type, objects: impl IntoIterator<Item = Value>) {
        self.all.retain(|id, _| id.of != of);
        self.listed.insert(of);
        for object in objects {
            self.apply(of, object);
        }
    }

    /// Whether a collection has been listed.
    pub fn is_listed(&self, of: Type) -> bool {
        self.listed.contains(&of)
    }

    /// One object.
    pub fn get(&self, id: &Id) -> Option<&Object> {
        self.all.get(id)
    }

    pub(crate) fn content(&self, id: &Id) -> Option<&Content> {
        Some(&self.get(id)?.content)
    }

    pub(crate) fn namespace(&self, name: &str) -> Option<&Metadata> {
        Some(&self.get(&Id::new(Type::Namespace, "", name))?.metadata)
    }

    pub(crate) fn of(&self, of: Type) -> impl Iterator<Item = (&Id, &Object)> {
        self.all
            .range(Id::new(of, "", "")..)
            .take_while(move |(id, _)| id.of == of)
    }

    /// The objects that were generated from Gateway API's.
    pub(crate) fn generated(&self) -> impl DoubleEndedIterator<Item = &Id> {
        let is_generated = |id: &Id, object: &Object| match id.of {
            Type::MeshSecret | Type::MeshGateway | Type::MeshRoute => object.has_owner_label(),
            Type::Instance => object.is_controlled_by(&id.with_type(Type::Gateway)),
            _ => false,
        };
        self.all
            .iter()
            .filter(move |(id, object)| is_generated(id, object))
            .map(|(id, _)| id)
    }

    /// Whether an object may refer to one of the core group. Across namespaces that takes a
    /// ReferenceGrant beside the target.
    pub(crate) fn may_refer(&self, from: &Id, to: &Id) -> bool {
        let grants = self
            .all
            .range(Id::new(Type::ReferenceGrant, &to.namespace, "")..);
        let mut grants = grants
            .take_while(|(id, _)| id.of == Type::ReferenceGrant && id.namespace == to.namespace);
        from.namespace == to.namespace
            || grants.any(|(_, grant)| match &grant.content {
                Content::Grant(spec) => spec.allows(from, to),
                _ => false,
            })
    }
}
