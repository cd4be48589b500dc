//! Controllers that run on the leader and maintain derived resources, such as MeshServices, virtual
//! IPs and host names.
//!
//! Each controller is a function from the `World` to operations. The loop here runs it when its
//! inputs change or its deadline passes.

pub mod certificates;
mod collectors;
mod cross_mesh;
mod derived;
mod display_names;
mod effort;
mod hostnames;
mod identities;
mod ingresses;
mod kubernetes;
mod legacy;
mod legacy_vips;
mod mesh_services;
mod multi_zone;
pub mod service_insights;
mod settle;
mod stages;
mod synced_services;
mod vips;
mod workloads;
pub mod zone_trusts;

pub use ingresses::{plan_ingresses, run_ingresses};
pub use settle::settle;

use derived::Derived;
use ikada_metrics::{Component, Metrics};
use ikada_model::{Dataplane, Key, Kind, Mesh, Resource, Timestamp, mesh::MeshServicesMode, now};
use ikada_net::backoff::Backoff;
use ikada_policy::{
    budget::{self, Limits},
    gateway::cross_mesh::is_offered,
};
use ikada_world::{Change, ChangeSet, Command, Op, ProposeError, Put, Replicator, World};
use legacy_vips::LegacyVips;
use mesh_services::{Plan, custom_selectors::CustomSelectors};
use stages::{Problems, Stage};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;
use vips::Allocator;

/// How often a mesh whose services lack virtual IPs looks for addresses that have become free.
const VIP_RETRY: Duration = Duration::from_secs(10);
/// The search for such addresses reads all services, so it runs at most this often.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// Changes within this time after a plan are worked on together. One that comes alone does not
/// wait.
const GATHER: Duration = Duration::from_millis(20);
/// A plan of a whole mesh costs as much as that is large. The next one waits for so many times as
/// long as the last one took, ...
const SHARE: u32 = 9;
/// ... but no longer than this.
const LONGEST_GATHER: Duration = Duration::from_secs(2);
/// Operations in one command.
const CHUNK: usize = 500;
/// Wait after a write that was not accepted; doubled with every further one up to
/// [`LONGEST_RETRY`].
const RETRY: Duration = Duration::from_millis(200);
const LONGEST_RETRY: Duration = Duration::from_secs(10);
/// Longest wait before a mesh that exceeded its budget is planned again.
const LONGEST_BACKOFF: Duration = Duration::from_secs(10);
/// Longest sleep without changes.
const LONGEST_SLEEP: Duration = Duration::from_secs(10);

/// Settings of what is derived from services.
#[derive(Clone, Debug)]
pub struct ServiceOptions {
    /// Own zone.
    pub zone: String,
    /// How long an empty MeshService stays.
    pub grace: Duration,
    /// MeshServices are made of the label `kuma.io/workload`, not of the tags of inbounds.
    pub by_workload: bool,
    /// CIDR of MeshServices' virtual IPs.
    pub cidr: String,
    /// CIDR of MeshExternalServices' virtual IPs.
    pub external_cidr: String,
    /// CIDR of MeshMultiZoneServices' virtual IPs.
    pub multi_zone_cidr: String,
    /// CIDR of legacy services' virtual IPs; `None` = they have none.
    pub legacy_cidr: Option<String>,
    /// `dnsServer.serviceVipEnabled`.
    pub service_vips: bool,
    /// `dnsServer.domain`.
    pub dns_domain: String,
}

/// The defaults of the settings.
impl Default for ServiceOptions {
    fn default() -> Self {
        ServiceOptions {
            zone: "default".into(),
            grace: Duration::from_secs(3600),
            by_workload: false,
            cidr: "241.0.0.0/8".into(),
            external_cidr: "242.0.0.0/8".into(),
            multi_zone_cidr: "243.0.0.0/8".into(),
            legacy_cidr: Some("240.0.0.0/4".into()),
            service_vips: true,
            dns_domain: "mesh".into(),
        }
    }
}

/// An insight says something else of what is read here. What it counts all the time (responses, for
/// one) is no news.
fn is_news(change: &Change) -> bool {
    fn facts(r: &Option<Arc<Resource>>) -> Option<mesh_services::ProxyFacts<'_>> {
        r.as_deref().map(mesh_services::proxy_facts)
    }
    facts(&change.before) != facts(&change.after)
}

