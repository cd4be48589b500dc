//! MeshTCPRoute.

use super::KindSpec;
use crate::{
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common,
        target_ref::{self, Allowed, BackendRef, TargetRef, TargetRefKind as K, TopLevel},
    },
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshTCPRoute redirects or splits TCP connections.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct MeshTCPRoute {
    /// The proxies that the policy applies to. The default is all in the mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The route for each destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(at_least(1))]
    pub to: Option<Vec<To>>,
}

/// `to[]`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct To {
    /// The destination.
    pub target_ref: TargetRef,
    /// The routing rule. Without one, connections go to the original destination.
    #[serde(default)]
    #[schema(required, at_most(1))]
    pub rules: Vec<Rule>,
}

/// `to[].rules[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Rule {
    /// What happens to the connections.
    #[schema(required)]
    pub default: RuleConf,
}

/// `to[].rules[].default`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct RuleConf {
    /// The destinations, by weight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend_refs: Option<Vec<BackendRef>>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshTCPRoute::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    ..KindSpec::spec(Kind::MeshTCPRoute, || &SCHEMA)
};

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<MeshTCPRoute>(spec, out) else {
        return;
    };
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TopLevel::USUAL, false, out);
    let gateway = spec
        .target_ref
        .as_ref()
        .is_some_and(|r| r.kind == K::MeshGateway);
    let kinds: &[K] = if gateway {
        &[K::Mesh]
    } else {
        &[
            K::MeshService,
            K::MeshExternalService,
            K::MeshMultiZoneService,
        ]
    };
    let backends = Allowed {
        kinds: &[
            K::MeshService,
            K::MeshServiceSubset,
            K::MeshExternalService,
            K::MeshMultiZoneService,
        ],
        invalid_name: Some(target_ref::UNRESOLVED_BACKEND),
        ..Allowed::default()
    };
    for (i, to) in spec.to.iter().flatten().enumerate() {
        let at = Path::of("spec.to").index(i);
        target_ref::validate(
            &to.target_ref,
            &at.field("targetRef"),
            &Allowed::only(kinds),
            out,
        );
        for (j, rule) in to.rules.iter().enumerate() {
            let at = at
                .field("rules")
                .index(j)
                .field("default")
                .field("backendRefs");
            let refs = rule.default.backend_refs.as_deref().unwrap_or_default();
            if refs.is_empty() {
                out.add(&at, "must be defined");
            }
            refs.iter().enumerate().for_each(|(i, backend)| {
                target_ref::validate_backend(backend, &at.index(i), &backends, out)
            });
        }
    }
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<MeshTCPRoute>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    target_ref::top_level_warning(spec.target_ref.as_ref())
        .into_iter()
        .collect()
}
