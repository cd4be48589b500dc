//! Which calls pass the listeners and clusters that a change alters.

use crate::{
    Explainer,
    reader::{self, ProxyConfig},
    zone::{Zone, service_name},
};
use ikada_api_types::explain::{AffectedProxy, EnvoyChange, Impact, Verdict};
use ikada_envoy::{
    catalogue::Edition,
    partial::{ServiceNames, service_names},
};
use ikada_model::{Key, Kind};
use ikada_traffic::{Affected, Destination, Directory, Loss, Unexamined};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Instant,
};

/// A zone before or after the change.
struct ZoneSide {
    zone: Zone,
    names: HashMap<Edition, Option<Arc<ServiceNames>>>,
}

impl ZoneSide {
    /// The clusters that some listeners of a proxy lead to.
    fn clusters(&mut self, key: &Key, listeners: &[&EnvoyChange]) -> Option<Vec<String>> {
        let proxy = self.zone.world.get(key)?;

        let resources = if let Some(class) = self.zone.client_class(proxy) {
            let entry = self.names.entry(class.edition);
            let names = entry
                .or_insert_with(|| self.zone.in_parts(proxy, service_names))
                .as_ref()?;
            let services = listeners
                .iter()
                .filter_map(|it| names.by_resource.get(&it.name));
            self.zone.generate_with(proxy, &services.cloned().collect())
        } else {
            self.zone.generate(proxy)
        };

        let config = ProxyConfig::new(resources.ok()?);
        let clusters = listeners
            .iter()
            .flat_map(|it| config.names_of_listener(&it.name).clusters);
        Some(clusters.collect())
    }
}

fn is_inbound(change: &EnvoyChange) -> bool {
    reader::is_inbound(&change.name) || change.name.starts_with("localhost:")
}

/// The destinations whose calls pass these changes of a proxy. It is `None` for all.
fn destinations(
    sides: &mut [ZoneSide; 2],
    key: &Key,
    changes: &[&EnvoyChange],
    directory: &Directory,
) -> Option<BTreeSet<Destination>> {
    if changes
        .iter()
        .any(|change| change.similar_services > 0 || is_shared(change))
    {
        return None;
    }

    let (listeners, others): (Vec<&EnvoyChange>, Vec<&EnvoyChange>) =
        changes.iter().partition(|change| change.kind == "Listener");
    let mut clusters: BTreeSet<String> = others.iter().map(|it| it.name.clone()).collect();
    if !listeners.is_empty() {
        for side in sides {
            clusters.extend(side.clusters(key, &listeners)?);
        }
    }

    let all = clusters
        .iter()
        .flat_map(|cluster| directory.destinations(cluster));
    Some(all.cloned().collect())
}

/// Whether all inbounds and outbounds may use the resource, as they do a secret.
fn is_shared(change: &EnvoyChange) -> bool {
    !matches!(
        change.kind.as_str(),
        "Listener" | "Cluster" | "ClusterLoadAssignment"
    )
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
    if impact.is_complete() {
        return None;
    }

    let changes = after.changes_since(before).policy;
    let mut kinds = changes.iter().filter_map(|change| Some(change.key()?.kind));
    let is_permission =
        |kind| matches!(kind, Kind::MeshTrafficPermission | Kind::TrafficPermission);
    Some(
        match kinds.any(is_permission) && !impact.changed_permissions().is_complete() {
            true => Unexamined::MayBeDenied,
            false => Unexamined::MayFail,
        },
    )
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
        let mut by_changes = HashMap::new();
        let deadline = Instant::now() + self.time_limit;
        for (index, stored) in directory.proxies.iter().enumerate() {
            ikada_policy::deadline::check();
            let zone = self.zone_of(&stored.resource);
            if let Some(lost) = losses.get(&(zone, affected.names[index].as_str())) {
                affected.losses.insert(index, lost.clone());
                affected.clients.insert(index, Some(BTreeSet::new()));
            }
            let key = self.key_in_zone(&stored.resource);
            let Some(proxy) = changed.get(&(zone, &*key.name)).copied() else {
                continue;
            };

            let (inbound, outbound): (Vec<usize>, Vec<usize>) = proxy
                .changes
                .iter()
                .partition(|at| is_inbound(&impact.changes[**at]));
            let changes: Vec<_> = outbound.iter().map(|at| &impact.changes[*at]).collect();
            if !inbound.is_empty() || changes.iter().any(|change| is_shared(change)) {
                affected.servers.insert(index);
            }

            let found = by_changes.entry((zone, outbound)).or_insert_with(|| {
                if Instant::now() >= deadline {
                    return None;
                }
                let sides = zones.entry(zone).or_insert_with(|| {
                    [before, after].map(|world| ZoneSide {
                        zone: self.zone(world, zone),
                        names: HashMap::new(),
                    })
                });
                destinations(sides, &key, &changes, directory)
            });
            affected.clients.insert(index, found.clone());
        }
        affected
    }
}
