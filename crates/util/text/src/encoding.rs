//! Text of files as people and their programs save it: UTF-8 with or without a byte-order mark,
//! UTF-16 with one.

const ADVICE: &str = "save the file as UTF-8";

/// Why the bytes of a file are not text. The message says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    #[error("this is DER; convert it with `openssl x509 -inform der`")]
    DerCertificate,
    #[error("this is DER; convert it with `openssl pkey -inform der`")]
    DerKey,
    #[error("it begins as UTF-16 and is cut or damaged: {ADVICE}")]
    DamagedUtf16,
    #[error("line {line} holds a character that is not in UTF-8: {ADVICE}")]
    NotUtf8 { line: usize },
    #[error("it holds zero bytes, as UTF-16 without its mark does: {ADVICE}")]
    ZeroBytes,
}

/// Recognizes a certificate or a key that is saved in its binary form: one ASN.1 sequence,
/// whose length is that of the file.
fn der_error(bytes: &[u8]) -> Option<EncodingError> {
    let (length, content) = match bytes {
        [0x30, 0x81, length, content @ ..] => (usize::from(*length), content),
        [0x30, 0x82, high, low, content @ ..] => {
            (usize::from(u16::from_be_bytes([*high, *low])), content)
        }
        [0x30, length @ ..=0x7f, content @ ..] => (usize::from(*length), content),
        _ => return None,
    };
    match content.first() {
        _ if length != content.len() => None,
        // A certificate begins with what is signed, a key with the number of its version.
        Some(0x30) => Some(EncodingError::DerCertificate),
        Some(0x02) => Some(EncodingError::DerKey),
        _ => None,
    }
}

/// The text of a file's bytes.
///
/// # Errors
/// The bytes are in another encoding; the message names the line and what to do.
pub fn decode(bytes: Vec<u8>) -> Result<String, EncodingError> {
    let der = der_error(&bytes);
    text_of(bytes).map_err(|error| der.unwrap_or(error))
}

fn text_of(mut bytes: Vec<u8>) -> Result<String, EncodingError> {
    // Programs that join files leave several.
    let marks = bytes
        .as_chunks::<3>()
        .0
        .iter()
        .take_while(|mark| **mark == [0xef, 0xbb, 0xbf])
        .count();
    bytes.drain(..3 * marks);
    let wide = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = rest.as_chunks::<2>();
        let text: Result<String, _> =
            char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).collect();
        text.ok()
            .filter(|_| odd.is_empty())
            .ok_or(EncodingError::DamagedUtf16)
    };
    let text = match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes).map_err(|e| {
            let good = e
                .as_bytes()
                .get(..e.utf8_error().valid_up_to())
                .unwrap_or_default();
            let line = good.iter().filter(|b| **b == b'\n').count() + 1;
            EncodingError::NotUtf8 { line }
        })?,
    };
    if text.contains('\0') {
        return Err(EncodingError::ZeroBytes);
    }
    Ok(text)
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
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
        assert_eq!(
            decode([b"\xef\xbb\xbf".repeat(1_000_000), b"a".to_vec()].concat()).as_deref(),
            Ok("a")
        );
    }

    #[test]
    fn other_encodings_are_named() {
        assert!(
            decode(b"a: 1\nname: z\xfcrich\n".to_vec())
                .unwrap_err()
                .to_string()
                .starts_with("line 2 ")
        );
        assert!(
            decode(b"a\0:\0".to_vec())
                .unwrap_err()
                .to_string()
                .contains("UTF-16")
        );
        assert!(
            decode(b"\xff\xfea\0:".to_vec())
                .unwrap_err()
                .to_string()
                .contains("cut")
        );
        assert!(
            decode(b"\x30\x03\x30\x01\0".to_vec())
                .unwrap_err()
                .to_string()
                .contains("openssl x509 -inform der")
        );
        assert!(
            decode([&b"\x30\x81\x80\x02"[..], &[0xff; 127]].concat())
                .unwrap_err()
                .to_string()
                .contains("openssl pkey -inform der")
        );
        let text = format!("0 0{}", "x".repeat(31));
        assert_eq!(
            decode(text.clone().into_bytes()),
            Ok(text),
            "looks like DER and is text"
        );
    }
}
