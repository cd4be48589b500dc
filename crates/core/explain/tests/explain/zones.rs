//! What a global says about its zones. `web` runs in zone east, and `backend` in zone west.

use crate::{mesh, policy, sidecar, synced, with};
use ikada_admission::{Context, Origin, Settings, WriteRequest, stored_warnings};
use ikada_api_types::{
    effective::PortRole,
    explain::{CallPath, Impact, PermissionsOutcome, Verdict},
    zone::StaleCause,
};
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{Explainer, PortQuery, Question, Request, Scope, WhyError};
use ikada_health::zone::stale_zones;
use ikada_model::{Json, Key, Kind, Kri, Labels, Mode, Timestamp};
use ikada_traffic::Destination;
use ikada_world::{Command, EntryMeta, Expect, Op, Put, World};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

pub(crate) fn global() -> Explainer {
    let settle = Arc::new(|world: World, zone: &str| {
        let options = ServiceOptions {
            zone: zone.to_owned(),
            ..ServiceOptions::default()
        };
        settle(world, &options)
    });
    Explainer {
        is_global: true,
        settle,
        ..Explainer::default()
    }
}

pub(crate) fn applied(world: &World, op: Op) -> World {
    let entry = EntryMeta {
        index: world.index() + 1,
        time: Timestamp::from_millis(1000),
    };
    let id = u128::from(entry.index).to_be_bytes();
    world.apply(entry, &Command { id, ops: vec![op] }).0
}

/// The world with an insight of a connected zone or proxy, which has these fields too.
pub(crate) fn reported(world: &World, kind: Kind, name: &str, mut spec: Value) -> World {
    if spec["subscriptions"].is_null() {
        spec["subscriptions"] = json!([{"connectTime": "2026-01-01T00:00:00Z"}]);
    }
    let zone = name.rsplit('-').next().unwrap();
    let labels = Labels::from([("kuma.io/zone".to_owned(), zone.to_owned())]);
    let key = Key::new(kind, "default", name);
    applied(
        world,
        Op::Put(Put::new(key, labels, Json::from_value(&spec))),
    )
}

fn ingress(address: &str) -> Value {
    let networking = json!({
        "address": "10.0.1.1",
        "port": 10001,
        "advertisedAddress": address,
        "advertisedPort": 10001,
    });
    let ingress =
        json!({"type": "ZoneIngress", "name": "in", "zone": "west", "networking": networking});
    synced(ingress, "west")
}

fn backend(zone: &str, host: u8) -> [Value; 2] {
    let spec = json!({
        "selector": {"dataplaneTags": {"kuma.io/service": "backend"}},
        "ports": [{"port": 8080, "targetPort": 8080, "appProtocol": "http"}],
        "state": "Available",
        "identities": [{"type": "ServiceTag", "value": "backend"}],
    });
    let mut service = synced(policy("MeshService", "backend", spec), zone);
    service["labels"]["k8s.kuma.io/namespace"] = "shop".into();
    [synced(sidecar("backend-1", "backend", host), zone), service]
}

fn rule(name: &str, list: &str, kind: &str, id: &str) -> Value {
    let conf = json!({list: [{"spiffeID": {"type": kind, "value": id}}]});
    policy(
        "MeshTrafficPermission",
        name,
        json!({"rules": [{"default": conf}]}),
    )
}

pub(crate) fn denial() -> Value {
    rule("block-web", "deny", "Exact", "spiffe://default/web")
}

