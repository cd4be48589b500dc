//! An edit as the history holds it.

use super::{After, Edit, mesh_of};
use crate::author::Via;
use std::sync::Arc;

/// Whether the author is a sync, and its name.
pub(super) type Writer<'a> = Option<(bool, &'a str)>;

pub(super) fn writer(edit: &Edit) -> Writer<'_> {
    edit.author
        .as_ref()
        .map(|author| (author.via == Via::Sync, author.name.as_str()))
}

/// An eviction reads these numbers of every edit. Behind the pointer, each would miss the
/// processor's cache.
#[derive(Clone, Debug)]
pub(super) struct KeptEdit {
    pub(super) edit: Arc<Edit>,
    pub(super) revision: u64,
    pub(super) bytes: u64,
    /// Edits with the same number have the same writer and mesh. The numbers differ between nodes.
    pub(super) series: u64,
}

impl KeptEdit {
    fn new(edit: Edit, series: u64) -> KeptEdit {
        KeptEdit {
            revision: edit.revision,
            bytes: edit.bytes(),
            series,
            edit: Arc::new(edit),
        }
    }

    pub(super) fn following(newest: Option<&KeptEdit>, edit: Edit) -> KeptEdit {
        let series = newest.map_or(0, |newest| {
            let continues = writer(&newest.edit) == writer(&edit)
                && mesh_of(&newest.edit.key) == mesh_of(&edit.key);
            newest.series + u64::from(!continues)
        });
        KeptEdit::new(edit, series)
    }

    pub(super) fn set_after(&mut self, after: After) {
        let edit = Edit {
            after,
            ..Edit::clone(&self.edit)
        };
        *self = KeptEdit::new(edit, self.series);
    }
}

impl PartialEq for KeptEdit {
    fn eq(&self, other: &KeptEdit) -> bool {
        self.edit == other.edit
    }
}
