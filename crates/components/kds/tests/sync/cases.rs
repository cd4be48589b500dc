//! One promise at a time.

use crate::site::{GLOBAL, PROTOCOLS, Site, Stream, dataplane, policy, secret, service};
use ikada_kds::Protocol::{Ikada, Kuma};
use ikada_model::{Json, Kind};
use ikada_world::{Op, Put};
use ikada_zone_state::zones::{self, GlobalAccess};
use serde_json::json;

#[test]
fn a_reconnect_writes_nothing_and_an_update_keeps_the_status_of_the_zone() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        let mut west = Site::new("west");
        west.put([
            service("web", 80),
            dataplane("web", 80),
            json!({
                "type": "ZoneIngress",
                "name": "in",
                "networking": {"address": "10.0.0.1", "port": 1},
            }),
        ]);
        Stream::open(protocol, &mut west, &mut global);
        Stream::open(protocol, &mut global, &mut east);
        assert_eq!(
            east.world
                .list(Kind::ZoneIngress)
                .next()
                .unwrap()
                .spec
                .value()["zone"],
            "west"
        );
        let web = east.world.list(Kind::MeshService).next().unwrap().clone();
        let status = Json::from_value(&json!({"vips": [{"ip": "241.0.0.7"}]}));
        east.apply(vec![Op::Put(Put {
            status: Some(status.clone()),
            ..Put::new(web.key.clone(), web.labels.clone(), web.spec.clone())
        })]);

        let before = [global.world.clone(), east.world.clone()];
        let mut up = Stream::open(protocol, &mut west, &mut global);
        let mut down = Stream::open(protocol, &mut global, &mut east);
        for (site, before) in [&global, &east].into_iter().zip(before) {
            assert!(
                site.world
                    .changes_since(&before)
                    .policy
                    .iter()
                    .all(|change| change.key().unwrap().name.starts_with("ikada-sync-"))
            );
        }
        west.put([service("web", 81)]);
        up.settle(&mut west, &mut global).unwrap();
        down.settle(&mut global, &mut east).unwrap();
        let web = east.world.get(&web.key).unwrap();
        assert_eq!(
            (&web.spec.value()["ports"][0]["port"], &web.status),
            (&json!(81), &status)
        );
    }
}

#[test]
fn a_reconnect_takes_less_than_a_hundredth_of_the_full_state() {
    let mut global = Site::global();
    let mut zone = Site::new("east");
    zone.put((1..=5000).map(|i| dataplane(&format!("web-{i}"), i)));
    let full = Stream::open(Kuma, &mut zone, &mut global).bytes();
    Stream::open(Ikada, &mut zone, &mut global);
    zone.put((10..20).map(|i| dataplane(&format!("web-{i}"), 9999)));
    zone.delete(Kind::Dataplane, "web-8");
    let again = Stream::open(Ikada, &mut zone, &mut global).bytes();
    println!("{full} bytes in full, {again} for a reconnect");
    assert!(again * 100 <= full, "{again} of {full}");
    assert_eq!(global.names(Kind::Dataplane).len(), 4999);
    assert!(
        global
            .world
            .list(Kind::Dataplane)
            .any(|r| r.spec.text().contains("9999"))
    );
}

#[test]
fn a_global_from_a_backup_or_an_old_disk_deletes_nothing() {
    for (is_new_cluster, writes_since) in [(true, 0), (false, 0), (false, 20)] {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        let mut old = if is_new_cluster {
            global.restored()
        } else {
            global.stale_disk()
        };
        global.put([policy("later", 1)]);
        Stream::open(Ikada, &mut global, &mut zone);
        (0..writes_since).for_each(|i| old.put([secret(&format!("s{i}"), i)]));
        let mut stream = Stream::open(Ikada, &mut old, &mut zone);
        assert_eq!(
            (
                zone.names(Kind::MeshTimeout),
                zone.names(Kind::Secret).len()
            ),
            (vec!["later"], 0)
        );
        let held = stream.sender.progress().report.held.unwrap();
        assert_eq!(held.count, 1 + writes_since as u64, "the global is told");
        assert!(held.examples[0].ends_with(if writes_since == 0 {
            "(would be deleted)"
        } else {
            "(would be created)"
        }));
        assert!(zone.confirm(GLOBAL));
        stream.settle(&mut old, &mut zone).unwrap();
        assert_eq!(
            (
                zone.names(Kind::MeshTimeout),
                stream.sender.progress().report.held
            ),
            (vec![], None)
        );
        assert_eq!(zone.names(Kind::Secret).len(), writes_since);
    }
}

