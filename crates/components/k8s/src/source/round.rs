//! Admits the resources that differ from their target, and writes them in batches.

use super::{Follower, Present, Target, trials::Verdict};
use crate::{events::shortened, leader::Refused, object::Reference};
use ikada_admission::{Context, Origin, WarningKind, admit_deletion, default_policies, shares};
use ikada_issuers::{ConfiguredCa, Site};
use ikada_k8s_resources::Refusal;
use ikada_model::{Key, Kind, Resource};
use ikada_world::{Command, Op, ProposeError, Put, World};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const BATCH_KEYS: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
const AFTER_CONFLICT: Duration = Duration::from_millis(5);
const AFTER_FAILURE: Duration = Duration::from_secs(1);
/// A Mesh and its policies come by different watches, so a missing Mesh is reported only after this
/// time.
const MESH_GRACE: Duration = Duration::from_secs(2);

/// The order of writes. A Mesh would get a new CA without its Secrets, and a proxy should find its
/// services. Deletions have the opposite order.
fn rank(kind: Kind) -> (u8, Kind) {
    let rank = match kind {
        Kind::Secret | Kind::GlobalSecret => 0,
        Kind::Mesh => 1,
        Kind::MeshService => 2,
        // A MeshIdentity would create one of the same name, and Kuma's would then be rejected.
        Kind::MeshTrust => 2,
        Kind::Dataplane => 3,
        _ => 4,
    };
    (rank, kind)
}

/// Whether the store rejects what a batch contains, so that a part of the batch may be accepted.
fn is_about_content(error: &ProposeError) -> bool {
    matches!(
        error,
        ProposeError::TooLarge { .. } | ProposeError::Unreadable(_) | ProposeError::OverQuota(_)
    )
}

/// The admitted operations for one key.
struct Write {
    key: Key,
    ops: Vec<Op>,
    object: Option<Reference>,
    reason: &'static str,
    warnings: Vec<String>,
}

impl Write {
    /// The limits of a namespace must also see the earlier writes of a batch.
    fn count_in(&self, world: World) -> World {
        match self.ops.first() {
            Some(Op::Put(put)) if shares::is_counted(self.key.kind) => {
                let resource = Resource::new(self.key.clone(), put.spec.clone());
                world.with_resource(resource.with_labels(put.labels.clone()))
            }
            _ => world,
        }
    }

    fn bytes(&self) -> usize {
        self.ops
            .iter()
            .map(|op| {
                if let Op::Put(put) = op {
                    put.spec.text().len()
                } else {
                    0
                }
            })
            .sum()
    }
}

impl Follower {
    /// Returns whether every affected key was written or refused. The others stay dirty.
    pub(super) async fn round(&mut self) -> bool {
        let store = self.leader.runtime.store.clone();
        let world = store.world();
        self.dirty.extend(self.source.take_affected(&world));
        if std::mem::take(&mut self.needs_sweep) {
            let owned = Kind::all()
                .flat_map(|kind| world.list(kind))
                .filter(|r| self.source.owns(r));
            self.dirty
                .extend(owned.map(|r| r.key.clone()).chain(self.source.keys()));
        }
        let mut keys: Vec<Key> = std::mem::take(&mut self.dirty).into_iter().collect();
        keys.sort_by_key(|key| rank(key.kind));

        // A command has one kind, so each kind is admitted on a world that has the earlier ones,
        // and a conflict delays only its own.
        let mut absent = Vec::new();
        let mut is_done = true;
        for batch in keys
            .chunk_by(|a, b| a.kind == b.kind)
            .flat_map(|kind| kind.chunks(BATCH_KEYS))
        {
            if !is_done && self.source.has_policies() {
                self.dirty.extend(batch.iter().cloned());
                continue;
            }
            let world = store.world();
            let mut counted = World::clone(&world);
            let mut writes = Vec::new();
            for key in batch {
                match self.source.target(key, &world) {
                    Target::Present(present) => {
                        if let Some(write) = self.admit(key, *present, &counted).await {
                            counted = write.count_in(counted);
                            writes.push(write);
                        }
                    }
                    Target::Absent => absent.push(key.clone()),
                    Target::Keep => self.accept(key),
                }
            }
            is_done &= self.commit(writes).await;
        }
        absent.reverse();
        for batch in absent
            .chunk_by(|a, b| a.kind == b.kind)
            .flat_map(|kind| kind.chunks(BATCH_KEYS))
        {
            // A renamed policy must not be deleted before its successor is stored.
            if !is_done && self.source.has_policies() {
                self.dirty.extend(batch.iter().cloned());
                continue;
            }
            let world = store.world();
            let writes = batch
                .iter()
                .filter_map(|key| self.admit_deletion(key, &world))
                .collect();
            is_done &= self.commit(writes).await;
        }
        is_done
    }

