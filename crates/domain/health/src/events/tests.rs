use super::*;
use ikada_api_types::events::EventKind;
use ikada_world::{Command, EntryMeta, Expect};
use serde_json::{Value, json};

const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

fn rejection(mesh: &str, name: &str, address: &str) -> Event {
    let message = "its token is revoked".to_owned();
    Event {
        resource: Some((&Key::new(Kind::Dataplane, mesh, name)).into()),
        address: address.to_owned(),
        ongoing: true,
        ..Event::new(name.to_owned(), EventKind::ProxyRejected, NOW, message)
    }
}

fn apply(world: &World, ops: Vec<Op>) -> World {
    let index = world.index() + 1;
    let command = Command {
        id: u128::from(index).to_be_bytes(),
        ops,
    };
    let (next, _, outcome) = world.apply(EntryMeta { index, time: NOW }, &command);
    outcome.unwrap();
    next
}

fn put(kind: Kind, name: &str, spec: &Value) -> Op {
    let key = Key::new(kind, "", name);
    Op::Put(Put::new(key, Labels::new(), Json::from_value(spec)))
}

fn delete(kind: Kind, name: &str) -> Op {
    Op::Delete {
        key: Key::new(kind, "", name),
        expect: Expect::Any,
    }
}

#[test]
fn repeats_are_counted_until_the_rejection_is_over() {
    let mut journal = Journal::default();
    let again = || rejection("shop", "web", "192.0.2.1");
    assert!(journal.add(Class::Proxies, again()));
    assert!(!journal.add(Class::Proxies, again()));
    journal.events[0].ongoing = false;
    assert!(journal.add(Class::Proxies, again()));
    let counts: Vec<u64> = journal.events.iter().map(|event| event.count).collect();
    assert_eq!(counts, [2, 1]);
}

#[test]
fn a_flood_evicts_only_its_own_events() {
    let mut journal = Journal::default();
    journal.add(Class::Proxies, rejection("bank", "other-mesh", "192.0.2.1"));
    journal.add(Class::Proxies, rejection("shop", "same-mesh", "192.0.2.2"));
    for number in 0..300 {
        let name = format!("flood-{number}");
        journal.add(Class::Proxies, rejection("shop", &name, "192.0.2.3"));
    }
    assert_eq!(journal.events[1].id, "same-mesh");
    for number in 0..300 {
        let address = format!("2001:db8::{number}");
        journal.add(Class::Proxies, rejection("shop", "flood", &address));
    }
    assert_eq!(journal.events[0].id, "other-mesh");
    assert_eq!(journal.events.len(), Class::Proxies.capacity());
    assert_eq!(journal.dropped_until, Some(NOW.seconds()));
}

#[test]
fn texts_are_escaped_and_cut() {
    let mut journal = Journal::default();
    let event = Event {
        message: "\u{1b}[2J\nä".repeat(10_000),
        ..rejection("shop", "\u{202e}bew", "192.0.2.1")
    };
    journal.add(Class::Proxies, event);
    let stored = &journal.events[0];
    assert!(stored.message.starts_with("\\u{1b}[2J\\nä"));
    assert!(stored.message.len() <= 400);
    assert_eq!(stored.resource.as_ref().unwrap().name, "\\u{202e}bew");
}

