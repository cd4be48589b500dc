//! Suite `context-hash`: must one of Kuma's three caches be rebuilt after a write?
//!
//! Ikada has no such caches, and wakes fewer proxies than they would (`crates/plan`). Each is taken here for the resources that it holds, so the
//! cases show that the difference of two worlds, from which all planning starts, names what was written and nothing else.

use crate::corpus::{self, Case};
use anyhow::{Result, bail};
use ikada_model::{Key, Kind};
use ikada_world::Change;
use serde_json::{Value, json};

/// `context-changed`.
pub fn changed(case: &Case) -> Result<Value> {
    let before = corpus::world(&case.resources("resources")?)?;
    let after = corpus::written(&before, &case.resources("change")?)?;
    let holds: fn(&Key, &str) -> bool = match case.param("context") {
        "globalcontext" => |key, _| is_global(key),
        "basemeshcontext" => is_base,
        // Gateways may serve other meshes.
        "meshcontext" => |key, mesh| is_global(key) || key.kind == Kind::MeshGateway || key.kind.is_mesh_scoped() && *key.mesh == *mesh,
        other => bail!("unknown context {other:?}"),
    };
    let changes = after.changes_since(&before);
    let mut keys = changes.policy.iter().filter(|change| !only_counts(change)).filter_map(Change::key);
    Ok(json!({"changed": keys.any(|key| holds(key, case.param("mesh")))}))
}

fn is_global(key: &Key) -> bool {
    !key.kind.is_mesh_scoped() && key.kind != Kind::Config
}

fn is_base(key: &Key, mesh: &str) -> bool {
    let kind = key.kind.descriptor();
    if key.kind == Kind::Mesh { *key.name == *mesh } else { *key.mesh == *mesh && (kind.policy.is_some() || kind.is_destination()) }
}

/// The status of a Workload is numbers for people.
fn only_counts(change: &Change) -> bool {
    matches!((&change.before, &change.after), (Some(b), Some(a)) if a.kind() == Kind::Workload && a.spec == b.spec && a.labels == b.labels)
}