    async fn admit(
        &mut self,
        key: &Key,
        Present {
            wanted,
            status,
            object,
            reason,
            is_stale,
        }: Present,
        world: &World,
    ) -> Option<Write> {
        let members = self.leader.runtime.store.member_capabilities();
        let cx = Context {
            settings: &self.leader.zone.admission,
            world,
            members: &members,
            now: ikada_model::now(),
        };
        let admitted = match wanted {
            Ok(wanted) if status.is_none() && wanted.is_stored(world) => {
                self.accept(key);
                return None;
            }
            Ok(wanted) => wanted.admit(cx).await,
            Err(refusal) => Err(refusal),
        };
        if is_stale
            && admitted
                .as_ref()
                .is_err_and(|refusal| !matches!(refusal, Refusal::Unavailable(_)))
        {
            // The deletion makes the key dirty, and the next round reports the refusal.
            return self.admit_deletion(key, world);
        }
        let mut admitted = admitted
            .inspect_err(|refusal| self.refuse(key, object.clone(), reason, refusal))
            .ok()?;
        let is_same = world.get(key).is_some_and(|stored| {
            stored.labels == admitted.put.labels && stored.spec == admitted.put.spec
        });
        if is_same && status.is_none() && admitted.companions.is_empty() {
            self.accept(key);
            return None;
        }
        if let Err(refusal) = self.try_external_ca(&admitted.put, world) {
            self.refuse(key, object, reason, &refusal);
            return None;
        }
        admitted.put.status = status;
        // The users of a namespace can read its Events, and must not learn of other resources from
        // them.
        let is_system = object
            .as_ref()
            .is_some_and(|object| object.id.namespace == self.leader.zone.system_namespace);
        let warnings = admitted
            .warnings
            .iter()
            .filter(|w| is_system || w.sources.is_empty())
            // Nobody has written what is derived from a Pod or a Service, apart from its size.
            .filter(|w| self.source.has_policies() || w.kind == WarningKind::OverShare)
            .map(|w| w.message.clone())
            .collect();
        Some(Write {
            key: key.clone(),
            ops: admitted.into_ops(),
            object,
            reason,
            warnings,
        })
    }

    /// Fails until the external CA that a write sets or changes has passed its trial.
    fn try_external_ca(&mut self, put: &Put, world: &World) -> Result<(), Refusal> {
        let settings = &self.leader.zone.admission;
        let site = Site {
            mode: settings.mode,
            zone: &settings.zone,
        };
        let Some(ca) = ConfiguredCa::changed_by(world, site, put) else {
            return Ok(());
        };
        match self.trials.verdict(&put.key, ca, world) {
            Verdict::Passed => Ok(()),
            Verdict::Running => Err(Refusal::Unavailable("its CA is being tried".to_owned())),
            Verdict::Failed(violation, pause) => {
                self.retry_in(pause);
                Err(Refusal::Invalid(vec![violation]))
            }
        }
    }

    fn admit_deletion(&mut self, key: &Key, world: &World) -> Option<Write> {
        let Some(stored) = world.get(key).filter(|stored| self.source.owns(stored)) else {
            self.accept(key);
            return None;
        };
        let members = self.leader.runtime.store.member_capabilities();
        let cx = Context {
            settings: &self.leader.zone.admission,
            world,
            members: &members,
            now: ikada_model::now(),
        };
        match admit_deletion(cx, Origin::Kubernetes, stored) {
            Ok(deletion) => Some(Write {
                key: key.clone(),
                ops: deletion.ops,
                object: None,
                reason: "",
                warnings: Vec::new(),
            }),
            Err(error) => {
                self.refuse(
                    key,
                    None,
                    "",
                    &Refusal::Forbidden(format!(
                        "its object is gone, but it stays in force: {error}"
                    )),
                );
                None
            }
        }
    }

