//! What the conversions read of each object. An update that leaves this equal costs nothing more.

use crate::ObjectRef;
use ikada_model::{Labels, labels, mesh_service::TargetPort};
use serde_json::Value;
use std::sync::Arc;

const SIDECAR: &str = "kuma-sidecar";
pub(crate) const GATEWAY: &str = "kuma.io/gateway";
pub(crate) const ZONE_PROXY_TYPE: &str = "k8s.kuma.io/zone-proxy-type";

/// Removes the large parts of an object that no conversion reads.
pub fn prune(object: &mut Value) {
    let remove = |parent: Option<&mut Value>, fields: &[&str]| {
        if let Some(parent) = parent.and_then(Value::as_object_mut) {
            parent.retain(|field, _| !fields.contains(&field.as_str()));
        }
    };
    remove(object.get_mut("metadata"), &["managedFields"]);
    remove(
        object.pointer_mut("/metadata/annotations"),
        &["kubectl.kubernetes.io/last-applied-configuration"],
    );
    remove(
        object.get_mut("spec"),
        &["template", "volumes", "affinity", "tolerations"],
    );
    remove(object.get_mut("status"), &["images"]);
    for list in [
        "/spec/containers",
        "/spec/initContainers",
        "/status/containerStatuses",
        "/status/initContainerStatuses",
    ] {
        for container in object
            .pointer_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            remove(
                Some(container),
                &[
                    "env",
                    "volumeMounts",
                    "resources",
                    "securityContext",
                    "allocatedResources",
                    "state",
                    "lastState",
                    "user",
                ],
            );
        }
    }
}

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn number(value: &Value) -> u32 {
    value
        .as_u64()
        .and_then(|number| number.try_into().ok())
        .unwrap_or_default()
}

fn map(value: &Value, keeps: impl Fn(&str) -> bool) -> Labels {
    value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| keeps(key))
        .map(|(key, value)| (key.clone(), text(value)))
        .collect()
}

