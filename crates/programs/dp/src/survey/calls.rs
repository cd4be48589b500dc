//! Groups listeners into ports, and finds out who calls which.
//!
//! A call from this machine or one of its containers is counted at the caller's socket, which has
//! the destination from before any NAT. Any other is counted where it was accepted.

use super::{
    enrolled::MachineEnrollment,
    snapshot::{ContainerNetwork, MachineSnapshot, OwnedConnection, OwnerId},
};
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CallSource {
    Local(OwnerId),
    Remote(IpAddr),
}

/// The listeners of one owner on one port.
#[derive(Debug)]
pub struct CalledPort {
    pub port: u16,
    pub owner: OwnerId,
    pub addresses: BTreeSet<IpAddr>,
    /// The number of connections from each.
    pub sources: HashMap<CallSource, usize>,
    /// The addresses from which its local sources call.
    pub local_sources: HashSet<(OwnerId, IpAddr)>,
}

#[derive(Debug, Default)]
pub struct MachineCalls {
    /// Sorted by port.
    pub ports: Vec<CalledPort>,
    /// The number of each owner's connections to each destination.
    pub outgoing: HashMap<OwnerId, HashMap<SocketAddr, usize>>,
}

struct CallCounter<'a> {
    snapshot: &'a MachineSnapshot,
    enrollment: &'a MachineEnrollment,
    calls: MachineCalls,
    /// The values of these maps are indexes into `calls.ports`.
    by_address: HashMap<SocketAddr, usize>,
    by_container_address: HashMap<SocketAddr, usize>,
    /// By the port that the mesh calls, the one to which the sidecar forwards.
    applications: HashMap<u16, usize>,
    container_addresses: HashSet<IpAddr>,
}

impl MachineCalls {
    pub fn count(snapshot: &MachineSnapshot, enrollment: &MachineEnrollment) -> MachineCalls {
        let mut counter = CallCounter {
            snapshot,
            enrollment,
            calls: MachineCalls::default(),
            by_address: HashMap::new(),
            by_container_address: HashMap::new(),
            applications: HashMap::new(),
            container_addresses: HashSet::new(),
        };
        counter.group_listeners();
        counter.index_containers();
        counter.index_applications();

        for connection in &snapshot.connections {
            counter.count_on_machine(connection);
        }
        for network in &snapshot.containers {
            for connection in &network.connections {
                counter.count_in_container(network, connection);
            }
        }
        counter.calls
    }
}

impl CallCounter<'_> {
    fn group_listeners(&mut self) {
        let mut listeners = self.snapshot.listeners.clone();
        listeners.sort_by_key(|it| (it.address.port(), &self.snapshot.owners[it.owner]));

        for same in
            listeners.chunk_by(|a, b| (a.address.port(), a.owner) == (b.address.port(), b.owner))
        {
            for listener in same {
                self.by_address
                    .insert(listener.address, self.calls.ports.len());
            }
            self.calls.ports.push(CalledPort {
                port: same[0].address.port(),
                owner: same[0].owner,
                addresses: same.iter().map(|it| it.address.ip()).collect(),
                sources: HashMap::new(),
                local_sources: HashSet::new(),
            });
        }
    }

    fn index_containers(&mut self) {
        for network in &self.snapshot.containers {
            for ip in &network.addresses {
                self.container_addresses.insert(*ip);
                for port in &network.published {
                    if let Some(index) = self.by_address.get(&port.host) {
                        let address = SocketAddr::new(*ip, port.container_port);
                        self.by_container_address.entry(address).or_insert(*index);
                    }
                }
            }
        }
    }

    fn index_applications(&mut self) {
        for enrolled in self.enrollment.workloads.iter().flat_map(|it| &it.ports) {
            let application = (0..self.calls.ports.len()).find(|index| {
                self.calls.ports[*index].port == enrolled.application_port
                    && !self.is_sidecars(*index)
            });
            self.applications
                .extend(application.map(|index| (enrolled.port, index)));
        }
    }

    fn is_sidecars(&self, index: usize) -> bool {
        self.snapshot.owners[self.calls.ports[index].owner].is_sidecar()
    }

    fn is_remote(&self, ip: IpAddr) -> bool {
        !self.snapshot.has_address(ip) && !self.container_addresses.contains(&ip)
    }

    /// The port that accepts connections to an address of the machine, chosen as the kernel does.
    fn listening_at(&self, address: SocketAddr) -> Option<usize> {
        let any_v4 = address.is_ipv4().then_some(Ipv4Addr::UNSPECIFIED.into());
        [
            Some(address.ip()),
            any_v4,
            Some(Ipv6Addr::UNSPECIFIED.into()),
        ]
        .into_iter()
        .flatten()
        .find_map(|ip| self.by_address.get(&SocketAddr::new(ip, address.port())))
        .copied()
    }

    /// Like [`Self::listening_at`], but a sidecar's inbound stands for its application.
    fn serving_at(&self, address: SocketAddr) -> Option<usize> {
        let listening = self.listening_at(address);
        if listening.is_some_and(|index| !self.is_sidecars(index)) {
            return listening;
        }
        self.applications
            .get(&address.port())
            .copied()
            .or(listening)
    }

    fn add_source(&mut self, index: Option<usize>, source: CallSource) {
        if let Some(index) = index {
            *self.calls.ports[index].sources.entry(source).or_default() += 1;
        }
    }

    fn count_on_machine(&mut self, connection: &OwnedConnection) {
        let OwnedConnection { local, remote, .. } = *connection;

        if self.listening_at(local).is_none() {
            self.count_call(connection);
        } else if self.is_remote(remote.ip())
            && !self.enrollment.transparent_ports.contains(&local.port())
        {
            self.add_source(self.serving_at(local), CallSource::Remote(remote.ip()));
        }
    }

    fn count_in_container(&mut self, network: &ContainerNetwork, connection: &OwnedConnection) {
        let OwnedConnection { local, remote, .. } = *connection;

        if !network.listening_ports.contains(&local.port()) {
            if !remote.ip().is_loopback() {
                self.count_call(connection);
            }
        } else if self.is_remote(remote.ip()) {
            let published = self.by_container_address.get(&local).copied();
            self.add_source(published, CallSource::Remote(remote.ip()));
        }
    }

    fn count_call(&mut self, connection: &OwnedConnection) {
        let OwnedConnection { remote, owner, .. } = *connection;

        // docker-proxy passes on a call that has been counted.
        if self.snapshot.owners[owner].is_engine() {
            return;
        }
        let called = if self.snapshot.has_address(remote.ip()) {
            self.serving_at(remote)
        } else {
            self.by_container_address.get(&remote).copied()
        };

        self.add_source(called, CallSource::Local(owner));
        if let Some(index) = called {
            let source = (owner, connection.local.ip());
            self.calls.ports[index].local_sources.insert(source);
        }

        let destinations = self.calls.outgoing.entry(owner).or_default();
        *destinations.entry(remote).or_default() += 1;
    }
}
