//! Proposes the MeshTrafficPermissions that allow the observed calls, or one given call.
//!
//! A proposal only replaces what allows every client, so it never allows more than the mesh does
//! now. Its effect is read from the generated configuration, like every other answer of this crate.

mod allow;
mod calls;
mod risks;
mod rollback;

pub use allow::AllowError;

use crate::{Explainer, Permissions, zone_view};
use calls::Calls;
use ikada_api_types::{
    batch::ResourceId,
    observed_permissions::{PermissionPlan, PermissionStage, PermissionStep},
};
use ikada_model::{
    Json, Key, Kind, Labels, Resource,
    labels::{EFFECT, TAG_SERVICE},
};
use ikada_policy::spec::is_shadow;
use ikada_traffic::{
    Directory, Observed,
    permissions::{
        OBSERVED, Remainder, Selector, allow_by_rules, names, trust_domain, without_allow_all,
    },
};
use ikada_world::{Expect, Op, Put, World};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

const KINDS: [Kind; 2] = [Kind::MeshTrafficPermission, Kind::TrafficPermission];

/// Permissions to write, and with `None` to delete.
pub type Edits = BTreeMap<Key, Option<Resource>>;

/// The mesh that a proposal is for.
pub struct Subject<'a> {
    /// The resources.
    pub world: &'a World,
    /// The name of the mesh.
    pub mesh: &'a str,
    /// Its services and proxies.
    pub directory: &'a Directory,
    /// Whether this control plane may write a resource.
    pub is_local: &'a dyn Fn(&Resource) -> bool,
}

/// What a user asks for.
pub struct Options {
    /// The step whose write is wanted.
    pub step: PermissionStep,
    /// A service whose Envoys are all younger than this is a risk.
    pub min_observed_seconds: u64,
    /// Whether to enforce in spite of risks.
    pub accepts_risks: bool,
    /// The names of the permissions that may go on allowing every client.
    pub keep: BTreeSet<String>,
    /// The risks that the caller knows of.
    pub risks: Vec<String>,
}

/// Why there is no plan.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// Permissions have no effect in the mesh.
    #[error("no proxy of the mesh uses mTLS, so permissions have no effect")]
    NoMtls,
    /// [`Options::keep`] has a wrong name.
    #[error("there is no permission {0:?} to keep")]
    UnknownPermission(String),
}

/// Why a step has no write. The texts are sentences for users.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// There is nothing to replace.
    #[error("No permission allows every client, so there is nothing to replace.")]
    NothingOpen,
    /// There is nothing to propose.
    #[error("No call was seen that needs a permission.")]
    NoCalls,
    /// The shadow step was skipped.
    #[error("No proposed permission is stored. Store them in shadow first.")]
    NotStarted,
    /// The user has not consented.
    #[error("Enforcing may deny legitimate calls. Resolve the risks, or accept them.")]
    Risks,
    /// A permission that allows every client cannot be written here.
    #[error(
        "{0} allows every client, but belongs to Kubernetes or to another control plane. Resolve the risks, and keep it when you enforce \
         (`--keep {name}`). Then remove what allows every client where it was written, for example with kubectl.",
        name = .0.name
    )]
    NotLocal(ResourceId),
    /// A rollback would write such a permission.
    #[error("{0} belongs to Kubernetes or to another control plane. Restore it there.")]
    RemovedElsewhere(ResourceId),
    /// There is nothing to roll back.
    #[error(
        "The history has no write that removed a permission for every client. Apply such a \
         permission again."
    )]
    NotEnforced,
    /// A rollback would overwrite a later change.
    #[error(
        "{0} has changed since revision {1} removed what allowed every client, and a rollback \
         would overwrite that change."
    )]
    ChangedSince(ResourceId, u64),
}

fn is_proposed(permission: &Resource) -> bool {
    permission.kind() == Kind::MeshTrafficPermission && permission.label(OBSERVED) == Some("true")
}

/// The name by which a permission allows a proxy. A certificate of the mesh's CA has one for each
/// service of the proxy.
fn spiffe_id(proxy: &Resource, names: &[String]) -> Option<String> {
    let inbound = proxy
        .view::<ikada_model::Dataplane>()
        .and_then(|dataplane| dataplane.networking.inbound.first());
    let main = inbound
        .and_then(|inbound| inbound.tags.get(TAG_SERVICE))
        .map(|service| format!("spiffe://{}/{service}", proxy.mesh()));
    main.filter(|main| names.contains(main)).or_else(|| {
        names
            .iter()
            .find(|name| name.starts_with("spiffe://"))
            .cloned()
    })
}

fn with_spec(permission: &Resource, spec: &serde_json::Value) -> Resource {
    Resource::new(permission.key.clone(), Json::from_value(spec))
        .with_labels(Labels::clone(&permission.labels))
}

