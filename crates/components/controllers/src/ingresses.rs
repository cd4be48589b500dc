//! `availableServices` of this zone's ZoneIngresses: which legacy services other zones find here.
//! The same writes publish their [`tunnel`](tunnel_ends).

use super::{
    leader::{LONGEST_GATHER, RETRY, gather_time},
    stages::{self, Stage},
    tunnel_ends,
    writing::write,
};
use ikada_config::ZoneProxies;
use ikada_model::{
    Dataplane, Json, Kind, Mesh, Resource, Tags,
    kinds::{
        external_service::ExternalService,
        zone_ingress::{AvailableService, LAST_RESORT_SUFFIX, TunnelEnd, ZoneIngress},
    },
    labels::{self, TAG_SERVICE},
    mesh::MeshServicesMode,
};
use ikada_policy::{
    budget::{self, Limits},
    derived::{Problem, SYNCED_RECORD_BYTES},
    gateway::cross_mesh,
};
use ikada_world::{Change, ChangeSet, Op, Put, Replicator, World};
use ikada_zone_state::sync::tunnels::changes_revocations;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

/// The bytes of `availableServices` in all ingresses of this zone together.
const MAX_TOTAL_BYTES: usize = 256 << 20;

/// The problems of each mesh that has any.
type Problems = BTreeMap<String, Vec<Problem>>;

/// Instances by their tags, kept in step by what differs between two worlds.
struct Offers {
    zone: String,
    tag_filters: Vec<String>,
    counted: World,
    instances: BTreeMap<OfferKey, u32>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OfferKey {
    is_external: bool,
    mesh: Arc<str>,
    tags: Tags,
    is_last_resort: bool,
}

/// What has to be written.
#[derive(Default)]
struct Update {
    ops: Vec<Op>,
    /// More differs than numbers of instances.
    is_urgent: bool,
    problems: Problems,
}

impl Offers {
    fn new(zone: &str, tag_filters: &[String]) -> Offers {
        Offers {
            zone: zone.to_owned(),
            tag_filters: tag_filters.to_vec(),
            counted: World::empty(),
            instances: BTreeMap::new(),
        }
    }

    fn count(&mut self, resource: &Resource, by: i32) {
        let inbounds = resource
            .view::<Dataplane>()
            .into_iter()
            .flat_map(|dp| &dp.networking.inbound)
            // Kuma lists a Pod without a Service too.
            .filter(|i| !i.is_placeholder() || resource.kubernetes_uid().is_some())
            .filter(|i| i.is_endpoint(&resource.labels));
        let external = resource
            .view::<ExternalService>()
            .filter(|s| s.tags.get(labels::ZONE) == Some(&self.zone));
        let is_told = |key: &str| {
            self.tag_filters.is_empty()
                || [TAG_SERVICE, labels::ZONE, labels::TAG_PROTOCOL].contains(&key)
                || self.tag_filters.iter().any(|f| key.starts_with(f))
        };
        for (tags, is_last_resort) in inbounds
            .map(|i| (&i.tags, !i.is_healthy()))
            .chain(external.map(|s| (&s.tags, false)))
            .filter(|(tags, _)| tags.contains_key(TAG_SERVICE))
        {
            let told = tags
                .iter()
                .filter(|(key, _)| is_told(key))
                .map(|(k, v)| (k.clone(), v.clone()))
                .collect();
            let key = OfferKey {
                is_external: external.is_some(),
                mesh: resource.key.mesh.clone(),
                tags: told,
                is_last_resort,
            };
            let instances = self
                .instances
                .remove(&key)
                .unwrap_or(0)
                .saturating_add_signed(by);
            if instances > 0 {
                self.instances.insert(key, instances);
            }
        }
    }

