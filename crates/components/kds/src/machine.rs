//! The two ends of a stream, as whoever drives them sees them.

use crate::{catalog::Snapshot, intake::Sent, proto::ikada::Held, rules::Direction};
use bytes::Bytes;
use ikada_model::{Key, Kind};
use ikada_trace::SpanContext;
use ikada_world::{Capabilities, Capability, Op, World};
use ikada_zone_state::sync::reader::Reader;
use serde_json::Value;
use std::time::Duration;

/// Refusals, and deletions that are held back, that are named.
pub(crate) const EXAMPLES: usize = 20;
/// Characters that are kept of a text of the other side.
const TEXT: usize = 600;

/// A text of the other side, fit to be stored and shown.
pub(crate) fn shortened(text: &str) -> String {
    text.chars()
        .take(TEXT)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Why a stream ends. The zone then makes a new link.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LinkError(pub String);

impl From<prost::DecodeError> for LinkError {
    fn from(e: prost::DecodeError) -> Self {
        LinkError(format!("a message cannot be read: {e}"))
    }
}

impl From<&str> for LinkError {
    fn from(text: &str) -> Self {
        LinkError(text.to_owned())
    }
}

/// What a receiver tells of its process.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Introduction {
    /// Id of the process.
    pub instance: String,
    /// `version`, `gitTag`, `gitCommit`, `buildDate`.
    pub version: Value,
    /// Of a zone: its configuration as JSON.
    pub config: String,
}

/// This end of a stream.
#[derive(Clone, Debug)]
pub struct End {
    /// Which way resources go.
    pub direction: Direction,
    /// The zone, on both ends.
    pub zone: String,
    /// Id of this Raft cluster.
    pub cluster: String,
    /// Ids of the Raft clusters that have had the data of the zone, on both ends. Empty if the zone
    /// names none.
    pub lineage: Vec<String>,
    /// Of a receiver: the incarnation that the sender has announced.
    pub incarnation: Option<ikada_zone_state::zones::Incarnation>,
    /// Different for every stream.
    pub session: String,
    /// This process.
    pub introduction: Introduction,
    /// Bytes of a message.
    pub max_message: usize,
    /// The estimated bytes that checking one received resource may take.
    pub max_resource_cost: usize,
    /// What every member of this cluster read when the stream began. A receiver announces it.
    pub capabilities: Capabilities,
}

impl End {
    /// The kinds that a receiver asks for.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = Kind> {
        self.direction
            .kinds()
            .filter(|kind| self.capabilities.has(Capability::Kind(*kind)))
    }

    /// A received resource without the fields that a member lacks. Kuma does not heed the
    /// announcement.
    pub(crate) fn readable(&self, kind: Kind, mut sent: Sent) -> Sent {
        self.capabilities
            .missing_fields(kind)
            .for_each(|field| field.fall_back(&mut sent.spec));
        sent
    }
}

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Event {
    /// So many bytes of a kind were sent.
    Sent(Kind, usize),
    /// They were answered; false: some were refused.
    Answered(Kind, bool),
    /// This side refused something of a message.
    Refused(Kind),
    /// A zone gave another one's name for its own.
    Reattributed(Kind),
    /// A stream began.
    Opened(Direction),
    /// It ended.
    Closed(Direction),
    /// It is ended because it made no progress.
    Stalled,
    /// The catalog has followed a change.
    Generated(Duration),
    /// The catalog could not follow a change.
    GenerationFailed,
    /// A sender has compared the catalog with what its peer has.
    Compared {
        /// It is the comparison at the start of the stream.
        is_resync: bool,
        /// It found something to send.
        is_changed: bool,
        /// How long it took.
        took: Duration,
    },
    /// A change was acknowledged so long after it was sent.
    Delivered(Duration),
    /// A command with resources of the other side was committed.
    Stored(Duration),
    /// So many resources are not acknowledged, the oldest for so long.
    Behind(usize, Duration),
    /// So many changes are held back here.
    Held(u64),
}

/// What a receiver does not do as it is told.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// Resources that it refuses, with the reasons.
    pub refused: Vec<String>,
    /// How many it refuses in all: `refused` has only examples.
    pub refused_count: u64,
    /// Changes that it holds back.
    pub held: Option<Held>,
    /// What those changes delete or replace. It is not sent to the other side.
    pub held_resources: Option<ikada_zone_state::holds::HeldResources>,
}

