//! A side that comes back from a backup or from a stale disk.

use crate::site::{GLOBAL, PROTOCOLS, Site, Stream, dataplane, policy, secret, service};
use ikada_kds::{
    Catalog, Direction,
    Protocol::{Ikada, Kuma},
};
use ikada_model::{Json, Kind};
use ikada_world::Op;
use ikada_zone_state::zones::{self, GlobalAccess, Peer};
use serde_json::{Value, json};

/// The two ways back to an earlier state.
const SETBACKS: [fn(&Site) -> Site; 2] = [Site::restored, Site::stale_disk];

fn has(site: &Site, kind: Kind, text: &str) -> bool {
    site.world.list(kind).any(|r| r.spec.text().contains(text))
}

fn labelled(mut body: Value, labels: Value) -> Value {
    body["labels"] = labels;
    body
}

#[test]
fn a_zone_freezes_when_its_global_has_lost_a_write_until_an_operator_confirms() {
    for set_back in SETBACKS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.put([
            policy("changed", 11),
            labelled(policy("tried", 1), json!({"kuma.io/effect": "shadow"})),
            secret("retired", 1),
        ]);
        let mut old = set_back(&global);
        global.put([policy("changed", 22), policy("tried", 1)]);
        global.delete(Kind::Secret, "retired");
        Stream::open(Ikada, &mut global, &mut east);

        let mut stream = Stream::open(Ikada, &mut old, &mut east);
        assert!(stream.held() == 3 && stream.is_frozen());
        old.put([
            json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}),
            policy("changed", 33),
        ]);
        stream.settle(&mut old, &mut east).unwrap();
        assert_eq!(stream.held(), 4, "later writes wait too");
        old.restart();
        old.put([policy("new", 1)]);
        let mut stream = Stream::open(Ikada, &mut old, &mut east);
        assert_eq!(stream.held(), 5, "so do those between two links");
        assert!(
            has(&east, Kind::MeshTimeout, "22s")
                && east.names(Kind::Secret).is_empty()
                && !has(&east, Kind::Mesh, "Exclusive")
        );

        assert!(east.confirm(GLOBAL));
        stream.settle(&mut old, &mut east).unwrap();
        assert!(
            stream.held() == 0
                && has(&east, Kind::MeshTimeout, "33s")
                && east.names(Kind::Secret) == ["retired"]
        );
        old.put([policy("changed", 44)]);
        assert!(
            Stream::open(Ikada, &mut old, &mut east).held() == 0
                && has(&east, Kind::MeshTimeout, "44s")
        );
    }
}

#[test]
fn a_stale_disk_is_noticed_after_its_log_has_caught_up_and_every_resource_was_written_again() {
    let mut global = Site::global();
    let mut east = Site::new("east");
    let mut old = global.stale_disk();
    global.put([policy("deny", 1)]);
    Stream::open(Ikada, &mut global, &mut east);
    (1..40).for_each(|n| old.put([policy("busy", n)]));
    old.restart();
    assert!(Stream::open(Ikada, &mut old, &mut east).is_frozen());
    assert_eq!(east.names(Kind::MeshTimeout), ["deny"]);
}

#[test]
fn a_machine_that_is_set_back_with_its_memory_is_noticed() {
    for writes in [0, 5] {
        let mut global = Site::global();
        let mut east = Site::new("east");
        let mut old = global.copy();
        global.put([policy("deny", 1)]);
        Stream::open(Ikada, &mut global, &mut east);
        (0..writes).for_each(|n| old.put([secret(&format!("s{n}"), n)]));
        for _link in 0..3 {
            assert!(
                Stream::open(Ikada, &mut old, &mut east).is_frozen()
                    && east.names(Kind::MeshTimeout) == ["deny"]
            );
            old.restart();
        }
        assert!(east.confirm(GLOBAL));
        assert!(
            Stream::open(Ikada, &mut old, &mut east).held() == 0
                && east.names(Kind::MeshTimeout).is_empty()
        );
    }
}

