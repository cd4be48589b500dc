//! Which items of a list may speak about the same client, and what it costs to tell their clients
//! apart.
//!
//! Items with consistent tags (no key with two values) may share a client, and every client falls
//! into one subset of each group of such items. Groups and subsets can be exponentially many, so
//! what they cost is counted before they are made.

use ikada_model::Tags;
use std::collections::{BTreeMap, BTreeSet};

/// How many subsets the items of one list may be split into. Real meshes stay below a hundred.
pub(crate) const MAX_SUBSETS: usize = 65_536;
/// Tags of all subsets together: they are kept, and each takes some hundred bytes.
const MAX_TAGS: usize = 1 << 18;
/// Tags and items that are looked at for one list: some ten milliseconds.
const MAX_WORK: usize = 1 << 22;

/// What may still be spent on a list. `None` ends the work.
#[derive(Debug)]
pub(crate) struct Budget {
    work: usize,
    subsets: usize,
    tags: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Budget {
            work: MAX_WORK,
            subsets: MAX_SUBSETS,
            tags: MAX_TAGS,
        }
    }
}

impl Budget {
    fn work(&mut self, steps: usize) -> Option<()> {
        self.work = self.work.checked_sub(steps)?;
        Some(())
    }
    /// Subsets of a group with this many values for each of its keys, when a look at each subset
    /// takes this much.
    fn group(&mut self, values: impl Iterator<Item = usize>, look: usize) -> Option<()> {
        let mut subsets = 1usize;
        let mut tags = 0usize;
        for n in values {
            subsets = subsets.checked_mul(n + 1).filter(|s| *s <= MAX_SUBSETS)?;
            tags += 1;
        }
        self.subsets = self.subsets.checked_sub(subsets)?;
        self.tags = self.tags.checked_sub(subsets * tags)?;
        self.work(subsets.checked_mul(look + 1)?)
    }
}

/// A key and one of its values, in numbers.
type Tag = (usize, usize);
/// Tags in order.
type Set = Vec<Tag>;

/// Items by their tags; keys and values are numbered in the order of their texts.
pub(crate) struct Items<'a> {
    /// Keys with their values.
    keys: Vec<(&'a String, Vec<&'a String>)>,
    /// Different sets of tags, each with the items that have it.
    sets: Vec<(Set, Vec<usize>)>,
}

/// Items that may share clients, by their sets.
pub(crate) struct Group(Vec<usize>);

/// Clients that have some tags of a group, and have not the others.
pub(crate) struct Subset<'a> {
    /// Key, value, and whether they must not have it.
    pub(crate) tags: Vec<(&'a String, &'a String, bool)>,
    /// Items that speak about all of them, in order.
    pub(crate) items: Vec<usize>,
}

fn consistent(a: &[Tag], b: &[Tag]) -> bool {
    let mut a = a.iter().peekable();
    let mut b = b.iter().peekable();
    while let (Some(x), Some(y)) = (a.peek(), b.peek()) {
        match x.0.cmp(&y.0) {
            std::cmp::Ordering::Less => drop(a.next()),
            std::cmp::Ordering::Greater => drop(b.next()),
            std::cmp::Ordering::Equal if x.1 != y.1 => return false,
            std::cmp::Ordering::Equal => {
                a.next();
                b.next();
            }
        }
    }
    true
}

impl<'a> Items<'a> {
    pub(crate) fn new(items: impl Iterator<Item = &'a Tags>) -> Self {
        let mut distinct: BTreeMap<&Tags, Vec<usize>> = BTreeMap::new();
        let mut values: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
        for (i, tags) in items.enumerate() {
            distinct.entry(tags).or_default().push(i);
            for (k, v) in tags {
                values.entry(k).or_default().insert(v);
            }
        }
        let keys: Vec<(&String, Vec<&String>)> = values
            .into_iter()
            .map(|(k, v)| (k, v.into_iter().collect()))
            .collect();
        let number = |(key, value): (&String, &String)| {
            let k = keys.binary_search_by(|(known, _)| (*known).cmp(key)).ok()?;
            Some((k, keys.get(k)?.1.binary_search(&value).ok()?))
        };
        let sets = distinct
            .into_iter()
            .map(|(tags, items)| (tags.iter().filter_map(number).collect(), items))
            .collect();
        Items { keys, sets }
    }

