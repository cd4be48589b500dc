//! Writes MeshTrafficPermissions that allow single clients, and takes out of existing ones what
//! allows every client.

pub use crate::selectors::{Selector, Selectors};

use ikada_model::{JsonExt, Kind, Resource, labels::TAG_SERVICE};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The label of the permissions that were proposed from observed calls. Its value is `true`.
pub const OBSERVED: &str = "ikada.io/observed";
const SPIFFE: &str = "spiffe://";
/// A name becomes the value of a label, which may have 63 characters.
const MAX_NAME: usize = 63;

/// Valid names for a policy, the most readable first. They depend only on the arguments, so that a
/// later run finds the policy again.
pub fn names(wanted: &str, target: &Value) -> impl Iterator<Item = String> {
    let plain: String = wanted
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() {
                c.to_ascii_lowercase()
            } else {
                '-'
            }
        })
        .collect();
    let stem = plain[..plain.len().min(MAX_NAME - 9)].to_owned();
    let text = format!("{wanted}{target}");
    let hashed = (0_u32..).map(move |attempt| {
        // This is FNV-1a, because the standard library's hash may change between releases.
        let hash = text.bytes().fold(0x811c_9dc5 ^ attempt, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
        format!("{stem}-{hash:08x}")
    });
    (plain.len() <= MAX_NAME && !plain.ends_with('-'))
        .then_some(plain)
        .into_iter()
        .chain(hashed)
}

/// Appends the items that a list lacks.
fn extend(list: &mut Value, items: impl Iterator<Item = Value>) {
    let mut all = list.as_array().cloned().unwrap_or_default();
    let known: BTreeSet<String> = all.iter().map(Value::to_string).collect();
    all.extend(items.filter(|item| !known.contains(&item.to_string())));
    *list = all.into();
}

/// Makes a spec with `rules` allow these SPIFFE IDs too.
pub fn allow_by_rules(spec: &mut Value, clients: &BTreeSet<String>) {
    let item = |id| json!({"spiffeID": {"type": "Exact", "value": id}});
    allow_items(spec, clients.iter().map(item));
}

/// Adds items to `allow` in a spec with `rules`.
pub fn allow_items(spec: &mut Value, items: impl Iterator<Item = Value>) {
    if !spec["rules"][0].is_object() {
        spec["rules"] = json!([{}]);
    }
    extend(&mut spec["rules"][0]["default"]["allow"], items);
}

/// Makes a spec with `from` allow these SPIFFE IDs too. It can name only the services of the mesh's
/// own CA.
pub fn allow_by_from(spec: &mut Value, mesh: &str, clients: &BTreeSet<String>) {
    let prefix = format!("{SPIFFE}{mesh}/");
    let item = |service: &str| {
        json!({
            "targetRef": {"kind": "MeshSubset", "tags": {TAG_SERVICE: service}},
            "default": {"action": "Allow"},
        })
    };
    extend(
        &mut spec["from"],
        clients
            .iter()
            .filter_map(|id| id.strip_prefix(&prefix))
            .map(item),
    );
}

/// The scheme and trust domain of a SPIFFE ID, with the slash that follows them.
pub fn trust_domain(id: &str) -> Option<&str> {
    Some(&id[..=SPIFFE.len() + id.strip_prefix(SPIFFE)?.find('/')?])
}

fn is_any_tag(tags: &Value) -> bool {
    tags.as_object().is_none_or(|tags| {
        tags.iter()
            .all(|(tag, value)| tag == TAG_SERVICE && value == "*")
    })
}

fn from_allows(item: &Value) -> bool {
    !ikada_policy::permission::denies(&item["default"])
}

/// Whether an item of `from` allows some clients, but not all.
pub fn allows_some_by_from(spec: &Value) -> bool {
    spec["from"]
        .items()
        .iter()
        .any(|item| from_allows(item) && !is_any_client(&item["targetRef"]))
}

fn is_any_client(target: &Value) -> bool {
    target["kind"] == "Mesh" || (target["kind"] == "MeshSubset" && is_any_tag(&target["tags"]))
}

/// Removes the items that `is_unwanted` selects from a list, and the list if that empties it.
/// Returns whether there were any.
fn remove(parent: &mut Value, field: &str, is_unwanted: impl Fn(&Value) -> bool) -> bool {
    let Some(list) = parent.get_mut(field).and_then(Value::as_array_mut) else {
        return false;
    };
    let before = list.len();
    list.retain(|item| !is_unwanted(item));
    let after = list.len();
    if let Some(fields) = parent.as_object_mut().filter(|_| after == 0) {
        fields.remove(field);
    }
    after < before
}

/// What is left of a permission without the items that allow every client.
#[derive(Debug, PartialEq, Eq)]
pub enum Remainder {
    /// It has no such item.
    Unchanged,
    /// It has nothing else.
    Nothing,
    /// This spec is left.
    Spec(Value),
}

/// Takes out what allows every request of every client in one of the mesh's `trust_domains`. The
/// clients of other trust domains have no proxy here that could be observed, so what allows them
/// stays.
pub fn without_allow_all(permission: &Resource, trust_domains: &BTreeSet<String>) -> Remainder {
    let mut spec = permission.spec.parsed();
    let is_whole_domain = |item: &Value| {
        let has_other_condition = item.as_object().is_some_and(|fields| {
            fields
                .iter()
                .any(|(name, value)| name != "spiffeID" && !value.is_null())
        });
        let prefix = item["spiffeID"]["value"]
            .as_str()
            .filter(|prefix| !prefix.is_empty() && item["spiffeID"]["type"] == "Prefix");
        !has_other_condition
            && prefix.is_some_and(|prefix| {
                trust_domains
                    .iter()
                    .any(|domain| domain.starts_with(prefix))
            })
    };
    let mut has_changed = match permission.kind() {
        Kind::TrafficPermission => {
            remove(&mut spec, "sources", |source| is_any_tag(&source["match"]))
        }
        _ => remove(&mut spec, "from", |item| {
            from_allows(item) && is_any_client(&item["targetRef"])
        }),
    };
    let rules = spec
        .get_mut("rules")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    for conf in rules.filter_map(|rule| rule.get_mut("default")) {
        has_changed |= remove(conf, "allow", is_whole_domain)
            | remove(conf, "allowWithShadowDeny", is_whole_domain);
    }
    remove(&mut spec, "rules", |rule| {
        ["allow", "allowWithShadowDeny", "deny"]
            .iter()
            .all(|list| rule["default"][list][0].is_null())
    });
    match (
        has_changed,
        ["sources", "from", "rules"]
            .iter()
            .any(|list| !spec[list][0].is_null()),
    ) {
        (false, _) => Remainder::Unchanged,
        (true, false) => Remainder::Nothing,
        (true, true) => Remainder::Spec(spec),
    }
}
