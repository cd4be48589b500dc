//! The health of the tunnels from one zone to a closed zone, for `check`, `why`, `top` and the map.
//!
//! A client dials an ingress of its own zone, the entrance. An open entrance has a link with each
//! closed ingress. A closed entrance needs a relay: an open ingress that has links with both zones.
//!
//! A link is up only by the report of an ingress that is connected. A global has the reports of all
//! connected zones. A zone has those of its own ingresses, and says where the rest can be read.
//!
//! Each link is evaluated once, so that a pair of zones then costs a bounded number of steps.

mod fault;
mod ingress;
#[cfg(test)]
mod tests;

pub use fault::{TunnelCause, TunnelFault, TunnelPlace};

use crate::Visibility;
use ikada_model::{
    Kind, Resource, Timestamp, kinds::zone_ingress::ZoneIngress, tunnel::MAX_OPEN_INGRESSES,
};
use ikada_topology::is_from_global;
use ikada_world::World;
use ikada_zone_state::sync::reader::Reader;
use ingress::{KnownIngress, Proof, evaluate_link};
use std::collections::BTreeMap;

/// Whether calls can pass the tunnels to a closed zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TunnelState<'a> {
    Up,
    /// Some tunnels are up, and others are broken or unknown.
    PartlyUp(TunnelFault<'a>),
    /// None is up.
    Broken(TunnelFault<'a>),
    /// None is known to be up, and some may be.
    Unknown(TunnelFault<'a>),
}

impl<'a> TunnelState<'a> {
    pub fn fault(self) -> Option<TunnelFault<'a>> {
        match self {
            TunnelState::Up => None,
            TunnelState::PartlyUp(it) | TunnelState::Broken(it) | TunnelState::Unknown(it) => {
                Some(it)
            }
        }
    }

    /// Whether some tunnel is proven to work.
    pub fn is_usable(self) -> bool {
        matches!(self, TunnelState::Up | TunnelState::PartlyUp(_))
    }

    fn of(proof: Proof<'a>) -> Self {
        match proof {
            Ok(()) => TunnelState::Up,
            Err(fault) if fault.cause.is_unknown() => TunnelState::Unknown(fault),
            Err(fault) => TunnelState::Broken(fault),
        }
    }

    /// The state of two alternatives together.
    fn or(self, other: Self) -> Self {
        let faults = self.fault().into_iter().chain(other.fault());
        let Some(fault) = faults.min() else {
            return TunnelState::Up;
        };
        match (self, other) {
            _ if self.is_usable() || other.is_usable() => TunnelState::PartlyUp(fault),
            (TunnelState::Unknown(it), _) | (_, TunnelState::Unknown(it)) => {
                TunnelState::Unknown(it)
            }
            _ => TunnelState::Broken(fault),
        }
    }

    /// The state of two halves of one path.
    fn and(self, other: Self) -> Self {
        std::cmp::max_by_key(other, self, |it| it.rank())
    }

    /// The best state has the lowest number.
    fn rank(self) -> u8 {
        match self {
            TunnelState::Up => 0,
            TunnelState::PartlyUp(_) => 1,
            TunnelState::Unknown(_) => 2,
            TunnelState::Broken(_) => 3,
        }
    }
}

/// The tunnels of all zones, as one node knows them. An index is a position in `ingresses`.
pub struct TunnelHealth<'a> {
    ingresses: Vec<KnownIngress<'a>>,
    /// The ingresses of each known zone.
    zones: BTreeMap<&'a str, Vec<usize>>,
    /// For each closed zone, the links of all its ingresses with each open ingress.
    closed_zones: BTreeMap<&'a str, BTreeMap<usize, TunnelState<'a>>>,
    /// For each closed ingress, its best links with open ones.
    relays: BTreeMap<usize, Vec<(usize, TunnelState<'a>)>>,
    /// The zones that can have no tunnels, whatever their ingresses do.
    excluded: BTreeMap<&'a str, TunnelCause>,
    is_global_unsupported: bool,
}

/// Whether the peer of a ZoneInsight drops the fields of tunnels.
fn is_unsupported(world: &World, zone: &str) -> bool {
    let insight = world.find(Kind::ZoneInsight, "", zone);
    insight
        .and_then(|it| Reader::of_insight(it))
        .is_some_and(|peer| {
            let mut missing = peer.capabilities.missing_fields(Kind::ZoneIngress);
            missing.any(|field| field.id == "tunnel")
        })
}

impl<'a> TunnelHealth<'a> {
    /// It is `None` if no ingress is closed, which takes one pass over the ZoneIngresses.
    pub fn of(world: &'a World, visibility: &'a Visibility) -> Option<Self> {
        let all = || world.list(Kind::ZoneIngress);
        all()
            .filter_map(|it| it.view::<ZoneIngress>())
            .find(|it| it.networking.closed)?;

        let own_zone = visibility.zone.as_deref();
        // As in the topology, a zone ignores a copy that claims to be its own.
        let is_false_copy =
            |it: &Resource| is_from_global(it) && Some(visibility.zone_of(it)) == own_zone;
        let mut health = TunnelHealth {
            ingresses: all()
                .filter(|it| !is_false_copy(it))
                .filter_map(|it| KnownIngress::of(world, visibility, it))
                .collect(),
            zones: BTreeMap::from_iter(own_zone.map(|zone| (zone, Vec::new()))),
            closed_zones: BTreeMap::new(),
            relays: BTreeMap::new(),
            excluded: BTreeMap::new(),
            is_global_unsupported: own_zone.is_some_and(|zone| is_unsupported(world, zone)),
        };
        if own_zone.is_none() {
            health.add_zones_of_global(world);
        }
        for (index, ingress) in health.ingresses.iter().enumerate() {
            let zone = health.zones.entry(ingress.place.zone).or_default();
            zone.push(index);
        }
        health.evaluate_links();
        Some(health)
    }

    fn add_zones_of_global(&mut self, world: &'a World) {
        for zone in world.list(Kind::Zone) {
            let name = zone.name();
            self.zones.insert(name, Vec::new());
            if zone.spec.value()["enabled"] == false {
                self.excluded.insert(name, TunnelCause::ZoneDisabled);
            } else if is_unsupported(world, name) {
                self.excluded.insert(name, TunnelCause::UnsupportedZone);
            }
        }
    }

    fn evaluate_links(&mut self) {
        let all = || self.ingresses.iter().enumerate();
        let open = Vec::from_iter(all().filter(|(_, it)| it.is_open()));

        for (index, closed) in all().filter(|(_, it)| it.is_closed()) {
            let zone = closed.place.zone;
            let mut links = Vec::new();
            for (open_index, open) in &open {
                if open.place.zone != zone && !self.excluded.contains_key(open.place.zone) {
                    links.push((*open_index, TunnelState::of(evaluate_link(closed, open))));
                }
            }

            let of_zone = self.closed_zones.entry(zone).or_default();
            for (open_index, state) in &links {
                of_zone
                    .entry(*open_index)
                    .and_modify(|known| *known = known.or(*state))
                    .or_insert(*state);
            }

            links.sort_by_key(|(_, state)| (state.rank(), state.fault()));
            links.truncate(MAX_OPEN_INGRESSES);
            self.relays.insert(index, links);
        }
    }

    /// The zones that have a closed ingress.
    pub fn closed_zones(&self) -> impl Iterator<Item = &'a str> {
        self.closed_zones.keys().copied()
    }

    /// Whether a zone has an open ingress. A closed zone is then also reached without a tunnel.
    pub fn is_open(&self, zone: &str) -> bool {
        let mut own = self.zones.get(zone).into_iter().flatten();
        own.any(|index| self.ingresses[*index].is_open())
    }

    /// The zones that this control plane knows of.
    pub fn zones(&self) -> impl Iterator<Item = &'a str> {
        self.zones.keys().copied()
    }

    /// Why no zone at all can have a tunnel to a closed zone.
    pub fn obstacle(&self, to: &'a str) -> Option<TunnelFault<'a>> {
        let links = self.closed_zones.get(to)?;
        if self.is_global_unsupported {
            Some(TunnelFault::of_zone(TunnelCause::UnsupportedGlobal, ""))
        } else if let Some(cause) = self.excluded.get(to) {
            Some(TunnelFault::of_zone(*cause, to))
        } else if links.is_empty() {
            Some(TunnelFault::of_zone(TunnelCause::NoOpenIngress, ""))
        } else {
            None
        }
    }

    /// The tunnels from one zone to another. It is `None` unless that one is closed.
    pub fn between(&self, from: &'a str, to: &'a str) -> Option<TunnelState<'a>> {
        self.through(from, to, |_| true)
    }

    /// The same for the calls that enter at some of the ingresses of `from`.
    pub fn through(
        &self,
        from: &'a str,
        to: &'a str,
        is_entrance: impl Fn(&ZoneIngress) -> bool,
    ) -> Option<TunnelState<'a>> {
        if from == to || !self.closed_zones.contains_key(to) {
            return None;
        }
        if let Some(cause) = self.excluded.get(from) {
            return Some(TunnelState::Broken(TunnelFault::of_zone(*cause, from)));
        }

        let own = self.zones.get(from).into_iter().flatten();
        let entrances = own.filter(|index| is_entrance(self.ingresses[**index].spec));
        let state = entrances
            .map(|index| self.of_entrance(*index, to))
            .reduce(TunnelState::or);
        let no_ingress = TunnelFault::of_zone(TunnelCause::NoIngress, from);
        Some(state.unwrap_or(TunnelState::Broken(no_ingress)))
    }

    /// When an ingress has last got tunnels that lead towards a closed zone.
    pub fn last_link_up(&self, entrance: &Resource, to: &str) -> Option<Timestamp> {
        let mut all = self.ingresses.iter();
        all.find(|it| it.resource.key == entrance.key)?
            .last_link_up(to)
    }

    /// An ingress of a closed zone, and one with a tunnel if any is known to have one.
    pub fn exit(&self, zone: &str) -> Option<&'a Resource> {
        let own = self.zones.get(zone)?.iter();
        let (index, _) = own
            .filter_map(|index| Some((index, self.relays.get(index)?.first()?.1)))
            .min_by_key(|(_, best)| best.rank())?;
        Some(&**self.ingresses[*index].resource)
    }

    fn of_entrance(&self, index: usize, to: &'a str) -> TunnelState<'a> {
        let entrance = &self.ingresses[index];
        if let Some(fault) = self.obstacle(to).or_else(|| entrance.key().err()) {
            return TunnelState::Broken(fault);
        }

        let state = if entrance.is_closed() {
            self.through_relay(index, to)
        } else {
            self.closed_zones[to].get(&index).copied()
        };
        let no_relay = TunnelFault::of_zone(TunnelCause::NoOpenIngress, "");
        let state = state.unwrap_or(TunnelState::Broken(no_relay));

        if let Some(fault) = entrance.missing_entrance(to) {
            return state.and(TunnelState::Broken(fault));
        }
        match entrance.problem() {
            Some(problem) => state.and(TunnelState::PartlyUp(problem)),
            None => state,
        }
    }

    /// The state of the best relay. A closed entrance tries the next if one fails.
    fn through_relay(&self, entrance: usize, to: &'a str) -> Option<TunnelState<'a>> {
        let links = &self.closed_zones[to];
        let relays = self.relays[&entrance].iter();
        let states = relays.filter_map(|(relay, near)| Some(near.and(*links.get(relay)?)));
        states.min_by_key(|state| (state.rank(), state.fault()))
    }
}
