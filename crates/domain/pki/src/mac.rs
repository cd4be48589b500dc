//! Authentication codes under keys that all who know a secret can derive.

use aws_lc_rs::hmac;
use std::fmt;

/// A key derived from a secret for one purpose. The secret cannot be found from it, nor from what
/// it makes.
pub struct MacKey(hmac::Key);

/// Never prints the key.
impl fmt::Debug for MacKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MacKey")
    }
}

/// Bytes of a code: 128 bits, which nobody guesses over a network.
const CODE: usize = 16;

impl MacKey {
    /// Another purpose is another key.
    pub fn derive(secret: &[u8], purpose: &str) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, secret);
        MacKey(hmac::Key::new(
            hmac::HMAC_SHA256,
            hmac::sign(&root, purpose.as_bytes()).as_ref(),
        ))
    }
    /// The code of some parts, in hexadecimal digits. Parts are told apart: `["ab", "c"]` has
    /// another one than `["a", "bc"]`.
    pub fn code(&self, parts: &[&[u8]]) -> String {
        let mut context = hmac::Context::with_key(&self.0);
        for part in parts {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
        hex::encode(&context.sign().as_ref()[..CODE])
    }
    /// Whether `code` is the code of these parts. Takes as long whatever is wrong.
    pub fn verify(&self, parts: &[&[u8]], code: &str) -> bool {
        aws_lc_rs::constant_time::verify_slices_are_equal(
            self.code(parts).as_bytes(),
            code.as_bytes(),
        )
        .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_secret_purpose_or_part_is_another_code() {
        let key = MacKey::derive(b"secret", "a");
        let code = key.code(&[b"ab", b"c"]);
        assert_eq!(code.len(), 2 * CODE);
        assert!(MacKey::derive(b"secret", "a").verify(&[b"ab", b"c"], &code));
        assert!(
            !key.verify(&[b"a", b"bc"], &code)
                && !key.verify(&[b"ab"], &code)
                && !key.verify(&[b"ab", b"c"], &code[1..])
        );
        assert!(!MacKey::derive(b"secret", "b").verify(&[b"ab", b"c"], &code));
        assert!(!MacKey::derive(b"other", "a").verify(&[b"ab", b"c"], &code));
    }
}
