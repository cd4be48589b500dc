//! Files that the user names.
//!
//! The systemd unit runs the proxy as a user who may not be able to read them.
//! `ikada-dp copy-inputs` runs as root before, and puts copies into the unit's runtime directory.

use anyhow::Context;
use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
    sync::OnceLock,
};

/// Largest file, in bytes.
const MAX_INPUT: u64 = 4 << 20;

fn runtime_directory() -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("RUNTIME_DIRECTORY")?).next()
}

fn copy_of(path: &Path, directory: &Path) -> PathBuf {
    directory.join(format!(
        "copy-{}",
        ikada_enroll::fingerprint(&path.to_string_lossy())
    ))
}

fn open_or_copy(path: &Path, copies: Option<PathBuf>) -> io::Result<File> {
    File::open(path).or_else(|e| {
        copies
            .and_then(|directory| File::open(copy_of(path, &directory)).ok())
            .ok_or(e)
    })
}

/// Opens a file, or its copy if the file cannot be opened.
pub fn open(path: &Path) -> io::Result<File> {
    open_or_copy(path, runtime_directory())
}

fn read(path: &Path, what: &str, copies: Option<PathBuf>) -> anyhow::Result<String> {
    open_or_copy(path, copies)
        .and_then(|file| ikada_fs::read_text_up_to(file, MAX_INPUT))
        .with_context(|| format!("cannot read the {what} {}", path.display()))
}

/// The text of a file, or of its copy if the file cannot be opened. Errors call it `what`.
pub fn read_file(path: &Path, what: &str) -> anyhow::Result<String> {
    read(path, what, runtime_directory())
}

/// Like [`read_file`], but `-` is standard input, which is read once and cached for the next Envoy.
pub fn read_file_or_stdin(path: &Path, what: &str) -> anyhow::Result<String> {
    if path != Path::new("-") {
        return read_file(path, what);
    }

    static INPUT: OnceLock<io::Result<String>> = OnceLock::new();
    match INPUT.get_or_init(|| ikada_fs::read_text_up_to(io::stdin().lock(), MAX_INPUT)) {
        Ok(text) => Ok(text.clone()),
        Err(error) => anyhow::bail!("cannot read the {what} on standard input: {error}"),
    }
}

/// `ikada-dp copy-inputs`. A file that cannot be read gets no copy, and `run` then reports it.
pub fn copy_all<'p>(mut inputs: impl Iterator<Item = &'p PathBuf>) -> anyhow::Result<()> {
    let directory = runtime_directory()
        .context("RUNTIME_DIRECTORY is not set: this command is for systemd units")?;
    inputs.try_for_each(|path| {
        copy(path, &directory)
            .with_context(|| format!("cannot copy {} to {}", path.display(), directory.display()))
    })
}

/// The directory belongs to the proxy's user, so root only creates new files there and follows no
/// link.
fn copy(path: &Path, directory: &Path) -> anyhow::Result<()> {
    let Ok(text) = read(path, "file", None) else {
        let _ = std::fs::remove_file(copy_of(path, directory));
        return Ok(());
    };
    let owner = directory.metadata()?;
    Ok(ikada_fs::atomic::write_with(
        &copy_of(path, directory),
        |file| {
            file.write_all(text.as_bytes())?;
            fchown(file, Some(owner.uid()), Some(owner.gid()))
        },
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_is_read_only_when_the_file_cannot_be() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web.token");
        let copies = || Some(dir.path().to_owned());
        std::fs::write(&path, "old").unwrap();
        copy(&path, dir.path()).unwrap();
        std::fs::write(&path, "new").unwrap();
        assert_eq!(read(&path, "token", copies()).unwrap(), "new");
        std::fs::remove_file(&path).unwrap();
        assert_eq!(read(&path, "token", copies()).unwrap(), "old");
        copy(&path, dir.path()).unwrap();
        assert!(
            read(&path, "token", copies())
                .unwrap_err()
                .to_string()
                .contains("web.token")
        );
    }
}
