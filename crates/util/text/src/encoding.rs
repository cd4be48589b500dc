//! Decodes text as editors and shells save it: UTF-8 with or without a byte order mark, or UTF-16
//! with one.

use encoding_rs::UTF_8;
use std::borrow::Cow;

/// Why the bytes of a file are not text. The message says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    #[error(
        "line {line} is not valid {encoding}: save text as UTF-8, and a certificate or key as PEM"
    )]
    Malformed { line: usize, encoding: &'static str },
    #[error("it holds zero bytes, as UTF-16 without its mark does: save the file as UTF-8")]
    ZeroBytes,
}

/// Returns the text without its byte order mark.
///
/// # Errors
/// The bytes are damaged, in another encoding, or no text.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);

    if is_malformed {
        let valid = text
            .chars()
            .take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        return Err(EncodingError::Malformed {
            line: valid.filter(|c| *c == '\n').count() + 1,
            encoding: encoding.name(),
        });
    }
    if text.contains('\0') {
        return Err(EncodingError::ZeroBytes);
    }
    Ok(text.into_owned())
}

/// Like [`decode`], but malformed bytes become U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_of_saving_gives_the_same_text() {
        let text = "type: Mesh\r\nname: zürich-𝕏\n";
        let wide = |mark: [u8; 2], unit: fn(u16) -> [u8; 2]| {
            mark.into_iter()
                .chain(text.encode_utf16().flat_map(unit))
                .collect::<Vec<u8>>()
        };
        let marked = [b"\xef\xbb\xbf", text.as_bytes()].concat();
        for bytes in [
            text.as_bytes().to_vec(),
            marked,
            wide([0xff, 0xfe], u16::to_le_bytes),
            wide([0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn a_rejection_names_its_cause() {
        let malformed = |line, encoding| Err(EncodingError::Malformed { line, encoding });

        assert_eq!(decode(b"a: 1\nname: z\xfcrich\n"), malformed(2, "UTF-8"));
        assert_eq!(decode(b"\xff\xfea\0:"), malformed(1, "UTF-16LE"));
        assert_eq!(decode(b"a\0:\0"), Err(EncodingError::ZeroBytes));
    }
}
