//! The mesh around the nodes: real sidecars and ingresses, applications, clients, permissions that
//! change, and a load balancer. All but the proxies are tasks of the runner.

mod application;
mod balancer;
mod client;
pub(crate) mod grpc;
pub mod layout;
pub(crate) mod multi_zone;
pub(crate) mod name_server;
pub(crate) mod permissions;
mod proxy;
pub mod rollout;
pub mod timeouts;

pub use application::{ApplicationState, EchoApplication};
pub(crate) use client::resolve;
pub use proxy::{ProxyInstaller, ProxyProcess};

use crate::{
    bed::{machine, net},
    cluster::{Cluster, READY},
    facts::{MeshEvent, MeshLayout},
    options::MeshOptions,
    tools::{OperatorTools, ToolOptions},
    topology::{DIAGNOSTICS_PORT, INGRESS_PORT, Topology},
};
use anyhow::Result;
use balancer::LoadBalancer;
use client::{FlowClient, ForwardingClient};
use ikada_harness::{WAIT_LIMIT, Wait};
use layout::{
    AccessSchedule, CallFlow, DATABASE, FAILOVER_SERVICE, LOCAL_CLIENT, PRIMARY_ZONE,
    REMOTE_CLIENT, ServiceProtocol,
};
use permissions::PermissionRounds;
use std::{
    path::Path,
    sync::{Arc, atomic::AtomicU64},
};
use tokio::{runtime::Handle, task::JoinSet};

/// So many calls of each TCP flow follow a fault of the tunnels at once.
const CALLS_AFTER_FAULT: usize = 4;

/// A mesh with traffic.
pub struct RunningMesh {
    pub(crate) balancer: LoadBalancer,
    pub(crate) tools: OperatorTools,
    pub(crate) proxies: Vec<ProxyProcess>,
    pub(crate) rounds: Arc<PermissionRounds>,
    /// Counts the failed calls of the steady clients.
    pub(crate) steady_failures: Arc<AtomicU64>,
    /// They end when the run stops.
    clients: JoinSet<()>,
    applications: Vec<Arc<EchoApplication>>,
    _listeners: JoinSet<()>,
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

        multi_zone::write_services(cluster)?;
        if !topology.tests_failover {
            for ask in timeouts::allow_endless_responses() {
                cluster.until(topology.main.hosts.start, READY, &ask, |a| {
                    a.status.is_success()
                })?;
            }
        }

        let zone = topology.mesh_zones()[0].clone();
        let mut balancer = LoadBalancer::new(cluster.net.switch.clone(), zone, runtime.clone());
        balancer.start()?;
        let mut listeners = JoinSet::new();
        if topology.tests_incidents {
            name_server::start(&cluster.net.switch, &mut listeners, &runtime)?;
        }
        let applications = start_applications(cluster, &mut listeners)?;
        let proxies = start_proxies(cluster, options, dir)?;

        let allowed: Vec<&CallFlow> = flows.iter().filter(|flow| flow.access.allows(0)).collect();
        for flow in &allowed {
            for member in multi_zone::member_flows(flow) {
                await_first_call(cluster, &member)?;
            }
            await_first_call(cluster, flow)?;
        }
        let tools = start_tools(cluster, options, dir)?;
        let allowed = allowed.into_iter().map(CallFlow::path).collect();
        // Across a lost tunnel, a client cannot see that a denial has ended its stream.
        let with_denied_streams = if topology.has_closed_zones {
            Vec::new()
        } else {
            layout::changing_services(topology)
        };
        shared.recorder.note(MeshEvent::Start(MeshLayout {
            protocols: with_denied_streams
                .iter()
                .map(|service| (service.name.to_owned(), service.protocol))
                .collect(),
            failover: layout::failover_paths(topology),
            routes: layout::routes(topology),
            ..MeshLayout::new(topology, allowed)
        }));

        let rounds = Arc::new(PermissionRounds::default());
        let steady_failures = Arc::new(AtomicU64::new(0));
        let mut clients = JoinSet::new();
        for flow in flows
            .iter()
            .filter(|flow| flow.forwarding_timeout.is_none())
        {
            let client = flow_client(cluster, flow)?;
            if flow.is_steady {
                clients.spawn_on(
                    client.keep_calling_steadily(steady_failures.clone()),
                    &runtime,
                );
                continue;
            }
            if let Some(load) = flow.load {
                clients.spawn_on(client.keep_calling_concurrently(load), &runtime);
                continue;
            }
            if flow.access == AccessSchedule::Always
                && flow.service.protocol == ServiceProtocol::Http
            {
                clients.spawn_on(client.clone().keep_connected(), &runtime);
            }
            let may_stream = match flow.access {
                AccessSchedule::Always => true,
                AccessSchedule::Never => false,
                _ => with_denied_streams.contains(&flow.service),
            };
            if may_stream && !topology.tests_failover {
                clients.spawn_on(client.clone().keep_streaming(), &runtime);
            }
            clients.spawn_on(client.keep_calling(rounds.clone()), &runtime);
        }
        clients.spawn_on(rounds.clone().keep_writing(shared.clone()), &runtime);

