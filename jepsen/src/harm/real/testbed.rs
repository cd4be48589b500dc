//! The hosts of both sides, and the faults on them.
//!
//! The nodes come first. Each side then has one host for each instance, and one for the client. The
//! last host is that of the standby zone's ingress.

use super::{
    application::ChainApplication,
    client::{CallDestination, ChainClient, InstanceLookup},
    side::CallWord,
};
use crate::{
    bed::{delay_line::DelayLine, net},
    cluster::{Cluster, READY},
    harm::{
        fault::FaultConditions,
        layout::{ChainLayout, SERVICES},
    },
    mesh::{
        ProxyInstaller, ProxyProcess,
        layout::{
            AccessSchedule, CallFlow, IngressInstance, PRIMARY_ZONE, STANDBY_INGRESS, STANDBY_ZONE,
            ServiceInstance, ServiceProtocol,
        },
        multi_zone, permissions,
    },
    options::MeshOptions,
    topology::Topology,
};
use anyhow::{Context, Result};
use ikada_harness::{WAIT_LIMIT, Wait};
use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};
use tokio::{task::JoinSet, time::timeout};

const FILTER_TABLE: &str = "harm";
const SLOW_LINK_DELAY: Duration = Duration::from_millis(100);
const SLOW_LINK_KILOBITS: u32 = 1000;
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The client and the applications of one side.
pub struct SideHosts {
    first_host: usize,
    pub client: Arc<ChainClient>,
    pub applications: Vec<Arc<ChainApplication>>,
}

pub struct HarmTestbed<'a> {
    cluster: &'a mut Cluster,
    layout: &'a ChainLayout,
    pub mesh: SideHosts,
    pub plain: SideHosts,
    /// It begins with the instances' sidecars, in their order.
    proxies: Vec<ProxyProcess>,
    servers: JoinSet<Result<()>>,
    conditions: FaultConditions,
    /// The peers that each host cannot reach.
    filters: BTreeMap<usize, Vec<usize>>,
    slow_links: BTreeMap<usize, DelayLine>,
}

pub fn host_count(topology: &Topology, layout: &ChainLayout) -> usize {
    topology.hosts() + 2 * (layout.instances.len() + 1) + 1
}

impl SideHosts {
    fn new(
        cluster: &Cluster,
        layout: &ChainLayout,
        first_host: usize,
        lookup: InstanceLookup,
    ) -> Result<SideHosts> {
        let mut applications = Vec::new();
        for (index, instance) in layout.instances.iter().enumerate() {
            let network = cluster.net.host(first_host + index)?.clone();
            let client = ChainClient::new(network, layout, lookup);
            let protocol = layout.protocols[instance.service];
            applications.push(ChainApplication::new(index, protocol, client));
        }

        let network = cluster.net.host(first_host + applications.len())?.clone();
        Ok(SideHosts {
            first_host,
            client: Arc::new(ChainClient::new(network, layout, lookup)),
            applications,
        })
    }

    fn client_host(&self) -> usize {
        self.first_host + self.applications.len()
    }
}

impl<'a> HarmTestbed<'a> {
    /// Installs the mesh. Returns when each caller has reached each of its services.
    pub fn start(
        cluster: &'a mut Cluster,
        layout: &'a ChainLayout,
        options: &MeshOptions,
        dir: &Path,
    ) -> Result<HarmTestbed<'a>> {
        cluster.install(options)?;
        let mesh = SideHosts::new(cluster, layout, cluster.nodes.len(), InstanceLookup::Mesh)?;
        let first_host = mesh.client_host() + 1;
        let lookup = InstanceLookup::Plain { first_host };
        let plain = SideHosts::new(cluster, layout, first_host, lookup)?;

        let mut servers = JoinSet::new();
        for application in mesh.applications.iter().chain(&plain.applications) {
            servers.spawn_on(application.clone().serve(), &cluster.runtime);
        }

