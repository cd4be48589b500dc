//! Decides which legacy policies are converted, and writes their successors.
//!
//! A kind is converted as a whole or not at all. Otherwise the successor of a weak policy would override a stronger policy that stays.

use super::{
    draft::{Draft, Drafts, Input, Unconvertible, is_everything, of_clients, proxies, spec},
    routes,
};
use ikada_api_types::batch::ResourceId;
use ikada_model::{
    Kind, Mesh, Resource, Tags,
    kinds::{
        circuit_breaker::CircuitBreaker,
        fault_injection::FaultInjection,
        health_check::{HealthCheck, Tcp},
        proxy_template::ProxyTemplate,
        rate_limit::RateLimit,
        retry::Retry,
        timeout::Timeout,
        traffic_log::TrafficLog,
        traffic_trace::TrafficTrace,
    },
    labels::TAG_SERVICE,
};
use ikada_policy::legacy::{destinations, rank, sources};
use serde_json::{Value, json};
use std::{cmp::Reverse, collections::BTreeSet, fmt};

/// Each legacy kind with its successor. TrafficRoute is last, because it must stay if a kind that depends on it stays.
pub const SUCCESSORS: [(Kind, Kind); 11] = [
    (Kind::TrafficPermission, Kind::MeshTrafficPermission),
    (Kind::FaultInjection, Kind::MeshFaultInjection),
    (Kind::RateLimit, Kind::MeshRateLimit),
    (Kind::TrafficTrace, Kind::MeshTrace),
    (Kind::ProxyTemplate, Kind::MeshProxyPatch),
    (Kind::Timeout, Kind::MeshTimeout),
    (Kind::Retry, Kind::MeshRetry),
    (Kind::HealthCheck, Kind::MeshHealthCheck),
    (Kind::CircuitBreaker, Kind::MeshCircuitBreaker),
    (Kind::TrafficLog, Kind::MeshAccessLog),
    (Kind::TrafficRoute, Kind::MeshHTTPRoute),
];

/// The kinds that sidecars apply only while the mesh has a TrafficRoute.
const NEED_ROUTES: [Kind; 5] = [Kind::Timeout, Kind::Retry, Kind::HealthCheck, Kind::CircuitBreaker, Kind::TrafficLog];

/// What a conversion does.
#[derive(Default)]
pub struct Plan {
    /// The new policies, in REST form.
    pub created: Vec<Value>,
    /// The legacy policies that they replace.
    pub deleted: Vec<ResourceId>,
    /// What is not converted, with the reasons.
    pub kept: Vec<String>,
    /// Where the new policies behave differently.
    pub notes: BTreeSet<String>,
}

impl Plan {
    pub fn of(mesh: &Mesh, all: &[Resource]) -> Plan {
        let (input, mut plan) = (Input { mesh, all }, Plan::default());
        for (kind, successor) in SUCCESSORS.into_iter().filter(|(kind, _)| input.has(*kind)) {
            match plan.obstacle(&input, kind) {
                Some(why) => plan.kept.push(format!("Every {kind}: {why}.")),
                None => plan.convert(&input, kind, successor),
            }
        }
        for (kind, why) in [
            (Kind::ExternalService, "a MeshExternalService has another host name"),
            (Kind::VirtualOutbound, "a HostnameGenerator names MeshServices, and cannot select instances by their tags"),
        ] {
            plan.kept.extend(input.has(kind).then(|| format!("Every {kind}: {why}.")));
        }
        if input.has(Kind::MeshGateway) && !plan.deleted.is_empty() {
            plan.notes.insert("A builtin gateway gets none of the new policies for named services, and no new rate limit.".to_owned());
        }
        plan
    }

    /// Why no policy of a kind can be converted in this mesh.
    fn obstacle(&self, input: &Input<'_>, kind: Kind) -> Option<String> {
        if matches!(kind, Kind::TrafficPermission | Kind::TrafficRoute | Kind::RateLimit) && input.has(Kind::ExternalService) {
            return Some("it also governs the calls to ExternalServices. Replace those with MeshExternalServices first".to_owned());
        }
        if NEED_ROUTES.contains(&kind) && !input.has(Kind::TrafficRoute) {
            return Some("it has no effect on sidecars, because the mesh has no TrafficRoute, and its successor would have one".to_owned());
        }
        let stays = |other: &Kind| input.has(*other) && !self.deleted.iter().any(|id| id.kind == other.name());
        let dependent = NEED_ROUTES.into_iter().find(stays).filter(|_| kind == Kind::TrafficRoute)?;
        Some(format!("a {dependent} stays, which has no effect without a TrafficRoute"))
    }

