//! Finds the calls that get through before a change, and fail on their way after it.
//!
//! The comparison of proxies notes which clients and servers change. Then each route of each client
//! that may be affected is followed in both worlds, as `why` follows it. A cluster that works for
//! one client is not followed again for the others that have the same one. Of a class of clients,
//! only the first is generated. The others repeat its failing calls with their own certificates.

mod addresses;

use super::{
    ResourcePair,
    groups::Group,
    guards::{is_passthrough, service_of},
    plan::ClassComparison,
    requests::{self, Sample},
    servers::ChangedServers,
    services::{ChangedServices, ClassChange},
};
use crate::{
    Explainer,
    reader::{ListenerView, is_inbound},
    why::outcome::{CallOutcome, CalledService, ClientProxy, MeshNetwork},
    zone::{Zone, listeners, service_name},
};
use ikada_api_types::{
    explain::Verdict,
    unreachable::{UnreachableCall, UnreachableCalls},
};
use ikada_envoy::{Generated, partial::fingerprint, type_urls};
use ikada_model::{Dataplane, Key, Kind, Resource};
use ikada_traffic::{Directory, permissions::trust_domain};
use ikada_world::World;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
    rc::Rc,
    sync::Arc,
    time::Instant,
};

const MAX_CALLS: usize = 10_000;
/// With more doubtful clusters, following each listener is cheaper than searching it for them.
const MAX_SEARCHED_CLUSTERS: usize = 500;
/// These kinds leave every call its way. What permissions deny is listed elsewhere.
const KEEP_THE_PATH: [Kind; 17] = [
    Kind::MeshAccessLog,
    Kind::MeshCircuitBreaker,
    Kind::MeshHealthCheck,
    Kind::MeshMetric,
    Kind::MeshOPA,
    Kind::MeshRateLimit,
    Kind::MeshRetry,
    Kind::MeshTimeout,
    Kind::MeshTrace,
    Kind::MeshTrafficPermission,
    Kind::CircuitBreaker,
    Kind::HealthCheck,
    Kind::RateLimit,
    Kind::Retry,
    Kind::Timeout,
    Kind::TrafficLog,
    Kind::TrafficTrace,
];

/// These kinds change the path of a call only in its client or in a gateway.
const KEEP_THE_INBOUNDS: [Kind; 4] = [
    Kind::MeshGateway,
    Kind::MeshHTTPRoute,
    Kind::MeshLoadBalancingStrategy,
    Kind::MeshTCPRoute,
];

/// What the comparison of proxies has found that may cut off a call.
#[derive(Default)]
pub(super) struct ChangedCallPaths {
    is_possible: bool,
    /// Whether an inbound that changes may cut off a call.
    may_close_inbounds: bool,
    /// A fault can be injected for single clients, so no client stands for another.
    differs_by_client: bool,
    /// The groups of Dataplanes, by the position of their zone and by their first.
    clients: BTreeMap<(usize, Key), Vec<Arc<Resource>>>,
    /// Those whose own configuration changes.
    changed: HashSet<(usize, Key)>,
    /// Those of them whose inbounds or certificates change.
    changed_servers: HashSet<(usize, Key)>,
    /// The classes of those that the comparison has found one for.
    classes: HashMap<(usize, Key), PathClass>,
    /// The meshes in which an inbound or a zone proxy changes. An empty name stands for all.
    servers: HashMap<String, ChangedServers>,
}

/// What the clients of one class share.
struct PathClass {
    /// See [`path_fingerprint`].
    fingerprint: [u64; 2],
    services: Rc<ReroutedServices>,
}

/// The only services to which the paths of some clients' calls can change.
pub(super) struct ReroutedServices {
    services: ChangedServices,
    fingerprint: u64,
}

impl ReroutedServices {
    pub(super) fn new(services: ChangedServices) -> Self {
        ReroutedServices {
            fingerprint: fingerprint(&services),
            services,
        }
    }
}

/// Whether a resource of this kind can change the path of a call.
pub(super) fn may_reroute(kind: Kind) -> bool {
    !KEEP_THE_PATH.contains(&kind)
}

