//! Whether a write in a zone reaches the clients of other zones.

use crate::base::state::ApiState;
use ikada_model::{Kind, Mode, Resource, kind::kds, policy::reach::Owned};
use ikada_world::{Change, World};

/// Whether the global passes a zone's resource on to the other zones.
fn is_exported(resource: &Resource) -> bool {
    let kind = resource.kind();
    kind.descriptor().has(kds::SYNCED_ACROSS_ZONES)
        && (!kind.is_target_ref_policy() || Owned::by_producer(kind, &resource.labels).is_some())
}

/// Whether the exported MeshServices and ingresses are derived from a resource, or lead to it.
fn is_behind_exports(resource: &Resource) -> bool {
    matches!(
        resource.kind(),
        Kind::Dataplane | Kind::ExternalService | Kind::ZoneEgress
    )
}

/// A zone has neither the proxies of other zones nor their statistics, so it cannot judge such a
/// write alone.
pub fn affects_other_zones(state: &ApiState, before: &World, after: &World) -> bool {
    let reaches_out = |change: &Change| {
        let mut versions = change.before.iter().chain(&change.after);
        versions.any(|resource| is_exported(resource))
            || change.before.as_deref().is_some_and(is_behind_exports)
    };
    state.options.mode == (Mode::Zone { federated: true })
        && after.changes_since(before).policy.iter().any(reaches_out)
}
