//! The policies that a zone keeps to itself with the label `kuma.io/kds-sync: disabled`.
//!
//! They apply in the zone, so a global that does not know of them would give wrong answers. The
//! zone therefore lists their kinds, and nothing else about them, in each DataplaneInsight that it
//! sends.

use super::export::is_kept_local;
use ikada_model::{JsonExt, Key, Kind, Resource};
use ikada_world::{Change, World};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

const FIELD: &str = "unsyncedKinds";

/// Whether a resource of this kind can change how a call ends.
fn decides_calls(kind: Kind) -> bool {
    let only_observes = matches!(
        kind,
        Kind::MeshAccessLog | Kind::MeshTrace | Kind::MeshMetric
    );
    let is_about_certificates = matches!(kind, Kind::MeshIdentity | Kind::MeshTrust);
    (kind.descriptor().policy.is_some() && !only_observes) || is_about_certificates
}

fn listed(insight: &Value) -> BTreeSet<Kind> {
    insight[FIELD].texts().filter_map(Kind::by_name).collect()
}

fn names(kinds: &BTreeSet<Kind>) -> Value {
    kinds.iter().map(|kind| kind.name()).collect()
}

/// On a global: the kinds that the zone of a DataplaneInsight keeps to itself in that mesh.
pub fn kinds(insight: &Resource) -> BTreeSet<Kind> {
    // The search of the text spares parsing most insights.
    if insight.spec.text().contains(FIELD) {
        listed(&insight.spec.parsed())
    } else {
        BTreeSet::new()
    }
}

/// Copies the list into the canonical form of an insight.
pub(super) fn keep(insight: &Value, canonical: &mut Map<String, Value>) {
    let kinds = listed(insight);
    if !kinds.is_empty() {
        canonical.insert(FIELD.to_owned(), names(&kinds));
    }
}

/// In a zone: the kinds that it keeps to itself, by mesh.
#[derive(Default)]
pub struct Withheld(BTreeMap<String, BTreeSet<Kind>>);

impl Withheld {
    /// Goes on to the world after these changes. Returns the insights that must be sent again.
    pub fn follow<'w>(&mut self, world: &'w World, changes: &[Change]) -> Vec<&'w Key> {
        let touched: BTreeSet<(&str, Kind)> = changes
            .iter()
            .flat_map(|change| change.before.iter().chain(&change.after))
            .filter(|resource| decides_calls(resource.kind()) && is_kept_local(resource))
            .map(|resource| (resource.mesh(), resource.kind()))
            .collect();
        let mut insights = Vec::new();
        for (mesh, kind) in touched {
            let kinds = self.0.entry(mesh.to_owned()).or_default();
            let is_changed = if world.list_in(kind, mesh).any(|r| is_kept_local(r)) {
                kinds.insert(kind)
            } else {
                kinds.remove(&kind)
            };
            if is_changed {
                insights.extend(world.list_in(Kind::DataplaneInsight, mesh).map(|r| &r.key));
            }
        }
        self.0.retain(|_, kinds| !kinds.is_empty());
        insights
    }

    /// Adds the list to the spec of a resource that is sent, if that is a DataplaneInsight.
    pub(super) fn note_in(&self, resource: &Resource, spec: &mut Value) {
        if resource.kind() == Kind::DataplaneInsight
            && let Some(kinds) = self.0.get(resource.mesh())
            && let Some(fields) = spec.as_object_mut()
        {
            fields.insert(FIELD.to_owned(), names(kinds));
        }
    }
}