    fn services(&mut self, world: &World) -> Vec<AvailableService> {
        for change in world.changes_since(&self.counted).policy {
            change.before.iter().for_each(|r| self.count(r, -1));
            change.after.iter().for_each(|r| self.count(r, 1));
        }
        self.counted = world.clone();
        let meshes = world
            .list(Kind::Mesh)
            .filter_map(|r| Some((r.name(), r.view::<Mesh>()?)));
        let legacy: BTreeMap<&str, &Mesh> = meshes
            .filter(|(_, mesh)| mesh.mesh_services.mode != MeshServicesMode::Exclusive)
            .collect();
        let offered = self.instances.iter().filter(|(key, _)| {
            legacy
                .get(&*key.mesh)
                .is_some_and(|m| !key.is_external || m.routing.zone_egress)
        });
        offered
            .map(|(key, n)| AvailableService {
                tags: key.tags.clone(),
                instances: *n,
                mesh: key.mesh.to_string(),
                external_service: key.is_external,
                is_last_resort: key.is_last_resort,
            })
            .collect()
    }

    fn plan(&mut self, world: &World) -> Update {
        let all = world
            .list(Kind::ZoneIngress)
            .filter_map(|r| Some((r, r.view::<ZoneIngress>()?)));
        let own: Vec<_> = all
            .filter(|(r, spec)| {
                !spec.is_remote(&self.zone) && r.label(labels::ORIGIN) != Some("global")
            })
            .collect();
        let mut update = Update::default();
        let Some(largest) = own
            .iter()
            .map(|(_, spec)| &spec.available_services)
            .max_by_key(|services| services.len())
        else {
            self.forget();
            return update;
        };
        let mut wanted = self.services(world);
        wanted.extend(cross_mesh_listeners(world, largest, &mut update.problems));
        let wanted = fit(
            wanted,
            largest,
            SYNCED_RECORD_BYTES.min(MAX_TOTAL_BYTES / own.len()),
            &mut update.problems,
        );

        let mut ends = tunnel_ends::wanted(world, &self.zone, &own);
        for (resource, spec) in own {
            let end = ends.remove(resource.name());
            if spec.available_services == wanted && spec.tunnel == end {
                continue;
            }
            let [before, after] = [&spec.available_services, &wanted]
                .map(|all| all.iter().map(|s| (&s.mesh, &s.tags, s.is_last_resort)));
            update.is_urgent |= before.ne(after) || spec.tunnel != end;
            update.ops.push(updated(resource, &wanted, end.as_ref()));
        }
        update
    }

