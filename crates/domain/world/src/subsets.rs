//! Indexes the resources by the subsets that readers ask for, and stamps each subset that changes.
//!
//! A stamp is unique in the process. So two worlds in which a subset has the same stamp have the
//! same resources in it, even if one is a preview. Stamps are neither stored nor replicated.

use crate::{
    World,
    derived::{SharedState, SubsetAspect, record},
    hosts::{IndexedHost, hosts_of},
    selectors::{self, HASH_KEY, PolicyOutline, SelectorTerm},
};
use ikada_model::{Kind, Resource, Tags, TargetRef, TargetRefKind, labels};
use imbl::OrdMap;
use std::{
    hash::BuildHasher,
    sync::{
        Arc,
        atomic::{self, AtomicU64},
    },
};

/// The length of [`ResourceSubset::FirstDataplanes`].
const FIRST_DATAPLANES: usize = 16;
/// Most resources are in no more subsets.
const USUAL_SUBSETS: usize = 16;

static NEXT_STAMP: AtomicU64 = AtomicU64::new(1);

/// Resources in the order of their names.
pub type ResourceIter<'a> = Box<dyn Iterator<Item = &'a Arc<Resource>> + Send + 'a>;

/// A property for which [`World::has_any_with`] needs no search.
#[derive(Clone, Copy, Hash)]
pub enum ResourceTrait {
    /// It has the label that keeps it from being synced.
    KeptLocal,
    /// It does not come from a zone.
    NotOfZone,
    /// It is a MeshTrafficPermission with `from`.
    PermitsByFrom,
    /// It is a MeshTrafficPermission with `rules`.
    PermitsByRules,
}

