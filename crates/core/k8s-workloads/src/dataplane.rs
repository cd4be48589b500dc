//! Converts a Pod to the resource of its proxy.

use crate::{
    Draft, Event, Settings, annotations,
    annotations::is_on,
    inbounds,
    objects::{GATEWAY, Owner, Pod, Service, ZONE_PROXY_TYPE},
};
use ikada_model::{Kind, Labels, ProxyKind, Tags, labels, mesh::MeshServicesMode};
use serde_json::{Value, json};

/// A Pod, and all that its conversion reads of the cluster.
pub(crate) struct Subject<'a> {
    pub settings: &'a Settings,
    pub pod: &'a Pod,
    pub services: Vec<&'a Service>,
    /// What stands for the Pod if it has no Service.
    pub owner: Owner,
    pub node_labels: Option<&'a Labels>,
    /// The address at which a NodePort is reached.
    pub node_address: Option<&'a str>,
    pub mesh: &'a str,
    /// It is `None` if the mesh does not exist.
    pub mode: Option<MeshServicesMode>,
}

impl Pod {
    fn is_builtin_gateway(&self) -> bool {
        self.meta.annotation(GATEWAY) == Some("builtin")
    }

    /// The type of the proxy that runs in it now.
    pub(crate) fn proxy_kind(&self) -> Option<ProxyKind> {
        let has = |key: &str| is_on(self.meta.annotation(key));
        let kinds = [
            (self.is_builtin_gateway(), ProxyKind::Dataplane),
            (has("kuma.io/ingress"), ProxyKind::Ingress),
            (has("kuma.io/egress"), ProxyKind::Egress),
            (has("kuma.io/sidecar-injected"), ProxyKind::Dataplane),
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
    ) -> Result<Draft, String> {
        let pod = self.pod;
        let mut all = Labels::clone(&self.pod.meta.labels);
        // Identities and permissions rely on these two.
        all.retain(|key, _| key != labels::SERVICE_ACCOUNT && key != labels::WORKLOAD);
        let mut set = |key: &str, value: &str| {
            all.extend((!value.is_empty()).then(|| (key.to_owned(), value.to_owned())))
        };
        set(labels::SERVICE_ACCOUNT, &pod.service_account);
        let spec = match kind {
            ProxyKind::Dataplane if self.mode.is_none() => {
                return Err(format!("mesh {:?} does not exist", self.mesh));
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
                } else if self.mode != Some(MeshServicesMode::Exclusive) {
                    for service in &self.services {
                        set(
                            &format!("{}{}", labels::CLUSTER_IP_PREFIX, service.meta.name),
                            &service.cluster_ip.replace(':', "-"),
                        );
                    }
                }
                self.sidecar(events)?
            }
            ProxyKind::Ingress => self.zone_ingress()?,
            ProxyKind::Egress => self.zone_egress()?,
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

    fn builtin_gateway(&self) -> Result<Value, String> {
        let text = self
            .pod
            .meta
            .annotation("kuma.io/tags")
            .ok_or("a builtin gateway needs the annotation kuma.io/tags")?;
        let mut tags: Tags = serde_json::from_str(text).map_err(|e| {
            format!("the annotation kuma.io/tags is not a JSON object of strings: {e}")
        })?;
        // The tags become the proxy's identity, so they cannot name another namespace.
        let namespace = &self.pod.meta.namespace;
        let is_own_service = tags
            .get(labels::TAG_SERVICE)
            .is_some_and(|service| service.ends_with(&format!("_{namespace}_svc")));
        if !is_own_service
            || tags
                .get(labels::NAMESPACE)
                .is_some_and(|named| named != namespace)
        {
            return Err(format!(
                "the tags of a builtin gateway must have kuma.io/service: NAME_{namespace}_svc, \
                 and no other namespace"
            ));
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
                "admin": annotations::admin(&self.pod.meta)?,
            },
        }))
    }

    fn delegated_gateway(&self, kind: &str) -> Result<Value, String> {
        match kind {
            "provided" if self.owner.0 == "Deployment" => Ok(json!({
                "tags": {
                    "kuma.io/service-name": format!(
                        "{}_{}_svc",
                        self.owner.1,
                        self.pod.meta.namespace
                    ),
                },
            })),
            _ if kind == "provided" || is_on(Some(kind)) => {
                let mut tags = self
                    .inbounds(&self.services)
                    .into_iter()
                    .next()
                    .map(|first| first.tags)
                    .unwrap_or_default();
                tags.retain(|key, value| key != labels::TAG_PROTOCOL || value == "tcp");
                Ok(json!({"tags": tags}))
            }
            other => Err(format!("invalid delegated gateway type '{other}'")),
        }
    }

    fn sidecar(&self, events: &mut Vec<Event>) -> Result<Value, String> {
        let pod = self.pod;
        let is_exclusive = self.mode == Some(MeshServicesMode::Exclusive);
        let mut networking = json!({
            "address": pod.address,
            "transparentProxying": annotations::transparent_proxying(&pod.meta)?,
            "admin": annotations::admin(&pod.meta)?,
        });
        if let Some(kind) = pod
            .meta
            .annotation(GATEWAY)
            .filter(|kind| !["disabled", "false", "no"].contains(kind))
        {
            networking["gateway"] = self.delegated_gateway(kind)?;
        } else {
            let (of_zone_proxy, others): (Vec<&Service>, Vec<&Service>) = self
                .services
                .iter()
                .copied()
                .partition(|service| service.meta.label(ZONE_PROXY_TYPE).is_some());
            let listeners = if is_exclusive {
                inbounds::listeners(pod, &of_zone_proxy)?
            } else {
                Vec::new()
            };
            if !is_exclusive && !of_zone_proxy.is_empty() {
                let message = format!(
                    "the Pod is no zone proxy, because mesh {:?} does not have meshServices.mode: \
                     Exclusive",
                    self.mesh
                );
                events.push(Event {
                    object: pod.meta.reference("Pod"),
                    reason: "ZoneProxyListenersSkipped",
                    message,
                });
            }
            if !others.is_empty() || of_zone_proxy.is_empty() {
                let all = self.inbounds(&others);
                let all = if is_exclusive && self.settings.inbound_tags_disabled {
                    inbounds::one_for_each_port(all)
                } else {
                    all
                };
                networking["inbound"] = all.iter().map(inbounds::Inbound::to_json).collect();
            } else if !listeners.is_empty()
                && networking["transparentProxying"]["reachableBackends"].is_null()
            {
                networking["transparentProxying"]["reachableBackends"] = json!({});
            }
            networking["listeners"] = listeners.into();
        }
        Ok(json!({
            "networking": networking,
            "metrics": annotations::metrics(&pod.meta)?,
            "probes": annotations::probes(pod)?,
        }))
    }
}
