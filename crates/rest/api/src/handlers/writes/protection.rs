//! Rejects a write that lifts a protection by accident. Any other writer is warned of protections
//! that do not hold after the write, and of calls that it allows as a side effect.

use crate::{
    base::{
        admission::{Admission, rejected},
        auth::Action,
        call::Call,
        caller::Caller,
        error::ApiError,
        write_examiner::{Skipped, WriteExaminer},
    },
    handlers::inspection::{explain::explainer, gaps},
};
use ikada_admission::{
    applied,
    safeguards::{Harm, Intent, find_harm, preconditions},
};
use ikada_api_types::{
    batch::{BatchItem, ItemOutcome, ResourceId},
    protection::{Gap, ProtectionChange},
};
use ikada_explain::may_change_protection;
use ikada_model::{Key, Kind, now};
use ikada_world::{Op, World};
use std::collections::BTreeMap;
use tokio::task::JoinSet;

/// The most gaps of other resources, and the most opened calls, that an answer names.
const NAMED: usize = 5;
const HIDDEN: &str = "this change weakens a protection that you may not read. Ask an \
                      administrator to run `ikadactl check`";

/// The error names a permission or a proxy only to a caller who may read them all.
pub fn rejection(caller: &Caller, title: &str, harm: Harm) -> ApiError {
    let reads_mesh = [Kind::MeshTrafficPermission, Kind::Dataplane]
        .into_iter()
        .all(|kind| caller.reads_all(kind, Some(harm.mesh())));
    rejected(title, harm.into_error(reads_mesh))
}

/// Rejects the PUT or DELETE of one resource if it would do harm. It adds the preconditions under
/// which that answer holds.
pub async fn require_harmless(
    call: &Call,
    world: &World,
    ops: &mut Vec<Op>,
    title: &str,
) -> Result<(), ApiError> {
    let admission = Admission::of(&call.state);
    let found = find_harm(admission.context(world), ops, Intent::Change).await;
    ops.extend(preconditions(world, ops));

    let harm = found.map_err(|error| rejected(title, error))?;
    harm.map_or(Ok(()), |harm| Err(rejection(&call.caller, title, harm)))
}

/// The examination of a write. It runs beside the commit, so proxies never wait for it, and a write
/// that waits long for the store keeps no world alive.
#[derive(Default)]
pub struct Examination(JoinSet<ProtectionChange>);

impl Examination {
    /// Whether these operations can change a protection.
    pub fn is_needed(ops: &[Op]) -> bool {
        let mut written = ops.iter().filter(|op| !matches!(op, Op::Require { .. }));
        written.any(|op| may_change_protection(op.key().kind))
    }

    /// Starts to examine operations that were built from this world.
    pub fn start(call: &Call, before: &World, ops: &[Op]) -> Examination {
        if !Examination::is_needed(ops) {
            return Examination::default();
        }

        let ops = ops.to_vec();
        Examination::of_result(call, before, |before| applied(before, ops, now()))
    }

    /// Starts to examine a write whose result `after` makes of this world.
    pub fn of_result(
        call: &Call,
        before: &World,
        after: impl FnOnce(&World) -> World + Send + 'static,
    ) -> Examination {
        let examiner = call.state.handler_state::<WriteExaminer>();
        let writer = call.caller.holder();
        let explainer = explainer(&call.state);
        let before = before.clone();

        let mut task = JoinSet::new();
        task.spawn(async move {
            let after = after(&before);
            examiner.examine(writer, explainer, before, after).await
        });
        Examination(task)
    }

    /// Waits for the answer.
    pub async fn finish(mut self) -> ProtectionChange {
        match self.0.join_next().await {
            Some(joined) => joined.unwrap_or_else(|_| Skipped::Failed.answer()),
            None => ProtectionChange::default(),
        }
    }
}

/// The warnings for the writer of one resource.
pub struct Warnings {
    /// The gaps of that resource, which `_effect` shows too.
    pub own: Vec<String>,
    /// What the write does to other resources and to calls.
    pub side_effects: Vec<String>,
}

impl Warnings {
    pub fn of(caller: &Caller, key: &Key, mut change: ProtectionChange) -> Warnings {
        let id = ResourceId::from(key);
        let own = change
            .gaps
            .extract_if(.., |gap| gap.resource == id)
            .filter_map(|gap| own_warning(caller, gap))
            .collect();
        Warnings {
            own,
            side_effects: side_effects(caller, change),
        }
    }
}

/// Adds the warnings to the items of a batch. Side effects belong to the whole batch, and go to the
/// first item that can have caused them.
pub fn add_to_items(caller: &Caller, items: &mut [BatchItem], mut change: ProtectionChange) {
    if change.is_empty() {
        return;
    }
    let mut warnings_of: BTreeMap<_, _> = items
        .iter_mut()
        .map(|item| (&item.id, &mut item.warnings))
        .collect();
    for gap in std::mem::take(&mut change.gaps) {
        match warnings_of.get_mut(&gap.resource) {
            Some(warnings) => warnings.extend(own_warning(caller, gap)),
            None => change.gaps.push(gap),
        }
    }
    let is_innocent = |item: &BatchItem| {
        let key = item.id.key();
        matches!(item.outcome, ItemOutcome::Unchanged | ItemOutcome::Skipped)
            || key.is_none_or(|key| !may_change_protection(key.kind))
    };
    if let Some(item) = items.iter_mut().min_by_key(|item| is_innocent(item)) {
        item.warnings.extend(side_effects(caller, change));
    }
}

fn own_warning(caller: &Caller, gap: Gap) -> Option<String> {
    gaps::shown_to(caller, gap).map(|gap| gap.warning())
}

fn side_effects(caller: &Caller, change: ProtectionChange) -> Vec<String> {
    let total = change.opened.len() + change.gaps.len();
    let opened: Vec<String> = change
        .opened
        .iter()
        .filter(|call| {
            let mesh = Some(call.mesh.as_str());
            caller.may(Action::Inspect { mesh })
        })
        .map(ToString::to_string)
        .collect();
    let weakened: Vec<String> = change
        .gaps
        .into_iter()
        .filter(|gap| gap.resource.key().is_some_and(|key| caller.reads(&key)))
        .filter_map(|gap| gaps::shown_to(caller, gap))
        .map(|gap| {
            format!(
                "this change weakens {}: {gap}. {}",
                gap.resource, gap.advice
            )
        })
        .collect();
    let is_any_hidden = opened.len() + weakened.len() < total;
    let mut all = shortened(opened, "denied calls are allowed too");
    all.extend(shortened(weakened, "gaps are new, see `ikadactl check`"));
    all.extend(is_any_hidden.then(|| HIDDEN.to_owned()));
    all.extend(change.unknown.first().map(|unknown| unknown.warning()));
    all
}

fn shortened(mut warnings: Vec<String>, rest: &str) -> Vec<String> {
    let more = warnings.len().saturating_sub(NAMED);
    warnings.truncate(NAMED);
    warnings.extend((more > 0).then(|| format!("{more} more {rest}")));
    warnings
}
