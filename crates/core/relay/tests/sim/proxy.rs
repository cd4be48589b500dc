//! Does what `ikada-dp` does around the relay: it carries messages, and starts one relay after
//! another for starts and reloads.

use crate::{
    disk::{DiskHealth, DiskModel},
    envoy::EnvoyModel,
    judge::{DenialJudge, Situation},
    node::NodeStream,
    policy::InboundPolicy,
};
use ikada_relay::{
    ConnectionClosing, DiskOutcome, EnvoyRole, FallbackSource, ListenerStart, NodeFeatures,
    RelayAction, RelayEvent, RelayStart, RelayTime, SavedConfiguration, SessionAction,
    SessionEvent, SidecarRelay,
    wire::{LISTENER, Request, Response, Status},
};
use prost::Message;
use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, SystemTime},
};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ProxyPhase {
    Serving,
    /// The own Envoy is new, and accepts no connections.
    Gated,
    BothAccept,
}

pub struct SimulatedProxy {
    pub relay: SidecarRelay,
    pub phase: ProxyPhase,
    pub envoys: BTreeMap<EnvoyRole, EnvoyModel>,
    pub streams: BTreeMap<EnvoyRole, NodeStream>,
    pub disk: DiskModel,
    pub judge: DenialJudge,
    /// The policies of each revision.
    pub history: Vec<Vec<InboundPolicy>>,
    /// The revision that the proxy tells a node.
    pub reported_revision: usize,
    pub fallback: Option<FallbackSource>,
    received_revision: usize,
    /// The Envoy that lingered when the present reload began.
    parked: Option<EnvoyModel>,
    epoch: u32,
    /// Counts the relays.
    relays: u64,
    elapsed: Duration,
    is_traced: bool,
}

fn time_at(elapsed: Duration) -> RelayTime {
    let wall = SystemTime::UNIX_EPOCH + elapsed;
    RelayTime { elapsed, wall }
}

fn kind_of(type_url: &str) -> &str {
    type_url.rsplit('.').next().unwrap()
}

struct ShownResponse<'a>(&'a Response);

impl fmt::Display for ShownResponse<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ShownResponse(it) = self;
        let versions = Vec::from_iter(it.resources.iter().map(|one| (&one.name, &one.version)));
        write!(f, "{} {} {versions:?}", kind_of(&it.type_url), it.nonce)?;
        it.removed.iter().try_for_each(|it| write!(f, " -{it}"))
    }
}

struct ShownRequest<'a>(&'a Request);

impl fmt::Display for ShownRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ShownRequest(it) = self;
        write!(f, "{} {}", kind_of(&it.type_url), it.nonce)?;
        it.subscribe.iter().try_for_each(|it| write!(f, " +{it}"))?;
        it.unsubscribe
            .iter()
            .try_for_each(|it| write!(f, " -{it}"))?;
        for (name, version) in &it.initial_versions {
            write!(f, " {name}={version}")?;
        }
        let mut error = it.error.iter();
        error.try_for_each(|it| write!(f, " NACK {}", it.message))
    }
}

impl SimulatedProxy {
    pub fn new(policies: Vec<InboundPolicy>, is_traced: bool) -> SimulatedProxy {
        let mut proxy = SimulatedProxy {
            relay: SidecarRelay::start(RelayStart::default(), time_at(Duration::ZERO)).0,
            phase: ProxyPhase::Serving,
            envoys: BTreeMap::new(),
            streams: BTreeMap::new(),
            disk: DiskModel::default(),
            judge: DenialJudge::of(&policies),
            history: vec![policies],
            reported_revision: 0,
            fallback: None,
            received_revision: 0,
            parked: None,
            epoch: 0,
            relays: 0,
            elapsed: Duration::ZERO,
            is_traced,
        };
        proxy.restart(None);
        proxy
    }