#[test]
fn a_copy_that_is_deleted_in_a_zone_comes_back() {
    let mut global = Site::global();
    let mut zone = Site::new("east");
    global.put([secret("key", 1)]);
    let mut stream = Stream::open(Ikada, &mut global, &mut zone);
    zone.delete(Kind::Secret, "key");
    assert!(
        stream
            .settle(&mut global, &mut zone)
            .unwrap_err()
            .0
            .starts_with("Secret \"key\"")
    );
    Stream::open(Ikada, &mut global, &mut zone);
    assert_eq!(zone.names(Kind::Secret), ["key"]);
}

#[test]
fn joining_and_leaving() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        assert!(zones::may_sync(&zone.world));
        zone.put([
            json!({"type": "Mesh", "name": "own"}),
            policy("own", 1),
            secret("equal", 1),
            secret("other", 1),
        ]);
        let mut remote = service("web", 80);
        remote["labels"] = json!({"kuma.io/origin": "global", "kuma.io/zone": "west"});
        zone.put([remote]);
        global.put([secret("equal", 1), secret("other", 2)]);
        assert!(!zones::may_sync(&zone.world));
        let access = GlobalAccess::default();
        zone.apply(zones::join_deployment(
            &zone.world,
            access,
            String::new(),
            true,
        ));
        let mut stream = Stream::open(protocol, &mut global, &mut zone);
        assert_eq!(
            (stream.held(), zone.names(Kind::MeshService)),
            (1, vec!["web"]),
            "west has not joined yet"
        );
        let synced = |zone: &Site| {
            zone.world
                .list(Kind::Secret)
                .map(|r| r.label("kuma.io/origin").is_some())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (
                zone.names(Kind::Mesh),
                zone.names(Kind::MeshTimeout),
                synced(&zone)
            ),
            (vec!["default"], vec!["own"], vec![true, false])
        );
        assert!(
            stream.sender.progress().report.refused[0]
                .contains("already exists: type=\"Secret\" name=\"other\"")
        );
        zone.delete(Kind::Secret, "other");
        stream.settle(&mut global, &mut zone).unwrap();
        assert_eq!(
            (synced(&zone), stream.receiver.report().refused),
            (vec![true, true], vec![])
        );
        zone.apply(zones::leave());
        global.delete(Kind::Mesh, "default");
        assert!(stream.settle(&mut global, &mut zone).is_err() && !zones::may_sync(&zone.world));
        assert_eq!(zone.names(Kind::Mesh), ["default"]);
    }
}

#[test]
fn a_join_keeps_what_the_global_lacks_until_an_operator_confirms() {
    let external = |name: &str| {
        json!({
            "type": "ExternalService",
            "mesh": "default",
            "name": name,
            "tags": {"kuma.io/service": name},
            "networking": {"address": "example.org:443"},
        })
    };

    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        let mesh = |name: &str| json!({"type": "Mesh", "name": name});
        zone.put([mesh("own"), external("forgotten"), external("moved")]);
        global.put([external("moved"), policy("new", 1)]);
        let access = GlobalAccess::default();
        zone.apply(zones::join_deployment(
            &zone.world,
            access,
            String::new(),
            false,
        ));
        let mut west = Site::new("west");
        west.put([service("web", 80)]);
        Stream::open(protocol, &mut west, &mut global);
        Stream::open(protocol, &mut global, &mut zone);
        assert_eq!(zone.names(Kind::MeshService), ["web"]);

        // What is kept does not hold back the deletion of another zone.
        global.delete(Kind::Zone, "west");
        let mut stream = Stream::open(protocol, &mut global, &mut zone);
        let held = stream.receiver.report().held.unwrap();
        assert_eq!(held.count, 2, "{held:?}");
        assert!(held.reason.contains("before it joined"));
        let listed = stream.receiver.report().held_resources.unwrap();
        let deleted = Vec::from_iter(listed.deleted.iter().map(|id| id.name.as_str()));
        assert_eq!(deleted, ["own", "forgotten"]);
        assert_eq!(zone.names(Kind::Mesh), ["default", "own"]);
        assert_eq!(zone.names(Kind::ExternalService), ["forgotten", "moved"]);
        assert_eq!(zone.names(Kind::MeshTimeout), ["new"]);
        assert!(zone.names(Kind::MeshService).is_empty());

        zone.apply(Vec::from_iter(zones::confirm(&zone.world, None)));
        stream.settle(&mut global, &mut zone).unwrap();
        assert_eq!(stream.held(), 0);
        assert_eq!(zone.names(Kind::Mesh), ["default"]);
        assert_eq!(zone.names(Kind::ExternalService), ["moved"]);
    }
}

