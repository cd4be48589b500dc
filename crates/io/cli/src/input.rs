//! Texts that people give, from files and pipes.

use std::io::Read;

/// Why an input cannot be read as text.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {name}: {cause}")]
pub struct InputError {
    name: String,
    cause: std::io::Error,
}

/// Reads a text of at most `limit` bytes, in any encoding that people save. `name` is what messages
/// call it.
///
/// # Errors
/// It cannot be read, is longer, or is no text.
pub fn read_bounded(source: impl Read, name: &str, limit: u64) -> Result<String, InputError> {
    ikada_fs::read_text_up_to(source, limit).map_err(|cause| InputError {
        name: name.to_owned(),
        cause,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_long_as_it_may_be_and_no_longer() {
        assert_eq!(read_bounded(&b"\xef\xbb\xbfab"[..], "f", 5).unwrap(), "ab");
        assert_eq!(
            read_bounded(&b"abcdef"[..], "f", 5)
                .unwrap_err()
                .to_string(),
            "cannot read f: it is larger than 5 bytes"
        );
    }
}
