//! How much memory this process has, and how much it may have.
//!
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

/// The lowest limit in bytes, or `None` if none can be read.
pub fn limit() -> Option<u64> {
    let machine = proc_field(&read("/proc/meminfo"), "MemTotal:");
    let cgroup = cgroup_limit(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup"));
    let limits = [
        machine,
        cgroup,
        mapping_limit(Resource::RLIMIT_DATA, "VmData:"),
        mapping_limit(Resource::RLIMIT_AS, "VmSize:"),
    ];
    limits.into_iter().flatten().min()
}

/// Whether the memory that the kernel cannot reclaim has reached nine tenths of the limit. The rest
/// is left to sockets, to the program's own pages and to the next writes.
pub fn is_short() -> bool {
    static LATEST: Mutex<Option<(Instant, bool)>> = Mutex::new(None);

    let mut latest = LATEST.lock();
    latest.take_if(|(read_at, _)| read_at.elapsed() > READING_LIFE);
    let (_, is_short) = *latest.get_or_insert_with(|| {
        let used = proc_field(&read("/proc/self/status"), "RssAnon:");
        let is_short = used
            .zip(limit())
            .is_some_and(|(used, limit)| used >= limit / 10 * 9);
        (Instant::now(), is_short)
    });
    is_short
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
