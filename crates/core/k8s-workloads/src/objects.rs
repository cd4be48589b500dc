//! Summarizes each object to what the conversions read of it. The cache keeps only these summaries,
//! and an update that leaves one equal causes no conversion.

use crate::{ObjectRef, redirection::InboundRedirection, service_spec::Balancing};
use ikada_k8s_annotations::{INGRESS_CLOSED, INJECTION_RECORD, StringMap, ZONE_PROXY_TYPE};
use ikada_k8s_resources::CONTROL_PLANE_URL;
use ikada_model::{Labels, labels, mesh_service::TargetPort, url::RequestUri};
use k8s_openapi::{
    api::{core::v1, discovery::v1 as discovery},
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, util::intstr::IntOrString},
};
use std::sync::Arc;

const SIDECAR: &str = "kuma-sidecar";
const GATEWAY: &str = "kuma-gateway";

pub(crate) fn or_empty(text: &Option<String>) -> String {
    text.clone().unwrap_or_default()
}

fn port_number(port: i32) -> u32 {
    port.try_into().unwrap_or_default()
}

fn is_mesh_annotation(key: &str) -> bool {
    key.contains("kuma.io/") || key == INGRESS_CLOSED.key
}

fn filter_keys(map: &Option<Labels>, keeps: impl Fn(&str) -> bool) -> Labels {
    map.iter()
        .flatten()
        .filter(|(key, _)| keeps(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

pub(crate) fn is_tcp(protocol: &Option<String>) -> bool {
    matches!(protocol.as_deref(), None | Some("TCP"))
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Meta {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// Without those that only Kubernetes or a controller may give a resource.
    pub labels: Arc<Labels>,
    /// Only those of Kuma, and [`INGRESS_CLOSED`].
    pub annotations: Arc<Labels>,
}

impl Meta {
    pub fn read(meta: &ObjectMeta) -> Meta {
        let mut own = meta.labels.clone().unwrap_or_default();
        own.retain(|name, value| {
            !matches!(
                labels::Setter::of(name, value),
                labels::Setter::Kubernetes | labels::Setter::Controller
            )
        });
        Meta {
            namespace: or_empty(&meta.namespace),
            name: or_empty(&meta.name),
            uid: or_empty(&meta.uid),
            labels: own.into(),
            annotations: filter_keys(&meta.annotations, is_mesh_annotation).into(),
        }
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    /// The mesh that the object itself names.
    pub fn mesh(&self) -> Option<&str> {
        ikada_k8s_annotations::mesh(&self.labels, &self.annotations)
    }

    pub fn reference(&self, kind: &'static str) -> ObjectRef {
        ObjectRef {
            kind,
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            uid: self.uid.clone(),
        }
    }
}

/// An object that owns Pods, directly or through another one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    pub kind: String,
    pub name: String,
}

impl Owner {
    pub(crate) fn new(kind: &str, name: &str) -> Owner {
        Owner {
            kind: kind.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Returns an object's controller, or else its first owner.
    pub(crate) fn of(meta: &ObjectMeta) -> Option<Owner> {
        let all = meta.owner_references.as_ref()?;
        let controller = all.iter().find(|owner| owner.controller == Some(true));
        let owner = controller.or(all.first())?;
        Some(Owner::new(&owner.kind, &owner.name))
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct Container {
    /// The names and numbers of its TCP ports.
    pub ports: Vec<(String, u32)>,
    /// The ports and paths of its HTTP probes.
    pub probes: Vec<(u32, String)>,
    pub is_init: bool,
    /// It runs as long as the Pod does, and is not the mesh's sidecar.
    pub is_application: bool,
    /// It has a status, and that is not ready.
    pub is_unready: bool,
}

impl Container {
    fn read(container: &v1::Container, is_init: bool, status: &v1::PodStatus) -> Container {
        let ports = container
            .ports
            .iter()
            .flatten()
            .filter(|port| is_tcp(&port.protocol))
            .map(|port| (or_empty(&port.name), port_number(port.container_port)));
        let probes = [
            &container.liveness_probe,
            &container.readiness_probe,
            &container.startup_probe,
        ];
        let probes = probes
            .into_iter()
            .filter(|_| container.name != SIDECAR)
            .filter_map(|probe| probe.as_ref()?.http_get.as_ref())
            .map(|get| match get.port {
                IntOrString::Int(port) => (port_number(port), or_empty(&get.path)),
                IntOrString::String(_) => (0, or_empty(&get.path)),
            });
        Container {
            ports: ports.collect(),
            probes: probes.collect(),
            is_init,
            is_application: container.name != SIDECAR
                && (!is_init || container.restart_policy.as_deref() == Some("Always")),
            is_unready: is_unready(&container.name, status),
        }
    }
}

fn is_unready(container: &str, pod: &v1::PodStatus) -> bool {
    pod.container_statuses
        .iter()
        .chain(&pod.init_container_statuses)
        .flatten()
        .find(|status| status.name == container)
        .is_some_and(|status| !status.ready)
}

#[derive(Debug, PartialEq)]
pub(crate) struct Pod {
    pub meta: Meta,
    pub owner: Option<Owner>,
    pub service_account: String,
    pub node: String,
    pub address: String,
    /// Its address of the other IP family.
    pub second_address: String,
    pub redirection: InboundRedirection,
    pub is_injected_by_ikada: bool,
    pub containers: Vec<Container>,
    pub sidecar_is_unready: bool,
    /// Its condition `Ready` is false.
    pub is_unready: bool,
    pub is_terminating: bool,
    /// None of its containers will run again, and another Pod may have its address.
    pub has_ended: bool,
    /// The name of the control plane's Service, if the Pod is a builtin gateway.
    pub dialed_service: Option<String>,
}

fn dialed_service(spec: &v1::PodSpec) -> Option<String> {
    let gateway = spec.containers.iter().find(|it| it.name == GATEWAY)?;
    let mut variables = gateway.env.iter().flatten();
    let variable = variables.find(|it| it.name == CONTROL_PLANE_URL)?;
    let url = RequestUri::parse(variable.value.as_deref()?)?;
    url.host.split('.').next().map(str::to_owned)
}

fn is_injected_by_ikada(spec: &v1::PodSpec) -> bool {
    let containers = spec.init_containers.iter().flatten();
    containers
        .chain(&spec.containers)
        .filter(|container| container.name == SIDECAR)
        .flat_map(|container| container.env.iter().flatten())
        .any(|variable| variable.name == INJECTION_RECORD)
}

impl Pod {
    pub fn read(pod: &v1::Pod) -> Pod {
        let no_spec = v1::PodSpec::default();
        let no_status = v1::PodStatus::default();
        let spec = pod.spec.as_ref().unwrap_or(&no_spec);
        let status = pod.status.as_ref().unwrap_or(&no_status);
        let containers = spec
            .containers
            .iter()
            .map(|container| Container::read(container, false, status));
        let init_containers = spec
            .init_containers
            .as_deref()
            .unwrap_or_default()
            .iter()
            .map(|container| Container::read(container, true, status));
        let second_address = status.pod_ips.iter().flatten().nth(1);
        let meta = Meta::read(&pod.metadata);
        Pod {
            redirection: InboundRedirection::read(&meta.annotations),
            is_injected_by_ikada: is_injected_by_ikada(spec),
            meta,
            owner: Owner::of(&pod.metadata),
            service_account: or_empty(&spec.service_account_name),
            node: or_empty(&spec.node_name),
            address: or_empty(&status.pod_ip),
            second_address: second_address
                .map(|address| address.ip.clone())
                .unwrap_or_default(),
            containers: containers.chain(init_containers).collect(),
            sidecar_is_unready: is_unready(SIDECAR, status),
            is_unready: status
                .conditions
                .iter()
                .flatten()
                .any(|condition| condition.type_ == "Ready" && condition.status == "False"),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            dialed_service: dialed_service(spec),
            has_ended: matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")),
        }
    }
}

/// A TCP port of a Service.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ServicePort {
    pub name: String,
    pub port: u32,
    pub target: TargetPort,
    pub node_port: u32,
    pub app_protocol: String,
}

impl ServicePort {
    pub fn read(port: &v1::ServicePort) -> ServicePort {
        ServicePort {
            name: or_empty(&port.name),
            port: port_number(port.port),
            target: match &port.target_port {
                Some(IntOrString::String(name)) => TargetPort::Name(name.clone()),
                Some(IntOrString::Int(number)) => TargetPort::Number(port_number(*number)),
                None => TargetPort::Number(port_number(port.port)),
            },
            node_port: port.node_port.map_or(0, port_number),
            app_protocol: match port.app_protocol.as_deref() {
                Some("kubernetes.io/h2c") => "http2".to_owned(),
                _ => or_empty(&port.app_protocol),
            },
        }
    }

    /// Its name, or else its number.
    pub fn section(&self) -> String {
        if self.name.is_empty() {
            self.port.to_string()
        } else {
            self.name.clone()
        }
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct Service {
    pub meta: Meta,
    /// `spec.type`.
    pub kind: String,
    /// One for each IP family, or only `None`. An ExternalName has none.
    pub cluster_ips: Vec<String>,
    pub is_dual_stack: bool,
    pub selector: Labels,
    pub ports: Vec<ServicePort>,
    /// The ports of other protocols, such as `53/UDP`.
    pub other_ports: Vec<String>,
    pub publishes_unready: bool,
    pub balancing: Balancing,
    /// `externalTrafficPolicy` is `Local`.
    pub keeps_client_address: bool,
    pub external_ip: String,
    pub balancer_ip: String,
    pub balancer_host: String,
}

impl Service {
    pub fn zone_proxy_type(&self) -> Option<&str> {
        ZONE_PROXY_TYPE.text(&self.meta.labels)
    }

    pub fn is_headless(&self) -> bool {
        self.cluster_ips == ["None"]
    }

    /// Whether the Pod has the labels of the selector, apart from the `ignored` keys.
    pub fn matches(&self, pod: &Pod, ignored: &[String]) -> bool {
        self.selector
            .iter()
            .all(|(key, value)| pod.meta.labels.get(key) == Some(value) || ignored.contains(key))
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct Endpoint {
    pub addresses: Vec<String>,
    /// The name and the uid of its Pod, if that is in the same namespace.
    pub pod: Option<(String, String)>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct EndpointSlice {
    pub service: String,
    pub is_ipv6: bool,
    pub endpoints: Vec<Endpoint>,
    pub has_ready_endpoint: bool,
}

impl EndpointSlice {
    pub fn read(slice: &discovery::EndpointSlice) -> EndpointSlice {
        let is_in_namespace = |target: &&v1::ObjectReference| {
            let namespaces = target
                .namespace
                .as_ref()
                .zip(slice.metadata.namespace.as_ref());
            namespaces.is_none_or(|(of_target, own)| of_target == own)
        };
        let endpoint = |endpoint: &discovery::Endpoint| Endpoint {
            addresses: endpoint.addresses.clone(),
            pod: endpoint
                .target_ref
                .as_ref()
                .filter(|target| target.kind.as_deref() == Some("Pod"))
                .filter(is_in_namespace)
                .map(|pod| (or_empty(&pod.name), or_empty(&pod.uid))),
        };
        let service = slice.metadata.labels.value("kubernetes.io/service-name");
        EndpointSlice {
            service: service.unwrap_or_default().to_owned(),
            is_ipv6: slice.address_type == "IPv6",
            endpoints: slice.endpoints.iter().map(endpoint).collect(),
            has_ready_endpoint: slice
                .endpoints
                .iter()
                .filter_map(|endpoint| endpoint.conditions.as_ref())
                .any(|conditions| conditions.ready == Some(true)),
        }
    }

    /// The names and uids of its Pods.
    pub fn pods(&self) -> impl Iterator<Item = &(String, String)> {
        self.endpoints
            .iter()
            .filter_map(|endpoint| endpoint.pod.as_ref())
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct Node {
    /// The labels that its Pods get.
    pub labels: Labels,
    /// Its external address, or else its internal one.
    pub address: Option<String>,
}

impl Node {
    pub fn read(node: &v1::Node, copied: &[String]) -> Node {
        let of_type = |kind: &str| {
            let addresses = node.status.as_ref()?.addresses.as_ref()?;
            addresses.iter().find(|address| address.type_ == kind)
        };
        Node {
            labels: filter_keys(&node.metadata.labels, |key| {
                copied.iter().any(|copied| copied == key)
            }),
            address: of_type("ExternalIP")
                .or_else(|| of_type("InternalIP"))
                .map(|address| address.address.clone()),
        }
    }
}
