//! The place of a cluster among those that have had the same data.

use serde::{Deserialize, Serialize};

/// The header in which a node sends its [`Incarnation`] to sidecars and to KDS peers.
pub const HEADER: &str = "ikada-incarnation";
/// The lineage of a copy is this prefix and the id of the copy's first cluster.
pub const COPY_PREFIX: &str = "copy-";
const MAX_ID: usize = 64;

/// A recovery or a restore creates a new cluster in the same lineage. The one with the latest
/// `since` is the successor of all others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Incarnation {
    /// The name of the lineage.
    pub lineage: String,
    /// The id of the Raft cluster.
    pub cluster: String,
    /// When the cluster took the place of its predecessors, in milliseconds since 1970. It is 0 for
    /// the first one.
    pub since: u64,
    /// Whether `cluster recover` created it.
    pub is_recovery: bool,
}

impl Incarnation {
    /// Whether `other` has taken the place of this cluster.
    pub fn is_replaced_by(&self, other: &Incarnation) -> bool {
        self.lineage == other.lineage && self.cluster != other.cluster && self.since < other.since
    }

    /// The id of the first cluster of this lineage, if that was made with `--copy`.
    pub fn copy(&self) -> Option<&str> {
        self.lineage.strip_prefix(COPY_PREFIX)
    }

    /// The value of [`HEADER`].
    pub fn header(&self) -> String {
        format!(
            "{}/{}/{}/{}",
            self.lineage, self.cluster, self.since, self.is_recovery
        )
    }

    /// Reads the value of [`HEADER`]. Later versions may append parts.
    pub fn from_header(value: &[u8]) -> Option<Incarnation> {
        let mut parts = std::str::from_utf8(value).ok()?.split('/');
        let is_id = |id: &&str| {
            (1..=MAX_ID).contains(&id.len())
                && id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        };
        let lineage = parts.next().filter(is_id)?.to_owned();
        let cluster = parts.next().filter(is_id)?.to_owned();
        Some(Incarnation {
            lineage,
            cluster,
            since: parts.next()?.parse().ok()?,
            is_recovery: parts.next()?.parse().ok()?,
        })
    }
}
