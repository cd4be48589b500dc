//! `rules`: clients by SPIFFE id and server name.

use super::{
    Access,
    cross_mesh::{EVERY_MESH, with_whole_mesh_name},
    requests,
};
use crate::wire::encode::pack;
use envoy_types::pb::{
    envoy::{
        config::rbac::v3::{Action as NamedAction, rbac::Action},
        extensions::matching::common_inputs::{network::v3::ServerNameInput, ssl::v3::UriSanInput},
    },
    google::protobuf::Any,
    xds::{
        core::v3::TypedExtensionConfig,
        r#type::matcher::v3::{
            Matcher, StringMatcher,
            matcher::{
                MatcherList, MatcherType, OnMatch,
                matcher_list::{
                    FieldMatcher, Predicate,
                    predicate::{MatchType, PredicateList, SinglePredicate, single_predicate},
                },
                on_match,
            },
            string_matcher::MatchPattern,
        },
    },
};
use ikada_message::message;
use ikada_model::{
    Kri, Match, ValueMatch, kinds::mesh_traffic_permission::AmbiguousSlashes, mesh::MeshBehaviour,
};
use ikada_policy::{InboundRule, budget, plain_text::is_address_item};
use serde_json::Value;

/// A conf or a part of it, as it is stored. Not the type of the kind: of a list with one match that
/// nobody can read the others still count, and that one denies everyone or lets nobody in.
#[derive(Clone, Copy)]
struct Conf<'a>(&'a Value);

impl<'a> Conf<'a> {
    /// A field; null when absent.
    fn at(self, field: &str) -> Conf<'a> {
        Conf(self.0.get(field).unwrap_or(&Value::Null))
    }
    fn is_set(self) -> bool {
        !self.0.is_null()
    }
    fn text(self) -> Option<&'a str> {
        self.0.as_str()
    }
    /// The items of a list that are about clients with mTLS.
    fn items(self) -> impl Iterator<Item = Conf<'a>> {
        self.0
            .as_array()
            .map_or(&[][..], Vec::as_slice)
            .iter()
            .filter(|item| !is_address_item(item))
            .map(Conf)
    }
}

/// Deny goes before allow across all policies, so their order does not matter.
/// A connection that is not HTTP has no path or method, so an item with such conditions denies its
/// whole client there, or allows nobody.
pub(super) fn by_matches(
    mesh: &str,
    rules: &[InboundRule],
    is_http: bool,
    behaviour: MeshBehaviour,
) -> Access {
    let trees: Vec<_> = rules.iter().map(|rule| rule.conf.tree()).collect();
    let confs = || trees.iter().map(|tree| Conf(tree));

    let entries = |fields: &[&str], action: Action| -> Vec<FieldMatcher> {
        rules
            .iter()
            .zip(confs())
            .filter_map(|(r, conf)| {
                let matches: Vec<Conf<'_>> =
                    fields.iter().flat_map(|f| conf.at(f).items()).collect();
                Some(message!(FieldMatcher {
                    predicate: Some(or(matches
                        .iter()
                        .filter_map(|m| of_item(mesh, *m, fields == ["deny"], is_http, behaviour))
                        .collect())?),
                    on_match: Some(on_match(&Kri::of(&r.origin.policy).to_string(), action)),
                }))
            })
            .collect()
    };
    let matcher = |matchers: Vec<FieldMatcher>| {
        message!(Matcher {
            matcher_type: (!matchers.is_empty())
                .then_some(MatcherType::MatcherList(message!(MatcherList { matchers }))),
            on_no_match: Some(Box::new(on_match("default", Action::Deny))),
        })
    };
    let mut all = Vec::new();
    // A denial of everyone leaves nothing to tell apart.
    if !confs()
        .flat_map(|conf| conf.at("deny").items())
        .any(|m| all_of(mesh, m).is_none())
    {
        all.extend(entries(&["deny"], Action::Deny));
        all.extend(entries(&["allow", "allowWithShadowDeny"], Action::Allow));
    }
    let shadow = entries(&["allowWithShadowDeny"], Action::Deny);
    let items = || {
        confs()
            .flat_map(|conf| ["deny", "allow", "allowWithShadowDeny"].map(|field| conf.at(field)))
            .flat_map(Conf::items)
    };
    let needs_sni = items().any(|m| m.at("sni").is_set());
    let reads_paths = items().any(|m| m.at("path").is_set());
    let has_slashes = |value| confs().any(|conf| conf.at("ambiguousSlashes").text() == Some(value));
    let slashes = if has_slashes("Normalize") && !has_slashes("Reject") {
        AmbiguousSlashes::Normalize
    } else {
        AmbiguousSlashes::Reject
    };

    Access {
        matcher: Some(matcher(all)),
        shadow_matcher: (!shadow.is_empty()).then(|| matcher(shadow)),
        needs_sni,
        paths: reads_paths.then_some(slashes),
        ..Default::default()
    }
}

