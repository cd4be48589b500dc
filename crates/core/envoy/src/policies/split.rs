//! Divides the traffic of a route among its `backendRefs`, for MeshHTTPRoute and MeshTCPRoute
//! alike.
//!
//! The share of a backend that does not exist fails. It never goes to the other backends, or to the
//! service that the route was written to avoid.

use crate::{
    destination::Destination,
    view::{MeshView, Refusal},
};
use ikada_model::{BackendRef, Resource, policy::target_ref::UNRESOLVED_BACKEND};
use std::sync::Arc;

/// The backends of one route that have a weight above 0.
#[derive(Default)]
pub(super) struct Split {
    pub(super) found: Vec<(Arc<Destination>, u32)>,
    /// The total weight of the references that lead nowhere.
    pub(super) unresolved: u32,
}

impl Split {
    /// Sends everything to one destination.
    pub(super) fn all_to(destination: &Arc<Destination>) -> Split {
        Split {
            found: vec![(destination.clone(), 100)],
            unresolved: 0,
        }
    }

    /// Resolves references of the policy `origin`. A destination that is not `usable` counts as
    /// missing.
    pub(super) fn of(
        mesh_view: &MeshView<'_>,
        origin: &Resource,
        refs: &[BackendRef],
        called: &Destination,
        usable: impl Fn(&Destination) -> bool,
    ) -> Result<Split, Refusal> {
        let mut split = Split::default();
        for r in refs.iter().filter(|r| r.weight() > 0) {
            match Destination::of_backend_ref(mesh_view, origin, r, Some(called))?
                .filter(|destination| usable(destination))
            {
                Some(destination) => split.found.push((destination, r.weight())),
                None => split.unresolved = split.unresolved.saturating_add(r.weight()),
            }
        }
        Ok(split)
    }

    /// Cluster names and weights. The failing share goes to a cluster that no proxy has.
    pub(super) fn clusters(&self) -> Vec<(String, u32)> {
        let failing =
            (self.unresolved > 0).then(|| (UNRESOLVED_BACKEND.to_owned(), self.unresolved));
        let all = self
            .found
            .iter()
            .map(|(destination, weight)| (destination.cluster.clone(), *weight))
            .chain(failing);
        // Envoy rejects weights whose sum has more than 32 bits. Only a policy that was stored
        // without that check has such.
        let sum: u64 = all.clone().map(|(_, weight)| u64::from(weight)).sum();
        let divisor = if sum > u64::from(u32::MAX) {
            u32::try_from(sum >> 30).unwrap_or(u32::MAX)
        } else {
            1
        };
        all.map(|(name, weight)| (name, weight.div_ceil(divisor)))
            .collect()
    }

    pub(super) fn into_destinations(self) -> impl Iterator<Item = Arc<Destination>> {
        self.found.into_iter().map(|(destination, _)| destination)
    }
}
