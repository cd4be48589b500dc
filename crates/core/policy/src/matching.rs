//! Matching policies to a proxy and building the rules.

use crate::{
    budget::{self, Limits},
    http_route::RULE_MATCHES_HASH_TAG,
    http_route::{item_conf, matches_hash},
    inbound::inbound_rules,
    order::{self, PolicyRank},
    permission,
    resource::resource_rules,
    rules::{
        ClientRules, InboundKey, InboundRule, ListenerKey, Matched, SubsetRule, SubsetRules,
        ToRules, TypedMatch,
    },
    scope::PolicyScope,
    select::{Proxy, Selection, route_by_display_name, tags_match},
    spec::tags_of,
    spec::{Item, PolicySpec, Role, is_of_tenant, is_shadow, producer_zone, role},
    subset::{self, TagItem},
};
use ikada_model::{
    Kind, Resource, Tags, TargetRef, TargetRefKind, labels::TAG_SERVICE,
    policy::reach::is_service_tag_of,
};
use ikada_world::World;
use serde_json::Value;
use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

/// Items that a policy on a MeshHTTPRoute may come to: one for each rule of the route and each of
/// its own.
const MAX_ITEMS_OF_ROUTE: usize = 16_384;

/// Settings of matching.
#[derive(Clone, Debug, Default)]
pub struct MatchOptions {
    /// Shadow policies take part.
    pub include_shadow: bool,
    /// `KUMA_MESH_TRAFFIC_PERMISSION_DISABLE_CLIQUES_ALGORITHM`: items are grouped by connected
    /// components.
    pub disable_cliques: bool,
}

/// Where the rules of a list of matched policies come from. They depend on the list, the options
/// and what of the world the policies refer to, not on the proxy: [`Build`] makes them each time,
/// others may remember them.
pub trait RuleSource {
    /// Rules by client tags.
    fn from(&self, policies: &[&Arc<Resource>]) -> Built<ClientRules>;
    /// Rules by match.
    fn inbound(&self, policies: &[&Arc<Resource>]) -> Built<Vec<InboundRule>>;
    /// Rules for outgoing traffic.
    fn to(&self, policies: &[&Arc<Resource>], what: Outgoing) -> Built<ToRules>;
}

/// Whose outgoing traffic. For [`Build`], the one difference is in the words of a warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Outgoing {
    /// A sidecar's.
    To,
    /// That of a builtin gateway's port.
    GatewayPort,
    /// That of one host name on such a port.
    GatewayHost,
}

/// Rules and what could not be made of them.
#[derive(Debug, Default)]
pub struct Built<T> {
    /// Rules; empty when they could not be made.
    pub rules: Arc<T>,
    /// Texts for people.
    pub warnings: Arc<[String]>,
}

/// All targetRef policies of a dataplane's mesh, matched against it.
pub fn match_policies(world: &World, dataplane: &Resource, options: &MatchOptions) -> Matched {
    Proxy::new(world, dataplane)
        .map(|proxy| match_proxy(world, &proxy, &PolicyScope::whole(world, &proxy), options))
        .unwrap_or_default()
}

/// [`match_policies`] within a scope of a proxy. The rules are for display: a kind whose rules are
/// too large to build or to show has its policies, a warning and no rules.
pub fn match_proxy(
    world: &World,
    proxy: &Proxy<'_>,
    scope: &PolicyScope<'_>,
    options: &MatchOptions,
) -> Matched {
    let mut matched = Matched::default();
    let mut spent = Vec::new();
    for kind in Kind::all().filter(|k| k.is_target_ref_policy()) {
        let once = Once {
            build: Build { world, options },
            from: RefCell::default(),
            inbound: RefCell::default(),
        };
        let candidates = scope.candidates(kind);
        let policies = || candidates.iter().copied();
        let attempt = budget::run(Limits::PROXY, || {
            spent.iter().copied().for_each(budget::charge);
            budget::measure(|| {
                let rules = match_with(world, proxy, policies(), options, &once);
                charge_display(&rules);
                rules
            })
        });
        spent.extend(attempt.as_ref().map(|(_, cost)| *cost));
        let rules = attempt.map(|(rules, _)| rules).unwrap_or_else(|exceeded| {
            let mut bare = TypedMatch {
                single: None,
                is_too_large: true,
                ..match_with(world, proxy, policies(), options, &NoRules)
            };
            bare.warnings.push(format!(
                "the {kind} rules of this proxy are not shown: they need {}",
                exceeded.limit
            ));
            bare
        });
        matched.insert(kind, rules);
    }
    matched
}

