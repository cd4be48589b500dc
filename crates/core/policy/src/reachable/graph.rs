//! The audience of every service of a mesh, kept up to date from one world to the next.

use super::{
    Audience, Service, Table,
    inbounds::{self, Guard, InboundPolicies},
    routes::{self, Routes},
    table::Matching,
};
use crate::{
    PolicySpec, Proxy, budget,
    legacy::{addresses, destinations},
    select::tags_match,
};
use ikada_model::{
    Dataplane, Key, Kind, MeshService, Resource,
    dataplane::Inbound,
    kinds::{external_service::ExternalService, zone_ingress::ZoneIngress},
    labels::{self, TAG_SERVICE},
    mesh_service::{SelectorRule, TargetPort},
};
use ikada_world::{Change, ChangeSet, World};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// With more changed selectors than this, it is quicker to evaluate every Dataplane than to try
/// each selector on each of them.
const MAX_SELECTORS: usize = 16;
const DESTINATIONS: [Kind; 3] = [
    Kind::MeshService,
    Kind::MeshExternalService,
    Kind::MeshMultiZoneService,
];

/// Which clients keep which services of one mesh. The answers depend only on the last world,
/// whatever worlds came before it.
pub struct Graph {
    mesh: Arc<str>,
    zone: String,
    include_shadow: bool,
    world: World,
    policies: InboundPolicies,
    routes: Routes,
    /// The MeshServices of this zone by [`anchor`], and then by name.
    selectors: HashMap<String, BTreeMap<Arc<str>, Arc<Resource>>>,
    /// The legacy services that have an address, each with whether one of its outbounds names a
    /// mesh.
    addressed: BTreeMap<Arc<str>, bool>,
    /// How many ExternalServices and ingresses of other zones have each legacy service.
    elsewhere: HashMap<Arc<str>, usize>,
    /// What each Dataplane adds to `instances`.
    dataplanes: HashMap<Arc<str>, Vec<(Service, Option<Guard>)>>,
    /// How many inbounds of each service have each guard.
    instances: HashMap<Service, HashMap<Option<Guard>, usize>>,
    /// The audiences of the services that have an address, including the backends of their routes.
    audiences: HashMap<Service, Audience>,
    table: Option<Arc<Table>>,
}

/// What has to be evaluated again, each with a resource whose change is the reason.
#[derive(Default)]
struct Stale<'a> {
    everything: Option<&'a Key>,
    policies: Option<&'a Key>,
    routes: Option<&'a Key>,
    addresses: Option<&'a Key>,
    /// Versions of policies and MeshServices. The Dataplanes that they select are stale.
    selectors: Vec<&'a Resource>,
    dataplanes: BTreeMap<Arc<str>, &'a Key>,
    services: BTreeMap<Service, &'a Key>,
}

impl Graph {
    /// Evaluates a whole mesh. `zone` is that of the control plane.
    pub fn new(world: &World, mesh: &str, zone: &str, include_shadow: bool) -> Graph {
        let mut graph = Graph {
            mesh: mesh.into(),
            zone: zone.to_owned(),
            include_shadow,
            world: world.clone(),
            policies: InboundPolicies::default(),
            routes: Routes::default(),
            selectors: HashMap::new(),
            addressed: BTreeMap::new(),
            elsewhere: HashMap::new(),
            dataplanes: HashMap::new(),
            instances: HashMap::new(),
            audiences: HashMap::new(),
            table: None,
        };
        let of_mesh = DESTINATIONS
            .into_iter()
            .chain([Kind::ExternalService])
            .flat_map(|kind| world.list_in(kind, mesh));
        let all = of_mesh.chain(world.list(Kind::ZoneIngress));
        let created: Vec<Change> = all
            .map(|resource| Change {
                before: None,
                after: Some(resource.clone()),
            })
            .collect();
        let key = Key::new(Kind::Mesh, "", mesh);
        let mut stale = Stale {
            everything: Some(&key),
            policies: Some(&key),
            routes: Some(&key),
            addresses: Some(&key),
            ..Stale::default()
        };
        budget::unmetered(|| {
            created
                .iter()
                .for_each(|change| graph.note(change, &mut stale));
            graph.refresh(world, stale);
        });
        graph
    }

