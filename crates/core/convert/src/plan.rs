//! Decides which legacy policies are converted, and writes their successors.
//!
//! A kind is converted as a whole or not at all. Otherwise the successor of a weak policy would
//! override a stronger policy that stays.

use super::{
    draft::{Draft, DraftRivals, Drafts, Unconvertible, is_everything, of_clients, proxies, spec},
    gateway,
    input::Input,
    merging, newer, order, routes,
};
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_api_types::{
    batch::{BatchRequest, ResourceId},
    explain::{Impact, TrafficChange},
};
use ikada_model::{
    Key, Kind, Mesh, Resource, Tags,
    decode::decode,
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
use ikada_policy::{
    external::skips_verification,
    legacy::{destinations, rank, sources},
};
use serde::Serialize;
use serde_json::{Value, json};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

/// Each legacy kind with its successor. TrafficRoute is last, because it must stay if a kind that
/// depends on it stays.
pub const SUCCESSORS: [(Kind, Kind); 13] = [
    (Kind::MeshGatewayRoute, Kind::MeshHTTPRoute),
    (Kind::TrafficPermission, Kind::MeshTrafficPermission),
    (Kind::OPAPolicy, Kind::MeshOPA),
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
const NEED_ROUTES: [Kind; 5] = [
    Kind::Timeout,
    Kind::Retry,
    Kind::HealthCheck,
    Kind::CircuitBreaker,
    Kind::TrafficLog,
];

/// The short form of a report has this many differences.
const SHOWN: usize = 20;

/// A legacy resource that is not converted.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Kept {
    /// The resource.
    #[serde(flatten)]
    pub id: ResourceId,
    /// Why it stays.
    pub reason: String,
}

/// Something that proxies would do differently after the conversion.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Difference {
    /// Envoy's type and name of the resource.
    pub resource: String,
    /// The proxies that have it.
    pub proxies: Arc<[String]>,
    /// The number of further services whose resources differ in the same way.
    pub similar_services: usize,
    /// What changes.
    #[serde(flatten)]
    pub change: TrafficChange,
}

/// What a conversion does.
#[derive(Debug, Default, Serialize)]
pub struct Plan {
    /// The new policies, in REST form.
    pub created: Vec<Value>,
    /// The legacy policies that they replace.
    pub deleted: Vec<ResourceId>,
    /// What is not converted.
    pub kept: Vec<Kept>,
    /// What changes for the proxies that exist.
    pub differences: Vec<Difference>,
    /// What else to check.
    pub notes: BTreeSet<String>,
}

impl Plan {
    /// The conversion of all that has a successor. Nothing is compared.
    pub fn of(mesh: &Mesh, all: &[Resource]) -> Plan {
        Plan::without(mesh, all, &BTreeMap::new())
    }

    /// The same, but the kinds in `held` stay for the reasons given there.
    pub(super) fn without(mesh: &Mesh, all: &[Resource], held: &BTreeMap<Kind, String>) -> Plan {
        let input = Input::new(mesh, all);
        let mut plan = Plan::default();
        for (kind, successor) in SUCCESSORS.into_iter().filter(|(kind, _)| input.has(*kind)) {
            let obstacle = plan
                .obstacle(&input, kind)
                .or_else(|| held.get(&kind).cloned());
            let reason = obstacle.or_else(|| {
                plan.convert(&input, kind, successor)
                    .err()
                    .map(|(policy, why)| format!("{:?} cannot be converted: {why}", policy.name()))
            });
            reason
                .into_iter()
                .for_each(|reason| plan.keep(&input, kind, &reason));
        }
        plan.keep(
            &input,
            Kind::ExternalService,
            "a MeshExternalService has another host name",
        );
        plan.keep(
            &input,
            Kind::VirtualOutbound,
            "a HostnameGenerator names MeshServices, and cannot select instances by their tags",
        );
        plan
    }

    /// The write that makes the conversion.
    pub fn batch(&self) -> BatchRequest {
        BatchRequest {
            resources: self.created.clone(),
            delete: self.deleted.clone(),
            ..BatchRequest::default()
        }
    }

    pub(super) fn converts(&self, kind: Kind) -> bool {
        self.deleted.iter().any(|id| id.kind == kind.name())
    }

