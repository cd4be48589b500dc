//! One Envoy's delta ADS stream, and the stream to a node that serves it. Envoy's stream stays open
//! while the other is down.
//!
//! ```text
//! node ──► state ──► holding ──► modules ──► stage ──► Envoy
//! node ◄── state ◄────────────── modules ◄── stage ◄── Envoy
//! ```

use crate::{
    ConnectionClosing, EnvoyRole, FirewallList, HoldEvent, ListenerStage, ModulesOutcome,
    NodeFeatures, RelayAction, RelayState, SessionAction, SessionEvent, SessionWarning,
    events::Effects,
    features::without_feature,
    holding::ConnectionHolding,
    listeners::{SidecarReports, StagedRequest},
    modules::ModuleAckGate,
    state::{Output, WARMING_LIMIT},
    wire::{LISTENER, Request, Response, SECRET},
};
use ikada_first_use::{REPORT_TYPE, Report};
use ikada_listeners::DENIAL_FEATURE;
use std::time::SystemTime;

const CERTIFICATE_LOG_TARGET: &str = "ikada_dp::first_use::last_good";
const WARMING_LOG_TARGET: &str = "ikada_dp::first_use::warming";

/// What ends with a stream to a node.
#[derive(Default)]
struct NodeStream {
    /// It is `None` until the node has accepted the stream.
    features: Option<NodeFeatures>,
    has_responded: bool,
    /// The revision of the state for which a report was last made.
    reported_revision: Option<u64>,
    last_report: Option<Report>,
}

pub struct EnvoySession {
    role: EnvoyRole,
    pub(crate) state: RelayState,
    pub(crate) stage: ListenerStage,
    /// It is `None` if Envoy lacks the library that holds connections.
    holding: Option<ConnectionHolding>,
    /// It is `None` without an evaluator.
    modules: Option<ModuleAckGate>,
    /// These messages wait until the library's lists are written.
    unsent: Option<Output>,
    has_envoy: bool,
    /// Envoy is a sidecar that has not loaded the library, whatever its features say.
    lacks_library: bool,
    node: Option<NodeStream>,
    is_on_first_use: bool,
    asks_for_catalogue: bool,
    /// The last node that has sent configuration does not know services on first use.
    is_first_use_unknown: bool,
    sent_reports: u64,
}

pub(crate) fn drop_expired_certificates(state: &mut RelayState, now: SystemTime) {
    for secret in state.drop_expired_certificates(now) {
        tracing::error!(
            target: CERTIFICATE_LOG_TARGET,
            %secret,
            "a saved certificate has expired and is not used, so the connections that need it \
             fail until the control plane is back"
        );
    }
}

fn tick_warming(state: &mut RelayState) {
    for cluster in state.tick() {
        tracing::warn!(
            target: WARMING_LOG_TARGET,
            %cluster,
            "a cluster is not warm after {WARMING_LIMIT:?}, so calls no longer wait for it: check \
             its name server and its health check"
        );
    }
}

impl EnvoySession {
    pub(crate) fn new(
        role: EnvoyRole,
        state: RelayState,
        stage: ListenerStage,
        is_on_first_use: bool,
    ) -> EnvoySession {
        EnvoySession {
            role,
            state,
            stage,
            holding: None,
            modules: None,
            unsent: None,
            has_envoy: false,
            lacks_library: false,
            node: None,
            is_on_first_use,
            asks_for_catalogue: is_on_first_use,
            is_first_use_unknown: false,
            sent_reports: 0,
        }
    }

    pub fn role(&self) -> EnvoyRole {
        self.role
    }

    pub fn state(&self) -> &RelayState {
        &self.state
    }

    pub fn stage(&self) -> &ListenerStage {
        &self.stage
    }

    pub(crate) fn has_node_stream(&self) -> bool {
        self.node.is_some()
    }

    /// Whether a node has accepted the present stream.
    pub fn is_connected(&self) -> bool {
        self.node.iter().any(|node| node.features.is_some())
    }

