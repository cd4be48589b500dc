//! The faults on the path of calls. Those of [`GROUPS`] hit the primary zone of a failover run, so
//! each busy client can always reach the healthy instance in the standby zone. [`incidents`] adds
//! faults that no failover hides.

mod application;
mod drained_zone;
mod firewall;
mod harmful_policy;
mod hung_proxy;
pub mod incidents;
mod isolation;
mod killed_ingress;
mod misdirected_calls;
mod rolling_restart;
mod sidecar;

use super::{Fault, FaultEvidence, FaultKind, FaultRepair, FaultRequirement, PlacedFault, Target};
use crate::{
    bed::net,
    cluster::Cluster,
    mesh::layout::{
        self, CallFlow, DATABASE, FAILOVER_SERVICE, LOCAL_CLIENT, PRIMARY_ZONE, REMOTE_CLIENT,
        VAULT,
    },
    rng::Rng,
    topology::{INGRESS_PORT, Site, Topology},
};
use anyhow::Result;
use std::sync::atomic::Ordering;

/// Each way of dying with its forms, such as one instance and all instances of the zone.
pub static GROUPS: &[&[TrafficFault]] = &[
    &application::EXITED,
    &application::HUNG,
    &application::DEADLOCKED,
    &application::FAILING,
    &application::CLOSING,
    &isolation::MACHINES,
    &hung_proxy::SIDECARS,
    &killed_ingress::INGRESSES,
    &hung_proxy::INGRESSES,
    &isolation::INGRESSES,
    &isolation::ZONE_LINKS,
    &rolling_restart::APPLICATIONS,
    &drained_zone::ZONE,
];

/// Lists the faults in the order of the manual's table.
pub fn all() -> impl Iterator<Item = &'static TrafficFault> {
    GROUPS.iter().copied().flatten()
}

/// Returns true if real calls keep trying what the fault of this name has broken.
pub fn is_tried_by_calls(name: &str) -> bool {
    all().any(|fault| fault.name == name && fault.is_tried_by_calls)
}

/// What a fault hits in the primary zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultScope {
    OneInstance,
    AllInstances,
    OneIngress,
    AllIngresses,
    /// The network between all its hosts and those of the other clusters.
    ZoneLinks,
    /// Its Zone on the global. Nothing breaks, so no call may fail.
    ZoneResource,
    /// The host of the proxy with this name, in any zone.
    Proxy(&'static str),
    /// A policy on the global.
    Policy,
}

/// One form of a way of dying.
pub struct TrafficFault {
    name: &'static str,
    /// Its row in the manual's table.
    pub description: &'static str,
    scope: FaultScope,
    /// The seed chooses one of these, if there are any.
    variants: &'static [&'static str],
    needs: &'static [FaultRequirement],
    is_tried_by_calls: bool,
    apply: FaultInjection,
}

type FaultInjection = fn(&mut Cluster, &PlacedFault) -> Result<FaultRepair>;

impl TrafficFault {
    const fn new(
        name: &'static str,
        description: &'static str,
        scope: FaultScope,
        apply: FaultInjection,
    ) -> Self {
        TrafficFault {
            name,
            description,
            scope,
            variants: &[],
            needs: &[FaultRequirement::Failover],
            is_tried_by_calls: false,
            apply,
        }
    }

    /// A fault that only a run with `--incidents` has.
    const fn incident(
        name: &'static str,
        description: &'static str,
        scope: FaultScope,
        apply: FaultInjection,
    ) -> Self {
        let mut fault = TrafficFault::new(name, description, scope, apply);
        fault.needs = &[FaultRequirement::Failover, FaultRequirement::Incidents];
        fault
    }

