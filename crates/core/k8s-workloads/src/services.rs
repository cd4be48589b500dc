//! Converts a Service to its MeshServices, or to the MeshZoneAddress of a zone proxy.

use crate::{
    Draft, Event, ObjectRef, Settings,
    objects::{EndpointSlice, Pod, Service, ServicePort},
};
use ikada_k8s_annotations::{GATEWAY, IGNORE, IS_HEADLESS_SERVICE, MESH, gateway_kind};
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
    pub pods: &'a BTreeMap<String, Pod>,
    pub namespace_is_injected: bool,
    pub node_address: Option<&'a str>,
    pub mesh: &'a str,
    pub mode: Option<MeshServicesMode>,
}

/// What the conversion of a Service reads of a Pod among its endpoints.
#[derive(PartialEq)]
pub(crate) struct AsEndpoint<'a> {
    is_gateway: bool,
    labels: [Option<&'a str>; 2],
    uid: &'a str,
    /// A Pod that has ended has none.
    addresses: Option<[&'a String; 2]>,
}

impl Pod {
    pub(crate) fn as_endpoint(&self) -> AsEndpoint<'_> {
        AsEndpoint {
            is_gateway: gateway_kind(&self.meta.annotations).is_some(),
            labels: POD_LABELS.map(|key| self.meta.label(key)),
            uid: &self.meta.uid,
            addresses: (!self.has_ended).then_some([&self.address, &self.second_address]),
        }
    }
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
    pub(crate) fn convert(&self, events: &mut Vec<Event>) -> Vec<Draft> {
        match self.service.zone_proxy_type() {
            Some("ingress") => Vec::from_iter(self.zone_address(events)),
            None if self.is_in_mesh() && self.service.is_headless() => self.of_each_pod(),
            None if self.is_in_mesh() => vec![self.of_cluster_ip()],
            _ => Vec::new(),
        }
    }

    fn is_in_mesh(&self) -> bool {
        let service = self.service;
        let meta = &self.service.meta;
        let first_pod = self.slices.iter().flat_map(|slice| slice.pods()).next();
        let is_gateway = GATEWAY.is_set(&meta.annotations)
            || first_pod
                .and_then(|(name, _)| self.pods.get(name))
                .is_some_and(|p| p.as_endpoint().is_gateway);
        // A MeshService would take the traffic to these endpoints, such as the API server, and have
        // no Dataplane to send it to.
        let leads_outside = service.selector.is_empty()
            && first_pod.is_none()
            && self.slices.iter().any(|slice| !slice.endpoints.is_empty());
        let is_ignored = matches!(IGNORE.get(&meta.annotations), Ok(Some(true)));
        (self.namespace_is_injected || MESH.is_set(&meta.labels))
            && self
                .mode
                .is_some_and(|mode| mode != MeshServicesMode::Disabled)
            && !(is_ignored || is_gateway || leads_outside || service.cluster_ip.is_empty())
    }

    fn mesh_service(&self, name: &str, own: &[(&str, &str)], selector: Value) -> Draft {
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
            "ports": self.service.ports.iter().map(port).collect::<Vec<_>>(),
        });
        Draft::new(
            Kind::MeshService,
            self.mesh,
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
        let draft = self.mesh_service(
            &service.meta.name,
            &[(IS_HEADLESS_SERVICE.key, "false")],
            selector,
        );
        draft
            .with_vips(vec![service.cluster_ip.clone()])
            .owned_by(service.meta.reference("Service"))
    }

    fn of_each_pod(&self) -> Vec<Draft> {
        let meta = &self.service.meta;
        let mut by_pod = BTreeMap::new();
        for endpoint in self.slices.iter().flat_map(|slice| &slice.endpoints) {
            let Some((name, pod)) = endpoint
                .pod
                .as_ref()
                .and_then(|(name, _)| Some((name, self.pods.get(name)?.as_endpoint())))
            else {
                continue;
            };
            // Whoever may write an EndpointSlice could otherwise take the traffic to any address,
            // such as another Service's ClusterIP.
            if let Some(address) = pod
                .addresses
                .into_iter()
                .flatten()
                .find(|own| endpoint.addresses.contains(own))
            {
                by_pod.entry(name).or_insert((pod, address));
            }
        }
        let mut all = Vec::new();
        for (name, (pod, address)) in by_pod {
            let of_pod = POD_LABELS
                .into_iter()
                .zip(pod.labels)
                .filter_map(|(key, value)| Some((key, value?)));
            let own: Vec<_> = of_pod.chain([(IS_HEADLESS_SERVICE.key, "true")]).collect();
            let selector = json!({"dataplaneRef": {"name": format!("{name}.{}", meta.namespace)}});
            let owner = ObjectRef {
                kind: "Pod",
                namespace: meta.namespace.clone(),
                name: name.clone(),
                uid: pod.uid.to_owned(),
            };
            all.push(
                self.mesh_service(
                    &headless_name(&meta.name, &meta.namespace, name),
                    &own,
                    selector,
                )
                .with_vips(vec![address.clone()])
                .owned_by(owner),
            );
        }
        all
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
                self.mesh,
                (&meta.namespace, &meta.name),
                Draft::managed(),
                spec,
            )
            .owned_by(meta.reference("Service")),
        )
    }
}
