//! The order of an ACK, the disk and the old Envoy, seen only through events and actions.

use crate::{
    wire::{Any, CLUSTER, LISTENER, Request, Resource, Response, Status},
    *,
};
use serde_json::json;
use std::time::{Duration, SystemTime};

const MANAGER: &str = "type.googleapis.com/envoy.extensions.filters.network.\
                       http_connection_manager.v3.HttpConnectionManager";
const RBAC: &str = "type.googleapis.com/envoy.extensions.filters.http.rbac.v3.RBAC";
const ROUTER: &str = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router";
const INBOUND: &str = "inbound";

/// An inbound that allows one client. The client is also the version.
fn inbound(client: &str) -> Resource {
    let principal = json!({"authenticated": {"principalName": {"exact": client}}});
    let policy = json!({"permissions": [{"any": true}], "principals": [principal]});
    let rbac = json!({"@type": RBAC, "rules": {"policies": {"allowed": policy}}});
    let manager = json!({
        "@type": MANAGER,
        "routeConfig": {"validateClusters": false, "virtualHosts": [{"name": "web"}]},
        "httpFilters": [
            {"name": "envoy.filters.http.rbac", "typedConfig": rbac},
            {"name": "envoy.filters.http.router", "typedConfig": {"@type": ROUTER}},
        ],
    });
    let listener = json!({
        "name": INBOUND,
        "trafficDirection": "INBOUND",
        "filterChains": [{"filters": [{"name": "http", "typedConfig": manager}]}],
    });
    let value = ikada_envoy::json::from_value(LISTENER, &listener).unwrap();
    Resource {
        name: INBOUND.to_owned(),
        version: client.to_owned(),
        resource: Some(Any {
            type_url: LISTENER.to_owned(),
            value: value.into(),
        }),
    }
}

/// The names of the route configurations in a response with listeners.
fn routes_in(response: &Response) -> Vec<String> {
    let mut names = Vec::new();
    for resource in &response.resources {
        let encoded = &resource.resource.as_ref().unwrap().value;
        let listener = ikada_envoy::json::to_value(LISTENER, encoded).unwrap();
        for chain in listener["filterChains"].as_array().unwrap() {
            for filter in chain["filters"].as_array().unwrap() {
                let name = filter["typedConfig"]["rds"]["routeConfigName"].as_str();
                names.extend(name.map(str::to_owned));
            }
        }
    }
    names
}

fn request(type_url: &str) -> Request {
    Request {
        node: "node".into(),
        type_url: type_url.to_owned(),
        ..Request::default()
    }
}

/// A relay whose own Envoy accepts everything at once. No other Envoy connects.
struct TestProxy {
    relay: SidecarRelay,
    elapsed: Duration,
    /// The node's nonces of listeners that were answered, each with the error of a NACK.
    answers: Vec<(String, Option<Status>)>,
    orders: Vec<DiskOrder>,
}

impl TestProxy {
    /// Its Envoy has an inbound that allows `first`.
    fn start(epoch: u32, saved: Option<&SavedConfiguration>) -> TestProxy {
        let start = RelayStart {
            epoch,
            is_sidecar: true,
            saved,
            seed: epoch.into(),
            ..RelayStart::default()
        };
        let now = RelayTime {
            elapsed: Duration::ZERO,
            wall: SystemTime::UNIX_EPOCH,
        };
        let mut proxy = TestProxy {
            relay: SidecarRelay::start(start, now).0,
            elapsed: Duration::ZERO,
            answers: Vec::new(),
            orders: Vec::new(),
        };

        let reports = "reports".to_owned();
        proxy.on_own(SessionEvent::EnvoyConnected(ConnectionClosing::Library {
            reports,
        }));
        proxy.on_own(SessionEvent::EnvoyRequest(request(CLUSTER)));
        proxy.on_own(SessionEvent::EnvoyRequest(request(LISTENER)));
        proxy.on_own(SessionEvent::NodeStreamOpened);
        proxy.on_own(SessionEvent::NodeAccepted(NodeFeatures::default()));
        proxy.on_own(SessionEvent::NodeResponse(Response {
            type_url: CLUSTER.to_owned(),
            nonce: "clusters".to_owned(),
            ..Response::default()
        }));
        proxy.allow_only("first");
        assert_eq!(proxy.take_answers(), [("first".to_owned(), None)]);
        proxy
    }

