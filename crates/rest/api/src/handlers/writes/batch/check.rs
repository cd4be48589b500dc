//! Admits the resources of a batch one after another on a copy of the world, so that each sees the
//! ones before it.

use super::{
    Plan, Purpose, TITLE,
    outcome::{Outcome, is_authored},
    plan::{Mistakes, is_selected, naming},
};
use crate::base::{
    admission::{Admission, WarningTexts, put_title, rejected},
    auth::Action,
    call::Call,
    error::{ApiError, title},
};
use crate::handlers::writes::{external_ca, protection};
use http::StatusCode;
use ikada_admission::{
    Origin, Settings, Warning, WriteRequest, admit, admit_deletion, owned_by_kubernetes,
};
use ikada_api_types::batch::{BatchItem, BatchResult, ItemOutcome, ResourceId};
use ikada_issuers::ConfiguredCa;
use ikada_model::{Decoded, Key, Kind, Resource, labels, now};
use ikada_world::{
    Command, EntryMeta, Expect, Op, ProposeError, Put, World,
    versions::{Edit, is_same_spec, is_versioned_kind},
};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// The most meshes that one batch creates. Each needs new keys.
const MAX_NEW_MESHES: usize = 32;
/// The size limit of a batch. It is below that of a Raft entry, so that a dry run fails when the
/// write would.
const MAX_BYTES: usize = 1_900_000;
/// How long a batch looks for policies without effect, each of which may be matched against all
/// proxies. The rest get the warnings of a PUT.
const IDLE_SEARCH_TIME: Duration = Duration::from_secs(1);
const UNTRIED: &str = "its external CA was not called: only the write shows whether it can issue";

/// A batch that passed all checks and is not proposed yet.
pub struct Checked {
    /// The operations, with preconditions on the world that they were built from. It is empty if
    /// nothing has to change.
    pub ops: Vec<Op>,
    /// That world with the operations applied.
    pub after: World,
    /// What the batch does to each resource.
    pub result: BatchResult,
}

/// The operations so far, and the world that they lead to.
struct Draft<'a> {
    call: &'a Call,
    admission: &'a Admission,
    base: &'a World,
    world: World,
    ops: Vec<Op>,
    touched: BTreeSet<Key>,
    /// The resources whose external CA only the write will try.
    untried: BTreeSet<Key>,
}

/// Applies operations to a copy of a world.
fn advance(world: &mut World, ops: Vec<Op>, call: &Call) -> Result<Vec<Op>, ApiError> {
    let command = Command {
        id: call.state.replicator.new_id(),
        ops,
    };
    let (_, outcome) = world.advance(
        EntryMeta {
            index: world.index() + 1,
            time: now(),
        },
        &command,
    );
    outcome
        .map(|_| command.ops)
        .map_err(|rejection| ApiError::from_store(TITLE, &ProposeError::Rejected(rejection)))
}

/// The stored resource, if Kubernetes owns it and the plan only shows what kubectl would do to it.
fn previewed_object<'w>(world: &'w World, plan: &Plan, key: &Key) -> Option<&'w Resource> {
    world
        .get(key)
        .map(|stored| &**stored)
        .filter(|stored| plan.purpose == Purpose::Preview && stored.kubernetes_uid().is_some())
}

