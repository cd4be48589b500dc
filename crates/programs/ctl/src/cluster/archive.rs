//! Copies of everything: saved from a running cluster, and made into a data directory without one.

use super::{
    args::Node,
    reports::{Backup, FormerMember, Recovered, RecoveryPreview, Restored, Saved},
};
use crate::base::{client::Client, progress::Step};
use anyhow::{Context, anyhow, bail};
use ikada_raft::{Keys, Options, Start};
use std::{
    fs::File,
    io::{BufReader, Write},
    path::Path,
    time::Duration,
};

/// Verifies a whole backup, and returns its metadata.
fn check(file: &Path, shown: &Path) -> anyhow::Result<ikada_raft::Contents> {
    let input = File::open(file).with_context(|| format!("cannot read {}", shown.display()))?;
    let size = input.metadata().ok().map(|m| m.len());
    let input = Step::bytes("Checking the backup", size).reading(input);
    ikada_raft::inspect(&mut BufReader::new(input)).map_err(|e| anyhow!("{}: {e}", shown.display()))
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
    // The download is read back before it gets its name, which `ikada_fs::atomic` does not offer.
    let failed = || format!("cannot write {}", file.display());
    let path = std::path::absolute(file).with_context(failed)?;
    let directory = path.parent().with_context(failed)?;
    let mut out = tempfile::NamedTempFile::new_in(directory).with_context(failed)?;

    let mut response = client.stream("/cluster/snapshot").await?;
    let step = Step::bytes("Receiving the backup", response.content_length());
    let mut bytes = 0;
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
        out.write_all(&part).with_context(failed)?;
        bytes += part.len() as u64;
        step.advance(part.len());
    }
    drop(step);

    out.as_file().sync_all().with_context(failed)?;
    let partial = out.into_temp_path();
    let contents = check(&partial, file).context("the download was discarded")?;

    let renamed = if overwrite {
        partial.persist(file)
    } else {
        partial.persist_noclobber(file)
    };
    renamed.with_context(failed)?;
    ikada_fs::portable::sync_dir(directory).with_context(failed)?;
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
    let step = Step::bytes("Restoring the backup", Some(bytes.len() as u64));
    let mut input = step.reading(bytes.as_slice());
    let made = ikada_raft::restore(&mut input, &options)
        .map_err(|e| anyhow!("{} is not restored: {e}", file.display()))?;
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