/// Equal for clients that differ only by policies which leave every call its way.
fn path_fingerprint(class: &ClassChange) -> [u64; 2] {
    class.fingerprint(may_reroute)
}

impl ChangedCallPaths {
    pub(super) fn new(changed: &[&Key], guards_external_service: bool) -> ChangedCallPaths {
        let is_fault =
            |key: &&Key| matches!(key.kind, Kind::FaultInjection | Kind::MeshFaultInjection);
        ChangedCallPaths {
            is_possible: guards_external_service || changed.iter().any(|key| may_reroute(key.kind)),
            may_close_inbounds: changed
                .iter()
                .any(|key| may_reroute(key.kind) && !KEEP_THE_INBOUNDS.contains(&key.kind)),
            differs_by_client: changed.iter().any(is_fault),
            ..ChangedCallPaths::default()
        }
    }

    /// Adds a group of proxies, whether or not its configuration is compared.
    pub(super) fn add_clients(&mut self, zone: usize, group: &Group<'_>) {
        if self.is_possible && group[0].kind() == Kind::Dataplane {
            let proxies = group.iter().copied().cloned().collect();
            self.clients.insert((zone, group[0].key.clone()), proxies);
        }
    }

    /// One proxy of a group for each service, certificate and set of tags. Its first is the first.
    fn callers<'p>(&'p self, zone: &Zone, client: &(usize, Key)) -> Vec<&'p Key> {
        let mut seen = HashSet::new();
        let group = self.clients.get(client).into_iter().flatten();
        let distinct = group.filter(|proxy| {
            let tags = proxy.view::<Dataplane>().map(Dataplane::tag_set);
            seen.insert(fingerprint((
                service_name(proxy),
                zone.identities(proxy),
                tags,
            )))
        });
        distinct.map(|proxy| &proxy.key).collect()
    }

    pub(super) fn has_changed_servers(&self) -> bool {
        !self.servers.is_empty()
    }

    /// Notes the Envoy resources of a proxy that differ.
    pub(super) fn add_changes(
        &mut self,
        zone: usize,
        [before, after]: &[Zone; 2],
        [stored, proxy]: [&Resource; 2],
        changed: &[ResourcePair<'_>],
    ) {
        if !self.is_possible {
            return;
        }
        let mut existing = changed.iter().filter(|pair| pair.sides[0].is_some());
        let is_changed = existing.clone().next().is_some();
        let is_zone_proxy = stored
            .view::<Dataplane>()
            .is_none_or(|dataplane| !dataplane.networking.listeners.is_empty());
        if is_changed && proxy.kind() == Kind::Dataplane {
            self.changed.insert((zone, proxy.key.clone()));
        }

        let affects_all =
            (is_zone_proxy && is_changed) || before.identities(stored) != after.identities(proxy);
        if affects_all || (self.may_close_inbounds && existing.any(|pair| is_inbound(pair.name))) {
            self.changed_servers.insert((zone, proxy.key.clone()));
            let servers = self.servers.entry(proxy.mesh().to_owned()).or_default();
            if affects_all {
                servers.add_all();
            } else {
                servers.add(&after.world, proxy);
            }
        }
    }

    pub(super) fn set_class(&mut self, zone: usize, proxy: &Resource, of: &ClassComparison<'_>) {
        if self.is_possible {
            let class = PathClass {
                fingerprint: path_fingerprint(&of.class),
                services: Rc::clone(&of.rerouted),
            };
            self.classes.insert((zone, proxy.key.clone()), class);
        }
    }

    fn servers_change(&self, mesh: &str) -> bool {
        self.servers.contains_key("") || self.servers.contains_key(mesh)
    }

    /// The services whose outbounds can change for a client. It is `None` for all.
    fn changed_outbounds(&self, client: &(usize, Key)) -> Option<&BTreeSet<String>> {
        static NONE: BTreeSet<String> = BTreeSet::new();
        if !self.changed.contains(client) {
            return Some(&NONE);
        }

        match &self.classes.get(client)?.services.services {
            ChangedServices::Named(names) => Some(names),
            ChangedServices::All => None,
        }
    }

    /// The services that are followed for a client. It is `None` for all.
    fn services_of(
        &self,
        [before, after]: &[Rc<Zone>; 2],
        client: &(usize, Key),
    ) -> Option<BTreeSet<String>> {
        if self.servers.contains_key("") {
            return None;
        }

        let mut services = self.changed_outbounds(client)?.clone();
        if let Some(servers) = self.servers.get(&*client.1.mesh) {
            let served = servers.services()?;
            let class = ClassChange::of([before, after], after.world.get(&client.1)?)?;
            services.extend(class.routed_to(served, |_| false)?);
            services.extend(served.iter().cloned());
        }
        Some(services)
    }

    /// Equal for clients whose calls take the same paths. It is `None` for one without a class.
    fn class_of(&self, zones: &[Rc<Zone>; 2], client: &(usize, Key)) -> Option<u64> {
        if self.differs_by_client {
            return None;
        }

        let [before, after] = zones;
        let proxy = after.world.get(&client.1)?;
        let class = match self.classes.get(client) {
            Some(known) => known.fingerprint,
            None => path_fingerprint(&ClassChange::of([before, after], proxy)?),
        };
        let identities = after.identities(proxy);
        Some(fingerprint((
            client.0,
            class,
            identities.first().and_then(|id| trust_domain(id)),
            self.changed.contains(client).then(|| {
                let known = self.classes.get(client);
                known.map(|it| it.services.fingerprint)
            }),
        )))
    }

    /// Follows the calls that may be affected, until the deadline.
    pub(super) fn follow(
        &self,
        explainer: &Explainer,
        worlds: [&World; 2],
        zones: Vec<[Zone; 2]>,
        deadline: Instant,
    ) -> UnreachableCalls {
        let zones: Vec<[Rc<Zone>; 2]> = zones.into_iter().map(|pair| pair.map(Rc::new)).collect();

        let mut meshes = BTreeMap::<&str, Vec<&(usize, Key)>>::new();
        for client in self.clients.keys() {
            if self.changed.contains(client) || self.servers_change(&client.1.mesh) {
                meshes.entry(&client.1.mesh).or_default().push(client);
            }
        }

        let mut search = CallSearch {
            deadline,
            working: HashSet::new(),
            found: BTreeMap::new(),
            incomplete: BTreeSet::new(),
            unpredictable: BTreeSet::new(),
        };
        for (mesh, mut clients) in meshes {
            // If the time runs out, the clients that change themselves have been examined.
            clients.sort_by_key(|client| !self.changed.contains(client));
            let networks = networks(explainer, worlds, mesh, &zones);

            let classes = super::groups::split(clients, |client| {
                let class = search
                    .has_room()
                    .then(|| self.class_of(&zones[client.0], client));
                class.flatten().ok_or(client)
            });
            for class in classes {
                self.follow_class(&mut search, &networks, &zones[class[0].0], &class);
            }
        }
        self.follow_addresses(&mut search, explainer, worlds, &zones);

        UnreachableCalls {
            calls: search.found.into_values().collect(),
            is_cut_short: !search.incomplete.is_empty(),
            incomplete: search
                .incomplete
                .into_iter()
                .chain(search.unpredictable)
                .take(super::MAX_REASONS)
                .collect(),
        }
    }

    fn follow_class(
        &self,
        search: &mut CallSearch,
        networks: &[MeshNetwork<'_>; 2],
        zones: &[Rc<Zone>; 2],
        clients: &[&(usize, Key)],
    ) {
        let zone = &zones[0];
        let Some(first) = clients.first() else { return };
        if !search.has_room() {
            return;
        }

        let services = self.services_of(zones, first);
        let [Some(old), Some(new)] = networks
            .each_ref()
            .map(|it| it.client(zone.name(), &first.1, services.as_ref()))
        else {
            // A new proxy has no calls to lose.
            if zone.world.get(&first.1).is_some() {
                search.incomplete.insert(format!(
                    "The calls of {} were not followed, because its configuration cannot be \
                     generated.",
                    first.1.name
                ));
            }
            return;
        };
        let mut sides = [old, new];

        let configs = sides.each_ref().map(|side| Rc::clone(&side.config));
        let versions = configs
            .each_ref()
            .map(|config| versions_of(config.resources()));
        let failing = search.of_client(&ComparedClient::new(zone, &sides, &versions, self));
        if failing.is_empty() {
            return;
        }

        let callers = clients.iter().flat_map(|it| self.callers(&zones[1], it));
        for key in callers.skip(1) {
            if !search.has_room() {
                return;
            }
            for (side, zone) in sides.iter_mut().zip(zones) {
                if let Some(proxy) = zone.world.get(key) {
                    side.identities = zone.identities(proxy);
                    side.proxy = proxy.clone();
                }
            }

            let client = ComparedClient::new(zone, &sides, &versions, self);
            for listener in &failing {
                search.of_listener(&client, listener);
            }
        }
    }
}

/// A mesh before and after the change.
fn networks<'a>(
    explainer: &'a Explainer,
    worlds: [&'a World; 2],
    mesh: &'a str,
    zones: &[[Rc<Zone>; 2]],
) -> [MeshNetwork<'a>; 2] {
    [0, 1].map(|side| {
        let known = zones.iter().map(|pair| &pair[side]);
        MeshNetwork::new(explainer, worlds[side], mesh, known)
    })
}

fn versions_of(resources: &[Generated]) -> Versions<'_> {
    let all = resources.iter();
    all.map(|it| ((it.type_url, &*it.name), it.version))
        .collect()
}

