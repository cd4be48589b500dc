//! `targetRef` and `backendRef`: typed form, schema and rules.

use crate::{
    kind::Kind,
    labels,
    meta::ValidateContext,
    schema::Describe,
    violation::{Path, Violations},
};
use serde::{Deserialize, Deserializer, Serialize};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// What a targetRef can name. The order is the precedence of top-level kinds, weakest first.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    Describe,
)]
#[allow(missing_docs)]
pub enum TargetRefKind {
    #[default]
    Mesh,
    Dataplane,
    MeshSubset,
    MeshGateway,
    MeshService,
    MeshExternalService,
    MeshMultiZoneService,
    MeshServiceSubset,
    MeshHTTPRoute,
    /// A text that is none of them. No schema allows it; where it is stored all the same, the
    /// reference selects nothing.
    #[serde(other)]
    Unknown,
}

impl TargetRefKind {
    /// All that can be written, in the order of the schema.
    pub const ALL: [TargetRefKind; 9] = [
        TargetRefKind::Mesh,
        TargetRefKind::MeshSubset,
        TargetRefKind::MeshGateway,
        TargetRefKind::MeshService,
        TargetRefKind::MeshExternalService,
        TargetRefKind::MeshMultiZoneService,
        TargetRefKind::MeshServiceSubset,
        TargetRefKind::MeshHTTPRoute,
        TargetRefKind::Dataplane,
    ];
    /// As written; `""` for unknown ones.
    pub fn as_str(self) -> &'static str {
        match self {
            TargetRefKind::Mesh => "Mesh",
            TargetRefKind::Dataplane => "Dataplane",
            TargetRefKind::MeshSubset => "MeshSubset",
            TargetRefKind::MeshGateway => "MeshGateway",
            TargetRefKind::MeshService => "MeshService",
            TargetRefKind::MeshExternalService => "MeshExternalService",
            TargetRefKind::MeshMultiZoneService => "MeshMultiZoneService",
            TargetRefKind::MeshServiceSubset => "MeshServiceSubset",
            TargetRefKind::MeshHTTPRoute => "MeshHTTPRoute",
            TargetRefKind::Unknown => "",
        }
    }
    /// The kind of resource that such a reference in a `to` item names. `None` for those that know
    /// a destination by its tags, and for MeshGateway and Dataplane, which are never destinations.
    pub fn resource(self) -> Option<Kind> {
        match self {
            TargetRefKind::Mesh => Some(Kind::Mesh),
            TargetRefKind::MeshService => Some(Kind::MeshService),
            TargetRefKind::MeshExternalService => Some(Kind::MeshExternalService),
            TargetRefKind::MeshMultiZoneService => Some(Kind::MeshMultiZoneService),
            TargetRefKind::MeshHTTPRoute => Some(Kind::MeshHTTPRoute),
            _ => None,
        }
    }
}

/// Kinds of proxies that a targetRef of kind Mesh or MeshSubset can be narrowed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum ProxyType {
    Sidecar,
    Gateway,
    /// None that a schema allows.
    #[serde(other)]
    Unknown,
}

/// Tags or labels.
pub type Tags = BTreeMap<String, String>;

/// What is null counts as absent.
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    d: D,
) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(d)?.unwrap_or_default())
}

/// A reference to proxies or destinations. What is not set is empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct TargetRef {
    /// The kind of thing that is selected.
    #[schema(required, one_of(&TargetRefKind::ALL.map(TargetRefKind::as_str)))]
    pub kind: TargetRefKind,
    /// The name of the resource or service.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub name: String,
    /// The tags that select a subset.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Tags::is_empty"
    )]
    pub tags: Tags,
    /// This field is reserved for references to other meshes.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub mesh: String,
    /// The types of proxy that are selected. The default is all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_types: Option<Vec<ProxyType>>,
    /// The Kubernetes namespace of the resource.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub namespace: String,
    /// The labels that select resources, in place of a name.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Tags::is_empty"
    )]
    pub labels: Tags,
    /// The name of one inbound of a Dataplane, or of one port of a service.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub section_name: String,
}

