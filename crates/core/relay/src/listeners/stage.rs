//! Rewrites the listeners of one Envoy's delta stream. To the relay before it, the stage looks
//! like an Envoy that has Kuma's form.
//!
//! Invariants:
//! - Envoy has at most one unanswered update of listeners.
//! - A layout follows from the last one that Envoy has ACKed. Envoy may have applied a part of what
//!   it has rejected, so a repetition of that is sent with the same layout.
//! - The routes of an existing chain change only after Envoy has ACKed the listener. Its
//!   permissions also change after a NACK.
//! - An ACK is passed on when Envoy has also ACKed the routes. If it rejects those, it gets the
//!   listener in Kuma's form, and its answer to that counts.
//! - On a new stream, Envoy also claims a listener that still waits for its first routes. The
//!   relay must not take that one for loaded.
//! - A node takes a claimed version for an ACK, so an inbound with unconfirmed permissions is
//!   claimed with none.
//! - A listener keeps the control plane's version, so that a program without this stage can serve
//!   the same Envoy.

use super::{
    Blame, StagedRequest,
    build::{Build, SidecarReports},
    following::{Confirmations, Successor},
    routes::{Rejection, RouteServer},
};
use crate::wire::{
    Any, CLUSTER, LISTENER, ROUTES, Request, Resource, Response, Status, UNKNOWN_VERSION,
    WARMING_VERSION,
};
use bytes::Bytes;
use ikada_envoy::{OPA_CLUSTER, interception::ListenerInterception};
use ikada_listeners::{DrainReason, FILTER_CONFIG, Ids, Layout, RetiredChain, Support};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem::take,
};

/// One response ends the keep-alive connections of this many retired chains at once. That costs
/// Envoy memory, so the others wait until a sweep has found that they have connections.
const MAX_ENDED_AT_ONCE: usize = 32;
/// This many draining versions of a listener get new permissions.
const MAX_DRAINING: usize = 32;

