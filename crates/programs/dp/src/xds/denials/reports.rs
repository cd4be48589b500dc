//! Closes the denied streams that one Envoy reports, and tells the relay if it may miss one.

use super::{
    ReportObserver,
    fifo::{EnvoyReport, ReportFifo},
};
use crate::{
    envoy::library::{CloseOrder, Closer},
    xds::RelayDriver,
};
use ikada_dp_common::logging::ThrottledWarning;
use ikada_dp_hold::protocol::{Connection, encode};
use ikada_listeners::{REPORT_INTERVAL, StreamReport};
use ikada_relay::{ListenerStart, RelayEvent, StreamDecisions, StreamFault, StreamVerdict};
use nix::sys::signal::{Signal, kill};
use std::{collections::HashMap, io, sync::Arc, time::Duration};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

/// The connections that are found within this time are closed together.
const GATHERING: Duration = Duration::from_millis(100);
/// A connection that does not fit into one list is reported again.
const MAX_CLOSED_AT_ONCE: usize = 100_000;
/// How often the FIFO is looked for, and a fault is passed on.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection that is reported this long after it was first found denied has not been closed.
const CLOSE_TIMEOUT: Duration = REPORT_INTERVAL.saturating_add(Duration::from_secs(3));

pub struct Reports {
    closer: Closer,
    fifo: ReportFifo,
    observer: ReportObserver,
    /// Reading the FIFO has failed.
    is_broken: bool,
    decisions: StreamDecisions,
    order: CloseOrder,
    /// When the order is carried out.
    due: Option<Instant>,
    /// When each connection was first and last reported as denied.
    denied: HashMap<Connection, [Instant; 2]>,
    /// The last one since the previous check.
    fault: Option<StreamFault>,
    warning: ThrottledWarning,
    drain_warning: ThrottledWarning,
}

impl Reports {
    /// Envoy would wait for a reader when it opens the FIFO, so this comes first.
    pub fn open(closer: Closer, observer: ReportObserver) -> io::Result<Reports> {
        Ok(Reports {
            fifo: ReportFifo::open(closer.reports())?,
            closer,
            observer,
            is_broken: false,
            decisions: StreamDecisions::default(),
            order: CloseOrder::default(),
            due: None,
            denied: HashMap::new(),
            fault: None,
            warning: ThrottledWarning::default(),
            drain_warning: ThrottledWarning::default(),
        })
    }

    /// Applies the permissions of the relay, until dropped.
    pub async fn run(mut self, driver: Arc<RelayDriver>) {
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let due = self.due;
            tokio::select! {
                read = self.fifo.next(), if !self.is_broken => match read {
                    Ok(Ok(report)) => self.on_report(&report, &driver),
                    Ok(Err(fault)) => self.fault = Some(fault),
                    Err(error) => {
                        self.is_broken = true;
                        self.warning.log(format_args!("cannot read Envoy's reports: {error}"));
                    }
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.close();
                }
                _ = checks.tick() => self.check(&driver),
            }
        }
    }

    fn on_report(&mut self, report: &EnvoyReport, driver: &RelayDriver) {
        (self.observer)(report);
        if let EnvoyReport::Open(stream) = report {
            self.judge(stream, driver);
        }
    }

    fn judge(&mut self, report: &StreamReport, driver: &RelayDriver) {
        driver.read(|relay| self.decisions.follow(relay));
        match self.decisions.judge(report) {
            StreamVerdict::Kept | StreamVerdict::Postponed => {}
            StreamVerdict::Draining => {
                self.drain_warning.log(format_args!(
                    "no denial reaches the open streams of the removed inbound {}, which end with \
                     its drain",
                    report.local
                ));
            }
            StreamVerdict::Denied if self.order.discarded.len() >= MAX_CLOSED_AT_ONCE => {}
            StreamVerdict::Denied => self.on_denied(report),
        }
    }

    fn on_denied(&mut self, report: &StreamReport) {
        tracing::debug!(peer = %report.peer, "an open stream is denied");
        let now = Instant::now();
        let downstream = [report.peer, report.local].map(encode);
        let [first, last] = self.denied.entry(downstream).or_insert([now; 2]);
        *last = now;
        if now > *first + CLOSE_TIMEOUT {
            self.fault = Some(StreamFault::NotClosed);
        }

        let upstream = report.upstream().map(|ends| ends.map(encode));
        self.order.discarded.insert(downstream);
        self.order.discarded.extend(upstream);
        self.order.reset.insert(downstream);
        // An HTTP connection to the application may serve another client. Envoy closes it if not.
        if !report.call.is_request() {
            self.order.reset.extend(upstream);
        }
        self.due.get_or_insert(now + GATHERING);
    }

    fn close(&mut self) {
        self.due = None;
        let order = std::mem::take(&mut self.order);
        let clients = order
            .reset
            .iter()
            .filter(|it| self.denied.contains_key(*it));
        let count = clients.count();
        tracing::info!(count, "closing denied connections");

        if let Err(error) = self.closer.close(&order) {
            self.fault = Some(StreamFault::NotClosed);
            let text = format_args!("cannot close denied connections: {error}");
            self.warning.log(text);
        }
    }

    fn check(&mut self, driver: &RelayDriver) {
        self.denied
            .retain(|_, [_, last]| last.elapsed() < CLOSE_TIMEOUT);

        if let Err(error) = self.restore_fifo(driver) {
            self.fault = Some(StreamFault::ReportsLost);
            self.warning.log(format_args!(
                "denied connections are no longer closed: cannot replace {}: {error}",
                self.closer.reports().display()
            ));
        }

        if let Some(fault) = self.fault.take() {
            let text = format_args!("no denial is confirmed while {fault}");
            self.warning.log(text);
            driver.handle(RelayEvent::StreamsUnchecked(fault));
        }
    }

    fn restore_fifo(&mut self, driver: &RelayDriver) -> io::Result<()> {
        let Some(envoy) = self.closer.envoy() else {
            return Ok(());
        };
        let is_intact = !self.is_broken && self.fifo.is_at_its_path();
        // The signal would end an Envoy that has only just started.
        if is_intact || !driver.is(|it| it.own().stage().start() > ListenerStart::NothingSent) {
            return Ok(());
        }

        self.fifo.replace()?;
        self.is_broken = false;
        tracing::warn!(
            path = %self.closer.reports().display(),
            "the FIFO for Envoy's reports was lost, so Envoy reopens its logs with a new one"
        );
        Ok(kill(envoy, Signal::SIGUSR1)?)
    }
}
