//! A peer that lacks a kind or a field keeps syncing, allows no more than was written, and gets the
//! rest when it is upgraded.
//!
//! MeshTLS stands in for a security kind of a later release.

use crate::site::{PROTOCOLS, Site, Stream, dataplane, policy};
use bytes::Bytes;
use ikada_envoy::{
    Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate_shared, json::to_value,
    type_urls,
};
use ikada_kds::{
    Protocol,
    kuma::codec,
    proto::ikada::{FromReceiver, from_receiver::Said},
};
use ikada_model::Kind;
use ikada_world::{Capabilities, Capability};
use prost::Message;
use serde_json::{Value, json};

fn lacking(name: &str, capabilities: Capabilities) -> Site {
    let mut site = Site::new(name);
    site.capabilities = capabilities;
    site
}

fn without(kinds: &[Kind]) -> Capabilities {
    Capabilities::default().without(kinds.iter().copied().map(Capability::Kind))
}

fn without_fields() -> Capabilities {
    Capabilities::default()
        .without(Capability::all().filter(|it| matches!(it, Capability::Field(_))))
}

fn strict(dataplane: &str) -> Value {
    let spec = json!({
        "targetRef": {"kind": "Dataplane", "name": dataplane},
        "rules": [{"default": {"mode": "Strict"}}],
    });
    json!({"type": "MeshTLS", "name": "strict", "spec": spec})
}

fn client(name: &str, method: Option<&str>) -> Value {
    let mut item = json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://{name}")}});
    method
        .into_iter()
        .for_each(|method| item["method"] = method.into());
    item
}

fn written() -> Value {
    json!({
        "allow": [client("default/web", Some("GET"))],
        "deny": [client("default/batch", Some("POST"))],
    })
}

fn closed() -> Value {
    json!({
        "allow": [client("needs-ikada.invalid/path-or-method", None)],
        "deny": [client("default/batch", None)],
    })
}

fn permission() -> Value {
    json!({
        "type": "MeshTrafficPermission",
        "name": "p",
        "spec": {"targetRef": {"kind": "Mesh"}, "rules": [{"default": written()}]},
    })
}

fn stored_permission(site: &Site) -> Value {
    site.world
        .list(Kind::MeshTrafficPermission)
        .next()
        .unwrap()
        .spec
        .value()["rules"][0]["default"]
        .clone()
}