/// Rules share their confs, but whoever shows them writes each conf out once per rule. A list that
/// several inbounds share is written once.
fn charge_display(rules: &TypedMatch) {
    let by_tags = |rules: &[SubsetRule]| rules.iter().for_each(|rule| budget::copy(&rule.conf));
    for to in [&rules.to]
        .into_iter()
        .chain(rules.gateway.by_listener.values())
        .chain(rules.gateway.by_listener_and_hostname.values())
    {
        by_tags(&to.subset);
        to.resource
            .values()
            .flat_map(|rule| &rule.conf)
            .for_each(|conf| budget::copy(conf));
    }
    distinct(&rules.from).for_each(|from| by_tags(&from.subsets));
    distinct(&rules.inbound)
        .flatten()
        .for_each(|rule| budget::copy(&rule.conf.tree()));
}

/// The rules of the inbounds. Shared ones come once.
fn distinct<T>(by_inbound: &BTreeMap<InboundKey, Arc<T>>) -> impl Iterator<Item = &T> {
    let mut seen = HashSet::new();
    by_inbound
        .values()
        .filter(move |rules| seen.insert(Arc::as_ptr(*rules).addr()))
        .map(|rules| &**rules)
}

/// Builds no rules.
struct NoRules;

impl RuleSource for NoRules {
    fn from(&self, _: &[&Arc<Resource>]) -> Built<ClientRules> {
        Built::default()
    }
    fn inbound(&self, _: &[&Arc<Resource>]) -> Built<Vec<InboundRule>> {
        Built::default()
    }
    fn to(&self, _: &[&Arc<Resource>], _: Outgoing) -> Built<ToRules> {
        Built::default()
    }
}

/// Rules of a list of policies, by the places of the policies in memory.
type Known<T> = RefCell<HashMap<Vec<usize>, Built<T>>>;

/// Makes the rules of inbounds with the same policies once.
struct Once<'a> {
    build: Build<'a>,
    from: Known<ClientRules>,
    inbound: Known<Vec<InboundRule>>,
}

fn once<T>(
    known: &Known<T>,
    policies: &[&Arc<Resource>],
    make: impl FnOnce() -> Built<T>,
) -> Built<T> {
    let key = policies.iter().map(|p| Arc::as_ptr(p).addr()).collect();
    known.borrow_mut().entry(key).or_insert_with(make).clone()
}

impl RuleSource for Once<'_> {
    fn from(&self, policies: &[&Arc<Resource>]) -> Built<ClientRules> {
        once(&self.from, policies, || self.build.from(policies))
    }
    fn inbound(&self, policies: &[&Arc<Resource>]) -> Built<Vec<InboundRule>> {
        once(&self.inbound, policies, || self.build.inbound(policies))
    }
    fn to(&self, policies: &[&Arc<Resource>], what: Outgoing) -> Built<ToRules> {
        self.build.to(policies, what)
    }
}

/// What one policy selects of a dataplane; empty when it does not match or cannot be resolved.
/// Shadow policies are not told apart.
pub fn selection(world: &World, dataplane: &Resource, policy: &Resource) -> Selection {
    let spec = policy.view::<PolicySpec>();
    let proxy = Proxy::new(world, dataplane);
    spec.zip(proxy)
        .and_then(|(spec, proxy)| proxy.select(world, policy, spec).ok())
        .unwrap_or_default()
}

/// Policies of one kind, matched against a proxy.
pub fn match_kind<'a>(
    world: &World,
    proxy: &Proxy<'_>,
    policies: impl IntoIterator<Item = &'a Arc<Resource>>,
    options: &MatchOptions,
) -> TypedMatch {
    match_with(world, proxy, policies, options, &Build { world, options })
}

