//! Takes batches, and answers each when it is stored.

use super::buckets;
use crate::{
    hold::{self, Source},
    intake::{Intake, Sent, parse_json},
    item::{fingerprint_of, hash_of},
    machine::{End, Event, LinkError, Receiver, Report, Step, shortened},
    position,
    proto::ikada::{
        Ack, Batch, FromReceiver, FromSender, Hello, Inventory, Offer, Resource,
        from_receiver::Said, from_sender,
    },
};
use bytes::Bytes;
use ikada_model::{JsonExt, Key, Kind};
use ikada_trace::{MAX_PARENTS, SpanContext};
use ikada_world::World;
use ikada_zone_state::zones::Peer;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

enum State {
    Greets,
    AwaitsOffer,
    /// Another global has answered: its id.
    Refuses(String),
    Answers(Inventory),
    /// Within a batch, or before the first.
    Collects,
    /// A piece has come: on a slow line the sender has to hear that.
    HasPiece,
    Applies,
    Idle,
}

pub(crate) struct BatchReceiver {
    intake: Intake,
    state: State,
    /// Until the first batch is here: who sends, and the keys of the inventory.
    start: Option<(Source, BTreeMap<u64, Key>)>,
    told: Report,
    /// The traces of the batch that is arriving.
    traces: Vec<SpanContext>,
}

fn send(said: Said) -> Step {
    Step::Send(FromReceiver { said: Some(said) }.encode_to_vec().into())
}

impl BatchReceiver {
    pub fn new(end: End) -> Self {
        BatchReceiver {
            intake: Intake::new(end),
            state: State::Greets,
            start: None,
            told: Report::default(),
            traces: Vec::new(),
        }
    }

    fn hello(&self, world: &World) -> Hello {
        let End {
            capabilities,
            introduction,
            ..
        } = &self.intake.end;
        Hello {
            kinds: self
                .intake
                .end
                .kinds()
                .map(|kind| kind.name().to_owned())
                .collect(),
            position: position::read(world, &Peer::key(self.intake.sender())),
            instance: introduction.instance.clone(),
            version: introduction.version["version"].text().to_owned(),
            git_tag: introduction.version["gitTag"].text().to_owned(),
            config: introduction.config.clone(),
            capabilities: capabilities.names(),
        }
    }

    fn on_offer(&mut self, offer: &Offer, world: &World) -> Result<State, LinkError> {
        let count = offer.sums.len();
        if !(1..=buckets::MAX_BUCKETS).contains(&count) {
            return Err(LinkError(format!("an offer has {count} buckets")));
        }
        let deployment = if self.intake.sender().is_none() {
            shortened(&offer.deployment)
        } else {
            String::new()
        };
        let recent: BTreeSet<u64> = offer.recent.iter().copied().collect();
        let source = Source {
            cluster: shortened(&offer.cluster),
            deployment,
            diverged: offer.diverged,
            lost_change: offer.lost_change,
        };
        if self.intake.sender().is_none() && hold::is_other_global(world, &source.deployment) {
            return Ok(State::Refuses(source.deployment));
        }
        let End {
            direction, zone, ..
        } = &self.intake.end;
        let kinds: BTreeSet<Kind> = offer
            .kinds
            .iter()
            .filter_map(|name| direction.kind(name))
            .collect();
        let copies = kinds
            .into_iter()
            .flat_map(|kind| direction.copies(zone, world, kind));
        // One without its owner counts as another, so that it comes again.
        let own: Vec<(u64, &Key)> = copies
            .map(|r| {
                (
                    fingerprint_of(r, *direction) ^ u64::from(self.intake.lacks_owner(r)),
                    &r.key,
                )
            })
            .collect();
        let is_recent = |key: &Key| recent.contains(&hash_of(key));
        let sums = buckets::sums(
            own.iter()
                .filter(|(_, key)| !is_recent(key))
                .map(|(fingerprint, _)| *fingerprint),
            count,
        );
        let differing: BTreeSet<u32> = (0..)
            .zip(sums.iter().zip(&offer.sums))
            .filter(|(_, (a, b))| a != b)
            .map(|(bucket, _)| bucket)
            .collect();
        let listed = own.iter().filter(|(fingerprint, key)| {
            is_recent(key) || differing.contains(&buckets::bucket_of(*fingerprint, count))
        });
        let keys: BTreeMap<u64, Key> = listed
            .map(|(fingerprint, key)| (*fingerprint, (*key).clone()))
            .collect();
        let inventory = Inventory {
            buckets: differing.into_iter().collect(),
            fingerprints: keys.keys().copied().collect(),
        };
        self.intake
            .hold
            .offered(offer.heard.iter().map(String::as_str));
        self.start = Some((source, keys));
        Ok(State::Answers(inventory))
    }

