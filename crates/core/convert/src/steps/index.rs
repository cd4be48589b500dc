//! Indexes that keep a plan's cost linear in the size of the mesh. Each gives candidates in their
//! original order, and the caller still applies the exact test.

use ikada_model::{Kind, Resource, Tags, labels::TAG_SERVICE};
use ikada_policy::legacy::destinations;
use ikada_world::World;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The positions of a list's items, by their tags or labels.
#[derive(Default)]
pub(super) struct TagIndex {
    all: Vec<usize>,
    by_tag: HashMap<String, BTreeMap<String, Vec<usize>>>,
}

impl TagIndex {
    /// Adds the next item of the list.
    pub(super) fn push<'t>(&mut self, tags: impl Iterator<Item = (&'t String, &'t String)>) {
        let position = self.all.len();
        self.all.push(position);
        for (tag, value) in tags {
            let values = self.by_tag.entry(tag.clone()).or_default();
            let positions = values.entry(value.clone()).or_default();
            if positions.last() != Some(&position) {
                positions.push(position);
            }
        }
    }

    pub(super) fn with_value(&self, tag: &str, value: &str) -> &[usize] {
        let positions = self.by_tag.get(tag).and_then(|values| values.get(value));
        positions.map_or(&[], Vec::as_slice)
    }

    pub(super) fn with_prefix(&self, tag: &str, prefix: &str) -> Vec<usize> {
        let values = self.by_tag.get(tag).into_iter();
        values
            .flat_map(|values| values.range(prefix.to_owned()..))
            .take_while(|(value, _)| value.starts_with(prefix))
            .flat_map(|(_, positions)| positions.iter().copied())
            .collect()
    }

    /// The items that have the rarest tag of a selector.
    pub(super) fn candidates(&self, selector: &Tags) -> &[usize] {
        let concrete = selector.iter().filter(|(_, value)| *value != "*");
        concrete
            .map(|(tag, value)| self.with_value(tag, value))
            .min_by_key(|positions| positions.len())
            .unwrap_or(&self.all)
    }
}

/// The legacy policies of one kind, by the services of their destinations.
#[derive(Default)]
pub(super) struct LegacyIndex<'w> {
    all: Vec<&'w Resource>,
    /// `None` has the policies that may apply to any service.
    by_service: HashMap<Option<&'w str>, Vec<usize>>,
}

fn service_of(selector: &Tags) -> Option<&str> {
    let service = selector.get(TAG_SERVICE)?;
    (service != "*").then_some(service.as_str())
}

impl<'w> LegacyIndex<'w> {
    pub(super) fn of(world: &'w World, kind: Kind) -> Self {
        let mut index = LegacyIndex::default();
        for (position, policy) in world.list(kind).enumerate() {
            index.all.push(policy);
            for service in destinations(policy).map(service_of) {
                index.by_service.entry(service).or_default().push(position);
            }
        }
        index
    }

    /// The policies that may share a destination with this one.
    pub(super) fn candidates(&self, policy: &'w Resource) -> Vec<&'w Resource> {
        let mut services = Vec::from_iter(destinations(policy).map(service_of));
        if services.is_empty() || services.contains(&None) {
            return self.all.clone();
        }

        services.push(None);
        let lists = services.iter().filter_map(|it| self.by_service.get(it));
        let positions = BTreeSet::from_iter(lists.flatten());
        positions.into_iter().map(|at| self.all[*at]).collect()
    }
}
