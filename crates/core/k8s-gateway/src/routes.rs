//! Attaches HTTPRoutes and GRPCRoutes to the listeners of Gateways, and to Services.

use crate::{
    CONTROLLER, Id, Input, Plan, Type,
    backends::Port,
    gateways::{Gateway, Gateways, generated, mesh_gateway},
    listeners::{LISTENER_NAME, Listener},
    objects::{GROUP, hashed, text_or},
    rules::{Rules, Scope},
    status::{Conditions, Problem},
};
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_k8s_resources::{mesh_of, read};
use ikada_model::{
    Labels,
    checks::{list, text},
    labels::NAMESPACE,
};
use ikada_policy::gateway::hostname::{ANY, intersection};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// A match of a route in one place, such as a host name of a listener.
type Claim = (String, String);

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
    claims: BTreeMap<Claim, &'a Id>,
    plan: &'p mut Plan,
}

fn rejected(reason: &'static str, message: impl Into<String>) -> Attachment {
    Attachment {
        rejected: Some(Problem::new(reason, message)),
        ..Attachment::default()
    }
}

/// Whether the `sectionName` and the `port` of a `parentRef` allow a listener or a port of a
/// Service.
fn is_named(parent: &Value, section: &Value) -> bool {
    [("sectionName", "name"), ("port", "port")]
        .iter()
        .all(|(wanted, own)| {
            parent
                .get(*wanted)
                .is_none_or(|wanted| *wanted == section[*own])
        })
}

/// The host names of a route that a listener serves. They stay as they are, because the more exact
/// one has precedence.
fn hostnames<'r>(route: &'r Value, listener: &Listener<'_>) -> BTreeSet<&'r str> {
    let written = list(&route["spec"], "hostnames");
    let all = written
        .iter()
        .filter_map(Value::as_str)
        .chain(written.is_empty().then_some(ANY));
    all.filter(|name| intersection(name, listener.hostname()).is_some())
        .collect()
}

