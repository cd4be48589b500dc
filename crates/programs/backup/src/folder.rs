//! One node's backups in a directory that other nodes, other clusters and other programs may write
//! to as well.
//!
//! A backup is named `ikada-CLUSTER-nodeID-TIME-INDEX.ikada`. Files with any other name are never
//! touched. Backups are ordered by their log index first, so a wrong clock cannot make an old state
//! outlive a newer one.

use ikada_model::Timestamp;
use ikada_raft::{Archive, ArchiveError, Keys};
use nix::{
    fcntl::{PosixFadviseAdvice, posix_fadvise},
    sys::statvfs::statvfs,
};
use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// Bytes that a backup leaves free, because the Raft log may be on the same disk.
const RESERVE: u64 = 256 << 20;

/// Why a backup was not written.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot {action} {}: {error}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("{} has {} KiB free, and a backup needs {} KiB including a reserve", path.display(), free >> 10, needed >> 10)]
    NoSpace {
        path: PathBuf,
        free: u64,
        needed: u64,
    },
    #[error(
        "this node has not caught up with its cluster, and has nothing newer than its last backup"
    )]
    Behind,
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("the backup thread panicked")]
    Panicked,
    #[error(transparent)]
    Archive(#[from] ArchiveError),
}

fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> BackupError {
    move |error| BackupError::Io {
        action,
        path: path.to_owned(),
        error,
    }
}

/// The free and the total bytes of the file system that holds a path.
pub fn disk_space(path: &Path) -> io::Result<(u64, u64)> {
    let disk = statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Ok((bytes(disk.blocks_available()), bytes(disk.blocks())))
}

/// A backup file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupFile {
    /// The last log entry in it.
    pub index: u64,
    pub time: Timestamp,
    pub path: PathBuf,
}

/// The backups of one node.
#[derive(Clone)]
pub struct Folder {
    directory: PathBuf,
    prefix: String,
    keys: Option<Keys>,
}

/// `20260131T120000Z`.
fn compact(time: Timestamp) -> String {
    Timestamp(time.seconds().saturating_mul(1_000_000_000))
        .to_string()
        .replace(['-', ':'], "")
}

fn parse_compact(text: &str) -> Option<Timestamp> {
    let part = |from: usize, to: usize| text.get(from..to);
    let long = format!(
        "{}-{}-{}:{}:{}",
        part(0, 4)?,
        part(4, 6)?,
        part(6, 11)?,
        part(11, 13)?,
        text.get(13..)?
    );
    Timestamp::parse(&long).ok()
}

impl Folder {
    /// With `keys`, backups are encrypted.
    pub fn new(directory: &Path, cluster: &str, node: u64, keys: Option<Keys>) -> Folder {
        let cluster = cluster.get(..8).unwrap_or(cluster);
        Folder {
            directory: directory.to_owned(),
            prefix: format!("ikada-{cluster}-node{node}-"),
            keys,
        }
    }

    fn name(&self, time: Timestamp, index: u64) -> String {
        format!("{}{}-{index}.ikada", self.prefix, compact(time))
    }

    fn parse(&self, entry: &fs::DirEntry) -> Option<BackupFile> {
        let name = entry.file_name().into_string().ok()?;
        let (time, index) = name
            .strip_prefix(&self.prefix)?
            .strip_suffix(".ikada")?
            .split_once('-')?;
        let time = parse_compact(time)?;
        let index = index.parse().ok()?;
        (name == self.name(time, index) && entry.file_type().ok()?.is_file()).then(|| BackupFile {
            index,
            time,
            path: entry.path(),
        })
    }

