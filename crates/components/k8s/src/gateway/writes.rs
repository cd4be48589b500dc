//! Makes the cluster follow a plan.

use super::{collection, field_managers::adopt_kumas_fields};
use crate::{api::ApiError, leader::Leader, object::Reference, takeover};
use futures::{StreamExt, stream};
use ikada_k8s_gateway::{Id, Objects, Plan, REPLACE_PROXIES, Type};
use ikada_k8s_resources::Metadata;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// This many objects of one type are written at a time.
const CONCURRENCY: usize = 8;
/// One plan makes this many writes of routes, deletions and statuses each. The next plan has the
/// rest, so that the endpoints of a gateway never wait for thousands of routes.
const WRITES_PER_PLAN: usize = 128;

/// A value that changes whenever somebody changes what was applied.
#[derive(PartialEq)]
enum Version {
    Generation(i64),
    /// Services and Secrets have no generation.
    Resource(String),
}

impl Version {
    fn of(metadata: &Metadata) -> Version {
        match metadata.generation {
            Some(generation) => Version::Generation(generation),
            None => Version::Resource(metadata.resource_version.clone()),
        }
    }
}

#[derive(Default)]
pub(super) struct Writer {
    /// What was last applied to each object, and the version that this gave it.
    applied: BTreeMap<Id, (Value, Version)>,
    /// What the API server has rejected. The same content is not sent again before a retry.
    rejected: BTreeMap<Id, Value>,
    /// The objects that a retry plans again.
    unfinished: BTreeSet<Id>,
    /// The errors that were reported and have not ended.
    errors: BTreeMap<Id, String>,
    has_new_failure: bool,
}

/// A takeover restarts no Pod unless its operator asks for that.
fn stays_kumas(leader: &Leader, objects: &Objects, id: &Id) -> bool {
    let deployment = objects.get(id).filter(|_| id.of == Type::Deployment);
    deployment.is_some_and(|deployment| {
        deployment.metadata.annotation(REPLACE_PROXIES) != Some("true")
            && takeover::has_kumas_pods(leader, &id.namespace, &id.name)
    })
}

impl Writer {
    pub(super) fn is_done(&self) -> bool {
        self.unfinished.is_empty()
    }

    pub(super) fn take_new_failure(&mut self) -> bool {
        std::mem::take(&mut self.has_new_failure)
    }

    pub(super) fn errors(&self) -> &BTreeMap<Id, String> {
        &self.errors
    }

    pub(super) fn forget(&mut self, id: &Id) {
        self.applied.remove(id);
    }

    /// Makes the next plan have all that could not be written.
    pub(super) fn retry(&mut self, objects: &mut Objects) {
        self.rejected.clear();
        for id in std::mem::take(&mut self.unfinished) {
            objects.touch(&id);
        }
    }

    /// Writes what differs. One object that is rejected does not hold up the others.
    pub(super) async fn carry_out(&mut self, leader: &Leader, objects: &mut Objects, plan: Plan) {
        let wanted = plan.wanted.into_iter();
        let mut due: Vec<_> = wanted
            .filter(|(id, object)| self.is_due(leader, objects, id, object))
            .collect();
        // A listener must find its route when another TLSRoute takes over its host name.
        due.sort_by_key(|(id, _)| id.of != Type::MeshTcpRoute || objects.get(id).is_some());
        let mut routes = 0;
        due.retain(|(id, _)| {
            routes += usize::from(id.of == Type::MeshRoute);
            let is_deferred = id.of == Type::MeshRoute && routes > WRITES_PER_PLAN;
            if is_deferred {
                objects.touch(id);
            }
            !is_deferred
        });
        let Some(has_news) = self.apply(leader, objects, &due).await else {
            self.unfinished.extend(due.into_iter().map(|(id, _)| id));
            self.unfinished.extend(plan.statuses.into_keys());
            return;
        };
        // A route stays until its successor is written, and a status until it is true.
        if routes > WRITES_PER_PLAN {
            return plan.statuses.keys().for_each(|id| objects.touch(id));
        }
        if self.has_new_failure {
            // A passing error must not leave a gap between an object and its successor.
            self.unfinished.extend(plan.deleted);
        } else {
            self.delete(leader, objects, plan.deleted).await;
        }
        if has_news {
            // These statuses do not know yet which writes fail.
            plan.statuses.keys().for_each(|id| objects.touch(id));
        } else {
            self.write_statuses(leader, objects, plan.statuses).await;
        }
        self.write_finalizers(leader, objects, plan.finalizers)
            .await;
        for (id, _) in self
            .errors
            .extract_if(.., |id, _| !self.unfinished.contains(id))
        {
            objects.set_write_error(&id, None);
        }
    }

    fn is_due(&self, leader: &Leader, objects: &Objects, id: &Id, wanted: &Value) -> bool {
        if let Some(rejected) = self.rejected.get(id) {
            return rejected != wanted;
        }
        // A new leader has applied nothing yet, and must not write thousands of routes again.
        if objects
            .get(id)
            .is_some_and(|stored| stored.is_route_like(wanted))
        {
            return false;
        }
        let stored = objects.get(id).map(|object| Version::of(&object.metadata));
        let is_applied = self
            .applied
            .get(id)
            .is_some_and(|(object, version)| object == wanted && Some(version) == stored.as_ref());
        !is_applied && !stays_kumas(leader, objects, id)
    }

