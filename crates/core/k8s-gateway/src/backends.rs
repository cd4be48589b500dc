//! The ports of Services, as a MeshHTTPRoute names them.

use crate::{Id, Input, Type, objects::text_or, status::Problem};
use ikada_model::{
    Mesh,
    checks::{list, number, text},
    labels::{TAG_PROTOCOL, ZONE},
    mesh::MeshServicesMode,
};
use serde_json::{Value, json};

/// A TCP port of a Service.
#[derive(Clone)]
pub(crate) struct Port<'a> {
    service: Id,
    object: &'a Value,
    pub(crate) spec: &'a Value,
}

impl<'a> Port<'a> {
    /// The ports of a Service, or `None` if the mesh cannot route to it.
    pub(crate) fn all(input: Input<'a>, service: &Id) -> Option<Vec<Port<'a>>> {
        let object = input
            .objects
            .get(service)
            .filter(|object| object["spec"]["type"] != "ExternalName")?;
        let ports = list(&object["spec"], "ports")
            .iter()
            .filter(|port| text_or(port, "protocol", "TCP") == "TCP");
        Some(
            ports
                .map(|spec| Port {
                    service: service.clone(),
                    object,
                    spec,
                })
                .collect(),
        )
    }

    /// The port that a `backendRef` of a route names. A route on a Gateway needs a ReferenceGrant
    /// for another namespace.
    pub(crate) fn resolve(
        input: Input<'a>,
        route: &Id,
        needs_grant: bool,
        reference: &Value,
    ) -> Result<Port<'a>, Problem> {
        let service = Id::new(
            Type::Service,
            text_or(reference, "namespace", &route.namespace),
            text(reference, "name"),
        );
        let name = format!("{}/{}", service.namespace, service.name);
        if !text(reference, "group").is_empty()
            || text_or(reference, "kind", "Service") != "Service"
        {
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
        let port = Port::all(input, &service)
            .into_iter()
            .flatten()
            .find(|port| port.spec["port"] == reference["port"]);
        port.ok_or_else(|| {
            Problem::new(
                "BackendNotFound",
                format!(
                    "there is no Service {name} with the TCP port {}",
                    reference["port"]
                ),
            )
        })
    }

    /// The protocol of its inbounds, or `kubernetes.io/ws`.
    pub(crate) fn protocol(&self) -> String {
        let annotated = text_or(
            &self.object["metadata"]["annotations"],
            &format!("{}.service.kuma.io/protocol", self.number()),
            "tcp",
        );
        match text_or(self.spec, "appProtocol", annotated)
            .to_ascii_lowercase()
            .as_str()
        {
            "kubernetes.io/h2c" => "http2".to_owned(),
            other => other.to_owned(),
        }
    }

    pub(crate) fn is_http2(&self) -> bool {
        matches!(self.protocol().as_str(), "http2" | "grpc")
    }

    pub(crate) fn number(&self) -> u64 {
        number(self.spec, "port")
    }

    fn service_tag(&self) -> String {
        format!(
            "{}_{}_svc_{}",
            self.service.name,
            self.service.namespace,
            self.number()
        )
    }

    /// The mode of the mesh, as it applies to this Service. One without a ClusterIP or a selector
    /// has no MeshService for all its Pods.
    fn mode(&self, input: Input<'_>, mesh: &str) -> MeshServicesMode {
        let has_mesh_service = self.object["spec"]["clusterIP"] != "None"
            && self.object["spec"]["selector"].is_object();
        let mesh = input
            .world
            .mesh(mesh)
            .and_then(|mesh| mesh.view::<Mesh>())
            .filter(|_| has_mesh_service);
        mesh.map_or(MeshServicesMode::Disabled, |mesh| mesh.mesh_services.mode)
    }

    /// The port as a backend in this zone.
    pub(crate) fn backend(&self, input: Input<'_>, mesh: &str) -> Value {
        if self.mode(input, mesh) == MeshServicesMode::Exclusive {
            return json!({
                "kind": "MeshService",
                "name": self.service.name,
                "namespace": self.service.namespace,
                "port": self.number(),
            });
        }
        let mut tags = json!({ZONE: input.zone.admission.zone});
        // Without the tag, a gateway speaks HTTP/1.1.
        if self.is_http2() {
            tags[TAG_PROTOCOL] = self.protocol().into();
        }
        json!({"kind": "MeshServiceSubset", "name": self.service_tag(), "tags": tags})
    }

    /// The `targetRef`s under which its clients know it.
    pub(crate) fn targets(&self, input: Input<'_>, mesh: &str) -> Vec<Value> {
        let mode = self.mode(input, mesh);
        let section = self.spec["name"]
            .as_str()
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
