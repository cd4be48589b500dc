//! Notices an operation of the disk while it hangs.
//!
//! Each call is timed by itself, however many calls a write takes. A periodic probe finds the hung
//! disk of an idle node, and ends the alarm. It also finds a disk that is too slow for writes.

use super::CHECK_INTERVAL;
use crate::store::RaftStore;
use ikada_store::disk::{Disk, DiskFile, DiskLock, OpenMode};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// In the directory of snapshots, where a start removes every temporary file.
const PROBE_FILE: &str = "probe.tmp";
/// So many probes in a row begin or end the alarm of a slow disk.
const CONFIRMING_PROBES: u32 = 3;

/// A write waits for the running sync and then for its own, and both must end within its deadline.
fn slow_sync_limit(write_deadline: Duration) -> Duration {
    (write_deadline * 2 / 5).max(2 * CHECK_INTERVAL)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskWork {
    /// One call for the log, a vote or the probe.
    Small,
    /// One call for a snapshot, whose only sync covers the whole state.
    Snapshot,
    /// A whole update of the state cache. sled does not show its calls.
    StateCache,
}

impl DiskWork {
    fn limit(self) -> Duration {
        Duration::from_secs(match self {
            DiskWork::Small => 10,
            DiskWork::Snapshot => 60,
            DiskWork::StateCache => 300,
        })
    }
}

struct PendingWork {
    kind: DiskWork,
    /// `None` until the first check after it began.
    waited: Option<Duration>,
}

impl PendingWork {
    fn is_overdue(&self) -> bool {
        self.waited >= Some(self.kind.limit())
    }
}

#[derive(Default)]
struct WatchState {
    next_id: u64,
    pending: BTreeMap<u64, PendingWork>,
    overdue: Option<DiskWork>,
    /// The limit that the syncs of a slow disk exceed.
    slower_than: Option<Duration>,
    /// How many probes in a row have contradicted `slower_than`.
    contrary_probes: u32,
}

impl WatchState {
    fn record_probe_time(&mut self, took: Duration, limit: Duration) {
        let found = (took >= limit).then_some(limit);
        if found == self.slower_than {
            self.contrary_probes = 0;
            return;
        }

        self.contrary_probes += 1;
        if self.contrary_probes >= CONFIRMING_PROBES {
            self.slower_than = found;
            self.contrary_probes = 0;
        }
    }

    fn find_overdue(&self) -> Option<DiskWork> {
        let overdue = self.pending.values().find(|work| work.is_overdue());
        overdue.map(|work| work.kind)
    }
}

/// The operations that have not returned yet.
#[derive(Default)]
pub(crate) struct DiskWatch(Mutex<WatchState>);

/// An operation is pending until this is dropped.
pub(crate) struct WorkGuard<'a> {
    watch: &'a DiskWatch,
    id: u64,
}

impl Drop for WorkGuard<'_> {
    fn drop(&mut self) {
        self.watch.0.lock().pending.remove(&self.id);
    }
}

impl DiskWatch {
    pub(crate) fn begin(&self, kind: DiskWork) -> WorkGuard<'_> {
        let mut state = self.0.lock();
        let id = state.next_id;
        state.next_id += 1;
        state.pending.insert(id, PendingWork { kind, waited: None });
        WorkGuard { watch: self, id }
    }

    fn during<T>(&self, kind: DiskWork, work: impl FnOnce() -> T) -> T {
        let _pending = self.begin(kind);
        work()
    }

    /// Counts the time since the last check.
    pub(super) fn advance(&self, elapsed: Duration) {
        let mut state = self.0.lock();
        for work in state.pending.values_mut() {
            work.waited = Some(
                work.waited
                    .map_or(Duration::ZERO, |waited| waited + elapsed),
            );
        }
        state.overdue = state.overdue.or(state.find_overdue());
    }

    /// Ends the alarm, unless the probe or anything else is overdue.
    fn finish_probe(&self, probe: WorkGuard<'_>, write_deadline: Duration) {
        let mut state = self.0.lock();
        state.overdue = state.find_overdue();

        // A probe begins right after a check, and its time is counted from the next one.
        let waited = state.pending.get(&probe.id).and_then(|work| work.waited);
        let took = waited.map_or(Duration::ZERO, |waited| waited + CHECK_INTERVAL);
        state.record_probe_time(took, slow_sync_limit(write_deadline));

        drop(state);
        drop(probe);
    }

    pub(crate) fn alarm(&self) -> Option<String> {
        let state = self.0.lock();
        let Some(kind) = state.overdue else {
            return Some(format!(
                "the disk of this node is too slow for writes: each sync takes over {} s",
                state.slower_than?.as_secs()
            ));
        };

        let what = match kind {
            DiskWork::Small => "a write or sync",
            DiskWork::Snapshot => "a write or sync of a snapshot",
            DiskWork::StateCache => "an update of the state cache",
        };
        Some(format!(
            "the disk of this node hangs: {what} has not returned within {} s",
            kind.limit().as_secs()
        ))
    }
}

/// A file system whose changes are timed.
pub(crate) struct WatchedDisk {
    inner: Arc<dyn Disk>,
    watch: Arc<DiskWatch>,
    snapshots: PathBuf,
    probe_file: Mutex<Option<Arc<dyn DiskFile>>>,
}

