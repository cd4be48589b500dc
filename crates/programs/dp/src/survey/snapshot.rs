//! Reads the machine's sockets and finds their owners.

use super::{
    activation,
    containers::{self, PublishedPort, RunningContainer},
    owner::SocketOwner,
    processes::{self, RunningProcess, SCAN_TIMEOUT},
};
use anyhow::Context;
use ikada_dp_common::host;
use ikada_dp_firewall::membership::ContainerEngine;
use ikada_net::socket_info::{self, SocketInfo, TcpState};
use nix::unistd::{Uid, User, geteuid};
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The limit of the machine and its containers together.
const MAX_SOCKETS: usize = 500_000;

/// An index into [`MachineSnapshot::owners`].
pub type OwnerId = usize;

#[derive(Debug, Clone, Copy)]
pub struct OwnedListener {
    pub address: SocketAddr,
    pub owner: OwnerId,
}

#[derive(Debug, Clone, Copy)]
pub struct OwnedConnection {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub owner: OwnerId,
}

/// The network of a container that does not use the machine's.
#[derive(Debug, Default)]
pub struct ContainerNetwork {
    pub owner: OwnerId,
    pub addresses: Vec<IpAddr>,
    pub published: Vec<PublishedPort>,
    pub listening_ports: HashSet<u16>,
    pub connections: Vec<OwnedConnection>,
}

#[derive(Debug, Default)]
pub struct MachineSnapshot {
    /// No two are equal.
    pub owners: Vec<SocketOwner>,
    pub addresses: HashSet<IpAddr>,
    /// A published port is one of them, whether or not the engine has a socket for it.
    pub listeners: Vec<OwnedListener>,
    /// How long the oldest process or the container behind each listening port has run.
    pub port_ages: HashMap<u16, Duration>,
    pub uptime: Duration,
    pub connections: Vec<OwnedConnection>,
    pub containers: Vec<ContainerNetwork>,
    /// The service units in which each user has a process, with or without a socket.
    pub units_by_user: HashMap<u32, BTreeSet<String>>,
    /// What could not be read.
    pub notes: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum SnapshotDepth {
    Listeners,
    Connections,
}

struct SnapshotReader {
    snapshot: MachineSnapshot,
    owner_ids: HashMap<SocketOwner, OwnerId>,
    user_names: HashMap<u32, Option<String>>,
    depth: SnapshotDepth,
    sockets_seen: usize,
}

impl MachineSnapshot {
    pub fn has_address(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.addresses.contains(&ip)
    }

    pub fn take(depth: SnapshotDepth) -> anyhow::Result<MachineSnapshot> {
        let mut reader = SnapshotReader {
            snapshot: MachineSnapshot::default(),
            owner_ids: HashMap::new(),
            user_names: HashMap::new(),
            depth,
            sockets_seen: 0,
        };
        reader.snapshot.addresses.extend(host::addresses());
        reader.snapshot.uptime = processes::age(1);

        let sockets = read_sockets(depth, &mut reader.sockets_seen)
            .context("cannot list the TCP sockets, which needs a kernel with CONFIG_INET_DIAG")?;
        let processes = processes::list();
        let containers = reader.list_containers(&processes);

        reader.add_sockets(&sockets, &processes, &containers);
        reader.name_activated_units();
        reader.add_containers(&containers);
        reader.snapshot.units_by_user = units_by_user(&processes);

        if reader.sockets_seen > MAX_SOCKETS {
            let seen = reader.sockets_seen;
            reader.note(format!("Only {MAX_SOCKETS} of {seen} sockets were read."));
        }
        Ok(reader.snapshot)
    }
}

/// Listeners come first, so that connections cannot displace them at the limit.
fn read_sockets(depth: SnapshotDepth, seen: &mut usize) -> io::Result<Vec<SocketInfo>> {
    let mut sockets = Vec::new();
    let mut keep = |socket| {
        *seen += 1;
        if *seen <= MAX_SOCKETS {
            sockets.push(socket);
        }
    };

    socket_info::for_each(&[TcpState::Listen], &mut keep)?;
    if depth == SnapshotDepth::Connections {
        socket_info::for_each(&[TcpState::Established], &mut keep)?;
    }
    Ok(sockets)
}

impl SnapshotReader {
    fn note(&mut self, note: String) {
        self.snapshot.notes.push(note);
    }

