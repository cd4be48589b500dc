//! The health of a mesh's services, from that of their proxies.

use crate::proxy::{ProxyHealth, Visibility};
use ikada_api_types::health::{HealthState, HealthStatus, ServiceHealth};
use ikada_model::{
    Dataplane, Kind, Mesh, Resource,
    dataplane::{Inbound, State},
    kinds::{external_service::ExternalService, zone_ingress::ZoneIngress},
    labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_topology::{Topology, name_in_zone};
use ikada_world::World;
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

/// How many comparisons of a selector with a proxy each proxy and MeshService allows. Selectors
/// multiply proxies, so the work needs a bound.
const STEPS_EACH: usize = 32;
const BASE_STEPS: usize = 100_000;
/// The tag by which an outbound names a service of another mesh.
const TAG_MESH: &str = "kuma.io/mesh";

/// A Dataplane with its health.
pub(crate) struct Member<'w> {
    pub resource: &'w Resource,
    pub dataplane: &'w Dataplane,
    pub zone: &'w str,
    pub health: ProxyHealth,
}

/// The proxies of one service.
#[derive(Default)]
struct Tally<'w> {
    mesh_service: Option<&'w str>,
    proxies: usize,
    connected: usize,
    ready: usize,
    /// Those that are ready, but have a fault or an inbound for this service that is not.
    impaired: usize,
    is_uncounted: bool,
}

impl Tally<'_> {
    /// Adds a proxy with its inbounds for this service. A gateway has none.
    fn add<'i>(&mut self, health: &ProxyHealth, inbounds: impl Iterator<Item = &'i Inbound>) {
        let mut total = 0;
        let mut ready = 0;
        for inbound in inbounds.filter(|inbound| inbound.state != State::Ignored) {
            total += 1;
            ready += usize::from(inbound.is_healthy());
        }
        let is_ready = health.is_connected()
            && !matches!(health, ProxyHealth::StaleAddress(_))
            && (ready > 0 || total == 0);
        self.proxies += 1;
        self.connected += usize::from(health.is_connected());
        self.ready += usize::from(is_ready);
        self.impaired += usize::from(
            is_ready
                && (ready < total
                    || matches!(
                        health,
                        ProxyHealth::Rejects { .. } | ProxyHealth::DuplicateName(_)
                    )),
        );
    }

    fn status(&self) -> HealthStatus {
        let Tally {
            proxies,
            connected,
            ready,
            impaired,
            ..
        } = *self;
        match () {
            () if self.is_uncounted => HealthState::Unknown.because(
                "the selectors of the mesh's MeshServices are too wide to evaluate all of them",
            ),
            () if proxies == 0 => HealthState::Failing.because("it has no proxy"),
            () if connected == 0 => {
                HealthState::Failing.because(format!("0 of {proxies} proxies are connected"))
            }
            () if ready == 0 => {
                HealthState::Failing.because(format!("0 of {proxies} proxies are ready"))
            }
            () if ready < proxies => {
                HealthState::Degraded.because(format!("{ready} of {proxies} proxies are ready"))
            }
            () if impaired > 0 => HealthState::Degraded
                .because(format!("{impaired} of {proxies} proxies report a fault")),
            () => HealthStatus::HEALTHY,
        }
    }
}

/// The services by their zone and name.
type Tallies<'w> = BTreeMap<(&'w str, String), Tally<'w>>;

fn by_tag<'w>(members: &[Member<'w>], is_exclusive: bool) -> Tallies<'w> {
    let mut all: HashMap<(&str, &str), Tally<'w>> = HashMap::new();
    for member in members {
        let networking = &member.dataplane.networking;
        if let Some(service) = networking
            .gateway
            .as_ref()
            .and_then(|gateway| gateway.tags.get(TAG_SERVICE))
        {
            all.entry((member.zone, service.as_str()))
                .or_default()
                .add(&member.health, std::iter::empty());
        }
        let inbounds = || {
            networking
                .inbound
                .iter()
                .filter(|inbound| !is_exclusive && inbound.state != State::Ignored)
        };
        let mut by_service: BTreeMap<&str, Vec<&Inbound>> = BTreeMap::new();
        for (service, inbound) in
            inbounds().filter_map(|inbound| Some((inbound.service()?, inbound)))
        {
            by_service.entry(service).or_default().push(inbound);
        }
        for (service, own) in by_service {
            all.entry((member.zone, service))
                .or_default()
                .add(&member.health, own.into_iter());
        }
    }
    all.into_iter()
        .map(|((zone, name), tally)| ((zone, name.to_owned()), tally))
        .collect()
}

