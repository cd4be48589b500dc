//! The routes and legacy policies of a builtin gateway, as `kumactl inspect` asks for them.

use crate::base::inspection_budget::charged;
use ikada_model::{
    BackendRef, Dataplane, Kind, Resource, Tags, kinds::mesh_gateway::MeshGateway,
    labels::TAG_SERVICE, rest,
};
use ikada_policy::{
    gateway::{
        CONNECTION_KINDS, Candidates, Host, hosts_of_gateway_routes, ordered, ports, selects,
    },
    legacy::{Connections, PASS_THROUGH, for_proxy, tags_of},
    select::selected_gateway,
};
use ikada_world::World;
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, sync::Arc};

/// A builtin gateway that is inspected.
pub struct Gateway<'w> {
    world: &'w World,
    proxy: &'w Resource,
    dataplane: &'w Dataplane,
    served_by: Option<&'w Arc<Resource>>,
}

/// What an answer is about. Kuma arranges the two differently.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    /// Each MeshGatewayRoute comes once, and parts without destinations are shown.
    Gateway,
    /// Each Envoy route comes by itself, and parts without destinations are left out.
    Policy,
}

/// The destinations of a host, with the name of their MeshGatewayRoute. A destination comes once
/// for each Envoy route that leads to it.
fn destinations<'h>(host: &'h Host<'_>, subject: Subject) -> Vec<(&'h str, Vec<Tags>)> {
    let tags_of_backend = |backend: &BackendRef| -> Tags {
        let target = &backend.target_ref;
        ikada_policy::budget::bytes(256 * (1 + target.tags.len()));
        target
            .tags
            .clone()
            .into_iter()
            .chain([(TAG_SERVICE.to_owned(), target.name.clone())])
            .collect()
    };
    let rules = ordered(&host.rules).into_iter().map(|entry| entry.rule);
    let each = rules.map(|rule| {
        (
            rule.route.name(),
            rule.backends
                .iter()
                .map(tags_of_backend)
                .collect::<Vec<_>>(),
        )
    });
    if subject == Subject::Policy {
        return each.collect();
    }
    let mut all: BTreeMap<&str, Vec<Tags>> = BTreeMap::new();
    each.for_each(|(route, tags)| all.entry(route).or_default().extend(tags));
    all.values_mut().for_each(|tags| {
        tags.sort_by(|a, b| (a.get(TAG_SERVICE), a).cmp(&(b.get(TAG_SERVICE), b)))
    });
    all.into_iter().collect()
}

fn by_kind<'p>(policies: impl Iterator<Item = &'p Arc<Resource>>) -> Map<String, Value> {
    policies
        .map(|policy| {
            (
                policy.kind().name().to_owned(),
                Value::Object(rest::meta(policy)),
            )
        })
        .collect()
}

impl<'w> Gateway<'w> {
    /// `None` for any other proxy.
    pub fn of(world: &'w World, proxy: &'w Resource) -> Option<Self> {
        let dataplane = proxy
            .view::<Dataplane>()
            .filter(|dataplane| dataplane.is_builtin_gateway())?;
        Some(Gateway {
            world,
            proxy,
            dataplane,
            served_by: selected_gateway(world, proxy, dataplane),
        })
    }

    fn all(&self, kind: Kind) -> impl Iterator<Item = &'w Arc<Resource>> + use<'w> {
        self.world.list_in(kind, self.proxy.mesh())
    }

