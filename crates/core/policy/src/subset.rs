//! Rules by tags: `from` lists and `to` lists for legacy outbounds.

use crate::{
    budget,
    groups::{Budget, Items, MAX_SUBSETS},
    http_route::{conf_list, hashes, hostnames},
    rules::{SubsetRule, SubsetRules, SubsetTag},
    spec::{Item, tags_of},
};
use ikada_model::{Resource, Tags};
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Kuma lists every MeshHTTPRoute as an origin of every host name's rule. Above this product, a
/// rule lists only those that contribute to it.
const MAX_REPEATED_ORIGINS: usize = 1024;

/// An item of a list as a set of tags.
#[derive(Clone, Debug)]
pub(crate) struct TagItem {
    pub tags: Tags,
    pub conf: Arc<Value>,
    pub policy: Arc<Resource>,
}

/// The tags of a policy's items combine to more subsets than rules are built for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the tags of {items} items combine to too many subsets of clients (at most {MAX_SUBSETS})")]
pub struct TooManySubsets {
    items: usize,
}

/// No rules can be built from the `from` items of a spec.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}: use fewer different tag keys")]
pub struct ClientsError(TooManySubsets);

/// Whether rules can be made of a spec's `from` items. The error says what is wrong with them.
pub fn check_clients(spec: &Value) -> Result<(), ClientsError> {
    // What cannot be read is refused by others.
    let Some(Ok(from)) = spec.get("from").map(Vec::<Item>::deserialize) else {
        return Ok(());
    };
    let tags: Vec<Tags> = from.iter().filter_map(|i| tags_of(&i.target_ref)).collect();
    let made = Items::new(tags.iter()).groups(false, &mut Budget::default());
    made.map(drop)
        .ok_or(ClientsError(TooManySubsets { items: tags.len() }))
}

/// Rules with negations: every client falls into one subset of each group. `disable_cliques`:
/// groups are connected components.
pub(crate) fn with_negations(
    items: &[TagItem],
    disable_cliques: bool,
) -> Result<Vec<SubsetRule>, TooManySubsets> {
    let by_tags = Items::new(items.iter().map(|i| &i.tags));
    let groups = by_tags
        .groups(disable_cliques, &mut Budget::default())
        .ok_or(TooManySubsets { items: items.len() })?;
    let mut rules = Vec::new();
    for subset in groups.iter().flat_map(|g| by_tags.subsets(g)) {
        let relevant: Vec<(usize, &TagItem)> = subset
            .items
            .iter()
            .filter_map(|i| Some((*i, items.get(*i)?)))
            .collect();
        let tag = |(key, value, not): &(&String, &String, bool)| SubsetTag {
            key: (*key).clone(),
            value: (*value).clone(),
            not: *not,
        };
        push_rules(&mut rules, subset.tags.iter().map(tag).collect(), &relevant);
    }
    rules.sort_by_key(|r| std::cmp::Reverse(r.subset.iter().filter(|t| !t.not).count()));
    Ok(rules)
}

/// Rules without negations when at most one tag key occurs, else as [`with_negations`].
pub(crate) fn without_negations(
    items: &[TagItem],
    disable_cliques: bool,
) -> Result<Vec<SubsetRule>, TooManySubsets> {
    if has_several_keys(items) {
        with_negations(items, disable_cliques)
    } else {
        Ok(of_one_key(items))
    }
}

/// [`without_negations`]; what cannot fail is left until it is needed.
pub(crate) fn when_needed(
    items: Vec<TagItem>,
    disable_cliques: bool,
) -> Result<SubsetRules, TooManySubsets> {
    if items.is_empty() || has_several_keys(&items) {
        return without_negations(&items, disable_cliques).map(SubsetRules::from);
    }
    let kind = items.first().map(|item| item.policy.kind());
    Ok(SubsetRules::deferred(move || {
        budget::separately(kind, || of_one_key(&items))
    }))
}

fn has_several_keys(items: &[TagItem]) -> bool {
    let mut keys = items.iter().flat_map(|i| i.tags.keys());
    keys.next()
        .is_some_and(|first| keys.any(|key| key != first))
}

