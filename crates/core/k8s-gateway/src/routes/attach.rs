//! Decides where one route applies: on which listeners, or on which ports of a Service. The result
//! does not depend on other routes.

use super::placement::{Placement, Target};
use crate::{
    Id, Input, Type,
    backends::{Port, Transport},
    mesh_route::{Backend, Rule},
    objects::Read,
    rules::{Rules, Scope},
    spec::{
        GROUP,
        gateway::Namespaces,
        route::{ParentRef, RouteConf, RouteSpec},
    },
    status::Problem,
};
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_k8s_resources::read;
use ikada_model::{
    Kind, Labels,
    labels::NAMESPACE,
    policy::reach::{self, Owned},
};
use ikada_policy::gateway::hostname::{ANY, intersection};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// What a Gateway or a ListenerSet offers to routes.
#[derive(PartialEq)]
pub(crate) struct Parent {
    pub(crate) gateway: Id,
    pub(crate) mesh: String,
    pub(crate) sections: Vec<Section>,
    /// Whether the MeshGateway also has the listeners of other parents.
    pub(crate) is_shared: bool,
}

pub(crate) type Parents = BTreeMap<Id, Parent>;

/// A listener, as routes see it.
#[derive(PartialEq)]
pub(crate) struct Section {
    pub(crate) name: String,
    /// Its name in the MeshGateway.
    pub(crate) tag: String,
    pub(crate) port: i32,
    pub(crate) hostname: String,
    pub(crate) route_types: Vec<Type>,
    pub(crate) namespaces: Namespaces,
    pub(crate) is_served: bool,
}

/// One backend of a TLSRoute, a TCPRoute or a UDPRoute.
pub(crate) struct Share {
    pub(crate) weight: u64,
    pub(crate) backend: Backend,
    /// The Service and its port, if the reference resolves.
    pub(crate) port: Option<(Id, i32)>,
}

/// What a route has for one `parentRef`.
#[derive(Default)]
pub(super) struct Attachment {
    /// The status must repeat it exactly.
    pub(super) parent_ref: Value,
    pub(super) rules: Rules,
    pub(super) shares: Vec<Share>,
    pub(super) placements: Vec<Placement>,
    /// Whether Kuma's MeshHTTPRoute could apply to a listener that has not accepted the route.
    pub(super) skips_listeners: bool,
    pub(super) rejected: Option<Problem>,
    pub(super) ignored: Vec<String>,
}

fn unsupported(message: impl ToString) -> Problem {
    Problem::new("UnsupportedValue", message.to_string())
}

/// The host names of a route that a listener serves. They stay as they are, because the more exact
/// one has precedence.
fn hostnames(route: &RouteConf, section: &Section) -> BTreeSet<String> {
    let written = route.hostnames.iter().map(String::as_str);
    written
        .chain(route.hostnames.is_empty().then_some(ANY))
        .filter(|name| intersection(name, &section.hostname).is_some())
        .map(str::to_owned)
        .collect()
}

/// Admits the rules of a route before they claim anything, so that the route's own status has the
/// reason for a rejection.
fn admit(scope: Scope<'_>, placement: &Placement, rules: &[Rule]) -> Result<(), Problem> {
    let zone = scope.input.zone;
    let rejected = |why: String| unsupported(format!("as a MeshHTTPRoute: {why}"));
    let Some(object) = placement.object(scope.route, |_| rules.to_vec()) else {
        return Ok(());
    };
    let wanted = read(zone, &object).map_err(|refusal| rejected(refusal.to_string()))?;
    if scope.is_for_others && scope.route.namespace != zone.system_namespace {
        // The translation has doubled each `%` of a header, so none begins a command.
        let literal: Value = serde_json::from_str(&wanted.spec.text().replace("%%", "_"))
            .map_err(|error| rejected(error.to_string()))?;
        // ReferenceGrants have decided on the backends.
        let owned = Owned::Where(&|_| true);
        let violations = reach::violations(Kind::MeshHTTPRoute, &literal, owned);
        if let Some(violation) = violations.first() {
            return Err(rejected(violation.to_string()));
        }
    }
    let labels = Labels::new();
    let request = WriteRequest::new(Origin::File, &wanted.key, &labels, &wanted.spec);
    match admit_blocking(Context::offline(), request) {
        Ok(_) => Ok(()),
        Err(error) => Err(rejected(error.to_string())),
    }
}

