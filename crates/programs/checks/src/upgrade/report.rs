//! Runs the detectors of the notes that apply.

use super::{
    AffectedItem, LAST_RELEASE, NOTES, NOTES_PAGE, NOTES_RELEASE, NoteDetector, SettingsChange,
    UpgradeImpact, UpgradeNote,
};
use ikada_world::World;
use serde::Serialize;

/// The id of the findings about a version whose notes are not known.
pub const VERSIONS_ID: &str = "member-versions";

/// The id of the findings about a member that is more than one release behind.
pub const SKIPPED_RELEASE_ID: &str = "skipped-release";

const SKIPPED_RELEASE_FIX: &str = "Upgrade to each release in turn until all members run 0.6.0, \
     with the notes and the ikadactl of 0.6.0. Then run this check again \
     (docs/reference/upgrade-notes.md#older-releases).";

/// A preview, whose version ends in `-dev`, sorts before its release.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ProgramVersion {
    number: [u32; 3],
    is_released: bool,
}

impl ProgramVersion {
    const fn released(number: [u32; 3]) -> Self {
        ProgramVersion {
            number,
            is_released: true,
        }
    }

    /// Whether it is of a later minor release than this program. A patch has no notes.
    fn is_of_later_release(self) -> bool {
        Self::parse(env!("CARGO_PKG_VERSION")).is_some_and(|own| self.number[..2] > own.number[..2])
    }

    fn parse(text: &str) -> Option<Self> {
        let without_build = text.split('+').next()?;
        let parts = without_build.split('-').next()?.split('.');
        let number: Vec<u32> = parts.map(|part| part.parse().ok()).collect::<Option<_>>()?;
        Some(ProgramVersion {
            number: number.try_into().ok()?,
            is_released: !without_build.contains('-'),
        })
    }
}

#[derive(Debug, Serialize)]
pub struct UpgradeFinding {
    pub id: &'static str,
    #[serde(flatten)]
    pub item: AffectedItem,
    pub fix: &'static str,
}

/// A note that may apply, and that the resources cannot decide.
#[derive(Debug, Serialize)]
pub struct UncheckedNote {
    pub id: &'static str,
    pub reason: &'static str,
    pub fix: &'static str,
}

#[derive(Debug, Default, Serialize)]
pub struct UpgradeReport {
    /// The oldest version in the installation.
    pub version: Option<String>,
    /// The pages of the manual whose notes apply.
    pub pages: Vec<&'static str>,
    pub findings: Vec<UpgradeFinding>,
    pub unchecked: Vec<UncheckedNote>,
    /// How many findings the operator has accepted.
    pub ignored: usize,
}

impl UpgradeReport {
    /// Checks the notes, unless all members are upgraded. `members` has each one's name and
    /// version. Without `settings`, the notes about them are listed as not checked.
    pub fn of_cluster(
        world: &World,
        members: &[(String, Option<String>)],
        settings: Option<&SettingsChange>,
    ) -> Self {
        let mut report = Self::default();
        let oldest = report.record_versions(members);
        if oldest >= Some(ProgramVersion::released(NOTES_RELEASE)) {
            return report;
        }
        report.pages.push(NOTES_PAGE);

        // A preview of the release already has its defaults.
        let has_new_defaults = oldest.is_some_and(|it| it.number == NOTES_RELEASE);
        for note in NOTES {
            let is_lockout = matches!(note.detector, NoteDetector::Lockout { .. });
            if !(is_lockout && has_new_defaults) {
                report.check(note, world, settings);
            }
        }

        if !has_new_defaults && let Some(settings) = settings {
            report.unchecked.extend(settings.unchecked());
        }
        report
    }

    /// Checks the notes, unless the node that wrote the backup was upgraded.
    pub fn of_backup(world: &World, file: String, version: String) -> Self {
        let mut report = Self::of_cluster(world, &[(file, Some(version))], None);
        report.unchecked.push(UncheckedNote {
            id: VERSIONS_ID,
            reason: "a backup has only the version of the node that wrote it",
            fix: "If another member may be older, check the running cluster.",
        });
        report
    }

    /// Checks all notes, because a file does not say for which release it was written.
    pub fn of_files(world: &World) -> Self {
        let mut report = Self::default();
        for note in NOTES {
            report.check(note, world, None);
        }
        report
    }

    /// The report about an installation that could not be read at all.
    pub fn unreadable(subject: &str, error: &str, fix: &'static str) -> Self {
        let mut report = Self::default();
        report.add(
            "unreadable",
            fix,
            [UpgradeImpact::Unknown.on(subject, error)],
        );
        report
    }

    /// Drops what the report says about these notes.
    pub fn ignore(&mut self, ids: &[&str]) {
        let before = self.findings.len();
        self.findings.retain(|finding| !ids.contains(&finding.id));
        self.ignored += before - self.findings.len();
        self.unchecked.retain(|note| !ids.contains(&note.id));
    }

    pub fn count(&self, impact: UpgradeImpact) -> usize {
        self.findings
            .iter()
            .filter(|finding| finding.item.impact == impact)
            .count()
    }

    /// Reports the members whose notes are not known, and returns the oldest version.
    fn record_versions(&mut self, members: &[(String, Option<String>)]) -> Option<ProgramVersion> {
        let mut oldest = None;
        for (name, text) in members {
            let Some(version) = text.as_deref().and_then(ProgramVersion::parse) else {
                let item = UpgradeImpact::Unknown.on(name, "its version is not known");
                self.add(
                    VERSIONS_ID,
                    "Start or remove the member before you upgrade.",
                    [item],
                );
                continue;
            };

            if version < ProgramVersion::released(LAST_RELEASE) {
                let message = "it is older than 0.6.0, so it cannot upgrade to this release";
                let item = UpgradeImpact::Changed.on(name, message);
                self.add(SKIPPED_RELEASE_ID, SKIPPED_RELEASE_FIX, [item]);
            }
            if version.is_of_later_release() {
                let item = UpgradeImpact::Unknown.on(name, "it is newer than this ikadactl");
                let fix = "Run the ikadactl of the release to which you upgrade.";
                self.add(VERSIONS_ID, fix, [item]);
            }

            if oldest.is_none_or(|oldest| version < oldest) {
                oldest = Some(version);
                self.version.clone_from(text);
            }
        }
        oldest
    }

    fn check(&mut self, note: &UpgradeNote, world: &World, settings: Option<&SettingsChange>) {
        let reason = match note.detector {
            NoteDetector::Resources(detect) => return self.add(note.id, note.fix, detect(world)),
            NoteDetector::Lockout { detect, may_apply } => match settings {
                Some(settings) => return self.add(note.id, note.fix, detect(world, settings)),
                None if may_apply(world) => "only a running node shows its settings",
                None => return,
            },
            NoteDetector::Missing { reason, may_apply } if may_apply(world) => reason,
            NoteDetector::Missing { .. } => return,
        };
        self.unchecked.push(UncheckedNote {
            id: note.id,
            reason,
            fix: note.fix,
        });
    }

    fn add(
        &mut self,
        id: &'static str,
        fix: &'static str,
        items: impl IntoIterator<Item = AffectedItem>,
    ) {
        self.findings.extend(
            items
                .into_iter()
                .map(|item| UpgradeFinding { id, item, fix }),
        );
    }
}