/// Whether a change gives a service other generated host names.
fn renames(change: &Change) -> bool {
    let [before, after] = [&change.before, &change.after]
        .map(|side| side.as_ref().map(|r| r.status.parsed()).unwrap_or_default());
    cross_mesh::generated_hosts(&before).ne(cross_mesh::generated_hosts(&after))
}

/// What of a mesh has to be looked at for its MeshServices and legacy services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Touched {
    /// These services.
    Services(BTreeSet<String>),
    /// Everything.
    Whole,
}

/// What of a mesh has to be looked at.
#[derive(Clone, Debug, Default)]
struct Work {
    services: Option<Touched>,
    derived: Option<derived::Touched>,
}

impl Work {
    const WHOLE: Work = Work {
        services: Some(Touched::Whole),
        derived: Some(derived::Touched::Whole),
    };
}

/// What has to be looked at, by mesh.
#[derive(Default)]
struct Dirty {
    meshes: BTreeMap<Arc<str>, Work>,
    /// Everything of all meshes.
    all: bool,
}

impl Dirty {
    fn is_empty(&self) -> bool {
        self.meshes.is_empty() && !self.all
    }
    fn fell_behind(&mut self, missed: u64, metrics: &Metrics) {
        metrics.components.missed(missed);
        self.all = true;
    }
    fn whole(&mut self, mesh: Arc<str>) {
        self.meshes.insert(mesh, Work::WHOLE);
    }
    fn all_services(&mut self, mesh: &Arc<str>) {
        self.meshes.entry(mesh.clone()).or_default().services = Some(Touched::Whole);
    }
    fn services(&mut self, mesh: &Arc<str>, of: impl IntoIterator<Item = String>) {
        let work = self.meshes.entry(mesh.clone()).or_default();
        if let Touched::Services(services) = work
            .services
            .get_or_insert(Touched::Services(BTreeSet::new()))
        {
            services.extend(of);
        }
    }
    fn resource(&mut self, key: Key) {
        let work = self.meshes.entry(key.mesh.clone()).or_default();
        if let derived::Touched::Resources(resources) = work.derived.get_or_insert_default() {
            resources.insert(key);
        }
    }
    /// `world`: with these changes, or later.
    fn touched(&mut self, changes: &ChangeSet, world: &World) {
        let services = |dataplane: Option<&Arc<Resource>>| {
            let mut all = dataplane
                .and_then(|r| r.view::<Dataplane>())
                .map(Dataplane::services)
                .unwrap_or_default();
            all.extend(
                dataplane
                    .into_iter()
                    .flat_map(|r| kubernetes::selecting(world, r)),
            );
            let of_v3 = dataplane.filter(|r| world.is_v3(r.mesh()));
            all.extend(
                of_v3
                    .and_then(|r| workloads::workload_of(r))
                    .map(str::to_owned),
            );
            all
        };
        let insights = changes
            .status
            .iter()
            .filter(|c| c.key().is_some_and(|k| k.kind == Kind::DataplaneInsight));
        changes
            .policy
            .iter()
            .chain(insights)
            .filter_map(derived::concerned)
            .for_each(|key| self.resource(key));
        let has_cross_mesh = std::cell::LazyCell::new(|| cross_mesh::exists(world));
        for change in changes.policy.iter().chain(&changes.status) {
            let Some(key) = change.key() else { continue };
            // An import brings virtual IPs that the allocators do not know.
            self.all |= key.kind == Kind::Config && &*key.name == ikada_admission::import::MARKER;
            if change
                .after
                .as_ref()
                .is_some_and(|stored| display_names::is_missing(world, &stored.key))
            {
                self.all_services(&key.mesh);
            }
            // The service may take a name back from a gateway of another mesh.
            if key.kind.descriptor().is_destination() && *has_cross_mesh && renames(change) {
                self.all_services(&key.mesh);
            }
            match key.kind {
                Kind::ZoneIngress | Kind::ExternalService => {
                    ikada_envoy::changed_offers(change)
                        .into_iter()
                        .for_each(|(mesh, service)| {
                            self.services(&mesh.into(), [service.to_owned()])
                        });
                }
                Kind::MeshGateway
                    if change
                        .before
                        .iter()
                        .chain(&change.after)
                        .any(|gateway| is_offered(gateway)) =>
                {
                    world
                        .list(Kind::Mesh)
                        .for_each(|mesh| self.all_services(&mesh.key.name));
                }
                // The record of an external CA's root belongs to its identity.
                Kind::Config => {
                    let owners = change
                        .after
                        .iter()
                        .filter_map(|record| record.owner.as_ref());
                    owners
                        .filter(|owner| owner.kind == Kind::MeshIdentity)
                        .for_each(|identity| self.whole(identity.mesh.clone()));
                }
                Kind::VirtualOutbound => self.all_services(&key.mesh),
                k if !mesh_services::is_input(k) => {}
                Kind::Mesh if change.before.is_some() && change.after.is_some() => {
                    self.all_services(&key.name)
                }
                Kind::Mesh => self.whole(key.name.clone()),
                Kind::HostnameGenerator => self.all = true,
                Kind::MeshIdentity | Kind::MeshTrust => self.whole(key.mesh.clone()),
                Kind::Secret if identities::has_ca(world, key) => self.whole(key.mesh.clone()),
                Kind::Secret => {}
                Kind::Dataplane => self.services(
                    &key.mesh,
                    services(change.before.as_ref())
                        .into_iter()
                        .chain(services(change.after.as_ref())),
                ),
                Kind::DataplaneInsight if !is_news(change) => {}
                // One without a Dataplane says nothing: when that comes, it is a change itself.
                Kind::DataplaneInsight => self.services(
                    &key.mesh,
                    services(world.find(Kind::Dataplane, &key.mesh, &key.name)),
                ),
                _ => match (&change.before, &change.after) {
                    // Counts that the controller itself wrote.
                    (_, Some(after))
                        if after.spec.is_empty()
                            && world.get(key).is_none_or(|stored| !stored.spec.is_empty()) => {}
                    (Some(before), Some(after))
                        if mesh_services::scope::keeps_host_names(
                            world,
                            &before.labels,
                            &after.labels,
                        ) =>
                    {
                        self.services(&key.mesh, [key.name.to_string()])
                    }
                    // The plan that has created it has given out all host names. Identities publish
                    // their names only in a plan of the whole mesh.
                    (None, Some(after))
                        if changes.author.is_none()
                            && mesh_services::is_generated_here(after)
                            && world
                                .list_in(Kind::MeshIdentity, &key.mesh)
                                .next()
                                .is_none() =>
                    {
                        self.services(&key.mesh, [key.name.to_string()])
                    }
                    // Others may get or lose a host name by it.
                    _ => self.all_services(&key.mesh),
                },
            }
        }
    }
}

