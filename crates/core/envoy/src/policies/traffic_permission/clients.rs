//! `from`: clients by the tags in their certificates. Of the items that speak about a client the
//! last one counts.

use super::POLICY;
use crate::wire::proto::{exact, prefix};
use envoy_types::pb::envoy::config::rbac::v3::{
    Permission, Policy, Principal, Rbac as Rules, permission, principal, rbac::Action,
};
use ikada_message::message;
use ikada_model::labels::TAG_SERVICE;
use ikada_policy::{ClientRules, SubsetTag, budget, permission::denies};
use serde_json::Value;

/// Most principals that the permissions of one proxy may take, for all its inbounds together. Each
/// has some 80 bytes.
pub(super) const MAX_PRINCIPALS: usize = 1 << 20;
/// Most tags of subsets that are written out: a few items may have very many subsets.
const MAX_SUBSET_TAGS: usize = 4096;
/// Stands in access logs and statistics of a proxy that would need more.
const TOO_MANY: &str = "MeshTrafficPermission names too many clients";

/// What `from` items say.
#[derive(Default)]
pub(super) struct Clients {
    /// Who gets in; nobody but them.
    pub(super) allowed: Rules,
    /// Those of them who are counted as denied.
    pub(super) shadow_denied: Option<Rules>,
}

fn rules(action: Action, name: &str, principals: Vec<Principal>) -> Rules {
    let any = message!(Permission {
        rule: Some(permission::Rule::Any(true)),
    });
    let policy = message!(Policy {
        permissions: vec![any],
        principals,
    });
    message!(Rules {
        action: action as i32,
        policies: [(name.to_owned(), policy)].into(),
    })
}

/// Whom a TrafficPermission lets in.
pub(super) fn of_sources(
    mesh: &str,
    name: &str,
    sources: impl Iterator<Item = Vec<SubsetTag>>,
) -> Rules {
    let of_source = |mut tags: Vec<SubsetTag>| {
        tags.retain(|t| t.value != "*");
        tags.sort_by_key(|t| t.key == TAG_SERVICE);
        client(mesh, &tags)
    };
    let allowed: Vec<Principal> = sources.map(of_source).collect();
    if allowed.is_empty() {
        Rules::default()
    } else {
        rules(Action::Allow, name, allowed)
    }
}

fn nobody() -> Rules {
    rules(
        Action::Deny,
        TOO_MANY,
        vec![identified(principal::Identifier::Any(true))],
    )
}

fn is_shadow(conf: &Value) -> bool {
    conf.get("action").and_then(Value::as_str) == Some("AllowWithShadowDeny")
}

/// Who gets in where there are no `rules`. Nobody allowed = an empty policy set, which denies.
/// `room`: principals.
pub(super) fn allowed(mesh: &str, from: &ClientRules, room: usize) -> Clients {
    let mut allowed = Vec::new();
    let mut shadowed = Vec::new();
    if adds_up(from) {
        let of = |wanted: fn(&Value) -> bool| {
            from.subsets
                .iter()
                .filter(move |r| wanted(&r.conf))
                .map(|r| client(mesh, &r.subset))
        };
        shadowed.extend(of(is_shadow));
        allowed.extend(of(|c| !denies(c) && !is_shadow(c)));
        allowed.extend(shadowed.iter().cloned());
        if shadowed.len() + allowed.len() > room {
            return Clients {
                allowed: nobody(),
                shadow_denied: None,
            };
        }
    } else {
        match (
            last_word(mesh, from, room, |c| !denies(c)),
            last_word(mesh, from, room, is_shadow),
        ) {
            (Ok(a), Ok(s)) => {
                allowed.extend(a);
                shadowed.extend(s);
            }
            _ => {
                return Clients {
                    allowed: nobody(),
                    shadow_denied: None,
                };
            }
        }
    }
    Clients {
        allowed: if allowed.is_empty() {
            Rules::default()
        } else {
            rules(Action::Allow, POLICY, allowed)
        },
        shadow_denied: (!shadowed.is_empty()).then(|| rules(Action::Deny, POLICY, shadowed)),
    }
}

/// Who stays out whatever `rules` say.
pub(super) fn denied(mesh: &str, from: &ClientRules, room: usize) -> Option<Rules> {
    match last_word(mesh, from, room, denies) {
        Ok(denied) => Some(rules(Action::Deny, POLICY, vec![denied?])),
        Err(TooMany) => Some(nobody()),
    }
}

