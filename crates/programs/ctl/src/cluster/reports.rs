//! The results of the commands that work on a backup or a data directory.

use serde::Serialize;
use std::path::PathBuf;

/// The result of `snapshot verify`.
#[derive(Serialize)]
pub struct Backup {
    pub file: PathBuf,
    pub index: u64,
    pub resources: u64,
    #[serde(flatten)]
    pub origin: BackupOrigin,
}

/// The node that wrote a backup.
#[derive(Serialize)]
pub struct BackupOrigin {
    pub cluster: String,
    pub node: u64,
    pub time: String,
    pub program: String,
}

impl Backup {
    pub fn new(file: PathBuf, contents: ikada_raft::Contents) -> Backup {
        Backup {
            file,
            index: contents.index,
            resources: contents.resources,
            origin: contents.into(),
        }
    }
}

impl From<ikada_raft::Contents> for BackupOrigin {
    fn from(contents: ikada_raft::Contents) -> Self {
        BackupOrigin {
            cluster: contents.cluster.to_string(),
            node: contents.node,
            time: contents.time.to_string(),
            program: contents.program,
        }
    }
}

/// The result of `snapshot save`.
#[derive(Serialize)]
pub struct Saved {
    pub bytes: u64,
    #[serde(flatten)]
    pub backup: Backup,
}

/// The result of `snapshot restore`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Restored {
    pub data_dir: PathBuf,
    pub cluster: String,
    pub index: u64,
    pub resources: u64,
    pub from: BackupOrigin,
}

/// The result of `recover` without `--yes`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryPreview {
    pub data_dir: PathBuf,
    pub cluster: String,
    pub node: u64,
    pub last_term: u64,
    pub last_index: u64,
    pub committed: u64,
    pub resources: u64,
}

/// The result of `recover --yes`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Recovered {
    pub data_dir: PathBuf,
    pub cluster: String,
    pub index: u64,
    pub resources: u64,
    pub uncommitted: u64,
    /// The old data was moved here.
    pub kept: PathBuf,
    pub from: FormerMember,
}

#[derive(Serialize)]
pub struct FormerMember {
    pub cluster: String,
    pub node: u64,
}