/// The versions of a proxy's resources, by their type and name.
type Versions<'a> = HashMap<(&'a str, &'a str), u64>;

/// Clients with the same value get the same result from a cluster.
#[derive(PartialEq, Eq, Hash)]
struct ClusterUse {
    /// The zone, the mesh, and what the servers know of the client.
    client: Rc<str>,
    cluster: u64,
    endpoints: Option<u64>,
}

/// A client before and after the change.
struct ComparedClient<'a> {
    /// Its zone before the change.
    zone: &'a Zone,
    sides: [&'a ClientProxy<'a>; 2],
    versions: &'a [Versions<'a>; 2],
    class: Rc<str>,
    servers_change: bool,
}

impl<'a> ComparedClient<'a> {
    fn new(
        zone: &'a Zone,
        sides: &'a [ClientProxy<'a>; 2],
        versions: &'a [Versions<'a>; 2],
        paths: &ChangedCallPaths,
    ) -> Self {
        let new = &sides[1];
        let known_as = if paths.differs_by_client {
            Some(new.proxy.name())
        } else {
            new.identities.first().and_then(|id| trust_domain(id))
        };

        ComparedClient {
            zone,
            sides: sides.each_ref(),
            versions,
            class: format!("{} {} {known_as:?}", zone.name(), new.proxy.mesh()).into(),
            servers_change: paths.servers_change(new.proxy.mesh()),
        }
    }

    fn is_changed(&self, type_url: &str, name: &str) -> bool {
        let [old, new] = [0, 1].map(|side| self.versions[side].get(&(type_url, name)).copied());
        old != new
    }

    /// It is `None` if the client has no such cluster after the change.
    fn use_of(&self, cluster: &str) -> Option<ClusterUse> {
        let version = |type_url| self.versions[1].get(&(type_url, cluster)).copied();
        Some(ClusterUse {
            client: Rc::clone(&self.class),
            cluster: version(type_urls::CLUSTER)?,
            endpoints: version(type_urls::ENDPOINT),
        })
    }

    /// The listener that takes the calls of `old` after the change. A virtual IP belongs to its
    /// service, so an application follows that service to another one.
    fn successor(
        &self,
        old: &ListenerView,
        callee: Option<&CalledService>,
    ) -> Option<&'a ListenerView> {
        let new = self.sides[1];
        let is_same =
            |other: &&ListenerView| other.port == old.port && new.callee(other).as_ref() == callee;
        if let Some(same) = new.config.listener(&old.name).ok().filter(is_same) {
            return Some(same);
        }

        match callee {
            Some(callee) if old.host.parse().is_ok_and(is_virtual) => new
                .config
                .listeners(|it| contains(it, &callee.service))
                .find(is_same),
            _ => new
                .config
                .listeners(|it| contains(it, &old.host))
                .find(|other| other.address() == old.address()),
        }
    }
}