#[test]
fn a_zone_reports_only_on_itself_and_its_copy_goes_with_it() {
    let own = Event {
        zone: "east".to_owned(),
        last_time: Timestamp(i64::MAX),
        ..rejection("shop", "web", "192.0.2.1")
    };
    let forged = Event {
        kind: EventKind::ZoneOffline,
        ..own.clone()
    };
    let sent = Journal {
        events: [vec![own; 500], vec![forged]].concat(),
        ..Journal::default()
    };
    let record = Record {
        class: Class::Proxies,
        source: Source::Zone("us-west".to_owned()),
    };
    let world = apply(
        &World::empty(),
        vec![put(Kind::Zone, "us-west", &json!({}))],
    );
    let copy = sent.accepted_from_zone(Class::Proxies, NOW);
    let world = apply(&world, record.write(&world, &copy));
    let stored: Vec<Record> = Record::all(&world).collect();
    assert_eq!(stored, std::slice::from_ref(&record));

    let events = record.view(&world, None, NOW).events;
    assert_eq!(events.len(), Class::Proxies.capacity());
    for event in events {
        assert_eq!(event.kind, EventKind::ProxyRejected);
        assert_eq!(event.zone, "us-west");
        assert!(event.ongoing);
    }
    let later = Timestamp(NOW.0 + UNCONFIRMED_SECONDS * 1_000_000_000);
    assert!(!record.view(&world, None, later).events[0].ongoing);
    let world = apply(&world, vec![delete(Kind::Zone, "us-west")]);
    assert!(world.is_empty());
}

#[test]
fn only_the_first_write_moves_the_revision_and_an_unchanged_journal_is_not_written() {
    let record = Record {
        class: Class::Proxies,
        source: Source::Node(1),
    };
    let mut journal = Journal::default();
    assert!(record.write(&World::empty(), &journal).is_empty());
    journal.add(Class::Proxies, rejection("shop", "web", "192.0.2.1"));
    let first = apply(&World::empty(), record.write(&World::empty(), &journal));
    assert!(record.write(&first, &journal).is_empty());
    journal.add(Class::Proxies, rejection("shop", "db", "192.0.2.1"));
    let second = apply(&first, record.write(&first, &journal));
    assert_eq!(record.read(&second), journal);
    assert_eq!(second.revision(), first.revision());
}

#[test]
fn an_ingress_is_followed_also_across_an_election() {
    let key = Key::new(Kind::ZoneIngress, "", "edge");
    let insight = |stream: Value| {
        let spec = json!({"subscriptions": [stream]});
        vec![put(Kind::ZoneIngressInsight, "edge", &spec)]
    };
    let time = NOW.to_string();
    let mut roster = Roster::resume(&World::empty(), &Journal::default(), false);
    let stored = put(Kind::ZoneIngress, "edge", &json!({}));
    let world = apply(&World::empty(), vec![stored]);
    assert_eq!(roster.update(&world, &key), None);
    let world = apply(&world, insight(json!({"connectTime": time})));
    assert_eq!(
        roster.update_all(&world),
        [(key.clone(), Presence::Connected)]
    );
    assert_eq!(roster.update(&world, &key), None);

    let joined = Event {
        resource: Some((&key).into()),
        ..Event::new("1".into(), EventKind::ZoneProxyJoined, NOW, String::new())
    };
    let mut journal = Journal::default();
    journal.add(Class::Topology, joined);
    let closed = json!({"connectTime": time, "disconnectTime": time});
    let world = apply(&world, insight(closed));
    let mut next = Roster::resume(&world, &journal, false);
    assert_eq!(
        next.update_all(&world),
        [(key.clone(), Presence::Disconnected)]
    );
    let world = apply(&world, vec![delete(Kind::ZoneIngress, "edge")]);
    assert_eq!(next.update_all(&world), [(key, Presence::Deleted)]);
}

/// A world whose changes a tracker sees.
struct TrackedWorld {
    world: World,
    tracker: AvailabilityTracker,
    journal: Journal,
}

impl TrackedWorld {
    fn new(is_global: bool) -> TrackedWorld {
        let world = apply(&World::empty(), vec![put(Kind::Mesh, "shop", &json!({}))]);
        TrackedWorld {
            tracker: AvailabilityTracker::new(&world, is_global),
            world,
            journal: Journal::default(),
        }
    }

    /// Applies one entry, and returns the kinds of its events.
    fn change(&mut self, ops: impl IntoIterator<Item = Op>) -> Vec<&'static str> {
        let next = apply(&self.world, Vec::from_iter(ops));
        let mut changes = next.changes_since(&self.world);
        changes.index = next.index();
        changes.time = Timestamp(NOW.0 + i64::try_from(next.index()).unwrap() * 1_000_000_000);
        self.world = next;

