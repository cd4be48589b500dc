//! Chooses the file from which Envoy loads the library.
//!
//! Envoy always gets the bytes that this program contains. The installed file is used if it has
//! them. Otherwise the program was installed alone, or its package was upgraded while it runs, and
//! it writes a copy. That is in memory if no directory can take it.

use ikada_dp_hold::LIBRARY;
use nix::{
    fcntl::{FcntlArg, SealFlag, fcntl},
    sys::{
        memfd::{MFdFlags, memfd_create},
        statvfs::{FsFlags, statvfs},
    },
    unistd::geteuid,
};
use std::{
    fs,
    io::{self, Write},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Path, PathBuf},
};

const NAME: &str = "libikada_hold.so";
/// `packaging/payload.py` puts the library here, beside the directory of the program.
const INSTALLED_DIRECTORY: &str = "lib/ikada-dp";

#[derive(Clone)]
pub struct LibrarySettings {
    pub is_enabled: bool,
    /// It takes the copy if the work directory cannot. Many systems mount `/run` with `noexec`.
    pub state_dir: Option<PathBuf>,
}

/// A file with the library.
#[derive(Debug)]
pub(super) struct LibraryFile {
    pub path: PathBuf,
    /// Of a file in memory. Envoy must inherit it.
    pub descriptor: Option<OwnedFd>,
}

impl LibraryFile {
    fn on_disk(path: PathBuf) -> LibraryFile {
        LibraryFile {
            path,
            descriptor: None,
        }
    }

    fn in_memory() -> io::Result<LibraryFile> {
        let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
        let mut file = fs::File::from(memfd_create(NAME, flags)?);
        file.write_all(LIBRARY)?;
        let seals = SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW;
        fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;

        Ok(LibraryFile {
            path: format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
            descriptor: Some(file.into()),
        })
    }
}

impl LibrarySettings {
    /// Call this for each new Envoy, because an upgrade or a cleaner may have changed the file.
    pub(super) fn file(&self, work_dir: &Path) -> io::Result<LibraryFile> {
        if !self.is_enabled {
            return Err(io::Error::other("--envoy-library is off"));
        }
        if LIBRARY.is_empty() {
            return Err(io::Error::other("this architecture has no library"));
        }

        let program = std::env::current_exe().ok();
        if let Some(file) = program.as_deref().and_then(installed_beside) {
            return Ok(LibraryFile::on_disk(file));
        }

        let mut failures = Vec::new();
        for dir in std::iter::once(work_dir).chain(self.state_dir.as_deref()) {
            match copy_into(dir) {
                Ok(file) => return Ok(LibraryFile::on_disk(file)),
                Err(error) => failures.push(format!("{}: {error}", dir.display())),
            }
        }
        tracing::info!(
            failures = %failures.join("; "),
            "Envoy loads {NAME} from memory, because it is not installed and no directory takes a \
             copy"
        );
        LibraryFile::in_memory()
    }
}

fn installed_beside(program: &Path) -> Option<PathBuf> {
    let bin = program.parent()?;
    let file = bin.parent()?.join(INSTALLED_DIRECTORY).join(NAME);

    // Beside a program in /tmp/NAME, any user could create these and change the file later.
    let owner = fs::metadata(bin).ok()?.uid();
    let is_trusted = file.ancestors().take(3).all(|path| belongs_to(path, owner));

    let is_usable = is_trusted && has_library(&file) && check_loadable(file.parent()?).is_ok();
    is_usable.then_some(file)
}

fn copy_into(dir: &Path) -> io::Result<PathBuf> {
    let dir = dir.canonicalize()?;
    check_loadable(&dir)?;
    let file = dir.join(NAME);
    if belongs_to(&file, geteuid().as_raw()) && has_library(&file) {
        return Ok(file);
    }

    // A running Envoy may have mapped the earlier file, so that is replaced and not overwritten.
    ikada_fs::atomic::write_with_mode(&file, LIBRARY, 0o644)?;
    Ok(file)
}

/// Root counts as every user.
fn belongs_to(path: &Path, user: u32) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| [0, user].contains(&found.uid()))
}

fn has_library(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|found| found.len() == LIBRARY.len() as u64)
        && fs::read(file).is_ok_and(|bytes| bytes == LIBRARY)
}

/// Fails if the dynamic loader cannot preload a file of this directory.
fn check_loadable(dir: &Path) -> io::Result<()> {
    if dir.to_string_lossy().contains([' ', ':', '$']) {
        return Err(io::Error::other(
            "a path in LD_PRELOAD cannot have a space, a colon or a dollar sign",
        ));
    }
    if statvfs(dir)?.flags().contains(FsFlags::ST_NOEXEC) {
        return Err(io::Error::other("it is mounted with noexec"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_state_dir(state_dir: Option<&Path>) -> LibrarySettings {
        LibrarySettings {
            is_enabled: true,
            state_dir: state_dir.map(Path::to_owned),
        }
    }

    #[test]
    fn the_installed_file_is_used_only_while_it_is_that_of_this_program() {
        let prefix = tempfile::tempdir().unwrap();
        let program = prefix.path().join("bin/ikada-dp");
        let file = prefix.path().join("lib/ikada-dp/libikada_hold.so");
        for path in [&program, &file] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
        }
        assert_eq!(installed_beside(&program), None);

        fs::write(&file, LIBRARY).unwrap();
        assert_eq!(installed_beside(&program), Some(file.clone()));

        let mut of_another_release = LIBRARY.to_vec();
        of_another_release[100] ^= 1;
        fs::write(&file, of_another_release).unwrap();
        assert_eq!(installed_beside(&program), None);
    }

    #[test]
    fn a_copy_replaces_that_of_another_release_and_is_then_kept() {
        let work_dir = tempfile::tempdir().unwrap();
        let settings = with_state_dir(None);
        fs::write(work_dir.path().join(NAME), "earlier").unwrap();
        let earlier = fs::File::open(work_dir.path().join(NAME)).unwrap();

        let file = settings.file(work_dir.path()).unwrap().path;
        let inode = fs::metadata(&file).unwrap().ino();
        settings.file(work_dir.path()).unwrap();

        assert_eq!(fs::read(&file).unwrap(), LIBRARY);
        assert_eq!(fs::metadata(&file).unwrap().ino(), inode);
        assert_eq!(io::read_to_string(earlier).unwrap(), "earlier");
    }

    #[test]
    fn the_state_directory_or_else_memory_takes_the_copy_that_the_work_directory_cannot() {
        let work_dir = tempfile::Builder::new().prefix("a b").tempdir().unwrap();
        let state = tempfile::tempdir().unwrap();

        let in_memory = with_state_dir(None).file(work_dir.path()).unwrap();
        let file = with_state_dir(Some(state.path())).file(work_dir.path());

        assert!(in_memory.descriptor.is_some());
        assert_eq!(fs::read(&in_memory.path).unwrap(), LIBRARY);
        assert_eq!(
            file.unwrap().path,
            state.path().canonicalize().unwrap().join(NAME)
        );
    }

    #[test]
    fn a_library_that_is_off_is_not_written() {
        let work_dir = tempfile::tempdir().unwrap();
        let settings = LibrarySettings {
            is_enabled: false,
            state_dir: None,
        };

        settings.file(work_dir.path()).unwrap_err();

        assert_eq!(fs::read_dir(work_dir.path()).unwrap().count(), 0);
    }
}
