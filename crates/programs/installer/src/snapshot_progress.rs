//! The line of `/ready` by which `join` sees that its node is still receiving a snapshot.

use std::fmt;

const PREFIX: &str = "receiving a snapshot: ";

/// How much of a snapshot has arrived.
#[derive(Debug, PartialEq, Eq)]
pub struct SnapshotProgress {
    pub(crate) mebibytes: u64,
}

impl SnapshotProgress {
    /// Rounds down, so that the line does not change too often.
    pub fn from_bytes(bytes: u64) -> SnapshotProgress {
        SnapshotProgress {
            mebibytes: bytes >> 20,
        }
    }

    pub(crate) fn find_in(answer: &str) -> Option<SnapshotProgress> {
        let (_, rest) = answer.split_once(PREFIX)?;
        let mebibytes = rest.split(' ').next()?.parse().ok()?;
        Some(SnapshotProgress { mebibytes })
    }
}

impl fmt::Display for SnapshotProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{} MiB so far", self.mebibytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_reads_the_progress_that_the_node_reports() {
        let progress = SnapshotProgress::from_bytes(12 << 20);
        let answer = format!("not ready: {progress}\n");

        assert_eq!(SnapshotProgress::find_in(&answer), Some(progress));
        assert_eq!(SnapshotProgress::find_in("not ready: no leader"), None);
    }
}