    /// The number of Dataplanes and services that the graph holds.
    pub fn vertices(&self) -> usize {
        self.dataplanes.len() + self.audiences.len()
    }

    /// The zone that the graph was built for.
    pub fn zone(&self) -> &str {
        &self.zone
    }

    /// The services in the last world.
    pub fn table(&mut self) -> Arc<Table> {
        self.table
            .get_or_insert_with(|| Arc::new(Table::new(&self.audiences)))
            .clone()
    }

    /// Moves to another world, which may also be an earlier one.
    pub fn follow(&mut self, world: &World) {
        if !self.world.is_same(world) {
            self.update(world, &world.changes_since(&self.world));
        }
    }

    /// [`Graph::follow`] for a caller that has the changes since the last world. The result is
    /// `None` if no client keeps other services now.
    pub fn advance(&mut self, world: &World, changes: &ChangeSet) -> Option<Delta> {
        let changed = self.update(world, changes);
        if changed.is_empty() {
            return None;
        }
        let keys: BTreeSet<&Key> = changes.policy.iter().filter_map(Change::key).collect();
        let causes = changed.iter().map(|(service, before, reason)| {
            let [before, after] = [before.as_ref(), self.audiences.get(service)].map(versions);
            let differing = before
                .iter()
                .chain(&after)
                .filter(|(at, _)| !(before.contains_key(*at) && after.contains_key(*at)));
            let mut causes: BTreeSet<Key> = differing
                .map(|(_, key)| *key)
                .filter(|key| keys.contains(key))
                .cloned()
                .collect();
            // Where many permissions changed, the reason is just one of them.
            if causes.is_empty()
                || !matches!(
                    reason.kind,
                    Kind::MeshTrafficPermission | Kind::TrafficPermission
                )
            {
                causes.insert(reason.clone());
            }
            (service.clone(), causes)
        });
        Some(Delta {
            causes: causes.collect(),
            before: Table::new(
                changed
                    .iter()
                    .filter_map(|(service, before, _)| Some((service, before.as_ref()?))),
            ),
            after: Table::new(
                changed
                    .iter()
                    .filter_map(|(service, ..)| self.audiences.get_key_value(service)),
            ),
            known: HashMap::new(),
        })
    }

    fn update(
        &mut self,
        world: &World,
        changes: &ChangeSet,
    ) -> Vec<(Service, Option<Audience>, Key)> {
        self.world = world.clone();
        budget::unmetered(|| {
            let mut stale = Stale::default();
            changes
                .policy
                .iter()
                .for_each(|change| self.note(change, &mut stale));
            // A status may hold a virtual address.
            for key in changes
                .status
                .iter()
                .filter_map(Change::key)
                .filter(|key| DESTINATIONS.contains(&key.kind) && key.mesh == self.mesh)
            {
                stale
                    .services
                    .entry(Service {
                        kind: Some(key.kind),
                        name: key.name.clone(),
                    })
                    .or_insert(key);
            }
            self.refresh(world, stale)
        })
    }

