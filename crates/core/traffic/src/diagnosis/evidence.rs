//! The input of the diagnosis, and which further readings it needs.

use crate::{
    ConnectionLog, Destination, Directory, Meter,
    graph::is_passthrough,
    report::{MAX_ENTRIES, ProbeOutcome, SidecarReport},
    top::Focus,
    zone_proxies::closed_zone_at,
};
use ikada_health::tunnels::TunnelHealth;
use ikada_model::{Kind, Resource};
use ikada_topology::{ZoneHop, ZoneProxy, ZoneRole};
use ikada_world::World;
use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Instant};

/// All that is known about the calls of one mesh.
pub struct MeshEvidence<'a> {
    pub world: &'a World,
    pub mesh: &'a str,
    pub directory: &'a Directory,
    pub focus: &'a Focus,
    /// One entry for each proxy of the directory.
    pub proxies: Vec<ProxyEvidence<'a>>,
    /// One entry for each of its zone proxies.
    pub zone_proxies: Vec<ProxyEvidence<'a>>,
    /// The zones that are not connected to this global.
    pub offline_zones: BTreeSet<String>,
    /// It is `None` if no ingress is closed.
    pub tunnels: Option<TunnelHealth<'a>>,
    /// The result is limited to the causes of this call.
    pub sent: Option<&'a super::FailedCall>,
    pub now: Instant,
}

/// What its control plane has recorded about a proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProxyState {
    Ready,
    NotReady,
    /// It was connected once.
    Offline,
    #[default]
    Unknown,
}

#[derive(Clone, Copy, Default)]
pub struct ProxyEvidence<'a> {
    pub state: ProxyState,
    /// It is `None` if the proxy was not asked.
    pub reading: Option<&'a ProxyReading>,
}

impl<'a> ProxyEvidence<'a> {
    /// Its meter, if that has rates.
    pub fn meter(&self) -> Option<&'a Meter> {
        self.reading?.meter.as_deref().filter(|it| it.has_rates())
    }

    pub(super) fn error(&self) -> Option<&'a str> {
        self.reading?.error.as_deref()
    }

    pub(super) fn report(&self) -> Option<&'a SidecarReport> {
        self.reading?.meter.as_ref()?.report()
    }

    /// Whether it was asked, and has not shown that it runs.
    pub(super) fn is_doubtful(&self) -> bool {
        self.reading
            .is_some_and(|it| it.error.is_some() || it.is_overdue)
    }
}

/// What reading a proxy has given.
#[derive(Clone, Default)]
pub struct ProxyReading {
    pub meter: Option<Arc<Meter>>,
    pub connections: Arc<ConnectionLog>,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// It has been asked again, and is slow to answer.
    pub is_overdue: bool,
    /// An attempt has succeeded, so no firewall always blocks its admin port.
    pub was_read: bool,
    /// See [`crate::report::ProxyReport::clock_offset`].
    pub clock_offset: Option<i64>,
    /// The ingresses that it is asked to probe.
    pub ingresses: Vec<SocketAddr>,
}

impl ProxyReading {
    pub fn has_rates(&self) -> bool {
        self.meter.as_ref().is_some_and(|meter| meter.has_rates())
    }

    pub(super) fn probe(&self, address: SocketAddr) -> Option<ProbeOutcome> {
        let probes = &self.meter.as_ref()?.report()?.probes;
        let outcome = probes
            .get(&address)
            .copied()
            .unwrap_or(ProbeOutcome::Pending);

        self.ingresses.contains(&address).then_some(outcome)
    }

    pub fn has_pending_probe(&self) -> bool {
        self.ingresses
            .iter()
            .any(|it| self.probe(*it) == Some(ProbeOutcome::Pending))
    }
}

/// A Dataplane or a zone proxy, which connects to the endpoints of services.
#[derive(Clone, Copy)]
pub struct CallingProxy<'a> {
    pub directory: &'a Directory,
    pub resource: &'a Resource,
    pub zone: &'a str,
    /// Its index in the directory. A zone proxy has none.
    pub index: Option<usize>,
    pub meter: &'a Meter,
}

