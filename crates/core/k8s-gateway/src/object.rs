//! Reads the part of one object that a plan depends on.

use crate::{
    Id, Type,
    certificates::{CaBundle, KeyPair},
    endpoints::Slice,
    id::OWNER,
    spec::{
        backend_tls::PolicySpec,
        fields,
        gateway::{ClassSpec, GatewaySpec, GrantSpec, ListenerSetSpec},
        instance::{ConfigSpec, InstanceSpec},
        route::RouteSpec,
    },
};
use ikada_k8s_resources::{Metadata, lenient};
use ikada_model::{Json, labels::MESH};
use k8s_openapi::api::{
    apps::v1::DeploymentStatus,
    core::v1::{LoadBalancerIngress, ServiceSpec, ServiceStatus},
};
use serde_json::Value;

/// All rules of a generated MeshHTTPRoute have this field, or none.
const REJECT_UNMATCHED: &str = "/to/0/rules/0/default/gatewayApi/rejectUnmatched";
/// Kuma's MeshHTTPRoutes lack this field.
const GATEWAY_API: &str = "/to/0/rules/0/default/gatewayApi";

/// An object of the cluster. If its spec cannot be read, it has an empty one, which allows nothing.
/// It still occupies its name.
#[derive(PartialEq)]
pub struct Object {
    /// The objects that gateways only refer to keep few of these fields.
    pub metadata: Metadata,
    pub(crate) content: Content,
    /// The status, if a plan writes it. It stays JSON, because other controllers write to it too.
    pub(crate) status: Value,
    /// The paths of the fields of its spec that this release does not support.
    pub(crate) unsupported: Vec<String>,
}

#[derive(PartialEq)]
pub(crate) enum Content {
    /// A plan reads only the metadata.
    None,
    Class {
        spec: ClassSpec,
        finalizers: Vec<String>,
    },
    Config(ConfigSpec),
    Gateway(Box<GatewaySpec>),
    ListenerSet(ListenerSetSpec),
    BackendTls(PolicySpec),
    Route(RouteSpec),
    Grant(GrantSpec),
    /// The data of a TLS Secret.
    Certificate(KeyPair),
    /// The key `ca.crt` of a ConfigMap.
    CaBundle(CaBundle),
    Slice(Slice),
    MeshRoute {
        has_kumas_form: bool,
        rejects_unmatched: bool,
        spec: Json,
    },
    Instance(Box<InstanceSpec>),
    Service(Box<Service>),
    Deployment(DeploymentStatus),
}

#[derive(PartialEq)]
pub(crate) struct Service {
    pub spec: ServiceSpec,
    /// The addresses of the load balancer, if the Service belongs to a gateway.
    pub ingress: Vec<LoadBalancerIngress>,
}

/// Drops the metadata that no plan reads. The cluster's other Deployments and Services then take
/// little memory, and rarely cause a plan.
fn pruned(of: Type, is_deployed: bool, metadata: Metadata) -> Metadata {
    let mut kept = Metadata::default();
    match of {
        Type::Service if !is_deployed => {
            kept.annotations = metadata.annotations;
            kept.labels = metadata.labels;
            kept.labels.retain(|name, _| name == MESH);
        }
        Type::Certificate | Type::ConfigMap | Type::EndpointSlice => {}
        Type::Deployment if !is_deployed => {}
        Type::Namespace => {
            kept.labels = metadata.labels;
            kept.annotations = metadata.annotations;
        }
        Type::MeshSecret | Type::MeshGateway | Type::MeshRoute | Type::MeshTcpRoute => {
            kept.labels = metadata.labels;
            kept.generation = metadata.generation;
            kept.resource_version = metadata.resource_version;
        }
        _ => return metadata,
    }
    kept
}

