//! Whether a policy does anything.
//!
//! Every value of the policy is replaced by a mark, and rules are made as always: it has an effect
//! where a mark is left. So the answer follows the precedence that generation follows. In doubt a
//! policy counts as having an effect.

use crate::{
    InboundRule, MatchOptions, PolicyIndex, PolicySpec, Proxy, Selection, SubsetRule, SubsetTag,
    TypedMatch,
    identity::issues_certificates,
    index::{by_name, candidate_proxies, named_destinations},
    match_egress, match_kind, resolve_target_ref,
    select::tags_match,
    spec::{is_shadow, tags_of},
};
use ikada_model::{
    Dataplane, Json, Key, Kind, Mesh, Resource, Tags,
    kind::EgressRole,
    kinds::{external_service::ExternalService, zone_ingress::ZoneIngress},
    labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_world::{SelectorTerm, World};
use serde_json::{Value, json};
use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

const MARK: &str = "\0mark";
/// Policies that are merged for one answer, for all proxies together.
const BUDGET: usize = 50_000;
/// Their `rules` add up, and none takes the place of another.
const ADDING: [Kind; 3] = [
    Kind::MeshTrafficPermission,
    Kind::MeshFaultInjection,
    Kind::MeshAccessLog,
];

const WITH_SHADOW: MatchOptions = MatchOptions {
    include_shadow: true,
    disable_cliques: false,
};

/// Why a policy does nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Idle {
    /// Its targetRef selects no proxy.
    SelectsNobody,
    /// Its `to` items name nothing that exists.
    NoDestination,
    /// It is about certificates, and its mesh has none.
    NoMtls,
    /// Wherever it holds, stronger policies set each of its fields. Their names.
    Overridden(BTreeSet<String>),
}

/// Why a targetRef policy does nothing; `None` when it does something. A shadow policy is judged as
/// if it were in force.
pub fn idle(world: &World, policy: &Resource) -> Option<Idle> {
    let kind = policy.kind();
    let spec = policy.view::<PolicySpec>()?;
    let mesh = world.mesh(policy.mesh())?.view::<Mesh>()?;
    if matches!(kind, Kind::MeshTLS | Kind::MeshTrafficPermission)
        && !issues_certificates(world, policy.mesh(), mesh)
    {
        return Some(Idle::NoMtls);
    }

    let search = EffectSearch {
        world,
        mesh,
        policy,
        spec,
        marked: OnceCell::new(),
    };

    // Policies for other destinations cannot take its effect away.
    let names = named_destinations(spec);
    let verdict = search.evaluate(names.as_deref())?;
    if world.has_any(Kind::ZoneEgress, "") && acts_on_egress(&search) {
        return None;
    }
    let Some(names) = names else {
        return Some(verdict);
    };

    // They may be among the stronger ones, if they refine an item for the mesh or inherit one.
    let may_meet_others =
        names.len() < spec.to.len() || world.has_any(Kind::MeshMultiZoneService, policy.mesh());
    if may_meet_others && matches!(verdict, Idle::Overridden(_)) {
        return search.evaluate(None);
    }
    Some(verdict)
}

/// The search for a proxy on which one policy has an effect.
struct EffectSearch<'a> {
    world: &'a World,
    mesh: &'a Mesh,
    policy: &'a Resource,
    spec: &'a PolicySpec,
    marked: OnceCell<Arc<Resource>>,
}