    fn intern(&mut self, mut owner: SocketOwner) -> OwnerId {
        if let Some(uid) = owner.uid {
            let name = self.user_names.entry(uid).or_insert_with(|| {
                let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
                user.map(|user| user.name)
            });
            owner.user = name.clone();
        }

        let owners = &mut self.snapshot.owners;
        *self.owner_ids.entry(owner).or_insert_with_key(|owner| {
            owners.push(owner.clone());
            owners.len() - 1
        })
    }

    /// An engine's command can start its daemon or create its files, so none runs without need.
    fn list_containers(&mut self, processes: &[RunningProcess]) -> Vec<RunningContainer> {
        if processes.iter().all(|it| it.place.container_id.is_none()) {
            return Vec::new();
        }
        if !geteuid().is_root() {
            self.note(
                "Containers run here. Without root, their names, published ports and peers are \
                 unknown."
                    .to_owned(),
            );
            return Vec::new();
        }

        let mut found = Vec::new();
        for engine in ContainerEngine::running() {
            match containers::list(engine) {
                Ok(containers) => found.extend(containers),
                Err(error) => self.note(format!("Some containers are unknown: {error:#}")),
            }
        }
        found.sort_by(|a, b| a.name.cmp(&b.name));
        found
    }

    fn add_sockets(
        &mut self,
        sockets: &[SocketInfo],
        processes: &[RunningProcess],
        containers: &[RunningContainer],
    ) {
        let inodes = sockets.iter().map(|socket| socket.inode).collect();
        let holders = processes::find_holders(processes, &inodes);
        if !geteuid().is_root() {
            self.note(
                "Without root, the processes and units of other users are unknown, and get no \
                 command. Run `sudo ikada-dp survey`."
                    .to_owned(),
            );
        } else if holders.hidden > 0 {
            let count = holders.hidden;
            self.note(format!(
                "The sockets of {count} processes are hidden from root."
            ));
        }
        if holders.has_timed_out {
            self.note(format!(
                "Some owners are unknown, because the processes' open files were not read within \
                 {SCAN_TIMEOUT:?}."
            ));
        }

        let mut known: HashMap<(Option<u32>, u32), OwnerId> = HashMap::new();

        for socket in sockets {
            let holder = holders.by_inode.get(&socket.inode);
            let key = (holder.map(|process| process.pid), socket.uid);
            let owner = *known.entry(key).or_insert_with(|| {
                self.intern(match holder {
                    Some(process) => owner_of(process, containers, processes),
                    None => SocketOwner {
                        uid: Some(socket.uid),
                        ..SocketOwner::default()
                    },
                })
            });

            if socket.state == TcpState::Listen {
                let address = socket.local;
                self.snapshot
                    .listeners
                    .push(OwnedListener { address, owner });

                // A listener without a holder, such as the kernel's, may be as old as the machine.
                let age = holders.ages.get(&socket.inode).copied();
                let oldest = self.snapshot.port_ages.entry(address.port()).or_default();
                *oldest = age.unwrap_or(self.snapshot.uptime).max(*oldest);
            } else {
                self.snapshot.connections.push(OwnedConnection {
                    local: socket.local,
                    remote: socket.remote,
                    owner,
                });
            }
        }
    }

    /// systemd holds the listener of a socket unit until its service starts.
    fn name_activated_units(&mut self) {
        let MachineSnapshot {
            listeners, owners, ..
        } = &self.snapshot;
        let unclaimed: Vec<usize> = (0..listeners.len())
            .filter(|index| {
                let owner = &owners[listeners[*index].owner];
                owner.is_systemd() || owner.process.is_none()
            })
            .collect();
        if unclaimed.is_empty() {
            return;
        }

        let units = activation::activated_units().unwrap_or_else(|error| {
            self.note(format!("The ports of socket units are unknown: {error:#}"));
            HashMap::new()
        });
        for index in unclaimed {
            if let Some(unit) = units.get(&self.snapshot.listeners[index].address) {
                self.snapshot.listeners[index].owner = self.intern(SocketOwner {
                    unit: Some(unit.clone()),
                    ..SocketOwner::default()
                });
            }
        }
    }