impl TargetRef {
    /// A targetRef of this kind alone.
    pub fn of(kind: TargetRefKind) -> Self {
        TargetRef {
            kind,
            ..TargetRef::default()
        }
    }
}

/// Where a route sends traffic. `weight` has the schema default 1.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct BackendRef {
    /// The destination.
    #[serde(flatten)]
    pub target_ref: TargetRef,
    /// The share of traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_least(0), or(1))]
    pub weight: Option<u32>,
    /// The port of the destination.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
}

impl BackendRef {
    /// Whether it names a resource, and not just a `kuma.io/service`.
    pub fn is_real(&self) -> bool {
        match self.target_ref.kind {
            TargetRefKind::MeshService => {
                self.port.is_some() || !self.target_ref.section_name.is_empty()
            }
            TargetRefKind::MeshExternalService | TargetRefKind::MeshMultiZoneService => true,
            _ => false,
        }
    }

    /// Weight, default 1.
    pub fn weight(&self) -> u32 {
        self.weight.unwrap_or(1)
    }
}

/// Name that Kubernetes' Gateway API controllers write for a backend they cannot resolve.
pub const UNRESOLVED_BACKEND: &str = "kuma.io/unresolved-backend";

/// What a policy kind accepts at one place.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allowed<'a> {
    /// Kinds.
    pub kinds: &'a [TargetRefKind],
    /// MeshGateway may carry listener tags.
    pub gateway_tags: bool,
    /// The policy configures inbounds (`from` or `rules`), so a Dataplane may be narrowed to one.
    pub inbound: bool,
    /// A name that need not be well-formed.
    pub invalid_name: Option<&'a str>,
}

impl<'a> Allowed<'a> {
    /// These kinds, without any exception.
    pub fn only(kinds: &'a [TargetRefKind]) -> Self {
        Allowed {
            kinds,
            ..Allowed::default()
        }
    }
}

/// Checks a backendRef found at `path`.
pub fn validate_backend(
    backend: &BackendRef,
    path: &Path,
    allowed: &Allowed<'_>,
    out: &mut Violations,
) {
    validate(&backend.target_ref, path, allowed, out);
    if backend.target_ref.kind == TargetRefKind::MeshMultiZoneService && backend.port.is_none() {
        out.add(
            path.field("port"),
            "must be defined with kind MeshMultiZoneService",
        );
    }
}

