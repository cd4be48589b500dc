//! The relay between models of Envoy and of the control plane. Each message may be late, and each
//! stream may break.

mod catalogue;
mod catalogue_model;
mod last_good;
mod last_known;
mod waits;

use super::*;
use crate::wire::{Address, Any, Cluster, EdsConfig, Resource, Status};
use ikada_first_use::{Needs, mark};
use proptest::prelude::*;
use prost::Message;
use std::collections::VecDeque;

const SERVICES: u8 = 5;
const CA: &str = "ca";

type Versions = BTreeMap<String, String>;

fn ip(service: u8) -> IpAddr {
    [241, 0, 0, service].into()
}

#[derive(Debug, Clone, Copy)]
struct Service {
    is_marked: bool,
    /// Its listener also uses the cluster of this service.
    mirror: u8,
    is_invalid: bool,
    is_health_checked: bool,
}

const PLAIN: Service = Service {
    is_marked: true,
    mirror: 0,
    is_invalid: false,
    is_health_checked: false,
};

/// The model's listener.
#[derive(Clone, PartialEq, Message)]
struct Listener {
    #[prost(string, repeated, tag = "1")]
    clusters: Vec<String>,
    #[prost(message, optional, tag = "2")]
    address: Option<Address>,
    #[prost(bool, tag = "3")]
    is_invalid: bool,
}

#[derive(Default)]
struct Subscription {
    names: BTreeSet<String>,
    /// What the client is believed to have, or has rejected.
    known: Versions,
    unanswered: Option<Response>,
    awaits_first: bool,
}

#[derive(Default)]
struct ControlPlane {
    /// Each has a version.
    services: BTreeMap<u8, (Service, u32)>,
    clock: u32,
    stream: Option<BTreeMap<String, Subscription>>,
    /// The names and versions in the responses that were NACKed.
    rejected: BTreeSet<(String, String)>,
}

impl ControlPlane {
    fn resources(&self, type_url: &str) -> BTreeMap<String, Resource> {
        let resource = |name: String, version: String, value: Vec<u8>| {
            (
                name.clone(),
                Resource {
                    name,
                    version,
                    resource: Some(Any {
                        type_url: type_url.to_owned(),
                        value: value.into(),
                    }),
                },
            )
        };
        if type_url == SECRET {
            return [resource(CA.to_owned(), "1".to_owned(), Vec::new())].into();
        }
        let of = |(n, (service, version)): (&u8, &(Service, u32))| {
            let clusters = vec![format!("c{n}"), format!("c{}", service.mirror)];
            let (kind, body, needs, is_marked) = match type_url {
                LISTENER => {
                    let body = Listener {
                        clusters: clusters.clone(),
                        address: None,
                        is_invalid: service.is_invalid,
                    }
                    .encode_to_vec();
                    (
                        'l',
                        body,
                        Needs {
                            addresses: vec![format!("{}:80", ip(*n))],
                            clusters,
                            secrets: Vec::new(),
                        },
                        service.is_marked,
                    )
                }
                CLUSTER => {
                    let cluster = Cluster {
                        eds: Some(EdsConfig::default()),
                        health_checks: vec![Vec::new(); service.is_health_checked.into()],
                    };
                    (
                        'c',
                        cluster.encode_to_vec(),
                        Needs {
                            secrets: vec![CA.to_owned()],
                            ..Default::default()
                        },
                        service.is_marked,
                    )
                }
                _ => ('c', Vec::new(), Needs::default(), false),
            };
            resource(
                format!("{kind}{n}"),
                version.to_string(),
                if is_marked { mark(&body, &needs) } else { body },
            )
        };
        self.services.iter().map(of).collect()
    }

    fn on_request(&mut self, request: Request) {
        let stream = self.stream.as_mut().unwrap();
        assert_eq!(
            stream.is_empty(),
            !request.node.is_empty(),
            "only the first request has the node"
        );
        let is_first = !stream.contains_key(&request.type_url);
        let own = stream.entry(request.type_url).or_default();
        // As in ikada-xds, a name that is requested again is answered with the resource or with its
        // removal.
        for name in request.subscribe {
            own.known.insert(name.clone(), "requested".to_owned());
            own.names.insert(name);
        }
        for name in request.unsubscribe {
            own.known.remove(&name);
            own.names.remove(&name);
        }
        if is_first {
            own.awaits_first = request.initial_versions.is_empty() && own.names.is_empty();
            own.known = request.initial_versions;
        }
        if let Some(response) = own
            .unanswered
            .take_if(|response| response.nonce == request.nonce)
            .filter(|_| request.error.is_some())
        {
            self.rejected.extend(
                response
                    .resources
                    .into_iter()
                    .map(|resource| (resource.name, resource.version)),
            );
        }
    }

