//! The rules of a list of items by their definition, whatever it costs. What
//! [`super::with_negations`] is compared with.

use super::{SubsetRule, SubsetTag, TagItem, push_rules};
use ikada_model::Tags;
use std::collections::{BTreeMap, BTreeSet};

type Group = BTreeSet<usize>;

/// Some client can have both sets of tags.
fn can_share(a: &Tags, b: &Tags) -> bool {
    a.iter().all(|(k, v)| b.get(k).is_none_or(|w| w == v))
}

/// Every set of items of which each two share clients and to which none can be added.
fn cliques(items: &[TagItem]) -> Vec<Group> {
    let share = |a: usize, b: usize| can_share(&items[a].tags, &items[b].tags);
    let sets = (1u32..1 << items.len()).map(|bits| {
        (0..items.len())
            .filter(|i| bits & (1 << i) != 0)
            .collect::<Group>()
    });
    let fits = |group: &Group, i: usize| group.iter().all(|g| share(*g, i));
    sets.filter(|g| {
        g.iter().all(|i| fits(g, *i)) && (0..items.len()).all(|i| g.contains(&i) || !fits(g, i))
    })
    .collect()
}

fn components(items: &[TagItem]) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for i in 0..items.len() {
        let (near, far): (Vec<Group>, Vec<Group>) = groups
            .into_iter()
            .partition(|g| g.iter().any(|j| can_share(&items[i].tags, &items[*j].tags)));
        groups = far;
        groups.push(near.into_iter().flatten().chain([i]).collect());
    }
    groups
}

/// The item speaks about all clients of the subset.
fn contains(item: &Tags, subset: &[SubsetTag]) -> bool {
    item.iter().all(|(k, v)| {
        subset.iter().any(|t| t.key == *k)
            && subset
                .iter()
                .filter(|t| t.key == *k)
                .all(|t| !t.not && t.value == *v)
    })
}

fn subsets(items: &[&TagItem]) -> Vec<Vec<SubsetTag>> {
    let mut keys: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
    for (k, v) in items.iter().flat_map(|i| &i.tags) {
        keys.entry(k).or_default().insert(v);
    }
    // The first key turns fastest; its values come from the last to the first, then none of them.
    // The very first state comes last.
    let mut all = vec![Vec::new()];
    for (key, values) in keys.iter().rev() {
        let tag = |value: &&String, not| SubsetTag {
            key: (*key).clone(),
            value: (*value).clone(),
            not,
        };
        let mut choices: Vec<Vec<SubsetTag>> =
            values.iter().rev().map(|v| vec![tag(v, false)]).collect();
        choices.push(values.iter().map(|v| tag(v, true)).collect());
        all = all
            .iter()
            .flat_map(|rest| {
                choices
                    .iter()
                    .map(move |c| c.iter().chain(rest).cloned().collect())
            })
            .collect();
    }
    all.rotate_left(1);
    all
}

pub(super) fn with_negations(items: &[TagItem], connected: bool) -> Vec<SubsetRule> {
    let mut groups = if connected {
        components(items)
    } else {
        cliques(items)
    };
    let name = |g: &Group| g.iter().map(usize::to_string).collect::<Vec<_>>().join(":");
    groups.sort_by_key(|g| std::cmp::Reverse(name(g)));
    let mut rules = Vec::new();
    for group in groups {
        let members: Vec<&TagItem> = group.iter().map(|i| &items[*i]).collect();
        for subset in subsets(&members) {
            let relevant: Vec<(usize, &TagItem)> = group
                .iter()
                .map(|i| (*i, &items[*i]))
                .filter(|(_, i)| contains(&i.tags, &subset))
                .collect();
            push_rules(&mut rules, subset, &relevant);
        }
    }
    rules.sort_by_key(|r| std::cmp::Reverse(r.subset.iter().filter(|t| !t.not).count()));
    rules
}
