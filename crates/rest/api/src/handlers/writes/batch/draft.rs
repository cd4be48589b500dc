//! Admits the resources of a batch one after another on a copy of the world, so that each sees the
//! ones before it. Of a resource that stays as it is, only the key is kept.

use super::{
    BatchPlan, Purpose, TITLE,
    memory::ChangeCharge,
    parts::OpGroup,
    plan::{Mistakes, PlannedPut, naming},
};
use crate::base::{
    admission::{Admission, put_title, rejected},
    auth::Action,
    call::Call,
    error::{ApiError, title},
};
use crate::handlers::writes::external_ca;
use ikada_admission::{Origin, Warning, WriteRequest, admit, admit_deletion};
use ikada_api_types::batch::{ItemOutcome, ResourceId};
use ikada_issuers::ConfiguredCa;
use ikada_model::{Decoded, Key, Kind, Resource, labels, now};
use ikada_world::{
    Command, EntryMeta, Expect, Op, ProposeError, Put, World,
    versions::{is_same_spec, is_versioned_kind},
};
use std::collections::HashSet;

/// What a batch does to one of its resources.
pub(super) struct DraftItem<'a> {
    pub key: &'a Key,
    pub outcome: ItemOutcome,
    pub is_deletion: bool,
    /// Those of a deletion. Those of a write need the world after the whole batch.
    pub warnings: Vec<Warning>,
}

/// An external CA that the batch sets or changes. It is called once all else has passed.
pub(super) struct UntriedCa<'a> {
    pub key: &'a Key,
    pub ca: ConfiguredCa,
    /// The world in which its resource was admitted.
    pub world: World,
}

/// The operations so far, and the world that they lead to.
pub(super) struct BatchDraft<'a> {
    call: &'a Call,
    admission: &'a Admission,
    plan: &'a BatchPlan<'a>,
    base: &'a World,
    pub world: World,
    pub ops: Vec<Op>,
    /// Which of `ops` belong together.
    pub groups: Vec<OpGroup<'a>>,
    /// The keys of `ops`.
    pub touched: HashSet<Key>,
    pub items: Vec<DraftItem<'a>>,
    pub untried: Vec<UntriedCa<'a>>,
    pub charge: ChangeCharge,
    /// The Secrets that `charge` has counted with their Mesh.
    charged_secrets: HashSet<&'a Key>,
}

/// Applies operations to a copy of a world, and returns them.
pub(super) fn advance(world: &mut World, ops: Vec<Op>, call: &Call) -> Result<Vec<Op>, ApiError> {
    let command = Command {
        id: call.state.replicator.new_id(),
        ops,
    };
    let entry = EntryMeta {
        index: world.index() + 1,
        time: now(),
    };

    let (_, outcome) = world.advance(entry, &command);
    outcome
        .map(|_| command.ops)
        .map_err(|rejection| ApiError::from_store(TITLE, &ProposeError::Rejected(rejection)))
}

/// The stored resource, if Kubernetes owns it and the plan only shows what kubectl would do to it.
pub(super) fn previewed_object<'w>(
    world: &'w World,
    plan: &BatchPlan<'_>,
    key: &Key,
) -> Option<&'w Resource> {
    if plan.purpose != Purpose::Preview {
        return None;
    }

    let stored = &**world.get(key)?;
    stored.kubernetes_uid().map(|_| stored)
}

/// Writes are admitted in this order, and deletions in the reverse.
fn rank(kind: Kind) -> u8 {
    match kind {
        Kind::Mesh => 0,
        Kind::Secret | Kind::GlobalSecret => 1,
        _ => 2,
    }
}

/// Whether these operations only write what is stored.
fn rewrites(stored: &Resource, ops: &[Op]) -> bool {
    matches!(
        ops,
        [Op::Put(put)] if is_same_spec(put.key.kind, &put.spec, &stored.spec)
            && stored.labels == put.labels
    )
}

