//! The two protocols.

use crate::{
    batches, kuma,
    machine::{End, Receiver, Sender},
    rules::Direction,
};

/// What is spoken on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// A kind at a time, and everything anew on each stream.
    Kuma,
    /// All kinds at once, and only what differs.
    Ikada,
}

impl Protocol {
    /// As insights show it.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Kuma => "kuma",
            Protocol::Ikada => "ikada",
        }
    }

    /// The gRPC method of a stream.
    pub fn path(self, direction: Direction) -> &'static str {
        match (self, direction) {
            (Protocol::Kuma, Direction::ToZone) => {
                "/kuma.mesh.v1alpha1.KDSSyncService/GlobalToZoneSync"
            }
            (Protocol::Kuma, Direction::ToGlobal) => {
                "/kuma.mesh.v1alpha1.KDSSyncService/ZoneToGlobalSync"
            }
            (Protocol::Ikada, Direction::ToZone) => "/ikada.sync.v1.ZoneSync/GlobalToZone",
            (Protocol::Ikada, Direction::ToGlobal) => "/ikada.sync.v1.ZoneSync/ZoneToGlobal",
        }
    }

    /// The end of a new stream that sends resources.
    pub fn sender(self, end: End) -> Box<dyn Sender> {
        match self {
            Protocol::Kuma => Box::new(kuma::DeltaSender::new(end)),
            Protocol::Ikada => Box::new(batches::BatchSender::new(end)),
        }
    }

    /// The end that stores them.
    pub fn receiver(self, end: End) -> Box<dyn Receiver> {
        match self {
            Protocol::Kuma => Box::new(kuma::DeltaReceiver::new(end)),
            Protocol::Ikada => Box::new(batches::BatchReceiver::new(end)),
        }
    }
}
