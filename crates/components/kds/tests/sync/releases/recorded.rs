//! Replays what Kuma 2.13 and 2.14 were recorded to send.

use super::{
    assert_readable, check, examples, item, peer, schema,
    stock::{Subscriber, zone_under},
};
use crate::site::Site;
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_kds::{Direction, Item, kuma::codec};
use ikada_model::{Json, JsonExt, Key, Kind, protobuf::wire, release::Release};
use ikada_world::{Capabilities, Capability};
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn read(name: &str) -> Value {
    let path = ikada_testkit::shared("reference").join(format!("kuma-versions/{name}.json"));
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

fn recording(name: &str, release: Release) -> Value {
    read(&format!("{name}-{release}"))
}

#[test]
#[ignore = "needs shared"]
fn recorded_subscriptions_get_the_kinds_and_forms_of_their_release() {
    let forms = read("forms");
    let forms = forms["examples"].items().iter();
    let forms: Vec<Value> = forms.map(|it| it["resource"].clone()).collect();
    for release in Release::SYNCED {
        let streams = recording("kds", release);
        for (name, direction, mut site) in [
            ("zoneOnGlobalToZoneSync", Direction::ToZone, Site::global()),
            (
                "globalOnZoneToGlobalSync",
                Direction::ToGlobal,
                Site::new("east"),
            ),
        ] {
            let node = &streams[name]["firstRequest"]["node"];
            let asked = streams[name]["typeUrls"].texts();
            let asked: BTreeSet<Kind> = asked.map(|it| Kind::by_name(it).unwrap()).collect();
            let by_table = direction.kinds().filter(|kind| {
                Capabilities::of_kuma().has(Capability::Kind(*kind))
                    && !release.traits().missing_kinds.contains(kind)
            });
            assert_eq!(BTreeSet::from_iter(by_table), asked, "{release} {name}");

            site.put(forms.clone());
            let mut subscriber = Subscriber::new(&site, node, asked.iter().copied());
            assert_readable(release, &subscriber.sync(&mut site));
            assert_eq!(subscriber.release(), release);
            assert_eq!(BTreeSet::from_iter(subscriber.answered), asked);
            for example in examples().iter().filter(|it| peer(it) == release) {
                if example["toGlobal"].is_true() == (direction == Direction::ToGlobal) {
                    check(example, node);
                }
            }
        }
    }
}

#[test]
#[ignore = "needs shared"]
fn the_model_rejects_what_each_release_rejected() {
    for example in read("forms")["examples"].items() {
        let written = &example["resource"];
        let resource = json!({"type": written["type"], "spec": item(written).spec.parsed()});
        let resource = if written["spec"].is_object() {
            written
        } else {
            &resource
        };
        for release in Release::SYNCED {
            let is_accepted = example["status"][release.to_string()] == 201;
            assert_eq!(
                schema::stored(release, resource).is_some(),
                is_accepted,
                "{release}: {resource}"
            );
        }
    }
}

fn sent_item(kind: Kind, sent: &Value) -> Item {
    let spec = match codec::message_of(kind) {
        Some(_) if kind == Kind::Secret => json!({"data": "a2V5"}),
        Some(message) => {
            let bytes = STANDARD.decode(sent["spec"]["base64"].text()).unwrap();
            wire::decode(message, &bytes).unwrap()
        }
        None => sent["spec"]["json"].clone(),
    };
    let meta = &sent["meta"];
    Item {
        key: Key::new(kind, meta["mesh"].text(), meta["name"].text()),
        labels: serde_json::from_value(meta["labels"].clone()).unwrap(),
        spec: Json::from_value(&spec),
        status: None,
    }
}

#[test]
#[ignore = "needs shared"]
fn a_zone_stores_all_that_a_recorded_global_sends() {
    let mut items = Vec::new();
    for (kind, all) in recording("global-sends", Release::V2_14)["resources"].entries() {
        let kind = Kind::by_name(kind).unwrap();
        items.extend(all.items().iter().map(|sent| sent_item(kind, sent)));
    }

    let world = zone_under(&items).world;

    assert!(items.iter().all(|item| world.get(&item.key).is_some()));
    assert!(!world.is_v3("shop"));
    assert_eq!(
        world.mesh("shop").unwrap().spec.value()["meshServices"]["mode"],
        "Exclusive"
    );
}
