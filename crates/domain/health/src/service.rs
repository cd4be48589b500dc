//! The health of a mesh's services, from that of their proxies.

use crate::proxy::{ProxyHealth, Visibility};
use ikada_api_types::health::{HealthState, HealthStatus, ServiceHealth};
use ikada_model::{
    Dataplane, Kind, Mesh, MeshService, Resource,
    dataplane::{Inbound, State},
    kinds::{external_service::ExternalService, zone_ingress::ZoneIngress},
    labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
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

fn full_name(resource: &Resource) -> String {
    match resource.namespace() {
        "" => resource.display_name().to_owned(),
        namespace => format!("{}.{namespace}", resource.display_name()),
    }
}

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

/// The tags or labels that a proxy needs in order to be selected.
fn required(service: &MeshService) -> impl Iterator<Item = (&str, &str)> {
    let labels = service
        .selector
        .dataplane_labels
        .as_ref()
        .map(|labels| &labels.match_labels);
    service
        .selector
        .dataplane_tags
        .as_ref()
        .or(labels)
        .into_iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value.as_str()))
}

/// A MeshService replaces the `kuma.io/service` of its name.
fn add_mesh_services<'w>(
    all: &mut Tallies<'w>,
    services: &[(&'w str, &'w Resource, &'w MeshService)],
    members: &[Member<'w>],
) {
    let mut postings: HashMap<(&str, &str), Vec<usize>> = services
        .iter()
        .flat_map(|(.., spec)| required(spec))
        .map(|pair| (pair, Vec::new()))
        .collect();
    let keys: BTreeSet<&str> = postings.keys().map(|(key, _)| *key).collect();
    let has_references = services
        .iter()
        .any(|(.., spec)| spec.selector.dataplane_ref.is_some());
    let mut by_name = HashMap::new();
    for (index, member) in members.iter().enumerate() {
        let tags = member
            .dataplane
            .networking
            .inbound
            .iter()
            .flat_map(|inbound| &inbound.tags);
        for (key, value) in member
            .resource
            .labels
            .iter()
            .chain(tags)
            .filter(|(key, _)| keys.contains(key.as_str()))
        {
            if let Some(list) = postings
                .get_mut(&(key.as_str(), value.as_str()))
                .filter(|list| list.last() != Some(&index))
            {
                list.push(index);
            }
        }
        by_name.extend(has_references.then(|| ((member.zone, full_name(member.resource)), member)));
    }
    let everyone = Vec::from_iter(0..members.len());
    let mut steps = BASE_STEPS + STEPS_EACH * (members.len() + services.len());
    for &(zone, resource, spec) in services {
        let mut tally = Tally {
            mesh_service: Some(resource.name()),
            ..Tally::default()
        };
        // A global has the proxy under another name, so the selector itself would not find it.
        if let Some(reference) = spec
            .selector
            .dataplane_ref
            .as_ref()
            .filter(|_| spec.selector.dataplane_tags.is_none())
        {
            if let Some(member) = by_name.get(&(zone, reference.name.clone())) {
                tally.add(&member.health, member.dataplane.networking.inbound.iter());
            }
        } else {
            let candidates = required(spec)
                .filter_map(|pair| postings.get(&pair))
                .min_by_key(|list| list.len())
                .unwrap_or(&everyone);
            tally.is_uncounted = candidates.len() > steps;
            if !tally.is_uncounted {
                steps -= candidates.len();
                for member in candidates
                    .iter()
                    .map(|index| &members[*index])
                    .filter(|member| member.zone == zone)
                {
                    if let Some(inbounds) = spec.selector.inbounds(member.resource) {
                        tally.add(&member.health, inbounds.into_iter());
                    }
                }
            }
        }
        all.insert((zone, full_name(resource)), tally);
    }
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

/// The services that this node can see, by zone and name.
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
    let services = world
        .list_in(Kind::MeshService, mesh.name())
        .filter_map(|r| Some((visibility.zone_of(r), &**r, r.view::<MeshService>()?)));
    let services: Vec<_> = services
        .filter(|(zone, ..)| !zone.is_empty() && visibility.covers(zone))
        .collect();
    if !services.is_empty() {
        add_mesh_services(&mut all, &services, members);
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
