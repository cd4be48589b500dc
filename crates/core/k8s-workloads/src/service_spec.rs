//! Reads every field of a Service, and warns of those that mean something else in the mesh.

use crate::{
    Settings,
    membership::Members,
    meshes::MeshSummary,
    objects::{Meta, Pod, Service, ServicePort, is_tcp, or_empty},
};
use ikada_k8s_annotations::StringMap;
use ikada_model::{
    forwarding::SOURCE_V4,
    labels::{self, NODE_HOSTNAME, NODE_ZONE},
    mesh::MeshServicesMode,
};
use k8s_openapi::api::core::v1;

const TOPOLOGY_ANNOTATIONS: [&str; 2] = [
    "service.kubernetes.io/topology-mode",
    "service.kubernetes.io/topology-aware-hints",
];
/// The API server writes this if a Service with affinity has no timeout.
const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;
const IGNORED: &str = "IgnoredServiceField";

/// How a Service wants its clients to choose a Pod.
#[derive(Debug, PartialEq)]
pub(crate) struct Balancing {
    has_affinity: bool,
    has_own_timeout: bool,
    /// `internalTrafficPolicy` is `Local`.
    is_local: bool,
    distribution: Option<String>,
    topology_annotation: Option<&'static str>,
}

impl Balancing {
    /// The value of [`labels::TRAFFIC_DISTRIBUTION`], and the label of Nodes that it needs.
    fn nearby(&self) -> Option<(&'static str, &'static str)> {
        match self.distribution.as_deref() {
            _ if self.is_local => Some(("Local", NODE_HOSTNAME)),
            Some("PreferSameNode") => Some(("PreferSameNode", NODE_HOSTNAME)),
            Some("PreferSameZone" | "PreferClose") => Some(("PreferSameZone", NODE_ZONE)),
            _ => None,
        }
    }

    /// The labels by which the MeshService tells it to sidecars.
    pub fn labels(&self) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        let affinity = (labels::SESSION_AFFINITY, "ClientIP");
        let nearby = self
            .nearby()
            .map(|(value, _)| (labels::TRAFFIC_DISTRIBUTION, value));
        nearby
            .into_iter()
            .chain(self.has_affinity.then_some(affinity))
    }

    /// Each field that sidecars do not follow, with the reason.
    fn ignored(&self, mode: MeshServicesMode, settings: &Settings) -> Vec<(&'static str, String)> {
        let mut all = Vec::new();
        let of_nearby = if self.is_local {
            "internalTrafficPolicy"
        } else {
            "trafficDistribution"
        };
        if !has_mesh_service_outbounds(mode) {
            all.extend(
                self.has_affinity
                    .then(|| ("sessionAffinity", NEEDS_EXCLUSIVE.to_owned())),
            );
            all.extend(
                self.nearby()
                    .map(|_| (of_nearby, NEEDS_EXCLUSIVE.to_owned())),
            );
        } else if let Some((_, label)) = self.nearby()
            && !settings.node_labels_to_copy.iter().any(|it| it == label)
        {
            let why = format!("Add {label} to runtime.kubernetes.injector.nodeLabelsToCopy");
            all.push((of_nearby, why));
        }
        if let (Some(value), None) = (&self.distribution, self.nearby()) {
            all.push((
                "trafficDistribution",
                format!("Its value {value:?} is unknown"),
            ));
        }
        if self.has_affinity && self.has_own_timeout {
            let why = "A client's affinity does not expire";
            all.push(("sessionAffinityConfig", why.to_owned()));
        }
        if let Some(annotation) = self.topology_annotation {
            let why = "Set trafficDistribution: PreferSameZone in its place";
            all.push((annotation, why.to_owned()));
        }
        all
    }
}

const NEEDS_EXCLUSIVE: &str = "It needs a Mesh with meshServices.mode: Exclusive";

fn has_mesh_service_outbounds(mode: MeshServicesMode) -> bool {
    matches!(
        mode,
        MeshServicesMode::Exclusive | MeshServicesMode::Everywhere
    )
}