fn of_one_key(items: &[TagItem]) -> Vec<SubsetRule> {
    let mut seen = BTreeSet::new();
    let mut rules = Vec::new();
    // The value of the one key decides what is relevant; going over all items per subset would be
    // quadratic.
    let mut by_tags: BTreeMap<&Tags, Vec<usize>> = BTreeMap::new();
    for (i, item) in items.iter().enumerate() {
        by_tags.entry(&item.tags).or_default().push(i);
    }
    let everyone = by_tags.get(&Tags::new()).cloned().unwrap_or_default();
    for item in items {
        if !seen.insert(&item.tags) {
            continue;
        }
        let mut relevant = by_tags.get(&item.tags).cloned().unwrap_or_default();
        if !item.tags.is_empty() {
            relevant.extend(&everyone);
            relevant.sort_unstable();
        }
        let relevant: Vec<(usize, &TagItem)> = relevant
            .iter()
            .filter_map(|i| Some((*i, items.get(*i)?)))
            .collect();
        let subset = item
            .tags
            .iter()
            .map(|(k, v)| SubsetTag {
                key: k.clone(),
                value: v.clone(),
                not: false,
            })
            .collect();
        push_rules(&mut rules, subset, &relevant);
    }
    rules.sort_by_key(|r: &SubsetRule| std::cmp::Reverse(r.subset.len()));
    rules
}

/// The rule of kinds with one `default`.
pub(crate) fn single(items: &[TagItem]) -> Option<SubsetRule> {
    let mut rules = Vec::new();
    push_rules(
        &mut rules,
        Vec::new(),
        &items.iter().enumerate().collect::<Vec<_>>(),
    );
    rules.pop()
}

fn push_rules(rules: &mut Vec<SubsetRule>, subset: Vec<SubsetTag>, relevant: &[(usize, &TagItem)]) {
    let Some(kind) = relevant.first().map(|(_, i)| i.policy.kind()) else {
        return;
    };
    budget::steps(2 * relevant.len());
    let items: Vec<&TagItem> = relevant.iter().map(|(_, item)| *item).collect();
    let confs = conf_list(
        kind,
        &items.iter().map(|i| i.conf.clone()).collect::<Vec<_>>(),
    );
    // A MeshHTTPRoute has one conf for each host name, which comes from the items with that name.
    let mut by_hostname: BTreeMap<Option<&str>, Vec<&TagItem>> = BTreeMap::new();
    for item in items.iter().filter(|_| confs.len() > 1) {
        hostnames(&item.conf)
            .into_iter()
            .for_each(|name| by_hostname.entry(name).or_default().push(item));
    }
    let all = origins(&items);
    let lists_all = confs.len() == 1 || confs.len() * all.len() <= MAX_REPEATED_ORIGINS;
    let tags: usize = subset
        .iter()
        .map(|t| size_of::<SubsetTag>() + t.key.len() + t.value.len())
        .sum();
    for conf in confs {
        let own = by_hostname
            .get(&conf["hostnames"][0].as_str())
            .unwrap_or(&items);
        let by_matches = own.iter().flat_map(|item| {
            hashes(kind, &item.conf)
                .into_iter()
                .map(|hash| (hash, item.policy.clone()))
        });
        let mut origin_by_matches = BTreeMap::new();
        origin_by_matches.extend(by_matches);
        budget::bytes(size_of::<SubsetRule>() + tags + 128 * origin_by_matches.len());
        let origins = if lists_all { all.clone() } else { origins(own) };
        rules.push(SubsetRule {
            subset: subset.clone(),
            conf: conf.clone(),
            origins,
            origin_by_matches: Arc::new(origin_by_matches),
        });
    }
}

/// The distinct policies of some items.
fn origins(items: &[&TagItem]) -> Arc<[Arc<Resource>]> {
    let mut seen = BTreeSet::new();
    let all: Arc<[Arc<Resource>]> = items
        .iter()
        .filter(|i| seen.insert(&i.policy.key))
        .map(|i| i.policy.clone())
        .collect();
    budget::bytes(8 * all.len());
    all
}