    /// Whether the proxy has asked for services on first use.
    pub fn is_on_first_use(&self) -> bool {
        self.is_on_first_use
    }

    /// Whether the last node that has sent configuration does not know services on first use.
    pub fn is_first_use_unknown(&self) -> bool {
        self.is_first_use_unknown
    }

    /// Whether what is loaded may have changed since the last [`SessionEvent::ReportDue`].
    pub fn has_new_report(&self) -> bool {
        let is_new = |node: &NodeStream| node.reported_revision != Some(self.state.revision());
        self.is_on_first_use && self.state.can_report() && self.node.as_ref().is_some_and(is_new)
    }

    /// Counts the [`SessionEvent::ReportDue`] that had something to say.
    pub fn sent_reports(&self) -> u64 {
        self.sent_reports
    }

    /// Whether a firewall follows, and Envoy or its library can take each connection of its list.
    pub fn serves_firewall_list(&self) -> bool {
        self.unsent.is_none() && self.stage.has_applied_all() && self.state.has_firewall_list()
    }

    /// What the firewall is to redirect. It is `None` until that can be served.
    pub fn firewall_list(&self) -> Option<FirewallList> {
        self.serves_firewall_list()
            .then(|| self.state.firewall_list())?
    }

    pub(crate) fn handle(&mut self, event: SessionEvent, effects: &mut Effects) {
        match event {
            SessionEvent::EnvoyConnected(closing) => self.on_envoy_connected(closing),
            SessionEvent::EnvoyRequest(request) => self.on_envoy_request(request, effects),
            SessionEvent::EnvoyClosed => self.on_envoy_closed(effects),
            SessionEvent::NodeStreamOpened => {
                self.node = Some(NodeStream::default());
                self.state.on_upstream_opened(self.asks_for_catalogue);
                self.advance(effects);
            }
            SessionEvent::NodeAccepted(features) => self.on_node_accepted(features, effects),
            SessionEvent::NodeResponse(response) => self.on_node_response(response, effects),
            SessionEvent::NodeStreamClosed => self.close_node_stream(),
            SessionEvent::ProxyRejected => self.step(effects, RelayState::on_rejected),
            SessionEvent::OutageChanged(is_outage) => {
                self.step(effects, |state| state.set_outage(is_outage));
            }
            SessionEvent::CatalogueWanted(is_wanted) => {
                self.asks_for_catalogue = is_wanted;
                self.reopen_node_stream(effects);
            }
            SessionEvent::ReportDue => self.report(effects),
            SessionEvent::GenerationDue => self.advance(effects),
            SessionEvent::ClustersActive(clusters) => self.step(effects, |state| {
                for cluster in clusters {
                    state.on_cluster_active(&cluster.name, &cluster.version);
                }
            }),
            SessionEvent::WarmingTick => self.step(effects, tick_warming),
            SessionEvent::ConnectionsCounted(connections) => {
                self.step_stage(effects, |stage| stage.on_counted(connections));
            }
            SessionEvent::WithdrawnIdle(addresses) => {
                self.step(effects, |state| state.on_withdrawn_idle(&addresses));
            }
            SessionEvent::Hold(event) => self.on_hold_event(event, effects),
            SessionEvent::Firewall(event) => {
                self.step(effects, |state| state.on_firewall_event(event));
            }
            SessionEvent::EvaluatorStarted => {
                self.modules.get_or_insert_default();
            }
            SessionEvent::ModulesApplied(outcome) => self.on_modules_applied(outcome, effects),
        }
    }

    fn act(&self, action: SessionAction, effects: &mut Effects) {
        let action = RelayAction::Session(self.role, action);
        effects.actions.push(action);
    }

    /// Changes the state, and sends what follows from that.
    pub(crate) fn step(&mut self, effects: &mut Effects, change: impl FnOnce(&mut RelayState)) {
        change(&mut self.state);
        self.advance(effects);
    }