    fn keep(&mut self, input: &Input<'_>, kind: Kind, reason: &str) {
        self.kept.extend(input.of_kind(kind).map(|resource| Kept {
            id: ResourceId::from(&resource.key),
            reason: reason.to_owned(),
        }));
    }

    /// Takes the differences from the impact of [`Plan::batch`].
    pub(super) fn add_differences(&mut self, impact: &Impact) {
        let affected = impact.changed_proxies();
        if !affected.is_complete() {
            let note = "The comparison is incomplete, so there may be further differences.";
            self.notes.insert(note.to_owned());
        }

        let mut proxies = vec![Vec::new(); impact.changes.len()];
        for proxy in affected.at_least() {
            proxy.changes.iter().for_each(|at| {
                proxies
                    .get_mut(*at)
                    .into_iter()
                    .for_each(|names| names.push(proxy.id.name.clone()))
            });
        }
        for (change, proxies) in impact.changes.iter().zip(proxies) {
            let unknown = || {
                vec![TrafficChange {
                    path: "(it has too many routes to compare)".to_owned(),
                    ..TrafficChange::default()
                }]
            };
            let resource = format!("{} {}", change.kind, change.name);
            let proxies = Arc::<[String]>::from(proxies);
            let similar_services = change.similar_services;
            let all = change.traffic.clone().unwrap_or_else(unknown).into_iter();
            self.differences.extend(all.map(|change| Difference {
                resource: resource.clone(),
                proxies: proxies.clone(),
                similar_services,
                change,
            }));
        }
        self.differences
            .sort_by_key(|difference| difference.change.minor);
    }

    /// Why the conversion does not keep the traffic as it is.
    pub(super) fn objection(&self) -> Option<String> {
        self.differences
            .iter()
            .find(|difference| !difference.change.minor)
            .map(|first| format!("the successors would change traffic. {first}"))
    }

    /// Why no policy of a kind can be converted in this mesh.
    fn obstacle(&self, input: &Input<'_>, kind: Kind) -> Option<String> {
        if matches!(
            kind,
            Kind::TrafficPermission | Kind::TrafficRoute | Kind::RateLimit
        ) && input.has(Kind::ExternalService)
        {
            return Some(
                "the kind also governs the calls to ExternalServices. Replace those with \
                 MeshExternalServices first"
                    .to_owned(),
            );
        }
        if NEED_ROUTES.contains(&kind) && !input.has(Kind::TrafficRoute) {
            return Some(
                "the kind has no effect on sidecars, because the mesh has no TrafficRoute, and \
                 its successor would have one"
                    .to_owned(),
            );
        }
        let dependent = NEED_ROUTES
            .into_iter()
            .find(|other| input.has(*other) && !self.converts(*other))
            .filter(|_| kind == Kind::TrafficRoute)?;
        Some(format!(
            "a {dependent} stays, which has no effect without a TrafficRoute"
        ))
    }