/// `web` calls the MeshService of west, and the MeshMultiZoneService `anywhere`.
pub(crate) fn zones() -> World {
    let mut mesh = mesh(true);
    mesh["meshServices"] = json!({"mode": "Exclusive"});
    let of_west = json!({"kuma.io/display-name": "backend", "kuma.io/zone": "west"});
    let mut web = sidecar("web-1", "web", 1);
    web["networking"]["outbound"] = json!([
        {"port": 1, "backendRef": {"kind": "MeshMultiZoneService", "name": "anywhere", "port": 8080}},
        {"port": 2, "backendRef": {"kind": "MeshService", "labels": of_west, "port": 8080}},
    ]);
    let spec = json!({
        "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}},
        "ports": [{"port": 8080, "appProtocol": "http"}],
    });
    let resources = [
        mesh,
        json!({"type": "Zone", "name": "east"}),
        json!({"type": "Zone", "name": "west"}),
        synced(web, "east"),
        ingress("192.0.2.1"),
        policy("MeshMultiZoneService", "anywhere", spec),
        rule("all", "allow", "Prefix", "spiffe://default"),
    ];
    let world = with(
        &World::empty(),
        resources.into_iter().chain(backend("west", 3)),
    );
    let world = reported(&world, Kind::ZoneInsight, "east", json!({}));
    reported(&world, Kind::ZoneInsight, "west", json!({}))
}

fn call(world: &World, service: &str) -> CallPath {
    let question = Question {
        mesh: "default".into(),
        client: "web".into(),
        service: service.into(),
        request: Request {
            path: "/old".into(),
            ..Request::default()
        },
        ..Question::default()
    };
    global().why(world, &question).unwrap().calls.remove(0)
}

#[track_caller]
pub(crate) fn expect(world: &World, service: &str, verdict: Verdict, reason: &str) -> CallPath {
    let call = call(world, service);
    assert!(
        call.verdict == verdict && call.reason.contains(reason),
        "{call:#?}"
    );
    call
}

pub(crate) fn diff(before: &World, change: Value) -> Impact {
    let all = Scope {
        includes: &|_| true,
        shows_content: &|_| true,
    };
    global().impact(before, &with(before, [change]), &all)
}

fn route(target: Value, conf: Value) -> Value {
    let rules = json!([{
        "matches": [{"path": {"type": "PathPrefix", "value": "/old"}}],
        "default": conf,
    }]);
    policy(
        "MeshHTTPRoute",
        "moved",
        json!({"to": [{"targetRef": target, "rules": rules}]}),
    )
}

#[test]
fn a_policy_of_the_global_has_the_name_that_its_writer_gave_it() {
    expect(
        &zones(),
        "backend",
        Verdict::Allowed,
        "MeshTrafficPermission all allows",
    );
}

#[test]
fn an_ingress_with_a_host_name_is_assumed_to_resolve() {
    let world = with(&zones(), [ingress("west.example.org")]);
    let note = "assumes that zone east can resolve west.example.org";
    let call = expect(&world, "backend", Verdict::Allowed, note);
    assert_eq!(
        call.backends[0].endpoints[0].address,
        "west.example.org:10001"
    );
}

#[test]
fn a_producer_route_of_another_zone_applies_to_the_client() {
    let redirect = json!({"hostname": "new.example.org", "statusCode": 301});
    let filters = json!([{"type": "RequestRedirect", "requestRedirect": redirect}]);
    let target = json!({"kind": "MeshService", "name": "backend"});
    let mut route = synced(route(target, json!({"filters": filters})), "west");
    route["labels"]["k8s.kuma.io/namespace"] = "shop".into();
    route["labels"]["kuma.io/policy-role"] = "producer".into();
    let call = call(&with(&zones(), [route]), "backend");
    assert_eq!(call.permissions[0].end.status, Some(301));
    assert_eq!(call.route.unwrap().policy.unwrap().name, "moved-of-west");
}