    const fn with_variants(mut self, variants: &'static [&'static str]) -> Self {
        self.variants = variants;
        self
    }

    /// The application accepts connections. Only real calls show that it is still broken, so they
    /// try it whenever its suspicion has expired.
    const fn tried_by_calls(mut self) -> Self {
        self.is_tried_by_calls = true;
        self
    }

    /// Its injection or its repair needs the control plane.
    const fn needing_nodes(mut self) -> Self {
        self.needs = &[FaultRequirement::Failover, FaultRequirement::Alone];
        self
    }

    pub fn hosts(&self, topology: &Topology) -> Vec<usize> {
        let mut services = layout::services(topology);
        services.retain(|service| service.zone == PRIMARY_ZONE);
        let instances = services
            .iter()
            .filter(|service| service.name == FAILOVER_SERVICE)
            .map(|service| service.host);
        let ingresses = layout::ingresses(topology)
            .into_iter()
            .filter(|ingress| ingress.zone == PRIMARY_ZONE)
            .map(|ingress| ingress.host);

        match self.scope {
            FaultScope::OneInstance => instances.take(1).collect(),
            FaultScope::AllInstances => instances.collect(),
            FaultScope::OneIngress => ingresses.take(1).collect(),
            FaultScope::AllIngresses => ingresses.collect(),
            FaultScope::ZoneLinks | FaultScope::ZoneResource => {
                layout::zone_hosts(topology, PRIMARY_ZONE)
            }
            FaultScope::Proxy(name) => Vec::from_iter(layout::proxy_host(topology, name)),
            FaultScope::Policy => vec![topology.main.hosts.start],
        }
    }

    /// Returns true if calls of this flow pass through what it breaks.
    pub fn disturbs(&self, flow: &CallFlow) -> bool {
        let is_from_zone = flow.client.zone == PRIMARY_ZONE;
        let is_to_zone = flow.service.zone == PRIMARY_ZONE;
        match self.scope {
            FaultScope::OneInstance | FaultScope::AllInstances => {
                is_to_zone && flow.service.name == FAILOVER_SERVICE
            }
            FaultScope::OneIngress | FaultScope::AllIngresses => is_to_zone && !is_from_zone,
            FaultScope::ZoneLinks => is_to_zone != is_from_zone,
            FaultScope::ZoneResource => false,
            FaultScope::Proxy(name) => {
                [flow.client.dataplane, flow.service.dataplane].contains(&name)
            }
            FaultScope::Policy => flow.is_steady,
        }
    }

    /// Returns true if the two break the calls to different services, so that neither hides or
    /// undoes the other.
    pub fn is_independent_of(&self, other: &TrafficFault) -> bool {
        // Each of the others has its own hosts, but all policies are on the global.
        let are_policies = self.scope == FaultScope::Policy && other.scope == FaultScope::Policy;
        match (self.broken_service(), other.broken_service()) {
            (Some(own), Some(others)) => own != others && !are_policies,
            _ => false,
        }
    }

    /// Returns `None` for a fault of a whole zone. Misdirected calls count for their client.
    fn broken_service(&self) -> Option<&'static str> {
        match self.scope {
            FaultScope::ZoneLinks | FaultScope::ZoneResource => None,
            FaultScope::Proxy(name @ (DATABASE | VAULT | LOCAL_CLIENT)) => Some(name),
            FaultScope::Policy => Some(harmful_policy::harmed_service(self.name)),
            _ => Some(FAILOVER_SERVICE),
        }
    }

    /// Returns true if calls currently use all that it would hit.
    pub(crate) fn is_in_use(&self, cluster: &Cluster, hit: &PlacedFault) -> Result<bool> {
        let mesh = cluster.running_mesh()?;
        let hosts = &hit.hosts;
        Ok(match self.scope {
            FaultScope::OneInstance | FaultScope::AllInstances => hosts
                .iter()
                .all(|&host| mesh.is_serving(&[host], LOCAL_CLIENT)),
            FaultScope::OneIngress | FaultScope::AllIngresses => hosts.iter().all(|&host| {
                net::accepted_connections(host, INGRESS_PORT).is_ok_and(|peers| !peers.is_empty())
            }),
            FaultScope::ZoneLinks | FaultScope::ZoneResource => {
                mesh.is_serving(hosts, REMOTE_CLIENT)
            }
            FaultScope::Proxy(_) | FaultScope::Policy => true,
        })
    }
}

/// Returns the repair of a fault that has taken effect if steady calls have failed.
fn expecting_failures(
    cluster: &Cluster,
    repair: impl FnOnce(&mut Cluster) -> Result<()> + 'static,
) -> Result<FaultRepair> {
    let failures = cluster.running_mesh()?.steady_failures.clone();
    let before = failures.load(Ordering::Relaxed);

    Ok(Box::new(move |cluster| {
        let failed = failures.load(Ordering::Relaxed) - before;
        repair(cluster)?;
        Ok(FaultEvidence::of(
            failed > 0,
            format!("{failed} calls failed"),
        ))
    }))
}

impl FaultKind for TrafficFault {
    fn name(&self) -> &'static str {
        self.name
    }

    fn needs(&self) -> &'static [FaultRequirement] {
        self.needs
    }

    fn as_traffic_fault(&self) -> Option<&TrafficFault> {
        Some(self)
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(self.variants.len())
    }

    fn target(&self, _variant: usize, _rng: &mut Rng, _site: &Site) -> Target {
        Target::All
    }

    fn describe(&self, fault: Fault) -> String {
        match self.variants.get(fault.variant) {
            Some(variant) => format!("{}, {variant}", self.name),
            None => self.name.to_owned(),
        }
    }

    fn cuts(&self, hit: &PlacedFault, from: usize, to: usize) -> bool {
        self.scope == FaultScope::ZoneLinks && hit.includes(from) != hit.includes(to)
    }

    fn inject(&self, cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
        let was_in_use = self.is_in_use(cluster, hit)?;
        let repair = (self.apply)(cluster, hit)?;
        if was_in_use {
            return Ok(repair);
        }

        Ok(Box::new(move |cluster| {
            repair(cluster)?;
            Ok(FaultEvidence::Missing(
                "calls were using what it hit".to_owned(),
            ))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disturbed_paths(name: &str) -> Vec<String> {
        let fault = all().find(|fault| fault.name == name).unwrap();
        layout::flows(&Topology::for_failover(1))
            .iter()
            .filter(|flow| flow.access.allows(0) && fault.disturbs(flow))
            .map(|flow| flow.path().to_string())
            .collect()
    }

    #[test]
    fn a_fault_excuses_only_the_calls_that_pass_through_it() {
        assert_eq!(
            disturbed_paths("hung-sidecars"),
            ["reports -> orders", "shop -> orders"]
        );
        assert_eq!(disturbed_paths("hung-ingresses"), ["shop -> orders"]);
        assert_eq!(
            disturbed_paths("silent-zone-link"),
            ["shop -> orders", "events -> orders"]
        );
        assert!(disturbed_paths("drained-zone").is_empty());
    }

    #[test]
    fn every_fault_hits_something_and_spares_the_other_zones() {
        let topology = Topology::for_failover(3);
        let services = layout::services(&topology);
        let ingresses = layout::ingresses(&topology);

        for fault in all() {
            let hosts = fault.hosts(&topology);
            let is_spared = |zone, host| zone == PRIMARY_ZONE || !hosts.contains(&host);

            assert!(!hosts.is_empty(), "{}", fault.name);
            assert!(services.iter().all(|s| is_spared(s.zone, s.host)));
            assert!(ingresses.iter().all(|i| is_spared(i.zone, i.host)));
        }
    }
}
