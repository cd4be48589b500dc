//! Chooses by a seed which message arrives next, and which change or fault comes between them. At
//! the end all faults are repaired, and the proxy must catch up.

use crate::{
    disk::DiskHealth,
    judge::Situation,
    policy::{HTTP_INBOUND, InboundPolicy, PolicyFlaw, TCP_INBOUND},
    proxy::{ProxyPhase, SimulatedProxy},
};
use fastrand::Rng;
use ikada_relay::{EnvoyRole, NodeFeatures, SessionEvent};
use std::collections::BTreeSet;

const INCIDENTS: usize = 12;
/// More steps in a row than this mean that messages cause each other without end.
const MAX_STEPS: usize = 1000;
/// After the last fault, the proxy must catch up within this many retries and deadlines.
const MAX_ROUNDS: usize = 30;

/// What happens by itself, sooner or later.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RoutineStep {
    ConnectEnvoy(EnvoyRole),
    ToEnvoy(EnvoyRole),
    FromEnvoy(EnvoyRole),
    OpenStream(EnvoyRole),
    FromNode(EnvoyRole),
    Disk,
    FallBack,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Incident {
    Deny,
    ChangeSettings,
    BreakOrRepairPolicy,
    RejectOnce(EnvoyRole),
    Reload,
    OpenGate,
    TakeOver,
    FailReload,
    RepeatAttempt,
    LosePower,
    CrashEnvoy,
    EndLingering,
    DisconnectEnvoy(EnvoyRole),
    LoseNode(EnvoyRole),
    SetDisk(DiskHealth),
    /// It does not happen until another one is stalled.
    Stall(Option<RoutineStep>),
    PassTime,
    Sweep,
}

struct SeededRun {
    rng: Rng,
    proxy: SimulatedProxy,
    stalled: Option<RoutineStep>,
    has_faults: bool,
}

/// Panics if a promise is broken.
pub fn run(seed: u64, is_traced: bool) -> BTreeSet<Situation> {
    let mut rng = Rng::with_seed(seed);
    let names: &[&'static str] = match rng.u8(..8) {
        0 => &[HTTP_INBOUND, TCP_INBOUND],
        1..4 => &[TCP_INBOUND],
        _ => &[HTTP_INBOUND],
    };
    let policies = names.iter().map(|&name| InboundPolicy {
        name,
        ..InboundPolicy::default()
    });
    let mut run = SeededRun {
        rng,
        proxy: SimulatedProxy::new(policies.collect(), is_traced),
        stalled: None,
        has_faults: false,
    };
    run.take_steps(MAX_STEPS);

    run.has_faults = true;
    for _ in 0..INCIDENTS {
        let incident = run.choose_incident();
        run.cause(incident);
        let steps = [0, run.rng.usize(..6), run.rng.usize(..16), MAX_STEPS][run.rng.usize(..4)];
        run.take_steps(steps);
    }

    run.repair();
    run.catch_up();
    run.proxy.judge.reached
}

impl SeededRun {
    fn possible_steps(&self) -> Vec<RoutineStep> {
        let proxy = &self.proxy;
        let mut steps = Vec::new();
        let mut add = |step, is_possible: bool| {
            if is_possible && self.stalled != Some(step) {
                steps.push(step);
            }
        };
        for (&role, envoy) in &proxy.envoys {
            // The predecessor opens a stream only while its successor has none.
            let has_turn = role != EnvoyRole::Lingering
                && !proxy.streams.contains_key(&role)
                && !proxy.streams.contains_key(&EnvoyRole::Own);
            add(RoutineStep::ConnectEnvoy(role), !envoy.is_connected);
            add(RoutineStep::ToEnvoy(role), !envoy.inbox.is_empty());
            add(RoutineStep::FromEnvoy(role), !envoy.outbox.is_empty());
            add(
                RoutineStep::OpenStream(role),
                envoy.is_connected && has_turn,
            );
        }
        for (&role, stream) in &proxy.streams {
            add(RoutineStep::FromNode(role), !stream.outbox.is_empty());
        }
        let has_order = !proxy.disk.orders.is_empty();
        add(
            RoutineStep::Disk,
            has_order && proxy.disk.health != DiskHealth::Hanging,
        );
        add(
            RoutineStep::FallBack,
            proxy.fallback.is_some() && !proxy.relay.own().is_connected(),
        );
        steps
    }

    fn take_steps(&mut self, count: usize) {
        for _ in 0..count {
            for stream in self.proxy.streams.values_mut() {
                stream.push(&self.proxy.history[stream.revision]);
            }
            let steps = self.possible_steps();
            let Some(step) = self.rng.choice(steps) else {
                return;
            };
            self.take(step);
            self.proxy.check();
        }
        assert!(count < MAX_STEPS, "the messages do not end");
    }

