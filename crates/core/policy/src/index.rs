//! Policies of one kind by what their top-level reference asks for, so that matching a proxy looks
//! at few of them.

use crate::{
    select::Proxy,
    select::Selection,
    spec::{PolicySpec, is_shadow, role},
};
use ikada_model::{
    Resource, TargetRefKind,
    labels::{self, TAG_SERVICE},
};
use ikada_world::World;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// A policy is compared with so many classes of its condition; one that finds none begins its own.
const COMPARED: usize = 16;

/// What one part of a proxy must be like; the strongest single condition of a reference.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Condition {
    /// Some inbound, gateway or gateway listener has this tag with this value.
    Tag(String, String),
    /// The dataplane has this label with this value.
    Label(String, String),
    /// The dataplane's display name.
    Name(String),
}

/// Policies of one kind and mesh, in the order of their list.
#[derive(Debug, Default)]
pub struct PolicyIndex {
    policies: Vec<Arc<Resource>>,
    /// Policies that select alike, by their places in the list.
    classes: Vec<Vec<usize>>,
    /// Classes that may select any proxy, or that nothing is known of.
    wide: Vec<usize>,
    by: HashMap<Condition, Vec<usize>>,
}

impl PolicyIndex {
    /// From all policies of a kind and mesh.
    pub fn new<'a>(policies: impl IntoIterator<Item = &'a Arc<Resource>>) -> Self {
        let mut index = PolicyIndex::default();
        for policy in policies {
            let at = index.policies.len();
            index.policies.push(policy.clone());
            let near = match policy.view::<PolicySpec>().and_then(condition) {
                Some(c) => index.by.entry(c).or_default(),
                None => &mut index.wide,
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
    pub(crate) fn members(&self, class: usize) -> impl Iterator<Item = (usize, &Arc<Resource>)> {
        self.classes[class]
            .iter()
            .map(|at| (*at, &self.policies[*at]))
    }
    fn candidate_classes(&self, proxy: &Proxy<'_>) -> BTreeSet<usize> {
        let mut all: BTreeSet<usize> = self.wide.iter().copied().collect();
        if !self.by.is_empty() {
            let mut add = |c: Condition| all.extend(self.by.get(&c).into_iter().flatten());
            for (k, v) in proxy.tags() {
                add(Condition::Tag(k.clone(), v.clone()));
            }
            for (k, v) in &proxy.resource.labels {
                add(Condition::Label(k.clone(), v.clone()));
            }
            add(Condition::Name(proxy.resource.display_name().to_owned()));
        }
        all
    }
}

/// Whatever the proxy, both select the same of it.
fn select_alike(a: &Resource, b: &Resource) -> bool {
    a.view::<PolicySpec>().map(|s| &s.target_ref) == b.view::<PolicySpec>().map(|s| &s.target_ref)
        && (role(a), is_shadow(a), a.namespace()) == (role(b), is_shadow(b), b.namespace())
        && [labels::ORIGIN, labels::ZONE]
            .iter()
            .all(|label| a.label(label) == b.label(label))
}

fn condition(spec: &PolicySpec) -> Option<Condition> {
    let t = &spec.target_ref;
    let concrete = || {
        t.tags
            .iter()
            .find(|(_, v)| *v != "*")
            .map(|(k, v)| Condition::Tag(k.clone(), v.clone()))
    };
    match t.kind {
        TargetRefKind::MeshSubset => concrete(),
        // A service's name may be the wildcard of tags.
        TargetRefKind::MeshService | TargetRefKind::MeshServiceSubset if t.name != "*" => {
            Some(Condition::Tag(TAG_SERVICE.to_owned(), t.name.clone()))
        }
        TargetRefKind::Dataplane => match t.labels.iter().next() {
            Some((k, v)) => Some(Condition::Label(k.clone(), v.clone())),
            None => Some(Condition::Name(t.name.clone())).filter(|_| !t.name.is_empty()),
        },
        _ => None,
    }
}
