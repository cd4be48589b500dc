//! Which calls pass the listeners and clusters that a change alters.

use crate::{
    Explainer,
    envoy_names::Configuration,
    zone::{Zone, service_name},
};
use ikada_api_types::explain::{AffectedProxy, Impact, Verdict};
use ikada_model::Key;
use ikada_traffic::{Affected, Destination, Directory};
use ikada_world::World;
use std::{
    collections::{BTreeSet, HashMap},
    time::Instant,
};

/// What changes on one proxy.
struct Parts {
    inbounds: bool,
    /// `None` stands for all.
    destinations: Option<BTreeSet<Destination>>,
}

const EVERYTHING: Parts = Parts {
    inbounds: true,
    destinations: None,
};

fn parts(
    zones: &[Zone; 2],
    key: &Key,
    proxy: &AffectedProxy,
    impact: &Impact,
    directory: &Directory,
) -> Parts {
    let mut inbounds = false;
    let mut clusters = BTreeSet::new();
    let mut listeners = Vec::new();
    for change in proxy.changes.iter().map(|index| &impact.changes[*index]) {
        match change.kind.as_str() {
            _ if ["inbound:", "self_inbound", "localhost:"]
                .iter()
                .any(|prefix| change.name.starts_with(prefix)) =>
            {
                inbounds = true
            }
            "Cluster" | "ClusterLoadAssignment" => drop(clusters.insert(change.name.clone())),
            "Listener" => listeners.push(change.name.as_str()),
            _ => return EVERYTHING,
        }
    }
    for zone in zones.iter().filter(|_| !listeners.is_empty()) {
        let Some(resources) = zone
            .world
            .get(key)
            .and_then(|proxy| zone.generate(proxy).ok())
        else {
            return EVERYTHING;
        };
        let configuration = Configuration::new(&resources);
        clusters.extend(
            listeners
                .iter()
                .flat_map(|listener| configuration.of_listener(listener).clusters),
        );
    }
    Parts {
        inbounds,
        destinations: Some(
            clusters
                .iter()
                .flat_map(|cluster| directory.destinations(cluster))
                .cloned()
                .collect(),
        ),
    }
}

impl Explainer {
    /// The calls of one mesh that the change between two worlds affects. `directory` has the mesh
    /// after the change.
    pub fn affected(
        &self,
        [before, after]: [&World; 2],
        impact: &Impact,
        mesh: &str,
        directory: &Directory,
    ) -> Affected {
        let denials = impact
            .permissions
            .iter()
            .filter(|change| change.mesh == mesh && change.after != Verdict::Allowed);
        let mut affected = Affected {
            zone_proxies: impact.proxies.iter().any(|proxy| proxy.id.mesh.is_empty()),
            denials: denials
                .map(|change| {
                    (
                        (change.client.clone(), change.service.clone()),
                        change.after,
                    )
                })
                .collect(),
            names: directory
                .proxies
                .iter()
                .map(|proxy| service_name(&proxy.resource))
                .collect(),
            ..Affected::default()
        };
        let changed: HashMap<(&str, &str), &AffectedProxy> = impact
            .proxies
            .iter()
            .filter(|proxy| proxy.id.mesh == mesh)
            .map(|proxy| ((proxy.zone.as_str(), proxy.id.name.as_str()), proxy))
            .collect();
        let mut zones = HashMap::new();
        let mut groups = HashMap::new();
        let deadline = Instant::now() + self.time_limit;
        for (index, stored) in directory.proxies.iter().enumerate() {
            let zone = self.zone_of(&stored.resource);
            let key = self.key_in_zone(&stored.resource);
            let Some(proxy) = changed.get(&(zone, &*key.name)).copied() else {
                continue;
            };
            let parts = groups
                .entry((zone, proxy.same_as.as_ref().unwrap_or(&proxy.id.name)))
                .or_insert_with(|| {
                    if Instant::now() >= deadline {
                        return EVERYTHING;
                    }
                    parts(
                        zones
                            .entry(zone)
                            .or_insert_with(|| [self.zone(before, zone), self.zone(after, zone)]),
                        &key,
                        proxy,
                        impact,
                        directory,
                    )
                });
            affected.servers.extend(parts.inbounds.then_some(index));
            affected.clients.insert(index, parts.destinations.clone());
        }
        affected
    }
}
