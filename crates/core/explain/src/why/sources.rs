//! Names the policies behind a client's route, and behind a server's rate limit.

use super::{
    chain::{ListenerMatch, ProxiedCall, RoutePlace},
    journey::PathProxy,
    outbound::OutboundTarget,
};
use crate::{
    reader::{ChainView, FilterConfig, ListenerView},
    route::seconds,
    site::MeshSite,
};
use ikada_api_types::{batch::ResourceId, explain::CallRoute};
use ikada_envoy::{match_listeners, match_shared, partial, route_kind, virtual_hosts};
use ikada_model::{
    Dataplane, Json, Key, Kind, Kri, Resource, Tags, TargetRefKind, dataplane::Inbound,
    kinds::mesh_gateway::MeshGateway,
};
use ikada_policy::{
    InboundKey, MatchOptions, Matched, PolicySpec, Proxy, ToRules,
    gateway::{ordered, ports},
    http_route::RULE_MATCHES_HASH_TAG,
    index::candidate_policies,
    legacy, match_kind,
    select::selected_gateway,
};
use ikada_world::{Op, Put};
use serde_json::Value;
use std::{cell::OnceCell, collections::BTreeSet, rc::Rc, sync::Arc};

/// The first value that stands for a setting. It is above any that a user would write.
const FIRST_MARK: usize = 1_000_000;
/// The kinds that set timeouts and retries.
const TRACED_KINDS: [Kind; 5] = [
    Kind::MeshHTTPRoute,
    Kind::MeshTimeout,
    Kind::Timeout,
    Kind::MeshRetry,
    Kind::Retry,
];
/// The name of each setting that gets a mark has one of these parts.
const SETTING_NAMES: [&str; 5] = [
    "requestTimeout",
    "\"request\"",
    "backendRequest",
    "numRetries",
    "ttempt",
];

/// Finds the policy that decides a timeout or a number of retries, without repeating the rules of
/// precedence. It replaces each such setting of some policies with a value of its own, generates
/// the configuration again, and looks which value has arrived on the route.
pub(super) struct SettingTracer {
    site: Rc<MeshSite>,
    policies: Vec<Arc<Resource>>,
    /// For each mark, the policy that has the setting, and whether it turns the feature off.
    settings: Vec<(Key, bool)>,
    /// A setting that turns its feature off can give way to a legacy policy, which its mark does
    /// not. This tracer leaves those as they are.
    fallback: OnceCell<Box<SettingTracer>>,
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

impl SettingTracer {
    fn new(site: &MeshSite, policies: Vec<Arc<Resource>>, marks_off: bool) -> SettingTracer {
        let mut ops = Vec::new();
        let mut settings = Vec::new();
        for policy in &policies {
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
        SettingTracer {
            site: Rc::new(site.with(site.zone.edited_briefly(ops))),
            policies,
            settings,
            fallback: OnceCell::new(),
        }
    }

    /// Adds the deciding policies to the route that a call takes through a listener of the client.
    fn complete(
        &self,
        client: &PathProxy<'_>,
        route: &mut CallRoute,
        listener: &ListenerView,
        proxied: &ProxiedCall,
    ) {
        let site = client.site;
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
                .get_or_init(|| Box::new(SettingTracer::new(site, self.policies.clone(), false)))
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
        client: &PathProxy<'_>,
        listener: &ListenerView,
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
        client: &PathProxy<'_>,
        listener: &ListenerView,
        proxied: &ProxiedCall,
    ) -> Option<CallRoute> {
        if self.settings.is_empty() {
            return None;
        }

        let services = client.config.only_services.as_ref();
        let config = self.site.config(client.proxy, services).ok()?;
        let hop = PathProxy {
            site: &self.site,
            config: &config,
            ..*client
        };
        let (entered, _) = ListenerMatch::of(&hop, config.listener(&listener.name).ok()?, proxied);
        entered.route
    }
}

/// The policy that defines a route, and all that configure the client's side of the call.
type RoutePolicies = (Option<Arc<Resource>>, Vec<Arc<Resource>>);

/// Whether each item of a policy is for a service, and none names this one.
fn is_for_other_services(policy: &Resource, service: &str) -> bool {
    use TargetRefKind::{MeshExternalService, MeshMultiZoneService, MeshService};

    let mut items = policy
        .view::<PolicySpec>()
        .into_iter()
        .flat_map(|it| &it.to);
    items.all(|item| {
        matches!(
            item.target_ref.kind,
            MeshService | MeshMultiZoneService | MeshExternalService
        ) && item.target_ref.name != service
    })
}

impl PathProxy<'_> {
    /// Adds the deciding policies to the route that a call has taken through a listener. Returns
    /// all policies of the client's side.
    pub(super) fn name_policies(
        &self,
        route: &mut CallRoute,
        listener: &ListenerView,
        entered: &ListenerMatch<'_>,
        proxied: &ProxiedCall,
    ) -> Vec<ResourceId> {
        let PathProxy { site, proxy, .. } = *self;
        let zone = &site.zone;
        let target = OutboundTarget::of(&zone.world, listener);
        let matched = match &self.config.only_services {
            Some(services) => zone.in_parts(proxy, |context, memo| {
                partial::match_services(context, memo, services)
            }),
            None if target.is_some() => zone.with_context(proxy, match_shared).ok(),
            None => zone.with_context(proxy, match_listeners).ok(),
        };

        let (defining, mut all) = match (&matched, &target) {
            (Some(matched), Some(target)) => of_outbound(site, proxy, matched, target, entered),
            (Some(matched), None) => {
                of_gateway(site, proxy, matched, listener, entered).unwrap_or_default()
            }
            (None, _) => RoutePolicies::default(),
        };
        let mut origins = BTreeSet::new();
        all.retain(|policy| origins.insert(policy.key.clone()));
        route.policy = defining.map(|policy| zone.stored_id(&policy.key));

        let traced = self.traced_policies(matched.as_ref(), target.as_ref(), &origins);
        if !traced.is_empty() {
            self.tracer(traced).complete(self, route, listener, proxied);
        }
        all.iter().map(|it| zone.stored_id(&it.key)).collect()
    }