fn contains(resource: &Generated, text: &str) -> bool {
    memchr::memmem::find(&resource.bytes, text.as_bytes()).is_some()
}

/// The service of a gateway's cluster.
fn backend(cluster: &str, directory: &Directory) -> CalledService {
    let destination = directory.destinations(cluster).first();
    let service = destination.map_or(service_of(cluster), |it| it.name());
    CalledService {
        service: service.to_owned(),
        description: service.to_owned(),
    }
}

/// Whether an address is in the ranges from which virtual IPs are taken by default.
pub(crate) fn is_virtual(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[0] >= 240,
        IpAddr::V6(ip) => ip.segments()[..2] == [0xfd00, 0xfd00],
    }
}

/// The mesh, the zone, the client, the destination and the request.
type CallKey = (String, String, String, String, Option<String>);

struct CallSearch {
    deadline: Instant,
    /// The clusters through which no call is unreachable after the change.
    working: HashSet<ClusterUse>,
    found: BTreeMap<CallKey, UnreachableCall>,
    /// Why some calls were not followed.
    incomplete: BTreeSet<String>,
    /// Why the ends of some followed calls are unknown.
    unpredictable: BTreeSet<String>,
}

impl CallSearch {
    fn has_room(&mut self) -> bool {
        ikada_policy::deadline::check();
        let has_room = self.found.len() < MAX_CALLS && Instant::now() < self.deadline;
        if !has_room {
            let reason = "Some calls were not followed, because the answer reached its limit of \
                          time or size.";
            self.incomplete.insert(reason.to_owned());
        }
        has_room
    }