#[test]
fn of_the_policies_of_zones_only_those_of_producers_cross() {
    let mut global = Site::global();
    let mut east = Site::new("east");
    let mut west = Site::new("west");
    let labelled = |name, namespace: &str| {
        let mut policy = policy(name, 1);
        policy["labels"] =
            json!({"kuma.io/policy-role": "producer", "k8s.kuma.io/namespace": "shop"});
        policy["spec"]["to"][0]["targetRef"] =
            json!({"kind": "MeshService", "name": "web", "namespace": namespace});
        policy
    };
    west.put([
        policy("plain", 1),
        labelled("producer", "shop"),
        labelled("pretender", "bank"),
    ]);
    Stream::open(Kuma, &mut west, &mut global);
    Stream::open(Kuma, &mut global, &mut east);
    assert_eq!(
        (
            global.names(Kind::MeshTimeout).len(),
            east.names(Kind::MeshTimeout)
        ),
        (3, vec!["producer"])
    );
}

#[test]
fn kuma_gets_changes_in_pieces_but_never_a_part_for_the_whole() {
    let mut global = Site::global();
    let mut zone = Site::new("east");
    global.max_message = 4000;
    let mut stream = Stream::open(Kuma, &mut global, &mut zone);
    global.put((0..50).map(|i| policy(&format!("p{i}"), i)));
    stream.settle(&mut global, &mut zone).unwrap();
    assert!(stream.messages.iter().all(|message| message.len() <= 4000));
    let mut stream = Stream::open(Kuma, &mut global, &mut zone);
    stream.receiver.stop_waiting();
    stream.settle(&mut global, &mut zone).unwrap();
    assert!(
        stream.receiver.is_complete()
            && stream.sender.progress().report.refused[0].contains("MeshTimeout is not synced")
    );
    assert_eq!(zone.names(Kind::MeshTimeout).len(), 50);
}

#[test]
fn a_sender_names_what_it_waits_for() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        let mut sender = Stream::open(protocol, &mut global, &mut zone).sender;
        assert_eq!(sender.progress().waiting, None);
        for (name, is_sent) in [("lost", true), ("next", false)] {
            global.put([policy(name, 1)]);
            assert_eq!(sender.poll(global.snapshot()).is_some(), is_sent);
        }
        let progress = sender.progress();
        assert!(
            progress.behind == 2
                && progress
                    .waiting
                    .unwrap()
                    .1
                    .starts_with("MeshTimeout \"lost-")
        );
    }
}

#[test]
fn a_stream_has_synced_once_its_first_state_is_answered_even_if_changes_never_stop() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        let mut stream = Stream::new(protocol, &global, &east);

        for round in 0.. {
            assert!(round < 100, "{protocol:?} never syncs");
            for message in east.serve(&mut *stream.receiver).unwrap() {
                stream.sender.receive(message, &global.world).unwrap();
            }
            global.put([json!({"type": "Mesh", "name": format!("mesh-{round}")})]);
            let sent = Vec::from_iter(std::iter::from_fn(|| stream.sender.poll(global.snapshot())));

            let progress = stream.sender.progress();
            if progress.has_synced {
                assert!(east.world.mesh("default").is_some(), "{protocol:?}");
                assert!(progress.waiting.is_some(), "{protocol:?}");
                break;
            }
            for message in sent {
                stream.receiver.receive(message, &east.world).unwrap();
                for answer in east.serve(&mut *stream.receiver).unwrap() {
                    stream.sender.receive(answer, &global.world).unwrap();
                }
            }
        }
    }
}
