//! Calls by address, seen only through events and actions.

use crate::{
    wire::{Any, CLUSTER, ENDPOINTS, LISTENER, Request, Resource, Response},
    *,
};
use ikada_envoy::json::{from_value, to_value};
use ikada_first_use::{
    catalogue::{Page, Row, Table},
    listed::{CallTemplate, NAME, Owner, PAGES_TYPE, TEMPLATE_TYPE, call_name},
};
use prost::Message;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    time::{Duration, SystemTime},
};

const TCP_PROXY: &str =
    "type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy";
const TLS: &str =
    "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext";
const NOW: RelayTime = RelayTime {
    elapsed: Duration::ZERO,
    wall: SystemTime::UNIX_EPOCH,
};
const NEW_NODE: NodeFeatures = NodeFeatures {
    knows_first_use: true,
    knows_catalogue: true,
    knows_listed_addresses: true,
};
const OWN: &str = "10.0.0.1:80";
/// The caller's machine. Its last address is unproven.
const LOCAL_IPS: [&str; 4] = ["127.0.0.1", "::1", "10.0.0.1", "172.17.0.1"];
/// The inbound of this owner names one address.
const BOUND: &str = "bound";
/// The firewall of this owner lets the caller past its sidecar.
const EXCLUDING: &str = "excluding";

fn server() -> SocketAddr {
    "10.0.0.2:80".parse().unwrap()
}

fn at(address: &str) -> SocketAddr {
    address.parse().unwrap()
}

fn resource(type_url: &str, name: &str, version: String, body: Vec<u8>) -> Resource {
    Resource {
        name: name.to_owned(),
        version,
        resource: Some(Any {
            type_url: type_url.to_owned(),
            value: body.into(),
        }),
    }
}

fn template(allows_outside: bool) -> Resource {
    let tcp = json!({"name": "tcp", "typedConfig": {"@type": TCP_PROXY}});
    let listener = json!({"bindToPort": false, "filterChains": [{"filters": [tcp]}]});
    let validation = json!({"combinedValidationContext": {"defaultValidationContext": {}}});
    let tls = json!({"@type": TLS, "commonTlsContext": validation});
    let cluster = json!({"transportSocket": {"name": "tls", "typedConfig": tls}});
    let passthrough = from_value(CLUSTER, &json!({"name": "passthrough"})).unwrap();

    let template = CallTemplate {
        listener: from_value(LISTENER, &listener).unwrap(),
        cluster: from_value(CLUSTER, &cluster).unwrap(),
        passthrough: allows_outside.then_some(passthrough),
        own_addresses: vec![OWN.to_owned()],
        local_ips: LOCAL_IPS.map(str::to_owned).into(),
        source_ips: vec!["10.0.0.1".to_owned()],
        zone: "east".to_owned(),
        ..CallTemplate::default()
    };
    let version = allows_outside.to_string();
    resource(TEMPLATE_TYPE, NAME, version, template.encode_to_vec())
}

fn listener_at(name: &str, address: SocketAddr) -> Resource {
    let socket = json!({"address": address.ip().to_string(), "portValue": address.port()});
    let listener = json!({"name": name, "address": {"socketAddress": socket}});
    let body = from_value(LISTENER, &listener).unwrap();
    resource(LISTENER, name, "1".to_owned(), body)
}

fn request(type_url: &str) -> Request {
    Request {
        node: "node".into(),
        type_url: type_url.to_owned(),
        ..Request::default()
    }
}

/// A relay that loads all services, with an Envoy that accepts everything at once.
struct TestCaller {
    relay: SidecarRelay,
    /// The node's.
    pages: BTreeMap<String, Page>,
    /// Envoy's.
    listeners: BTreeMap<String, Value>,
    clusters: BTreeMap<String, Value>,
    /// The listeners that Envoy has had to drain.
    drained: Vec<String>,
    to_node: Vec<Request>,
}