    fn spec(&self) -> Option<&'w MeshGateway> {
        self.served_by?.view()
    }

    /// The answer for the gateway itself.
    pub fn policies(&self) -> Value {
        let listeners = self.listeners(Subject::Gateway, |candidates, tags| {
            Some(json!({
                "tags": tags,
                "policies": by_kind(
                    candidates.iter().filter_map(|of_kind| of_kind.for_destination(tags))
                ),
            }))
        });
        let (mesh, name) = self
            .served_by
            .map_or(("", ""), |gateway| (gateway.mesh(), gateway.name()));
        let mut answer = json!({
            "kind": "MeshGatewayDataplane",
            "gateway": {"mesh": mesh, "name": name},
            "listeners": listeners,
        });
        let of_proxy = by_kind(
            [Kind::TrafficLog, Kind::TrafficTrace]
                .into_iter()
                .filter_map(|kind| self.of_whole(kind)),
        );
        if !of_proxy.is_empty() {
            answer["policies"] = of_proxy.into();
        }
        answer
    }

    /// The item for the gateway among the proxies of a legacy policy. `None` if the policy does not
    /// apply to it.
    pub fn affected_by(&self, policy: &Resource) -> Option<Value> {
        let [dataplane, gateway] =
            [self.proxy, &**self.served_by?].map(|r| json!({"mesh": r.mesh(), "name": r.name()}));
        let mut item =
            json!({"kind": "MeshGatewayDataplane", "dataplane": dataplane, "gateway": gateway});
        let is_it = |winner: &Arc<Resource>| winner.key == policy.key;
        match policy.kind() {
            Kind::MeshGatewayRoute => {
                let mut listeners = ikada_policy::gateway::listeners(self.spec()?, self.dataplane);
                listeners
                    .any(|listener| selects(policy, &listener.tags))
                    .then(|| json!({"dataplane": item["dataplane"]}))
            }
            kind if CONNECTION_KINDS.contains(&kind) => {
                let wins = |candidates: &[Candidates<'w>], tags: &Tags| {
                    candidates
                        .iter()
                        .filter_map(|of_kind| of_kind.for_destination(tags))
                        .any(is_it)
                };
                let listeners = self.listeners(Subject::Policy, |candidates, tags| {
                    wins(candidates, tags).then(|| json!(tags))
                });
                item["listeners"] = Some(listeners)
                    .filter(|listeners| !listeners.is_empty())?
                    .into();
                Some(item)
            }
            kind => self.of_whole(kind).is_some_and(is_it).then_some(item),
        }
    }

    /// The policy of a kind that applies to the gateway as a whole.
    fn of_whole(&self, kind: Kind) -> Option<&'w Arc<Resource>> {
        match kind {
            Kind::TrafficTrace | Kind::ProxyTemplate | Kind::OPAPolicy => {
                for_proxy(self.all(kind), self.dataplane)
            }
            Kind::TrafficLog => self.world.get(
                &Connections::of(self.all(kind), &tags_of(self.dataplane))
                    .winner(kind, PASS_THROUGH)?
                    .key,
            ),
            _ => None,
        }
    }

    /// Listeners, hosts, routes and what `show` makes of each destination.
    fn listeners(
        &self,
        subject: Subject,
        show: impl Fn(&[Candidates<'w>], &Tags) -> Option<Value>,
    ) -> Vec<Value> {
        let routes: Vec<&Arc<Resource>> = self.all(Kind::MeshGatewayRoute).collect();
        let part = |mut fields: Value, list: &str, items: Vec<Value>| {
            (subject == Subject::Gateway || !items.is_empty()).then(|| {
                fields[list] = items.into();
                fields
            })
        };
        let mut listeners = Vec::new();
        for port in self
            .spec()
            .map(|spec| ports(spec, self.dataplane))
            .unwrap_or_default()
        {
            let mut hosts: Vec<Host<'_>> = port
                .chains()
                .flat_map(|chain| hosts_of_gateway_routes(chain, port.is_http(), &routes))
                .collect();
            hosts.sort_by(|a, b| a.name.cmp(&b.name));
            let hosts = hosts.iter().filter_map(|host| {
                let candidates = CONNECTION_KINDS
                    .map(|kind| Candidates::of(self.all(kind), &host.listener.tags));
                let shown = |all: Vec<Tags>| {
                    all.iter()
                        .filter_map(|tags| show(&candidates, tags))
                        .map(charged)
                        .collect()
                };
                let routes = destinations(host, subject)
                    .into_iter()
                    .filter_map(|(route, all)| {
                        part(json!({"route": route}), "destinations", shown(all))
                    });
                part(json!({"hostName": host.name}), "routes", routes.collect())
            });
            listeners.extend(part(
                json!({"port": port.key.port, "protocol": port.protocol.as_str()}),
                "hosts",
                hosts.collect(),
            ));
        }
        listeners
    }
}