impl<'a> BatchDraft<'a> {
    /// Authorizes and admits each resource of a plan.
    ///
    /// # Errors
    /// The caller may not write one of them, some are not valid, or the node lacks the memory.
    pub(super) async fn of(
        call: &'a Call,
        admission: &'a Admission,
        base: &'a World,
        plan: &'a BatchPlan<'a>,
    ) -> Result<BatchDraft<'a>, ApiError> {
        let mut draft = BatchDraft {
            call,
            admission,
            plan,
            base,
            world: base.clone(),
            ops: Vec::new(),
            groups: Vec::new(),
            touched: HashSet::new(),
            items: Vec::new(),
            untried: Vec::new(),
            charge: ChangeCharge::default(),
            charged_secrets: HashSet::new(),
        };
        let mut puts = Vec::from_iter(&plan.puts);
        let mut deletes = Vec::from_iter(&plan.deletes);
        puts.sort_by_key(|(key, _)| rank(key.kind));
        deletes.sort_by_key(|key| std::cmp::Reverse(rank(key.kind)));
        for key in &deletes {
            draft.authorize(key, None)?;
        }

        let mut mistakes = Mistakes::default();
        for (key, planned) in puts {
            draft.put(key, planned, &mut mistakes).await?;
            tokio::task::yield_now().await;
        }
        for key in deletes {
            if let Err(error) = draft.delete(key) {
                mistakes.add(ResourceId::from(key), error)?;
            }
            tokio::task::yield_now().await;
        }

