//! Which ingresses have tunnels to each other, and where a call enters one.
//! [`ikada_model::tunnel`] describes the design.

use crate::{HostPort, is_from_global, zone_of, zone_proxies::first_specified};
use ikada_model::{
    Kind, Resource,
    kinds::zone_ingress::ZoneIngress,
    labels::{NOT_READY, OFFLINE},
    tunnel::{MAX_CLOSED_INGRESSES, MAX_CLOSED_ZONES, MAX_OPEN_INGRESSES, MAX_WITHDRAWN_INGRESSES},
};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A ZoneIngress with its zone.
#[derive(Clone, Copy, Debug)]
pub struct TunnelIngress<'w> {
    pub resource: &'w Arc<Resource>,
    pub spec: &'w ZoneIngress,
    pub zone: &'w str,
}

impl<'w> TunnelIngress<'w> {
    /// Every ZoneIngress, ordered by name. A zone ignores a copy that claims to be its own.
    pub(crate) fn all(world: &'w World, own_zone: Option<&'w str>) -> impl Iterator<Item = Self> {
        world.list(Kind::ZoneIngress).filter_map(move |resource| {
            let spec = resource.view::<ZoneIngress>()?;
            let zone = zone_of(resource, own_zone);
            if own_zone == Some(zone) && is_from_global(resource) {
                return None;
            }

            Some(TunnelIngress {
                resource,
                spec,
                zone,
            })
        })
    }

    pub fn is_closed(&self) -> bool {
        self.spec.networking.closed
    }

    /// Whether other zones can dial it.
    pub fn is_open(&self) -> bool {
        !self.is_closed() && self.spec.advertised().is_some()
    }

    /// Whether it has been offline for so long that others have taken its place.
    pub fn is_out_of_service(&self) -> bool {
        self.resource.label(NOT_READY) == Some(OFFLINE)
    }

    /// Whether it gets no new tunnels. The calls in those that it has go on.
    pub fn is_withdrawn(&self) -> bool {
        self.is_out_of_service() || !(self.is_closed() || self.is_open())
    }

    /// The key that it has published.
    pub fn key(&self) -> Option<&'w str> {
        self.spec.tunnel_key()
    }

    /// Where the clients of its zone dial it for a closed zone. There is no such address until it
    /// has published a port, or if its own address is empty or a wildcard.
    pub fn entrance(&self, closed_zone: &str) -> Option<HostPort<'w>> {
        let port = self.spec.tunnel_port(closed_zone)?;
        let host = first_specified([&self.spec.networking.address])?;
        Some(HostPort::new(host, port))
    }
}

/// An ingress at which the calls of its own zone enter a tunnel.
#[derive(Clone, Copy, Debug)]
pub struct TunnelEntrance<'w> {
    pub ingress: TunnelIngress<'w>,
    pub address: HostPort<'w>,
}

/// The ZoneIngresses of all zones, as far as tunnels are concerned. Tunnels serve all meshes.
///
/// Every choice at a limit is the same in a zone and on the global, whose names differ.
pub struct TunnelMap<'w> {
    zones: BTreeMap<&'w str, Vec<TunnelIngress<'w>>>,
}

impl<'w> TunnelMap<'w> {
    /// Reads every ZoneIngress once. `own_zone` is `None` on a global.
    pub fn new(world: &'w World, own_zone: Option<&'w str>) -> Self {
        let mut zones = BTreeMap::<_, Vec<_>>::new();
        for ingress in TunnelIngress::all(world, own_zone) {
            zones.entry(ingress.zone).or_default().push(ingress);
        }
        TunnelMap { zones }
    }

    /// All ZoneIngresses of a zone, ordered by name.
    pub fn ingresses(&self, zone: &str) -> &[TunnelIngress<'w>] {
        self.zones.get(zone).map_or(&[], Vec::as_slice)
    }

    /// Whether a zone has a closed ingress. It may also have an open one.
    pub fn is_closed(&self, zone: &str) -> bool {
        self.ingresses(zone).iter().any(TunnelIngress::is_closed)
    }

    /// Whether a zone has an ingress that other zones can dial.
    pub fn is_open(&self, zone: &str) -> bool {
        self.ingresses(zone).iter().any(TunnelIngress::is_open)
    }

