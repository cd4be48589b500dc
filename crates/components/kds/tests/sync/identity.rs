//! Who the other side is, and what belongs to a zone.

use crate::site::{GLOBAL, PROTOCOLS, Site, Stream, dataplane, policy, put, secret, service};
use ikada_kds::Protocol::{Ikada, Kuma};
use ikada_model::{Key, Kind};
use ikada_world::{Expect, Op};
use ikada_zone_state::{
    holds::HoldReason,
    zones::{self, Peer},
};
use serde_json::{Value, json};

#[test]
fn a_zone_takes_nothing_from_another_global_until_an_operator_accepts_it() {
    for (before, after) in PROTOCOLS
        .into_iter()
        .flat_map(|before| PROTOCOLS.map(|after| (before, after)))
    {
        let mut global = Site::global();
        let mut other = Site::global();
        let mut zone = Site::new("east");
        global.put([secret("key", 1), policy("p", 1)]);
        other.put([
            secret("key", 2),
            policy("open", 1),
            json!({"type": "Mesh", "name": "other"}),
        ]);
        Stream::open(before, &mut global, &mut zone);
        let world = zone.world.clone();
        let mut stream = Stream::new(after, &other, &zone);
        let error = stream.settle(&mut other, &mut zone).unwrap_err();
        assert!(
            error.0.contains("another global") && !stream.receiver.is_identified(),
            "{error}"
        );
        assert!(
            zone.world
                .changes_since(&world)
                .policy
                .iter()
                .all(|change| change.key() == Some(&Peer::key(None)))
        );

        let mut back = zone.copy();
        global.put([policy("q", 1)]);
        assert!(
            Stream::open(before, &mut global, &mut back).held() == 0
                && back.names(Kind::MeshTimeout) == ["p", "q"]
        );
        assert!(!back.confirm(GLOBAL), "the other global is forgotten");

        assert!(zone.confirm(GLOBAL));
        assert!(
            Stream::open(after, &mut other, &mut zone)
                .receiver
                .is_identified()
        );
        let key = &zone.world.list(Kind::Secret).next().unwrap().spec.value()["data"];
        assert_eq!(
            (key, zone.names(Kind::MeshTimeout)),
            (&json!("00000002"), vec!["open"])
        );
        assert!(
            Stream::new(before, &global, &zone)
                .settle(&mut global, &mut zone)
                .is_err()
        );
    }
}

#[test]
fn a_name_belongs_to_one_lineage_until_it_is_moved() {
    let mut global = Site::global();
    let mut west = Site::new("west");
    let mut other = Site::new("west");
    let mut early_backup = west.restored().restored();
    west.put([service("real", 1)]);
    other.put([service("copy", 1)]);
    Stream::open(Ikada, &mut west, &mut global);
    let mut global = global.restored();
    assert!(
        Stream::new(Ikada, &other, &global)
            .settle(&mut other, &mut global)
            .unwrap_err()
            .0
            .contains("belongs to another cluster")
    );
    assert!(
        !Peer::read(&global.world, Some("west"))
            .unwrap()
            .allows("", &[]),
        "nor does a Kuma get it"
    );
    assert_eq!(global.names(Kind::MeshService), ["real"]);
    assert_eq!(
        Stream::open(Ikada, &mut early_backup, &mut global).held(),
        0
    );

    assert!(global.apply(vec![zones::move_name(
        &global.world,
        "west",
        &other.cluster
    )]));
    assert_eq!(
        (
            Stream::open(Ikada, &mut other, &mut global).held(),
            global.names(Kind::MeshService)
        ),
        (0, vec!["copy"])
    );
    assert!(
        Stream::new(Ikada, &west, &global)
            .settle(&mut west, &mut global)
            .is_err()
    );
}