        mistakes.finish()?;
        Ok(draft)
    }

    /// Roles may depend on the content of a resource. `None` stands for its deletion.
    fn authorize(&self, key: &Key, decoded: Option<&Decoded>) -> Result<(), ApiError> {
        let new = decoded.map(|decoded| {
            WriteRequest::decoded(Origin::Batch, key, decoded)
                .resource(&self.admission.settings, self.base)
        });
        let action = Action::Write {
            key,
            stored: self.base.get(key).map(|stored| &**stored),
            new: new.as_ref(),
        };
        let allowed = self.call.caller.require(action);
        allowed.map_err(|error| naming(key, error))
    }

    /// Adds operations. Admission has built their preconditions from the copy, whose versions the
    /// store will never have. So the first operation on a key demands the stored version, and later
    /// ones demand nothing.
    fn add(&mut self, key: &'a Key, mut ops: Vec<Op>) -> Result<(), ApiError> {
        let replaces_companion = self.touched.contains(key);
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

        let ops = advance(&mut self.world, ops, self.call)?;
        self.groups
            .push(OpGroup::new(key, &ops, replaces_companion));
        self.ops.extend(ops);
        Ok(())
    }

    /// The world in which a Mesh is admitted. It already has the batch's Secrets of that mesh,
    /// which may hold its CA. One that does not decode is reported in its own turn.
    async fn with_secrets(&mut self, mesh: &str) -> Result<World, ApiError> {
        let plan = self.plan;
        let mut ops = Vec::new();
        for (key, planned) in plan.puts.range(Key::new(Kind::Secret, mesh, "")..) {
            if key.kind != Kind::Secret || *key.mesh != *mesh {
                break;
            }
            let Ok(secret) = planned.decode(key.kind) else {
                continue;
            };
            if self.world.get(key).is_some_and(|it| it.spec == secret.spec) {
                continue;
            }

            self.charge_for(planned).await?;
            self.charged_secrets.insert(key);
            ops.push(Op::Put(Put::new(key.clone(), secret.labels, secret.spec)));
        }

        let mut world = self.world.clone();
        advance(&mut world, ops, self.call)?;
        Ok(world)
    }

    /// A mistake in the resource is only noted. Any other error ends the batch.
    async fn put(
        &mut self,
        key: &'a Key,
        planned: &PlannedPut<'_>,
        mistakes: &mut Mistakes,
    ) -> Result<(), ApiError> {
        let decoded = match planned.decode(key.kind) {
            Ok(decoded) => decoded,
            Err(error) => return mistakes.add(planned.place(key), error),
        };
        self.authorize(key, Some(&decoded))?;

        let mut of_mesh = None;
        if key.kind == Kind::Mesh {
            of_mesh = Some(self.with_secrets(&key.name).await?);
        }
        let outcome = match self.admit_put(key, decoded, of_mesh).await {
            Ok(outcome) => outcome,
            Err(error) => return mistakes.add(ResourceId::from(key), error),
        };
        self.items.push(DraftItem {
            key,
            outcome,
            is_deletion: false,
            warnings: Vec::new(),
        });

        if outcome.is_change() && !self.charged_secrets.contains(key) {
            self.charge_for(planned).await?;
        }
        Ok(())
    }

    /// A rollback has reserved the memory for its versions.
    async fn charge_for(&mut self, planned: &PlannedPut<'_>) -> Result<(), ApiError> {
        match planned {
            PlannedPut::Text { text, .. } => self.charge.add(self.call, text.get()).await,
            PlannedPut::Version(_) => Ok(()),
        }
    }

    /// `of_mesh` is the world in which a Mesh is admitted.
    async fn admit_put(
        &mut self,
        key: &'a Key,
        mut decoded: Decoded,
        of_mesh: Option<World>,
    ) -> Result<ItemOutcome, ApiError> {
        let plan = self.plan;
        let mut origin = Origin::Batch;
        if let Some(uid) = previewed_object(self.base, plan, key).and_then(Resource::kubernetes_uid)
        {
            origin = Origin::Kubernetes;
            let label = labels::KUBERNETES_UID.to_owned();
            decoded.labels.insert(label, uid.to_owned());
        }
        let world = of_mesh.as_ref().unwrap_or(&self.world);

        let is_rollback = plan.to_revision.is_some();
        let request = WriteRequest::decoded(origin, key, &decoded).stored_before(is_rollback);
        let title = || put_title(world.get(key).map(|stored| &**stored));
        let admitted = admit(self.admission.context(world), request).await;
        let admitted = admitted.map_err(|error| rejected(title(), error))?;

        let site = external_ca::site(&self.admission.settings);
        if let Some(ca) = ConfiguredCa::changed_by(world, site, &admitted.put) {
            ca.check(world)
                .map_err(|violation| rejected(title(), external_ca::invalid(violation)))?;
            let world = world.clone();
            self.untried.push(UntriedCa { key, ca, world });
        }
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

        let mut ops = admitted.into_ops();
        if is_rollback {
            // A mesh that comes back gets the policies that it had, not the defaults of a new one.
            ops.retain(|op| op.key() == key || !is_versioned_kind(op.key().kind));
        }
        let outcome = match self.base.get(key) {
            None => ItemOutcome::Created,
            Some(stored) if rewrites(stored, &ops) && !self.touched.contains(key) => {
                return Ok(ItemOutcome::Unchanged);
            }
            Some(_) => ItemOutcome::Updated,
        };
        self.add(key, ops)?;
        Ok(outcome)
    }

    fn delete(&mut self, key: &'a Key) -> Result<(), ApiError> {
        let mut warnings = Vec::new();
        if let Some(current) = self.world.get(key) {
            let origin = previewed_object(self.base, self.plan, key)
                .map_or(Origin::Batch, |_| Origin::Kubernetes);
            let deletion = admit_deletion(self.admission.context(&self.world), origin, current);
            let deletion = deletion.map_err(|error| rejected(title::DELETE, error))?;
            self.add(key, deletion.ops)?;
            warnings = deletion.warnings;
        }

        let outcome = match self.base.get(key) {
            Some(_) => ItemOutcome::Deleted,
            None => ItemOutcome::Unchanged,
        };
        self.items.push(DraftItem {
            key,
            outcome,
            is_deletion: true,
            warnings,
        });
        Ok(())
    }
}