    /// Changes the stage, and sends what follows from that.
    pub(crate) fn step_stage(
        &mut self,
        effects: &mut Effects,
        change: impl FnOnce(&mut ListenerStage),
    ) {
        change(&mut self.stage);
        self.advance(effects);
    }

    /// Sends what can be sent now.
    fn advance(&mut self, effects: &mut Effects) {
        self.state.set_time(effects.now.wall);
        let output = self.state.poll();
        if let Some(warning) = self.state.take_generator_warning() {
            self.act(SessionAction::Warn(warning), effects);
        }

        let mut holding = self.holding.iter();
        if let Some(unsent) = &mut self.unsent {
            unsent.append(output);
        } else if holding.any(|it| it.has_outdated_lists(&self.state)) {
            self.unsent = Some(output);
            self.act(SessionAction::WriteHoldLists, effects);
        } else {
            self.send(output, effects);
        }
    }

    fn send(&mut self, mut output: Output, effects: &mut Effects) {
        if let Some(holding) = &self.holding {
            holding.edit(&mut output.to_envoy);
        }
        if let Some(modules) = &mut self.modules {
            modules.on_responses(&output.to_envoy);
        }

        let responses = self.stage.forward(output.to_envoy);
        if self.has_envoy {
            for response in responses {
                self.act(SessionAction::SendToEnvoy(response), effects);
            }
        }
        for request in output.to_control_plane {
            self.send_to_node(request, effects);
        }
    }

    fn send_to_node(&mut self, request: Request, effects: &mut Effects) {
        if let Some(unsent) = &mut self.unsent {
            unsent.to_control_plane.push(request);
        } else if self.node.is_some() {
            self.act(SessionAction::SendToNode(request), effects);
        }
    }

    fn on_hold_event(&mut self, event: HoldEvent, effects: &mut Effects) {
        if matches!(event, HoldEvent::ListsKept) {
            self.holding = Some(ConnectionHolding::new());
        }
        let Some(holding) = &mut self.holding else {
            return;
        };
        holding.on_event(event, &mut self.state);

        if !matches!(event, HoldEvent::ListsWritten | HoldEvent::ListsUnwritable) {
            return self.advance(effects);
        }
        let mut output = self.unsent.take().unwrap_or_default();
        // The lists are tried again at the next step, and not at once.
        if matches!(event, HoldEvent::ListsUnwritable) {
            output.append(self.state.poll());
        }
        self.send(output, effects);
    }

    fn on_envoy_connected(&mut self, closing: ConnectionClosing) {
        self.has_envoy = true;
        self.lacks_library = matches!(closing, ConnectionClosing::Drain { .. });
        match closing {
            ConnectionClosing::Unused => {}
            ConnectionClosing::Drain { reports } | ConnectionClosing::Library { reports } => {
                self.stage.set_sidecar(SidecarReports {
                    file: reports,
                    can_close: !self.lacks_library,
                });
            }
        }
    }

    fn on_envoy_request(&mut self, mut request: Request, effects: &mut Effects) {
        if self.lacks_library {
            request.node = without_feature(request.node, DENIAL_FEATURE);
        }

        // A saved certificate may expire before Envoy asks for it.
        if self.state.is_stale() && request.type_url == SECRET && !request.subscribe.is_empty() {
            drop_expired_certificates(&mut self.state, effects.now.wall);
        }

        let mut requests = self.stage.on_request(request);
        if self.role == EnvoyRole::Lingering {
            requests.clear();
        }
        self.pass_on(requests, effects);
    }

    fn on_envoy_closed(&mut self, effects: &mut Effects) {
        self.close_node_stream();
        self.has_envoy = false;
        if let Some(modules) = &mut self.modules {
            *modules = ModuleAckGate::default();
        }
        self.step(effects, RelayState::on_envoy_closed);
        self.stage.on_envoy_closed();
    }

    /// Gives the state the requests that have passed the stage.
    fn pass_on(&mut self, mut requests: Vec<StagedRequest>, effects: &mut Effects) {
        if let Some(modules) = &mut self.modules {
            modules.hold_back(&mut requests);
        }
        for request in requests {
            self.state.on_staged_request(request);
        }
        self.advance(effects);
        self.apply_next_modules(effects);
    }

