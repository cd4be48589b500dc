//! Reads Envoy's counters for the watch, and runs the probes that it asks for.

use super::{counters::InboundCounters, port::ApplicationPort, probe};
use ikada_dp_common::admin::AdminAddress;
use ikada_instance_health::{
    ApplicationWatch, PROBE_TIMEOUT, PortReading, ProbeOutcome, READING_INTERVAL,
};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Envoy goes through all its counters for a reading. If that is slow, the interval grows to this
/// many times its duration, but at most doubles.
const PAUSE_FACTOR: u32 = 50;

pub struct CallReader<'a> {
    ports: &'a [ApplicationPort],
    admin: &'a AdminAddress,
    /// At most one probe runs for each port.
    probes: Vec<JoinSet<ProbeOutcome>>,
    counters: InboundCounters,
    /// A reading has a task, so that a busy Envoy does not delay the watch of the listeners.
    reading: JoinSet<(anyhow::Result<InboundCounters>, Duration)>,
    next_reading: Instant,
}

impl<'a> CallReader<'a> {
    pub fn new(ports: &'a [ApplicationPort], admin: &'a AdminAddress) -> CallReader<'a> {
        CallReader {
            ports,
            admin,
            probes: ports.iter().map(|_| JoinSet::new()).collect(),
            counters: InboundCounters::default(),
            reading: JoinSet::new(),
            next_reading: Instant::now(),
        }
    }

    /// Hands over a reading that has arrived, and starts the next one when it is due.
    pub fn advance(&mut self, watch: &mut ApplicationWatch) {
        let now = Instant::now();
        if let Some(Ok((reading, duration))) = self.reading.try_join_next() {
            self.next_reading +=
                (duration * PAUSE_FACTOR).clamp(READING_INTERVAL, 2 * READING_INTERVAL);
            match reading {
                Ok(counters) => {
                    watch.observe_calls(&self.readings(counters), now);
                    self.update_probes(watch, now);
                }
                Err(error) => tracing::debug!(
                    %error,
                    "cannot read the counters of the inbounds"
                ),
            }
        }

        if self.reading.is_empty() && now >= self.next_reading {
            self.next_reading = now;
            let admin = self.admin.clone();
            self.reading
                .spawn(async move { (InboundCounters::read(&admin).await, now.elapsed()) });
        }
    }

    fn readings(&mut self, counters: InboundCounters) -> Vec<PortReading> {
        let earlier = std::mem::replace(&mut self.counters, counters);
        let mut readings = Vec::new();
        for (port, running) in self.ports.iter().zip(&mut self.probes) {
            let calls = self.counters.calls_since(&earlier, port);
            let probe = running.try_join_next().and_then(Result::ok);
            if let Some(outcome) = probe {
                tracing::debug!(
                    address = %port.address,
                    ?outcome,
                    ?calls,
                    "probed the application"
                );
            }
            readings.push(PortReading { calls, probe });
        }
        readings
    }

    fn update_probes(&mut self, watch: &ApplicationWatch, now: Instant) {
        for (index, (port, running)) in self.ports.iter().zip(&mut self.probes).enumerate() {
            if !watch.needs_probe(index, now) {
                *running = JoinSet::new();
            } else if running.is_empty() {
                running.spawn(probe::send(port.address, port.protocol, PROBE_TIMEOUT));
            }
        }
    }
}