/// Checks a targetRef found at `path`.
pub fn validate(r: &TargetRef, path: &Path, allowed: &Allowed<'_>, out: &mut Violations) {
    use TargetRefKind as K;
    if !allowed.kinds.contains(&r.kind) {
        out.add(
            path.field("kind"),
            format!("value '{}' is not supported", r.kind.as_str()),
        );
        return;
    }
    let has = |field: &str| match field {
        "name" => !r.name.is_empty(),
        "labels" => !r.labels.is_empty(),
        "tags" => !r.tags.is_empty(),
        "sectionName" => !r.section_name.is_empty(),
        "namespace" => !r.namespace.is_empty(),
        "proxyTypes" => r.proxy_types.is_some(),
        _ => !r.mesh.is_empty(),
    };
    let kind = r.kind.as_str();
    let forbidden = |fields: &[&str], out: &mut Violations| {
        for f in fields.iter().filter(|f| has(f)) {
            out.add(path.field(f), format!("must not be set with kind {kind}"));
        }
    };
    match r.kind {
        K::Mesh => {
            if has("name") {
                out.add(
                    path.field("name"),
                    format!("using name with kind {kind} is not yet supported"),
                );
            }
            forbidden(&["mesh", "labels", "tags", "sectionName", "namespace"], out);
            proxy_types(r, path, out);
        }
        K::MeshSubset => {
            forbidden(&["mesh", "name", "labels", "sectionName", "namespace"], out);
            tags(&r.tags, &path.field("tags"), false, out);
            proxy_types(r, path, out);
        }
        K::Dataplane => {
            forbidden(&["mesh", "tags", "proxyTypes"], out);
            well_formed_name(r, path, allowed, out);
            if has("labels") && (has("name") || has("namespace")) {
                out.add(
                    path.field("labels"),
                    "either labels or name and namespace must be specified",
                );
            }
            if has("sectionName") && !allowed.inbound {
                out.add(
                    path.field("sectionName"),
                    "can only be used with inbound policies",
                );
            }
        }
        K::MeshService | K::MeshHTTPRoute => {
            forbidden(&["mesh", "tags", "proxyTypes"], out);
            if r.kind == K::MeshHTTPRoute {
                forbidden(&["sectionName"], out);
            }
            well_formed_name(r, path, allowed, out);
            name_or_labels(has("name"), has("labels"), kind, path, out);
            if has("labels") && (has("name") || has("namespace")) {
                out.add(
                    path.field("labels"),
                    "either labels or name and namespace must be specified",
                );
            }
        }
        K::MeshExternalService => {
            forbidden(&["mesh", "tags", "sectionName", "proxyTypes"], out);
            well_formed_name(r, path, allowed, out);
            name_or_labels(has("name"), has("labels"), kind, path, out);
            if has("labels") && has("name") {
                out.add(
                    path.field("labels"),
                    "either labels or name must be specified",
                );
            }
        }
        // Kuma checks nothing here, and neither do we: a stricter check would refuse what it
        // accepts.
        K::MeshMultiZoneService => {}
        K::Unknown => {}
        K::MeshServiceSubset | K::MeshGateway => {
            forbidden(
                &["mesh", "labels", "sectionName", "namespace", "proxyTypes"],
                out,
            );
            well_formed_name(r, path, allowed, out);
            if !has("name") {
                out.add(
                    path.field("name"),
                    format!("must be set when kind is {kind}"),
                );
            }
            if r.kind == K::MeshGateway && !allowed.gateway_tags {
                forbidden(&["tags"], out);
            } else {
                tags(&r.tags, &path.field("tags"), true, out);
            }
        }
    }
}

/// Kinds that a policy accepts at the top level: `always`, and `system` only for policies with role
/// `system` (on Universal all are).
#[derive(Clone, Copy, Debug)]
pub struct TopLevel<'a> {
    /// Whatever the role.
    pub always: &'a [TargetRefKind],
    /// With role `system` only.
    pub system: &'a [TargetRefKind],
    /// See [`Allowed`].
    pub gateway_tags: bool,
}

impl TopLevel<'_> {
    /// What most kinds accept: any choice of proxies, and with the role `system` a gateway's
    /// listeners.
    pub const USUAL: TopLevel<'static> = TopLevel {
        always: &[
            TargetRefKind::Mesh,
            TargetRefKind::MeshSubset,
            TargetRefKind::MeshService,
            TargetRefKind::MeshServiceSubset,
            TargetRefKind::Dataplane,
        ],
        system: &[TargetRefKind::MeshGateway],
        gateway_tags: true,
    };
}

/// Checks the optional `spec.targetRef`.
pub fn validate_top(
    ctx: &ValidateContext<'_>,
    r: Option<&TargetRef>,
    top: &TopLevel<'_>,
    inbound: bool,
    out: &mut Violations,
) {
    let Some(r) = r else { return };
    let mut kinds = SmallVec::<TargetRefKind, 16>::from(top.always);
    if ctx
        .labels
        .and_then(|l| l.get(labels::POLICY_ROLE))
        .is_none_or(|role| role == "system")
    {
        kinds.extend(top.system);
    }
    let allowed = Allowed {
        kinds: &kinds,
        gateway_tags: top.gateway_tags,
        inbound,
        invalid_name: None,
    };
    validate(r, &Path::of("spec.targetRef"), &allowed, out);
}

