//! A peer of another version, as global and as zone: messages are rewritten on their way to what it
//! would say.

use crate::site::{GLOBAL, PROTOCOLS, Site, Stream, dataplane, policy, secret};
use bytes::Bytes;
use ikada_kds::{
    Protocol::{self, Ikada, Kuma},
    kuma::codec,
    proto::{
        ikada::{FromReceiver, FromSender, Resource, from_receiver, from_sender},
        kuma::{KumaResource, Named, Response},
    },
};
use ikada_model::Kind;
use ikada_world::World;
use prost::Message;
use serde_json::{Value, json};

const NEW_KIND: &str = "MeshNovelty";
/// Field 1000, with one byte. Alone it is a message of an unknown type.
const NEW_FIELD: &[u8] = &[0xc2, 0x3e, 1, b'x'];

/// What arrives in the place of a message.
type Dialect = fn(Protocol, Bytes) -> Vec<Bytes>;

struct Link {
    protocol: Protocol,
    from: Site,
    to: Site,
    stream: Stream,
    /// Of the receiver, when the stream began.
    before: World,
}

impl Link {
    /// Both protocols in both directions: sides that were in sync, and a new stream between them.
    fn all() -> impl Iterator<Item = Link> {
        PROTOCOLS.into_iter().flat_map(|protocol| {
            [
                (Site::global(), Site::new("east")),
                (Site::new("east"), Site::global()),
            ]
            .map(|(mut from, mut to)| {
                let flat = if from.name == GLOBAL {
                    secret
                } else {
                    dataplane
                };
                from.put([policy("p", 1), flat("a", 1), flat("b", 1), flat("c", 1)]);
                Stream::open(protocol, &mut from, &mut to);
                Link {
                    protocol,
                    stream: Stream::new(protocol, &from, &to),
                    before: to.world.clone(),
                    from,
                    to,
                }
            })
        })
    }

    /// Until both rest, with nothing unanswered or held back. Gives what the receiver has said.
    fn settle(&mut self, of_sender: Dialect, of_receiver: Dialect) -> Vec<Bytes> {
        let Stream {
            sender, receiver, ..
        } = &mut self.stream;
        let mut said = self.to.serve(&mut **receiver).unwrap();
        let mut heard = Vec::new();
        loop {
            heard.extend(said.iter().cloned());
            for message in said
                .drain(..)
                .flat_map(|message| of_receiver(self.protocol, message))
            {
                sender.receive(message, &self.from.world).unwrap();
            }
            let Some(message) = sender.poll(self.from.snapshot()) else {
                break;
            };
            for message in of_sender(self.protocol, message) {
                receiver.receive(message, &self.to.world).unwrap();
                said.extend(self.to.serve(&mut **receiver).unwrap());
            }
        }
        receiver.stop_waiting();
        self.to.serve(&mut **receiver).unwrap();
        assert_eq!(
            (
                receiver.is_complete(),
                sender.progress().waiting,
                receiver.report().held
            ),
            (true, None, None)
        );
        heard
    }

    /// Nothing has changed at the receiver so far, and the next writes arrive.
    fn goes_on(&mut self, of_sender: Dialect, of_receiver: Dialect) {
        let changes = self.to.world.changes_since(&self.before);
        let changed: Vec<_> = changes
            .policy
            .iter()
            .filter_map(|change| change.key())
            .filter(|key| !key.name.starts_with("ikada-sync-"))
            .collect();
        assert!(
            changed.is_empty(),
            "{:?} from {}: {changed:?}",
            self.protocol,
            self.from.name
        );
        let (kind, body) = if self.from.name == GLOBAL {
            (Kind::Secret, secret("d", 1))
        } else {
            (Kind::Dataplane, dataplane("d", 1))
        };
        self.from.put([body]);
        self.from.delete(kind, "a");
        self.settle(of_sender, of_receiver);
        assert_eq!(self.to.names(kind), ["b", "c", "d"]);
    }
}

fn same(_: Protocol, message: Bytes) -> Vec<Bytes> {
    vec![message]
}

fn extended(message: &[u8]) -> Bytes {
    [message, NEW_FIELD].concat().into()
}

/// Also adds an unknown field.
fn edited<M: Message + Default>(message: &Bytes, edit: impl FnOnce(&mut M)) -> Bytes {
    let mut decoded = M::decode(message.clone()).unwrap();
    edit(&mut decoded);
    extended(&decoded.encode_to_vec())
}

/// A message of a sender with other specs, and an unknown field at every level.
fn with_specs(protocol: Protocol, message: &Bytes, edit: fn(&mut Value)) -> Bytes {
    let json = |text: &[u8]| {
        let mut spec = serde_json::from_slice(text).unwrap();
        edit(&mut spec);
        spec.to_string()
    };
    let of_kuma = |named: &mut Named| {
        let any = named.resource.as_mut().unwrap();
        any.value = edited(&any.value, |r: &mut KumaResource| {
            let spec = r.spec.as_mut().unwrap();
            spec.value = if spec.type_url.is_empty() {
                json(&spec.value).into()
            } else {
                extended(&spec.value)
            };
        });
    };
    match protocol {
        Kuma => edited(message, |response: &mut Response| {
            response
                .resources
                .iter_mut()
                .for_each(|r| *r = edited(r, of_kuma))
        }),
        Ikada => edited(message, |message: &mut FromSender| {
            match &mut message.said {
                Some(from_sender::Said::Batch(batch)) => {
                    batch.resources.iter_mut().for_each(|r| {
                        *r = edited(r, |r: &mut Resource| r.spec = json(r.spec.as_bytes()))
                    });
                }
                Some(from_sender::Said::Offer(offer)) => offer.kinds.push(NEW_KIND.to_owned()),
                None => {}
            }
        }),
    }
}

