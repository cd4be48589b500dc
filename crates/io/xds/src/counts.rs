//! Counts the calls and messages of one gRPC method, for all of its streams together.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The counts of one method.
#[derive(Debug, Default)]
pub struct CallCounts {
    started: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
}

impl CallCounts {
    /// Counts a new call.
    pub fn started(&self) {
        self.started.fetch_add(1, Relaxed);
    }
    /// Counts a message from the client.
    pub fn received(&self) {
        self.received.fetch_add(1, Relaxed);
    }
    /// Counts a message to the client.
    pub fn sent(&self) {
        self.sent.fetch_add(1, Relaxed);
    }
    /// The started calls, the received messages and the sent messages.
    pub fn read(&self) -> [u64; 3] {
        [&self.started, &self.received, &self.sent].map(|count| count.load(Relaxed))
    }
}
