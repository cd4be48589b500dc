//! Writes the files that a proxy needs to reach its control plane after a power loss.

use super::workdir::write_secret;
use anyhow::{Context, ensure};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::{fs, io, os::unix::fs::DirBuilderExt, path::Path};

fn is_in_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|it| it.filesystem_type() == TMPFS_MAGIC)
}

fn sync(dir: &Path) -> io::Result<()> {
    match fs::File::open(dir)?.sync_all() {
        // Some shared file systems cannot sync a directory.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

/// Replaces a secret file, and succeeds only if a power loss would leave the new content.
///
/// `original` is the user's file that this one overrides. If a reboot loses that too, something
/// else provides it at each boot, so memory is good enough.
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
        !is_in_memory(dir) || original.is_some_and(is_in_memory),
        "{} is in memory, so a reboot would lose it",
        dir.display()
    );
    Ok(())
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
