//! The gRPC server that receives spans and logs from Envoy and queues them for the collector.

use super::exporter::Exporter;
use bytes::Bytes;
use ikada_dp_common::{
    grpc::{self, Code},
    logging::ThrottledWarning,
    net::{collect, within},
};
use std::{sync::Arc, time::Duration};
use tokio::{net::UnixListener, sync::Semaphore, time::Instant};

/// Longest request, in bytes.
const MAX_REQUEST: usize = 4 << 20;
/// Requests that are being read from Envoy at a time.
const MAX_READS: usize = 64;
/// Bytes that wait for one collector, and for all together. Further requests are rejected, and
/// Envoy counts them as dropped.
const QUEUE_BYTES: usize = 32 << 20;
static ALL_QUEUES: Semaphore = Semaphore::const_new(4 * QUEUE_BYTES);
/// What a waiting request costs besides its message, in bytes.
const REQUEST_OVERHEAD: usize = 8 << 10;
/// A request is retried for this long.
const RETRY_WINDOW: Duration = Duration::from_secs(300);

struct Relay {
    exporters: Vec<Arc<Exporter>>,
    reads: Semaphore,
    queue: Arc<Semaphore>,
    overflow: ThrottledWarning,
}

/// Forwards each request to the exporter of its signal, until dropped.
pub async fn relay(listener: UnixListener, exporters: Vec<Exporter>) {
    let relay = Arc::new(Relay::new(exporters));
    grpc::Server::default()
        .serve(&listener, move |request| relay.clone().answer(request))
        .await;
}

impl Relay {
    fn new(exporters: Vec<Exporter>) -> Relay {
        let exporters = exporters.into_iter().map(Arc::new).collect();
        let queue = Arc::new(Semaphore::new(QUEUE_BYTES));
        Relay {
            exporters,
            reads: Semaphore::new(MAX_READS),
            queue,
            overflow: ThrottledWarning::default(),
        }
    }

    /// The response to a successful export is an empty message.
    async fn answer(self: Arc<Self>, request: grpc::Request) -> grpc::Response {
        grpc::unary(self.receive(request).await)
    }

    async fn receive(&self, request: grpc::Request) -> Result<(), Code> {
        let exporter = self
            .exporters
            .iter()
            .find(|exporter| exporter.signal().method() == request.uri().path())
            .ok_or(Code::Unimplemented)?;
        let _slot = self
            .reads
            .try_acquire()
            .map_err(|_| Code::ResourceExhausted)?;
        let body = within(
            Duration::from_secs(10),
            collect(request.into_body(), MAX_REQUEST),
        )
        .await
        .map_err(|_| Code::ResourceExhausted)?;
        self.enqueue(
            exporter.clone(),
            grpc::unframe(&body.to_bytes()).ok_or(Code::InvalidArgument)?,
        )
    }

    /// Delivery runs as a task of its own, because Envoy neither waits long for a response nor
    /// sends a request again.
    fn enqueue(&self, exporter: Arc<Exporter>, message: Bytes) -> Result<(), Code> {
        let cost = u32::try_from(message.len() + REQUEST_OVERHEAD).unwrap_or(u32::MAX);
        let (Ok(own), Ok(shared)) = (
            self.queue.clone().try_acquire_many_owned(cost),
            ALL_QUEUES.try_acquire_many(cost),
        ) else {
            self.overflow.log(format_args!(
                "{} are dropped: the queue for the collector is full",
                exporter.signal().name()
            ));
            return Err(Code::ResourceExhausted);
        };
        tokio::spawn(async move {
            exporter.send(message, Instant::now() + RETRY_WINDOW).await;
            drop((own, shared));
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Signal, *};

    #[tokio::test]
    async fn the_queue_is_bounded_by_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let relay = Relay::new(vec![Exporter::through_envoy(
            Signal::Logs,
            dir.path().join("absent.sock"),
        )]);
        let large = Bytes::from(vec![0; MAX_REQUEST]);
        let enqueue = |message: &Bytes| relay.enqueue(relay.exporters[0].clone(), message.clone());
        assert_eq!((0..100).filter(|_| enqueue(&large).is_ok()).count(), 7);
        assert_eq!(
            (enqueue(&large), enqueue(&Bytes::new())),
            (Err(Code::ResourceExhausted), Ok(()))
        );
    }
}