impl Object {
    pub(crate) fn read(of: Type, object: &Value) -> Object {
        let metadata = Metadata::of(object);
        let spec = &object["spec"];
        let status = &object["status"];
        let is_deployed = metadata.has_owner(Type::Instance.kind());
        let content = match of {
            Type::GatewayClass => Content::Class {
                spec: lenient::read(spec),
                finalizers: lenient::items(&object["metadata"]["finalizers"]).unwrap_or_default(),
            },
            Type::Config => Content::Config(lenient::read(spec)),
            Type::Gateway => Content::Gateway(lenient::read(spec)),
            Type::ListenerSet => Content::ListenerSet(lenient::read(spec)),
            Type::BackendTlsPolicy => Content::BackendTls(lenient::read(spec)),
            Type::HttpRoute
            | Type::GrpcRoute
            | Type::TlsRoute
            | Type::TcpRoute
            | Type::UdpRoute => Content::Route(lenient::read(spec)),
            Type::ReferenceGrant => Content::Grant(lenient::read(spec)),
            Type::Certificate => Content::Certificate(KeyPair::read(&object["data"])),
            Type::ConfigMap => Content::CaBundle(CaBundle::read(&object["data"])),
            Type::EndpointSlice => Content::Slice(Slice::read(&metadata, object)),
            Type::MeshRoute => Content::MeshRoute {
                has_kumas_form: spec.pointer(GATEWAY_API).is_none(),
                rejects_unmatched: spec.pointer(REJECT_UNMATCHED).is_some(),
                spec: Json::from_value(spec),
            },
            Type::Instance => Content::Instance(lenient::read(spec)),
            Type::Service => {
                let status: ServiceStatus = lenient::read(status);
                let balancer = status.load_balancer.filter(|_| is_deployed);
                Content::Service(Box::new(Service {
                    spec: lenient::read(spec),
                    ingress: balancer
                        .and_then(|balancer| balancer.ingress)
                        .unwrap_or_default(),
                }))
            }
            Type::Deployment if is_deployed => Content::Deployment(lenient::read(status)),
            Type::Deployment
            | Type::Namespace
            | Type::MeshSecret
            | Type::MeshGateway
            | Type::MeshTcpRoute => Content::None,
        };
        let status = match content {
            Content::Class { .. }
            | Content::Gateway(_)
            | Content::ListenerSet(_)
            | Content::BackendTls(_)
            | Content::Route(_)
            | Content::Instance(_) => status.clone(),
            _ => Value::Null,
        };
        Object {
            metadata: pruned(of, is_deployed, metadata),
            content,
            status,
            unsupported: fields::unsupported(of, spec),
        }
    }

    /// Whether this is a MeshHTTPRoute that has the spec and the labels of `wanted`.
    pub fn is_route_like(&self, wanted: &Value) -> bool {
        let Content::MeshRoute { spec, .. } = &self.content else {
            return false;
        };
        let mut labels = Metadata::of(wanted).labels.into_iter();
        labels.all(|(name, value)| self.metadata.label(&name) == Some(&value))
            && spec.parsed() == wanted["spec"]
    }

    /// Returns the owner label of a MeshHTTPRoute that Kuma may have generated.
    pub(crate) fn owner_in_kuma(&self) -> Option<&str> {
        match self.content {
            Content::MeshRoute {
                has_kumas_form: true,
                ..
            } => self.metadata.label(OWNER),
            _ => None,
        }
    }

    /// Whether the object has an owner of this type and name.
    pub(crate) fn is_controlled_by(&self, owner: &Id) -> bool {
        let owners = &self.metadata.owner_references;
        owners
            .iter()
            .any(|by| by.kind == owner.of.kind() && by.name == owner.name)
    }

    /// Whether the object in this place was generated from one of Gateway API.
    pub(crate) fn is_generated(&self, id: &Id) -> bool {
        match id.of {
            Type::Instance => self.is_controlled_by(&id.with_type(Type::Gateway)),
            _ => self.metadata.label(OWNER).is_some(),
        }
    }
}
