//! The endpoints of a Service, for a gateway that calls them without the mesh.

use crate::{Id, Input, Type, backends::Port};
use ikada_k8s_annotations::INJECTION;
use ikada_k8s_resources::{Metadata, join, lenient};
use ikada_model::{Kind, Resource, kinds::mesh_gateway::MAX_ENDPOINTS, labels::MESH};
use k8s_openapi::api::discovery::v1 as discovery;
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// What gateways read of an EndpointSlice.
#[derive(PartialEq)]
pub(crate) struct Slice {
    pub(crate) service: Id,
    /// The target port for each name of a port of the Service.
    ports: BTreeMap<String, u16>,
    endpoints: Vec<Endpoint>,
}

#[derive(PartialEq)]
struct Endpoint {
    address: IpAddr,
    is_ready: bool,
    /// The name that its Dataplane would have.
    dataplane: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WrittenSlice {
    #[serde(deserialize_with = "lenient::items")]
    ports: Vec<discovery::EndpointPort>,
    #[serde(deserialize_with = "lenient::items")]
    endpoints: Vec<discovery::Endpoint>,
}

/// The API server does not check the addresses in a slice of the type `FQDN`.
fn is_remote(address: &IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified())
}

impl Slice {
    pub(crate) fn read(metadata: &Metadata, object: &Value) -> Slice {
        let written: WrittenSlice = lenient::read(object);
        let port = |port: discovery::EndpointPort| {
            let number = u16::try_from(port.port?)
                .ok()
                .filter(|number| *number > 0)?;
            Some((port.name.unwrap_or_default(), number))
        };
        let endpoint = |endpoint: discovery::Endpoint| {
            let pod = endpoint.target_ref.and_then(|target| target.name);
            let ready = endpoint.conditions.and_then(|conditions| conditions.ready);
            Some(Endpoint {
                address: endpoint.addresses.first()?.parse().ok().filter(is_remote)?,
                is_ready: ready != Some(false),
                dataplane: pod.map(|pod| join(&pod, &metadata.namespace)),
            })
        };
        let service = metadata.label(SERVICE_NAME).unwrap_or_default();
        Slice {
            service: Id::new(Type::Service, &metadata.namespace, service),
            ports: written.ports.into_iter().filter_map(port).collect(),
            endpoints: written.endpoints.into_iter().filter_map(endpoint).collect(),
        }
    }
}

/// Whether a MeshService has a virtual IP. The plan depends on it.
pub fn has_address(service: &Resource) -> bool {
    service.status.parsed()["vips"][0].is_object()
}

impl Port<'_> {
    /// Whether a gateway of this mesh reaches the Service through sidecars.
    pub(crate) fn is_in_mesh(&self, input: Input<'_>, mesh: &str) -> bool {
        // The label promises that the Service gets no plain text.
        if self.metadata.label(MESH).is_some() {
            return true;
        }
        let has_sidecar = |endpoint: &Endpoint| {
            let name = endpoint.dataplane.as_deref();
            name.is_some_and(|name| input.world.find(Kind::Dataplane, mesh, name).is_some())
        };
        let slices = input.objects.slices(&self.service);
        let mut all = slices.iter().flat_map(|slice| &slice.endpoints);
        if self.is_called_through_sidecars(input, mesh)
            && (input.world.mesh_behaviour(mesh).forbids_plain_text || all.clone().any(has_sidecar))
        {
            return true;
        }

        let mut ready = all.clone().filter(|endpoint| endpoint.is_ready).peekable();
        if ready.peek().is_some() {
            return ready.any(has_sidecar);
        }
        // VMs may serve a Service without Pods.
        let namespace = input.objects.namespace(&self.service.namespace);
        let injection = namespace.and_then(|namespace| namespace.label(INJECTION.key));
        matches!(injection, Some("enabled" | "true")) || all.any(has_sidecar)
    }

    /// Whether its MeshService has an address, so that sidecars never call it in plain text.
    fn is_called_through_sidecars(&self, input: Input<'_>, mesh: &str) -> bool {
        let name = join(&self.service.name, &self.service.namespace);
        let stored = input.world.find(Kind::MeshService, mesh, &name);
        stored.is_some_and(|service| has_address(service))
    }

    /// Returns the ready endpoints of one address family, or the ClusterIP if they are too many.
    pub(crate) fn endpoints(&self, input: Input<'_>) -> Vec<SocketAddr> {
        let mut all = BTreeSet::new();
        for slice in input.objects.slices(&self.service) {
            if let Some(&port) = slice.ports.get(self.name().unwrap_or_default()) {
                let ready = slice.endpoints.iter().filter(|endpoint| endpoint.is_ready);
                all.extend(ready.map(|endpoint| SocketAddr::new(endpoint.address, port)));
            }
        }
        let family = self.service_spec.ip_families.iter().flatten().next();
        let prefers_v6 = family.is_some_and(|family| family == "IPv6");
        let is_preferred = |address: &SocketAddr| address.is_ipv6() == prefers_v6;
        if all.iter().any(is_preferred) {
            all.retain(is_preferred);
        }
        match self.cluster_address() {
            Some(address) if all.len() > MAX_ENDPOINTS => vec![address],
            _ => all.into_iter().take(MAX_ENDPOINTS).collect(),
        }
    }

    fn cluster_address(&self) -> Option<SocketAddr> {
        let address = self.service_spec.cluster_ip.as_deref()?.parse().ok()?;
        Some(SocketAddr::new(address, self.number().try_into().ok()?))
    }
}
