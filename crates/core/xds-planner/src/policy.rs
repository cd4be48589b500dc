//! Policies: a change concerns those that the policy selects, before or after; of those, where it
//! speaks about destinations only, the ones that reach them.

use crate::{
    Planner, Wake,
    index::{Fact, Slot},
    mesh::has_certificates,
};
use ikada_envoy::{POLICIES, Policy, Read};
use ikada_model::{Key, Kind, Resource, TargetRef, TargetRefKind, labels::TAG_SERVICE};
use ikada_policy::{
    PolicySpec, Proxy,
    index::select_alike,
    resolve_target_ref,
    spec::{Item, is_shadow},
};
use ikada_world::{Change, World};
use serde_json::Value;
use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap, VecDeque},
    mem::{Discriminant, discriminant},
    sync::Arc,
};

/// How many MeshHTTPRoutes may refer to one another before candidates are not narrowed down any
/// more.
const MAX_CHAIN: usize = 8;

/// The number of selectors that are kept, so that searching them stays cheap.
const MAX_SETTLED: usize = 32;

/// The proxies of a mesh that the change of a policy concerns, if the policy selects them.
enum Audience {
    All,
    /// The catalogue brings the change to the others.
    WithoutCatalogue,
    /// These, and those that reach every service.
    Reaching(BTreeSet<Slot>),
}

/// The top-level `targetRef` of a policy in one world, held against one sort of audience.
struct Selector {
    policy: Arc<Resource>,
    is_after: bool,
    /// The producer of another zone selects no proxy with anything but `to`.
    has_only_to: bool,
    audience: Discriminant<Audience>,
}

/// The latest selectors whose proxies have been woken. Thousands of policies may select alike.
#[derive(Default)]
pub(crate) struct SettledSelectors(VecDeque<Selector>);

impl SettledSelectors {
    /// Returns false if an equal selector is there.
    fn insert(&mut self, new: Selector) -> bool {
        let is_equal = |known: &Selector| {
            (known.is_after, known.audience) == (new.is_after, new.audience)
                && known.has_only_to == new.has_only_to
                && known.policy.mesh() == new.policy.mesh()
                && select_alike(&known.policy, &new.policy)
        };
        let known = self.0.iter().position(is_equal);

        self.0.remove(known.unwrap_or(MAX_SETTLED - 1));
        self.0.push_front(new);
        known.is_none()
    }
}

/// What has to be known of all policies of a mesh to judge the change of one.
#[derive(Default)]
pub(crate) struct Policies {
    /// By mesh and display name of a MeshHTTPRoute: the policies on it.
    on_route: HashMap<(Arc<str>, String), BTreeSet<Key>>,
    /// By mesh and kind: policies whose items for destinations have tags beside the service's.
    /// Rules for one service may depend on them all.
    by_tags: HashMap<(Arc<str>, Kind), BTreeSet<Key>>,
}

fn route_of(spec: &PolicySpec) -> Option<&str> {
    (spec.target_ref.kind == TargetRefKind::MeshHTTPRoute).then_some(spec.target_ref.name.as_str())
}

/// Whether [`route_of`] or [`has_tags`] may be true of a policy. Most are plain: reading them all
/// would take many times the memory of their text.
fn is_special(policy: &Resource) -> bool {
    let text = policy.spec.text();
    text.contains("MeshHTTPRoute") || text.contains("\"tags\"")
}

fn has_tags(spec: &PolicySpec) -> bool {
    let by_tags = |t: &TargetRef| {
        matches!(
            t.kind,
            TargetRefKind::MeshSubset | TargetRefKind::MeshServiceSubset
        ) && !t.tags.is_empty()
    };
    route_of(spec).is_some() || spec.to.iter().any(|i| by_tags(&i.target_ref))
}

