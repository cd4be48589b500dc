//! The inbounds and the zone proxy listeners that a Pod has because of its Services.

use crate::{
    ConversionError,
    dataplane::Subject,
    objects::{Container, Pod, Service, ServicePort},
};
use ikada_k8s_annotations::service_protocol;
use ikada_model::{
    Tags,
    dataplane::State,
    ident,
    labels::{self, Setter},
    mesh_service::TargetPort,
    protocol,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, btree_map::Entry};

/// The port of the inbound of a Pod that has no Service.
const NO_PORT: u32 = 49151;

pub(crate) struct Inbound {
    pub port: u32,
    name: String,
    protocol: String,
    state: State,
    pub tags: Tags,
}

/// The field `state`, which is absent for the default.
fn state_field(state: State) -> Option<&'static str> {
    match state {
        State::Ready => None,
        State::NotReady => Some("NotReady"),
        State::Ignored => Some("Ignored"),
    }
}

impl Inbound {
    pub fn to_json(&self) -> Value {
        json!({
            "port": self.port,
            "name": Some(&self.name).filter(|name| !name.is_empty()),
            "protocol": self.protocol,
            "state": state_field(self.state),
            "health": {"ready": (self.state == State::Ready).then_some(true)},
            "tags": Some(&self.tags).filter(|tags| !tags.is_empty()),
        })
    }
}

/// The number of the Pod's port behind a port of a Service, with its name and its container if one
/// declares it. It is `None` for a name that no container has.
fn find_port<'a>(
    pod: &'a Pod,
    port: &ServicePort,
) -> Option<(u32, Option<(&'a String, &'a Container)>)> {
    let mut declared = pod.containers.iter().flat_map(|container| {
        container
            .ports
            .iter()
            .map(move |(name, number)| (*number, Some((name, container))))
    });
    match &port.target {
        TargetPort::Number(wanted) => declared
            .find(|(number, _)| number == wanted)
            .or(Some((*wanted, None))),
        TargetPort::Name(wanted) => {
            declared.find(|(_, found)| found.is_some_and(|(name, _)| name == wanted))
        }
    }
}

pub(crate) fn target_number(pod: &Pod, port: &ServicePort) -> Option<u32> {
    find_port(pod, port).map(|(number, _)| number)
}

/// Whether a port of a Service leads to the Pod, as its EndpointSlice says. A sidecar that is not
/// ready could not take the call.
pub(crate) fn is_ready(pod: &Pod, service: &Service, port: &ServicePort) -> bool {
    let Some((_, found)) = find_port(pod, port) else {
        return false;
    };
    let is_unready = pod.is_unready
        || pod.is_terminating
        || found.is_some_and(|(_, container)| container.is_unready);
    !pod.sidecar_is_unready && (service.publishes_unready || !is_unready)
}

/// The number, the name and the state of the Pod's port behind a port of a Service.
fn target(pod: &Pod, service: &Service, port: &ServicePort) -> Option<(u32, String, State)> {
    let (number, found) = find_port(pod, port)?;
    let name = found.map(|(name, _)| name.clone()).unwrap_or_default();
    let state = if is_ready(pod, service, port) {
        State::Ready
    } else {
        State::NotReady
    };
    Some((number, name, state))
}

fn declared_protocol(service: &Service, port: &ServicePort) -> Option<String> {
    let known = Some(port.app_protocol.as_str()).filter(|it| protocol::is_known(it));
    let annotated = service_protocol(&service.meta.annotations, port.port);
    known.or(annotated).map(str::to_lowercase)
}

/// Whether a Pod may choose this tag. Tags become names in its certificate.
pub(crate) fn is_free_tag(name: &str, value: &str) -> bool {
    name != labels::WORKLOAD && Setter::of(name, value) == Setter::Writer
}