pub(super) fn extension(name: &str, config: Any) -> TypedExtensionConfig {
    message!(TypedExtensionConfig {
        name: name.to_owned(),
        typed_config: Some(config),
    })
}

fn on_match(name: &str, action: Action) -> OnMatch {
    let named = message!(NamedAction {
        name: name.to_owned(),
        action: action as i32,
    });
    message!(OnMatch {
        on_match: Some(on_match::OnMatch::Action(extension(
            "envoy.filters.rbac.action",
            pack(&named),
        ))),
    })
}

pub(super) fn single(input: TypedExtensionConfig, pattern: MatchPattern) -> Predicate {
    let value = message!(StringMatcher {
        match_pattern: Some(pattern),
    });
    budget::bytes(size_of::<Predicate>() + 128 + prost::Message::encoded_len(&value));
    let single = message!(SinglePredicate {
        input: Some(input),
        matcher: Some(single_predicate::Matcher::ValueMatch(value)),
    });
    message!(Predicate {
        match_type: Some(MatchType::SinglePredicate(single)),
    })
}

pub(super) fn or(mut all: Vec<Predicate>) -> Option<Predicate> {
    match all.len() {
        0 | 1 => all.pop(),
        _ => Some(message!(Predicate {
            match_type: Some(MatchType::OrMatcher(message!(PredicateList {
                predicate: all
            }))),
        })),
    }
}

/// The client of an item together with its conditions on requests. It is `None` if the item matches
/// nothing.
fn of_item(
    mesh: &str,
    m: Conf<'_>,
    denies: bool,
    is_http: bool,
    behaviour: MeshBehaviour,
) -> Option<Predicate> {
    let bounded = (mesh == EVERY_MESH && !denies).then(|| with_whole_mesh_name(m.0));
    let client = all_of(mesh, bounded.as_ref().map_or(m, Conf))?;
    match requests::predicates(m.0, denies, behaviour) {
        Some(none) if none.is_empty() => Some(client),
        Some(more) if is_http => Some(message!(Predicate {
            match_type: Some(MatchType::AndMatcher(message!(PredicateList {
                predicate: [vec![client], more].concat(),
            }))),
        })),
        _ => denies.then_some(client),
    }
}

/// `None` when it has no condition, or one that cannot be read: such a match lets nobody in, and as
/// a denial it denies everyone.
fn all_of(mesh: &str, m: Conf<'_>) -> Option<Predicate> {
    let pattern = |v: Conf<'_>| {
        let text = v.at("value").text().filter(|t| !t.is_empty())?.to_owned();
        match v.at("type").text()? {
            "Exact" => Some(MatchPattern::Exact(text)),
            "Prefix" => Some(MatchPattern::Prefix(text)),
            _ => None,
        }
    };
    let set = |v: Conf<'_>| {
        if v.is_set() {
            pattern(v).map(Some)
        } else {
            Some(None)
        }
    };
    conditions(mesh, set(m.at("spiffeID"))?, set(m.at("sni"))?)
}

/// Clients that a match means; `None` when it has no condition, or one that Envoy does not take.
pub(in crate::policies) fn client_matches(mesh: &str, m: &Match) -> Option<Predicate> {
    let pattern = |v: &ValueMatch| match v.kind {
        _ if v.value.is_empty() => None,
        ikada_model::MatchType::Exact => Some(MatchPattern::Exact(v.value.clone())),
        ikada_model::MatchType::Prefix => Some(MatchPattern::Prefix(v.value.clone())),
    };
    let set = |v: &Option<ValueMatch>| v.as_ref().map_or(Some(None), |v| pattern(v).map(Some));
    conditions(mesh, set(&m.spiffe_id)?, set(&m.sni)?)
}

/// Who has such a SPIFFE id, and asks for such a server name.
fn conditions(
    mesh: &str,
    id: Option<MatchPattern>,
    sni: Option<MatchPattern>,
) -> Option<Predicate> {
    let mut all = Vec::new();
    if let Some(id) = id {
        let input = extension(
            "envoy.matching.inputs.uri_san",
            pack(&message!(UriSanInput {})),
        );
        all.extend(or(one_of_names(mesh, id)
            .into_iter()
            .map(|p| single(input.clone(), p))
            .collect()));
    }
    if let Some(sni) = sni {
        all.push(single(
            extension(
                "envoy.matching.inputs.server_name",
                pack(&message!(ServerNameInput {})),
            ),
            sni,
        ));
    }
    match all.len() {
        0 | 1 => all.pop(),
        _ => Some(message!(Predicate {
            match_type: Some(MatchType::AndMatcher(message!(PredicateList {
                predicate: all
            }))),
        })),
    }
}

