//! Replaces a file atomically and durably: a power cut leaves the old content or the new one.
//!
//! The new file belongs to this user, who alone can read it. It inherits nothing from the old one,
//! and a symbolic link at the path is replaced, not followed. A crash or a failed rename leaves a
//! file `.NAME.RANDOM` beside it.

use atomic_write_file::AtomicWriteFile;
use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

/// Replaces a file with one that only this user can read.
///
/// # Errors
/// The file cannot be written.
pub fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    write_with(path, |file| file.write_all(content))
}

/// Replaces a file with one that has exactly this mode, whatever the umask is.
///
/// # Errors
/// The file cannot be written.
#[cfg(unix)]
pub fn write_with_mode(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;

    write_with(path, |file| {
        file.write_all(content)?;
        file.set_permissions(PermissionsExt::from_mode(mode))
    })
}

/// Replaces a file with a private one, after `fill` has written that.
///
/// # Errors
/// The file cannot be written, or `fill` fails.
pub fn write_with(path: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    #[cfg(unix)]
    use {atomic_write_file::unix::OpenOptionsExt as _, std::os::unix::fs::OpenOptionsExt as _};

    // Preserving the owner would also call `fchown`, which the node's systemd unit forbids.
    let options = &mut AtomicWriteFile::options();
    #[cfg(unix)]
    options
        .mode(0o600)
        .preserve_mode(false)
        .preserve_owner(false);
    let mut file = options.open(path)?;

    fill(&mut file)?;
    // If the disk turns out to be full only in `commit`, the temporary file is not removed.
    file.sync_all()?;
    file.commit()
}

/// Removes what interrupted writes of this file have left. Nobody else may be writing it.
pub fn remove_unfinished(path: &Path) {
    let prefix = format!(".{}.", path.file_name().unwrap_or_default().display());
    for entry in fs::read_dir(path.with_file_name("."))
        .into_iter()
        .flatten()
        .flatten()
    {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    fn a_secret_inherits_no_mode_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let public = dir.path().join("public");
        let link = dir.path().join("link");
        write_with_mode(&public, b"old", 0o666).unwrap();
        symlink(&public, &link).unwrap();

        for path in [&link, &public] {
            assert_eq!(fs::read(&public).unwrap(), b"old");
            assert_eq!(public.metadata().unwrap().mode() & 0o777, 0o666);

            write_with(path, |file| {
                assert_eq!(file.metadata()?.mode() & 0o777, 0o600);
                file.write_all(b"secret")
            })
            .unwrap();

            assert_eq!(fs::read(path).unwrap(), b"secret");
            assert_eq!(path.symlink_metadata().unwrap().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn a_failed_write_leaves_only_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write_private(&path, b"old").unwrap();

        let result = write_with(&path, |file| {
            file.write_all(b"half")?;
            Err(io::ErrorKind::StorageFull.into())
        });

        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
