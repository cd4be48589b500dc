//! Decides at which addresses an instance is listed for calls by address.
//!
//! A sidecar uses mTLS for a connection to a listed address and port. So an address is listed only
//! if it is proven to be the instance's, and if such a connection arrives at its Envoy. All of that
//! is read from the Dataplane, also from a global's copy. Health is not looked at.

use crate::ServiceInstance;
use ikada_model::{
    Dataplane, Resource,
    dataplane::{
        JoinStage, PLACEHOLDER_PORT, State,
        addresses::{AddressRecord, is_machine_address, is_of_pod, second_addresses},
        exclusions::InboundExclusions,
    },
    forwarding::LOOPBACK_ADDRESSES,
};
use std::net::{IpAddr, SocketAddr};

/// Why calls to an address of an instance stay plain text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotListed {
    /// Nothing proves that the address is the proxy's.
    Unproven,
    /// The machine has not finished joining, or is leaving.
    Stage,
    /// The firewall does not redirect the port to the sidecar.
    ExcludedPort,
    /// The control plane does not know whether it does.
    UnknownExclusions,
}

/// An address and port that an instance claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimedAddress {
    pub address: SocketAddr,
    /// Other proxies dial it for calls by name too. A second or floating address is not dialled.
    pub is_dialled: bool,
    /// It is `None` if the address is listed.
    pub not_listed: Option<NotListed>,
}

/// The addresses at which a proxy with the scope `mesh` calls the other workloads of its machine.
///
/// They need no proof, because they come from the caller's own record and concern only its calls.
pub fn local_ips(proxy: &Resource) -> Vec<IpAddr> {
    let dataplane = proxy.view::<Dataplane>();
    let Some(dataplane) = dataplane.filter(|_| has_mesh_scope(proxy)) else {
        return Vec::new();
    };

    let mut all = Vec::from(LOOPBACK_ADDRESSES);
    all.extend(machine_address(&dataplane.networking.address));
    all.extend(second_addresses(proxy).into_iter().map(|(ip, _)| ip));
    all
}

/// The addresses from which a proxy's calls may come, with the likeliest one first.
pub fn source_ips(proxy: &Resource) -> Vec<IpAddr> {
    let dataplane = proxy.view::<Dataplane>();
    let main = dataplane.and_then(|it| machine_address(&it.networking.address));

    let mut second = second_addresses(proxy);
    second.sort_by_key(|(_, is_proven)| !is_proven);
    let second = second.into_iter().map(|(ip, _)| ip);
    main.into_iter().chain(second).collect()
}

fn has_mesh_scope(proxy: &Resource) -> bool {
    JoinStage::reported(&proxy.labels).is_some()
}

impl ServiceInstance<'_> {
    /// Whether its inbound takes connections at all [`local_ips`] of its proxy.
    pub fn is_on_local_ips(&self) -> bool {
        self.inbound.address.is_empty() && has_mesh_scope(self.proxy)
    }

    /// The addresses at which it is called with mTLS, if its mesh has calls by address.
    pub fn listed_addresses(&self) -> impl Iterator<Item = SocketAddr> + use<> {
        let claimed = self.claimed_addresses().into_iter();
        claimed
            .filter(|claim| claim.not_listed.is_none())
            .map(|claim| claim.address)
    }

    /// All its addresses, listed or not. A gateway, an ignored inbound and a placeholder have none.
    pub fn claimed_addresses(&self) -> Vec<ClaimedAddress> {
        let Some(port) = self.callable_port() else {
            return Vec::new();
        };
        let networking = &self.dataplane.networking;
        let labels = &self.proxy.labels;
        let record = AddressRecord::read(labels);

        let dialled = machine_address(networking.advertised(self.inbound));
        let bound = machine_address(networking.inbound_address(self.inbound))
            .filter(|bound| Some(*bound) != dialled);
        let mut addresses: Vec<(IpAddr, bool)> = [dialled, bound]
            .into_iter()
            .flatten()
            .map(|address| (address, is_of_pod(labels) || record.proves(address)))
            .collect();
        // An inbound that names an address takes connections only there.
        if self.inbound.address.is_empty() {
            addresses.extend(second_addresses(self.proxy));
        }

        let exclusions = InboundExclusions::read(labels);
        let obstacle = if exclusions.has_port(port) {
            Some(NotListed::ExcludedPort)
        } else if exclusions.is_unknown() {
            Some(NotListed::UnknownExclusions)
        } else if !JoinStage::of_port(labels, self.inbound.port).is_listed() {
            Some(NotListed::Stage)
        } else {
            None
        };
        let claims = addresses.into_iter().map(|(address, is_proven)| {
            let unproven = (!is_proven).then_some(NotListed::Unproven);
            ClaimedAddress {
                address: SocketAddr::new(address, port),
                is_dialled: Some(address) == dialled,
                not_listed: unproven.or(obstacle),
            }
        });
        claims.collect()
    }

    /// The inbound's port, if other proxies can call it.
    fn callable_port(&self) -> Option<u16> {
        if self.dataplane.is_gateway()
            || self.inbound.state == State::Ignored
            || self.inbound.port == PLACEHOLDER_PORT
        {
            return None;
        }
        u16::try_from(self.inbound.port)
            .ok()
            .filter(|port| *port != 0)
    }
}

fn machine_address(text: &str) -> Option<IpAddr> {
    let address = text.parse().ok()?;
    is_machine_address(address).then_some(address)
}
