//! The items of a batch's answer, with admission's warnings.
//!
//! A warning compares a resource with others, which costs several times as much as admitting it.
//! So only a bounded number of resources get them, in the order in which they matter.

use super::{
    BatchPlan,
    draft::{DraftItem, previewed_object},
};
use crate::base::{
    admission::{Admission, WarningTexts},
    call::Call,
};
use ikada_admission::{Origin, WriteRequest, owned_by_kubernetes};
use ikada_api_types::batch::{BatchItem, ResourceId};
use ikada_model::{Key, Kind};
use ikada_world::{World, has_denial};
use std::time::{Duration, Instant};

/// The most written resources that get warnings. The answer says how many have got none.
const MAX_CHANGED: usize = 5000;
/// In a batch with more unchanged resources, those get no warnings. They got them when they were
/// written.
const MAX_UNCHANGED: usize = 500;
/// How long a batch looks for policies without effect, each of which may be matched against all
/// proxies. The rest get the warnings of a PUT.
const IDLE_SEARCH_TIME: Duration = Duration::from_secs(1);

/// Adds a warning about the whole batch to the first resource that it changes.
pub(super) fn add_to_first_change(items: &mut [BatchItem], warning: String) {
    if let Some(item) = items.iter_mut().find(|item| item.outcome.is_change()) {
        item.warnings.push(warning);
    }
}

/// Whatever protects gets its warnings first, and proxies get theirs last.
fn warning_rank(after: &World, key: &Key) -> u8 {
    match key.kind {
        kind if kind.descriptor().is_proxy() => 4,
        Kind::MeshTrafficPermission if after.get(key).is_some_and(|it| has_denial(&it.spec)) => 1,
        Kind::MeshTrafficPermission | Kind::TrafficPermission => 2,
        Kind::Mesh | Kind::Secret | Kind::GlobalSecret => 0,
        kind if kind.is_security_policy() => 1,
        _ => 3,
    }
}

/// The positions of the items that get warnings, and the number of written ones that get none.
fn warned_positions(after: &World, items: &[DraftItem<'_>]) -> (Vec<usize>, usize) {
    let puts = (0..items.len()).filter(|at| !items[*at].is_deletion);
    let (mut warned, unchanged): (Vec<_>, Vec<_>) =
        puts.partition(|at| items[*at].outcome.is_change());

    warned.sort_by_cached_key(|at| warning_rank(after, items[*at].key));
    let omitted = warned.len().saturating_sub(MAX_CHANGED);
    warned.truncate(MAX_CHANGED);
    if unchanged.len() <= MAX_UNCHANGED {
        warned.extend(unchanged);
    }
    (warned, omitted)
}

pub(super) async fn warned_items(
    call: &Call,
    admission: &Admission,
    plan: &BatchPlan<'_>,
    [before, after]: [&World; 2],
    mut drafted: Vec<DraftItem<'_>>,
) -> Vec<BatchItem> {
    let (positions, omitted) = warned_positions(after, &drafted);
    let start = Instant::now();
    for at in positions {
        let DraftItem { key, warnings, .. } = &mut drafted[at];
        let origin = if start.elapsed() < IDLE_SEARCH_TIME {
            Origin::Batch
        } else {
            Origin::Rest
        };
        if let Some(Ok(decoded)) = plan.puts.get(*key).map(|put| put.decode(key.kind)) {
            let request = WriteRequest::decoded(origin, key, &decoded);
            *warnings = ikada_admission::warnings(admission.context(before), request, Some(after));
        }
        tokio::task::yield_now().await;
    }

    let answered = drafted.into_iter().map(|item| {
        let mut warnings = WarningTexts::of(&call.caller, item.key.kind, item.warnings).all();
        if item.outcome.is_change() {
            warnings.extend(previewed_object(before, plan, item.key).map(owned_by_kubernetes));
        }
        BatchItem {
            id: ResourceId::from(item.key),
            outcome: item.outcome,
            warnings,
        }
    });
    let mut items = Vec::from_iter(answered);

    if omitted > 0 {
        let warning = format!(
            "only {MAX_CHANGED} resources of this change were searched for warnings, and {omitted} \
             were not: run `ikadactl validate` on the files, and `ikadactl check` after the write"
        );
        add_to_first_change(&mut items, warning);
    }
    items
}
