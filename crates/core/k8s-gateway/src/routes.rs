//! Attaches HTTPRoutes and GRPCRoutes to the listeners of Gateways, and to Services.

use crate::{
    CONTROLLER, Id, Input, Plan, Type,
    backends::Port,
    gateways::{Gateway, Gateways, generated, mesh_gateway},
    listeners::{LISTENER_NAME, Listener},
    mesh_route::Rule,
    object::{Content, Object},
    objects::hashed,
    rules::{Rules, Scope},
    spec::{
        GROUP,
        route::{Match, ParentRef, RouteConf, RouteSpec},
    },
    status::{Condition, Conditions, ParentStatus, Problem, RouteStatus},
};
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_k8s_resources::{lenient, read};
use ikada_model::{
    Kind, Labels,
    labels::NAMESPACE,
    policy::reach::{self, Owned},
};
use ikada_policy::gateway::hostname::{ANY, intersection};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// A match of a route in one place, such as a host name of a listener.
#[derive(PartialEq, Eq, Hash)]
struct Claim {
    place: String,
    matcher: Match,
}

/// The rules that a route has for some host names of a listener.
struct HostRules<'a> {
    hostnames: Vec<&'a str>,
    rules: Vec<Rule>,
}

/// The positions of the listeners that have accepted a route, by their Gateway.
type AttachedListeners = BTreeMap<Id, BTreeSet<usize>>;

/// What a route has for one `parentRef`.
#[derive(Default)]
struct Attachment {
    rules: Rules,
    rejected: Option<Problem>,
    notes: Vec<String>,
}

struct Router<'a, 'p> {
    input: Input<'a>,
    /// Each match belongs to the oldest route that has it. MeshHTTPRoutes with equal matches would
    /// otherwise be merged.
    claims: HashMap<Claim, &'a Id>,
    plan: &'p mut Plan,
}

fn rejected(reason: &'static str, message: impl Into<String>) -> Attachment {
    Attachment {
        rejected: Some(Problem::new(reason, message)),
        ..Attachment::default()
    }
}

/// The host names of a route that a listener serves. They stay as they are, because the more exact
/// one has precedence.
fn hostnames<'r>(route: &'r RouteConf, listener: &Listener<'_>) -> BTreeSet<&'r str> {
    let written = &route.hostnames;
    let all = written
        .iter()
        .map(String::as_str)
        .chain(written.is_empty().then_some(ANY));
    all.filter(|name| intersection(name, listener.hostname()).is_some())
        .collect()
}

/// Returns the listeners that accept a route, each with its position.
fn accepting_listeners<'g>(
    input: Input<'_>,
    id: &Id,
    route: &RouteConf,
    parent: &ParentRef,
    gateway: &'g Gateway<'_>,
) -> Result<Vec<(usize, &'g Listener<'g>)>, Problem> {
    let mut listeners: Vec<_> = gateway.listeners.iter().enumerate().collect();
    listeners.retain(|(_, listener)| parent.selects(Some(listener.name()), listener.spec.port));
    if listeners.is_empty() {
        return Err(Problem::new(
            "NoMatchingParent",
            "the Gateway has no listener with this name and port",
        ));
    }
    listeners.retain(|(_, listener)| listener.allows(input, gateway.id, id));
    if listeners.is_empty() {
        return Err(Problem::new(
            "NotAllowedByListeners",
            "no listener allows this kind and namespace",
        ));
    }
    listeners.retain(|(_, listener)| !hostnames(route, listener).is_empty());
    if listeners.is_empty() {
        return Err(Problem::new(
            "NoMatchingListenerHostname",
            "no listener has one of these host names",
        ));
    }
    Ok(listeners)
}

/// Returns the spec of the MeshHTTPRoute for one listener of a MeshGateway.
fn spec_for_listener(mesh_gateway: &str, listener: &str, hosts: &[HostRules<'_>]) -> Value {
    let item = |host: &HostRules<'_>| {
        json!({
            "targetRef": {"kind": "Mesh"},
            "hostnames": host.hostnames,
            "rules": host.rules,
        })
    };
    let to: Vec<Value> = hosts.iter().map(item).collect();
    let tags = json!({LISTENER_NAME: listener});
    json!({"targetRef": {"kind": "MeshGateway", "name": mesh_gateway, "tags": tags}, "to": to})
}