    pub fn trace(&self, line: fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{:>8.1?} {line}", self.elapsed);
        }
    }

    pub fn check(&self) {
        for (role, envoy) in &self.envoys {
            if *role != EnvoyRole::Own || self.phase != ProxyPhase::Gated {
                self.judge.check_envoy(*role, envoy);
            }
        }
        if let Some(parked) = &self.parked {
            self.judge.check_envoy(EnvoyRole::Lingering, parked);
        }
        self.judge.check_disk(&self.disk);
    }

    pub fn handle(&mut self, event: RelayEvent) {
        let actions = self.relay.handle(event, time_at(self.elapsed));
        self.carry_out(actions);
        let deadline = self.relay.next_deadline();
        assert!(
            deadline.is_none_or(|it| it > self.elapsed),
            "a deadline stays due"
        );
    }

    pub fn handle_for(&mut self, role: EnvoyRole, event: SessionEvent) {
        self.handle(RelayEvent::Session(role, event));
    }

    fn carry_out(&mut self, actions: Vec<RelayAction>) {
        for action in actions {
            match action {
                RelayAction::Disk(order) => self.disk.orders.push_back((self.relays, order)),
                RelayAction::Session(role, SessionAction::SendToEnvoy(response)) => {
                    self.envoy(role).inbox.push_back(response);
                }
                RelayAction::Session(role, SessionAction::SendToNode(request)) => {
                    self.send_to_node(role, request);
                }
                RelayAction::Session(role, SessionAction::ReopenNodeStream) => {
                    self.streams.remove(&role);
                }
                RelayAction::Session(..) => panic!("the relay uses a feature that is off"),
            }
        }
    }

    pub fn envoy(&mut self, role: EnvoyRole) -> &mut EnvoyModel {
        self.envoys.get_mut(&role).unwrap()
    }

    /// A request arrives at once, because an early ACK is the worst case.
    fn send_to_node(&mut self, role: EnvoyRole, request: Request) {
        self.trace(format_args!(
            "  node <- {role:?}: {}",
            ShownRequest(&request)
        ));
        let mut error = request.error.iter();
        let is_unconfirmed = error.any(|it| it.code == Status::APPLIED_BY_ENVOY);
        self.judge.note(Situation::UnconfirmedNack, is_unconfirmed);

        let stream = self.streams.get_mut(&role).unwrap();
        for (name, version) in stream.on_request(request) {
            let judge = &mut self.judge;
            if !judge.on_acknowledged(&name, &version, self.parked.as_mut()) {
                continue;
            }
            let lingers = self.envoys.contains_key(&EnvoyRole::Lingering);
            let drains = self.envoys.values().any(EnvoyModel::has_draining_chain);
            judge.note(
                Situation::AckDuringReload,
                self.phase != ProxyPhase::Serving,
            );
            judge.note(Situation::AckBesideLingeringEnvoy, lingers);
            judge.note(Situation::AckBesideDrainingChain, drains);
            judge.note(
                Situation::AckWithFullDisk,
                self.disk.health == DiskHealth::Full,
            );
        }
    }

    pub fn connect_envoy(&mut self, role: EnvoyRole) {
        self.envoy(role).connect();
        let reports = "reports".to_owned();
        let closing = ConnectionClosing::Library { reports };
        self.handle_for(role, SessionEvent::EnvoyConnected(closing));
    }

    pub fn disconnect_envoy(&mut self, role: EnvoyRole) {
        let is_unanswered = self
            .relay
            .session(role)
            .is_some_and(|it| !it.stage().is_idle());
        self.judge
            .note(Situation::StreamLostBeforeAnswer, is_unanswered);
        self.envoy(role).disconnect();
        self.streams.remove(&role);
        self.handle_for(role, SessionEvent::EnvoyClosed);
    }

    pub fn deliver_to_envoy(&mut self, role: EnvoyRole) {
        let response = self.envoy(role).inbox.pop_front().unwrap();
        self.trace(format_args!(
            "  {role:?} Envoy gets {}",
            ShownResponse(&response)
        ));
        let rejection = match &*response.type_url {
            LISTENER => Situation::RejectedListener,
            _ => Situation::RejectedRoutes,
        };
        let is_accepted = self.envoy(role).apply(response);
        self.judge.note(rejection, !is_accepted);
    }

    pub fn deliver_from_envoy(&mut self, role: EnvoyRole) {
        let request = self.envoy(role).outbox.pop_front().unwrap();
        self.trace(format_args!(
            "  {role:?} Envoy says {}",
            ShownRequest(&request)
        ));
        self.handle_for(role, SessionEvent::EnvoyRequest(request));
    }

    pub fn open_stream(&mut self, role: EnvoyRole, revision: usize, features: NodeFeatures) {
        self.trace(format_args!(
            "  a node with revision {revision} serves {role:?}"
        ));
        self.judge.note(
            Situation::NodeBehindLeader,
            revision + 1 < self.history.len(),
        );
        if revision < self.received_revision {
            let received = &self.history[self.received_revision];
            self.judge.on_older_node(&self.history[revision], received);
        }

        self.streams.insert(role, NodeStream::at(revision));
        self.handle_for(role, SessionEvent::NodeStreamOpened);
        self.handle_for(role, SessionEvent::NodeAccepted(features));
    }

    pub fn close_stream(&mut self, role: EnvoyRole) {
        self.streams.remove(&role);
        self.handle_for(role, SessionEvent::NodeStreamClosed);
    }

    /// The proxy asks for the node's revision after listeners, and may lose the node before that.
    pub fn deliver_from_node(&mut self, role: EnvoyRole, learns_revision: bool) {
        let stream = self.streams.get_mut(&role).unwrap();
        let (revision, response) = stream.outbox.pop_front().unwrap();
        self.trace(format_args!(
            "  node -> {role:?}: {}",
            ShownResponse(&response)
        ));
        if response.type_url == LISTENER {
            self.received_revision = self.received_revision.max(revision);
            if learns_revision {
                self.reported_revision = revision;
            }
            let is_for_predecessor =
                role == EnvoyRole::Predecessor && !response.resources.is_empty();
            self.judge
                .note(Situation::ListenersForPredecessor, is_for_predecessor);
        }
        self.handle_for(role, SessionEvent::NodeResponse(response));
    }

    pub fn finish_disk_order(&mut self) {
        let (relay, order) = self.disk.orders.pop_front().unwrap();
        let outcome = self.disk.carry_out(order);
        self.trace(format_args!("  disk: {outcome:?}"));
        let has_failed = matches!(outcome, DiskOutcome::RemovalFailed);
        self.judge.note(Situation::FailedRemoval, has_failed);
        if relay == self.relays {
            self.handle(RelayEvent::Disk(outcome));
        }
    }

    pub fn pass_to_deadline(&mut self) {
        if let Some(deadline) = self.relay.next_deadline() {
            self.elapsed = deadline;
            self.handle(RelayEvent::TimePassed);
        }
    }

    /// All streams end with the previous relay.
    fn start_relay(&mut self, saved: Option<SavedConfiguration>) {
        self.streams.clear();
        self.envoys.values_mut().for_each(EnvoyModel::disconnect);
        self.fallback = None;
        self.relays += 1;

        let saved = saved.map(|it| SavedConfiguration::decode(&it.encode_to_vec()[..]).unwrap());
        let start = RelayStart {
            epoch: self.epoch,
            is_sidecar: true,
            saved: saved.as_ref(),
            seed: self.relays,
            ..RelayStart::default()
        };
        let (relay, actions) = SidecarRelay::start(start, time_at(self.elapsed));
        self.relay = relay;
        self.carry_out(actions);
        self.handle(RelayEvent::DiskAttached);
    }

    /// All Envoys are gone, and a new one starts.
    pub fn restart(&mut self, saved: Option<SavedConfiguration>) {
        self.envoys = [(EnvoyRole::Own, EnvoyModel::default())].into();
        self.parked = None;
        self.epoch = 0;
        self.phase = ProxyPhase::Serving;
        self.start_relay(saved);
        self.handle(RelayEvent::SavingStarted);
    }

    pub fn lose_power(&mut self) {
        self.disk.orders.clear();
        self.restart(None);
        match self.disk.read() {
            Some(saved) => self.fallback = Some(FallbackSource::File(Box::new(saved))),
            None => self.reported_revision = 0,
        }
    }

    pub fn fall_back(&mut self) {
        let source = self.fallback.take().unwrap();
        let is_file = matches!(source, FallbackSource::File(_));
        let is_reached = is_file && self.relay.may_fall_back() && self.judge.has_promise();
        self.judge
            .note(Situation::StartFromFileAfterAck, is_reached);
        self.handle(RelayEvent::FallbackDue(source));
    }

    /// Whether the own Envoy serves each inbound, so that it can take over or be replaced.
    pub fn is_ready(&self) -> bool {
        let own = &self.envoys[&EnvoyRole::Own];
        self.relay.own().stage().start() != ListenerStart::Pending
            && self.history[0].iter().all(|it| own.has_listener(it.name))
    }

    /// The flush before this may time out, so it is left out.
    pub fn begin_reload(&mut self) {
        let saved = self.relay.save_for_reload();
        self.disk.orders.clear();
        self.parked = self.envoys.remove(&EnvoyRole::Lingering);
        let old = std::mem::take(self.envoy(EnvoyRole::Own));
        self.envoys.insert(EnvoyRole::Predecessor, old);
        self.epoch += 1;
        self.begin_attempt(saved);
    }

    /// A reload with an edited definition makes two attempts.
    pub fn begin_attempt(&mut self, saved: Option<SavedConfiguration>) {
        self.envoys.insert(EnvoyRole::Own, EnvoyModel::default());
        self.phase = ProxyPhase::Gated;
        self.start_relay(saved);
        self.fallback = Some(FallbackSource::Predecessor);
    }

    pub fn take_over(&mut self) {
        self.judge
            .note(Situation::TakeoverAfterAck, self.judge.has_promise());
        self.streams.remove(&EnvoyRole::Predecessor);
        self.parked = self.envoys.remove(&EnvoyRole::Predecessor);
        self.serve();
    }

    pub fn fail_reload(&mut self) {
        self.judge
            .note(Situation::FailedReloadAfterAck, self.judge.has_promise());
        let saved = self.relay.save_predecessor();
        let old = self.envoys.remove(&EnvoyRole::Predecessor).unwrap();
        self.envoys.insert(EnvoyRole::Own, old);
        self.epoch -= 1;
        self.start_relay(saved);
        self.serve();
    }

    /// Ends a reload, after which the parked Envoy lingers.
    fn serve(&mut self) {
        if let Some(mut lingering) = self.parked.take() {
            lingering.disconnect();
            lingering.is_replaced = true;
            self.envoys.insert(EnvoyRole::Lingering, lingering);
        }
        self.phase = ProxyPhase::Serving;
        self.handle(RelayEvent::SavingStarted);
        self.handle(RelayEvent::TookOver);
        if !self.envoys.contains_key(&EnvoyRole::Lingering) {
            self.handle(RelayEvent::LingeringExited);
        }
    }

    pub fn end_lingering(&mut self) {
        self.envoys.remove(&EnvoyRole::Lingering);
        self.handle(RelayEvent::LingeringExited);
    }
}