#[test]
fn a_reference_is_checked_against_the_labels_that_zones_get() {
    let warnings = |world: &World, mut target: Value| {
        target["kind"] = "MeshMultiZoneService".into();
        let mut backend = target.clone();
        backend["port"] = 8080.into();
        let world = with(world, [route(target, json!({"backendRefs": [backend]}))]);
        let stored = world.find(Kind::MeshHTTPRoute, "default", "moved").unwrap();
        stored_warnings(&world, Mode::Global, stored).len()
    };
    let by_label = |name| json!({"labels": {"kuma.io/display-name": name}});
    let by_name = json!({"name": "anywhere"});
    let world = zones();
    assert_eq!(warnings(&world, by_label("anywhere")), 0);
    assert_eq!(warnings(&world, by_name.clone()), 0);
    assert_ne!(warnings(&world, by_label("nowhere")), 0);
    let service = world.list(Kind::MeshMultiZoneService).next().unwrap();
    let mut unsent = policy("MeshMultiZoneService", "anywhere", service.spec.parsed());
    unsent["labels"] = json!({"kuma.io/kds-sync": "disabled"});
    assert_ne!(warnings(&with(&world, [unsent]), by_name), 0);
}

#[test]
fn a_missing_ingress_or_egress_is_named() {
    let key = Key::new(Kind::ZoneIngress, "", "in-of-west");
    let world = applied(
        &zones(),
        Op::Delete {
            key,
            expect: Expect::Any,
        },
    );
    for service in ["backend", "anywhere"] {
        expect(
            &world,
            service,
            Verdict::Unreachable,
            "zone west, which has no ingress",
        );
    }
    let spec = json!({
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
        "endpoints": [{"address": "192.0.2.9", "port": 80}],
    });
    let mut web = sidecar("web-1", "web", 1);
    let reference = json!({"kind": "MeshExternalService", "name": "pay", "port": 80});
    web["networking"]["outbound"] = json!([{"port": 1, "backendRef": reference}]);
    let world = with(
        &world,
        [
            policy("MeshExternalService", "pay", spec),
            synced(web, "east"),
        ],
    );
    expect(
        &world,
        "pay",
        Verdict::Unreachable,
        "needs an egress, and zone east has none",
    );
}

#[test]
fn an_answer_covers_the_standby_zone() {
    let both = with(&zones(), backend("east", 2));
    expect(&both, "anywhere", Verdict::Allowed, "all allows");
    let world = with(&both, [synced(denial(), "west")]);
    let reason = "fails after a failover. MeshTrafficPermission block-web denies";
    let call = expect(&world, "anywhere", Verdict::Depends, reason);
    let ways = Vec::from_iter(
        call.permissions
            .iter()
            .map(|way| (way.standby, way.verdict)),
    );
    assert_eq!(ways, [(false, Verdict::Allowed), (true, Verdict::Denied)]);
    // A standby that allows the client does not help while the preferred instances are there.
    let world = with(&both, [synced(denial(), "east")]);
    expect(&world, "anywhere", Verdict::Denied, "block-web denies");
}

#[test]
fn a_diff_is_unknown_while_a_zone_is_stale() {
    assert_eq!(
        diff(&zones(), denial()).permissions_outcome,
        PermissionsOutcome::Changed
    );
    let ended = json!({"subscriptions": [{
        "connectTime": "2026-01-01T00:00:00Z",
        "disconnectTime": "2026-01-02T00:00:00Z",
    }]});
    let behind = json!({"sync": {"behindSince": "2026-01-02T00:00:00Z"}});
    // The global knows no proxy of this zone.
    let new = with(&zones(), [json!({"type": "Zone", "name": "north"})]);
    for (world, cause) in [
        (
            reported(&new, Kind::ZoneInsight, "north", ended),
            StaleCause::Offline,
        ),
        (
            reported(&new, Kind::ZoneInsight, "north", behind),
            StaleCause::OutOfSync,
        ),
        (new, StaleCause::NeverConnected),
    ] {
        let stale = stale_zones(&world, Some("default"));
        assert_eq!(
            Vec::from_iter(stale.iter().map(|it| (&*it.zone, it.cause))),
            [("north", cause)]
        );
        let impact = diff(&world, denial());
        assert_eq!(impact.permissions_outcome, PermissionsOutcome::Unknown);
        assert_eq!(impact.incomplete, [stale[0].message.clone()]);
    }
}