impl<'a> Router<'a, '_> {
    fn object(&self, route: &Id, mesh: &str, place: &str, spec: Value) -> (Id, Value) {
        let name = hashed(
            &format!("{}-{}", route.name, route.namespace),
            120,
            &[route.of.kind(), &route.namespace, place],
        );
        let id = Id::new(Type::MeshRoute, &self.input.zone.system_namespace, &name);
        let object = generated(&id, route, mesh, json!({"spec": spec}));
        (id, object)
    }

    /// Admits the rules of a route before they claim anything, so that the route's own status has
    /// the reason for a refusal.
    fn check(&self, scope: Scope<'_>, spec: Value) -> Result<(), Problem> {
        let Scope { route, mesh, .. } = scope;
        let unsupported =
            |why: String| Problem::new("UnsupportedValue", format!("as a MeshHTTPRoute: {why}"));
        let wanted = read(self.input.zone, &self.object(route, mesh, "", spec).1)
            .map_err(|refusal| unsupported(refusal.to_string()))?;
        // ReferenceGrants have decided on the backends.
        let owned = Owned::Where(&|_| true);
        if scope.is_for_others && route.namespace != self.input.zone.system_namespace {
            // The translation has doubled each `%` of a header, so none begins a command.
            let literal: Value = serde_json::from_str(&wanted.spec.text().replace("%%", "_"))
                .map_err(|error| unsupported(error.to_string()))?;
            let violations = reach::violations(Kind::MeshHTTPRoute, &literal, owned);
            if let Some(violation) = violations.first() {
                return Err(unsupported(violation.to_string()));
            }
        }
        let admitted = admit_blocking(
            Context::offline(),
            WriteRequest::new(Origin::File, &wanted.key, &Labels::new(), &wanted.spec),
        );
        admitted
            .map(drop)
            .map_err(|error| unsupported(error.to_string()))
    }

    /// The rules without the matches that an older route, or an earlier rule, has in this place.
    fn unclaimed(&mut self, route: &'a Id, place: &str, rules: &[Rule]) -> Vec<Rule> {
        let mut seen = HashSet::new();
        let mut rules = rules.to_vec();
        for rule in &mut rules {
            rule.matches.retain(|matcher| {
                let claim = Claim {
                    place: place.to_owned(),
                    matcher: matcher.clone(),
                };
                let owner = *self.claims.entry(claim).or_insert(route);
                owner == route && seen.insert(matcher.clone())
            });
        }
        rules.retain(|rule| !rule.matches.is_empty());
        rules
    }

    /// Attaches a route to a parent. Returns `None` if this controller does not serve the parent.
    fn attach(
        &mut self,
        id: &'a Id,
        spec: &RouteSpec,
        parent: &ParentRef,
        gateways: &Gateways<'_>,
        attached: &mut AttachedListeners,
    ) -> Option<Attachment> {
        let target = &parent.target;
        let group = target.group.as_deref().unwrap_or(GROUP);
        let kind = target.kind.as_deref().unwrap_or("Gateway");
        let route = spec.conf.get();
        let attachment = match (group, kind) {
            (GROUP, "Gateway") => {
                let gateway = gateways.get(&target.id(Type::Gateway, id))?;
                route.map(|route| self.on_gateway(id, route, parent, gateway, attached))
            }
            ("" | "core", "Service") => {
                let service = target.id(Type::Service, id);
                route.map(|route| self.on_service(id, route, parent, &service))
            }
            _ => return None,
        };
        Some(attachment.unwrap_or_else(|error| rejected("UnsupportedValue", error.to_string())))
    }

    fn on_gateway(
        &mut self,
        id: &'a Id,
        route: &RouteConf,
        parent: &ParentRef,
        gateway: &Gateway<'_>,
        attached: &mut AttachedListeners,
    ) -> Attachment {
        let input = self.input;
        let scope = Scope {
            input,
            route: id,
            mesh: gateway.mesh,
            is_gateway: true,
            is_for_others: id.namespace != gateway.id.namespace,
        };
        let rules = Rules::of(scope, &route.rules);
        let name = mesh_gateway(gateway.id).name;
        let accepted =
            accepting_listeners(input, id, route, parent, gateway).and_then(|listeners| {
                let all = HostRules {
                    hostnames: vec![ANY],
                    rules: rules.all.clone(),
                };
                self.check(scope, spec_for_listener(&name, "any", &[all]))?;
                Ok(listeners)
            });
        for &(at, listener) in accepted.iter().flatten() {
            attached.entry(gateway.id.clone()).or_default().insert(at);
            let place = format!("{name}/{}", listener.name());
            let mut hosts: Vec<HostRules<'_>> = Vec::new();
            for hostname in hostnames(route, listener) {
                let own = self.unclaimed(id, &format!("{place}/{hostname}"), &rules.all);
                match hosts.last_mut() {
                    Some(last) if last.rules == own => last.hostnames.push(hostname),
                    _ if own.is_empty() => {}
                    _ => hosts.push(HostRules {
                        hostnames: vec![hostname],
                        rules: own,
                    }),
                }
            }
            if gateway.serves(listener) && !hosts.is_empty() {
                let spec = spec_for_listener(&name, listener.name(), &hosts);
                let (generated, object) = self.object(id, gateway.mesh, &place, spec);
                self.plan.wanted.insert(generated, object);
            }
        }
        Attachment {
            rules,
            rejected: accepted.err(),
            notes: Vec::new(),
        }
    }

    /// A route in the Service's namespace applies to all its clients. Any other applies to the
    /// clients in the route's own namespace.
    fn on_service(
        &mut self,
        id: &'a Id,
        route: &RouteConf,
        parent: &ParentRef,
        service: &Id,
    ) -> Attachment {
        let input = self.input;
        let mut ports = Port::all(input, service).unwrap_or_default();
        ports.retain(|port| parent.selects(port.name(), port.number()));
        let Some(object) = input.objects.get(service).filter(|_| !ports.is_empty()) else {
            return rejected(
                "NoMatchingParent",
                "there is no Service with this name and TCP port",
            );
        };
        ports.retain(|port| port.is_http2() || port.protocol() == "http");
        if ports.is_empty() {
            return rejected(
                "UnsupportedValue",
                "the port of the Service needs the appProtocol http, http2, grpc or \
                 kubernetes.io/h2c",
            );
        }
        let mesh = object
            .metadata
            .mesh(input.objects.namespace(&service.namespace));
        let is_producer = id.namespace == service.namespace;
        let scope = Scope {
            input,
            route: id,
            mesh,
            is_gateway: false,
            is_for_others: is_producer,
        };
        let rules = Rules::of(scope, &route.rules);
        let clients = if is_producer {
            json!({"kind": "Mesh"})
        } else {
            json!({"kind": "Dataplane", "labels": {NAMESPACE: id.namespace}})
        };
        let spec = |port: &Port<'_>, rules: &[Rule]| {
            let to: Vec<Value> = port
                .targets(input, mesh)
                .into_iter()
                .map(|target| json!({"targetRef": target, "rules": rules}))
                .collect();
            json!({"targetRef": clients, "to": to})
        };
        let problem = ports
            .first()
            .and_then(|port| self.check(scope, spec(port, &rules.all)).err());
        for port in ports.iter().filter(|_| problem.is_none()) {
            let place = format!(
                "{}/{}:{} for {}",
                service.namespace,
                service.name,
                port.number(),
                id.namespace
            );
            let own = self.unclaimed(id, &place, &rules.all);
            if !own.is_empty() {
                let (generated, object) = self.object(id, mesh, &place, spec(port, &own));
                self.plan.wanted.insert(generated, object);
            }
        }
        let notes = (!route.hostnames.is_empty())
            .then(|| "hostnames have no effect on a Service".to_owned());
        Attachment {
            rules,
            rejected: problem,
            notes: notes.into_iter().collect(),
        }
    }
}