/// Some of the resources of one kind in one mesh.
#[derive(Clone, Copy, Hash)]
pub(crate) enum ResourceSubset<'a> {
    /// Under the empty mesh, those of all meshes.
    All,
    /// Most searches for a proxy that a mesh-wide policy selects end among these.
    FirstDataplanes,
    /// Those with this name or display name.
    Named(&'a str),
    WithTrait(ResourceTrait),
    WithTerm(SelectorTerm),
    /// The Dataplanes with this address or DNS name.
    AtHost(IndexedHost<'a>),
    /// Those whose selector has this term.
    Selecting(SelectorTerm),
    /// The same, by the name of a destination. `None` has those that apply to further traffic.
    SelectingFor(SelectorTerm, Option<&'a str>),
    /// The same for the policies that limit the time of a try or of a stream's silence.
    SelectingWithInnerTimeout(SelectorTerm),
    /// Of a kind that has `to`, the policies that have more than such items.
    ForInbounds,
    /// The policies of any kind that may edit more than the outbounds of sidecars with this term.
    /// They are counted under the kind Mesh.
    Configuring(SelectorTerm),
}

impl ResourceSubset<'_> {
    /// Its highest byte is the [`group_of`] its kind, and its lowest bits are free for an aspect.
    pub(crate) fn id(self, kind: Kind, mesh: &str) -> u64 {
        let group = match self {
            ResourceSubset::Configuring(_) => POLICIES_GROUP,
            _ => group_of(kind),
        };
        let hash = HASH_KEY.hash_one((mesh, self)) >> u8::BITS;
        (group << GROUP_SHIFT) | (hash & !SubsetAspect::MASK)
    }
}

/// The ids of one kind's subsets have the same bits from this one on.
pub(crate) const GROUP_SHIFT: u32 = u64::BITS - u8::BITS;
/// The group of the subsets that have policies of several kinds.
const POLICIES_GROUP: u64 = 255;

/// It is never 0, which is the group of an input without a stamp.
fn group_of(kind: Kind) -> u64 {
    1 + kind as u64
}

/// The ids of a few subsets that together contain all subsets of a group.
pub(crate) fn covering_ids(group: u64) -> impl Iterator<Item = u64> {
    let is_covering = move |kind: &Kind| match group {
        POLICIES_GROUP => kind.is_target_ref_policy() || *kind == Kind::TrafficPermission,
        _ => group_of(*kind) == group,
    };
    Kind::all()
        .filter(is_covering)
        .map(|kind| ResourceSubset::All.id(kind, ""))
}

#[derive(Clone, Copy, Default)]
pub(crate) struct SubsetState {
    pub(crate) len: usize,
    /// It is 0 for an empty subset.
    pub(crate) stamp: u64,
}

/// The id of a subset that can be listed, and a resource's name. Without a name it is the start of
/// that list. The map keeps some removed keys in its branches, so a key must not hold the resource.
type MemberKey = (u64, Option<Arc<str>>);

#[derive(Clone, Default)]
pub(crate) struct SubsetIndex {
    states: OrdMap<u64, SubsetState>,
    members: OrdMap<MemberKey, Arc<Resource>>,
    pub(crate) shared: Arc<SharedState>,
}

impl SubsetIndex {
    pub(crate) fn state(&self, id: u64) -> SubsetState {
        self.states.get(&id).copied().unwrap_or_default()
    }

    fn update(&mut self, id: u64, growth: isize, stamp: Option<u64>) {
        let Some(state) = self.states.get_mut(&id) else {
            if let Ok(len @ 1..) = usize::try_from(growth) {
                let stamp = stamp.unwrap_or_default();
                self.states.insert(id, SubsetState { len, stamp });
            }
            return;
        };

        state.len = state.len.saturating_add_signed(growth);
        state.stamp = stamp.unwrap_or(state.stamp);
        if state.len == 0 {
            self.states.remove(&id);
        }
    }
}

fn is_indexed_by_labels(kind: Kind) -> bool {
    matches!(kind, Kind::Dataplane | Kind::MeshHTTPRoute) || kind.descriptor().is_destination()
}

/// The ids of the subsets that a resource is in, in order, and whether each can be listed.
fn subsets_of(resource: &Resource) -> Vec<(u64, bool)> {
    let kind = resource.kind();
    let mut all = Vec::with_capacity(USUAL_SUBSETS);
    all.push((ResourceSubset::All.id(kind, ""), false));
    if kind.descriptor().insight {
        return all;
    }

    let mut add = |subset: ResourceSubset<'_>| {
        let (kind, is_listed) = match subset {
            ResourceSubset::Configuring(_) => (Kind::Mesh, false),
            ResourceSubset::WithTerm(_)
            | ResourceSubset::AtHost(_)
            | ResourceSubset::ForInbounds
            | ResourceSubset::Selecting(_)
            | ResourceSubset::SelectingFor(..)
            | ResourceSubset::SelectingWithInnerTimeout(_) => (kind, true),
            _ => (kind, false),
        };
        all.push((subset.id(kind, resource.mesh()), is_listed));
    };
    add(ResourceSubset::All);
    add(ResourceSubset::Named(resource.name()));
    add(ResourceSubset::Named(resource.display_name()));
    if resource.label(labels::KDS_SYNC) == Some("disabled") {
        add(ResourceSubset::WithTrait(ResourceTrait::KeptLocal));
    }
    if resource.label(labels::ORIGIN) != Some("zone") {
        add(ResourceSubset::WithTrait(ResourceTrait::NotOfZone));
    }

    if is_indexed_by_labels(kind) {
        for term in selectors::indexed_terms(resource) {
            add(ResourceSubset::WithTerm(term));
        }
    }
    for host in hosts_of(resource) {
        add(ResourceSubset::AtHost(host));
    }
    if kind.is_target_ref_policy() {
        add_subsets_of_policy(resource, &mut add);
    }
    for term in selectors::other_selectors(resource) {
        add(ResourceSubset::Selecting(term));
        if kind == Kind::TrafficPermission {
            add(ResourceSubset::Configuring(term));
        }
    }

    all.sort_unstable();
    all.dedup();
    all
}

