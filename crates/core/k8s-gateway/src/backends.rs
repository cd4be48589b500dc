//! The ports of Services, as a MeshHTTPRoute names them.

use crate::{
    Id, Input, Type, mesh_route::Backend, object::Content, spec::route::BackendRef, status::Problem,
};
use ikada_k8s_annotations::service_protocol;
use ikada_k8s_resources::Metadata;
use ikada_model::{
    Labels, Mesh,
    labels::{TAG_PROTOCOL, ZONE},
    mesh::MeshServicesMode,
};
use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};
use serde_json::{Value, json};

/// The `protocol` of a Service's port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Transport::Tcp => "TCP",
            Transport::Udp => "UDP",
        }
    }

    pub(crate) fn of(port: &ServicePort) -> Option<Transport> {
        match port.protocol.as_deref() {
            None | Some("TCP") => Some(Transport::Tcp),
            Some("UDP") => Some(Transport::Udp),
            Some(_) => None,
        }
    }
}

/// The `kuma.io/service` of a Service's port.
pub(crate) fn service_tag(service: &Id, port: i32) -> String {
    format!("{}_{}_svc_{port}", service.name, service.namespace)
}

/// A port of a Service.
#[derive(Clone)]
pub(crate) struct Port<'a> {
    pub(crate) service: Id,
    pub(crate) metadata: &'a Metadata,
    pub(crate) service_spec: &'a ServiceSpec,
    spec: &'a ServicePort,
}

impl<'a> Port<'a> {
    /// The ports of a Service, or `None` if the mesh cannot route to it.
    pub(crate) fn all(input: Input<'a>, id: &Id, transport: Transport) -> Option<Vec<Port<'a>>> {
        let object = input.objects.get(id)?;
        let Content::Service(service) = &object.content else {
            return None;
        };
        if service.spec.type_.as_deref() == Some("ExternalName") {
            return None;
        }
        let is_wanted = |port: &&ServicePort| Transport::of(port) == Some(transport);
        let port = |spec| Port {
            service: id.clone(),
            metadata: &object.metadata,
            service_spec: &service.spec,
            spec,
        };
        let ports = service.spec.ports.iter().flatten();
        Some(ports.filter(is_wanted).map(port).collect())
    }

    pub(crate) fn find(
        input: Input<'a>,
        service: &Id,
        transport: Transport,
        number: i32,
    ) -> Option<Port<'a>> {
        let all = Port::all(input, service, transport)?;
        all.into_iter().find(|port| port.number() == number)
    }

    /// The port that a `backendRef` of a route names. Only a route for the sidecars of its own
    /// namespace may name another namespace without a ReferenceGrant.
    pub(crate) fn resolve(
        input: Input<'a>,
        route: &Id,
        needs_grant: bool,
        reference: &BackendRef,
    ) -> Result<Port<'a>, Problem> {
        let service = reference.target.id(Type::Service, route);
        let name = format!("{}/{}", service.namespace, service.name);
        if !reference.target.is_core(Type::Service) {
            return Err(Problem::new(
                "InvalidKind",
                format!("the backend {name} must be a Service"),
            ));
        }
        if needs_grant && !input.objects.may_refer(route, &service) {
            return Err(Problem::new(
                "RefNotPermitted",
                format!("no ReferenceGrant allows the Service {name}"),
            ));
        }
        let transport = match route.of {
            Type::UdpRoute => Transport::Udp,
            _ => Transport::Tcp,
        };
        let port = reference
            .port
            .and_then(|number| Port::find(input, &service, transport, number));
        port.ok_or_else(|| {
            Problem::new(
                "BackendNotFound",
                format!(
                    "there is no Service {name} with the {} port {}",
                    transport.name(),
                    json!(reference.port)
                ),
            )
        })
    }

    /// The protocol of its inbounds, or `kubernetes.io/ws`.
    pub(crate) fn protocol(&self) -> String {
        let annotated = service_protocol(&self.metadata.annotations, self.number());
        let protocol = self.spec.app_protocol.as_deref().or(annotated);
        match protocol.unwrap_or("tcp").to_ascii_lowercase().as_str() {
            "kubernetes.io/h2c" => "http2".to_owned(),
            other => other.to_owned(),
        }
    }

    pub(crate) fn is_http2(&self) -> bool {
        matches!(self.protocol().as_str(), "http2" | "grpc")
    }

    pub(crate) fn number(&self) -> i32 {
        self.spec.port
    }

    pub(crate) fn name(&self) -> Option<&str> {
        self.spec.name.as_deref()
    }

    fn service_tag(&self) -> String {
        service_tag(&self.service, self.number())
    }

    /// The mode of the mesh, as it applies to this Service. One without a ClusterIP or a selector
    /// has no MeshService for all its Pods.
    fn mode(&self, input: Input<'_>, mesh: &str) -> MeshServicesMode {
        let has_mesh_service = self.service_spec.cluster_ip.as_deref() != Some("None")
            && self.service_spec.selector.is_some();
        let mesh = input
            .world
            .mesh(mesh)
            .and_then(|mesh| mesh.view::<Mesh>())
            .filter(|_| has_mesh_service);
        mesh.map_or(MeshServicesMode::Disabled, |mesh| mesh.mesh_services.mode)
    }

    /// The port as a backend in this zone.
    pub(crate) fn backend(&self, input: Input<'_>, mesh: &str) -> Backend {
        if self.mode(input, mesh) == MeshServicesMode::Exclusive {
            return Backend {
                kind: "MeshService",
                name: self.service.name.clone(),
                namespace: Some(self.service.namespace.clone()),
                port: Some(self.number()),
                ..Backend::default()
            };
        }
        let mut tags = Labels::from([(ZONE.to_owned(), input.zone.admission.zone.clone())]);
        // Without the tag, a gateway speaks HTTP/1.1.
        if self.is_http2() {
            tags.insert(TAG_PROTOCOL.to_owned(), self.protocol());
        }
        Backend {
            kind: "MeshServiceSubset",
            name: self.service_tag(),
            tags: Some(tags),
            ..Backend::default()
        }
    }

    /// The `targetRef`s under which its clients know it.
    pub(crate) fn targets(&self, input: Input<'_>, mesh: &str) -> Vec<Value> {
        let mode = self.mode(input, mesh);
        let section = self
            .name()
            .map_or_else(|| self.number().to_string(), str::to_owned);
        let real = json!({
            "kind": "MeshService",
            "name": self.service.name,
            "namespace": self.service.namespace,
            "sectionName": section,
        });
        let legacy = json!({"kind": "MeshService", "name": self.service_tag()});
        [
            (mode != MeshServicesMode::Disabled).then_some(real),
            (mode != MeshServicesMode::Exclusive).then_some(legacy),
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}
