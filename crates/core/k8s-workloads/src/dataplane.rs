//! Converts a Pod to the resource of its proxy.

use crate::{
    ConversionError, Draft, Event, Settings,
    annotated::{self, AnnotatedParts, TransparentProxying},
    cache::SwitchedService,
    inbounds::{self, Inbound},
    objects::{Owner, Pod, Service},
};
use ikada_k8s_annotations::{EGRESS, INGRESS, INJECTED, TAGS, gateway_kind, values::GatewayKind};
use ikada_model::{Kind, Labels, ProxyKind, ident, labels, mesh::MeshServicesMode};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A Pod, and all that its conversion reads of the cluster.
pub(crate) struct Subject<'a> {
    pub settings: &'a Settings,
    pub pod: &'a Pod,
    pub services: Vec<&'a Service>,
    /// Those of them that it joins or leaves.
    pub switched: Vec<SwitchedService<'a>>,
    /// The names of the Services whose calls pass through.
    pub bypassed: &'a BTreeSet<String>,
    /// What stands for the Pod if it has no Service.
    pub owner: Owner,
    pub node_labels: Option<&'a Labels>,
    /// The address at which a NodePort is reached.
    pub node_address: Option<&'a str>,
    pub mesh: &'a str,
    /// It is `None` if the mesh does not exist.
    pub mode: Option<MeshServicesMode>,
    /// The mesh has Ikada's mode.
    pub is_ikada: bool,
    /// For a zone proxy, the ready Pods of its kind.
    pub ready_peers: Vec<&'a Pod>,
    /// A sidecar gets no [`AnnotatedParts`].
    pub skips_annotations: bool,
}

impl Pod {
    fn is_builtin_gateway(&self) -> bool {
        gateway_kind(&self.meta.annotations) == Some(GatewayKind::Builtin)
    }

    /// The type of the proxy that runs in it now.
    pub(crate) fn proxy_kind(&self) -> Option<ProxyKind> {
        let annotations = &self.meta.annotations;
        let kinds = [
            (self.is_builtin_gateway(), ProxyKind::Dataplane),
            (INGRESS.is_on(annotations), ProxyKind::Ingress),
            (EGRESS.is_on(annotations), ProxyKind::Egress),
            (INJECTED.is_on(annotations), ProxyKind::Dataplane),
        ];
        kinds
            .into_iter()
            .find(|(is, _)| *is && !self.address.is_empty() && !self.has_ended)
            .map(|(_, kind)| kind)
    }
}

