//! Files that the user names.

use anyhow::Context;
use ikada_cli::read_bounded;
use std::path::Path;

/// Largest file, in bytes.
const MAX_INPUT: u64 = 4 << 20;

/// The text of a file. Errors call it `what`.
pub fn read_file(path: &Path, what: &str) -> anyhow::Result<String> {
    let name = format!("the {what} {}", path.display());
    read_bounded(std::fs::File::open(path).with_context(|| format!("cannot read {name}"))?, &name, MAX_INPUT).map_err(anyhow::Error::msg)
}

/// The same, where `-` is standard input.
pub fn read_file_or_stdin(path: &Path, what: &str) -> anyhow::Result<String> {
    if path != Path::new("-") {
        return read_file(path, what);
    }
    read_bounded(std::io::stdin().lock(), &format!("the {what} on standard input"), MAX_INPUT).map_err(anyhow::Error::msg)
}
