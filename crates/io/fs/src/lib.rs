//! File operations that all programs share.

pub mod atomic;
#[cfg(unix)]
pub mod owner;
pub mod portable;
pub mod rotation;

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    path::Path,
};

/// Reads a file of text in UTF-8 or UTF-16.
///
/// # Errors
/// As [`std::fs::read`] and [`ikada_text::encoding::decode`].
pub fn read_text(path: &Path) -> io::Result<String> {
    read_text_up_to(File::open(path)?, u64::MAX)
}

/// Reads a text in UTF-8 or UTF-16.
///
/// # Errors
/// As [`read_text`], or the source has more than `max_bytes`.
pub fn read_text_up_to(source: impl Read, max_bytes: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    source
        .take(max_bytes.saturating_add(1))
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let reason = format!("it is larger than {max_bytes} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }

    ikada_text::encoding::decode(&bytes)
        .map_err(|reason| io::Error::new(ErrorKind::InvalidData, reason))
}