/// One program passes them to the next across a reload, so fields may only be added.
#[derive(Clone, PartialEq, Message)]
pub struct SavedListeners {
    #[prost(btree_map = "string, message", tag = "1")]
    by_name: BTreeMap<String, Entry>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Entry {
    #[prost(message, optional, tag = "1")]
    pub accepted: Option<Form>,
    /// Envoy has not answered this, or has rejected its response.
    #[prost(message, optional, tag = "2")]
    pub sent: Option<Form>,
    /// No version of the listener has been ACKed together with its routes.
    #[prost(bool, tag = "3")]
    is_warming: bool,
    /// The earlier chains that may still get requests.
    #[prost(message, repeated, tag = "4")]
    pub draining: Vec<Layout>,
    /// Envoy has rejected a response with this listener, and has ACKed none since.
    #[prost(bool, tag = "5")]
    pub is_rejected: bool,
    /// The revision of its permissions, until their ACK is passed on.
    #[prost(uint64, optional, tag = "6")]
    pub unconfirmed: Option<u64>,
    /// The inbound whose permissions count in place of its own. A successor has given it, so it
    /// lasts until Envoy has accepted one that a node has sent since.
    #[prost(bytes = "bytes", optional, tag = "7")]
    pub followed: Option<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Form {
    #[prost(string, tag = "1")]
    version: String,
    /// Its source is empty if Envoy has got the listener without this stage.
    #[prost(message, required, tag = "2")]
    pub layout: Layout,
}

/// How far Envoy is with its first listeners. Its own statistics count one as accepted before it
/// has seen the routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListenerStart {
    NothingSent,
    Pending,
    Rejected,
    Accepted,
}

enum Purpose {
    /// It passes on the relay's response with this nonce.
    Forward(String),
    /// It has one listener in Kuma's form.
    Fallback,
    Sweep,
}

/// The update of listeners that Envoy has yet to answer.
struct Unanswered {
    nonce: String,
    purpose: Purpose,
    names: BTreeSet<String>,
    /// The revision of the permissions, if this update has changed them.
    revision: Option<u64>,
}

/// An answer to the relay that waits for the routes of these listeners.
pub(super) struct Pending {
    nonce: String,
    names: BTreeSet<String>,
    error: Option<Status>,
    blame: Blame,
    /// It also waits for the confirmation of the permissions with this revision.
    revision: Option<u64>,
}

impl Pending {
    /// Makes an ACK of new permissions a NACK of listeners that Envoy has applied.
    fn refuse_permissions(&mut self, message: &str) {
        if self.revision.is_some() && self.error.is_none() {
            self.blame = Blame::Named(BTreeSet::new());
            self.error = Some(Status {
                code: Status::APPLIED_BY_ENVOY,
                message: message.to_owned(),
            });
        }
    }
}

/// What ends with Envoy's stream.
#[derive(Default)]
pub(super) struct Stream {
    has_subscribed: bool,
    /// Envoy's `Node`, until a request has been passed on with it.
    node: Bytes,
    /// It is `None` until Envoy has sent its `Node`.
    build: Option<Build>,
    /// The relay's last response without its resources.
    template: Response,
    queue: VecDeque<Response>,
    unanswered: Option<Unanswered>,
    pub pending: Vec<Pending>,
    /// Envoy has rejected routes of these listeners.
    failed: BTreeSet<String>,
    /// The open connections by retirement, for the next sweep.
    connections: Option<BTreeMap<u64, u64>>,
}

impl Stream {
    /// Whether Envoy is connected, and has answered the last listeners.
    pub fn is_answered(&self) -> bool {
        self.has_subscribed && self.unanswered.is_none()
    }
}

pub struct ListenerStage {
    pub(super) entries: BTreeMap<String, Entry>,
    pub(super) routes: RouteServer,
    ids: Ids,
    pub(super) stream: Stream,
    pub(super) confirmations: Confirmations,
    pub(super) successor: Successor,
    /// It is `None` unless Envoy is a sidecar.
    reports: Option<SidecarReports>,
    /// Counts the changes of what Envoy has accepted.
    accepted_revision: u64,
    /// Counts the changes that have left something to sweep.
    revision: u64,
    start: ListenerStart,
}

impl ListenerStage {
    /// The `ids` must be new to Envoy, which an earlier program may have served.
    pub(crate) fn new(mut saved: SavedListeners, ids: Ids) -> ListenerStage {
        // No answer of this stage has the revision 0.
        for entry in saved.by_name.values_mut() {
            entry.unconfirmed = entry.unconfirmed.and(Some(0));
        }

        ListenerStage {
            entries: saved.by_name,
            routes: RouteServer::default(),
            ids,
            stream: Stream::default(),
            confirmations: Confirmations::default(),
            successor: Successor::default(),
            reports: None,
            accepted_revision: 0,
            revision: 0,
            start: ListenerStart::NothingSent,
        }
    }

    /// Says that Envoy is a sidecar.
    pub(crate) fn set_sidecar(&mut self, reports: SidecarReports) {
        self.reports = Some(reports);
    }

    pub(crate) fn save(&self) -> SavedListeners {
        SavedListeners {
            by_name: self.entries.clone(),
        }
    }

    pub(crate) fn save_inbounds(&self) -> SavedListeners {
        let mut saved = self.save();
        let is_inbound = |entry: &Entry| entry.newest().is_some_and(Layout::is_inbound);
        saved.by_name.retain(|_, entry| is_inbound(entry));
        saved
    }

    /// Whether Envoy has answered every update of listeners, and has their routes.
    pub fn is_idle(&self) -> bool {
        let stream = &self.stream;
        stream.queue.is_empty() && stream.unanswered.is_none() && stream.pending.is_empty()
    }

    /// The same, although the answers may still wait for their confirmation.
    pub(crate) fn has_applied_all(&self) -> bool {
        let stream = &self.stream;
        let has_routes = stream.pending.iter().all(|it| it.names.is_empty());
        stream.is_answered() && stream.queue.is_empty() && has_routes
    }

    pub(crate) fn on_envoy_closed(&mut self) {
        self.stream = Stream::default();
        self.routes = RouteServer::default();
    }

