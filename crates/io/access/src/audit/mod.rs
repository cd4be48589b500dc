//! The audit log: one JSON object per line, for the actions that an AccessAudit selects.
//!
//! Every node records every change when it applies the log entry, which carries its author. The
//! loss of a node, or of its leadership, therefore loses no record. What is not in the Raft log,
//! such as a denial or a token, is recorded by the node that took the request.

mod changes;
mod file;
mod record;
mod retained;

pub use file::FileBackend;
pub use ikada_fs::rotation::Rotation;
pub use record::{Activity, Actor, Outcome, Record, ResourceId, Token};

use file::AuditFile;
use ikada_model::{Kind, Resource, Timestamp, kinds::access::AccessAudit, now};
use ikada_world::World;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError, SyncSender},
    },
    time::{Duration, Instant},
};
use tokio::sync::oneshot;

/// Batches of records that may wait for the disk.
const QUEUE: usize = 8192;
/// How long a record may stay in the page cache only.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Denials recorded per second and user, without and with a credential. More are only counted.
const DENIALS_PER_SECOND: [u32; 2] = [20, 200];

/// The settings below `access.audit`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditOptions {
    /// The types that a rule without `types` does not select.
    pub skip_default_types: Vec<String>,
    /// Where the records go.
    pub backends: Vec<FileBackend>,
}

/// The audit log cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file cannot be written.
    #[error("cannot open the audit file {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The writer cannot be started.
    #[error("cannot start the audit log's thread: {0}")]
    Thread(io::Error),
}

/// The log entry that records belong to. The time tells it from an entry of another cluster with
/// the same index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    index: u64,
    time: Timestamp,
}

enum Message {
    Lines(String, Option<Position>),
    Sync(oneshot::Sender<()>),
}

/// The audit log of one node.
#[derive(Debug)]
pub struct Audit {
    node: String,
    skipped: Vec<String>,
    queue: SyncSender<Message>,
    /// Records that were not queued since the writer last reported that.
    dropped: Arc<AtomicU64>,
    /// The start of the current second, and each user's denials in it.
    denials: Mutex<(Instant, HashMap<String, u32>)>,
}

impl Audit {
    /// Opens the files and starts the thread that writes them. It is `None` without backends.
    ///
    /// # Errors
    /// A file cannot be opened for writing.
    pub fn open(options: &AuditOptions, node: &str) -> Result<Option<Arc<Audit>>, OpenError> {
        if options.backends.is_empty() {
            return Ok(None);
        }
        let open = |backend: &FileBackend| {
            AuditFile::open(backend.clone()).map_err(|source| OpenError::File {
                path: backend.path.clone(),
                source,
            })
        };
        let files = options
            .backends
            .iter()
            .map(open)
            .collect::<Result<Vec<_>, _>>()?;
        let (queue, messages) = mpsc::sync_channel(QUEUE);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = dropped.clone();
        let name = node.to_owned();
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || write(files, &messages, &counter, &name))
            .map_err(OpenError::Thread)?;
        let denials = Mutex::new((Instant::now(), HashMap::new()));
        Ok(Some(Arc::new(Audit {
            node: node.to_owned(),
            skipped: options.skip_default_types.clone(),
            queue,
            dropped,
            denials,
        })))
    }

    /// Records an action on this node, if an AccessAudit of the world selects it. It never waits
    /// for the disk.
    pub fn record(&self, world: &World, record: Record<'_>) {
        if !self.is_selected(world.list(Kind::AccessAudit), &record) {
            return;
        }
        let is_authenticated = record.user.is_some_and(|user| user.is_authenticated());
        // By default anybody may ask for an Envoy's statistics, so the reads of anonymous callers
        // count as their denials do.
        let is_limited =
            record.result == Outcome::Denied || (!is_authenticated && record.token.is_none());
        let is_over_limit = is_limited
            && !self.admit_denial(record.user.map_or("", |user| user.name), is_authenticated);
        if is_over_limit
            || self
                .queue
                .try_send(Message::Lines(record.line(now(), &self.node), None))
                .is_err()
        {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn admit_denial(&self, user: &str, is_authenticated: bool) -> bool {
        let mut second = self.denials.lock();
        if second.0.elapsed() >= Duration::from_secs(1) {
            *second = (Instant::now(), HashMap::new());
        }
        let count = second.1.entry(user.to_owned()).or_default();
        *count = count.saturating_add(1);
        *count <= DENIALS_PER_SECOND[usize::from(is_authenticated)]
    }

    fn is_selected<'a>(
        &self,
        audits: impl Iterator<Item = &'a Arc<Resource>>,
        record: &Record<'_>,
    ) -> bool {
        let kind = record.resource.map(|resource| resource.kind);
        audits
            .filter_map(|audit| audit.view::<AccessAudit>())
            .flat_map(|audit| &audit.rules)
            .any(|rule| {
                let has_action = rule.access_all
                    || matches!(
                        record.action,
                        Activity::Access(access) if rule.access.contains(&access)
                    );
                let has_type = match kind {
                    Some(kind) if rule.types.is_empty() => {
                        !self.skipped.iter().any(|name| name == kind.name())
                    }
                    Some(kind) => rule.types.iter().any(|name| name == kind.name()),
                    None => rule.types.is_empty() || !rule.access_all,
                };
                has_action
                    && has_type
                    && (rule.mesh.is_empty()
                        || record
                            .owning_mesh()
                            .is_some_and(|mesh| rule.mesh == "*" || rule.mesh == mesh))
            })
    }

    /// Queues a message, and waits while the queue is full.
    async fn send(&self, mut message: Message) {
        while let Err(mpsc::TrySendError::Full(back)) = self.queue.try_send(message) {
            message = back;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until everything that was recorded so far is on disk.
    pub async fn sync(&self) {
        let (done, is_done) = oneshot::channel();
        self.send(Message::Sync(done)).await;
        is_done.await.ok();
    }
}

/// The writer's thread. It exits when the [`Audit`] is dropped.
fn write(
    mut files: Vec<AuditFile>,
    messages: &mpsc::Receiver<Message>,
    dropped: &AtomicU64,
    node: &str,
) {
    let mut synced = Instant::now();
    loop {
        let (waiter, is_last) = match messages.recv_timeout(SYNC_INTERVAL) {
            Ok(Message::Lines(lines, position)) => {
                files
                    .iter_mut()
                    .for_each(|file| file.append(&lines, position));
                (None, false)
            }
            Ok(Message::Sync(waiter)) => (Some(waiter), false),
            Err(error) => (None, error == RecvTimeoutError::Disconnected),
        };
        if waiter.is_some() || is_last || synced.elapsed() >= SYNC_INTERVAL {
            let dropped = dropped.swap(0, Ordering::Relaxed);
            files.iter_mut().for_each(|file| file.sync(dropped, node));
            synced = Instant::now();
        }
        if let Some(waiter) = waiter {
            waiter.send(()).ok();
        }
        if is_last {
            return;
        }
    }
}
