//! Precedence of policies and of their items, weakest first.

use crate::spec::{Role, role};
use ikada_model::{Resource, TargetRef, TargetRefKind, labels};
use std::cmp::Ordering;

/// What the precedence of a policy depends on. A long list is sorted by these, so that the labels
/// of each policy are read once.
#[derive(Clone, Copy)]
pub(crate) struct PolicyRank<'a> {
    is_lowest: bool,
    target: &'a TargetRef,
    origin: u8,
    role: Role,
    name: &'a str,
}

impl<'a> PolicyRank<'a> {
    pub(crate) fn new(policy: &'a Resource, target: &'a TargetRef) -> Self {
        PolicyRank {
            is_lowest: is_lowest(policy),
            target,
            origin: origin(policy),
            role: role(policy),
            name: policy.display_name(),
        }
    }

    /// See [`policies`].
    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        self.compare_top_level(other)
            .then_with(|| gateway_tags(self.target, other.target))
            .then_with(|| self.role.cmp(&other.role))
            .then_with(|| self.compare_names(other))
    }

    /// Compares a `to` item of this policy with one of another, for real resources.
    pub(crate) fn compare_to_items(
        &self,
        item: &TargetRef,
        other: &Self,
        other_item: &TargetRef,
    ) -> Ordering {
        self.compare_top_level(other)
            .then_with(|| self.role.cmp(&other.role))
            .then_with(|| item.kind.cmp(&other_item.kind))
            .then_with(|| match (item.kind, other_item.kind) {
                (TargetRefKind::MeshService, TargetRefKind::MeshService) => {
                    has_section(item).cmp(&has_section(other_item))
                }
                _ => Ordering::Equal,
            })
            .then_with(|| self.compare_names(other))
    }

    fn compare_top_level(&self, other: &Self) -> Ordering {
        other
            .is_lowest
            .cmp(&self.is_lowest)
            .then_with(|| self.target.kind.cmp(&other.target.kind))
            .then_with(|| dataplane_selectors(self.target, other.target))
            .then_with(|| self.origin.cmp(&other.origin))
    }

    /// The first name in byte order is the strongest.
    fn compare_names(&self, other: &Self) -> Ordering {
        other.name.cmp(self.name)
    }
}

/// Policies: keys 1 to 5 and 7.
pub fn policies(a: (&Resource, &TargetRef), b: (&Resource, &TargetRef)) -> Ordering {
    PolicyRank::new(a.0, a.1).compare(&PolicyRank::new(b.0, b.1))
}

/// Items of inbound lists: as policies, without the gateway key.
pub fn inbound_items(a: (&Resource, &TargetRef), b: (&Resource, &TargetRef)) -> Ordering {
    let a = PolicyRank::new(a.0, a.1);
    let b = PolicyRank::new(b.0, b.1);
    a.compare_top_level(&b)
        .then_with(|| a.role.cmp(&b.role))
        .then_with(|| a.compare_names(&b))
}

/// Items of `to` for real resources: (policy, top level, item).
pub fn to_items(
    a: (&Resource, &TargetRef, &TargetRef),
    b: (&Resource, &TargetRef, &TargetRef),
) -> Ordering {
    PolicyRank::new(a.0, a.1).compare_to_items(a.2, &PolicyRank::new(b.0, b.1), b.2)
}

/// Whether each item of the first policy loses to each of the second, wherever they meet.
pub(crate) fn is_always_weaker(a: (&Resource, &TargetRef), b: (&Resource, &TargetRef)) -> bool {
    PolicyRank::new(a.0, a.1)
        .compare_top_level(&PolicyRank::new(b.0, b.1))
        .is_lt()
}

fn dataplane_selectors(a: &TargetRef, b: &TargetRef) -> Ordering {
    if a.kind != TargetRefKind::Dataplane || b.kind != TargetRefKind::Dataplane {
        return Ordering::Equal;
    }

    let how = match (selects_by(a), selects_by(b)) {
        (Some(x), Some(y)) => x.cmp(&y),
        _ => Ordering::Equal,
    };
    how.then_with(|| has_section(a).cmp(&has_section(b)))
}

/// Whether a policy yields to all others, whatever it selects.
pub fn is_lowest(policy: &Resource) -> bool {
    policy.label(labels::PRECEDENCE) == Some(labels::LOWEST)
}