impl TestCaller {
    /// Its node has sent clusters and listeners.
    fn connect(epoch: u32, saved: Option<&SavedConfiguration>, node: NodeFeatures) -> TestCaller {
        let start = RelayStart {
            epoch,
            saved,
            ..RelayStart::default()
        };
        let mut caller = TestCaller {
            relay: SidecarRelay::start(start, NOW).0,
            pages: BTreeMap::new(),
            listeners: BTreeMap::new(),
            clusters: BTreeMap::new(),
            drained: Vec::new(),
            to_node: Vec::new(),
        };

        caller.on_own(SessionEvent::Hold(HoldEvent::ListsKept));
        caller.on_own(SessionEvent::EnvoyConnected(ConnectionClosing::Unused));
        caller.on_own(SessionEvent::EnvoyRequest(request(CLUSTER)));
        caller.on_own(SessionEvent::EnvoyRequest(request(LISTENER)));
        caller.on_own(SessionEvent::NodeStreamOpened);
        caller.on_own(SessionEvent::NodeAccepted(node));
        caller.send(CLUSTER, Vec::new(), Vec::new());
        let own = listener_at("admin", "127.0.0.1:9901".parse().unwrap());
        caller.send(LISTENER, vec![own], Vec::new());
        caller
    }

    /// It has called the server, which `web` lists.
    fn calling() -> TestCaller {
        let mut caller = TestCaller::connect(0, None, NEW_NODE);
        caller.send(TEMPLATE_TYPE, vec![template(true)], Vec::new());
        caller.set_owner(server(), "web", true);
        caller.handle(RelayEvent::ListedAddressUsed(server()));
        caller
    }

    fn handle(&mut self, event: RelayEvent) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            for action in self.relay.handle(event, NOW) {
                let answer = match action {
                    RelayAction::Session(EnvoyRole::Own, action) => self.carry_out(action),
                    _ => None,
                };
                events.extend(answer.map(|it| RelayEvent::Session(EnvoyRole::Own, it)));
            }
        }
    }

    fn carry_out(&mut self, action: SessionAction) -> Option<SessionEvent> {
        match action {
            SessionAction::SendToEnvoy(response) => Some(self.accept(response)),
            SessionAction::WriteHoldLists => Some(SessionEvent::Hold(HoldEvent::ListsWritten)),
            SessionAction::SendToNode(request) => {
                self.to_node.push(request);
                None
            }
            _ => None,
        }
    }

    fn accept(&mut self, response: Response) -> SessionEvent {
        let is_listener = response.type_url == LISTENER;
        let all = if is_listener {
            &mut self.listeners
        } else {
            &mut self.clusters
        };

        let mut replaced = response.removed;
        replaced.retain(|name| all.remove(name).is_some());
        for one in response.resources {
            let new = to_value(&response.type_url, &one.resource.unwrap().value).unwrap();
            let old = all.insert(one.name.clone(), new.clone());
            replaced.extend(old.filter(|old| *old != new).map(|_| one.name));
        }
        if is_listener {
            self.drained.append(&mut replaced);
        }

        let addresses = self.listeners.values().map(|it| it["address"].to_string());
        assert_eq!(BTreeSet::from_iter(addresses).len(), self.listeners.len());
        SessionEvent::EnvoyRequest(Request {
            nonce: response.nonce,
            ..request(&response.type_url)
        })
    }

    fn on_own(&mut self, event: SessionEvent) {
        self.handle(RelayEvent::Session(EnvoyRole::Own, event));
    }

    fn send(&mut self, type_url: &str, resources: Vec<Resource>, removed: Vec<String>) {
        self.on_own(SessionEvent::NodeResponse(Response {
            type_url: type_url.to_owned(),
            nonce: "nonce".to_owned(),
            resources,
            removed,
            ..Response::default()
        }));
    }

    fn set_owner(&mut self, address: SocketAddr, name: &str, is_listed: bool) {
        let owner = Owner {
            statistics: name.to_owned(),
            identities: vec![format!("spiffe://default/{name}")],
            is_on_local_ips: name != BOUND,
            excluded_clients: if name == EXCLUDING {
                "10.0.0.0/24"
            } else {
                "10.9.0.0/16"
            }
            .to_owned(),
        };
        let row = Row {
            service: address.to_string(),
            id: name.to_owned(),
            value: is_listed.then(|| owner.encode_to_vec().into()),
        };
        let name = Table::Listed.page_of(&row.service);
        let page = self.pages.entry(name.clone());
        let page = page.or_insert_with(|| Page::empty(&name));
        page.change(vec![row]).unwrap();

        let version = format!("{:016x}", page.version());
        let whole = resource(PAGES_TYPE, &name, version, page.whole().to_vec());
        if page.is_empty() {
            self.send(PAGES_TYPE, Vec::new(), vec![name]);
        } else {
            self.send(PAGES_TYPE, vec![whole], Vec::new());
        }
    }

    fn state(&self) -> &RelayState {
        self.relay.own().state()
    }

    fn known(&self) -> BTreeSet<SocketAddr> {
        self.state().known_addresses().collect()
    }

    /// The servers that the cluster of the server's address accepts. Plain text has none.
    fn accepted(&self) -> Vec<&str> {
        self.accepted_at(server())
    }

    fn accepted_at(&self, address: SocketAddr) -> Vec<&str> {
        let tls = &self.clusters[&call_name(address)]["transportSocket"]["typedConfig"];
        let combined = &tls["commonTlsContext"]["combinedValidationContext"];
        let names = combined["defaultValidationContext"]["matchTypedSubjectAltNames"].as_array();
        let names = names.into_iter().flatten();
        names
            .map(|name| name["matcher"]["exact"].as_str().unwrap())
            .collect()
    }

    fn has_call(&self) -> bool {
        self.listeners.contains_key(&call_name(server()))
    }
}