/// Whether a top-level targetRef may select builtin gateways, which some kinds configure by `to`
/// alone.
pub fn selects_gateways(r: Option<&TargetRef>) -> bool {
    use TargetRefKind as K;
    let Some(r) = r else { return true };
    match r.kind {
        K::MeshGateway | K::MeshHTTPRoute => true,
        K::Mesh | K::MeshSubset => r
            .proxy_types
            .as_deref()
            .is_none_or(|all| all.is_empty() || all.contains(&ProxyType::Gateway)),
        _ => false,
    }
}

/// Warning about the kind of a top-level targetRef.
pub fn top_level_warning(r: Option<&TargetRef>) -> Option<String> {
    use TargetRefKind as K;
    match r?.kind {
        kind @ (K::MeshService | K::MeshServiceSubset | K::MeshSubset) => Some(format!(
            "{} value for 'targetRef.kind' is deprecated, use Dataplane with labels instead",
            kind.as_str()
        )),
        K::MeshHTTPRoute => Some(
            "MeshHTTPRoute value for 'targetRef.kind' is deprecated, use MeshHTTPRoute in \
             spec.to[].targetRef"
                .to_owned(),
        ),
        _ => None,
    }
}

fn proxy_types(r: &TargetRef, path: &Path, out: &mut Violations) {
    if r.proxy_types.as_ref().is_some_and(Vec::is_empty) {
        out.add(
            path.field("proxyTypes"),
            "must be undefined or have at least one element",
        );
    }
}

fn name_or_labels(name: bool, labels: bool, kind: &str, path: &Path, out: &mut Violations) {
    if !name && !labels {
        out.add(
            path,
            format!("name or labels must be set when kind is {kind}"),
        );
    }
}

fn well_formed_name(r: &TargetRef, path: &Path, allowed: &Allowed<'_>, out: &mut Violations) {
    let ok =
        |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'.' | b'-' | b'_');
    if !r.name.bytes().all(ok) && allowed.invalid_name != Some(&r.name) {
        out.add(
            path.field("name"),
            "invalid characters: must consist of lower case alphanumeric characters, '-', '.' and \
             '_'.",
        );
    }
}

