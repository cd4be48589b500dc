//! The destinations of calls by address.
//!
//! A client has a cluster for each address that it calls, and the page `/clusters` has those names.
//! In the statistics, the clusters of one service's port share another name.

use super::{Directory, Target};
use crate::Destination;
use ikada_first_use::listed::call_name;
use ikada_topology::ServiceInstance;
use std::{collections::BTreeMap, net::SocketAddr};

impl Directory {
    pub(super) fn add_listed_addresses(&mut self) {
        let mut targets = BTreeMap::<Destination, Target>::new();

        for (index, proxy) in self.proxies.iter().enumerate() {
            ikada_policy::deadline::check();
            for instance in ServiceInstance::all_of(&proxy.resource) {
                let mut clusters = Vec::from_iter(instance.listed_addresses().map(call_name));
                if clusters.is_empty() {
                    continue;
                }
                clusters.push(instance.statistics_by_address());

                let node = proxy.inbound_nodes[instance.position];
                let destination = Destination::ByAddress {
                    zone: self.nodes[node].zone.clone(),
                    service: self.nodes[node].name.clone(),
                    port: instance.inbound.port,
                };
                for cluster in clusters {
                    self.destinations.add(&cluster, destination.clone());
                }

                let target = targets.entry(destination).or_default();
                target.node = node;
                target.inbounds.push((index, instance.position));
            }
        }

        for (destination, mut target) in targets {
            target.servers = self.distinct(target.inbounds.iter().copied());
            self.targets.insert(destination, target);
        }
    }

    /// The addresses at which an inbound is called with mTLS.
    pub(crate) fn listed_addresses(
        &self,
        (proxy, position): (usize, usize),
    ) -> impl Iterator<Item = SocketAddr> {
        let instance = ServiceInstance::all_of(&self.proxies[proxy].resource).nth(position);
        instance.into_iter().flat_map(|it| it.listed_addresses())
    }

    /// One of the addresses of a destination that is called by address.
    pub fn example_address(&self, destination: &Destination) -> Option<SocketAddr> {
        if !destination.is_by_address() {
            return None;
        }

        let first = self.target(destination)?.inbounds.first()?;
        self.listed_addresses(*first).next()
    }
}