/// Whether the inbound of a proxy begins with an RBAC filter that allows nobody.
fn is_closed(site: &Site, name: &str) -> bool {
    let world = &site.world;
    let metadata = ProxyMetadata::from_json(&json!({"workdir": "."}));
    let dataplane = world.find(Kind::Dataplane, "default", name).unwrap();
    let settings = Settings::default();
    let secrets = ProxySecrets::dummy();
    let context = ProxyContext {
        world,
        dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    let all = generate_shared(&context, &Memo::default()).unwrap();
    let mut listeners = all
        .iter()
        .filter(|r| r.type_url == type_urls::LISTENER)
        .map(|r| to_value(type_urls::LISTENER, &r.bytes).unwrap());
    let inbound = listeners
        .find(|listener| listener["trafficDirection"] == "INBOUND")
        .unwrap();
    inbound["filterChains"]
        .as_array()
        .unwrap()
        .iter()
        .map(|chain| &chain["filters"][0]["typedConfig"])
        .all(|filter| {
            filter["@type"]
                .as_str()
                .unwrap()
                .ends_with("network.rbac.v3.RBAC")
                && filter["rules"] == json!({})
        })
}

/// A message of a receiver with another announcement.
fn announcing(protocol: Protocol, message: Bytes, names: &[String]) -> Bytes {
    if protocol == Protocol::Kuma {
        let mut request = codec::decode_request(&message).unwrap();
        if let Some(announced) = request.pointer_mut("/node/metadata/ikadaCapabilities") {
            *announced = json!(names);
        }
        return codec::encode_request(&request).unwrap();
    }

    let mut message = FromReceiver::decode(message).unwrap();
    if let Some(Said::Hello(hello)) = &mut message.said {
        hello.capabilities = names.to_vec();
    }
    message.encode_to_vec().into()
}

/// Syncs a zone whose messages are rewritten on their way.
fn sync_as(
    protocol: Protocol,
    global: &mut Site,
    zone: &mut Site,
    rewrite: impl Fn(Bytes) -> Bytes,
) -> Stream {
    let mut stream = Stream::new(protocol, global, zone);
    loop {
        for message in zone.serve(&mut *stream.receiver).unwrap() {
            stream
                .sender
                .receive(rewrite(message), &global.world)
                .unwrap();
        }
        let Some(message) = stream.sender.poll(global.snapshot()) else {
            return stream;
        };
        stream.receiver.receive(message, &zone.world).unwrap();
    }
}

#[test]
fn a_zone_that_lacks_addresses_in_permissions_gets_items_for_no_client() {
    let both = |item: Value| json!({"allow": [item], "deny": [item]});
    let mut addresses = permission();
    addresses["spec"]["rules"][0]["default"] = both(json!({"plainTextFrom": "10.0.0.5"}));

    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut east = lacking("east", without_fields());
        global.put([addresses.clone()]);

        let stream = Stream::open(protocol, &mut global, &mut east);

        let nobody = client("needs-ikada.invalid/plain-text", None);
        assert_eq!(stored_permission(&east), both(nobody));
        let notes = stream.sender.progress().adapted.1.concat();
        assert!(
            notes.contains("does not know plainTextFrom in deny"),
            "{notes}"
        );
    }
}

#[test]
fn a_zone_that_lacks_the_external_ca_of_a_mesh_is_named() {
    let field = ikada_model::own_fields::ALL
        .iter()
        .filter(|field| field.id == "externalCa")
        .map(Capability::Field);
    let mut global = Site::global();
    let mut east = lacking("east", Capabilities::default().without(field));
    let backend = json!({
        "name": "ca",
        "type": "acmpca",
        "conf": {"arn": "arn:aws:acm-pca:eu-west-1:1:certificate-authority/a"},
    });
    global.put([json!({
        "type": "Mesh",
        "name": "secure",
        "mtls": {"enabledBackend": "ca", "backends": [backend]},
    })]);
    let notes = Stream::open(PROTOCOLS[0], &mut global, &mut east)
        .sender
        .progress()
        .adapted
        .1;
    assert!(notes.concat().contains("get no certificates"), "{notes:?}");
    assert!(
        east.world
            .mesh("secure")
            .unwrap()
            .spec
            .text()
            .contains("enabledBackend"),
        "mTLS is never left out"
    );
}

