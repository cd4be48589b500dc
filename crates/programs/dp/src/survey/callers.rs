//! Finds the callers of the ports that a workload is about to redirect.
//!
//! An open connection has an owner if it comes from this machine. A closed one has only its
//! addresses, for a minute or two: as a socket on the side that has closed first, and in the
//! kernel's table of connections if a firewall uses that.

use super::{
    calls::{CallSource, MachineCalls},
    enrolled::{EnrolledWorkload, MachineEnrollment},
    owner::SocketOwner,
    snapshot::{MachineSnapshot, SnapshotDepth},
};
use ikada_dp_firewall::{config::Workload, conntrack};
use ikada_net::socket_info::{self, TcpState};
use std::{
    collections::{BTreeSet, HashSet},
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

/// Further connections without an owner are ignored.
const MAX_RECENT: usize = 100_000;
/// A process or a machine is new for this long.
const NEW_FOR: Duration = Duration::from_hours(1);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallerPlace {
    /// A process or a container of this machine that belongs to no workload, with its label.
    Owner(String),
    /// A process or a container of this machine that belongs to this other workload.
    Workload(String),
    /// This machine, where no process has the connection any more.
    Local,
    Remote,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeenCaller {
    pub place: CallerPlace,
    pub port: u16,
    pub address: IpAddr,
}

/// How some ports of the machine are used.
#[derive(Debug, Default)]
pub struct PortUsage {
    /// Those that have been in service, and so may have more callers than are seen. Either their
    /// process is not new, or they have a caller and the machine is not new, as after a restart.
    pub old_ports: BTreeSet<u16>,
    /// The joining workload is not among them.
    pub callers: BTreeSet<SeenCaller>,
}

/// A connection whose owner is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RecentConnection {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

impl PortUsage {
    pub fn read(ports: &BTreeSet<u16>, joining: &Workload) -> anyhow::Result<PortUsage> {
        let snapshot = MachineSnapshot::take(SnapshotDepth::Connections)?;
        let recent = recent_connections(ports, &snapshot)?;
        let enrollment = MachineEnrollment::read(Path::new("/"));

        let joining = EnrolledWorkload {
            name: joining.name.clone(),
            whole_machine: joining.whole_machine,
            units: joining.units.clone(),
            users: joining.users.clone(),
            containers: joining.containers.clone(),
            ..EnrolledWorkload::default()
        };
        Ok(PortUsage::new(
            ports, &snapshot, &recent, enrollment, joining,
        ))
    }

    pub(super) fn new(
        ports: &BTreeSet<u16>,
        snapshot: &MachineSnapshot,
        recent: &HashSet<RecentConnection>,
        mut enrollment: MachineEnrollment,
        joining: EnrolledWorkload,
    ) -> PortUsage {
        let calls = MachineCalls::count(snapshot, &enrollment);
        enrollment.workloads.retain(|it| it.name != joining.name);
        enrollment.workloads.push(joining.clone());

        let mut usage = PortUsage::default();
        for called in calls.ports.iter().filter(|it| ports.contains(&it.port)) {
            for source in called.sources.keys() {
                if let CallSource::Remote(address) = source {
                    usage.add(Some(CallerPlace::Remote), called.port, *address);
                }
            }
            for (owner, address) in &called.local_sources {
                let place = place_of(&snapshot.owners[*owner], &enrollment, &joining.name);
                usage.add(place, called.port, *address);
            }
        }

        usage.add_recent(recent, snapshot, &enrollment, &joining.name);
        usage.add_old_ports(ports, snapshot);
        usage
    }

    fn add_old_ports(&mut self, ports: &BTreeSet<u16>, snapshot: &MachineSnapshot) {
        let is_old = |port: &u16| snapshot.port_ages.get(port).is_some_and(|it| *it > NEW_FOR);
        self.old_ports.extend(ports.iter().copied().filter(is_old));

        if snapshot.uptime > NEW_FOR {
            self.old_ports.extend(self.callers.iter().map(|it| it.port));
        }
    }

    fn add(&mut self, place: Option<CallerPlace>, port: u16, address: IpAddr) {
        self.callers.extend(place.map(|place| SeenCaller {
            place,
            port,
            address,
        }));
    }

    fn add_recent(
        &mut self,
        recent: &HashSet<RecentConnection>,
        snapshot: &MachineSnapshot,
        enrollment: &MachineEnrollment,
        joining: &str,
    ) {
        let in_containers = snapshot.containers.iter().flat_map(|it| &it.connections);
        let owned = snapshot.connections.iter().chain(in_containers);
        let owned: HashSet<(SocketAddr, SocketAddr)> =
            owned.map(|it| (it.local, it.remote)).collect();

        for connection in recent {
            if owned.contains(&(connection.source, connection.destination)) {
                continue;
            }
            let address = connection.source.ip();
            let mut containers = snapshot.containers.iter();

            let place = match containers.find(|it| it.addresses.contains(&address)) {
                Some(container) => place_of(&snapshot.owners[container.owner], enrollment, joining),
                None if snapshot.has_address(address) => {
                    place_of(&SocketOwner::default(), enrollment, joining)
                }
                None => Some(CallerPlace::Remote),
            };
            self.add(place, connection.destination.port(), address);
        }
    }
}

/// Returns `None` for a sidecar, and for a process of the `joining` workload.
fn place_of(
    owner: &SocketOwner,
    enrollment: &MachineEnrollment,
    joining: &str,
) -> Option<CallerPlace> {
    if owner.is_sidecar() {
        return None;
    }
    let is_unknown = owner.process.is_none() && owner.container_id.is_none();

    match enrollment.identity_of(owner) {
        Some(workload) if workload.name == joining => None,
        _ if is_unknown => Some(CallerPlace::Local),
        Some(workload) => Some(CallerPlace::Workload(workload.name.clone())),
        None => Some(CallerPlace::Owner(owner.label())),
    }
}

/// The connections to these ports of the machine that are closing, closed, or tracked.
fn recent_connections(
    ports: &BTreeSet<u16>,
    snapshot: &MachineSnapshot,
) -> anyhow::Result<HashSet<RecentConnection>> {
    let mut recent = HashSet::new();
    let mut keep = |source: SocketAddr, destination: SocketAddr| {
        let is_meant =
            ports.contains(&destination.port()) && snapshot.has_address(destination.ip());
        if is_meant && recent.len() < MAX_RECENT {
            recent.insert(RecentConnection {
                source,
                destination,
            });
        }
    };

    // A socket does not say which side has opened it, but a listener's port is never a source.
    let listeners = snapshot.listeners.iter();
    let listening: HashSet<u16> = listeners.map(|it| it.address.port()).collect();
    socket_info::for_each(&[TcpState::Other], |socket| {
        if listening.contains(&socket.local.port()) {
            keep(socket.remote, socket.local);
        } else if listening.contains(&socket.remote.port()) {
            keep(socket.local, socket.remote);
        }
    })?;

    if let Err(error) = conntrack::for_each_tcp_connection(&mut keep) {
        tracing::debug!(%error, "cannot read the kernel's table of connections");
    }
    Ok(recent)
}