impl Subject<'_> {
    /// The Pod's own labels, under the tags that the control plane sets.
    fn tags(&self, own: &[(&str, &str)]) -> Tags {
        if self.settings.inbound_tags_disabled {
            return Tags::new();
        }
        let of_pod = self.pod.meta.labels.iter().filter(|(key, value)| {
            !key.contains("kuma.io/") && is_free_tag(key, value) && !value.is_empty()
        });
        let mut tags: Tags = of_pod
            .chain(self.node_labels.into_iter().flatten())
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        let place = [
            (labels::NAMESPACE, self.pod.meta.namespace.as_str()),
            (labels::ZONE, self.settings.zone_name()),
        ];
        tags.extend(
            own.iter()
                .chain(&place)
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
        );
        tags
    }

    /// The protocol that any of these Services declares for each port of the Pod.
    ///
    /// The inbounds of one port share a listener. Sidecars send HTTP as HTTP/2, so a Service that
    /// declares nothing must not turn the listener of another one into TCP.
    fn protocols(&self, services: &[&Service]) -> BTreeMap<u32, String> {
        let of_services = services.iter().flat_map(|service| {
            service.ports.iter().filter_map(|port| {
                let protocol = declared_protocol(service, port)?;
                Some((target_number(self.pod, port)?, protocol))
            })
        });
        of_services.collect()
    }

    /// Whether the Pod listens for the Service without getting its calls.
    fn is_ignored(&self, service: &Service) -> bool {
        let mut switched = self.switched.iter();
        if let Some(switched) = switched.find(|it| it.service.meta.name == service.meta.name) {
            return switched.is_ignored;
        }
        !service.matches(self.pod, &[])
            && service.matches(self.pod, &self.settings.ignored_service_selector_labels)
    }

    fn inbound(
        &self,
        service: &Service,
        port: &ServicePort,
        protocols: &BTreeMap<u32, String>,
    ) -> Option<Inbound> {
        let (number, name, state) = target(self.pod, service, port)?;
        let is_ignored = self.is_ignored(service);
        let protocol = declared_protocol(service, port)
            .or_else(|| protocols.get(&number).cloned())
            .unwrap_or_else(|| "tcp".to_owned());
        let service_port = port.port.to_string();
        let legacy_name = format!(
            "{}_{}_svc_{service_port}",
            service.meta.name, service.meta.namespace
        );
        let mut own = vec![
            (labels::TAG_SERVICE, legacy_name.as_str()),
            (labels::SERVICE_NAME, service.meta.name.as_str()),
            (labels::SERVICE_PORT, service_port.as_str()),
            (labels::TAG_PROTOCOL, protocol.as_str()),
        ];
        own.extend(
            service
                .is_headless()
                .then_some((labels::TAG_INSTANCE, self.pod.meta.name.as_str())),
        );
        let tags = self.tags(&own);
        Some(Inbound {
            port: number,
            name,
            protocol,
            state: if is_ignored { State::Ignored } else { state },
            tags,
        })
    }

    /// One inbound for each port of these Services, and a placeholder if they list none that the
    /// Pod has. The placeholder gives the Pod the name of its workload.
    pub(crate) fn inbounds(&self, services: &[&Service]) -> Vec<Inbound> {
        let mut all = Vec::new();
        let protocols = self.protocols(services);
        let mut has_listed_port = false;
        for service in services {
            for port in service.ports_of(self.pod).iter() {
                if let Some(inbound) = self.inbound(service, port, &protocols) {
                    has_listed_port |= !service.ports.is_empty();
                    all.push(inbound);
                }
            }
        }
        if !has_listed_port {
            all.insert(0, self.placeholder());
        }
        all
    }

    fn placeholder(&self) -> Inbound {
        let pod = self.pod;
        let is_unready = pod.sidecar_is_unready
            || pod
                .containers
                .iter()
                .any(|container| container.is_unready && !container.is_init);
        // Kubernetes does not validate an owner's name, which could start with another identity.
        let name = if ident::is_rfc1123_subdomain(&self.owner.name) {
            &self.owner.name
        } else {
            &pod.meta.name
        };
        let legacy_name = format!("{name}_{}_svc", pod.meta.namespace);
        let mut own = vec![
            (labels::TAG_SERVICE, legacy_name.as_str()),
            (labels::TAG_PROTOCOL, "tcp"),
            (labels::TAG_INSTANCE, pod.meta.name.as_str()),
        ];
        // Kuma makes this label a tag here, so policies may select by it.
        if pod.meta.label(labels::MESH).is_some() {
            own.push((labels::MESH, self.mesh));
        }
        let state = if is_unready {
            State::NotReady
        } else {
            State::Ready
        };
        Inbound {
            port: NO_PORT,
            name: String::new(),
            protocol: "tcp".into(),
            state,
            tags: self.tags(&own),
        }
    }
}

/// Keeps the first inbound of each port. An ignored one gives way, or it would take the Pod out of
/// the Service that does select it. So does one that is ready only by `publishNotReadyAddresses`.
pub(crate) fn one_for_each_port(all: Vec<Inbound>) -> Vec<Inbound> {
    let mut kept: Vec<Inbound> = Vec::new();
    let rank = |inbound: &Inbound| match inbound.state {
        State::Ignored => 0,
        State::Ready => 1,
        State::NotReady => 2,
    };
    for inbound in all {
        match kept.iter_mut().find(|first| first.port == inbound.port) {
            Some(first) if rank(first) < rank(&inbound) => *first = inbound,
            Some(_) => {}
            None => kept.push(inbound),
        }
    }
    kept
}

/// `networking.listeners`, from the Services that have the label of a zone proxy.
pub(crate) fn listeners(pod: &Pod, services: &[&Service]) -> Result<Vec<Value>, ConversionError> {
    let mut all = Vec::new();
    let mut by_port = BTreeMap::new();
    for service in services {
        let name = &service.meta.name;
        let kind = match service.zone_proxy_type().unwrap_or_default() {
            "ingress" => "ZoneIngress",
            "egress" => "ZoneEgress",
            other => {
                return Err(ConversionError::InvalidZoneProxyType {
                    namespace: service.meta.namespace.clone(),
                    service: name.clone(),
                    value: other.to_owned(),
                });
            }
        };
        for (port, (number, _, state)) in service
            .ports
            .iter()
            .filter_map(|port| Some((port, target(pod, service, port)?)))
        {
            match by_port.entry(number) {
                Entry::Vacant(free) => {
                    free.insert((kind, name));
                    all.push(json!({
                        "type": kind,
                        "address": pod.address,
                        "port": number,
                        "name": port.section(),
                        "state": state_field(state),
                    }));
                }
                Entry::Occupied(first) if first.get().0 == kind => {}
                Entry::Occupied(first) => {
                    return Err(ConversionError::ConflictingListeners {
                        port: number,
                        first: first.get().1.clone(),
                        second: name.clone(),
                    });
                }
            }
        }
    }
    Ok(all)
}