#[test]
fn a_zone_that_lacks_a_security_kind_denies_the_selected_proxies_until_it_is_upgraded() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut east = lacking("east", without(&[Kind::MeshTLS, Kind::MeshTimeout]));
        global.put([strict("web"), policy("timeouts", 1)]);
        let mut stream = Stream::open(protocol, &mut global, &mut east);
        east.put([dataplane("web", 80), dataplane("db", 81)]);
        assert!(
            stream.receiver.is_complete() && stream.receiver.report().refused.is_empty(),
            "{:?}",
            stream.receiver.report()
        );
        assert_eq!(
            [Kind::MeshTLS, Kind::MeshTimeout, Kind::MeshProxyPatch]
                .map(|kind| east.names(kind).len()),
            [0, 0, 1]
        );
        assert_eq!(
            (is_closed(&east, "web"), is_closed(&east, "db")),
            (true, false)
        );
        let (count, notes) = stream.sender.progress().adapted;
        assert!(
            count == 2 && notes[0].contains("deny all inbound") && notes[1].contains("no effect"),
            "{notes:?}"
        );

        // The stand-in follows its policy.
        global.put([strict("db")]);
        stream.settle(&mut global, &mut east).unwrap();
        assert_eq!(
            (is_closed(&east, "web"), is_closed(&east, "db")),
            (false, true)
        );
        global.delete(Kind::MeshTLS, "strict");
        stream.settle(&mut global, &mut east).unwrap();
        assert_eq!(
            (
                east.names(Kind::MeshProxyPatch).len(),
                stream.sender.progress().adapted.0
            ),
            (0, 1)
        );
        global.put([strict("web")]);
        stream.settle(&mut global, &mut east).unwrap();
        let before = east.world.revision();
        Stream::open(protocol, &mut global, &mut east);
        assert!(
            east.world
                .list(Kind::MeshProxyPatch)
                .map(|patch| patch.version <= before)
                .eq([true]),
            "a reconnect leaves it alone"
        );

        east.capabilities = Capabilities::default();
        let stream = Stream::open(protocol, &mut global, &mut east);
        assert_eq!(
            [Kind::MeshTLS, Kind::MeshTimeout, Kind::MeshProxyPatch]
                .map(|kind| east.names(kind).len()),
            [1, 1, 0]
        );
        assert_eq!((stream.held(), stream.sender.progress().adapted.0), (0, 0));
    }
}

#[test]
fn a_zone_that_announces_nothing_gets_no_conditions_until_it_does() {
    let mut global = Site::global();
    let mut east = Site::new("east");
    global.put([permission()]);

    let stream = sync_as(Protocol::Kuma, &mut global, &mut east, |message| {
        announcing(Protocol::Kuma, message, &[])
    });
    assert_eq!(stored_permission(&east), closed());
    assert_eq!(stream.sender.progress().adapted.0, 1);

    Stream::open(Protocol::Kuma, &mut global, &mut east);
    assert_eq!(stored_permission(&east), written());
}

#[test]
fn an_ikada_without_the_baseline_is_refused() {
    let too_old = Capabilities::default().without([Capability::Baseline]);
    for announced in [too_old.names(), Vec::new()] {
        for (sender, mut receiver, peer) in [
            (Site::global(), Site::new("east"), "zone"),
            (Site::new("east"), Site::global(), "global"),
        ] {
            let mut stream = Stream::new(Protocol::Ikada, &sender, &receiver);
            let hello = receiver.serve(&mut *stream.receiver).unwrap().remove(0);
            let hello = announcing(Protocol::Ikada, hello, &announced);

            let refusal = stream
                .sender
                .receive(hello, &sender.world)
                .unwrap_err()
                .to_string();
            assert!(
                refusal.starts_with(&format!("a node of the {peer} does not know")),
                "{refusal}"
            );
        }
    }
}

#[test]
fn a_zone_with_an_old_member_closes_what_a_global_sends_unadapted() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut east = lacking("east", without_fields());
        global.put([permission()]);

        let all = Capabilities::default().names();
        let stream = sync_as(protocol, &mut global, &mut east, |message| {
            announcing(protocol, message, &all)
        });

        assert_eq!(stream.sender.progress().adapted.0, 0);
        assert_eq!(stored_permission(&east), closed());
    }
}

#[test]
fn a_global_is_sent_only_what_it_reads_and_no_stand_in() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        let mut east = Site::new("east");
        global.capabilities = without_fields().without([Capability::Kind(Kind::MeshTLS)]);
        east.put([strict("web"), permission()]);
        let stream = Stream::open(protocol, &mut east, &mut global);
        assert_eq!(
            [Kind::MeshTLS, Kind::MeshProxyPatch].map(|kind| global.names(kind).len()),
            [0, 0]
        );
        assert_eq!(
            (stored_permission(&global), stored_permission(&east)),
            (closed(), written())
        );
        assert!(
            stream
                .sender
                .progress()
                .adapted
                .1
                .concat()
                .contains("the global does not know the kind")
        );
    }
}
