//! Peers that send what they should not.

use crate::site::{PROTOCOLS, Site, Stream, dataplane, policy, secret, service};
use ikada_kds::{Direction, Item, LinkError, Protocol, kuma::codec, proto::kuma::Response};
use ikada_model::{Kind, kri::synced_name, rest};
use ikada_world::secrets;
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

/// Sends a resource as it is on the link of the zone `evil`, and asks to remove these. Gives what
/// the receiver objects.
fn push(
    to: &mut Site,
    direction: Direction,
    body: &Value,
    removed: &[&str],
) -> Result<String, LinkError> {
    let mut receiver = Protocol::Kuma.receiver(to.end(direction, "evil"));
    to.serve(&mut *receiver)?;
    let r = rest::from_value_verbatim(body).unwrap();
    let type_url = r.kind().name().to_owned();
    let removed_resources = removed
        .iter()
        .map(|name| format!("{name}.default"))
        .collect();
    let resources = vec![
        codec::encode_resource(&Item {
            key: r.key,
            labels: r.labels.clone(),
            spec: r.spec,
            status: None,
        })
        .unwrap(),
    ];
    receiver.receive(
        Response {
            type_url,
            resources,
            removed_resources,
            ..Response::default()
        }
        .encode_to_vec()
        .into(),
        &to.world,
    )?;
    let answer = codec::decode_request(&to.serve(&mut *receiver)?[0])?;
    Ok(answer["errorDetail"]["message"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

#[test]
fn a_resource_with_too_many_values_is_rejected_and_its_stored_version_stays() {
    let mut global = Site::global();
    let name = synced_name("default", "web", Some("evil"), None);
    for (mut body, list) in [
        (service(&name, 80), "/spec/ports"),
        (dataplane(&name, 80), "/networking/inbound"),
    ] {
        let mut send = |body: &Value| push(&mut global, Direction::ToGlobal, body, &[]).unwrap();
        assert_eq!(send(&body), "");

        *body.pointer_mut(list).unwrap() = vec![json!({}); 80_000].into();
        let objection = send(&body);

        assert!(objection.contains("so many values"), "{objection}");
        let key = rest::from_value_verbatim(&body).unwrap().key;
        assert!(global.world.get(&key).is_some());
    }
}

#[test]
fn a_zone_changes_only_what_is_its_own() {
    let mut global = Site::global();
    let mut west = Site::new("west");
    let name = synced_name("default", "web", Some("west"), None);
    let up = |global: &mut Site, body: Value, removed: &[&str]| {
        push(global, Direction::ToGlobal, &body, removed)
    };
    assert_eq!(up(&mut global, service(&name, 1), &[]).unwrap(), "");
    west.put([service("web", 80)]);
    Stream::open(Protocol::Ikada, &mut west, &mut global);
    assert_eq!(
        global.world.list(Kind::MeshService).next().unwrap().zone(),
        "west",
        "the name was not the other's to take"
    );

    let mut labelled = policy("p", 1);
    labelled["labels"] = json!({"kuma.io/zone": "evil"});
    global.put([labelled]);
    let before = global.world.clone();
    assert!(
        up(&mut global, service(&name, 1), &[])
            .unwrap()
            .contains("already exists")
    );
    assert!(
        up(&mut global, policy("p", 2), &[])
            .unwrap()
            .contains("already exists")
    );
    assert!(
        up(&mut global, service("../x", 1), &[&name])
            .unwrap()
            .contains("name: invalid characters")
    );
    assert!(
        up(&mut global, dataplane("web", 70000), &[])
            .unwrap()
            .contains("port")
    );
    assert!(
        up(&mut global, secret("s", 1), &[])
            .unwrap_err()
            .0
            .contains("not asked for")
    );
    assert!(
        global
            .world
            .changes_since(&before)
            .policy
            .iter()
            .all(|change| change.key().unwrap().kind == Kind::Config)
    );

    let mut disguised = dataplane("web", 80);
    disguised["labels"] = json!({"kuma.io/zone": "west", "kuma.io/origin": "global"});
    disguised["networking"]["inbound"][0]["tags"]["kuma.io/zone"] = "west".into();
    up(&mut global, disguised, &[]).unwrap();
    let stored = global.world.list(Kind::Dataplane).next().unwrap();
    assert!(
        stored.zone() == "evil"
            && stored.label("kuma.io/origin") == Some("zone")
            && !stored.spec.text().contains("west")
    );
}

#[test]
fn the_keys_of_a_cluster_are_neither_sent_nor_taken() {
    let data = secrets::spec(ikada_pki::token::generate_signing_key().unwrap().as_bytes()).parsed()
        ["data"]
        .clone();
    let names = [
        "envoy-admin-ca",
        "admin-user-token",
        "user-token-signing-key-2",
        "user-token-revocations",
        "zone-token-signing-key-1",
    ];
    let mut own = names
        .map(|name| json!({"type": "GlobalSecret", "name": name, "data": data}))
        .to_vec();
    own.push(json!({
        "type": "Config",
        "name": "ikada-cluster-ca",
        "config": "PRIVATE",
        "labels": {"kuma.io/kds-sync": "enabled"},
    }));
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut zone = Site::new("east");
        global.put(own.clone());
        assert_eq!(
            Stream::open(protocol, &mut global, &mut zone)
                .receiver
                .report()
                .refused,
            [""; 0]
        );
        let got = secrets::all(&zone.world, "");
        assert!(
            got.len() == 1
                && got[0].0 == "zone-token-signing-public-key-1"
                && got[0].1.starts_with(b"-----BEGIN RSA PUBLIC KEY")
        );
    }
    for body in &own {
        assert!(
            push(&mut Site::new("evil"), Direction::ToZone, body, &[])
                .unwrap()
                .contains("each control plane has its own")
        );
    }
}

#[test]
fn after_damaged_messages_a_new_link_mends_all() {
    let mut zone = Site::new("east");
    zone.put([service("web", 80), dataplane("web", 80), policy("p", 1)]);
    for (seed, protocol) in (0..200).zip(PROTOCOLS.into_iter().cycle()) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut global = Site::global();
        let rate = if protocol == Protocol::Kuma {
            0.05
        } else {
            0.4
        };
        let damage = |message: bytes::Bytes| {
            let mut bytes = message.to_vec();
            while random.random_bool(rate) {
                bytes[random.random_range(0..message.len())] ^= 1 << random.random_range(0..8);
            }
            bytes.into()
        };
        Stream::new(protocol, &zone, &global)
            .settle_through(&mut zone, &mut global, damage)
            .ok();
        let mut stream = Stream::open(protocol, &mut zone, &mut global);
        global.confirm("east");
        stream.settle(&mut zone, &mut global).unwrap();
        for kind in [Kind::MeshService, Kind::Dataplane, Kind::MeshTimeout] {
            assert!(
                global
                    .world
                    .list(kind)
                    .map(|r| &r.spec)
                    .eq(zone.world.list(kind).map(|r| &r.spec)),
                "seed {seed}: {kind}"
            );
        }
    }
}