impl Attachment {
    fn conditions(self, mut conditions: Conditions<'_>) -> Vec<Condition> {
        let Rules {
            all,
            unresolved,
            dropped,
            ..
        } = self.rules;
        let of_dropped = format!(
            "Dropped Rule, whose requests get 500: {}",
            dropped.join("; ")
        );
        match self.rejected {
            Some(problem) => conditions.unless("Accepted", Some(&problem)),
            None if !dropped.is_empty() && dropped.len() == all.len() => {
                conditions.add("Accepted", false, "UnsupportedValue", &of_dropped)
            }
            None => {
                conditions.add("Accepted", true, "Accepted", &self.notes.join("; "));
                if !dropped.is_empty() {
                    conditions.add("PartiallyInvalid", true, "UnsupportedValue", &of_dropped);
                }
            }
        }
        conditions.unless("ResolvedRefs", unresolved.as_ref());
        conditions.into_vec()
    }
}

/// Returns the status of a route: one entry for each attachment with its `parentRef`, and the
/// entries of other controllers.
fn status(input: Input<'_>, route: &Object, attachments: Vec<(&Value, Attachment)>) -> RouteStatus {
    let stored: RouteStatus = lenient::read(&route.status);
    let before: Vec<ParentStatus> = stored.parents.iter().map(lenient::read).collect();
    let position = |controller: &str, parent_ref: &Value| {
        before.iter().position(|entry| {
            entry.controller_name == controller && entry.parent_ref == *parent_ref
        })
    };
    let mut entries = Vec::new();
    for (entry, json) in before.iter().zip(stored.parents) {
        if entry.controller_name != CONTROLLER {
            entries.push((position(&entry.controller_name, &entry.parent_ref), json));
        }
    }
    for (parent_ref, attachment) in attachments {
        let at = position(CONTROLLER, parent_ref);
        let earlier = at.map(|at| before[at].conditions.as_slice());
        let conditions = Conditions::of(route, earlier.unwrap_or_default(), input.now);
        let entry = ParentStatus {
            parent_ref: parent_ref.clone(),
            controller_name: CONTROLLER.to_owned(),
            conditions: attachment.conditions(conditions),
        };
        entries.push((at, json!(entry)));
    }
    // Two controllers that each put their own entries last would write for ever.
    entries.sort_by_key(|(at, _)| at.unwrap_or(usize::MAX));
    RouteStatus {
        parents: entries.into_iter().map(|(_, entry)| entry).collect(),
    }
}