#[test]
fn a_loss_that_leaves_both_sides_equal_does_not_freeze_a_later_link() {
    for set_back in SETBACKS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.put([policy("p", 11)]);
        let mut old = set_back(&global);
        (1..=11).for_each(|seconds| global.put([policy("p", seconds)]));
        Stream::open(Ikada, &mut global, &mut east);
        assert_eq!(Stream::open(Ikada, &mut old, &mut east).held(), 0);
        old.put([policy("p", 22)]);
        assert!(
            Stream::open(Ikada, &mut old, &mut east).held() == 0
                && has(&east, Kind::MeshTimeout, "22s")
        );
    }
}

#[test]
fn a_deletion_that_the_zone_applied_before_its_upgrade_is_not_undone() {
    for set_back in SETBACKS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.put([policy("allow", 1)]);
        let mut old = set_back(&global);
        global.delete(Kind::MeshTimeout, "allow");
        global.restart();
        Stream::open(Ikada, &mut global, &mut east);
        let mut stored = east
            .world
            .status_overlay(&Peer::key(None))
            .unwrap()
            .parsed();
        stored
            .as_object_mut()
            .unwrap()
            .retain(|field, _| field == "index" || field == "newest");
        assert!(east.apply(vec![Op::Status {
            key: Peer::key(None),
            status: Json::from_value(&stored)
        }]));

        assert_eq!(Stream::open(Ikada, &mut global, &mut east).held(), 0);
        assert!(
            Stream::open(Ikada, &mut old, &mut east).is_frozen()
                && east.names(Kind::MeshTimeout).is_empty()
        );
    }
}

#[test]
fn a_lost_deletion_freezes_also_if_the_zone_has_only_seen_its_result() {
    for (set_back, has_synced_before) in SETBACKS
        .into_iter()
        .flat_map(|set_back| [(set_back, true), (set_back, false)])
    {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.put([policy("deleted", 1)]);
        if has_synced_before {
            Stream::open(Ikada, &mut global, &mut east);
        }
        let mut old = set_back(&global);
        global.delete(Kind::MeshTimeout, "deleted");
        global.restart();
        Stream::open(Ikada, &mut global, &mut east);
        let mut stream = Stream::open(Ikada, &mut old, &mut east);
        assert!(stream.held() == 1 && east.names(Kind::MeshTimeout).is_empty());
        assert!(east.confirm(GLOBAL));
        stream.settle(&mut old, &mut east).unwrap();
        assert_eq!(east.names(Kind::MeshTimeout), ["deleted"]);
    }
}

#[test]
fn a_global_that_has_lost_nothing_that_the_zone_applied_freezes_nothing() {
    for set_back in SETBACKS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        let mut west = Site::new("west");
        global.put([policy("kept", 11), policy("deleted", 1)]);
        let mut stream = Stream::open(Ikada, &mut global, &mut east);
        global.delete(Kind::MeshTimeout, "deleted");
        stream.settle(&mut global, &mut east).unwrap();
        let mut old = set_back(&global);
        west.put([dataplane("web", 80)]);
        Stream::open(Ikada, &mut west, &mut global);
        global.restart();
        Stream::open(Ikada, &mut global, &mut east);
        global.put([policy("unsent", 1)]);

        old.put([policy("kept", 22)]);
        assert!(
            Stream::open(Ikada, &mut old, &mut east).held() == 0
                && has(&east, Kind::MeshTimeout, "22s")
        );
    }
}

#[test]
fn a_first_sync_after_the_backup_is_no_reason_to_freeze() {
    for set_back in SETBACKS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.put([policy("deleted", 1)]);
        global.delete(Kind::MeshTimeout, "deleted");
        let mut old = set_back(&global);
        global.restart();
        Stream::open(Ikada, &mut global, &mut east);
        old.put([policy("new", 1)]);
        assert!(
            Stream::open(Ikada, &mut old, &mut east).held() == 0
                && east.names(Kind::MeshTimeout) == ["new"]
        );
    }
}

