//! `GET /cluster/storage`: the disks and backups of the members.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The disk and the backups of one member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeStorage {
    /// The member's id.
    pub id: u64,
    /// Its data directory.
    pub data_dir: String,
    /// The free bytes on the disk of that directory, if they are known.
    pub free_bytes: Option<u64>,
    /// The size of that disk in bytes, if it is known.
    pub size_bytes: Option<u64>,
    /// The median time of a sync of the log, in milliseconds. It is null before the first one.
    pub fsync_p50_ms: Option<f64>,
    /// The 99th percentile of that time.
    pub fsync_p99_ms: Option<f64>,
    /// Its scheduled backups, if it writes any.
    pub backups: Option<NodeBackups>,
}

/// The scheduled backups of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeBackups {
    /// Where they are written.
    pub directory: String,
    /// The seconds between two of them.
    pub interval_seconds: u64,
    /// When the newest verified one was written, in RFC 3339.
    pub newest_time: Option<String>,
    /// Its size in bytes.
    pub newest_bytes: Option<u64>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}