    fn convert(&mut self, input: &Input<'_>, kind: Kind, successor: Kind) {
        let mut drafts: Vec<(&Resource, Draft)> = Vec::new();
        let (mut notes, before) = (BTreeSet::new(), self.kept.len());
        for policy in input.of_kind(kind) {
            match drafts_of(input, policy, successor, &mut notes) {
                Ok(found) => drafts.extend(found.into_iter().map(|draft| (policy, draft))),
                Err(why) => self.kept.push(format!("Every {kind}, because of {:?}: {why}.", policy.name())),
            }
        }
        if self.kept.len() > before {
            return;
        }
        // Among targetRef policies of equal scope, the name that sorts first wins.
        drafts.sort_by_cached_key(|(policy, draft)| (Reverse((draft.rank, policy.creation_time)), policy.name().to_owned()));
        let width = drafts.len().to_string().len();
        for (place, (policy, draft)) in drafts.iter().enumerate() {
            let name = format!("legacy-{:0width$}-{}", place + 1, policy.name().replace('_', "-"));
            self.created.push(json!({"type": draft.kind.name(), "mesh": policy.mesh(), "name": name, "spec": draft.spec}));
        }
        if kind == Kind::ProxyTemplate {
            let note = "A proxy has only its closest ProxyTemplate now. It will get the modifications of every MeshProxyPatch that selects it.";
            notes.extend((drafts.len() > 1 || !drafts.is_empty() && input.of_kind(kind).count() > 1).then(|| note.to_owned()));
        } else if kind != Kind::TrafficPermission && drafts.iter().any(|(policy, _)| policy.key != drafts[0].0.key) {
            notes.insert(format!("Where several policies that replace a {kind} apply, they are merged field by field."));
        }
        if let Some(other) = input.of_kind(successor).next().filter(|_| !drafts.is_empty()) {
            notes.insert(format!("The mesh already has a {successor}, such as {:?}. The new ones are merged with it.", other.name()));
        }
        if kind == Kind::TrafficRoute && !input.of_kind(kind).any(|route| sources(route).any(is_everything) && destinations(route).any(is_everything))
        {
            notes.insert("No TrafficRoute matches all calls. The outbounds that none matches are closed now, and will be open.".to_owned());
        }
        if kind == Kind::TrafficRoute {
            let note = "Outbounds that no MeshTimeout covers will get Envoy's idle timeouts: 1 hour for TCP, and 5 minutes for a silent request.";
            notes.insert(note.to_owned());
        }
        self.notes.append(&mut notes);
        self.deleted.extend(input.of_kind(kind).map(|policy| ResourceId::from(&policy.key)));
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Legacy policies to delete: {}. New policies: {}.", self.deleted.len(), self.created.len())?;
        self.deleted.iter().try_for_each(|id| writeln!(f, "  {id}"))?;
        for (heading, lines) in [("These cannot be converted, and stay:", Vec::from_iter(&self.kept)), ("Check these:", Vec::from_iter(&self.notes))]
        {
            if !lines.is_empty() {
                writeln!(f, "\n{heading}")?;
                lines.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
            }
        }
        Ok(())
    }
}