    fn forget(&mut self) {
        self.counted = World::empty();
        self.instances.clear();
    }
}

/// The listeners that this zone's gateways offer to other meshes. A mesh that exceeds its budget
/// keeps those that are `published`.
fn cross_mesh_listeners(
    world: &World,
    published: &[AvailableService],
    problems: &mut Problems,
) -> Vec<AvailableService> {
    let meshes: BTreeSet<&str> = world
        .list(Kind::MeshGateway)
        .filter(|gateway| cross_mesh::is_offered(gateway))
        .map(|g| g.mesh())
        .collect();
    let of_mesh = |mesh: &str| {
        let steps_to_select = world
            .list_in(Kind::MeshGateway, mesh)
            .map(|gateway| 1 + gateway.spec.text().len() / 32)
            .sum();
        let mut instances: BTreeMap<Tags, u32> = BTreeMap::new();
        for dataplane in world.list_in(Kind::Dataplane, mesh).filter(|r| {
            r.view::<Dataplane>()
                .is_some_and(Dataplane::is_builtin_gateway)
        }) {
            budget::steps(steps_to_select);
            for mut listener in cross_mesh::listeners_of(world, dataplane) {
                budget::bytes(1024 + budget::weight_of_tags(&listener.tags));
                listener
                    .tags
                    .insert(labels::MESH.to_owned(), mesh.to_owned());
                *instances.entry(listener.tags).or_default() += 1;
            }
        }
        instances
            .into_iter()
            .map(|(tags, instances)| AvailableService {
                tags,
                instances,
                mesh: mesh.to_owned(),
                external_service: false,
                is_last_resort: false,
            })
            .collect()
    };
    let within_budget = |mesh: &str| -> Vec<AvailableService> {
        let found = Stage::IngressServices.within(Limits::MESH, || {
            budget::for_kind(Kind::MeshGateway, || of_mesh(mesh))
        });
        let found = found.unwrap_or_else(|problem| {
            problems.entry(mesh.to_owned()).or_default().push(problem);
            published
                .iter()
                .filter(|service| service.mesh == mesh && service.tags.contains_key(labels::MESH))
                .cloned()
                .collect()
        });
        // What no ingress has room for is not held while the other meshes are counted.
        fit(found, published, SYNCED_RECORD_BYTES, problems)
    };
    meshes.into_iter().flat_map(within_budget).collect()
}

fn item(service: &AvailableService) -> Value {
    let mut item =
        json!({"tags": service.tags, "instances": service.instances, "mesh": service.mesh});
    if service.is_last_resort {
        item["mesh"] = format!("{}{LAST_RESORT_SUFFIX}", service.mesh).into();
    }
    if service.external_service {
        item["externalService"] = true.into();
    }
    item
}

/// The services that fit into `room` bytes. Kuma's protocol has one resource for all meshes, so
/// they share it: each gets an equal part, and what smaller ones leave. A mesh that needs more
/// keeps what is `published` first.
fn fit(
    services: Vec<AvailableService>,
    published: &[AvailableService],
    mut room: usize,
    problems: &mut Problems,
) -> Vec<AvailableService> {
    // JSON has at most six bytes for one.
    let at_most = |service: &AvailableService| {
        128 + service.mesh.len()
            + 6 * service
                .tags
                .iter()
                .map(|(k, v)| 1 + k.len() + v.len())
                .sum::<usize>()
    };
    if services.iter().map(at_most).sum::<usize>() <= room {
        return services;
    }
    let sizes: Vec<usize> = services
        .iter()
        .map(|service| item(service).to_string().len() + 1)
        .collect();
    let published: BTreeSet<(&str, &Tags)> = published
        .iter()
        .map(|service| (service.mesh.as_str(), &service.tags))
        .collect();
    let mut by_mesh: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    services
        .iter()
        .enumerate()
        .for_each(|(at, service)| by_mesh.entry(&service.mesh).or_default().push(at));
    let mut by_mesh = Vec::from_iter(by_mesh);
    by_mesh.sort_by_cached_key(|(_, all)| all.iter().map(|at| sizes[*at]).sum::<usize>());
    let mut is_kept = vec![false; services.len()];
    for (meshes_left, (mesh, mut all)) in (1..=by_mesh.len()).rev().zip(by_mesh) {
        all.sort_by_cached_key(|at| !published.contains(&(mesh, &services[*at].tags)));
        let share = room / meshes_left;
        let mut used = 0;
        for at in &all {
            is_kept[*at] = used + sizes[*at] <= share;
            used += if is_kept[*at] { sizes[*at] } else { 0 };
        }
        room -= used;
        if all.iter().any(|at| !is_kept[*at]) {
            let problem = Problem {
                message: "other zones do not learn of all its legacy services: their tags exceed \
                          the mesh's share of the ZoneIngress"
                    .to_owned(),
                fix: "Tell other zones fewer tags with experimental.ingressTagFilters, or use \
                      MeshServices."
                    .to_owned(),
                stops: true,
                lacks_vips: false,
            };
            let known = problems.entry(mesh.to_owned()).or_default();
            known.extend(Some(problem).filter(|problem| !known.contains(problem)));
        }
    }
    services
        .into_iter()
        .zip(is_kept)
        .filter_map(|(service, is_kept)| is_kept.then_some(service))
        .collect()
}

fn updated(ingress: &Resource, services: &[AvailableService], end: Option<&TunnelEnd>) -> Op {
    let mut spec = ingress.spec.parsed();
    if let Some(fields) = spec.as_object_mut() {
        fields.remove("availableServices");
        fields.extend((!services.is_empty()).then(|| {
            (
                "availableServices".to_owned(),
                services.iter().map(item).collect(),
            )
        }));
        fields.remove("tunnel");
        fields.extend(end.map(|end| ("tunnel".to_owned(), tunnel_ends::to_json(end))));
    }
    Op::Put(Put::replacing(ingress, Json::from_value(&spec)))
}

/// The writes that bring the ingresses of a zone up to date, as [`run_ingresses`] would make them.
pub fn plan_ingresses(world: &World, zone: &str) -> Vec<Op> {
    Offers::new(zone, &[]).plan(world).ops
}

async fn input_changed(bus: &mut Receiver<Arc<ChangeSet>>) {
    let is_input = |c: &Change| {
        c.key().is_some_and(|k| {
            matches!(
                k.kind,
                Kind::Dataplane
                    | Kind::ExternalService
                    | Kind::Mesh
                    | Kind::MeshGateway
                    | Kind::ZoneIngress
            )
        }) || changes_revocations(c)
    };
    let has_input = |changes: &ChangeSet| {
        changes.policy.iter().any(is_input)
            || changes.status.iter().any(tunnel_ends::changes_report)
    };
    loop {
        match bus.recv().await {
            Ok(changes) if !has_input(&changes) => {}
            Err(RecvError::Closed) => std::future::pending().await,
            _ => return,
        }
    }
}

/// Keeps `availableServices` as they should be while this node leads. Every update travels to all
/// zones, whole: so a service that comes or goes is written at once, as is a `tunnel`, and mere
/// numbers once per interval.
pub async fn run_ingresses(
    store: Arc<dyn Replicator>,
    zone: String,
    settings: ZoneProxies,
    stop: CancellationToken,
) {
    let mut offers = Offers::new(&zone, &settings.tag_filters);
    let mut leads = store.leadership();
    let mut numbers_due = Instant::now();
    let mut told = Vec::new();
    let run = async {
        loop {
            if !*leads.borrow() {
                offers.forget();
            }
            if leads.wait_for(|leads| *leads).await.is_err() {
                return;
            }
            let mut bus = store.subscribe();
            let began = Instant::now();
            let world = store.world();
            let mut planner =
                std::mem::replace(&mut offers, Offers::new(&zone, &settings.tag_filters));
            let planned =
                tokio::task::spawn_blocking(move || (planner.plan(&world), planner, world)).await;
            let Ok((mut update, planner, world)) = planned else {
                tracing::error!(
                    "planning the services of ingresses panicked; this is a defect, please report \
                     it with the log. Trying again"
                );
                sleep(LONGEST_GATHER).await;
                continue;
            };
            offers = planner;
            for mesh in world.list(Kind::Mesh).map(|mesh| mesh.name()) {
                let report = stages::report(
                    &world,
                    "ingresses",
                    mesh,
                    update.problems.get(mesh).map_or(&[], Vec::as_slice),
                );
                update.is_urgent |= report.is_some();
                update.ops.extend(report);
            }
            drop(world);
            let gather = gather_time(began.elapsed());
            let mut again = (!update.ops.is_empty()).then_some(numbers_due);
            if again.is_some_and(|due| update.is_urgent || due <= began) {
                let mut notes = Vec::new();
                again = write(&*store, update.ops, &mut notes)
                    .await
                    .is_err()
                    .then(|| Instant::now() + RETRY);
                numbers_due = began + settings.update_interval;
                for note in notes.iter().filter(|note| !told.contains(*note)) {
                    tracing::warn!(
                        "{note}. Tell other zones fewer tags with experimental.ingressTagFilters"
                    );
                }
                told = notes;
            }
            tokio::select! {
                () = input_changed(&mut bus) => sleep(gather).await,
                () = sleep_until(again.unwrap_or(began)), if again.is_some() => {}
            }
        }
    };
    stop.run_until_cancelled(run).await;
}

#[cfg(test)]
mod tests {
    use super::{
        super::testing::{apply, dataplane, put},
        *,
    };