#[test]
fn a_freeze_ends_when_the_global_is_equal_again_or_has_its_newer_data_back() {
    for set_back in SETBACKS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.put([policy("p", 11)]);
        let mut old = set_back(&global);
        global.put([policy("p", 22)]);
        Stream::open(Ikada, &mut global, &mut east);
        assert!(Stream::open(Ikada, &mut old, &mut east).is_frozen());

        let mut newer = set_back(&global);
        let mut same_zone = east.copy();
        newer.put([policy("p", 33)]);
        assert!(
            Stream::open(Ikada, &mut newer, &mut same_zone).held() == 0
                && has(&same_zone, Kind::MeshTimeout, "33s")
        );

        let mut stream = Stream::open(Ikada, &mut old, &mut east);
        let mut older = set_back(&old);
        for seconds in [22, 44] {
            old.put([policy("p", seconds)]);
            stream.settle(&mut old, &mut east).unwrap();
        }
        assert!(stream.held() == 0 && has(&east, Kind::MeshTimeout, "44s"));
        assert!(
            Stream::open(Ikada, &mut older, &mut east).is_frozen(),
            "a second loss counts as the first did"
        );
    }
}

#[test]
fn a_second_older_disk_takes_nothing_back_either() {
    let mut global = Site::global();
    let mut east = Site::new("east");
    global.put([policy("p", 11)]);
    let mut oldest = global.stale_disk();
    global.put([policy("p", 22), secret("retired", 1)]);
    let mut older = global.stale_disk();
    global.put([policy("p", 33)]);
    global.delete(Kind::Secret, "retired");
    Stream::open(Ikada, &mut global, &mut east);
    assert_eq!(Stream::open(Ikada, &mut oldest, &mut east).held(), 1);
    assert!(
        east.confirm(GLOBAL),
        "that is about the state that was shown"
    );
    assert_eq!(Stream::open(Ikada, &mut older, &mut east).held(), 2);
    assert!(has(&east, Kind::MeshTimeout, "33s") && east.names(Kind::Secret).is_empty());
}

#[test]
fn a_secret_of_the_global_does_not_pass_a_freeze_when_the_zone_deletes_its_own() {
    let mut global = Site::global();
    let mut east = Site::new("east");
    east.put([secret("key", 1)]);
    global.put([secret("key", 2)]);
    let mut old = global.restored();
    global.put([policy("lost", 1)]);
    Stream::open(Ikada, &mut global, &mut east);
    let mut stream = Stream::open(Ikada, &mut old, &mut east);
    assert_eq!(stream.held(), 1);
    east.delete(Kind::Secret, "key");
    stream.settle(&mut old, &mut east).unwrap();
    assert!(stream.held() == 2 && east.names(Kind::Secret).is_empty());
}

#[test]
fn a_zone_that_was_set_back_catches_up_and_is_taken_as_it_is() {
    for (set_back, protocol) in SETBACKS
        .into_iter()
        .flat_map(|set_back| PROTOCOLS.map(|protocol| (set_back, protocol)))
    {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.put([policy("p", 11), secret("retired", 1)]);
        east.put([service("a", 1)]);
        Stream::open(protocol, &mut global, &mut east);
        let mut old = set_back(&east);
        global.put([policy("p", 22)]);
        global.delete(Kind::Secret, "retired");
        east.put([service("b", 1), service("c", 1)]);
        Stream::open(protocol, &mut global, &mut east);
        Stream::open(protocol, &mut east, &mut global);

        assert_eq!(
            [
                Stream::open(protocol, &mut global, &mut old).held(),
                Stream::open(protocol, &mut old, &mut global).held()
            ],
            [0, 0]
        );
        assert!(has(&old, Kind::MeshTimeout, "22s") && old.names(Kind::Secret).is_empty());
        assert_eq!(global.names(Kind::MeshService), ["a"]);
    }
}

