//! Writes the files that a proxy needs to reach its control plane after a power loss.

use super::workdir::write_secret;
use anyhow::{Context, ensure};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::{fs, io, os::unix::fs::DirBuilderExt, path::Path};

/// A path that does not exist yet is where its parent is.
fn is_in_memory(path: &Path) -> bool {
    let file_system = path.ancestors().find_map(|it| statfs(it).ok());
    file_system.is_some_and(|it| it.filesystem_type() == TMPFS_MAGIC)
}

/// Whether a reboot leaves what is saved at this path.
///
/// `original` is the user's file that it overrides. If a reboot loses that too, something else
/// provides it at each boot, so memory is good enough.
pub fn is_lasting(path: &Path, original: Option<&Path>) -> bool {
    !is_in_memory(path) || original.is_some_and(is_in_memory)
}

fn sync(dir: &Path) -> io::Result<()> {
    match fs::File::open(dir)?.sync_all() {
        // Some shared file systems cannot sync a directory.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

/// Replaces a secret file, and succeeds only if a power loss would leave the new content. In
/// memory it is still written, for a restart.
pub fn save(path: &Path, content: &[u8], original: Option<&Path>) -> anyhow::Result<()> {
    let path = std::path::absolute(path)?;
    let dir = path.parent().unwrap_or(&path);
    let failed = || format!("cannot write {}", path.display());
    let created = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir);
    created.with_context(failed)?;

    write_secret(&path, content)?;
    sync(dir).with_context(failed)?;
    if let Some(parent) = dir.parent() {
        // The directory may be new. If the proxy cannot read its parent, it has not created it.
        sync(parent).ok();
    }

    ensure!(
        is_lasting(dir, original),
        "{} is in memory, so a reboot would lose it",
        dir.display()
    );
    Ok(())
}

/// Removes a file, so that a power loss does not bring it back.
pub fn remove(path: &Path) -> anyhow::Result<()> {
    let removed = match fs::remove_file(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        removed => removed.and_then(|()| path.parent().map_or(Ok(()), sync)),
    };
    removed.with_context(|| format!("cannot remove {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_counts_only_if_the_original_is_in_memory_too() {
        let memory = tempfile::tempdir_in("/dev/shm").unwrap();
        let file = memory.path().join("new/token");
        let on_disk = Path::new(env!("CARGO_MANIFEST_DIR"));

        for original in [None, Some(on_disk)] {
            let error = save(&file, b"a", original).unwrap_err();
            assert!(error.to_string().contains("is in memory"), "{error:#}");
        }
        assert_eq!(fs::read(&file).unwrap(), b"a");

        save(&file, b"b", Some(memory.path())).unwrap();
    }
}
