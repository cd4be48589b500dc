//! Policies of one kind by what their top-level reference asks for, so that matching a proxy looks
//! at few of them.

use crate::{
    select::Proxy,
    select::Selection,
    spec::{PolicySpec, is_shadow, role},
};
use ikada_model::{Kind, Resource, TargetRefKind, labels};
use ikada_world::{ResourceIter, SelectorTerm, World, destination_name};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// A policy is compared with so many classes of its term; one that finds none begins its own.
const COMPARED: usize = 16;

/// At least the Dataplanes that a targetRef policy selects.
pub fn candidate_proxies<'w>(world: &'w World, policy: &Resource) -> ResourceIter<'w> {
    match policy.view::<PolicySpec>() {
        Some(spec) => world.candidates_of_target(policy, &spec.target_ref),
        None => Box::new(std::iter::empty()),
    }
}

/// At least the targetRef policies of a kind, or the TrafficPermissions, that select a proxy. They
/// are in the order of their names.
pub fn candidate_policies<'w>(
    world: &'w World,
    kind: Kind,
    proxy: &Proxy<'_>,
) -> Vec<&'w Arc<Resource>> {
    let mesh = proxy.resource.mesh();
    let terms = proxy.terms().into_iter();
    by_name(terms.flat_map(|term| world.selecting(kind, mesh, term)))
}

/// Sorts resources of one kind and mesh as their list is, and removes duplicates.
pub(crate) fn by_name<'w>(
    resources: impl Iterator<Item = &'w Arc<Resource>>,
) -> Vec<&'w Arc<Resource>> {
    let mut all = Vec::from_iter(resources);
    all.sort_by(|a, b| a.name().cmp(b.name()));
    all.dedup_by(|a, b| a.name() == b.name());
    all
}

/// The names of a policy's destinations, if each `to` item has one or is for the whole mesh.
pub(crate) fn named_destinations(spec: &PolicySpec) -> Option<Vec<&str>> {
    if spec.target_ref.kind == TargetRefKind::MeshHTTPRoute {
        return None;
    }
    let targets = spec.to.iter().map(|item| &item.target_ref);
    targets
        .filter(|target| target.kind != TargetRefKind::Mesh)
        .map(destination_name)
        .collect()
}

/// Policies of one kind and mesh, in the order of their list.
#[derive(Debug, Default)]
pub struct PolicyIndex {
    policies: Vec<Arc<Resource>>,
    /// Policies that select alike, by their places in the list.
    classes: Vec<Vec<usize>>,
    /// Classes that may select any proxy, or that nothing is known of.
    wide: Vec<usize>,
    by: HashMap<SelectorTerm, Vec<usize>>,
}

impl PolicyIndex {
    /// From all policies of a kind and mesh.
    pub fn new<'a>(policies: impl IntoIterator<Item = &'a Arc<Resource>>) -> Self {
        let mut index = PolicyIndex::default();
        for policy in policies {
            let at = index.policies.len();
            index.policies.push(policy.clone());
            let spec = policy.view::<PolicySpec>();
            let near = match spec.map(|spec| SelectorTerm::of_target(policy, &spec.target_ref)) {
                None | Some(SelectorTerm::ANY) => &mut index.wide,
                Some(term) => index.by.entry(term).or_default(),
            };
            match near
                .iter()
                .rev()
                .take(COMPARED)
                .find(|class| select_alike(&index.policies[index.classes[**class][0]], policy))
            {
                Some(class) => index.classes[*class].push(at),
                None => {
                    near.push(index.classes.len());
                    index.classes.push(vec![at]);
                }
            }
        }
        index
    }
    /// There are no policies.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }
    /// The approximate bytes of the index, without the policies themselves.
    pub fn weight(&self) -> usize {
        32 * self.policies.len() + 64 * self.classes.len() + 256 * self.by.len()
    }
    /// Those that may select the proxy, in the order of the list. The others do not, and warn of
    /// nothing.
    pub fn candidates(&self, proxy: &Proxy<'_>) -> Vec<&Arc<Resource>> {
        let all: BTreeSet<usize> = self
            .candidate_classes(proxy)
            .into_iter()
            .flat_map(|class| &self.classes[class])
            .copied()
            .collect();
        all.into_iter().map(|i| &self.policies[i]).collect()
    }
    /// What is selected of the proxy, by class. It costs as much as there are different references,
    /// however many policies have them.
    pub fn selections(&self, world: &World, proxy: &Proxy<'_>) -> Vec<(usize, Selection)> {
        let of_class = |class: usize| {
            let policy = &self.policies[*self.classes[class].first()?];
            let selection = proxy
                .select(world, policy, policy.view()?)
                .ok()
                .filter(|s| !s.is_empty())?;
            crate::budget::bytes(64 * selection.inbounds.len());
            Some((class, selection))
        };
        self.candidate_classes(proxy)
            .into_iter()
            .filter_map(of_class)
            .collect()
    }
    /// The policies of a class, each with its place in the list.
    pub fn members(&self, class: usize) -> impl Iterator<Item = (usize, &Arc<Resource>)> {
        self.classes[class]
            .iter()
            .map(|at| (*at, &self.policies[*at]))
    }
    fn candidate_classes(&self, proxy: &Proxy<'_>) -> BTreeSet<usize> {
        let mut all: BTreeSet<usize> = self.wide.iter().copied().collect();
        if !self.by.is_empty() {
            for term in proxy.terms() {
                all.extend(self.by.get(&term).into_iter().flatten());
            }
        }
        all
    }
}

/// Whatever the proxy, both select the same of it.
pub fn select_alike(a: &Resource, b: &Resource) -> bool {
    a.view::<PolicySpec>().map(|s| &s.target_ref) == b.view::<PolicySpec>().map(|s| &s.target_ref)
        && (role(a), is_shadow(a), a.namespace()) == (role(b), is_shadow(b), b.namespace())
        && [labels::ORIGIN, labels::ZONE]
            .iter()
            .all(|label| a.label(label) == b.label(label))
}