#[test]
fn a_multi_zone_service_is_shown_to_prefer_the_local_zone() {
    let world = zones();
    let web = world
        .find(Kind::Dataplane, "default", "web-1-of-east")
        .unwrap();
    let page = global().port_page(&world, web, &PortQuery::default());
    let mut ports = page.unwrap().ports.into_iter();
    let port = ports.find(|port| port.role == PortRole::Outbound && port.port == 1);
    let config = global()
        .effective(&world, web, Some(&port.unwrap().name))
        .unwrap();
    let mut settings = config.sections.iter().flat_map(|section| &section.settings);
    let shown = settings.find(|setting| setting.path == "/localityAwareness/disabled");
    assert_eq!(shown.unwrap().value, false);
}

#[test]
fn a_denial_that_kuma_ignores_is_unknown_and_warned_of() {
    let of_protocol = |config: Value| {
        let stream = json!({"connectTime": "2026-01-01T00:00:00Z", "config": config.to_string()});
        let insight = json!({"subscriptions": [stream], "sync": {"protocol": "kuma"}});
        reported(&zones(), Kind::ZoneInsight, "west", insight)
    };
    let warnings = |world: &World, permission: &Value| {
        let settings = Settings {
            mode: Mode::Global,
            ..Settings::default()
        };
        let cx = Context {
            settings: &settings,
            world,
            ..Context::offline()
        };
        let key = Key::new(Kind::MeshTrafficPermission, "default", "block-web");
        let labels = Labels::new();
        let request = WriteRequest::copied(Origin::Rest, &key, &labels, &permission["spec"]);
        let all = ikada_admission::warnings(cx, request, None);
        String::from_iter(all.into_iter().map(|warning| warning.message))
    };
    let kuma = of_protocol(json!({"mode": "zone"}));
    expect(&kuma, "backend", Verdict::Allowed, "all allows");
    expect(
        &with(&kuma, [denial()]),
        "backend",
        Verdict::Unknown,
        "zone west runs Kuma",
    );
    assert!(diff(&kuma, denial()).incomplete[0].starts_with("Zone west runs Kuma"));
    assert!(warnings(&kuma, &denial()).contains("zones that run Kuma (west) may allow"));

    let by_prefix = rule("block-web", "deny", "Prefix", "spiffe://default/web");
    assert_eq!(warnings(&kuma, &by_prefix), "");
    expect(
        &with(&kuma, [by_prefix]),
        "backend",
        Verdict::Denied,
        "block-web",
    );
    let ikada = of_protocol(json!({"raft": {}}));
    assert_eq!(warnings(&ikada, &denial()), "");
    expect(
        &with(&ikada, [denial()]),
        "backend",
        Verdict::Denied,
        "block-web",
    );
}

#[test]
fn a_policy_that_a_zone_does_not_sync_makes_the_answer_unknown() {
    let local = json!({"unsyncedKinds": ["MeshTrafficPermission"]});
    let world = reported(&zones(), Kind::DataplaneInsight, "backend-1-of-west", local);
    let reason = "zone west has a MeshTrafficPermission with the label kuma.io/kds-sync";
    expect(&world, "backend", Verdict::Unknown, reason);
    assert_eq!(
        stale_zones(&world, Some("default"))[0].cause,
        StaleCause::LocalPolicies
    );
    assert_eq!(stale_zones(&world, Some("other")), []);
}

#[test]
fn an_identity_that_a_proxy_does_not_have_yet_makes_the_answer_unknown() {
    let bundled = json!({"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}});
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {"app": "web"}}},
        "spiffeID": {"trustDomain": "shop", "path": "/web"},
        "provider": {"type": "Bundled", "bundled": bundled},
    });
    let world = with(&zones(), [policy("MeshIdentity", "id", spec)]);
    let world = reported(&world, Kind::ZoneIngressInsight, "in-of-west", json!({}));
    let world = reported(
        &world,
        Kind::DataplaneInsight,
        "backend-1-of-west",
        json!({}),
    );
    let certificate = json!({"mTLS": {"issuedBackend": "ca"}});
    let world = reported(&world, Kind::DataplaneInsight, "web-1-of-east", certificate);
    expect(
        &world,
        "backend",
        Verdict::Unknown,
        "is not yet spiffe://shop/web",
    );
}

