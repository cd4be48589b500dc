//! Where one Envoy holds the connections to services that are not loaded.
//!
//! A node generates filter `chains` for that, the detour. They are taken out while the library in
//! Envoy does the same. The library looks a passthrough listener up only once, when Envoy starts
//! it, so its lists are written before Envoy is sent anything that changes them.

pub mod chains;

use crate::{HoldEvent, RelayState, wire::Response};

/// A reload to a plan without the library takes these steps in order.
#[derive(Clone, Copy, PartialEq)]
enum HoldingPlace {
    Library,
    /// Envoy also gets the filter chains of the detour. It stays so if a list cannot be written.
    Both,
    Detour,
}

#[derive(Clone, Copy, PartialEq)]
struct ListRevisions {
    loaded: u64,
    known: u64,
}

impl ListRevisions {
    fn of(state: &RelayState) -> ListRevisions {
        ListRevisions {
            loaded: state.revision(),
            known: state.address_revision(),
        }
    }
}

/// Only an Envoy with the library has it.
pub struct ConnectionHolding {
    place: HoldingPlace,
    written: Option<ListRevisions>,
}

impl ConnectionHolding {
    pub fn new() -> ConnectionHolding {
        ConnectionHolding {
            place: HoldingPlace::Library,
            written: None,
        }
    }

    pub fn on_event(&mut self, event: HoldEvent, state: &mut RelayState) {
        match event {
            HoldEvent::ListsKept | HoldEvent::ListsDeleted => self.written = None,
            HoldEvent::ListsWritten => self.written = Some(ListRevisions::of(state)),
            HoldEvent::ListsUnwritable if self.place != HoldingPlace::Library => {}
            // The library lets pass what its lists lack, and that must not go around the mesh.
            HoldEvent::ListsUnwritable | HoldEvent::DetourNeeded => {
                self.place = HoldingPlace::Both;
                state.repeat_passthrough();
            }
            HoldEvent::LibrarySuspended => self.place = HoldingPlace::Detour,
            HoldEvent::LibraryResumed => {
                *self = ConnectionHolding::new();
                state.repeat_passthrough();
            }
        }
    }

    pub fn has_outdated_lists(&self, state: &RelayState) -> bool {
        self.place != HoldingPlace::Detour
            && state.knows_addresses()
            && self.written != Some(ListRevisions::of(state))
    }

    /// Takes the detour out of the listeners, unless Envoy needs it.
    pub fn edit(&self, to_envoy: &mut [Response]) {
        if self.place == HoldingPlace::Library {
            to_envoy.iter_mut().for_each(chains::remove_detour);
        }
    }
}