impl<'a> Router<'a, '_> {
    fn object(&self, route: &Id, mesh: &str, place: &str, spec: Value) -> (Id, Value) {
        let name = hashed(
            &format!("{}-{}", route.name, route.namespace),
            120,
            &[route.of.kind(), &route.namespace, place],
        );
        let id = Id::new(Type::MeshRoute, &self.input.zone.system_namespace, &name);
        let mut object = generated(&id, route, mesh);
        object["spec"] = spec;
        (id, object)
    }

    /// Admits the rules of a route before they claim anything, so that the route's own status has
    /// the reason for a refusal.
    fn check(&self, route: &Id, mesh: &str, spec: Value) -> Result<(), Problem> {
        let unsupported =
            |why: String| Problem::new("UnsupportedValue", format!("as a MeshHTTPRoute: {why}"));
        let wanted = read(self.input.zone, &self.object(route, mesh, "", spec).1)
            .map_err(|refusal| unsupported(refusal.to_string()))?;
        let admitted = admit_blocking(
            Context::offline(),
            WriteRequest::new(Origin::File, &wanted.key, &Labels::new(), &wanted.spec),
        );
        admitted
            .map(drop)
            .map_err(|error| unsupported(error.to_string()))
    }

    /// The rules without the matches that an older route, or an earlier rule, has in this place.
    fn unclaimed(&mut self, route: &'a Id, place: &str, rules: &[Value]) -> Vec<Value> {
        let mut own = BTreeSet::new();
        let rule = |rule: &Value| {
            let is_free = |matcher: &&Value| {
                *self
                    .claims
                    .entry((place.to_owned(), matcher.to_string()))
                    .or_insert(route)
                    == route
                    && own.insert(matcher.to_string())
            };
            let matches: Vec<&Value> = list(rule, "matches").iter().filter(is_free).collect();
            (!matches.is_empty()).then(|| json!({"matches": matches, "default": rule["default"]}))
        };
        rules.iter().filter_map(rule).collect()
    }

    /// `attached` gets the positions of the listeners that accept the route.
    fn on_gateway(
        &mut self,
        (id, route): (&'a Id, &Value),
        parent: &Value,
        gateway: &Gateway<'_>,
        attached: &mut BTreeSet<usize>,
    ) -> Attachment {
        let input = self.input;
        let mut listeners: Vec<(usize, &Listener<'_>)> = gateway
            .listeners
            .iter()
            .enumerate()
            .filter(|(_, listener)| is_named(parent, listener.spec))
            .collect();
        let mut problem = listeners.is_empty().then(|| {
            Problem::new(
                "NoMatchingParent",
                "the Gateway has no listener with this name and port",
            )
        });
        listeners.retain(|(_, listener)| listener.allows(input, gateway.id, id));
        problem = problem.or_else(|| {
            listeners.is_empty().then(|| {
                Problem::new(
                    "NotAllowedByListeners",
                    "no listener allows this kind and namespace",
                )
            })
        });
        listeners.retain(|(_, listener)| !hostnames(route, listener).is_empty());
        problem = problem.or_else(|| {
            listeners.is_empty().then(|| {
                Problem::new(
                    "NoMatchingListenerHostname",
                    "no listener has one of these host names",
                )
            })
        });

        let rules = Rules::of(
            Scope {
                input,
                route: id,
                mesh: &gateway.mesh,
                is_gateway: true,
            },
            &route["spec"],
        );
        let name = mesh_gateway(gateway.id).name;
        let spec = |listener: &str, to: Vec<Value>| {
            json!({
                "targetRef": {"kind": "MeshGateway", "name": name, "tags": {LISTENER_NAME: listener}},
                "to": to,
            })
        };
        let item = |hostname: &str, rules: &[Value]| {
            json!({
                "targetRef": {"kind": "Mesh"},
                "hostnames": [hostname],
                "rules": rules,
            })
        };
        let problem = problem.or_else(|| {
            self.check(id, &gateway.mesh, spec("any", vec![item(ANY, &rules.all)]))
                .err()
        });
        for (at, listener) in listeners.into_iter().filter(|_| problem.is_none()) {
            attached.insert(at);
            let place = format!("{name}/{}", listener.name());
            let mut to: Vec<Value> = Vec::new();
            for hostname in hostnames(route, listener) {
                let own = item(
                    hostname,
                    &self.unclaimed(id, &format!("{place}/{hostname}"), &rules.all),
                );
                match to
                    .last_mut()
                    .filter(|last| last["rules"] == own["rules"])
                    .and_then(|last| last["hostnames"].as_array_mut())
                {
                    Some(hostnames) => hostnames.push(hostname.into()),
                    None => to.extend((!list(&own, "rules").is_empty()).then_some(own)),
                }
            }
            if gateway.serves(listener) && !to.is_empty() {
                let (generated, object) =
                    self.object(id, &gateway.mesh, &place, spec(listener.name(), to));
                self.plan.wanted.insert(generated, object);
            }
        }
        Attachment {
            rules,
            rejected: problem,
            notes: Vec::new(),
        }
    }

    /// A route in the Service's namespace applies to all its clients. Any other applies to the
    /// clients in the route's own namespace.
    fn on_service(
        &mut self,
        (id, route): (&'a Id, &Value),
        parent: &Value,
        service: &Id,
    ) -> Attachment {
        let input = self.input;
        let mut ports = Port::all(input, service).unwrap_or_default();
        ports.retain(|port| is_named(parent, port.spec));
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
        let mesh = mesh_of(object, input.objects.namespace(&service.namespace));
        let rules = Rules::of(
            Scope {
                input,
                route: id,
                mesh: &mesh,
                is_gateway: false,
            },
            &route["spec"],
        );
        let is_producer = id.namespace == service.namespace;
        let clients = if is_producer {
            json!({"kind": "Mesh"})
        } else {
            json!({"kind": "Dataplane", "labels": {NAMESPACE: id.namespace}})
        };
        let spec = |port: &Port<'_>, rules: &[Value]| {
            let to: Vec<Value> = port
                .targets(input, &mesh)
                .into_iter()
                .map(|target| json!({"targetRef": target, "rules": rules}))
                .collect();
            json!({"targetRef": clients, "to": to})
        };
        let problem = ports
            .first()
            .and_then(|port| self.check(id, &mesh, spec(port, &rules.all)).err());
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
                let (generated, object) = self.object(id, &mesh, &place, spec(port, &own));
                self.plan.wanted.insert(generated, object);
            }
        }
        let notes = (!list(&route["spec"], "hostnames").is_empty())
            .then(|| "hostnames have no effect on a Service".to_owned());
        Attachment {
            rules,
            rejected: problem,
            notes: notes.into_iter().collect(),
        }
    }
}

