//! Meshes and their identities.

use super::{Draft, Outcome};
use ikada_model::{labels, mesh::asks_for_v3};

/// Without the label, all members of a zone that is being upgraded act alike.
pub(super) fn semantics(draft: &mut Draft<'_>) -> Outcome {
    if !asks_for_v3(&draft.labels) {
        return Outcome::Unused;
    }
    draft.labels.remove(labels::SEMANTICS);
    Outcome::Differs("the mesh has Exclusive services there, but otherwise the meanings of 2.x")
}

pub(super) fn extension(draft: &mut Draft<'_>) -> Outcome {
    if draft.spec["provider"]["type"] != "Extension" {
        return Outcome::Unused;
    }
    draft.withhold();
    if draft.spec["selector"]["dataplane"].is_object() {
        draft.close_selected();
    }
    Outcome::Differs("the proxies that it selects there deny all connections")
}
