//! What `why --send` concludes when other traffic is in the counters, and what it refuses to send.
//! The system suite `send` injects the faults into real Envoys.

use crate::{synced, world};
use ikada_api_types::{
    explain::Why,
    send::{Diagnosis, HopFailure, HopRole, SendOutcome},
};
use ikada_model::{Kind, Kri};
use ikada_traffic::{
    Destination,
    send::{Answer, BodyEnd, Counts, EnvoyReply, InvalidOrder, Observation, Order, Way, diagnose},
};
use ikada_world::World;
use serde_json::{Value, json};

const INGRESS: &str = "10.0.0.1:10001";
const PASSED: &str = "cluster.web.upstream_cx_total: 1";
const DENIED: &str = "inbound_10_0_0_2_80.rbac.denied: 1";
const SERVED: &str = "cluster.localhost_80.upstream_rq_total: 1";

/// Diagnoses a call from `east` through an ingress to `web-1` or `web-2`. `pages` has the
/// statistics that rose in these three, or `None` for one that was not read.
fn diagnosis(answer: Answer, pages: [Option<&str>; 3]) -> Diagnosis {
    diagnosis_with_body(answer, None, pages)
}

fn diagnosis_with_body(
    answer: Answer,
    body: Option<BodyEnd>,
    pages: [Option<&str>; 3],
) -> Diagnosis {
    let server = |name: &str, address: &str| {
        let inbound = json!([{"port": 80, "tags": {"kuma.io/service": "web"}}]);
        let networking = json!({"address": address, "inbound": inbound});
        synced(
            json!({"type": "Dataplane", "name": name, "networking": networking}),
            "west",
        )
    };
    let networking = json!({
        "address": "10.0.0.1",
        "port": 10001,
        "advertisedAddress": "10.0.0.1",
        "advertisedPort": 10001,
    });
    let ingress = json!({"type": "ZoneIngress", "name": "in", "networking": networking});
    let world = world([
        synced(ingress, "west"),
        server("web-1", "10.0.0.2"),
        server("web-2", "10.0.0.3"),
    ]);
    diagnosis_in(&world, INGRESS, answer, body, &pages)
}

/// The same in a world in which the client dials `address` for the zone `west`.
pub(crate) fn diagnosis_in(
    world: &World,
    address: &str,
    answer: Answer,
    body: Option<BodyEnd>,
    pages: &[Option<&str>],
) -> Diagnosis {
    let endpoints = json!([{"address": address, "zone": "west", "priority": 0}]);
    let call = json!({
        "destination": "web",
        "verdict": "allowed",
        "reason": "",
        "policies": [],
        "backends": [{"cluster": "web", "weight": 1, "totalEndpoints": 1, "endpoints": endpoints}],
        "permissions": [{"verdict": "allowed", "reason": "", "proxies": ["web-1", "web-2"]}],
    });
    let why = json!({"client": "client", "zone": "east", "identities": [], "calls": [call]});
    let why: Why = serde_json::from_value(why).unwrap();
    let web = Destination::Service("web".to_owned());
    let mut way = Way::of(world, ("default", &web), (&why, &why.calls[0]), true);
    assert_eq!(way.stations.len(), pages.len());
    for (station, page) in way.stations.iter_mut().zip(pages) {
        let is_wanted = |name: &str| station.clusters.contains(name);
        station.counts = page.map(|page| Counts::parse(page, "", is_wanted));
    }
    let clusters = format!("web::{address}::rq_total::1");
    let seen = Observation {
        listener: "127.0.0.1:80".parse().unwrap(),
        endpoints: Vec::new(),
        is_http: true,
        is_transparent: false,
        answer,
        body,
        milliseconds: 3000,
        counts: Counts::parse("cluster.web.upstream_rq_total: 1", &clusters, |_| true),
    };
    diagnose(&way, &why.calls[0], &seen)
}

pub(crate) fn response(status: u16, is_forwarded: bool, text: &str) -> Answer {
    Answer::Response {
        status,
        is_forwarded,
        reply: EnvoyReply::of(text.as_bytes()),
    }
}

pub(crate) fn reset() -> Answer {
    let text = "upstream connect error or disconnect/reset before headers. reset reason: \
                connection termination";
    response(503, false, text)
}

fn place(found: &Diagnosis) -> Option<(HopRole, Option<&str>)> {
    found
        .hop
        .as_ref()
        .map(|hop| (hop.role, hop.name.as_deref()))
}