        let mut testbed = HarmTestbed {
            cluster,
            layout,
            mesh,
            plain,
            proxies: Vec::new(),
            servers,
            conditions: FaultConditions::HEALTHY,
            filters: BTreeMap::new(),
            slow_links: BTreeMap::new(),
        };
        testbed.write_resources()?;
        testbed.start_proxies(options, dir)?;
        testbed.await_first_calls()?;
        Ok(testbed)
    }

    fn ingress_host(&self) -> usize {
        self.plain.client_host() + 1
    }

    /// Lists the instances of the mesh, and then its client.
    fn sidecars(&self) -> Vec<ServiceInstance> {
        let client = ServiceInstance {
            name: "client",
            dataplane: "client",
            protocol: ServiceProtocol::Http,
            zone: PRIMARY_ZONE,
            uses_balancer: false,
            host: self.mesh.client_host(),
        };
        let instances = self.layout.instances.iter().zip(self.mesh.first_host..);
        let instances = instances.map(|(instance, host)| ServiceInstance {
            name: SERVICES[instance.service],
            dataplane: instance.name,
            protocol: self.layout.protocols[instance.service],
            zone: if instance.is_standby {
                STANDBY_ZONE
            } else {
                PRIMARY_ZONE
            },
            uses_balancer: false,
            host,
        });
        instances.chain([client]).collect()
    }

    /// Writes the permissions and the MeshMultiZoneService. All else keeps the defaults of `init`.
    fn write_resources(&mut self) -> Result<()> {
        let sidecars = self.sidecars();
        let mut callers = vec![sidecars[self.layout.instances.len()]];
        let mut writes = Vec::new();
        for (index, instances) in self.layout.local.iter().enumerate() {
            let service = sidecars[instances.next_from(0)];
            for &client in &callers {
                let flow = CallFlow {
                    client,
                    service,
                    access: AccessSchedule::Always,
                    is_multi_zone: false,
                    is_steady: true,
                    load: None,
                    forwarding_timeout: None,
                };
                writes.push(permissions::put(&flow, 0));
            }
            callers.push(service);

            if !self.layout.standby_of(index).is_empty() {
                writes.push(multi_zone::put_service(service.name, service.protocol));
            }
        }

        for ask in writes {
            self.cluster
                .until(0, READY, &ask, |answer| answer.status.is_success())?;
        }
        Ok(())
    }

    fn start_proxies(&mut self, options: &MeshOptions, dir: &Path) -> Result<()> {
        let zones = self.cluster.shared.topology.mesh_zones();
        for sidecar in self.sidecars() {
            let zone = &zones[sidecar.zone];
            let installer = ProxyInstaller { options, dir, zone };
            self.proxies.push(installer.sidecar(&sidecar, false)?);
        }

        if let Some(zone) = zones.get(STANDBY_ZONE) {
            let ingress = IngressInstance {
                name: STANDBY_INGRESS,
                zone: STANDBY_ZONE,
                host: self.ingress_host(),
                is_closed: false,
            };
            let installer = ProxyInstaller { options, dir, zone };
            self.proxies.push(installer.ingress(&ingress)?);
        }
        Ok(())
    }

    fn await_first_calls(&self) -> Result<()> {
        for service in 0..SERVICES.len() {
            if !self.layout.standby_of(service).is_empty() {
                self.await_call(&self.mesh.client, service, true)?;
            }
            self.await_call(&self.mesh.client, service, false)?;
        }
        for (instance, application) in self.mesh.applications.iter().enumerate() {
            if let Some(service) = self.layout.dependency(instance) {
                self.await_call(&application.client, service, false)?;
            }
        }
        Ok(())
    }

    fn await_call(&self, client: &ChainClient, service: usize, is_standby: bool) -> Result<()> {
        let to = CallDestination {
            service,
            is_standby,
        };
        let word = CallWord::Hello.to_string();
        let what = format!("the first call to {}", SERVICES[service]);

        let wait = Wait::new(&what, WAIT_LIMIT);
        loop {
            let call = async { timeout(HELLO_TIMEOUT, client.call(to, &word, true)).await };
            let result = self.cluster.runtime.block_on(call);
            match result.context("no answer").flatten() {
                Ok(_) => return Ok(()),
                Err(error) => wait.retry_blocking(&format!("{error:#}"))?,
            }
        }
    }

    /// Makes these conditions true on both sides.
    pub fn apply(&mut self, conditions: &FaultConditions) -> Result<()> {
        if let Some(ended) = self.servers.try_join_next() {
            ended?.context("an application cannot listen")?;
        }
        let previous = std::mem::replace(&mut self.conditions, *conditions);
        if previous == *conditions {
            return Ok(());
        }

        for side in [&self.mesh, &self.plain] {
            for (application, state) in side.applications.iter().zip(conditions.applications) {
                application.state.send_replace(state);
            }
        }
        self.update_filters()?;
        self.update_slow_links()?;

        for instance in conditions.booting.without(previous.booting).iter() {
            self.proxies[instance].kill();
            self.proxies[instance].start_without_join()?;
        }
        for host in 0..self.cluster.nodes.len() {
            match (previous.are_nodes_down, conditions.are_nodes_down) {
                (false, true) => self.cluster.nodes[host].kill(),
                (true, false) => self.cluster.start(host)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn wanted_filters(&self) -> BTreeMap<usize, Vec<usize>> {
        let topology = &self.cluster.shared.topology;
        let all_but = |own: &[usize]| -> Vec<usize> {
            let hosts = 0..host_count(topology, self.layout);
            hosts.filter(|host| !own.contains(host)).collect()
        };
        let mut filters: BTreeMap<usize, Vec<usize>> = BTreeMap::new();

        for instance in self.conditions.without_nodes.iter() {
            let nodes = (0..topology.hosts()).collect();
            filters.insert(self.mesh.first_host + instance, nodes);
        }
        if self.conditions.is_standby_cut {
            let standby = self.layout.standby.next_from(0);
            let zone = [
                topology.zones[STANDBY_ZONE].hosts.start,
                self.ingress_host(),
                self.mesh.first_host + standby,
                self.plain.first_host + standby,
            ];
            for host in zone {
                filters.entry(host).or_default().extend(all_but(&zone));
            }
        }
        for instance in self.conditions.silent.iter() {
            for host in [&self.mesh, &self.plain].map(|side| side.first_host + instance) {
                filters.insert(host, all_but(&[host]));
            }
        }
        filters
    }

    fn update_filters(&mut self) -> Result<()> {
        let wanted = self.wanted_filters();
        for (host, peers) in &self.filters {
            if wanted.get(host) != Some(peers) {
                net::delete_filter(&net::name(*host), FILTER_TABLE)?;
            }
        }

        for (host, peers) in &wanted {
            if self.filters.get(host) != Some(peers) {
                let peers: Vec<String> = peers.iter().copied().map(net::address).collect();
                let peers = peers.join(", ");
                let rules = format!("ip saddr {{ {peers} }} drop; ip daddr {{ {peers} }} drop");
                net::add_filter(&net::name(*host), FILTER_TABLE, &rules)?;
            }
        }
        self.filters = wanted;
        Ok(())
    }

    /// Slows down what the instances send. In the mesh, the standby's link is that of its ingress.
    fn update_slow_links(&mut self) -> Result<()> {
        let mut wanted = Vec::new();
        for instance in self.conditions.slow.iter() {
            wanted.push(self.plain.first_host + instance);
            wanted.push(if self.layout.standby.contains(instance) {
                self.ingress_host()
            } else {
                self.mesh.first_host + instance
            });
        }

        let ended = self
            .slow_links
            .extract_if(.., |host, _| !wanted.contains(host));
        for (_, line) in ended {
            line.close()?;
        }

        let Cluster { net, runtime, .. } = &*self.cluster;
        let everywhere = [format!("to {}/24", net::SWITCH_ADDRESS)];
        wanted.retain(|host| !self.slow_links.contains_key(host));
        for host in wanted {
            let line = DelayLine::open(net, runtime, host, &everywhere, SLOW_LINK_DELAY)?;
            line.limit_rate(SLOW_LINK_KILOBITS)?;
            self.slow_links.insert(host, line);
        }
        Ok(())
    }

    /// Kills the proxies, and returns their exits and panics until then.
    pub fn stop(self) -> Vec<String> {
        let failures = self.proxies.iter().flat_map(ProxyProcess::failures);
        failures.collect()
    }
}
