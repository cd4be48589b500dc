//! Encrypted backups: a whole archive, sealed with a key of `store.encryption.keyFile`.

use super::ArchiveError;
use crate::seam::{OsRandomness, Randomness};
use ikada_store::{ClusterId, Identity, Keyring, Keys, seal};
use std::{fs::File, io::Read, path::Path, sync::Arc};

/// A backup opens on any machine that has its key, so it is bound to no node.
const NO_OWNER: Identity = Identity {
    cluster: ClusterId([0; 16]),
    node: 0,
};
const PURPOSE: &str = "backup";

fn keyring(keys: &Keys) -> Arc<Keyring> {
    Keyring::new(keys.clone(), Arc::new(|| OsRandomness.bytes16()))
}

/// Encrypts an archive with the first of the keys.
pub fn encrypt_backup(keys: &Keys, archive: &[u8]) -> Result<Vec<u8>, ArchiveError> {
    Ok(seal::seal_file(&keyring(keys), NO_OWNER, PURPOSE, archive)?)
}

/// The archive in a backup file, which may be encrypted or not.
pub fn read_backup(keys: Option<&Keys>, path: &Path) -> Result<Vec<u8>, ArchiveError> {
    let read = || {
        let mut input = File::open(path)?;
        let mut bytes = Vec::new();
        // A large file that is no backup is rejected by its first bytes.
        input.by_ref().take(5).read_to_end(&mut bytes)?;
        if bytes == b"IKADA" {
            input.read_to_end(&mut bytes)?;
        }
        std::io::Result::Ok(bytes)
    };

    let bytes = read().map_err(|e| ArchiveError::Read(e.to_string()))?;
    decrypt_backup(keys, path, bytes)
}

/// The archive in the bytes of a backup file, which may be encrypted or not. `path` is for
/// messages.
pub fn decrypt_backup(
    keys: Option<&Keys>,
    path: &Path,
    bytes: Vec<u8>,
) -> Result<Vec<u8>, ArchiveError> {
    if !seal::is_sealed_file(&bytes) {
        return Ok(bytes);
    }
    let keys = keys.ok_or_else(|| {
        ArchiveError::Refused(
            "the backup is encrypted: name the key file with --encryption-key-file".to_owned(),
        )
    })?;
    Ok(seal::open_file(Some(&keyring(keys)), NO_OWNER, PURPOSE, path, &bytes)?.1)
}
