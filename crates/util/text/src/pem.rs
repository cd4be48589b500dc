//! Reads and writes the blocks of a PEM text.

use pem::{EncodeConfig, LineEnding, Pem};

const BEGIN: &str = "-----BEGIN ";

/// Returns one item for each block that begins, and `None` for one that is empty, cut or damaged.
/// `pem::parse_many` would overlook a private key whose last line is missing.
pub fn blocks(text: &str) -> impl Iterator<Item = Option<Pem>> {
    text.split(BEGIN).skip(1).map(|rest| {
        // Go allows blank lines in a block. The library would take them for the end of headers.
        let block = pem::parse(format!("{BEGIN}{}", rest.replace('\n', " "))).ok();
        block.filter(|block| !block.contents().is_empty())
    })
}

/// Writes a block as Go and OpenSSL do: 64 characters in a line, and LF.
pub fn encode(label: &str, der: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new(label, der), config)
}