#[test]
fn services_of_other_zones_only_go_forward_whoever_reconnects_first() {
    for (set_back, is_west_first, is_frozen) in SETBACKS.into_iter().flat_map(|s| {
        [
            (s, true, true),
            (s, true, false),
            (s, false, true),
            (s, false, false),
        ]
    }) {
        let mut global = Site::global();
        let mut east = Site::new("east");
        let mut west = Site::new("west");
        west.put([
            service("web", 8001),
            service("back", 1),
            service("retired", 1),
        ]);
        Stream::open(Ikada, &mut west, &mut global);
        let mut old = set_back(&global);
        west.put([service("web", 8002), service("back", 2), service("gone", 1)]);
        west.delete(Kind::MeshService, "retired");
        global.put(is_frozen.then(|| policy("lost", 1)));
        Stream::open(Ikada, &mut west, &mut global);
        Stream::open(Ikada, &mut global, &mut east);
        west.put([service("web", 8003), service("back", 1)]);
        west.delete(Kind::MeshService, "gone");

        let early = (!is_west_first).then(|| Stream::open(Ikada, &mut old, &mut east));
        assert!(
            has(&east, Kind::MeshService, "8002")
                && east.names(Kind::MeshService) == ["back", "gone", "web"]
        );
        let mut catalog = Catalog::new(Direction::ToZone, GLOBAL, Vec::new());
        catalog.advance(&old.world);
        Stream::open(Ikada, &mut west, &mut old);
        assert!(catalog.advance(&old.world), "open streams are woken");
        let mut stream = early.unwrap_or_else(|| Stream::open(Ikada, &mut old, &mut east));
        stream.settle(&mut old, &mut east).unwrap();
        assert!(
            east.world
                .list(Kind::MeshService)
                .map(|r| &r.spec)
                .eq(old.world.list(Kind::MeshService).map(|r| &r.spec))
        );
        assert!(
            has(&east, Kind::MeshService, "8003")
                && east.names(Kind::MeshService) == ["back", "web"]
        );
        assert_eq!(
            (stream.held(), stream.is_frozen()),
            (u64::from(is_frozen), is_frozen)
        );
    }
}

#[test]
fn an_older_disk_does_not_take_services_of_other_zones_back() {
    let mut global = Site::global();
    let mut east = Site::new("east");
    let mut west = Site::new("west");
    west.put([service("web", 8001)]);
    Stream::open(Ikada, &mut west, &mut global);
    let mut old = global.stale_disk();
    west.put([service("web", 8002)]);
    Stream::open(Ikada, &mut west, &mut global);
    Stream::open(Ikada, &mut global, &mut east);
    for seconds in [11, 22] {
        old.put([policy("p", seconds)]);
        assert!(
            Stream::open(Ikada, &mut old, &mut east).held() == 1
                && has(&east, Kind::MeshService, "8002")
        );
        assert!(
            has(&east, Kind::MeshTimeout, &format!("{seconds}s")),
            "no policy was lost"
        );
    }
}

#[test]
fn a_kuma_global_that_lacks_a_mesh_freezes_only_a_zone_with_proxies_in_it() {
    for has_proxy in [true, false] {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.put([policy("p", 11)]);
        let mut old = global.copy();
        global.put([policy("p", 22), json!({"type": "Mesh", "name": "later"})]);
        Stream::open(Kuma, &mut global, &mut east);
        let mut proxy = dataplane("web", 80);
        proxy["mesh"] = "later".into();
        east.put(has_proxy.then_some(proxy));
        for _link in 0..2 {
            assert_eq!(
                Stream::open(Kuma, &mut old, &mut east).held(),
                if has_proxy { 2 } else { 0 }
            );
            assert_eq!(has(&east, Kind::MeshTimeout, "22s"), has_proxy);
        }
        assert_eq!(east.confirm(GLOBAL), has_proxy);
        assert!(
            Stream::open(Kuma, &mut old, &mut east).held() == 0
                && east.names(Kind::Mesh) == ["default"]
        );
    }
}

#[test]
fn after_a_join_only_resources_of_zones_that_have_not_synced_wait() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        let mut west = Site::new("west");
        zone.put([labelled(
            service("web", 80),
            json!({"kuma.io/origin": "global", "kuma.io/zone": "west"}),
        )]);
        zone.apply(zones::join(GlobalAccess::default()));
        global.put(["a", "b", "c", "d"].map(|name| policy(name, 1)));
        assert_eq!(Stream::open(protocol, &mut global, &mut zone).held(), 1);
        global.delete(Kind::MeshTimeout, "d");
        global.put([policy("a", 22)]);
        let mut stream = Stream::open(protocol, &mut global, &mut zone);
        assert!(
            stream.held() == 1
                && zone.names(Kind::MeshTimeout) == ["a", "b", "c"]
                && has(&zone, Kind::MeshTimeout, "22s")
        );
        west.put([service("other", 80)]);
        Stream::open(protocol, &mut west, &mut global);
        stream.settle(&mut global, &mut zone).unwrap();
        assert_eq!(
            (stream.held(), zone.names(Kind::MeshService)),
            (0, vec!["other"])
        );
    }
}

