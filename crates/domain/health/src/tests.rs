use crate::{ProxyHealth, Survey, UnknownReason, Visibility, policy::Rollout};
use ikada_api_types::health::HealthState::{self, Degraded, Failing, Healthy, Unknown};
use ikada_model::{Json, Key, Kind, kri::synced_name, labels, now};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

fn put(kind: Kind, name: &str, zone: &str, spec: Value) -> Op {
    let labels = [("kuma.io/zone".to_owned(), zone.to_owned())];
    Op::Put(Put::new(
        Key::new(kind, "m", name),
        labels.into(),
        Json::from_value(&spec),
    ))
}

pub(crate) fn apply(world: &World, ops: impl IntoIterator<Item = Op>) -> World {
    let index = world.index() + 1;
    let (world, _, outcome) = world.apply(
        EntryMeta { index, time: now() },
        &Command {
            id: [index as u8; 16],
            ops: ops.into_iter().collect(),
        },
    );
    outcome.unwrap();
    world
}

fn world(ops: impl IntoIterator<Item = Op>) -> World {
    apply(
        &World::empty(),
        [put(Kind::Mesh, "m", "", json!({}))].into_iter().chain(ops),
    )
}

fn east() -> Visibility {
    Visibility {
        zone: Some("east".to_owned()),
        is_current: true,
        has_insights: true,
        instances: Some(["cp-1".to_owned()].into()),
    }
}

fn stream(instance: &str) -> Value {
    json!({"subscriptions": [{"controlPlaneInstanceId": instance, "connectTime": now()}]})
}

fn with(mut insight: Value, field: &str, value: Value) -> Value {
    insight[field] = value;
    insight
}

/// A sidecar of the service that its name begins with.
fn sidecar(name: &str, state: &str, insight: Value) -> [Op; 2] {
    let tags = json!({"kuma.io/service": name.split('-').next()});
    let dataplane = json!({
        "networking": {
            "address": "192.0.2.1",
            "inbound": [{"port": 80, "state": state, "tags": tags}],
        },
    });
    [
        put(Kind::Dataplane, name, "east", dataplane),
        put(Kind::DataplaneInsight, name, "east", insight),
    ]
}

fn mesh_service(name: &str, selector: Value) -> Op {
    put(
        Kind::MeshService,
        name,
        "east",
        json!({"selector": selector, "state": "Available"}),
    )
}

fn services(world: &World, visibility: Visibility) -> Vec<(String, HealthState)> {
    Survey::of(world, visibility).meshes["m"]
        .services
        .iter()
        .map(|service| (service.name.clone(), service.health.state))
        .collect()
}

#[track_caller]
fn assert_services(world: &World, visibility: Visibility, expected: &[(&str, HealthState)]) {
    assert_eq!(
        services(world, visibility),
        Vec::from_iter(
            expected
                .iter()
                .map(|(name, state)| ((*name).to_owned(), *state))
        )
    );
}

#[test]
fn a_proxy_that_the_watch_found_failing_says_so() {
    let [mut dataplane, insight] = sidecar("web-1", "NotReady", stream("cp-1"));
    if let Op::Put(write) = &mut dataplane {
        write
            .labels
            .insert(labels::NOT_READY.into(), labels::FAILING.into());
    }
    let world = world([dataplane, insight]);

    let proxy = world.find(Kind::Dataplane, "m", "web-1").unwrap();
    let status = east().proxy(&world, proxy).status();

    assert_eq!(status.state, Failing);
    assert!(status.reason.contains("hangs or fails"));
}