/// Tags of a reference; `selector` values may be `*` and may hold slashes.
fn tags(tags: &Tags, path: &Path, selector: bool, out: &mut Violations) {
    let common = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_' | b':');
    for (key, value) in tags {
        if key.is_empty() {
            out.add(path, "tag name must be non-empty");
        }
        let at = path.key(key);
        if !key.bytes().all(|b| common(b) || b == b'/') {
            out.add(
                &at,
                "tag name must consist of alphanumeric characters, dots, dashes, slashes and \
                 underscores",
            );
        }
        if value.is_empty() {
            out.add(&at, "tag value must be non-empty");
        }
        if selector {
            if value != "*" && !value.bytes().all(|b| common(b) || b == b'/') {
                out.add(
                    &at,
                    "tag value must consist of alphanumeric characters, dots, dashes, slashes and \
                     underscores or be \"*\"",
                );
            }
        } else if !value.bytes().all(common) {
            out.add(
                &at,
                "tag value must consist of alphanumeric characters, dots, dashes and underscores",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn check(v: Value, allowed: &Allowed<'_>) -> Vec<(String, String)> {
        let r: TargetRef = serde_json::from_value(v).unwrap();
        let mut out = Violations::new();
        validate(&r, &Path::of("t"), allowed, &mut out);
        out.into_iter().map(|v| (v.field, v.message)).collect()
    }
    fn of(found: &[(&str, &str)]) -> Vec<(String, String)> {
        found
            .iter()
            .map(|(a, b)| ((*a).to_owned(), (*b).to_owned()))
            .collect()
    }

    #[test]
    fn rules_per_kind() {
        let all = Allowed {
            kinds: &TargetRefKind::ALL,
            ..Allowed::default()
        };
        for good in [
            json!({"kind": "Mesh"}),
            json!({"kind": "Mesh", "proxyTypes": ["Sidecar"]}),
            json!({"kind": "MeshSubset", "tags": {"kuma.io/zone": "a"}}),
            json!({"kind": "Dataplane", "labels": {"a": "b"}}),
            json!({"kind": "Dataplane", "name": "x"}),
            json!({"kind": "MeshService", "name": "x", "sectionName": "http"}),
            json!({"kind": "MeshHTTPRoute", "labels": {"a": "b"}}),
            json!({"kind": "MeshExternalService", "name": "x", "namespace": "y"}),
            json!({"kind": "MeshMultiZoneService", "tags": {"": ""}, "mesh": "x"}),
            json!({"kind": "MeshServiceSubset", "name": "x", "tags": {"v": "*"}}),
            json!({"kind": "MeshGateway", "name": "x"}),
        ] {
            assert_eq!(check(good.clone(), &all), of(&[]), "{good}");
        }
        assert_eq!(
            check(
                json!({"kind": "Mesh", "name": "x", "tags": {"a": "b"}, "proxyTypes": []}),
                &all
            ),
            of(&[
                ("t.name", "using name with kind Mesh is not yet supported"),
                ("t.tags", "must not be set with kind Mesh"),
                (
                    "t.proxyTypes",
                    "must be undefined or have at least one element"
                ),
            ])
        );
        assert_eq!(
            check(
                json!({"kind": "Dataplane", "name": "X", "labels": {"a": "b"}, "sectionName": "s"}),
                &all
            ),
            of(&[
                (
                    "t.name",
                    "invalid characters: must consist of lower case alphanumeric characters, '-', \
                     '.' and '_'."
                ),
                (
                    "t.labels",
                    "either labels or name and namespace must be specified"
                ),
                ("t.sectionName", "can only be used with inbound policies"),
            ])
        );
        assert_eq!(
            check(json!({"kind": "MeshService"}), &all),
            of(&[("t", "name or labels must be set when kind is MeshService")])
        );
        assert_eq!(
            check(json!({"kind": "MeshGateway", "tags": {"a": "b"}}), &all),
            of(&[
                ("t.name", "must be set when kind is MeshGateway"),
                ("t.tags", "must not be set with kind MeshGateway")
            ])
        );
        assert_eq!(
            check(
                json!({"kind": "MeshGateway", "name": "g", "tags": {"a": "?"}}),
                &Allowed {
                    gateway_tags: true,
                    ..all
                }
            ),
            of(&[(
                "t.tags[\"a\"]",
                "tag value must consist of alphanumeric characters, dots, dashes, slashes and \
                 underscores or be \"*\""
            )])
        );
        assert_eq!(
            check(
                json!({"kind": "MeshSubset"}),
                &Allowed {
                    kinds: &[TargetRefKind::Mesh],
                    ..Allowed::default()
                }
            ),
            of(&[("t.kind", "value 'MeshSubset' is not supported")])
        );
    }

    #[test]
    fn roles() {
        let top = TopLevel {
            always: &[TargetRefKind::Mesh],
            system: &[TargetRefKind::MeshGateway],
            gateway_tags: true,
        };
        let r = TargetRef {
            name: "g".into(),
            ..TargetRef::of(TargetRefKind::MeshGateway)
        };
        let count = |role: Option<&str>| {
            let labels = role.map(|v| {
                [(labels::POLICY_ROLE.to_owned(), v.to_owned())]
                    .into_iter()
                    .collect()
            });
            let mut out = Violations::new();
            validate_top(
                &ValidateContext {
                    labels: labels.as_ref(),
                    ..ValidateContext::default()
                },
                Some(&r),
                &top,
                false,
                &mut out,
            );
            out.as_slice().len()
        };
        assert_eq!(
            (count(None), count(Some("system")), count(Some("producer"))),
            (0, 0, 1)
        );
    }
}
