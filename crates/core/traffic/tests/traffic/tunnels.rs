//! `shop` in the open zone `east` calls `web` in the closed zone `west`, at a port of its own
//! zone's ingress.

use crate::{
    diagnosis::{Counted, REFUSED, WORKS, case, counted},
    send::{diagnosis_in, reset, response},
    synced,
    top::sidecar,
    world,
};
use ikada_api_types::{
    check::Severity,
    incident::{Incident, IncidentCause},
    send::SendOutcome,
};
use ikada_model::{Json, Key, Kind, Resource, Timestamp, now, tunnel::LinkState};
use ikada_traffic::{Directory, diagnosis::MeshDiagnosis, hop_id, report::ProbeOutcome};
use ikada_world::World;
use serde_json::{Value, json};

const ENTRANCE: &str = "10.1.0.9:10001";

fn with_insight(world: World, kind: Kind, name: &str, mut spec: Value) -> World {
    spec["subscriptions"] = json!([{"connectTime": now()}]);
    world.with_resource(Resource::new(
        Key::new(kind, "", name),
        Json::from_value(&spec),
    ))
}

/// `state` is what the closed ingress reports. Without it, `east` has no ingress.
fn zones(state: Option<LinkState>) -> World {
    let open_key = "a".repeat(64);
    let closed_key = "c".repeat(64);
    let open = json!({
        "type": "ZoneIngress",
        "name": "open",
        "networking": {
            "address": "10.1.0.9",
            "port": 443,
            "advertisedAddress": "192.0.2.1",
            "advertisedPort": 443,
        },
        "tunnel": {"key": open_key, "ports": {"west": 10001}},
    });
    let closed = json!({
        "type": "ZoneIngress",
        "name": "closed",
        "networking": {"address": "10.2.0.9", "port": 10001, "closed": true},
        "tunnel": {"key": closed_key},
    });
    let resources = [
        sidecar("shop", "shop", "east", "10.0.0.1"),
        sidecar("web-1", "web", "west", "10.1.0.1"),
        synced(closed, "west"),
    ];
    let entrance = state.map(|_| synced(open, "east"));
    let mut world = world(resources.into_iter().chain(entrance));

    for zone in ["east", "west"] {
        world = with_insight(world, Kind::ZoneInsight, zone, json!({}));
    }
    let links =
        state.map(|it| json!({"zone": "east", "key": open_key, "state": it, "since": now()}));
    let report = json!({"tunnels": {"key": closed_key, "links": Vec::from_iter(links)}});
    with_insight(world, Kind::ZoneIngressInsight, "closed-of-west", report)
}

fn diagnose(state: Option<LinkState>, shop: Counted) -> MeshDiagnosis {
    case(shop, Counted::default()).diagnose_in(&zones(state))
}

fn refused() -> Counted {
    counted(REFUSED, "cx_connect_fail=N")
}

#[track_caller]
fn only_incident(mut diagnosis: MeshDiagnosis) -> Incident {
    let all = Vec::from_iter(diagnosis.faults.iter().map(|it| &it.incident));
    assert_eq!(all.len(), 1, "{all:#?}");
    diagnosis.faults.remove(0).incident
}

#[test]
fn calls_through_the_own_ingress_prove_the_path_to_the_closed_zone() {
    let diagnosis = diagnose(Some(LinkState::Up), counted(WORKS, "rq_total=N"));

    assert!(diagnosis.faults.is_empty());
    let paths = diagnosis.reached.keys().map(|it| (&*it.from, &*it.to));
    assert_eq!(Vec::from_iter(paths), [("east", "west")]);
}

#[test]
fn a_call_passes_the_ingresses_of_both_zones() {
    let directory = Directory::of(&zones(Some(LinkState::Up)), "default", None);

    let hops = directory.hops("east", &directory.destinations("web")[0]);

    let ids = Vec::from_iter(hops.into_iter().map(hop_id));
    assert_eq!(ids, ["ingress/east", "ingress/west"]);
    assert!(directory.zone_proxy_filter()(ENTRANCE));
}

