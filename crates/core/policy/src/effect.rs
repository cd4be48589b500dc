//! Whether a policy does anything.
//!
//! Every value of the policy is replaced by a mark, and rules are made as always: it has an effect
//! where a mark is left. So the answer follows the precedence that generation follows. In doubt a
//! policy counts as having an effect.

use crate::{
    InboundRule, MatchOptions, PolicyIndex, PolicySpec, Proxy, SubsetRule, SubsetTag, TypedMatch,
    identity::issues_certificates,
    match_egress, match_kind,
    select::tags_match,
    spec::{is_shadow, tags_of},
};
use ikada_model::{
    Dataplane, Json, Kind, Mesh, Resource, Tags,
    kind::EgressRole,
    kinds::{external_service::ExternalService, zone_ingress::ZoneIngress},
    labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_world::World;
use serde_json::{Value, json};
use std::{
    cell::LazyCell,
    collections::{BTreeSet, HashSet},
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
    let marked = Arc::new(marked(policy));
    let all = world.list_in(kind, policy.mesh()).filter_map(|p| {
        if p.key == policy.key {
            Some(&marked)
        } else {
            Some(p).filter(|p| !is_shadow(p))
        }
    });
    let all: Vec<_> = all.collect();
    let index = PolicyIndex::new(all.iter().copied());
    let options = MatchOptions {
        include_shadow: true,
        ..Default::default()
    };
    if world.list(Kind::ZoneEgress).next().is_some()
        && acts_on_egress(world, policy, spec, &all, &options)
    {
        return None;
    }
    let services = LazyCell::new(|| service_tags(world, policy.mesh()));
    // Traffic that passes through, and listeners of gateways of any mesh, have tags of their own.
    let any_tag = kind == Kind::MeshAccessLog || world.list(Kind::MeshGateway).next().is_some();
    let is_known = |service: &str| {
        world
            .dataplanes_of_service(policy.mesh(), service)
            .next()
            .is_some()
            || services.contains(service)
    };
    let exists =
        |tag: &SubsetTag| any_tag || tag.not || tag.key != TAG_SERVICE || is_known(&tag.value);
    let mut seen = HashSet::new();
    let mut stronger = BTreeSet::new();
    let mut budget = BUDGET;
    let proxies = world
        .list_in(Kind::Dataplane, policy.mesh())
        .filter_map(|r| Proxy::new(world, r));
    for proxy in proxies.filter(|proxy| {
        proxy
            .select(world, policy, spec)
            .is_ok_and(|s| !s.is_empty())
    }) {
        if proxy.gateway.is_some() {
            return None;
        }
        // Logs of traffic that passes through are found by a tag too.
        let by_tags = mesh.mesh_services.mode != MeshServicesMode::Exclusive
            || kind == Kind::MeshAccessLog
            || proxy
                .dataplane
                .networking
                .outbound
                .iter()
                .any(|o| o.backend_ref.is_none());
        let ports = index
            .selections(world, &proxy)
            .into_iter()
            .map(|(class, s)| (class, s.inbounds.iter().map(|i| i.port).collect::<Vec<_>>()));
        if seen.insert((by_tags, ports.collect::<Vec<_>>())) {
            let matched = match_kind(world, &proxy, index.candidates(&proxy), &options);
            budget = budget.checked_sub(matched.policies.len())?;
            stronger.extend(winners(&matched, &marked, by_tags, exists)?);
        }
    }
    match (seen.is_empty(), stronger.is_empty()) {
        (true, _) => Some(Idle::SelectsNobody),
        (false, true) => (!spec.to.is_empty()).then_some(Idle::NoDestination),
        (false, false) => Some(Idle::Overridden(stronger)),
    }
}

/// A zone egress finds policies by the service that is called, whichever proxies they select. `all`
/// has the marked policy.
fn acts_on_egress(
    world: &World,
    policy: &Resource,
    spec: &PolicySpec,
    all: &[&Arc<Resource>],
    options: &MatchOptions,
) -> bool {
    let mesh = policy.mesh();
    let selects =
        |target, tags: &Tags| tags_of(target).is_some_and(|wanted| tags_match(&wanted, tags));
    let to_external = || {
        world
            .list_in(Kind::MeshExternalService, mesh)
            .next()
            .is_some()
            && match_egress(world, &Tags::new(), all.iter().copied(), options)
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

/// Every `kuma.io/service` that is offered or called in a mesh.
fn service_tags<'a>(world: &'a World, mesh: &'a str) -> HashSet<&'a str> {
    let of_proxies = world
        .list_in(Kind::Dataplane, mesh)
        .filter_map(|r| r.view::<Dataplane>())
        .map(|d| &d.networking)
        .flat_map(|n| {
            n.inbound
                .iter()
                .map(|i| &i.tags)
                .chain(n.outbound.iter().map(|o| &*o.tags))
                .chain(n.gateway.iter().map(|g| &g.tags))
        });
    of_proxies
        .chain(external_tags(world, mesh))
        .chain(offered_tags(world, mesh))
        .filter_map(|tags| tags.get(TAG_SERVICE))
        .map(String::as_str)
        .collect()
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
        all.extend(alone.iter().map(|r| (r.conf.clone(), Vec::new())));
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
    use ikada_model::Key;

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
