//! Policies of a proxy, with rules that proxies share which the same policies select.

use crate::{
    catalogue::names,
    memo::{ByPtr, Overrun, Remembered, inputs::Input, weight},
    policies::{POLICIES, Policy},
    shares::Suspended,
    view::{MeshView, ProxyView},
};
use ikada_model::{Kind, Resource, TargetRefKind, labels};
use ikada_policy::{
    Build, Built, ClientRules, InboundKey, InboundRule, MatchOptions, Matched, Outgoing,
    PolicyIndex, PolicyScope, PolicySpec, Proxy, RuleSource, ToRules, TypedMatch, budget,
    match_with,
    spec::{is_of_tenant, is_shadow},
};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// What policies say about a proxy, without warnings.
pub(crate) fn matched(
    mesh_view: &MeshView<'_>,
    dataplane: &Resource,
    options: &MatchOptions,
) -> Matched {
    let indices = indices(mesh_view, true);
    of_kinds(mesh_view, dataplane, options, true, &indices)
}

/// The same for a proxy that has only the outbounds of these services. Its cost does not grow with
/// the policies for others, whose rules it lacks.
pub(crate) fn for_services(
    mesh_view: &MeshView<'_>,
    dataplane: &Resource,
    options: &MatchOptions,
    services: &BTreeSet<String>,
) -> Matched {
    if services.is_empty() {
        without_outbounds(mesh_view, dataplane, options)
    } else {
        for_mesh_and_services(mesh_view, dataplane, options, services)
    }
}

fn without_outbounds(
    mesh_view: &MeshView<'_>,
    dataplane: &Resource,
    options: &MatchOptions,
) -> Matched {
    let indices = indices(mesh_view, false);
    of_kinds(mesh_view, dataplane, options, false, &indices)
}

/// The same with the `to` items for the whole mesh, even if there are no services.
pub(crate) fn for_mesh_and_services(
    mesh_view: &MeshView<'_>,
    dataplane: &Resource,
    options: &MatchOptions,
    services: &BTreeSet<String>,
) -> Matched {
    let mut matched = without_outbounds(mesh_view, dataplane, options);
    let world = mesh_view.world.unrecorded();
    let Some(proxy) = Proxy::new(world, dataplane) else {
        return matched;
    };
    // Routes and selectors decide which policies count.
    mesh_view.world.note(Input::Anything);
    let display_names = services
        .iter()
        .map(|service| names::without_namespace(service).unwrap_or(service));
    let tags = services.iter().map(String::as_str);
    let scope = PolicyScope::of_destinations(world, &proxy, display_names.chain(tags));

    let source = Source {
        mesh_view,
        options,
        has_to: true,
    };
    for policy in POLICIES.iter().filter(|it| it.is_to_only_for_outbounds()) {
        let mut candidates = scope.candidates(policy.kind);
        candidates.retain(|candidate| !mesh_view.leaves_out(candidate));
        let rules = budget::for_kind(policy.kind, || {
            match_with(world, &proxy, candidates, options, &source)
        });
        matched.insert(policy.kind, rules);
    }
    matched
}

/// The same without the MeshHTTPRoutes, of which a builtin gateway keeps an index of its own.
pub(crate) fn without_http_routes(
    mesh_view: &MeshView<'_>,
    dataplane: &Resource,
    options: &MatchOptions,
) -> Matched {
    let indices: Vec<_> = POLICIES
        .iter()
        .filter(|policy| policy.kind != Kind::MeshHTTPRoute)
        .map(|policy| (policy.kind, index(mesh_view, policy.kind, true)))
        .filter(|(_, index)| !index.is_empty())
        .collect();
    of_kinds(mesh_view, dataplane, options, true, &indices)
}

/// What the policies of some kinds say about a proxy, without shadow policies.
pub(crate) fn of_some_kinds(proxy: &ProxyView<'_>, is_wanted: fn(&Policy) -> bool) -> Matched {
    let mut kinds = POLICIES.iter().filter(|policy| is_wanted(policy));
    let has_outbounds = kinds.any(Policy::is_to_only_for_outbounds);
    let mut wanted = indices(proxy, has_outbounds).to_vec();
    wanted.retain(|(kind, _)| Policy::of(*kind).is_some_and(is_wanted));

    of_kinds(
        proxy,
        proxy.context.dataplane,
        &MatchOptions::default(),
        true,
        &wanted,
    )
}