        Ok(RunningMesh {
            balancer,
            tools,
            proxies,
            rounds,
            steady_failures,
            clients,
            applications,
            _listeners: listeners,
        })
    }

    pub fn applications_on(&self, hosts: &[usize]) -> Vec<Arc<EchoApplication>> {
        let mut applications = self.applications.clone();
        applications.retain(|application| hosts.contains(&application.instance.host));
        applications
    }

    /// Returns true if an application on these hosts has just answered this client.
    pub fn is_serving(&self, hosts: &[usize], client: &str) -> bool {
        self.applications_on(hosts)
            .iter()
            .any(|application| application.is_serving(client))
    }

    /// In a failover run, names an instance or an ingress that a busy client avoids. With closed
    /// zones, names two ingresses that have no tunnel.
    pub fn unusual_traffic(&self, topology: &Topology) -> Option<String> {
        if topology.has_closed_zones {
            return missing_tunnel(topology);
        }
        if !topology.tests_failover {
            return None;
        }

        for application in &self.applications {
            let instance = application.instance;
            if instance.name != FAILOVER_SERVICE || instance.zone != PRIMARY_ZONE {
                continue;
            }
            for client in [LOCAL_CLIENT, REMOTE_CLIENT] {
                if !application.is_serving(client) {
                    return Some(format!("{} gets no calls of {client}", instance.dataplane));
                }
            }
        }

        let unused = layout::ingresses(topology).into_iter().find(|ingress| {
            net::accepted_connections(ingress.host, INGRESS_PORT)
                .unwrap_or_default()
                .is_empty()
        })?;
        Some(format!("{} has no connection", unused.name))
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

pub(crate) fn flow_client(cluster: &Cluster, flow: &CallFlow) -> Result<FlowClient> {
    let network = cluster.net.host(flow.client.host)?.clone();
    Ok(FlowClient::new(cluster.shared.clone(), network, *flow))
}

/// Begins calls that need a new connection all the way, and does not wait for them.
pub(crate) fn begin_new_connections(cluster: &Cluster) -> Result<()> {
    let mut flows = layout::flows(&cluster.shared.topology);
    flows.retain(|flow| {
        flow.access == AccessSchedule::Always && flow.service.protocol == ServiceProtocol::Tcp
    });

    for flow in &flows {
        for _ in 0..CALLS_AFTER_FAULT {
            let client = flow_client(cluster, flow)?;
            cluster
                .runtime
                .spawn(async move { client.call_and_record().await });
        }
    }
    Ok(())
}

fn missing_tunnel(topology: &Topology) -> Option<String> {
    let ingresses = layout::ingresses(topology);
    for closed in ingresses.iter().filter(|ingress| ingress.is_closed) {
        for open in ingresses.iter().filter(|ingress| !ingress.is_closed) {
            if !net::is_connected(closed.host, open.host, INGRESS_PORT).unwrap_or_default() {
                return Some(format!("{} has no tunnel to {}", closed.name, open.name));
            }
        }
    }
    None
}

fn await_first_call(cluster: &Cluster, flow: &CallFlow) -> Result<()> {
    let client = flow_client(cluster, flow)?;
    let wait = Wait::new(&format!("the first call {}", flow.path()), WAIT_LIMIT);
    while let Err(error) = cluster.runtime.block_on(client.call("hello")) {
        wait.retry_blocking(&format!("{error:#}"))?;
    }
    Ok(())
}

fn start_applications(
    cluster: &Cluster,
    listeners: &mut JoinSet<()>,
) -> Result<Vec<Arc<EchoApplication>>> {
    let flows = layout::flows(&cluster.shared.topology);
    let mut applications = Vec::new();
    for instance in layout::services(&cluster.shared.topology) {
        let mut dependencies = Vec::new();
        for flow in flows.iter().filter(|flow| flow.client == instance) {
            if let Some(limit) = flow.forwarding_timeout {
                dependencies.push(ForwardingClient::new(flow_client(cluster, flow)?, limit));
            }
        }

        let network = cluster.net.host(instance.host)?.clone();
        let application = EchoApplication::new(cluster.shared.clone(), instance, dependencies);
        listeners.spawn_on(application.clone().serve(network), &cluster.runtime);
        applications.push(application);
    }
    Ok(applications)
}

fn start_proxies(
    cluster: &Cluster,
    options: &MeshOptions,
    dir: &Path,
) -> Result<Vec<ProxyProcess>> {
    let topology = &cluster.shared.topology;
    let mut proxies = Vec::new();
    for ingress in layout::ingresses(topology) {
        let zone = &topology.zones[ingress.zone];
        proxies.push(ProxyInstaller { options, dir, zone }.ingress(&ingress)?);
    }
    for service in layout::services(topology) {
        let zone = &topology.mesh_zones()[service.zone];
        let has_own_clock =
            topology.tests_incidents && [DATABASE, REMOTE_CLIENT].contains(&service.name);
        proxies.push(ProxyInstaller { options, dir, zone }.sidecar(&service, has_own_clock)?);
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
        prometheus: options.prometheus.clone(),
        metrics_port: DIAGNOSTICS_PORT,
        dir: dir.to_owned(),

        probe: Box::new(move |host| shared.probe(host)),
    };
    OperatorTools::start(&cluster.shared, &cluster.runtime, options)
}
