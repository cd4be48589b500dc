//! Deploys MeshGatewayInstances and serves Gateway API. It makes the cluster follow the plans of
//! `ikada-k8s-gateway`.

use crate::{
    api::{ApiError, Collection},
    guard::{Guard, Record},
    leader::Leader,
    object::Reference,
    takeover,
    watch::{self, Update, Watch},
};
use futures::StreamExt;
use ikada_api_types::kubernetes::Refused;
use ikada_k8s_gateway::{Id, Input, Objects, Plan, Type, plan};
use ikada_k8s_resources::{Metadata, SECRET_TYPE};
use ikada_model::{Json, Kind};
use ikada_net::backoff::Backoff;
use ikada_world::ChangeSet;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// Changes within this time share one plan.
const BATCH: Duration = Duration::from_millis(100);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
pub const DISABLED: &str = "this MeshGatewayInstance has no effect until you set the chart's \
                            gateways.enabled, or runtime.kubernetes.deployGateways on VMs";

/// Two watches follow Secrets, so one has a kind of its own. Only the plural is sent to the API
/// server.
fn collection(of: Type) -> Collection {
    let (api_version, kind, plural) = of.names();
    Collection::new(
        api_version,
        if of == Type::Certificate {
            "Secret of type kubernetes.io/tls"
        } else {
            kind
        },
        plural,
    )
}

fn watch_of(of: Type, system_namespace: &str) -> Watch {
    let (namespace, fields) = match of {
        Type::Certificate => ("", "type=kubernetes.io/tls".to_owned()),
        Type::MeshSecret => (system_namespace, format!("type={SECRET_TYPE}")),
        Type::MeshRoute => (system_namespace, String::new()),
        _ => ("", String::new()),
    };
    Watch {
        collection: collection(of),
        namespace: namespace.to_owned(),
        fields,
    }
}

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

/// Whether a change of the store can change a plan.
fn affects_plan(set: &ChangeSet) -> bool {
    let mut keys = set.policy.iter().filter_map(|change| change.key());
    keys.any(|key| matches!(key.kind, Kind::Mesh | Kind::MeshGateway))
}

/// What `ikadactl check` says about gateways.
#[derive(Clone, Default)]
pub struct Facts {
    pub failed_watches: BTreeMap<Type, String>,
    pub problems: BTreeMap<Id, Refused>,
}

#[derive(Default)]
struct Controller {
    objects: Objects,
    /// The cluster that each list came from, or `None` if it lacks the kind.
    lists: BTreeMap<Type, Option<String>>,
    /// What was last applied to each object, and the version that this gave it.
    applied: BTreeMap<Id, (Value, Version)>,
    /// The errors that were reported and have not ended.
    errors: BTreeSet<String>,
}

impl Controller {
    /// Returns whether a plan could differ now.
    fn observe(&mut self, of: Type, update: Update) -> bool {
        match update {
            Update::Listed { objects, cluster } => {
                self.objects.replace(of, objects.iter().map(Json::parsed));
                self.lists.insert(of, Some(cluster));
            }
            Update::Applied(object) => return self.objects.apply(of, object),
            Update::Deleted(object) => self.objects.remove(&Id::of(of, &object)),
            Update::Missing if self.lists.contains_key(&of) => return false,
            Update::Missing => drop(self.lists.insert(of, None)),
            Update::Failed(error) => {
                if self.errors.insert(error.clone()) {
                    tracing::warn!(
                        kind = collection(of).kind,
                        "a watch for gateways has failed: {error}"
                    );
                }
                return false;
            }
        }
        true
    }

    /// Returns `None` unless every list has come, and from the zone's own cluster.
    async fn plan(&mut self, leader: &Leader) -> Option<Plan> {
        let world = leader.runtime.store.world();
        let zone = leader.zone.clone();
        let injector = leader.runtime.injector()?;
        let known = Record::of(&world)?.uid;
        if self.lists.len() < Type::ALL.len()
            || self
                .lists
                .values()
                .flatten()
                .any(|cluster| *cluster != known)
        {
            return None;
        }
        let objects = std::mem::take(&mut self.objects);
        let planning = tokio::task::spawn_blocking(move || {
            let container = |mesh: &str, annotations: &BTreeMap<String, String>| {
                Ok(injector.proxy_container(mesh, annotations)?)
            };
            (
                plan(Input {
                    zone: &zone,
                    objects: &objects,
                    world: &world,
                    container: &container,
                    now: ikada_model::now(),
                }),
                objects,
            )
        });
        // After a panic the objects are lost, and an empty cluster must not be planned for.
        let (plan, objects) = planning.await.inspect_err(|_| self.lists.clear()).ok()?;
        self.objects = objects;
        Some(plan)
    }

    /// A takeover restarts no Pod unless its operator asks for that.
    fn stays_kumas(&self, leader: &Leader, id: &Id) -> bool {
        let deployment = self.objects.get(id).filter(|_| id.of == Type::Deployment);
        deployment.is_some_and(|deployment| {
            deployment.metadata.annotation(takeover::REPLACE_GATEWAY) != Some("true")
                && takeover::has_kumas_pods(leader, &id.namespace, &id.name)
        })
    }