    fn respond(&mut self, type_url: &str) -> Option<Response> {
        self.respond_with(type_url, self.resources(type_url))
    }

    fn respond_with(
        &mut self,
        type_url: &str,
        all: BTreeMap<String, Resource>,
    ) -> Option<Response> {
        let is_wildcard = matches!(type_url, CLUSTER | LISTENER | CATALOGUE);
        let own = self
            .stream
            .as_mut()?
            .get_mut(type_url)
            .filter(|own| own.unanswered.is_none())?;
        let removed: Vec<String> = own
            .known
            .keys()
            .filter(|name| is_wildcard && !all.contains_key(*name))
            .cloned()
            .collect();
        let is_due = |r: &Resource| {
            (is_wildcard || own.names.contains(&r.name))
                && own.known.get(&r.name) != Some(&r.version)
        };
        let resources: Vec<Resource> = all.into_values().filter(is_due).collect();
        if !std::mem::take(&mut own.awaits_first) && resources.is_empty() && removed.is_empty() {
            return None;
        }
        own.known.retain(|name, _| !removed.contains(name));
        own.known.extend(
            resources
                .iter()
                .map(|resource| (resource.name.clone(), resource.version.clone())),
        );
        self.clock += 1;
        let response = Response {
            type_url: type_url.to_owned(),
            nonce: self.clock.to_string(),
            resources,
            removed,
            ..Default::default()
        };
        Some(own.unanswered.insert(response).clone())
    }
}

#[derive(Default)]
struct Envoy {
    has: BTreeMap<String, Versions>,
    /// Each cluster that is not warm, and whether it has a health check.
    warming: BTreeMap<String, bool>,
    /// No cluster is ACKed while any warms.
    withheld: Vec<Request>,
    has_received_clusters: bool,
    has_subscribed_to_listeners: bool,
    has_accepted_listeners: bool,
    rejects_whole_responses: bool,
    names_no_culprit: bool,
    /// It replaces the code of Envoy's own rejections.
    rejection_code: Option<i32>,
    out: VecDeque<Request>,
}

impl Envoy {
    fn of(&mut self, type_url: &str) -> &mut Versions {
        self.has.entry(type_url.to_owned()).or_default()
    }

    fn subscribe(&mut self, type_url: &str, subscribe: Vec<String>) {
        let initial_versions = self.of(type_url).clone();
        self.out.push_back(Request {
            node: "node".into(),
            type_url: type_url.to_owned(),
            subscribe,
            initial_versions,
            ..Default::default()
        });
    }

    fn connect(&mut self) {
        self.out.clear();
        self.withheld.clear();
        let clusters: Vec<String> = self.of(CLUSTER).keys().cloned().collect();
        self.subscribe(CLUSTER, Vec::new());
        if !clusters.is_empty() {
            self.subscribe(ENDPOINTS, clusters);
            self.subscribe(SECRET, vec![CA.to_owned()]);
        }
        if self.has_subscribed_to_listeners {
            self.subscribe(LISTENER, Vec::new());
        }
    }

