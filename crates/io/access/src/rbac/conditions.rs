//! Evaluates the `when` conditions of rules.
//!
//! A resource has up to two lists, such as `from` and `to`, and each pair of their items must be
//! accepted by one condition. A condition never holds for a resource that lacks the parts that it
//! is about.

use ikada_model::{
    JsonExt, Kind, Resource,
    kinds::access::{Peer, Qualifier, Selector, Target, TokenTag},
    labels::TAG_SERVICE,
};
use ikada_pki::token::DataplaneClaims;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

/// What a missing `targetRef` means.
static WHOLE_MESH: LazyLock<Value> = LazyLock::new(|| json!({"kind": "Mesh"}));

/// Whether the conditions together accept this resource.
pub fn accept_resource(conditions: &[&Qualifier], resource: &Resource) -> bool {
    let spec = &resource.spec.parsed();
    let selected = |is_about: &dyn Fn(&Qualifier) -> bool| {
        conditions
            .iter()
            .copied()
            .filter(|q| is_about(q))
            .collect::<Vec<&Qualifier>>()
    };
    if resource.kind().is_target_ref_policy() {
        // `rules` applies to all clients, as an item of `from` for the whole mesh does.
        let all_clients = (!spec["rules"].items().is_empty()).then_some(&*WHOLE_MESH);
        let from: Vec<&Value> = spec["from"]
            .items()
            .iter()
            .map(reference)
            .chain(all_clients)
            .collect();
        let to: Vec<&Value> = spec["to"].items().iter().map(reference).collect();
        let conditions = selected(&|q| {
            let has_its_list =
                (q.from.is_some() && !from.is_empty()) || (q.to.is_some() && !to.is_empty());
            let is_about_policy = if q.from.is_some() || q.to.is_some() {
                has_its_list
            } else {
                q.target_ref.is_some()
            };
            is_about_policy
                && q.target_ref
                    .as_ref()
                    .is_none_or(|wanted| accepts_target(wanted, reference(spec)))
        });
        let from = accepting(&conditions, &from, |q, item| accepts_peer(&q.from, item));
        return all_pairs(
            &from,
            &accepting(&conditions, &to, |q, item| accepts_peer(&q.to, item)),
        );
    }
    let sources = tags(spec, "sources", "match");
    let destinations = tags(spec, "destinations", "match");
    if !sources.is_empty() && !destinations.is_empty() {
        let conditions = selected(&|q| q.sources.is_some() || q.destinations.is_some());
        let sources = accepting(&conditions, &sources, |q, item| {
            accepts_selector(&q.sources, item)
        });
        return all_pairs(
            &sources,
            &accepting(&conditions, &destinations, |q, item| {
                accepts_selector(&q.destinations, item)
            }),
        );
    }
    let mut selectors = tags(spec, "selectors", "match");
    if resource.kind() == Kind::Dataplane {
        // A zone ingress or egress serves all services, whatever its inbounds are.
        if !spec["networking"]["listeners"].items().is_empty() {
            return false;
        }
        selectors = tags(&spec["networking"], "inbound", "tags");
        selectors.extend(
            spec["networking"]
                .get("gateway")
                .map(|gateway| &gateway["tags"]),
        );
    }
    !selectors.is_empty()
        && selectors.iter().all(|item| {
            conditions
                .iter()
                .any(|q| q.selectors.is_some() && accepts_selector(&q.selectors, item))
        })
}

/// Whether a condition is about this proxy: each of its parts fits each inbound. So a part for
/// the whole mesh does not widen one for a service.
pub fn accepts_proxy(condition: &Qualifier, proxy: &Resource) -> bool {
    let spec = proxy.spec.parsed();
    let networking = &spec["networking"];
    let mut inbounds = tags(networking, "inbound", "tags");
    inbounds.extend(networking.get("gateway").map(|gateway| &gateway["tags"]));
    let each_inbound = |fits: &dyn Fn(&Value) -> bool| {
        !inbounds.is_empty() && inbounds.iter().all(|tags| fits(tags))
    };
    let is_like =
        |wanted: &str, found: Option<&str>| found.is_some_and(|it| wanted == "*" || wanted == it);
    let has_tag =
        |name: &str, wanted: &str| each_inbound(&|tags| is_like(wanted, tags[name].as_str()));

    let selectors = [
        &condition.selectors,
        &condition.sources,
        &condition.destinations,
    ];
    let by_selectors = selectors
        .into_iter()
        .all(|it| it.is_none() || each_inbound(&|tags| accepts_selector(it, tags)));
    let by_token = condition.dp_token.as_ref().is_none_or(|token| {
        token.tags.iter().all(|TokenTag { name, .. }| {
            let allowed = || token.tags.iter().filter(|tag| tag.name == *name);
            each_inbound(&|tags| {
                let found = tags[name].as_str().or(proxy.label(name));
                allowed().any(|tag| is_like(&tag.value, found))
            })
        })
    });
    let peers = condition.from.iter().chain(&condition.to);
    let mut targets = peers
        .flat_map(|peer| &peer.target_ref)
        .chain(&condition.target_ref);
    let by_targets = targets.all(|target| {
        let has_name = match target.kind.as_str() {
            "Mesh" | "MeshSubset" => true,
            "Dataplane" => target.name.is_empty() || target.name == proxy.display_name(),
            "MeshService" | "MeshServiceSubset" => {
                target.labels.is_empty()
                    && (target.name.is_empty() || has_tag(TAG_SERVICE, &target.name))
            }
            _ => false,
        };
        has_name
            && target.tags.iter().all(|(name, value)| has_tag(name, value))
            && target
                .labels
                .iter()
                .all(|(name, value)| is_like(value, proxy.label(name)))
    });

    // A zone ingress or egress serves all services, whatever its inbounds are.
    proxy.kind() == Kind::Dataplane
        && networking["listeners"].items().is_empty()
        && *condition != Qualifier::default()
        && by_selectors
        && by_token
        && by_targets
}

