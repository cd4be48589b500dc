//! Converts a Service to its MeshServices, or to the MeshZoneAddress of a zone proxy.

use crate::{
    Draft, Event, Settings,
    membership::{Members, Standing},
    meshes::MeshSummary,
    objects::{EndpointSlice, Pod, Service, ServicePort},
};
use ikada_k8s_annotations::IS_HEADLESS_SERVICE;
use ikada_model::{Kind, Labels, labels, mesh::MeshServicesMode};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The labels of a Pod that the MeshService of a headless Service gets.
const POD_LABELS: [&str; 2] = [
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
];
/// With a dash and a hash, a name of this length is still a DNS label.
const MAX_POD_NAME: usize = 52;

/// A Service, and all that its conversion reads of the cluster.
pub(crate) struct Subject<'a> {
    pub settings: &'a Settings,
    pub service: &'a Service,
    /// Those with IPv4 addresses come first.
    pub slices: Vec<&'a EndpointSlice>,
    pub members: Members<'a>,
    pub node_address: Option<&'a str>,
    /// It is `None` if the mesh does not exist.
    pub mesh: Option<MeshSummary>,
}

/// The name of the MeshService of one Pod behind a headless Service. The hash is FNV-1a, with its
/// digits in the safe alphabet of Kubernetes.
pub(crate) fn headless_name(service: &str, namespace: &str, pod: &str) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let hashed = [
        service,
        namespace,
        if pod.len() > MAX_POD_NAME { pod } else { "" },
    ]
    .concat();
    let hash = hashed.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    let suffix: String = hash
        .to_string()
        .bytes()
        .map(|digit| char::from(ALPHABET[usize::from(digit) % ALPHABET.len()]))
        .collect();
    format!("{}-{suffix}", pod.get(..MAX_POD_NAME).unwrap_or(pod))
}

