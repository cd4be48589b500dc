//! Which MeshOPAs may rely on each other.
//!
//! A resource does not say who wrote it. But roles and namespaces limit writers by what a policy
//! selects, so whoever may write a policy for some proxies may also write one for fewer.

use crate::{Resource, Tags, TargetRef, TargetRefKind, labels};
use serde::Deserialize;

/// The proxies that a MeshOPA is for, and where it was written.
#[derive(Clone, Debug, PartialEq)]
pub struct Scope {
    target: TargetRef,
    /// The namespace of a tenant's policy.
    tenant: Option<String>,
    is_of_global: bool,
}

fn is_subset(few: &Tags, many: &Tags) -> bool {
    few.iter().all(|(key, value)| many.get(key) == Some(value))
}

impl Scope {
    /// The scope of a MeshOPA.
    pub fn of(policy: &Resource) -> Scope {
        let is_of_tenant = policy
            .label(labels::POLICY_ROLE)
            .is_some_and(|role| role != "system");
        Scope {
            target: TargetRef::deserialize(&policy.spec.value()["targetRef"]).unwrap_or_default(),
            tenant: is_of_tenant.then(|| policy.namespace().to_owned()),
            is_of_global: policy.label(labels::ORIGIN) == Some("global"),
        }
    }

    pub(super) fn is_of_tenant(&self) -> bool {
        self.tenant.is_some()
    }

    /// Whether the policy is for the proxies of every team.
    pub(super) fn is_mesh_wide(&self) -> bool {
        let target = &self.target;
        let is_narrowed =
            !(target.name.is_empty() && target.labels.is_empty() && target.tags.is_empty());
        !self.is_of_tenant() && !is_narrowed
    }

    /// Whether `other` is the same scope, or a part of this one.
    pub fn encloses(&self, other: &Scope) -> bool {
        let wide = &self.target;
        let narrow = &other.target;
        let is_open_or_same = |wide: &str, narrow: &str| wide.is_empty() || wide == narrow;
        let selects_all = wide.kind == TargetRefKind::Mesh
            || (wide.kind == narrow.kind
                && is_open_or_same(&wide.name, &narrow.name)
                && is_open_or_same(&wide.namespace, &narrow.namespace)
                && is_subset(&wide.labels, &narrow.labels)
                && is_subset(&wide.tags, &narrow.tags));
        selects_all
            && (!self.is_of_tenant() || self.tenant == other.tenant)
            && (self.is_of_global || !other.is_of_global)
    }
}
