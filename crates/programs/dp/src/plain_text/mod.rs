//! Keeps the list of the callers that reach a sidecar's ports without mTLS, and reports it.
//!
//! Envoy reports them to the FIFO that `xds::denials` reads, and `bypasses` finds those that never
//! pass Envoy. The `ledger` lists them, and the `schedule` says when a change is worth a report.
//! The `file` keeps the list across restarts.
//!
//! It may read the relay and the kernel's list of sockets, and write one file. It reaches a node
//! only through `control_plane`.

mod bypasses;
mod file;
mod ledger;
mod ports;
mod schedule;

pub use ports::Redirection;

use crate::{
    control_plane::{StreamForwarder, reports::upload},
    xds::{PartContext, denials::EnvoyReport},
};
use file::LedgerFile;
use ikada_enroll::check_in::ProxyName;
use ikada_listeners::plain_text::EndedKind;
use ikada_model::{now, plain_text::PlainTextReport};
use ledger::{CallSighting, CallerId, CallerLedger, LedgerChange};
use parking_lot::Mutex;
use schedule::ReportSchedule;
use std::{collections::HashSet, net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until},
};

/// Beyond this many silent connections, some are counted twice.
const MAX_SILENT_PEERS: usize = 1024;

pub struct PlainTextConfig<'a> {
    pub proxy: ProxyName,
    pub state_dir: &'a Path,
    pub redirection: Redirection,
}

pub struct PlainTextCallers {
    state: Mutex<CallerState>,
    /// Signals that the next report is due earlier.
    rescheduled: Notify,
    file: LedgerFile,
}

struct CallerState {
    ledger: CallerLedger,
    schedule: ReportSchedule,
    /// The open connections that have been counted as rejected already.
    silent_peers: HashSet<SocketAddr>,
    /// Until Envoy has its listeners, the ledger has the ports of the last run.
    knows_ports: bool,
}

#[tracing::instrument(name = "plain_text", level = "debug", skip_all)]
pub fn start(
    config: PlainTextConfig<'_>,
    forwarder: Arc<StreamForwarder>,
    context: &mut PartContext<'_>,
) -> Arc<PlainTextCallers> {
    let file = LedgerFile::new(config.state_dir, config.proxy.clone());
    let callers = Arc::new(PlainTextCallers {
        state: Mutex::new(CallerState {
            ledger: CallerLedger::restore(file.read(), now()),
            schedule: ReportSchedule::new(Instant::now()),
            silent_peers: HashSet::new(),
            knows_ports: false,
        }),
        rescheduled: Notify::new(),
        file,
    });

    let PartContext { driver, tasks, .. } = context;
    let (reports, latest) = watch::channel(None);
    let follow = ports::follow(callers.clone(), driver.clone(), config.redirection);
    tasks.spawn(follow);
    tasks.spawn(callers.clone().publish(reports));
    tasks.spawn(upload(forwarder, config.proxy, latest));
    callers
}

fn age(millis: Option<u64>) -> Duration {
    Duration::from_millis(millis.unwrap_or_default())
}

impl CallerState {
    fn record(&mut self, report: &EnvoyReport) -> Option<LedgerChange> {
        let (peer, dialled, sighting) = match report {
            EnvoyReport::Open(open) if open.plain_chain.is_some() => {
                let sighting = CallSighting::Open(age(open.age_millis));
                (open.peer, open.dialled?, sighting)
            }
            EnvoyReport::Open(open) if open.is_silent() && self.note_silence(open.peer) => {
                (open.peer, open.dialled?, CallSighting::Rejected)
            }
            EnvoyReport::Open(_) => return None,
            EnvoyReport::Ended(end) => {
                let sighting = match end.ended {
                    EndedKind::Attempt if self.silent_peers.remove(&end.peer) => return None,
                    _ if end.is_rejected_caller() => CallSighting::Rejected,
                    EndedKind::Attempt => return None,
                    EndedKind::Call | EndedKind::Passthrough => {
                        CallSighting::Ended(age(end.age_millis))
                    }
                };
                (end.peer, end.dialled, sighting)
            }
        };

        let caller = CallerId::new(peer.ip(), dialled.port());
        let change = self.ledger.record(caller, sighting, now());
        if let CallSighting::Open(age) | CallSighting::Ended(age) = sighting {
            self.ledger.note_connection(caller, peer.port(), age, now());
        }
        change
    }

    /// Returns true the first time for each connection.
    fn note_silence(&mut self, peer: SocketAddr) -> bool {
        if self.silent_peers.len() >= MAX_SILENT_PEERS {
            self.silent_peers.clear();
        }
        self.silent_peers.insert(peer)
    }
}

impl PlainTextCallers {
    pub fn on_report(&self, report: &EnvoyReport) {
        self.update(|state| state.record(report));
    }

    fn update(&self, edit: impl FnOnce(&mut CallerState) -> Option<LedgerChange>) {
        let state = &mut *self.state.lock();
        if let Some(change) = edit(state)
            && state.schedule.note(change, Instant::now())
        {
            self.rescheduled.notify_one();
        }
    }

    /// Saves what has not been saved, before the program stops or is replaced.
    pub async fn save(&self) {
        let report = self.state.lock().ledger.report();
        self.file.write(report).await;
    }

    /// Passes on each report that is due, until dropped. Without callers it has no timer.
    async fn publish(self: Arc<Self>, reports: watch::Sender<Option<PlainTextReport>>) {
        loop {
            self.update(|state| state.ledger.expire(now()));

            let due = self.state.lock().schedule.take_due(Instant::now());
            if let Some(due) = due {
                if let Some(report) = self.current_report() {
                    reports.send_replace(Some(report));
                }
                if due.needs_saving {
                    self.save().await;
                }
            }

            let wake = self.next_wake();
            tokio::select! {
                () = self.rescheduled.notified() => {}
                () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
            }
        }
    }

    fn current_report(&self) -> Option<PlainTextReport> {
        let state = self.state.lock();
        state.knows_ports.then(|| state.ledger.report())
    }

    fn next_wake(&self) -> Option<Instant> {
        let state = self.state.lock();
        let expiry = state.ledger.until_next_expiry(now());
        let expiry = expiry.map(|wait| Instant::now() + wait);
        expiry.into_iter().chain(state.schedule.due()).min()
    }
}