impl Subject<'_> {
    pub(crate) fn standing(&self) -> Standing {
        let mesh = self
            .mesh
            .filter(|_| self.service.zone_proxy_type().is_none());
        mesh.map_or(Standing::Outside, |mesh| self.members.standing(mesh))
    }

    pub(crate) fn convert(&self, events: &mut Vec<Event>) -> Vec<Draft> {
        let mesh = match (self.service.zone_proxy_type(), self.mesh) {
            (Some("ingress"), _) => return Vec::from_iter(self.zone_address(events)),
            (None, Some(mesh)) => mesh,
            _ => return Vec::new(),
        };
        events.extend(self.warnings(mesh));
        match self.standing() {
            Standing::Outside => Vec::new(),
            _ if mesh.mode == MeshServicesMode::Disabled => Vec::new(),
            _ if self.service.is_headless() => self.of_each_pod(),
            Standing::Bypassed => vec![self.of_cluster_ip()],
            Standing::Inside => {
                let vips = self.service.cluster_ips.clone();
                vec![self.of_cluster_ip().with_vips(vips)]
            }
        }
    }

    fn warnings(&self, mesh: MeshSummary) -> impl Iterator<Item = Event> {
        let members = &self.members;
        let mut all = Vec::new();
        if !members.with_sidecar.is_empty() && !members.is_exempt() {
            all = self.service.warnings(members, mesh, self.settings);
        }
        all.extend(
            members
                .warning(mesh)
                .map(|text| ("PodsWithoutSidecar", text)),
        );
        all.into_iter().map(|(reason, message)| Event {
            object: self.service.meta.reference("Service"),
            reason,
            message,
        })
    }

    fn mesh_service(
        &self,
        name: &str,
        own: &[(&str, &str)],
        selector: Value,
        ports: &[ServicePort],
    ) -> Draft {
        let meta = &self.service.meta;
        let mut all = Labels::clone(&meta.labels);
        let managed = [
            (labels::SERVICE_NAME, meta.name.as_str()),
            (labels::MANAGED_BY, labels::KUBERNETES_CONTROLLER),
        ];
        all.extend(
            own.iter()
                .chain(&managed)
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
        );
        let port = |port: &ServicePort| {
            let protocol = if port.app_protocol.is_empty() {
                "tcp"
            } else {
                port.app_protocol.as_str()
            };
            json!({
                "name": port.section(),
                "port": port.port,
                "targetPort": port.target,
                "appProtocol": protocol,
            })
        };
        let spec = json!({
            "selector": selector,
            "ports": ports.iter().map(port).collect::<Vec<_>>(),
        });
        Draft::new(
            Kind::MeshService,
            self.members.mesh,
            (&meta.namespace, name),
            all,
            spec,
        )
    }

    fn of_cluster_ip(&self) -> Draft {
        let service = self.service;
        let mut wanted = self.service.selector.clone();
        wanted.insert(labels::NAMESPACE.to_owned(), service.meta.namespace.clone());
        let selector = if self.settings.inbound_tags_disabled {
            json!({"dataplaneLabels": {"matchLabels": wanted}})
        } else {
            json!({"dataplaneTags": wanted})
        };
        let mut own = vec![(IS_HEADLESS_SERVICE.key, "false")];
        own.extend(service.balancing.labels());
        self.mesh_service(&service.meta.name, &own, selector, &service.ports)
            .owned_by(service.meta.reference("Service"))
    }

    /// A Pod without a sidecar gets none, so the calls to it pass through.
    fn of_each_pod(&self) -> Vec<Draft> {
        let pods = self.members.with_sidecar.iter();
        let pods: BTreeMap<&str, &Pod> = pods.map(|pod| (pod.meta.name.as_str(), *pod)).collect();
        let mut by_pod: BTreeMap<&str, (&Pod, Vec<String>)> = BTreeMap::new();
        for endpoint in self.slices.iter().flat_map(|slice| &slice.endpoints) {
            let named = endpoint.pod.as_ref();
            let Some(&pod) = named.and_then(|(name, _)| pods.get(name.as_str())) else {
                continue;
            };
            // Whoever may write an EndpointSlice could otherwise take the traffic to any address,
            // such as another Service's ClusterIP.
            let own = [&pod.address, &pod.second_address].into_iter();
            for address in own.filter(|own| endpoint.addresses.contains(own)) {
                let (_, addresses) = by_pod.entry(&pod.meta.name).or_insert((pod, Vec::new()));
                if !addresses.contains(address) {
                    addresses.push(address.clone());
                }
            }
        }
        let drafts = by_pod.into_values();
        drafts
            .map(|(pod, addresses)| self.of_pod(pod).with_vips(addresses))
            .collect()
    }

    fn of_pod(&self, pod: &Pod) -> Draft {
        let meta = &self.service.meta;
        let name = &pod.meta.name;
        let of_pod = POD_LABELS
            .into_iter()
            .filter_map(|key| Some((key, pod.meta.label(key)?)));
        let own: Vec<_> = of_pod.chain([(IS_HEADLESS_SERVICE.key, "true")]).collect();
        let selector = json!({"dataplaneRef": {"name": format!("{name}.{}", meta.namespace)}});
        self.mesh_service(
            &headless_name(&meta.name, &meta.namespace, name),
            &own,
            selector,
            &self.service.dialed_ports(pod),
        )
        .owned_by(pod.meta.reference("Pod"))
    }

    fn zone_address(&self, events: &mut Vec<Event>) -> Option<Draft> {
        let service = self.service;
        let meta = &self.service.meta;
        if !self.slices.iter().any(|slice| slice.has_ready_endpoint) {
            return None;
        }
        let external = service
            .ports
            .first()
            .filter(|_| !service.external_ip.is_empty())
            .map(|port| (service.external_ip.as_str(), port.port));
        let Some((address, port)) =
            external.or_else(|| service.public_address(true, self.node_address))
        else {
            let message = "other zones cannot reach this zone ingress: its Service needs a load \
                           balancer's address, a NodePort or externalIPs"
                .into();
            events.push(Event {
                object: meta.reference("Service"),
                reason: "NoPublicAddress",
                message,
            });
            return None;
        };
        let spec = json!({"address": address, "port": port});
        Some(
            Draft::new(
                Kind::MeshZoneAddress,
                self.members.mesh,
                (&meta.namespace, &meta.name),
                Draft::managed(),
                spec,
            )
            .owned_by(meta.reference("Service")),
        )
    }
}
