//! Finds what an upgrade affects in an older installation.
//!
//! Each upgrade note of the manual is an [`UpgradeNote`], with a detector or with the reason why it
//! has none. A cluster, a backup and a folder of files all become a [`World`], so they share the
//! detectors. A detector reports what it cannot read as [`UpgradeImpact::Unknown`].

mod access;
mod identities;
mod kubernetes;
mod kuma;
mod lockouts;
mod machine;
mod notes_0_4;
mod notes_0_5;
mod notes_0_6;
mod notes_0_7;
mod omitted;
mod opa;
mod rego_text;
mod report;
mod traffic;

pub use lockouts::{AccessSettings, KeepingSetting, OTHER_NODES_ID, SettingsChange};
pub use machine::MachineFacts;
pub use report::{SKIPPED_RELEASE_ID, UncheckedNote, UpgradeFinding, UpgradeReport, VERSIONS_ID};

use ikada_model::Kind;
use ikada_world::World;
use serde::Serialize;

/// The upgrade notes of one release.
pub struct ReleaseNotes {
    pub version: [u32; 3],
    /// The page of the manual that has them.
    pub page: &'static str,
    pub notes: &'static [UpgradeNote],
}

/// The releases whose notes can be checked, oldest first.
pub const RELEASES: &[ReleaseNotes] = &[
    ReleaseNotes {
        version: [0, 4, 0],
        page: "docs/reference/upgrade-notes.md#upgrade-to-04",
        notes: notes_0_4::NOTES,
    },
    ReleaseNotes {
        version: [0, 5, 0],
        page: "docs/reference/upgrade-notes.md#upgrade-to-05",
        notes: notes_0_5::NOTES,
    },
    ReleaseNotes {
        version: [0, 6, 0],
        page: "docs/reference/upgrade-notes.md#upgrade-to-06",
        notes: notes_0_6::NOTES,
    },
    ReleaseNotes {
        version: [0, 7, 0],
        page: "docs/reference/upgrade-notes.md#upgrade-to-07",
        notes: notes_0_7::NOTES,
    },
];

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
    /// `ikadactl` finds some of them, and says which part of the note it has not checked.
    Partial {
        detect: fn(&World) -> Vec<AffectedItem>,
        unchecked: &'static str,
        /// Returns false if the resources show that the unchecked part cannot apply.
        may_apply: fn(&World) -> bool,
    },
    /// `ikadactl` compares the settings of the running node with those of the new release.
    Lockout {
        detect: fn(&World, &SettingsChange) -> Vec<AffectedItem>,
        /// Returns false if the resources show that the note cannot apply.
        may_apply: fn(&World) -> bool,
    },
    /// `ikada-cp run --check` warns of them.
    Machine(fn(&MachineFacts) -> Vec<AffectedItem>),
    /// The settings do not load, so `ikada-cp run --check` fails.
    Settings,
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
    /// The item does not work as it is written. Only this fails `validate --strict`.
    Broken,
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

/// The notes of all releases.
pub fn all_notes() -> impl Iterator<Item = &'static UpgradeNote> {
    RELEASES.iter().flat_map(|release| release.notes)
}

fn always(_: &World) -> bool {
    true
}

fn has_zones(world: &World) -> bool {
    world.list(Kind::Zone).next().is_some()
}
