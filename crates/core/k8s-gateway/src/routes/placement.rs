//! One listener or one port of a Service that has accepted a route, and its MeshHTTPRoute.

use crate::{
    Id, Type,
    gateways::{Tags, mesh_gateway_of},
    id::hashed,
    mesh_route::Rule,
    rules::Scope,
    spec::route::Match,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub(super) enum Target {
    Listener {
        gateway: Id,
        tag: String,
        is_served: bool,
    },
    Port {
        service: Id,
        number: i32,
        /// The top-level `targetRef`.
        clients: Value,
        /// The `targetRef`s under which they know the port.
        references: Vec<Value>,
    },
}

pub(super) struct Placement {
    pub(super) target: Target,
    pub(super) hostnames: BTreeSet<String>,
    /// The MeshHTTPRoute of an HTTPRoute or a GRPCRoute.
    pub(super) generated: Id,
    pub(super) mesh: String,
    /// Routes compete for their matches where this is equal.
    place: String,
}

/// A match of a route in one place, such as a host name of a listener.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Claim {
    place: String,
    matcher: Match,
}

/// The rules that a route has for some host names.
struct HostRules<'a> {
    hostnames: Vec<&'a str>,
    rules: Vec<Rule>,
}

impl Placement {
    pub(super) fn new(scope: Scope<'_>, target: Target, hostnames: BTreeSet<String>) -> Self {
        let route = scope.route;
        let place = match &target {
            Target::Listener { gateway, tag, .. } => {
                format!("{}/{tag}", mesh_gateway_of(gateway).name)
            }
            Target::Port {
                service, number, ..
            } => {
                format!(
                    "{}/{}:{number} for {}",
                    service.namespace, service.name, route.namespace
                )
            }
        };
        let readable = format!("{}-{}", route.name, route.namespace);
        let name = hashed(&readable, 120, &[route.of.kind(), &route.namespace, &place]);
        Placement {
            target,
            hostnames,
            generated: Id::new(Type::MeshRoute, &scope.input.zone.system_namespace, &name),
            mesh: scope.mesh.to_owned(),
            place,
        }
    }

    /// Returns its Gateway and the tag of its listener, unless it is on a Service.
    pub(super) fn listener(&self) -> Option<(&Id, &str)> {
        match &self.target {
            Target::Listener { gateway, tag, .. } => Some((gateway, tag)),
            Target::Port { .. } => None,
        }
    }

    pub(super) fn is_served(&self) -> bool {
        !matches!(
            self.target,
            Target::Listener {
                is_served: false,
                ..
            }
        )
    }

    pub(super) fn claim(&self, hostname: &str, matcher: &Match) -> Claim {
        Claim {
            place: format!("{}/{hostname}", self.place),
            matcher: matcher.clone(),
        }
    }

    /// Returns the MeshHTTPRoute, unless no host name has a rule.
    pub(super) fn object(&self, route: &Id, rules_of: impl Fn(&str) -> Vec<Rule>) -> Option<Value> {
        let mut hosts: Vec<HostRules<'_>> = Vec::new();
        for hostname in &self.hostnames {
            let rules = rules_of(hostname);
            match hosts.last_mut() {
                Some(last) if last.rules == rules => last.hostnames.push(hostname),
                _ if rules.is_empty() => {}
                _ => hosts.push(HostRules {
                    hostnames: vec![hostname],
                    rules,
                }),
            }
        }
        let first = hosts.first()?;
        let spec = match &self.target {
            Target::Listener { gateway, tag, .. } => {
                let item = |host: &HostRules<'_>| {
                    json!({
                        "targetRef": {"kind": "Mesh"},
                        "hostnames": host.hostnames,
                        "rules": host.rules,
                    })
                };
                let to: Vec<Value> = hosts.iter().map(item).collect();
                let name = mesh_gateway_of(gateway).name;
                let tags = Tags {
                    listener: tag,
                    ..Tags::default()
                };
                json!({"targetRef": {"kind": "MeshGateway", "name": name, "tags": tags}, "to": to})
            }
            Target::Port {
                clients,
                references,
                ..
            } => {
                let item = |target| json!({"targetRef": target, "rules": first.rules});
                let to: Vec<Value> = references.iter().map(item).collect();
                json!({"targetRef": clients, "to": to})
            }
        };
        Some(
            self.generated
                .generated(route, &self.mesh, json!({"spec": spec})),
        )
    }
}