/// A route with one of its `parentRefs`.
#[derive(Clone, Copy)]
struct Request<'a> {
    input: Input<'a>,
    id: &'a Id,
    route: &'a RouteConf,
    reference: &'a ParentRef,
    target: &'a Id,
}

impl Request<'_> {
    fn accepting_sections(self, parent: &Parent) -> Result<Vec<&Section>, Problem> {
        let mut all: Vec<&Section> = parent.sections.iter().collect();
        all.retain(|section| self.reference.selects(Some(&section.name), section.port));
        if all.is_empty() {
            let message = format!(
                "the {} serves no listener with this name and port",
                self.target
            );
            return Err(Problem::new("NoMatchingParent", message));
        }
        all.retain(|section| {
            section.route_types.contains(&self.id.of)
                && section
                    .namespaces
                    .allow(self.input.objects, self.target, self.id)
        });
        if all.is_empty() {
            return Err(Problem::new(
                "NotAllowedByListeners",
                "no listener allows this kind and namespace",
            ));
        }
        all.retain(|section| !hostnames(self.route, section).is_empty());
        if all.is_empty() {
            return Err(Problem::new(
                "NoMatchingListenerHostname",
                "no listener has one of these host names",
            ));
        }
        Ok(all)
    }
}

impl Attachment {
    /// Returns `None` if this controller does not serve the parent.
    pub(super) fn of(
        input: Input<'_>,
        parents: &Parents,
        id: &Id,
        spec: &RouteSpec,
        parent_ref: &Value,
    ) -> Option<Attachment> {
        let reference = ParentRef::deserialize(parent_ref).ok()?;
        let group = reference.target.group.as_deref().unwrap_or(GROUP);
        let of = match (group, reference.target.kind.as_deref()) {
            (GROUP, None | Some("Gateway")) => Type::Gateway,
            (GROUP, Some("ListenerSet")) => Type::ListenerSet,
            ("" | "core", Some("Service")) => Type::Service,
            _ => return None,
        };
        let target = reference.target.id(of, id);
        let mut parent = None;
        if of != Type::Service {
            input.objects.record(|| Read::Parent(target.clone()));
            parent = Some(parents.get(&target)?);
        }
        let mut attachment = Attachment {
            parent_ref: parent_ref.clone(),
            ..Attachment::default()
        };
        let placed = spec.conf.get().map_err(unsupported).and_then(|route| {
            let request = Request {
                input,
                id,
                route,
                reference: &reference,
                target: &target,
            };
            match parent {
                Some(parent) => attachment.on_gateway(request, parent),
                None => attachment.on_service(request),
            }
        });
        match placed {
            Ok(placements) => attachment.placements = placements,
            Err(problem) => attachment.rejected = Some(problem),
        }
        Some(attachment)
    }

    fn read_shares(&mut self, scope: Scope<'_>, route: &RouteConf) -> Result<(), Problem> {
        let [rule] = route.rules.as_slice() else {
            return Err(unsupported("the route must have exactly one rule"));
        };
        for reference in rule.backend_refs.get().map_err(unsupported)? {
            let mut share = Share {
                weight: reference.weight.unwrap_or(1),
                backend: Backend::unresolved(),
                port: None,
            };
            match Port::resolve(scope.input, scope.route, true, reference) {
                Ok(port) => {
                    share.backend = port.backend(scope.input, scope.mesh);
                    share.port = Some((port.service.clone(), port.number()));
                }
                Err(problem) => {
                    self.rules.unresolved.get_or_insert(problem);
                }
            }
            if scope.route.of != Type::UdpRoute {
                self.rules.ports.extend(share.port.clone());
            }
            // A MeshTCPRoute would share the connections equally if every weight were 0.
            if share.weight > 0 {
                self.shares.push(share);
            }
        }
        Ok(())
    }