    /// Takes a request of Envoy, and returns those for the relay.
    pub(crate) fn on_request(&mut self, mut request: Request) -> Vec<StagedRequest> {
        if !request.node.is_empty() && self.stream.build.is_none() {
            self.stream.build = Some(Build::of(&request.node));
            self.stream.node = request.node.clone();
        }
        let is_passed_on = match &*request.type_url {
            LISTENER => self.on_listeners(&mut request),
            ROUTES | FILTER_CONFIG => {
                if let Some(Rejection { listener, error }) = self.routes.on_request(&mut request) {
                    tracing::debug!(listener, "Envoy has rejected routes: {}", error.message);
                    if !self.is_following(&listener) {
                        self.stream.failed.insert(listener);
                    }
                }
                !(request.subscribe.is_empty()
                    && request.unsubscribe.is_empty()
                    && request.nonce.is_empty())
            }
            _ => true,
        };
        let mut requests = Vec::new();
        if is_passed_on {
            request.node = take(&mut self.stream.node);
            requests.push(request.into());
        }
        self.answer(&mut requests);
        requests
    }

    /// Returns whether the request is the subscription.
    fn on_listeners(&mut self, request: &mut Request) -> bool {
        let nonce = take(&mut request.nonce);
        let error = request.error.take();
        if let Some(answered) = self.stream.unanswered.take_if(|it| it.nonce == nonce) {
            self.on_answer(answered, error);
        }
        let is_first = !std::mem::replace(&mut self.stream.has_subscribed, true);
        if is_first {
            self.resume(&mut request.initial_versions);
        }
        is_first
    }

    /// Keeps what fits the versions that Envoy claims. The relay repeats what lacks an ACK.
    fn resume(&mut self, claimed: &mut BTreeMap<String, String>) {
        let mut known = take(&mut self.entries);
        for (name, version) in claimed {
            // While an update is in doubt, Envoy may also have one that was sent before it.
            let fits = |entry: &Entry| {
                entry.sent.is_some() || entry.accepted.iter().any(|form| form.version == *version)
            };
            let entry = known.remove(name).filter(fits).unwrap_or_else(|| Entry {
                accepted: Some(Form {
                    version: version.clone(),
                    layout: Layout::default(),
                }),
                ..Entry::default()
            });
            if entry.is_warming {
                WARMING_VERSION.clone_into(version);
            } else if entry.sent.is_some() || entry.unconfirmed.is_some() {
                UNKNOWN_VERSION.clone_into(version);
            }
            self.entries.insert(name.clone(), entry);
            self.serve_routes(name);
        }
        // Envoy claims nothing of a response that it has rejected, but may serve a part of it.
        for (name, entry) in known {
            if entry.accepted.is_none() && entry.newest().is_some_and(Layout::is_inbound) {
                self.entries.insert(name.clone(), entry);
                self.serve_routes(&name);
            }
        }
        self.note_other_permissions();
        // The answer may have been lost with the stream, and the relay has nothing to repeat.
        let is_certain = |entry: &Entry| entry.sent.is_none() && !entry.is_warming;
        if self.start == ListenerStart::Pending
            && !self.entries.is_empty()
            && self.entries.values().all(is_certain)
        {
            self.start = ListenerStart::Accepted;
        }
        self.revision += 1;
        self.accepted_revision += 1;
    }

    fn on_accepted(&mut self, name: &str, is_sweep: bool) {
        let Some(entry) = self.entries.get_mut(name) else {
            return;
        };
        let Some(form) = entry.sent.take() else {
            return;
        };

        let is_draining = |it: &Layout| it.routes().iter().any(|it| self.routes.is_subscribed(it));
        entry.draining.retain(is_draining);
        let accepted = entry.accepted.iter();
        let drained = accepted.filter_map(|old| old.layout.drained_by(&form.layout));
        entry.draining.extend(drained);
        let surplus = entry.draining.len().saturating_sub(MAX_DRAINING);
        entry.draining.drain(..surplus);

        self.revision += u64::from(!is_sweep && form.layout.has_leftovers());
        entry.followed.take_if(|it| it == form.layout.source());
        entry.accepted = Some(form);
        self.accepted_revision += 1;
        entry.is_rejected = false;
        self.stream.failed.remove(name);
        self.serve_routes(name);
    }

    fn on_rejected(&mut self, name: &str) {
        if let Some(entry) = self.entries.get_mut(name)
            && entry.newest().is_some_and(Layout::is_inbound)
        {
            entry.is_rejected = true;
            self.serve_routes(name);
        }
    }

