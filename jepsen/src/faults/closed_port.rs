//! A firewall drops new connections to one port of a node. The node can still call others.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Need, Repair, Target};
use crate::{bed::net, cluster::Cluster, rng::Rng, topology::PEER_PORT, topology::Site};
use anyhow::Result;
use std::time::Duration;

/// Raft's port is closed, and its open connections stay.
pub const PEERS_STAY: usize = 0;
/// Raft's port is closed, and its connections are reset.
const PEERS_RESET: usize = 1;
/// The port for proxies or zones is closed, and its connections are reset.
const CLIENTS_RESET: usize = 2;
const TABLE: &str = "closed_port";

pub struct ClosedPort;

impl FaultKind for ClosedPort {
    fn name(&self) -> &'static str {
        "closed-port"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Mesh, Need::Nodes(3)]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(3)
    }

    fn target(&self, variant: usize, rng: &mut Rng, site: &Site) -> Target {
        match variant {
            CLIENTS_RESET => Target::Serving,
            _ => Target::single(rng, site),
        }
    }

    fn describe(&self, fault: Fault) -> String {
        let whom = match fault.variant {
            PEERS_STAY => "new connections of peers",
            PEERS_RESET => "peers",
            _ => "proxies and zones",
        };
        format!("{} closed to {whom}", fault.target)
    }

    fn harm(&self, hit: &Hit) -> Harm {
        match hit.fault.variant {
            PEERS_STAY => Harm::MaybeUnfit,
            PEERS_RESET => Harm::Unfit,
            _ => Harm::Unreachable,
        }
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let host = hit.host();
        let port = match hit.fault.variant {
            CLIENTS_RESET => hit.site.serving_port(),
            _ => PEER_PORT,
        };

        let rule = format!("iifname eth0 tcp dport {port} tcp flags syn drop");
        net::add_filter(&net::name(host), TABLE, &rule)?;
        if hit.fault.variant != PEERS_STAY {
            net::reset_connections(host, port)?;
        }
        let handshake = cluster
            .net
            .time_to_connect(host, port, Duration::from_millis(500))?;

        Ok(Box::new(move |_| {
            net::delete_filter(&net::name(host), TABLE)?;
            Ok(FaultEvidence::of(
                handshake.is_none(),
                format!("a connection to port {port} failed"),
            ))
        }))
    }
}
