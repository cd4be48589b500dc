//! Copies of everything: saved from a running cluster, and made into a data directory without one.

use super::{
    args::Node,
    reports::{Backup, FormerMember, Recovered, RecoveryPreview, Restored, Saved},
};
use crate::base::client::Client;
use anyhow::{Context, anyhow, bail};
use ikada_fs::portable::OpenOptionsExt;
use ikada_raft::{Keys, Options, Start};
use std::{
    fs::{self, File},
    io::{BufReader, IsTerminal, Read, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// Shortest time between two lines of progress on a terminal.
const PROGRESS: Duration = Duration::from_millis(200);

/// Bytes done so far, on standard error when that is a terminal.
struct Progress {
    what: &'static str,
    bytes: u64,
    of: Option<u64>,
    shown: Option<Instant>,
    terminal: bool,
}

impl Progress {
    fn new(what: &'static str, of: Option<u64>) -> Self {
        Progress {
            what,
            bytes: 0,
            of,
            shown: None,
            terminal: std::io::stderr().is_terminal(),
        }
    }
    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        if self.terminal && self.shown.is_none_or(|at| at.elapsed() >= PROGRESS) {
            self.shown = Some(Instant::now());
            crate::base::output::note(format_args!("\r{}: {}", self.what, self.text()));
        }
    }
    fn text(&self) -> String {
        let mib = |n: u64| format!("{:.1}", n as f64 / f64::from(1 << 20));
        match self.of.filter(|of| *of > 0) {
            Some(of) => format!(
                "{} of {} MiB ({} %)   ",
                mib(self.bytes),
                mib(of),
                self.bytes.saturating_mul(100) / of
            ),
            None => format!("{} MiB   ", mib(self.bytes)),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.shown.is_some() {
            crate::base::output::note(format_args!("\r{}: {}\n", self.what, self.text()));
        }
    }
}

/// A reader that reports its progress.
struct ProgressReader<R>(R, Progress);

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let n = self.0.read(buffer)?;
        self.1.add(n as u64);
        Ok(n)
    }
}

/// A temporary file next to the destination. It is deleted on drop, unless it was kept.
struct PartialFile {
    path: PathBuf,
    kept: bool,
}