    fn on_answer(&mut self, answered: Unanswered, error: Option<Status>) {
        let Unanswered {
            purpose,
            names,
            revision,
            ..
        } = answered;
        for name in &names {
            match error {
                None => self.on_accepted(name, matches!(purpose, Purpose::Sweep)),
                Some(_) => self.on_rejected(name),
            }
        }

        match (purpose, error) {
            (Purpose::Forward(nonce), error) => {
                let names = names.into_iter().filter(|_| error.is_none()).collect();
                self.stream.pending.push(Pending {
                    nonce,
                    names,
                    error,
                    blame: Blame::InMessage,
                    revision,
                });
            }
            (Purpose::Fallback, Some(Status { code, message })) => {
                for pending in &mut self.stream.pending {
                    for name in pending.names.intersection(&names) {
                        let error = pending.error.get_or_insert_default();
                        error.code = code;
                        error.message += &format!("{name}: {message}\n");
                        pending.blame.add(name);
                    }
                }
            }
            _ => {}
        }
    }

    /// Whether nothing more will follow from the last layout of a listener that Envoy has ACKed.
    fn is_settled(&self, name: &str) -> bool {
        let falls_back = self.stream.unanswered.as_ref().is_some_and(|unanswered| {
            matches!(unanswered.purpose, Purpose::Fallback) && unanswered.names.contains(name)
        });
        !falls_back && !self.stream.failed.contains(name) && self.routes.is_answered(name)
    }

    pub(super) fn answer(&mut self, requests: &mut Vec<StagedRequest>) {
        for mut pending in take(&mut self.stream.pending) {
            while pending.names.first().is_some_and(|it| self.is_settled(it)) {
                if let Some(name) = pending.names.pop_first()
                    && let Some(entry) = self.entries.get_mut(&name)
                {
                    entry.is_warming = entry.accepted.is_none();
                    if entry.unconfirmed.is_some() && self.routes.keeps_earlier_routes(&name) {
                        pending.refuse_permissions(&format!(
                            "Envoy has rejected the routes of an earlier filter chain of {name}, \
                             which keeps its permissions until its connections end"
                        ));
                    }
                }
            }
            let confirmed = self.confirmations.confirmed;
            let is_confirmed = confirmed.is_none() || pending.revision <= confirmed;
            if !pending.names.is_empty() || !is_confirmed {
                self.stream.pending.push(pending);
                continue;
            }

            if let Some(message) = &self.confirmations.error {
                pending.refuse_permissions(message);
            }
            if pending.revision.is_some() && pending.error.is_none() {
                let entries = self.entries.values_mut();
                for entry in entries.filter(|it| it.unconfirmed == pending.revision) {
                    entry.unconfirmed = None;
                }
            }
            self.start = match &pending.error {
                Some(error) if error.code != Status::APPLIED_BY_ENVOY => {
                    self.start.max(ListenerStart::Rejected)
                }
                _ => ListenerStart::Accepted,
            };
            let request = Request {
                type_url: LISTENER.to_owned(),
                nonce: pending.nonce,
                error: pending.error,
                ..Request::default()
            };
            let blame = pending.blame;
            requests.push(StagedRequest { request, blame });
        }
    }

    /// Takes the responses of the relay, and returns all that Envoy can be sent now.
    pub(crate) fn forward(&mut self, mut responses: Vec<Response>) -> Vec<Response> {
        let listeners = responses.extract_if(.., |response| response.type_url == LISTENER);
        self.stream.queue.extend(listeners);

        // A draining chain still asks the evaluator, and would deny each request without it.
        for clusters in responses.iter_mut().filter(|it| it.type_url == CLUSTER) {
            clusters.removed.retain(|name| name != OPA_CLUSTER);
        }

        self.routes.send(&mut responses);
        while self.stream.is_answered() {
            if let Some(name) = self.stream.failed.pop_first() {
                self.fall_back(name, &mut responses);
            } else if let Some(name) = self.successor.removals.pop_first() {
                tracing::info!(name, "a denial drains a listener of the previous Envoy");
                self.successor.removed.insert(name.clone());
                self.serve_routes(&name);
                responses.push(Response {
                    removed: vec![name],
                    ..self.empty_response()
                });
            } else if let Some(response) = self.stream.queue.pop_front() {
                responses.push(self.rewrite(response));
            } else {
                responses.extend(self.sweep());
                break;
            }
        }
        responses
    }