    fn add_containers(&mut self, containers: &[RunningContainer]) {
        let published: HashSet<u16> = containers
            .iter()
            .flat_map(|container| &container.published)
            .map(|port| port.host.port())
            .collect();
        let MachineSnapshot {
            listeners, owners, ..
        } = &mut self.snapshot;
        listeners
            .retain(|it| !(owners[it.owner].is_engine() && published.contains(&it.address.port())));

        // The containers of a pod have one network. The one that publishes ports stands for all.
        let mut containers: Vec<&RunningContainer> = containers.iter().collect();
        containers.sort_by_key(|container| container.published.is_empty());
        let mut networks: HashSet<u64> = containers::network_id(std::process::id())
            .into_iter()
            .collect();

        for container in containers {
            let network = containers::network_id(container.pid).ok();
            if network.is_none_or(|network| networks.insert(network))
                && let Err(error) = self.add_container(container)
            {
                let name = &container.name;
                self.note(format!(
                    "The peers of the container {name} are unknown: {error}"
                ));
            }
        }
    }

    fn add_container(&mut self, container: &RunningContainer) -> io::Result<()> {
        let owner = self.intern(SocketOwner {
            container: Some(container.name.clone()),
            container_id: Some(container.id.clone()),
            ..SocketOwner::default()
        });
        let age = processes::age(container.pid);
        for port in &container.published {
            let address = port.host;
            self.snapshot.port_ages.insert(address.port(), age);
            self.snapshot
                .listeners
                .push(OwnedListener { address, owner });
        }
        if self.depth == SnapshotDepth::Listeners {
            return Ok(());
        }

        let seen = &mut self.sockets_seen;
        let (mut addresses, sockets) = containers::in_network_of(container.pid, || {
            let sockets = read_sockets(SnapshotDepth::Connections, seen)?;
            Ok((host::addresses(), sockets))
        })?;
        addresses.retain(|address| !address.is_loopback());

        let mut network = ContainerNetwork {
            owner,
            addresses,
            published: container.published.clone(),
            ..ContainerNetwork::default()
        };
        for socket in sockets {
            if socket.state == TcpState::Listen {
                network.listening_ports.insert(socket.local.port());
            } else {
                network.connections.push(OwnedConnection {
                    local: socket.local,
                    remote: socket.remote,
                    owner,
                });
            }
        }
        self.snapshot.containers.push(network);
        Ok(())
    }
}

fn owner_of(
    process: &RunningProcess,
    containers: &[RunningContainer],
    processes: &[RunningProcess],
) -> SocketOwner {
    let container_id = process.place.container_id.clone();
    let container = containers
        .iter()
        .find(|it| Some(&it.id) == container_id.as_ref());
    let ancestors = processes::ancestor_names(process, processes);

    SocketOwner {
        container: container.map(|it| it.name.clone()),
        container_id,
        unit: process.place.unit.clone(),
        user: None,
        uid: Some(process.uid),
        process: Some(process.name.clone()),
        is_child_of_sidecar: ancestors.first() == Some(&"ikada-dp"),
        is_cron_job: ancestors
            .iter()
            .any(|it| ["atd", "cron", "crond"].contains(it)),
    }
}

fn units_by_user(processes: &[RunningProcess]) -> HashMap<u32, BTreeSet<String>> {
    let mut units = HashMap::<u32, BTreeSet<String>>::new();
    for process in processes {
        let owner = SocketOwner {
            unit: process.place.unit.clone(),
            ..SocketOwner::default()
        };
        if let Some(unit) = owner.own_unit() {
            units
                .entry(process.uid)
                .or_default()
                .insert(unit.to_owned());
        }
    }
    units
}