    /// Its first configuration is on disk.
    fn saving() -> TestProxy {
        let mut proxy = TestProxy::start(0, None);
        proxy.handle(RelayEvent::DiskAttached);
        proxy.handle(RelayEvent::SavingStarted);
        proxy.pass(Duration::from_secs(1));
        proxy.pass(Duration::from_secs(3));
        assert!(matches!(proxy.take_order(), DiskOrder::Write { .. }));
        proxy.handle(RelayEvent::Disk(DiskOutcome::Written { bytes: 1 }));
        proxy
    }

    fn handle(&mut self, event: RelayEvent) {
        let now = RelayTime {
            elapsed: self.elapsed,
            wall: SystemTime::UNIX_EPOCH + self.elapsed,
        };
        for action in self.relay.handle(event, now) {
            match action {
                RelayAction::Disk(order) => self.orders.push(order),
                RelayAction::Session(_, SessionAction::SendToEnvoy(response)) => {
                    self.accept(&response);
                }
                RelayAction::Session(_, SessionAction::SendToNode(answer))
                    if answer.type_url == LISTENER && !answer.nonce.is_empty() =>
                {
                    self.answers.push((answer.nonce, answer.error));
                }
                RelayAction::Session(..) => {}
            }
        }
        let deadline = self.relay.next_deadline();
        assert!(deadline.is_none_or(|deadline| deadline > self.elapsed));
    }

    fn on_own(&mut self, event: SessionEvent) {
        self.handle(RelayEvent::Session(EnvoyRole::Own, event));
    }

    fn accept(&mut self, response: &Response) {
        if response.type_url == LISTENER {
            self.on_own(SessionEvent::EnvoyRequest(Request {
                subscribe: routes_in(response),
                ..request(wire::ROUTES)
            }));
        }
        self.on_own(SessionEvent::EnvoyRequest(Request {
            nonce: response.nonce.clone(),
            ..request(&response.type_url)
        }));
    }

    fn allow_only(&mut self, client: &str) {
        self.on_own(SessionEvent::NodeResponse(Response {
            type_url: LISTENER.to_owned(),
            nonce: client.to_owned(),
            resources: vec![inbound(client)],
            ..Response::default()
        }));
    }

    fn pass(&mut self, time: Duration) {
        self.elapsed += time;
        self.handle(RelayEvent::TimePassed);
    }

    fn take_answers(&mut self) -> Vec<(String, Option<Status>)> {
        std::mem::take(&mut self.answers)
    }

    #[track_caller]
    fn take_order(&mut self) -> DiskOrder {
        assert_eq!(self.orders.len(), 1);
        self.orders.remove(0)
    }

    #[track_caller]
    fn take_nack(&mut self) -> String {
        let [(_, error)] = self.take_answers().try_into().unwrap();
        error.unwrap().message
    }
}

#[test]
fn no_denial_is_acked_while_streams_are_unchecked() {
    let mut proxy = TestProxy::start(0, None);

    proxy.handle(RelayEvent::StreamsUnchecked(StreamFault::ReportsLost));
    proxy.allow_only("second");
    assert!(proxy.take_nack().contains("do not arrive"));

    proxy.pass(Duration::from_secs(10));
    proxy.allow_only("third");
    assert_eq!(proxy.take_answers(), [("third".to_owned(), None)]);
}

#[test]
fn a_stream_without_a_known_chain_or_names_does_not_count_as_allowed() {
    let mut proxy = TestProxy::start(0, None);
    proxy.allow_only("spiffe://m/a");
    let (chain, _) = proxy.relay.own().stage().permissions().next().unwrap();
    let mut decisions = StreamDecisions::default();
    decisions.follow(&proxy.relay);
    let mut judge = |chain: &str, names: Option<&str>, upstream: Option<&str>| {
        let report = json!({
            "chain": chain, "peer": "10.0.0.1:1", "local": "10.0.0.2:2",
            "names": names, "upstream_local": upstream,
        });
        decisions.judge(&serde_json::from_value(report).unwrap())
    };
    let allowed = Some("spiffe://m/a");
    let upstream = Some("127.0.0.1:3");

    assert_eq!(judge(&chain, allowed, upstream), StreamVerdict::Kept);
    assert_eq!(judge(&chain, None, upstream), StreamVerdict::Denied);
    assert_eq!(judge(&chain, None, None), StreamVerdict::Postponed);
    assert_eq!(judge("removed", allowed, upstream), StreamVerdict::Draining);
}