pub(crate) fn edited(world: &World, edits: &Edits) -> World {
    let op = |(key, new): (&Key, &Option<Resource>)| match new {
        Some(new) => Op::Put(Put::new(
            key.clone(),
            Labels::clone(&new.labels),
            new.spec.clone(),
        )),
        None => Op::Delete {
            key: key.clone(),
            expect: Expect::Any,
        },
    };
    zone_view::edited(world, edits.iter().map(op).collect())
}

impl Subject<'_> {
    fn permissions(&self) -> impl Iterator<Item = &Resource> {
        KINDS
            .into_iter()
            .flat_map(|kind| self.world.list_in(kind, self.mesh))
            .map(|permission| &**permission)
    }

    /// The trust domains of the mesh's proxies. There are none without mTLS.
    fn trust_domains(&self, permissions: &mut Permissions<'_>) -> BTreeSet<String> {
        let of_proxy = |proxy: &Resource| {
            permissions
                .identities(proxy)
                .iter()
                .find_map(|name| trust_domain(name))
                .map(str::to_owned)
        };
        self.directory
            .proxies
            .iter()
            .map(|proxy| &*proxy.resource)
            .filter_map(of_proxy)
            .collect()
    }

    /// The permission with this name and selector: a stored one that `is_reusable` accepts, or a
    /// new one without clients.
    fn permission_for(
        &self,
        name: &str,
        selector: &Selector,
        edits: &Edits,
        is_reusable: impl Fn(&Resource) -> bool,
    ) -> Option<Resource> {
        let mut keys = names(name, &selector.target)
            .map(|name| Key::new(Kind::MeshTrafficPermission, self.mesh, &name));
        keys.find_map(|key| {
            match edits
                .get(&key)
                .map_or(self.world.get(&key).map(|stored| &**stored), Option::as_ref)
            {
                Some(known) => {
                    let spec = known.spec.parsed();
                    (spec["targetRef"] == selector.target
                        && (self.is_local)(known)
                        && is_reusable(known))
                    .then(|| with_spec(known, &spec))
                }
                None => Some(Resource::new(
                    key,
                    Json::from_value(&json!({"targetRef": selector.target})),
                )),
            }
        })
    }

    /// What enforcing does to the permissions that allow every client.
    fn replaced(&self, trust_domains: &BTreeSet<String>, keep: &BTreeSet<String>) -> Edits {
        let is_candidate = |p: &&Resource| {
            !is_shadow(p)
                && !is_proposed(p)
                && !keep.contains(p.name())
                && !keep.contains(p.display_name())
        };
        let edit = |permission: &Resource| match without_allow_all(permission, trust_domains) {
            Remainder::Unchanged => None,
            Remainder::Nothing => Some((permission.key.clone(), None)),
            Remainder::Spec(spec) => {
                Some((permission.key.clone(), Some(with_spec(permission, &spec))))
            }
        };
        self.permissions()
            .filter(is_candidate)
            .filter_map(edit)
            .collect()
    }

    /// The stored proposals with the clients that they lack. No client is removed, because a
    /// restarted Envoy has forgotten its calls.
    fn proposal(&self, mut stored: Edits, calls: &Calls) -> Edits {
        for (selector, clients) in calls.clients.values() {
            let Some(permission) = self.permission_for(
                &format!("observed-{}", selector.name),
                selector,
                &stored,
                is_proposed,
            ) else {
                continue;
            };
            let mut spec = permission.spec.parsed();
            let mut labels = Labels::clone(&permission.labels);
            allow_by_rules(&mut spec, clients);
            if !is_proposed(&permission) {
                labels.extend(
                    [(OBSERVED, "true"), (EFFECT, "shadow")]
                        .map(|(key, value)| (key.to_owned(), value.to_owned())),
                );
            }
            stored.insert(
                permission.key.clone(),
                Some(with_spec(&permission, &spec).with_labels(labels)),
            );
        }
        stored
    }

    /// The first edited permission that this control plane may not write.
    fn not_local(&self, edits: &Edits) -> Option<ResourceId> {
        let is_foreign = |(key, new): &(&Key, &Option<Resource>)| {
            self.world
                .get(key)
                .map(|stored| &**stored)
                .or(new.as_ref())
                .is_some_and(|permission| !(self.is_local)(permission))
        };
        edits
            .iter()
            .find(is_foreign)
            .map(|(key, _)| ResourceId::from(key))
    }
}

