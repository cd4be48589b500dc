//! Finds what the upgrade from the last release affects.
//!
//! Each upgrade note of the manual is an [`UpgradeNote`], with a detector or with the reason why it
//! has none. A cluster, a backup and a folder of files all become a [`World`], so they share the
//! detectors. A detector reports what it cannot read as [`UpgradeImpact::Unknown`].

mod access;
mod lockouts;
mod notes_0_7;
mod omitted;
mod report;
mod traffic;

pub use lockouts::{AccessSettings, KeepingSetting, OTHER_NODES_ID, SettingsChange};
pub use notes_0_7::NOTES;
pub use report::{SKIPPED_RELEASE_ID, UncheckedNote, UpgradeFinding, UpgradeReport, VERSIONS_ID};

use ikada_model::Kind;
use ikada_world::World;
use serde::Serialize;

/// The release to which [`NOTES`] lead.
pub const NOTES_RELEASE: [u32; 3] = [0, 7, 0];

/// The section of the manual that has them.
pub const NOTES_PAGE: &str = "docs/reference/upgrade-notes.md#upgrade-to-07";

/// The release from which they start. An older installation must upgrade to it first.
const LAST_RELEASE: [u32; 3] = [0, 6, 0];

pub struct UpgradeNote {
    /// Its name in the manual and in `--ignore`. It never changes.
    pub id: &'static str,
    pub fix: &'static str,
    pub detector: NoteDetector,
}

/// How the things that a note affects are found.
pub enum NoteDetector {
    /// `ikadactl` finds them among the resources.
    Resources(fn(&World) -> Vec<AffectedItem>),
    /// `ikadactl` compares the settings of the running node with those of the new release.
    Lockout {
        detect: fn(&World, &SettingsChange) -> Vec<AffectedItem>,
        /// Returns false if the resources show that the note cannot apply.
        may_apply: fn(&World) -> bool,
    },
    /// Only the operator can find them.
    Missing {
        reason: &'static str,
        /// Returns false if the resources show that the note cannot apply.
        may_apply: fn(&World) -> bool,
    },
}

/// How certain a detector is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum UpgradeImpact {
    /// The item may behave differently. That is intended if it was written for the new release.
    Changed,
    /// The item could not be read.
    Unknown,
}

/// A resource, a setting or a token that a note affects.
#[derive(Debug, Serialize)]
pub struct AffectedItem {
    pub impact: UpgradeImpact,
    pub subject: String,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<KeepingSetting>,
}

impl UpgradeImpact {
    fn on(self, subject: impl ToString, message: impl ToString) -> AffectedItem {
        AffectedItem {
            impact: self,
            subject: subject.to_string(),
            message: message.to_string(),
            keep: None,
        }
    }
}

fn always(_: &World) -> bool {
    true
}

fn has_zones(world: &World) -> bool {
    world.list(Kind::Zone).next().is_some()
}
