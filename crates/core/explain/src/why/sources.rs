//! Names the policies behind a client's route, and behind a server's rate limit.

use super::{
    Outbound,
    chain::{Passage, ProxiedCall},
    site::Site,
};
use crate::{permission::port_of, route::seconds};
use ikada_api_types::{batch::ResourceId, explain::CallRoute};
use ikada_envoy::{match_shared, route_kind, type_urls, virtual_hosts};
use ikada_model::{
    Dataplane, Json, JsonExt, Key, Kind, Kri, Resource, Tags, dataplane::Inbound,
    kinds::mesh_gateway::MeshGateway,
};
use ikada_policy::{
    InboundKey, Matched, ToRules,
    gateway::{ordered, ports},
    http_route::RULE_MATCHES_HASH_TAG,
    legacy,
    select::selected_gateway,
};
use ikada_world::{Op, Put};
use serde_json::Value;
use std::{cell::OnceCell, collections::BTreeSet, sync::Arc};

/// The first value that stands for a setting. It is above any that a user would write.
const FIRST_MARK: usize = 1_000_000;

/// Finds the policy that decides a timeout or a number of retries, without repeating the rules of
/// precedence. It replaces each such setting in the mesh with a value of its own, generates the
/// configuration again, and looks which value has arrived on the route.
pub(super) struct Tracer {
    site: Site,
    /// For each mark, the policy that has the setting, and whether it turns the feature off.
    settings: Vec<(Key, bool)>,
    /// A setting that turns its feature off can give way to a legacy policy, which its mark does
    /// not. This tracer leaves those as they are.
    fallback: OnceCell<Box<Tracer>>,
}

fn mark(value: &mut Value, policy: &Key, marks_off: bool, settings: &mut Vec<(Key, bool)>) {
    match value {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| mark(item, policy, marks_off, settings)),
        Value::Object(fields) => {
            for (name, value) in fields {
                let number = FIRST_MARK + settings.len();
                let (is_off, marked) = match (name.as_str(), value.as_u64()) {
                    ("requestTimeout" | "request" | "backendRequest", None)
                        if value.is_string() =>
                    {
                        (
                            *value == "0s" || *value == "0",
                            Value::from(format!("{number}s")),
                        )
                    }
                    ("numRetries" | "attempts", Some(retries)) => {
                        (retries == 0, Value::from(number))
                    }
                    // Their keys are the user's own.
                    ("labels" | "tags", _) => continue,
                    ("maxConnectAttempt" | "maxConnectAttempts", Some(attempts)) => {
                        (attempts <= 1, Value::from(number + 1))
                    }
                    _ => {
                        mark(value, policy, marks_off, settings);
                        continue;
                    }
                };
                if marks_off || !is_off {
                    *value = marked;
                    settings.push((policy.clone(), is_off));
                }
            }
        }
        _ => {}
    }
}

impl Tracer {
    pub(super) fn new(site: &Site) -> Tracer {
        Tracer::marking(site, true)
    }

    fn marking(site: &Site, marks_off: bool) -> Tracer {
        let mut ops = Vec::new();
        let mut settings = Vec::new();
        let kinds = [
            Kind::MeshHTTPRoute,
            Kind::MeshTimeout,
            Kind::Timeout,
            Kind::MeshRetry,
            Kind::Retry,
        ];
        for policy in kinds
            .into_iter()
            .flat_map(|kind| site.zone.world.list_in(kind, &site.mesh))
        {
            let mut spec = policy.spec.parsed();
            let known = settings.len();
            mark(&mut spec, &policy.key, marks_off, &mut settings);
            if settings.len() == known {
                continue;
            }
            let times = Some((policy.creation_time, policy.modification_time));
            ops.push(Op::Put(Put {
                times,
                ..Put::new(
                    policy.key.clone(),
                    policy.labels.clone(),
                    Json::from_value(&spec),
                )
            }));
        }
        Tracer {
            site: site.with(site.zone.edited(ops)),
            settings,
            fallback: OnceCell::new(),
        }
    }

    /// Adds the deciding policies to the route that a call takes through a listener of the client.
    /// `site` is the one without marks.
    pub(super) fn complete(
        &self,
        site: &Site,
        route: &mut CallRoute,
        client: &Resource,
        listener: &Value,
        proxied: &ProxiedCall,
    ) {
        let are_off = [
            route.timeout.as_deref().and_then(seconds).is_none(),
            route.retries == 0,
        ];
        let mut found = self.deciding(client, listener, proxied);
        if found
            .iter()
            .zip(are_off)
            .any(|(setting, is_off)| setting.is_some_and(|setting| setting.1 && !is_off))
        {
            let others = self
                .fallback
                .get_or_init(|| Box::new(Tracer::marking(site, false)))
                .deciding(client, listener, proxied);
            found = [0, 1].map(|at| if are_off[at] { found[at] } else { others[at] });
        }
        [route.timeout_policy, route.retry_policy] = [0, 1].map(|at| {
            found[at]
                .filter(|setting| setting.1 == are_off[at])
                .map(|setting| site.zone.stored_id(&setting.0))
        });
    }