impl EffectSearch<'_> {
    fn marked(&self) -> &Arc<Resource> {
        self.marked.get_or_init(|| Arc::new(marked(self.policy)))
    }

    fn is_rival(&self, other: &Resource) -> bool {
        other.key != self.policy.key && !is_shadow(other)
    }

    /// The other policies that select by a term, without those for other destinations.
    fn rivals(&self, term: SelectorTerm, destinations: Option<&[&str]>) -> PolicyIndex {
        let Key { kind, mesh, .. } = &self.policy.key;
        let all = match destinations {
            Some(names) => self.world.selecting_for(*kind, mesh, term, names),
            None => self.world.selecting(*kind, mesh, term),
        };
        PolicyIndex::new(all.filter(|other| self.is_rival(other)))
    }

    /// Whether some traffic may have this `kuma.io/service`.
    fn is_known_service(&self, service: &str) -> bool {
        let world = self.world;
        let mesh = self.policy.mesh();

        // Traffic that passes through, and the gateways of any mesh, have tags of their own.
        self.policy.kind() == Kind::MeshAccessLog
            || world.has_any(Kind::MeshGateway, "")
            || world.dataplanes_of_service(mesh, service).next().is_some()
            || world
                .list(Kind::ZoneIngress)
                .filter_map(|ingress| ingress.view::<ZoneIngress>())
                .any(|ingress| ingress.offers(mesh, service).next().is_some())
            || world
                .derived(&Key::new(Kind::Mesh, "", mesh), || {
                    ExternalTags::of(world, mesh)
                })
                .0
                .contains(service)
            || is_called_by_tag(world, mesh, service)
    }

    /// Whether the policy has only `to` items, and these name nothing on any proxy.
    fn lacks_destinations(&self) -> bool {
        let spec = self.spec;
        let mut targets = spec.to.iter().map(|item| &item.target_ref);
        !spec.to.is_empty()
            && spec.from.is_empty()
            && spec.rules.is_empty()
            && named_destinations(spec).is_some_and(|names| names.len() == spec.to.len())
            && targets.all(|target| {
                resolve_target_ref(self.world, self.policy, target).is_empty()
                    && !self.is_known_service(&target.name)
            })
    }

    fn calls_by_tags(&self, proxy: &Proxy<'_>) -> bool {
        let mut outbounds = proxy.dataplane.networking.outbound.iter();
        // Logs of traffic that passes through are found by a tag too.
        self.mesh.mesh_services.mode != MeshServicesMode::Exclusive
            || self.policy.kind() == Kind::MeshAccessLog
            || outbounds.any(|outbound| outbound.backend_ref.is_none())
    }

    /// Merges the policy with its rivals for these destinations, or for all, on each class of the
    /// proxies that it selects.
    fn evaluate(&self, destinations: Option<&[&str]>) -> Option<Idle> {
        let EffectSearch {
            world,
            policy,
            spec,
            ..
        } = *self;
        let adds_rules = ADDING.contains(&policy.kind()) && !spec.rules.is_empty();
        let mut rivals = HashMap::new();
        let mut seen = HashSet::new();
        let mut stronger = BTreeSet::new();
        let mut budget = BUDGET;

        for proxy in candidate_proxies(world, policy).filter_map(|it| Proxy::new(world, it)) {
            crate::deadline::check();
            let selection = proxy.select(world, policy, spec).unwrap_or_default();
            if selection.is_empty() {
                continue;
            }
            if proxy.gateway.is_some() || (adds_rules && !selection.inbounds.is_empty()) {
                return None;
            }

            let terms = proxy.terms();
            let mut classes = Vec::new();
            for &term in &terms {
                let index = rivals
                    .entry(term)
                    .or_insert_with(|| self.rivals(term, destinations));
                let selections = index.selections(world, &proxy).into_iter();
                classes.extend(selections.map(|(class, it)| (term, class, ports(&it))));
            }
            let by_tags = self.calls_by_tags(&proxy);
            if !seen.insert((by_tags, ports(&selection), classes)) {
                continue;
            }

            let others = terms
                .iter()
                .filter_map(|term| rivals.get(term))
                .flat_map(|index| index.candidates(&proxy));
            let matched = match_kind(
                world,
                &proxy,
                by_name(others.chain([self.marked()])),
                &WITH_SHADOW,
            );
            budget = budget.checked_sub(matched.policies.len())?;
            stronger.extend(winners(&matched, self.marked(), by_tags, |tag| {
                tag.not || tag.key != TAG_SERVICE || self.is_known_service(&tag.value)
            })?);
            if seen.len() == 1 && self.lacks_destinations() {
                break;
            }
        }

        match (seen.is_empty(), stronger.is_empty()) {
            (true, _) => Some(Idle::SelectsNobody),
            (false, true) => (!spec.to.is_empty()).then_some(Idle::NoDestination),
            (false, false) => Some(Idle::Overridden(stronger)),
        }
    }
}

fn ports(selection: &Selection) -> Vec<u32> {
    selection.inbounds.iter().map(|key| key.port).collect()
}