/// The same for those alone whose certificates are of the mesh's CA. Where identities of
/// MeshIdentities begin like theirs (`shared`), tags tell them apart.
pub(super) fn with_tags(mesh: &str, shared: bool, mut rules: Rules) -> Rules {
    let name = Some(if shared {
        prefix("kuma://")
    } else {
        prefix(&format!("spiffe://{mesh}/"))
    });
    let member = identified(principal::Identifier::Authenticated(message!(
        principal::Authenticated {
            principal_name: name,
        }
    )));
    for client in rules.policies.values_mut().flat_map(|p| &mut p.principals) {
        let ids = vec![member.clone(), std::mem::take(client)];
        *client = identified(principal::Identifier::AndIds(message!(principal::Set {
            ids
        })));
    }
    rules
}

/// RBAC adds up what is allowed. That is what the items say when there are subsets, and no item
/// denies somebody whom an earlier one may allow.
fn adds_up(from: &ClientRules) -> bool {
    let mut some = false;
    !from.subsets.is_empty()
        && from.subsets.iter().map(|r| r.subset.len()).sum::<usize>() <= MAX_SUBSET_TAGS
        && from.items().all(|(_, conf)| {
            some |= !denies(conf);
            !(some && denies(conf))
        })
}

/// There would be more principals than there is room for.
struct TooMany;

/// Items next to each other that are all wanted, or all not.
struct Run {
    wanted: bool,
    clients: Vec<Principal>,
}

/// The clients of whom the last item that speaks about them is a wanted one; `None` when there are
/// none.
fn last_word(
    mesh: &str,
    from: &ClientRules,
    mut room: usize,
    wanted: impl Fn(&Value) -> bool,
) -> Result<Option<Principal>, TooMany> {
    let mut runs: Vec<Run> = Vec::new();
    for (tags, conf) in from.items() {
        let wanted = wanted(conf);
        let tags: Vec<SubsetTag> = tags
            .into_iter()
            .map(|(key, value)| SubsetTag {
                key,
                value,
                not: false,
            })
            .collect();
        match runs.last_mut().filter(|r| r.wanted == wanted) {
            Some(run) => run.clients.push(client(mesh, &tags)),
            None => runs.push(Run {
                wanted,
                clients: vec![client(mesh, &tags)],
            }),
        }
    }
    of_runs(&runs, &mut room)
}

/// Of two halves the later one has the last word. What is nested stays flat that way: Envoy reads
/// messages of at most a hundred levels.
fn of_runs(runs: &[Run], room: &mut usize) -> Result<Option<Principal>, TooMany> {
    let mut take = |n: usize| room.checked_sub(n).map(|left| *room = left).ok_or(TooMany);
    match runs {
        [] | [Run { wanted: false, .. }] => Ok(None),
        [Run { clients, .. }] => {
            take(clients.iter().map(size).sum())?;
            Ok(Some(any_of(clients.clone())))
        }
        _ => {
            let (early, late) = runs.split_at(runs.len() / 2);
            let others = || late.iter().filter(|r| !r.wanted).flat_map(|r| &r.clients);
            take(others().map(size).sum())?;
            others().for_each(|client| {
                budget::bytes(
                    size(client) * size_of::<Principal>() + prost::Message::encoded_len(client),
                )
            });
            let before = of_runs(early, room)?;
            let after = of_runs(late, room)?;
            let others: Vec<Principal> = others().cloned().collect();
            let before = before.map(|b| {
                if others.is_empty() {
                    b
                } else {
                    but_not(b, any_of(others))
                }
            });
            Ok(match (before, after) {
                (Some(b), Some(a)) => Some(any_of(vec![b, a])),
                (one, other) => one.or(other),
            })
        }
    }
}

/// Principals that a client is made of.
fn size(client: &Principal) -> usize {
    match &client.identifier {
        Some(principal::Identifier::AndIds(names)) => 1 + names.ids.len(),
        _ => 1,
    }
}

fn identified(identifier: principal::Identifier) -> Principal {
    message!(Principal {
        identifier: Some(identifier),
    })
}

fn any_of(mut ids: Vec<Principal>) -> Principal {
    match (ids.len(), ids.pop()) {
        (1, Some(one)) => one,
        (_, last) => {
            ids.extend(last);
            identified(principal::Identifier::OrIds(message!(principal::Set {
                ids
            })))
        }
    }
}

