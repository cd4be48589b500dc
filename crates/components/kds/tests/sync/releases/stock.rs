//! Stock Kuma at the other end of a stream.

use crate::{
    recordings::shown,
    site::{GLOBAL, Site},
};
use bytes::Bytes;
use ikada_kds::{Direction, Item, Protocol, Sender, kuma::codec, proto::kuma::Response};
use ikada_model::{JsonExt, Kind, release::Release};
use prost::Message;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The `node` with which a release subscribes.
pub fn node(release: Release) -> Value {
    let mut node = node_without_optional_target(&format!("{release}.1"));
    let features = node["metadata"]["features"].as_array_mut().unwrap();
    features.push("optional-top-level-target-ref".into());
    node
}

/// The `node` of an early Kuma 2, and of Kuma 3.
pub fn node_without_optional_target(version: &str) -> Value {
    let features = [
        "zone-token",
        "hash-suffix",
        "hg-mz-selector",
        "producer-policy-flow",
    ];
    let version = json!({"kumaCp": {"version": version}});
    json!({"id": "east", "metadata": {"version": version, "features": features}})
}

/// A Kuma that ACKs all that it is sent.
pub struct Subscriber {
    sender: Box<dyn Sender>,
    resources: BTreeMap<(Kind, String), Value>,
    /// The kinds of the responses, in order.
    pub answered: Vec<Kind>,
    /// The next sync leaves the response of this kind to be ACKed by the one after it.
    pub slow: Option<Kind>,
    late_ack: Option<Bytes>,
}

impl Subscriber {
    pub fn new(site: &Site, node: &Value, kinds: impl Iterator<Item = Kind>) -> Subscriber {
        let direction = if site.name == GLOBAL {
            Direction::ToZone
        } else {
            Direction::ToGlobal
        };
        let mut sender = Protocol::Kuma.sender(site.end(direction, "east"));
        for kind in kinds {
            let request = json!({"node": node, "typeUrl": kind.name()});
            sender
                .receive(codec::encode_request(&request).unwrap(), &site.world)
                .unwrap();
        }
        Subscriber {
            sender,
            resources: BTreeMap::new(),
            answered: Vec::new(),
            slow: None,
            late_ack: None,
        }
    }

    /// Takes all changes. Returns each resource as `type`, `name`, `labels` and `spec`.
    pub fn sync(&mut self, site: &mut Site) -> Vec<Value> {
        if let Some(ack) = self.late_ack.take() {
            self.sender.receive(ack, &site.world).unwrap();
        }
        while let Some(message) = self.sender.poll(site.snapshot()) {
            let response = Response::decode(message).unwrap();
            let kind = Kind::by_name(&response.type_url).unwrap();
            self.answered.push(kind);
            for name in response.removed_resources {
                self.resources.remove(&(kind, name));
            }
            for bytes in response.resources {
                let sent = shown(kind, bytes);
                let resource = json!({
                    "type": kind.name(),
                    "name": sent["meta"]["name"],
                    "labels": sent["meta"]["labels"],
                    "spec": sent["spec"].get("json").unwrap_or(&sent["spec"]["proto"]),
                });
                self.resources
                    .insert((kind, sent["name"].text().to_owned()), resource);
            }
            let ack = json!({"typeUrl": kind.name(), "responseNonce": response.nonce});
            let ack = codec::encode_request(&ack).unwrap();
            match self.slow.take_if(|slow| *slow == kind) {
                Some(_) => self.late_ack = Some(ack),
                None => self.sender.receive(ack, &site.world).unwrap(),
            }
        }
        self.resources.values().cloned().collect()
    }

    /// What the operator is told.
    pub fn notes(&self) -> String {
        self.sender.progress().adapted.1.join("\n")
    }

    pub fn release(&self) -> Release {
        self.sender.reader().release
    }
}

fn response(kind: Kind, items: &[Item]) -> Bytes {
    let of_kind = items.iter().filter(|item| item.key.kind == kind);
    let response = Response {
        resources: of_kind
            .map(|item| codec::encode_resource(item).unwrap())
            .collect(),
        type_url: kind.name().to_owned(),
        nonce: "1".to_owned(),
        ..Response::default()
    };
    response.encode_to_vec().into()
}

/// An Ikada zone that is sent these items, and only then learns its global's release.
pub fn zone_under(items: &[Item]) -> Site {
    let mut zone = Site::new("east");
    let mut receiver = Protocol::Kuma.receiver(zone.end(Direction::ToZone, "east"));
    receiver.set_sender_supported(false);
    zone.serve(&mut *receiver).unwrap();
    for kind in Direction::ToZone.kinds() {
        receiver
            .receive(response(kind, items), &zone.world)
            .unwrap();
        zone.serve(&mut *receiver).unwrap();
    }
    receiver.stop_waiting();
    zone.serve(&mut *receiver).unwrap();
    assert!(receiver.is_identified() && !receiver.is_complete());
    assert!(items.iter().all(|item| zone.world.get(&item.key).is_none()));
    receiver.set_sender_supported(true);
    zone.serve(&mut *receiver).unwrap();
    assert!(receiver.is_complete());
    assert_eq!(receiver.report().refused, [""; 0]);
    zone
}
