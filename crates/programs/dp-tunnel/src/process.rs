//! Connects the worker to its process: the standard streams, signals, limits and the parent.

use crate::{
    WorkerConfig, WorkerEvent, WorkerOrder,
    context::{Context, Limits},
    identity::Identity,
    worker::Worker,
};
use anyhow::Context as _;
use ikada_net::proxy::Proxies;
use nix::{
    sys::resource::{Resource, getrlimit, setrlimit},
    unistd::{Pid, getppid},
};
use std::{
    io::{self, Write},
    thread,
    time::Duration,
};
use tokio::{
    runtime::{self, Runtime},
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

/// `PR_SET_PDEATHSIG` is no substitute for polling: it also fires when a parent with threads execs.
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const QUEUED_LINES: usize = 4;

pub(crate) fn run(config: WorkerConfig) -> anyhow::Result<()> {
    let parent = getppid();
    ikada_pki::install_provider()?;
    let limits = Limits::for_open_files(raise_open_files()?);
    let identity = Identity::load_or_create(&config.key_file)?;
    let context = Context::new(identity, limits, Proxies::of_process());

    let (order_sender, orders) = mpsc::channel(QUEUED_LINES);
    let (events, event_receiver) = mpsc::channel(QUEUED_LINES);
    thread::Builder::new().spawn(move || read_orders(&order_sender))?;
    thread::Builder::new().spawn(move || write_events(event_receiver))?;

    let runtime = build_runtime(config.threads).context("cannot start the threads")?;
    runtime.block_on(async {
        // A terminal sends these to the parent's whole group. Tokio's handlers are never removed.
        drop(signal(SignalKind::hangup())?);
        drop(signal(SignalKind::interrupt())?);

        let work = async {
            let worker = Worker::start(&config, context, events).await?;
            worker.run(orders).await;
            Ok(())
        };
        tokio::select! {
            result = work => result,
            () = wait_for_end_of(parent) => Ok(()),
        }
    })
}

/// Returns the limit that applies afterwards.
pub(crate) fn raise_open_files() -> anyhow::Result<usize> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let limit = setrlimit(Resource::RLIMIT_NOFILE, hard, hard).map_or(soft, |()| hard);
    Ok(usize::try_from(limit).unwrap_or(usize::MAX))
}

fn build_runtime(threads: usize) -> io::Result<Runtime> {
    if threads <= 1 {
        return runtime::Builder::new_current_thread().enable_all().build();
    }
    runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("ikada-tunnel")
        .enable_all()
        .build()
}

async fn wait_for_end_of(parent: Pid) {
    while getppid() == parent {
        tokio::time::sleep(PARENT_CHECK_INTERVAL).await;
    }
    tracing::debug!("the parent of the tunnel process has ended");
}

fn read_orders(orders: &mpsc::Sender<WorkerOrder>) {
    for line in io::stdin().lines().map_while(Result::ok) {
        match serde_json::from_str(&line) {
            Ok(order) => drop(orders.blocking_send(order)),
            Err(error) => tracing::warn!(%error, "the tunnel process cannot read an order"),
        }
    }
}

fn write_events(mut events: mpsc::Receiver<WorkerEvent>) {
    while let Some(event) = events.blocking_recv() {
        if let Ok(line) = serde_json::to_string(&event) {
            // Nobody reads after the parent has exec'ed itself.
            writeln!(io::stdout(), "{line}").ok();
        }
    }
}
