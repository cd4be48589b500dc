//! What a stock global and two stock zones said to each other, with Ikada in the place of either
//! side.
//!
//! It hears the recorded messages of the other side, and has to subscribe and answer as recorded.
//! What people and proxies wrote on the recorded side is written here under its plain name when the
//! recording shows it. Stock sends by a clock, and skips states: so every recorded resource and
//! removal must have been sent here too by then, and at the end of a stream both have sent the
//! same.

use crate::site::{GLOBAL, Site, secret};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use ikada_kds::{
    Direction, Item, Protocol, Receiver, Sender,
    kuma::codec,
    proto::kuma::{Any, KumaResource, Named, Response},
};
use ikada_model::{Json, JsonExt, Key, Kind, protobuf};
use ikada_world::{Capabilities, Capability, Expect, Op, Put};
use prost::Message;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::LazyLock,
};

static SIGNING_KEY: LazyLock<Json> = LazyLock::new(|| {
    ikada_world::secrets::spec(ikada_pki::token::generate_signing_key().unwrap().as_bytes())
});

fn item(kind: Kind, r: &Value) -> Item {
    let spec = match codec::message_of(kind) {
        Some(_) if r["spec"]["proto"]["data"] == "MASKED" => SIGNING_KEY.clone(),
        Some(message) => {
            Json::from_value(&protobuf::canonicalize(message, &r["spec"]["proto"]).unwrap())
        }
        None => Json::from_value(&r["spec"]["json"]),
    };
    let key = Key::new(kind, r["meta"]["mesh"].text(), r["meta"]["name"].text());
    let labels = r["meta"]["labels"].clone();
    Item {
        key,
        labels: serde_json::from_value(labels).unwrap(),
        spec,
        status: r["status"].get("json").map(Json::from_value),
    }
}

/// The recorded bytes, where they were kept.
fn bytes(line: &Value, kind: Kind) -> Bytes {
    let message = &line["message"];
    match line["raw"].as_str() {
        Some(raw) => STANDARD.decode(raw).unwrap().into(),
        None if message.get("nonce").is_none() => codec::encode_request(message).unwrap(),
        None => {
            let resources = message["resources"]
                .items()
                .iter()
                .map(|r| codec::encode_resource(&item(kind, r)).unwrap())
                .collect();
            let removed_resources = message["removedResources"]
                .items()
                .iter()
                .map(|name| name.text().to_owned())
                .collect();
            let type_url = kind.name().to_owned();
            let nonce = message["nonce"].text().to_owned();
            Response {
                resources,
                removed_resources,
                type_url,
                nonce,
                control_plane: None,
            }
            .encode_to_vec()
            .into()
        }
    }
}

/// A resource of ours as the recorder writes one.
pub fn shown(kind: Kind, bytes: Bytes) -> Value {
    let named = Named::decode(bytes).unwrap();
    let any = named.resource.unwrap();
    let KumaResource { meta, spec, status } = KumaResource::decode(any.value).unwrap();
    let part = |any: Any| match codec::message_of(kind) {
        Some(_)
            if kind.descriptor().admin_only
                && String::from_utf8_lossy(&any.value).contains("-----BEGIN") =>
        {
            json!({"typeUrl": any.type_url, "proto": {"data": "MASKED"}})
        }
        Some(message) => {
            json!({
                "typeUrl": any.type_url,
                "proto": protobuf::wire::decode(message, &any.value).unwrap(),
            })
        }
        None => {
            json!({
                "typeUrl": any.type_url,
                "json": serde_json::from_slice::<Value>(&any.value).unwrap(),
            })
        }
    };
    let mut meta = meta
        .map(|meta| json!({"name": meta.name, "mesh": meta.mesh, "labels": meta.labels}))
        .unwrap();
    meta.as_object_mut().unwrap().retain(|_, field| field != "");
    json!({
        "name": named.name,
        "anyTypeUrl": any.type_url,
        "meta": meta,
        "spec": spec.map(part),
        "status": status.map(part),
    })
}

/// Without what is of the process, and without the announcement, which Kuma ignores.
fn comparable(mut request: Value) -> String {
    if let Some(metadata) = request.pointer_mut("/node/metadata") {
        metadata
            .as_object_mut()
            .unwrap()
            .remove("ikadaCapabilities");
        metadata["config"] = metadata["config"].is_string().into();
        metadata["control-plane-id"] = metadata["control-plane-id"].is_string().into();
    }
    request.to_string()
}

/// Resources by kind and name; under "" who has answered the kind.
type State = BTreeMap<(Kind, String), Value>;