    fn rewrite(&mut self, mut response: Response) -> Response {
        self.start = self.start.max(ListenerStart::Pending);
        let removed = take(&mut response.removed);
        removed.iter().for_each(|name| self.forget(name));
        let mut forms = BTreeMap::new();
        let mut drained: BTreeMap<DrainReason, Vec<String>> = BTreeMap::new();
        let mut may_end = 0..MAX_ENDED_AT_ONCE;
        let mut unconfirmed = Vec::new();
        for Resource {
            name,
            version,
            resource,
        } in take(&mut response.resources)
        {
            let source = resource.unwrap_or_default().value;
            let (mut layout, reason) = self.layout(&name, &version, source);
            let needs_confirmation = if layout.is_inbound() {
                self.needs_confirmation(&name, &layout)
            } else {
                self.begins_to_take_outside(&name, &layout)
            };
            if needs_confirmation {
                unconfirmed.push(name.clone());
            }
            layout.end_keep_alive(|_| may_end.next().is_some());
            if let Some(reason) = reason {
                drained.entry(reason).or_default().push(name.clone());
            }
            forms.insert(name, Form { version, layout });
        }
        for (reason, names) in drained {
            let first = names.first().map(String::as_str);
            tracing::info!(
                count = names.len(),
                first,
                %reason,
                "a change drains listeners"
            );
        }
        let purpose = Purpose::Forward(take(&mut response.nonce));
        self.stream.template = response;
        let response = self.send(forms, purpose);
        self.await_confirmation(unconfirmed);
        Response {
            removed,
            ..response
        }
    }

    /// Whether an inbound that Envoy is about to be sent has permissions that are not confirmed.
    fn needs_confirmation(&self, name: &str, layout: &Layout) -> bool {
        self.entries.get(name).is_none_or(|entry| {
            let has_other_guards = |known: &Layout| known.has_other_guards(layout.source());
            entry.may_lack_permissions() || entry.newest().is_none_or(has_other_guards)
        })
    }

    /// Whether a passthrough listener that Envoy is about to be sent no longer leaves the outside
    /// alone, and that is not confirmed. It counts as a change of permissions.
    fn begins_to_take_outside(&self, name: &str, layout: &Layout) -> bool {
        let leaves_alone = |it: &Layout| ListenerInterception::of(it.source()).leaves_outside_alone;
        self.entries.get(name).is_some_and(|entry| {
            let left_alone = entry.newest().is_some_and(leaves_alone);
            entry.unconfirmed.is_some() || (left_alone && !leaves_alone(layout))
        })
    }

    /// Makes the answer to the last update wait for the confirmation of these listeners.
    fn await_confirmation(&mut self, names: Vec<String>) {
        if names.is_empty() {
            return;
        }
        self.note_other_permissions();

        let revision = Some(self.permissions_revision());
        if let Some(unanswered) = &mut self.stream.unanswered {
            unanswered.revision = revision;
        }
        for name in names {
            self.entries.entry(name).or_default().unconfirmed = revision;
        }
    }

    fn layout(
        &mut self,
        name: &str,
        version: &str,
        source: Bytes,
    ) -> (Layout, Option<DrainReason>) {
        let entry = self.entries.get(name);
        let accepted = entry.and_then(|entry| entry.accepted.as_ref());
        let sent = entry.and_then(|entry| entry.sent.as_ref());
        let is_inherited = |form: &Form| form.version == version && form.layout.source().is_empty();
        let build = self.stream.build.unwrap_or_default();
        if build.lacks_extension || accepted.is_some_and(is_inherited) {
            return (Layout::unchanged(source), None);
        }

        let support = match &self.reports {
            Some(reports) => build.support(reports),
            None => Support::default(),
        };
        let ids = &mut self.ids;
        match (accepted, sent) {
            (_, Some(sent)) if *sent.layout.source() == source => (sent.layout.clone(), None),
            (Some(accepted), _) => accepted.layout.update(&source, &support, ids),
            // Envoy may serve what was sent, so the new routes need their trial.
            (None, Some(_)) => (Layout::default().update(&source, &support, ids).0, None),
            (None, None) => (Layout::first(&source, &support, ids), None),
        }
    }

    fn forget(&mut self, name: &str) {
        self.entries.remove(name);
        self.accepted_revision += 1;
        self.routes.require(name, Vec::new());
    }

