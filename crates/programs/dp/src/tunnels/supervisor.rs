//! Keeps one tunnel process running while there is a plan, and passes on its orders and reports.

use super::process::{TunnelProcess, TunnelProcesses};
use anyhow::{Context, bail, ensure};
use futures::future::OptionFuture;
use ikada_dp_common::dynamic::Latest;
use ikada_dp_tunnel::{WorkerEvent, WorkerOrder};
use ikada_model::{
    now,
    tunnel::{LinkState, MAX_DETAIL_BYTES, TunnelPlan, TunnelReport},
};
use ikada_net::backoff::Backoff;
use nix::unistd::Pid;
use std::{
    collections::BTreeSet, future::pending, io, process::Command, sync::Arc, time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::unix::pipe,
    sync::watch,
    time::{Instant, sleep},
};

const RESTART: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// A process that has run for this long is restarted without the delay of earlier failures.
const STABLE_TIME: Duration = Duration::from_secs(60);
/// A process that has closed its output may take this long to log why.
const EXIT_GRACE: Duration = Duration::from_secs(3);
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);
const MISSING_REPORTS_BEFORE_PROBLEM: u32 = 10;
/// By then, the other ingresses have reset all its calls.
const MISSING_REPORTS_BEFORE_RESTART: u32 = 30;
/// The largest report has less than half of this.
const MAX_EVENT_BYTES: u64 = 8 << 20;

pub struct TunnelSupervisor {
    pub plans: Latest<TunnelPlan>,
    pub is_draining: watch::Receiver<bool>,
    pub reports: watch::Sender<Option<TunnelReport>>,
    pub processes: TunnelProcesses,
    pub report_interval: Duration,
}

impl TunnelSupervisor {
    /// Runs until it is dropped. While there is no plan, `until_withdrawn` is asked whether that is
    /// for good. Without a plan and a process, it has no timer.
    pub async fn run<Withdrawal: Future<Output = ()>>(
        self,
        command: impl Fn() -> io::Result<Command>,
        until_withdrawn: impl Fn() -> Withdrawal,
    ) {
        loop {
            if self.processes.is_empty() {
                self.until_plan_is(Option::is_some).await;
            }

            tokio::select! {
                never = self.keep_running(&command) => match never {},
                () = self.until_plan_is_gone(&until_withdrawn) => {}
            }

            tracing::info!("the ingress needs no tunnels any more, so they are closed");
            self.processes.kill_all().await;
            self.reports.send_modify(|last| {
                *last = Some(TunnelReport {
                    key: last.take().unwrap_or_default().key,
                    ..TunnelReport::default()
                });
            });
        }
    }

    async fn until_plan_is(&self, is_awaited: fn(&Option<Arc<TunnelPlan>>) -> bool) {
        let has_ended = self.plans.clone().wait_for(is_awaited).await.is_err();
        if has_ended {
            pending::<()>().await;
        }
    }

    async fn until_plan_is_gone<Withdrawal: Future<Output = ()>>(
        &self,
        until_withdrawn: impl Fn() -> Withdrawal,
    ) {
        loop {
            self.until_plan_is(Option::is_none).await;
            tokio::select! {
                biased;
                () = self.until_plan_is(Option::is_some) => {}
                () = until_withdrawn() => return,
            }
        }
    }

    async fn keep_running(&self, command: impl Fn() -> io::Result<Command>) -> ! {
        let mut backoff = RESTART;
        loop {
            self.until_plan_is(Option::is_some).await;
            let start = Instant::now();
            let problem = match command().and_then(|it| self.processes.spawn(it)) {
                Ok(process) => self.serve(process).await,
                Err(error) => format!("the tunnel process cannot start: {error}"),
            };

            if start.elapsed() > STABLE_TIME {
                backoff.reset();
            }
            let delay = backoff.next_delay();
            tracing::error!(?delay, "{problem}; it is started again");
            self.report_problem(problem);
            self.kill_outdated().await;
            sleep(delay).await;
            self.processes.collect_earlier(None);
        }
    }

    /// Predecessors learn of plans only from a successor that runs. Without one, they may go on
    /// until the plan loses a key that they accept.
    async fn kill_outdated(&self) {
        let keys = self.plans.borrow().as_deref().map(planned_keys);
        let is_outdated = keys.is_some_and(|it| !self.processes.accept_only(&it));
        if is_outdated && !self.processes.is_empty() {
            tracing::warn!("the previous tunnel process accepts a revoked key, so it is killed");
            self.processes.kill_all().await;
        }
    }

    /// Returns why the process has ended.
    async fn serve(&self, process: TunnelProcess) -> String {
        let pid = process.pid;
        tracing::info!(%pid, "started the tunnel process");

        let outcome = tokio::select! {
            outcome = self.read_events(process.events) => outcome,
            never = self.write_orders(process.orders) => match never {},
            never = self.collect_predecessors(pid) => match never {},
        };

        let end = self.processes.end(pid, EXIT_GRACE).await;
        match outcome {
            Ok(()) => format!("the tunnel process has ended ({end})"),
            Err(error) => format!("the tunnel process has failed: {error:#}"),
        }
    }