    /// Writes what differs, and returns the failures. One object that is refused does not hold up
    /// the others.
    async fn carry_out(&mut self, leader: &Leader, plan: Plan) -> Vec<(Id, ApiError)> {
        let api = &leader.runtime.api;
        let mut failures = Vec::new();
        self.applied.retain(|id, _| plan.wanted.contains_key(id));
        for (id, wanted) in plan.wanted {
            if self.stays_kumas(leader, &id) {
                continue;
            }
            let stored = self
                .objects
                .get(&id)
                .map(|object| Version::of(&object.metadata));
            if self.applied.get(&id).is_some_and(|(object, version)| {
                *object == wanted && Some(version) == stored.as_ref()
            }) {
                continue;
            }
            match api
                .apply(collection(id.of), &id.namespace, &id.name, &wanted)
                .await
            {
                Ok(object) => {
                    self.applied
                        .insert(id.clone(), (wanted, Version::of(&Metadata::of(&object))));
                    self.objects.apply(id.of, object);
                }
                Err(error @ ApiError::Unreachable(_)) => return vec![(id, error)],
                Err(error) => failures.push((id, error)),
            }
        }
        for id in plan.deleted {
            match api.delete(collection(id.of), &id.namespace, &id.name).await {
                Ok(()) => self.objects.remove(&id),
                Err(error) => failures.push((id, error)),
            }
        }
        let patch = |(id, status): (Id, Value)| {
            // Other controllers have entries in the status of a route.
            let stored = self.objects.get(&id);
            let version = stored.map(|object| &object.metadata.resource_version);
            let patch = json!({"metadata": {"resourceVersion": version}, "status": status});
            (id, patch)
        };
        let patches: Vec<(Id, Value)> = plan.statuses.into_iter().map(patch).collect();
        let write = |(id, patch): (Id, Value)| async move {
            (
                api.merge_status(collection(id.of), &id.namespace, &id.name, &patch)
                    .await,
                id,
            )
        };
        for (written, id) in futures::stream::iter(patches)
            .map(write)
            .buffer_unordered(8)
            .collect::<Vec<_>>()
            .await
        {
            match written {
                Ok(object) => drop(self.objects.apply(id.of, object)),
                // The watch brings the newer object, or its deletion.
                Err(error) if error.is(409) || error.is(404) => {}
                Err(error) => failures.push((id, error)),
            }
        }
        failures
    }

    /// Reports each failure once, as an Event of the MeshGatewayInstance if it is about that one's
    /// objects.
    fn report(&mut self, leader: &Leader, failures: &[(Id, ApiError)]) {
        let mut errors = BTreeSet::new();
        for (id, error) in failures {
            let message = format!(
                "cannot write the {} {}/{}: {error}",
                collection(id.of).kind,
                id.namespace,
                id.name
            );
            let instance = self.objects.get(&id.with_type(Type::Instance));
            match instance.filter(|_| matches!(id.of, Type::Service | Type::Deployment)) {
                _ if self.errors.contains(&message) => {}
                Some(object) => {
                    let reference = Reference::of(collection(Type::Instance), &object.metadata);
                    leader.events.warn(&reference, "FailedToDeploy", &message);
                }
                None => tracing::warn!("{message}"),
            }
            errors.insert(message);
        }
        self.errors = errors;
    }
}

/// Gives each MeshGatewayInstance one Event. No webhook has warned of those that Kuma has left.
async fn warn_instances(leader: &Leader) {
    let of = collection(Type::Instance);
    let mut updates = watch::start(&leader.runtime.api, [Watch::all(of)]);
    let mut warned = BTreeSet::new();
    while let Some((_, update)) = updates.recv().await {
        leader.until(Guard::is_open).await;
        let objects = match update {
            Update::Listed { objects, .. } => objects.iter().map(Json::parsed).collect(),
            Update::Applied(object) => vec![object],
            Update::Deleted(object) => {
                warned.remove(&Metadata::of(&object).uid);
                continue;
            }
            Update::Missing | Update::Failed(_) => continue,
        };
        for metadata in objects
            .iter()
            .map(Metadata::of)
            .filter(|metadata| warned.insert(metadata.uid.clone()))
        {
            leader
                .events
                .warn(&Reference::of(of, &metadata), "GatewaysDisabled", DISABLED);
        }
    }
}

pub async fn run(leader: &Leader) {
    let runtime = &leader.runtime;
    if !runtime.deploys_gateways() {
        return warn_instances(leader).await;
    }
    let mut updates = watch::start(
        &runtime.api,
        Type::ALL.map(|of| watch_of(of, &leader.zone.system_namespace)),
    );
    let mut changes = runtime.store.subscribe();
    let mut controller = Controller::default();
    let mut due = None::<Instant>;
    let mut backoff = BACKOFF;
    loop {
        let is_changed = tokio::select! {
            update = updates.recv() => {
                let Some((from, update)) = update else { return };
                let of = Type::ALL.into_iter().find(|of| collection(*of) == from);
                of.is_some_and(|of| controller.observe(of, update))
            }
            set = changes.recv() => set.ok().is_none_or(|set| affects_plan(&set)),
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                leader.until(Guard::is_open).await;
                let mut is_done = false;
                if let Some(plan) = controller.plan(leader).await {
                    let failures = controller.carry_out(leader, plan).await;
                    controller.report(leader, &failures);
                    is_done = failures.is_empty();
                }
                if is_done {
                    due = None;
                    backoff.reset();
                } else {
                    due = Some(Instant::now() + backoff.next_delay());
                }
                false
            }
        };
        if is_changed {
            let soon = Instant::now() + BATCH;
            due = Some(due.map_or(soon, |due| due.min(soon)));
        }
    }
}