#[test]
fn a_denial_is_acked_when_the_disk_has_it() {
    let mut proxy = TestProxy::saving();

    proxy.allow_only("second");
    assert!(matches!(proxy.take_order(), DiskOrder::Write { .. }));
    assert_eq!(proxy.take_answers(), []);

    proxy.handle(RelayEvent::Disk(DiskOutcome::Written { bytes: 1 }));
    assert_eq!(proxy.take_answers(), [("second".to_owned(), None)]);
}

#[test]
fn a_write_that_began_before_a_denial_does_not_confirm_it() {
    let mut proxy = TestProxy::saving();
    proxy.allow_only("second");
    proxy.take_order();
    proxy.allow_only("third");

    proxy.handle(RelayEvent::Disk(DiskOutcome::Written { bytes: 1 }));
    assert_eq!(proxy.take_answers(), []);

    proxy.take_order();
    proxy.handle(RelayEvent::Disk(DiskOutcome::Written { bytes: 1 }));
    assert_eq!(proxy.take_answers(), [("third".to_owned(), None)]);
}

#[test]
fn a_full_disk_loses_the_old_file_before_a_denial_is_acked() {
    let mut proxy = TestProxy::saving();
    proxy.allow_only("second");
    assert!(matches!(
        proxy.take_order(),
        DiskOrder::Write {
            has_new_policies: true,
            ..
        }
    ));
    assert_eq!(proxy.take_answers(), []);

    proxy.handle(RelayEvent::Disk(DiskOutcome::Removed));
    assert_eq!(proxy.take_answers(), [("second".to_owned(), None)]);
}

#[test]
fn a_disk_that_hangs_turns_the_ack_into_a_nack() {
    let mut proxy = TestProxy::saving();
    proxy.allow_only("second");

    proxy.pass(FLUSH_TIMEOUT);

    assert!(proxy.take_nack().contains("the disk has not taken them"));
}

#[test]
fn a_rejection_of_the_proxy_removes_the_file_at_a_stop() {
    let mut proxy = TestProxy::saving();
    proxy.on_own(SessionEvent::NodeStreamClosed);
    proxy.on_own(SessionEvent::ProxyRejected);

    proxy.handle(RelayEvent::FlushRequested);
    assert!(matches!(
        proxy.take_order(),
        DiskOrder::Remove(RemovalReason::ProxyRejected)
    ));
    assert!(proxy.relay.is_flushing());

    proxy.handle(RelayEvent::Disk(DiskOutcome::Removed));
    assert!(!proxy.relay.is_flushing());
}

#[test]
fn a_denial_waits_for_the_lingering_envoy_until_that_exits_or_is_too_late() {
    let saved = TestProxy::start(0, None).relay.save_for_reload();
    let after_reload = || {
        let mut proxy = TestProxy::start(1, saved.as_ref());
        proxy.handle(RelayEvent::TookOver);
        proxy.allow_only("second");
        assert_eq!(proxy.take_answers(), []);
        proxy
    };

    let mut proxy = after_reload();
    proxy.handle(RelayEvent::LingeringExited);
    assert_eq!(proxy.take_answers(), [("second".to_owned(), None)]);

    let mut proxy = after_reload();
    proxy.pass(PREDECESSOR_TIMEOUT);
    assert!(proxy.take_nack().contains("the previous Envoy"));
}

/// An outbound passthrough listener. Its version says whether it leaves the outside alone.
fn passthrough(version: &str) -> Resource {
    let metadata = json!({"filterMetadata": {"io.ikada.outside": {"value": version}}});
    listener_resource("passthrough", version, json!({"metadata": metadata}))
}

/// A listener that does not bind.
fn redirected(direction: &str, ip: &str, port: u16) -> Resource {
    let listener = json!({
        "address": {"socketAddress": {"address": ip, "portValue": port}},
        "trafficDirection": direction,
        "bindToPort": false,
    });
    listener_resource(&format!("{ip}:{port}"), "1", listener)
}

fn listener_resource(name: &str, version: &str, mut listener: serde_json::Value) -> Resource {
    listener["name"] = name.into();
    listener["filterChains"] = json!([{"filters": [{"name": "tcp"}]}]);
    let value = ikada_envoy::json::from_value(LISTENER, &listener).unwrap();
    Resource {
        name: name.to_owned(),
        version: version.to_owned(),
        resource: Some(Any {
            type_url: LISTENER.to_owned(),
            value: value.into(),
        }),
    }
}

