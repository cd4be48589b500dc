//! The file operations of Unix, for the crates that `ikadactl` links and that must therefore
//! compile for Windows too.
//!
//! On Unix the traits are those of the standard library. Windows has no modes: a new file inherits
//! the access list of its folder.

use std::{io, path::Path};

#[cfg(unix)]
pub use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
#[cfg(windows)]
mod windows;
#[cfg(windows)]
pub use windows::{DirBuilderExt, FileExt, OpenOptionsExt};

/// Makes the names in a directory durable. It does nothing on Windows, which cannot open a
/// directory as a file.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    if cfg!(windows) {
        Ok(())
    } else {
        std::fs::File::open(dir)?.sync_all()
    }
}