fn is_tcp(port: &Value) -> bool {
    port["protocol"]
        .as_str()
        .is_none_or(|protocol| protocol == "TCP")
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Meta {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// Without those that claim a ClusterIP.
    pub labels: Arc<Labels>,
    /// Only those of Kuma.
    pub annotations: Arc<Labels>,
}

impl Meta {
    pub fn read(object: &Value) -> Meta {
        let meta = &object["metadata"];
        Meta {
            namespace: text(&meta["namespace"]),
            name: text(&meta["name"]),
            uid: text(&meta["uid"]),
            labels: map(&meta["labels"], |key| {
                !key.starts_with(labels::CLUSTER_IP_PREFIX)
            })
            .into(),
            annotations: map(&meta["annotations"], |key| key.contains("kuma.io/")).into(),
        }
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key).map(String::as_str)
    }

    /// The mesh that the object itself names.
    pub fn mesh(&self) -> Option<&str> {
        [self.label(labels::MESH), self.annotation(labels::MESH)]
            .into_iter()
            .flatten()
            .find(|mesh| !mesh.is_empty())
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

/// The kind and the name of an object's owner.
pub(crate) type Owner = (String, String);

pub(crate) fn owner(object: &Value) -> Option<Owner> {
    let all = items(&object["metadata"]["ownerReferences"]);
    all.iter()
        .find(|owner| owner["controller"] == true)
        .or(all.first())
        .map(|owner| (text(&owner["kind"]), text(&owner["name"])))
}

#[derive(Debug, PartialEq)]
pub(crate) struct Container {
    /// The names and numbers of its TCP ports.
    pub ports: Vec<(String, u32)>,
    /// The ports and paths of its HTTP probes.
    pub probes: Vec<(u32, String)>,
    pub is_init: bool,
    /// It has a status, and that is not ready.
    pub is_unready: bool,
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
    pub containers: Vec<Container>,
    pub sidecar_is_unready: bool,
    /// Its condition `Ready` is false.
    pub is_unready: bool,
    pub is_terminating: bool,
    /// None of its containers will run again, and another Pod may have its address.
    pub has_ended: bool,
}

impl Pod {
    pub fn read(object: &Value) -> Pod {
        let spec = &object["spec"];
        let status = &object["status"];
        let is_unready = |name: &Value| {
            let mut all = items(&status["containerStatuses"])
                .iter()
                .chain(items(&status["initContainerStatuses"]));
            all.find(|status| status["name"] == *name)
                .is_some_and(|status| status["ready"] != true)
        };
        let container = |container: &Value, is_init: bool| {
            let probes = ["livenessProbe", "readinessProbe", "startupProbe"]
                .into_iter()
                .filter_map(|probe| container[probe].get("httpGet"));
            Container {
                ports: items(&container["ports"])
                    .iter()
                    .filter(|p| is_tcp(p))
                    .map(|p| (text(&p["name"]), number(&p["containerPort"])))
                    .collect(),
                probes: probes
                    .filter(|_| container["name"] != SIDECAR)
                    .map(|get| (number(&get["port"]), text(&get["path"])))
                    .collect(),
                is_init,
                is_unready: is_unready(&container["name"]),
            }
        };
        let init = items(&spec["initContainers"])
            .iter()
            .map(|c| container(c, true));
        Pod {
            meta: Meta::read(object),
            owner: owner(object),
            service_account: text(&spec["serviceAccountName"]),
            node: text(&spec["nodeName"]),
            address: text(&status["podIP"]),
            second_address: text(&status["podIPs"][1]["ip"]),
            containers: items(&spec["containers"])
                .iter()
                .map(|c| container(c, false))
                .chain(init)
                .collect(),
            sidecar_is_unready: is_unready(&SIDECAR.into()),
            is_unready: items(&status["conditions"])
                .iter()
                .any(|condition| condition["type"] == "Ready" && condition["status"] == "False"),
            is_terminating: !object["metadata"]["deletionTimestamp"].is_null(),
            has_ended: status["phase"] == "Succeeded" || status["phase"] == "Failed",
        }
    }
}

/// A TCP port of a Service.
#[derive(Debug, PartialEq)]
pub(crate) struct ServicePort {
    pub name: String,
    pub port: u32,
    pub target: TargetPort,
    pub node_port: u32,
    pub app_protocol: String,
}

impl ServicePort {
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
    pub cluster_ip: String,
    pub selector: Labels,
    pub ports: Vec<ServicePort>,
    pub publishes_unready: bool,
    pub external_ip: String,
    pub balancer_ip: String,
    pub balancer_host: String,
}

impl Service {
    pub fn read(object: &Value) -> Service {
        let spec = &object["spec"];
        let balancer = &object["status"]["loadBalancer"]["ingress"][0];
        let port = |port: &Value| ServicePort {
            name: text(&port["name"]),
            port: number(&port["port"]),
            target: match &port["targetPort"] {
                Value::String(name) => TargetPort::Name(name.clone()),
                Value::Null => TargetPort::Number(number(&port["port"])),
                target => TargetPort::Number(number(target)),
            },
            node_port: number(&port["nodePort"]),
            app_protocol: if port["appProtocol"] == "kubernetes.io/h2c" {
                "http2".to_owned()
            } else {
                text(&port["appProtocol"])
            },
        };
        Service {
            meta: Meta::read(object),
            kind: text(&spec["type"]),
            cluster_ip: text(&spec["clusterIP"]),
            selector: map(&spec["selector"], |_| true),
            ports: items(&spec["ports"])
                .iter()
                .filter(|port| is_tcp(port))
                .map(port)
                .collect(),
            publishes_unready: spec["publishNotReadyAddresses"] == true,
            external_ip: text(&spec["externalIPs"][0]),
            balancer_ip: text(&balancer["ip"]),
            balancer_host: text(&balancer["hostname"]),
        }
    }

    pub fn is_headless(&self) -> bool {
        self.cluster_ip == "None"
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
    /// The name and the uid of its Pod.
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
    pub fn read(object: &Value) -> EndpointSlice {
        let all = items(&object["endpoints"]);
        let endpoint = |endpoint: &Value| Endpoint {
            addresses: items(&endpoint["addresses"]).iter().map(text).collect(),
            pod: endpoint
                .get("targetRef")
                .filter(|target| target["kind"] == "Pod")
                .map(|pod| (text(&pod["name"]), text(&pod["uid"]))),
        };
        EndpointSlice {
            service: text(&object["metadata"]["labels"]["kubernetes.io/service-name"]),
            is_ipv6: object["addressType"] == "IPv6",
            endpoints: all.iter().map(endpoint).collect(),
            has_ready_endpoint: all
                .iter()
                .any(|endpoint| endpoint["conditions"]["ready"] == true),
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
    pub fn read(object: &Value, copied: &[String]) -> Node {
        let of_type = |kind: &str| {
            items(&object["status"]["addresses"])
                .iter()
                .find(|address| address["type"] == kind)
        };
        Node {
            labels: map(&object["metadata"]["labels"], |key| {
                copied.iter().any(|copied| copied == key)
            }),
            address: of_type("ExternalIP")
                .or_else(|| of_type("InternalIP"))
                .map(|address| text(&address["address"])),
        }
    }
}
