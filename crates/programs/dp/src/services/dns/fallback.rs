//! `ikada-dp dns-fallback`: forwards the queries of each workload while its sidecar does not.
//!
//! The firewall redirects DNS queries whether a sidecar runs or not. The fallback binds the same
//! port on the wildcard address. The kernel prefers the sidecar's socket on the loopback address,
//! so the fallback gets a query exactly when no sidecar would. `SO_REUSEPORT` allows both binds,
//! and only to one user.

use super::{Server, Upstream, sockets};
use anyhow::Context;
use ikada_dp_common::{host, tasks::TaskSet};
use ikada_dp_firewall::config::{self, Config, DNS_PORT, RESOLV_CONF};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};
use tokio::signal::unix::{SignalKind, signal};

/// Runs until it is killed. Mesh names get SERVFAIL, which resolvers do not cache.
pub async fn fallback(
    config_files: &[PathBuf],
    given_port: Option<u16>,
    name_servers: &[SocketAddr],
) -> anyhow::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    let mut ports = wanted_ports(config_files, given_port).unwrap_or_else(|e| {
        tracing::error!("the DNS ports of the workloads are not known: {e:#}");
        [given_port.unwrap_or(DNS_PORT)].into()
    });

    // An exit is reported to whoever starts this, but would also end the other ports.
    let mut served = BTreeMap::new();
    for port in &ports {
        let (tasks, bound) = serve(*port, name_servers);
        if ports.len() == 1 {
            bound?;
        }
        served.insert(*port, tasks);
    }
    ikada_dp_common::systemd::notify(sd_notify::NotifyState::Ready);

    loop {
        tracing::info!(
            ?ports,
            "forwarding DNS queries whenever no sidecar serves them"
        );
        hangup.recv().await;

        match wanted_ports(config_files, given_port) {
            Ok(wanted) => ports = wanted,
            Err(e) => tracing::error!("the former DNS ports stay: {e:#}"),
        }
        served.retain(|port, _| ports.contains(port));
        for port in &ports {
            served
                .entry(*port)
                .or_insert_with(|| serve(*port, name_servers).0);
        }
    }
}

fn wanted_ports(config_files: &[PathBuf], given: Option<u16>) -> anyhow::Result<BTreeSet<u16>> {
    if config_files.is_empty() {
        return Ok([given.unwrap_or(DNS_PORT)].into());
    }

    let config = Config::of(config::layers(config_files)?)?;
    let listed = config.workloads.iter().map(|it| it.ports.dns);
    Ok(listed.chain(given).collect())
}

/// Serves a port until the tasks are dropped. They keep trying an address that cannot be bound at
/// once, which the result reports. Each port has its own limits, so no workload uses up another's.
fn serve(port: u16, name_servers: &[SocketAddr]) -> (TaskSet, anyhow::Result<()>) {
    let at = |ip: IpAddr| SocketAddr::new(ip, port);
    let server = Server::new(
        vec![
            at(Ipv4Addr::LOCALHOST.into()),
            at(Ipv6Addr::LOCALHOST.into()),
        ],
        tokio::sync::watch::channel(None).1,
        Upstream::new(name_servers.to_vec(), RESOLV_CONF.into()),
        Arc::default(),
        Arc::default(),
        false,
        false,
    );
    let mut addresses = vec![at(Ipv4Addr::UNSPECIFIED.into())];
    addresses.extend(host::has_ipv6().then(|| at(Ipv6Addr::UNSPECIFIED.into())));

    let mut tasks = TaskSet::default();
    let mut bound = Ok(());
    for address in addresses {
        let server = server.clone();
        match sockets::bind(address, true) {
            Ok((udp, tcp)) => tasks.spawn(server.serve(udp, tcp)),
            Err(e) => {
                tasks.spawn(async move { server.listen(address, true).await });
                bound = Err(e).with_context(|| {
                    format!("cannot serve DNS on {address}: run this as the sidecar's user")
                });
            }
        }
    }
    (tasks, bound)
}