#[test]
fn a_zone_without_a_lineage_that_is_replaced_deletes_nothing_until_it_has_caught_up_or_somebody_confirms()
 {
    for catches_up in [true, false] {
        let mut global = Site::global();
        let mut zone = Site::new("east").without_histories();
        zone.put([service("a", 1), service("b", 1), service("c", 1)]);
        Stream::open(Ikada, &mut zone, &mut global);
        let mut zone = Site::new("east").without_histories();
        assert_eq!(Stream::open(Ikada, &mut zone, &mut global).held(), 3);
        zone.put([service("a", 1), service("b", 1)]);
        let mut stream = Stream::open(Ikada, &mut zone, &mut global);
        assert_eq!(
            (stream.held(), global.names(Kind::MeshService)),
            (1, vec!["a", "b", "c"]),
            "the hold outlives the link"
        );
        if catches_up {
            zone.put([service("c", 1)]);
        } else {
            assert!(global.confirm("east"));
        }
        stream.settle(&mut zone, &mut global).unwrap();
        assert_eq!(
            (
                stream.held(),
                global.names(Kind::MeshService).contains(&"c")
            ),
            (0, catches_up)
        );
        assert!(!global.confirm("east"), "nothing waits");
    }
}

#[test]
fn a_rollout_while_the_link_is_down_is_no_loss() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        zone.put((0..6).map(|n| dataplane(&format!("old-{n}"), 80)));
        Stream::open(protocol, &mut zone, &mut global);
        (0..6).for_each(|n| zone.delete(Kind::Dataplane, &format!("old-{n}")));
        zone.put([dataplane("new", 80)]);
        assert_eq!(
            (
                Stream::open(protocol, &mut zone, &mut global).held(),
                global.names(Kind::Dataplane)
            ),
            (0, vec!["new"])
        );
    }
}

#[test]
fn a_deleted_mesh_leaves_the_zones_own_resources_however_many_they_are() {
    let mesh = Key::new(Kind::Mesh, "", "default");
    let in_mesh = |body: Value| match put(&body) {
        Op::Put(put) => Op::Put(ikada_world::Put {
            owner: Some(mesh.clone()),
            ..put
        }),
        other => other,
    };
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        global.put([policy("theirs", 1)]);
        let mut stream = Stream::open(protocol, &mut global, &mut zone);
        let mut generated = service("generated", 80);
        generated["labels"] = json!({"kuma.io/managed-by": "meshservice-generator"});
        let large = (0..3).map(
            |n| json!({"type": "Secret", "name": format!("s{n}"), "data": "AAAA".repeat(200_000)}),
        );
        assert!(
            zone.apply(
                [
                    dataplane("web", 80),
                    service("web", 80),
                    policy("own", 1),
                    generated
                ]
                .into_iter()
                .chain(large)
                .map(in_mesh)
                .collect()
            )
        );

        global.delete(Kind::MeshTimeout, "theirs");
        global.apply(vec![Op::Delete {
            key: mesh.clone(),
            expect: Expect::Any,
        }]);
        stream.settle(&mut global, &mut zone).unwrap();
        let left = [
            Kind::Mesh,
            Kind::Dataplane,
            Kind::MeshService,
            Kind::MeshTimeout,
            Kind::Secret,
        ]
        .map(|kind| zone.names(kind).join(" "));
        assert_eq!(left, ["", "web", "web", "own", "s0 s1 s2"]);
    }
}

#[test]
fn holds_that_earlier_versions_stored_as_sentences_are_read() {
    for (sentence, reason) in [
        ("", None),
        (
            "it has come back with older data than it had",
            Some(HoldReason::StaleDisk),
        ),
        (
            "it was replaced or restored: it is the cluster b, and was a",
            Some(HoldReason::Restored),
        ),
        (
            "it has come back without 7 of its 10 resources",
            Some(HoldReason::Incomplete),
        ),
        (
            "it has another kuma-cluster-id than before",
            Some(HoldReason::Incomplete),
        ),
        (
            "the zones of these have not joined it yet",
            Some(HoldReason::AwaitingZones),
        ),
    ] {
        let peer: Peer = serde_json::from_value(
            json!({"session": "s", "doubt": sentence, "lost": [1, 2], "confirmed": false}),
        )
        .unwrap();
        assert_eq!(peer.hold, reason);
        let written = serde_json::to_value(&peer).unwrap();
        assert_eq!(
            (
                written["doubt"] == "",
                serde_json::from_value::<Peer>(written).unwrap()
            ),
            (reason.is_none(), peer)
        );
    }
}

#[test]
fn a_zone_that_has_never_synced_may_give_to_a_kuma_at_once() {
    let global = Site::global();
    let mut zone = Site::new("east");
    let mut stream = Stream::new(Kuma, &global, &zone);
    zone.serve(&mut *stream.receiver).unwrap();
    assert!(stream.receiver.is_identified());
}