    /// Passes on the ACKs that wait for the permissions of this revision.
    pub(crate) fn confirm_permissions(
        &mut self,
        revision: u64,
        error: Option<&str>,
        effects: &mut Effects,
    ) {
        let answers = self.stage.on_confirmed(revision, error);
        self.pass_on(answers, effects);
    }

    fn apply_next_modules(&mut self, effects: &mut Effects) {
        if let Some(held) = self.modules.as_mut().and_then(ModuleAckGate::begin_next) {
            let document = held.document();
            self.act(SessionAction::ApplyModules(document), effects);
        }
    }

    fn on_modules_applied(&mut self, outcome: ModulesOutcome, effects: &mut Effects) {
        let Some(held) = self.modules.as_mut().and_then(ModuleAckGate::finish) else {
            return;
        };
        let error = match outcome {
            ModulesOutcome::InForce => None,
            // After a NACK, no listener of a new Envoy would count as ACKed, although it can serve.
            ModulesOutcome::Failed { can_serve, .. } if can_serve && self.state.is_starting() => {
                None
            }
            ModulesOutcome::Failed { reason, .. } => Some(reason),
        };

        self.state.on_staged_request(held.into_answer(error));
        self.advance(effects);
        self.apply_next_modules(effects);
    }

    fn on_node_accepted(&mut self, features: NodeFeatures, effects: &mut Effects) {
        let Some(node) = &mut self.node else { return };
        node.features = Some(features);
        // It comes first, because the first listeners have to wait for the addresses.
        if features.knows_listed_addresses {
            let holds_connections = self.holding.is_some();
            self.step(effects, |state| state.on_listed_known(holds_connections));
        }
        if features.knows_first_use {
            self.step(effects, RelayState::on_feature_known);
        }
        if features.knows_catalogue {
            self.step(effects, RelayState::on_catalogue_known);
        }
    }

    fn on_node_response(&mut self, response: Response, effects: &mut Effects) {
        let Some(node) = &mut self.node else { return };
        if !std::mem::replace(&mut node.has_responded, true) {
            self.is_first_use_unknown = !node.features.unwrap_or_default().knows_first_use;
            if self.is_first_use_unknown && self.is_on_first_use {
                let warning = SessionWarning::FirstUseUnknown;
                self.act(SessionAction::Warn(warning), effects);
            }
        }

        if response.type_url == LISTENER {
            self.stage.on_node_listeners(&response.resources);
        }
        self.step(effects, |state| state.on_response(response));

        if let Some(error) = self.state.take_catalogue_error() {
            self.close_node_stream();
            self.act(SessionAction::AbortNodeStream(error), effects);
        }
    }

    fn close_node_stream(&mut self) {
        self.node = None;
        self.state.on_upstream_closed();
    }

    /// Replaces the stream to the node by one that claims what the relay has by then.
    pub(crate) fn reopen_node_stream(&mut self, effects: &mut Effects) {
        self.close_node_stream();
        self.act(SessionAction::ReopenNodeStream, effects);
    }

    /// Asks the node for the changes that wait for its next batch.
    pub(crate) fn ask_for_batch(&mut self, effects: &mut Effects) {
        if let Some(request) = self.state.ask_for_batch() {
            self.send_to_node(request, effects);
        }
    }

    /// Tells the node what is loaded, unless it knows that.
    fn report(&mut self, effects: &mut Effects) {
        if !self.has_new_report() {
            return;
        }
        let Some(node) = &mut self.node else { return };
        node.reported_revision = Some(self.state.revision());
        let report = Some(self.state.report());
        if report == node.last_report {
            return;
        }

        node.last_report.clone_from(&report);
        self.sent_reports += 1;
        let request = Request {
            type_url: REPORT_TYPE.to_owned(),
            report,
            ..Request::default()
        };
        self.send_to_node(request, effects);
    }
}