    /// The policies that may set the timeout or the retries of a call. `origins` are those that
    /// are known to apply to it.
    fn traced_policies(
        &self,
        matched: Option<&Matched>,
        target: Option<&OutboundTarget>,
        origins: &BTreeSet<Key>,
    ) -> Vec<Arc<Resource>> {
        let MeshSite { zone, mesh, .. } = &**self.site;
        let is_whole = self.inquiry.explainer.generates_whole;

        let mut all = Vec::new();
        for kind in TRACED_KINDS {
            let selecting = matched
                .filter(|_| kind.is_target_ref_policy() && !is_whole)
                .map(|matched| matched.of(kind).policies.iter());
            match (selecting, target) {
                (Some(policies), Some(target)) => all.extend(policies.filter(|it| {
                    origins.contains(&it.key) || !is_for_other_services(it, target.name())
                })),
                (Some(policies), None) if self.is_gateway() => all.extend(policies),
                _ => all.extend(zone.world.list_in(kind, mesh)),
            }
        }

        all.retain(|it| {
            SETTING_NAMES
                .iter()
                .any(|name| it.spec.text().contains(name))
        });
        all.into_iter().cloned().collect()
    }

    /// The calls of one answer mostly have the same policies, so the last tracer is cached.
    fn tracer(&self, policies: Vec<Arc<Resource>>) -> Rc<SettingTracer> {
        let site = self.site;
        let cache = &self.inquiry.last_tracer;
        let known = cache.take().filter(|last| {
            let keys = last.policies.iter().map(|it| &it.key);
            last.site.zone.name() == site.zone.name() && keys.eq(policies.iter().map(|it| &it.key))
        });

        let tracer = known.unwrap_or_else(|| Rc::new(SettingTracer::new(site, policies, true)));
        cache.set(Some(Rc::clone(&tracer)));
        tracer
    }
}

fn of_outbound(
    site: &MeshSite,
    client: &Resource,
    matched: &Matched,
    OutboundTarget { kri, service }: &OutboundTarget,
    entered: &ListenerMatch<'_>,
) -> RoutePolicies {
    let route_name = entered.place.name.as_str();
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
        _ if !entered.is_http => origins(&matched.of(Kind::MeshTCPRoute).to, None).pop(),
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
        .filter(|_| entered.is_http)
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
            && (entered.is_http || matched.of(Kind::MeshTCPRoute).to.subset.is_empty())
        {
            route = connections.winner(Kind::TrafficRoute, service).cloned();
        }
    }
    (route, all)
}

fn of_gateway(
    site: &MeshSite,
    client: &Resource,
    matched: &Matched,
    listener: &ListenerView,
    entered: &ListenerMatch<'_>,
) -> Option<RoutePolicies> {
    let world = &site.zone.world;
    let dataplane = client.view::<Dataplane>()?;
    let RoutePlace {
        name,
        host: host_name,
        position,
    } = &entered.place;
    let gateway = selected_gateway(world, client, dataplane)?.view::<MeshGateway>()?;
    let ports = ports(gateway, dataplane);
    let older: Vec<&Arc<Resource>> = world.list_in(Kind::MeshGatewayRoute, &site.mesh).collect();
    let server_name = entered
        .chain
        .and_then(ChainView::server_name)
        .unwrap_or("*");
    let (port, listeners) = ports
        .iter()
        .filter(|port| port.key.port == listener.port)
        .flat_map(|port| port.chains().map(move |listeners| (port, listeners)))
        .find(|(port, listeners)| {
            !port.has_server_names() || listeners.iter().any(|one| one.key.hostname == server_name)
        })?;
    let hosts = virtual_hosts(route_kind(port, matched), port, listeners, matched, &older);
    let host = hosts
        .iter()
        .find(|host| !entered.is_http || host.name == *host_name);
    let route = match host {
        // A rule with CORS has further routes, which shift the positions. Of the rules with one
        // name, the first wins.
        Some(host) if entered.is_http && !name.is_empty() => ordered(&host.rules)
            .iter()
            .find(|entry| entry.rule.name == *name)
            .map(|entry| entry.rule.route.clone()),
        Some(host) if entered.is_http => ordered(&host.rules)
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
    site: &MeshSite,
    server: &Resource,
    inbound: &Inbound,
    entered: &ListenerMatch<'_>,
) -> Option<String> {
    let limit = entered
        .chain?
        .all_filters()
        .find_map(|it| match &it.config {
            FilterConfig::GlobalRateLimit(limit) => Some(limit),
            _ => None,
        })?;

    let key = InboundKey {
        address: server
            .view::<Dataplane>()?
            .networking
            .inbound_address(inbound)
            .to_owned(),
        port: inbound.port,
    };
    let world = &site.zone.world;
    let proxy = Proxy::new(world, server)?;
    let policies = candidate_policies(world, Kind::MeshGlobalRateLimit, &proxy);
    let matched = match_kind(world, &proxy, policies, &MatchOptions::default());
    let rules = matched.inbound.get(&key)?;
    let names = BTreeSet::from_iter(rules.iter().map(|rule| rule.origin.policy.display_name()));

    let effect = if limit.only_counts {
        "only counts"
    } else {
        "limits"
    };
    Some(format!(
        " MeshGlobalRateLimit {} {effect} the requests.",
        Vec::from_iter(names).join(" with ")
    ))
}