#[test]
fn unknown_fields_are_left_out() {
    let later: Dialect = |protocol, message| {
        vec![with_specs(protocol, &message, |spec| {
            spec["novelty"] = json!({"a": [1]});
            if let Some(conf) = spec.pointer_mut("/to/0/default") {
                *conf = json!({"idleTimeout": "1s", "novelty": true});
            }
        })]
    };
    for mut link in Link::all() {
        // Its fingerprint differs, as that of a resource with further fields does.
        link.from.put([policy("p", 2)]);
        link.settle(later, same);
        link.goes_on(later, same);
        assert_eq!(link.stream.receiver.report().refused, [""; 0]);
    }
}

#[test]
fn a_resource_with_an_unknown_value_stays_as_it_was_and_is_named() {
    let later: Dialect = |protocol, message| {
        vec![with_specs(protocol, &message, |spec| {
            spec.pointer_mut("/targetRef/kind")
                .into_iter()
                .for_each(|kind| *kind = NEW_KIND.into())
        })]
    };
    for mut link in Link::all() {
        link.from.put([policy("p", 2)]);
        link.settle(later, same);
        link.goes_on(later, same);
        assert!(link.stream.sender.progress().report.refused[0].contains("MeshTimeout \"p-"));
    }
}

#[test]
fn an_unknown_kind_or_message_is_passed_over() {
    let later: Dialect = |protocol, message| {
        let add = |message: &mut FromSender| {
            if let Some(from_sender::Said::Batch(batch)) = &mut message.said {
                let new = Resource {
                    kind: NEW_KIND.to_owned(),
                    name: "n".to_owned(),
                    ..Resource::default()
                };
                batch.resources.insert(0, new.encode_to_vec().into());
                batch.removed.insert(0, new);
            }
        };
        match protocol {
            Kuma => vec![
                edited(&message, |response: &mut Response| {
                    response.type_url = NEW_KIND.to_owned()
                }),
                message,
            ],
            Ikada => vec![NEW_FIELD.into(), edited(&message, add)],
        }
    };
    for mut link in Link::all() {
        let answers = link.settle(later, same);
        assert!(
            answers
                .iter()
                .any(|answer| String::from_utf8_lossy(answer).contains("does not know the kind"))
        );
        link.goes_on(later, same);
    }
}

#[test]
fn a_later_receiver_is_served_and_hears_nothing_of_kinds_that_it_alone_knows() {
    let later: Dialect = |protocol, message| {
        if protocol == Ikada {
            let add = |message: &mut FromReceiver| {
                if let Some(from_receiver::Said::Hello(hello)) = &mut message.said {
                    hello.kinds.push(NEW_KIND.to_owned());
                    hello.version = "3.0.0".to_owned();
                }
            };
            return vec![edited(&message, add), NEW_FIELD.into()];
        }
        let mut request = codec::decode_request(&message).unwrap();
        if let Some(metadata) = request.pointer_mut("/node/metadata") {
            metadata["features"]
                .as_array_mut()
                .unwrap()
                .insert(0, "novelty".into());
            metadata["version"]["kumaCp"]["version"] = "3.0.0".into();
        }
        let other =
            json!({"node": request["node"], "typeUrl": NEW_KIND, "resourceNamesSubscribe": ["*"]});
        [other, request]
            .iter()
            .map(|request| extended(&codec::encode_request(request).unwrap()))
            .collect()
    };
    let checked: Dialect = |_, message| {
        assert!(
            !String::from_utf8_lossy(&message).contains(NEW_KIND),
            "it would delete what it has of them"
        );
        vec![message]
    };
    for mut link in Link::all() {
        link.settle(checked, later);
        link.goes_on(checked, later);
        assert_eq!(
            link.stream.sender.peer().unwrap().version["version"],
            "3.0.0"
        );
    }
}

#[test]
fn of_a_kind_that_the_other_side_does_not_know_nothing_is_sent_or_deleted() {
    let earlier: Dialect = |protocol, message| match protocol {
        Kuma if codec::decode_request(&message).unwrap()["typeUrl"] == "MeshTimeout" => Vec::new(),
        Kuma => vec![message],
        Ikada => vec![edited(&message, |message: &mut FromReceiver| {
            if let Some(from_receiver::Said::Hello(hello)) = &mut message.said {
                hello.kinds.retain(|kind| kind != "MeshTimeout");
            }
        })],
    };
    for mut link in Link::all() {
        link.from.delete(Kind::MeshTimeout, "p");
        link.from.put([policy("q", 1)]);
        link.settle(same, earlier);
        link.goes_on(same, earlier);
    }
}

#[test]
fn a_change_of_the_protocol_changes_nothing() {
    for mut link in Link::all() {
        link.protocol = if link.protocol == Kuma { Ikada } else { Kuma };
        link.stream = Stream::new(link.protocol, &link.from, &link.to);
        link.settle(same, same);
        link.goes_on(same, same);
    }
}