    /// The settings whose marks arrive as the timeout and as the retries of the route.
    fn deciding(
        &self,
        client: &Resource,
        listener: &Value,
        proxied: &ProxiedCall,
    ) -> [Option<&(Key, bool)>; 2] {
        let marked = self.route(client, listener, proxied).unwrap_or_default();
        let timeout = marked
            .timeout
            .as_deref()
            .and_then(|timeout| timeout.strip_suffix('s')?.parse::<usize>().ok());
        [timeout, usize::try_from(marked.retries).ok()]
            .map(|mark| self.settings.get(mark?.checked_sub(FIRST_MARK)?))
    }

    fn route(
        &self,
        client: &Resource,
        listener: &Value,
        proxied: &ProxiedCall,
    ) -> Option<CallRoute> {
        if self.settings.is_empty() {
            return None;
        }
        let configuration = self.site.configuration(client).ok()?;
        let listener = configuration.read(type_urls::LISTENER, listener["name"].as_str()?)?;
        let (passage, _) = Passage::of(&configuration, &listener, proxied, |_| Ok(()));
        passage.route
    }
}

/// The policy that defines a route, and all that configure the client's side of the call.
type Found = (Option<Arc<Resource>>, Vec<Arc<Resource>>);

/// The policy that defines the route of a passage, and all policies of the client's side.
/// `outbound` is `None` for a gateway's listener.
pub(super) fn policies(
    site: &Site,
    client: &Resource,
    (listener, outbound): (&Value, Option<&Outbound>),
    passage: &Passage<'_>,
) -> (Option<ResourceId>, Vec<ResourceId>) {
    let Ok(matched) = site.zone.with_context(client, match_shared) else {
        return Default::default();
    };
    let (route, mut all) = match outbound {
        Some(outbound) => of_outbound(site, client, &matched, outbound, passage),
        None => of_gateway(site, client, &matched, listener, passage).unwrap_or_default(),
    };
    let mut seen = BTreeSet::new();
    all.retain(|policy| seen.insert(policy.key.clone()));
    (
        route.map(|policy| site.zone.stored_id(&policy.key)),
        all.iter()
            .map(|policy| site.zone.stored_id(&policy.key))
            .collect(),
    )
}

fn of_outbound(
    site: &Site,
    client: &Resource,
    matched: &Matched,
    Outbound { kri, service }: &Outbound,
    passage: &Passage<'_>,
) -> Found {
    let route_name = passage.place.0.as_str();
    let mesh = site.mesh.as_str();
    let origins = |rules: &ToRules, route: Option<&Kri>| -> Vec<Arc<Resource>> {
        match kri {
            Some(kri) => {
                let levels = [
                    rules.compute(kri),
                    rules.resource_context(route, Some(kri), mesh),
                ];
                levels
                    .into_iter()
                    .flatten()
                    .flat_map(|rule| &rule.origins)
                    .map(|origin| origin.policy.clone())
                    .collect()
            }
            None => rules
                .for_route(service, route_name)
                .or(rules.for_service(service))
                .map(|rule| rule.origins.to_vec())
                .unwrap_or_default(),
        }
    };
    let routes = &matched.of(Kind::MeshHTTPRoute).to;
    let mut route = match kri {
        _ if !passage.is_http => origins(&matched.of(Kind::MeshTCPRoute).to, None).pop(),
        Some(_) => origins(routes, None).into_iter().find(|policy| {
            let name = Kri::of(policy).to_string();
            route_name
                .strip_prefix(name.as_str())
                .is_some_and(|section| section.is_empty() || section.starts_with("rule_"))
        }),
        None => routes
            .for_service(service)
            .and_then(|rule| rule.origin_by_matches.get(route_name))
            .cloned(),
    };
    let route_kri = route
        .as_ref()
        .filter(|_| passage.is_http)
        .map(|policy| Kri::of(policy));
    let mut all: Vec<Arc<Resource>> = matched
        .iter()
        .flat_map(|(_, of_kind)| origins(&of_kind.to, route_kri.as_ref()))
        .collect();
    let world = &site.zone.world;
    // Sidecars apply the legacy policies only while the mesh has a TrafficRoute.
    if let (None, Some(dataplane), Some(_)) = (
        kri,
        client.view::<Dataplane>(),
        world.list_in(Kind::TrafficRoute, mesh).next(),
    ) {
        let kinds = [
            Kind::TrafficRoute,
            Kind::Timeout,
            Kind::Retry,
            Kind::HealthCheck,
            Kind::CircuitBreaker,
            Kind::TrafficLog,
        ];
        let connections = legacy::Connections::of(
            kinds.into_iter().flat_map(|kind| world.list_in(kind, mesh)),
            &legacy::tags_of(dataplane),
        );
        all.extend(
            kinds
                .into_iter()
                .filter_map(|kind| connections.winner(kind, service).cloned()),
        );
        // Only the routes of a TrafficRoute have no name.
        if route_name.is_empty()
            && (passage.is_http || matched.of(Kind::MeshTCPRoute).to.subset.is_empty())
        {
            route = connections.winner(Kind::TrafficRoute, service).cloned();
        }
    }
    (route, all)
}