impl<'a> CallingProxy<'a> {
    pub(super) fn destination(&self, cluster: &str) -> Option<&'a Destination> {
        match (self.index, self.resource.kind()) {
            (Some(index), _) => self.directory.destinations_of(index, cluster).next(),
            (None, Kind::Dataplane) => self.directory.destinations(cluster).first(),
            _ => self.directory.destination_at_zone_proxy(cluster),
        }
    }

    /// What it has called, or lists in its outbounds.
    pub(super) fn destinations(&self) -> BTreeSet<&'a Destination> {
        let called = self
            .meter
            .clusters()
            .filter_map(|(name, _)| self.destination(name));
        let listed = self
            .index
            .into_iter()
            .flat_map(|it| &self.directory.proxies[it].declared);

        called.chain(listed).collect()
    }

    /// The zone proxies that its calls can pass, each with whether it makes such calls now.
    pub fn hops(&self) -> BTreeSet<(ZoneHop<'a>, bool)> {
        if self.resource.kind() == Kind::ZoneIngress {
            return BTreeSet::new();
        }

        let mut active = BTreeSet::new();
        for (name, _) in self.meter.clusters() {
            if !self.meter.has_rates() || self.meter.window().recent(name).counters.sent_bytes > 0 {
                active.extend(self.destination(name));
            }
        }

        let mut all = BTreeSet::new();
        for destination in self.destinations() {
            let hops = self.directory.hops(self.zone, destination).into_iter();
            all.extend(hops.map(|hop| (hop, active.contains(destination))));
        }
        all
    }

    /// Whether its endpoints may explain a failure. A first reading has only its totals.
    pub fn may_fail_to_connect(&self) -> bool {
        self.meter.clusters().any(|(name, cluster)| {
            let counted = if self.meter.has_rates() {
                self.meter.window().recent(name).counters
            } else {
                cluster.counters
            };
            let has_failed = counted.failed_connections > 0
                || counted.no_endpoint > 0
                || cluster.waiting > 0
                || self.meter.silence(name, cluster).is_long();

            has_failed && (is_passthrough(name) || self.destination(name).is_some())
        })
    }

    /// Whether it ends its own handshakes with a destination.
    pub(super) fn rejects_certificate(&self, destination: &Destination) -> bool {
        self.meter.clusters().any(|(name, cluster)| {
            cluster.counters.rejected_certificates > 0
                && self.destination(name) == Some(destination)
                && self
                    .meter
                    .window()
                    .recent(name)
                    .counters
                    .rejected_certificates
                    > 0
        })
    }

    /// The zone proxies behind an endpoint of a destination. Ingresses can share a load balancer.
    /// For a closed zone, it is an ingress of the caller's own.
    pub(super) fn zone_proxies_at(
        &self,
        destination: &Destination,
        zone: &str,
        address: &str,
    ) -> Vec<usize> {
        let hops = self.directory.hops(self.zone, destination);
        let is_there = |proxy: &ZoneProxy| {
            if proxy.hop() == ZoneHop::ingress(self.zone) {
                return closed_zone_at(proxy, address).is_some_and(|closed| {
                    ["", closed].contains(&zone) && hops.contains(&ZoneHop::ingress(closed))
                });
            }
            let is_next = match proxy.role {
                ZoneRole::Ingress => zone.is_empty() || zone == proxy.zone,
                ZoneRole::Egress => self.index.is_some(),
            };
            is_next
                && hops.contains(&proxy.hop())
                && proxy.dialled().is_some_and(|it| it.may_be_at(address))
        };

        let all = &self.directory.zone_proxies;
        (0..all.len())
            .filter(|index| is_there(&all[*index]))
            .collect()
    }

    /// The ingresses that its Envoy uses, or would fail over to.
    pub fn ingresses(&self, log: &ConnectionLog) -> Vec<SocketAddr> {
        let destinations = self.destinations();
        let mut found = BTreeSet::new();

        for endpoint in log.endpoints() {
            if let Some(destination) = self.destination(endpoint.cluster)
                && destinations.contains(destination)
                && let Some(proxy) = self
                    .zone_proxies_at(destination, endpoint.zone, endpoint.address)
                    .first()
                && self.directory.zone_proxies[*proxy].role == ZoneRole::Ingress
            {
                found.extend(endpoint.address.parse::<SocketAddr>());
            }
        }
        found.into_iter().take(MAX_ENTRIES).collect()
    }
}

impl<'a> MeshEvidence<'a> {
    pub(super) fn zone_of(&self, proxy: usize) -> &'a str {
        &self.directory.nodes[self.directory.proxies[proxy].node].zone
    }

    pub(super) fn is_drained(&self, zone: &str) -> bool {
        let zone = self.world.find(Kind::Zone, "", zone);
        zone.is_some_and(|zone| zone.spec.value()["enabled"] == false)
    }

    /// The resource of a node.
    pub(super) fn resource(&self, node: usize) -> Option<&'a Resource> {
        let key = self.directory.nodes[node].resource.as_ref()?.key()?;
        self.world.get(&key).map(|it| &**it)
    }

    /// The zone proxies and the selected clients that have rates.
    pub(super) fn callers(
        &self,
        is_selected: impl Fn(usize) -> bool,
    ) -> Vec<(CallingProxy<'a>, &'a ProxyReading)> {
        let directory = self.directory;
        let caller = |resource: &'a Resource, zone: &'a str, index, known: &ProxyEvidence<'a>| {
            let meter = known.meter()?;
            Some((
                CallingProxy {
                    directory,
                    resource,
                    zone,
                    index,
                    meter,
                },
                known.reading?,
            ))
        };

        let mut all = Vec::new();
        for (proxy, known) in directory.zone_proxies.iter().zip(&self.zone_proxies) {
            all.extend(caller(&proxy.resource, &proxy.zone, None, known));
        }
        for (index, known) in self.proxies.iter().enumerate() {
            if is_selected(index) {
                all.extend(caller(
                    &directory.proxies[index].resource,
                    self.zone_of(index),
                    Some(index),
                    known,
                ));
            }
        }
        all
    }
}
