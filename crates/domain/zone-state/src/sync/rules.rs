//! What may cross a link, and whose it is.

use crate::{CLUSTER_ID, zones::may_cross};
use ikada_model::{
    Key, Kind, Labels, Resource,
    kind::{Body, kds},
    kri, labels,
};
use ikada_world::{Capabilities, Capability, World};
use serde_json::Value;
use std::sync::Arc;

/// Which way resources go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the global.
    ToZone,
    /// From a zone.
    ToGlobal,
}

/// Whether a kind has all of these KDS bits.
pub fn has_flags(kind: Kind, flags: u8) -> bool {
    kind.descriptor().kds & flags == flags
}

impl Direction {
    /// Whether resources of a kind go this way.
    pub fn carries(self, kind: Kind) -> bool {
        match self {
            Direction::ToZone => {
                has_flags(kind, kds::G2Z) || has_flags(kind, kds::SYNCED_ACROSS_ZONES)
            }
            Direction::ToGlobal => has_flags(kind, kds::Z2G),
        }
    }

    /// All such kinds.
    pub fn kinds(self) -> impl Iterator<Item = Kind> {
        Kind::all().filter(move |kind| self.carries(*kind))
    }

    /// The kinds and fields that go this way and that a receiver lacks.
    pub fn missing(self, receiver: &Capabilities) -> impl Iterator<Item = &Capability> {
        receiver
            .missing()
            .iter()
            .filter(move |missing| missing.kind().is_some_and(|kind| self.carries(kind)))
    }

    /// The kind of this name, if it goes this way.
    pub fn kind(self, name: &str) -> Option<Kind> {
        Kind::by_name(name).filter(|kind| self.carries(*kind))
    }

    /// Each zone has a status of its own for what it gets: host names, virtual addresses.
    pub fn carries_status(self, kind: Kind) -> bool {
        self == Direction::ToGlobal && kind.descriptor().body == Body::SpecStatus
    }

    /// The label `kuma.io/origin` of what comes this way.
    pub fn origin(self) -> &'static str {
        match self {
            Direction::ToZone => "global",
            Direction::ToGlobal => "zone",
        }
    }

    /// Whether a resource of the receiver is the sender's to change.
    pub fn owns(self, zone: &str, r: &Resource) -> bool {
        let came = r.label(labels::ORIGIN) == Some(self.origin());
        match self {
            // A zone computes a ServiceInsight of its own.
            Direction::ToZone => {
                may_cross(&r.key)
                    && (came
                        || !(has_flags(r.kind(), kds::PROVIDED_BY_ZONE)
                            || r.kind().descriptor().insight))
            }
            Direction::ToGlobal => came && r.zone() == zone,
        }
    }

    /// All of those of a kind.
    pub fn copies<'a>(
        self,
        zone: &'a str,
        world: &'a World,
        kind: Kind,
    ) -> impl Iterator<Item = &'a Arc<Resource>> {
        world.list(kind).filter(move |r| self.owns(zone, r))
    }
}

/// The name on the other side of a resource with these labels.
pub fn hashed_name(key: &Key, all: &Labels) -> String {
    let label = |name| all.get(name).map(String::as_str);
    kri::synced_name(
        &key.mesh,
        label(labels::DISPLAY_NAME).unwrap_or(&key.name),
        label(labels::ZONE),
        label(labels::NAMESPACE),
    )
}

/// The id that all control planes of a deployment share; empty before it is made.
pub fn deployment(world: &World) -> String {
    world
        .find(Kind::Config, "", CLUSTER_ID)
        .and_then(|r| r.spec.value().get("config")?.as_str())
        .unwrap_or_default()
        .to_owned()
}

/// Writes the zone into a canonical spec wherever it names one. True: it named another.
pub fn attribute(kind: Kind, spec: &mut Value, zone: &str) -> bool {
    let mut other = false;
    let mut set = |named: &mut Value| {
        other |= named.as_str().is_some_and(|name| name != zone);
        *named = zone.into();
    };
    if let (Kind::ZoneIngress | Kind::ZoneEgress, Some(fields)) = (kind, spec.as_object_mut()) {
        set(fields.entry("zone").or_insert(Value::Null));
    }
    let tagged: &[&str] = match kind {
        Kind::ZoneIngress => &["/availableServices"],
        Kind::Dataplane => &["/networking/inbound", "/networking/gateway"],
        _ => &[],
    };
    for path in tagged {
        let parts = match spec.pointer_mut(path) {
            Some(Value::Array(parts)) => parts.as_mut_slice(),
            Some(part) => std::slice::from_mut(part),
            None => continue,
        };
        parts
            .iter_mut()
            .filter_map(|part| part.get_mut("tags")?.get_mut(labels::ZONE))
            .for_each(&mut set);
    }
    other
}
