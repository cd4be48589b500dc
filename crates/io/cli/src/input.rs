//! Texts that people give, from files and pipes.

use ikada_text::encoding::EncodingError;
use std::io::Read;

/// Why an input cannot be read as text.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    #[error("cannot read {name}: {cause}")]
    Io { name: String, cause: std::io::Error },
    #[error("cannot read {name}: {cause}")]
    Encoding { name: String, cause: EncodingError },
    #[error("{name} is longer than {limit} bytes")]
    TooLong { name: String, limit: u64 },
}

/// Reads a text of at most `limit` bytes, in any encoding that people save. `name` is what messages
/// call it.
///
/// # Errors
/// It cannot be read, is longer, or is no text.
pub fn read_bounded(source: impl Read, name: &str, limit: u64) -> Result<String, InputError> {
    let mut bytes = Vec::new();
    source
        .take(limit.saturating_add(1))
        .read_to_end(&mut bytes)
        .map_err(|cause| InputError::Io {
            name: name.to_owned(),
            cause,
        })?;
    if bytes.len() as u64 > limit {
        return Err(InputError::TooLong {
            name: name.to_owned(),
            limit,
        });
    }
    ikada_text::encoding::decode(&bytes).map_err(|cause| InputError::Encoding {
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
            "f is longer than 5 bytes"
        );
    }
}