impl Subject<'_> {
    /// The resource of the proxy. `events` gets what is left out of it.
    pub(crate) fn convert(
        &self,
        kind: ProxyKind,
        events: &mut Vec<Event>,
    ) -> Result<Draft, ConversionError> {
        let pod = self.pod;
        let mut all = Labels::clone(&self.pod.meta.labels);
        all.remove(labels::WORKLOAD);
        // A global that lacks a proxy takes its service for down.
        all.remove(labels::KDS_SYNC);
        let mut set = |key: &str, value: &str| {
            all.extend((!value.is_empty()).then(|| (key.to_owned(), value.to_owned())))
        };
        set(labels::SERVICE_ACCOUNT, &pod.service_account);
        let spec = match kind {
            ProxyKind::Dataplane if self.mode.is_none() => {
                return Err(ConversionError::MeshNotFound(self.mesh.to_owned()));
            }
            ProxyKind::Dataplane if pod.is_builtin_gateway() => self.builtin_gateway()?,
            ProxyKind::Dataplane => {
                let named = self
                    .settings
                    .workload_labels
                    .iter()
                    .filter_map(|key| pod.meta.label(key))
                    .find(|name| !name.is_empty());
                set(labels::WORKLOAD, named.unwrap_or(&pod.service_account));
                if self.settings.inbound_tags_disabled {
                    self.node_labels
                        .into_iter()
                        .flatten()
                        .for_each(|(key, value)| set(key, value));
                } else if !self.is_exclusive() {
                    let services = self.services.iter();
                    for service in services.filter(|it| !self.bypassed.contains(&it.meta.name)) {
                        set(
                            &format!("{}{}", labels::CLUSTER_IP_PREFIX, service.meta.name),
                            &service.cluster_ips.join("_").replace(':', "-"),
                        );
                    }
                }
                for switched in &self.switched {
                    let name = &switched.service.meta.name;
                    set(&format!("{}{name}", labels::SWITCHING_PREFIX), "true");
                }
                // As in kube-proxy, it gets the calls of a Service that has no ready Pod.
                if pod.is_terminating && !pod.is_unready && !pod.sidecar_is_unready {
                    set(labels::NOT_READY, labels::TERMINATING);
                }
                self.sidecar(&mut all, events)?
            }
            ProxyKind::Ingress => self.zone_ingress()?,
            ProxyKind::Egress => {
                // The proxy needs its resource to become ready, and while it drains.
                if pod.is_terminating {
                    set(labels::NOT_READY, labels::TERMINATING);
                } else if pod.is_unready {
                    set(labels::NOT_READY, "true");
                }
                self.zone_egress()?
            }
        };
        let kind: Kind = kind.resource();
        Ok(Draft::new(
            kind,
            self.mesh,
            (&pod.meta.namespace, &pod.meta.name),
            all,
            spec,
        )
        .owned_by(pod.meta.reference("Pod")))
    }

    fn builtin_gateway(&self) -> Result<Value, ConversionError> {
        let mut tags = TAGS
            .get(&self.pod.meta.annotations)?
            .ok_or(ConversionError::NoGatewayTags)?;
        // The tags become the proxy's identity, so they cannot name another namespace.
        let namespace = &self.pod.meta.namespace;
        let is_own_service = tags
            .get(labels::TAG_SERVICE)
            .and_then(|service| service.strip_suffix(&format!("_{namespace}_svc")))
            .is_some_and(ident::is_rfc1123_subdomain);
        if !is_own_service
            || tags
                .get(labels::NAMESPACE)
                .is_some_and(|named| named != namespace)
        {
            return Err(ConversionError::ForeignGatewayTags {
                namespace: namespace.clone(),
            });
        }

        // Kuma will remove the namespace, which renames the gateway's clusters. Only Ikada can do
        // that without failing calls.
        let kumas = &self.settings.kumas_service;
        let dials_kuma = kumas.is_some() && self.pod.dialed_service == *kumas;
        let has_namespace = !dials_kuma || tags.contains_key(labels::NAMESPACE);
        tags.retain(|name, value| inbounds::is_free_tag(name, value));
        if has_namespace {
            tags.insert(labels::NAMESPACE.to_owned(), namespace.clone());
        }
        tags.insert(
            labels::ZONE.to_owned(),
            self.settings.zone_name().to_owned(),
        );
        let gateway = json!({"type": "BUILTIN", "tags": tags});
        Ok(json!({
            "networking": {
                "address": self.pod.address,
                "gateway": gateway,
                "admin": annotated::admin(self.pod)?,
            },
        }))
    }

    fn delegated_gateway(&self, kind: GatewayKind<'_>) -> Result<Value, ConversionError> {
        match kind {
            GatewayKind::Unknown(kind) => Err(ConversionError::InvalidGatewayType(kind.to_owned())),
            GatewayKind::Provided if self.owner.kind == "Deployment" => {
                let name = format!("{}_{}_svc", self.owner.name, self.pod.meta.namespace);
                Ok(json!({"tags": {"kuma.io/service-name": name}}))
            }
            _ => {
                let first = self.inbounds(&self.services).into_iter().next();
                let mut tags = first.map(|first| first.tags).unwrap_or_default();
                tags.retain(|key, value| key != labels::TAG_PROTOCOL || value == "tcp");
                Ok(json!({"tags": tags}))
            }
        }
    }

    fn is_exclusive(&self) -> bool {
        self.mode == Some(MeshServicesMode::Exclusive)
    }

    fn zone_proxy_listeners(
        &self,
        services: &[&Service],
        events: &mut Vec<Event>,
    ) -> Result<Vec<Value>, ConversionError> {
        if self.is_exclusive() {
            return inbounds::listeners(self.pod, services);
        }
        if !services.is_empty() {
            let message = format!(
                "the Pod is no zone proxy, because mesh {:?} does not have meshServices.mode: \
                 Exclusive",
                self.mesh
            );
            events.push(Event {
                object: self.pod.meta.reference("Pod"),
                reason: "ZoneProxyListenersSkipped",
                message,
            });
        }
        Ok(Vec::new())
    }

    fn sidecar(
        &self,
        labels: &mut Labels,
        events: &mut Vec<Event>,
    ) -> Result<Value, ConversionError> {
        let pod = self.pod;
        let mut annotated = if self.skips_annotations {
            AnnotatedParts::default()
        } else {
            AnnotatedParts::read(pod)?
        };
        let mut gateway = None;
        let mut inbounds = Vec::new();
        let mut listeners = Vec::new();
        if let Some(kind) = gateway_kind(&pod.meta.annotations) {
            gateway = Some(self.delegated_gateway(kind)?);
        } else {
            let (of_zone_proxy, others): (Vec<&Service>, Vec<&Service>) = self
                .services
                .iter()
                .copied()
                .partition(|service| service.zone_proxy_type().is_some());
            listeners = self.zone_proxy_listeners(&of_zone_proxy, events)?;
            if !others.is_empty() || of_zone_proxy.is_empty() {
                inbounds = self.inbounds(&others);
            } else if !listeners.is_empty() {
                // A Pod that is only a zone proxy needs no outbounds.
                annotated
                    .proxying
                    .reachable_backends
                    .get_or_insert_default();
            }
        }
        if self.is_exclusive() && self.settings.inbound_tags_disabled {
            inbounds = inbounds::one_for_each_port(inbounds);
        }
        if self.is_ikada && !inbounds.is_empty() {
            pod.label_addresses(inbounds.iter().map(|inbound| inbound.port), labels);
        }
        let proxying = Some(annotated.proxying).filter(|it| *it != TransparentProxying::default());
        Ok(json!({
            "networking": {
                "address": pod.address,
                "transparentProxying": proxying,
                "admin": annotated.admin,
                "gateway": gateway,
                "inbound": Vec::from_iter(inbounds.iter().map(Inbound::to_json)),
                "listeners": listeners,
            },
            "metrics": annotated.metrics,
            "probes": annotated.probes,
        }))
    }
}