/// [`match_kind`] with rules from elsewhere. Of the policies those may be left out that cannot
/// select the proxy.
pub fn match_with<'a>(
    world: &World,
    proxy: &Proxy<'_>,
    policies: impl IntoIterator<Item = &'a Arc<Resource>>,
    options: &MatchOptions,
    source: &impl RuleSource,
) -> TypedMatch {
    let mut t = TypedMatch::default();
    let mut selected = Vec::new();
    for policy in policies {
        if is_shadow(policy) && !options.include_shadow {
            continue;
        }
        let unresolved = |e: &str| {
            format!(
                "unable to resolve TargetRef on policy: mesh:{} name:{} error:{e:?}",
                policy.mesh(),
                policy.name()
            )
        };
        let Some(spec) = policy.view::<PolicySpec>() else {
            t.warnings.push(unresolved("the spec cannot be read"));
            continue;
        };
        match proxy.select(world, policy, spec) {
            Ok(s) if s.is_empty() => {}
            Ok(s) => {
                budget::bytes(64 * (1 + s.inbounds.len() + s.gateway_listeners.len()));
                t.warnings.extend(
                    spec.flaws
                        .iter()
                        .map(|flaw| format!("{}: {flaw}", policy.key)),
                );
                selected.push((policy, PolicyRank::new(policy, &spec.target_ref), s));
            }
            Err(e) => t.warnings.push(unresolved(&e.to_string())),
        }
    }
    // By hostname Kuma keeps the order of the list, which is that of names: visible where listeners
    // differ in hostname only.
    let mut by_hostname: BTreeMap<ListenerKey, Vec<&Arc<Resource>>> = BTreeMap::new();
    for (policy, _, s) in selected.iter().filter(|(one, ..)| !is_per_host(one.kind())) {
        for l in &s.gateway_listeners {
            push_once(by_hostname.entry(l.clone()).or_default(), policy);
        }
    }
    let selected = order::stable_sort(selected, |(_, a, _), (_, b, _)| a.compare(b));
    let Some(info) = selected
        .first()
        .and_then(|(p, ..)| p.kind().descriptor().policy)
    else {
        return t;
    };

    let mut by_inbound: BTreeMap<InboundKey, Vec<&Arc<Resource>>> = BTreeMap::new();
    let mut by_listener: BTreeMap<InboundKey, Vec<&Arc<Resource>>> = BTreeMap::new();
    for (policy, _, s) in &selected {
        let mut add =
            |key: &InboundKey| push_once(by_inbound.entry(key.clone()).or_default(), policy);
        s.inbounds.iter().for_each(&mut add);
        s.gateway_listeners.iter().for_each(|l| add(&l.listener));
        for l in &s.gateway_listeners {
            push_once(by_listener.entry(l.listener.clone()).or_default(), policy);
            if is_per_host(policy.kind()) {
                push_once(by_hostname.entry(l.clone()).or_default(), policy);
            }
        }
    }
    t.policies = selected.iter().map(|(p, ..)| (*p).clone()).collect();
    let mut warnings: Vec<String> = Vec::new();
    if info.from {
        for (k, p) in &by_inbound {
            t.from
                .insert(k.clone(), source.from(p).noted(&mut warnings));
        }
    }
    if info.from || info.rules {
        for (k, p) in &by_inbound {
            t.inbound
                .insert(k.clone(), source.inbound(p).noted(&mut warnings));
        }
    }
    if t.policies
        .first()
        .is_some_and(|p| p.kind() == Kind::MeshTrafficPermission)
    {
        warnings.extend(
            t.from
                .iter()
                .filter_map(|(k, from)| permission::on_inbound(k, from, t.inbound.get(k)?)),
        );
    }
    if info.to {
        let all: Vec<&Arc<Resource>> = t.policies.iter().collect();
        t.to = source.to(&all, Outgoing::To).noted(&mut warnings);
        for (k, p) in by_listener {
            let rules = source.to(&p, Outgoing::GatewayPort).noted(&mut warnings);
            t.gateway.by_listener.insert(k, rules);
        }
        for (k, p) in by_hostname {
            let rules = source.to(&p, Outgoing::GatewayHost).noted(&mut warnings);
            t.gateway.by_listener_and_hostname.insert(k, rules);
        }
    }
    if !info.from && !info.to && !info.rules {
        t.single = single_rule(&t.policies);
    }
    t.warnings.extend(warnings);
    t
}