/// A zone egress finds policies by the service that is called, whichever proxies they select.
fn acts_on_egress(search: &EffectSearch<'_>) -> bool {
    let EffectSearch {
        world,
        policy,
        spec,
        ..
    } = *search;
    let mesh = policy.mesh();
    let selects =
        |target, tags: &Tags| tags_of(target).is_some_and(|wanted| tags_match(&wanted, tags));
    let to_external = || {
        let mut kinds = spec.to.iter().map(|item| item.target_ref.kind.resource());
        if !kinds.any(|kind| matches!(kind, Some(Kind::Mesh | Kind::MeshExternalService)))
            || !world.has_any(Kind::MeshExternalService, mesh)
        {
            return false;
        }

        let rivals = world
            .list_in(policy.kind(), mesh)
            .filter(|other| search.is_rival(other));
        let all = by_name(rivals.chain([search.marked()]));
        match_egress(world, &Tags::new(), all, &WITH_SHADOW)
            .to
            .resource
            .iter()
            .any(|(key, rule)| {
                matches!(key.kind, Kind::Mesh | Kind::MeshExternalService)
                    && rule.conf.iter().any(|conf| has_mark(conf))
            })
    };
    let to_other_zones = || {
        selects(&spec.target_ref, &Tags::new())
            && offered_tags(world, mesh)
                .any(|tags| spec.to.iter().any(|item| selects(&item.target_ref, tags)))
    };
    match policy.kind().on_egress() {
        Some(EgressRole::Server) => {
            external_tags(world, mesh).any(|tags| selects(&spec.target_ref, tags))
        }
        Some(EgressRole::Client) => {
            to_external() || (policy.kind() == Kind::MeshLoadBalancingStrategy && to_other_zones())
        }
        None => false,
    }
}

fn external_tags<'a>(world: &'a World, mesh: &'a str) -> impl Iterator<Item = &'a Tags> {
    world
        .list_in(Kind::ExternalService, mesh)
        .filter_map(|r| r.view::<ExternalService>())
        .map(|service| &service.tags)
}

/// Of the services behind zone ingresses.
fn offered_tags<'a>(world: &'a World, mesh: &'a str) -> impl Iterator<Item = &'a Tags> {
    let offers = world
        .list(Kind::ZoneIngress)
        .filter_map(|r| r.view::<ZoneIngress>())
        .flat_map(|ingress| &ingress.available_services);
    offers
        .filter(move |offer| offer.mesh == mesh)
        .map(|offer| &offer.tags)
}

/// The `kuma.io/service` tags of a mesh's ExternalServices.
#[derive(Clone)]
struct ExternalTags(Arc<HashSet<String>>);

impl ExternalTags {
    fn of(world: &World, mesh: &str) -> Self {
        ExternalTags(services_in(external_tags(world, mesh)))
    }
}

/// The `kuma.io/service` tags of the outbounds in a mesh.
#[derive(Clone)]
struct CalledTags(Arc<HashSet<String>>);

fn services_in<'a>(tags: impl Iterator<Item = &'a Tags>) -> Arc<HashSet<String>> {
    let distinct: HashSet<&String> = tags.filter_map(|tags| tags.get(TAG_SERVICE)).collect();
    Arc::new(distinct.into_iter().cloned().collect())
}

/// Whether a Dataplane has an outbound with this `kuma.io/service`.
pub(crate) fn is_called_by_tag(world: &World, mesh: &str, service: &str) -> bool {
    let called = world.derived(&Key::new(Kind::Mesh, "", mesh), || {
        let outbounds = world
            .list_in(Kind::Dataplane, mesh)
            .filter_map(|resource| resource.view::<Dataplane>())
            .flat_map(|dataplane| dataplane.networking.outbound.iter());
        CalledTags(services_in(outbounds.map(|outbound| &*outbound.tags)))
    });
    called.0.contains(service)
}

/// A merged conf and the policies that it comes from, weakest first.
type Merged<'a> = (Arc<Value>, Vec<&'a Arc<Resource>>);

/// The policies that come after the marked one in the rules of a proxy; `None` when something of it
/// is left.
fn winners(
    matched: &TypedMatch,
    marked: &Arc<Resource>,
    by_tags: bool,
    exists: impl Fn(&SubsetTag) -> bool,
) -> Option<Vec<String>> {
    fn of_subset(rule: &SubsetRule) -> Merged<'_> {
        (rule.conf.clone(), rule.origins.iter().collect())
    }
    let mut all: Vec<Merged<'_>> = matched.single.iter().map(of_subset).collect();
    // A reference by labels comes to a service without a name.
    all.extend(
        matched
            .to
            .subset
            .iter()
            .filter(|rule| by_tags && rule.subset.iter().all(|t| !t.value.is_empty() && exists(t)))
            .map(of_subset),
    );
    for rule in matched.to.resource.values() {
        all.extend(rule.conf.iter().map(|conf| {
            (
                conf.clone(),
                rule.origins.iter().map(|o| &o.policy).collect(),
            )
        }));
    }
    if !marked.kind().descriptor().policy?.from_as_rules {
        all.extend(
            matched
                .from
                .values()
                .flat_map(|from| &from.subsets)
                .map(of_subset),
        );
    }
    for rules in matched.inbound.values() {
        let (alone, merged): (Vec<_>, Vec<_>) = rules
            .iter()
            .partition(|r| r.r#match.is_some() || ADDING.contains(&marked.kind()));
        all.extend(alone.iter().map(|r| (r.conf.tree(), Vec::new())));
        all.extend(
            InboundRule::all_traffic(rules)
                .map(|conf| (conf, merged.iter().map(|r| &r.origin.policy).collect())),
        );
    }
    if !matched.warnings.is_empty() || all.iter().any(|(conf, _)| has_mark(conf)) {
        return None;
    }
    let later = all.iter().flat_map(|(_, origins)| {
        origins
            .iter()
            .skip_while(|p| p.key != marked.key)
            .filter(|p| p.key != marked.key)
    });
    Some(later.map(|p| p.name().to_owned()).collect())
}

