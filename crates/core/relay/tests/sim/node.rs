//! A model of a node's side of one delta ADS stream.
//!
//! It awaits one response of listeners at a time. It believes that the proxy has a version only
//! after an ACK or a claim, and `--wait` succeeds on either.

use crate::policy::InboundPolicy;
use ikada_relay::wire::{CLUSTER, LISTENER, Request, Response};
use std::collections::{BTreeMap, VecDeque};

#[derive(Default)]
pub struct NodeStream {
    /// The revision of the policies that its node has.
    pub revision: usize,
    /// Each response has the revision that it was made from.
    pub outbox: VecDeque<(usize, Response)>,
    /// After a NACK it sends nothing until a retry or a change.
    pub is_held: bool,
    /// The versions by listener. It is `None` until the proxy has subscribed.
    known: Option<BTreeMap<String, String>>,
    awaited: Option<Response>,
    responses: u64,
}

impl NodeStream {
    pub fn at(revision: usize) -> NodeStream {
        NodeStream {
            revision,
            ..NodeStream::default()
        }
    }

    /// Returns the versions that a request acknowledges, by listener.
    pub fn on_request(&mut self, request: Request) -> BTreeMap<String, String> {
        if request.type_url == CLUSTER && request.nonce.is_empty() {
            let clusters = Response {
                type_url: CLUSTER.to_owned(),
                nonce: "clusters".to_owned(),
                ..Response::default()
            };
            self.outbox.push_back((self.revision, clusters));
        }
        if request.type_url != LISTENER {
            return BTreeMap::new();
        }
        let Some(known) = &mut self.known else {
            self.known = Some(request.initial_versions.clone());
            return request.initial_versions;
        };
        known.retain(|name, _| !request.subscribe.contains(name));

        let answered = self.awaited.take_if(|it| it.nonce == request.nonce);
        let mut acknowledged = BTreeMap::new();
        for one in answered.into_iter().flat_map(|it| it.resources) {
            if request.error.is_some() {
                known.remove(&one.name);
                self.is_held = true;
            } else {
                acknowledged.insert(one.name, one.version);
            }
        }
        known.extend(acknowledged.clone());
        acknowledged
    }

    pub fn is_in_sync(&self, policies: &[InboundPolicy]) -> bool {
        self.awaited.is_none() && policies.iter().all(|it| self.knows(it))
    }

    fn knows(&self, policy: &InboundPolicy) -> bool {
        let version = self.known.as_ref().and_then(|it| it.get(policy.name));
        version == Some(&policy.version())
    }

    /// Sends the listeners that the proxy lacks. The first response may be empty.
    pub fn push(&mut self, policies: &[InboundPolicy]) {
        if self.known.is_none() || self.awaited.is_some() || self.is_held {
            return;
        }
        let changed = policies.iter().filter(|it| !self.knows(it));
        let resources = Vec::from_iter(changed.map(|it| it.resource()));
        let is_gone = |name: &String, _: &mut String| policies.iter().all(|it| it.name != name);
        let gone = self
            .known
            .iter_mut()
            .flat_map(|it| it.extract_if(.., is_gone));
        let removed = Vec::from_iter(gone.map(|(name, _)| name));
        if resources.is_empty() && removed.is_empty() && self.responses > 0 {
            return;
        }

        self.responses += 1;
        let response = Response {
            type_url: LISTENER.to_owned(),
            nonce: self.responses.to_string(),
            resources,
            removed,
            ..Response::default()
        };
        self.awaited = Some(response.clone());
        self.outbox.push_back((self.revision, response));
    }
}
