//! Sets clusters up as the manual does, with `ikada-cp init` and `join`.

use super::{Cluster, READY};
use crate::{
    bed::{
        machine,
        net::{self, Net},
        sys::NetNs,
    },
    http::{Ask, Route},
    mesh::timeouts,
    options::{MeshOptions, Options},
    rng::Rng,
    topology::Site,
    workload::{Shared, put_mesh},
};
use anyhow::Result;
use std::path::Path;
use tokio::runtime::Handle;

impl Cluster {
    /// Builds a network of so many hosts. The first ones have the nodes, which do not run yet.
    pub fn with_hosts(
        options: &Options,
        hosts: usize,
        dir: &Path,
        runtime: &Handle,
    ) -> Result<Cluster> {
        let topology = &options.topology;
        machine::mount_roots()?;
        let net = Net::build(hosts)?;

        let mut routes = Vec::new();
        for host in 0..topology.hosts() {
            routes.push(Route::Namespace(NetNs::open(&net::namespace(host))?));
        }
        let history = dir.join("history.edn");
        let rng = Rng::new(options.seed);
        let shared = Shared::new(&history, topology.clone(), routes, rng, false)?;
        Cluster::new(net, dir, options, shared, runtime.clone())
    }

    pub(crate) fn configure_nodes(&mut self, options: &MeshOptions) {
        for node in &mut self.nodes {
            node.settings = timeouts::settings(options);
            // A token of the runner's clients would not be valid on a node with a wrong clock.
            node.settings.push((
                "KUMA_API_SERVER_AUTHN_LOCALHOST_IS_ADMIN",
                "true".to_owned(),
            ));
        }
    }

    /// Returns when all nodes vote, and zones have the meshes of their global.
    pub fn install(&mut self, options: &MeshOptions) -> Result<()> {
        self.configure_nodes(options);

        let topology = self.shared.topology.clone();
        let first = topology.main.hosts.start;
        let mut flags = vec!["--deny-by-default"];
        flags.extend((!topology.zones.is_empty()).then_some("--global"));
        self.install_site(&topology.main, options, &flags)?;
        for mesh in self.store_meshes() {
            self.until(first, READY, &put_mesh(mesh), |a| a.status.is_success())?;
        }

        for zone in &topology.zones {
            let token = machine::enroll(first, &options.ikadactl, &["--zone", zone.name])?;
            self.install_site(zone, options, &[&token])?;
        }
        Ok(())
    }

    fn install_site(&mut self, site: &Site, options: &MeshOptions, flags: &[&str]) -> Result<()> {
        let first = site.hosts.start;
        self.install_node(
            first,
            &[&["init", "--tls-name", net::SWITCH_ADDRESS], flags].concat(),
        )?;

        for host in site.hosts.clone().skip(1) {
            let token = machine::enroll(first, &options.ikadactl, &["--node"])?;
            self.install_node(host, &["join", &token])?;
        }
        self.whole(site)
    }

    pub(crate) fn install_node(&mut self, host: usize, args: &[&str]) -> Result<()> {
        self.nodes[host].install(args)?;
        self.start(host)?;
        self.until(host, READY, &Ask::get("/meshes/default"), |a| {
            a.status.is_success()
        })
        .map(drop)
    }
}