impl<T> Clone for Built<T> {
    fn clone(&self) -> Self {
        Built {
            rules: self.rules.clone(),
            warnings: self.warnings.clone(),
        }
    }
}

impl<T> Built<T> {
    fn of(rules: T, warnings: Vec<String>) -> Self {
        Built {
            rules: Arc::new(rules),
            warnings: warnings.into(),
        }
    }
    /// The rules; what went wrong with them is told.
    fn noted(self, warnings: &mut Vec<String>) -> Arc<T> {
        warnings.extend(self.warnings.iter().cloned());
        self.rules
    }
}

/// Whether each listener of a gateway's port gets its own conf of a kind, by the usual precedence.
/// Kuma's kinds other than routes have one conf for a port.
pub fn is_per_host(kind: Kind) -> bool {
    kind == Kind::MeshGlobalRateLimit
}

fn push_once<'a>(list: &mut Vec<&'a Arc<Resource>>, policy: &'a Arc<Resource>) {
    if !list.last().is_some_and(|last| Arc::ptr_eq(last, policy)) {
        list.push(policy);
    }
}

/// The merged `default` of kinds without lists.
pub fn single_rule(policies: &[Arc<Resource>]) -> Option<SubsetRule> {
    let item = |p: &Arc<Resource>| {
        let conf = p.view::<PolicySpec>()?.default.clone()?;
        Some(TagItem {
            tags: Tags::new(),
            conf,
            policy: p.clone(),
        })
    };
    subset::single(&policies.iter().filter_map(item).collect::<Vec<_>>())
}

/// `from` rules of policies in the given order; for callers that match by other means.
pub fn from_rules(
    world: &World,
    policies: &[&Arc<Resource>],
    options: &MatchOptions,
) -> (ClientRules, Vec<String>) {
    let mut warnings = Vec::new();
    let rules = Build { world, options }.client_rules(policies, &mut warnings);
    (rules, warnings)
}

/// `to` rules of policies in the given order; for callers that match by other means.
pub fn to_rules(
    world: &World,
    policies: &[&Arc<Resource>],
    options: &MatchOptions,
) -> (ToRules, Vec<String>) {
    let mut warnings = Vec::new();
    let rules = Build { world, options }.outgoing_rules(policies, Outgoing::To, &mut warnings);
    (rules, warnings)
}

/// Rules that are made when they are asked for.
pub struct Build<'a> {
    /// What the policies refer to.
    pub world: &'a World,
    /// Settings.
    pub options: &'a MatchOptions,
}

impl RuleSource for Build<'_> {
    fn from(&self, policies: &[&Arc<Resource>]) -> Built<ClientRules> {
        let mut warnings = Vec::new();
        Built::of(self.client_rules(policies, &mut warnings), warnings)
    }
    fn inbound(&self, policies: &[&Arc<Resource>]) -> Built<Vec<InboundRule>> {
        Built::of(inbound_rules(policies.iter().copied()), Vec::new())
    }
    fn to(&self, policies: &[&Arc<Resource>], what: Outgoing) -> Built<ToRules> {
        let mut warnings = Vec::new();
        Built::of(self.outgoing_rules(policies, what, &mut warnings), warnings)
    }
}

fn or_warn<T: Default>(
    what: &str,
    rules: Result<T, subset::TooManySubsets>,
    warnings: &mut Vec<String>,
) -> T {
    rules.unwrap_or_else(|e| {
        warnings.push(format!("couldn't create {what} rules: {e}"));
        T::default()
    })
}

