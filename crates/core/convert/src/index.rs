//! Indexes that keep a plan's cost linear in the size of the mesh. Each gives candidates in their
//! original order, and the caller still applies the exact test.

use ikada_model::Tags;
use std::collections::{BTreeMap, HashMap};

/// The positions of a list's items, by their tags or labels.
#[derive(Default)]
pub(super) struct TagIndex {
    all: Vec<usize>,
    by_tag: HashMap<String, BTreeMap<String, Vec<usize>>>,
}

impl TagIndex {
    /// Adds the next item of the list.
    pub(super) fn push<'t>(&mut self, tags: impl Iterator<Item = (&'t String, &'t String)>) {
        self.insert(self.all.len(), tags);
    }

    fn insert<'t>(
        &mut self,
        position: usize,
        tags: impl Iterator<Item = (&'t String, &'t String)>,
    ) {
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
        self.with_rarest(concrete(selector))
    }

    fn with_rarest<'t>(&self, tags: impl Iterator<Item = (&'t String, &'t String)>) -> &[usize] {
        tags.map(|(tag, value)| self.with_value(tag, value))
            .min_by_key(|positions| positions.len())
            .unwrap_or(&self.all)
    }
}

fn concrete(selector: &Tags) -> impl Iterator<Item = (&String, &String)> {
    selector.iter().filter(|(_, value)| *value != "*")
}

/// Selectors, by the names of their tags. Two may match the same if they agree in the tags that
/// both have.
#[derive(Default)]
struct SelectorIndex(BTreeMap<Vec<String>, TagIndex>);

impl SelectorIndex {
    fn insert(&mut self, position: usize, selectors: &[Tags]) {
        for selector in or_everything(selectors) {
            let names = concrete(selector).map(|(name, _)| name.clone()).collect();
            let group = self.0.entry(names).or_default();
            group.insert(position, concrete(selector));
        }
    }

    fn candidates(&self, selectors: &[Tags]) -> Vec<&[usize]> {
        let mut lists = Vec::new();
        for selector in or_everything(selectors) {
            for (names, group) in &self.0 {
                let shared = concrete(selector).filter(|(name, _)| names.contains(name));
                lists.push(group.with_rarest(shared));
            }
        }
        lists
    }
}

fn or_everything(selectors: &[Tags]) -> &[Tags] {
    static EVERYTHING: [Tags; 1] = [Tags::new()];
    match selectors {
        [] => &EVERYTHING,
        _ => selectors,
    }
}

/// What a policy applies to: whatever one selector of each list matches, such as a source and a
/// destination. An empty list matches everything.
pub(super) type PolicyScope = [Vec<Tags>; 2];

/// The positions of a list's policies, by their scopes.
#[derive(Default)]
pub(super) struct OverlapIndex([SelectorIndex; 2]);

impl OverlapIndex {
    pub(super) fn of(scopes: impl Iterator<Item = PolicyScope>) -> Self {
        let mut index = OverlapIndex::default();
        for (position, scope) in scopes.enumerate() {
            for (side, selectors) in index.0.iter_mut().zip(&scope) {
                side.insert(position, selectors);
            }
        }
        index
    }

    /// The policies that may apply to something in this scope.
    pub(super) fn candidates(&self, scope: &PolicyScope) -> Vec<usize> {
        let sides = self.0.iter().zip(scope);
        let shortest = sides
            .map(|(side, selectors)| side.candidates(selectors))
            .min_by_key(|lists| lists.iter().map(|list| list.len()).sum::<usize>());

        let mut positions = shortest.unwrap_or_default().concat();
        positions.sort();
        positions.dedup();
        positions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selector(tags: &[(&str, &str)]) -> Tags {
        let given = tags.iter().filter(|(_, value)| !value.is_empty());
        given
            .map(|(tag, value)| ((*tag).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn may_meet(own: &[Tags], others: &[Tags]) -> bool {
        let agree = |a: &Tags, b: &Tags| {
            concrete(a).all(|(tag, value)| b.get(tag).is_none_or(|it| it == value || it == "*"))
        };
        let mut own = or_everything(own).iter();
        own.any(|a| or_everything(others).iter().any(|b| agree(a, b)))
    }

    #[test]
    fn every_scope_that_overlaps_is_a_candidate() {
        let mut lists = vec![Vec::new()];
        for service in ["", "*", "web", "db"] {
            for version in ["", "*", "v1"] {
                lists.push(vec![selector(&[
                    ("service", service),
                    ("version", version),
                ])]);
            }
        }
        lists.push(vec![
            selector(&[("service", "db")]),
            selector(&[("service", "cron"), ("version", "v2")]),
        ]);
        let pairs = lists
            .iter()
            .flat_map(|a| lists.iter().map(|b| [a.clone(), b.clone()]));
        let scopes: Vec<PolicyScope> = pairs.collect();

        let index = OverlapIndex::of(scopes.iter().cloned());

        for scope in &scopes {
            let candidates = index.candidates(scope);
            assert!(candidates.is_sorted_by(|a, b| a < b));
            for (position, other) in scopes.iter().enumerate() {
                if may_meet(&scope[0], &other[0]) && may_meet(&scope[1], &other[1]) {
                    assert!(candidates.contains(&position), "{scope:?} {other:?}");
                }
            }
        }
    }

    #[test]
    fn the_policies_of_other_services_are_no_candidates() {
        let scope = |client: &str, server: &str| {
            [client, server].map(|service| vec![selector(&[("service", service)])])
        };
        let names = Vec::from_iter((0..100).map(|number| format!("service-{number}")));

        let of_clients = OverlapIndex::of(names.iter().map(|name| scope(name, "*")));
        let of_servers = OverlapIndex::of(names.iter().map(|name| scope("*", name)));

        assert_eq!(of_clients.candidates(&scope("service-7", "*")), [7]);
        assert_eq!(of_servers.candidates(&scope("*", "service-7")), [7]);
    }
}
