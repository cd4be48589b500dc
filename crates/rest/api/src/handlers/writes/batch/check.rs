//! Checks a batch as a whole, after [`BatchDraft`] has admitted each of its resources.

use super::{
    BatchPlan, Purpose, TITLE,
    draft::{BatchDraft, DraftItem, UntriedCa, advance},
    memory::ChangeCharge,
    outcome::{BatchOutcome, is_authored},
    parts::{self, IN_PARTS, OpGroup},
    plan::{Mistakes, is_selected},
    warnings::{add_to_first_change, warned_items},
};
use crate::base::{
    admission::{Admission, put_title, rejected},
    call::Call,
    error::{ApiError, title},
};
use crate::handlers::writes::{
    external_ca,
    protection::{self, Examination},
};
use ikada_admission::{
    Settings,
    safeguards::{Harm, Intent, find_harm_in, may_harm, preconditions},
};
use ikada_api_types::batch::{BatchResult, ItemOutcome, ResourceId};
use ikada_model::{Key, Kind};
use ikada_world::{
    Expect, Op, World,
    versions::{Edit, is_versioned_kind},
};
use std::collections::HashSet;

/// The most meshes that one batch creates. Each needs new keys.
const MAX_NEW_MESHES: usize = 32;
const UNTRIED: &str = "its external CA was not called: only the write shows whether it can issue";
const ALLOW_PARTS: &str = "add --in-parts (inParts) to write them in parts. Unchanged resources \
                           do not count";

/// A batch that passed all checks and is not proposed yet.
pub struct Checked {
    /// The operations of each command, with preconditions on the world that they were built from.
    /// There is none if nothing is to be written, and more than one only with [`IN_PARTS`].
    pub parts: Vec<Vec<Op>>,
    /// That world with the operations applied.
    pub after: World,
    /// What the batch does to each resource.
    pub result: BatchResult,
    /// The reservation for all this.
    pub charge: ChangeCharge,
}

impl Checked {
    /// Starts to examine the protections. `before` is the world that it was checked against.
    pub(super) fn examine(&self, call: &Call, before: &World) -> Examination {
        if !self.parts.iter().any(|ops| Examination::is_needed(ops)) {
            return Examination::default();
        }

        let after = self.after.clone();
        Examination::of_result(call, before, |_| after)
    }
}

fn limit_new_meshes(world: &World, plan: &BatchPlan<'_>) -> Result<(), ApiError> {
    let is_new_mesh = |key: &&Key| key.kind == Kind::Mesh && world.get(key).is_none();
    if plan.puts.keys().filter(is_new_mesh).count() > MAX_NEW_MESHES {
        return Err(ApiError::bad_request(format!(
            "bad request: one batch creates at most {MAX_NEW_MESHES} meshes"
        )));
    }
    Ok(())
}

fn reject(key: &Key, error: ApiError) -> Result<(), ApiError> {
    let mut mistakes = Mistakes::default();
    mistakes.add(ResourceId::from(key), error)?;
    mistakes.finish()
}

/// Rejects operations that lock the administrators out or lift a protection. They lead from one of
/// the worlds to the other.
async fn require_safe(
    call: &Call,
    admission: &Admission,
    [before, after]: [&World; 2],
    ops: &[Op],
    intent: Intent,
) -> Result<(), ApiError> {
    call.caller.check_lock_out(before, ops)?;
    if !ops.iter().any(may_harm) {
        return Ok(());
    }

    let after = after.clone();
    let found = find_harm_in(admission.context(before), |_| after, intent).await;
    let harm: Option<Harm> = found.map_err(|error| rejected(TITLE, error))?;
    harm.map_or(Ok(()), |harm| {
        let key = harm.key.clone();
        reject(&key, protection::rejection(&call.caller, TITLE, harm))
    })
}

/// Checks each part as a write of its own, because a later one may fail, and adds the
/// preconditions under which that holds.
async fn require_safe_parts(
    call: &Call,
    admission: &Admission,
    base: &World,
    parts: &mut [Vec<Op>],
    intent: Intent,
) -> Result<(), ApiError> {
    let matters = |op: &Op| may_harm(op) || op.key().kind.is_access_control();
    let last = parts.iter().rposition(|part| part.iter().any(matters));

    let mut world = base.clone();
    for part in parts.iter_mut().take(last.map_or(0, |last| last + 1)) {
        let before = world.clone();
        *part = advance(&mut world, std::mem::take(part), call)?;
        require_safe(call, admission, [&before, &world], part, intent).await?;

        // The store gives other versions to what the earlier parts write.
        let mut guards = preconditions(&before, part);
        guards.retain(|guard| before.get(guard.key()) == base.get(guard.key()));
        part.extend(guards);
    }
    Ok(())
}

