//! Finds the addresses to which a proxy cannot connect.

use super::{Focus, name_in_zone, service_ref};
use crate::{
    destinations::{Destination, stat_name},
    directory::{Directory, Target},
    endpoints::Endpoints,
    meter::Meter,
};
use ikada_api_types::{batch::ResourceId, top::FailingEndpoint};
use ikada_model::{Kind, Resource};

/// A Dataplane or a zone proxy that connects to the endpoints of services.
pub struct Dialler<'a> {
    /// The proxy.
    pub resource: &'a Resource,
    /// Its zone.
    pub zone: &'a str,
    /// Its rates.
    pub meter: &'a Meter,
}

impl Dialler<'_> {
    fn destination<'d>(&self, directory: &'d Directory, cluster: &str) -> Option<&'d Destination> {
        match self.resource.kind() {
            Kind::Dataplane => directory.destinations(cluster).first(),
            _ => directory.destination_at_zone_proxy(cluster),
        }
    }

    fn target<'d>(&self, directory: &'d Directory, cluster: &str) -> Option<&'d Target> {
        directory.target(self.destination(directory, cluster)?)
    }

    /// Whether its endpoints are worth reading. The first reading of a proxy has only its totals.
    pub fn may_fail_to_connect(&self, directory: &Directory, focus: &Focus) -> bool {
        self.meter.clusters().any(|(name, cluster)| {
            let failed = if self.meter.has_rates() {
                self.meter.recent(name).counters.failed_connections
            } else {
                cluster.counters.failed_connections
            };
            let target = || self.target(directory, name);
            (failed > 0 || cluster.waiting > 0)
                && target().is_some_and(|target| focus.is_called(target.node))
        })
    }

    /// The endpoints that have failed between two readings, and have carried no call.
    pub fn failing(
        &self,
        directory: &Directory,
        focus: &Focus,
        [earlier, later]: [&Endpoints; 2],
    ) -> Vec<FailingEndpoint> {
        let mut found = Vec::new();
        for change in later.since(earlier).filter(|change| !change.is_used) {
            let mut clusters = self.meter.clusters().map(|(name, _)| name);
            let endpoint = change.endpoint;
            let is_ejected = endpoint.is_ejected && endpoint.failed_connections > 0;
            if !(change.has_failed || change.is_stalled || is_ejected) {
                continue;
            }
            let cluster = clusters.find(|name| stat_name(name) == change.cluster);
            let target = self.target(directory, change.cluster);
            let Some((cluster, target)) = cluster.zip(target) else {
                continue;
            };
            let is_waiting = change.is_stalled && self.meter.waiting(cluster) > 0;
            if focus.is_called(target.node) && (change.has_failed || is_waiting || is_ejected) {
                let timeouts = self.meter.recent(cluster).counters.connect_timeouts;
                found.push(FailingEndpoint {
                    address: change.address.to_owned(),
                    service: service_ref(directory, target.node),
                    proxy: self.proxy_at(directory, target, change.address, &endpoint.zone),
                    from: name_in_zone(self.resource),
                    from_zone: self.zone.to_owned(),
                    timed_out: is_waiting || timeouts > 0,
                });
            }
        }
        found
    }

    /// Private addresses repeat between zones, so an instance must be in the proxy's own.
    fn proxy_at(
        &self,
        directory: &Directory,
        target: &Target,
        address: &str,
        zone: &str,
    ) -> Option<ResourceId> {
        let instance = target.inbounds.iter().find_map(|(proxy, inbound)| {
            let proxy = &directory.proxies[*proxy];
            let node = proxy.inbound_nodes[*inbound];
            let is_local = directory.nodes[node].zone == self.zone;
            (is_local && proxy.address(node)? == address).then_some(&proxy.resource)
        });
        let mut zone_proxies = directory.zone_proxies.all.iter();
        let zone_proxy = zone_proxies
            .find(|proxy| [zone, self.zone].contains(&proxy.zone.as_str()) && proxy.is_at(address));
        let found = instance.or(zone_proxy.map(|proxy| &proxy.resource))?;
        Some(name_in_zone(found))
    }
}
