//! Finds the processes that hold sockets, in `/proc`.

use super::cgroup::{self, CgroupPlace};
use std::{
    collections::{HashMap, HashSet},
    fs,
    path::Path,
    time::{Duration, Instant},
};

/// Processes that share their descriptors can have many millions in total.
pub const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// The unit of the times in `/proc`.
const TICK: Duration = Duration::from_millis(10);

pub struct RunningProcess {
    pub pid: u32,
    pub parent: u32,
    pub name: String,
    /// The effective user.
    pub uid: u32,
    pub place: CgroupPlace,
}

/// The process that holds each socket, by the socket's inode.
#[derive(Default)]
pub struct SocketHolders<'a> {
    pub by_inode: HashMap<u32, &'a RunningProcess>,
    /// The age of each socket's oldest holder, because a master outlives its workers.
    pub ages: HashMap<u32, Duration>,
    /// The processes whose descriptors this user may not see.
    pub hidden: usize,
    pub has_timed_out: bool,
}

/// A name may be any bytes.
fn read_lossy(path: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned())
}

/// Returns the processes that this user can see, sorted by pid as `/proc` lists them.
pub fn list() -> Vec<RunningProcess> {
    // In a container without a cgroup namespace, all paths begin with that of the container.
    let first = read_lossy("/proc/1/cgroup").unwrap_or_default();
    let root = cgroup::systemd_path(&first).strip_suffix("/init.scope");

    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter_map(|pid| read_process(pid, root.unwrap_or_default()))
        .collect()
}

fn read_process(pid: u32, cgroup_root: &str) -> Option<RunningProcess> {
    // The kernel escapes a line break in the name.
    let status = read_lossy(&format!("/proc/{pid}/status"))?;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));

    let cgroups = read_lossy(&format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let path = cgroup::systemd_path(&cgroups);

    Some(RunningProcess {
        pid,
        parent: field("PPid:\t")?.parse().ok()?,
        name: field("Name:\t")?.to_owned(),
        uid: field("Uid:\t")?.split('\t').nth(1)?.parse().ok()?,
        place: cgroup::place(path.strip_prefix(cgroup_root).unwrap_or(path)),
    })
}

/// How long before this process it has started. `/proc/uptime` would not do for the present time,
/// because lxcfs gives it another origin.
pub fn age(pid: u32) -> Duration {
    let start = |process: &str| start_ticks(&read_lossy(&format!("/proc/{process}/stat"))?);

    let starts = start("self").zip(start(&pid.to_string()));
    let ticks = starts.map_or(0, |(own, other)| own.saturating_sub(other));
    TICK * u32::try_from(ticks).unwrap_or(u32::MAX)
}

/// Reads field 22 of `/proc/PID/stat`. The second field is the name, which may be any text.
fn start_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(19)?.parse().ok()
}

/// The names of its nearest ancestors, beginning with its parent. `all` is sorted by pid.
pub fn ancestor_names<'a>(process: &RunningProcess, all: &'a [RunningProcess]) -> Vec<&'a str> {
    const MAX_ANCESTORS: usize = 8;

    let find = |pid: u32| Some(&all[all.binary_search_by_key(&pid, |it| it.pid).ok()?]);
    std::iter::successors(find(process.parent), |it| find(it.parent))
        .take(MAX_ANCESTORS)
        .map(|it| it.name.as_str())
        .collect()
}

/// Of several holders, a service comes before systemd, and a worker before a master that is root.
fn rank(process: &RunningProcess) -> (bool, bool) {
    (process.pid != 1, process.uid != 0)
}

pub fn find_holders<'a>(
    processes: &'a [RunningProcess],
    inodes: &HashSet<u32>,
) -> SocketHolders<'a> {
    let deadline = Instant::now() + SCAN_TIMEOUT;
    let mut holders = SocketHolders::default();

    for process in processes {
        let descriptors = match fs::read_dir(format!("/proc/{}/fd", process.pid)) {
            Ok(descriptors) => descriptors,
            Err(error) => {
                let is_hidden = error.kind() == std::io::ErrorKind::PermissionDenied;
                holders.hidden += usize::from(is_hidden);
                continue;
            }
        };

        let process_age = age(process.pid);
        for descriptor in descriptors.map_while(Result::ok) {
            if Instant::now() > deadline {
                holders.has_timed_out = true;
                return holders;
            }
            if let Some(inode) = socket_inode(&descriptor.path())
                && inodes.contains(&inode)
            {
                let holder = holders.by_inode.entry(inode).or_insert(process);
                if rank(process) > rank(holder) {
                    *holder = process;
                }

                let oldest = holders.ages.entry(inode).or_default();
                *oldest = process_age.max(*oldest);
            }
        }
    }
    holders
}

fn socket_inode(descriptor: &Path) -> Option<u32> {
    let target = fs::read_link(descriptor).ok()?;
    let number = target.to_str()?.strip_prefix("socket:[")?;
    number.strip_suffix(']')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{net::TcpListener, os::fd::AsRawFd};

    #[test]
    fn a_name_cannot_change_the_start_of_a_process() {
        let stat = "7 (a) 1 2) S 1 7 7 0 -1 4194560 9 0 0 0 3 4 0 0 20 0 1 0 62480 8192 5";

        assert_eq!(start_ticks(stat), Some(62480));
    }

    #[test]
    fn the_holder_of_a_listener_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let descriptor = format!("/proc/self/fd/{}", listener.as_raw_fd());
        let inode = socket_inode(Path::new(&descriptor)).unwrap();
        let own = [read_process(std::process::id(), "").unwrap()];

        let holders = find_holders(&own, &[inode].into());

        assert_eq!(holders.by_inode.len(), 1);
        assert_eq!(holders.ages[&inode], Duration::ZERO);
        assert_eq!(
            holders.by_inode[&inode].uid,
            nix::unistd::geteuid().as_raw()
        );
    }
}