    /// Applies a change to the indexes, and notes what it makes stale.
    fn note<'a>(&mut self, change: &'a Change, stale: &mut Stale<'a>) {
        let Some(key) = change.key() else { return };
        let versions = [change.before.as_deref(), change.after.as_deref()];
        match key.kind {
            Kind::Mesh if key.name == self.mesh => stale.everything = Some(key),
            Kind::Config if addresses::mesh_of(&key.name) == Some(&*self.mesh) => {
                stale.addresses = Some(key)
            }
            Kind::ZoneIngress => self.note_elsewhere(key, versions, stale),
            _ if key.mesh != self.mesh => {}
            Kind::ExternalService => self.note_elsewhere(key, versions, stale),
            Kind::Dataplane => drop(stale.dataplanes.insert(key.name.clone(), key)),
            Kind::MeshIdentity | Kind::MeshGateway => stale.everything = Some(key),
            kind if DESTINATIONS.contains(&kind) => {
                stale.services.insert(
                    Service {
                        kind: Some(kind),
                        name: key.name.clone(),
                    },
                    key,
                );
                if kind == Kind::MeshService {
                    self.note_mesh_service(key, change, stale);
                }
            }
            kind if inbounds::KINDS.contains(&kind) => {
                stale.policies = Some(key);
                stale.selectors.extend(versions.into_iter().flatten());
            }
            kind if routes::KINDS.contains(&kind) => {
                stale.routes = Some(key);
                stale.everything = stale
                    .everything
                    .or(self.policies.targets_routes.then_some(key));
            }
            _ => {}
        }
    }

    fn note_elsewhere<'a>(
        &mut self,
        key: &'a Key,
        versions: [Option<&'a Resource>; 2],
        stale: &mut Stale<'a>,
    ) {
        let [before, after] = versions.map(|version| {
            let ingress = version
                .and_then(|r| r.view::<ZoneIngress>())
                .filter(|ingress| ingress.is_remote(&self.zone));
            let external = version
                .and_then(|r| r.view::<ExternalService>())
                .map(ExternalService::service);
            ingress
                .into_iter()
                .flat_map(|ingress| ingress.services(&self.mesh))
                .chain(external)
                .collect::<BTreeSet<&str>>()
        });
        for name in before.symmetric_difference(&after) {
            let count = self.elsewhere.entry((*name).into()).or_default();
            *count = if after.contains(name) {
                *count + 1
            } else {
                count.saturating_sub(1)
            };
            if *count == 0 {
                self.elsewhere.remove(*name);
            }
            stale.services.insert(Service::legacy(name), key);
        }
    }

    fn note_mesh_service<'a>(&mut self, key: &'a Key, change: &'a Change, stale: &mut Stale<'a>) {
        let versions = [change.before.as_deref(), change.after.as_deref()];
        if versions[0].map(|r| &r.labels) != versions[1].map(|r| &r.labels) {
            stale.routes = Some(key);
        }
        let [before, after] = versions.map(|version| version.and_then(local));
        if before.map(|spec| (&spec.selector, &spec.ports))
            == after.map(|spec| (&spec.selector, &spec.ports))
        {
            return;
        }
        if let Some(anchor) = before.map(anchor)
            && let Some(named) = self.selectors.get_mut(anchor)
        {
            named.remove(&key.name);
            if named.is_empty() {
                self.selectors.remove(anchor);
            }
        }
        if let Some((spec, resource)) = after.zip(change.after.as_ref()) {
            self.selectors
                .entry(anchor(spec).to_owned())
                .or_default()
                .insert(key.name.clone(), resource.clone());
        }
        for resource in versions.into_iter().flatten() {
            match local(resource).map(|spec| spec.selector.service_tag()) {
                Some(Some(tag)) => stale.dataplanes.extend(
                    self.world
                        .dataplanes_of_service(&self.mesh, tag)
                        .map(|r| (r.key.name.clone(), key)),
                ),
                Some(None) => stale.selectors.push(resource),
                None => {}
            }
        }
    }

    /// Evaluates what is stale. Returns the services whose audience has changed, each with the
    /// earlier audience and the reason.
    fn refresh(
        &mut self,
        world: &World,
        mut stale: Stale<'_>,
    ) -> Vec<(Service, Option<Audience>, Key)> {
        let mesh = self.mesh.clone();
        if let Some(key) = stale.addresses {
            let before = std::mem::replace(&mut self.addressed, addressed(world, &mesh));
            let differing = before
                .keys()
                .chain(self.addressed.keys())
                .filter(|name| before.get(*name) != self.addressed.get(*name));
            stale
                .services
                .extend(differing.map(|name| (Service::legacy(name), key)));
        }
        if stale.policies.is_some() {
            self.policies.reload(world, &mesh, self.include_shadow);
        }
        let everything = stale.everything.or(stale
            .selectors
            .get(MAX_SELECTORS)
            .map(|&resource| &resource.key));
        if everything.is_some() || !stale.selectors.is_empty() {
            for dataplane in world.list_in(Kind::Dataplane, &mesh) {
                if let Some(reason) =
                    everything.or_else(|| selecting(world, &stale.selectors, dataplane))
                {
                    stale
                        .dataplanes
                        .entry(dataplane.key.name.clone())
                        .or_insert(reason);
                }
            }
        }
        for (name, reason) in std::mem::take(&mut stale.dataplanes) {
            for service in self.refresh_dataplane(world, name) {
                stale.services.entry(service).or_insert(reason);
            }
        }
        if let Some(reason) = everything.or(stale.policies) {
            // No Dataplane marks a service without instances, which may also be the backend of a
            // route.
            let backends = self
                .routes
                .of_service
                .values()
                .chain([&self.routes.of_all])
                .flatten()
                .flatten();
            for service in self
                .audiences
                .keys()
                .chain(backends)
                .filter(|service| !self.instances.contains_key(*service))
            {
                stale.services.entry(service.clone()).or_insert(reason);
            }
        }
        self.add_routed(world, &mut stale);
        let mut changed = Vec::new();
        let mut known = HashMap::new();
        for (service, reason) in stale.services {
            let audience = self.audience(world, &service, &mut known);
            if self.audiences.get(&service) != audience.as_ref() {
                let before = self.audiences.remove(&service);
                self.audiences
                    .extend(audience.map(|audience| (service.clone(), audience)));
                changed.push((service, before, reason.clone()));
                self.table = None;
            }
        }
        changed
    }

    /// Adds the services whose routes have changed, or lead to a stale service.
    fn add_routed(&mut self, world: &World, stale: &mut Stale<'_>) {
        let reason_of = |backends: &routes::Backends| {
            backends
                .iter()
                .flatten()
                .find_map(|backend| stale.services.get(backend).copied())
        };
        let mut all = None;
        let mut routed = Vec::new();
        if let Some(reason) = stale.routes {
            let before = std::mem::replace(
                &mut self.routes,
                Routes::new(world, &self.mesh, self.include_shadow),
            );
            let old = &before.of_service;
            let new = &self.routes.of_service;
            routed.extend(
                old.keys()
                    .chain(new.keys())
                    .filter(|s| old.get(*s) != new.get(*s))
                    .map(|service| (service.clone(), reason)),
            );
            all = (before.of_all != self.routes.of_all).then_some(reason);
        }
        if !stale.services.is_empty() {
            routed.extend(
                self.routes
                    .of_service
                    .iter()
                    .filter_map(|(service, backends)| {
                        Some((service.clone(), reason_of(backends)?))
                    }),
            );
        }
        if let Some(reason) = all.or_else(|| reason_of(&self.routes.of_all)) {
            routed.extend(
                self.audiences
                    .keys()
                    .map(|service| (service.clone(), reason)),
            );
        }
        for (service, reason) in routed {
            stale.services.entry(service).or_insert(reason);
        }
    }

    /// Replaces what a Dataplane adds to its services, and returns those that may have other guards
    /// now.
    fn refresh_dataplane(&mut self, world: &World, name: Arc<str>) -> Vec<Service> {
        let now = world
            .find(Kind::Dataplane, &self.mesh, &name)
            .map(|resource| self.guards_of(world, resource))
            .unwrap_or_default();
        let before = self.dataplanes.remove(&name).unwrap_or_default();
        let mut services = Vec::new();
        for (service, guard) in &now {
            let count = self
                .instances
                .entry(service.clone())
                .or_default()
                .entry(guard.clone())
                .or_default();
            *count += 1;
            services.extend((*count == 1).then(|| service.clone()));
        }
        for (service, guard) in before {
            let Some(guards) = self.instances.get_mut(&service) else {
                continue;
            };
            match guards.get_mut(&guard) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    guards.remove(&guard);
                    if guards.is_empty() {
                        self.instances.remove(&service);
                    }
                    services.push(service);
                }
            }
        }
        self.dataplanes
            .extend((!now.is_empty()).then_some((name, now)));
        services
    }

    /// The guards of a Dataplane's inbounds, healthy or not, under each service that leads to them.
    fn guards_of(&mut self, world: &World, resource: &Resource) -> Vec<(Service, Option<Guard>)> {
        let Some(networking) = resource
            .view::<Dataplane>()
            .map(|dataplane| &dataplane.networking)
        else {
            return Vec::new();
        };
        let gateway = networking
            .gateway
            .as_ref()
            .and_then(|gateway| gateway.tags.get(TAG_SERVICE));
        let mut all: Vec<(Service, Option<Guard>)> = gateway
            .map(|name| (Service::legacy(name), None))
            .into_iter()
            .collect();
        let values = networking
            .inbound
            .iter()
            .flat_map(|inbound| inbound.tags.values())
            .chain(resource.labels.values());
        let anchors: BTreeSet<&str> = values
            .map(String::as_str)
            .chain([resource.name(), ""])
            .collect();
        let candidates = anchors
            .into_iter()
            .filter_map(|anchor| self.selectors.get(anchor))
            .flat_map(BTreeMap::values);
        let selected: Vec<(Service, Vec<&Inbound>)> = candidates
            .map(|service| (Service::of(service), served(service, resource)))
            .collect();
        for (inbound, guards) in networking
            .inbound
            .iter()
            .zip(self.policies.of_dataplane(world, &self.zone, resource))
        {
            let leading_here = selected
                .iter()
                .filter(|(_, inbounds)| inbounds.iter().any(|other| std::ptr::eq(*other, inbound)));
            for service in leading_here
                .map(|(service, _)| service.clone())
                .chain(inbound.service().map(Service::legacy))
            {
                all.extend(guards.iter().map(|guard| (service.clone(), guard.clone())));
            }
        }
        all
    }

    /// It is `None` for a service without a virtual address, which no client has. `known` caches
    /// the guards of backends.
    fn audience(
        &mut self,
        world: &World,
        service: &Service,
        known: &mut HashMap<Service, Vec<Option<Guard>>>,
    ) -> Option<Audience> {
        let has_address = match service.kind {
            None => self.addressed.contains_key(&service.name),
            Some(kind) => {
                let status = world.status_of(world.find(kind, &self.mesh, &service.name)?);
                !status["vips"][0].is_null() || !status["vip"].is_null()
            }
        };
        if !has_address {
            return None;
        }
        let backends: Vec<Option<Service>> = self
            .routes
            .backends(service)
            .cloned()
            .chain([Some(service.clone())])
            .collect();
        let mut guards = |backend| {
            known
                .entry(backend)
                .or_insert_with_key(|backend| self.guards(world, backend))
                .clone()
        };
        Some(Audience::of(
            backends
                .into_iter()
                .flat_map(|backend| backend.map_or(vec![None], &mut guards)),
        ))
    }

    /// The guards of the inbounds of one service, or `None` among them if a call may end anywhere
    /// else.
    fn guards(&mut self, world: &World, service: &Service) -> Vec<Option<Guard>> {
        let name = &service.name;
        let stand_in = match service.kind {
            None if self.elsewhere.contains_key(name)
                || self.addressed.get(name) == Some(&true) =>
            {
                return vec![None];
            }
            // A legacy service loses its address with its last instance, so it is not worth giving
            // to every client.
            None => Some(&**name),
            Some(kind) => match world
                .find(kind, &self.mesh, name)
                .and_then(|resource| local(resource))
            {
                Some(spec) => spec
                    .selector
                    .service_tag()
                    .filter(|tag| self.policies.select_by_name(tag)),
                None => return vec![None],
            },
        };
        match (self.instances.get(service), stand_in) {
            (Some(guards), _) => guards.keys().cloned().collect(),
            (None, Some(tag)) => self
                .policies
                .of_stand_in(world, &self.mesh, &self.zone, tag),
            (None, None) => vec![None],
        }
    }
}