        let events = self.tracker.update(&self.world, &changes);
        self.journal.add_all(Class::Services, events.clone());
        kinds(&events)
    }
}

fn kinds(events: &[Event]) -> Vec<&'static str> {
    events.iter().map(|event| event.kind.name()).collect()
}

/// A resource of a zone, as the zone `east` stores it.
fn put_of_zone(kind: Kind, zone: &str, name: &str, spec: &Value) -> Op {
    let (origin, stored) = match zone {
        "east" => ("zone", name.to_owned()),
        _ => ("global", format!("{name}-{zone}")),
    };
    let labels =
        json!({"kuma.io/origin": origin, "kuma.io/zone": zone, "kuma.io/display-name": name});
    let key = Key::new(
        kind,
        if kind.is_mesh_scoped() { "shop" } else { "" },
        &stored,
    );
    Op::Put(Put::new(
        key,
        serde_json::from_value(labels).unwrap(),
        Json::from_value(spec),
    ))
}

fn delete_in_mesh(kind: Kind, name: &str) -> Op {
    Op::Delete {
        key: Key::new(kind, "shop", name),
        expect: Expect::Any,
    }
}

fn service(zone: &str, name: &str, state: &str) -> Op {
    put_of_zone(Kind::MeshService, zone, name, &json!({"state": state}))
}

fn instance(name: &str, state: &str) -> Op {
    let inbound = json!({"port": 80, "state": state, "tags": {"kuma.io/service": "web"}});
    let spec = json!({"networking": {"address": "192.0.2.1", "inbound": [inbound]}});
    put_of_zone(Kind::Dataplane, "east", name, &spec)
}

fn ingress_of_west() -> Op {
    let spec = json!({
        "zone": "west",
        "networking": {"advertisedAddress": "192.0.2.9", "advertisedPort": 10001},
        "availableServices": [{"mesh": "shop", "instances": 1, "tags": {"kuma.io/service": "web"}}],
    });
    put_of_zone(Kind::ZoneIngress, "west", "in", &spec)
}

#[test]
fn a_tag_is_down_and_fails_over_only_without_its_last_ready_instance() {
    let mut zone = TrackedWorld::new(false);
    assert!(
        zone.change([ingress_of_west(), instance("a", "NotReady")])
            .is_empty()
    );
    assert!(
        zone.change([instance("a", "Ready"), instance("b", "Ready")])
            .is_empty()
    );
    assert!(zone.change([instance("a", "NotReady")]).is_empty());

    assert_eq!(
        zone.change([delete_in_mesh(Kind::Dataplane, "b")]),
        ["service-down", "failover-began"]
    );
    assert_eq!(
        zone.change([instance("a", "Ready")]),
        ["service-up", "failover-ended"]
    );
}

#[test]
fn a_tag_fails_over_to_a_closed_zone_only_through_an_own_ingress() {
    let closed = json!({
        "zone": "west",
        "networking": {"closed": true},
        "availableServices": [{"mesh": "shop", "instances": 1, "tags": {"kuma.io/service": "web"}}],
    });

    for (ports, events) in [
        (json!({}), &["service-down"][..]),
        (json!({"west": 23000}), &["service-down", "failover-began"]),
    ] {
        let mut zone = TrackedWorld::new(false);
        let own = json!({"tunnel": {"ports": ports}});
        zone.change([
            put(Kind::ZoneIngress, "own", &own),
            put_of_zone(Kind::ZoneIngress, "west", "in", &closed),
            instance("a", "Ready"),
        ]);

        assert_eq!(zone.change([instance("a", "NotReady")]), events);
    }
}

