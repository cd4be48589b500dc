//! The gRPC server that Envoy takes for a collector.

use super::{
    exporter::Exporter,
    protocol::{frame, unframe},
};
use crate::net::{accept_all, collect, within};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::{net::UnixListener, sync::Semaphore};

/// Longest request, in bytes.
const MAX_REQUEST: usize = 4 << 20;
/// Requests that wait for a collector; more are refused, and Envoy counts them as dropped.
const MAX_REQUESTS: usize = 64;

/// Those of gRPC.
enum Status {
    InvalidArgument = 3,
    ResourceExhausted = 8,
    Unimplemented = 12,
    Unavailable = 14,
}

struct Relay {
    exporters: Vec<Exporter>,
    slots: Semaphore,
}

/// Hands what comes to the exporter of its signal, until dropped.
pub async fn relay(listener: UnixListener, exporters: Vec<Exporter>) {
    let relay = Arc::new(Relay { exporters, slots: Semaphore::new(MAX_REQUESTS) });
    let serve = |stream| {
        let relay = relay.clone();
        let service = service_fn(move |request| relay.clone().answer(request));
        let connection = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service);
        futures::TryFutureExt::err_into(connection)
    };
    accept_all(|| listener.accept(), serve).await;
}

impl Relay {
    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> http::Result<Response<BoxBody<Bytes, Infallible>>> {
        let (body, status) = match self.hand_on(request).await {
            Ok(()) => (frame(&[], false), 0),
            Err(status) => (Bytes::new(), status as u16),
        };
        let trailers = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from(status))]);
        Response::builder()
            .header("content-type", "application/grpc")
            .body(Full::new(body).with_trailers(std::future::ready(Some(Ok(trailers)))).boxed())
    }

    async fn hand_on(&self, request: Request<Incoming>) -> Result<(), Status> {
        let exporter = self.exporters.iter().find(|exporter| exporter.signal.method() == request.uri().path()).ok_or(Status::Unimplemented)?;
        let _slot = self.slots.try_acquire().map_err(|_| Status::ResourceExhausted)?;
        let body = within(Duration::from_secs(10), collect(request.into_body(), MAX_REQUEST)).await.map_err(|_| Status::ResourceExhausted)?;
        exporter.send(unframe(&body.to_bytes()).ok_or(Status::InvalidArgument)?).await.map_err(|_| Status::Unavailable)
    }
}