#[derive(Default)]
struct Link {
    sender: Option<Box<dyn Sender>>,
    receiver: Option<Box<dyn Receiver>>,
    /// Requests of ours that the recording has not shown yet.
    requests: BTreeSet<String>,
    ours: State,
    recorded: State,
    ever_sent: Vec<(Kind, Value)>,
}

impl Link {
    fn run(&mut self, site: &mut Site, zone: &str) {
        // Stock asks nobody before it deletes.
        site.confirm(zone);
        if let Some(receiver) = &mut self.receiver {
            // Nor does it mind a global with another id, which the recorded one has after its
            // restart.
            let requests = site.serve(&mut **receiver).or_else(|error| {
                if site.confirm(zone) {
                    site.serve(&mut **receiver)
                } else {
                    Err(error)
                }
            });
            // Like Kong Mesh, Ikada also asks for the kinds that Kuma lacks.
            let in_kuma = |request: &Value| {
                Capabilities::of_kuma().has(Capability::Kind(
                    Kind::by_name(request["typeUrl"].text()).unwrap(),
                ))
            };
            self.requests.extend(
                requests
                    .unwrap()
                    .iter()
                    .map(|request| codec::decode_request(request).unwrap())
                    .filter(in_kuma)
                    .map(comparable),
            );
        }
        let Some(sender) = &mut self.sender else {
            return;
        };
        while let Some(response) = sender
            .poll(site.snapshot())
            .map(|bytes| Response::decode(bytes).unwrap())
        {
            let kind = Kind::by_name(&response.type_url).unwrap();
            self.ours.insert(
                (kind, String::new()),
                response.control_plane.unwrap().identifier.into(),
            );
            for r in response
                .resources
                .into_iter()
                .map(|bytes| shown(kind, bytes))
            {
                self.ours
                    .insert((kind, r["name"].text().to_owned()), r.clone());
                self.ever_sent.push((kind, r));
            }
            for name in response.removed_resources {
                self.ours.remove(&(kind, name.clone()));
                self.ever_sent.push((kind, name.into()));
            }
            let ack = json!({"typeUrl": response.type_url, "responseNonce": response.nonce});
            sender
                .receive(codec::encode_request(&ack).unwrap(), &site.world)
                .unwrap();
        }
    }

    fn end(&mut self, what: &str) {
        let other: Vec<_> = self
            .ours
            .keys()
            .chain(self.recorded.keys())
            .filter(|key| self.ours.get(key) != self.recorded.get(key))
            .collect();
        // A stock zone may not have begun to answer.
        assert!(
            other.is_empty() || self.recorded.is_empty(),
            "{what}: {other:?}"
        );
        assert!(
            self.requests.is_empty(),
            "{what}: stock has not sent {:?}",
            self.requests
        );
        self.sender = None;
    }

    /// The recorded side has sent this response.
    fn expect(&mut self, site: &mut Site, zone: &str, kind: Kind, message: &Value) {
        let mut wanted = message["removedResources"].items().to_vec();
        self.recorded
            .insert((kind, String::new()), message["controlPlane"].clone());
        for name in &wanted {
            let removed = self
                .recorded
                .remove(&(kind, name.text().to_owned()))
                .unwrap();
            let ops = written(site, kind, &removed).map(|put| Op::Delete {
                key: put.key,
                expect: Expect::Any,
            });
            site.apply(ops.into_iter().collect());
        }
        for mut r in message["resources"].items().iter().cloned() {
            r.as_object_mut().unwrap().remove("version");
            site.apply(written(site, kind, &r).map(Op::Put).into_iter().collect());
            self.recorded
                .insert((kind, r["name"].text().to_owned()), r.clone());
            wanted.push(r);
        }
        self.run(site, zone);
        for wanted in wanted {
            let ours = self
                .ours
                .get(&(kind, wanted["name"].text().to_owned()))
                .cloned()
                .unwrap_or_default();
            assert!(
                self.ever_sent.contains(&(kind, wanted.clone())),
                "{} on the link of {zone}, {kind}:\nstock {wanted}\nours  {ours}",
                site.name
            );
        }
    }
}

/// The resource as it was written on the side that sends it; `None` for what the global passes on.
fn written(site: &Site, kind: Kind, r: &Value) -> Option<Put> {
    let Item {
        key,
        mut labels,
        spec,
        status,
    } = item(kind, r);
    labels.remove("kuma.io/origin");
    let is_passed_on = labels.remove("kuma.io/zone").is_some() && site.name == GLOBAL;
    let name = labels
        .remove("kuma.io/display-name")
        .map_or(key.name, Into::into);
    (!is_passed_on).then(|| Put {
        status,
        ..Put::new(Key { name, ..key }, labels, spec)
    })
}

