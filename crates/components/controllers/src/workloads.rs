//! Workloads, one for each value of the label `kuma.io/workload` of local Dataplanes, and how many
//! proxies each has.

use super::{mesh_services::is_local, proxy_facts::proxy_facts};
use ikada_model::{
    Dataplane, Json, Key, Kind, Resource, ident,
    kinds::workload::{DataplaneProxies, WorkloadStatus},
    labels,
};
use ikada_world::{Expect, Op, Put, World};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// Value of `kuma.io/managed-by` on what is made here.
const MANAGED_BY: &str = "workload-generator";

/// The workload that a Dataplane says it is part of.
pub fn workload_of(dataplane: &Resource) -> Option<&str> {
    dataplane.label(labels::WORKLOAD).filter(|w| !w.is_empty())
}

/// The name of a Dataplane's Workload. That of a Pod has a namespace, so it is no DNS label and is
/// not created here.
fn resource_name(dataplane: &Resource) -> Option<Arc<str>> {
    let workload = workload_of(dataplane)?;
    Some(if dataplane.kubernetes_uid().is_some() {
        format!("{workload}.{}", dataplane.namespace()).into()
    } else {
        workload.into()
    })
}

/// Dataplanes of one mesh by their workload.
#[derive(Debug, Default)]
pub struct Workloads {
    by_dataplane: HashMap<Arc<str>, Arc<str>>,
    dataplanes: BTreeMap<Arc<str>, BTreeSet<Arc<str>>>,
}

impl Workloads {
    /// A Dataplane as it is now; `None` when it is gone. Gives the workloads that it was and is
    /// part of.
    pub fn set(
        &mut self,
        name: &Arc<str>,
        now: Option<&Resource>,
        zone: &str,
    ) -> BTreeSet<Arc<str>> {
        let workload: Option<Arc<str>> = now.filter(|r| is_local(r, zone)).and_then(resource_name);
        let before = match &workload {
            Some(w) => self.by_dataplane.insert(name.clone(), w.clone()),
            None => self.by_dataplane.remove(name),
        };
        if before != workload {
            if let Some(w) = &before
                && let Some(of) = self.dataplanes.get_mut(w)
            {
                of.remove(name);
                if of.is_empty() {
                    self.dataplanes.remove(w);
                }
            }
            if let Some(w) = &workload {
                self.dataplanes
                    .entry(w.clone())
                    .or_default()
                    .insert(name.clone());
            }
        }
        before.into_iter().chain(workload).collect()
    }

    /// What has to be written so that a Workload is there while it has proxies, and has their
    /// numbers.
    pub fn plan(
        &self,
        world: &World,
        mesh: &Arc<Resource>,
        workload: &Arc<str>,
        zone: &str,
    ) -> Vec<Op> {
        let key = Key {
            kind: Kind::Workload,
            mesh: mesh.key.name.clone(),
            name: workload.clone(),
        };
        let stored = world.get(&key);
        if stored.is_some_and(|r| !is_local(r, zone)) {
            return Vec::new();
        }
        let mut proxies = DataplaneProxies::default();
        for name in self.dataplanes.get(workload).into_iter().flatten() {
            let Some(dp) = world
                .find(Kind::Dataplane, mesh.name(), name)
                .and_then(|r| r.view::<Dataplane>())
            else {
                continue;
            };
            let insight = world.find(Kind::DataplaneInsight, mesh.name(), name);
            let is_connected = insight.is_some_and(|i| proxy_facts(i).online);
            let inbounds = &dp.networking.inbound;
            // A gateway has no inbound that could be ready.
            let is_healthy = if inbounds.is_empty() {
                is_connected
            } else {
                inbounds.iter().any(|i| i.is_healthy())
            };

            proxies.total += 1;
            proxies.healthy += u32::from(is_healthy);
            proxies.connected += u32::from(is_connected);
        }
        let mut ops = Vec::new();
        match stored {
            None if proxies.total == 0 || !ident::dns1035_errors(workload).is_empty() => {
                return ops;
            }
            None => {
                let own = [
                    (labels::MESH, mesh.name()),
                    (labels::MANAGED_BY, MANAGED_BY),
                    (labels::ENV, "universal"),
                    (labels::ZONE, zone),
                ];
                let own = own
                    .into_iter()
                    .map(|(k, v)| (k.to_owned(), v.to_owned()))
                    .collect();
                let spec = Json::from_value(&serde_json::json!({}));
                ops.push(Op::Put(Put {
                    owner: Some(mesh.key.clone()),
                    expect: Expect::Absent,
                    ..Put::new(key.clone(), own, spec)
                }));
            }
            // What somebody else wrote is his.
            Some(r) if proxies.total == 0 && r.label(labels::MANAGED_BY) == Some(MANAGED_BY) => {
                return vec![Op::Delete {
                    key,
                    expect: Expect::Version(r.version),
                }];
            }
            Some(_) => {}
        }
        let status = serde_json::to_value(WorkloadStatus {
            dataplane_proxies: proxies,
        })
        .map(|v| Json::from_value(&v))
        .unwrap_or_default();
        if world.status_overlay(&key) != Some(&status) {
            ops.push(Op::Status { key, status });
        }
        ops
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::rest;
    use serde_json::json;

    #[test]
    fn a_workload_without_proxies_is_deleted_only_if_it_was_generated() {
        let read = |body| rest::from_value_verbatim(&body).unwrap();
        let generated = json!({labels::MANAGED_BY: MANAGED_BY});

        for (labels, is_deleted) in [(generated, true), (json!({}), false)] {
            let workload =
                json!({"type": "Workload", "mesh": "m", "name": "w", "labels": labels, "spec": {}});
            let world = World::empty()
                .with_resource(read(json!({"type": "Mesh", "name": "m"})))
                .with_resource(read(workload));

            let mesh = world.mesh("m").unwrap();
            let ops = Workloads::default().plan(&world, mesh, &"w".into(), "east");

            let deletes = ops.iter().any(|op| matches!(op, Op::Delete { .. }));
            assert_eq!(deletes, is_deleted);
        }
    }
}
