//! The objects of the cluster that gateways depend on.

use ikada_k8s_resources::API_VERSION;
use ikada_model::{
    checks::{list, text},
    kri::fnv1a64,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The API group of Gateway API.
pub(crate) const GROUP: &str = "gateway.networking.k8s.io";
/// The label of a custom resource or a Secret that was generated. Kuma's have it too, so they are
/// replaced.
pub(crate) const OWNER: &str = "gateways.kuma.io/gateway.networking.k8s.io-owner";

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
        Id::new(
            of,
            text(&object["metadata"], "namespace"),
            text(&object["metadata"], "name"),
        )
    }

    /// An object in this place, without content.
    pub(crate) fn object(&self) -> Value {
        let (version, kind, _) = self.of.names();
        let mut object =
            json!({"apiVersion": version, "kind": kind, "metadata": {"name": self.name}});
        if !self.namespace.is_empty() {
            object["metadata"]["namespace"] = self.namespace.as_str().into();
        }
        object
    }

    /// The `ownerReferences` of what this object controls, and what Kubernetes deletes with it.
    pub(crate) fn as_owner(&self, object: &Value) -> Value {
        let (version, kind, _) = self.of.names();
        json!([{
            "apiVersion": version,
            "kind": kind,
            "name": self.name,
            "uid": object["metadata"]["uid"],
            "controller": true,
        }])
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

/// Whether an object is controlled by one of this type and name.
pub(crate) fn is_controlled(object: &Value, owner: &Id) -> bool {
    list(&object["metadata"], "ownerReferences")
        .iter()
        .any(|by| by["kind"] == owner.of.kind() && by["name"] == owner.name.as_str())
}

/// The part of an object that a plan reads. The cluster's other Deployments and Services then take
/// little memory, and rarely cause a plan.
fn pruned(of: Type, mut object: Value) -> Value {
    let is_deployed = list(&object["metadata"], "ownerReferences")
        .iter()
        .any(|by| by["kind"] == Type::Instance.kind());
    let kept: &[&str] = match of {
        Type::Service | Type::Deployment if is_deployed => return object,
        Type::Service => &["annotations", "spec"],
        Type::Deployment => &[],
        Type::Namespace => &["labels", "annotations"],
        Type::MeshSecret | Type::MeshGateway | Type::MeshRoute => {
            &["labels", "generation", "resourceVersion"]
        }
        _ => return object,
    };
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|field, _| kept.contains(&field.as_str()));
    }
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|field, _| field == "metadata" || kept.contains(&field.as_str()));
    }
    object
}

/// What is known of a cluster.
#[derive(Default)]
pub struct Objects {
    all: BTreeMap<Id, Value>,
    listed: BTreeSet<Type>,
}

impl Objects {
    /// Adds or replaces an object, and tells whether a plan could differ now.
    pub fn apply(&mut self, of: Type, object: Value) -> bool {
        let id = Id::of(of, &object);
        let object = pruned(of, object);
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
    pub fn get(&self, id: &Id) -> Option<&Value> {
        self.all.get(id)
    }

    pub(crate) fn namespace(&self, name: &str) -> Option<&Value> {
        self.get(&Id::new(Type::Namespace, "", name))
    }

    pub(crate) fn of(&self, of: Type) -> impl Iterator<Item = (&Id, &Value)> {
        self.all
            .range(Id::new(of, "", "")..)
            .take_while(move |(id, _)| id.of == of)
    }

    /// The objects that were generated from Gateway API's.
    pub(crate) fn generated(&self) -> impl DoubleEndedIterator<Item = &Id> {
        let is_generated = |id: &Id, object: &Value| match id.of {
            Type::MeshSecret | Type::MeshGateway | Type::MeshRoute => {
                object["metadata"]["labels"].get(OWNER).is_some()
            }
            Type::Instance => is_controlled(
                object,
                &Id {
                    of: Type::Gateway,
                    ..id.clone()
                },
            ),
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
        let is_from = |item: &Value| {
            item["group"] == GROUP
                && item["kind"] == from.of.kind()
                && item["namespace"] == from.namespace.as_str()
        };
        let is_to = |item: &Value| {
            text(item, "group").is_empty()
                && item["kind"] == to.of.kind()
                && item["name"].as_str().is_none_or(|name| name == to.name)
        };
        let grants = self
            .all
            .range(Id::new(Type::ReferenceGrant, &to.namespace, "")..);
        let mut grants = grants
            .take_while(|(id, _)| id.of == Type::ReferenceGrant && id.namespace == to.namespace);
        from.namespace == to.namespace
            || grants.any(|(_, grant)| {
                list(&grant["spec"], "from").iter().any(is_from)
                    && list(&grant["spec"], "to").iter().any(is_to)
            })
    }
}

/// A string field, or its default.
pub(crate) fn text_or<'a>(value: &'a Value, field: &str, default: &'a str) -> &'a str {
    value[field].as_str().unwrap_or(default)
}