    fn works(&self, subject: &ComparedClient<'_>, cluster: &str) -> bool {
        let used = subject.use_of(cluster);
        used.is_some_and(|used| self.working.contains(&used))
    }

    /// The clusters of a client that may fail after the change.
    fn doubtful_clusters<'a>(&self, subject: &ComparedClient<'a>) -> Vec<&'a str> {
        let may_fail = |name: &&str| {
            let leads_to_proxies = subject.versions[0].contains_key(&(type_urls::ENDPOINT, *name));
            let is_affected = (subject.servers_change && leads_to_proxies)
                || subject.is_changed(type_urls::CLUSTER, name)
                || subject.is_changed(type_urls::ENDPOINT, name);
            is_affected && !self.works(subject, name)
        };
        let resources = subject.sides[0].config.resources().iter();
        let clusters = resources.filter(|it| it.type_url == type_urls::CLUSTER);
        clusters.map(|it| &*it.name).filter(may_fail).collect()
    }

    /// Returns the listeners whose calls may be lost for the other clients of its class.
    fn of_client(&mut self, subject: &ComparedClient<'_>) -> Vec<Generated> {
        let old = subject.sides[0];
        let doubtful = self.doubtful_clusters(subject);
        let routes_change =
            old.config.resources().iter().any(|it| {
                it.type_url == type_urls::ROUTE && subject.is_changed(it.type_url, &it.name)
            });

        let mut failing = Vec::new();
        for listener in listeners(old.config.resources()) {
            // The routes of a gateway are resources of their own.
            let is_affected = subject.is_changed(type_urls::LISTENER, &listener.name)
                || routes_change
                || (old.is_gateway() && !doubtful.is_empty())
                || doubtful.len() > MAX_SEARCHED_CLUSTERS
                || doubtful.iter().any(|cluster| contains(listener, cluster));
            if is_affected && !is_inbound(&listener.name) && !is_passthrough(&listener.name) {
                if !self.has_room() {
                    break;
                }
                if self.of_listener(subject, listener) {
                    failing.push(listener.clone());
                }
            }
        }
        failing
    }

    /// Returns whether a call is lost, or would be if this client were allowed to make it.
    fn of_listener(&mut self, subject: &ComparedClient<'_>, resource: &Generated) -> bool {
        let [old, new] = subject.sides;
        let Ok(listener) = old.config.listener(&resource.name) else {
            self.note_too_large(old, resource);
            return false;
        };

        let callee = old.callee(listener);
        let protocol = resource.name.rsplit(':').nth(1);
        let is_of_gateway =
            old.is_gateway() && matches!(protocol, Some("HTTP" | "HTTPS" | "TCP" | "TLS"));
        if callee.is_none() && !is_of_gateway {
            return false;
        }

        let successor = subject.successor(listener, callee.as_ref());
        let sides = [(old, Some(listener)), (new, successor)];
        let Some(samples) = requests::samples(sides, self.deadline) else {
            self.note_too_large(old, resource);
            return false;
        };

        let mut is_failing = false;
        let mut directory = None;
        for Sample {
            request,
            description,
        } in samples
        {
            if !self.has_room() {
                break;
            }

            let after = successor.map(|successor| {
                let clusters = new.clusters(successor, &request);
                let works = |all: Vec<String>| all.iter().all(|name| self.works(subject, name));
                (!clusters.is_some_and(works)).then(|| new.follow(successor, &request))
            });
            let after = match after {
                Some(Some(after)) if self.has_failure(subject, &after) => Some(after),
                Some(_) => continue,
                None => None,
            };

            let before = old.follow(listener, &request);
            is_failing |= before.end(Verdict::Denied).is_some();
            let (Some(failure), Some(cluster)) =
                (failure(&before, after.as_ref()), before.clusters.first())
            else {
                continue;
            };
            is_failing = true;

            let callee = callee.clone().unwrap_or_else(|| {
                let zone = subject.zone;
                let read = || Directory::of(&zone.world, old.proxy.mesh(), Some(zone.name()));
                backend(cluster, directory.get_or_insert_with(read))
            });
            self.add(UnreachableCall {
                mesh: old.proxy.mesh().to_owned(),
                zone: subject.zone.name().to_owned(),
                client: service_name(&new.proxy),
                client_proxy: new.proxy.name().to_owned(),
                service: callee.service,
                destination: callee.description,
                listener: subject.zone.shown_address(&listener.address()),
                request: description,
                clusters: before.clusters,
                ..failure
            });
        }
        is_failing
    }

    fn note_too_large(&mut self, client: &ClientProxy<'_>, listener: &Generated) {
        self.incomplete.insert(format!(
            "The listener {} of {} has too many routes to compare.",
            listener.name,
            client.proxy.name()
        ));
    }

    /// Whether some calls are unreachable. Otherwise it notes their clusters as working, or why
    /// that is unknown.
    fn has_failure(&mut self, subject: &ComparedClient<'_>, after: &CallOutcome) -> bool {
        if after.end(Verdict::Unreachable).is_some() {
            return true;
        }
        // An end without a proxy is beyond this control plane, and the change does not reach there.
        let doubt = after
            .end(Verdict::Unknown)
            .filter(|end| !end.proxies.is_empty());
        self.unpredictable
            .extend(doubt.map(|end| end.reason.clone()));
        let used = after
            .clusters
            .iter()
            .filter_map(|name| subject.use_of(name));
        self.working.extend(used);
        false
    }

    fn add(&mut self, call: UnreachableCall) {
        let key = (
            call.mesh.clone(),
            call.zone.clone(),
            call.client.clone(),
            call.destination.clone(),
            call.request.clone(),
        );
        self.found.entry(key).or_insert(call);
    }
}

/// How a call fails, if it gets worse. `after` is `None` if its listener is gone.
fn failure(before: &CallOutcome, after: Option<&CallOutcome>) -> Option<UnreachableCall> {
    if !before.may_get_through() {
        return None;
    }
    let Some(after) = after else {
        return Some(UnreachableCall {
            reason: "The client has no listener for the service.".to_owned(),
            ..UnreachableCall::default()
        });
    };
    let partly = after.may_get_through();
    let end = after.end(Verdict::Unreachable)?;
    let is_new = !partly || before.end(Verdict::Unreachable).is_none();
    is_new.then(|| UnreachableCall {
        partly,
        status: end.end.status,
        reason: end.reason.clone(),
        ..UnreachableCall::default()
    })
}
