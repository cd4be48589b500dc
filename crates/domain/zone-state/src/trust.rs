//! Decides whether the global distributes the CAs of a zone to the other zones.

use crate::sync::export::is_disabled;
use ikada_model::{Kind, labels::UNTRUSTED, mesh::MeshDefaults};
use ikada_world::World;

/// Which CAs of a zone the other zones trust in one mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneTrust {
    /// Those that it publishes.
    Published,
    /// Those of them that are distributed already. A disabled zone gains no trust, because it may
    /// have been disabled to withdraw that, before the mesh adopted newer defaults.
    Distributed,
    Withdrawn,
}

impl ZoneTrust {
    pub fn of(global: &World, mesh: &str, zone: &str) -> ZoneTrust {
        let Some(zone) = global.find(Kind::Zone, "", zone) else {
            return ZoneTrust::Withdrawn;
        };

        if zone.label(UNTRUSTED).is_some_and(|value| value != "false") {
            ZoneTrust::Withdrawn
        } else if !is_disabled(zone) {
            ZoneTrust::Published
        } else if global.mesh_defaults(mesh) >= MeshDefaults::V0_5 {
            ZoneTrust::Distributed
        } else {
            // 0.4.0 documents disabling as the way to withdraw trust.
            ZoneTrust::Withdrawn
        }
    }
}
