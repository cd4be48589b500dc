//! The work directory, which holds the bootstrap configuration and the sockets.

use super::descriptors;
use anyhow::{Context, bail};
use std::{
    fs,
    os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

pub const LOCK_FILE: &str = "ikada-dp.lock";

/// A work directory in use by this process alone.
pub struct WorkDir {
    path: PathBuf,
    /// Removes a temporary directory when dropped.
    _temporary: Option<tempfile::TempDir>,
    /// Locked as long as it is open.
    _lock: Option<fs::File>,
}

impl WorkDir {
    /// Takes the given directory, or makes a temporary one (mode 0711: Envoy may run as another
    /// user and must reach its sockets). Sockets that an earlier process left are removed.
    ///
    /// # Errors
    /// It cannot be made or written, or another process uses it.
    pub fn open(given: Option<&Path>) -> anyhow::Result<WorkDir> {
        let dir = WorkDir::lock(given)?;
        dir.remove_stale_sockets()?;
        Ok(dir)
    }

    /// Makes a temporary directory that has the same path at each start with this state directory,
    /// because a saved configuration names the sockets in it. It fails if somebody else has that.
    pub fn open_for_state(state_dir: &Path) -> anyhow::Result<WorkDir> {
        let mut hash =
            ikada_enroll::fingerprint(&std::path::absolute(state_dir)?.to_string_lossy());
        hash.truncate(6);
        let name = format!("ikada-dp-{hash}");
        let path = std::env::temp_dir().join(&name);
        let user = nix::unistd::geteuid().as_raw();
        // A proxy that was killed has left it.
        if fs::symlink_metadata(&path).is_ok_and(|left| left.is_dir() && left.uid() == user) {
            let _unused_by_others = WorkDir::lock(Some(&path))?;
            fs::remove_dir_all(&path)?;
        }
        let temporary = tempfile::Builder::new()
            .prefix(&name)
            .rand_bytes(0)
            .permissions(fs::Permissions::from_mode(0o711))
            .tempdir()?;
        Ok(WorkDir {
            _temporary: Some(temporary),
            ..WorkDir::lock(Some(&path))?
        })
    }

    /// The directory of a running proxy, for the check before its hot restart.
    pub fn borrow(path: &Path) -> anyhow::Result<WorkDir> {
        let path = path
            .canonicalize()
            .with_context(|| format!("cannot use the work directory {}", path.display()))?;
        Ok(WorkDir {
            path,
            _temporary: None,
            _lock: None,
        })
    }

    /// Like [`WorkDir::open`], but keeps the sockets. After a hot restart they belong to the
    /// previous Envoy.
    pub fn lock(given: Option<&Path>) -> anyhow::Result<WorkDir> {
        let (path, temporary) = match given {
            Some(path) => {
                fs::DirBuilder::new()
                    .recursive(true)
                    .mode(0o711)
                    .create(path)
                    .with_context(|| {
                        format!("cannot create the work directory {}", path.display())
                    })?;
                (
                    path.canonicalize().with_context(|| {
                        format!("cannot use the work directory {}", path.display())
                    })?,
                    None,
                )
            }
            None => {
                let dir = tempfile::Builder::new()
                    .prefix("ikada-dp-")
                    .permissions(fs::Permissions::from_mode(0o711))
                    .tempdir()
                    .context("cannot create a temporary work directory: set --work-dir")?;
                (dir.path().to_owned(), Some(dir))
            }
        };
        let lock_path = path.join(LOCK_FILE);
        let open = || {
            fs::OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(&lock_path)
        };
        let lock = descriptors::inherit_or_open("lock", open)
            .with_context(|| format!("cannot write to the work directory {}", path.display()))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => {
                bail!(
                    "the work directory {} is in use by another ikada-dp: give each proxy its own \
                     with --work-dir",
                    path.display()
                )
            }
            Err(fs::TryLockError::Error(e)) => {
                return Err(e).with_context(|| format!("cannot lock {}", lock_path.display()));
            }
        }
        Ok(WorkDir {
            path,
            _temporary: temporary,
            _lock: Some(lock),
        })
    }

    fn remove_stale_sockets(&self) -> anyhow::Result<()> {
        let failed = || format!("cannot read the work directory {}", self.path.display());
        for entry in fs::read_dir(&self.path).with_context(failed)? {
            let entry = entry.with_context(failed)?;
            let kind = entry.file_type().with_context(failed)?;
            let ours = entry
                .file_name()
                .to_str()
                .is_some_and(|n| n.starts_with("kuma-") && n.ends_with(".sock"));
            if ours && (kind.is_socket() || kind.is_fifo()) {
                fs::remove_file(entry.path()).with_context(|| {
                    format!("cannot remove the old socket {}", entry.path().display())
                })?;
            }
        }
        Ok(())
    }

    /// Absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a file that only this user may read.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write_secret(&self, name: &str, content: &[u8]) -> anyhow::Result<PathBuf> {
        let path = self.path.join(name);
        write_secret(&path, content)?;
        Ok(path)
    }

    /// Path of one of the proxy's sockets: cut to 98 bytes, then `.sock`. The control plane derives
    /// the same path.
    pub fn socket(&self, name: &str) -> PathBuf {
        WorkDir::socket_in(&self.path, name)
    }

    /// The path of a [socket](WorkDir::socket) in the work directory of another process.
    pub fn socket_in(directory: &Path, name: &str) -> PathBuf {
        let mut path = directory.join(name).display().to_string();
        path.truncate(path.floor_char_boundary(98));
        PathBuf::from(path + ".sock")
    }
}

/// Replaces a file in one step with one that only this user may read.
pub fn write_secret(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    ikada_fs::atomic::write_private(path, content)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn temporary_directories_go_away() {
        let dir = WorkDir::open(None).unwrap();
        let path = dir.path().to_owned();
        assert_eq!(mode(&path), 0o711);
        let file = dir.write_secret("bootstrap.yaml", b"a").unwrap();
        dir.write_secret("bootstrap.yaml", b"b").unwrap();
        assert_eq!(
            (fs::read(&file).unwrap().as_slice(), mode(&file)),
            (b"b".as_slice(), 0o600)
        );
        drop(dir);
        assert!(!path.exists());
    }

    #[test]
    fn given_directories_are_used_by_one_and_stay() {
        let outer = tempfile::tempdir().unwrap();
        let path = outer.path().join("a/b");
        let dir = WorkDir::open(Some(&path)).unwrap();
        assert!(
            WorkDir::open(Some(&path))
                .err()
                .unwrap()
                .to_string()
                .contains("in use by another")
        );
        let stale = dir.path().join("kuma-envoy-admin.sock");
        let _socket = std::os::unix::net::UnixListener::bind(&stale).unwrap();
        fs::write(dir.path().join("kuma-notes.sock"), "a plain file").unwrap();
        drop(dir);
        let dir = WorkDir::open(Some(&path)).unwrap();
        assert!(!stale.exists() && dir.path().join("kuma-notes.sock").exists());
        let long = dir.socket(&"x".repeat(200));
        assert_eq!(long.display().to_string().len(), 103);
        drop(dir);
        assert!(path.exists());
    }
}
