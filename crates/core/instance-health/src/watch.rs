//! Derives the health of an instance from what its sidecar sees of the application's ports.
//!
//! All inbounds of a proxy have one health, so it is stopped or suspected only if all its ports
//! are. One broken port would otherwise keep the calls from the others, which then could not show
//! that they work.

use crate::{CallCounts, InstanceHealth, ProbeOutcome, suspicion::FailingCalls};
use std::time::{Duration, Instant};

/// How often the sidecar asks the kernel which ports listen.
pub const LISTENER_INTERVAL: Duration = Duration::from_millis(100);
/// How often it reads Envoy's counters.
pub const READING_INTERVAL: Duration = Duration::from_secs(2);

/// How the calls of a port are evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// Envoy sees its requests, as for HTTP and gRPC.
    Http,
    /// Envoy sees only its connections.
    Tcp,
    /// It has an HTTP `serviceProbe`, so it is never suspected.
    ProbedByOwner,
}

/// What is new about one port since the previous reading.
#[derive(Clone, Copy, Debug, Default)]
pub struct PortReading {
    /// The change of Envoy's counters.
    pub calls: CallCounts,
    /// The probe that has ended meanwhile.
    pub probe: Option<ProbeOutcome>,
}

struct WatchedPort {
    kind: PortKind,
    failing: Option<FailingCalls>,
}

/// The state of the watch of one application.
pub struct ApplicationWatch {
    ports: Vec<WatchedPort>,
    last_reading: Instant,
    are_all_closed: bool,
    /// The application has listened, or was called. A client may have an inbound only for its
    /// identity, and is not stopped for that.
    is_server: bool,
}

impl ApplicationWatch {
    /// Readings and probes name the ports by their position in `kinds`.
    pub fn new(kinds: impl IntoIterator<Item = PortKind>, now: Instant) -> ApplicationWatch {
        let ports = kinds.into_iter().map(|kind| WatchedPort {
            kind,
            failing: None,
        });
        ApplicationWatch {
            ports: ports.collect(),
            last_reading: now,
            are_all_closed: false,
            is_server: false,
        }
    }

    /// Takes whether all ports refuse connections now.
    pub fn observe_listeners(&mut self, are_all_closed: bool) {
        // An application that has restarted is not blamed for its predecessor.
        if self.are_all_closed {
            self.forget_failures();
        }
        self.are_all_closed = are_all_closed;
        self.is_server |= !are_all_closed;
    }

    /// Takes one reading of each port.
    pub fn observe_calls(&mut self, readings: &[PortReading], now: Instant) {
        let previous = std::mem::replace(&mut self.last_reading, now);
        self.is_server |= readings.iter().any(|it| it.calls.has_refusal);
        if readings.iter().any(|it| it.calls.has_success) {
            return self.forget_failures();
        }

        for (port, reading) in self.ports.iter_mut().zip(readings) {
            if reading.probe == Some(ProbeOutcome::Answered) {
                port.failing = None;
                continue;
            }
            if reading.calls != CallCounts::default() && port.kind != PortKind::ProbedByOwner {
                port.failing.get_or_insert(FailingCalls::new(previous));
            }
            if let Some(failing) = &mut port.failing {
                failing.add(port.kind, reading.calls, reading.probe, now);
            }
        }
    }

    /// Whether this port should have a running probe. The result of any other probe is outdated.
    pub fn needs_probe(&self, port: usize, now: Instant) -> bool {
        let failing = self.ports.get(port).and_then(|it| it.failing.as_ref());
        failing.is_some_and(|it| it.needs_probe(now))
    }

    /// It is never [`InstanceHealth::Drained`], which only the owner decides.
    pub fn health(&self, now: Instant) -> InstanceHealth {
        if self.are_all_closed && self.is_server {
            return InstanceHealth::Stopped;
        }

        let symptoms = self
            .ports
            .iter()
            .map(|it| it.failing.as_ref()?.symptom(now));
        let first = symptoms.reduce(|first, other| other.and(first)).flatten();
        first.map_or(InstanceHealth::Ready, InstanceHealth::Suspected)
    }

    fn forget_failures(&mut self) {
        for port in &mut self.ports {
            port.failing = None;
        }
    }
}

#[cfg(test)]
mod tests;
