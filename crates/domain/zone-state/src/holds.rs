//! Why a control plane holds back what the other side of a KDS connection sends, and which
//! resources that applies to.

use ikada_api_types::batch::ResourceId;
use ikada_model::{Key, Kind, Labels, Resource, kind::kds, labels};
use ikada_world::World;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Why changes wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldReason {
    /// The sender is another Raft cluster than before, and lacks entries that were applied here.
    Restored,
    /// The sender is the same Raft cluster, and lacks entries that were applied here.
    StaleDisk,
    /// The sender keeps no history, as a Kuma, and came back without a mesh that has proxies here.
    Incomplete,
    /// Only resources of other zones wait, until those zones have synced with the global.
    AwaitingZones,
}

impl HoldReason {
    /// Whether a zone takes nothing that is written on the global.
    pub fn freezes(self) -> bool {
        self != HoldReason::AwaitingZones
    }

    /// As it is stored, and shown to programs.
    pub fn code(self) -> &'static str {
        match self {
            HoldReason::Restored => "restored",
            HoldReason::StaleDisk => "staleDisk",
            HoldReason::Incomplete => "incomplete",
            HoldReason::AwaitingZones => "awaitingZones",
        }
    }

    /// Also reads the sentences that earlier versions stored. An unknown reason is still a hold.
    fn parse(stored: &str) -> Option<HoldReason> {
        Some(match stored {
            "" => return None,
            "staleDisk" | "it has come back with older data than it had" => HoldReason::StaleDisk,
            "awaitingZones" | "the zones of these have not joined it yet" => {
                HoldReason::AwaitingZones
            }
            _ if stored == "restored" || stored.starts_with("it was replaced or restored") => {
                HoldReason::Restored
            }
            _ => HoldReason::Incomplete,
        })
    }
}

impl fmt::Display for HoldReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HoldReason::Restored => {
                "the sender was replaced or restored, and has lost writes that the receiver had \
                 applied"
            }
            HoldReason::StaleDisk => {
                "the sender was started from an older disk, and has lost writes that the receiver \
                 had applied"
            }
            HoldReason::Incomplete => {
                "the sender came back without resources that the receiver uses, and cannot tell \
                 whether it has lost them"
            }
            HoldReason::AwaitingZones => {
                "these resources belong to zones that have not synced with the global yet"
            }
        })
    }
}

/// Stores a hold as a string that is empty without one.
pub(crate) mod stored {
    use super::HoldReason;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(hold: &Option<HoldReason>, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(hold.map_or("", HoldReason::code))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<HoldReason>, D::Error> {
        String::deserialize(from).map(|text| HoldReason::parse(&text))
    }
}

/// `cause` of `sync.held` while a zone keeps what it had before it joined, and nothing else waits.
pub const OWN_RESOURCES: &str = "ownResources";

/// `cause` of `sync.held` on a global while a cluster asks for the name of a zone that is offline.
pub const NAME_CLAIMED: &str = "nameClaimed";

/// The field of a ZoneInsight's `sync` that has the [`HeldResources`] of this side.
pub const HELD_RESOURCES: &str = "heldResources";

/// The stored resources that a confirmation deletes or replaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldResources {
    /// Meshes come first, so the limit leaves none out.
    pub deleted: Vec<ResourceId>,
    pub replaced: Vec<ResourceId>,
    /// How many more there are than the limit allows to list.
    pub unlisted: usize,
}

impl HeldResources {
    /// An insight is written as a whole, so the lists end at about this size.
    const MAX_BYTES: usize = 512 << 10;

    /// Both lists are in the order of their keys.
    pub fn new<'k>(
        deleted: impl Iterator<Item = &'k Key>,
        replaced: impl Iterator<Item = &'k Key>,
    ) -> HeldResources {
        const PUNCTUATION_BYTES: usize = 32;

        let mut bytes = 0;
        let mut unlisted = 0;
        let mut list = |key: &Key| {
            bytes += key.kind.name().len() + key.mesh.len() + key.name.len() + PUNCTUATION_BYTES;
            unlisted += usize::from(bytes > Self::MAX_BYTES);
            (bytes <= Self::MAX_BYTES).then(|| ResourceId::from(key))
        };
        let deleted = deleted.filter_map(&mut list).collect();
        let replaced = replaced.filter_map(&mut list).collect();
        HeldResources {
            deleted,
            replaced,
            unlisted,
        }
    }
}

/// Who decides about a resource that a global sends to its zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authority<'a> {
    /// It is written on the global: meshes, keys and policies.
    Global,
    /// The global passes it on for this zone.
    Zone(&'a str),
    /// The global computes it, so it has no older version to go back to.
    Computed,
}

impl<'a> Authority<'a> {
    /// Of a resource with these labels, on either side.
    pub fn of(kind: Kind, all: &'a Labels) -> Self {
        let label = |name| all.get(name).map(String::as_str);
        let is_producer =
            label(labels::POLICY_ROLE) == Some("producer") && label(labels::NAMESPACE).is_some();
        match (kind, label(labels::ZONE)) {
            _ if kind == Kind::Config || kind.descriptor().insight => Authority::Computed,
            (Kind::MeshTrust, _) => {
                label(labels::TRUST_OF_ZONE).map_or(Authority::Global, Authority::Zone)
            }
            (_, zone) if !kind.descriptor().has(kds::PROVIDED_BY_GLOBAL) => {
                Authority::Zone(zone.unwrap_or_default())
            }
            (_, Some(zone)) if is_producer => Authority::Zone(zone),
            _ => Authority::Global,
        }
    }
}

/// The zones that take no changes from this global, by their insights.
pub fn frozen_zones(world: &World) -> impl Iterator<Item = &str> {
    let is_frozen = |insight: &Resource| {
        let sync = &insight.spec.value()["sync"];
        sync["heldByPeer"]["frozen"] == true || sync["withheld"].is_string()
    };
    world
        .list(Kind::ZoneInsight)
        .filter(move |insight| is_frozen(insight))
        .map(|insight| insight.name())
}