/// Whether a condition accepts a dataplane token with these claims.
///
/// A token without a tag is valid for all of its values, so further tags usually narrow it. The
/// workload and Kubernetes' tags instead give the proxy an identity, so the condition must allow
/// them. A service's own name is always allowed as its workload.
pub fn accepts_token(condition: &Qualifier, claims: &DataplaneClaims) -> bool {
    let claimed = &claims.tags;
    let workload = claims.workload.as_str();
    const WORKLOAD: &str = "kuma.io/workload";
    let Some(token) = &condition.dp_token else {
        return false;
    };
    let is_allowed = |name: &str, value: &str| {
        token
            .tags
            .iter()
            .any(|tag| tag.name == name && (tag.value == "*" || tag.value == value))
    };
    let is_limited = |name: &str| match claimed.get(name) {
        Some(values) => !values.is_empty() && values.iter().all(|value| is_allowed(name, value)),
        None => name == WORKLOAD && !workload.is_empty() && is_allowed(WORKLOAD, workload),
    };
    // Services and policies select by labels and by tags, so a condition with `labels` must list
    // each one that the token lets a proxy have.
    let is_listed = |(name, values): (&String, &Vec<String>)| {
        let is_label = |value: &str| {
            token
                .labels
                .iter()
                .any(|label| label.name == *name && (label.value == "*" || label.value == value))
        };
        values
            .iter()
            .all(|value| is_label(value) || is_allowed(name, value))
    };
    token.tags.iter().all(|tag| is_limited(&tag.name))
        && (token.labels.is_empty()
            || claims
                .labels
                .as_ref()
                .is_some_and(|labels| labels.iter().chain(claimed).all(is_listed)))
        && claimed
            .keys()
            .filter(|name| name.starts_with("k8s.kuma.io/"))
            .all(|name| is_limited(name))
        && (workload.is_empty()
            || is_allowed(WORKLOAD, workload)
            || is_allowed("kuma.io/service", workload))
}

fn reference(parent: &Value) -> &Value {
    parent
        .get("targetRef")
        .filter(|reference| reference.get("kind").is_some())
        .unwrap_or(&WHOLE_MESH)
}

fn tags<'a>(parent: &'a Value, field: &str, name: &str) -> Vec<&'a Value> {
    parent[field]
        .items()
        .iter()
        .map(|item| &item[name])
        .collect()
}

/// For each item, which conditions accept it. Equal answers are merged, so that long lists do not
/// multiply. An empty list excludes no condition.
fn accepting(
    conditions: &[&Qualifier],
    items: &[&Value],
    accepts: impl Fn(&Qualifier, &Value) -> bool,
) -> BTreeSet<Vec<bool>> {
    if items.is_empty() {
        return BTreeSet::from([vec![true; conditions.len()]]);
    }
    items
        .iter()
        .map(|item| conditions.iter().map(|q| accepts(q, item)).collect())
        .collect()
}

fn all_pairs(left: &BTreeSet<Vec<bool>>, right: &BTreeSet<Vec<bool>>) -> bool {
    left.iter()
        .all(|a| right.iter().all(|b| a.iter().zip(b).any(|(a, b)| *a && *b)))
}

fn accepts_peer(peer: &Option<Peer>, reference: &Value) -> bool {
    peer.as_ref().is_none_or(|peer| {
        peer.target_ref
            .as_ref()
            .is_some_and(|wanted| accepts_target(wanted, reference))
    })
}

fn accepts_target(wanted: &Target, reference: &Value) -> bool {
    let is_equal = |field: &str, value: &str| value.is_empty() || reference[field] == value;
    let contains = |field: &str, pairs: &BTreeMap<String, String>| {
        pairs.iter().all(|(name, value)| {
            reference[field][name]
                .as_str()
                .is_some_and(|found| value == "*" || value == found)
        })
    };
    // Labels take precedence where a reference has both, so its name would not limit it.
    let is_by_name = wanted.name.is_empty()
        || reference["labels"]
            .as_object()
            .is_none_or(|labels| labels.is_empty());
    reference["kind"] == wanted.kind.as_str()
        && is_by_name
        && is_equal("name", &wanted.name)
        && is_equal("mesh", &wanted.mesh)
        && contains("tags", &wanted.tags)
        && contains("labels", &wanted.labels)
}

fn accepts_selector(wanted: &Option<Selector>, tags: &Value) -> bool {
    wanted
        .iter()
        .flat_map(|selector| &selector.tags)
        .all(|(name, pattern)| {
            tags[name]
                .as_str()
                .is_some_and(|value| glob(pattern, value))
        })
}

/// Matches a pattern in which `*` stands for any text.
pub(super) fn glob(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text
        .strip_prefix(head)
        .and_then(|text| text.strip_suffix(tail));
    inner
        .and_then(|inner| {
            middle
                .split('*')
                .try_fold(inner, |text, part| Some(text.split_once(part)?.1))
        })
        .is_some()
}
