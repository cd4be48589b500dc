//! The mesh around the nodes: real sidecars and ingresses, applications, clients, permissions that
//! change, and a load balancer. All but the proxies are tasks of the runner.

mod application;
mod balancer;
mod client;
pub mod layout;
mod permissions;
mod proxy;
pub mod timeouts;

use crate::{
    bed::machine,
    cluster::{Cluster, READY},
    facts::{MeshEvent, MeshLayout},
    options::MeshOptions,
    tools::{OperatorTools, ToolOptions},
    topology::DIAGNOSTICS_PORT,
};
use anyhow::Result;
use balancer::LoadBalancer;
use client::FlowClient;
use ikada_harness::{WAIT_LIMIT, Wait};
use layout::{AccessSchedule, CallFlow};
use permissions::PermissionRounds;
use proxy::{ProxyInstaller, ProxyProcess};
use std::{path::Path, sync::Arc};
use tokio::{runtime::Handle, task::JoinSet};

/// A mesh with traffic.
pub struct RunningMesh {
    pub(crate) balancer: LoadBalancer,
    pub(crate) tools: OperatorTools,
    proxies: Vec<ProxyProcess>,
    pub(crate) rounds: Arc<PermissionRounds>,
    /// They end when the run stops.
    clients: JoinSet<()>,
    _applications: JoinSet<()>,
}

impl RunningMesh {
    /// Adds the proxies to installed clusters. Returns when the allowed calls work, the operator's
    /// tools report a healthy mesh, and the clients have begun.
    pub fn start(cluster: &mut Cluster, options: &MeshOptions, dir: &Path) -> Result<RunningMesh> {
        let shared = cluster.shared.clone();
        let runtime = cluster.runtime.clone();
        let topology = &shared.topology;
        let flows = layout::flows(topology);
        for flow in flows
            .iter()
            .filter(|flow| flow.access != AccessSchedule::Never)
        {
            let ask = permissions::put(flow, 0);
            cluster.until(topology.main.hosts.start, READY, &ask, |a| {
                a.status.is_success()
            })?;
        }

        let zone = topology.mesh_zones()[0].clone();
        let mut balancer = LoadBalancer::new(cluster.net.switch.clone(), zone, runtime.clone());
        balancer.start()?;
        let applications = start_applications(cluster)?;
        let proxies = start_proxies(cluster, options, dir)?;

        let allowed: Vec<&CallFlow> = flows.iter().filter(|flow| flow.access.allows(0)).collect();
        for flow in &allowed {
            let caller = caller(cluster, flow)?;
            let wait = Wait::new(&format!("the first call {}", flow.path()), WAIT_LIMIT);
            while let Err(error) = runtime.block_on(caller.call("hello")) {
                wait.retry_blocking(&format!("{error:#}"))?;
            }
        }
        let tools = start_tools(cluster, options, dir)?;
        let allowed = allowed.into_iter().map(CallFlow::path).collect();
        shared
            .recorder
            .note(MeshEvent::Start(MeshLayout::new(topology, allowed)));

        let rounds = Arc::new(PermissionRounds::default());
        let mut clients = JoinSet::new();
        for flow in &flows {
            clients.spawn_on(
                caller(cluster, flow)?.keep_calling(rounds.clone()),
                &runtime,
            );
            if flow.access == AccessSchedule::Always {
                clients.spawn_on(caller(cluster, flow)?.keep_connected(), &runtime);
            }
        }
        clients.spawn_on(rounds.clone().keep_writing(shared.clone()), &runtime);

        Ok(RunningMesh {
            balancer,
            tools,
            proxies,
            rounds,
            clients,
            _applications: applications,
        })
    }

    /// Waits for the clients of a run that has stopped, and kills the proxies. Returns their exits
    /// and panics until then.
    pub fn stop(self, runtime: &Handle) -> Vec<String> {
        drop(self.tools);
        runtime.block_on(self.clients.join_all());
        self.proxies
            .iter()
            .flat_map(ProxyProcess::failures)
            .collect()
    }
}

fn caller(cluster: &Cluster, flow: &CallFlow) -> Result<FlowClient> {
    let network = cluster.net.host(flow.client.host)?.clone();
    Ok(FlowClient::new(cluster.shared.clone(), network, *flow))
}

fn start_applications(cluster: &Cluster) -> Result<JoinSet<()>> {
    let _context = cluster.runtime.enter();
    let mut tasks = JoinSet::new();
    for service in layout::services(&cluster.shared.topology) {
        let listener = cluster.net.host(service.host)?.listen(layout::PORT)?;
        tasks.spawn(application::serve(
            cluster.shared.clone(),
            service,
            listener,
        ));
    }
    Ok(tasks)
}

fn start_proxies(
    cluster: &Cluster,
    options: &MeshOptions,
    dir: &Path,
) -> Result<Vec<ProxyProcess>> {
    let topology = &cluster.shared.topology;
    let mut proxies = Vec::new();
    for (zone, host) in topology.zones.iter().zip(layout::ingress_hosts(topology)) {
        proxies.push(ProxyInstaller { options, dir, zone }.ingress(host)?);
    }
    for service in layout::services(topology) {
        let zone = &topology.mesh_zones()[service.zone];
        proxies.push(ProxyInstaller { options, dir, zone }.sidecar(&service)?);
    }
    Ok(proxies)
}

fn start_tools(cluster: &Cluster, options: &MeshOptions, dir: &Path) -> Result<OperatorTools> {
    let ikadactl = options.ikadactl.clone();
    let shared = cluster.shared.clone();
    let options = ToolOptions {
        ikadactl: Box::new(move |host, args| {
            let mut command = machine::command(host, &ikadactl);
            command.args(args);
            command.into()
        }),
        prometheus: Some(options.prometheus.clone()),
        metrics_port: DIAGNOSTICS_PORT,
        dir: dir.to_owned(),

        probe: Box::new(move |host| shared.probe(host)),
    };
    OperatorTools::start(&cluster.shared, &cluster.runtime, options)
}