fn add_subsets_of_policy(policy: &Resource, add: &mut impl FnMut(ResourceSubset<'_>)) {
    let kind = policy.kind();
    let outline = PolicyOutline::of(policy);
    let term = SelectorTerm::of_target(policy, &outline.target_ref);
    add(ResourceSubset::Selecting(term));

    let destinations = outline.destinations();
    for name in destinations.iter().flatten() {
        add(ResourceSubset::SelectingFor(term, Some(*name)));
    }
    if destinations.is_none() && has_destinations(kind) {
        add(ResourceSubset::SelectingFor(term, None));
    }

    let inner_timeout = match kind {
        Kind::MeshRetry => Some("\"perTryTimeout\""),
        Kind::MeshTimeout => Some("\"streamIdleTimeout\""),
        _ => None,
    };
    if inner_timeout.is_some_and(|field| policy.spec.text().contains(field)) {
        add(ResourceSubset::SelectingWithInnerTimeout(term));
    }

    if has_destinations(kind) && !outline.has_only_to() {
        add(ResourceSubset::ForInbounds);
    }

    let configures_sidecar = match kind {
        Kind::MeshHTTPRoute | Kind::MeshTCPRoute => false,
        Kind::MeshRateLimit | Kind::MeshGlobalRateLimit => true,
        _ => destinations.is_none(),
    };
    if configures_sidecar {
        add(ResourceSubset::Configuring(term));
    }

    if kind == Kind::MeshTrafficPermission && !outline.from.is_empty() {
        add(ResourceSubset::WithTrait(ResourceTrait::PermitsByFrom));
    }
    if kind == Kind::MeshTrafficPermission && !outline.rules.is_empty() {
        add(ResourceSubset::WithTrait(ResourceTrait::PermitsByRules));
    }
}

fn has_destinations(kind: Kind) -> bool {
    kind.descriptor().policy.is_some_and(|policy| policy.to)
}

fn has_same_content(a: &Resource, b: &Resource) -> bool {
    a.spec == b.spec
        && a.labels == b.labels
        && a.status == b.status
        && a.creation_time == b.creation_time
}

fn sorted<'a>(resources: impl Iterator<Item = &'a Arc<Resource>>) -> ResourceIter<'a> {
    let mut all = Vec::from_iter(resources);
    all.sort_by(|a, b| a.name().cmp(b.name()));
    all.dedup_by(|a, b| a.name() == b.name());
    Box::new(all.into_iter())
}

impl World {
    /// [`World::has_many`] is true above this number.
    pub const MANY: usize = 10_000;

    /// Follows a change that the maps already have.
    pub(crate) fn reindex(
        &mut self,
        before: Option<&Arc<Resource>>,
        after: Option<&Arc<Resource>>,
    ) {
        let Some(key) = after.or(before).map(|resource| &resource.key) else {
            return;
        };
        let is_rewrite = before
            .zip(after)
            .is_some_and(|(a, b)| has_same_content(a, b));
        let stamp = (!is_rewrite).then(|| NEXT_STAMP.fetch_add(1, atomic::Ordering::Relaxed));

        if key.kind == Kind::Dataplane {
            let last = self.range(key.kind, &key.mesh).nth(FIRST_DATAPLANES - 1);
            let is_among_first = last.is_none_or(|last| *key <= last.key);
            let id = ResourceSubset::FirstDataplanes.id(key.kind, &key.mesh);
            let growth = isize::from(after.is_some()) - isize::from(before.is_some());
            let stamp = if is_among_first { stamp } else { None };
            Arc::make_mut(&mut self.subsets).update(id, growth, stamp);
        }

        let old = before.map(|it| subsets_of(it)).unwrap_or_default();
        let new = after.map(|it| subsets_of(it)).unwrap_or_default();
        let index = Arc::make_mut(&mut self.subsets);
        for &(id, is_listed) in &old {
            if new.binary_search(&(id, is_listed)).is_ok() {
                continue;
            }
            if is_listed {
                index.members.remove(&(id, Some(key.name.clone())));
            }
            index.update(id, -1, stamp);
        }
        for &(id, is_listed) in &new {
            if is_listed && let Some(after) = after {
                index
                    .members
                    .insert((id, Some(key.name.clone())), after.clone());
            }
            let is_new = old.binary_search(&(id, is_listed)).is_err();
            index.update(id, isize::from(is_new), stamp);
        }
    }