    fn set(&self, at: usize) -> &[Tag] {
        self.sets.get(at).map_or(&[], |(set, _)| set)
    }

    fn members(&self, group: &Group) -> Vec<usize> {
        let mut all: Vec<usize> = group
            .0
            .iter()
            .filter_map(|s| self.sets.get(*s))
            .flat_map(|(_, items)| items)
            .copied()
            .collect();
        all.sort_unstable();
        all
    }

    /// All groups in the order in which Kuma goes through them, within a budget that their subsets
    /// count against. `connected`: also items belong together that have no client in common, when
    /// others lead from one to the other.
    pub(crate) fn groups(&self, connected: bool, budget: &mut Budget) -> Option<Vec<Group>> {
        let groups = if connected {
            self.components(budget)?
        } else {
            self.cliques(budget)?
        };
        let mut named = Vec::with_capacity(groups.len());
        for group in groups {
            let members = self.members(&group);
            budget.work(members.len())?;
            named.push((
                members
                    .iter()
                    .map(usize::to_string)
                    .collect::<Vec<_>>()
                    .join(":"),
                group,
            ));
        }
        named.sort_by(|a, b| b.0.cmp(&a.0));
        Some(named.into_iter().map(|(_, group)| group).collect())
    }

    fn affordable(&self, group: &Group, budget: &mut Budget) -> Option<()> {
        let mut values: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
        let mut look = 0;
        for (set, items) in group.0.iter().filter_map(|s| self.sets.get(*s)) {
            for (k, v) in set {
                values.entry(*k).or_default().insert(*v);
            }
            look += set.len() + items.len();
        }
        budget.group(values.values().map(BTreeSet::len), look)
    }

    /// Largest groups in which every two items may share a client: then all of them may, as each
    /// key has one value in the whole group. They are found by going through the values of one key
    /// after the other for which there are several.
    fn cliques(&self, budget: &mut Budget) -> Option<Vec<Group>> {
        let (everyone, others): (Vec<usize>, Vec<usize>) =
            (0..self.sets.len()).partition(|s| self.set(*s).is_empty());
        let mut found = Vec::new();
        // Groups that lost all items with one of the chosen values: other choices may have led to
        // the same, or to a larger one.
        let mut again = BTreeSet::new();
        let mut value_of: Vec<Option<usize>> = vec![None; self.keys.len()];
        let mut todo = if self.sets.is_empty() {
            Vec::new()
        } else {
            vec![(others, Vec::new())]
        };
        while let Some((sets, chosen)) = todo.pop() {
            let tags = || sets.iter().flat_map(|s| self.set(*s));
            budget.work(1 + sets.len() + tags().count())?;
            let several = tags()
                .find(|(k, v)| {
                    value_of
                        .get_mut(*k)
                        .is_some_and(|known| *known.get_or_insert(*v) != *v)
                })
                .map(|(k, _)| *k);
            if let Some(key) = several {
                tags().for_each(|(k, _)| {
                    value_of
                        .get_mut(*k)
                        .into_iter()
                        .for_each(|known| *known = None)
                });
                let mut with: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
                let mut without = Vec::new();
                for s in sets {
                    match self.set(s).iter().find(|(k, _)| *k == key) {
                        Some((_, value)) => with.entry(*value).or_default().push(s),
                        None => without.push(s),
                    }
                }
                budget.work(with.len().checked_mul(1 + without.len() + chosen.len())?)?;
                for mut sets in with.into_values() {
                    sets.extend(&without);
                    todo.push((sets, chosen.iter().copied().chain([key]).collect()));
                }
                continue;
            }
            let fits = |set: &[Tag]| {
                set.iter().all(|(k, v)| {
                    value_of
                        .get(*k)
                        .copied()
                        .flatten()
                        .is_none_or(|known| known == *v)
                })
            };
            let lost = chosen
                .iter()
                .any(|k| value_of.get(*k).copied().flatten().is_none());
            let mut largest = true;
            if lost {
                budget.work(self.sets.len())?;
                largest = (0..self.sets.len()).filter(|s| fits(self.set(*s))).count()
                    == sets.len() + everyone.len();
            }
            tags().for_each(|(k, _)| {
                value_of
                    .get_mut(*k)
                    .into_iter()
                    .for_each(|known| *known = None)
            });
            let mut group = sets;
            group.extend(&everyone);
            group.sort_unstable();
            if !largest || (lost && !again.insert(group.clone())) {
                continue;
            }
            let group = Group(group);
            self.affordable(&group, budget)?;
            found.push(group);
        }
        Some(found)
    }

