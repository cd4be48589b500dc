//! Follows the answers of an application that listens: reads Envoy's counters, and runs the probes.

use super::{
    counters::InboundCounters,
    port::ApplicationPort,
    probe::{self, ProbeResult},
    verdict::PortVerdict,
};
use ikada_dp_common::admin::AdminAddress;
use ikada_model::mesh::WatchBehaviour;
use ikada_traffic::report::ApplicationState;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Envoy goes through all its counters for a reading, so the pause after one is this many times its
/// duration, within the two limits.
const PAUSE_FACTOR: u32 = 50;
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// All inbounds leave together, so a success on any port keeps them in service for this long.
const SUCCESS_TIME: Duration = Duration::from_secs(5);

struct WatchedPort {
    port: ApplicationPort,
    verdict: PortVerdict,
    /// At most one probe runs.
    probe: JoinSet<ProbeResult>,
    /// Its last errors were answers, and not closed connections.
    answers_with_errors: bool,
}

impl WatchedPort {
    fn update(&mut self, earlier: &InboundCounters, counters: &InboundCounters, now: Instant) {
        let address = self.port.address;
        let calls = counters.calls_since(earlier, &self.port);
        if calls.errors > 0 {
            self.answers_with_errors =
                2 * counters.closed_since(earlier, &self.port) < calls.errors;
        }
        if calls.has_success {
            self.probe = JoinSet::new();
        }
        let result = self.probe.try_join_next().and_then(Result::ok);
        if let Some(result) = result {
            tracing::debug!(%address, ?result, ?calls, "probed the application");
        }

        // Without a probe, the port never fails.
        if let Some(timeout) = self.verdict.update(calls, result, now)
            && self.probe.is_empty()
            && !self.port.has_http_probe
        {
            self.probe
                .spawn(probe::send(address, self.port.protocol, timeout));
        }
    }
}

pub struct AnswerWatch {
    ports: Vec<WatchedPort>,
    counters: InboundCounters,
    /// A reading has a task, so that a busy Envoy does not delay the watch of the listeners.
    reading: JoinSet<(anyhow::Result<InboundCounters>, Duration)>,
    next_reading: Instant,
}

impl AnswerWatch {
    pub fn new(ports: Vec<ApplicationPort>) -> AnswerWatch {
        let now = Instant::now();
        let is_only_port = ports.len() == 1;
        let watched = ports.into_iter().map(|port| WatchedPort {
            verdict: PortVerdict::new(port.protocol, is_only_port, now),
            probe: JoinSet::new(),
            answers_with_errors: false,
            port,
        });
        AnswerWatch {
            ports: watched.collect(),
            counters: InboundCounters::default(),
            reading: JoinSet::new(),
            next_reading: now,
        }
    }

    /// Evaluates a reading that has arrived, and starts the next one when it is due.
    pub fn advance(&mut self, admin: &AdminAddress, behaviour: WatchBehaviour) {
        let now = Instant::now();
        if let Some(Ok((reading, duration))) = self.reading.try_join_next() {
            self.next_reading += (duration * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
            match reading {
                Ok(counters) => {
                    for port in &mut self.ports {
                        port.verdict.behaviour = behaviour;
                        port.update(&self.counters, &counters, now);
                    }
                    self.counters = counters;
                }
                Err(error) => tracing::debug!(%error, "cannot read the counters of the inbounds"),
            }
        }

        if self.reading.is_empty() && now >= self.next_reading {
            self.next_reading = now;
            let admin = admin.clone();
            self.reading
                .spawn(async move { (InboundCounters::read(&admin).await, now.elapsed()) });
        }
    }

    pub fn forget_failures(&mut self) {
        for port in &mut self.ports {
            port.verdict.forget_failures();
            port.probe = JoinSet::new();
        }
    }

    /// It is `None` if a port is never probed, so that its hang would not be found.
    pub fn state(&self) -> Option<ApplicationState> {
        if !self.is_failing() {
            let is_watched = self.ports.iter().all(|it| !it.port.has_http_probe);
            return is_watched.then_some(ApplicationState::InService);
        }

        let port = self.ports.iter().find(|it| it.verdict.is_failing())?;
        Some(if port.verdict.is_hanging() {
            ApplicationState::Hangs
        } else if port.answers_with_errors {
            ApplicationState::Errors
        } else {
            ApplicationState::Closes
        })
    }

    pub fn is_failing(&self) -> bool {
        let verdicts = self.ports.iter().map(|port| &port.verdict);
        verdicts.clone().any(PortVerdict::is_failing)
            && verdicts
                .filter_map(PortVerdict::last_success)
                .all(|at| at.elapsed() >= SUCCESS_TIME)
    }
}
