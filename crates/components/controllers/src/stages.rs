//! Runs each stage of a mesh's derivation within a budget, and collects what it could not derive.
//!
//! Resources multiply each other: VirtualOutbounds by services, selectors by Dataplanes. A stage
//! charges [`budget`] before it allocates such a product. One that exceeds the budget writes
//! nothing, so what it derived before stays. Other stages and other meshes go on.

use crate::plan::Plan;
use ikada_model::Kind;
use ikada_policy::{
    budget::{self, Exceeded, Limits},
    derived::{self, Problem},
};
use ikada_world::{Op, World};
use std::collections::BTreeMap;

/// What each proxy and service adds to the budget, so that only products exceed it and no large
/// mesh does.
const ALLOWANCE: Limits = Limits {
    bytes: 8 << 10,
    steps: 8 << 10,
};
/// The largest derived resource. It fits into one commit.
const MAX_RESOURCE_BYTES: usize = 1980 << 10;
/// The problems of one stage that are reported.
const MAX_PROBLEMS: usize = 10;

/// A part of a mesh's derivation that succeeds or fails as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    MeshServices,
    LegacyVips,
    ServiceInsight,
    Statuses,
    IngressServices,
}

impl Stage {
    fn results(self) -> &'static str {
        match self {
            Stage::MeshServices => "MeshServices and MeshIdentities",
            Stage::LegacyVips => "the virtual IPs of legacy services",
            Stage::ServiceInsight => "the certificate counts of legacy services",
            Stage::Statuses => {
                "Workloads, and the statuses of MeshExternalServices, MeshMultiZoneServices and \
                 collectors"
            }
            Stage::IngressServices => "the crossMesh listeners that other zones can call",
        }
    }

    /// Does the work of this stage within the limits.
    pub fn within<T>(self, limits: Limits, work: impl FnOnce() -> T) -> Result<T, Problem> {
        budget::run(limits, work).map_err(|Exceeded { limit, kinds }| {
            let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
            let causes = if kinds.is_empty() {
                "the mesh's largest resources".to_owned()
            } else {
                format!("resources of the kind {}", kinds.join(" or "))
            };
            Problem {
                message: format!(
                    "{} are not updated: deriving them needs {limit}",
                    self.results()
                ),
                fix: format!(
                    "Delete or narrow {causes}. Until then, what was derived before stays in use."
                ),
                stops: true,
                lacks_vips: false,
            }
        })
    }
}

/// The budget of each stage in a mesh.
pub fn limits(world: &World, mesh: &str, base: Limits) -> Limits {
    let kinds = [
        Kind::Dataplane,
        Kind::MeshService,
        Kind::MeshExternalService,
        Kind::MeshMultiZoneService,
    ];
    let resources: usize = kinds
        .into_iter()
        .map(|kind| world.page(kind, Some(mesh), usize::MAX, 0).0)
        .sum();
    Limits {
        bytes: base.bytes + resources * ALLOWANCE.bytes,
        steps: base.steps + resources * ALLOWANCE.steps,
    }
}

/// The problems of one mesh, from the last run of each stage.
#[derive(Default)]
pub struct Problems(BTreeMap<Stage, Vec<Problem>>);

impl Problems {
    /// Whether some derived resources no longer follow changes.
    pub fn stop(&self) -> bool {
        self.0.values().flatten().any(|problem| problem.stops)
    }

    pub fn list(&self) -> Vec<Problem> {
        self.0.values().flatten().cloned().collect()
    }

    /// Adds the result of a stage to `plan`. `work` returns `None` if nothing that it reads has
    /// changed.
    pub fn run(
        &mut self,
        stage: Stage,
        limits: Limits,
        plan: &mut Plan,
        work: impl FnOnce() -> Option<Plan>,
    ) {
        let Some(mut part) = stage.within(limits, work).unwrap_or_else(|problem| {
            Some(Plan {
                problems: vec![problem],
                ..Plan::default()
            })
        }) else {
            return;
        };
        let mut problems: Vec<Problem> = part
            .ops
            .extract_if(.., |op| bytes(op) > MAX_RESOURCE_BYTES)
            .map(|op| too_large(&op))
            .collect();
        problems.append(&mut part.problems);
        problems.truncate(MAX_PROBLEMS);
        self.0.insert(stage, problems);
        plan.ops.append(&mut part.ops);
        plan.notes.append(&mut part.notes);
        plan.effort.merge(part.effort);
        plan.next = plan.next.into_iter().chain(part.next).min();
        plan.whole |= part.whole;
    }
}

fn bytes(op: &Op) -> usize {
    match op {
        Op::Put(put) => {
            put.spec.text().len() + put.status.as_ref().map_or(0, |status| status.text().len())
        }
        Op::Status { status, .. } => status.text().len(),
        Op::Delete { .. } | Op::Require { .. } => 0,
    }
}

fn too_large(op: &Op) -> Problem {
    Problem {
        message: format!(
            "{} is not updated: the new version exceeds {MAX_RESOURCE_BYTES} bytes",
            op.key()
        ),
        fix: "Narrow its selector, or remove some of what it lists.".to_owned(),
        stops: true,
        lacks_vips: false,
    }
}

/// Logs the new problems of a mesh, and returns the operation that stores all of them for
/// `ikadactl check`.
pub fn report(world: &World, controller: &str, mesh: &str, problems: &[Problem]) -> Option<Op> {
    let (op, new) = derived::report(world, controller, mesh, problems);
    new.into_iter()
        .for_each(|Problem { message, fix, .. }| tracing::warn!(mesh, fix, "{message}"));
    op
}