/// Adds the MeshHTTPRoutes and the status of every route, and counts the routes of each listener.
pub(crate) fn translate<'a>(input: Input<'a>, gateways: &mut Gateways<'a>, plan: &mut Plan) {
    let mut routes: Vec<(&Id, &Object)> = input
        .objects
        .of(Type::HttpRoute)
        .chain(input.objects.of(Type::GrpcRoute))
        .collect();
    routes
        .sort_by_key(|&(id, route)| (&route.metadata.creation_timestamp, &id.namespace, &id.name));
    let mut router = Router {
        input,
        claims: HashMap::new(),
        plan,
    };
    for (id, route) in routes {
        let Content::Route(spec) = &route.content else {
            continue;
        };
        let mut attached = AttachedListeners::new();
        let attach = |parent_ref: &'a Value| {
            let parent = ParentRef::deserialize(parent_ref).ok()?;
            let attachment = router.attach(id, spec, &parent, gateways, &mut attached)?;
            Some((parent_ref, attachment))
        };
        let attachments = spec.parent_refs.iter().filter_map(attach).collect();
        router
            .plan
            .set_status(id, route, &status(input, route, attachments));
        for (gateway, positions) in attached {
            if let Some(gateway) = gateways.get_mut(&gateway) {
                for at in positions {
                    gateway.listeners[at].attached += 1;
                }
            }
        }
    }
}