impl Policies {
    pub(crate) fn of(world: &World) -> Policies {
        let mut policies = Policies::default();
        for policy in POLICIES.iter().flat_map(|p| world.list(p.kind)) {
            policies.insert(policy);
        }
        policies
    }
    /// Takes in what a change brings.
    pub(crate) fn add(&mut self, change: &Change) {
        change
            .after
            .iter()
            .filter(|p| Policy::of(p.kind()).is_some())
            .for_each(|p| self.insert(p));
    }
    /// Forgets what a change took away.
    pub(crate) fn remove(&mut self, change: &Change) {
        let Some(before) = change
            .before
            .as_ref()
            .filter(|p| Policy::of(p.kind()).is_some() && is_special(p))
        else {
            return;
        };
        let Some(spec) = before.view::<PolicySpec>() else {
            return;
        };
        let after = change.after.as_ref().and_then(|r| r.view::<PolicySpec>());
        if let Some(name) = route_of(spec).filter(|n| after.and_then(route_of) != Some(n)) {
            forget(
                &mut self.on_route,
                (before.key.mesh.clone(), name.to_owned()),
                &before.key,
            );
        }
        if has_tags(spec) && !after.is_some_and(has_tags) {
            forget(
                &mut self.by_tags,
                (before.key.mesh.clone(), before.kind()),
                &before.key,
            );
        }
    }
    fn insert(&mut self, policy: &Arc<Resource>) {
        if !is_special(policy) {
            return;
        }
        let Some(spec) = policy.view::<PolicySpec>() else {
            return;
        };
        if let Some(name) = route_of(spec) {
            self.on_route
                .entry((policy.key.mesh.clone(), name.to_owned()))
                .or_default()
                .insert(policy.key.clone());
        }
        if has_tags(spec) {
            self.by_tags
                .entry((policy.key.mesh.clone(), policy.kind()))
                .or_default()
                .insert(policy.key.clone());
        }
    }
}

fn forget<K: std::hash::Hash + Eq>(map: &mut HashMap<K, BTreeSet<Key>>, at: K, key: &Key) {
    if let Some(set) = map.get_mut(&at) {
        set.remove(key);
        if set.is_empty() {
            map.remove(&at);
        }
    }
}

/// One side of a change, readable and in force.
type Side<'a> = Option<(&'a Arc<Resource>, &'a PolicySpec)>;

fn side(policy: Option<&Arc<Resource>>) -> Side<'_> {
    policy
        .filter(|p| !is_shadow(p))
        .and_then(|p| Some((p, p.view::<PolicySpec>()?)))
}

/// Its rules for inbounds, old and new form.
fn inbound_rules(policy: Option<&Arc<Resource>>) -> [Vec<Value>; 2] {
    let mut spec = policy.map(|p| p.spec.parsed()).unwrap_or_default();
    ["from", "rules"].map(|name| match spec.get_mut(name).map(Value::take) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    })
}

/// Whether the rules for inbounds differ, or their precedence does.
fn changes_inbounds(before: Side<'_>, after: Side<'_>) -> bool {
    let [old, new] = [before, after].map(|side| inbound_rules(side.map(|(policy, _)| policy)));
    let is_same = before.zip(after).is_some_and(|(before, after)| {
        before.0.labels == after.0.labels && before.1.target_ref == after.1.target_ref && old == new
    });
    !is_same && !old.iter().chain(&new).all(Vec::is_empty)
}

/// Items of `to` that are not the same on both sides; all when anything else is different that
/// decides about their weight.
fn changed_items<'a>(before: Side<'a>, after: Side<'a>) -> (Vec<&'a Item>, Vec<&'a Item>) {
    let all = |s: Side<'a>| {
        s.into_iter()
            .flat_map(|(_, spec)| &spec.to)
            .collect::<Vec<_>>()
    };
    let b = all(before);
    let a = all(after);
    match (before, after) {
        (Some((bp, bs)), Some((ap, as_)))
            if bp.labels == ap.labels && bs.target_ref == as_.target_ref && b.len() == a.len() =>
        {
            b.into_iter().zip(a).filter(|(x, y)| x != y).unzip()
        }
        _ => (b, a),
    }
}

/// Every name of a service or a destination by which the planner looks up the proxies that these
/// changes of policies affect. For such changes it need not be told what else a proxy has read by
/// name.
pub fn targeted_names(worlds: [&World; 2], changes: &[Change]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for change in changes {
        for (world, policy) in worlds.into_iter().zip([&change.before, &change.after]) {
            let Some((policy, spec)) = side(policy.as_ref()) else {
                continue;
            };
            for target in spec.to.iter().map(|item| &item.target_ref) {
                names.insert(target.name.clone());
                for found in resolve_target_ref(world, policy, target) {
                    names.extend(
                        [found.resource.name(), found.resource.display_name()].map(str::to_owned),
                    );
                }
            }
        }
    }
    names
}

