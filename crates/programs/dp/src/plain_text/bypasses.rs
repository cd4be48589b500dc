//! Finds the connections that the application accepted before its port was redirected.
//!
//! Envoy connects to the application on the same machine, so the kernel lists both ends of such a
//! connection. An accepted socket without that *mirror* is a suspect. The list is no snapshot, so
//! only a suspect of two looks in a row counts.

use super::ledger::CallerId;
use ikada_net::socket_info::{self, SocketInfo, TcpState};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    io,
    net::SocketAddr,
    sync::Arc,
};

/// A client's end of a connection, and the port that it calls.
type Connection = (SocketAddr, u16);

struct Criteria {
    ports: BTreeSet<u16>,
    /// The firewall lets these clients pass on purpose.
    excluded: Vec<IpNet>,
    proxy_user: u32,
    /// The firewall also redirects the calls of the machine's other processes.
    redirects_local_calls: bool,
}

pub struct BypassFinder {
    criteria: Arc<Criteria>,
    suspects: HashSet<Connection>,
}

fn caller_of((client, port): Connection) -> CallerId {
    CallerId::new(client.ip(), port)
}

impl Criteria {
    fn list_sockets(&self) -> io::Result<Vec<SocketInfo>> {
        let mut sockets = Vec::new();
        socket_info::for_each(&[TcpState::Established, TcpState::Other], |socket| {
            let ports = [socket.local.port(), socket.remote.port()];
            // A socket without an inode may be one of countless closed ones.
            let is_open = socket.state == TcpState::Established || socket.inode != 0;
            if is_open && ports.iter().any(|port| self.ports.contains(port)) {
                sockets.push(socket);
            }
        })?;
        Ok(sockets)
    }

    fn is_accepted_by_application(&self, socket: &SocketInfo) -> bool {
        socket.state == TcpState::Established
            && socket.uid != self.proxy_user
            && self.ports.contains(&socket.local.port())
            && !(self.excluded.iter()).any(|it| it.contains(&socket.remote.ip()))
    }

    fn suspects(&self, sockets: &[SocketInfo]) -> HashSet<Connection> {
        let as_client = |it: &SocketInfo| ((it.local, it.remote.port()), it.uid);
        let mut mirrors: HashMap<Connection, u32> = sockets.iter().map(as_client).collect();

        let mut unmirrored = BTreeMap::<CallerId, Vec<Connection>>::new();
        let accepted = sockets.iter();
        for socket in accepted.filter(|it| self.is_accepted_by_application(it)) {
            let connection = (socket.remote, socket.local.port());
            // A process of the application's own user is taken for a part of the workload.
            let is_explained = mirrors.remove(&connection).is_some_and(|user| {
                user == self.proxy_user || user == socket.uid || !self.redirects_local_calls
            });
            if !is_explained {
                let of_caller = unmirrored.entry(caller_of(connection)).or_default();
                of_caller.push(connection);
            }
        }

        // Connection tracking may have given a connection of Envoy another source port.
        let mut spare = BTreeMap::<CallerId, usize>::new();
        mirrors.retain(|_, user| *user == self.proxy_user);
        for connection in mirrors.into_keys() {
            *spare.entry(caller_of(connection)).or_default() += 1;
        }
        unmirrored.retain(|caller, all| all.len() > spare.get(caller).copied().unwrap_or(0));
        unmirrored.into_values().flatten().collect()
    }
}

impl BypassFinder {
    pub fn new(
        ports: BTreeSet<u16>,
        excluded: Vec<IpNet>,
        redirects_local_calls: bool,
    ) -> BypassFinder {
        let criteria = Criteria {
            ports,
            excluded,
            proxy_user: nix::unistd::geteuid().as_raw(),
            redirects_local_calls,
        };
        BypassFinder {
            criteria: Arc::new(criteria),
            suspects: HashSet::new(),
        }
    }

    pub fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Returns the callers whose connections the previous look has suspected too.
    pub async fn look(&mut self) -> BTreeSet<CallerId> {
        let criteria = self.criteria.clone();
        let list = move || Ok(criteria.suspects(&criteria.list_sockets()?));
        let listed = tokio::task::spawn_blocking(list).await;
        let listed: io::Result<_> = listed.unwrap_or_else(|error| Err(error.into()));
        let suspects = listed.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot look for connections that bypass the sidecar");
            HashSet::new()
        });

        let earlier = std::mem::replace(&mut self.suspects, suspects);
        let confirmed = earlier.intersection(&self.suspects);
        confirmed.copied().map(caller_of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "10.0.0.1:5432";
    const APPLICATION: u32 = 100;
    const PROXY: u32 = 200;

    fn socket(local: &str, remote: &str, uid: u32) -> SocketInfo {
        SocketInfo {
            local: local.parse().unwrap(),
            remote: remote.parse().unwrap(),
            state: TcpState::Established,
            receive_queue: 0,
            uid,
            inode: 1,
        }
    }

    fn is_suspected(client: &str, mirror: Option<(&str, u32)>, has_mesh_scope: bool) -> bool {
        let criteria = Criteria {
            ports: [5432].into(),
            excluded: vec!["10.9.0.0/16".parse().unwrap()],
            proxy_user: PROXY,
            redirects_local_calls: has_mesh_scope,
        };
        let mut sockets = vec![socket(SERVER, client, APPLICATION)];
        sockets.extend(mirror.map(|(local, user)| socket(local, SERVER, user)));
        !criteria.suspects(&sockets).is_empty()
    }

    #[test]
    fn a_connection_from_another_machine_bypasses_unless_envoy_mirrors_it() {
        let client = "10.0.0.5:40000";

        assert!(is_suspected(client, None, true));
        assert!(is_suspected(client, Some(("10.0.0.6:40000", PROXY)), true));
        assert!(!is_suspected(client, Some((client, PROXY)), true));
        assert!(!is_suspected(client, Some(("10.0.0.5:777", PROXY)), true));
        assert!(!is_suspected("10.9.0.5:40000", None, true));
    }

    #[test]
    fn a_local_connection_bypasses_only_if_a_new_one_would_be_redirected() {
        let client = "10.0.0.1:40000";

        assert!(is_suspected(client, Some((client, 0)), true));
        assert!(!is_suspected(client, Some((client, 0)), false));
        assert!(!is_suspected(client, Some((client, APPLICATION)), true));
    }
}