impl Draft<'_> {
    /// Adds operations. Admission has built their preconditions from the copy, whose versions the
    /// store will never have. So the first operation on a key demands the stored version, and later
    /// ones demand nothing.
    fn add(&mut self, mut ops: Vec<Op>) -> Result<(), ApiError> {
        for op in &mut ops {
            if let Op::Put(Put { key, expect, .. })
            | Op::Delete { key, expect }
            | Op::Require { key, expect } = op
            {
                let stored = self
                    .base
                    .get(key)
                    .map_or(Expect::Absent, |r| Expect::Version(r.version));
                *expect = if self.touched.insert(key.clone()) {
                    stored
                } else {
                    Expect::Any
                };
            }
        }
        self.ops.extend(advance(&mut self.world, ops, self.call)?);
        Ok(())
    }

    /// The world in which a Mesh is admitted. It already has the batch's Secrets of that mesh,
    /// which may hold its CA.
    fn with_secrets(&self, mesh: &str, plan: &Plan) -> Result<World, ApiError> {
        let secrets = plan
            .puts
            .iter()
            .filter(|(key, _)| key.kind == Kind::Secret && *key.mesh == *mesh);
        let ops = secrets
            .map(|(key, secret)| {
                Op::Put(Put::new(
                    key.clone(),
                    secret.labels.clone(),
                    secret.spec.clone(),
                ))
            })
            .collect();
        let mut world = self.world.clone();
        advance(&mut world, ops, self.call)?;
        Ok(world)
    }

    async fn put(
        &mut self,
        key: &Key,
        decoded: &Decoded,
        plan: &Plan,
    ) -> Result<ItemOutcome, ApiError> {
        let world = if key.kind == Kind::Mesh {
            self.with_secrets(&key.name, plan)?
        } else {
            self.world.clone()
        };
        let of_kubernetes = previewed_object(self.base, plan, key)
            .and_then(Resource::kubernetes_uid)
            .map(|uid| {
                let mut decoded = decoded.clone();
                decoded
                    .labels
                    .insert(labels::KUBERNETES_UID.to_owned(), uid.to_owned());
                decoded
            });
        let (origin, decoded) = of_kubernetes
            .as_ref()
            .map_or((Origin::Batch, decoded), |decoded| {
                (Origin::Kubernetes, decoded)
            });
        let admitted = admit(
            self.admission.context(&world),
            WriteRequest::decoded(origin, key, decoded).stored_before(plan.to_revision.is_some()),
        )
        .await;
        let title = put_title(world.get(key).map(|r| &**r));
        let admitted = admitted.map_err(|e| rejected(title, e))?;
        let site = external_ca::site(&self.admission.settings);
        if let Some(ca) = ConfiguredCa::changed_by(&world, site, &admitted.put) {
            let outcome = if plan.purpose == Purpose::Write {
                Box::pin(ca.try_out(&world)).await
            } else {
                self.untried.insert(key.clone());
                ca.check(&world)
            };
            outcome.map_err(|violation| rejected(title, external_ca::invalid(violation)))?;
        }
        let mut ops = admitted.into_ops();
        if key.kind.is_mesh_scoped() && world.mesh(&key.mesh).is_none() {
            // A mesh of the batch that is missing here has mistakes of its own.
            if plan.puts.contains_key(&Key::new(Kind::Mesh, "", &key.mesh)) {
                return Ok(ItemOutcome::Created);
            }
            return Err(ApiError::bad_request(format!(
                "there is no mesh {:?}",
                key.mesh
            )));
        }
        drop(world);
        if plan.to_revision.is_some() {
            // A mesh that comes back gets the policies that it had, not the defaults of a new one.
            ops.retain(|op| op.key() == key || !is_versioned_kind(op.key().kind));
        }
        let is_same = |r: &Resource| {
            matches!(
                ops.as_slice(),
                [Op::Put(put)] if is_same_spec(key.kind, &put.spec, &r.spec) && r.labels == put.labels
            )
        };
        let outcome = match self.base.get(key) {
            None => ItemOutcome::Created,
            Some(stored) if is_same(stored) && !self.touched.contains(key) => {
                ItemOutcome::Unchanged
            }
            Some(_) => ItemOutcome::Updated,
        };
        self.add(if outcome == ItemOutcome::Unchanged {
            vec![Op::Require {
                key: key.clone(),
                expect: Expect::Any,
            }]
        } else {
            ops
        })?;
        Ok(outcome)
    }

    fn delete(&mut self, key: &Key, plan: &Plan) -> Result<(ItemOutcome, Vec<Warning>), ApiError> {
        let mut warnings = Vec::new();
        if let Some(current) = self.world.get(key) {
            let origin = previewed_object(self.base, plan, key)
                .map_or(Origin::Batch, |_| Origin::Kubernetes);
            let deletion = admit_deletion(self.admission.context(&self.world), origin, current);
            let deletion = deletion.map_err(|e| rejected(title::DELETE, e))?;
            self.add(deletion.ops)?;
            warnings = deletion.warnings;
        }
        Ok((
            if self.base.get(key).is_some() {
                ItemOutcome::Deleted
            } else {
                ItemOutcome::Unchanged
            },
            warnings,
        ))
    }
}