#[test]
fn a_proxy_and_its_service_follow_the_connection_and_the_recorded_faults() {
    let open = || stream("cp-1");
    let rejects = ProxyHealth::Rejects {
        error: "no".to_owned(),
        acked_revision: None,
    };
    let twice = "two proxies are called m.web-1";
    let cases = [
        ("Ready", open(), ProxyHealth::Healthy, Healthy),
        (
            "Ready",
            with(open(), "metadata", json!({"lastError": "only metadata"})),
            ProxyHealth::Healthy,
            Healthy,
        ),
        ("Ready", json!({}), ProxyHealth::NeverConnected, Failing),
        (
            "Ready",
            json!({
                "subscriptions": [{"connectTime": now(), "disconnectTime": now()}],
                "lastError": "old",
            }),
            ProxyHealth::Disconnected,
            Failing,
        ),
        ("Ready", stream("cp-killed"), ProxyHealth::NodeLost, Failing),
        (
            "Ready",
            with(open(), "staleAddress", "192.0.2.1".into()),
            ProxyHealth::StaleAddress("192.0.2.1".to_owned()),
            Failing,
        ),
        (
            "Ready",
            with(open(), "lastError", twice.into()),
            ProxyHealth::DuplicateName(twice.to_owned()),
            Degraded,
        ),
        (
            "Ready",
            with(open(), "lastError", "no".into()),
            rejects,
            Degraded,
        ),
        (
            "NotReady",
            open(),
            ProxyHealth::NotReady {
                ready: 0,
                total: 1,
                is_failing: false,
            },
            Failing,
        ),
    ];
    for (state, insight, proxy, service) in cases {
        let alone = world(sidecar("web-1", state, insight));
        assert_eq!(
            east().proxy(&alone, alone.find(Kind::Dataplane, "m", "web-1").unwrap()),
            proxy
        );
        assert_services(&alone, east(), &[("web", service)]);
        assert_services(
            &apply(&alone, sidecar("web-2", "Ready", open())),
            east(),
            &[("web", service.min(Degraded))],
        );
    }
}

#[test]
fn what_a_node_cannot_know_is_unknown() {
    let world = world(sidecar("web-1", "Ready", stream("cp-1")));
    let global = Visibility {
        zone: None,
        instances: None,
        ..east()
    };
    let cases = [
        (
            Visibility {
                is_current: false,
                ..east()
            },
            UnknownReason::NoQuorum,
        ),
        (
            Visibility {
                has_insights: false,
                ..east()
            },
            UnknownReason::NoInsights,
        ),
        (global.clone(), UnknownReason::ZoneOffline),
    ];
    for (visibility, why) in cases {
        assert_eq!(
            Survey::of(&world, visibility.clone()).zones["east"].unknown_reason,
            Some(why)
        );
        assert_services(&world, visibility, &[("web", Unknown)]);
    }
    assert_services(
        &apply(
            &world,
            [put(Kind::ZoneInsight, "east", "", stream("global"))],
        ),
        global,
        &[("web", Healthy)],
    );
}

#[test]
fn a_service_without_dataplanes_fails_while_something_still_names_it() {
    let outbounds = ["gone", "remote", "external"]
        .map(|service| json!({"port": 1, "tags": {"kuma.io/service": service}}));
    let ingress = json!({
        "zone": "west",
        "availableServices": [{"mesh": "m", "tags": {"kuma.io/service": "remote"}}],
    });
    let world = world([
        put(
            Kind::Dataplane,
            "client",
            "east",
            json!({"networking": {"outbound": outbounds}}),
        ),
        put(Kind::ZoneIngress, "west", "west", ingress),
        put(
            Kind::ExternalService,
            "external",
            "east",
            json!({"tags": {"kuma.io/service": "external"}}),
        ),
        mesh_service(
            "empty",
            json!({"dataplaneTags": {"kuma.io/service": "empty"}}),
        ),
    ]);
    assert_services(&world, east(), &[("empty", Failing)]);
    let world = apply(
        &world,
        [put(
            Kind::DataplaneInsight,
            "client",
            "east",
            stream("cp-1"),
        )],
    );
    assert_services(&world, east(), &[("empty", Failing), ("gone", Failing)]);
    assert!(!Survey::of(&world, east()).zones.contains_key("west"));
}

#[test]
fn each_kind_of_selector_is_followed_and_wide_ones_are_bounded() {
    let proxies = [
        sidecar("web-1", "Ready", stream("cp-1")),
        sidecar("web-2", "Ready", json!({})),
    ]
    .concat();
    let selectors = [
        mesh_service(
            "by-label",
            json!({"dataplaneLabels": {"matchLabels": {"kuma.io/zone": "east"}}}),
        ),
        mesh_service("by-name", json!({"dataplaneRef": {"name": "web-1"}})),
        mesh_service(
            "web",
            json!({"dataplaneTags": {"kuma.io/service": "web", "version": "2"}}),
        ),
    ];
    assert_services(
        &world(proxies.into_iter().chain(selectors)),
        east(),
        &[
            ("by-label", Degraded),
            ("by-name", Healthy),
            ("web", Failing),
        ],
    );

    let proxies = (0..400).flat_map(|n| sidecar(&format!("web-{n}"), "Ready", stream("cp-1")));
    let wide = (0..400).map(|n| {
        mesh_service(
            &format!("all-{n:03}"),
            json!({"dataplaneTags": {"kuma.io/service": "web"}}),
        )
    });
    let found = services(&world(proxies.chain(wide)), east());
    assert_eq!((found[0].1, found[399].1), (Healthy, Unknown));
}