    fn read(&self, id: u64, aspect: SubsetAspect) -> u64 {
        record(aspect, || id);
        aspect.of(self.subsets.state(id))
    }

    fn members(&self, id: u64) -> impl Iterator<Item = &Arc<Resource>> {
        record(SubsetAspect::Content, || id);
        let rest = self.subsets.members.range((id, None)..);
        rest.take_while(move |(key, _)| key.0 == id)
            .map(|(_, resource)| resource)
    }

    /// Whether a mesh has a resource of this kind. The empty mesh stands for all.
    pub fn has_any(&self, kind: Kind, mesh: &str) -> bool {
        if kind.descriptor().insight && !mesh.is_empty() {
            return self.list_in(kind, mesh).next().is_some();
        }
        self.read(ResourceSubset::All.id(kind, mesh), SubsetAspect::HasAny) > 0
    }

    /// Whether a mesh has more than [`World::MANY`] resources of a kind that is no insight.
    pub fn has_many(&self, kind: Kind, mesh: &str) -> bool {
        self.read(ResourceSubset::All.id(kind, mesh), SubsetAspect::HasMany) > 0
    }

    pub fn has_any_with(&self, kind: Kind, mesh: &str, wanted: ResourceTrait) -> bool {
        self.read(
            ResourceSubset::WithTrait(wanted).id(kind, mesh),
            SubsetAspect::HasAny,
        ) > 0
    }

    /// A number that changes whenever a resource of this kind does in a mesh. The empty mesh stands
    /// for all.
    pub fn stamp(&self, kind: Kind, mesh: &str) -> u64 {
        let mesh = if kind.descriptor().insight { "" } else { mesh };
        self.read(ResourceSubset::All.id(kind, mesh), SubsetAspect::Content)
    }

    /// The same for the targetRef policies and TrafficPermissions that select by a term, without
    /// those that edit only outbounds on a sidecar. It is 0 if there are none.
    pub fn stamp_of_policies(&self, mesh: &str, term: SelectorTerm) -> u64 {
        let id = ResourceSubset::Configuring(term).id(Kind::Mesh, mesh);
        self.read(id, SubsetAspect::Content)
    }

