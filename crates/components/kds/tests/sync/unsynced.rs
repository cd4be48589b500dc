//! Resources that do not reach the other side are counted, explained and retried.

use crate::site::{PROTOCOLS, Site, Stream, dataplane, policy, secret};
use ikada_kds::{
    Protocol::{Ikada, Kuma},
    kuma::codec,
    proto::kuma::Response,
};
use ikada_model::Kind;
use ikada_world::secrets;
use prost::Message;
use serde_json::{Value, json};

/// A Secret that was written in the zone.
fn own_secret(name: &str) -> Value {
    let mut own = secret(name, 1);
    own["labels"] = json!({"kuma.io/origin": "zone"});
    own
}

#[test]
fn every_blocked_secret_is_counted_and_arrives_when_its_name_is_free() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        let names: Vec<String> = (0..1200).map(|i| format!("s{i}")).collect();
        zone.put(names.iter().map(|name| own_secret(name)));
        global.put(names.iter().map(|name| secret(name, 2)));
        let mut stream = Stream::open(protocol, &mut global, &mut zone);
        assert_eq!(
            (
                stream.receiver.report().refused_count,
                stream.receiver.report().refused.len()
            ),
            (1200, 20)
        );
        assert!(protocol == Kuma || stream.sender.progress().report.refused_count == 1200);

        names[1..]
            .iter()
            .for_each(|name| zone.delete(Kind::Secret, name));
        stream.settle(&mut global, &mut zone).unwrap();
        assert_eq!(zone.names(Kind::Secret).len(), 1200);
        let report = stream.receiver.report();
        assert!(
            report.refused_count == 1 && report.refused[0].contains("\"s0\""),
            "{report:?}"
        );

        global.delete(Kind::Secret, "s0");
        stream.settle(&mut global, &mut zone).unwrap();
        assert_eq!(stream.receiver.report().refused_count, 0);
    }
}

#[test]
fn a_revocation_on_the_global_reaches_a_zone_that_has_its_own_list() {
    const NAME: &str = "dataplane-token-revocations-default";
    let list = |origin: &str, ids: &str| {
        json!({
            "type": "Secret",
            "name": NAME,
            "labels": {"kuma.io/origin": origin},
            "data": secrets::spec(ids.as_bytes()).parsed()["data"],
        })
    };
    let revoked = |zone: &Site| {
        String::from_utf8(
            secrets::data(zone.world.find(Kind::Secret, "default", NAME).unwrap()).unwrap(),
        )
        .unwrap()
    };
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        zone.put([list("zone", "own")]);
        global.put([list("global", "a")]);
        let mut stream = Stream::open(protocol, &mut global, &mut zone);
        assert_eq!(revoked(&zone), "own,a");
        global.put([list("global", "a\nb")]);
        stream.settle(&mut global, &mut zone).unwrap();
        assert_eq!(revoked(&zone), "own,a,b");
        zone.put([list("zone", "other")]);
        stream.settle(&mut global, &mut zone).unwrap();
        assert_eq!(revoked(&zone), "other,a,b");
        zone.delete(Kind::Secret, NAME);
        stream.settle(&mut global, &mut zone).unwrap();
        assert_eq!(
            (
                revoked(&zone).as_str(),
                stream.receiver.report().refused_count
            ),
            ("a\nb", 0)
        );
    }
}

#[test]
#[ignore = "long"]
fn blocked_secrets_that_do_not_fit_into_memory_come_with_a_new_stream() {
    let mut global = Site::global();
    let mut zone = Site::new("east");
    let names: Vec<String> = (0..11).map(|i| format!("s{i:02}")).collect();
    zone.put(names.iter().map(|name| own_secret(name)));
    global.put(
        names
            .iter()
            .map(|name| json!({"type": "Secret", "name": name, "data": "A".repeat(1_600_000)})),
    );
    let mut stream = Stream::open(Ikada, &mut global, &mut zone);
    assert_eq!(stream.receiver.report().refused_count, 11);
    zone.delete(Kind::Secret, "s10");
    assert!(
        stream
            .settle(&mut global, &mut zone)
            .unwrap_err()
            .0
            .contains("reconnects")
    );
    assert_eq!(
        Stream::open(Ikada, &mut global, &mut zone)
            .receiver
            .report()
            .refused_count,
        10
    );
    assert_eq!(zone.names(Kind::Secret).len(), 11);
}

#[test]
fn a_secret_that_was_nacked_is_sent_again_until_it_is_acked() {
    let mut global = Site::global();
    let zone = Site::new("east");
    global.put([secret("taken", 1), secret("free", 1)]);
    let mut sender = Stream::new(Kuma, &global, &zone).sender;
    let node = json!({"id": "east", "metadata": {"features": ["hash-suffix"]}});
    let mut exchange = |sender: &mut dyn ikada_kds::Sender, mut request: Value| {
        request["node"] = node.clone();
        request["typeUrl"] = "Secret".into();
        sender
            .receive(codec::encode_request(&request).unwrap(), &global.world)
            .unwrap();
        sender
            .poll(global.snapshot())
            .map(|bytes| Response::decode(bytes).unwrap())
    };
    let first = exchange(&mut *sender, json!({})).unwrap();
    let error = json!({
        "message": "user error\nresource already exists: type=\"Secret\" name=\"taken\" \
                    mesh=\"default\"",
    });
    assert!(
        exchange(
            &mut *sender,
            json!({"responseNonce": first.nonce, "errorDetail": error})
        )
        .is_none()
    );

    assert!(sender.retry());
    let second = exchange(&mut *sender, json!({})).unwrap();
    assert_eq!(
        (
            first.resources.len(),
            second.resources.len(),
            sender.progress().report.refused_count
        ),
        (2, 1, 1)
    );
    exchange(&mut *sender, json!({"responseNonce": second.nonce}));
    assert!(!sender.retry() && sender.progress().report.refused.is_empty());
}