fn drafts_of(input: &Input<'_>, policy: &Resource, kind: Kind, notes: &mut BTreeSet<String>) -> Drafts {
    if let Some((key, _)) = sources(policy).chain(destinations(policy)).flatten().find(|(key, value)| *value == "*" && *key != TAG_SERVICE) {
        return Err(Unconvertible::WildcardTag(key.clone()));
    }
    match policy.kind() {
        Kind::TrafficPermission => Ok(permission(policy)),
        Kind::FaultInjection => fault(policy),
        Kind::RateLimit => rate_limit(policy),
        Kind::TrafficTrace => {
            Ok(of_proxies(policy, kind, &json!(spec::<TrafficTrace>(policy)?.conf.successor(input.mesh).ok_or(Unconvertible::UnknownBackend)?)))
        }
        Kind::ProxyTemplate => template(policy),
        Kind::Timeout => {
            let conf = &spec::<Timeout>(policy)?.conf;
            let note = || format!("Timeout {:?}: connectTimeout has no effect on sidecars, and is left out.", policy.name());
            notes.extend(conf.connect_timeout.is_some().then(note));
            Ok(of_clients(policy, kind, &json!(conf.successor())))
        }
        Kind::Retry => Ok(of_clients(policy, kind, &json!(spec::<Retry>(policy)?.conf.successor()))),
        Kind::HealthCheck => {
            let given = &spec::<HealthCheck>(policy)?.conf;
            let mut payloads = given.tcp.iter().flat_map(|tcp| tcp.send.iter().chain(&tcp.receive));
            if payloads.any(|payload| String::from_utf8(Tcp::bytes(payload)).is_err()) {
                return Err(Unconvertible::BinaryHealthCheck);
            }
            let mut conf = given.successor();
            // Otherwise it would inherit `disabled` from a weaker policy that checks only TCP.
            conf.http.iter_mut().for_each(|http| http.disabled = http.disabled.or(Some(false)));
            Ok(of_clients(policy, kind, &json!(conf)))
        }
        Kind::CircuitBreaker => Ok(of_clients(policy, kind, &json!(spec::<CircuitBreaker>(policy)?.conf.successor()))),
        Kind::TrafficLog => {
            let backend = spec::<TrafficLog>(policy)?.conf.successor(input.mesh).ok_or(Unconvertible::UnknownBackend)?;
            Ok(of_clients(policy, kind, &json!({"backends": [backend]})))
        }
        _ => routes::convert(input, policy, notes),
    }
}

/// The reference to the proxies that a selector matches, without gateways, which a policy with `from` may have to leave out.
fn sidecars(selector: &Tags) -> Value {
    let mut reference = proxies(selector);
    reference["proxyTypes"] = json!(["Sidecar"]);
    reference
}

/// The items of `from` for the sources of a policy.
fn callers(policy: &Resource, conf: &Value) -> Vec<Value> {
    sources(policy).map(|source| json!({"targetRef": proxies(source), "default": conf})).collect()
}

fn of_proxies(policy: &Resource, kind: Kind, conf: &Value) -> Vec<Draft> {
    let draft = |selector: &Tags| Draft { kind, rank: rank(selector), spec: json!({"targetRef": proxies(selector), "default": conf}) };
    // A policy without selectors matches every proxy.
    if sources(policy).next().is_none() { vec![draft(&Tags::new())] } else { sources(policy).map(draft).collect() }
}

/// Only the closest TrafficPermission of an inbound counts, so each successor first denies what the weaker ones allow.
fn permission(policy: &Resource) -> Vec<Draft> {
    let mut from = callers(policy, &json!({"action": "Allow"}));
    if !sources(policy).any(is_everything) {
        from.insert(0, json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}));
    }
    let draft = |to: &Tags| Draft { kind: Kind::MeshTrafficPermission, rank: rank(to), spec: json!({"targetRef": proxies(to), "from": from}) };
    destinations(policy).map(draft).collect()
}

fn fault(policy: &Resource) -> Drafts {
    let fault = spec::<FaultInjection>(policy)?.conf.successor();
    let from = callers(policy, &json!({"http": [fault]}));
    let closeness = sources(policy).next().map(rank).unwrap_or_default();
    let draft = |to: &Tags| Draft { kind: Kind::MeshFaultInjection, rank: closeness, spec: json!({"targetRef": sidecars(to), "from": from}) };
    Ok(destinations(policy).map(draft).collect())
}

fn rate_limit(policy: &Resource) -> Drafts {
    if !sources(policy).any(is_everything) {
        return Err(Unconvertible::RateLimitByClient);
    }
    let conf = spec::<RateLimit>(policy)?.conf.successor();
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": conf}]);
    let draft = |to: &Tags| Draft { kind: Kind::MeshRateLimit, rank: rank(to), spec: json!({"targetRef": sidecars(to), "from": from}) };
    Ok(destinations(policy).map(draft).collect())
}

fn template(policy: &Resource) -> Drafts {
    let conf = &spec::<ProxyTemplate>(policy)?.conf;
    if conf.imports.is_empty() || !conf.resources.is_empty() {
        return Err(Unconvertible::RawResources);
    }
    if conf.modifications.is_empty() {
        return Ok(Vec::new());
    }
    let modifications: Vec<_> = conf.modifications.iter().map(|modification| modification.successor()).collect();
    Ok(of_proxies(policy, Kind::MeshProxyPatch, &json!({"appendModifications": modifications})))
}