/// What the policies of a kind say about a sidecar, apart from its overrides, and those.
///
/// An override selects only some proxies, and so is stronger than the policies for the whole mesh.
/// It says the same about every destination. Proxies with different overrides then still share
/// their other rules, which may be thousands.
pub(crate) fn apart_from_overrides(
    sidecar: &ProxyView<'_>,
    kind: Kind,
) -> (TypedMatch, Vec<Arc<Resource>>) {
    let world = sidecar.world.unrecorded();
    let Some(proxy) = Proxy::new(world, sidecar.context.dataplane) else {
        return Default::default();
    };
    let index = index(sidecar, kind, true);

    let classes = index.selections(world, &proxy).into_iter();
    let overrides: Option<Vec<_>> = classes
        .flat_map(|(class, _)| {
            let members = index.members(class).map(|(_, policy)| policy);
            members.take_while(|policy| !selects_mesh(policy))
        })
        .map(|policy| is_for_every_destination(policy).then(|| policy.clone()))
        .collect();
    let is_wanted: fn(&Resource) -> bool = match overrides {
        Some(_) => selects_mesh,
        None => |_| true,
    };

    let options = MatchOptions::default();
    let rules = budget::for_kind(kind, || {
        of_kind(sidecar, &proxy, kind, &index, &options, true, is_wanted)
    });
    (rules, overrides.unwrap_or_default())
}

fn selects_mesh(policy: &Resource) -> bool {
    let spec = policy.view::<PolicySpec>();
    spec.is_some_and(|spec| spec.target_ref.kind == TargetRefKind::Mesh)
}

/// Whether a policy applies alike to all destinations, with the precedence of its selector.
fn is_for_every_destination(policy: &Resource) -> bool {
    !ikada_policy::order::is_lowest(policy)
        && policy.view::<PolicySpec>().is_some_and(|spec| {
            let mut targets = spec.to.iter().map(|item| item.target_ref.kind);
            spec.target_ref.kind != TargetRefKind::MeshHTTPRoute
                && targets.all(|kind| kind == TargetRefKind::Mesh)
        })
}

/// Whether the `to` items of a kind count for a proxy.
fn needs_to(kind: Kind, has_outbounds: bool) -> bool {
    has_outbounds || !Policy::of(kind).is_some_and(Policy::is_to_only_for_outbounds)
}

fn of_kinds(
    mesh_view: &MeshView<'_>,
    dataplane: &Resource,
    options: &MatchOptions,
    has_outbounds: bool,
    indices: &[(Kind, Arc<PolicyIndex>)],
) -> Matched {
    let mut matched = Matched::default();
    let world = mesh_view.world.unrecorded();
    mesh_view
        .world
        .note(Input::All(Kind::MeshGateway, dataplane.key.mesh.clone()));
    // A policy may select proxies by way of a route.
    mesh_view
        .world
        .note(Input::All(Kind::MeshHTTPRoute, dataplane.key.mesh.clone()));
    let Some(proxy) = Proxy::new(world, dataplane) else {
        return matched;
    };
    for (kind, index) in indices {
        let has_to = needs_to(*kind, has_outbounds);
        matched.insert(
            *kind,
            budget::for_kind(*kind, || {
                of_kind(mesh_view, &proxy, *kind, index, options, has_to, |_| true)
            }),
        );
    }
    matched
}

/// Proxies of which the same policies select the same have the same rules, under other addresses.
#[derive(PartialEq, Eq, Hash)]
struct SelectedKey {
    mesh: String,
    kind: Kind,
    include_shadow: bool,
    has_to: bool,
    suspended: Option<Arc<Suspended>>,
    /// Classes of the [`PolicyIndex`], each with the places of its inbounds among all that are
    /// selected.
    classes: Vec<(usize, Vec<usize>)>,
}

impl Remembered for SelectedKey {
    type Value = Arc<TypedMatch>;
    const NAME: &'static str = "matched_policies";
    fn weight(&self, matched: &Arc<TypedMatch>) -> usize {
        size_of::<TypedMatch>()
            + weight::of_slice(&matched.policies)
            + weight::TREE_NODE * matched.inbound.len()
            + matched.single.as_ref().map_or(0, weight::of_subset_rule)
    }
}