impl Build<'_> {
    /// [`RuleSource::to`] without the rules for real resources.
    pub fn to_tags(&self, policies: &[&Arc<Resource>], what: Outgoing) -> Built<ToRules> {
        let mut warnings = Vec::new();
        let rules = ToRules {
            subset: self.rules_by_tags(policies, what, &mut warnings),
            resource: BTreeMap::new(),
        };
        Built::of(rules, warnings)
    }

    fn client_rules(&self, policies: &[&Arc<Resource>], warnings: &mut Vec<String>) -> ClientRules {
        let mut items = Vec::new();
        for policy in policies {
            for item in policy
                .view::<PolicySpec>()
                .into_iter()
                .flat_map(|s| &s.from)
            {
                if let Some(tags) = tags_of(&item.target_ref) {
                    budget::steps(16 + 4 * tags.len());
                    items.push(TagItem {
                        tags,
                        conf: item.conf.clone(),
                        policy: (*policy).clone(),
                    });
                }
            }
        }
        let subsets = or_warn(
            "From",
            subset::with_negations(&items, self.options.disable_cliques),
            warnings,
        );
        ClientRules {
            policies: policies.iter().map(|p| (*p).clone()).collect(),
            subsets,
        }
    }

    fn outgoing_rules(
        &self,
        policies: &[&Arc<Resource>],
        what: Outgoing,
        warnings: &mut Vec<String>,
    ) -> ToRules {
        ToRules {
            subset: self.rules_by_tags(policies, what, warnings),
            resource: resource_rules(self.world, policies.iter().copied()),
        }
    }

    fn rules_by_tags(
        &self,
        policies: &[&Arc<Resource>],
        what: Outgoing,
        warnings: &mut Vec<String>,
    ) -> SubsetRules {
        let mut items = Vec::new();
        for policy in policies {
            let Some(spec) = policy.view::<PolicySpec>() else {
                continue;
            };
            // A `kuma.io/service` tag stands for the service in all zones, so the policy of another
            // zone gets no rule by tags.
            if producer_zone(policy).is_some()
                || spec
                    .to
                    .iter()
                    .any(|i| i.target_ref.kind == TargetRefKind::MeshHTTPRoute)
            {
                continue;
            }
            if spec.target_ref.kind == TargetRefKind::MeshHTTPRoute {
                match self.items_of_route(policy, spec) {
                    Some(of_route) => items.extend(of_route),
                    None => warnings.push(format!(
                        "couldn't create rules of {} for the routes of MeshHTTPRoute {:?}: its \
                         'to' items and their rules combine to more than {MAX_ITEMS_OF_ROUTE}",
                        policy.key, spec.target_ref.name
                    )),
                }
                continue;
            }
            // A producer's policy reaches all clients, and as a tag, a name without its namespace
            // means the service of a machine.
            let is_producer = role(policy) == Role::Producer && !policy.namespace().is_empty();
            for item in spec.to.iter().filter(|item| {
                !is_producer || is_service_tag_of(policy.namespace(), &item.target_ref.name)
            }) {
                if let Some(tags) = tags_of(&item.target_ref) {
                    items.push(TagItem {
                        tags,
                        conf: item_conf(policy.kind(), item),
                        policy: (*policy).clone(),
                    });
                }
            }
        }
        let what = match what {
            Outgoing::To => "To",
            Outgoing::GatewayPort | Outgoing::GatewayHost => "Gateway",
        };
        or_warn(
            what,
            subset::when_needed(items, self.options.disable_cliques),
            warnings,
        )
    }

    /// Items of a policy on a MeshHTTPRoute: one for each of its rules and each own item. `None`:
    /// too many.
    fn items_of_route(&self, policy: &Arc<Resource>, spec: &PolicySpec) -> Option<Vec<TagItem>> {
        let route = route_by_display_name(self.world, policy.mesh(), &spec.target_ref.name)
            .and_then(|r| r.view::<PolicySpec>());
        let rules_of = |item: &Item| {
            item.conf
                .get("rules")
                .and_then(Value::as_array)
                .map_or(0, Vec::len)
        };
        let rules: usize = route.into_iter().flat_map(|r| &r.to).map(rules_of).sum();
        if rules.saturating_mul(spec.to.len()) > MAX_ITEMS_OF_ROUTE {
            return None;
        }
        budget::bytes(1024 * rules * spec.to.len());
        let mut items = Vec::new();
        for entry in route.into_iter().flat_map(|r| &r.to) {
            let by_service = !matches!(
                entry.target_ref.kind,
                TargetRefKind::Mesh | TargetRefKind::MeshSubset
            );
            let rules = entry.conf.get("rules").and_then(Value::as_array);
            for rule in rules.into_iter().flatten() {
                let hash = matches_hash(rule.get("matches").unwrap_or(&Value::Null));
                for own in &spec.to {
                    let mut tags = Tags::from([(RULE_MATCHES_HASH_TAG.to_owned(), hash.clone())]);
                    if by_service {
                        tags.insert(TAG_SERVICE.to_owned(), entry.target_ref.name.clone());
                    }
                    items.push(TagItem {
                        tags,
                        conf: item_conf(policy.kind(), own),
                        policy: policy.clone(),
                    });
                }
            }
        }
        Some(items)
    }
}

