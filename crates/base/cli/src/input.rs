//! Texts that people give, from files and pipes.

use std::io::Read;

/// Reads a text of at most `limit` bytes, in any encoding that people save. `name` is what messages
/// call it.
///
/// # Errors
/// It cannot be read, is longer, or is no text.
pub fn read_bounded(source: impl Read, name: &str, limit: u64) -> Result<String, String> {
    let mut bytes = Vec::new();
    source
        .take(limit.saturating_add(1))
        .read_to_end(&mut bytes)
        .map_err(|e| format!("cannot read {name}: {e}"))?;
    if bytes.len() as u64 > limit {
        return Err(format!("{name} is longer than {limit} bytes"));
    }
    ikada_model::text::decode(bytes).map_err(|e| format!("cannot read {name}: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_long_as_it_may_be_and_no_longer() {
        assert_eq!(read_bounded(&b"\xef\xbb\xbfab"[..], "f", 5).unwrap(), "ab");
        assert_eq!(
            read_bounded(&b"abcdef"[..], "f", 5).unwrap_err(),
            "f is longer than 5 bytes"
        );
    }
}
