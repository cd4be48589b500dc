//! Records the addresses of a Dataplane that an operator stores.

use crate::{AdmissionError, pipeline::Draft};
use ikada_model::{
    Dataplane, Kind,
    dataplane::{
        addresses::{AddressRecord, second_addresses},
        exclusions::InboundExclusions,
    },
    mesh::MeshBehaviour,
};
use serde::Deserialize;

/// The addresses that the Dataplane declares count as proven. The record in the request is ignored.
///
/// What a proxy has claimed without proof stays unproven, so that an edit of the Dataplane that it
/// has registered does not confirm the claim.
pub(crate) fn record(draft: &mut Draft<'_>) -> Result<(), AdmissionError> {
    let is_ikada = draft.key.kind == Kind::Dataplane
        && draft
            .cx
            .world
            .mesh(&draft.key.mesh)
            .is_some_and(|mesh| MeshBehaviour::of(&mesh.labels).is_ikada());
    if !is_ikada {
        return Ok(());
    }
    let Ok(dataplane) = Dataplane::deserialize(draft.spec()) else {
        return Ok(());
    };

    let mut entries = Vec::new();
    if dataplane.takes_calls() {
        let stored = draft.current.map(|it| AddressRecord::read(&it.labels));
        let stored = stored.unwrap_or_default();
        let declared = dataplane.networking.declared_addresses().into_iter();
        entries.extend(declared.map(|address| (address, stored.get(address).unwrap_or(true))));
        entries.extend(draft.current.into_iter().flat_map(second_addresses));
    }

    AddressRecord::of(entries).write(draft.labels.to_mut());

    // Only the proxy knows these.
    let exclusions = draft.current.map(|it| InboundExclusions::read(&it.labels));
    exclusions.unwrap_or_default().write(draft.labels.to_mut());
    Ok(())
}