impl TestProxy {
    /// Its firewall has the first list, which leaves the outside alone.
    fn with_firewall() -> TestProxy {
        let mut proxy = TestProxy::start(0, None);
        proxy.send_listeners(vec![passthrough("leftAlone")]);
        proxy.on_own(SessionEvent::Firewall(FirewallEvent::Started));
        let list = proxy.firewall_list();
        assert!(!list.rules.takes_outside);
        proxy.deliver(list);
        proxy.take_answers();
        proxy
    }

    fn send_listeners(&mut self, resources: Vec<Resource>) {
        self.on_own(SessionEvent::NodeResponse(Response {
            type_url: LISTENER.to_owned(),
            nonce: "listeners".to_owned(),
            resources,
            ..Response::default()
        }));
    }

    #[track_caller]
    fn firewall_list(&self) -> FirewallList {
        self.relay.own().firewall_list().unwrap()
    }

    fn deliver(&mut self, list: FirewallList) {
        self.on_own(SessionEvent::Firewall(FirewallEvent::Delivered {
            revision: list.revision,
            rules: list.rules,
        }));
    }

    #[track_caller]
    fn take_ack(&mut self) {
        let [(_, error)] = self.take_answers().try_into().unwrap();
        assert_eq!(error, None);
    }
}

#[test]
fn the_outside_is_taken_unless_the_node_says_otherwise() {
    let mut proxy = TestProxy::start(0, None);
    assert_eq!(proxy.relay.own().firewall_list(), None);

    proxy.on_own(SessionEvent::Firewall(FirewallEvent::Started));

    assert!(proxy.firewall_list().rules.takes_outside);
}

#[test]
fn a_restriction_of_the_outside_is_acked_when_the_kernel_has_it() {
    let mut proxy = TestProxy::with_firewall();

    proxy.send_listeners(vec![passthrough("restricted")]);
    let list = proxy.firewall_list();
    assert!(list.rules.takes_outside);
    assert_eq!(proxy.take_answers(), []);

    proxy.deliver(list);
    proxy.take_ack();
}

#[test]
fn a_new_inbound_is_acked_when_the_kernel_has_its_port() {
    let mut proxy = TestProxy::with_firewall();

    proxy.send_listeners(vec![
        redirected("INBOUND", "10.0.0.1", 5432),
        redirected("OUTBOUND", "192.0.2.1", 443),
    ]);
    let list = proxy.firewall_list();
    assert_eq!(list.rules.inbound_ports, [5432].into());
    assert_eq!(list.destinations, ["192.0.2.1:443".parse().unwrap()]);
    assert!(!proxy.relay.own().state().is_in_firewall());
    assert_eq!(proxy.take_answers(), []);

    proxy.deliver(list);
    assert!(proxy.relay.own().state().is_in_firewall());
    proxy.take_ack();
}

#[test]
fn a_restriction_that_returns_waits_although_the_kernel_once_had_it() {
    let mut proxy = TestProxy::with_firewall();
    proxy.send_listeners(vec![passthrough("restricted")]);
    proxy.deliver(proxy.firewall_list());
    proxy.take_ack();
    proxy.send_listeners(vec![passthrough("leftAlone")]);
    proxy.take_ack();
    let on_its_way = proxy.firewall_list();

    proxy.send_listeners(vec![passthrough("restricted")]);
    proxy.deliver(on_its_way);
    assert_eq!(proxy.take_answers(), []);

    proxy.deliver(proxy.firewall_list());
    proxy.take_ack();
}

#[test]
fn a_denial_does_not_wait_for_a_firewall_that_has_the_port() {
    let mut proxy = TestProxy::with_firewall();

    proxy.allow_only("second");

    proxy.take_ack();
}

#[test]
fn a_silent_firewall_causes_a_nack_that_ends_when_it_has_the_list() {
    let mut proxy = TestProxy::with_firewall();
    proxy.send_listeners(vec![passthrough("restricted")]);

    proxy.pass(Duration::from_secs(10));
    assert!(proxy.take_nack().contains("the firewall has not taken"));
    assert!(proxy.relay.own().is_connected());

    proxy.deliver(proxy.firewall_list());
    assert!(!proxy.relay.own().is_connected());
    proxy.on_own(SessionEvent::NodeStreamOpened);
    proxy.send_listeners(vec![passthrough("restricted")]);
    proxy.take_ack();
}

#[test]
fn no_ack_waits_for_a_released_firewall() {
    let mut proxy = TestProxy::with_firewall();
    proxy.send_listeners(vec![passthrough("restricted")]);

    proxy.on_own(SessionEvent::Firewall(FirewallEvent::Released));

    proxy.take_ack();
}
