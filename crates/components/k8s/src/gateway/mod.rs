//! Deploys MeshGatewayInstances and serves Gateway API. It makes the cluster follow the plans of
//! `ikada-k8s-gateway`.

mod field_managers;
mod writes;

use crate::{
    api::Collection,
    guard::{Guard, Record},
    leader::Leader,
    object::Reference,
    watch::{self, Update, Watch},
};
use ikada_api_types::kubernetes::Refused;
use ikada_k8s_gateway::{Id, Input, Objects, Plan, Planner, TakeoverMode, Type};
use ikada_k8s_resources::{Metadata, SECRET_TYPE};
use ikada_model::{Json, Kind};
use ikada_net::backoff::Backoff;
use ikada_world::ChangeSet;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};
use writes::Writer;

/// At most this many waiting updates are read before a plan.
const UPDATES_PER_PLAN: usize = 1024;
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
        Type::MeshRoute | Type::MeshTcpRoute => (system_namespace, String::new()),
        _ => ("", String::new()),
    };
    Watch {
        collection: collection(of),
        namespace: namespace.to_owned(),
        fields,
    }
}

/// Whether a change of the store can change a plan. A new Dataplane may be a backend's sidecar.
fn affects_plan(set: &ChangeSet) -> bool {
    set.policy
        .iter()
        .any(|change| match change.key().map(|key| key.kind) {
            Some(Kind::Mesh | Kind::MeshGateway) => true,
            Some(Kind::Dataplane) => change.before.is_none(),
            Some(Kind::MeshService) => {
                let [before, after] = [&change.before, &change.after]
                    .map(|it| it.as_deref().is_some_and(ikada_k8s_gateway::has_address));
                before != after
            }
            _ => false,
        })
}

/// Returns why the store rejects generated objects. The control plane's own writes pass no webhook.
fn refusals(leader: &Leader) -> BTreeMap<Id, String> {
    let generated = [Type::MeshGateway, Type::MeshRoute, Type::MeshTcpRoute];
    let all = leader.refused.lock();
    let of_gateways = all.values().filter_map(|refused| {
        let object = &refused.object.as_ref()?.id;
        let id = Id {
            of: generated
                .into_iter()
                .find(|of| collection(*of) == object.collection)?,
            namespace: object.namespace.clone(),
            name: object.name.clone(),
        };
        let message = format!("the {id} is rejected: {}", refused.message);
        Some((id, message))
    });
    of_gateways.collect()
}

fn takeover_mode(leader: &Leader) -> TakeoverMode {
    let settings = &leader.runtime.settings;
    match &settings.takeover {
        None => TakeoverMode::Off,
        Some(takeover) if takeover.is_url(&settings.control_plane_url) => TakeoverMode::Reverse,
        Some(_) => TakeoverMode::Forward,
    }
}

/// What `ikadactl check` says about gateways.
#[derive(Clone, Default)]
pub struct Facts {
    pub failed_watches: BTreeMap<Type, String>,
    /// What the statuses of the objects report.
    problems: BTreeMap<Id, String>,
    failed_writes: BTreeMap<Id, String>,
}

impl Facts {
    pub fn problems(&self) -> Vec<Refused> {
        let all = self.problems.iter().chain(&self.failed_writes);
        all.map(|(id, reason)| Refused {
            kind: id.of.kind().to_owned(),
            namespace: id.namespace.clone(),
            name: id.name.clone(),
            reason: reason.clone(),
        })
        .collect()
    }
}

#[derive(Default)]
struct Controller {
    objects: Objects,
    planner: Planner,
    writer: Writer,
    /// The cluster that each list came from, or `None` if it lacks the kind.
    lists: BTreeMap<Type, Option<String>>,
    /// Something that a plan depends on has changed.
    is_outdated: bool,
    /// A member runs an older release. Nothing signals its upgrade, so plans are repeated.
    waits_for_members: bool,
    /// A plan has panicked, and taken the objects with it.
    is_lost: bool,
}

impl Controller {
    fn observe(&mut self, leader: &Leader, from: Collection, update: Update) {
        let Some(of) = Type::ALL.into_iter().find(|of| collection(*of) == from) else {
            return;
        };
        if matches!(update, Update::Listed { .. } | Update::Missing) {
            leader.gateways.lock().failed_watches.remove(&of);
        }
        match update {
            Update::Listed { objects, cluster } => {
                self.objects.replace(of, objects.iter().map(Json::parsed));
                self.lists.insert(of, Some(cluster));
                self.is_outdated = true;
            }
            Update::Applied(object) => self.objects.apply(of, object),
            Update::Deleted(object) => {
                let id = Id::of(of, &object);
                self.objects.remove(&id);
                self.writer.forget(&id);
            }
            Update::Missing if self.lists.contains_key(&of) => {}
            Update::Missing => {
                self.lists.insert(of, None);
                self.is_outdated = true;
            }
            Update::Failed(error) => {
                let message = format!("{}, for gateways: {error}", from.kind);
                let before = leader
                    .gateways
                    .lock()
                    .failed_watches
                    .insert(of, message.clone());
                if before != Some(message) {
                    tracing::warn!(kind = from.kind, "a watch for gateways has failed: {error}");
                }
            }
        }
    }