    /// Adds the successors of all policies of a kind, or names the policy that has none.
    fn convert<'a>(
        &mut self,
        input: &Input<'a>,
        kind: Kind,
        successor: Kind,
    ) -> Result<(), (&'a Resource, Unconvertible)> {
        let mut drafts: Vec<(&'a Resource, Draft)> = Vec::new();
        let mut notes = BTreeSet::new();
        for policy in input.of_kind(kind) {
            drafts.extend(
                drafts_of(input, policy, successor, &mut notes)
                    .map_err(|why| (policy, why))?
                    .into_iter()
                    .map(|draft| (policy, draft)),
            );
        }
        // Among targetRef policies of equal scope, the name that sorts first wins. A gateway's
        // routes apply in the order of their names.
        let age =
            |policy: &Resource| (kind != Kind::MeshGatewayRoute).then_some(policy.creation_time);
        drafts.sort_by_cached_key(|(policy, draft)| {
            (Reverse((draft.rank, age(policy))), policy.name().to_owned())
        });
        drop_round_robins(&mut drafts);
        let mut all: Vec<&mut Draft> = drafts.iter_mut().map(|(_, draft)| draft).collect();
        outrank_subsets(&mut all);
        order::keep(&mut all);
        merging::separate(&mut all).map_err(|(at, why)| (drafts[at].0, why))?;
        let mut all: Vec<&mut Draft> = drafts.iter_mut().map(|(_, draft)| draft).collect();
        if newer::prefer(input, &mut all) {
            notes.insert(
                "Some new policies select proxies by labels. Later proxies need those labels too."
                    .to_owned(),
            );
        }
        let width = drafts.len().to_string().len();
        let kinds = BTreeSet::from_iter(drafts.iter().map(|(_, draft)| draft.kind));
        let stored = kinds.into_iter().flat_map(|kind| input.of_kind(kind));
        let taken = BTreeSet::from_iter(stored.map(|other| (other.kind(), other.name())));
        let mut created = Vec::new();
        for (place, (policy, draft)) in drafts.iter().enumerate() {
            let name = format!(
                "legacy-{:0width$}-{}",
                place + 1,
                policy.name().replace('_', "-")
            );
            let body = json!({
                "type": draft.kind.name(),
                "mesh": policy.mesh(),
                "name": name,
                "spec": draft.spec,
            });
            validate(&Key::new(draft.kind, policy.mesh(), &name), &body)
                .map_err(|why| (*policy, why))?;
            if taken.contains(&(draft.kind, name.as_str())) {
                return Err((*policy, Unconvertible::NameInUse(name)));
            }
            created.push(body);
        }
        if let Some(other) = input
            .of_kind(successor)
            .next()
            .filter(|_| !drafts.is_empty())
        {
            notes.insert(format!(
                "The mesh already has a {successor}, such as {:?}. The new ones are merged with \
                 it.",
                other.name()
            ));
        }
        let matches_all = |route: &Resource| {
            sources(route).any(is_everything) && destinations(route).any(is_everything)
        };
        let note = match kind {
            Kind::TrafficRoute if !input.of_kind(kind).any(matches_all) => {
                "No TrafficRoute matches all calls. Outbounds that none matches will be open."
            }
            Kind::TrafficPermission => {
                "A client that is denied by an HTTP service will get status 403, where its \
                 connection was closed."
            }
            Kind::RateLimit | Kind::FaultInjection => {
                "Limits and faults for all clients will also apply to the calls of gateways, TCP \
                 outbounds and callers without a sidecar."
            }
            Kind::ProxyTemplate if drafts.len() > 1 => {
                "A proxy has only its closest ProxyTemplate, but will get every MeshProxyPatch \
                 that selects it."
            }
            _ => "",
        };
        self.notes.extend(
            notes
                .into_iter()
                .chain((!note.is_empty()).then(|| note.to_owned())),
        );
        self.created.append(&mut created);
        self.deleted.extend(
            input
                .of_kind(kind)
                .map(|policy| ResourceId::from(&policy.key)),
        );
        Ok(())
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TrafficChange {
            request,
            path,
            before,
            after,
            ..
        } = &self.change;
        let others = if self.proxies.len() > 1 {
            format!(" and {} more", self.proxies.len() - 1)
        } else {
            String::new()
        };
        write!(
            f,
            "On {}{others}, {}",
            self.proxies.first().map_or("", String::as_str),
            self.resource
        )?;
        if self.similar_services > 0 {
            write!(f, " and {} more like it", self.similar_services)?;
        }
        write!(
            f,
            "{}{request}: {path}",
            if request.is_empty() { "" } else { ", " }
        )?;
        let shown = |value: &Option<Value>| {
            value.as_ref().map_or("(default)".to_owned(), |value| {
                format!("{:.200}", value.to_string())
            })
        };
        if before == after {
            Ok(())
        } else {
            write!(f, ": {} -> {}", shown(before), shown(after))
        }
    }
}

/// The report for people. The alternate form has every difference.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "Legacy policies to delete: {}. New policies: {}.",
            self.deleted.len(),
            self.created.len()
        )?;
        self.deleted
            .iter()
            .try_for_each(|id| writeln!(f, "  {id}"))?;
        let kept = self
            .kept
            .chunk_by(|a, b| a.id.kind == b.id.kind)
            .map(|all| {
                let names: Vec<&str> = all.iter().map(|kept| kept.id.name.as_str()).collect();
                format!(
                    "{} {}: {}.",
                    all[0].id.kind,
                    names.join(", "),
                    all[0].reason
                )
            });
        let limit = if f.alternate() { usize::MAX } else { SHOWN };
        let rest = self
            .differences
            .len()
            .checked_sub(limit)
            .filter(|rest| *rest > 0)
            .map(|rest| format!("... and {rest} more. Add --full to see them."));
        let differences = self
            .differences
            .iter()
            .take(limit)
            .map(ToString::to_string)
            .chain(rest);
        let sections: [(&str, Vec<String>); 3] = [
            ("These cannot be converted, and stay:", kept.collect()),
            ("Proxies will do this differently:", differences.collect()),
            ("Check these:", self.notes.iter().cloned().collect()),
        ];
        for (heading, lines) in sections.iter().filter(|(_, lines)| !lines.is_empty()) {
            writeln!(f, "\n{heading}")?;
            lines.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
        }
        Ok(())
    }
}