#[test]
fn an_answer_names_what_a_zone_of_another_release_was_sent() {
    let running = |version: &str| {
        let version = json!({"kumaCp": {"version": version}});
        let stream = json!({"connectTime": "2026-01-01T00:00:00Z", "version": version});
        let sync = json!({"protocol": "kuma", "notSentCount": 1});
        let insight = json!({"subscriptions": [stream], "sync": sync});
        reported(&zones(), Kind::ZoneInsight, "west", insight)
    };
    let mut by_sni = rule("all", "allow", "Prefix", "spiffe://default");
    by_sni["spec"]["rules"][0]["default"]["allow"][0]["sni"] =
        json!({"type": "Exact", "value": "bank"});
    let older = with(&running("2.13.10"), [by_sni]);
    expect(
        &older,
        "backend",
        Verdict::Unknown,
        "does not know sni in allow",
    );
}

#[test]
fn the_write_that_disables_a_zone_says_that_its_cas_stay_trusted() {
    let of_west = Labels::from([("ikada.io/trust-of-zone".to_owned(), "west".to_owned())]);
    let trust = Put::new(
        Key::new(Kind::MeshTrust, "default", "of-west"),
        of_west,
        Json::from_value(&json!({"trustDomain": "default.west.mesh.local"})),
    );
    let world = applied(&zones(), Op::Put(trust));
    let settings = Settings {
        mode: Mode::Global,
        ..Settings::default()
    };
    let key = Key::new(Kind::Zone, "", "west");
    let labels = Labels::new();
    let spec = json!({"enabled": false});

    for origin in [Origin::Rest, Origin::Batch] {
        let cx = Context {
            settings: &settings,
            world: &world,
            ..Context::offline()
        };
        let request = WriteRequest::copied(origin, &key, &labels, &spec);

        let all = ikada_admission::warnings(cx, request, None).into_iter();

        let in_body = all.filter(|warning| warning.kind.is_in_body());
        let text = String::from_iter(in_body.map(|warning| warning.message));
        assert!(text.contains("still trust the CAs of zone"), "{text}");
        assert!(text.contains("ikada.io/untrusted: \"true\""), "{text}");
    }
}

const OF_WEST: &str = "MeshService backend:8080 in zone west";
const MULTI_ZONE: &str = "MeshMultiZoneService backend:8080";

/// `web` also calls a MeshMultiZoneService that is named like its member.
fn with_equal_names() -> World {
    let world = zones();
    let spec = world
        .find(Kind::MeshMultiZoneService, "default", "anywhere")
        .unwrap()
        .spec
        .parsed();
    let mut web = world
        .find(Kind::Dataplane, "default", "web-1-of-east")
        .unwrap()
        .spec
        .parsed();
    web["networking"]["outbound"][0]["backendRef"]["name"] = "backend".into();
    let web = json!({"type": "Dataplane", "name": "web-1", "networking": web["networking"]});
    let generator = json!({
        "selector": {"meshService": {"matchLabels": {"kuma.io/origin": "global"}}},
        "template": "{{ .DisplayName }}.corp",
    });
    with(
        &world,
        [
            synced(web, "east"),
            policy("MeshMultiZoneService", "backend", spec),
            policy("HostnameGenerator", "corp", generator),
        ],
    )
}

fn written(client: &str, service: &str) -> Question {
    Question {
        mesh: "default".into(),
        client: client.into(),
        service: service.into(),
        ..Question::default()
    }
}