    /// The targetRef policies, TrafficPermissions or MeshMultiZoneServices whose selector has this
    /// term.
    pub fn selecting(&self, kind: Kind, mesh: &str, term: SelectorTerm) -> ResourceIter<'_> {
        Box::new(self.members(ResourceSubset::Selecting(term).id(kind, mesh)))
    }

    /// The same without the policies that are only about destinations with other names.
    pub fn selecting_for(
        &self,
        kind: Kind,
        mesh: &str,
        term: SelectorTerm,
        destinations: &[&str],
    ) -> ResourceIter<'_> {
        if !has_destinations(kind) {
            return self.selecting(kind, mesh, term);
        }

        // No policy selects by most terms of a proxy.
        let of_term = ResourceSubset::Selecting(term).id(kind, mesh);
        if self.read(of_term, SubsetAspect::HasAny) == 0 {
            return Box::new(std::iter::empty());
        }

        let names = destinations
            .iter()
            .map(|name| Some(selectors::without_namespace(name)))
            .chain([None]);
        sorted(
            names.flat_map(|name| {
                self.members(ResourceSubset::SelectingFor(term, name).id(kind, mesh))
            }),
        )
    }

    /// Of those whose selector has this term, at least the MeshRetries with a `perTryTimeout` or
    /// the MeshTimeouts with a `streamIdleTimeout`. These can end a request before its timeout.
    pub fn selecting_with_inner_timeout(
        &self,
        kind: Kind,
        mesh: &str,
        term: SelectorTerm,
    ) -> ResourceIter<'_> {
        let subset = ResourceSubset::SelectingWithInnerTimeout(term);
        Box::new(self.members(subset.id(kind, mesh)))
    }

    /// At least the Dataplanes that have an IP address or a DNS name in `networking`, or as a
    /// second address.
    pub fn dataplanes_at(&self, mesh: &str, host: &str) -> ResourceIter<'_> {
        let subset = ResourceSubset::AtHost(IndexedHost::of(host));
        Box::new(self.members(subset.id(Kind::Dataplane, mesh)))
    }

    /// At least the policies with `from` or `rules`, of a kind that also has `to`.
    pub fn policies_for_inbounds(&self, kind: Kind, mesh: &str) -> ResourceIter<'_> {
        Box::new(self.members(ResourceSubset::ForInbounds.id(kind, mesh)))
    }

    /// At least the resources that have all these labels, or as Dataplanes these tags.
    /// Only Dataplanes, services and MeshHTTPRoutes are indexed.
    pub fn candidates(&self, kind: Kind, mesh: &str, wanted: &Tags) -> ResourceIter<'_> {
        self.with_rarest(kind, mesh, selectors::indexed_pairs(wanted))
            .unwrap_or_else(|| self.search(kind, mesh))
    }

    /// At least the Dataplanes that this top-level `targetRef` of a policy selects.
    pub fn candidates_of_target(&self, policy: &Resource, target: &TargetRef) -> ResourceIter<'_> {
        let kind = Kind::Dataplane;
        let mesh = policy.mesh();
        let gateways = ResourceSubset::WithTerm(SelectorTerm::BUILTIN_GATEWAY).id(kind, mesh);
        let indexed = self.with_rarest(kind, mesh, selectors::required_pairs(policy, target));

        match (target.kind, indexed) {
            (TargetRefKind::MeshGateway, _) => Box::new(self.members(gateways)),
            (_, None) => self.search(kind, mesh),
            (TargetRefKind::Dataplane | TargetRefKind::Mesh, Some(indexed)) => indexed,
            // The listeners of a gateway have tags that its Dataplane lacks.
            (_, Some(indexed)) => sorted(indexed.chain(self.members(gateways))),
        }
    }

    fn with_rarest<'p>(
        &self,
        kind: Kind,
        mesh: &str,
        pairs: impl Iterator<Item = (&'p str, &'p str)>,
    ) -> Option<ResourceIter<'_>> {
        if !is_indexed_by_labels(kind) {
            return None;
        }

        let mut ids = Vec::new();
        for (key, value) in pairs {
            let id = ResourceSubset::WithTerm(SelectorTerm::new(key, value)).id(kind, mesh);
            if key == labels::DISPLAY_NAME {
                let named = self.with_display_name(kind, mesh, value);
                return Some(sorted(named.chain(self.members(id))));
            }
            ids.push(id);
        }

        let rarest = ids
            .into_iter()
            .min_by_key(|id| self.subsets.state(*id).len)?;
        Some(Box::new(self.members(rarest)))
    }

    /// [`World::list_in`] for a search that may end early. What is derived from the first
    /// Dataplanes does not depend on the others.
    pub fn search(&self, kind: Kind, mesh: &str) -> ResourceIter<'_> {
        if kind != Kind::Dataplane {
            return Box::new(self.list_in(kind, mesh));
        }

        record(SubsetAspect::Content, || {
            ResourceSubset::FirstDataplanes.id(kind, mesh)
        });
        let all = ResourceSubset::All.id(kind, mesh);
        Box::new(
            self.range(kind, mesh)
                .enumerate()
                .map(move |(at, resource)| {
                    if at + 1 == FIRST_DATAPLANES {
                        record(SubsetAspect::Content, || all);
                    }
                    resource
                }),
        )
    }
}