impl Planner {
    pub(crate) fn policy(&self, wake: &mut Wake<'_>, kind: &Policy, key: &Key, change: &Change) {
        let mesh = &key.mesh;
        wake.add(self.index.of(&Fact::Unknown(mesh.clone())));
        if key.kind == Kind::MeshHTTPRoute {
            self.on_route(wake, change);
        }
        // The first and the last one change what everybody's requests say.
        let some = |world: &World| world.list_in(key.kind, mesh).next().is_some();
        if kind.marks_requests && some(wake.before) != some(wake.after) {
            wake.add(self.index.of(&Fact::Mesh(mesh.clone())));
            return;
        }
        if kind.needs_mtls && !has_certificates(wake.after, mesh) {
            return;
        }
        if key.kind == Kind::MeshTrafficPermission {
            self.permission_of_servers(wake, key, change);
        }
        // One that cannot be read stops the whole mesh: it may close what the others open.
        let unreadable = |p: &Option<Arc<Resource>>| {
            p.as_ref()
                .is_some_and(|p| !is_shadow(p) && p.view::<PolicySpec>().is_none())
        };
        if kind.guards && (unreadable(&change.before) || unreadable(&change.after)) {
            wake.add(self.index.of(&Fact::Mesh(mesh.clone())));
            return;
        }
        let before = side(change.before.as_ref());
        let after = side(change.after.as_ref());
        let audience = if let Some(reaching) = self.reaching_targets(wake, key, before, after) {
            Audience::Reaching(reaching)
        } else if !self.reading(mesh, Read::Catalogue).is_empty()
            && kind.is_to_only_for_outbounds()
            && !changes_inbounds(before, after)
        {
            Audience::WithoutCatalogue
        } else {
            Audience::All
        };

        for (world, side) in [(wake.before, before), (wake.after, after)] {
            self.selected(wake, world, side, &audience);
        }
    }

    fn reading(&self, mesh: &Arc<str>, read: Read) -> &BTreeSet<Slot> {
        self.index.of(&Fact::Read(mesh.clone(), read))
    }

    /// Wakes those of an audience that a policy selects in a world.
    fn selected(&self, wake: &mut Wake<'_>, world: &World, side: Side<'_>, audience: &Audience) {
        let Some((policy, spec)) = side else { return };
        let mesh = &policy.key.mesh;
        let candidates = self.candidates(world, policy, &spec.target_ref, 0);

        let mut asked: Vec<&Slot> = Vec::new();
        if let Audience::Reaching(by_name) = audience {
            asked.extend(candidates.intersection(by_name));
        }

        let selector = Selector {
            policy: policy.clone(),
            is_after: std::ptr::eq(world, wake.after),
            has_only_to: spec.from.is_empty() && spec.rules.is_empty() && spec.default.is_none(),
            audience: discriminant(audience),
        };
        if wake.settled.insert(selector) {
            match audience {
                Audience::All => asked.extend(candidates.iter()),
                Audience::WithoutCatalogue => {
                    asked.extend(candidates.difference(self.reading(mesh, Read::Catalogue)));
                }
                Audience::Reaching(_) => {
                    for every in [Read::EveryMeshService, Read::EveryAddress] {
                        asked.extend(candidates.intersection(self.reading(mesh, every)));
                    }
                }
            }
        }

        for &slot in asked {
            if wake.slots.contains(&slot) {
                continue;
            }
            let proxy = self
                .dataplane_of(world, slot)
                .and_then(|r| Proxy::new(world, r));
            if proxy.is_some_and(|p| p.select(world, policy, spec).is_ok_and(|s| !s.is_empty())) {
                wake.slots.insert(slot);
            }
        }
    }

