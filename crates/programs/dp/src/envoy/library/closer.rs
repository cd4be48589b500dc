//! Has the library in one Envoy close single connections.

use super::{Library, LibrarySettings};
use crate::host::descriptors;
use ikada_dp_hold::protocol::{self, Connection};
use nix::{
    fcntl::{FcntlArg, fcntl},
    libc,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    collections::BTreeSet,
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// At most three Envoys run at a time, so they use three sets of files in turn.
const FILE_SETS: u32 = 3;

/// The files of the Envoy with one restart epoch.
#[derive(Clone)]
pub struct Closer {
    work_dir: PathBuf,
    epoch: u32,
    /// The library in Envoy locks it. It stays open, because a cleaner of temporary files may
    /// delete it.
    lock: Arc<File>,
}

/// What the library is to do with Envoy's sockets.
#[derive(Default)]
pub struct CloseOrder {
    pub reset: BTreeSet<Connection>,
    /// These lose what is unsent when Envoy closes them.
    pub discarded: BTreeSet<Connection>,
}

fn path(work_dir: &Path, epoch: u32, extension: &str) -> PathBuf {
    work_dir.join(format!("streams-{}.{extension}", epoch % FILE_SETS))
}

impl Closer {
    pub fn open(work_dir: &Path, epoch: u32) -> io::Result<Closer> {
        let lock = path(work_dir, epoch, "lock");
        let mut options = OpenOptions::new();
        options.create(true).read(true).append(true).mode(0o600);
        let lock = descriptors::inherit_or_open(&lock.to_string_lossy(), || options.open(&lock))?;
        Ok(Closer {
            work_dir: work_dir.to_owned(),
            epoch,
            lock: Arc::new(lock),
        })
    }

    /// Makes the next Envoy get new files, because those of its set may have been deleted.
    pub fn release_next_files(&self) {
        for extension in ["lock", "reports"] {
            descriptors::release(
                &path(&self.work_dir, self.epoch + 1, extension).to_string_lossy(),
            );
        }
    }

    fn path(&self, extension: &str) -> PathBuf {
        path(&self.work_dir, self.epoch, extension)
    }

    /// The FIFO to which Envoy reports its streams.
    pub fn reports(&self) -> PathBuf {
        self.path("reports")
    }

    /// Returns the library that closes connections too. Without a `library` it does nothing else.
    pub fn add_to(&self, library: Option<Library>, settings: &LibrarySettings) -> Option<Library> {
        if ikada_dp_hold::LIBRARY.is_empty() {
            return library;
        }

        let warn = |error: &io::Error| {
            tracing::warn!(
                %error,
                "cannot close single connections"
            )
        };
        let mut library = library.or_else(|| {
            Library::unconfigured(settings, &self.work_dir)
                .inspect_err(warn)
                .ok()
        })?;
        library.set(protocol::CLOSER_LOCK, self.path("lock"));
        library.set(protocol::CLOSE_LIST, self.path("close"));
        library.set(protocol::DISCARD_LIST, self.path("discard"));
        Some(library)
    }

    /// Returns the Envoy if it runs, and has loaded the library.
    pub fn envoy(&self) -> Option<Pid> {
        let mut lock = libc::flock {
            l_type: libc::F_WRLCK.try_into().ok()?,
            l_whence: 0,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        fcntl(&*self.lock, FcntlArg::F_GETLK(&mut lock)).ok()?;
        let is_locked = i32::from(lock.l_type) != libc::F_UNLCK && lock.l_pid > 0;
        is_locked.then(|| Pid::from_raw(lock.l_pid))
    }

    /// An Envoy that has exited has no connections.
    pub fn close(&self, order: &CloseOrder) -> io::Result<()> {
        let Some(envoy) = self.envoy() else {
            return Ok(());
        };

        for (extension, connections) in [("discard", &order.discarded), ("close", &order.reset)] {
            let bytes = Vec::from_iter(connections.iter().flatten().flatten().copied());
            let mut list = tempfile::NamedTempFile::new_in(&self.work_dir)?;
            list.write_all(&bytes)?;
            list.persist(self.path(extension))?;
        }

        Ok(kill(envoy, Signal::try_from(protocol::CLOSE_SIGNAL)?)?)
    }
}
