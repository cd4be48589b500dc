//! Encrypted backups: a whole archive, sealed with a key of `store.encryption.keyFile`.

use super::ArchiveError;
use crate::seam::{OsRandomness, Randomness};
use ikada_store::{ClusterId, Identity, Keyring, Keys, seal};
use std::{path::Path, sync::Arc};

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
