//! Scheduled backups. Every node writes its own, so that they go on without a leader and outlive
//! any one machine.
//!
//! While the process runs, the schedule follows the monotonic clock. The wall clock only decides
//! whether a backup is due at the start.
//!
//! A backup is also due when a rotation has changed the keys, because proxies and zones would
//! reject a cluster that is restored from an earlier one. That is so even before the rotation ends,
//! and it may wait for days.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod folder;

pub use folder::disk_space;

use folder::{BackupError, Folder};
use ikada_ca::rotation::KeyVersions;
use ikada_config::Backup;
use ikada_metrics::BackupMetrics;
use ikada_model::{Kind, Timestamp, now};
use ikada_raft::{Keys, RaftStore};
use ikada_world::{ChangeSet, Replicator};
use parking_lot::Mutex;
use std::{path::PathBuf, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The longest pause after a failure.
const RETRY: Duration = Duration::from_secs(60);
/// How often the time of the newest backup is compared with the clock, and how far it may be off.
const CLOCK_CHECK: Duration = Duration::from_secs(30);
/// How long a starting node waits for its cluster before it backs up its own state.
const CATCH_UP: Duration = Duration::from_secs(30);
/// How often a new node looks for a mesh meanwhile.
const MESH_CHECK: Duration = Duration::from_secs(2);
/// How long the keys must be unchanged before they are backed up. Most steps follow sooner.
const STEADY_KEYS: Duration = Duration::from_secs(3);
/// For this long, one backup of new keys replaces the other, so that the steps of a rotation
/// displace little history. It is short, because the replaced one may be the last before a mistake.
const KEY_SERIES: Duration = Duration::from_secs(120);

/// How this node's backups are doing.
#[derive(Clone, Debug)]
pub struct BackupStatus {
    /// The newest verified backup.
    pub newest: Option<PathBuf>,
    /// When the next backup is, or was, due.
    pub due: Instant,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// The task that writes this node's backups.
pub struct Backups {
    /// The settings.
    pub settings: Backup,
    store: Arc<RaftStore>,
    folder: Folder,
    metrics: BackupMetrics,
    status: Mutex<BackupStatus>,
}

/// The time until a backup is due. One that claims to be from the future is not trusted.
fn time_until_due(newest: Timestamp, now: Timestamp, interval: Duration) -> Duration {
    u64::try_from(now.0.saturating_sub(newest.0)).map_or(Duration::ZERO, |age| {
        interval.saturating_sub(Duration::from_nanos(age))
    })
}

fn may_change_keys(changes: &ChangeSet) -> bool {
    let mut keys = changes.policy.iter().filter_map(|change| change.key());
    keys.any(|key| matches!(key.kind, Kind::Secret | Kind::Config))
}

/// Runs file operations off the runtime. The thread is detached, so that a hung network mount
/// cannot keep the process from exiting.
async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let (done, result) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new()
        .name("backup".to_owned())
        .spawn(move || drop(done.send(work())));
    thread.map_err(BackupError::Thread)?;
    result.await.map_err(|_| BackupError::Panicked)?
}

impl Backups {
    /// With `keys`, backups are encrypted.
    pub fn new(
        settings: Backup,
        store: Arc<RaftStore>,
        keys: Option<Keys>,
        metrics: BackupMetrics,
    ) -> Arc<Backups> {
        let folder = Folder::new(
            &settings.directory,
            &store.cluster_id().to_string(),
            store.node_id(),
            keys,
        );
        metrics
            .interval
            .set(settings.interval.as_secs().try_into().unwrap_or(i64::MAX));
        let status = Mutex::new(BackupStatus {
            newest: None,
            due: Instant::now() + CATCH_UP,
            error: None,
        });
        Arc::new(Backups {
            settings,
            store,
            folder,
            metrics,
            status,
        })
    }

    /// How the backups are doing now.
    pub fn status(&self) -> BackupStatus {
        self.status.lock().clone()
    }

    /// The time and the size in bytes of the newest verified backup.
    pub fn newest(&self) -> Option<(Timestamp, u64)> {
        let seconds = self.metrics.last_success.get();
        let bytes = self.metrics.bytes.get();
        (seconds > 0).then(|| {
            (
                Timestamp(seconds.saturating_mul(1_000_000_000)),
                bytes.unsigned_abs(),
            )
        })
    }

    /// Writes backups until `stop`. `serving` is cancelled once the node has caught up and created
    /// its default resources.
    pub async fn run(self: Arc<Self>, serving: CancellationToken, stop: CancellationToken) {
        let schedule = async {
            self.encrypt_earlier().await;
            let (mut pause, resumed_index) = self.resume().await;
            timeout(CATCH_UP, self.has_content(&serving)).await.ok();

            let mut saved_keys = KeyVersions::of(&self.store.world());
            if saved_keys.newest > resumed_index {
                saved_keys = KeyVersions::default();
            }
            let mut written = None;
            // When the first backup for new keys was written, if the newest one is such a backup.
            let mut key_series: Option<Instant> = None;
            loop {
                let has_new_keys = tokio::select! {
                    _ = timeout(pause, self.follow_clock(written)) => false,
                    () = self.until_keys_differ(saved_keys) => true,
                };
                saved_keys = KeyVersions::of(&self.store.world());
                key_series.take_if(|began| !has_new_keys || began.elapsed() > KEY_SERIES);

                let superseded = key_series.and(self.status().newest);
                let error = self.take(superseded).await.err().map(|e| e.to_string());
                if has_new_keys && error.is_none() {
                    key_series.get_or_insert_with(Instant::now);
                }
                pause = if error.is_none() {
                    written = Some(Instant::now());
                    self.settings.interval
                } else {
                    written = None;
                    self.settings.interval.min(RETRY)
                };
                if let Some(error) = &error {
                    self.metrics.failures.inc();
                    tracing::error!(error, "the scheduled backup failed");
                }
                self.status.lock().error = error;
            }
        };
        stop.run_until_cancelled(schedule).await;
    }

    /// Returns when the keys have changed, and have then stayed as they are for a moment.
    async fn until_keys_differ(&self, saved: KeyVersions) {
        let mut seen = saved;
        loop {
            let mut changes = self.store.subscribe();
            let present = KeyVersions::of(&self.store.world());
            if present == saved {
                while changes.recv().await.is_ok_and(|set| !may_change_keys(&set)) {}
            } else if present == seen {
                return;
            }
            drop(changes);

            seen = KeyVersions::of(&self.store.world());
            sleep(STEADY_KEYS).await;
        }
    }

    /// A zone gets its meshes after the node's start. A first backup without them would be the only
    /// one for a whole interval.
    async fn has_content(&self, serving: &CancellationToken) {
        serving.cancelled().await;
        while self.store.world().list(Kind::Mesh).next().is_none() {
            sleep(MESH_CHECK).await;
        }
    }

    /// Corrects the reported time of the newest backup after a step of the clock. Otherwise a wrong
    /// one would raise or hide the alert until the next backup. It never returns.
    async fn follow_clock(&self, written: Option<Instant>) {
        let Some(written) = written else {
            return std::future::pending().await;
        };
        loop {
            sleep(CLOCK_CHECK).await;
            let time = now().seconds() - written.elapsed().as_secs().cast_signed();
            if time.abs_diff(self.metrics.last_success.get()) > CLOCK_CHECK.as_secs() {
                self.metrics.last_success.set(time);
            }
        }
    }

    /// An encrypted data directory must not keep its secrets in earlier backups.
    async fn encrypt_earlier(&self) {
        let folder = self.folder.clone();
        if self.settings.is_in_data_dir
            && let Err(error) = detached(move || folder.encrypt_all()).await
        {
            tracing::error!(%error, "an earlier backup cannot be encrypted, so delete it");
        }
    }

    /// Finds the backup of an earlier run, so that a node that restarts often does not rotate its
    /// older backups away. Returns the time until the next one, and the last log entry in it.
    async fn resume(&self) -> (Duration, u64) {
        let folder = self.folder.clone();
        let newest = detached(move || {
            folder
                .list()?
                .pop()
                .map(|file| Ok((folder.verify(&file.path)?, file)))
                .transpose()
        })
        .await;
        match newest {
            Ok(Some((size, file))) => {
                let pause = time_until_due(file.time, now(), self.settings.interval);
                let index = file.index;
                self.succeeded(file, size, pause.max(CATCH_UP));
                (pause, index)
            }
            Ok(None) => (Duration::ZERO, 0),
            Err(error) => {
                tracing::warn!(
                    error = error.to_string(),
                    "the newest backup cannot be verified, so a new one is written"
                );
                (Duration::ZERO, 0)
            }
        }
    }

    fn succeeded(&self, file: folder::BackupFile, size: u64, next: Duration) {
        self.metrics.last_success.set(file.time.seconds());
        self.metrics.bytes.set(size.try_into().unwrap_or(i64::MAX));
        *self.status.lock() = BackupStatus {
            newest: Some(file.path),
            due: Instant::now() + next,
            error: None,
        };
    }

    /// Writes a backup, and then deletes the one that is `superseded`.
    async fn take(&self, superseded: Option<PathBuf>) -> Result<(), BackupError> {
        let (archive, has_quorum) = match self.store.archive().await {
            Ok(archive) => (archive, true),
            Err(_) => (self.store.local_archive(), false),
        };
        let folder = self.folder.clone();
        let (file, size) = detached(move || {
            if !has_quorum
                && archive.index() < folder.list()?.last().map_or(1, |newest| newest.index)
            {
                return Err(BackupError::Behind);
            }
            folder.write(&archive, now())
        })
        .await?;
        tracing::info!(
            file = %file.path.display(),
            bytes = size,
            has_quorum,
            "wrote and verified a backup"
        );
        self.succeeded(file.clone(), size, self.settings.interval);
        let folder = self.folder.clone();
        let keep = self.settings.keep;
        detached(move || {
            if let Some(path) = superseded.filter(|path| *path != file.path) {
                // One that stays is pruned like any other.
                std::fs::remove_file(path).ok();
            }
            folder.prune(&file, keep)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_keeps_the_schedule_unless_the_clock_went_back() {
        let at = |minutes: i64| Timestamp(minutes * 60_000_000_000);
        let hour = Duration::from_secs(3600);
        assert_eq!(
            time_until_due(at(100), at(115), hour),
            Duration::from_secs(45 * 60)
        );
        assert_eq!(time_until_due(at(100), at(500), hour), Duration::ZERO);
        assert_eq!(time_until_due(at(100), at(99), hour), Duration::ZERO);
    }
}
