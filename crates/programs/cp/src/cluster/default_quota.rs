//! Derives the store's quota from the memory that this process may use.
//!
//! The limits are read again while the node runs, because a Pod or a unit can be resized in place.

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};
use std::{fs, path::Path, sync::LazyLock};

const MIB: u64 = 1 << 20;
/// What a node needs with an empty store, including its buffers for writes.
const BASE_BYTES: u64 = 64 * MIB;
const MIN_QUOTA_BYTES: u64 = 16 * MIB;
/// A node with a lower default quota keeps no state cache.
const MIN_QUOTA_FOR_CACHE: u64 = 128 * MIB;

/// The default quota in bytes, or `None` if no limit of the memory can be read.
pub fn current() -> Option<u64> {
    let machine = proc_field(&read("/proc/meminfo"), "MemTotal:");
    let cgroup = cgroup_limit(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup"));
    let limits = [
        machine,
        cgroup,
        mapping_limit(Resource::RLIMIT_DATA, "VmData:"),
        mapping_limit(Resource::RLIMIT_AS, "VmSize:"),
    ];
    limits.into_iter().flatten().min().map(for_memory)
}

/// The state cache only speeds up a start, so it gives way to the store.
pub fn has_room_for_cache(store_size: u64) -> bool {
    current().is_none_or(|quota| quota >= MIN_QUOTA_FOR_CACHE && store_size <= quota / 2)
}

/// Leaves a quarter for the quota's reserve, for proxies and for requests.
fn for_memory(bytes: u64) -> u64 {
    let mebibytes = bytes.saturating_sub(BASE_BYTES) / MIB;
    (mebibytes * 3 / 4 * MIB).max(MIN_QUOTA_BYTES)
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The bytes of a line such as `MemTotal: 4096 kB`.
fn proc_field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kibibytes: u64 = rest.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1024)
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

/// The lowest limit of the process's cgroup and of those above it. In a container, the root of the
/// mount may be the only one of them that exists.
fn cgroup_limit(mount: &Path, memberships: &str) -> Option<u64> {
    let mut limits = Vec::new();
    for line in memberships.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (root, files): (_, &[&str]) = match fields.next() {
            Some("") => (mount.to_owned(), &["memory.max", "memory.high"]),
            Some("memory") => (mount.join("memory"), &["memory.limit_in_bytes"]),
            _ => continue,
        };

        let own = Path::new(fields.next().unwrap_or_default().trim_start_matches('/'));
        for group in own.ancestors() {
            let texts = files.iter().map(|file| read(root.join(group).join(file)));
            limits.extend(texts.filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_is_that_of_the_manual() {
        let quotas = [0, 256, 1024, 2048].map(|memory| for_memory(memory * MIB) / MIB);

        assert_eq!(quotas, [16, 144, 720, 1488]);
        assert!(current().is_some());
    }

    #[test]
    fn the_lowest_limit_of_the_enclosing_cgroups_applies() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("a.slice/memory.max", "3000\n"),
            ("a.slice/cp.service/memory.max", "max\n"),
            ("a.slice/cp.service/memory.high", "4000\n"),
            ("memory/memory.limit_in_bytes", "2000\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let limit = |memberships| cgroup_limit(mount.path(), memberships);

        assert_eq!(limit("0::/a.slice/cp.service\n"), Some(3000));
        assert_eq!(limit("5:cpu:/\n4:memory:/docker/1f\n"), Some(2000));
        assert_eq!(limit("0::/\n"), None);
    }
}