    /// Everybody whom a top-level targetRef may select; it is asked afterwards.
    fn candidates(
        &self,
        world: &World,
        policy: &Resource,
        target: &TargetRef,
        depth: usize,
    ) -> Cow<'_, BTreeSet<Slot>> {
        let mesh = &policy.key.mesh;
        let all = || Cow::Borrowed(self.index.of(&Fact::Mesh(mesh.clone())));
        let tag = |k: &str, v: &str| {
            self.with_gateways(mesh, Fact::Tag(mesh.clone(), k.into(), v.into()))
        };
        match target.kind {
            TargetRefKind::MeshService | TargetRefKind::MeshServiceSubset => {
                tag(TAG_SERVICE, &target.name)
            }
            TargetRefKind::MeshSubset => match target.tags.iter().find(|(_, v)| *v != "*") {
                Some((k, v)) => tag(k, v),
                None => all(),
            },
            TargetRefKind::Dataplane => match target.labels.iter().next() {
                Some((k, v)) => Cow::Borrowed(self.index.of(&Fact::Label(
                    mesh.clone(),
                    k.as_str().into(),
                    v.as_str().into(),
                ))),
                None if !target.name.is_empty() => Cow::Borrowed(
                    self.index
                        .of(&Fact::Name(mesh.clone(), target.name.as_str().into())),
                ),
                None => all(),
            },
            TargetRefKind::MeshGateway => {
                Cow::Borrowed(self.index.of(&Fact::Gateway(mesh.clone())))
            }
            TargetRefKind::MeshHTTPRoute if depth < MAX_CHAIN => {
                let route =
                    ikada_policy::select::route_by_display_name(world, policy.mesh(), &target.name);
                match route.and_then(|r| Some((r, r.view::<PolicySpec>()?))) {
                    Some((route, spec)) => {
                        self.candidates(world, route, &spec.target_ref, depth + 1)
                    }
                    None => Cow::Owned(BTreeSet::new()),
                }
            }
            _ => all(),
        }
    }

    /// Tags of a gateway's listeners are not among the facts.
    fn with_gateways(&self, mesh: &Arc<str>, fact: Fact) -> Cow<'_, BTreeSet<Slot>> {
        let tagged = self.index.of(&fact);
        let gateways = self.index.of(&Fact::Gateway(mesh.clone()));
        if gateways.is_empty() {
            Cow::Borrowed(tagged)
        } else {
            Cow::Owned(tagged.union(gateways).copied().collect())
        }
    }

    /// A route also decides whom the policies on it select, and what they say; so do routes on it
    /// in their turn.
    fn on_route(&self, wake: &mut Wake<'_>, change: &Change) {
        let mut seen: BTreeSet<&Key> = change.key().into_iter().collect();
        let mut todo: Vec<&Arc<Resource>> = change.before.iter().chain(&change.after).collect();
        let before = wake.before;
        let after = wake.after;
        while let Some(route) = todo.pop() {
            let at = (route.key.mesh.clone(), route.display_name().to_owned());
            for key in self
                .policies
                .iter()
                .filter_map(|p| p.on_route.get(&at))
                .flatten()
            {
                if !seen.insert(key) {
                    continue;
                }
                for world in [before, after] {
                    let policy = world.get(key);
                    self.selected(wake, world, side(policy), &Audience::All);
                    todo.extend(policy.filter(|p| p.kind() == Kind::MeshHTTPRoute));
                }
            }
        }
    }

    /// Those that have looked up what the changed items of `to` are about. It is `None` if the
    /// change may also concern proxies that do not reach these destinations.
    fn reaching_targets(
        &self,
        wake: &Wake<'_>,
        key: &Key,
        before: Side<'_>,
        after: Side<'_>,
    ) -> Option<BTreeSet<Slot>> {
        let info = key.kind.descriptor().policy.filter(|p| p.to)?;
        // A proxy's first route takes its other outbounds from the TrafficRoutes too, and its last
        // one gives them back.
        let is_route = matches!(key.kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute);
        if is_route
            && wake
                .after
                .list_in(Kind::TrafficRoute, &key.mesh)
                .next()
                .is_some()
        {
            return None;
        }
        let adds = Policy::of(key.kind).is_some_and(Policy::adds);
        if adds
            || self
                .policies
                .iter()
                .any(|p| p.by_tags.contains_key(&(key.mesh.clone(), key.kind)))
        {
            return None;
        }
        if (info.from || info.rules) && changes_inbounds(before, after) {
            return None;
        }
        let (b, a) = changed_items(before, after);
        let mesh = &key.mesh;
        let mut slots = BTreeSet::new();
        for (world, side, items) in [(wake.before, before, b), (wake.after, after, a)] {
            let Some((policy, _)) = side else { continue };
            for item in items {
                let target = &item.target_ref;
                match target.kind {
                    TargetRefKind::MeshService
                    | TargetRefKind::MeshServiceSubset
                    | TargetRefKind::MeshExternalService
                    | TargetRefKind::MeshMultiZoneService => {}
                    _ => return None,
                }
                slots.extend(self.index.of(&Fact::Read(
                    mesh.clone(),
                    Read::Service(target.name.as_str().into()),
                )));
                for found in resolve_target_ref(world, policy, target) {
                    slots.extend(
                        self.looking_for(&found.resource.key, [Some(&found.resource), None]),
                    );
                }
            }
        }
        Some(slots)
    }
}