    /// This node's backups, oldest first.
    pub fn list(&self) -> Result<Vec<BackupFile>, BackupError> {
        let entries = match fs::read_dir(&self.directory) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed("read", &self.directory))?,
        };
        let mut all: Vec<BackupFile> = entries
            .flatten()
            .filter_map(|entry| self.parse(&entry))
            .collect();
        all.sort();
        Ok(all)
    }

    /// Reads a file back, decrypts it and checks every byte. Returns its size.
    pub fn verify(&self, path: &Path) -> Result<u64, BackupError> {
        let bytes = fs::read(path).map_err(failed("read", path))?;
        let size = bytes.len() as u64;
        ikada_raft::inspect(
            &mut ikada_raft::decrypt_backup(self.keys.as_ref(), path, bytes)?.as_slice(),
        )?;
        Ok(size)
    }

    /// Writes a backup, which gets its name only after it was verified. Returns it with its size.
    pub fn write(
        &self,
        archive: &Archive,
        now: Timestamp,
    ) -> Result<(BackupFile, u64), BackupError> {
        let directory = &self.directory;
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .map_err(failed("create", directory))?;
        let temporary = directory.join(format!(".{}partial", self.prefix));
        // A crash may have left it behind.
        fs::remove_file(&temporary).ok();
        let mut bytes = Vec::new();
        archive.write(&mut bytes)?;
        if let Some(keys) = &self.keys {
            bytes = ikada_raft::encrypt_backup(keys, &bytes)?;
        }
        let (free, total) = disk_space(directory).map_err(failed("read", directory))?;
        let needed = bytes.len() as u64;
        let needed = needed.saturating_add(RESERVE.min(total / 10));
        // Some network file systems report no size at all.
        if total > 0 && free < needed {
            return Err(BackupError::NoSpace {
                path: directory.clone(),
                free,
                needed,
            });
        }
        let file = BackupFile {
            index: archive.index(),
            time: now,
            path: directory.join(self.name(now, archive.index())),
        };
        let size = self
            .store(bytes, &temporary, &file.path)
            .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        Ok((file, size))
    }

    fn store(&self, bytes: Vec<u8>, temporary: &Path, path: &Path) -> Result<u64, BackupError> {
        let mut out = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(temporary)
            .map_err(failed("create", temporary))?;
        out.write_all(&bytes)
            .and_then(|()| out.sync_all())
            .map_err(failed("write", temporary))?;
        // The verification is to read the disk, not the page cache.
        posix_fadvise(&out, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).ok();
        drop((out, bytes));
        let size = self.verify(temporary)?;
        fs::rename(temporary, path).map_err(failed("write", path))?;
        File::open(&self.directory)
            .and_then(|directory| directory.sync_all())
            .map_err(failed("sync", &self.directory))?;
        Ok(size)
    }

    /// Encrypts the backups of any node that were written before there were keys.
    pub fn encrypt_all(&self) -> Result<(), BackupError> {
        let Some(keys) = &self.keys else {
            return Ok(());
        };
        let temporary = self.directory.join(format!(".{}partial", self.prefix));

        for entry in fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten()
        {
            let path = entry.path();
            if path.extension().is_none_or(|ending| ending != "ikada") {
                continue;
            }
            let bytes = fs::read(&path).map_err(failed("read", &path))?;
            let Ok(archive) = ikada_raft::decrypt_backup(None, &path, bytes) else {
                continue;
            };

            fs::remove_file(&temporary).ok();
            self.store(
                ikada_raft::encrypt_backup(keys, &archive)?,
                &temporary,
                &path,
            )
            .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        }
        Ok(())
    }

    /// Deletes the oldest backups until `keep` are left, `newest` among them.
    pub fn prune(&self, newest: &BackupFile, keep: usize) -> Result<(), BackupError> {
        let others = self
            .list()?
            .into_iter()
            .rev()
            .filter(|file| file.path != newest.path);
        others
            .skip(keep.saturating_sub(1))
            .try_for_each(|file| fs::remove_file(&file.path).map_err(failed("delete", &file.path)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Kind, Labels};
    use ikada_raft::{Options, RaftStore};
    use ikada_world::{Op, Put, Replicator};
    use std::os::unix::fs::PermissionsExt;

    const CLUSTER: &str = "0123abcd-0000-4000-8000-000000000000";

    fn day(n: i64) -> Timestamp {
        Timestamp((1_800_000_000 + n * 86_400) * 1_000_000_000)
    }

    async fn next_archive(store: &RaftStore) -> Archive {
        let put = Put::new(
            Key::new(Kind::GlobalSecret, "", "s"),
            Labels::new(),
            Json::from_value(&serde_json::json!({"data": "hunter2"})),
        );
        store.propose_ops(vec![Op::Put(put)]).await.unwrap();
        store.archive().await.unwrap()
    }

    #[tokio::test]
    async fn backups_from_before_the_keys_are_encrypted_and_stay_readable() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new(dir.path().join("data"));
        let store = RaftStore::open(options).await.unwrap();
        let plain = Folder::new(dir.path(), CLUSTER, 1, None);
        let (file, _) = plain.write(&next_archive(&store).await, day(0)).unwrap();
        let keys =
            Keys::parse(&Keys::line("a", std::array::from_fn(|i| (i * 7) as u8)).unwrap()).unwrap();
        let encrypting = Folder::new(dir.path(), CLUSTER, 2, Some(keys));

        encrypting.encrypt_all().unwrap();
        encrypting.encrypt_all().unwrap();

        assert!(plain.verify(&file.path).is_err());
        encrypting.verify(&file.path).unwrap();
    }

    #[tokio::test]
    async fn retention_keeps_the_newest_states_whatever_the_clock_says_and_spares_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let store = RaftStore::open(Options::new(dir.path().join("data")))
            .await
            .unwrap();
        let folder = Folder::new(dir.path(), CLUSTER, 1, None);
        let own = folder.name(day(0), 1);
        let foreign = [
            own.replace("node1", "node11"),
            own.replace("0123abcd", "ffffffff"),
            own.replace("-1.ikada", "-01.ikada"),
            format!("{own}.copy"),
            "ikada-0123abcd-node1-keep-me.ikada".to_owned(),
            "ikada-0123abcd-node1-ääääääääää-1.ikada".to_owned(),
        ];
        foreign
            .iter()
            .for_each(|name| fs::write(dir.path().join(name), "x").unwrap());
        fs::create_dir(dir.path().join(&own)).unwrap();
        for time in [1, 5000, 2, -300] {
            let (file, _) = folder
                .write(&next_archive(&store).await, day(time))
                .unwrap();
            assert_eq!(
                fs::metadata(&file.path).unwrap().permissions().mode() & 0o777,
                0o600
            );
            folder.prune(&file, 2).unwrap();
        }
        assert_eq!(
            folder
                .list()
                .unwrap()
                .iter()
                .map(|file| file.time)
                .collect::<Vec<_>>(),
            [day(2), day(-300)]
        );
        assert!(
            foreign
                .iter()
                .chain([&own])
                .all(|name| dir.path().join(name).exists())
        );
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_full_disk_fails_the_backup_and_keeps_the_earlier_ones() {
        struct Mounted(PathBuf);
        impl Drop for Mounted {
            fn drop(&mut self) {
                std::process::Command::new("umount")
                    .arg(&self.0)
                    .status()
                    .ok();
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let small = tempfile::tempdir().unwrap();
        assert!(
            std::process::Command::new("mount")
                .args(["-t", "tmpfs", "-o", "size=64k", "tmpfs"])
                .arg(small.path())
                .status()
                .unwrap()
                .success()
        );
        let mounted = Mounted(small.path().to_owned());
        let store = RaftStore::open(Options::new(dir.path().join("data")))
            .await
            .unwrap();
        let folder = Folder::new(&mounted.0, CLUSTER, 1, None);
        let archive = next_archive(&store).await;
        let (written, error) = (0..100)
            .find_map(|n| Some((n as usize, folder.write(&archive, day(n)).err()?)))
            .unwrap();
        assert!(
            matches!(error, BackupError::NoSpace { .. }) && disk_space(&mounted.0).unwrap().0 > 0,
            "{error}"
        );
        assert_eq!(fs::read_dir(&mounted.0).unwrap().count(), written);
        assert!(
            written > 0
                && folder
                    .list()
                    .unwrap()
                    .iter()
                    .all(|file| folder.verify(&file.path).is_ok())
        );
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn an_encrypted_backup_hides_its_secrets_and_damage_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let store = RaftStore::open(Options::new(dir.path().join("data")))
            .await
            .unwrap();
        let keys =
            Keys::parse(&Keys::line("a", std::array::from_fn(|i| (i * 7) as u8)).unwrap()).unwrap();
        for keys in [None, Some(keys)] {
            let folder = Folder::new(&dir.path().join("new/backups"), CLUSTER, 1, keys.clone());
            let (file, size) = folder.write(&next_archive(&store).await, day(0)).unwrap();
            let mut bytes = fs::read(&file.path).unwrap();
            assert_eq!(
                (
                    bytes.len() as u64,
                    bytes.windows(7).any(|w| w == b"hunter2")
                ),
                (size, keys.is_none())
            );
            assert_eq!(
                Folder {
                    keys: None,
                    ..folder.clone()
                }
                .verify(&file.path)
                .is_ok(),
                keys.is_none()
            );
            bytes[size as usize - 30] ^= 1;
            fs::write(&file.path, bytes).unwrap();
            assert!(folder.verify(&file.path).is_err());
        }
        store.shutdown().await.unwrap();
    }
}