/// Splits the operations that lead from one of the worlds to the other.
async fn safe_parts(
    call: &Call,
    admission: &Admission,
    [before, after]: [&World; 2],
    ops: Vec<Op>,
    groups: &[OpGroup<'_>],
    intent: Intent,
) -> Result<Vec<Vec<Op>>, ApiError> {
    let mut parts = parts::split([before, after], ops, groups)?;
    require_safe_parts(call, admission, before, &mut parts, intent).await?;

    if let Some(part) = parts.iter().find(|part| !parts::fits_one_write(part)) {
        let way_out = "they cannot be split, so make the largest resource smaller";
        return Err(parts::too_large(part, way_out));
    }
    Ok(parts)
}

/// What a preview says of a change that can be shown, but not be split.
fn rejection_warning(error: &ApiError) -> String {
    let reason = error
        .parameters
        .first()
        .map_or(&error.detail, |it| &it.reason);
    format!("this change exceeds one atomic write, and --in-parts would be rejected: {reason}")
}

fn require_stored_version(world: &World, key: &Key) -> Option<Op> {
    Some(Op::Require {
        key: key.clone(),
        expect: Expect::Version(world.get(key)?.version),
    })
}

/// Adds the preconditions that a write has only if there is room for them.
fn add_guards(
    ops: &mut Vec<Op>,
    world: &World,
    outcome: &BatchOutcome<'_>,
    items: &[DraftItem<'_>],
    touched: &HashSet<Key>,
) {
    // Without them, a simultaneous write of what the batch leaves as it is counts as the later one.
    let unchanged = items
        .iter()
        .filter(|item| item.outcome == ItemOutcome::Unchanged && !item.is_deletion)
        .filter_map(|item| require_stored_version(world, item.key));
    // The store deletes these with their owner. A mesh with too many must still be deletable.
    let owned = outcome
        .deleted()
        .filter(|stored| is_authored(stored) && !touched.contains(&stored.key))
        .filter_map(|stored| require_stored_version(world, &stored.key));

    parts::prepend_if_room(ops, owned);
    parts::prepend_if_room(ops, unchanged);
}

/// Calls the external CAs that a batch sets, and those whose Secrets it replaces.
async fn try_external_cas(
    settings: &Settings,
    [before, after]: [&World; 2],
    untried: &[UntriedCa<'_>],
    parts: &[Vec<Op>],
) -> Result<(), ApiError> {
    let mut mistakes = Mistakes::default();
    for UntriedCa { key, ca, world } in untried {
        if let Err(violation) = ca.try_out(world).await {
            let title = put_title(before.get(key).map(|stored| &**stored));
            let error = rejected(title, external_ca::invalid(violation));
            mistakes.add(ResourceId::from(*key), error)?;
        }
    }
    mistakes.finish()?;

    for ops in parts {
        if let Err((key, error)) = external_ca::try_secrets(before, after, settings, ops).await {
            return reject(&key, rejected(title::UPDATE, error));
        }
    }
    Ok(())
}

/// The revision that last changed one of the plan's resources, for which a repeated batch waits.
/// The history is asked first, because a stored version also moves when a controller updates what
/// it derives.
fn latest_change(world: &World, plan: &BatchPlan<'_>) -> u64 {
    let was_pruned = |edit: &Edit| {
        let before = plan.prune.as_ref().zip(edit.before.as_deref());
        before.is_some_and(|(prune, before)| is_selected(prune, before))
    };
    let edit = world.versions().edits().rfind(|edit| {
        plan.puts.contains_key(&edit.key) || plan.deletes.contains(&edit.key) || was_pruned(edit)
    });
    let others = plan
        .puts
        .keys()
        .chain(&plan.deletes)
        .filter(|key| edit.is_none() || !is_versioned_kind(key.kind));
    others
        .filter_map(|key| world.get(key))
        .map(|r| r.version)
        .chain(edit.map(|edit| edit.revision))
        .max()
        .unwrap_or(world.revision())
}

/// Checks access and validity of a plan against a world.
///
/// # Errors
/// The caller may not write one of the resources, some of them are not valid, or the batch is too
/// large.
pub async fn check_plan(
    call: &Call,
    world: &World,
    plan: BatchPlan<'_>,
) -> Result<Checked, ApiError> {
    let admission = &Admission::of(&call.state);
    let may_split = call.flag(IN_PARTS.name, false)?;
    plan.require_access(call)?;
    limit_new_meshes(world, &plan)?;

    let BatchDraft {
        world: after,
        mut ops,
        groups,
        touched,
        items,
        untried,
        charge,
        ..
    } = BatchDraft::of(call, admission, world, &plan).await?;
    require_safe(call, admission, [world, &after], &ops, plan.intent).await?;
    ops.extend(preconditions(world, &ops));

    let outcome = BatchOutcome::of(&plan, world, &after);
    let mut parts = Vec::new();
    let mut size_warning = None;
    if !parts::fits_one_write(&ops) {
        if !may_split {
            return Err(parts::too_large(&ops, ALLOW_PARTS));
        }
        match safe_parts(call, admission, [world, &after], ops, &groups, plan.intent).await {
            Ok(safe) => parts = safe,
            Err(error) if plan.purpose == Purpose::Preview && error.status.is_client_error() => {
                size_warning = Some(rejection_warning(&error));
            }
            Err(error) => return Err(error),
        }
    } else if !ops.is_empty() {
        add_guards(&mut ops, world, &outcome, &items, &touched);
        parts.push(ops);
    }

    if parts.len() > 1 {
        size_warning = Some(format!(
            "this change exceeds one atomic write, so it takes {} writes (--in-parts)",
            parts.len()
        ));
    }

    let mut items = warned_items(call, admission, &plan, [world, &after], items).await;
    if let Some(warning) = size_warning {
        add_to_first_change(&mut items, warning);
    }
    if plan.purpose == Purpose::Write {
        let tried = try_external_cas(&admission.settings, [world, &after], &untried, &parts);
        Box::pin(tried).await?;
    } else {
        let ids = HashSet::<ResourceId>::from_iter(untried.iter().map(|it| it.key.into()));
        for item in items.iter_mut().filter(|item| ids.contains(&item.id)) {
            item.warnings.push(UNTRIED.to_owned());
        }
    }

    let (companions, unlisted_companions) = outcome.companions(&call.caller);
    let result = BatchResult {
        revision: latest_change(world, &plan),
        to_revision: plan.to_revision,
        items,
        companions,
        unlisted_companions,
        preview_id: Some(outcome.id(&call.caller)),
        ..BatchResult::default()
    };
    Ok(Checked {
        parts,
        after,
        result,
        charge,
    })
}
