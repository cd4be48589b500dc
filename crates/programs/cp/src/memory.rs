//! How much memory this process may have, and how much of that is free.
//!
//! Each limit is compared with all that it counts: a cgroup's with its sockets, kernel memory and
//! other processes, and the machine's with everything that runs there. The page cache is free.
//! The limits are read again while the node runs, because a Pod or a unit can be resized in place.

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};
use parking_lot::Mutex;
use std::{
    fs,
    path::Path,
    sync::LazyLock,
    time::{Duration, Instant},
};

/// How long one reading is used for arriving proxies.
const READING_LIFE: Duration = Duration::from_millis(100);

/// One limit, and what is left of it, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limit {
    total: u64,
    free: u64,
}

impl Limit {
    fn with_used(total: u64, used: u64) -> Limit {
        let free = total.saturating_sub(used);
        Limit { total, free }
    }

    /// A tenth is left for arrivals that are under way, for the program's own pages and for the
    /// next writes. Those grow with the node, so a small node needs no tenth of a large machine
    /// that other software fills.
    fn is_short(self, own_bytes: u64) -> bool {
        self.free <= (self.total / 10).min(own_bytes / 4)
    }
}

/// The files of a memory cgroup.
struct CgroupFiles {
    limits: &'static [&'static str],
    usage: &'static str,
    /// The lines of `memory.stat` that the kernel can reclaim without swap.
    reclaimable: &'static [&'static str],
}

const CGROUP_V1: CgroupFiles = CgroupFiles {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    reclaimable: &["total_active_file ", "total_inactive_file "],
};
const CGROUP_V2: CgroupFiles = CgroupFiles {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    reclaimable: &["active_file ", "inactive_file ", "slab_reclaimable "],
};

/// The lowest limit in bytes, or `None` if none can be read.
pub fn limit() -> Option<u64> {
    limits(own_bytes()).iter().map(|limit| limit.total).min()
}

/// Whether so little is left of a limit that the node should take no further proxies.
pub fn is_short() -> bool {
    static LATEST: Mutex<Option<(Instant, bool)>> = Mutex::new(None);

    let mut latest = LATEST.lock();
    latest.take_if(|(read_at, _)| read_at.elapsed() > READING_LIFE);
    let (_, is_short) = *latest.get_or_insert_with(|| {
        let own = own_bytes();
        let is_short = limits(own).iter().any(|limit| limit.is_short(own));
        (Instant::now(), is_short)
    });
    is_short
}

/// The memory from which the budget for requests is taken.
#[derive(Debug)]
pub struct ProcessMemory;

impl ikada_request_budget::Memory for ProcessMemory {
    fn limit(&self) -> Option<u64> {
        limit()
    }

    fn free(&self) -> Option<u64> {
        limits(own_bytes()).iter().map(|limit| limit.free).min()
    }

    fn reclaim(&self) {
        #[cfg(feature = "jemalloc")]
        crate::allocator::return_free_pages();
    }
}

fn own_bytes() -> u64 {
    proc_field(&read("/proc/self/status"), "RssAnon:").unwrap_or(0)
}