    fn key(&self, r: &Resource) -> Result<Option<Key>, LinkError> {
        Ok(self
            .intake
            .kind(&r.kind)?
            .map(|kind| Key::new(kind, &r.mesh, &r.name)))
    }

    fn on_batch(&mut self, batch: Batch) -> Result<State, LinkError> {
        if let Some((_, keys)) = &mut self.start {
            self.intake.hold.lacks(
                batch
                    .unknown
                    .iter()
                    .filter_map(|fingerprint| keys.remove(fingerprint)),
            );
        }
        let room = MAX_PARENTS - self.traces.len();
        self.traces.extend(
            batch
                .traces
                .iter()
                .take(room)
                .filter_map(|text| SpanContext::parse(text)),
        );
        self.intake
            .hold
            .synced(batch.heard.iter().map(String::as_str));
        for removed in &batch.removed {
            if let Some(key) = self.key(removed)? {
                self.intake.remove(key)?;
            }
        }
        for bytes in batch.resources {
            let r = Resource::decode(bytes)?;
            let Some(key) = self.key(&r)? else {
                self.intake.pass_over(&r.kind);
                continue;
            };
            let max_cost = self.intake.end.max_resource_cost;
            let sent = parse_json(r.spec.as_bytes(), max_cost).and_then(|spec| {
                Ok(Sent {
                    spec,
                    status: parse_json(r.status.as_bytes(), max_cost)?,
                    labels: r.labels,
                })
            });
            let sent = sent.map(|sent| self.intake.end.readable(key.kind, sent));
            self.intake.put(key, sent)?;
        }
        if batch.more {
            return Ok(State::HasPiece);
        }
        if let Some((source, _)) = self.start.take() {
            self.intake.hold.introduce(source);
        }
        self.intake.reach(batch.position.unwrap_or_default());
        Ok(State::Applies)
    }

    fn last_told(&self) -> Ack {
        Ack {
            refused: self.told.refused.clone(),
            refused_count: self.told.refused_count,
            held: self.told.held.clone(),
            ..Ack::default()
        }
    }

    fn ack(&mut self, applied: bool) -> Step {
        self.told = self.intake.report();
        let refused_kinds = self
            .intake
            .take_refusals()
            .keys()
            .map(|kind| kind.name().to_owned())
            .collect();
        send(Said::Ack(Ack {
            applied,
            refused_kinds,
            ..self.last_told()
        }))
    }
}

impl Receiver for BatchReceiver {
    fn receive(&mut self, message: Bytes, world: &World) -> Result<(), LinkError> {
        self.state = match (FromSender::decode(message)?.said, &self.state) {
            // Of a later version.
            (None, _) => return Ok(()),
            (Some(from_sender::Said::Offer(offer)), State::AwaitsOffer) => {
                self.on_offer(&offer, world)?
            }
            (Some(from_sender::Said::Batch(batch)), State::Collects | State::Idle) => {
                self.on_batch(batch)?
            }
            _ => return Err("a message arrived out of order".into()),
        };
        Ok(())
    }

    fn step(&mut self, world: &World) -> Result<Step, LinkError> {
        if matches!(self.state, State::Greets | State::Applies | State::Idle)
            && let Some(ops) = self.intake.plan(world)?
        {
            return Ok(Step::Propose(ops));
        }
        let (next, step) = match &mut self.state {
            State::Greets => (State::AwaitsOffer, send(Said::Hello(self.hello(world)))),
            State::Refuses(stranger) => return hold::refuse(world, stranger),
            State::Answers(inventory) => (
                State::Collects,
                send(Said::Inventory(std::mem::take(inventory))),
            ),
            State::HasPiece => (State::Collects, send(Said::Ack(self.last_told()))),
            State::Applies => (State::Idle, self.ack(true)),
            State::Idle if self.intake.report() != self.told => (State::Idle, self.ack(false)),
            _ => return self.intake.record(world).map(|_| Step::Idle),
        };
        self.state = next;
        Ok(step)
    }

    fn committed(&mut self) {
        self.intake.committed();
    }

    fn traces(&mut self) -> Vec<SpanContext> {
        if matches!(self.state, State::Applies) {
            std::mem::take(&mut self.traces)
        } else {
            Vec::new()
        }
    }

    fn set_quota(&mut self, budget: ikada_world::QuotaBudget) {
        self.intake.quota = budget;
    }

    fn set_room(&mut self, bytes: usize) {
        self.intake.room = bytes;
    }

    fn is_complete(&self) -> bool {
        self.intake.is_complete()
    }

    fn report(&self) -> Report {
        self.intake.report()
    }

    fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.intake.events)
    }
}