/// How far a sender is.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Progress {
    /// The receiver has answered all that this stream had for it at the start.
    pub has_synced: bool,
    /// Resources that are not acknowledged.
    pub behind: usize,
    /// The oldest message without an answer: its number, and what is in it.
    pub waiting: Option<(u64, String)>,
    /// Grows while the pieces of a long message get through.
    pub steps: u64,
    /// What the receiver has said.
    pub report: Report,
    /// Nothing is sent until an operator confirms: this cluster was restored, and the receiver
    /// would not notice.
    pub is_withheld: bool,
    /// The number of resources that are left out or made stricter because the receiver cannot read
    /// them, and examples with their reasons.
    pub adapted: (usize, Vec<String>),
}

/// Names what is in a message.
pub(crate) fn contents(first: Option<&Key>, count: usize, otherwise: &str) -> String {
    match first {
        Some(key) if count > 1 => format!("{key} and {} more", count - 1),
        Some(key) => key.to_string(),
        None => otherwise.to_owned(),
    }
}

/// Sends what its cluster has.
///
/// Its worlds and snapshots must hold every write that was acknowledged before the first message
/// came. A receiver sends that one when no earlier stream can write any more: so it never gets an
/// older state than it has, whichever node it reaches.
pub trait Sender: Send {
    /// Takes a message of the receiver.
    fn receive(&mut self, message: Bytes, world: &World) -> Result<(), LinkError>;
    /// The next message, if there is one to send now.
    fn poll(&mut self, snapshot: &Snapshot) -> Option<Bytes>;
    /// Sends again what the receiver has rejected, where the receiver does not retry by itself.
    /// Returns whether there was anything.
    fn retry(&mut self) -> bool {
        false
    }
    /// Who receives, once it has said so.
    fn peer(&self) -> Option<&Introduction>;
    /// What the receiver has announced that it reads, if anything.
    fn announcement(&self) -> Option<&Capabilities>;
    /// The features of Kuma's protocol that the receiver has listed.
    fn listed_features(&self) -> &[&'static str] {
        &[]
    }
    /// What the receiver reads.
    fn reader(&self) -> &Reader;
    /// How far it is.
    fn progress(&self) -> Progress;
    /// What has happened since the last call.
    fn events(&mut self) -> Vec<Event>;
}

/// What a receiver wants done.
#[derive(Debug)]
pub enum Step {
    /// Propose this, and call [`Receiver::committed`] if it took effect. When the outcome is
    /// unknown the stream has to end.
    Propose(Vec<Op>),
    /// Send this.
    Send(Bytes),
    /// Nothing, until a message comes or the world changes.
    Idle,
}

/// Stores what the other side has.
pub trait Receiver: Send {
    /// Takes a message of the sender. Only after [`Step::Idle`].
    fn receive(&mut self, message: Bytes, world: &World) -> Result<(), LinkError>;
    /// What to do next.
    fn step(&mut self, world: &World) -> Result<Step, LinkError>;
    /// The last proposal took effect.
    fn committed(&mut self);
    /// Takes the traces of a batch that has just arrived whole.
    fn traces(&mut self) -> Vec<SpanContext> {
        Vec::new()
    }
    /// On a global: the bytes that all zones together may still add.
    fn set_room(&mut self, bytes: usize);
    /// What the quota of the receiving store still admits.
    fn set_quota(&mut self, budget: ikada_world::QuotaBudget);
    /// In a zone: whether the global's release is known to be supported. Kuma names it only on the
    /// other stream. Until then, nothing that it sends is stored.
    fn set_sender_supported(&mut self, _: bool) {}
    /// Kinds that have not been answered by now are not waited for.
    fn stop_waiting(&mut self) {}
    /// Whether it has heard all that the other side had at the start.
    fn is_complete(&self) -> bool;
    /// Whether the other side is known to be the right one, so that it may be sent resources.
    fn is_identified(&self) -> bool {
        self.is_complete()
    }
    /// What it does not do.
    fn report(&self) -> Report;
    /// What has happened since the last call.
    fn events(&mut self) -> Vec<Event>;
}