/// Writes in few commands: each is small enough for an entry. Operations of different services do
/// not depend on each other; the first failure ends it, and the next plan has what is left. What is
/// too large by itself will not be written by another attempt either: it is left out, and a text
/// for people about it goes to `notes`.
async fn write(
    store: &dyn Replicator,
    ops: Vec<Op>,
    notes: &mut Vec<String>,
) -> Result<(), ProposeError> {
    let mut todo: Vec<Vec<Op>> = ops.chunks(CHUNK).rev().map(<[Op]>::to_vec).collect();
    while let Some(mut ops) = todo.pop() {
        match store
            .propose(Command {
                id: store.new_id(),
                ops: ops.clone(),
            })
            .await
        {
            Ok(_) => {}
            Err(ProposeError::TooLarge { .. } | ProposeError::Unreadable(_)) if ops.len() > 1 => {
                let rest = ops.split_off(ops.len() / 2);
                todo.extend([rest, ops]);
            }
            Err(ProposeError::TooLarge { limit, .. }) => {
                for op in &ops {
                    let (Op::Put(Put { key, .. })
                    | Op::Status { key, .. }
                    | Op::Delete { key, .. }
                    | Op::Require { key, .. }) = op;
                    notes.push(format!(
                        "{key} is not updated: the new version exceeds {limit} bytes"
                    ));
                }
            }
            Err(ProposeError::Unreadable(why)) => notes.extend(
                ops.iter()
                    .map(|op| format!("{} is not updated: {why}", op.key())),
            ),
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// What plans remember from one to the next.
struct Memory {
    vips: Allocator,
    legacy: Option<LegacyVips>,
    derived: Derived,
    custom_selectors: CustomSelectors,
    identities: identities::Memory,
    problems: HashMap<Arc<str>, Problems>,
    /// The budget of a stage in an empty mesh.
    budget: Limits,
}

impl Memory {
    /// A range of addresses that cannot be used is the matter of its own kind alone; `faults` tells
    /// people of it.
    fn new(options: &ServiceOptions, faults: &mut Vec<String>) -> Memory {
        let ranges = [
            (Kind::MeshService, "ipam.meshService.cidr", &*options.cidr),
            (
                Kind::MeshExternalService,
                "ipam.meshExternalService.cidr",
                &*options.external_cidr,
            ),
            (
                Kind::MeshMultiZoneService,
                "ipam.meshMultiZoneService.cidr",
                &*options.multi_zone_cidr,
            ),
        ];
        let [vips, external, multi_zone] = vips::allocators(ranges, faults);
        let mut legacy = options.legacy_cidr.as_deref().and_then(|cidr| {
            LegacyVips::new(cidr, options.service_vips, &options.dns_domain)
                .map_err(|e| {
                    faults.push(format!(
                        "dnsServer.CIDR: {e}. Until this is fixed, legacy services get no virtual \
                         IPs"
                    ))
                })
                .ok()
        });
        if let Some(legacy) = &mut legacy {
            for other in [&vips, &external, &multi_zone] {
                legacy.exclude(other);
            }
        }

        Memory {
            vips,
            legacy,
            derived: Derived::new(external, multi_zone),
            custom_selectors: CustomSelectors::default(),
            identities: identities::Memory::default(),
            problems: HashMap::new(),
            budget: Limits::MESH,
        }
    }

    fn start_over(&mut self, world: &World) {
        for (kind, allocator) in self.allocators() {
            allocator.reserve(vips::stored(world, kind));
        }
        self.legacy.iter_mut().for_each(LegacyVips::start_over);
        self.derived.start_over();
        self.custom_selectors = CustomSelectors::default();
    }

    fn allocators(&mut self) -> impl Iterator<Item = (Kind, &mut Allocator)> {
        std::iter::once((Kind::MeshService, &mut self.vips)).chain(self.derived.allocators())
    }

    fn is_stopped(&self, mesh: &str) -> bool {
        self.problems.get(mesh).is_some_and(Problems::stop)
    }

    /// Everything that has to be written for one mesh, if only this part of it can have changed.
    /// The plan has all problems of the mesh.
    fn plan(&mut self, world: &World, mesh: &str, part: &Work, options: &ServiceOptions) -> Plan {
        // A stage that was stopped has missed changes.
        let part = if self.is_stopped(mesh) {
            Work::WHOLE
        } else {
            part.clone()
        };
        let mut plan = Plan::default();
        let mut problems = self.problems.remove(mesh).unwrap_or_default();
        let limits = stages::limits(world, mesh, self.budget);
        let resource = world.mesh(mesh);
        if let Some(touched) = &part.services {
            problems.run(Stage::MeshServices, limits, &mut plan, || {
                Some(self.plan_services(world, mesh, touched, options))
            });
            let is_legacy = |r: &&Arc<Resource>| {
                r.view::<Mesh>()
                    .is_none_or(|m| m.mesh_services.mode != MeshServicesMode::Exclusive)
            };
            problems.run(Stage::LegacyVips, limits, &mut plan, || {
                match self.legacy.as_mut().zip(resource.filter(is_legacy)) {
                    Some((legacy, resource)) => {
                        legacy.plan(world, resource, touched, &options.zone)
                    }
                    None => {
                        let unusable = options
                            .legacy_cidr
                            .as_ref()
                            .filter(|_| resource.is_some_and(|r| is_legacy(&r)));
                        let problems = Vec::from_iter(unusable.map(|cidr| {
                            legacy_vips::lack_of_vips(format!("{cidr:?} is not an IPv4 CIDR"))
                        }));
                        Some(Plan {
                            problems,
                            ..Plan::default()
                        })
                    }
                }
            });
            problems.run(Stage::ServiceInsight, limits, &mut plan, || {
                Some(Plan {
                    ops: legacy::plan_insight(world, resource?),
                    ..Plan::default()
                })
            });
        }
        if let Some(touched) = &part.derived {
            problems.run(Stage::Statuses, limits, &mut plan, || {
                let mut notes = Vec::new();
                let ops = self
                    .derived
                    .plan(world, mesh, touched, &options.zone, &mut notes);
                Some(Plan {
                    ops,
                    notes,
                    effort: std::mem::take(&mut self.derived.effort),
                    ..Plan::default()
                })
            });
        }
        if part.services == Some(Touched::Whole) {
            display_names::plan(world, mesh, &mut plan.ops);
        }
        plan.effort.exhaustions += self.vips.take_exhaustions();
        plan.problems = problems.list();
        self.problems
            .extend(resource.map(|resource| (resource.key.name.clone(), problems)));
        plan
    }

    fn plan_services(
        &mut self,
        world: &World,
        mesh: &str,
        part: &Touched,
        options: &ServiceOptions,
    ) -> Plan {
        let cx = mesh_services::Context {
            zone: &options.zone,
            now: now(),
            grace: options.grace,
            by_workload: options.by_workload,
            custom_selectors: self.custom_selectors.update(world, mesh, part, options),
        };
        let began = Instant::now();
        let mut plan = mesh_services::plan(world, mesh, part, &cx, &mut self.vips);
        plan.effort.add(Component::MeshServiceStatus, began);
        if let Some(mesh) = world
            .mesh(mesh)
            .and_then(|resource| Some((resource, resource.view::<Mesh>()?)))
        {
            budget::for_kind(Kind::MeshIdentity, || {
                identities::plan(
                    world,
                    mesh,
                    cx.zone,
                    (cx.now, Instant::now()),
                    &mut self.identities,
                    &mut plan,
                )
            });
        }
        plan
    }
}

/// Keeps MeshServices, and what clients of legacy services need, as they should be in all meshes,
/// while this node leads. A MeshIdentity gets no new CA until `is_store_complete`.
pub async fn run_services(
    store: Arc<dyn Replicator>,
    is_store_complete: impl Fn(&World) -> bool + Send,
    options: ServiceOptions,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
) {
    let mut bus = store.subscribe();
    let mut leads = store.leadership();
    let mut faults = Vec::new();
    let mut memory = Memory::new(&options, &mut faults);
    faults.iter().for_each(|fault| tracing::error!("{fault}"));
    // A grace period ends only if the clock has been steady for all of it.
    let is_clock_steady = |grace| store.clock_steady_for() >= grace;
    let mut was_clock_steady = false;
    let without_deletions = Arc::new(ServiceOptions {
        grace: Duration::MAX,
        ..options.clone()
    });
    let options = Arc::new(options);
    let mut reclaim_at = Instant::now();
    let mut gathered = tokio::time::Instant::now();
    let mut dirty = Dirty {
        all: true,
        ..Dirty::default()
    };
    let mut deadlines: HashMap<Arc<str>, Timestamp> = HashMap::new();
    let mut noted: BTreeSet<String> = BTreeSet::new();
    let mut backoff = Backoff::new(RETRY, LONGEST_RETRY);
    // A stopped mesh is not planned again before this time, so that its attempts do not delay the
    // others.
    let mut backoffs: HashMap<Arc<str>, Timestamp> = HashMap::new();
    loop {
        if stop.is_cancelled() {
            return;
        }
        // Another node may have led in between.
        dirty.all |= leads.has_changed().unwrap_or(false);
        if !*leads.borrow_and_update() {
            // What nobody takes from the bus stays in memory.
            drop(bus);
            tokio::select! {
                () = stop.cancelled() => return,
                changed = leads.changed() => if changed.is_err() { return },
            }
            bus = store.subscribe();
            dirty.all = true;
            continue;
        }
        if was_clock_steady != is_clock_steady(options.grace) {
            was_clock_steady = !was_clock_steady;
            deadlines.keys().for_each(|mesh| dirty.whole(mesh.clone()));
        }
        if dirty.is_empty() {
            let next = deadlines.values().min().map_or(LONGEST_SLEEP, |at| {
                Duration::from_nanos(u64::try_from(at.0 - now().0).unwrap_or(0)).min(LONGEST_SLEEP)
            });
            tokio::select! {
                () = stop.cancelled() => return,
                _ = leads.changed() => { dirty.all = true; continue }
                () = tokio::time::sleep(next) => {
                    let due = now();
                    deadlines.iter().filter(|(_, at)| **at <= due).for_each(|(mesh, _)| dirty.whole(mesh.clone()));
                    continue;
                }
                change = bus.recv() => match change {
                    Ok(c) => dirty.touched(&c, &store.world()),
                    Err(RecvError::Lagged(missed)) => dirty.fell_behind(missed, &metrics),
                    Err(RecvError::Closed) => return,
                },
            }
            if dirty.is_empty() {
                continue;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep_until(gathered) => {}
            }
        }
        loop {
            match bus.try_recv() {
                Ok(c) => dirty.touched(&c, &store.world()),
                Err(tokio::sync::broadcast::error::TryRecvError::Lagged(missed)) => {
                    dirty.fell_behind(missed, &metrics)
                }
                Err(_) => break,
            }
        }
        // Deadlines also pass while changes keep coming.
        let due = now();
        deadlines
            .extract_if(|_, at| *at <= due)
            .for_each(|(mesh, _)| dirty.whole(mesh));
        let world = store.world();
        if std::mem::take(&mut dirty.all) {
            memory.start_over(&world);
            world
                .list(Kind::Mesh)
                .for_each(|mesh| dirty.whole(mesh.key.name.clone()));
        }
        if reclaim_at <= Instant::now() {
            reclaim_at = Instant::now() + RECLAIM_INTERVAL;
            for (kind, allocator) in memory.allocators() {
                let stored = vips::stored(&world, kind).map(|(_, address)| address);
                allocator.reclaim(stored, Instant::now());
            }
        }
        let mut failed = Dirty::default();
        let mut took = Duration::ZERO;
        for (mesh, part) in std::mem::take(&mut dirty.meshes) {
            if let Some(until) = backoffs
                .remove(&mesh)
                .filter(|until| (now()..=identities::later(now(), LONGEST_BACKOFF)).contains(until))
            {
                backoffs.insert(mesh.clone(), until);
                deadlines.insert(mesh, until);
                continue;
            }
            let began = Instant::now();
            let of = mesh.clone();
            was_clock_steady &= is_clock_steady(options.grace);
            let given = if was_clock_steady {
                options.clone()
            } else {
                without_deletions.clone()
            };
            memory.identities.is_store_incomplete = !is_store_complete(&world);
            let planned_in = world.clone();
            let planned = tokio::task::spawn_blocking(move || {
                (memory.plan(&planned_in, &of, &part, &given), memory)
            })
            .await;
            let Ok((mut plan, back)) = planned else {
                tracing::error!(
                    mesh = &*mesh,
                    "planning the services of a mesh panicked; this is a defect, please report it \
                     with the log. Trying again"
                );
                memory = Memory::new(&options, &mut Vec::new());
                failed.all = true;
                break;
            };
            memory = back;
            if memory.is_stopped(&mesh) {
                backoffs.insert(
                    mesh.clone(),
                    identities::later(now(), (began.elapsed() * SHARE).min(LONGEST_BACKOFF)),
                );
            } else {
                took += began.elapsed();
            }
            plan.ops
                .extend(stages::report(&world, "services", &mesh, &plan.problems));
            if plan.effort.exhaustions > 0 {
                let retry = identities::later(now(), VIP_RETRY);
                plan.next = Some(plan.next.map_or(retry, |at| at.min(retry)));
            }
            plan.effort.report(&mesh, &metrics);
            metrics.derived(&mesh, memory.is_stopped(&mesh));
            let written = write(&*store, plan.ops, &mut plan.notes).await;
            for note in plan.notes {
                // Once per text: the same conflict is found with every change.
                if noted.len() < 10_000 && noted.insert(note.clone()) {
                    tracing::warn!(mesh = &*mesh, "{note}");
                }
            }
            match plan.next {
                Some(at) if plan.whole => drop(deadlines.insert(mesh.clone(), at)),
                Some(at) => drop(
                    deadlines
                        .entry(mesh.clone())
                        .and_modify(|known| *known = at.min(*known))
                        .or_insert(at),
                ),
                None if plan.whole => drop(deadlines.remove(&mesh)),
                None => {}
            }
            match written {
                Ok(()) => {}
                Err(ProposeError::Rejected(r)) => {
                    tracing::debug!(
                        mesh = &*mesh,
                        reason = %r,
                        "MeshServices changed meanwhile, planning again"
                    );
                    failed.whole(mesh);
                }
                Err(error) => {
                    tracing::warn!(mesh = &*mesh, %error, "cannot write MeshServices; retrying");
                    failed.whole(mesh);
                }
            }
        }
        gathered = tokio::time::Instant::now() + (took * SHARE).clamp(GATHER, LONGEST_GATHER);
        if failed.is_empty() {
            backoff.reset();
        } else {
            dirty = failed;
            tokio::select! {
                () = stop.cancelled() => return,
                () = backoff.wait() => {}
            }
        }
    }
}

#[cfg(test)]
mod isolation_tests;

#[cfg(test)]
mod testing;

#[cfg(test)]
mod tests;
