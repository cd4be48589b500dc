//! Suite `context-hash`: must one of Kuma's three caches be rebuilt after a write?
//!
//! Ikada has a planner and a memo in their place, and each case runs through both. A context has
//! changed when the planner wakes a proxy that depends on nothing else, or when the difference of
//! the worlds names a resource that Kuma keeps in it: Kuma also rebuilds for what no proxy sees.
//! Whatever the answer, a case fails if a proxy is left with something else than a full generation
//! gives.

use crate::corpus::{self, Case};
use anyhow::{Context, Result, bail, ensure};
use ikada_envoy::{
    Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate_traced,
};
use ikada_model::{Dataplane, Json, Key, Kind, ProxyId, Resource, labels::TAG_SERVICE};
use ikada_world::{Change, World};
use ikada_xds_planner::{Outcome, Planner};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

/// Names a proxy that calls nobody, and a mesh that no case speaks of.
const BYSTANDER: &str = "bystander";

/// `context-changed`.
pub fn changed(case: &Case) -> Result<Value> {
    let mut resources = case.resources("resources")?;
    let change = case.resources("change")?;
    let mesh = case.param("mesh");
    resources.push(Resource::new(
        Key::new(Kind::Mesh, "", BYSTANDER),
        Json::from_value(&json!({})),
    ));
    resources.extend(witnesses(&resources, &change));
    let before = corpus::world(&resources)?;
    let after = corpus::written(&before, &change)?;
    let woken = woken(&before, &after)?;
    let changes = after.changes_since(&before);
    let mut keys = changes
        .policy
        .iter()
        .filter(|change| !only_counts(change))
        .filter_map(Change::key);
    let changed = match case.param("context") {
        "globalcontext" => woken.iter().any(|id| *id.mesh == *BYSTANDER) || keys.any(is_global),
        "basemeshcontext" => {
            woken.contains(&ProxyId::dataplane(mesh, BYSTANDER))
                || keys.any(|key| is_base(key, mesh))
        }
        "meshcontext" => {
            woken.iter().any(|id| *id.mesh == *mesh) || keys.any(|key| is_of_mesh(key, mesh))
        }
        other => bail!("unknown context {other:?}"),
    };
    Ok(json!({ "changed": changed }))
}

/// For each mesh a bystander, and a proxy that calls every service.
fn witnesses(resources: &[Resource], change: &[Resource]) -> Vec<Resource> {
    let dataplanes = resources
        .iter()
        .chain(change)
        .filter(|r| r.kind() == Kind::Dataplane)
        .filter_map(|r| r.view::<Dataplane>());
    let services: BTreeSet<_> = dataplanes
        .flat_map(|d| &d.networking.inbound)
        .filter_map(|i| i.tags.get(TAG_SERVICE))
        .collect();
    let all: Vec<Value> = services
        .iter()
        .zip(2000..)
        .map(|(service, port)| json!({"port": port, "tags": {TAG_SERVICE: service}}))
        .collect();
    let witness = |mesh: &Resource, name: &str, outbound: &[Value]| {
        let networking = json!({
            "address": "192.0.2.1",
            "inbound": [{"port": 80, "tags": {TAG_SERVICE: name}}],
            "outbound": outbound,
        });
        Resource::new(
            Key::new(Kind::Dataplane, mesh.name(), name),
            Json::from_value(&json!({ "networking": networking })),
        )
    };
    resources
        .iter()
        .filter(|r| r.kind() == Kind::Mesh)
        .flat_map(|mesh| [witness(mesh, BYSTANDER, &[]), witness(mesh, "caller", &all)])
        .collect()
}

/// What a proxy gets, unless it is refused, and what the planner is told.
fn generated(
    world: &World,
    id: &ProxyId,
    memo: &Memo,
) -> Result<(Option<Vec<Generated>>, Outcome)> {
    let dataplane = world
        .get(&id.key())
        .with_context(|| format!("{id} is gone"))?;
    let metadata = ProxyMetadata::from_json(&json!({}));
    let settings = Settings::default();
    let secrets = ProxySecrets::dummy();
    let context = ProxyContext {
        world,
        dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    let generation = generate_traced(&context, memo);
    let is_sidecar = dataplane.kind() == Kind::Dataplane
        && !dataplane
            .view::<Dataplane>()
            .is_some_and(Dataplane::is_builtin_gateway);
    let resources = if is_sidecar {
        Some(generation.resources?)
    } else {
        generation.resources.ok()
    };
    Ok((
        resources,
        Outcome {
            reach: generation.reach,
            admin: false,
        },
    ))
}

/// Whom the planner wakes when all proxies are connected. An error if one is out of date
/// afterwards.
fn woken(before: &World, after: &World) -> Result<BTreeSet<ProxyId>> {
    let mut planner = Planner::new(Arc::new(before.clone()));
    let memo = Memo::default();
    let mut proxies = Vec::new();
    for id in [Kind::Dataplane, Kind::ZoneIngress, Kind::ZoneEgress]
        .into_iter()
        .flat_map(|kind| before.list(kind))
        .filter_map(|r| ProxyId::of(&r.key))
    {
        let (resources, outcome) = generated(before, &id, &memo)?;
        planner.generated(&id, &outcome);
        proxies.push((id, resources));
    }
    let woken: BTreeSet<ProxyId> = planner
        .advance(Arc::new(after.clone()))
        .into_iter()
        .flat_map(|(_, ids)| ids)
        .collect();
    for (id, had) in proxies {
        let has = if woken.contains(&id) {
            generated(after, &id, &memo)?.0
        } else {
            had
        };
        ensure!(
            has == generated(after, &id, &Memo::default())?.0,
            "{id} is out of date after the change"
        );
    }
    Ok(woken)
}

/// Gateways may serve other meshes.
fn is_of_mesh(key: &Key, mesh: &str) -> bool {
    is_global(key)
        || key.kind == Kind::MeshGateway
        || key.kind.is_mesh_scoped() && *key.mesh == *mesh
}

fn is_global(key: &Key) -> bool {
    !key.kind.is_mesh_scoped() && key.kind != Kind::Config
}

fn is_base(key: &Key, mesh: &str) -> bool {
    let kind = key.kind.descriptor();
    if key.kind == Kind::Mesh {
        *key.name == *mesh
    } else {
        *key.mesh == *mesh && (kind.policy.is_some() || kind.is_destination())
    }
}

/// The status of a Workload is numbers for people.
fn only_counts(change: &Change) -> bool {
    matches!(
        (&change.before, &change.after),
        (
            Some(b),
            Some(a)
        ) if a.kind() == Kind::Workload && a.spec == b.spec && a.labels == b.labels
    )
}
