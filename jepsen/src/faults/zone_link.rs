//! A whole cluster loses its links to the other clusters. Proxies still reach the other zones.

use super::{Fault, FaultKind, FaultRequirement, PlacedFault, Target};
use crate::{faults::partition::OneWayPartition, rng::Rng, topology::Site};

pub struct ZoneLink;

impl FaultKind for ZoneLink {
    fn name(&self) -> &'static str {
        "link"
    }

    fn needs(&self) -> &'static [FaultRequirement] {
        &[FaultRequirement::Zones]
    }

    fn target(&self, _variant: usize, _rng: &mut Rng, _site: &Site) -> Target {
        Target::All
    }

    fn describe(&self, fault: Fault) -> String {
        format!("{} cut off", fault.target)
    }

    fn cuts(&self, hit: &PlacedFault, from: usize, to: usize) -> bool {
        hit.includes(from) != hit.includes(to)
    }
}

pub struct OneWayZoneLink;

impl FaultKind for OneWayZoneLink {
    fn name(&self) -> &'static str {
        "one-way-link"
    }

    fn needs(&self) -> &'static [FaultRequirement] {
        &[FaultRequirement::Zones]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        OneWayPartition.variant(rng)
    }

    fn target(&self, _variant: usize, _rng: &mut Rng, _site: &Site) -> Target {
        Target::All
    }

    fn describe(&self, fault: Fault) -> String {
        OneWayPartition.describe(fault)
    }

    fn cuts(&self, hit: &PlacedFault, from: usize, to: usize) -> bool {
        OneWayPartition.cuts(hit, from, to)
    }
}
