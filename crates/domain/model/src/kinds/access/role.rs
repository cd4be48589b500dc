//! AccessRole: a named set of permissions.

use super::{Access, ignored_limits, items, unused_types};
use crate::{
    JsonExt,
    kind::Kind,
    kinds::KindSpec,
    policy::target_ref::TargetRefKind,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// An AccessRole is a named set of permissions, which an AccessRoleBinding gives to users and
/// groups.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRole")]
pub struct AccessRole {
    /// The role allows whatever any of its rules allows.
    #[proto(1)]
    pub rules: Vec<Rule>,
}

/// A rule allows some actions on some resources.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRole.Rule")]
pub struct Rule {
    /// The resource types that the rule applies to. If it is empty, the rule applies to all types.
    #[proto(1)]
    pub types: Vec<String>,
    /// The resource names that the rule applies to. If it is empty, the rule applies to all names.
    #[proto(2)]
    pub names: Vec<String>,
    /// Limits the rule to one Mesh and the resources in it. `*` stands for every mesh.
    #[proto(3)]
    pub mesh: String,
    /// The allowed actions.
    #[proto(4)]
    pub access: Vec<Access>,
    /// Conditions on the content of a resource or a token. One of them must hold.
    #[proto(5)]
    pub when: Vec<Qualifier>,
}

/// A condition holds if all of its parts do. A missing part accepts anything.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRole.Qualifier")]
pub struct Qualifier {
    /// Applies to each of the `sources` of a legacy policy.
    #[proto(1)]
    pub sources: Option<Selector>,
    /// Applies to each of the `destinations` of a legacy policy.
    #[proto(2)]
    pub destinations: Option<Selector>,
    /// Applies to each of the `selectors` of a resource, and to the tags of each inbound of a
    /// Dataplane.
    #[proto(3)]
    pub selectors: Option<Selector>,
    /// Applies to the `spec.targetRef` of a policy.
    #[proto(4)]
    pub target_ref: Option<Target>,
    /// Applies to each item of the `spec.from` of a policy.
    #[proto(5)]
    pub from: Option<Peer>,
    /// Applies to each item of the `spec.to` of a policy.
    #[proto(6)]
    pub to: Option<Peer>,
    /// Applies to the tags of a dataplane token.
    #[proto(7)]
    pub dp_token: Option<TokenQualifier>,
}

/// A condition on a selector.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRole.Selector")]
pub struct Selector {
    /// The selector must have all these tags. A `*` in a value stands for any text.
    #[proto(1)]
    #[serde(rename = "match")]
    pub tags: BTreeMap<String, String>,
}

/// A condition on a `targetRef`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRole.Target")]
pub struct Target {
    /// The reference must have this kind.
    #[proto(1)]
    pub kind: String,
    /// The reference must have this name.
    #[proto(2)]
    pub name: String,
    /// The reference must name this mesh.
    #[proto(3)]
    pub mesh: String,
    /// The reference must have all these tags. The value `*` accepts any value.
    #[proto(4)]
    pub tags: BTreeMap<String, String>,
    /// The reference must have all these labels. The value `*` accepts any value.
    #[proto(5)]
    pub labels: BTreeMap<String, String>,
}

/// A condition on an item of `from` or `to`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRole.Peer")]
pub struct Peer {
    /// Applies to the `targetRef` of the item.
    #[proto(1)]
    pub target_ref: Option<Target>,
}

/// A condition on a dataplane token.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRole.TokenQualifier")]
pub struct TokenQualifier {
    /// The token must be limited to these tags.
    #[proto(1)]
    pub tags: Vec<TokenTag>,
    /// The token must bind its labels, and can list only these labels and the tags above.
    #[proto(2)]
    pub labels: Vec<TokenTag>,
}

/// A tag that a dataplane token must have.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRole.TokenTag")]
pub struct TokenTag {
    /// The name of the tag.
    #[proto(1)]
    pub name: String,
    /// The allowed value. `*` accepts any value.
    #[proto(2)]
    pub value: String,
}

impl View for AccessRole {
    const KIND: Kind = Kind::AccessRole;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| validate(spec, out),
    unused: |spec| [unused_types(spec), ignored_limits(spec)].concat(),
    ..KindSpec::message::<AccessRole>(Kind::AccessRole)
};

fn validate(spec: &Value, out: &mut Violations) {
    for (at, rule) in items(&Path::root(), spec, "rules", true, out) {
        for (field, is_required) in [("types", false), ("names", false), ("access", true)] {
            items(&at, rule, field, is_required, out);
        }
        for (at, condition) in items(&at, rule, "when", false, out) {
            qualifier(&at, condition, out);
        }
    }
}

/// An empty condition would accept everything, which its author cannot have meant.
fn qualifier(at: &Path, condition: &Value, out: &mut Violations) {
    let has = |fields: &[&str]| fields.iter().any(|field| condition.get(*field).is_some());
    let families = [
        has(&["sources", "destinations"]),
        has(&["selectors"]),
        has(&["targetRef", "from", "to"]),
    ];
    match families.into_iter().filter(|is_used| *is_used).count() {
        0 if !has(&["dpToken"]) => out.add(at, "must have at least one condition"),
        0 | 1 => {}
        _ => out.add(
            at,
            "no resource has all of these parts: use separate items for sources and destinations, \
             for selectors, and for targetRef",
        ),
    }
    for field in ["sources", "destinations", "selectors"] {
        if condition.get(field).is_some_and(|selector| {
            selector["match"]
                .as_object()
                .is_none_or(|tags| tags.is_empty())
        }) {
            out.add(at.field(field).field("match"), "must have at least one tag");
        }
    }
    if let Some(reference) = condition.get("targetRef") {
        target(&at.field("targetRef"), reference, out);
    }
    for field in ["from", "to"] {
        if let Some(peer) = condition.get(field) {
            target(&at.field(field).field("targetRef"), &peer["targetRef"], out);
        }
    }
    if let Some(token) = condition.get("dpToken") {
        let at = at.field("dpToken");
        items(&at, token, "tags", true, out);
        items(&at, token, "labels", false, out);
        for (field, item) in [("tags", "tag"), ("labels", "label")] {
            if token[field]
                .items()
                .iter()
                .any(|pair| pair.get("name").is_none() || pair.get("value").is_none())
            {
                out.add(
                    at.field(field),
                    format!("each {item} must have a name and a value"),
                );
            }
        }
    }
}

fn target(at: &Path, reference: &Value, out: &mut Violations) {
    let kinds = TargetRefKind::ALL.map(TargetRefKind::as_str);
    if !reference["kind"]
        .as_str()
        .is_some_and(|kind| kinds.contains(&kind))
    {
        out.add(
            at.field("kind"),
            format!("must be one of {}", kinds.join(", ")),
        );
    }
}