/// `is_wanted` may read only what the policies of a class have in common.
fn of_kind(
    mesh_view: &MeshView<'_>,
    proxy: &Proxy<'_>,
    kind: Kind,
    index: &PolicyIndex,
    options: &MatchOptions,
    has_to: bool,
    is_wanted: fn(&Resource) -> bool,
) -> TypedMatch {
    let world = mesh_view.world.unrecorded();
    let make = |mesh_view: &MeshView<'_>| {
        let mut candidates = index.candidates(proxy);
        candidates.retain(|policy| is_wanted(policy) && !mesh_view.leaves_out(policy));
        match_with(
            world,
            proxy,
            candidates,
            options,
            &Source {
                mesh_view,
                options,
                has_to,
            },
        )
    };
    if proxy.gateway.is_some() {
        return make(mesh_view);
    }
    let mut selections = index.selections(world, proxy);
    selections.retain(|(class, _)| index.members(*class).take(1).all(|(_, it)| is_wanted(it)));
    if selections.is_empty() {
        return TypedMatch::default();
    }
    let mut inbounds: Vec<&InboundKey> = selections.iter().flat_map(|(_, s)| &s.inbounds).collect();
    inbounds.sort_unstable();
    inbounds.dedup();
    let place = |key: &InboundKey| inbounds.partition_point(|other| *other < key);
    let classes = selections
        .iter()
        .map(|(class, s)| (*class, s.inbounds.iter().map(place).collect()))
        .collect();
    let key = SelectedKey {
        mesh: mesh_view.mesh_name.to_owned(),
        kind,
        include_shadow: options.include_shadow,
        has_to,
        suspended: mesh_view.suspended(),
        classes,
    };
    let shared = mesh_view.remembered(key, |mesh_view| {
        mesh_view
            .world
            .note(Input::All(kind, mesh_view.mesh_name.into()));
        // An inbound is remembered with its place for a port.
        Ok(Arc::new(renamed(&make(mesh_view), |key| InboundKey {
            address: String::new(),
            port: place(key) as u32,
        })))
    });
    renamed(&shared.unwrap_or_default(), |key| {
        inbounds[key.port as usize].clone()
    })
}

/// The same rules for other inbounds.
fn renamed(matched: &TypedMatch, name: impl Fn(&InboundKey) -> InboundKey) -> TypedMatch {
    fn keys<T>(
        rules: &BTreeMap<InboundKey, Arc<T>>,
        name: impl Fn(&InboundKey) -> InboundKey,
    ) -> BTreeMap<InboundKey, Arc<T>> {
        rules
            .iter()
            .map(|(key, rules)| (name(key), rules.clone()))
            .collect()
    }
    TypedMatch {
        policies: matched.policies.clone(),
        to: matched.to.clone(),
        from: keys(&matched.from, &name),
        inbound: keys(&matched.inbound, &name),
        single: matched.single.clone(),
        ..TypedMatch::default()
    }
}

/// The kinds of which a mesh has policies.
#[derive(PartialEq, Eq, Hash)]
struct IndicesKey {
    mesh: String,
    has_outbounds: bool,
}

impl Remembered for IndicesKey {
    type Value = Arc<[(Kind, Arc<PolicyIndex>)]>;
    const NAME: &'static str = "policy_kinds";
    fn weight(&self, indices: &Self::Value) -> usize {
        weight::of_slice(indices)
    }
}

fn indices(mesh_view: &MeshView<'_>, has_outbounds: bool) -> Arc<[(Kind, Arc<PolicyIndex>)]> {
    let key = IndicesKey {
        mesh: mesh_view.mesh_name.to_owned(),
        has_outbounds,
    };
    let made = mesh_view.remembered(key, |mesh_view| {
        let mut all = Vec::new();
        for policy in POLICIES {
            let kind = policy.kind;
            let has_to = needs_to(kind, has_outbounds);
            let mut stored = mesh_view.world.list_in(kind, mesh_view.mesh_name);
            if (has_to || policy.edits_own()) && stored.next().is_some() {
                all.push((kind, index(mesh_view, kind, has_to)));
            }
        }
        Ok(all.into())
    });
    made.unwrap_or_default()
}

/// A list of matched policies, in order.
type Policies = Vec<ByPtr<Resource>>;

/// The policies of a kind in a mesh.
#[derive(PartialEq, Eq, Hash)]
struct IndexKey {
    mesh: String,
    kind: Kind,
    /// It also has the policies with nothing but `to` items.
    has_to: bool,
}

impl Remembered for IndexKey {
    type Value = Arc<PolicyIndex>;
    const NAME: &'static str = "policy_indices";
    fn weight(&self, index: &Arc<PolicyIndex>) -> usize {
        index.weight()
    }
}

/// The policies that must be readable and are not.
#[derive(PartialEq, Eq, Hash)]
struct UnreadableKey {
    mesh: String,
    /// Its proxy has a certificate.
    tls: bool,
    include_shadow: bool,
}