pub(crate) fn validate(key: &Key, body: &Value) -> Result<(), Unconvertible> {
    let decoded =
        decode(key.kind, body).map_err(|error| Unconvertible::Invalid(error.to_string()))?;
    admit_blocking(
        Context::offline(),
        WriteRequest::decoded(Origin::File, key, &decoded),
    )
    .map(drop)
    .map_err(|rejection| {
        let violations: Vec<String> = rejection
            .into_violations()
            .iter()
            .map(ToString::to_string)
            .collect();
        Unconvertible::Invalid(violations.join("; "))
    })
}

/// Removes the round robins that override no other load balancer. The strongest draft comes first.
fn drop_round_robins(drafts: &mut Vec<(&Resource, Draft)>) {
    let all = Vec::from_iter(drafts.iter_mut().map(|(_, draft)| draft));
    let rivals = DraftRivals::of(&all);
    let mut stays = vec![true; all.len()];
    for at in (0..all.len()).rev() {
        if all[at].spec["to"][0]["default"]["loadBalancer"]["type"] == "RoundRobin" {
            stays[at] = rivals.weaker(&all, at).any(|weaker| stays[weaker]);
        }
    }

    let mut stays = stays.into_iter();
    drafts.retain(|_| stays.next() == Some(true));
}

/// `Mesh` loses against every subset, whatever its name is. So a draft that must win over a subset
/// becomes one.
fn outrank_subsets(drafts: &mut [&mut Draft]) {
    let rivals = DraftRivals::of(drafts);
    for at in (0..drafts.len()).rev() {
        let is_subset = |at: usize| drafts[at].spec["targetRef"]["kind"] == "MeshSubset";
        if drafts[at].spec["targetRef"]["kind"] == "Mesh"
            && rivals.weaker(drafts, at).any(is_subset)
        {
            drafts[at].spec["targetRef"]["kind"] = "MeshSubset".into();
        }
    }
}

fn drafts_of(
    input: &Input<'_>,
    policy: &Resource,
    kind: Kind,
    notes: &mut BTreeSet<String>,
) -> Drafts {
    if let Some((key, _)) = sources(policy)
        .chain(destinations(policy))
        .flatten()
        .find(|(key, value)| *value == "*" && *key != TAG_SERVICE)
    {
        return Err(Unconvertible::WildcardTag(key.clone()));
    }
    match policy.kind() {
        Kind::TrafficPermission => Ok(permission(policy)),
        Kind::FaultInjection => fault(policy),
        Kind::RateLimit => rate_limit(policy),
        Kind::TrafficTrace if skips_verification(policy) => Err(Unconvertible::UnverifiedCollector),
        Kind::TrafficTrace => Ok(of_proxies(
            policy,
            kind,
            &json!(
                spec::<TrafficTrace>(policy)?
                    .conf
                    .successor(input.mesh)
                    .ok_or(Unconvertible::UnknownBackend)?
            ),
        )),
        Kind::OPAPolicy => super::opa::drafts(input, policy),
        Kind::ProxyTemplate => template(policy),
        Kind::Timeout => {
            let conf = &spec::<Timeout>(policy)?.conf;
            let note = || {
                format!(
                    "Timeout {:?}: connectTimeout has no effect on sidecars, and is left out.",
                    policy.name()
                )
            };
            notes.extend(conf.connect_timeout.is_some().then(note));
            Ok(of_clients(policy, kind, &json!(conf.successor())))
        }
        Kind::Retry => Ok(of_clients(
            policy,
            kind,
            &json!(spec::<Retry>(policy)?.conf.successor()),
        )),
        Kind::HealthCheck => {
            let given = &spec::<HealthCheck>(policy)?.conf;
            let mut payloads = given
                .tcp
                .iter()
                .flat_map(|tcp| tcp.send.iter().chain(&tcp.receive));
            if payloads.any(|payload| String::from_utf8(Tcp::bytes(payload)).is_err()) {
                return Err(Unconvertible::BinaryHealthCheck);
            }
            let mut conf = given.successor();
            // Otherwise it would inherit `disabled` from a weaker policy that checks only TCP.
            conf.http
                .iter_mut()
                .for_each(|http| http.disabled = http.disabled.or(Some(false)));
            Ok(of_clients(policy, kind, &json!(conf)))
        }
        Kind::CircuitBreaker => Ok(of_clients(
            policy,
            kind,
            &json!(spec::<CircuitBreaker>(policy)?.conf.successor()),
        )),
        Kind::TrafficLog => {
            let backend = spec::<TrafficLog>(policy)?
                .conf
                .successor(input.mesh)
                .ok_or(Unconvertible::UnknownBackend)?;
            Ok(of_clients(policy, kind, &json!({"backends": [backend]})))
        }
        Kind::MeshGatewayRoute => gateway::convert(input, policy),
        _ => routes::convert(input, policy),
    }
}