    fn on_response(
        &mut self,
        Response {
            type_url,
            resources,
            removed,
            nonce,
            ..
        }: Response,
    ) {
        let body = |resource: &Resource| resource.resource.clone().unwrap().value;
        assert!(
            resources
                .iter()
                .all(|resource| ikada_first_use::unmark(&body(resource)).is_none()),
            "Envoy gets no mark"
        );
        let is_invalid = |resource: &&Resource| {
            type_url == LISTENER && Listener::decode(body(resource)).unwrap().is_invalid
        };
        let invalid: Vec<&str> = resources
            .iter()
            .filter(is_invalid)
            .map(|resource| &*resource.name)
            .collect();
        let message = if self.names_no_culprit {
            "bad".to_owned()
        } else {
            format!(
                "Error adding/updating listener(s) {}: bad",
                invalid.join(": bad, ")
            )
        };
        let code = self.rejection_code.unwrap_or(13);
        let error = (!invalid.is_empty()).then_some(Status { code, message });
        let is_applied = error.is_none() || !self.rejects_whole_responses;
        for name in removed.iter().filter(|_| is_applied) {
            if self.of(&type_url).remove(name).is_some() && type_url == CLUSTER {
                self.warming.remove(name);
                self.of(ENDPOINTS).remove(name);
                self.out.push_back(Request {
                    type_url: ENDPOINTS.to_owned(),
                    unsubscribe: vec![name.clone()],
                    ..Default::default()
                });
            }
        }
        for resource in resources
            .iter()
            .filter(|resource| is_applied && !invalid.contains(&&*resource.name))
        {
            if type_url == ENDPOINTS && !self.of(CLUSTER).contains_key(&resource.name) {
                continue;
            }
            if self
                .of(&type_url)
                .insert(resource.name.clone(), resource.version.clone())
                .is_none()
                && type_url == CLUSTER
            {
                self.warming.insert(
                    resource.name.clone(),
                    !Cluster::decode(body(resource))
                        .unwrap()
                        .health_checks
                        .is_empty(),
                );
                self.subscribe(ENDPOINTS, vec![resource.name.clone()]);
                self.subscribe(SECRET, vec![CA.to_owned()]);
            }
        }
        self.has_accepted_listeners |= type_url == LISTENER && error.is_none();
        let answer = Request {
            type_url: type_url.clone(),
            nonce,
            error,
            ..Default::default()
        };
        if type_url == CLUSTER {
            self.has_received_clusters = true;
            self.withheld.push(answer)
        } else {
            self.out.push_back(answer)
        }
        let endpoints = self.of(ENDPOINTS).clone();
        let has_ca = self.of(SECRET).contains_key(CA);
        self.warming.retain(|name, is_health_checked| {
            *is_health_checked || !has_ca || !endpoints.contains_key(name)
        });
        self.release();
    }

    fn release(&mut self) {
        if self.warming.is_empty() && self.has_received_clusters {
            self.out.extend(self.withheld.drain(..));
            if !std::mem::replace(&mut self.has_subscribed_to_listeners, true) {
                self.subscribe(LISTENER, Vec::new());
            }
        }
    }
}

#[derive(Debug, Clone)]
enum Event {
    Put(u8, Service),
    Delete(u8),
    Use(u8),
    /// The control plane sends what it has of this type.
    Respond(&'static str),
    /// A message arrives on one of the four ways.
    Deliver(u8),
    /// Health checks pass, and Envoy stops waiting for what has not come.
    Timeout,
    ControlPlaneDies,
    ControlPlaneReturns,
    Reload,
    EnvoyCrashes,
    /// All messages arrive.
    Settle,
}

struct Simulation {
    state: RelayState,
    envoy: Envoy,
    server: ControlPlane,
    to_envoy: VecDeque<Response>,
    to_server: VecDeque<Request>,
    from_server: VecDeque<Response>,
    used: BTreeSet<IpAddr>,
    /// The names that Envoy has ever had a reason to get.
    allowed: BTreeSet<String>,
    /// The last version of each listener that Envoy was sent on this stream.
    sent_listeners: Versions,
}

impl Simulation {
    fn new(events: impl IntoIterator<Item = Event>) -> Simulation {
        let state = RelayState::new(BTreeSet::new(), SavedConfiguration::default());
        let envoy = Envoy::default();
        let server = ControlPlane::default();
        let (to_envoy, to_server, from_server, used, allowed) = Default::default();
        let mut bed = Simulation {
            state,
            envoy,
            server,
            to_envoy,
            to_server,
            from_server,
            used,
            allowed,
            sent_listeners: Versions::new(),
        };
        bed.envoy.connect();
        bed.play([Event::ControlPlaneReturns]);
        bed.play(events);
        bed
    }

    fn play(&mut self, events: impl IntoIterator<Item = Event>) {
        for event in events {
            self.apply(event);
            self.poll();
        }
    }