impl Remembered for UnreadableKey {
    type Value = Arc<[Arc<Resource>]>;
    const NAME: &'static str = "unreadable_policies";
    fn weight(&self, policies: &Self::Value) -> usize {
        weight::of_slice(policies)
    }
}

/// What `from` of these policies says together.
#[derive(PartialEq, Eq, Hash)]
struct FromRulesKey(Policies);

impl Remembered for FromRulesKey {
    type Value = Built<ClientRules>;
    const NAME: &'static str = "from_rules";
    fn weight(&self, built: &Built<ClientRules>) -> usize {
        let subsets = built.rules.subsets.iter().map(weight::of_subset_rule);
        subsets.sum::<usize>()
            + weight::of_slice(&built.rules.policies)
            + weight::of_hashed(&built.warnings)
    }
}

/// What they say about inbounds.
#[derive(PartialEq, Eq, Hash)]
struct InboundRulesKey(Policies);

impl Remembered for InboundRulesKey {
    type Value = Built<Vec<InboundRule>>;
    const NAME: &'static str = "inbound_rules";
    fn weight(&self, built: &Self::Value) -> usize {
        let confs = built.rules.iter().map(|rule| rule.conf.weight());
        confs.sum::<usize>() + weight::of_slice(&built.rules) + weight::of_hashed(&built.warnings)
    }
}

/// What they say about destinations.
#[derive(PartialEq, Eq, Hash)]
struct ToRulesKey {
    policies: Policies,
    /// It has no rules for real resources.
    has_only_tags: bool,
}

impl Remembered for ToRulesKey {
    type Value = Built<ToRules>;
    const NAME: &'static str = "to_rules";
    const OVERRUN: Overrun = Overrun::UntilInputsChange;
    fn weight(&self, built: &Built<ToRules>) -> usize {
        // The rules for legacy destinations are merged at their first use, so they are estimated.
        let text: usize = self
            .policies
            .iter()
            .map(|ByPtr(policy)| policy.spec.text().len())
            .sum();
        let rules = built.rules.resource.values().map(weight::of_resource_rule);
        weight::PER_BYTE_OF_JSON * text + rules.sum::<usize>() + weight::of_hashed(&built.warnings)
    }
    fn is_superseded(&self, world: &World) -> bool {
        self.policies
            .iter()
            .any(|policy| policy.is_replaced_in(world))
    }
}

fn index(mesh_view: &MeshView<'_>, kind: Kind, has_to: bool) -> Arc<PolicyIndex> {
    let mesh = mesh_view.mesh_name;
    let key = IndexKey {
        mesh: mesh.to_owned(),
        kind,
        has_to,
    };
    let made = mesh_view.remembered(key, |mesh_view| {
        mesh_view.world.note(Input::All(kind, mesh.into()));
        let world = mesh_view.world.unrecorded();
        Ok(Arc::new(if has_to {
            PolicyIndex::new(world.list_in(kind, mesh))
        } else {
            PolicyIndex::new(world.policies_for_inbounds(kind, mesh))
        }))
    });
    made.unwrap_or_default()
}

/// A policy whose absence may open what it closes, and which cannot be read. That of a tenant
/// counts only for the proxies in its own namespace.
pub(crate) fn unreadable(
    mesh_view: &MeshView<'_>,
    namespace: &str,
    include_shadow: bool,
) -> Option<Arc<Resource>> {
    let tls = mesh_view.inbound_tls().is_some();
    let key = UnreadableKey {
        mesh: mesh_view.mesh_name.to_owned(),
        tls,
        include_shadow,
    };
    let found = mesh_view.remembered(key, |mesh_view| {
        let in_force = |p: &&Policy| p.guards && (!p.needs_mtls || tls);
        let all = POLICIES
            .iter()
            .filter(in_force)
            .flat_map(|p| mesh_view.world.list_in(p.kind, mesh_view.mesh_name));
        Ok(all
            .filter(|p| (include_shadow || !is_shadow(p)) && p.view::<PolicySpec>().is_none())
            .cloned()
            .collect())
    });
    let applies =
        |policy: &&Arc<Resource>| !is_of_tenant(policy) || policy.namespace() == namespace;
    found.unwrap_or_default().iter().find(applies).cloned()
}

struct Source<'p, 'a> {
    mesh_view: &'p MeshView<'a>,
    options: &'p MatchOptions,
    /// Whether the rules for outgoing traffic are needed.
    has_to: bool,
}