    async fn collect_predecessors(&self, current: Pid) -> ! {
        while self.processes.ids().len() > 1 {
            sleep(COLLECT_INTERVAL).await;
            self.processes.collect_earlier(Some(current));
        }
        pending().await
    }

    /// Sends the latest plan and each later one. `Drain` comes first, so that a process that is
    /// restarted during a drain takes no call.
    async fn write_orders(&self, mut orders: pipe::Sender) -> ! {
        let mut plans = self.plans.clone();
        plans.mark_changed();
        let mut is_draining = self.is_draining.clone();
        let mut has_drained = false;

        loop {
            let drain =
                (!has_drained).then_some(async { is_draining.wait_for(|it| *it).await.is_ok() });
            let order = tokio::select! {
                biased;
                Some(true) = OptionFuture::from(drain) => {
                    has_drained = true;
                    Some(WorkerOrder::Drain)
                }
                Ok(()) = plans.changed() => {
                    plans.borrow_and_update().as_deref().cloned().map(WorkerOrder::Follow)
                }
                else => pending().await,
            };

            if let Some(WorkerOrder::Follow(plan)) = &order {
                self.processes.add_accepted_keys(planned_keys(plan));
            }

            // The end of the events shows a process that has gone.
            if let Some(order) = order
                && let Err(error) = write_order(&mut orders, &order).await
            {
                tracing::debug!(%error, "cannot send an order to the tunnel process");
            }
        }
    }

    /// Returns when the process has closed its output.
    async fn read_events(&self, events: pipe::Receiver) -> anyhow::Result<()> {
        let mut reader = BufReader::new(events);
        let mut has_started = false;
        loop {
            let mut line = Vec::new();
            let mut limited = (&mut reader).take(MAX_EVENT_BYTES);
            tokio::select! {
                biased;
                read = limited.read_until(b'\n', &mut line) => read?,
                () = self.until_silent_for_too_long() => {
                    if !has_started {
                        // It still waits for the listeners of a predecessor that hangs.
                        self.processes.kill_all().await;
                    }
                    bail!("it hangs");
                }
            };
            has_started = true;
            ensure!(limited.limit() > 0, "its report is too long");
            if !line.ends_with(b"\n") {
                return Ok(());
            }

            match serde_json::from_slice(&line).context("its report cannot be read")? {
                WorkerEvent::Report(report) => {
                    self.note_accepted_keys(&report);
                    self.publish(report);
                }
                WorkerEvent::TookOverFrom(pids) => {
                    tracing::debug!(?pids, "the tunnel process has taken over");
                }
            }
        }
    }

    /// Counts missing reports instead of time, so that a pause of the machine counts as only one.
    async fn until_silent_for_too_long(&self) {
        for missing in 1..=MISSING_REPORTS_BEFORE_RESTART {
            // A process reports only after its first plan.
            self.until_plan_is(Option::is_some).await;
            sleep(self.report_interval).await;
            if missing == MISSING_REPORTS_BEFORE_PROBLEM {
                self.report_problem("the tunnel process does not answer".to_owned());
            }
        }
    }

    /// A plan that is on its way adds to the keys that the process reports.
    fn note_accepted_keys(&self, report: &TunnelReport) {
        if let Some(plan) = self.plans.borrow().as_deref() {
            let mut keys = planned_keys(plan);
            keys.extend(report.links.iter().map(|link| link.key.clone()));
            self.processes.set_accepted_keys(keys);
        }
    }

    fn publish(&self, report: TunnelReport) {
        self.reports.send_if_modified(|last| {
            let is_new = last.as_ref() != Some(&report);
            *last = Some(report);
            is_new
        });
    }

    /// The key and the ports stay, because the next process has them again.
    fn report_problem(&self, mut problem: String) {
        let last = self.reports.borrow().clone();
        let mut report = last.unwrap_or_else(|| self.report_of_published_ports());

        for link in &mut report.links {
            if link.state != LinkState::Absent {
                link.state = LinkState::Absent;
                link.since = now();
                link.detail.clear();
            }
        }
        problem.truncate(problem.floor_char_boundary(MAX_DETAIL_BYTES));
        report.problem = Some(problem);
        self.publish(report);
    }

    /// It has no key, which only a tunnel process knows.
    fn report_of_published_ports(&self) -> TunnelReport {
        let plan = self.plans.borrow();
        let zones = plan.iter().flat_map(|plan| &plan.closed_zones);
        TunnelReport {
            ports: zones
                .filter_map(|(name, zone)| Some((name.clone(), zone.port?)))
                .collect(),
            ..TunnelReport::default()
        }
    }
}

/// The keys of the other ingresses.
fn planned_keys(plan: &TunnelPlan) -> BTreeSet<String> {
    let open = plan.open_ingresses.iter().map(|it| &it.key);
    let closed = plan.closed_zones.values().flat_map(|it| &it.keys);
    let withdrawn = plan.withdrawn.values().flatten();
    open.chain(closed).chain(withdrawn).cloned().collect()
}

async fn write_order(orders: &mut pipe::Sender, order: &WorkerOrder) -> io::Result<()> {
    let mut line = serde_json::to_vec(order)?;
    line.push(b'\n');
    orders.write_all(&line).await
}

#[cfg(test)]
mod tests;