impl Attachment {
    fn status(mut self, input: Input<'_>, route: &Value, parent: &Value) -> Value {
        let is_earlier = |status: &&Value| {
            status["controllerName"] == CONTROLLER && status["parentRef"] == *parent
        };
        let before = list(&route["status"], "parents").iter().find(is_earlier);
        let mut conditions = Conditions::of(route, before.unwrap_or(&Value::Null), input.now);
        let Rules {
            all,
            unresolved,
            dropped,
            ignored,
        } = self.rules;
        self.notes.extend(
            ignored
                .iter()
                .map(|field| format!("the field {field} has no effect")),
        );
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
        json!({
            "parentRef": parent,
            "controllerName": CONTROLLER,
            "conditions": conditions.into_value(),
        })
    }
}

/// Adds the MeshHTTPRoutes and the status of every route, and counts the routes of each listener.
pub(crate) fn translate<'a>(input: Input<'a>, gateways: &mut Gateways<'a>, plan: &mut Plan) {
    let mut routes: Vec<(&Id, &Value)> = input
        .objects
        .of(Type::HttpRoute)
        .chain(input.objects.of(Type::GrpcRoute))
        .collect();
    routes.sort_by_key(|&(id, route)| {
        (
            text(&route["metadata"], "creationTimestamp"),
            &id.namespace,
            &id.name,
        )
    });
    let mut router = Router {
        input,
        claims: BTreeMap::new(),
        plan,
    };
    for (id, route) in routes {
        let mut parents: Vec<Value> = list(&route["status"], "parents")
            .iter()
            .filter(|status| status["controllerName"] != CONTROLLER)
            .cloned()
            .collect();
        let mut attached: BTreeMap<Id, BTreeSet<usize>> = BTreeMap::new();
        for parent in list(&route["spec"], "parentRefs") {
            let target = |of| {
                Id::new(
                    of,
                    text_or(parent, "namespace", &id.namespace),
                    text(parent, "name"),
                )
            };
            let attachment = match (
                text_or(parent, "group", GROUP),
                text_or(parent, "kind", "Gateway"),
                gateways.get(&target(Type::Gateway)),
            ) {
                (GROUP, "Gateway", Some(gateway)) => router.on_gateway(
                    (id, route),
                    parent,
                    gateway,
                    attached.entry(gateway.id.clone()).or_default(),
                ),
                ("" | "core", "Service", _) => {
                    router.on_service((id, route), parent, &target(Type::Service))
                }
                _ => continue,
            };
            parents.push(attachment.status(input, route, parent));
        }
        for (gateway, positions) in attached {
            let listeners = gateways
                .get_mut(&gateway)
                .into_iter()
                .flat_map(|gateway| gateway.listeners.iter_mut().enumerate());
            listeners
                .filter(|(at, _)| positions.contains(at))
                .for_each(|(_, listener)| listener.attached += 1);
        }
        // Two controllers that each put their own entries last would write for ever.
        let stored = list(&route["status"], "parents");
        let place = |status: &Value| {
            stored.iter().position(|old| {
                ["controllerName", "parentRef"]
                    .iter()
                    .all(|field| old[*field] == status[*field])
            })
        };
        parents.sort_by_key(|status| place(status).unwrap_or(usize::MAX));
        router
            .plan
            .set_status(id, route, json!({"parents": parents}));
    }
}
