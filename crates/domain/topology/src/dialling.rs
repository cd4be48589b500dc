//! The zone proxies that the clients of a zone dial, at their IP addresses. One whose name does not
//! resolve is left out. The Dataplanes of a mesh are preferred to ZoneIngresses and ZoneEgresses.
//!
//! A closed ingress is dialled at the ingresses of the client's own zone, which have tunnels to it.

use crate::{
    HostPort, Topology, TopologyInput, TunnelIngress, ZoneReader, ZoneRole,
    zone_proxies::{dialled_address, listeners},
};
use ikada_model::{
    Dataplane, Kind, Resource, Tags,
    dataplane::State,
    kinds::{zone_egress::ZoneEgress, zone_ingress::ZoneIngress},
    labels,
};
use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// Where a zone proxy is dialled. It counts as one, however many addresses its name has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DialAddress<'a> {
    pub ip: &'a str,
    pub port: u32,
    /// Only an ingress has these. See [`crate::HostAddresses`].
    pub other_ips: &'a [String],
}

impl<'a> DialAddress<'a> {
    pub fn at(ip: &'a str, port: u32) -> Self {
        DialAddress {
            ip,
            port,
            other_ips: &[],
        }
    }
}

/// The host at which other meshes dial the `crossMesh` listeners of a gateway.
pub fn gateway_host(gateway: &Dataplane) -> &str {
    let networking = &gateway.networking;
    if networking.advertised_address.is_empty() {
        &networking.address
    } else {
        &networking.advertised_address
    }
}

/// The number of different addresses at which a client can dial these.
pub fn count_addresses<'a>(proxies: impl IntoIterator<Item = DialAddress<'a>>) -> usize {
    let mut addresses = BTreeSet::new();
    for proxy in proxies {
        addresses.insert((proxy.ip, proxy.port));
        addresses.extend(proxy.other_ips.iter().map(|ip| (ip.as_str(), proxy.port)));
    }
    addresses.len()
}