fn destinations(world: &World, question: Question) -> Result<Vec<String>, WhyError> {
    let explainer = global();
    let inquiry = explainer.inquiry(world);
    let why = inquiry.why(&inquiry.resolve(question)?)?;
    Ok(why.calls.into_iter().map(|call| call.destination).collect())
}

#[test]
fn each_form_of_a_reference_selects_one_of_two_services_with_the_same_name() {
    let world = with_equal_names();
    for (service, expected) in [
        ("west/backend", OF_WEST),
        ("MeshService/backend", OF_WEST),
        ("MeshService/west/backend.shop", OF_WEST),
        ("service/west/backend.shop", OF_WEST),
        ("backend-of-west", OF_WEST),
        ("MeshMultiZoneService/backend", MULTI_ZONE),
        ("multi-zone//backend", MULTI_ZONE),
        ("east/backend", MULTI_ZONE),
        ("backend.corp", OF_WEST),
    ] {
        assert_eq!(
            destinations(&world, written("web", service)).unwrap(),
            [expected],
            "{service}"
        );
    }
}

#[test]
fn a_client_of_only_the_multi_zone_service_is_told_its_name() {
    let mut web = sidecar("web-1", "web", 1);
    let backend = json!({"kind": "MeshMultiZoneService", "name": "backend", "port": 8080});
    web["networking"]["outbound"] = json!([{"port": 1, "backendRef": backend}]);
    let world = with(&with_equal_names(), [synced(web, "east")]);
    let question = Question {
        service_zone: "west".into(),
        ..written("web", "backend")
    };

    let call = global().why(&world, &question).unwrap().calls.remove(0);

    assert_eq!(call.verdict, Verdict::Unreachable);
    assert!(
        call.reason.contains("MeshMultiZoneService/backend"),
        "{}",
        call.reason
    );
}

#[test]
fn a_question_about_a_destination_keeps_its_kind() {
    let world = with_equal_names();
    let client = world
        .find(Kind::Dataplane, "default", "web-1-of-east")
        .unwrap();
    let kri = Kri::of(
        world
            .find(Kind::MeshMultiZoneService, "default", "backend")
            .unwrap(),
    );

    let why = global().why(
        &world,
        &Question::to(client, &Destination::Resource { kri, port: 8080 }),
    );

    let calls = why.unwrap().calls;
    assert_eq!(
        Vec::from_iter(calls.iter().map(|call| &call.destination)),
        [MULTI_ZONE]
    );
}

#[test]
fn a_wrong_zone_and_a_stopped_client_are_errors_that_say_so() {
    let spec = json!({"selector": {"dataplaneTags": {"kuma.io/service": "cron"}}});
    let world = with(
        &with_equal_names(),
        [synced(policy("MeshService", "cron", spec), "east")],
    );
    for (client, service, expected) in [
        ("web", "north/backend", "no zone named \"north\""),
        ("web", "west/cron", "no service named \"west/cron\""),
        ("cron", "backend", "its sidecar has stopped"),
    ] {
        let error = destinations(&world, written(client, service)).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn a_wrong_port_is_answered_with_the_right_one() {
    let question = Question {
        port: Some(81),
        ..written("web", "backend")
    };

    let why = global().why(&zones(), &question).unwrap();

    assert_eq!(
        why.calls[0].reason,
        "The service has no port 81. Call it on port 8080."
    );
}

#[test]
fn an_instance_and_the_ingress_of_another_zone_may_have_the_same_address() {
    let mut ingress = ingress("10.0.0.4");
    ingress["networking"]["advertisedPort"] = 8080.into();
    let world = with(&zones(), backend("east", 4).into_iter().chain([ingress]));

    let call = call(&world, "anywhere");

    let owners = call.backends[0].endpoints.iter().map(|endpoint| {
        let owner = endpoint.proxy.as_ref().unwrap();
        (endpoint.zone.as_str(), owner.kind.as_str())
    });
    assert_eq!(
        BTreeSet::from_iter(owners),
        [("east", "Dataplane"), ("west", "ZoneIngress")].into()
    );
}
