//! The inbounds and the zone proxy listeners that a Pod has because of its Services.

use crate::{
    ConversionError,
    dataplane::Subject,
    objects::{Pod, Service, ServicePort},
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

/// The number, the name and the state of the Pod's port behind a port of a Service. It is `None`
/// for a name that no container has.
fn target(pod: &Pod, service: &Service, port: &ServicePort) -> Option<(u32, String, State)> {
    let mut declared = pod.containers.iter().flat_map(|container| {
        container
            .ports
            .iter()
            .map(move |(name, number)| (*number, name, container))
    });
    let (number, found) = match &port.target {
        TargetPort::Number(wanted) => (*wanted, declared.find(|(number, ..)| number == wanted)),
        TargetPort::Name(wanted) => declared
            .find(|(_, name, _)| *name == wanted)
            .map(|found| (found.0, Some(found)))?,
    };
    // The Pod's own condition counts where no container's status can: for an undeclared port, and
    // after its node has stopped reporting.
    let follows_pod = !service.publishes_unready
        && (found.is_none() || pod.containers.iter().all(|container| !container.is_unready));
    let is_unready =
        found.is_some_and(|(.., container)| container.is_unready) || follows_pod && pod.is_unready;
    let state = if is_unready || pod.sidecar_is_unready || pod.is_terminating {
        State::NotReady
    } else {
        State::Ready
    };
    Some((
        number,
        found.map(|(_, name, _)| name.clone()).unwrap_or_default(),
        state,
    ))
}

fn protocol_of(service: &Service, port: &ServicePort) -> String {
    let annotated = service_protocol(&service.meta.annotations, port.port);
    if protocol::is_known(&port.app_protocol) {
        port.app_protocol.to_lowercase()
    } else {
        annotated.unwrap_or("tcp").to_lowercase()
    }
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

    fn inbound(&self, service: &Service, port: &ServicePort) -> Option<Inbound> {
        let (number, name, state) = target(self.pod, service, port)?;
        let is_ignored = !service.matches(self.pod, &[])
            && service.matches(self.pod, &self.settings.ignored_service_selector_labels);
        let protocol = protocol_of(service, port);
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

    /// One inbound for each port of these Services, or a placeholder if that gives none.
    pub(crate) fn inbounds(&self, services: &[&Service]) -> Vec<Inbound> {
        let all: Vec<_> = services
            .iter()
            .flat_map(|service| {
                service
                    .ports
                    .iter()
                    .filter_map(move |port| self.inbound(service, port))
            })
            .collect();
        if !all.is_empty() {
            return all;
        }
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
        vec![Inbound {
            port: NO_PORT,
            name: String::new(),
            protocol: "tcp".into(),
            state,
            tags: self.tags(&own),
        }]
    }
}

/// Keeps the first inbound of each port. An ignored one gives way, or it would take the Pod out of
/// the Service that does select it.
pub(crate) fn one_for_each_port(all: Vec<Inbound>) -> Vec<Inbound> {
    let mut kept: Vec<Inbound> = Vec::new();
    for inbound in all {
        match kept.iter_mut().find(|first| first.port == inbound.port) {
            Some(first) if first.state == State::Ignored && inbound.state != State::Ignored => {
                *first = inbound
            }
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