#[test]
fn a_nack_counts_against_the_policies_that_came_after_the_last_ack() {
    let before = world([put(Kind::MeshTimeout, "old", "east", json!({}))]);
    let nack = with(stream("cp-1"), "lastError", "no".into());
    let proxies = [
        sidecar(
            "acked-1",
            "Ready",
            with(nack.clone(), "ackedRevision", before.revision().into()),
        ),
        sidecar("unsure-1", "Ready", nack),
        sidecar("well-1", "Ready", stream("cp-1")),
        sidecar("off-1", "Ready", json!({})),
    ];
    let world = apply(
        &before,
        proxies
            .concat()
            .into_iter()
            .chain([put(Kind::MeshTimeout, "new", "east", json!({}))]),
    );
    let visibility = east();
    let rollout = Rollout::of(&world, &visibility, "m");
    let state = |policy: &str, selected: &[&str]| {
        rollout
            .policy(
                world.find(Kind::MeshTimeout, "m", policy).unwrap(),
                |proxy| selected.contains(&proxy.name()),
            )
            .state
    };
    assert_eq!(
        [
            state("old", &["acked-1"]),
            state("new", &["well-1", "off-1"])
        ],
        [Healthy, Healthy]
    );
    assert_eq!(
        [
            state("new", &["acked-1"]),
            state("new", &["acked-1", "well-1"])
        ],
        [Failing, Degraded]
    );
    assert_eq!(
        [
            state("old", &["unsure-1", "well-1"]),
            state("old", &["off-1"])
        ],
        [Degraded, Unknown]
    );
}

fn of_policy(world: &World, visibility: &Visibility) -> HealthState {
    let world = apply(world, [put(Kind::MeshTimeout, "new", "", json!({}))]);
    Rollout::of(&world, visibility, "m")
        .policy(world.find(Kind::MeshTimeout, "m", "new").unwrap(), |_| true)
        .state
}

#[test]
fn a_stale_address_does_not_hide_a_nack() {
    let stale = with(stream("cp-1"), "staleAddress", "192.0.2.1".into());
    assert_eq!(
        of_policy(&world(sidecar("web-1", "Ready", stale.clone())), &east()),
        Healthy
    );
    let both = with(
        with(stale, "lastError", "no".into()),
        "ackedRevision",
        0.into(),
    );
    assert_eq!(
        of_policy(&world(sidecar("web-1", "Ready", both)), &east()),
        Failing
    );
}

#[test]
fn a_global_knows_whether_a_zone_has_its_policy() {
    let sent =
        |kind, name| Key::new(kind, "m", &synced_name("m", name, Some(""), None)).to_string();
    let refused =
        |count: usize, text: String| json!({"refusedCountByPeer": count, "refusedByPeer": [text]});
    let global = Visibility {
        zone: None,
        instances: None,
        ..east()
    };
    for (sync, expected) in [
        (json!({}), Healthy),
        (json!({"heldByPeer": {"frozen": true}}), Unknown),
        (json!({"heldByPeer": {"cause": "incomplete"}}), Unknown),
        (json!({"withheld": "the global was restored"}), Unknown),
        (json!({"behind": 1, "behindSince": now()}), Unknown),
        (
            refused(1, sent(Kind::MeshTimeout, "new") + ": it is invalid"),
            Failing,
        ),
        (
            refused(1, sent(Kind::MeshTimeout, "other") + ": it is invalid"),
            Healthy,
        ),
        (
            refused(1, sent(Kind::MeshRetry, "new") + ": it is invalid"),
            Healthy,
        ),
        (
            refused(21, sent(Kind::MeshRetry, "new") + ": it is invalid"),
            Unknown,
        ),
        (
            refused(1, "MeshTimeout: the store is full".to_owned()),
            Unknown,
        ),
        (
            json!({
                "notSentCount": 1,
                "notSent": [sent(Kind::MeshTimeout, "new") + ": the zone does not know the kind"],
            }),
            Failing,
        ),
    ] {
        let zone = put(
            Kind::ZoneInsight,
            "east",
            "",
            with(stream("global"), "sync", sync),
        );
        let world = world(
            sidecar("web-1", "Ready", stream("cp-1"))
                .into_iter()
                .chain([zone]),
        );
        assert_eq!(
            [of_policy(&world, &global), of_policy(&world, &east())],
            [expected, Healthy]
        );
        assert_services(&world, global.clone(), &[("web", Healthy)]);
    }
}