    fn on_gateway(
        &mut self,
        request: Request<'_>,
        parent: &Parent,
    ) -> Result<Vec<Placement>, Problem> {
        let Request {
            input, id, route, ..
        } = request;
        let scope = Scope {
            input,
            route: id,
            mesh: &parent.mesh,
            is_gateway: true,
            is_for_others: id.namespace != parent.gateway.namespace,
        };
        if id.of.is_stream_route() {
            self.read_shares(scope, route)?;
        } else {
            self.rules = Rules::of(scope, &route.rules);
        }
        let place = |section: &Section| {
            let target = Target::Listener {
                gateway: parent.gateway.clone(),
                tag: section.tag.clone(),
                is_served: section.is_served,
            };
            Placement::new(scope, target, hostnames(route, section))
        };
        let sections = request.accepting_sections(parent)?;
        let selected = parent.sections.iter().filter(|section| {
            request.reference.selects(Some(&section.name), section.port)
                && !hostnames(route, section).is_empty()
        });
        self.skips_listeners = parent.is_shared || selected.count() > sections.len();
        let placements: Vec<Placement> = sections.into_iter().map(place).collect();
        if let Some(first) = placements.first().filter(|_| !id.of.is_stream_route()) {
            admit(scope, first, &self.rules.all)?;
        }
        Ok(placements)
    }

    /// A route in the Service's namespace applies to all its clients. Any other applies to the
    /// clients in the route's own namespace.
    fn on_service(&mut self, request: Request<'_>) -> Result<Vec<Placement>, Problem> {
        let Request {
            input,
            id,
            route,
            reference,
            target: service,
        } = request;
        if id.of.is_stream_route() {
            return Err(unsupported(
                "this kind attaches only to gateways: use a MeshTCPRoute",
            ));
        }
        let mut ports = Port::all(input, service, Transport::Tcp).unwrap_or_default();
        ports.retain(|port| reference.selects(port.name(), port.number()));
        if ports.is_empty() {
            return Err(Problem::new(
                "NoMatchingParent",
                "there is no Service with this name and TCP port",
            ));
        }
        ports.retain(|port| port.is_http2() || port.protocol() == "http");
        let Some(first) = ports.first() else {
            return Err(unsupported(
                "the port of the Service needs the appProtocol http, http2, grpc or \
                 kubernetes.io/h2c",
            ));
        };
        let is_producer = id.namespace == service.namespace;
        let scope = Scope {
            input,
            route: id,
            mesh: first
                .metadata
                .mesh(input.objects.namespace(&service.namespace)),
            is_gateway: false,
            is_for_others: is_producer,
        };
        self.rules = Rules::of(scope, &route.rules);
        if !route.hostnames.is_empty() {
            self.ignored
                .push("spec.hostnames has no effect on a Service".to_owned());
        }
        let clients = if is_producer && input.takeover.is_on() {
            // Kuma would apply a route of the kind Mesh to all requests of builtin gateways.
            json!({"kind": "Dataplane"})
        } else if is_producer {
            json!({"kind": "Mesh"})
        } else {
            json!({"kind": "Dataplane", "labels": {NAMESPACE: id.namespace}})
        };
        let place = |port: &Port<'_>| {
            let target = Target::Port {
                service: service.clone(),
                number: port.number(),
                clients: clients.clone(),
                references: port.targets(input, scope.mesh),
            };
            Placement::new(scope, target, BTreeSet::from([ANY.to_owned()]))
        };
        admit(scope, &place(first), &self.rules.all)?;
        Ok(ports.iter().map(place).collect())
    }
}