/// The reference to the proxies that a selector matches, without gateways, which a policy with
/// `from` may have to leave out.
fn sidecars(selector: &Tags) -> Value {
    let mut reference = proxies(selector);
    reference["proxyTypes"] = json!(["Sidecar"]);
    reference
}

/// The items of `from` for the sources of a policy.
fn callers(policy: &Resource, conf: &Value) -> Vec<Value> {
    sources(policy)
        .map(|source| json!({"targetRef": proxies(source), "default": conf}))
        .collect()
}

pub(super) fn of_proxies(policy: &Resource, kind: Kind, conf: &Value) -> Vec<Draft> {
    let draft = |selector: &Tags| Draft {
        kind,
        rank: rank(selector),
        spec: json!({"targetRef": proxies(selector), "default": conf}),
    };
    // A policy without selectors matches every proxy.
    if sources(policy).next().is_none() {
        vec![draft(&Tags::new())]
    } else {
        sources(policy).map(draft).collect()
    }
}

/// Only the closest TrafficPermission of an inbound counts, so each successor first denies what the
/// weaker ones allow.
fn permission(policy: &Resource) -> Vec<Draft> {
    let mut from = callers(policy, &json!({"action": "Allow"}));
    if !sources(policy).any(is_everything) {
        from.insert(
            0,
            json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}),
        );
    }
    let draft = |to: &Tags| Draft {
        kind: Kind::MeshTrafficPermission,
        rank: rank(to),
        spec: json!({"targetRef": proxies(to), "from": from}),
    };
    destinations(policy).map(draft).collect()
}

fn fault(policy: &Resource) -> Drafts {
    let fault = spec::<FaultInjection>(policy)?.conf.successor();
    let from = callers(policy, &json!({"http": [fault]}));
    let closeness = sources(policy).next().map(rank).unwrap_or_default();
    let draft = |to: &Tags| Draft {
        kind: Kind::MeshFaultInjection,
        rank: closeness,
        spec: json!({"targetRef": sidecars(to), "from": from}),
    };
    Ok(destinations(policy).map(draft).collect())
}

fn rate_limit(policy: &Resource) -> Drafts {
    if !sources(policy).any(is_everything) {
        return Err(Unconvertible::RateLimitByClient);
    }
    let conf = spec::<RateLimit>(policy)?.conf.successor();
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": conf}]);
    // Of the limits that select an inbound, the one with the closest first source counts.
    let closeness = sources(policy).next().map(rank).unwrap_or_default();
    let draft = |to: &Tags| Draft {
        kind: Kind::MeshRateLimit,
        rank: closeness,
        spec: json!({"targetRef": sidecars(to), "from": from}),
    };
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
    let modifications: Vec<_> = conf
        .modifications
        .iter()
        .map(|modification| modification.successor())
        .collect();
    Ok(of_proxies(
        policy,
        Kind::MeshProxyPatch,
        &json!({"appendModifications": modifications}),
    ))
}