/// Those that say something in this respect: the rules of the others would be the same without
/// them.
fn speaking<'p>(
    policies: &[&'p Arc<Resource>],
    speaks: impl Fn(&PolicySpec) -> bool,
) -> (Vec<&'p Arc<Resource>>, Policies) {
    let all = policies
        .iter()
        .filter(|p| p.view::<PolicySpec>().is_some_and(&speaks))
        .copied();
    all.map(|p| (p, ByPtr(p.clone()))).unzip()
}

impl Source<'_, '_> {
    fn build(&self) -> Build<'_> {
        Build {
            world: self.mesh_view.world.unrecorded(),
            options: self.options,
        }
    }
}

impl RuleSource for Source<'_, '_> {
    fn from(&self, policies: &[&Arc<Resource>]) -> Built<ClientRules> {
        let (policies, key) = speaking(policies, |s| !s.from.is_empty());
        self.mesh_view
            .memo
            .intern(FromRulesKey(key), || self.build().from(&policies))
    }
    fn inbound(&self, policies: &[&Arc<Resource>]) -> Built<Vec<InboundRule>> {
        let (policies, key) = speaking(policies, |s| !s.rules.is_empty() || !s.from.is_empty());
        self.mesh_view
            .memo
            .intern(InboundRulesKey(key), || self.build().inbound(&policies))
    }
    /// Generation reads no warnings, so a gateway and its ports share the rules of the same
    /// policies. It looks up only tags in the rules of a host name.
    fn to(&self, policies: &[&Arc<Resource>], what: Outgoing) -> Built<ToRules> {
        let (policies, key) = speaking(policies, |s| self.has_to && !s.to.is_empty());
        let has_only_tags = what == Outgoing::GatewayHost;
        let key = ToRulesKey {
            policies: key,
            has_only_tags,
        };

        let made = self.mesh_view.remembered(key, |mesh_view| {
            policies.iter().for_each(|p| note_references(mesh_view, p));
            note_inheritance(mesh_view, &policies);
            Ok(if has_only_tags {
                self.build().to_tags(&policies, what)
            } else {
                self.build().to(&policies, Outgoing::To)
            })
        });
        made.unwrap_or_default()
    }
}

/// What decides whether MeshMultiZoneServices inherit the `to` items of these policies.
fn note_inheritance(mesh_view: &MeshView<'_>, policies: &[&Arc<Resource>]) {
    let world = &mesh_view.world;
    let mesh = mesh_view.mesh_name;
    let specs = policies.iter().filter_map(|one| one.view::<PolicySpec>());
    let mut items = specs.flat_map(|spec| &spec.to);
    if items.any(|item| item.target_ref.kind == TargetRefKind::MeshService)
        && mesh_view.behaviour().is_ikada()
        && world
            .list_in(Kind::MeshMultiZoneService, mesh)
            .next()
            .is_some()
    {
        world.note(Input::All(Kind::MeshService, mesh.into()));
    }
}

/// What the `to` items of a policy refer to.
fn note_references(mesh_view: &MeshView<'_>, policy: &Resource) {
    let Some(spec) = policy.view::<PolicySpec>() else {
        return;
    };
    if spec.target_ref.kind == TargetRefKind::MeshHTTPRoute {
        mesh_view
            .world
            .note(Input::All(Kind::MeshHTTPRoute, policy.key.mesh.clone()));
    }
    for t in spec.to.iter().map(|i| &i.target_ref) {
        let Some(kind) = t.kind.resource() else {
            continue;
        };
        if kind == Kind::Mesh {
            mesh_view.world.mesh(policy.mesh());
            continue;
        }
        // A name that is a resource's own is found under it, whatever others there are. A text with
        // underscores may stand for labels.
        let plain = t.labels.is_empty() && !t.name.contains('_');
        let own = mesh_view
            .world
            .unrecorded()
            .find(kind, policy.mesh(), &t.name)
            .filter(|r| {
                let namespace = if t.namespace.is_empty() {
                    policy.namespace()
                } else {
                    t.namespace.as_str()
                };
                r.display_name() == t.name
                    && r.zone() == policy.zone()
                    && r.label(labels::NAMESPACE).unwrap_or_default() == namespace
            });
        match own.filter(|_| plain) {
            Some(r) => mesh_view.world.note(Input::Resource(r.key.clone())),
            None => mesh_view
                .world
                .note(Input::All(kind, policy.key.mesh.clone())),
        }
    }
}
