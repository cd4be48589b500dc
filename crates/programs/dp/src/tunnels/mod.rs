//! Runs the tunnel process of an ingress for as long as Envoy serves a plan for it, and uploads
//! what that reports.
//!
//! The `supervisor` starts the process, and gives it its orders. A reload or another Envoy ends the
//! supervisor but not the process, which goes on until that of the next supervisor has taken over
//! and its own connections have ended. `process` therefore keeps the ids of all.
//!
//! It may start and kill those processes, ask Envoy for the plan and its readiness, and remove the
//! `key` of another proxy. It reaches a node only through `control_plane`.

pub mod key;
mod process;
mod supervisor;

pub use process::{RunningTunnels, TunnelProcesses, carry};

use crate::{
    control_plane::{StreamForwarder, reports},
    host::workdir::WorkDir,
    services::readiness::{Readiness, ReadyState},
};
use ikada_dp_common::{dynamic::Source, tasks::TaskSet};
use ikada_dp_tunnel::{REPORT_INTERVAL, WorkerConfig};
use ikada_enroll::check_in::ProxyName;
use ikada_log::LogArgs;
use ikada_model::tunnel::{self, PLAN_PATH};
use process::TunnelLaunch;
use std::{num::NonZero, path::Path, sync::Arc};
use supervisor::TunnelSupervisor;
use tokio::sync::watch;

const HANDOVER_SOCKET: &str = "ikada-next-tunnels";

pub struct TunnelConfig<'a> {
    pub proxy: ProxyName,
    pub documents: Source,
    pub dir: &'a WorkDir,
    pub state_dir: &'a Path,
    /// With 0, there is one for each CPU.
    pub threads: u32,
    pub log: LogArgs,
}

/// The tunnels beside one Envoy. They must not start before that Envoy serves.
pub struct IngressTunnels {
    proxy: ProxyName,
    documents: Source,
    launch: TunnelLaunch,
    forwarder: Arc<StreamForwarder>,
    readiness: Arc<Readiness>,
    is_draining: watch::Sender<bool>,
}

impl IngressTunnels {
    pub fn new(
        config: TunnelConfig<'_>,
        forwarder: Arc<StreamForwarder>,
        readiness: Arc<Readiness>,
    ) -> IngressTunnels {
        let worker = WorkerConfig {
            tunnel_socket: config.dir.socket(tunnel::SOCKET),
            handover_socket: config.dir.socket(HANDOVER_SOCKET),
            key_file: config.state_dir.join(key::file_name(&config.proxy.name)),
            threads: match config.threads {
                0 => std::thread::available_parallelism().map_or(1, NonZero::get),
                given => given as usize,
            },
        };

        IngressTunnels {
            proxy: config.proxy,
            documents: config.documents,
            launch: TunnelLaunch {
                worker,
                log: config.log,
            },
            forwarder,
            readiness,
            is_draining: watch::Sender::new(false),
        }
    }

    /// `processes` has those that earlier supervisors have left.
    #[tracing::instrument(name = "tunnels", level = "debug", skip_all)]
    pub fn start(&self, processes: TunnelProcesses, tasks: &mut TaskSet) {
        key::remove_others(&self.launch.worker.key_file);

        let (sender, latest) = watch::channel(None);
        let forwarder = self.forwarder.clone();
        tasks.spawn(reports::upload(forwarder, self.proxy.clone(), latest));

        let supervisor = TunnelSupervisor {
            plans: self.documents.follow(PLAN_PATH, tasks),
            is_draining: self.is_draining.subscribe(),
            reports: sender,
            processes,
            report_interval: REPORT_INTERVAL,
        };
        let launch = self.launch.clone();
        let documents = self.documents.clone();
        let readiness = self.readiness.clone();
        tasks.spawn(supervisor.run(
            move || launch.command(),
            move || until_withdrawn(documents.clone(), readiness.clone()),
        ));
    }

    /// The ingress stops, so a closed one takes no more calls. Open connections go on.
    pub fn drain(&self) {
        self.is_draining.send_replace(true);
    }
}

/// Returns when the control plane has no plan for this ingress. An Envoy that starts, drains or has
/// crashed serves none either, so only the answer of one that is ready before and after counts.
async fn until_withdrawn(documents: Source, readiness: Arc<Readiness>) {
    let is_ready = || async { readiness.envoy_state().await == ReadyState::Ready };
    loop {
        documents.pause().await;
        if is_ready().await && documents.lacks(PLAN_PATH).await && is_ready().await {
            return;
        }
    }
}
