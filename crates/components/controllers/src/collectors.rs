//! Whether policies find the MeshOpenTelemetryBackends that they refer to, and which of those are
//! in use.

use ikada_model::{
    Json, Key, Kind, Labels, Resource,
    kinds::status::{Condition, Truth},
};
use ikada_policy::{backend::oldest_with_labels, budget};
use ikada_world::{Op, World};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The backends, and the policies that may refer to them.
pub const KINDS: [Kind; 4] = [
    Kind::MeshOpenTelemetryBackend,
    Kind::MeshAccessLog,
    Kind::MeshTrace,
    Kind::MeshMetric,
];

/// The labels by which a policy refers to backends, once for each reference.
fn references(policy: &Resource) -> Vec<Labels> {
    let spec = policy.spec.parsed();
    let items = ["to", "from", "rules"]
        .into_iter()
        .filter_map(|list| spec.get(list)?.as_array())
        .flatten()
        .chain([&spec]);
    let backends = items
        .filter_map(|item| item.pointer("/default/backends")?.as_array())
        .flatten();
    let labels = |r: &Value| {
        r.get("labels")
            .and_then(|l| serde_json::from_value(l.clone()).ok())
            .unwrap_or_default()
    };
    backends
        .filter_map(|b| b.pointer("/openTelemetry/backendRef"))
        .map(labels)
        .collect()
}

/// Of one mesh: the policies that have references.
#[derive(Debug, Default)]
pub struct References {
    by_policy: BTreeMap<Key, Vec<Labels>>,
}

impl References {
    /// What has to be written after these resources of [`KINDS`] have changed.
    pub fn plan(&mut self, world: &World, mesh: &str, touched: &[&Key]) -> Vec<Op> {
        let (backends, policies): (Vec<&Key>, Vec<&Key>) = touched
            .iter()
            .partition(|key| key.kind == Kind::MeshOpenTelemetryBackend);
        let mut count_anew = !backends.is_empty();
        for key in &policies {
            let now = world
                .get(key)
                .map(|r| references(r))
                .filter(|all| !all.is_empty());
            count_anew |= self.by_policy.get(key) != now.as_ref();
            match now {
                Some(all) => self.by_policy.insert((*key).clone(), all),
                None => self.by_policy.remove(key),
            };
        }
        let all = || world.list_in(Kind::MeshOpenTelemetryBackend, mesh);
        let mut found: BTreeMap<&Labels, Option<&Key>> = BTreeMap::new();
        let compared = || {
            all().inspect(|r| {
                budget::for_kind(Kind::MeshOpenTelemetryBackend, || {
                    budget::steps(4 + r.labels.len())
                })
            })
        };
        let mut find = |labels| {
            *found
                .entry(labels)
                .or_insert_with(|| oldest_with_labels(compared(), labels).map(|r| &r.key))
        };
        let mut conditions = Vec::new();
        let others = self.by_policy.keys().filter(|_| !backends.is_empty());
        for key in policies
            .into_iter()
            .chain(others)
            .filter(|key| world.get(key).is_some())
            .collect::<BTreeSet<_>>()
        {
            let wanted = self.by_policy.get(key).map_or(&[][..], Vec::as_slice);
            conditions.push((
                key,
                resolved(
                    wanted,
                    wanted.iter().filter(|labels| find(*labels).is_none()),
                ),
            ));
        }
        if count_anew {
            let mut counts: BTreeMap<&Key, usize> = all().map(|r| (&r.key, 0)).collect();
            self.by_policy
                .values()
                .flatten()
                .filter_map(find)
                .for_each(|backend| *counts.entry(backend).or_default() += 1);
            conditions.extend(counts.into_iter().map(|(key, n)| (key, referenced(n))));
        }
        // Laid over the resource: its version stays that of its last writer.
        let statuses = conditions
            .into_iter()
            .map(|(key, condition)| (key, Json::from_value(&json!({"conditions": [condition]}))));
        statuses
            .filter(|(key, status)| world.status_overlay(key) != Some(status))
            .map(|(key, status)| Op::Status {
                key: key.clone(),
                status,
            })
            .collect()
    }
}

fn condition(kind: &str, status: Truth, reason: &str, message: impl Into<String>) -> Condition {
    Condition {
        kind: kind.to_owned(),
        status,
        reason: reason.to_owned(),
        message: message.into(),
    }
}

fn resolved<'a>(wanted: &[Labels], missing: impl Iterator<Item = &'a Labels>) -> Condition {
    const TYPE: &str = "BackendRefsResolved";
    let shown = |labels: &Labels| {
        format!(
            "labels:{}",
            labels
                .iter()
                .map(|(k, v)| format!("{k}={v}"))
                .collect::<Vec<_>>()
                .join(",")
        )
    };
    let missing = Vec::from_iter(missing.map(shown).collect::<BTreeSet<_>>());
    if wanted.is_empty() {
        condition(
            TYPE,
            Truth::True,
            "AllBackendRefsResolved",
            "No MeshOpenTelemetryBackend references configured",
        )
    } else if missing.is_empty() {
        condition(
            TYPE,
            Truth::True,
            "AllBackendRefsResolved",
            "All MeshOpenTelemetryBackend references are resolved",
        )
    } else {
        condition(
            TYPE,
            Truth::False,
            "UnresolvedBackendRefs",
            format!(
                "Unresolved MeshOpenTelemetryBackend references: {}",
                missing.join(", ")
            ),
        )
    }
}

fn referenced(times: usize) -> Condition {
    const TYPE: &str = "ReferencedByPolicies";
    match times {
        0 => condition(
            TYPE,
            Truth::False,
            "NotReferenced",
            "Not referenced by any observability policy",
        ),
        n => condition(
            TYPE,
            Truth::True,
            "Referenced",
            format!("Referenced by {n} policy backend(s)"),
        ),
    }
}