    /// Returns whether an object has begun or ceased to fail, or `None` without an API server.
    async fn apply(
        &mut self,
        leader: &Leader,
        objects: &mut Objects,
        due: &[(Id, Value)],
    ) -> Option<bool> {
        let api = &leader.runtime.api;
        let types = due.chunk_by(|(a, _), (b, _)| a.of == b.of);
        let batches: Vec<_> = types.flat_map(|all| all.chunks(CONCURRENCY)).collect();
        let mut has_news = false;
        for batch in batches {
            let mut calls = Vec::new();
            for (id, wanted) in batch {
                let may_be_kumas =
                    matches!(id.of, Type::Instance | Type::Service | Type::Deployment)
                        && objects.get(id).is_some()
                        && !self.applied.contains_key(id);
                calls.push(async move {
                    if may_be_kumas {
                        adopt_kumas_fields(api, id).await?;
                    }
                    api.apply(collection(id.of), &id.namespace, &id.name, wanted)
                        .await
                });
            }
            let results = futures::future::join_all(calls).await;
            for ((id, wanted), result) in batch.iter().zip(results) {
                match result {
                    Ok(object) => {
                        let version = Version::of(&Metadata::of(&object));
                        self.applied.insert(id.clone(), (wanted.clone(), version));
                        self.rejected.remove(id);
                        self.unfinished.remove(id);
                        objects.apply(id.of, object);
                        has_news |= objects.set_write_error(id, None);
                    }
                    Err(error) => {
                        let message = self.fail(leader, objects, id, &error);
                        if matches!(error, ApiError::Unreachable(_)) {
                            return None;
                        }
                        self.rejected.insert(id.clone(), wanted.clone());
                        has_news |= objects.set_write_error(id, Some(message));
                    }
                }
            }
        }
        Some(has_news)
    }

    async fn delete(&mut self, leader: &Leader, objects: &mut Objects, mut ids: Vec<Id>) {
        let api = &leader.runtime.api;
        ids.retain(|id| !self.unfinished.contains(id));
        for (i, id) in ids.iter().enumerate() {
            if i == WRITES_PER_PLAN {
                return objects.touch(id);
            }
            let Some(version) = objects
                .get(id)
                .map(|it| it.metadata.resource_version.clone())
            else {
                continue;
            };

            let of = collection(id.of);
            match api
                .delete(of, &id.namespace, &id.name, Some(&version))
                .await
            {
                Ok(()) => objects.remove(id),
                // The watch brings the newer object, which may not be a generated one.
                Err(error) if error.is(409) => {}
                Err(error) => {
                    self.fail(leader, objects, id, &error);
                    if matches!(error, ApiError::Unreachable(_)) {
                        return;
                    }
                }
            }
        }
    }

    async fn write_statuses(
        &mut self,
        leader: &Leader,
        objects: &mut Objects,
        statuses: BTreeMap<Id, Value>,
    ) {
        let api = &leader.runtime.api;
        let mut calls = Vec::new();
        for (id, status) in statuses {
            if self.unfinished.contains(&id) {
                continue;
            }
            if calls.len() == WRITES_PER_PLAN {
                objects.touch(&id);
                continue;
            }
            // Other controllers write to the same status.
            let version = objects
                .get(&id)
                .map(|object| &object.metadata.resource_version);
            let patch = json!({"metadata": {"resourceVersion": version}, "status": status});
            calls.push(async move {
                let of = collection(id.of);
                let written = api.merge_status(of, &id.namespace, &id.name, &patch).await;
                (id, written)
            });
        }
        let mut results = stream::iter(calls).buffer_unordered(CONCURRENCY);
        while let Some((id, written)) = results.next().await {
            match written {
                Ok(object) => objects.apply(id.of, object),
                // The watch brings the newer object, or its deletion.
                Err(error) if error.is(409) || error.is(404) => {}
                Err(error) => drop(self.fail(leader, objects, &id, &error)),
            }
        }
    }

    async fn write_finalizers(
        &mut self,
        leader: &Leader,
        objects: &Objects,
        all: BTreeMap<Id, Vec<String>>,
    ) {
        let api = &leader.runtime.api;
        for (id, finalizers) in all {
            if self.unfinished.contains(&id) {
                continue;
            }
            let version = objects.get(&id).map(|it| &it.metadata.resource_version);
            let patch = json!({"metadata": {"resourceVersion": version, "finalizers": finalizers}});
            let written = api
                .merge(collection(id.of), &id.namespace, &id.name, &patch)
                .await;
            // The watch brings the newer object, or its deletion.
            if let Err(error) = written
                && !error.is(409)
                && !error.is(404)
            {
                self.fail(leader, objects, &id, &error);
            }
        }
    }

    /// Reports each failure once, as an Event of the MeshGatewayInstance if it is about that one's
    /// objects. Returns the message.
    fn fail(&mut self, leader: &Leader, objects: &Objects, id: &Id, error: &ApiError) -> String {
        let message = format!("cannot write the {id}: {error}");
        self.unfinished.insert(id.clone());
        let before = self.errors.insert(id.clone(), message.clone());
        self.has_new_failure |= before.is_none();
        let instance = objects.get(&id.with_type(Type::Instance));
        match instance.filter(|_| matches!(id.of, Type::Service | Type::Deployment)) {
            _ if before.as_ref() == Some(&message) => {}
            Some(object) => {
                let reference = Reference::of(collection(Type::Instance), &object.metadata);
                leader.events.warn(&reference, "FailedToDeploy", &message);
            }
            None => tracing::warn!("{message}"),
        }
        message
    }
}