/// Writes go in this order, and deletions in the reverse.
fn rank(kind: Kind) -> u8 {
    match kind {
        Kind::Mesh => 0,
        Kind::Secret | Kind::GlobalSecret => 1,
        _ => 2,
    }
}

/// An upper bound of the operations' size in the log.
fn encoded_size(ops: &[Op]) -> usize {
    let key = |key: &Key| key.kind.name().len() + key.mesh.len() + key.name.len() + 24;
    let content = |put: &Put| {
        put.spec.text().len()
            + put
                .labels
                .iter()
                .map(|(k, v)| k.len() + v.len() + 4)
                .sum::<usize>()
    };
    let size = |op: &Op| {
        key(op.key())
            + if let Op::Put(put) = op {
                content(put) + put.owner.as_ref().map_or(0, key)
            } else {
                0
            }
    };
    ops.iter().map(size).sum()
}

/// Preconditions for the policies and Secrets that the store deletes with their owner, so that none
/// changes between the check and the write.
fn owned_versions(outcome: &Outcome<'_>, touched: &BTreeSet<Key>) -> Vec<Op> {
    outcome
        .deleted()
        .filter(|stored| is_authored(stored) && !touched.contains(&stored.key))
        .map(|stored| Op::Require {
            key: stored.key.clone(),
            expect: Expect::Version(stored.version),
        })
        .collect()
}

fn require_writes(
    call: &Call,
    settings: &Settings,
    world: &World,
    plan: &Plan,
) -> Result<(), ApiError> {
    plan.require_access(call)?;
    for (key, decoded) in plan
        .puts
        .iter()
        .map(|(key, decoded)| (key, Some(decoded)))
        .chain(plan.deletes.iter().map(|key| (key, None)))
    {
        let new = decoded.map(|decoded| {
            WriteRequest::decoded(Origin::Batch, key, decoded).resource(settings, world)
        });
        call.caller
            .require(Action::Write {
                key,
                stored: world.get(key).map(|r| &**r),
                new: new.as_ref(),
            })
            .map_err(|e| naming(key, e))?;
    }
    Ok(())
}