    /// Sends a listener in Kuma's form. Envoy then accepts it, or reports it as rejected.
    fn fall_back(&mut self, name: String, responses: &mut Vec<Response>) {
        let Some(accepted) = self.entries.get(&name).and_then(|it| it.accepted.as_ref()) else {
            return;
        };
        let form = Form {
            version: accepted.version.clone(),
            layout: Layout::unchanged(accepted.layout.source().clone()),
        };
        if self.routes.has_chain_without_routes(&name) {
            // Its chains drain, and its permissions stay unconfirmed.
            let drained = accepted.layout.drained_by(&form.layout);
            let entry = self.entries.entry(name.clone()).or_default();
            entry.draining.extend(drained);
            entry.accepted = None;
            self.serve_routes(&name);
            responses.push(Response {
                removed: vec![name.clone()],
                ..self.empty_response()
            });
        }
        responses.push(self.send([(name, form)].into(), Purpose::Fallback));
    }

    fn sweep(&mut self) -> Option<Response> {
        let connections = self.stream.connections.take()?;
        let mut forms = BTreeMap::new();
        for (name, accepted) in self.sweepable().filter(|(name, _)| self.is_settled(name)) {
            let mut form = accepted.clone();
            let layout = &mut form.layout;
            layout.sweep(|retirement| connections.get(&retirement) == Some(&0));
            layout.end_keep_alive(|retirement| connections.contains_key(&retirement));
            if form != *accepted {
                forms.insert(name.clone(), form);
            }
        }
        (!forms.is_empty()).then(|| self.send(forms, Purpose::Sweep))
    }

    fn empty_response(&mut self) -> Response {
        Response {
            type_url: LISTENER.to_owned(),
            nonce: self.ids.take().to_string(),
            ..self.stream.template.clone()
        }
    }

    fn send(&mut self, forms: BTreeMap<String, Form>, purpose: Purpose) -> Response {
        let mut response = self.empty_response();
        self.stream.unanswered = Some(Unanswered {
            nonce: response.nonce.clone(),
            purpose,
            names: forms.keys().cloned().collect(),
            revision: None,
        });
        for (name, form) in forms {
            response.resources.push(Resource {
                name: name.clone(),
                version: form.version.clone(),
                resource: Some(Any {
                    type_url: LISTENER.to_owned(),
                    value: form.layout.listener(),
                }),
            });
            let entry = self.entries.entry(name.clone()).or_default();
            self.routes.offer(&name, entry.routes_of(&form.layout));
            entry.is_warming |= entry.accepted.is_none();
            // Envoy may have applied the update that this one replaces.
            if let Some(replaced) = &entry.sent
                && entry.draining.len() < MAX_DRAINING
            {
                let drained = replaced.layout.drained_by(&form.layout);
                entry.draining.extend(drained);
            }
            entry.sent = Some(form);
        }
        response
    }

    /// A sweep would undo an update that Envoy has not ACKed.
    fn sweepable(&self) -> impl Iterator<Item = (&String, &Form)> {
        self.entries.iter().filter_map(|(name, entry)| {
            let accepted = entry.accepted.as_ref().filter(|_| entry.sent.is_none())?;
            accepted.layout.has_leftovers().then_some((name, accepted))
        })
    }

    /// The retired chains whose successors serve.
    pub fn retired(&self) -> Vec<RetiredChain> {
        let settled = self.sweepable().filter(|(name, _)| self.is_settled(name));
        settled
            .flat_map(|(_, form)| form.layout.retired())
            .collect()
    }

    pub fn has_leftovers(&self) -> bool {
        let mut accepted = self.entries.values().flat_map(|entry| &entry.accepted);
        accepted.any(|form| form.layout.has_leftovers())
    }

    /// Orders a sweep. `connections` were counted after [`ListenerStage::retired`] had named their
    /// chains.
    pub(crate) fn on_counted(&mut self, connections: BTreeMap<u64, u64>) {
        self.stream.connections = Some(connections);
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// It changes whenever [`ListenerStage::observed_ports`] may have.
    pub fn accepted_revision(&self) -> u64 {
        self.accepted_revision
    }

    /// The ports whose callers in plain text Envoy reports.
    pub fn observed_ports(&self) -> BTreeSet<u16> {
        let forms = self.entries.values().flat_map(|entry| &entry.accepted);
        forms.filter_map(|it| it.layout.observed_port()).collect()
    }

    pub fn start(&self) -> ListenerStart {
        self.start
    }
}
