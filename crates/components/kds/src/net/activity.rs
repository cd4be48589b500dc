//! Liveness of a KDS connection, measured in bytes received.
//!
//! On a slow line one message can take minutes, and the heartbeats of all streams queue up behind
//! it.

use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    io::AsyncRead,
    time::{Instant, timeout},
};
use tokio_util::io::InspectReader;

/// A read of this many bytes carries more than heartbeats.
const PAYLOAD_BYTES: usize = 512;
/// The slowest line on which any message is delivered in time, in bytes per second (32 kbit/s).
const MIN_RATE: u64 = 4000;

/// The time that a message of this size may spend on the line. A sender cannot see how much of it
/// has arrived.
pub(super) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64 / MIN_RATE)
}

/// A socket that records its reads.
pub(super) type Metered<S> = InspectReader<S, Box<dyn FnMut(&[u8]) + Send + Sync>>;

struct LastRead {
    any: Instant,
    payload: Instant,
}

/// When the peer last sent something. All streams of a connection share it.
#[derive(Clone)]
pub(super) struct Activity(Arc<Mutex<LastRead>>);

impl Default for Activity {
    fn default() -> Self {
        let now = Instant::now();
        Activity(Arc::new(Mutex::new(LastRead {
            any: now,
            payload: now,
        })))
    }
}

impl Activity {
    pub fn record(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let mut last = self.0.lock();
        last.any = Instant::now();
        if bytes >= PAYLOAD_BYTES {
            last.payload = last.any;
        }
    }

    /// Makes a socket record its reads.
    pub fn meter<S: AsyncRead>(&self, socket: S) -> Metered<S> {
        let activity = self.clone();
        InspectReader::new(
            socket,
            Box::new(move |read: &[u8]| activity.record(read.len())),
        )
    }

    /// How long nothing but heartbeats has arrived.
    pub fn since_payload(&self) -> Duration {
        self.0.lock().payload.elapsed()
    }

    /// Waits for `future`. Returns `None` if no byte has arrived for `limit`.
    pub async fn unless_silent<T>(
        &self,
        limit: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut future = std::pin::pin!(future);
        let mut left = limit;
        loop {
            if let Ok(done) = timeout(left, &mut future).await {
                return Some(done);
            }
            left = limit
                .checked_sub(self.0.lock().any.elapsed())
                .filter(|left| !left.is_zero())?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::sleep,
    };

    const LIMIT: Duration = Duration::from_secs(7);

    /// Reads a message of 100 bytes, of which `sent` arrive, one every five seconds.
    async fn read_trickle(sent: usize) -> (bool, Activity) {
        let (mut far, near) = duplex(64);
        let activity = Activity::default();
        let mut socket = activity.meter(near);
        tokio::spawn(async move {
            for _ in 0..sent {
                sleep(Duration::from_secs(5)).await;
                far.write_all(&[1]).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        (
            activity
                .unless_silent(LIMIT, socket.read_exact(&mut [0; 100]))
                .await
                .is_some(),
            activity,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_may_take_any_time_while_bytes_arrive() {
        let (is_complete, activity) = read_trickle(100).await;
        assert!(is_complete);
        assert_eq!(
            activity.since_payload().as_secs(),
            500,
            "small reads may be heartbeats"
        );
        activity.record(1400);
        assert!(activity.since_payload().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn silence_in_the_middle_of_a_message_counts_from_the_last_byte() {
        let start = Instant::now();
        assert!(!read_trickle(10).await.0);
        assert_eq!(start.elapsed().as_secs(), 50 + LIMIT.as_secs());
    }
}