#[test]
fn a_closed_connection_is_a_denial_only_if_a_counter_says_so() {
    let counted = diagnosis(reset(), [Some(PASSED), Some(""), Some(DENIED)]);
    assert_eq!(
        place(&counted),
        Some((HopRole::ServerSidecar, Some("web-2")))
    );
    assert_eq!(counted.cause, Some(HopFailure::Denied));
    assert!(counted.difference.unwrap().contains("but it was denied"));

    let unread = diagnosis(reset(), [None, None, None]);
    assert_eq!((unread.outcome, unread.hop), (SendOutcome::Failed, None));
}

#[test]
fn a_response_has_reached_its_client_only_with_its_body() {
    let closed = format!("{SERVED}\ncluster.localhost_80.upstream_rq_rx_reset: 1");
    let application = Some((HopRole::Application, Some("web-1")));

    for (body, server, outcome, hop) in [
        (BodyEnd::Complete, SERVED, SendOutcome::Reached, application),
        (BodyEnd::Unread, SERVED, SendOutcome::Reached, application),
        (BodyEnd::Stalled, SERVED, SendOutcome::Unknown, None),
        (BodyEnd::Cut, SERVED, SendOutcome::Failed, None),
        (BodyEnd::Cut, &closed, SendOutcome::Failed, application),
    ] {
        let pages = [Some(PASSED), Some(server), Some("")];
        let found = diagnosis_with_body(response(200, true, ""), Some(body), pages);

        assert_eq!(found.outcome, outcome, "{body:?}");
        assert_eq!(place(&found), hop, "{body:?}");
    }
}

#[test]
fn no_denial_is_suggested_for_a_call_that_the_configuration_allows() {
    for pages in [[None; 3], [Some(PASSED), Some(SERVED), Some("")]] {
        let summary = diagnosis(reset(), pages).summary;

        assert!(summary.ends_with("no counter says by whom."), "{summary}");
    }
}

/// A world with these proxies and the MeshExternalService `pay`.
fn with_pay(proxies: impl IntoIterator<Item = Value>) -> (World, Destination) {
    let spec = json!({
        "match": {"type": "HostnameGenerator", "port": 443, "protocol": "tcp"},
        "endpoints": [{"address": "pay.example", "port": 443}],
    });
    let service = json!({"type": "MeshExternalService", "name": "pay", "spec": spec});
    let world = world(proxies.into_iter().chain([service]));

    let service = world.find(Kind::MeshExternalService, "default", "pay");
    let kri = Kri::of(service.unwrap());
    (world, Destination::Resource { kri, port: 443 })
}

#[test]
fn an_egress_listener_is_on_the_way_at_the_address_that_clients_dial() {
    for (advertised, listener, endpoint, listens_on) in [
        (
            "192.0.2.9",
            "10.0.0.8",
            "192.0.2.9:10002",
            Some("10.0.0.8:10002"),
        ),
        (
            "out.example",
            "10.0.0.9",
            "192.0.2.9:10002",
            Some("10.0.0.9:10002"),
        ),
        ("", "10.0.0.8", "10.0.0.8:10002", None),
    ] {
        let networking = json!({
            "address": "10.0.0.9",
            "advertisedAddress": advertised,
            "listeners": [{"type": "ZoneEgress", "address": listener, "port": 10002}],
        });
        let egress = json!({"type": "Dataplane", "name": "out", "networking": networking});
        let (world, pay) = with_pay([egress]);
        let proxy = json!({"type": "Dataplane", "mesh": "default", "name": "out"});
        let endpoints = json!([{"address": endpoint, "zone": "", "priority": 0, "proxy": proxy}]);
        let backend =
            json!({"cluster": "pay", "weight": 1, "totalEndpoints": 1, "endpoints": endpoints});
        let call = json!({
            "destination": "MeshExternalService pay:443",
            "verdict": "allowed",
            "reason": "",
            "policies": [],
            "backends": [backend],
            "permissions": [],
        });
        let why = json!({"client": "client", "zone": "east", "identities": [], "calls": [call]});
        let why: Why = serde_json::from_value(why).unwrap();

        let way = Way::of(&world, ("default", &pay), (&why, &why.calls[0]), false);

        assert_eq!(way.addresses[endpoint].role, HopRole::Egress, "{way:#?}");
        assert_eq!(way.addresses[endpoint].name.as_deref(), Some("out"));
        assert_eq!(way.stations[0].listens_on.as_deref(), listens_on);
        assert_eq!(way.missing, None);
    }
}