#[test]
fn a_listed_address_is_known_at_once_and_loaded_at_its_first_use() {
    let mut caller = TestCaller::connect(0, None, NEW_NODE);
    caller.send(TEMPLATE_TYPE, vec![template(true)], Vec::new());
    assert!(caller.listeners.is_empty());

    caller.set_owner(server(), "web", true);
    caller.set_owner(OWN.parse().unwrap(), "cli", true);
    caller.set_owner("[fd00::2]:80".parse().unwrap(), "web", true);
    assert_eq!(caller.known(), [server()].into());
    assert_eq!(Vec::from_iter(caller.listeners.keys()), ["admin"]);
    let is_ack = |it: &&Request| it.type_url == PAGES_TYPE && !it.nonce.is_empty();
    assert_eq!(caller.to_node.iter().filter(is_ack).count(), 3);

    caller.handle(RelayEvent::ListedAddressUsed(server()));
    let progress = caller.state().progress(server().ip(), Some(80));
    assert_eq!(progress, LoadProgress::Loaded);
    assert_eq!(caller.accepted(), ["spiffe://default/web"]);
    assert!(caller.state().loaded_addresses().eq([server()]));
    assert_eq!(caller.state().counts(), (0, 0));
}

#[test]
fn other_owners_drain_no_listener() {
    let mut caller = TestCaller::calling();

    caller.set_owner(server(), "db", true);
    let both = ["spiffe://default/db", "spiffe://default/web"];
    assert_eq!(caller.accepted(), both);

    caller.set_owner(server(), "web", false);
    assert_eq!(caller.accepted(), ["spiffe://default/db"]);
    assert!(caller.drained.is_empty());
}

#[test]
fn a_withdrawn_address_passes_as_plain_text_and_keeps_its_listener_until_it_is_idle() {
    let mut caller = TestCaller::calling();

    caller.set_owner(server(), "web", false);
    assert!(caller.known().is_empty());
    assert!(caller.accepted().is_empty());
    assert!(caller.drained.is_empty());
    assert!(caller.state().withdrawn_addresses().eq([server()]));

    caller.on_own(SessionEvent::WithdrawnIdle(vec![server()]));
    assert!(!caller.has_call());
    assert!(caller.clusters.is_empty());
}

#[test]
fn an_address_that_is_listed_again_is_not_swept() {
    let mut caller = TestCaller::calling();
    caller.set_owner(server(), "web", false);

    caller.set_owner(server(), "db", true);
    caller.on_own(SessionEvent::WithdrawnIdle(vec![server()]));

    assert_eq!(caller.accepted(), ["spiffe://default/db"]);
    assert!(caller.drained.is_empty());
}

#[test]
fn a_connection_that_was_held_while_its_address_was_withdrawn_gets_a_listener() {
    let mut caller = TestCaller::calling();
    let other = "10.0.0.3:80".parse().unwrap();
    caller.set_owner(other, "db", true);

    caller.set_owner(other, "db", false);
    assert!(caller.relay.is_listed(other));
    caller.handle(RelayEvent::ListedAddressUsed(other));

    let progress = caller.state().progress(other.ip(), Some(80));
    assert_eq!(progress, LoadProgress::Loaded);
}

