//! The version history in snapshots and in the state cache. These layouts are a disk format: a
//! change needs a new struct.

use super::{After, Edit, Versions};
use crate::{
    record::{AuthorRecordV1, KeyRecord, RecordError, ResourceRecordV1, key, key_record},
    world::World,
};
use ikada_model::Timestamp;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Which revisions the history covers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VersionsRecordV1 {
    /// Every edit after this revision is kept.
    pub floor: u64,
    /// The last revision before and the first after each restore.
    pub gaps: Vec<(u64, u64)>,
}

/// [`VersionsRecordV1`] for a history that has dropped revisions between kept ones.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VersionsRecordV2 {
    /// What version 1 has.
    pub head: VersionsRecordV1,
    /// Each mesh that has lost edits after the floor, with the newest revision that it has lost.
    pub incomplete: Vec<(String, u64)>,
}

/// An [`Edit`] whose successor was dropped.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EditRecordV2<'a> {
    /// What version 1 has.
    #[serde(borrow)]
    pub edit: EditRecordV1<'a>,
    /// The version that was written, as in [`After::Kept`]. `None` if it was dropped.
    #[serde(borrow)]
    pub after: Option<Option<ResourceRecordV1<'a>>>,
}

impl<'a> EditRecordV2<'a> {
    /// The record of an edit. `None` if version 1 holds all of it.
    pub fn new(edit: &'a Edit) -> Option<Self> {
        let after = match &edit.after {
            After::Next => return None,
            After::Kept(version) => Some(
                version
                    .as_deref()
                    .map(|version| ResourceRecordV1::new(false, version)),
            ),
            After::Dropped => None,
        };
        Some(EditRecordV2 {
            edit: EditRecordV1::new(edit),
            after,
        })
    }
}

/// An [`Edit`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EditRecordV1<'a> {
    /// The entry that made the change.
    pub revision: u64,
    /// Nanoseconds since the epoch.
    pub time: i64,
    /// Who made the change.
    #[serde(borrow)]
    pub author: Option<AuthorRecordV1<'a>>,
    /// The resource that changed.
    #[serde(borrow)]
    pub key: KeyRecord<'a>,
    /// The version that was replaced.
    #[serde(borrow)]
    pub before: Option<ResourceRecordV1<'a>>,
}

impl<'a> EditRecordV1<'a> {
    /// The record of an edit.
    pub fn new(edit: &'a Edit) -> Self {
        EditRecordV1 {
            revision: edit.revision,
            time: edit.time.0,
            author: edit.author.as_deref().map(AuthorRecordV1::new),
            key: key_record(&edit.key),
            before: edit
                .before
                .as_deref()
                .map(|before| ResourceRecordV1::new(false, before)),
        }
    }
}

impl Versions {
    /// The record of what is covered. A history that has not started has none, so that older
    /// programs can read the snapshot.
    pub fn head_record(&self) -> Option<VersionsRecordV2> {
        let incomplete = self
            .incomplete
            .iter()
            .map(|(mesh, revision)| (mesh.clone(), *revision))
            .collect();
        Some(VersionsRecordV2 {
            head: VersionsRecordV1 {
                floor: self.floor?,
                gaps: self.gaps.to_vec(),
            },
            incomplete,
        })
    }
}

impl World {
    /// Puts back which revisions the history covers.
    pub fn restore_versions(&mut self, VersionsRecordV2 { head, incomplete }: VersionsRecordV2) {
        self.versions.floor = Some(head.floor);
        self.versions.gaps = head.gaps.into();
        self.versions.incomplete = incomplete.into_iter().collect();
    }

    /// Puts an edit back. Edits must come oldest first.
    pub fn restore_edit(&mut self, record: &EditRecordV1<'_>) -> Result<(), RecordError> {
        self.push_edit(record, After::Next)
    }

    /// [`World::restore_edit`] for an edit whose successor was dropped.
    pub fn restore_edit_v2(&mut self, record: &EditRecordV2<'_>) -> Result<(), RecordError> {
        let after = match &record.after {
            Some(version) => After::Kept(
                version
                    .as_ref()
                    .map(ResourceRecordV1::resource)
                    .transpose()?
                    .map(Arc::new),
            ),
            None => After::Dropped,
        };
        self.push_edit(&record.edit, after)
    }

    fn push_edit(&mut self, record: &EditRecordV1<'_>, after: After) -> Result<(), RecordError> {
        if self
            .versions
            .edits
            .back()
            .is_some_and(|newest| newest.revision > record.revision)
        {
            return Err(RecordError(format!(
                "the edit of revision {} is out of order",
                record.revision
            )));
        }
        self.versions.push(Edit {
            revision: record.revision,
            time: Timestamp(record.time),
            author: record
                .author
                .as_ref()
                .map(AuthorRecordV1::author)
                .transpose()?
                .map(Arc::new),
            key: key(&record.key)?,
            before: record
                .before
                .as_ref()
                .map(ResourceRecordV1::resource)
                .transpose()?
                .map(Arc::new),
            after,
        });
        Ok(())
    }
}
