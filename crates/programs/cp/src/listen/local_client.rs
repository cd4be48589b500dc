//! Finds out who has opened a connection from this machine. Only root and the node's own user are
//! trusted, because they can read the data directory anyway.
//!
//! A proxy is never trusted, whoever runs it. A MeshProxyPatch, an external service or a MeshMetric
//! can point it at any local port, and a TCP route adds no header. Only the process at the other
//! end tells such a connection from that of a local user.

use ikada_net::socket_info::{SocketInfo, TcpState, look_up};
use nix::unistd::{Uid, User, geteuid};
use std::{
    collections::{HashMap, HashSet},
    fs,
    io::{self, Read},
    net::SocketAddr,
    sync::{Arc, LazyLock},
};
use tokio::sync::OnceCell;

/// The names of the programs that start Envoy, and of the users that their units run as.
const SUPERVISORS: [&str; 2] = ["ikada-dp", "kuma-dp"];

/// Who has opened a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Opener {
    /// Root or the node's own user.
    Owner,
    /// Another user or a proxy has opened it, or may have.
    Unprivileged,
    /// Nobody can tell any more, because the client has closed it.
    Gone,
}

/// The other end of a TCP connection from a loopback address.
pub struct LocalClient {
    client: SocketAddr,
    server: SocketAddr,
    opener: OnceCell<Opener>,
}

impl LocalClient {
    pub fn new(client: SocketAddr, server: SocketAddr) -> Arc<LocalClient> {
        let server = SocketAddr::new(server.ip().to_canonical(), server.port());
        Arc::new(LocalClient {
            client,
            server,
            opener: OnceCell::new(),
        })
    }

    /// It is found out once for each connection.
    pub async fn opener(&self) -> Opener {
        let client = self.client;
        let server = self.server;
        let find = async || {
            tokio::task::spawn_blocking(move || opener(client, server))
                .await
                .unwrap_or(Opener::Unprivileged)
        };
        *self.opener.get_or_init(find).await
    }
}

fn opener(client: SocketAddr, server: SocketAddr) -> Opener {
    // The proxies' sockets are listed first. A socket that is still open afterwards was therefore
    // open while they were listed.
    let mut sockets = HashSet::new();
    let mut users = HashSet::new();
    let pids = proxy_processes();
    for pid in &pids {
        match fs::read_dir(format!("/proc/{pid}/fd")).and_then(|files| {
            files
                .map(|file| socket_of(&file?))
                .collect::<io::Result<Vec<_>>>()
        }) {
            Ok(open) => sockets.extend(open.into_iter().flatten()),
            // A Rego worker opens no connections, and hides its files even from its own user. It
            // takes its name just before that, so the name is read after the failure.
            Err(_) if is_rego_worker(*pid) => {}
            // The files of another user's process are hidden, so any socket of that user may be the
            // proxy's.
            Err(_) => users.extend(user_of(*pid)),
        }
    }
    let is_proxy = match look_up(client, server) {
        Ok(SocketInfo { inode: 0, .. }) => return Opener::Gone,
        Ok(SocketInfo { uid, .. }) if !is_owning_user(uid) => return Opener::Unprivileged,
        Ok(SocketInfo { uid, inode, .. }) => {
            // The unit hides the processes of other users.
            let is_proxy_user = || {
                User::from_uid(Uid::from_raw(uid))
                    .ok()
                    .flatten()
                    .is_some_and(|user| SUPERVISORS.contains(&user.name.as_str()))
            };
            sockets.contains(&inode) || users.contains(&uid) || is_proxy_user()
        }
        // If this end is still open, a NAT rule has hidden the client's socket.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return if look_up(server, client).is_ok_and(|own| own.state == TcpState::Established) {
                Opener::Unprivileged
            } else {
                Opener::Gone
            };
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "a local connection is anonymous, because its owner cannot be found; use \
                 apiServer.unixSocket"
            );
            return Opener::Unprivileged;
        }
    };
    if is_proxy {
        tracing::debug!(
            %client,
            "a local connection is anonymous, because it belongs to a proxy or to a proxy's user"
        );
        return Opener::Unprivileged;
    }
    Opener::Owner
}