#[test]
fn a_restriction_of_the_outside_applies_to_a_withdrawn_address() {
    let mut caller = TestCaller::calling();
    caller.set_owner(server(), "web", false);

    caller.send(TEMPLATE_TYPE, vec![template(false)], Vec::new());

    assert!(!caller.has_call());
}

#[test]
fn a_listener_of_the_node_takes_the_address_and_gives_it_back() {
    let mut caller = TestCaller::calling();

    caller.send(LISTENER, vec![listener_at("direct", server())], Vec::new());
    assert!(!caller.has_call());
    assert!(caller.known().is_empty());
    assert!(!caller.relay.is_listed(server()));

    caller.send(LISTENER, Vec::new(), vec!["direct".to_owned()]);
    assert!(caller.has_call());
    assert_eq!(caller.known(), [server()].into());
}

#[test]
fn an_address_counts_as_called_for_as_long_as_envoy_has_its_listener() {
    let mut caller = TestCaller::calling();
    let called = |caller: &TestCaller| BTreeSet::from_iter(caller.state().called_addresses());

    caller.set_owner(at("10.0.0.3:80"), "db", true);
    caller.set_owner(server(), "web", false);
    assert_eq!(called(&caller), [server()].into());

    caller.send(LISTENER, vec![listener_at("inbound", server())], Vec::new());
    assert!(called(&caller).is_empty());
}

#[test]
fn the_end_of_mtls_ends_all_calls_by_address() {
    let mut caller = TestCaller::calling();

    caller.send(TEMPLATE_TYPE, Vec::new(), vec![NAME.to_owned()]);

    assert!(!caller.has_call());
    assert!(caller.known().is_empty());
}

#[test]
fn the_next_envoy_calls_with_mtls_although_its_node_knows_no_listed_addresses() {
    let saved = TestCaller::calling().relay.save_for_reload().unwrap();

    for epoch in [0, 1] {
        let caller = TestCaller::connect(epoch, Some(&saved), NodeFeatures::default());

        assert!(caller.has_call());
        assert_eq!(caller.accepted(), ["spiffe://default/web"]);
        assert!(caller.to_node.iter().all(|it| it.type_url != PAGES_TYPE));
    }
}

#[test]
fn a_neighbours_port_is_listed_at_every_local_address_in_either_order_of_arrival() {
    let mut rows_first = TestCaller::connect(0, None, NEW_NODE);
    rows_first.set_owner(at("10.0.0.1:5432"), "db", true);
    rows_first.send(TEMPLATE_TYPE, vec![template(true)], Vec::new());
    let mut template_first = TestCaller::connect(0, None, NEW_NODE);
    template_first.send(TEMPLATE_TYPE, vec![template(true)], Vec::new());
    template_first.set_owner(at("10.0.0.1:5432"), "db", true);

    for mut caller in [rows_first, template_first] {
        let listed = ["127.0.0.1:5432", "10.0.0.1:5432", "172.17.0.1:5432"].map(at);
        assert_eq!(caller.known(), listed.into());

        for address in listed {
            caller.handle(RelayEvent::ListedAddressUsed(address));
            assert_eq!(caller.accepted_at(address), ["spiffe://default/db"]);
        }
    }
}

#[test]
fn an_own_port_a_remote_one_and_one_that_names_its_address_are_not_listed_on_loopback() {
    let mut caller = TestCaller::calling();

    caller.set_owner(at("172.17.0.1:80"), "other", true);
    caller.set_owner(at("10.0.0.2:5432"), "db", true);
    caller.set_owner(at("10.0.0.1:6379"), BOUND, true);

    assert!(caller.known().contains(&at("10.0.0.1:6379")));
    assert!(caller.known().iter().all(|it| !it.ip().is_loopback()));
}

#[test]
fn a_loopback_call_follows_its_neighbours_successor_and_withdrawal_without_a_drain() {
    let [listed, loopback] = ["10.0.0.1:5432", "127.0.0.1:5432"].map(at);
    let mut caller = TestCaller::calling();
    caller.set_owner(listed, "db", true);
    caller.handle(RelayEvent::ListedAddressUsed(loopback));

    caller.set_owner(listed, "next", true);
    caller.set_owner(listed, "db", false);
    assert_eq!(caller.accepted_at(loopback), ["spiffe://default/next"]);

    caller.set_owner(listed, "next", false);
    assert_eq!(caller.known(), [server()].into());
    assert!(caller.accepted_at(loopback).is_empty());
    assert!(caller.relay.is_listed(at("172.17.0.1:5432")));
    assert!(caller.drained.is_empty());
}