    fn poll(&mut self) {
        for (name, held) in &self.state.listeners.held {
            if held.needs.is_none()
                || self.used.contains(&ip(name[1..].parse().unwrap()))
                || self.allowed.contains(&**name)
            {
                self.allowed
                    .extend(held.clusters().iter().cloned().chain([name.to_string()]));
            }
        }
        self.allowed.extend(
            self.state
                .clusters
                .held
                .iter()
                .filter(|(_, held)| held.needs.is_none())
                .map(|(name, _)| name.to_string()),
        );
        let output = self.state.poll();
        for response in output
            .to_envoy
            .iter()
            .filter(|response| response.type_url != SECRET)
        {
            for Resource { name, version, .. } in &response.resources {
                assert!(
                    self.allowed.contains(name),
                    "{name} is loaded without a use"
                );

                // A starting Envoy gets whole sets. They repeat a listener that the control plane
                // has sent ahead of its cluster.
                if response.type_url == LISTENER {
                    let previous = self.sent_listeners.insert(name.clone(), version.clone());
                    if self.state.is_starting() && previous.as_ref() == Some(version) {
                        continue;
                    }
                }

                let needed = self
                    .state
                    .listeners
                    .held
                    .get(&**name)
                    .into_iter()
                    .flat_map(Held::clusters);
                for cluster in
                    needed.filter(|cluster| self.state.clusters.held.contains_key(cluster.as_str()))
                {
                    assert!(
                        self.envoy.of(CLUSTER).contains_key(cluster),
                        "{name} comes before {cluster}"
                    );
                }
            }
        }
        for ack in output
            .to_control_plane
            .iter()
            .filter(|request| !request.nonce.is_empty() && request.error.is_none())
        {
            let sent = self.server.stream.as_ref().unwrap()[&ack.type_url]
                .unanswered
                .as_ref()
                .unwrap();
            // Envoy may have a subscription on its way, and then gets the resource after it.
            let is_subscribed = |name: &str| {
                self.state
                    .endpoints
                    .envoy
                    .as_ref()
                    .is_some_and(|envoy| envoy.subscribed.contains(name))
            };
            for resource in sent
                .resources
                .iter()
                .filter(|resource| ack.type_url != ENDPOINTS || is_subscribed(&resource.name))
            {
                let has = self.envoy.of(&ack.type_url).get(&resource.name).cloned();
                assert!(
                    has.is_none_or(|has| has == resource.version)
                        || !self.envoy.has_accepted_listeners,
                    "{resource:?} is ACKed too early"
                );
            }
        }
        self.to_envoy.extend(output.to_envoy);
        self.to_server.extend(output.to_control_plane);
    }

    fn restart(&mut self) {
        let is_up = self.server.stream.is_some();
        self.apply(Event::ControlPlaneDies);
        self.state.on_envoy_closed();
        self.state = RelayState::new(self.used.clone(), self.state.save());
        self.to_envoy.clear();
        self.sent_listeners.clear();
        self.envoy.connect();
        if is_up {
            self.apply(Event::ControlPlaneReturns);
        }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Put(n, service) => {
                self.server.clock += 1;
                self.server.services.insert(n, (service, self.server.clock));
            }
            Event::Delete(n) => drop(self.server.services.remove(&n)),
            Event::Use(n) => {
                self.used.insert(ip(n));
                self.state.load(ip(n));
            }
            Event::Respond(type_url) => self.from_server.extend(self.server.respond(type_url)),
            Event::Deliver(0) => self
                .from_server
                .pop_front()
                .into_iter()
                .for_each(|response| self.state.on_response(response)),
            Event::Deliver(1) => self
                .to_envoy
                .pop_front()
                .into_iter()
                .for_each(|response| self.envoy.on_response(response)),
            Event::Deliver(2) => self
                .envoy
                .out
                .pop_front()
                .into_iter()
                .for_each(|request| self.state.on_request(request)),
            Event::Deliver(_) => self
                .to_server
                .pop_front()
                .into_iter()
                .for_each(|request| self.server.on_request(request)),
            Event::Timeout => {
                self.envoy.warming.clear();
                self.envoy.release();
            }
            Event::ControlPlaneDies => {
                (self.server.stream, self.to_server, self.from_server) = Default::default();
                self.state.on_upstream_closed();
            }
            Event::ControlPlaneReturns if self.server.stream.is_some() => {}
            Event::ControlPlaneReturns => {
                self.server.stream = Some(BTreeMap::new());
                self.state.on_upstream_opened(true);
                self.state.on_feature_known();
            }
            Event::Reload => self.restart(),
            Event::EnvoyCrashes => {
                self.envoy = Envoy {
                    rejects_whole_responses: self.envoy.rejects_whole_responses,
                    ..Envoy::default()
                };
                self.restart();
            }
            Event::Settle => {
                for _ in 0..1000 {
                    self.play([CLUSTER, ENDPOINTS, SECRET, LISTENER].map(Event::Respond));
                    if self.from_server.len()
                        + self.to_envoy.len()
                        + self.envoy.out.len()
                        + self.to_server.len()
                        == 0
                    {
                        return;
                    }
                    self.play((0..4).map(Event::Deliver));
                }
                panic!("the messages do not end");
            }
        }
    }