/// Whether this is root or the node's own user.
pub fn is_owning_user(uid: u32) -> bool {
    static UNMAPPED: LazyLock<Option<u32>> = LazyLock::new(|| {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        unmapped_uid(
            &read("/proc/self/uid_map"),
            &read("/proc/sys/kernel/overflowuid"),
        )
    });
    (uid == 0 || uid == geteuid().as_raw()) && *UNMAPPED != Some(uid)
}

/// The id that all users outside of this process's user namespace seem to have. It is `None` if the
/// namespace has all users.
fn unmapped_uid(uid_map: &str, overflow_uid: &str) -> Option<u32> {
    const USUAL_OVERFLOW_UID: u32 = 65534;

    let has_all = uid_map.split_whitespace().eq(["0", "0", "4294967295"]);
    (!has_all).then(|| overflow_uid.trim().parse().unwrap_or(USUAL_OVERFLOW_UID))
}

/// Whether this process is a proxy.
pub fn is_proxy_process(pid: u32) -> bool {
    name_and_parent(pid)
        .is_some_and(|(name, parent)| is_proxy(&name, name_and_parent(parent).as_ref()))
}

fn is_proxy(name: &str, parent: Option<&(String, u32)>) -> bool {
    name.starts_with("envoy")
        || SUPERVISORS.contains(&name)
        || parent.is_some_and(|(name, _)| SUPERVISORS.contains(&name.as_str()))
}

fn is_rego_worker(pid: u32) -> bool {
    name_and_parent(pid).is_some_and(|(name, _)| name == ikada_rego::WORKER_NAME)
}

/// The kernel does not say which processes hold a socket, and any process can become a proxy by
/// `exec`. So no part of this list can be kept for a later connection.
fn proxy_processes() -> Vec<u32> {
    let pids = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let all: HashMap<u32, (String, u32)> = pids
        .filter_map(|pid| Some((pid, name_and_parent(pid)?)))
        .collect();
    all.iter()
        .filter(|(_, (name, parent))| is_proxy(name, all.get(parent)))
        .map(|(pid, _)| *pid)
        .collect()
}

/// It is `None` for a process that has ended.
fn name_and_parent(pid: u32) -> Option<(String, u32)> {
    // One read returns the first fields. Reading to the end takes several more system calls.
    let mut start = [0; 256];
    let mut file = fs::File::open(format!("/proc/{pid}/stat")).ok()?;
    let len = file.read(&mut start).ok()?;

    let stat = String::from_utf8_lossy(&start[..len]);
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
    Some((
        name.to_owned(),
        fields
            .split(' ')
            .nth(1)
            .filter(|_| !fields.starts_with('Z'))?
            .parse()
            .ok()?,
    ))
}

fn user_of(pid: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    // A process that is exiting has no memory and no sockets any more, and its files are hidden
    // even from its own user.
    status
        .lines()
        .find_map(|line| {
            line.strip_prefix("Uid:")?
                .split_whitespace()
                .nth(1)?
                .parse()
                .ok()
        })
        .filter(|_| status.contains("VmSize:"))
}

/// The inode of an open file, if it is a socket.
fn socket_of(file: &fs::DirEntry) -> io::Result<Option<u32>> {
    match fs::read_link(file.path()) {
        Ok(target) => Ok(target.to_str().and_then(|target| {
            target
                .strip_prefix("socket:[")?
                .strip_suffix(']')?
                .parse()
                .ok()
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_overflow_id_is_a_user_only_in_a_namespace_that_has_all_users() {
        assert_eq!(unmapped_uid("   0   0 4294967295\n", "65534\n"), None);
        assert_eq!(unmapped_uid("65534 1000 1\n", "65534\n"), Some(65534));
        assert_eq!(unmapped_uid("", ""), Some(65534));
    }
}
