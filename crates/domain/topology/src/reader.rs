//! How a topology reads its world.

use crate::HostAddresses;
use ikada_model::{Kind, Tags};
use ikada_world::{ResourceIter, World};

/// A part of the world on which an answer depends, whether or not anything was found there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopologyInput<'a> {
    /// The Dataplane with this name.
    Dataplane(&'a str),
    /// The Dataplanes with this `kuma.io/service`.
    DataplanesOfService(&'a str),
    /// The zones, addresses and readiness of all ZoneIngresses and ZoneEgresses, which ingresses
    /// are closed, and this zone's entrances to them.
    ZoneProxies,
    /// What ZoneIngresses offer of this `kuma.io/service`, and its ExternalServices.
    Offers(&'a str),
    MeshZoneAddresses,
    MeshIdentities,
}

/// A world, for a caller that may need to know what was read of it.
///
/// The reader chooses the index by which Dataplanes are found, because that choice decides which
/// changes it has to watch.
pub trait WorldReader<'w>: Copy {
    /// Each lookup in it is passed to [`WorldReader::record`].
    fn world(self) -> &'w World;

    fn record(self, mesh: &str, input: TopologyInput<'_>);

    /// At least the Dataplanes that have an inbound with these tags, ordered by name.
    fn dataplanes_by_tags(self, mesh: &str, tags: &Tags) -> ResourceIter<'w>;

    /// At least the Dataplanes that have these labels, ordered by name.
    fn dataplanes_by_labels(self, mesh: &str, labels: &Tags) -> ResourceIter<'w>;
}

/// A reader that also knows what its zone has resolved DNS names to.
pub trait ZoneReader<'w>: WorldReader<'w> {
    fn resolved(self, name: &str) -> Option<&'w HostAddresses>;
}

impl<'w> WorldReader<'w> for &'w World {
    fn world(self) -> &'w World {
        self
    }

    fn record(self, _: &str, _: TopologyInput<'_>) {}

    fn dataplanes_by_tags(self, mesh: &str, tags: &Tags) -> ResourceIter<'w> {
        self.candidates(Kind::Dataplane, mesh, tags)
    }

    fn dataplanes_by_labels(self, mesh: &str, labels: &Tags) -> ResourceIter<'w> {
        self.candidates(Kind::Dataplane, mesh, labels)
    }
}
