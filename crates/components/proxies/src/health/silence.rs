//! Notices a hung sidecar: its machine answers and its stream is open, but no report arrives.
//!
//! Clients cannot always notice that themselves. The kernel still accepts their connections, so an
//! ingress or a TCP client without mTLS sees no failure.

use crate::{Proxies, ProxyId, subscriptions};
use ikada_model::{Dataplane, dataplane::State};
use ikada_world::World;
use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

const MISSED_REPORTS: u32 = 3;
/// Shorter settings must not make a busy Envoy count as hung.
const MIN_TIMEOUT: Duration = Duration::from_secs(15);
/// This many other streams show whether reports reach the node.
const SAMPLED_STREAMS: usize = 64;

/// Whether no load balancer or NAT gateway is between the proxy and the node.
fn is_direct(world: &World, id: &ProxyId, source: Option<IpAddr>) -> bool {
    let dataplane = world.get(&id.key()).and_then(|it| it.view::<Dataplane>());
    let registered = dataplane.and_then(|it| it.networking.address.parse().ok());
    source.is_none_or(|ip| ip.is_loopback() || registered == Some(ip))
}

impl Proxies {
    /// How long a proxy may send no report. It is `None` if silence is not to count.
    pub(super) fn report_timeout(&self) -> Option<Duration> {
        let of_machines = self.liveness.timeout();
        let of_reports = self.options.health.interval.saturating_mul(MISSED_REPORTS);
        (!of_machines.is_zero()).then(|| of_reports.max(of_machines).max(MIN_TIMEOUT))
    }

    /// Whether the proxy is why its reports are missing, and neither this node nor the network.
    pub(super) fn is_hung(&self, id: &ProxyId, peer: Option<SocketAddr>) -> bool {
        let Some(timeout) = self.report_timeout() else {
            return false;
        };
        let is_machine_silent = self.liveness.was_silent(peer);
        if is_machine_silent || self.had_fault_within(timeout) {
            return false;
        }

        let world = self.store.world();
        let newest = world
            .get(&id.insight())
            .and_then(|insight| subscriptions(insight).last());
        if newest.is_some_and(|it| *it.control_plane_instance_id != *self.options.instance_id) {
            return false;
        }
        let source = peer.map(|peer| peer.ip());
        let has_direct_path = is_direct(&world, id, source);

        // The kernel of a frozen load balancer answers too, so only reports through it clear it.
        let table = self.health.table.lock();
        let ages: Vec<_> = table
            .iter()
            .filter(|(other, _)| *other != id)
            .filter(|(_, entry)| has_direct_path || entry.peer.map(|peer| peer.ip()) == source)
            .take(SAMPLED_STREAMS)
            .map(|(_, entry)| entry.reported.lock().elapsed())
            .collect();
        let overdue = ages.iter().filter(|age| **age > timeout / 2).count();
        overdue * 2 <= ages.len() && (has_direct_path || !ages.is_empty())
    }

    pub(super) fn has_unready_inbound(&self, id: &ProxyId) -> bool {
        let world = self.store.world();
        let dataplane = world.get(&id.key()).and_then(|r| r.view::<Dataplane>());
        dataplane.is_some_and(|dataplane| {
            let mut inbounds = dataplane.networking.inbound.iter();
            inbounds.any(|inbound| inbound.state != State::Ignored && !inbound.is_healthy())
        })
    }
}