#[test]
fn a_mesh_service_and_its_tag_have_one_event_even_if_it_is_deleted_meanwhile() {
    let mut zone = TrackedWorld::new(false);
    assert!(
        zone.change([service("east", "web", "Unavailable")])
            .is_empty()
    );
    assert!(
        zone.change([instance("a", "Ready"), service("east", "web", "Available")])
            .is_empty()
    );

    assert!(
        zone.change([delete_in_mesh(Kind::Dataplane, "a")])
            .is_empty()
    );
    assert_eq!(
        zone.change([service("east", "web", "Unavailable")]),
        ["service-down"]
    );
    assert!(
        zone.change([delete_in_mesh(Kind::MeshService, "web")])
            .is_empty()
    );
    assert!(zone.change([instance("a", "Ready")]).is_empty());
    assert_eq!(
        zone.change([service("east", "web", "Available")]),
        ["service-up"]
    );
}

#[test]
fn a_failover_needs_a_ready_member_behind_an_ingress() {
    let mut zone = TrackedWorld::new(false);
    let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}});
    zone.change([put_of_zone(
        Kind::MeshMultiZoneService,
        "",
        "all",
        &json!({"selector": selector}),
    )]);
    zone.change(["east", "west"].map(|name| service(name, "web", "Available")));

    assert_eq!(
        zone.change([service("east", "web", "Unavailable")]),
        ["service-down"]
    );
    assert_eq!(zone.change([ingress_of_west()]), ["failover-began"]);
    assert_eq!(
        zone.change([service("west", "web", "Unavailable")]),
        ["failover-ended"]
    );
    assert_eq!(
        zone.change([service("west", "web", "Available")]),
        ["failover-began"]
    );
    assert_eq!(
        zone.change([service("east", "web", "Available")]),
        ["service-up", "failover-ended"]
    );
}

#[test]
fn a_global_records_drained_zones_and_no_services() {
    let mut global = TrackedWorld::new(true);
    let west = |enabled: bool| put(Kind::Zone, "west", &json!({"enabled": enabled}));
    assert!(
        global
            .change([west(true), service("east", "web", "Available")])
            .is_empty()
    );

    assert_eq!(
        global.change([west(false), service("east", "web", "Unavailable")]),
        ["zone-drained"]
    );
    assert_eq!(global.change([west(true)]), ["zone-enabled"]);
    assert!(
        global
            .journal
            .accepted_from_zone(Class::Services, NOW)
            .events
            .is_empty()
    );
}

#[test]
fn a_new_leader_records_only_what_the_old_one_has_not_stored() {
    let mut follower = TrackedWorld::new(false);
    follower.change([instance("a", "Ready"), service("east", "db", "Available")]);
    follower.change([service("east", "db", "Unavailable")]);
    let stored = follower.journal.clone();
    follower.change([delete_in_mesh(Kind::Dataplane, "a")]);
    follower.change([instance("b", "Ready")]);

    let missing = unrecorded_events(&stored, follower.journal.clone());

    assert_eq!(kinds(&missing.events), ["service-down", "service-up"]);
    assert_eq!(missing.events, follower.journal.events[1..]);
}

#[test]
fn a_restarted_node_repeats_no_outage_and_records_its_end() {
    let mut zone = TrackedWorld::new(false);
    zone.change([instance("a", "Ready")]);
    zone.change([delete_in_mesh(Kind::Dataplane, "a")]);

    zone.tracker = AvailabilityTracker::new(&zone.world, false);

    assert_eq!(zone.tracker.resume(&zone.world, &zone.journal, NOW), []);
    assert_eq!(zone.change([instance("a", "Ready")]), ["service-up"]);
}

#[test]
fn an_outage_after_a_mass_outage_keeps_both_of_its_events() {
    let mut zone = TrackedWorld::new(false);
    for state in ["Available", "Unavailable"] {
        zone.change((0..1000).map(|number| service("east", &format!("s{number}"), state)));
    }
    assert!(zone.journal.dropped_until.is_some());

    for state in ["Available", "Unavailable", "Available"] {
        zone.change([service("east", "web", state)]);
    }

    assert_eq!(zone.journal.events.len(), Class::Services.capacity());
    zone.journal
        .events
        .retain(|event| event.resource.as_ref().unwrap().name == "web");
    assert_eq!(kinds(&zone.journal.events), ["service-down", "service-up"]);
}