impl<'w, R: ZoneReader<'w>> Topology<'w, R> {
    /// Where the MeshServices of other zones are reached, with an entry for each zone. An ingress
    /// routes by the SNI, so there is none without certificates.
    pub fn ingresses<'z>(
        &self,
        zones: impl IntoIterator<Item = &'z str>,
    ) -> BTreeMap<&'z str, BTreeSet<DialAddress<'w>>> {
        let mut found = BTreeMap::from_iter(zones.into_iter().map(|zone| (zone, BTreeSet::new())));
        if found.is_empty() {
            return found;
        }
        self.record(TopologyInput::ZoneProxies);
        if !self.has_mtls() && !self.has_identities() {
            return found;
        }

        for (zone, addresses) in &mut found {
            *addresses = self.mesh_zone_addresses(zone);
        }

        let needs_ingresses = |zone: &str| found.get(zone).is_some_and(BTreeSet::is_empty);
        for (address, ingress) in self.ingresses_where(needs_ingresses) {
            if let Some(addresses) = found.get_mut(ingress.zone.as_str()) {
                addresses.insert(address);
            }
        }
        found
    }

    /// Where the ingress listeners of another zone are reached.
    pub fn mesh_zone_addresses(&self, zone: &str) -> BTreeSet<DialAddress<'w>> {
        self.record(TopologyInput::MeshZoneAddresses);

        let world = self.reader.world();
        world
            .list_in(Kind::MeshZoneAddress, self.mesh_name)
            .filter(|address| address.zone() == zone)
            .filter_map(|address| self.resolve(dialled_address(address, None)?))
            .collect()
    }

    /// Where the ZoneIngresses of another zone are dialled.
    pub fn zone_ingresses(&self, zone: &str) -> BTreeSet<DialAddress<'w>> {
        let found = self.ingresses_where(|other| other == zone);
        found.into_iter().map(|(address, _)| address).collect()
    }

    /// The ZoneIngresses of all other zones. A closed one is listed once for each entrance that
    /// this zone has to its zone. Only their zones and addresses are recorded.
    pub fn remote_ingresses(&self) -> Vec<(DialAddress<'w>, &'w ZoneIngress)> {
        self.ingresses_where(|_| true)
    }

    /// The ZoneEgresses of this zone. They serve meshes with mTLS.
    pub fn egresses(&self) -> BTreeSet<DialAddress<'w>> {
        self.egresses_where(|_| true)
    }

    /// The ZoneEgresses that get calls: those that are ready, or else those that drain, or all.
    pub fn serving_egresses(&self) -> BTreeSet<DialAddress<'w>> {
        [None, Some(labels::TERMINATING)]
            .into_iter()
            .map(|state| self.egresses_where(|egress| egress.label(labels::NOT_READY) == state))
            .find(|found| !found.is_empty())
            .unwrap_or_else(|| self.egresses())
    }

    /// The Dataplanes of this zone that have a ready egress listener, with the addresses of those.
    pub fn egress_dataplanes(&self) -> Vec<(&'w Resource, Vec<DialAddress<'w>>)> {
        let label = labels::LISTENER_ZONE_EGRESS;
        let wanted = Tags::from([(label.to_owned(), "enabled".to_owned())]);

        let mut found = Vec::new();
        for proxy in self.reader.dataplanes_by_labels(self.mesh_name, &wanted) {
            let mut ready = listeners(proxy)
                .iter()
                .filter(|it| ZoneRole::of_listener(it) == ZoneRole::Egress)
                .filter(|it| it.state == State::Ready)
                .peekable();
            if proxy.label(label) == Some("enabled") && ready.peek().is_some() {
                let addresses =
                    ready.filter_map(|it| self.resolve_first(dialled_address(proxy, Some(it))?));
                found.push((&**proxy, addresses.collect()));
            }
        }
        found
    }

    fn ingresses_where(
        &self,
        is_wanted_zone: impl Fn(&str) -> bool,
    ) -> Vec<(DialAddress<'w>, &'w ZoneIngress)> {
        self.record(TopologyInput::ZoneProxies);

        let world = self.reader.world();
        let own_ingresses = LazyCell::new(|| {
            let all = TunnelIngress::all(world, self.own_zone);
            Vec::from_iter(all.filter(|it| it.zone == self.client_zone()))
        });

        let mut found = Vec::new();
        for resource in world.list(Kind::ZoneIngress) {
            let Some(ingress) = resource.view::<ZoneIngress>() else {
                continue;
            };
            if !ingress.is_remote(self.client_zone()) || !is_wanted_zone(&ingress.zone) {
                continue;
            }

            if ingress.networking.closed {
                let entrances = own_ingresses
                    .iter()
                    .filter_map(|own| self.resolve_first(own.entrance(&ingress.zone)?));
                found.extend(entrances.map(|address| (address, ingress)));
            } else if let Some(dialled) = dialled_address(resource, None) {
                found.extend(self.resolve(dialled).map(|address| (address, ingress)));
            }
        }
        found
    }

    fn egresses_where(&self, is_wanted: impl Fn(&Resource) -> bool) -> BTreeSet<DialAddress<'w>> {
        self.record(TopologyInput::ZoneProxies);
        if !self.has_mtls() {
            return BTreeSet::new();
        }

        let is_own = |spec: &ZoneEgress| spec.zone.is_empty() || spec.zone == self.client_zone();
        let world = self.reader.world();
        world
            .list(Kind::ZoneEgress)
            .filter(|egress| is_wanted(egress) && egress.view().is_some_and(is_own))
            .filter_map(|egress| self.resolve_first(dialled_address(egress, None)?))
            .collect()
    }

    fn has_identities(&self) -> bool {
        self.record(TopologyInput::MeshIdentities);
        let world = self.reader.world();
        world.has_any(Kind::MeshIdentity, self.mesh_name)
    }

    fn resolve(&self, HostPort { host, port }: HostPort<'w>) -> Option<DialAddress<'w>> {
        if host.parse::<IpAddr>().is_ok() {
            return Some(DialAddress::at(host, port));
        }
        let addresses = self.reader.resolved(host)?;
        Some(DialAddress {
            ip: addresses.first(),
            port,
            other_ips: addresses.others(),
        })
    }

    fn resolve_first(&self, address: HostPort<'w>) -> Option<DialAddress<'w>> {
        Some(DialAddress::at(self.resolve(address)?.ip, address.port))
    }

    pub(crate) fn client_zone(&self) -> &'w str {
        self.own_zone.unwrap_or_default()
    }
}