#[test]
fn a_kuma_zone_gets_no_policies_of_a_restored_global_until_somebody_confirms() {
    let mut ours = Site::global();
    let mut kuma = Site::new("east");
    let mut west = Site::new("west");
    ours.put([policy("a", 1), policy("b", 1)]);
    Stream::open(Kuma, &mut kuma, &mut ours);
    Stream::open(Ikada, &mut west, &mut ours);
    let mut old = ours.restored();
    ours.put([policy("later", 1)]);
    west.put([service("web", 80)]);
    Stream::open(Ikada, &mut west, &mut ours);
    Stream::open(Kuma, &mut ours, &mut kuma);

    let mut stream = Stream::open(Kuma, &mut old, &mut kuma);
    stream.receiver.stop_waiting();
    kuma.put([policy("theirs", 1)]);
    Stream::open(Kuma, &mut kuma, &mut old);
    stream.settle(&mut old, &mut kuma).unwrap();
    let progress = stream.sender.progress();
    assert!(
        progress.is_withheld
            && progress.waiting.is_none()
            && kuma.names(Kind::MeshService) == ["web"]
    );
    assert!(
        kuma.names(Kind::MeshTimeout).contains(&"later")
            && old.names(Kind::MeshTimeout).contains(&"theirs")
    );
    west.put([service("api", 80)]);
    Stream::open(Ikada, &mut west, &mut old);
    stream.settle(&mut old, &mut kuma).unwrap();
    assert!(
        kuma.names(Kind::MeshService) == ["api", "web"]
            && kuma.names(Kind::MeshTimeout).contains(&"later"),
        "all zones have synced"
    );

    let mut catalog = Catalog::new(Direction::ToZone, GLOBAL, Vec::new());
    catalog.advance(&old.world);
    assert!(
        !old.confirm("east"),
        "to take the other side as it is says nothing about this one"
    );
    assert!(
        old.apply(Vec::from_iter(zones::release(&old.world)))
            && zones::release(&old.world).is_none()
    );
    assert!(catalog.advance(&old.world), "open streams are woken");
    stream.settle(&mut old, &mut kuma).unwrap();
    assert_eq!(kuma.names(Kind::MeshTimeout), ["a", "b", "theirs"]);
    assert!(
        Stream::open(Kuma, &mut old.restored(), &mut kuma)
            .sender
            .progress()
            .is_withheld,
        "it counts for one restore"
    );
}

#[test]
fn a_kuma_that_the_backup_does_not_know_waits_too() {
    assert!(
        Stream::open(Kuma, &mut Site::global().restored(), &mut Site::new("east"))
            .sender
            .progress()
            .is_withheld
    );
}

#[test]
fn a_global_without_histories_freezes_a_zone_after_a_restore_or_a_stale_disk() {
    for is_new_cluster in [true, false] {
        let mut global = Site::global().without_histories();
        let mut east = Site::new("east");
        let mut old = global.copy();
        if is_new_cluster {
            old.cluster = "restored".to_owned();
        }
        global.put([policy("lost", 1)]);
        Stream::open(Ikada, &mut global, &mut east);
        assert!(Stream::open(Ikada, &mut old, &mut east).is_frozen());
        // It is upgraded.
        old.restart();
        let mut stream = Stream::open(Ikada, &mut old, &mut east);
        assert!(stream.is_frozen() && east.confirm(GLOBAL));
        stream.settle(&mut old, &mut east).unwrap();
        assert!(stream.held() == 0 && east.names(Kind::MeshTimeout).is_empty());
    }
}

#[test]
fn a_member_that_joins_again_still_notices_a_restore() {
    let mut global = Site::global();
    let mut east = Site::new("east");
    global.put([secret("retired", 1)]);
    global.snapshot();
    let mut old = global.restored();
    global.delete(Kind::Secret, "retired");
    let mut stream = Stream::open(Ikada, &mut global, &mut east);
    let deployment = Peer::read(&east.world, None).unwrap().deployment;
    assert!(east.apply(zones::join_deployment(
        &east.world,
        GlobalAccess::default(),
        deployment,
        false
    )));
    assert!(
        stream.settle(&mut global, &mut east).is_err(),
        "the next link has the new token"
    );
    assert!(
        Stream::open(Ikada, &mut old, &mut east).held() == 1 && east.names(Kind::Secret).is_empty()
    );
}