fn selects_tags(target: &TargetRef, tags: &Tags) -> bool {
    tags_of(target).is_some_and(|wanted| tags_match(&wanted, tags))
}

/// Policies of one kind for a service on a legacy zone egress. Rules are under the one key "empty
/// listener". The egress serves every namespace, so the policies of this zone's tenants do not
/// count. Otherwise roles, zones and namespaces are not looked at.
pub fn match_egress<'a>(
    world: &World,
    service_tags: &Tags,
    policies: impl IntoIterator<Item = &'a Arc<Resource>>,
    options: &MatchOptions,
) -> TypedMatch {
    let mut t = TypedMatch::default();
    let counted = policies
        .into_iter()
        .filter(|p| !is_of_tenant(p) && (options.include_shadow || !is_shadow(p)));
    let all: Vec<(&Arc<Resource>, &PolicySpec)> = counted
        .filter_map(|p| p.view::<PolicySpec>().map(|s| (p, s)))
        .collect();
    let all = order::stable_sort(all, |a, b| {
        order::policies((a.0, &a.1.target_ref), (b.0, &b.1.target_ref))
    });
    let Some(info) = all.first().and_then(|(p, _)| p.kind().descriptor().policy) else {
        return t;
    };
    let by_top_level = info.from;
    let selected: Vec<&(&Arc<Resource>, &PolicySpec)> = all
        .iter()
        .filter(|(p, _)| producer_zone(p).is_none())
        .filter(|(_, s)| {
            if by_top_level {
                selects_tags(&s.target_ref, service_tags)
            } else {
                s.to.iter()
                    .any(|i| selects_tags(&i.target_ref, service_tags))
            }
        })
        .collect();
    t.policies = selected.iter().map(|(p, _)| (*p).clone()).collect();
    let mut warnings = Vec::new();
    let build = Build { world, options };
    if by_top_level {
        let policies: Vec<&Arc<Resource>> = t.policies.iter().collect();
        let rules = build.client_rules(&policies, &mut warnings);
        t.inbound
            .insert(InboundKey::default(), Arc::new(inbound_rules(policies)));
        t.from.insert(InboundKey::default(), Arc::new(rules));
    } else {
        let mut items = Vec::new();
        for (policy, spec) in selected {
            for item in spec
                .to
                .iter()
                .filter(|i| selects_tags(&i.target_ref, service_tags))
            {
                if let Some(tags) = tags_of(&spec.target_ref) {
                    items.push(TagItem {
                        tags,
                        conf: item_conf(policy.kind(), item),
                        policy: (*policy).clone(),
                    });
                }
            }
        }
        let rules = or_warn(
            "From",
            subset::without_negations(&items, options.disable_cliques),
            &mut warnings,
        );
        t.from.insert(
            InboundKey::default(),
            Arc::new(ClientRules {
                subsets: rules,
                ..ClientRules::default()
            }),
        );
    }
    if info.to {
        t.to = Arc::new(ToRules {
            resource: resource_rules(world, all.iter().map(|(p, _)| *p)),
            ..ToRules::default()
        });
    }
    t.warnings = warnings;
    t
}
