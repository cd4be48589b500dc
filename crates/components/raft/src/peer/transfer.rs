//! Tells a slow transfer between two nodes from one that has stalled.
//!
//! A sender cannot see this itself. Its buffers take megabytes at once, and its pings wait behind
//! them. So the receiver counts the bytes that it reads from a connection, and reports its progress
//! in the body of a separate request, which the sender makes first.

use super::client::Conn;
use crate::connection::Io;
use bytes::Bytes;
use futures::{StreamExt, future::ready, stream, stream::BoxStream};
use http::{Request, Response, Uri};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::io::InspectReader;
use tonic::body::Body;
use tower::Service;

pub(crate) const PROGRESS_PATH: &str = "/progress";
const PROGRESS_URI: &str = "https://peer.ikada/progress";
/// The bytes that count as progress. Pings and heartbeats are much smaller.
const STEP_BYTES: u64 = 16 << 10;
/// The least time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A silence is measured in this many sleeps, so that one pause of this process is not a silence.
const SILENCE_CHECKS: u32 = 4;

/// What has arrived on one accepted connection. It is in the extensions of the requests.
pub(crate) struct ReceiveProgress {
    bytes: AtomicU64,
    steps: watch::Sender<()>,
    max_silence: Mutex<Duration>,
}

impl ReceiveProgress {
    /// Returns the connection with its reads counted.
    pub(crate) fn count(io: Io, max_silence: Duration) -> (Io, Arc<ReceiveProgress>) {
        let progress = Arc::new(ReceiveProgress {
            bytes: AtomicU64::new(0),
            steps: watch::Sender::new(()),
            max_silence: Mutex::new(max_silence),
        });
        let recorder = progress.clone();
        let counted = InspectReader::new(io, move |read: &[u8]| recorder.record(read.len() as u64));
        (Box::new(counted), progress)
    }

    fn record(&self, read: u64) {
        let before = self.bytes.fetch_add(read, Ordering::Relaxed);
        if (before + read) / STEP_BYTES > before / STEP_BYTES {
            self.steps.send_replace(());
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Lets the connection be silent for at least this long.
    pub(crate) fn allow_silence(&self, time: Duration) {
        let mut max_silence = self.max_silence.lock();
        *max_silence = time.max(*max_silence);
    }

    /// Ends when not a byte has arrived for the allowed time.
    pub(crate) async fn silent(&self) {
        let mut silence = Duration::ZERO;
        loop {
            let max_silence = *self.max_silence.lock();
            if silence >= max_silence {
                return;
            }

            let before = self.bytes();
            let pause = max_silence / SILENCE_CHECKS;
            sleep(pause).await;
            silence = if self.bytes() == before {
                silence + pause
            } else {
                Duration::ZERO
            };
        }
    }

    /// Ends when there has been no progress for `limit`.
    pub(crate) async fn stalled(&self, limit: Duration) {
        let mut steps = self.steps.subscribe();
        while timeout(limit, steps.changed()).await.is_ok() {}
    }

    /// Waits for work whose progress cannot be seen, such as a sync. It counts as progress for the
    /// `expected` time.
    pub(crate) async fn report_during<T>(
        &self,
        expected: Duration,
        work: impl Future<Output = T>,
    ) -> T {
        let began = Instant::now();
        let mut work = std::pin::pin!(work);
        while began.elapsed() < expected {
            self.steps.send_replace(());
            if let Ok(done) = timeout(REPORT_INTERVAL, work.as_mut()).await {
                return done;
            }
        }
        work.await
    }

    /// The response to [`PROGRESS_PATH`]. Its body has one byte for each report.
    pub(crate) fn response(&self) -> Response<Body> {
        let reports = stream::unfold(self.steps.subscribe(), |mut steps| async move {
            sleep(REPORT_INTERVAL).await;
            steps.changed().await.ok().map(|()| ((), steps))
        });
        let frames = reports.map(|()| Ok::<_, !>(Frame::data(Bytes::from_static(b"."))));
        Response::new(Body::new(StreamBody::new(frames)))
    }
}

/// Has an item for each report of a receiver.
pub(crate) type ProgressReports = BoxStream<'static, ()>;

/// Asks the other end for its progress. The request is sent at once, ahead of the transfer. The
/// stream never ends, because the transfer itself reports a broken connection.
pub(crate) fn request_reports(conn: &Conn) -> ProgressReports {
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static(PROGRESS_URI);
    let response = conn.clone().call(request);

    stream::once(response)
        .filter_map(|response| ready(response.ok().map(Response::into_body)))
        .flat_map(BodyStream::new)
        .take_while(|frame| ready(frame.is_ok()))
        .map(drop)
        .chain(stream::pending())
        .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const LIMIT: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn pings_keep_a_connection_but_are_no_progress() {
        let (mut sender, io) = tokio::io::duplex(64);
        let (mut io, progress) = ReceiveProgress::count(Box::new(io), LIMIT);
        let pings = tokio::spawn(async move {
            while sender.write_u8(0).await.is_ok() {
                io.read_u8().await.unwrap();
                sleep(LIMIT / 2).await;
            }
        });

        assert!(timeout(LIMIT * 9, progress.silent()).await.is_err());
        assert!(timeout(LIMIT * 2, progress.stalled(LIMIT)).await.is_ok());

        pings.abort();
        assert!(timeout(LIMIT * 2, progress.silent()).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_sync_that_hangs_is_progress_only_for_the_expected_time() {
        let (_, progress) = ReceiveProgress::count(Box::new(tokio::io::empty()), LIMIT);
        let syncing = progress.clone();
        let sync = std::future::pending::<()>();
        tokio::spawn(async move { syncing.report_during(LIMIT * 3, sync).await });

        assert!(timeout(LIMIT * 3, progress.stalled(LIMIT)).await.is_err());
        assert!(timeout(LIMIT * 2, progress.stalled(LIMIT)).await.is_ok());
    }
}
