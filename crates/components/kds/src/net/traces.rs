//! Continues the traces of writes over a KDS stream.
//!
//! A batch can carry several writes. Each keeps its own trace, and gets its own `kds send` span for
//! that batch. Only an Ikada is told the traces; with Kuma they end at its ACK.

use crate::{
    batches,
    machine::{End, Event},
    protocol::Protocol,
};
use bytes::Bytes;
use ikada_model::Kind;
use ikada_trace::{MAX_PARENTS, Span, SpanContext, SpanKind, TracedEntry, Tracer};
use ikada_world::Via;
use std::collections::BTreeSet;

/// The spans of what a sender has sent and its peer has not answered.
pub(super) struct SentTraces<'a> {
    tracer: &'a Tracer,
    end: &'a End,
    protocol: Protocol,
    /// The peer's name as the author of the writes that came from it.
    peer: String,
    /// No entry up to this index is still to be sent.
    covered: u64,
    /// The later entries that have been sent.
    sent: BTreeSet<u64>,
    /// Each span ends with the answer for this kind.
    open: Vec<(Kind, Span)>,
}

impl<'a> SentTraces<'a> {
    pub fn new(tracer: &'a Tracer, end: &'a End, protocol: Protocol, peer: String) -> Self {
        SentTraces {
            tracer,
            end,
            protocol,
            peer,
            covered: 0,
            sent: BTreeSet::new(),
            open: Vec::new(),
        }
    }

    /// A trace never returns to the cluster that it came from.
    fn may_continue(&self, entry: &TracedEntry) -> bool {
        !self.sent.contains(&entry.index)
            && entry
                .author
                .as_ref()
                .is_some_and(|author| author.via != Via::Sync || author.name != self.peer)
    }

    /// Takes the result of one poll of the sender, whose state has the entries up to `index`. It
    /// returns the message with its traces.
    pub fn polled(
        &mut self,
        index: u64,
        events: &[Event],
        is_idle: bool,
        message: Option<Bytes>,
    ) -> Option<Bytes> {
        if !self.tracer.is_enabled() {
            return message;
        }
        let mut kinds = BTreeSet::new();
        for event in events {
            match *event {
                Event::Sent(kind, _) => _ = kinds.insert(kind),
                Event::Answered(kind, is_taken) => {
                    for (_, span) in self.open.extract_if(.., |(sent, _)| *sent == kind) {
                        self.tracer.finish(span.failed(
                            (!is_taken).then_some("the peer refused a resource of this type"),
                        ));
                    }
                }
                _ => {}
            }
        }
        let contexts = if kinds.is_empty() {
            Vec::new()
        } else {
            self.start_spans(index, &kinds)
        };
        let is_batch = self.protocol == Protocol::Ikada && !kinds.is_empty();
        if is_idle || is_batch {
            self.covered = index;
            self.sent.clear();
        }
        message.map(|message| {
            if is_batch {
                batches::with_traces(message, &contexts, self.end.max_message)
            } else {
                message
            }
        })
    }

    /// An entry is in a message if the message has one of the kinds that the entry changed.
    fn start_spans(&mut self, index: u64, kinds: &BTreeSet<Kind>) -> Vec<SpanContext> {
        let entries = self.tracer.entries(self.covered, index);
        let mut contexts = Vec::new();
        self.sent
            .retain(|sent| entries.first().is_some_and(|oldest| *sent >= oldest.index));
        for entry in entries {
            let Some(kind) = entry
                .kinds
                .intersection(kinds)
                .next()
                .copied()
                .filter(|_| self.may_continue(&entry))
            else {
                continue;
            };
            self.sent.insert(entry.index);
            let room = MAX_PARENTS.saturating_sub(self.open.len());
            self.tracer
                .count_dropped(entry.spans.len().saturating_sub(room));
            for parent in entry.spans.iter().take(room) {
                let span = Span::child(*parent, "kds send", SpanKind::Client).since(entry.applied);
                contexts.push(span.context);
                self.open.push((
                    kind,
                    span.text("ikada.kds.zone", &self.end.zone)
                        .text("ikada.kds.protocol", self.protocol.name()),
                ));
            }
        }
        contexts
    }
}

impl Drop for SentTraces<'_> {
    fn drop(&mut self) {
        for (_, span) in self.open.drain(..) {
            self.tracer
                .finish(span.failed(Some("the KDS connection closed before the answer")));
        }
    }
}

/// The spans of a batch that a receiver is storing.
pub(super) struct ReceivedTraces<'a> {
    tracer: &'a Tracer,
    open: Vec<Span>,
}

impl<'a> ReceivedTraces<'a> {
    pub fn new(tracer: &'a Tracer) -> Self {
        ReceivedTraces {
            tracer,
            open: Vec::new(),
        }
    }

    pub fn start(&mut self, zone: &str, parents: Vec<SpanContext>) {
        if self.tracer.is_enabled() {
            self.open.extend(parents.into_iter().map(|parent| {
                Span::child(parent, "kds receive", SpanKind::Server).text("ikada.kds.zone", zone)
            }));
        }
    }

    pub fn contexts(&self) -> Vec<SpanContext> {
        self.open.iter().map(|span| span.context).collect()
    }