impl Service {
    pub fn read(service: &v1::Service) -> Service {
        // This pattern has no `..`, so a field that Kubernetes adds does not compile.
        let v1::ServiceSpec {
            cluster_ip,
            cluster_ips,
            external_ips,
            external_traffic_policy,
            internal_traffic_policy,
            ip_families,
            ports,
            publish_not_ready_addresses,
            selector,
            session_affinity,
            session_affinity_config,
            traffic_distribution,
            type_,
            // The cluster's DNS answers with this name, which may be that of another Service.
            external_name: _,
            // The API server turns it into `ipFamilies` and `clusterIPs`.
            ip_family_policy: _,
            // These act before a connection reaches a Pod.
            allocate_load_balancer_node_ports: _,
            health_check_node_port: _,
            load_balancer_class: _,
            load_balancer_ip: _,
            load_balancer_source_ranges: _,
        } = service.spec.clone().unwrap_or_default();
        let balancer = service
            .status
            .as_ref()
            .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref()?.first())
            .cloned()
            .unwrap_or_default();
        let mut cluster_ips = cluster_ips.unwrap_or_else(|| Vec::from_iter(cluster_ip));
        cluster_ips.retain(|ip| !ip.is_empty());
        let (tcp, others): (Vec<_>, Vec<_>) = ports
            .iter()
            .flatten()
            .partition(|port| is_tcp(&port.protocol));
        let other_port =
            |port: &v1::ServicePort| format!("{}/{}", port.port, or_empty(&port.protocol));
        let timeout = session_affinity_config.and_then(|config| config.client_ip?.timeout_seconds);
        let is_automatic = |key: &&str| {
            let value = service.metadata.annotations.value(key);
            value.is_some_and(|value| value.eq_ignore_ascii_case("auto"))
        };
        Service {
            meta: Meta::read(&service.metadata),
            kind: type_.unwrap_or_default(),
            cluster_ips,
            is_dual_stack: ip_families.is_some_and(|families| families.len() > 1),
            selector: selector.unwrap_or_default(),
            ports: tcp.into_iter().map(ServicePort::read).collect(),
            other_ports: others.into_iter().map(other_port).collect(),
            publishes_unready: publish_not_ready_addresses == Some(true),
            balancing: Balancing {
                has_affinity: session_affinity.as_deref() == Some("ClientIP"),
                has_own_timeout: timeout.is_some_and(|it| it != DEFAULT_AFFINITY_SECONDS),
                is_local: internal_traffic_policy.as_deref() == Some("Local"),
                distribution: traffic_distribution,
                topology_annotation: TOPOLOGY_ANNOTATIONS.into_iter().find(is_automatic),
            },
            keeps_client_address: external_traffic_policy.as_deref() == Some("Local"),
            external_ip: external_ips
                .into_iter()
                .flatten()
                .next()
                .unwrap_or_default(),
            balancer_ip: balancer.ip.unwrap_or_default(),
            balancer_host: balancer.hostname.unwrap_or_default(),
        }
    }

    /// The reason and the text of each Event that its fields deserve, once Pods have sidecars.
    pub(crate) fn warnings(
        &self,
        members: &Members<'_>,
        mesh: MeshSummary,
        settings: &Settings,
    ) -> Vec<(&'static str, String)> {
        let mut ignored = Vec::new();
        if !self.is_headless() {
            ignored = self.balancing.ignored(mesh.mode, settings);
        } else if self.is_dual_stack && !has_mesh_service_outbounds(mesh.mode) {
            ignored.push(("the second of its ipFamilies", NEEDS_EXCLUSIVE.to_owned()));
        }
        let mut all = Vec::new();
        for (field, why) in ignored {
            all.push((
                IGNORED,
                format!("clients with a sidecar ignore {field}. {why}"),
            ));
        }
        if self.keeps_client_address {
            let message = format!(
                "externalTrafficPolicy: Local cannot keep the client's address, because a sidecar \
                 connects to its application from {SOURCE_V4}"
            );
            all.push((IGNORED, message));
        }
        let by_type = ["NodePort", "LoadBalancer"].contains(&self.kind.as_str());
        let entries = [
            by_type.then(|| format!("type: {}", self.kind)),
            (!self.external_ip.is_empty()).then(|| "externalIPs".to_owned()),
        ];
        for entry in entries.into_iter().flatten().filter(|_| mesh.is_strict) {
            let message = format!(
                "the calls that {entry} lets in have no mTLS, so a strict sidecar rejects them. Let \
                 them in by a gateway, or by a MeshTLS with mode: Permissive for these Pods"
            );
            all.push(("PlainTextRejected", message));
        }
        let has_no_port = |pod: &&Pod| self.ports_of(pod).is_empty();
        let lists_no_port = self.ports.is_empty() && self.other_ports.is_empty();
        if mesh.is_strict && lists_no_port && members.with_sidecar.iter().any(has_no_port) {
            let message = "neither the Service nor its Pod declares a TCP port, so a strict \
                           sidecar rejects all calls. Add ports, or a containerPort";
            all.push(("PlainTextRejected", message.to_owned()));
        }
        if mesh.has_mtls && !self.other_ports.is_empty() {
            let message = format!(
                "sidecars carry only TCP, so the ports {} work without mTLS and policies",
                self.other_ports.join(", ")
            );
            all.push(("PortsOutsideMesh", message));
        }
        all
    }
}
