//! Finds the calls that get through before a change, and fail on their way after it.
//!
//! The comparison of proxies notes which clients and servers change. Then each route of each client
//! that may be affected is followed in both worlds, as `why` follows it. A cluster that works for
//! one client is not followed again for the others that have the same one.

use super::{
    Pair,
    guards::{is_passthrough, service_of},
    permissions::is_inbound,
    requests::{self, Sample},
};
use crate::{
    Explainer,
    permission::port_of,
    route,
    why::outcome::{Callee, Client, Network, Outcome},
    zone::{Zone, listeners, service_name},
};
use ikada_api_types::{
    explain::Verdict,
    unreachable::{UnreachableCall, UnreachableCalls},
};
use ikada_envoy::{Generated, type_urls};
use ikada_model::{Dataplane, JsonExt, Key, Kind, Resource};
use ikada_traffic::{Directory, permissions::trust_domain};
use ikada_world::World;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
    rc::Rc,
    time::Instant,
};

const MAX_CALLS: usize = 10_000;
/// These kinds leave every call its way. What permissions deny is listed elsewhere.
const KEEP_THE_WAY: [Kind; 17] = [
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

/// What the comparison of proxies has found that may cut off a call.
#[derive(Default)]
pub(super) struct Suspects {
    is_possible: bool,
    /// A fault can be injected for single clients, so no client stands for another.
    differs_by_client: bool,
    /// One Dataplane of each group of equal ones, with the position of its zone.
    clients: BTreeSet<(usize, Key)>,
    /// Those whose own configuration changes.
    changed: HashSet<(usize, Key)>,
    /// The meshes in which an inbound or a zone proxy changes. An empty name stands for all.
    servers: BTreeSet<String>,
}

impl Suspects {
    pub(super) fn new(changed: &[&Key]) -> Suspects {
        let is_fault =
            |key: &&Key| matches!(key.kind, Kind::FaultInjection | Kind::MeshFaultInjection);
        Suspects {
            is_possible: changed.iter().any(|key| !KEEP_THE_WAY.contains(&key.kind)),
            differs_by_client: changed.iter().any(is_fault),
            ..Suspects::default()
        }
    }

    /// Adds a proxy that stands for a group, whether or not its configuration is compared.
    pub(super) fn add_client(&mut self, zone: usize, proxy: &Resource) {
        if self.is_possible && proxy.kind() == Kind::Dataplane {
            self.clients.insert((zone, proxy.key.clone()));
        }
    }

    /// Notes the Envoy resources of a proxy that differ.
    pub(super) fn add_changes(
        &mut self,
        zone: usize,
        [before, after]: &[Zone; 2],
        [stored, proxy]: [&Resource; 2],
        changed: &[Pair<'_>],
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
            self.add_client(zone, proxy);
            self.changed.insert((zone, proxy.key.clone()));
        }
        if existing.any(|pair| is_zone_proxy || is_inbound(pair.name))
            || before.identities(stored) != after.identities(proxy)
        {
            self.servers.insert(proxy.mesh().to_owned());
        }
    }

    /// Follows the calls that may be affected, until the deadline.
    pub(super) fn examine(
        &self,
        explainer: &Explainer,
        worlds: [&World; 2],
        zones: Vec<[Zone; 2]>,
        deadline: Instant,
    ) -> UnreachableCalls {
        let zones: Vec<[Rc<Zone>; 2]> = zones.into_iter().map(|pair| pair.map(Rc::new)).collect();
        let servers_change = |mesh: &str| self.servers.contains("") || self.servers.contains(mesh);
        let mut meshes = BTreeMap::<&str, Vec<&(usize, Key)>>::new();
        for client in &self.clients {
            if self.changed.contains(client) || servers_change(&client.1.mesh) {
                meshes.entry(&client.1.mesh).or_default().push(client);
            }
        }
        let mut search = Search {
            deadline,
            working: HashSet::new(),
            found: BTreeMap::new(),
            incomplete: BTreeSet::new(),
        };
        for (mesh, mut clients) in meshes {
            // If the time runs out, the clients that change themselves have been examined.
            clients.sort_by_key(|client| !self.changed.contains(client));
            let networks = [0, 1].map(|side| {
                let known = zones.iter().map(|pair| &pair[side]);
                Network::new(explainer, worlds[side], mesh, known)
            });
            for (at, key) in clients {
                if !search.has_room() {
                    break;
                }
                let zone = &zones[*at][0];
                // The comparison of proxies has reported one that cannot be generated.
                if let [Some(old), Some(new)] =
                    networks.each_ref().map(|it| it.client(zone.name(), key))
                {
                    let subject = Subject::new(zone, [&old, &new], self, servers_change(mesh));
                    search.of_client(&subject);
                }
            }
        }
        UnreachableCalls {
            calls: search.found.into_values().collect(),
            incomplete: search
                .incomplete
                .into_iter()
                .take(super::MAX_REASONS)
                .collect(),
        }
    }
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
struct Subject<'a> {
    /// Its zone before the change.
    zone: &'a Zone,
    sides: [&'a Client<'a>; 2],
    versions: [Versions<'a>; 2],
    class: Rc<str>,
    servers_change: bool,
}

impl<'a> Subject<'a> {
    fn new(
        zone: &'a Zone,
        sides: [&'a Client<'a>; 2],
        suspects: &Suspects,
        servers_change: bool,
    ) -> Self {
        let new = sides[1];
        let known_as = if suspects.differs_by_client {
            Some(new.proxy.name())
        } else {
            new.identities.first().and_then(|id| trust_domain(id))
        };
        let version = |it: &'a Generated| ((it.type_url, &*it.name), it.version);
        Subject {
            zone,
            sides,
            versions: sides.map(|side| side.resources().iter().map(version).collect()),
            class: format!("{} {} {known_as:?}", zone.name(), new.proxy.mesh()).into(),
            servers_change,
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
    fn successor(&self, old: &Value, callee: Option<&Callee>) -> Option<Rc<Value>> {
        let new = self.sides[1];
        let same_name = new.read(type_urls::LISTENER, old["name"].text());
        let is_same = |other: &Rc<Value>| {
            port_of(other) == port_of(old) && new.callee(other).as_ref() == callee
        };
        if same_name.as_ref().is_some_and(is_same) {
            return same_name;
        }
        let containing = |text: &str| {
            let has_text =
                |it: &&Generated| memchr::memmem::find(&it.bytes, text.as_bytes()).is_some();
            let found = listeners(new.resources()).filter(has_text);
            found.map(|listener| new.json(listener)).collect::<Vec<_>>()
        };
        let ip = old["address"]["socketAddress"]["address"].text();
        match callee {
            Some(callee) if is_virtual(ip) => containing(&callee.service).into_iter().find(is_same),
            _ => containing(ip)
                .into_iter()
                .find(|other| other["address"] == old["address"]),
        }
    }
}

/// The service of a gateway's cluster.
fn backend(cluster: &str, directory: &Directory) -> Callee {
    let destination = directory.destinations(cluster).first();
    let service = destination.map_or(service_of(cluster), |it| it.name());
    Callee {
        service: service.to_owned(),
        description: service.to_owned(),
    }
}

/// Whether an address is in the ranges from which virtual IPs are taken by default.
fn is_virtual(ip: &str) -> bool {
    match ip.parse() {
        Ok(IpAddr::V4(ip)) => ip.octets()[0] >= 240,
        Ok(IpAddr::V6(ip)) => ip.segments()[..2] == [0xfd00, 0xfd00],
        Err(_) => false,
    }
}

/// The mesh, the zone, the client, the destination and the request.
type CallKey = (String, String, String, String, Option<String>);

struct Search {
    deadline: Instant,
    /// The clusters through which no call is unreachable after the change.
    working: HashSet<ClusterUse>,
    found: BTreeMap<CallKey, UnreachableCall>,
    incomplete: BTreeSet<String>,
}

impl Search {
    fn has_room(&mut self) -> bool {
        let has_room = self.found.len() < MAX_CALLS && Instant::now() < self.deadline;
        if !has_room {
            let reason = "Some calls were not followed, because the answer reached its limit of \
                          time or size.";
            self.incomplete.insert(reason.to_owned());
        }
        has_room
    }

    fn works(&self, subject: &Subject<'_>, cluster: &str) -> bool {
        let used = subject.use_of(cluster);
        used.is_some_and(|used| self.working.contains(&used))
    }

    /// The clusters of a client that may fail after the change.
    fn doubtful_clusters<'a>(&self, subject: &Subject<'a>) -> Vec<&'a str> {
        let may_fail = |name: &&str| {
            let leads_to_proxies = subject.versions[0].contains_key(&(type_urls::ENDPOINT, *name));
            let is_affected = (subject.servers_change && leads_to_proxies)
                || subject.is_changed(type_urls::CLUSTER, name)
                || subject.is_changed(type_urls::ENDPOINT, name);
            is_affected && !self.works(subject, name)
        };
        let resources = subject.sides[0].resources().iter();
        let clusters = resources.filter(|it| it.type_url == type_urls::CLUSTER);
        clusters.map(|it| &*it.name).filter(may_fail).collect()
    }

    fn of_client(&mut self, subject: &Subject<'_>) {
        let old = subject.sides[0];
        let doubtful = self.doubtful_clusters(subject);
        let routes_change = old
            .resources()
            .iter()
            .any(|it| it.type_url == type_urls::ROUTE && subject.is_changed(it.type_url, &it.name));
        for listener in listeners(old.resources()) {
            let names = |cluster: &&str| {
                memchr::memmem::find(&listener.bytes, cluster.as_bytes()).is_some()
            };
            // The routes of a gateway are resources of their own.
            let is_affected = subject.is_changed(type_urls::LISTENER, &listener.name)
                || routes_change
                || (old.is_gateway() && !doubtful.is_empty())
                || doubtful.iter().any(names);
            if is_affected && !is_inbound(&listener.name) && !is_passthrough(&listener.name) {
                if !self.has_room() {
                    return;
                }
                self.of_listener(subject, listener);
            }
        }
    }

    fn of_listener(&mut self, subject: &Subject<'_>, resource: &Generated) {
        let [old, new] = subject.sides;
        let listener = old.json(resource);
        let callee = old.callee(&listener);
        let protocol = resource.name.rsplit(':').nth(1);
        let is_of_gateway =
            old.is_gateway() && matches!(protocol, Some("HTTP" | "HTTPS" | "TCP" | "TLS"));
        if callee.is_none() && !is_of_gateway && !listener.is_null() {
            return;
        }
        let successor = subject.successor(&listener, callee.as_ref());
        let after = (new, successor.as_deref().unwrap_or(&Value::Null));
        let samples = requests::samples([(old, &listener), after], self.deadline);
        let Some(samples) = samples.filter(|_| !listener.is_null()) else {
            self.incomplete.insert(format!(
                "The listener {} of {} has too many routes to compare.",
                resource.name,
                old.proxy.name()
            ));
            return;
        };
        let mut directory = None;
        for Sample {
            request,
            description,
        } in samples
        {
            if !self.has_room() {
                return;
            }
            let after = successor.as_ref().map(|successor| {
                let clusters = new.clusters(successor, &request);
                let works = |all: Vec<String>| all.iter().all(|name| self.works(subject, name));
                (!clusters.is_some_and(works)).then(|| new.follow(successor, &request))
            });
            let after = match after {
                Some(Some(after)) if self.has_failure(subject, &after) => Some(after),
                Some(_) => continue,
                None => None,
            };
            let before = old.follow(&listener, &request);
            let (Some(failure), Some(cluster)) =
                (failure(&before, after.as_ref()), before.clusters.first())
            else {
                continue;
            };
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
                listener: subject
                    .zone
                    .shown_address(&route::address(&listener["address"])),
                request: description,
                clusters: before.clusters,
                ..failure
            });
        }
    }

    /// Whether some calls are unreachable. Otherwise it notes their clusters as working, or why
    /// that is unknown.
    fn has_failure(&mut self, subject: &Subject<'_>, after: &Outcome) -> bool {
        if after.end(Verdict::Unreachable).is_some() {
            return true;
        }
        // An end without a proxy is beyond this control plane, and the change does not reach there.
        let doubt = after
            .end(Verdict::Unknown)
            .filter(|end| !end.proxies.is_empty());
        self.incomplete.extend(doubt.map(|end| end.reason.clone()));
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
fn failure(before: &Outcome, after: Option<&Outcome>) -> Option<UnreachableCall> {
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