/// The revision that last changed one of the plan's resources, for which a repeated batch waits.
/// The history is asked first, because a stored version also moves when a controller updates what
/// it derives.
fn latest_change(world: &World, plan: &Plan) -> u64 {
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
pub async fn check_plan(call: &Call, world: &World, plan: Plan) -> Result<Checked, ApiError> {
    let admission = &Admission::of(&call.state);
    require_writes(call, &admission.settings, world, &plan)?;
    if plan
        .puts
        .keys()
        .filter(|key| key.kind == Kind::Mesh && world.get(key).is_none())
        .count()
        > MAX_NEW_MESHES
    {
        return Err(ApiError::bad_request(format!(
            "bad request: one batch creates at most {MAX_NEW_MESHES} meshes"
        )));
    }
    let mut puts = Vec::from_iter(&plan.puts);
    let mut deletes = Vec::from_iter(&plan.deletes);
    puts.sort_by_key(|(key, _)| rank(key.kind));
    deletes.sort_by_key(|key| std::cmp::Reverse(rank(key.kind)));

    let mut draft = Draft {
        call,
        admission,
        base: world,
        world: world.clone(),
        ops: Vec::new(),
        touched: BTreeSet::new(),
        untried: BTreeSet::new(),
    };
    let mut outcomes = Vec::new();
    let mut mistakes = Mistakes::default();
    for (key, decoded) in puts {
        match draft.put(key, decoded, &plan).await {
            Ok(outcome) => outcomes.push((key, outcome, Vec::new())),
            Err(e) => mistakes.add(ResourceId::from(key), e)?,
        }
        tokio::task::yield_now().await;
    }
    for key in deletes {
        match draft.delete(key, &plan) {
            Ok((outcome, warnings)) => outcomes.push((key, outcome, warnings)),
            Err(e) => mistakes.add(ResourceId::from(key), e)?,
        }
    }
    mistakes.finish()?;
    let Draft {
        world: after,
        mut ops,
        touched,
        untried,
        ..
    } = draft;
    if outcomes
        .iter()
        .all(|(_, outcome, _)| *outcome == ItemOutcome::Unchanged)
    {
        ops.clear();
    }
    call.caller.check_lock_out(world, &ops)?;
    if let Some(harm) = protection::harm_of(call, world, &mut ops, plan.intent, TITLE).await? {
        let id = ResourceId::from(&harm.key);
        mistakes.add(id, protection::rejection(&call.caller, TITLE, harm))?;
        mistakes.finish()?;
    }
    if encoded_size(&ops) > MAX_BYTES {
        // A simultaneous write of what the batch leaves as it is then counts as the later one.
        let unchanged = outcomes.iter().filter(|it| it.1 == ItemOutcome::Unchanged);
        let unchanged = BTreeSet::from_iter(unchanged.map(|it| it.0));
        ops.retain(|op| !matches!(op, Op::Require { key, .. } if unchanged.contains(key)));
    }
    let size = encoded_size(&ops);
    if size > MAX_BYTES {
        let detail = format!(
            "the changes have {size} bytes, and one atomic write may have {MAX_BYTES}: write them \
             in parts, with the denials first. Unchanged resources do not count"
        );
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, TITLE, detail));
    }

    let outcome = Outcome::of(&plan, world, &after);
    let guards = owned_versions(&outcome, &touched);
    // A mesh that is too large for them must still be deletable.
    if size + encoded_size(&guards) <= MAX_BYTES {
        ops.splice(..0, guards);
    }
    let (companions, unlisted_companions) = outcome.companions(&call.caller);
    let preview_id = Some(outcome.id(&call.caller));

    if plan.purpose == Purpose::Write {
        let tried = external_ca::try_secrets(world, &after, &admission.settings, &ops);
        if let Err((key, error)) = Box::pin(tried).await {
            let mut mistakes = Mistakes::default();
            mistakes.add(ResourceId::from(&key), rejected(title::UPDATE, error))?;
            mistakes.finish()?;
        }
    }

    let mut items = Vec::new();
    let start = Instant::now();
    for (key, outcome, mut warnings) in outcomes {
        if let Some(decoded) = plan.puts.get(key) {
            let origin = if start.elapsed() < IDLE_SEARCH_TIME {
                Origin::Batch
            } else {
                Origin::Rest
            };
            warnings = ikada_admission::warnings(
                admission.context(world),
                WriteRequest::decoded(origin, key, decoded),
                Some(&after),
            );
        }
        let mut warnings = WarningTexts::of(&call.caller, key.kind, warnings).all();
        warnings.extend(
            previewed_object(world, &plan, key)
                .filter(|_| outcome != ItemOutcome::Unchanged)
                .map(owned_by_kubernetes),
        );
        warnings.extend(untried.contains(key).then(|| UNTRIED.to_owned()));
        items.push(BatchItem {
            id: ResourceId::from(key),
            outcome,
            warnings,
        });
        tokio::task::yield_now().await;
    }
    let revision = latest_change(world, &plan);
    Ok(Checked {
        ops,
        after,
        result: BatchResult {
            written: false,
            revision,
            to_revision: plan.to_revision,
            items,
            companions,
            unlisted_companions,
            preview_id,
        },
    })
}