fn of_gateway(
    site: &Site,
    client: &Resource,
    matched: &Matched,
    listener: &Value,
    passage: &Passage<'_>,
) -> Option<Found> {
    let world = &site.zone.world;
    let dataplane = client.view::<Dataplane>()?;
    let (name, host_name, position) = &passage.place;
    let gateway = selected_gateway(world, client, dataplane)?.view::<MeshGateway>()?;
    let ports = ports(gateway, dataplane);
    let older: Vec<&Arc<Resource>> = world.list_in(Kind::MeshGatewayRoute, &site.mesh).collect();
    let server_name = passage.chain["filterChainMatch"]["serverNames"][0]
        .as_str()
        .unwrap_or("*");
    let (port, listeners) = ports
        .iter()
        .filter(|port| u64::from(port.key.port) == port_of(listener))
        .flat_map(|port| port.chains().map(move |listeners| (port, listeners)))
        .find(|(port, listeners)| {
            !port.has_server_names() || listeners.iter().any(|one| one.key.hostname == server_name)
        })?;
    let hosts = virtual_hosts(route_kind(port, matched), port, listeners, matched, &older);
    let host = hosts
        .iter()
        .find(|host| !passage.is_http || host.name == *host_name);
    let route = match host {
        // A rule with CORS has further routes, which shift the positions. Of the rules with one
        // name, the first wins.
        Some(host) if passage.is_http && !name.is_empty() => ordered(&host.rules)
            .iter()
            .find(|entry| entry.rule.name == *name)
            .map(|entry| entry.rule.route.clone()),
        Some(host) if passage.is_http => ordered(&host.rules)
            .get(*position)
            .filter(|entry| entry.rule.name == *name)
            .map(|e| e.rule.route.clone()),
        host => host
            .and_then(|host| host.rules.first())
            .map(|rule| rule.route.clone()),
    };
    let of_route = Tags::from([(RULE_MATCHES_HASH_TAG.to_owned(), name.clone())]);
    let others = matched
        .iter()
        .filter(|(kind, _)| !matches!(kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute));
    let rules = others.filter_map(|(kind, of_kind)| {
        let rules = &of_kind.gateway;
        let rules = if ikada_policy::matching::is_per_host(kind) {
            rules.by_listener_and_hostname.get(&host?.listener.key)
        } else {
            rules.by_listener.get(&port.key)
        };
        rules?.for_tags(&of_route)
    });
    let all = route
        .iter()
        .cloned()
        .chain(rules.flat_map(|rule| rule.origins.iter().cloned()))
        .collect();
    Some((route, all))
}

/// A sentence about the MeshGlobalRateLimits that count the requests of an inbound, or nothing if
/// its chain asks no rate limit service.
pub(super) fn rate_limits(
    site: &Site,
    server: &Resource,
    inbound: &Inbound,
    passage: &Passage<'_>,
) -> String {
    let mut filters = passage.chain["filters"]
        .items()
        .iter()
        .flat_map(|filter| filter["typedConfig"]["httpFilters"].items());
    let sentence = filters
        .find(|filter| filter["name"] == "envoy.filters.http.ratelimit")
        .and_then(|filter| {
            let key = InboundKey {
                address: server
                    .view::<Dataplane>()?
                    .networking
                    .inbound_address(inbound)
                    .to_owned(),
                port: inbound.port,
            };
            let matched = site.zone.with_context(server, match_shared).ok()?;
            let rules = matched.of(Kind::MeshGlobalRateLimit).inbound.get(&key)?;
            let names =
                BTreeSet::from_iter(rules.iter().map(|rule| rule.origin.policy.display_name()));
            let effect = if filter["typedConfig"]["filterEnforced"].is_null() {
                "limits"
            } else {
                "only counts"
            };
            Some(format!(
                " MeshGlobalRateLimit {} {effect} the requests.",
                Vec::from_iter(names).join(" with ")
            ))
        });
    sentence.unwrap_or_default()
}