    /// Returns `None` unless every list has come, and from the zone's own cluster.
    async fn plan(&mut self, leader: &Leader) -> Option<Plan> {
        let world = leader.runtime.store.world();
        let members = leader.runtime.store.member_capabilities().common();
        self.waits_for_members = !members.missing().is_empty();
        let zone = leader.zone.clone();
        let takeover = takeover_mode(leader);
        let injector = leader.runtime.injector()?;
        let known = Record::of(&world)?.uid;
        let is_own = self
            .lists
            .values()
            .flatten()
            .all(|cluster| *cluster == known);
        if self.lists.len() < Type::ALL.len() || !is_own {
            return None;
        }
        let objects = std::mem::take(&mut self.objects);
        let mut planner = std::mem::take(&mut self.planner);
        let planning = tokio::task::spawn_blocking(move || {
            let container = |mesh: &str, annotations: &BTreeMap<String, String>| {
                Ok(injector.proxy_container(mesh, annotations)?)
            };
            let plan = planner.plan(Input {
                zone: &zone,
                objects: &objects,
                world: &world,
                members: &members,
                container: &container,
                takeover,
                now: ikada_model::now(),
            });
            (plan, planner, objects)
        });
        let (plan, planner, objects) = planning.await.inspect_err(|_| self.is_lost = true).ok()?;
        self.planner = planner;
        self.objects = objects;
        Some(plan)
    }

    async fn carry_out(&mut self, leader: &Leader, mut plan: Plan) {
        let problems = std::mem::take(&mut plan.problems);
        self.writer.carry_out(leader, &mut self.objects, plan).await;
        let mut facts = leader.gateways.lock();
        facts.failed_writes.clone_from(self.writer.errors());
        for (id, problem) in problems {
            match problem {
                Some(problem) => facts.problems.insert(id, problem),
                None => facts.problems.remove(&id),
            };
        }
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
    let mut backoff = BACKOFF;
    loop {
        follow(leader).await;
        let message = "the controller of gateways has failed, and lists the cluster again";
        tracing::error!("{message}");
        *leader.gateways.lock() = Facts {
            failed_watches: BTreeMap::from([(Type::Gateway, message.to_owned())]),
            ..Facts::default()
        };
        backoff.wait().await;
        leader.refused_changed.notify_one();
    }
}

/// Returns if it has lost what it knew of the cluster.
async fn follow(leader: &Leader) {
    let runtime = &leader.runtime;
    let mut updates = watch::start(
        &runtime.api,
        Type::ALL.map(|of| watch_of(of, &leader.zone.system_namespace)),
    );
    let mut changes = runtime.store.subscribe();
    let mut controller = Controller::default();
    let mut retry_at = None::<Instant>;
    let mut backoff = BACKOFF;
    // Planning takes at most half of a core, however often the cluster changes.
    let mut rested_at = Instant::now();
    let mut could_plan = false;
    while !controller.is_lost {
        if could_plan && !controller.is_outdated {
            controller.is_outdated = controller.planner.is_outdated(&controller.objects);
        }
        tokio::select! {
            update = updates.recv() => {
                let Some((from, update)) = update else { return };
                controller.observe(leader, from, update);
            }
            set = changes.recv() => {
                controller.is_outdated |= set.ok().is_none_or(|set| affects_plan(&set));
            }
            () = leader.refused_changed.notified() => {
                controller.objects.set_refusals(refusals(leader));
            }
            () = sleep_until(retry_at.unwrap_or(rested_at)), if retry_at.is_some() => {
                retry_at = None;
                controller.writer.retry(&mut controller.objects);
                controller.is_outdated = true;
            }
            () = sleep_until(rested_at), if controller.is_outdated => {
                leader.until(Guard::is_open).await;
                let waiting = std::iter::from_fn(|| updates.try_recv().ok());
                for (from, update) in waiting.take(UPDATES_PER_PLAN) {
                    controller.observe(leader, from, update);
                }
                // The plan reads the store after all changes that still wait.
                changes = changes.resubscribe();
                controller.is_outdated = false;
                let began = Instant::now();
                let plan = controller.plan(leader).await;
                rested_at = Instant::now() + began.elapsed();
                could_plan = plan.is_some();
                match plan {
                    Some(plan) => controller.carry_out(leader, plan).await,
                    // This drops the changes that do not matter, so that they do not pile up.
                    None => _ = controller.planner.is_outdated(&controller.objects),
                }
                let is_done =
                    could_plan && controller.writer.is_done() && !controller.waits_for_members;
                // An object that always fails must not delay the retry of another.
                if controller.writer.take_new_failure() || is_done {
                    retry_at = None;
                    backoff.reset();
                }
                if !is_done && retry_at.is_none() {
                    retry_at = Some(Instant::now() + backoff.next_delay());
                }
            }
        }
    }
}