    fn finish(&mut self) {
        for _ in 0..4 {
            self.play([Event::Settle, Event::Timeout, Event::Settle]);
        }
    }

    fn names(&mut self, type_url: &str) -> String {
        self.envoy
            .of(type_url)
            .keys()
            .cloned()
            .collect::<Vec<_>>()
            .join(" ")
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let service = (
        prop::bool::weighted(0.8),
        0..SERVICES,
        prop::bool::weighted(0.15),
        prop::bool::weighted(0.2),
    )
        .prop_map(
            |(is_marked, mirror, is_invalid, is_health_checked)| Service {
                is_marked,
                mirror,
                is_invalid,
                is_health_checked,
            },
        );
    let faults = vec![
        Event::ControlPlaneDies,
        Event::ControlPlaneReturns,
        Event::ControlPlaneReturns,
        Event::Reload,
        Event::EnvoyCrashes,
    ];
    let event = prop_oneof![
        6 => (0..SERVICES, service).prop_map(|(n, service)| Event::Put(n, service)),
        1 => (0..SERVICES).prop_map(Event::Delete),
        3 => (0..SERVICES).prop_map(Event::Use),
        8 => prop::sample::select(vec![CLUSTER, ENDPOINTS, SECRET, LISTENER]).prop_map(Event::Respond),
        24 => (0..4u8).prop_map(Event::Deliver),
        2 => Just(Event::Timeout),
        3 => Just(Event::Settle),
        3 => prop::sample::select(faults),
    ];
    prop::collection::vec(event, 0..120)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..crate::seeded() })]

    #[test]
    fn envoy_ends_with_what_is_used_and_the_control_plane_hears_of_each_rejection(events in events(), rejects_whole_responses: bool) {
        let mut bed = Simulation::new([]);
        bed.envoy.rejects_whole_responses = rejects_whole_responses;
        bed.play(events.into_iter().chain([Event::ControlPlaneReturns]));
        bed.finish();
        for (n, (service, version)) in bed.server.services.clone() {
            if service.is_invalid && (!service.is_marked || bed.used.contains(&ip(n))) {
                prop_assert!(bed.server.rejected.contains(&(format!("l{n}"), version.to_string())), "the rejection of l{n} is not reported");
            }
            if service.is_invalid {
                bed.play([Event::Put(n, Service { is_invalid: false, ..service })]);
            }
        }
        bed.finish();
        prop_assert!(bed.envoy.has_accepted_listeners);
        prop_assert!(bed.server.stream.iter().flatten().all(|(_, own)| own.unanswered.is_none()), "a response is never answered");
        for (n, (service, version)) in bed.server.services.clone() {
            let has = bed.envoy.of(LISTENER).get(&format!("l{n}")).cloned();
            let version = version.to_string();
            prop_assert!(has.map_or(service.is_marked && !bed.used.contains(&ip(n)), |has| has == version), "l{n} is missing or old");
        }

        // Whatever was never used is there without the control plane.
        bed.play([Event::ControlPlaneDies].into_iter().chain((0..SERVICES).map(Event::Use)));
        bed.finish();
        for type_url in [CLUSTER, ENDPOINTS, LISTENER] {
            let expected: Versions = bed.server.resources(type_url).into_iter().map(|(name, resource)| (name, resource.version)).collect();
            prop_assert_eq!(&*bed.envoy.of(type_url), &expected, "{}", type_url);
        }
        for (n, _) in bed.server.services.iter().filter(|(_, (service, _))| service.is_marked) {
            prop_assert_eq!(bed.state.progress(ip(*n), Some(80)), LoadProgress::Loaded);
        }
    }
}