fn enforced(proposal: &Edits, replaced: &Edits) -> Edits {
    let in_force = |permission: &Resource| {
        let mut labels = Labels::clone(&permission.labels);
        labels.remove(EFFECT);
        Resource::new(permission.key.clone(), permission.spec.clone()).with_labels(labels)
    };
    proposal
        .iter()
        .map(|(key, permission)| (key.clone(), permission.as_ref().map(in_force)))
        .chain(replaced.clone())
        .collect()
}

impl Explainer {
    /// Describes the observed calls of a mesh, and gives the write of one step. The plan has
    /// neither `batch` nor `refusal`.
    ///
    /// # Errors
    /// The mesh has no mTLS, or the options name a permission that does not exist.
    pub fn permission_plan(
        &self,
        subject: &Subject<'_>,
        observed: &Observed,
        options: Options,
    ) -> Result<(PermissionPlan, Result<Edits, Refusal>), PlanError> {
        if let Some(name) = options.keep.iter().find(|name| {
            subject
                .permissions()
                .all(|p| p.name() != *name && p.display_name() != *name)
        }) {
            return Err(PlanError::UnknownPermission(name.clone()));
        }
        let mut now = self.permissions(subject.world);
        let deadline = Instant::now() + self.time_limit;
        let trust_domains = subject.trust_domains(&mut now);
        if trust_domains.is_empty() && !subject.directory.proxies.is_empty() {
            return Err(PlanError::NoMtls);
        }
        let replaced = subject.replaced(&trust_domains, &options.keep);
        let own = || {
            subject
                .permissions()
                .filter(|permission| is_proposed(permission) && (subject.is_local)(permission))
        };
        let stored: Edits = own()
            .map(|permission| {
                (
                    permission.key.clone(),
                    Some(with_spec(permission, &permission.spec.parsed())),
                )
            })
            .collect();
        let stage = match (
            stored.is_empty(),
            replaced.is_empty() && !own().any(is_shadow),
        ) {
            (true, _) => PermissionStage::NotStarted,
            (false, false) => PermissionStage::Shadow,
            (false, true) => PermissionStage::Enforced,
        };
        let last_change = own()
            .map(|permission| permission.modification_time.0)
            .max()
            .filter(|_| stage == PermissionStage::Shadow);
        let is_kept = |permission: &&Resource| {
            !replaced.contains_key(&permission.key)
                && !stored.contains_key(&permission.key)
                && !is_shadow(permission)
        };
        let mut plan = PermissionPlan {
            stage,
            in_force: !stored.is_empty() && !own().any(is_shadow),
            shadow_seconds: last_change.map(|at| {
                u64::try_from(ikada_model::now().0.saturating_sub(at) / 1_000_000_000)
                    .unwrap_or_default()
            }),
            replaced: replaced.keys().map(ResourceId::from).collect(),
            kept: subject
                .permissions()
                .filter(is_kept)
                .map(|permission| ResourceId::from(&permission.key))
                .collect(),
            risks: options.risks,
            ..PermissionPlan::default()
        };
        if options.step == PermissionStep::Rollback {
            let edits =
                rollback::edits(subject, &trust_domains, &mut plan.notes).and_then(|edits| {
                    subject
                        .not_local(&edits)
                        .map_or(Ok(edits), |id| Err(Refusal::RemovedElsewhere(id)))
                });
            return Ok((plan, edits));
        }

        let mut calls = Calls::new(subject, observed, &replaced, &mut now, deadline);
        let proposal = subject.proposal(stored.clone(), &calls);
        let enforcement = enforced(
            if stored.is_empty() {
                &proposal
            } else {
                &stored
            },
            &replaced,
        );
        let after = edited(subject.world, &enforcement);
        plan.calls = calls.judged(
            subject.directory,
            &mut self.permissions(&after),
            Instant::now() + self.time_limit,
        );
        risks::describe(
            &mut plan,
            subject.directory,
            observed,
            &calls,
            options.min_observed_seconds,
        );
        plan.notes
            .extend(risks::note_on_shared_permissions(subject.directory, &after));
        let not_local = subject.not_local(&replaced).map(Refusal::NotLocal);
        plan.notes.extend(
            not_local
                .iter()
                .filter(|_| options.step == PermissionStep::Shadow)
                .map(ToString::to_string),
        );
        let edits = match options.step {
            _ if replaced.is_empty() && stage != PermissionStage::Shadow => {
                Err(Refusal::NothingOpen)
            }
            PermissionStep::Enforce if stored.is_empty() => Err(Refusal::NotStarted),
            PermissionStep::Enforce if !plan.risks.is_empty() && !options.accepts_risks => {
                Err(Refusal::Risks)
            }
            PermissionStep::Enforce => not_local.map_or(Ok(enforcement), Err),
            _ if proposal.is_empty() => Err(Refusal::NoCalls),
            _ => Ok(proposal),
        };
        Ok((plan, edits))
    }
}
