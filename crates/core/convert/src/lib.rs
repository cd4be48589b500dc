//! Rewrites the legacy policies of a mesh as targetRef policies.
//!
//! `plan` writes the successors. Whether they keep the traffic as it is, is then read from the
//! generated configuration: a kind whose successors would change it stays. `steps` goes on from
//! there to labels, MeshServices and a MeshIdentity.

mod draft;
mod gateway;
mod index;
mod input;
mod merging;
mod newer;
mod opa;
mod order;
mod plan;
mod routes;
pub mod steps;

pub use plan::{Difference, Kept, Plan};

use ikada_api_types::{batch::BatchRequest, explain::Impact};
use ikada_model::{Kind, Mesh, Resource};
use plan::SUCCESSORS;
use std::collections::{BTreeMap, BTreeSet};

/// The kinds of a mesh that a conversion reads.
pub fn kinds() -> impl Iterator<Item = Kind> {
    let others = [
        Kind::MeshTCPRoute,
        Kind::MeshLoadBalancingStrategy,
        Kind::ExternalService,
        Kind::VirtualOutbound,
        Kind::MeshGateway,
        Kind::Dataplane,
    ];
    BTreeSet::from_iter(
        SUCCESSORS
            .into_iter()
            .flat_map(|(old, new)| [old, new])
            .chain(others),
    )
    .into_iter()
}

/// Plans a conversion, and returns it with its impact. `all` has the mesh's resources of the
/// [`kinds`], and `preview` gives the impact of a batch. With `accepts_changes`, a kind is
/// converted even if that changes traffic.
pub async fn verified<E>(
    mesh: &Mesh,
    all: &[Resource],
    accepts_changes: bool,
    mut preview: impl AsyncFnMut(BatchRequest) -> Result<Impact, E>,
) -> Result<(Plan, Impact), E> {
    let mut compared = async |held: &BTreeMap<Kind, String>| {
        let mut plan = Plan::without(mesh, all, held);
        let impact = if plan.deleted.is_empty() {
            Impact::unchanged()
        } else {
            preview(plan.batch()).await?
        };
        plan.add_differences(&impact);
        Ok::<_, E>((plan, impact))
    };
    let whole = compared(&BTreeMap::new()).await?;
    if accepts_changes || whole.0.objection().is_none() {
        return Ok(whole);
    }
    // The kinds are added one at a time, so that each difference is known to come from the last
    // one.
    let candidates: Vec<Kind> = SUCCESSORS
        .into_iter()
        .map(|(kind, _)| kind)
        .filter(|kind| whole.0.converts(*kind))
        .collect();
    let mut held: BTreeMap<Kind, String> = candidates
        .iter()
        .map(|kind| (*kind, String::new()))
        .collect();
    for kind in candidates {
        held.remove(&kind);
        let (plan, _) = compared(&held).await?;
        held.extend(plan.objection().map(|objection| (kind, objection)));
    }
    compared(&held).await
}