fn but_not(clients: Principal, others: Principal) -> Principal {
    let not = identified(principal::Identifier::NotId(Box::new(others)));
    if clients.identifier == Some(principal::Identifier::Any(true)) {
        return not;
    }
    identified(principal::Identifier::AndIds(message!(principal::Set {
        ids: vec![clients, not],
    })))
}

fn client(mesh: &str, subset: &[SubsetTag]) -> Principal {
    budget::bytes(
        subset
            .iter()
            .map(|t| 2 * size_of::<Principal>() + t.key.len() + t.value.len())
            .sum(),
    );
    let mut ids: Vec<Principal> = subset
        .iter()
        .map(|t| {
            let name = if t.key == TAG_SERVICE {
                format!("spiffe://{mesh}/{}", t.value)
            } else {
                format!("kuma://{}/{}", t.key, t.value)
            };
            let is = identified(principal::Identifier::Authenticated(message!(
                principal::Authenticated {
                    principal_name: Some(exact(&name)),
                }
            )));
            if t.not {
                identified(principal::Identifier::NotId(Box::new(is)))
            } else {
                is
            }
        })
        .collect();
    match (ids.len(), ids.pop()) {
        (1, Some(one)) => one,
        (_, Some(last)) => {
            ids.push(last);
            identified(principal::Identifier::AndIds(message!(principal::Set {
                ids
            })))
        }
        (_, None) => identified(principal::Identifier::Any(true)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Kind, Resource};
    use ikada_policy::{MatchOptions, matching::from_rules};
    use ikada_world::World;
    use proptest::{prelude::*, sample::select};
    use serde_json::json;
    use std::{collections::BTreeMap, sync::Arc};

    type Item = (BTreeMap<String, String>, &'static str);

    fn rules(from: &[Item]) -> ClientRules {
        let item = |(tags, action): &Item| {
            json!({
                "targetRef": {"kind": "MeshSubset", "tags": tags},
                "default": {"action": action},
            })
        };
        let spec = Json::from_value(&json!({"from": from.iter().map(item).collect::<Vec<_>>()}));
        let policy = Arc::new(Resource::new(
            Key::new(Kind::MeshTrafficPermission, "m", "p"),
            spec,
        ));
        from_rules(&World::default(), &[&policy], &MatchOptions::default()).0
    }

    fn tags(of: &[(&str, &str)]) -> BTreeMap<String, String> {
        of.iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    /// Whether Envoy sees a client with these names in its certificate in the principal.
    fn is(p: &Principal, names: &[String]) -> bool {
        match p.identifier.as_ref().unwrap() {
            principal::Identifier::Any(any) => *any,
            principal::Identifier::AndIds(set) => set.ids.iter().all(|p| is(p, names)),
            principal::Identifier::OrIds(set) => set.ids.iter().any(|p| is(p, names)),
            principal::Identifier::NotId(p) => !is(p, names),
            principal::Identifier::Authenticated(a) => {
                names.iter().any(|n| a.principal_name == Some(exact(n)))
            }
            other => panic!("{other:?}"),
        }
    }

    fn has(rules: &Rules, client: &[(&str, &str)]) -> bool {
        let names: Vec<String> = client
            .iter()
            .map(|(k, v)| format!("kuma://{k}/{v}"))
            .collect();
        rules
            .policies
            .values()
            .flat_map(|p| &p.principals)
            .any(|p| is(p, &names))
    }

    #[test]
    fn thousand_denials_stay_small() {
        let denials = (0..1000).map(|i| (tags(&[("app", &format!("a{i}"))]), "Deny"));
        let items: Vec<Item> = std::iter::once((tags(&[]), "Allow"))
            .chain(denials)
            .collect();
        let allowed = allowed("m", &rules(&items), MAX_PRINCIPALS).allowed;
        assert!(prost::Message::encoded_len(&allowed) < 100_000);
        assert!(has(&allowed, &[("app", "b")]) && !has(&allowed, &[("app", "a999")]));
    }

    /// More items that may meet than there can be subsets for, in turns allowed and denied: still
    /// what each of them says.
    #[test]
    fn what_combines_to_too_many_subsets_is_enforced_all_the_same() {
        let action = |i: usize| if i.is_multiple_of(2) { "Allow" } else { "Deny" };
        let items: Vec<Item> = (0..3000)
            .map(|i| (tags(&[(&format!("k{i}"), "v")]), action(i)))
            .collect();
        let rules = rules(&items);
        assert!(rules.subsets.is_empty());
        let allowed = allowed("m", &rules, MAX_PRINCIPALS).allowed;
        let denied = denied("m", &rules, MAX_PRINCIPALS).unwrap();
        // As deep as Envoy reads.
        let bytes = prost::Message::encode_to_vec(&allowed);
        assert_eq!(<Rules as prost::Message>::decode(&*bytes).unwrap(), allowed);
        assert!(bytes.len() < 2_000_000, "{}", bytes.len());
        for (client, gets_in) in [
            (&["k0"][..], true),
            (&["k1"], false),
            (&["k0", "k1"], false),
            (&["k1", "k2998"], true),
            (&["k2998", "k2999"], false),
        ] {
            let client: Vec<(&str, &str)> = client.iter().map(|k| (*k, "v")).collect();
            assert_eq!(
                (has(&allowed, &client), has(&denied, &client)),
                (gets_in, !gets_in),
                "{client:?}"
            );
        }
        assert!(!has(&allowed, &[("other", "v")]) && !has(&denied, &[("other", "v")]));
    }

    #[test]
    fn few_items_with_many_tags_stay_small() {
        let keys: Vec<String> = (0..14).map(|i| format!("k{i}")).collect();
        let narrow: Vec<(&str, &str)> = keys.iter().map(|k| (k.as_str(), "v")).collect();
        let rules = rules(&[(tags(&[]), "Allow"), (tags(&narrow), "AllowWithShadowDeny")]);
        assert!(rules.subsets.len() > 10_000);
        let clients = allowed("m", &rules, MAX_PRINCIPALS);
        assert!(prost::Message::encoded_len(&clients.allowed) < 10_000);
        assert!(
            has(&clients.allowed, &[]) && has(clients.shadow_denied.as_ref().unwrap(), &narrow)
        );
    }

    #[test]
    fn without_room_nobody_gets_in() {
        let rules = rules(&[
            (tags(&[]), "Allow"),
            (tags(&[("a", "1")]), "Deny"),
            (tags(&[("a", "2")]), "Allow"),
        ]);
        let allowed = allowed("m", &rules, 2).allowed;
        assert_eq!(allowed.action, Action::Deny as i32);
        assert!(has(&allowed, &[]) && has(&denied("m", &rules, 0).unwrap(), &[]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// A client is let in exactly when the last item that speaks about it says so. It may have
        /// several values of a tag.
        #[test]
        fn the_last_item_counts(
            items in prop::collection::vec((prop::collection::btree_map(select(&["a", "b"][..]), select(&["1", "2", "3"][..]), 0..3),
                select(&["Allow", "Deny", "AllowWithShadowDeny"][..])), 0..7),
            too_many: bool,
        ) {
            let items: Vec<Item> = items.into_iter().map(|(t, action)| (tags(&t.into_iter().collect::<Vec<_>>()), action)).collect();
            let mut rules = rules(&items);
            if too_many {
                rules.subsets.clear();
            }
            let clients = allowed("m", &rules, MAX_PRINCIPALS);
            let denied = denied("m", &rules, MAX_PRINCIPALS).unwrap_or_default();
            let names = [("a", "1"), ("a", "2"), ("b", "1"), ("b", "2"), ("c", "1")];
            for bits in 0..1 << names.len() {
                let client: Vec<(&str, &str)> = (0..names.len()).filter(|i| bits & (1 << i) != 0).map(|i| names[i]).collect();
                let speaks = |i: &&Item| i.0.iter().all(|(k, v)| client.contains(&(k.as_str(), v.as_str())));
                let last = items.iter().rev().find(speaks).map(|i| i.1);
                prop_assert_eq!(has(&clients.allowed, &client), last.is_some_and(|a| a != "Deny"), "{:?} {:?}", client, last);
                prop_assert_eq!(has(&denied, &client), last == Some("Deny"), "{:?} {:?}", client, last);
                prop_assert!(last != Some("AllowWithShadowDeny") || clients.shadow_denied.as_ref().is_some_and(|s| has(s, &client)));
            }
        }
    }

    #[test]
    fn denials_by_tags_are_of_certificates_with_tags() {
        let text = |shared| format!("{:?}", with_tags("m", shared, nobody()));
        assert!(text(false).contains("spiffe://m/") && !text(false).contains("kuma://"));
        assert!(text(true).contains("kuma://") && !text(true).contains("spiffe://m/"));
    }
}