#[test]
fn an_external_endpoint_with_a_dns_name_is_named_by_the_dialled_address() {
    let endpoints = json!([{"address": "pay.example:443", "zone": "", "priority": 0}]);
    let call = json!({
        "destination": "MeshExternalService pay:443",
        "verdict": "allowed",
        "reason": "",
        "policies": [],
        "backends": [{"cluster": "pay", "weight": 1, "totalEndpoints": 1, "endpoints": endpoints}],
        "permissions": [],
    });
    let why = json!({"client": "client", "zone": "east", "identities": [], "calls": [call]});
    let why: Why = serde_json::from_value(why).unwrap();
    let (world, pay) = with_pay([]);
    let way = Way::of(&world, ("default", &pay), (&why, &why.calls[0]), false);
    let seen = Observation {
        listener: "127.0.0.1:80".parse().unwrap(),
        endpoints: Vec::new(),
        is_http: false,
        is_transparent: false,
        answer: Answer::Closed,
        body: None,
        milliseconds: 1,
        counts: Counts::parse(
            "cluster.pay.upstream_cx_connect_fail: 1",
            "pay::192.0.2.7:443::cx_connect_fail::1",
            |_| true,
        ),
    };

    let found = diagnose(&way, &why.calls[0], &seen);

    assert_eq!(
        found.summary,
        "The application at 192.0.2.7:443 did not accept the connection."
    );
}

#[test]
fn other_traffic_in_the_counters_makes_the_answer_less_precise() {
    let both = diagnosis(reset(), [Some(PASSED), Some(DENIED), Some(DENIED)]);
    assert_eq!(place(&both), Some((HopRole::ServerSidecar, None)));

    let no_endpoint = "cluster.web.upstream_cx_none_healthy: 1";
    let two_causes = diagnosis(reset(), [Some(no_endpoint), Some(DENIED), Some("")]);
    assert_eq!(place(&two_causes), None);

    let of_other_service = "cluster.web-2.upstream_cx_none_healthy: 1";
    let unrelated = diagnosis(reset(), [Some(of_other_service), Some(DENIED), Some("")]);
    assert_eq!(unrelated.cause, Some(HopFailure::Denied));

    let mixed = format!("{DENIED}\n{SERVED}");
    let forbidden = diagnosis(
        response(403, true, ""),
        [Some(PASSED), Some(&mixed), Some("")],
    );
    assert_eq!(forbidden.outcome, SendOutcome::Unknown);
}

#[test]
fn an_instance_that_was_not_read_is_not_ruled_out() {
    let found = diagnosis(response(200, true, ""), [Some(PASSED), Some(SERVED), None]);
    assert_eq!(place(&found), Some((HopRole::Application, None)));
}

#[test]
fn a_timeout_is_blamed_on_the_first_hop_that_saw_nothing() {
    let timeout = response(504, false, "upstream request timeout");
    for (pages, role) in [
        ([Some(""), Some(""), Some("")], HopRole::Ingress),
        ([Some(PASSED), Some(""), Some("")], HopRole::ServerSidecar),
        (
            [Some(PASSED), Some(SERVED), Some("")],
            HopRole::ClientSidecar,
        ),
    ] {
        assert_eq!(diagnosis(timeout, pages).hop.unwrap().role, role);
    }
}

#[test]
fn an_order_cannot_steer_envoy_or_announce_a_body() {
    let check = |path: &str, name: &str, value: &str| {
        let order = Order {
            service: "web".to_owned(),
            destination: "web".to_owned(),
            listener: INGRESS.parse().unwrap(),
            clusters: Vec::new(),
            is_server_http: false,
            method: "GET".to_owned(),
            path: path.to_owned(),
            headers: vec![(name.to_owned(), value.to_owned())],
            seconds: 1,
        };
        order.validate()
    };
    assert_eq!(check("/a?b=c", "authorization", "Bearer x"), Ok(()));
    for name in [
        "X-Envoy-Retry-On",
        "x_envoy_internal",
        "x-kuma-tags",
        "Transfer-Encoding",
    ] {
        assert_eq!(
            check("/", name, "1"),
            Err(InvalidOrder::ReservedHeader(name.to_owned()))
        );
    }
    for (name, value) in [(":authority", "a"), ("a", "b\r\nupgrade: c"), ("", "")] {
        assert_eq!(
            check("/", name, value),
            Err(InvalidOrder::Header(name.to_owned()))
        );
    }
    for path in ["", "http://other/", "/a b", "/a\r\n"] {
        assert_eq!(check(path, "a", "b"), Err(InvalidOrder::Path));
    }
    assert_eq!(
        check("/", "a", &"b".repeat(20_000)),
        Err(InvalidOrder::TooLarge)
    );
}
