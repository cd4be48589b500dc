//! The upgrade notes of 0.6.0, in the order of docs/reference/upgrade-notes.md#upgrade-to-06.

use super::{NoteDetector::Missing, UpgradeNote, opa};

pub(super) const NOTES: &[UpgradeNote] = &[UpgradeNote {
    id: "empty-deny",
    fix: "If a Rego module should deny every request, write `deny := true`.",
    detector: Missing {
        reason: "only you know whether an empty array in `deny` was meant to deny",
        may_apply: opa::is_used,
    },
}];
