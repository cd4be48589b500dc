//! Reduces the merged `to` rules of one kind to fingerprints, by the service that they apply to.

use super::fingerprint;
use crate::{
    Policy,
    catalogue::names,
    memo::{ByPtr, Remembered, weight},
    view::MeshView,
};
use ikada_model::{
    Key, Kind, Resource,
    labels::{DISPLAY_NAME, TAG_SERVICE},
    mesh::MeshServicesMode,
};
use ikada_policy::{PolicySpec, ToRules, TypedMatch, backend::each_backend_ref};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    slice,
    sync::Arc,
};

/// The rules of one kind for one proxy.
pub struct RuleSummary {
    pub kind: Kind,
    /// The fingerprint of all rules.
    pub content: u64,
    /// The rules for the services that have none of their own.
    pub for_mesh: ServiceRules,
    pub by_service: BTreeMap<String, ServiceRules>,
    /// The rules that are attached to each MeshHTTPRoute.
    pub by_route: BTreeMap<Key, ServiceRules>,
}

/// The rules of one kind for one service, with those for its ports.
#[derive(Default, Hash)]
pub struct ServiceRules {
    /// The fingerprint of the confs and of the policies that they come from.
    pub content: u64,
    /// The fingerprint of the confs alone.
    pub confs: u64,
    /// The fingerprint of the fields that the confs have, with no values but booleans.
    pub fields: u64,
    /// The policies that define its routes.
    pub routes: BTreeSet<Key>,
    /// The display names of the services that its routes lead to.
    pub backends: BTreeSet<String>,
    /// Whether a route also finds a backend without its name.
    pub has_unnamed_backend: bool,
}

#[derive(PartialEq, Eq, Hash)]
struct SummaryKey {
    kind: Kind,
    /// It is `None` if no policy selects the proxy.
    rules: Option<ByPtr<ToRules>>,
    has_legacy_services: bool,
}

impl Remembered for SummaryKey {
    type Value = Arc<RuleSummary>;
    const NAME: &'static str = "rule_summaries";

    fn weight(&self, summary: &Arc<RuleSummary>) -> usize {
        weight::TREE_NODE * (1 + summary.by_service.len() + summary.by_route.len())
    }
}

impl RuleSummary {
    pub(super) fn of(mesh_view: &MeshView<'_>, policy: &Policy, matched: &TypedMatch) -> Arc<Self> {
        let has_legacy_services = mesh_view.mesh.mesh_services.mode != MeshServicesMode::Exclusive;
        let key = SummaryKey {
            kind: policy.kind,
            rules: (!matched.policies.is_empty()).then(|| ByPtr(matched.to.clone())),
            has_legacy_services,
        };

        mesh_view.memo.intern(key, || {
            Arc::new(RuleSummary::new(policy, matched, has_legacy_services))
        })
    }

    fn new(policy: &Policy, matched: &TypedMatch, has_legacy_services: bool) -> Self {
        let origins = RuleOrigins::of(policy, matched);
        let mut summary = RuleSummary {
            kind: policy.kind,
            content: origins.all,
            for_mesh: ServiceRules::default(),
            by_service: BTreeMap::new(),
            by_route: BTreeMap::new(),
        };

        for (kri, rule) in &matched.to.resource {
            let target = &rule.resource;
            let rules = match target.kind() {
                Kind::Mesh => &mut summary.for_mesh,
                Kind::MeshHTTPRoute => summary.by_route.entry(target.key.clone()).or_default(),
                _ => summary.by_service.entry(names::of(target)).or_default(),
            };

            let place = fingerprint((kri.kind, &kri.zone, &kri.section));
            rules.add_confs(place, &rule.conf, policy);
            for origin in &rule.origins {
                origins.add_to(rules, &origin.policy);
            }
        }

        // Reading these rules merges them, which most meshes never need.
        if has_legacy_services {
            for rule in matched.to.subset.iter() {
                let (of_service, others): (Vec<_>, Vec<_>) =
                    rule.subset.iter().partition(|tag| tag.key == TAG_SERVICE);
                let rules = match of_service.iter().find(|tag| !tag.not && tag.value != "*") {
                    Some(tag) => summary.by_service.entry(tag.value.clone()).or_default(),
                    None => &mut summary.for_mesh,
                };

                rules.add_confs(fingerprint(others), slice::from_ref(&rule.conf), policy);
                for origin in rule.origins.iter() {
                    origins.add_to(rules, origin);
                }
            }
        }

        let parts = (&summary.for_mesh, &summary.by_service, &summary.by_route);
        summary.content = fingerprint((summary.content, parts));
        summary
    }
}

/// It is `None` for a policy without `to` items.
pub(super) fn fingerprint_of_items(policy: &Resource) -> Option<u64> {
    let has_items = !policy.view::<PolicySpec>()?.to.is_empty();
    has_items.then(|| fingerprint((&policy.key, &policy.labels, policy.spec.text())))
}

/// The fingerprints of the policies that have `to` items.
struct RuleOrigins<'a> {
    each: HashMap<&'a Key, u64>,
    all: u64,
    are_routes: bool,
}

impl<'a> RuleOrigins<'a> {
    fn of(kind: &Policy, matched: &'a TypedMatch) -> Self {
        let mut origins = RuleOrigins {
            each: HashMap::new(),
            all: 0,
            are_routes: kind.routes(),
        };

        for policy in matched.policies.iter() {
            if let Some(own) = fingerprint_of_items(policy) {
                origins.each.insert(&policy.key, own);
                origins.all = fingerprint((origins.all, own));
            }
        }
        origins
    }

    fn add_to(&self, rules: &mut ServiceRules, policy: &Resource) {
        rules.content = fingerprint((rules.content, self.each.get(&policy.key)));
        if self.are_routes {
            rules.routes.insert(policy.key.clone());
        }
    }
}

impl ServiceRules {
    /// `place` tells the rules of one service apart.
    fn add_confs(&mut self, place: u64, confs: &[Arc<Value>], kind: &Policy) {
        for conf in confs {
            self.confs = fingerprint((self.confs, place, conf));
            self.fields = fingerprint((self.fields, fields_of(conf)));
            if kind.routes() {
                self.add_backends(conf);
            }
        }
        self.content = fingerprint((self.content, self.confs));
    }

    fn add_backends(&mut self, conf: &Value) {
        each_backend_ref(conf, &mut |reference| {
            let target = &reference.target_ref;
            let name = target.labels.get(DISPLAY_NAME).unwrap_or(&target.name);
            if name.is_empty() {
                self.has_unnamed_backend = true;
            } else {
                self.backends.insert(name.clone());
            }
        });
    }
}

fn fields_of(conf: &Value) -> u64 {
    let parts: BTreeSet<u64> = match conf {
        Value::Object(fields) => fields
            .iter()
            .map(|(name, field)| fingerprint((name, fields_of(field))))
            .collect(),
        Value::Array(items) => items.iter().map(fields_of).collect(),
        Value::Bool(is_set) => return fingerprint(is_set),
        _ => return 0,
    };
    fingerprint(parts)
}