#[cfg(test)]
mod definition;

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Kind};
    use proptest::{prelude::*, sample::select};
    use serde_json::json;

    fn item(policy: &str, tags: &[(&str, &str)], conf: &str) -> TagItem {
        let policy = Resource::new(
            Key::new(Kind::MeshTrafficPermission, "m", policy),
            Json::default(),
        );
        let tags = tags
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        TagItem {
            tags,
            conf: Arc::new(json!({ "action": conf })),
            policy: Arc::new(policy),
        }
    }
    fn show(rules: &[SubsetRule]) -> Vec<String> {
        let tag = |t: &SubsetTag| format!("{}{}{}", t.key, if t.not { "≠" } else { "=" }, t.value);
        rules
            .iter()
            .map(|r| {
                format!(
                    "{} {}",
                    r.subset.iter().map(tag).collect::<Vec<_>>().join(","),
                    r.conf["action"].as_str().unwrap()
                )
            })
            .collect()
    }

    #[test]
    fn order_of_the_reference() {
        let items = [
            item("p", &[], "x"),
            item("p", &[("s", "orders"), ("v", "v1")], "a"),
            item("p", &[("s", "orders"), ("v", "v2")], "b"),
        ];
        let by_tags = Items::new(items.iter().map(|i| &i.tags));
        let groups = by_tags.groups(true, &mut Budget::default()).unwrap();
        let subsets: Vec<String> = groups
            .iter()
            .flat_map(|g| by_tags.subsets(g))
            .map(|s| {
                s.tags
                    .iter()
                    .map(|(_, value, not)| format!("{}{value}", if *not { "-" } else { "" }))
                    .collect::<Vec<_>>()
                    .join(",")
            })
            .collect();
        assert_eq!(
            subsets,
            [
                "-orders,v2",
                "orders,v1",
                "-orders,v1",
                "orders,-v1,-v2",
                "-orders,-v1,-v2",
                "orders,v2"
            ]
        );
    }

    #[test]
    fn disjoint_items_do_not_interact() {
        let items = [
            item("p", &[("s", "backend")], "Allow"),
            item("p", &[("s", "web"), ("version", "v1")], "Deny"),
        ];
        assert_eq!(
            show(&with_negations(&items, false).unwrap()),
            ["s=web,version=v1 Deny", "s=backend Allow"]
        );
    }

    #[test]
    fn everyone_but_one() {
        let items = [
            item("p", &[], "Deny"),
            item("p", &[("s", "orders")], "Allow"),
        ];
        assert_eq!(
            show(&with_negations(&items, false).unwrap()),
            ["s=orders Allow", "s≠orders Deny"]
        );
        assert_eq!(
            show(&without_negations(&items, false).unwrap()),
            ["s=orders Allow", " Deny"]
        );
    }

    fn refused(items: &[TagItem]) -> bool {
        [false, true].into_iter().all(|connected| {
            with_negations(items, connected)
                .is_err_and(|e| e.to_string().contains("too many subsets"))
        })
    }

    #[test]
    fn what_combines_to_too_many_subsets_is_refused_before_it_is_made() {
        let tags: Vec<(String, String)> =
            (0..20).map(|i| (format!("k{i}"), "v".to_owned())).collect();
        let tags: Vec<(&str, &str)> = tags.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert!(refused(&[item("p", &tags, "x")]));
        // One of three values for each of 13 keys: 3^13 groups.
        let items: Vec<TagItem> = (0..13)
            .flat_map(|k| ["a", "b", "c"].map(|v| item("p", &[(&*format!("k{k}"), v)], "x")))
            .collect();
        assert!(refused(&items));
        for n in [100, 7000] {
            let different: Vec<TagItem> = (0..n)
                .map(|k| item("p", &[(&*format!("k{k}"), "v")], "x"))
                .collect();
            assert!(refused(&different), "{n}");
            let pairs: Vec<TagItem> = (0..n)
                .map(|k| {
                    item(
                        "p",
                        &[(&*format!("k{}", k / 2), if k % 2 == 0 { "a" } else { "b" })],
                        "x",
                    )
                })
                .collect();
            assert!(refused(&pairs), "{n}");
        }
    }

    #[test]
    fn thousands_of_services_are_fine() {
        let mut items = vec![item("p", &[], "Allow")];
        items.extend((0..20_000).map(|s| item("p", &[("s", &*format!("s{s}"))], "Deny")));
        assert_eq!(with_negations(&items, false).unwrap().len(), 40_000);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1024, failure_persistence: None, ..ProptestConfig::default() })]

        /// The same rules in the same order as by going through all pairs of items and all sets of
        /// them.
        #[test]
        fn rules_are_those_of_the_definition(
            tags in prop::collection::vec(prop::collection::btree_map(select(&["a", "b", "c", "d"][..]), select(&["1", "2", "3"][..]), 0..3), 0..8),
            connected: bool,
        ) {
            let tags: Vec<Vec<(&str, &str)>> = tags.into_iter().map(|t| t.into_iter().collect()).collect();
            let items: Vec<TagItem> = tags.iter().enumerate().map(|(i, t)| item(&format!("p{}", i % 3), t, &i.to_string())).collect();
            let all = |rules: Vec<SubsetRule>| rules.into_iter().map(|r| format!("{r:?}")).collect::<Vec<_>>();
            prop_assert_eq!(all(with_negations(&items, connected).unwrap()), all(definition::with_negations(&items, connected)));
        }
    }
}