    pub fn finish(&mut self, error: Option<&'static str>) {
        for span in self.open.drain(..) {
            self.tracer.finish(span.failed(error));
        }
    }
}

impl Drop for ReceivedTraces<'_> {
    fn drop(&mut self) {
        self.finish(Some("the batch was not stored"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Direction, Introduction,
        proto::ikada::{Batch, FromSender, from_sender::Said},
    };
    use ikada_model::{Json, Key, Labels};
    use ikada_trace::Sampler;
    use ikada_world::{Author, Command, EntryMeta, Expect, Op, Put, Stamp, World};
    use prost::Message;

    /// Applies a write whose trace id is its index.
    fn write(world: &mut World, tracer: &Tracer, kind: Kind, author: Author) {
        let index = world.index() + 1;
        let marker = Key::new(
            Kind::Config,
            "",
            &format!(
                "traceparent:{}",
                SpanContext {
                    trace_id: index.into(),
                    span_id: 1
                }
            ),
        );
        let put = Put::new(
            Key::new(kind, "m", &index.to_string()),
            Labels::new(),
            Json::default(),
        );
        let command = Command {
            id: u128::from(index).to_be_bytes(),
            ops: vec![
                Op::Put(put),
                Op::Require {
                    key: marker,
                    expect: Expect::Any,
                },
            ],
        };
        let stamp = Stamp {
            author: Some(author.into()),
            ..Stamp::default()
        };
        let (changes, _) = world.advance_stamped(
            EntryMeta {
                index,
                time: ikada_model::now(),
            },
            &command,
            Some(&stamp),
        );
        tracer.applied(&command, &changes);
    }

    fn end() -> End {
        let zone = "east".to_owned();
        let cluster = String::new();
        let session = String::new();
        End {
            direction: Direction::ToZone,
            zone,
            cluster,
            lineage: Vec::new(),
            incarnation: None,
            session,
            introduction: Introduction::default(),
            max_message: 1 << 20,
            max_resource_cost: 448 << 20,
            capabilities: Default::default(),
        }
    }

    fn batch() -> Bytes {
        FromSender {
            said: Some(Said::Batch(Batch {
                more: true,
                ..Batch::default()
            })),
        }
        .encode_to_vec()
        .into()
    }

    fn traces_in(message: Option<Bytes>) -> Vec<u128> {
        let Some(Said::Batch(Batch {
            more: true, traces, ..
        })) = FromSender::decode(message.unwrap()).unwrap().said
        else {
            panic!("the batch is lost")
        };
        traces
            .iter()
            .map(|text| SpanContext::parse(text).unwrap().trace_id)
            .collect()
    }

    #[test]
    fn a_batch_continues_each_trace_that_it_carries_once() {
        let (tracer, mut spans) = Tracer::new(Sampler::default(), 1000, Default::default());
        let end = end();
        let mut world = World::empty();
        write(&mut world, &tracer, Kind::MeshTimeout, Author::default());
        write(&mut world, &tracer, Kind::Dataplane, Author::default());
        write(
            &mut world,
            &tracer,
            Kind::MeshTimeout,
            Author::peer("zone east"),
        );
        write(
            &mut world,
            &tracer,
            Kind::MeshTimeout,
            Author::peer("zone west"),
        );
        for _ in 0..100 {
            write(&mut world, &tracer, Kind::MeshTimeout, Author::default());
        }
        let mut sent = SentTraces::new(&tracer, &end, Protocol::Ikada, "zone east".to_owned());
        let sends = Event::Sent(Kind::MeshTimeout, 1);
        let answer = Event::Answered(Kind::MeshTimeout, true);
        assert_eq!(
            traces_in(sent.polled(4, &[sends], false, Some(batch()))),
            [1, 4]
        );
        assert_eq!(
            traces_in(sent.polled(104, &[answer, sends], false, Some(batch()))),
            (5..).take(MAX_PARENTS).collect::<Vec<u128>>()
        );
        drop(sent);
        let failed: Vec<bool> = std::iter::from_fn(|| spans.try_recv().ok())
            .filter(|span| span.name == "kds send")
            .map(|span| span.error.is_some())
            .collect();
        assert_eq!(failed, [vec![false; 2], vec![true; MAX_PARENTS]].concat());
    }

    #[test]
    fn kuma_gets_its_messages_unchanged() {
        let (tracer, mut spans) = Tracer::new(Sampler::default(), 10, Default::default());
        let end = end();
        let mut world = World::empty();
        write(&mut world, &tracer, Kind::MeshTimeout, Author::default());
        let mut sent = SentTraces::new(&tracer, &end, Protocol::Kuma, "zone east".to_owned());
        let message = Bytes::from_static(b"delta");
        for kind in [Kind::Mesh, Kind::MeshTimeout] {
            assert_eq!(
                sent.polled(1, &[Event::Sent(kind, 5)], false, Some(message.clone())),
                Some(message.clone())
            );
        }
        sent.polled(1, &[Event::Answered(Kind::MeshTimeout, false)], true, None);
        let errors: Vec<_> = std::iter::from_fn(|| spans.try_recv().ok())
            .map(|span| span.error)
            .collect();
        assert_eq!(
            errors,
            [None, Some("the peer refused a resource of this type")]
        );
    }
}