    /// What the ingress offers after these writes, and whether that was urgent.
    fn after(offers: &mut Offers, world: &mut World, ops: Vec<Op>) -> (Value, bool) {
        *world = apply(world, ops);
        let update = offers.plan(world);
        assert_eq!(update.ops.len(), 1, "that of the other zone is left alone");
        *world = apply(world, update.ops);
        assert!(
            Offers::new("east", &offers.tag_filters)
                .plan(world)
                .ops
                .is_empty(),
            "a new leader finds the same"
        );
        (
            world
                .find(Kind::ZoneIngress, "", "own")
                .unwrap()
                .spec
                .value()["availableServices"]
                .clone(),
            update.is_urgent,
        )
    }

    #[test]
    fn a_mesh_with_large_tags_leaves_room_for_the_others() {
        let offers = &mut Offers::new("east", &[]);
        let world = &mut World::empty();
        let large = |n: usize| {
            let inbound = json!({
                "port": 1,
                "tags": {TAG_SERVICE: format!("s{n}"), "note": "n".repeat(100_000)},
            });
            put(
                Kind::Dataplane,
                "big",
                &n.to_string(),
                json!({"networking": {"inbound": [inbound]}}),
            )
        };
        let first = ["big", "m"]
            .map(|name| put(Kind::Mesh, "", name, json!({})))
            .into_iter()
            .chain([put(Kind::ZoneIngress, "", "own", json!({}))]);
        after(offers, world, first.chain([large(99)]).collect());
        let (offered, _) = after(
            offers,
            world,
            (0..30)
                .map(large)
                .chain([dataplane("a", "web", 1)])
                .collect(),
        );
        assert!(offered.to_string().len() <= SYNCED_RECORD_BYTES + 1);
        let has = |service: &str| {
            offered
                .as_array()
                .unwrap()
                .iter()
                .any(|offer| offer["tags"][TAG_SERVICE] == service)
        };
        assert!(
            has("web") && has("s99") && !has("s9"),
            "the other mesh and what was published come first"
        );
        assert_eq!(
            Vec::from_iter(offers.plan(world).problems.into_keys()),
            ["big"]
        );
    }