/// Patterns of which one fits when a name of a certificate does. Envoy compares all names at once,
/// with commas between them, and certificates of this mesh have several. Those of other trust
/// domains have one.
fn one_of_names(mesh: &str, name: MatchPattern) -> Vec<MatchPattern> {
    let of_mesh = |id: &str| {
        mesh == EVERY_MESH
            || id
                .strip_prefix("spiffe://")
                .and_then(|r| r.strip_prefix(mesh))
                .is_some_and(|r| r.starts_with('/'))
    };
    match &name {
        MatchPattern::Exact(id) if of_mesh(id) => {
            let first = format!("{id},");
            let middle = format!(",{id},");
            let last = format!(",{id}");
            vec![
                name,
                MatchPattern::Prefix(first),
                MatchPattern::Contains(middle),
                MatchPattern::Suffix(last),
            ]
        }
        MatchPattern::Prefix(id) if of_mesh(id) => {
            let later = format!(",{id}");
            vec![name, MatchPattern::Contains(later)]
        }
        _ => vec![name],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Kind, Resource};
    use ikada_policy::inbound::inbound_rules;
    use serde_json::json;
    use std::sync::Arc;

    fn matcher(conf: &Value) -> Vec<FieldMatcher> {
        let spec = Json::from_value(&json!({"rules": [{"default": conf}]}));
        let policy = Arc::new(Resource::new(
            Key::new(Kind::MeshTrafficPermission, "m", "p"),
            spec,
        ));
        match by_matches(
            "m",
            &inbound_rules([&policy]),
            true,
            MeshBehaviour::of(&ikada_model::mesh::installed::labels()),
        )
        .matcher
        .unwrap()
        .matcher_type
        {
            Some(MatcherType::MatcherList(list)) => list.matchers,
            _ => Vec::new(),
        }
    }

    /// Whether Envoy sees a client with these names in its certificate in the predicate.
    fn fits(p: &Predicate, names: &str) -> bool {
        match p.match_type.as_ref().unwrap() {
            MatchType::OrMatcher(l) => l.predicate.iter().any(|p| fits(p, names)),
            MatchType::SinglePredicate(SinglePredicate {
                matcher: Some(single_predicate::Matcher::ValueMatch(v)),
                ..
            }) => match v.match_pattern.as_ref().unwrap() {
                MatchPattern::Exact(t) => t == names,
                MatchPattern::Prefix(t) => names.starts_with(t),
                MatchPattern::Suffix(t) => names.ends_with(t),
                MatchPattern::Contains(t) => names.contains(t),
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn ids_of_the_mesh_are_compared_with_each_name() {
        let fits = |kind: &str, id: &str, names: &[&str]| {
            let deny = matcher(&json!({"deny": [{"spiffeID": {"type": kind, "value": id}}]}));
            fits(deny[0].predicate.as_ref().unwrap(), &names.join(","))
        };
        let friend = "spiffe://m/friend";
        let certificates: [&[&str]; 4] = [
            &[friend],
            &[friend, "kuma://a/b"],
            &["spiffe://m/a", friend, "kuma://a/b"],
            &["spiffe://m/a", friend],
        ];
        for names in certificates {
            assert!(
                fits("Exact", friend, names)
                    && fits("Prefix", friend, names)
                    && fits("Prefix", "spiffe://m/fr", names),
                "{names:?}"
            );
            assert!(
                !fits("Exact", "spiffe://m/fr", names)
                    && !fits("Exact", "spiffe://m/friend-2", names),
                "{names:?}"
            );
        }
        assert!(!fits(
            "Exact",
            friend,
            &["spiffe://m/friend-2", "kuma://a/friend"]
        ));
        // Certificates of others have one name, and ids that are no longer than a trust domain may
        // stand for several of them.
        assert!(
            fits("Exact", "spiffe://other/a", &["spiffe://other/a"])
                && fits("Prefix", "spiffe://m", &["spiffe://m/a", "kuma://a/b"])
        );
        assert!(!fits(
            "Prefix",
            "spiffe://mother/a",
            &["spiffe://m/a", "spiffe://mother/a"]
        ));
    }

    #[test]
    fn a_denial_of_everyone_leaves_nothing() {
        let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://m"}}]);
        let matchers = |deny: Value| matcher(&json!({"allow": allow, "deny": deny})).len();
        assert_eq!(matchers(json!([])), 1);
        assert_eq!(
            matchers(json!([{"sni": {"type": "Exact", "value": "s"}}])),
            2
        );
        let sni = json!({"type": "Exact", "value": "s"});
        for everyone in [
            json!({}),
            json!({"spiffeID": {"type": "Regex", "value": "x"}}),
            json!({"sni": sni, "spiffeID": {}}),
        ] {
            assert_eq!(matchers(json!([{ "sni": sni }, everyone])), 0, "{everyone}");
        }
    }
}