impl PartialFile {
    /// Readable by its owner alone.
    fn create(file: &Path) -> anyhow::Result<(PartialFile, File)> {
        let name = file
            .file_name()
            .ok_or_else(|| anyhow!("{} names no file", file.display()))?;
        let path = file.with_file_name(format!(
            ".{}.{}.tmp",
            name.to_string_lossy(),
            std::process::id()
        ));
        let out = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok((PartialFile { path, kept: false }, out))
    }
    /// Gives it its name, durably. Without `overwrite` a file that has it by now is left alone.
    fn keep(mut self, file: &Path, overwrite: bool) -> anyhow::Result<()> {
        let to = |e: std::io::Error| anyhow!("cannot write {}: {e}", file.display());
        if overwrite {
            fs::rename(&self.path, file).map_err(to)?;
            self.kept = true;
        } else {
            fs::hard_link(&self.path, file).map_err(to)?;
        }
        let dir = file
            .parent()
            .filter(|d| !d.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        ikada_fs::portable::sync_dir(dir).map_err(to)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.kept {
            fs::remove_file(&self.path).ok();
        }
    }
}

/// Verifies a whole backup, and returns its metadata.
fn check(file: &Path, shown: &Path) -> anyhow::Result<ikada_raft::Contents> {
    let input = File::open(file).with_context(|| format!("cannot read {}", shown.display()))?;
    let size = input.metadata().ok().map(|m| m.len());
    ikada_raft::inspect(&mut ProgressReader(
        BufReader::new(input),
        Progress::new("checked", size),
    ))
    .map_err(|e| anyhow!("{}: {e}", shown.display()))
}

/// `snapshot save`. `idle_timeout` is the longest pause of the transfer.
///
/// # Errors
/// The cluster cannot make it, it does not arrive whole, or the file cannot be written; then
/// nothing is left behind.
pub async fn save(
    client: &Client,
    idle_timeout: Duration,
    file: &Path,
    overwrite: bool,
) -> anyhow::Result<Saved> {
    if !overwrite && file.exists() {
        bail!(
            "{} exists: choose another name, or --overwrite",
            file.display()
        );
    }
    // First the file: a directory that cannot be written to is no reason to copy everything.
    let (partial, mut out) = PartialFile::create(file)?;
    let mut response = client.stream("/cluster/snapshot").await?;
    let mut progress = Progress::new("received", response.content_length());
    loop {
        let part = tokio::time::timeout(idle_timeout, response.chunk()).await;
        let part = part.map_err(|_| {
            anyhow!(
                "the control plane sent nothing for {} s (--api-timeout)",
                idle_timeout.as_secs()
            )
        })?;
        let Some(part) = part
            .map_err(|e| anyhow!("the backup download did not complete: {}", client.reason(e)))?
        else {
            break;
        };
        out.write_all(&part)
            .with_context(|| format!("cannot write {}", partial.path.display()))?;
        progress.add(part.len() as u64);
    }
    let bytes = progress.bytes;
    drop(progress);
    out.sync_all()
        .with_context(|| format!("cannot write {}", partial.path.display()))?;
    drop(out);
    let contents = check(&partial.path, file).context("the download was discarded")?;
    partial.keep(file, overwrite)?;
    Ok(Saved {
        bytes,
        backup: Backup::new(file.to_owned(), contents),
    })
}

/// Returns the options for opening the data directory of a stopped node.
fn options(data_dir: &Path, node: &Node) -> anyhow::Result<Options> {
    let mut options = Options::new(data_dir);
    options.start = Start::Create {
        address: node.advertise.clone(),
        name: node.name.clone(),
    };
    options.is_copy = node.copy;
    options.encryption = keys(node.encryption_key_file.as_deref())?;
    Ok(options)
}

/// The keys in this file, or else in the service's credential.
fn keys(file: Option<&Path>) -> anyhow::Result<Option<Keys>> {
    let credential = Keys::credential(std::env::var_os("CREDENTIALS_DIRECTORY").as_deref());
    let Some(file) = file.map(Path::to_owned).or(credential) else {
        return Ok(None);
    };
    let (keys, warning) = Keys::read(&file)?;
    warning
        .iter()
        .for_each(|warning| crate::base::output::note(format_args!("Warning: {warning}\n")));
    Ok(Some(keys))
}

/// The archive in a backup file, decrypted if need be.
fn read_backup(file: &Path, keys: Option<&Keys>) -> anyhow::Result<Vec<u8>> {
    ikada_raft::read_backup(keys, file).with_context(|| format!("cannot read {}", file.display()))
}

/// Reads the resources of a backup file.
///
/// # Errors
/// The file is damaged, is no backup, or its key is missing.
pub fn open_backup(
    file: &Path,
    key_file: Option<&Path>,
) -> anyhow::Result<(ikada_raft::Contents, ikada_world::World)> {
    let bytes = read_backup(file, keys(key_file)?.as_ref())?;
    Ok(ikada_raft::read_world(&mut bytes.as_slice())?)
}

/// `snapshot verify`.
///
/// # Errors
/// The file is damaged, is no backup, or its key is missing.
pub fn verify(file: &Path, key_file: Option<&Path>) -> anyhow::Result<Backup> {
    let bytes = read_backup(file, keys(key_file)?.as_ref())?;
    let contents = ikada_raft::inspect(&mut bytes.as_slice())
        .map_err(|e| anyhow!("{}: {e}", file.display()))?;
    Ok(Backup::new(file.to_owned(), contents))
}

/// `snapshot restore`.
///
/// # Errors
/// The file is damaged or something else, the directory is not empty; nothing is made then.
pub async fn restore(file: &Path, data_dir: &Path, node: &Node) -> anyhow::Result<Restored> {
    let options = options(data_dir, node)?;
    let bytes = read_backup(file, options.encryption.as_ref())?;
    let mut input = ProgressReader(
        bytes.as_slice(),
        Progress::new("read", Some(bytes.len() as u64)),
    );
    let made = ikada_raft::restore(&mut input, &options)
        .map_err(|e| anyhow!("{} is not restored: {e}", file.display()))?;
    drop(input);
    Ok(Restored {
        data_dir: data_dir.to_owned(),
        cluster: made.cluster.to_string(),
        index: made.index,
        resources: made.from.resources,
        from: made.from.into(),
    })
}

/// `recover` without `--yes`.
///
/// # Errors
/// The directory is in use, damaged or no data directory.
pub fn preview_recovery(data_dir: &Path, node: &Node) -> anyhow::Result<RecoveryPreview> {
    let found = ikada_raft::remains(&options(data_dir, node)?)
        .map_err(|e| anyhow!("{} cannot be read: {e}", data_dir.display()))?;
    Ok(RecoveryPreview {
        data_dir: data_dir.to_owned(),
        cluster: found.owner.cluster.to_string(),
        node: found.owner.node,
        last_term: found.last.term,
        last_index: found.last.index,
        committed: found.committed,
        resources: found.resources,
    })
}

/// `recover --yes`.
///
/// # Errors
/// The directory is in use, damaged or no data directory; nothing is changed then.
pub async fn recover(data_dir: &Path, node: &Node) -> anyhow::Result<Recovered> {
    let options = options(data_dir, node)?;
    let made = ikada_raft::recover(&options)
        .map_err(|e| anyhow!("{} is not recovered: {e}", data_dir.display()))?;
    Ok(Recovered {
        data_dir: data_dir.to_owned(),
        cluster: made.cluster.to_string(),
        index: made.index,
        resources: made.resources,
        uncommitted: made.uncommitted,
        kept: made.kept,
        from: FormerMember {
            cluster: made.former.cluster.to_string(),
            node: made.former.node,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_file_gets_its_name_when_it_is_whole() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("copy");
        let names = || {
            fs::read_dir(dir.path())
                .unwrap()
                .map(|e| e.unwrap().file_name().into_string().unwrap())
                .collect::<Vec<_>>()
        };
        let (partial, mut out) = PartialFile::create(&file).unwrap();
        out.write_all(b"half").unwrap();
        drop((partial, out));
        assert!(names().is_empty());
        let (partial, mut out) = PartialFile::create(&file).unwrap();
        out.write_all(b"whole").unwrap();
        partial.keep(&file, false).unwrap();
        assert_eq!(
            (
                names(),
                fs::metadata(&file).unwrap().permissions().mode() & 0o777
            ),
            (vec!["copy".to_owned()], 0o600)
        );
        let (partial, _) = PartialFile::create(&file).unwrap();
        assert!(partial.keep(&file, false).is_err());
        assert_eq!(
            (names(), fs::read(&file).unwrap()),
            (vec!["copy".to_owned()], b"whole".to_vec())
        );
        let (partial, mut out) = PartialFile::create(&file).unwrap();
        out.write_all(b"newer").unwrap();
        partial.keep(&file, true).unwrap();
        assert_eq!(
            (names(), fs::read(&file).unwrap()),
            (vec!["copy".to_owned()], b"newer".to_vec())
        );
    }

    #[test]
    fn progress_for_people() {
        let p = Progress {
            bytes: 3 << 20,
            ..Progress::new("read", Some(4 << 20))
        };
        assert_eq!(p.text().trim(), "3.0 of 4.0 MiB (75 %)");
        assert_eq!(
            Progress {
                bytes: 1 << 19,
                ..Progress::new("read", None)
            }
            .text()
            .trim(),
            "0.5 MiB"
        );
    }
}
