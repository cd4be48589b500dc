//! The gRPC server behind every service that the sidecar offers to its Envoy.
//!
//! A handler gets the HTTP/2 request itself. Each service has its own limits for reading it, and
//! the relays forward messages without decoding them.

mod messages;

pub use ikada_otlp_client::unframe;
pub use messages::{Messages, StreamError, framed, status};

use crate::net::accept_all;
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{HeaderMap, HeaderName, HeaderValue, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Empty, Full, combinators::BoxBody};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::sync::Arc;
use tokio::net::UnixListener;

pub const MEDIA_TYPE: &str = "application/grpc";
const STATUS: &str = "grpc-status";
const MESSAGE: &str = "grpc-message";

pub type Body = BoxBody<Bytes, hyper::Error>;
pub type Request = http::Request<Incoming>;
pub type Response = http::Response<Body>;
type Handler = dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync;

/// The gRPC status codes that the sidecar sends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Code {
    Ok = 0,
    InvalidArgument = 3,
    ResourceExhausted = 8,
    Unimplemented = 12,
    Unavailable = 14,
    Unauthenticated = 16,
}

/// The settings of a server. The default has hyper's limits.
pub struct Server(http2::Builder<TokioExecutor>);

impl Default for Server {
    fn default() -> Self {
        Server(http2::Builder::new(TokioExecutor::new()))
    }
}

impl Server {
    /// Allows this many concurrent calls on a connection. All of them may be reset at once, because
    /// Envoy resets each call that times out or whose client gives up.
    #[must_use]
    pub fn with_max_streams(mut self, limit: u32) -> Self {
        self.0
            .max_concurrent_streams(limit)
            .max_pending_accept_reset_streams(limit as usize);
        self
    }

    #[must_use]
    pub fn without_date_header(mut self) -> Self {
        self.0.auto_date_header(false);
        self
    }

    /// Answers each call with `handler`, until the future is dropped.
    pub async fn serve<H, F>(self, listener: &UnixListener, handler: H)
    where
        H: Fn(Request) -> F + Send + Sync + 'static,
        F: Future<Output = Response> + Send + 'static,
    {
        let handler: Arc<Handler> = Arc::new(move |request| handler(request).boxed());
        self.serve_boxed(listener, handler).await;
    }

    /// Not generic, so that hyper's server is compiled once for all services.
    fn serve_boxed(self, listener: &UnixListener, handler: Arc<Handler>) -> BoxFuture<'_, ()> {
        let service = service_fn(move |request| handler(request).map(Ok::<_, !>));
        let serve = move |stream| {
            self.0
                .serve_connection(TokioIo::new(stream), service.clone())
                .err_into()
        };
        accept_all(|| listener.accept(), serve).boxed()
    }
}

/// Returns a response whose body has [`framed`] messages.
pub fn streaming(body: Body) -> Response {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    response
}

/// Returns the response to a unary call, with the status in its trailers.
pub fn unary(result: Result<impl prost::Message, Code>) -> Response {
    let (data, code) = match result {
        Ok(message) => (framed(&message), Code::Ok),
        Err(code) => (Bytes::new(), code),
    };
    let trailers = HeaderMap::from_iter([(
        HeaderName::from_static(STATUS),
        HeaderValue::from(code as u16),
    )]);
    let body = Full::new(data).with_trailers(std::future::ready(Some(Ok(trailers))));
    streaming(body.map_err(|never| match never {}).boxed())
}

/// Rejects a call with a single frame of headers. The message must be printable ASCII.
pub fn trailers_only(code: Code, message: &'static str) -> Response {
    let mut response = streaming(Empty::new().map_err(|never| match never {}).boxed());
    let headers = response.headers_mut();
    headers.insert(STATUS, HeaderValue::from(code as u16));
    headers.insert(MESSAGE, HeaderValue::from_static(message));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{net::UnixStream, task::JoinSet};

    #[tokio::test]
    async fn a_client_gets_the_message_and_the_status_of_each_kind_of_response() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("grpc.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let handler = |request: Request| async move {
            match request.uri().path() {
                "/ok" => unary(Ok("hello".to_owned())),
                "/failed" => unary(Err::<(), _>(Code::Unavailable)),
                _ => trailers_only(Code::Unimplemented, "no such method"),
            }
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { Server::default().serve(&listener, handler).await });
        let stream = TokioIo::new(UnixStream::connect(&socket).await.unwrap());
        let (mut client, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), stream)
                .await
                .unwrap();
        tasks.spawn(connection.map(drop));
        let mut call = async |path: &str| {
            let request =
                http::Request::post(format!("http://localhost{path}")).body(Empty::<Bytes>::new());
            let response = client.send_request(request.unwrap()).await.unwrap();
            assert_eq!(response.headers()[CONTENT_TYPE], MEDIA_TYPE);
            response
        };

        let ok = call("/ok").await.collect().await.unwrap();
        assert_eq!(ok.trailers().unwrap()[STATUS], "0");
        assert_eq!(ok.to_bytes(), "\0\0\0\0\x07\n\x05hello");
        let failed = call("/failed").await.collect().await.unwrap();
        assert_eq!(failed.trailers().unwrap()[STATUS], "14");
        assert!(failed.to_bytes().is_empty());
        let rejected = call("/other").await;
        assert_eq!(rejected.headers()[STATUS], "12");
        assert_eq!(rejected.headers()[MESSAGE], "no such method");
    }
}