    fn components(&self, budget: &mut Budget) -> Option<Vec<Group>> {
        let mut found = Vec::new();
        let mut left: Vec<usize> = (0..self.sets.len()).collect();
        while let Some(first) = left.pop() {
            let mut group = vec![first];
            let mut at = 0;
            while let Some(one) = group.get(at).copied() {
                at += 1;
                budget.work(left.len())?;
                let (near, far) = left
                    .into_iter()
                    .partition::<Vec<usize>, _>(|s| consistent(self.set(one), self.set(*s)));
                group.extend(near);
                left = far;
            }
            let group = Group(group);
            self.affordable(&group, budget)?;
            found.push(group);
        }
        Some(found)
    }

    /// The subsets of a group, in the order of an odometer whose first wheel turns fastest, each
    /// key a wheel with its values and "none of them". Those that no item speaks about are left
    /// out.
    pub(crate) fn subsets(&self, group: &Group) -> Vec<Subset<'a>> {
        let mut values: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
        let sets: Vec<&(Set, Vec<usize>)> =
            group.0.iter().filter_map(|s| self.sets.get(*s)).collect();
        for (k, v) in sets.iter().flat_map(|(set, _)| set) {
            values.entry(*k).or_default().insert(*v);
        }
        let wheels: Vec<(usize, Vec<usize>)> = values
            .into_iter()
            .map(|(k, v)| (k, v.into_iter().collect()))
            .collect();
        let total: usize = wheels.iter().map(|(_, v)| v.len() + 1).product();
        let mut at = vec![0usize; wheels.len()];
        // The value that clients of the subset have for a key.
        let mut has: BTreeMap<usize, Option<usize>> = BTreeMap::new();
        let mut all = Vec::new();
        for _ in 0..total {
            for (at, (_, values)) in at.iter_mut().zip(&wheels) {
                *at = if *at == values.len() { 0 } else { *at + 1 };
                if *at != 0 {
                    break;
                }
            }
            has.extend(at.iter().zip(&wheels).map(|(at, (k, values))| {
                (
                    *k,
                    values
                        .len()
                        .checked_sub(at + 1)
                        .and_then(|i| values.get(i))
                        .copied(),
                )
            }));
            let speaks = |set: &[Tag]| set.iter().all(|(k, v)| has.get(k) == Some(&Some(*v)));
            let mut items: Vec<usize> = sets
                .iter()
                .filter(|(set, _)| speaks(set))
                .flat_map(|(_, items)| items)
                .copied()
                .collect();
            if items.is_empty() {
                continue;
            }
            items.sort_unstable();
            let mut tags = Vec::new();
            for (key, values) in &wheels {
                let Some((name, texts)) = self.keys.get(*key) else {
                    continue;
                };
                let text = |v: &usize, not| texts.get(*v).map(|text| (*name, *text, not));
                match has.get(key).copied().flatten() {
                    Some(value) => tags.extend(text(&value, false)),
                    None => tags.extend(values.iter().filter_map(|v| text(v, true))),
                }
            }
            all.push(Subset { tags, items });
        }
        all
    }
}