fn marked(policy: &Resource) -> Resource {
    let mut spec = policy.spec.parsed();
    spec.get_mut("default").into_iter().for_each(mark);
    ["to", "from", "rules"]
        .iter()
        .for_each(|list| mark_items(spec.get_mut(list)));
    Resource::new(policy.key.clone(), Json::from_value(&spec)).with_labels(policy.labels.clone())
}

/// Items of routes have their confs in rules of their own.
fn mark_items(list: Option<&mut Value>) {
    for item in list
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
    {
        if item
            .get("rules")
            .and_then(Value::as_array)
            .is_some_and(|rules| !rules.is_empty())
        {
            mark_items(item.get_mut("rules"));
        } else if let Some(conf) = item.get_mut("default") {
            mark(conf);
        } else {
            // What says something by being there cannot be overridden.
            let conf = json!({MARK: MARK, "rules": [{"default": {MARK: MARK}}]});
            item.insert("default".to_owned(), conf);
        }
    }
}

fn mark(conf: &mut Value) {
    match conf {
        Value::Object(fields) if fields.is_empty() => *conf = json!({MARK: MARK}),
        Value::Object(fields) => fields.values_mut().for_each(mark),
        Value::Array(_) => *conf = json!([MARK]),
        _ => *conf = MARK.into(),
    }
}

