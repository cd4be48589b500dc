//! Identities and positions that every part of the store shares.

use std::fmt;
use std::str::FromStr;

/// Version of the on-disk layout (directory, log, snapshots). A newer one is refused at open, an
/// older one is upgraded.
///
/// 1: the first. 2: files may be sealed ([`crate::seal`]); membership records of version 2. 3:
/// commands have an author, and snapshots have the version history and the kinds for access
/// control.
pub const FORMAT_VERSION: u16 = 3;

/// A string is not the UUID of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a UUID")]
pub struct InvalidClusterId {
    text: String,
}

/// Random 128-bit identifier of a cluster, written as a UUID.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| hex::encode(&self.0[group]));
        f.write_str(&groups.join("-"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ClusterId {
    type Err = InvalidClusterId;

    fn from_str(text: &str) -> Result<Self, InvalidClusterId> {
        let bad = || InvalidClusterId {
            text: text.to_owned(),
        };
        if text.len() != 36 {
            return Err(bad());
        }
        hex::FromHex::from_hex(text.replace('-', ""))
            .map(Self)
            .map_err(|_| bad())
    }
}

/// Who wrote a record: the cluster and the node within it. Records of another identity are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster this data belongs to.
    pub cluster: ClusterId,
    /// The node this data belongs to; never reused within a cluster.
    pub node: u64,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of cluster {}", self.node, self.cluster)
    }
}

/// Position of one log entry. At most one leader exists per term, so `(index, term)` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// Position in the log, the first entry of a cluster is 0.
    pub index: u64,
    /// Term of the leader that wrote it.
    pub term: u64,
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// Raft's hard state: what must be durable before a vote is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HardState {
    /// Current term.
    pub term: u64,
    /// Candidate that got the vote of this node in `term`.
    pub voted_for: u64,
    /// Whether a quorum granted the vote, i.e. `voted_for` is known to lead `term`.
    pub committed: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_text_round_trips() {
        let id = ClusterId(*b"\x01\x02\x03\x04\x05\x06\x07\x08\x09\x0a\x0b\x0c\x0d\x0e\x0f\xff");
        assert_eq!(id.to_string(), "01020304-0506-0708-090a-0b0c0d0e0fff");
        assert_eq!(id.to_string().parse::<ClusterId>(), Ok(id));
        assert!("0102".parse::<ClusterId>().is_err());
        assert!(
            "zz020304-0506-0708-090a-0b0c0d0e0fff"
                .parse::<ClusterId>()
                .is_err()
        );
    }
}