    fn take(&mut self, step: RoutineStep) {
        match step {
            RoutineStep::ConnectEnvoy(role) => self.proxy.connect_envoy(role),
            RoutineStep::ToEnvoy(role) => self.proxy.deliver_to_envoy(role),
            RoutineStep::FromEnvoy(role) => self.proxy.deliver_from_envoy(role),
            RoutineStep::OpenStream(role) => self.open_stream(role),
            RoutineStep::FromNode(role) => {
                let learns_revision = self.rng.u8(..16) > 0;
                self.proxy.deliver_from_node(role, learns_revision);
            }
            RoutineStep::Disk => self.proxy.finish_disk_order(),
            RoutineStep::FallBack => {
                self.proxy.trace(format_args!("  no node answers in time"));
                self.proxy.fall_back();
            }
        }
    }

    /// A node rejects a proxy that reports a later revision, unless it runs Kuma.
    fn open_stream(&mut self, role: EnvoyRole) {
        let newest = self.proxy.history.len() - 1;
        let checks_revision = self.rng.u8(..12) > 0;
        let oldest = match (self.has_faults && self.rng.bool(), checks_revision) {
            (false, _) => newest,
            (true, true) => self.proxy.reported_revision,
            (true, false) => 0,
        };
        let features = NodeFeatures {
            knows_first_use: checks_revision || self.rng.bool(),
            knows_catalogue: checks_revision,
            knows_listed_addresses: false,
        };
        let revision = self.rng.usize(oldest..=newest);
        self.proxy.open_stream(role, revision, features);
    }

    fn choose_incident(&mut self) -> Incident {
        let proxy = &self.proxy;
        let role = *self.rng.choice(proxy.envoys.keys()).unwrap();
        let stalls = [
            None,
            Some(RoutineStep::ConnectEnvoy(role)),
            Some(RoutineStep::ToEnvoy(role)),
            Some(RoutineStep::OpenStream(EnvoyRole::Own)),
        ];
        let healths = [
            DiskHealth::Working,
            DiskHealth::Full,
            DiskHealth::ReadOnly,
            DiskHealth::ReadOnly,
            DiskHealth::Hanging,
        ];
        let is_serving = proxy.phase == ProxyPhase::Serving;
        let is_gated = proxy.phase == ProxyPhase::Gated;
        let is_complete = proxy.relay.own().state().is_complete();
        let weighted = [
            (Incident::Deny, 10, true),
            (Incident::ChangeSettings, 3, true),
            (Incident::BreakOrRepairPolicy, 2, true),
            (Incident::RejectOnce(role), 1, true),
            (
                Incident::Reload,
                8,
                is_serving && is_complete && proxy.is_ready(),
            ),
            (Incident::OpenGate, 12, is_gated && proxy.is_ready()),
            (
                Incident::TakeOver,
                20,
                proxy.phase == ProxyPhase::BothAccept,
            ),
            (Incident::FailReload, 5, !is_serving),
            (Incident::RepeatAttempt, 1, is_gated),
            (Incident::LosePower, 2, true),
            (Incident::CrashEnvoy, 1, is_serving && is_complete),
            (Incident::EndLingering, 1, role == EnvoyRole::Lingering),
            (
                Incident::DisconnectEnvoy(role),
                3,
                proxy.envoys[&role].is_connected,
            ),
            (
                Incident::LoseNode(role),
                2,
                proxy.streams.contains_key(&role),
            ),
            (
                Incident::SetDisk(self.rng.choice(healths).unwrap()),
                4,
                true,
            ),
            (Incident::Stall(self.rng.choice(stalls).unwrap()), 3, true),
            (Incident::PassTime, 5, true),
            (Incident::Sweep, 1, true),
        ];

        let mut lots = Vec::new();
        for (incident, weight, _) in weighted.into_iter().filter(|it| it.2) {
            lots.extend(std::iter::repeat_n(incident, weight));
        }
        self.rng.choice(lots).unwrap()
    }

