//! Where an ingress keeps the private key of its tunnels. The tunnel process creates it.
//!
//! The file's name follows from the proxy's. A clone of the machine has another name, and so gets a
//! key of its own.

use std::{fs, path::Path};

const PREFIX: &str = "tunnel-";
const SUFFIX: &str = ".key";

/// It has a hash, because the name of a proxy can be too long for a file.
pub fn file_name(proxy: &str) -> String {
    format!("{PREFIX}{:.12}{SUFFIX}", ikada_enroll::fingerprint(proxy))
}

/// A clone must not keep the key of its original.
pub(super) fn remove_others(own: &Path) {
    let entries = fs::read_dir(own.with_file_name(""));
    for entry in entries.into_iter().flatten().flatten() {
        let file = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if file != own
            && name.starts_with(PREFIX)
            && name.ends_with(SUFFIX)
            && let Err(error) = fs::remove_file(&file)
        {
            tracing::warn!(file = %file.display(), %error, "cannot remove another ingress's key");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_enroll::check_in::clone_name;

    #[test]
    fn a_clone_has_its_own_key_and_loses_that_of_its_original() {
        let state = tempfile::tempdir().unwrap();
        let original = state.path().join(file_name("ingress-1"));
        let own = state.path().join(file_name(&clone_name("ingress-1", "a")));
        let unrelated = state.path().join("server.key");
        for file in [&original, &own, &unrelated] {
            fs::write(file, "").unwrap();
        }

        remove_others(&own);

        assert!(!original.exists());
        assert!(own.exists());
        assert!(unrelated.exists());
    }
}