/// 0 by labels, 1 by name; `None` for every dataplane, which is as strong as either.
fn selects_by(t: &TargetRef) -> Option<u8> {
    if !t.labels.is_empty() {
        Some(0)
    } else if !t.name.is_empty() {
        Some(1)
    } else {
        None
    }
}

fn has_section(t: &TargetRef) -> bool {
    !t.section_name.is_empty()
}

fn origin(r: &Resource) -> u8 {
    match r.label(labels::ORIGIN) {
        Some("global") => 1,
        Some("zone") => 3,
        _ => 2,
    }
}

fn gateway_tags(a: &TargetRef, b: &TargetRef) -> Ordering {
    match (a.kind, b.kind) {
        (TargetRefKind::MeshGateway, TargetRefKind::MeshGateway) => a.tags.len().cmp(&b.tags.len()),
        _ => Ordering::Equal,
    }
}

/// Stable sort that takes any comparison. The precedence is not transitive where `kind: Dataplane`
/// meets labels and names, which the standard sort may answer with a panic. Insertion within
/// blocks, then merging; equal to insertion sort for up to 20 elements, as in Go.
pub fn stable_sort<T>(items: Vec<T>, cmp: impl Fn(&T, &T) -> Ordering) -> Vec<T> {
    const BLOCK: usize = 20;
    let mut runs: Vec<Vec<T>> = Vec::new();
    for item in items {
        match runs.last_mut().filter(|r| r.len() < BLOCK) {
            Some(run) => {
                let at = run
                    .iter()
                    .rposition(|x| cmp(&item, x) != Ordering::Less)
                    .map_or(0, |i| i + 1);
                run.insert(at, item);
            }
            None => runs.push(vec![item]),
        }
    }
    while runs.len() > 1 {
        let mut merged = Vec::with_capacity(runs.len().div_ceil(2));
        let mut pairs = runs.into_iter();
        while let Some(a) = pairs.next() {
            merged.push(match pairs.next() {
                Some(b) => merge_runs(a, b, &cmp),
                None => a,
            });
        }
        runs = merged;
    }
    runs.pop().unwrap_or_default()
}

fn merge_runs<T>(a: Vec<T>, b: Vec<T>, cmp: &impl Fn(&T, &T) -> Ordering) -> Vec<T> {
    let mut out = Vec::with_capacity(a.len() + b.len());
    let mut a = a.into_iter().peekable();
    let mut b = b.into_iter().peekable();
    loop {
        match (a.peek(), b.peek()) {
            (Some(x), Some(y)) => out.extend(if cmp(y, x) == Ordering::Less {
                b.next()
            } else {
                a.next()
            }),
            (Some(_), None) => out.extend(a.next()),
            (None, Some(_)) => out.extend(b.next()),
            (None, None) => return out,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Kind, Labels};
    use proptest::prelude::*;

    #[test]
    fn a_policy_with_the_lowest_precedence_loses_whatever_the_names() {
        let policy = |name| Resource::new(Key::new(Kind::MeshTimeout, "m", name), Json::default());
        let lowest = Labels::from([(labels::PRECEDENCE.to_owned(), labels::LOWEST.to_owned())]);
        let mesh = TargetRef::default();
        let own = policy("zz");

        for (labels, expected) in [(Labels::new(), Ordering::Greater), (lowest, Ordering::Less)] {
            let initial = policy("mesh-timeout-all-m").with_labels(labels);

            let of_items = to_items((&initial, &mesh, &mesh), (&own, &mesh, &mesh));
            assert_eq!(of_items, expected);
            assert_eq!(inbound_items((&initial, &mesh), (&own, &mesh)), expected);
            assert_eq!(policies((&initial, &mesh), (&own, &mesh)), expected);
        }
    }

    proptest! {
        #[test]
        fn sorts_like_the_standard_sort(v in prop::collection::vec(0u8..10, 0..100)) {
            let items: Vec<(u8, usize)> = v.iter().copied().zip(0..).collect();
            let mut want = items.clone();
            want.sort_by_key(|x| x.0);
            prop_assert_eq!(stable_sort(items, |a, b| a.0.cmp(&b.0)), want);
        }
        #[test]
        fn takes_any_comparison(v in prop::collection::vec(any::<u8>(), 0..100)) {
            let n = v.len();
            let out = stable_sort(v, |a, b| if (a ^ b) % 3 == 0 { Ordering::Less } else { Ordering::Greater });
            prop_assert_eq!(out.len(), n);
        }
    }
}