fn mesh(services: &[Service]) -> Simulation {
    Simulation::new(
        (0..)
            .zip(services)
            .map(|(n, service)| Event::Put(n, *service))
            .chain([Event::Settle]),
    )
}

#[test]
fn a_slow_health_check_delays_only_the_listeners_that_need_it() {
    let mut bed = mesh(&[
        PLAIN,
        Service {
            is_health_checked: true,
            ..PLAIN
        },
        PLAIN,
        PLAIN,
    ]);
    bed.play([Event::Use(1), Event::Settle, Event::Use(2), Event::Settle]);
    assert_eq!(
        (bed.names(LISTENER), bed.state.progress(ip(1), None)),
        ("l2".to_owned(), LoadProgress::Pending)
    );
    bed.play([Event::Timeout, Event::Settle]);
    let report = bed.state.report();
    assert_eq!(
        [report.listeners, report.clusters, report.endpoints].map(|names| names.join(" ")),
        ["l1 l2", "c0 c1 c2", "c0 c1 c2"]
    );
    assert_eq!(
        (
            bed.state.counts(),
            bed.state.is_held_back("l3"),
            bed.state.is_held_back("c0")
        ),
        ((4, 2), true, false)
    );
    assert_eq!(bed.state.progress(ip(1), Some(81)), LoadProgress::Absent);
}

#[test]
fn a_rejection_without_a_name_spares_the_services_that_were_loaded_with_it() {
    let mut bed = mesh(&[
        PLAIN,
        Service {
            is_invalid: true,
            ..PLAIN
        },
        PLAIN,
    ]);
    bed.envoy.rejects_whole_responses = true;
    bed.envoy.names_no_culprit = true;
    // The health check makes the three listeners wait for each other.
    bed.play([
        Event::Put(
            0,
            Service {
                is_health_checked: true,
                ..PLAIN
            },
        ),
        Event::Settle,
    ]);
    bed.play(
        (0..3)
            .map(Event::Use)
            .chain([Event::Settle, Event::Timeout, Event::Settle]),
    );
    assert_eq!(
        (bed.names(LISTENER), bed.state.progress(ip(1), Some(80))),
        ("l0 l2".to_owned(), LoadProgress::Rejected)
    );
    assert_eq!(
        bed.server
            .rejected
            .iter()
            .map(|(name, _)| name)
            .collect::<Vec<_>>(),
        ["l1"]
    );
}

#[test]
fn a_first_use_does_not_make_a_proxy_ready_whose_listeners_are_rejected() {
    let mut bed = mesh(&[
        Service {
            is_marked: false,
            is_invalid: true,
            ..PLAIN
        },
        PLAIN,
    ]);
    bed.play([Event::Use(1), Event::Settle]);
    assert_eq!(
        (bed.names(LISTENER), bed.state.progress(ip(1), None)),
        ("l1".to_owned(), LoadProgress::Loaded)
    );
    assert!(!bed.envoy.has_accepted_listeners);
}

#[test]
fn two_invalid_listeners_of_a_new_envoy_are_each_reported_and_the_messages_end() {
    let invalid = Service {
        is_marked: false,
        is_invalid: true,
        ..PLAIN
    };
    let mut bed = mesh(&[invalid]);
    bed.play([Event::Put(1, invalid), Event::Settle]);
    assert_eq!(
        bed.server
            .rejected
            .iter()
            .map(|(name, _)| name)
            .collect::<Vec<_>>(),
        ["l0", "l1"]
    );
}

#[test]
fn an_invalid_listener_that_is_deleted_while_it_is_requested_again_does_not_block_a_new_envoy() {
    let unmarked = Service {
        is_marked: false,
        ..PLAIN
    };
    let mut bed = mesh(&[Service {
        is_invalid: true,
        ..unmarked
    }]);
    bed.play([
        Event::Put(1, unmarked),
        Event::Respond(LISTENER),
        Event::Delete(0),
        Event::Settle,
    ]);
    assert_eq!(
        (bed.names(LISTENER), bed.envoy.has_accepted_listeners),
        ("l1".to_owned(), true)
    );
}