    /// The zones that have a closed ingress, in order.
    pub fn closed_zones(&self) -> impl Iterator<Item = &'w str> {
        let all = self.zones.keys().copied();
        all.filter(|zone| self.is_closed(zone))
    }

    /// The other closed zones for which an ingress opens a port, in order. At the limit, those for
    /// which it has published one are preferred, and then those with a key.
    pub fn served_by(&self, ingress: &TunnelIngress<'_>) -> Vec<&'w str> {
        let mut zones = Vec::from_iter(self.closed_zones().filter(|zone| *zone != ingress.zone));
        if zones.len() > MAX_CLOSED_ZONES {
            zones.sort_by_cached_key(|zone| {
                let has_port = ingress.spec.tunnel_port(zone).is_some();
                (!has_port, self.accepted_of(zone).is_empty())
            });
            zones.truncate(MAX_CLOSED_ZONES);
            zones.sort_unstable();
        }
        zones
    }

    /// The closed ingresses of a zone whose tunnels the open ingresses of other zones accept,
    /// ordered by key. Each has one.
    pub fn accepted_of(&self, closed_zone: &str) -> Vec<TunnelIngress<'w>> {
        let mut accepted = self.with_keys(closed_zone, |it| it.is_closed() && !it.is_withdrawn());
        accepted.truncate(MAX_CLOSED_INGRESSES);
        accepted
    }

    /// The ingresses of a zone at which tunnels may end, ordered by key. Each has one. A withdrawn
    /// ingress is among them, because its calls pass the Envoys of the others.
    pub fn accepting_in(&self, zone: &str) -> Vec<TunnelIngress<'w>> {
        self.with_keys(zone, |it| !it.is_closed())
    }

    /// The keys of the withdrawn ingresses to which an ingress may still have tunnels, by zone.
    pub fn withdrawn_peers(&self, own: &TunnelIngress<'_>) -> BTreeMap<String, BTreeSet<String>> {
        let mut all = BTreeMap::new();
        for zone in self.zones().filter(|zone| *zone != own.zone) {
            let is_peer = |it: &TunnelIngress<'w>| it.is_closed() != own.is_closed();
            let withdrawn = self.with_keys(zone, |it| is_peer(it) && it.is_withdrawn());
            let keys = withdrawn.iter().take(MAX_WITHDRAWN_INGRESSES);
            let keys = BTreeSet::from_iter(keys.filter_map(|it| it.key().map(str::to_owned)));
            if !keys.is_empty() {
                all.insert(zone.to_owned(), keys);
            }
        }
        all
    }

    /// The open ingresses of other zones that the closed ingresses of a zone dial, ordered by zone
    /// and key. Each has one.
    ///
    /// At the limit, the zones take turns, so that no zone can displace another.
    pub fn dialled_from(&self, closed_zone: &str) -> Vec<TunnelIngress<'w>> {
        let mut ranked = Vec::new();
        for zone in self.zones().filter(|zone| *zone != closed_zone) {
            let open = self.with_keys(zone, |it| it.is_open() && !it.is_withdrawn());
            ranked.extend(open.into_iter().enumerate());
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.truncate(MAX_OPEN_INGRESSES);

        let mut dialled = Vec::from_iter(ranked.into_iter().map(|(_, ingress)| ingress));
        dialled.sort_by_key(|ingress| (ingress.zone, ingress.key()));
        dialled
    }

    /// Where the clients of the zone `from` dial a closed zone, ordered by the ingress's name.
    pub fn entrances(&self, from: &str, closed_zone: &str) -> Vec<TunnelEntrance<'w>> {
        if from == closed_zone || !self.is_closed(closed_zone) {
            return Vec::new();
        }

        let entrance = |&ingress: &TunnelIngress<'w>| {
            let address = ingress.entrance(closed_zone)?;
            Some(TunnelEntrance { ingress, address })
        };
        self.ingresses(from).iter().filter_map(entrance).collect()
    }

    /// The zones that have a ZoneIngress, in order.
    pub(crate) fn zones(&self) -> impl Iterator<Item = &'w str> {
        self.zones.keys().copied()
    }

    /// A copied state directory gives two ingresses one key. The first of them counts.
    fn with_keys(
        &self,
        zone: &str,
        is_wanted: impl Fn(&TunnelIngress<'w>) -> bool,
    ) -> Vec<TunnelIngress<'w>> {
        let all = self.ingresses(zone).iter().copied();
        let mut found = Vec::from_iter(all.filter(|it| is_wanted(it) && it.key().is_some()));
        found.sort_by_key(TunnelIngress::key);
        found.dedup_by_key(|it| it.key());
        found
    }
}

/// What the paths of calls need of a [`TunnelMap`]. It borrows no world.
#[derive(Default)]
pub struct ClosedZones(BTreeMap<String, ClosedZoneAccess>);

/// The ways into a zone that has a closed ingress.
pub(crate) struct ClosedZoneAccess {
    pub(crate) has_open_ingress: bool,
    /// The zones that have an entrance to it.
    pub(crate) client_zones: BTreeSet<String>,
}

impl ClosedZones {
    pub(crate) fn of(tunnels: &TunnelMap<'_>) -> Self {
        let mut all = BTreeMap::new();
        for zone in tunnels.closed_zones() {
            let has_entrance = |from: &&str| !tunnels.entrances(from, zone).is_empty();
            let client_zones = tunnels.zones().filter(has_entrance);

            let access = ClosedZoneAccess {
                has_open_ingress: tunnels.is_open(zone),
                client_zones: client_zones.map(str::to_owned).collect(),
            };
            all.insert(zone.to_owned(), access);
        }
        ClosedZones(all)
    }

    pub(crate) fn get(&self, zone: &str) -> Option<&ClosedZoneAccess> {
        self.0.get(zone)
    }
}