/// Messages of sync and marks, in the order of time.
fn timeline<'a>(dir: &Path, zones: &[&'a str]) -> Vec<(&'a str, Value)> {
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let mut all: Vec<(&str, Value)> = Vec::new();
    for zone in zones {
        all.extend(
            read(&format!("{zone}.jsonl"))
                .lines()
                .map(|line| (*zone, serde_json::from_str(line).unwrap())),
        );
    }
    all.retain(|(_, line)| line["method"].text().ends_with("Sync"));
    let marks: Vec<(f64, String)> = serde_json::from_str(&read("marks.json")).unwrap();
    all.extend(
        marks
            .into_iter()
            .map(|(at, what)| (zones[0], json!({"ms": (at * 1000.0) as i64, "event": what}))),
    );
    all.sort_by_key(|(_, line)| line["ms"].as_i64());
    all
}

fn replay(dir: &Path, name: &str, zones: &[&str]) {
    let mut site = Site::new(name);
    let mut links = BTreeMap::<&str, Link>::new();
    let mut compared = 0;
    let (side, sends) = if name == GLOBAL {
        ("global", Direction::ToZone)
    } else {
        ("zone", Direction::ToGlobal)
    };
    let mut is_restarting = false;
    if name == "west" {
        site.put([secret("mine", 1)]);
    }
    for (zone, line) in timeline(dir, zones) {
        let direction = if line["method"] == "GlobalToZoneSync" {
            Direction::ToZone
        } else {
            Direction::ToGlobal
        };
        if line["event"] == "open" && std::mem::take(&mut is_restarting) {
            site = Site::new(name);
            links = BTreeMap::new();
        }
        let link = links.entry(zone).or_default();
        let message = &line["message"];
        match (
            line["event"].text(),
            Kind::by_name(message["typeUrl"].text()),
        ) {
            ("open", _) if direction == sends => {
                link.sender = Some(Protocol::Kuma.sender(site.end(direction, zone)));
                link.ours = State::new();
                link.recorded = State::new();
            }
            ("open", _) => {
                link.receiver = Some(Protocol::Kuma.receiver(site.end(direction, zone)));
                link.requests = BTreeSet::new();
            }
            ("end from global", _) if direction == sends => link.end(&format!(
                "{name} on the link of {zone} in {dir:?} at {}",
                line["ms"]
            )),
            // The recorded control planes had their state in memory.
            ("dial failed", _) if name == GLOBAL => {
                site = Site::new(name);
                links = BTreeMap::new();
            }
            ("east restarts", _) => is_restarting = name == "east",
            (mark @ ("zone west disabled" | "zone west enabled"), _) => {
                site.put([
                    json!({"type": "Zone", "name": "west", "enabled": mark.ends_with("enabled")}),
                ]);
            }
            (_, None) => {}
            (_, Some(kind)) => match (line["from"] == side, direction == sends) {
                (true, true) => link.expect(&mut site, zone, kind, message),
                (true, false) => assert!(
                    link.requests.remove(&comparable(message.clone())),
                    "{name}: stock {message}\nours {:#?}",
                    link.requests
                ),
                (false, true) => link
                    .sender
                    .as_mut()
                    .unwrap()
                    .receive(bytes(&line, kind), &site.world)
                    .unwrap(),
                (false, false) => link
                    .receiver
                    .as_mut()
                    .unwrap()
                    .receive(bytes(&line, kind), &site.world)
                    .unwrap(),
            },
        }
        compared += usize::from(line["from"] == side);
        links
            .iter_mut()
            .for_each(|(zone, link)| link.run(&mut site, zone));
    }
    assert!(compared > 100, "{compared}");
}

fn recordings() -> Vec<PathBuf> {
    let live = ikada_testkit::shared("live");
    vec![live.join("multizone"), live.join("multizone-services")]
}

#[test]
#[ignore = "needs shared"]
fn our_global_answers_the_recorded_zones() {
    recordings()
        .iter()
        .for_each(|dir| replay(dir, GLOBAL, &["east", "west"]));
}

#[test]
#[ignore = "needs shared"]
fn our_zones_answer_the_recorded_global() {
    for dir in recordings() {
        ["east", "west"]
            .into_iter()
            .for_each(|zone| replay(&dir, zone, &[zone]));
    }
}