/// The permissions in an audience, by their address in memory.
fn versions(audience: Option<&Audience>) -> HashMap<usize, &Key> {
    let permissions = audience
        .into_iter()
        .flat_map(Audience::guards)
        .flat_map(|guard| guard.permissions.iter());
    permissions
        .map(|permission| {
            (
                Arc::as_ptr(&permission.source).addr(),
                &permission.source.key,
            )
        })
        .collect()
}

/// The spec of a MeshService of this zone.
fn local(resource: &Resource) -> Option<&MeshService> {
    resource
        .view::<MeshService>()
        .filter(|_| resource.label(labels::ORIGIN) != Some("global"))
}

/// A text that every Dataplane of a MeshService has as its name, or as the value of a tag or label.
/// It is empty if there is no such text.
fn anchor(spec: &MeshService) -> &str {
    let pairs = match spec.selector.rule() {
        SelectorRule::Tags(tags) => tags,
        SelectorRule::Labels(wanted) => &wanted.match_labels,
        SelectorRule::Name(name) => return name,
        SelectorRule::Nothing => return "",
    };
    let first = pairs.values().next().map(String::as_str);
    spec.selector.service_tag().or(first).unwrap_or_default()
}

/// The inbounds of a Dataplane that the ports of a MeshService may lead to.
fn served<'a>(service: &Resource, dataplane: &'a Resource) -> Vec<&'a Inbound> {
    let Some(spec) = local(service) else {
        return Vec::new();
    };
    let mut inbounds = spec.selector.inbounds(dataplane).unwrap_or_default();
    inbounds.retain(|inbound| {
        spec.ports.iter().any(|port| match &port.target_port {
            Some(TargetPort::Number(number)) if *number > 0 => inbound.port == *number,
            Some(TargetPort::Name(name)) => inbound.name == *name,
            _ => true,
        })
    });
    inbounds
}