impl WatchedDisk {
    pub(crate) fn new(inner: Arc<dyn Disk>, data_dir: &Path, watch: Arc<DiskWatch>) -> Self {
        WatchedDisk {
            inner,
            watch,
            snapshots: data_dir.join("snapshots"),
            probe_file: Mutex::default(),
        }
    }

    fn kind_of(&self, path: &Path) -> DiskWork {
        if path.starts_with(&self.snapshots) {
            DiskWork::Snapshot
        } else {
            DiskWork::Small
        }
    }

    /// Writes and syncs one byte. The file has no name, so the data directory stays as it is.
    fn write_probe(&self) -> io::Result<()> {
        let kept = self.probe_file.lock().take();
        let file = match kept {
            Some(file) => file,
            None => {
                let path = self.snapshots.join(PROBE_FILE);
                let file = self.inner.open(&path, OpenMode::Create)?;
                self.inner.remove_file(&path)?;
                file
            }
        };
        file.write_at(&[1], 0)?;
        file.sync_data()?;
        *self.probe_file.lock() = Some(file);
        Ok(())
    }
}

impl RaftStore {
    pub(super) async fn probe_disk(self: Arc<Self>) {
        if !self.blocking {
            // Nothing blocks in a simulation, whose disk only says how long a sync takes.
            let probe = self.health.disk.begin(DiskWork::Small);
            tokio::time::sleep(self.disk.sync_delay()).await;
            self.health.disk.finish_probe(probe, self.deadline);
            return;
        }

        let probed = tokio::task::spawn_blocking(move || {
            let probe = self.health.disk.begin(DiskWork::Small);
            // A full or failing disk does not hang, and the log reports it.
            if let Err(error) = self.disk.write_probe() {
                tracing::debug!(%error, "the probe of the disk failed");
            }
            self.health.disk.finish_probe(probe, self.deadline);
            self.sealed.refresh_alarm();
        });
        probed.await.ok();
    }
}

impl Disk for WatchedDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.watch
            .during(self.kind_of(path), || self.inner.create_dir_all(path))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let kind = self.kind_of(path);
        Ok(Arc::new(WatchedFile {
            inner: self.watch.during(kind, || self.inner.open(path, mode))?,
            watch: self.watch.clone(),
            kind,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.watch
            .during(self.kind_of(to), || self.inner.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.watch
            .during(self.kind_of(path), || self.inner.remove_file(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.watch
            .during(self.kind_of(dir), || self.inner.sync_dir(dir))
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        self.inner.lock(path)
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        self.inner.free_space(path)
    }

    fn sync_delay(&self) -> Duration {
        self.inner.sync_delay()
    }
}

struct WatchedFile {
    inner: Arc<dyn DiskFile>,
    watch: Arc<DiskWatch>,
    kind: DiskWork,
}

impl DiskFile for WatchedFile {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.watch
            .during(self.kind, || self.inner.write_at(data, offset))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.watch.during(self.kind, || self.inner.allocate(len))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.watch.during(self.kind, || self.inner.truncate(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.watch.during(self.kind, || self.inner.sync_data())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_store::disk::RealDisk;

    const DEADLINE: Duration = Duration::from_secs(5);

    fn pass(watch: &DiskWatch, seconds: u32) {
        (0..seconds).for_each(|_| watch.advance(Duration::from_secs(1)));
    }

    #[test]
    fn slow_calls_do_not_add_up() {
        let watch = DiskWatch::default();
        for _ in 0..3 {
            watch.during(DiskWork::Small, || pass(&watch, 9));
        }
        watch.during(DiskWork::Snapshot, || pass(&watch, 50));

        assert_eq!(watch.alarm(), None);
    }

    #[test]
    fn the_alarm_begins_during_a_call_and_ends_with_a_timely_probe_after_it() {
        let watch = DiskWatch::default();
        let hung = watch.begin(DiskWork::Small);
        pass(&watch, 11);
        watch.finish_probe(watch.begin(DiskWork::Small), DEADLINE);
        assert!(watch.alarm().is_some());

        drop(hung);
        let late = watch.begin(DiskWork::Small);
        pass(&watch, 11);
        watch.finish_probe(late, DEADLINE);
        assert!(watch.alarm().is_some());

        watch.finish_probe(watch.begin(DiskWork::Small), DEADLINE);
        assert_eq!(watch.alarm(), None);
    }

    #[test]
    fn only_a_disk_that_stays_too_slow_for_writes_raises_the_alarm() {
        let has_alarm = |probe_seconds: &[u32], deadline| {
            let watch = DiskWatch::default();
            for seconds in probe_seconds {
                let probe = watch.begin(DiskWork::Small);
                pass(&watch, *seconds);
                watch.finish_probe(probe, deadline);
            }
            watch.alarm().is_some()
        };

        assert!(has_alarm(&[4, 2, 4], DEADLINE));
        assert!(has_alarm(&[4, 4, 4, 0, 0, 4, 0], DEADLINE));
        assert!(!has_alarm(&[4, 4, 4, 0, 0, 0], DEADLINE));
        assert!(!has_alarm(&[9, 9, 1, 9, 9], DEADLINE));
        assert!(!has_alarm(&[4, 4, 4], 4 * DEADLINE));
    }

    #[test]
    fn the_probe_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let disk = WatchedDisk::new(Arc::new(RealDisk), dir.path(), Arc::default());
        disk.create_dir_all(&disk.snapshots).unwrap();

        disk.write_probe().unwrap();
        disk.write_probe().unwrap();

        assert!(disk.list(&disk.snapshots).unwrap().is_empty());
    }
}
