//! Subscribes to all kinds, and answers each response when it is stored. What the first responses
//! lack is deleted once all of them are here.
//!
//! A zone that has synced before stores nothing until the global has sent its id and its meshes: it
//! may be another global, or have lost a mesh. No zone stores anything until it knows that the
//! global's release is supported.

use super::{CAPABILITIES, codec};
use crate::{
    export::FEATURES,
    hold::{self, Source},
    intake::Intake,
    machine::{End, Event, LinkError, Receiver, Report, Step, shortened},
    position,
    proto::{ikada::Position, kuma::Response},
    rules::Direction,
};
use bytes::Bytes;
use ikada_model::{JsonExt, Key, Kind};
use ikada_world::{Capabilities, Capability, World};
use ikada_zone_state::{CLUSTER_ID, holds::Authority, zones::Peer};
use prost::Message;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Bytes of a nonce, which is sent back.
const MAX_NONCE: usize = 256;

pub(crate) struct DeltaReceiver {
    intake: Intake,
    /// The last one is asked for first: so a mesh comes after what is in it.
    unasked: Vec<Kind>,
    unanswered: BTreeSet<Kind>,
    is_patient: bool,
    /// The `kuma-cluster-id` of a global, once it has sent one.
    deployment: Option<String>,
    is_identified: bool,
    /// Kind and nonce of the response that is being stored.
    owed: Option<(Kind, String)>,
    /// The answer to a response of an unknown kind.
    declined: Option<Value>,
    is_sender_supported: bool,
}

impl DeltaReceiver {
    pub fn new(end: End) -> Self {
        let unasked = end.kinds().collect();
        let unanswered = end.kinds().collect();
        DeltaReceiver {
            intake: Intake::new(end),
            unasked,
            unanswered,
            is_patient: true,
            deployment: None,
            is_identified: false,
            owed: None,
            declined: None,
            is_sender_supported: true,
        }
    }

    fn subscription(&self, kind: Kind) -> Value {
        let End {
            zone,
            introduction: own,
            capabilities,
            ..
        } = &self.intake.end;
        let mut metadata = json!({
            "version": {"kumaCp": own.version},
            "config": own.config,
            "control-plane-id": own.instance,
            "features": FEATURES,
        });
        metadata[CAPABILITIES] = capabilities.names().into();
        json!({
            "node": {"id": zone, "metadata": metadata},
            "typeUrl": kind.name(),
            "resourceNamesSubscribe": ["*"],
        })
    }

    fn answer(&mut self, kind: Kind, nonce: &str) -> Value {
        let mut request = json!({
            "node": {"id": self.intake.end.zone},
            "typeUrl": kind.name(),
            "responseNonce": nonce,
        });
        if let Some(refusals) = self.intake.take_refusals().remove(&kind) {
            let blame = if refusals
                .iter()
                .any(|text| text.starts_with("resource already exists"))
            {
                "user error\n"
            } else {
                ""
            };
            request["resourceNamesSubscribe"] = json!(["*"]);
            request["errorDetail"] = json!({"message": format!("{blame}{}", refusals.join("\n"))});
        }
        request
    }

    /// Kuma never answers for a kind that it lacks, such as those of Kong Mesh.
    fn awaits_answers(&self) -> bool {
        let kuma = Capabilities::of_kuma();
        self.unanswered
            .iter()
            .any(|kind| kuma.has(Capability::Kind(*kind)))
    }

    /// Lets the intake begin once enough is known of the sender.
    fn identify(&mut self, world: &World) {
        let is_global = self.intake.sender().is_none();
        if !self.intake.is_claimed() {
            return;
        }
        self.is_identified |= !is_global
            || self.deployment.is_some()
            || Peer::read(world, None).is_some_and(|known| known.deployment.is_empty());
        let awaits_meshes = self.is_patient
            && self.unanswered.contains(&Kind::Mesh)
            && position::read(world, &Peer::key(None)).is_some();
        let has_answered = self.unanswered.len() < self.intake.end.kinds().count();
        if self.is_identified && self.is_sender_supported && has_answered && !awaits_meshes {
            self.intake.hold.introduce(Source {
                deployment: self.deployment.clone().unwrap_or_default(),
                ..Source::default()
            });
        }
    }
}

impl Receiver for DeltaReceiver {
    fn receive(&mut self, message: Bytes, world: &World) -> Result<(), LinkError> {
        let response = Response::decode(message)?;
        let direction = self.intake.end.direction;
        if response.nonce.len() > MAX_NONCE {
            return Err(LinkError(format!(
                "a nonce has more than {MAX_NONCE} bytes"
            )));
        }
        let Some(kind) = self.intake.kind(&response.type_url)? else {
            let why = self.intake.pass_over(&response.type_url);
            let node = json!({"id": self.intake.end.zone});
            let kind = shortened(&response.type_url);
            self.declined = Some(json!({
                "node": node,
                "typeUrl": kind,
                "responseNonce": response.nonce,
                "errorDetail": {"message": why},
            }));
            return Ok(());
        };
        if self.unanswered.remove(&kind) {
            let copies: Vec<Key> = direction
                .copies(&self.intake.end.zone, world, kind)
                .map(|r| r.key.clone())
                .collect();
            self.intake.hold.lacks(copies);
        }
        for name in &response.removed_resources {
            if let Some(key) = codec::keys_of(kind, name).min_by_key(|key| world.get(key).is_none())
            {
                self.intake.remove(key)?;
            }
        }
        for bytes in response.resources {
            let (key, sent) =
                codec::decode_resource(kind, bytes, self.intake.end.max_resource_cost)?;
            if let (Direction::ToZone, Ok(sent)) = (direction, &sent) {
                if let Authority::Zone(zone) = Authority::of(kind, &sent.labels) {
                    self.intake.hold.offered([zone]);
                } else if kind == Kind::Config && &*key.name == CLUSTER_ID {
                    self.deployment = Some(shortened(sent.spec["config"].text()));
                }
            }
            let sent = sent.map(|sent| self.intake.end.readable(kind, sent));
            self.intake.put(key, sent)?;
        }
        self.owed = Some((kind, response.nonce));
        Ok(())
    }

    fn step(&mut self, world: &World) -> Result<Step, LinkError> {
        if let Some(other) = self
            .deployment
            .as_ref()
            .filter(|id| hold::is_other_global(world, id))
        {
            return hold::refuse(world, other);
        }
        self.identify(world);
        if let Some(ops) = self.intake.plan(world)? {
            return Ok(Step::Propose(ops));
        }
        if self.intake.hold.knows_sender()
            && !self.intake.is_complete()
            && (!self.is_patient || !self.awaits_answers())
        {
            self.intake.reach(Position::default());
            return self.step(world);
        }
        let request = match self.owed.take() {
            Some((kind, nonce)) => Some(self.answer(kind, &nonce)),
            None => self
                .declined
                .take()
                .or_else(|| self.unasked.pop().map(|kind| self.subscription(kind))),
        };
        request.map_or(Ok(Step::Idle), |request| {
            codec::encode_request(&request).map(Step::Send)
        })
    }

    fn committed(&mut self) {
        self.intake.committed();
    }

    fn stop_waiting(&mut self) {
        self.is_patient = false;
    }

    fn set_sender_supported(&mut self, is_supported: bool) {
        self.is_sender_supported = is_supported;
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

    fn is_identified(&self) -> bool {
        self.is_identified
    }

    fn report(&self) -> Report {
        self.intake.report()
    }

    fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.intake.events)
    }
}
