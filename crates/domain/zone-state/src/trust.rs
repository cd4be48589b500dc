//! Decides whether the global distributes the CAs of a zone to the other zones.

use crate::sync::export::is_disabled;
use ikada_model::{
    Kind, Resource,
    labels::{TRUST_OF_ZONE, UNTRUSTED},
};
use ikada_world::World;

/// Which CAs of a zone the other zones trust.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneTrust {
    /// Those that it publishes.
    Published,
    /// Those of them that are distributed already. A disabled zone gains no trust, because in data
    /// stored up to 0.4.0, disabling has withdrawn it.
    Distributed,
    Withdrawn,
}

fn is_untrusted(zone: &Resource) -> bool {
    zone.label(UNTRUSTED).is_some_and(|value| value != "false")
}

impl ZoneTrust {
    pub fn of(global: &World, zone: &str) -> ZoneTrust {
        let Some(zone) = global.find(Kind::Zone, "", zone) else {
            return ZoneTrust::Withdrawn;
        };

        if is_untrusted(zone) {
            ZoneTrust::Withdrawn
        } else if is_disabled(zone) {
            ZoneTrust::Distributed
        } else {
            ZoneTrust::Published
        }
    }
}

/// The warning for a write that disables a Zone whose CAs are distributed, unless its label says
/// what becomes of them.
pub fn drain_warning(global: &World, written: &Resource) -> Option<String> {
    if written.kind() != Kind::Zone || !is_disabled(written) || written.label(UNTRUSTED).is_some() {
        return None;
    }

    let zone = written.name();
    let mut trusts = global.list(Kind::MeshTrust);
    let is_trusted = trusts.any(|copy| copy.label(TRUST_OF_ZONE) == Some(zone));
    is_trusted.then(|| {
        format!(
            "the other zones still trust the CAs of zone {zone:?}, so it can still call them. To \
             withdraw that trust, give the Zone the label {UNTRUSTED}: \"true\""
        )
    })
}

/// The warning for a write of an untrusted Zone that leaves out the label.
pub fn dropped_label_warning(before: &World, written: &Resource) -> Option<String> {
    if written.kind() != Kind::Zone || written.label(UNTRUSTED).is_some() {
        return None;
    }

    is_untrusted(before.get(&written.key)?).then(|| {
        format!(
            "this removes the label {UNTRUSTED}, so the other zones trust the CAs of zone {:?} \
             again once it is enabled",
            written.name()
        )
    })
}