#[test]
fn a_resource_with_the_display_name_of_another_is_reported_on_either_side() {
    for mut site in [Site::global(), Site::new("east")] {
        let copy = |name: &str| {
            let mut copy = policy(name, 2);
            copy["labels"] = json!({"kuma.io/display-name": "web"});
            copy
        };
        site.put([policy("web", 1), copy("web-2"), copy("web-3")]);
        let reasons: Vec<String> = site.snapshot().not_sent("east").collect();
        assert!(
            reasons.len() == 2
                && reasons[0].contains("\"web-2\"")
                && reasons[1].contains("\"web-3\""),
            "{reasons:?}"
        );
        site.delete(Kind::MeshTimeout, "web");
        assert_eq!(site.snapshot().not_sent("east").count(), 1);
        site.delete(Kind::MeshTimeout, "web-3");
        assert_eq!(site.snapshot().not_sent("east").count(), 0);
    }
}

#[test]
fn the_total_limit_defers_growth_until_another_zone_makes_room() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        let mut west = Site::new("west");
        east.put([dataplane("a", 80), dataplane("b", 80), dataplane("c", 80)]);
        west.put([dataplane("x", 80), dataplane("y", 80)]);
        let mut from_east = Stream::open(protocol, &mut east, &mut global);
        let limit = global.snapshot().zone_bytes() / 3 * 4;
        let settle = |stream: &mut Stream, zone: &mut Site, global: &mut Site| {
            stream
                .receiver
                .set_room(limit - global.snapshot().zone_bytes());
            stream.settle(zone, global).unwrap();
        };
        let mut from_west = Stream::new(protocol, &west, &global);
        settle(&mut from_west, &mut west, &mut global);
        assert_eq!(global.names(Kind::Dataplane), ["a", "b", "c", "x"]);
        assert!(from_west.receiver.report().refused[0].contains("maxStoredBytes"));

        west.put([dataplane("x", 81)]);
        settle(&mut from_west, &mut west, &mut global);
        assert!(
            global
                .world
                .list(Kind::Dataplane)
                .any(|r| r.spec.text().contains("81")),
            "an update of the same size fits"
        );

        east.delete(Kind::Dataplane, "a");
        settle(&mut from_east, &mut east, &mut global);
        settle(&mut from_west, &mut west, &mut global);
        assert_eq!(
            (
                global.names(Kind::Dataplane),
                from_west.receiver.report().refused_count
            ),
            (vec!["b", "c", "x", "y"], 0)
        );
    }
}

#[test]
fn a_zone_at_its_quota_defers_data_but_no_denial_or_deletion() {
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]);
    let denial = json!({"type": "MeshTrafficPermission", "name": "deny", "spec": {"from": from}});
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        global.put([policy("old", 1), policy("kept", 1)]);
        let mut stream = Stream::open(protocol, &mut global, &mut zone);
        let quota = ikada_world::Quota::unlimited();
        quota.set_limit(Some(1));
        stream.receiver.set_quota(quota.budget(&zone.world));

        global.put([secret("new", 1), denial.clone()]);
        global.delete(Kind::MeshTimeout, "old");
        stream.settle(&mut global, &mut zone).unwrap();

        assert!(zone.names(Kind::Secret).is_empty());
        assert_eq!(zone.names(Kind::MeshTrafficPermission), ["deny"]);
        assert_eq!(zone.names(Kind::MeshTimeout), ["kept"]);
        assert!(stream.receiver.report().refused[0].contains("store.quotaBytes"));

        quota.set_limit(Some(1 << 20));
        stream.receiver.set_quota(quota.budget(&zone.world));
        stream.settle(&mut global, &mut zone).unwrap();

        assert_eq!(zone.names(Kind::Secret), ["new"]);
        assert_eq!(stream.receiver.report().refused_count, 0);
    }
}

#[test]
fn a_zone_at_its_quota_keeps_a_renamed_policy() {
    for protocol in PROTOCOLS {
        for is_one_message in [true, false] {
            let mut global = Site::global();
            let mut zone = Site::new("east");
            global.put([policy("old", 1)]);
            let mut stream = Stream::open(protocol, &mut global, &mut zone);
            let quota = ikada_world::Quota::unlimited();
            quota.set_limit(Some(1));
            stream.receiver.set_quota(quota.budget(&zone.world));

            global.put([policy("added", 2), policy("renamed", 1), policy("twin", 1)]);
            if !is_one_message {
                stream.settle(&mut global, &mut zone).unwrap();
                assert_eq!(zone.names(Kind::MeshTimeout), ["old"]);
            }
            global.delete(Kind::MeshTimeout, "old");
            stream.settle(&mut global, &mut zone).unwrap();

            assert_eq!(zone.names(Kind::MeshTimeout), ["renamed"]);
            assert_eq!(stream.receiver.report().refused_count, 2);
        }
    }
}
