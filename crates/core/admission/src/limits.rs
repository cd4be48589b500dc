//! The limits of one resource. Whatever a client may write fits through KDS: its limits are those
//! of KDS, less room for what sync adds (labels that tell the origin, a longer name, a status).

use crate::{Origin, table};
use ikada_model::{Json, Key, Labels, Violations};
pub use ikada_zone_state::sync::item::size;

/// The most bytes of a resource that another control plane sends, by [`size`]. It is below the
/// limit of one command of the store.
pub const MAX_SYNCED_BYTES: usize = 1900 * 1024;
/// The most bytes of a resource that a client or a proxy writes.
pub const MAX_WRITTEN_BYTES: usize = MAX_SYNCED_BYTES - 20 * 1024;
/// The most bytes of the labels of a synced one.
const MAX_SYNCED_LABEL_BYTES: usize = 64 * 1024;

/// The limits at one entrance.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    bytes: usize,
    label_bytes: usize,
}

impl Limits {
    /// For what another control plane sends.
    const SYNCED: Limits = Limits {
        bytes: MAX_SYNCED_BYTES,
        label_bytes: MAX_SYNCED_LABEL_BYTES,
    };
    /// For what a client or a proxy writes.
    const WRITTEN: Limits = Limits {
        bytes: MAX_WRITTEN_BYTES,
        label_bytes: MAX_SYNCED_LABEL_BYTES - 2 * 1024,
    };

    pub(crate) fn of(origin: Origin) -> Limits {
        if origin.is_in(table::COPY) {
            Limits::SYNCED
        } else {
            Limits::WRITTEN
        }
    }

    /// Checks the size of the labels, and tells whether they fit.
    pub(crate) fn check_labels(self, labels: &Labels, out: &mut Violations) -> bool {
        let fit = labels
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum::<usize>()
            <= self.label_bytes;
        if !fit {
            out.add(
                "labels",
                format!("must not have more than {} bytes", self.label_bytes),
            );
        }
        fit
    }

    /// Checks the size of a whole resource.
    pub(crate) fn check_size(self, key: &Key, labels: &Labels, spec: &Json, out: &mut Violations) {
        let size = size(key, labels, spec, None);
        if size > self.bytes {
            out.add(
                "",
                format!(
                    "the resource has {size} bytes, the limit is {}: split it into several",
                    self.bytes
                ),
            );
        }
    }
}
