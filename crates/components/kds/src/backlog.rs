//! Counts the resources that a stream has received and not stored yet. A batch arrives in many
//! messages, so the limit on one message does not bound it. All streams of a process share one
//! total.

use crate::machine::LinkError;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The backlogs of all streams together, in bytes. A stream with a higher limit of its own may use
/// that.
const MAX_TOTAL: usize = 384 << 20;

static TOTAL: AtomicUsize = AtomicUsize::new(0);

/// The backlog of one stream. Dropping it releases its part of the total.
#[derive(Default)]
pub(crate) struct Backlog(usize);

impl Backlog {
    /// Adds to a backlog that may have `limit` bytes. After an error the stream must close, and the
    /// sender starts over when it reconnects.
    pub fn add(&mut self, bytes: usize, limit: usize) -> Result<(), LinkError> {
        self.0 += bytes;
        let total = TOTAL.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if self.0 > limit {
            return Err(LinkError(format!(
                "the other side sends more than {limit} bytes at once"
            )));
        }
        // Small changes of other zones must still pass while large batches fill the total.
        if total > MAX_TOTAL.max(limit) && self.0 > MAX_TOTAL / 1000 {
            return Err(LinkError(format!(
                "all zones together are sending more than {MAX_TOTAL} bytes at the moment, try \
                 again"
            )));
        }
        Ok(())
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        TOTAL.fetch_sub(self.0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_share_one_total() {
        const LIMIT: usize = 256 << 20;
        let mut first = Backlog::default();
        let mut second = Backlog::default();
        first.add(LIMIT, LIMIT).unwrap();
        assert!(
            second
                .add(LIMIT, LIMIT)
                .unwrap_err()
                .0
                .contains("all zones together")
        );
        assert!(Backlog::default().add(10_000, LIMIT).is_ok());
        drop(second);
        assert!(
            first
                .add(1, LIMIT)
                .unwrap_err()
                .0
                .contains("the other side sends more")
        );
        drop(first);
        assert!(Backlog::default().add(LIMIT, LIMIT).is_ok());
    }
}