fn limits(own_bytes: u64) -> Vec<Limit> {
    let mut all = cgroup_limits(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup"));
    all.extend(machine_limit(&read("/proc/meminfo")));

    let mappings = [
        mapping_limit(Resource::RLIMIT_DATA, "VmData:"),
        mapping_limit(Resource::RLIMIT_AS, "VmSize:"),
    ];
    for total in mappings.into_iter().flatten() {
        all.push(Limit::with_used(total, own_bytes));
    }
    all
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The number on the line that begins with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// The bytes of a line such as `MemTotal: 4096 kB`.
fn proc_field(text: &str, name: &str) -> Option<u64> {
    field(text, name)?.checked_mul(1024)
}

/// The kernel ends no process while it can swap.
fn machine_limit(meminfo: &str) -> Option<Limit> {
    let total = proc_field(meminfo, "MemTotal:")?;
    let available = proc_field(meminfo, "MemAvailable:").unwrap_or(total);
    let swap = proc_field(meminfo, "SwapFree:").unwrap_or(0);
    let free = (available + swap).min(total);
    Some(Limit { total, free })
}

/// An rlimit also counts mappings that hold no data, such as the stacks of threads. They are
/// measured once, so that the quota does not move with the load.
fn mapping_limit(resource: Resource, field: &str) -> Option<u64> {
    static FIRST_STATUS: LazyLock<String> = LazyLock::new(|| read("/proc/self/status"));

    let (limit, _) = getrlimit(resource).ok()?;
    if limit == RLIM_INFINITY {
        return None;
    }

    let mapped = proc_field(&FIRST_STATUS, field).unwrap_or(0);
    let used = proc_field(&FIRST_STATUS, "RssAnon:").unwrap_or(0);
    let left = limit.saturating_sub(mapped.saturating_sub(used));
    // The allocator keeps the mappings of the pages that it has given back.
    Some(left / 4 * 3)
}

/// The limits of the process's cgroup and of those above it. In a container, the root of the mount
/// may be the only one of them that exists.
fn cgroup_limits(mount: &Path, memberships: &str) -> Vec<Limit> {
    let mut limits = Vec::new();
    for line in memberships.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (root, files) = match fields.next() {
            Some("") => (mount.to_owned(), &CGROUP_V2),
            Some("memory") => (mount.join("memory"), &CGROUP_V1),
            _ => continue,
        };

        let own = Path::new(fields.next().unwrap_or_default().trim_start_matches('/'));
        let groups = own.ancestors().map(|group| root.join(group));
        limits.extend(groups.filter_map(|group| cgroup_limit(&group, files)));
    }
    limits
}

fn cgroup_limit(group: &Path, files: &CgroupFiles) -> Option<Limit> {
    /// Version 1 shows a number near 2^63 for a cgroup without a limit.
    const UNLIMITED: u64 = 1 << 62;

    let number = |file: &str| read(group.join(file)).trim().parse::<u64>().ok();
    let total = files.limits.iter().filter_map(|file| number(file)).min();
    let total = total.filter(|total| *total < UNLIMITED)?;

    let usage = number(files.usage).unwrap_or(0);
    let stat = read(group.join("memory.stat"));
    let reclaimable = files.reclaimable.iter().filter_map(|it| field(&stat, it));
    let used = usage.saturating_sub(reclaimable.sum());
    Some(Limit::with_used(total, used))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn each_enclosing_cgroup_counts_all_but_what_can_be_reclaimed() {
        let mount = tempfile::tempdir().unwrap();
        let stat = "anon 900\nfile 1200\nsock 400\nshmem 200\ninactive_file 700\nactive_file 300\n\
                    slab_reclaimable 100\n";
        let old_stat = "inactive_file 1\ntotal_inactive_file 500\ntotal_active_file 100\n";
        for (file, text) in [
            ("a.slice/memory.max", "3000\n"),
            ("a.slice/memory.current", "2900\n"),
            ("a.slice/memory.stat", stat),
            ("a.slice/cp.service/memory.max", "max\n"),
            ("a.slice/cp.service/memory.high", "4000\n"),
            ("a.slice/cp.service/memory.current", "1000\n"),
            ("memory/docker/memory.limit_in_bytes", "9223372036854771712"),
            ("memory/memory.limit_in_bytes", "2000\n"),
            ("memory/memory.usage_in_bytes", "1900\n"),
            ("memory/memory.stat", old_stat),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let limits = |memberships| cgroup_limits(mount.path(), memberships);

        assert_eq!(
            limits("0::/a.slice/cp.service\n"),
            [Limit::with_used(4000, 1000), Limit::with_used(3000, 1800)]
        );
        assert_eq!(
            limits("5:cpu:/\n4:memory:/docker/1f\n"),
            [Limit::with_used(2000, 1300)]
        );
        assert_eq!(limits("0::/\n"), []);
    }

    #[test]
    fn another_process_in_the_cgroup_leaves_the_node_less() {
        let limit = |used| Limit::with_used(1000 * MIB, used * MIB);

        assert!(!limit(760).is_short(760 * MIB));
        assert!(limit(760 + 150).is_short(760 * MIB));
    }

    #[test]
    fn a_busy_machine_is_short_only_if_little_is_left_for_the_node() {
        let is_short = |available_mib: u64, swap_mib: u64| {
            let meminfo = format!(
                "MemTotal: 67108864 kB\nMemAvailable: {} kB\nSwapFree: {} kB\n",
                available_mib << 10,
                swap_mib << 10
            );
            machine_limit(&meminfo).unwrap().is_short(400 * MIB)
        };

        assert!(!is_short(650, 0), "99% are in use");
        assert!(is_short(90, 0));
        assert!(!is_short(90, 1000));
    }
}