fn has_mark(conf: &Value) -> bool {
    match conf {
        Value::Object(fields) => fields.values().any(has_mark),
        Value::Array(items) => items.iter().any(has_mark),
        other => other == MARK,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of policy `b` beside policy `a`, in a mesh of the services web and db.
    fn judge(kind: Kind, a: &Value, b: &Value) -> Option<Idle> {
        let resource = |kind, mesh, name, spec: &Value| {
            Resource::new(Key::new(kind, mesh, name), Json::from_value(spec))
        };
        let mut all = vec![resource(
            Kind::Mesh,
            "",
            "m",
            &json!({"meshServices": {"mode": "Exclusive"}}),
        )];
        for name in ["web", "db"] {
            all.push(resource(
                Kind::Dataplane,
                "m",
                name,
                &json!({"networking": {"address": "10.0.0.1", "inbound": [{"port": 80}]}}),
            ));
            all.push(resource(
                Kind::MeshService,
                "m",
                name,
                &json!({"ports": [{"port": 80}]}),
            ));
        }
        all.extend([resource(kind, "m", "a", a), resource(kind, "m", "b", b)]);
        let world = crate::testing::world(all);
        idle(&world, world.find(kind, "m", "b").unwrap())
    }

    fn lost() -> Option<Idle> {
        Some(Idle::Overridden(["a".to_owned()].into()))
    }

    #[test]
    fn one_field_on_one_proxy_is_an_effect() {
        let to = |name: &str, conf: &Value| {
            json!({
                "to": [{"targetRef": {"kind": "MeshService", "name": name}, "default": conf}],
            })
        };
        let on = |name: &str, spec: Value| {
            json!({
                "targetRef": {"kind": "Dataplane", "name": name},
                "to": spec["to"],
            })
        };
        let one = json!({"http": {"requestTimeout": "1s"}});
        let two = json!({"http": {"requestTimeout": "2s", "streamIdleTimeout": "2s"}});
        for (a, b, expected) in [
            (to("web", &two), to("web", &one), lost()),
            (to("web", &one), to("web", &two), None),
            (to("db", &two), to("web", &one), None),
            (on("db", to("web", &two)), to("web", &one), None),
            (to("web", &two), on("db", to("web", &one)), None),
            (
                to("web", &two),
                on("typo", to("web", &one)),
                Some(Idle::SelectsNobody),
            ),
            (to("web", &two), to("typo", &one), Some(Idle::NoDestination)),
            (
                json!({"rules": [{"default": two}]}),
                json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": one}]}),
                lost(),
            ),
        ] {
            assert_eq!(judge(Kind::MeshTimeout, &a, &b), expected, "{a} {b}");
        }
    }

    #[test]
    fn kinds_merge_in_their_own_ways() {
        let route = |path: &str| {
            let rule = json!({
                "matches": [{"path": {"type": "Exact", "value": path}}],
                "default": {"backendRefs": []},
            });
            json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": [rule]}]})
        };
        assert_eq!(judge(Kind::MeshHTTPRoute, &route("/a"), &route("/b")), None);
        for (kind, both, expected) in [
            (Kind::MeshHTTPRoute, route("/a"), lost()),
            (
                Kind::MeshTCPRoute,
                json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}}]}),
                None,
            ),
            (
                Kind::MeshTrace,
                json!({"default": {"backends": []}}),
                lost(),
            ),
            (
                Kind::MeshPassthrough,
                json!({"default": {"appendMatch": [{}]}}),
                None,
            ),
            (
                Kind::MeshFaultInjection,
                json!({"rules": [{"default": {"http": [{}]}}]}),
                None,
            ),
            (
                Kind::MeshTLS,
                json!({"rules": [{"default": {"mode": "Strict"}}]}),
                Some(Idle::NoMtls),
            ),
        ] {
            assert_eq!(judge(kind, &both, &both), expected, "{kind}");
        }
    }

    /// Of a policy in a mesh of the default mode that has services of every sort.
    fn judge_among_services(kind: Kind, spec: Value, has_egress: bool) -> Option<Idle> {
        let tagged =
            |service: &str| json!({"port": 80, "mesh": "m", "tags": {TAG_SERVICE: service}});
        let mut all = vec![
            (Kind::Mesh, "", "m", json!({})),
            (
                Kind::Dataplane,
                "m",
                "web",
                json!({
                    "networking": {
                        "address": "10.0.0.1",
                        "inbound": [tagged("web")],
                        "outbound": [tagged("called")],
                    },
                }),
            ),
            (Kind::ExternalService, "m", "old", tagged("old")),
            (
                Kind::MeshExternalService,
                "m",
                "pay",
                json!({"match": {"port": 80}}),
            ),
            (
                Kind::ZoneIngress,
                "",
                "west",
                json!({"availableServices": [tagged("far")]}),
            ),
            (kind, "m", "p", spec),
        ];
        all.extend(has_egress.then(|| (Kind::ZoneEgress, "", "out", json!({}))));
        let world = crate::testing::world(
            all.into_iter()
                .map(|(kind, mesh, name, spec)| {
                    Resource::new(Key::new(kind, mesh, name), Json::from_value(&spec))
                })
                .collect(),
        );
        idle(&world, world.find(kind, "m", "p").unwrap())
    }

    #[test]
    fn an_egress_goes_by_the_service_that_is_called() {
        let to = |name: &str| {
            let item =
                json!({"targetRef": {"kind": "MeshExternalService", "name": name}, "default": {}});
            json!({"targetRef": {"kind": "Dataplane", "name": "nobody"}, "to": [item]})
        };
        let on = |name: &str| {
            json!({
                "targetRef": {"kind": "MeshService", "name": name},
                "rules": [{"default": {}}],
            })
        };
        let clients = [
            Kind::MeshCircuitBreaker,
            Kind::MeshHealthCheck,
            Kind::MeshLoadBalancingStrategy,
        ]
        .map(|kind| (kind, to("pay"), to("typo")));
        for (kind, right, wrong) in
            clients
                .into_iter()
                .chain([(Kind::MeshRateLimit, on("old"), on("typo"))])
        {
            assert_eq!(
                judge_among_services(kind, right.clone(), true),
                None,
                "{kind}"
            );
            assert_eq!(
                judge_among_services(kind, right, false),
                Some(Idle::SelectsNobody),
                "{kind}"
            );
            assert_eq!(
                judge_among_services(kind, wrong, true),
                Some(Idle::SelectsNobody),
                "{kind}"
            );
        }
    }

    #[test]
    fn a_service_tag_that_nobody_has_is_no_destination() {
        for name in ["web", "called", "old", "far", "typo"] {
            let spec = json!({
                "to": [{
                    "targetRef": {"kind": "MeshService", "name": name},
                    "default": {"idleTimeout": "1s"},
                }],
            });
            assert_eq!(
                judge_among_services(Kind::MeshTimeout, spec, false),
                (name == "typo").then_some(Idle::NoDestination),
                "{name}"
            );
        }
    }
}