#[test]
fn a_broken_tunnel_is_blamed_and_not_the_own_ingress() {
    for shop in [refused(), refused().with_probe(ProbeOutcome::Closed)] {
        let incident = only_incident(diagnose(Some(LinkState::ProxyFailed), shop));

        assert_eq!(incident.cause, IncidentCause::TunnelBroken);
        assert_eq!(incident.severity, Severity::Critical);
        assert_eq!(incident.places[0].name.as_deref(), Some("closed"));
        assert_eq!(incident.services[0].zone, "west");
        assert!(incident.fix.contains("HTTPS_PROXY"), "{incident:#?}");
    }
}

#[test]
fn a_probe_that_the_entrance_closes_proves_nothing() {
    let shop = counted(WORKS, "rq_total=N").with_probe(ProbeOutcome::Closed);

    assert!(diagnose(Some(LinkState::Up), shop).reached.is_empty());
}

#[test]
fn a_tunnel_that_passes_no_probe_is_broken_whatever_its_report_says() {
    let shop = refused().with_probe(ProbeOutcome::Closed);

    let incident = only_incident(diagnose(Some(LinkState::Up), shop));

    assert_eq!(incident.cause, IncidentCause::TunnelBroken);
}

#[test]
fn a_firewall_in_front_of_the_tunnel_ports_is_named() {
    for probe in [ProbeOutcome::Silent, ProbeOutcome::Refused] {
        let shop = refused().with_probe(probe);

        let incident = only_incident(diagnose(Some(LinkState::Up), shop));

        assert_eq!(incident.cause, IncidentCause::ProxyUnreachable);
        assert_eq!(incident.places[0].address.as_deref(), Some(ENTRANCE));
        assert!(incident.fix.contains("23000 to 23999"), "{incident:#?}");
    }
}

#[test]
fn a_refusal_just_after_the_tunnels_have_returned_blames_no_firewall() {
    for (since, cause) in [
        (now(), IncidentCause::Unknown),
        (Timestamp::from_millis(1), IncidentCause::ProxyUnreachable),
    ] {
        let link = json!({"zone": "west", "key": "c".repeat(64), "state": "up", "since": since});
        let report = json!({"tunnels": {"key": "a".repeat(64), "links": [link]}});
        let world = zones(Some(LinkState::Up));
        let world = with_insight(world, Kind::ZoneIngressInsight, "open-of-east", report);
        let shop = refused().with_probe(ProbeOutcome::Refused);

        let diagnosis = case(shop, Counted::default()).diagnose_in(&world);

        assert_eq!(only_incident(diagnosis).cause, cause);
    }
}

#[test]
fn a_failure_that_may_lie_behind_a_working_tunnel_blames_no_ingress() {
    let incident = only_incident(diagnose(Some(LinkState::Up), refused()));

    assert_eq!(incident.cause, IncidentCause::Unknown);
}

#[test]
fn a_zone_without_an_ingress_lacks_the_tunnel() {
    let shop = counted("cx_none_healthy=N rq_completed=N rq_5xx=N rq_503=N", "");

    let incident = only_incident(diagnose(None, shop));

    assert_eq!(incident.cause, IncidentCause::TunnelMissing);
    let expected = "zone \"east\" has no ZoneIngress";
    assert!(incident.summary.contains(expected), "{incident:#?}");
}

#[test]
fn a_sent_call_is_followed_through_the_tunnel() {
    let world = zones(Some(LinkState::Up));
    let passed = Some("cluster.web.upstream_cx_total: 1");
    let served = Some("cluster.localhost_8080.upstream_rq_total: 1");

    let answer = response(200, true, "");
    let reached = diagnosis_in(&world, ENTRANCE, answer, None, &[passed, served]);
    let lost = diagnosis_in(&world, ENTRANCE, reset(), None, &[Some(""), Some("")]);

    assert_eq!(reached.outcome, SendOutcome::Reached);
    assert_eq!(
        lost.summary,
        "The call did not pass the tunnel to zone west, which begins at the ingress open of zone \
         east at 10.1.0.9:10001."
    );
}