    fn cause(&mut self, incident: Incident) {
        self.proxy.trace(format_args!("{incident:?}"));
        let proxy = &mut self.proxy;
        match incident {
            Incident::Deny | Incident::ChangeSettings | Incident::BreakOrRepairPolicy => {
                self.change_policy(incident);
            }
            Incident::RejectOnce(role) => proxy.envoy(role).rejects_next = true,
            Incident::Reload => proxy.begin_reload(),
            Incident::OpenGate => proxy.phase = ProxyPhase::BothAccept,
            Incident::TakeOver => proxy.take_over(),
            Incident::FailReload => proxy.fail_reload(),
            Incident::RepeatAttempt => proxy.begin_attempt(proxy.relay.save_predecessor()),
            Incident::LosePower => proxy.lose_power(),
            Incident::CrashEnvoy => proxy.restart(proxy.relay.save_for_restart()),
            Incident::EndLingering => proxy.end_lingering(),
            Incident::DisconnectEnvoy(role) => proxy.disconnect_envoy(role),
            Incident::LoseNode(role) => proxy.close_stream(role),
            Incident::SetDisk(health) => proxy.disk.health = health,
            Incident::Stall(step) => self.stalled = step,
            Incident::PassTime => {
                for _ in 0..self.rng.u8(1..5) {
                    proxy.pass_to_deadline();
                }
                self.retry();
            }
            Incident::Sweep => {
                let retired = proxy.relay.own().stage().retired();
                proxy.envoy(EnvoyRole::Own).end_old_connections();
                let counts = retired.iter().map(|it| (it.retirement, 0)).collect();
                proxy.handle_for(EnvoyRole::Own, SessionEvent::ConnectionsCounted(counts));
            }
        }
        self.proxy.check();
    }

    fn newest_policies(&self) -> Vec<InboundPolicy> {
        self.proxy.history.last().unwrap().clone()
    }

    fn change_policy(&mut self, incident: Incident) {
        let mut policies = self.newest_policies();
        let policy = self.rng.choice(&mut policies).unwrap();
        match incident {
            Incident::Deny => policy.denials += 1,
            Incident::ChangeSettings if self.rng.bool() => policy.has_long_timeout ^= true,
            Incident::ChangeSettings => policy.has_other_filter ^= true,
            _ if policy.flaw != PolicyFlaw::None => policy.flaw = PolicyFlaw::None,
            _ if policy.name == HTTP_INBOUND && self.rng.u8(..4) > 0 => {
                policy.flaw = PolicyFlaw::InvalidRoutes;
            }
            _ => policy.flaw = PolicyFlaw::InvalidListener,
        }
        self.proxy.history.push(policies);

        // A node may be cut off from the leader.
        let newest = self.proxy.history.len() - 1;
        for stream in self.proxy.streams.values_mut() {
            if self.rng.u8(..8) > 0 {
                stream.revision = newest;
                stream.is_held = false;
            }
        }
    }

    fn retry(&mut self) {
        for stream in self.proxy.streams.values_mut() {
            stream.is_held = false;
        }
    }

    fn repair(&mut self) {
        self.proxy.trace(format_args!("All faults end"));
        self.has_faults = false;
        self.stalled = None;
        self.proxy.disk.health = DiskHealth::Working;
        for envoy in self.proxy.envoys.values_mut() {
            envoy.rejects_next = false;
        }

        let mut policies = self.newest_policies();
        for policy in &mut policies {
            policy.flaw = PolicyFlaw::None;
        }
        self.proxy.history.push(policies);
        for stream in self.proxy.streams.values_mut() {
            stream.revision = self.proxy.history.len() - 1;
        }
        match self.proxy.phase {
            ProxyPhase::Serving => {}
            ProxyPhase::Gated => self.cause(Incident::FailReload),
            ProxyPhase::BothAccept => self.cause(Incident::TakeOver),
        }
    }

    /// Says what does not yet agree with the newest policies.
    fn lag(&self) -> Option<&'static str> {
        let proxy = &self.proxy;
        let policies = self.newest_policies();
        let own = &proxy.envoys[&EnvoyRole::Own];
        let allows_denied = |it: &InboundPolicy| {
            let mut envoys = proxy.envoys.values();
            envoys.any(|envoy| envoy.allowed(it.name) & it.denied() != 0)
        };

        if !proxy.streams[&EnvoyRole::Own].is_in_sync(&policies) {
            Some("the node lacks an ACK")
        } else if policies
            .iter()
            .any(|it| own.allowed_to_connect(it.name) != it.allowed())
        {
            Some("Envoy has other permissions")
        } else if policies.iter().any(allows_denied) {
            Some("an earlier chain or Envoy allows a denied client")
        } else if policies
            .iter()
            .any(|it| proxy.disk.allowed(it.name) != it.allowed())
        {
            Some("the saved configuration has other permissions")
        } else {
            None
        }
    }

    fn catch_up(&mut self) {
        for round in 0..MAX_ROUNDS {
            self.retry();
            self.take_steps(MAX_STEPS);
            if self.lag().is_none() {
                return;
            }
            self.proxy.pass_to_deadline();
            self.proxy.check();

            // A chain with invalid routes takes no permissions, so the NACKs last as long as it.
            let mut policies = self.proxy.history.iter().flatten();
            if round >= 4 && policies.any(|it| it.flaw == PolicyFlaw::InvalidRoutes) {
                self.cause(Incident::EndLingering);
                self.cause(Incident::Sweep);
            }
        }
        panic!(
            "long after the last fault, {}",
            self.lag().unwrap_or("time is up")
        );
    }
}