/// Counts the proxies of a MeshService, unless that takes more comparisons than `steps` has left.
fn tally_mesh_service<'w>(
    topology: &Topology<'w>,
    service: &'w Resource,
    members: &[Member<'w>],
    steps: &mut usize,
) -> Tally<'w> {
    let mut tally = Tally {
        mesh_service: Some(service.name()),
        ..Tally::default()
    };

    // Even when wide selectors have used up all steps, a narrow one is counted.
    *steps += STEPS_EACH;
    let candidates = Vec::from_iter(topology.candidates(service).take(*steps + 1));
    tally.is_uncounted = candidates.len() > *steps;
    *steps = steps.saturating_sub(candidates.len());
    if tally.is_uncounted {
        return tally;
    }

    for proxy in candidates {
        if topology.selects(service, proxy)
            && let Ok(at) = members.binary_search_by_key(&proxy.name(), |it| it.resource.name())
        {
            let instances = topology.instances_at(service, proxy);
            tally.add(&members[at].health, instances.map(|it| it.inbound));
        }
    }
    tally
}

/// The `kuma.io/service` names, and the names of MeshServices, that connected proxies list.
fn listed<'w>(members: &[Member<'w>]) -> (HashSet<&'w str>, HashSet<&'w str>) {
    let mut tags = HashSet::new();
    let mut resources = HashSet::new();
    let mut seen = HashSet::new();
    for networking in members
        .iter()
        .filter(|member| member.health.is_connected())
        .map(|member| &member.dataplane.networking)
    {
        if let Some(transparent) = &networking.transparent_proxying {
            tags.extend(transparent.reachable_services.iter().map(String::as_str));
        }
        // Dataplanes with equal outbounds share one list.
        let outbounds = seen
            .insert(Arc::as_ptr(&networking.outbound))
            .then_some(networking.outbound.as_slice());
        for outbound in outbounds
            .unwrap_or_default()
            .iter()
            .filter(|outbound| !outbound.tags.contains_key(TAG_MESH))
        {
            match &outbound.backend_ref {
                Some(backend) => resources
                    .extend((backend.kind == "MeshService").then_some(backend.name.as_str())),
                None => tags.extend(outbound.tags.get(TAG_SERVICE).map(String::as_str)),
            }
        }
    }
    (tags, resources)
}

/// Adds the services that clients list and that nothing offers. The last proxy of a service takes
/// its Dataplane along when it stops.
fn add_missing<'w>(
    all: &mut Tallies<'w>,
    world: &World,
    mesh: &str,
    zone: &'w str,
    listed: &HashSet<&str>,
) {
    let ingresses = world
        .list(Kind::ZoneIngress)
        .filter_map(|ingress| ingress.view::<ZoneIngress>())
        .filter(|ingress| ingress.is_remote(zone));
    let external = world
        .list_in(Kind::ExternalService, mesh)
        .filter_map(|service| service.view::<ExternalService>())
        .map(ExternalService::service);
    let remote = ingresses.flat_map(|ingress| ingress.services(mesh));
    let offered: HashSet<&str> = all
        .keys()
        .map(|(_, name)| name.as_str())
        .chain(remote)
        .chain(external)
        .collect();
    let missing: Vec<String> = listed
        .iter()
        .filter(|name| !offered.contains(**name))
        .map(|name| (*name).to_owned())
        .collect();
    all.extend(
        missing
            .into_iter()
            .map(|name| ((zone, name), Tally::default())),
    );
}

/// The services that this node can see, by zone and name. `members` is ordered by name.
pub(crate) fn of_mesh<'w>(
    world: &'w World,
    visibility: &'w Visibility,
    mesh: &'w Resource,
    members: &[Member<'w>],
) -> Vec<ServiceHealth> {
    let is_exclusive = mesh
        .view::<Mesh>()
        .is_some_and(|mesh| mesh.mesh_services.mode == MeshServicesMode::Exclusive);
    let mut all = by_tag(members, is_exclusive);

    let topology = Topology::new(world, mesh.name(), visibility.zone.as_deref());
    let services = Vec::from_iter(world.list_in(Kind::MeshService, mesh.name()));
    let mut steps = BASE_STEPS + STEPS_EACH * (members.len() + services.len());
    for service in services {
        let zone = topology.zone_of(service);
        if !zone.is_empty() && visibility.covers(zone) {
            // A MeshService replaces the `kuma.io/service` of its name.
            let tally = tally_mesh_service(&topology, service, members, &mut steps);
            all.insert((zone, name_in_zone(service)), tally);
        }
    }

    let (tags, resources) = listed(members);
    if !is_exclusive {
        add_missing(
            &mut all,
            world,
            mesh.name(),
            visibility.zone.as_deref().unwrap_or_default(),
            &tags,
        );
    }
    let describe = |((zone, name), tally): ((&str, String), Tally<'_>)| ServiceHealth {
        health: match visibility
            .unknown_reason(world, zone)
            .filter(|_| !zone.is_empty() || tally.proxies > 0)
        {
            Some(why) => HealthState::Unknown.because(why.to_string()),
            None => tally.status(),
        },
        has_clients: tags.contains(name.as_str()) || resources.contains(name.as_str()),
        name,
        zone: zone.to_owned(),
        mesh_service: tally.mesh_service.map(str::to_owned),
        proxies: tally.proxies,
        ready: tally.ready,
    };
    all.into_iter().map(describe).collect()
}