    #[test]
    fn a_last_resort_is_offered_in_a_form_that_kuma_ignores() {
        let inbound = json!({"port": 1, "state": "NotReady", "tags": {TAG_SERVICE: "web"}});
        let stopped = Put::new(
            ikada_model::Key::new(Kind::Dataplane, "m", "a"),
            Tags::from([(labels::NOT_READY.to_owned(), labels::BY_WATCH.to_owned())]),
            Json::from_value(&json!({"networking": {"inbound": [inbound]}})),
        );
        let ops = vec![
            put(Kind::Mesh, "", "m", json!({})),
            put(Kind::ZoneIngress, "", "own", json!({})),
            Op::Put(stopped),
        ];

        let (offered, _) = after(&mut Offers::new("east", &[]), &mut World::empty(), ops);

        let web = json!({"tags": {TAG_SERVICE: "web"}, "instances": 1, "mesh": "m:last-resort"});
        assert_eq!(offered, json!([web]));
    }

    #[test]
    fn an_ingress_offers_what_lives_in_its_zone() {
        let offers = &mut Offers::new("east", &["team".to_owned()]);
        let world = &mut World::empty();
        let external = |zone: &str| {
            put(
                Kind::ExternalService,
                "m",
                zone,
                json!({"tags": {TAG_SERVICE: "db", "kuma.io/zone": zone, "v": "1"}}),
            )
        };
        let ingress = |name, zone: &str| {
            put(
                Kind::ZoneIngress,
                "",
                name,
                json!({"zone": zone, "networking": {"port": 1}}),
            )
        };
        let mesh = |spec| put(Kind::Mesh, "", "m", spec);
        let web = |n: u32| json!({"tags": {TAG_SERVICE: "web"}, "instances": n, "mesh": "m"});
        let first = vec![
            mesh(json!({})),
            ingress("own", ""),
            ingress("other", "west"),
            external("east"),
            external("west"),
            dataplane("a", "web", 1),
        ];
        assert_eq!(after(offers, world, first), (json!([web(1)]), true));
        assert_eq!(
            after(offers, world, vec![dataplane("b", "web", 2)]),
            (json!([web(2)]), false)
        );
        let sick = json!({
            "networking": {
                "inbound": [{"port": 1, "state": "NotReady", "tags": {TAG_SERVICE: "web"}}],
            },
        });
        assert_eq!(
            after(offers, world, vec![put(Kind::Dataplane, "m", "a", sick)]),
            (json!([web(1)]), false)
        );
        let db = json!({
            "tags": {TAG_SERVICE: "db", "kuma.io/zone": "east"},
            "instances": 1,
            "mesh": "m",
            "externalService": true,
        });
        assert_eq!(
            after(
                offers,
                world,
                vec![mesh(json!({"routing": {"zoneEgress": true}}))]
            ),
            (json!([web(1), db]), true)
        );
        assert_eq!(
            after(
                offers,
                world,
                vec![mesh(json!({"meshServices": {"mode": "Exclusive"}}))]
            ),
            (Value::Null, true)
        );
    }
}