/// The first of these policies and MeshServices that selects a Dataplane.
fn selecting<'a>(
    world: &World,
    selectors: &[&'a Resource],
    dataplane: &Resource,
) -> Option<&'a Key> {
    let proxy = Proxy::new(world, dataplane)?;
    let selects = |selector: &&Resource| match selector.kind() {
        Kind::MeshService => !served(selector, dataplane).is_empty(),
        Kind::TrafficPermission => destinations(selector).any(|tags| {
            proxy
                .dataplane
                .networking
                .inbound
                .iter()
                .any(|i| tags_match(tags, &i.tags))
        }),
        _ => selector.view::<PolicySpec>().is_some_and(|spec| {
            proxy
                .select(world, selector, spec)
                .is_ok_and(|selection| !selection.is_empty())
        }),
    };
    selectors
        .iter()
        .copied()
        .find(selects)
        .map(|selector| &selector.key)
}

fn addressed(world: &World, mesh: &str) -> BTreeMap<Arc<str>, bool> {
    let mut all: BTreeMap<Arc<str>, bool> = BTreeMap::new();
    for (key, entry) in addresses::Table::of(world, mesh).entries {
        let names_mesh = entry
            .outbounds
            .iter()
            .any(|port| port.tag_set.contains_key(labels::MESH));
        addresses::services(&key, &entry)
            .for_each(|service| *all.entry(service.into()).or_default() |= names_mesh);
    }
    all
}

/// The services whose audience differs between two worlds.
pub struct Delta {
    before: Table,
    after: Table,
    causes: BTreeMap<Service, BTreeSet<Key>>,
    known: HashMap<[Matching; 2], [BTreeSet<Key>; 2]>,
}

impl Delta {
    /// The resources whose change gives a client a service or takes one away: first for legacy
    /// services, then for the others.
    pub fn causes(&mut self, names: &[String]) -> &[BTreeSet<Key>; 2] {
        let Delta {
            before,
            after,
            causes,
            known,
        } = self;
        known
            .entry([before.matching(names), after.matching(names)])
            .or_insert_with_key(|[was, is]| {
                let mut found: [BTreeSet<Key>; 2] = Default::default();
                for (kind, name) in before.kept_by(was).symmetric_difference(&after.kept_by(is)) {
                    let service = Service {
                        kind: *kind,
                        name: (*name).into(),
                    };
                    found[usize::from(kind.is_some())]
                        .extend(causes.get(&service).into_iter().flatten().cloned());
                }
                found
            })
    }
}
