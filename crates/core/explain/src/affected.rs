//! Which calls pass the listeners and clusters that a change alters.

use crate::{
    Explainer,
    envoy_names::Configuration,
    zone::{Zone, service_name},
};
use ikada_api_types::explain::{AffectedProxy, Impact, Verdict};
use ikada_model::{Key, Kind};
use ikada_traffic::{Affected, Destination, Directory, Loss, Unexamined};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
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

/// The destinations that clients would no longer reach, by the zone and the service of the clients.
fn losses<'i>(
    impact: &'i Impact,
    mesh: &str,
    directory: &Directory,
) -> HashMap<(&'i str, &'i str), BTreeMap<Destination, Loss>> {
    let mut all = HashMap::<_, BTreeMap<Destination, Loss>>::new();
    // A redirect is meant to send the calls elsewhere.
    let calls = impact.unreachable.iter().flat_map(|found| &found.calls);
    for call in calls.filter(|it| it.mesh == mesh && it.status.is_none_or(|status| status >= 400)) {
        let is_total = !call.partly && (call.request.is_none() || call.status.is_none());
        let loss = if is_total { Loss::All } else { Loss::Some };
        let lost = all
            .entry((call.zone.as_str(), call.client.as_str()))
            .or_default();
        for destination in call
            .clusters
            .iter()
            .flat_map(|name| directory.destinations(name))
        {
            let known = lost.entry(destination.clone()).or_insert(loss);
            *known = loss.max(*known);
        }
    }
    all
}

fn unexamined([before, after]: [&World; 2], impact: &Impact) -> Option<Unexamined> {
    if impact.incomplete.is_empty() {
        return None;
    }

    let changes = after.changes_since(before).policy;
    let mut kinds = changes.iter().filter_map(|change| Some(change.key()?.kind));
    let is_permission =
        |kind| matches!(kind, Kind::MeshTrafficPermission | Kind::TrafficPermission);
    Some(match kinds.any(is_permission) {
        true => Unexamined::MayBeDenied,
        false => Unexamined::MayFail,
    })
}

impl Explainer {
    /// The calls of one mesh that the change between two worlds affects. `directory` has the mesh
    /// after the change, and the destinations before it.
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
            unexamined: unexamined([before, after], impact),
            ..Affected::default()
        };
        let changed: HashMap<(&str, &str), &AffectedProxy> = impact
            .proxies
            .iter()
            .filter(|proxy| proxy.id.mesh == mesh)
            .map(|proxy| ((proxy.zone.as_str(), proxy.id.name.as_str()), proxy))
            .collect();
        let losses = losses(impact, mesh, directory);
        let mut zones = HashMap::new();
        let mut groups = HashMap::new();
        let deadline = Instant::now() + self.time_limit;
        for (index, stored) in directory.proxies.iter().enumerate() {
            let zone = self.zone_of(&stored.resource);
            if let Some(lost) = losses.get(&(zone, affected.names[index].as_str())) {
                affected.losses.insert(index, lost.clone());
                affected.clients.insert(index, Some(BTreeSet::new()));
            }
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
