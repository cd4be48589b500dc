//! Follows plans, sends reports, and retires when a successor arrives.

use crate::{
    REPORT_INTERVAL, WorkerConfig, WorkerEvent, WorkerOrder,
    closed::ClosedSide,
    context::Context,
    handover::{self, Inheritance, Listeners, Visitor},
    listen::bind_private,
    open::OpenSide,
    ports::{CallHandler, Ports},
    report::ReportHistory,
};
use anyhow::Context as _;
use ikada_model::tunnel::{LinkState, TunnelPlan, TunnelReport};
use nix::{sys::signal::kill, unistd::Pid};
use std::{
    collections::BTreeSet,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::{
    net::{UnixListener, UnixStream},
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::DropGuard;

/// Both sides always exist, and the one that the plan has no use for is empty.
pub(crate) struct Worker {
    context: Arc<Context>,
    open: Arc<OpenSide>,
    closed: Arc<ClosedSide>,
    ports: Ports,
    plan: watch::Sender<Option<TunnelPlan>>,
    history: ReportHistory,
    events: mpsc::Sender<WorkerEvent>,
    handover_socket: PathBuf,
    handover_listener: Arc<UnixListener>,
    tunnel_listener: Arc<UnixListener>,
    predecessors: BTreeSet<i32>,
    stop: DropGuard,
}

impl Worker {
    /// Takes over from the process at the handover socket, or else opens the sockets.
    pub async fn start(
        config: &WorkerConfig,
        context: Arc<Context>,
        events: mpsc::Sender<WorkerEvent>,
    ) -> anyhow::Result<Worker> {
        let taken = handover::take_over(&config.handover_socket)
            .await
            .context("cannot take over from the previous tunnel process")?;
        let Some((inheritance, listeners)) = taken else {
            let tunnels = bind(&config.tunnel_socket)?;
            let handover = bind(&config.handover_socket)?;
            return Worker::new(config, context, events, handover, tunnels);
        };

        let handover = adopt(listeners.handover)?;
        let tunnels = adopt(listeners.tunnels)?;
        let mut worker = Worker::new(config, context, events, handover, tunnels)?;
        worker.inherit(inheritance, listeners.ports).await?;
        Ok(worker)
    }

    fn new(
        config: &WorkerConfig,
        context: Arc<Context>,
        events: mpsc::Sender<WorkerEvent>,
        handover_listener: UnixListener,
        tunnel_listener: UnixListener,
    ) -> anyhow::Result<Worker> {
        let open = OpenSide::new(context.clone())?;
        let closed = ClosedSide::new(context.clone());
        let plan = watch::Sender::new(None);
        let handler = call_handler(open.clone(), closed.clone(), plan.subscribe());
        Ok(Worker {
            ports: Ports::new(context.clone(), handler),
            stop: context.stopped.clone().drop_guard(),
            context,
            open,
            closed,
            plan,
            history: ReportHistory::default(),
            events,
            handover_socket: config.handover_socket.clone(),
            handover_listener: Arc::new(handover_listener),
            tunnel_listener: Arc::new(tunnel_listener),
            predecessors: BTreeSet::new(),
        })
    }

    async fn inherit(
        &mut self,
        inheritance: Inheritance,
        ports: Vec<OwnedFd>,
    ) -> anyhow::Result<()> {
        if let Some(plan) = inheritance.plan {
            self.follow_zones(plan);
        }
        self.ports.inherit(inheritance.ports, ports)?;
        self.history = ReportHistory::inherit(inheritance.report);
        self.predecessors.extend(&inheritance.processes);

        tracing::debug!(processes = ?inheritance.processes, "took over the tunnels");
        let event = WorkerEvent::TookOverFrom(inheritance.processes);
        self.events.send(event).await.ok();
        Ok(())
    }

    /// Returns when it has a successor and no connection left. Dropping it closes everything.
    pub async fn run(mut self, orders: mpsc::Receiver<WorkerOrder>) {
        self.serve_until_replaced(orders).await;

        tracing::debug!("a successor has taken over the tunnels");
        self.context.retired.cancel();
        self.context.tasks.close();
        let Worker {
            context,
            open,
            closed,
            handover_socket,
            stop: _stop,
            ..
        } = self;
        drop(self.ports);
        drop(self.handover_listener);
        drop(self.tunnel_listener);

        let plans = handover::follow_successors(handover_socket, |plan| {
            open.follow(&plan);
            closed.follow(&plan);
        });
        tokio::select! {
            () = context.tasks.wait() => {}
            () = plans => {}
        }
    }

    async fn serve_until_replaced(&mut self, mut orders: mpsc::Receiver<WorkerOrder>) {
        let (visitor_sender, mut visitors) = mpsc::channel(1);
        let accepting = handover::accept_visitors(
            self.context.clone(),
            self.handover_listener.clone(),
            visitor_sender,
            self.plan.subscribe(),
        );
        self.context.spawn(&self.context.retired, accepting);
        if self.plan.borrow().is_some() {
            self.accept_tunnels();
        }

        let mut ticks = interval(REPORT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_own_plan = false;
        loop {
            tokio::select! {
                Some(order) = orders.recv() => match order {
                    WorkerOrder::Follow(plan) => {
                        self.follow(plan);
                        has_own_plan = true;
                    }
                    WorkerOrder::Drain => self.closed.drain(),
                },
                Some(visitor) = visitors.recv() => match visitor {
                    Visitor::Successor(stream) => {
                        if self.hand_over(stream).await {
                            return;
                        }
                    }
                    Visitor::Predecessor { pid } => drop(self.predecessors.insert(pid)),
                },
                _ = ticks.tick(), if has_own_plan => {
                    self.forget_ended_predecessors();
                    self.check_ports();
                    self.update_ports();
                    self.report();
                }
            }
        }
    }

    /// Tunnels wait in the backlog until there is a plan, which would otherwise reject their keys.
    fn accept_tunnels(&self) {
        let accepting = self
            .open
            .clone()
            .accept_tunnels(self.tunnel_listener.clone());
        self.context.spawn(&self.context.retired, accepting);
    }

    fn follow(&mut self, plan: TunnelPlan) {
        let is_first = self.plan.borrow().is_none();
        self.follow_zones(plan);
        self.update_ports();
        if is_first {
            self.accept_tunnels();
        }
    }

    fn follow_zones(&self, plan: TunnelPlan) {
        self.open.follow(&plan);
        self.closed.follow(&plan);
        self.plan.send_replace(Some(plan));
    }

    fn check_ports(&mut self) {
        let may_relay = self.closed.may_relay();
        self.ports
            .check(|zone| may_relay || self.open.expects_tunnels(zone));
    }

    fn update_ports(&mut self) {
        if let Some(plan) = &*self.plan.borrow() {
            self.ports.follow(plan);
        }
    }

    fn report(&mut self) {
        let dialled = self.closed.links();
        let can_relay = dialled.iter().any(|link| link.state == LinkState::Up);
        let report = TunnelReport {
            key: self.context.identity.key.clone(),
            ports: self
                .ports
                .report(|zone| can_relay || self.open.has_had_tunnel(zone)),
            links: [dialled, self.open.links()].concat(),
            problem: self.ports.problem(),
        };
        self.history.update(report);

        let event = WorkerEvent::Report(self.history.last().clone());
        self.events.try_send(event).ok();
    }

    /// The id of a process that has ended could soon be another's.
    fn forget_ended_predecessors(&mut self) {
        self.predecessors
            .retain(|pid| *pid > 0 && kill(Pid::from_raw(*pid), None).is_ok());
    }

    /// Returns true if the successor has taken over.
    async fn hand_over(&mut self, successor: UnixStream) -> bool {
        self.forget_ended_predecessors();
        let mut processes = self.predecessors.clone();
        processes.insert(Pid::this().as_raw());
        let inheritance = Inheritance {
            processes: processes.into_iter().collect(),
            plan: self.plan.borrow().clone(),
            report: self.history.last().clone(),
            ports: self.ports.state(),
        };
        let listeners = Listeners {
            handover: self.handover_listener.as_fd(),
            tunnels: self.tunnel_listener.as_fd(),
            ports: self.ports.listeners().collect(),
        };

        handover::hand_over(successor, &inheritance, listeners)
            .await
            .inspect_err(|error| tracing::warn!(%error, "a new tunnel process has not taken over"))
            .is_ok()
    }
}

fn call_handler(
    open: Arc<OpenSide>,
    closed: Arc<ClosedSide>,
    plan: watch::Receiver<Option<TunnelPlan>>,
) -> CallHandler {
    Arc::new(move |zone, client| {
        let is_closed = plan.borrow().as_ref().is_some_and(|plan| plan.is_closed);
        if is_closed {
            closed.start_relayed_call(zone, client);
        } else {
            open.start_call(zone, client);
        }
    })
}

fn bind(socket: &Path) -> anyhow::Result<UnixListener> {
    bind_private(socket).with_context(|| format!("cannot listen at {}", socket.display()))
}

fn adopt(listener: OwnedFd) -> std::io::Result<UnixListener> {
    UnixListener::from_std(listener.into())
}
