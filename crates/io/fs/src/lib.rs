//! File operations that the store, the logs and `ikadactl` share.

#[cfg(unix)]
pub mod owner;
pub mod portable;
pub mod rotation;

use std::{io, path::Path};

/// Reads a file of text in UTF-8 or UTF-16.
///
/// # Errors
/// As [`std::fs::read`] and [`ikada_text::encoding::decode`].
pub fn read_text(path: &Path) -> io::Result<String> {
    ikada_text::encoding::decode(std::fs::read(path)?)
        .map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))
}