#[test]
fn the_next_envoy_calls_a_neighbour_without_a_node() {
    let loopback = at("127.0.0.1:5432");
    let mut caller = TestCaller::calling();
    caller.set_owner(at("10.0.0.1:5432"), "db", true);
    caller.handle(RelayEvent::ListedAddressUsed(loopback));
    let saved = caller.relay.save_for_reload().unwrap();

    let next = TestCaller::connect(1, Some(&saved), NodeFeatures::default());

    assert_eq!(next.accepted_at(loopback), ["spiffe://default/db"]);
}

#[test]
fn a_caller_that_the_owner_excludes_sends_plain_text() {
    let mut caller = TestCaller::calling();

    caller.set_owner(server(), EXCLUDING, true);
    assert!(caller.accepted().is_empty());

    caller.set_owner(server(), EXCLUDING, false);
    assert_eq!(caller.accepted(), ["spiffe://default/web"]);
}

const VIRTUAL: &str = "241.0.0.1:80";

impl TestCaller {
    /// Its virtual IP leads to a cluster that accepts the identity `db`, and has no endpoint.
    fn with_service(name: &str) -> TestCaller {
        let mut caller = TestCaller::calling();
        let mut send = |type_url: &str, value: Value| {
            let body = from_value(type_url, &value).unwrap();
            let one = resource(type_url, name, "1".to_owned(), body);
            caller.send(type_url, vec![one], Vec::new());
        };

        let names = json!([{"sanType": "URI", "matcher": {"exact": "spiffe://default/db"}}]);
        let validation = json!({"validationContext": {"matchTypedSubjectAltNames": names}});
        let tls =
            json!({"name": "tls", "typedConfig": {"@type": TLS, "commonTlsContext": validation}});
        send(
            CLUSTER,
            json!({"name": name, "edsClusterConfig": {"serviceName": name}, "transportSocket": tls}),
        );

        let tcp = json!({"name": "tcp", "typedConfig": {"@type": TCP_PROXY, "cluster": name}});
        let address = json!({"socketAddress": {"address": "241.0.0.1", "portValue": 80}});
        send(
            LISTENER,
            json!({"name": name, "address": address, "filterChains": [{"filters": [tcp]}]}),
        );

        let subscription = Request {
            subscribe: vec![name.to_owned()],
            ..request(ENDPOINTS)
        };
        caller.on_own(SessionEvent::EnvoyRequest(subscription));
        caller.assign(name, &[]);
        caller
    }

    fn assign(&mut self, cluster: &str, instances: &[Vec<u8>]) {
        let body = ikada_envoy::last_known::assignment(cluster, instances);
        let assignment = resource(ENDPOINTS, cluster, instances.len().to_string(), body);
        self.send(ENDPOINTS, vec![assignment], Vec::new());
    }

    fn has_vacant_service(&self) -> bool {
        self.state().is_vacant(&[at(VIRTUAL).ip()])
    }
}

#[test]
fn a_service_is_vacant_while_it_has_neither_an_endpoint_nor_a_listed_address() {
    let name = "default_db__east_msvc_80";
    let mut caller = TestCaller::with_service(name);
    assert!(caller.has_vacant_service());

    caller.set_owner(at("10.0.0.3:80"), "db", true);
    assert!(!caller.has_vacant_service());

    caller.set_owner(at("10.0.0.3:80"), "db", false);
    assert!(caller.has_vacant_service());

    caller.assign(name, &[Vec::new()]);
    assert!(!caller.has_vacant_service());
}

#[test]
fn a_service_behind_a_zone_proxy_is_never_vacant() {
    for (name, is_vacant) in [
        ("kri_msvc_default_east__db_80", true),
        ("kri_msvc_default_west__db_80", false),
        ("default_db__west_msvc_80", false),
        ("default_msvc__east_extsvc_80", false),
        ("kri_mzsvc_default___db_80", false),
    ] {
        let caller = TestCaller::with_service(name);

        assert_eq!(caller.has_vacant_service(), is_vacant, "{name}");
    }
}