    /// Returns whether none of the writes has to be tried again.
    async fn commit(&mut self, writes: Vec<Write>) -> bool {
        let mut pending = vec![&writes[..]];
        let mut is_done = true;
        while let Some(batch) = pending.pop().filter(|batch| !batch.is_empty()) {
            let bytes: usize = batch.iter().map(Write::bytes).sum();
            let result = match batch.len() > 1 && bytes > BATCH_BYTES {
                true => Err(ProposeError::TooLarge {
                    size: bytes,
                    limit: BATCH_BYTES,
                }),
                false => self.propose(batch).await,
            };
            match (result, batch) {
                (Ok(()), _) => batch.iter().for_each(|write| self.written(write)),
                (Err(error), [only]) if is_about_content(&error) => {
                    self.refuse(
                        &only.key,
                        only.object.clone(),
                        only.reason,
                        &Refusal::Forbidden(error.to_string()),
                    );
                }
                (Err(error), _) if is_about_content(&error) => {
                    pending.extend(<[_; 2]>::from(batch.split_at(batch.len() / 2)))
                }
                (Err(error), _) => {
                    tracing::debug!(
                        %error,
                        "resources from Kubernetes were not stored, trying again"
                    );
                    self.dirty
                        .extend(batch.iter().map(|write| write.key.clone()));
                    is_done = false;
                    sleep(if matches!(error, ProposeError::Rejected(_)) {
                        AFTER_CONFLICT
                    } else {
                        AFTER_FAILURE
                    })
                    .await;
                }
            }
        }
        is_done
    }

    async fn propose(&mut self, batch: &[Write]) -> Result<(), ProposeError> {
        let store = &self.leader.runtime.store;
        let command = Command {
            id: store.new_id(),
            ops: batch
                .iter()
                .flat_map(|write| write.ops.iter().cloned())
                .collect(),
        };
        match self.author.clone() {
            Some(author) => {
                let _permit = store.quota().admit(&store.world(), &command.ops)?;
                store.propose_as(command, author).await.map(drop)
            }
            // The quota does not apply to what is derived from Pods and Services.
            None => store.propose(command).await.map(drop),
        }
    }

    fn written(&mut self, write: &Write) {
        self.accept(&write.key);
        // No user has written the default policies.
        let is_default = |object: &Reference| {
            default_policies(&write.key.mesh, &ikada_model::Labels::new(), true)
                .iter()
                .any(|(_, name, _)| *name == object.id.name)
        };
        if let Some(object) = write
            .object
            .as_ref()
            .filter(|object| !write.warnings.is_empty() && !is_default(object))
        {
            write.warnings.iter().for_each(|warning| {
                self.leader
                    .events
                    .warn(object, "AcceptedWithWarning", warning)
            });
        }
    }

    fn accept(&mut self, key: &Key) {
        self.trials.forget(key);
        if self.refused.remove(key).is_some() {
            self.leader.refused.lock().remove(key);
            self.leader.mirror.changed(key);
            self.leader.refused_changed.notify_one();
        }
    }

    /// Reports each reason once. The store keeps the last good version.
    fn refuse(&mut self, key: &Key, object: Option<Reference>, reason: &str, refusal: &Refusal) {
        let waited = self
            .refused
            .entry(key.clone())
            .or_insert_with(Instant::now)
            .elapsed();
        match refusal {
            Refusal::Unavailable(_) => return self.retry_in(AFTER_FAILURE),
            Refusal::NoMesh(_) if waited < MESH_GRACE => return self.retry_in(MESH_GRACE - waited),
            _ => {}
        }
        let refused = Refused {
            object,
            message: shortened(&refusal.to_string()).to_owned(),
        };
        if self
            .leader
            .refused
            .lock()
            .insert(key.clone(), refused.clone())
            .as_ref()
            != Some(&refused)
        {
            match &refused.object {
                Some(object) => self.leader.events.warn(object, reason, &refused.message),
                None => tracing::warn!("{key}: {}", refused.message),
            }
            self.leader.mirror.changed(key);
            self.leader.refused_changed.notify_one();
        }
    }
}
