//! Measures the HTTP requests of the REST API and of the DP server. A request to the API also
//! starts the trace of its write.

use super::Telemetry;
use crate::listen::Reply;
use http::{Request, StatusCode};
use hyper::body::Body;
use ikada_api::{RequestObserver, endpoint::Endpoint};
use ikada_enroll::check_in;
use ikada_metrics::{HttpRequest, Metrics, OTHER};
use ikada_model::Kind;
use ikada_trace::{Span, SpanContext, TraceParent, Tracer};
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The handler label of the GUI's files.
const GUI: &str = "/gui";

/// What is known of a request so far.
#[derive(Default)]
struct Progress {
    route: Option<&'static str>,
    measured: Option<HttpRequest>,
    span: Option<Box<Span>>,
    status: Option<StatusCode>,
}

/// A request to the REST API. If its client leaves early, its span ends when the work is done.
pub struct ApiRequest {
    telemetry: Arc<Telemetry>,
    method: &'static str,
    /// The handler label if no endpoint serves the request.
    fallback: &'static str,
    began: Instant,
    context: Option<SpanContext>,
    progress: Mutex<Progress>,
}

/// Writes are traced. A read is traced only as a part of its caller's trace, because a GUI or a
/// probe sends them all the time.
fn start_span<B>(tracer: &Tracer, request: &Request<B>, method: &'static str) -> Option<Span> {
    if !tracer.is_enabled() {
        return None;
    }
    let mut headers = request.headers().get_all("traceparent").iter();
    let parent = headers
        .next()
        .filter(|_| headers.next().is_none())
        .and_then(|header| TraceParent::parse(header.to_str().ok()?));
    if parent.is_none() && request.method().is_safe() {
        None
    } else {
        tracer.start(method, parent)
    }
}

impl ApiRequest {
    /// Starts to measure a request, and attaches itself to it.
    pub fn begin<B>(telemetry: Arc<Telemetry>, request: &mut Request<B>) -> Arc<ApiRequest> {
        let method = HttpRequest::method_label(request.method().as_str());
        let span = start_span(&telemetry.tracer, request, method).map(Box::new);
        let fallback = if request.uri().path().starts_with(GUI) {
            GUI
        } else {
            OTHER
        };
        let context = span.as_ref().map(|span| span.context);
        let progress = Mutex::new(Progress {
            span,
            ..Progress::default()
        });
        let observed = Arc::new(ApiRequest {
            telemetry,
            method,
            fallback,
            began: Instant::now(),
            context,
            progress,
        });
        request
            .extensions_mut()
            .insert::<Arc<dyn RequestObserver>>(observed.clone());
        observed
    }

    /// Records the response.
    pub fn finish(&self, reply: &Reply) {
        let mut progress = self.progress.lock();
        progress.status = Some(reply.status());
        let measured = progress
            .measured
            .take()
            .unwrap_or_else(|| self.telemetry.metrics.api_server.begin(self.fallback));
        measured.since(self.began).finish(
            self.method,
            reply.status().as_u16(),
            reply.body().size_hint().exact(),
        );
        self.end_span(&mut progress);
    }

    /// The path and the query stay out of the span, because a client can put anything into them.
    fn end_span(&self, progress: &mut Progress) {
        let Some(span) = progress.span.take() else {
            return;
        };
        let mut span = (*span).text("http.request.method", self.method);
        if let Some(route) = progress.route {
            span.name = format!("{} {route}", self.method).into();
            span = span.text("http.route", route);
        }
        self.telemetry.tracer.finish(match progress.status {
            Some(status) => span
                .number("http.response.status_code", status.as_u16())
                .failed(status.is_server_error().then_some("the request failed")),
            None => span.failed(Some("the client left before the response")),
        });
    }
}

impl RequestObserver for ApiRequest {
    fn routed(&self, endpoint: &'static Endpoint) {
        let mut progress = self.progress.lock();
        progress.route = Some(endpoint.path);
        progress.measured = Some(self.telemetry.metrics.api_server.begin(endpoint.path));
    }

    fn read(&self, kind: Kind, is_list: bool, took: Duration) {
        self.telemetry
            .metrics
            .store
            .operation(if is_list { "list" } else { "get" }, kind, took);
    }

    fn trace(&self) -> Option<(&Tracer, SpanContext)> {
        Some((&self.telemetry.tracer, self.context?))
    }
}

impl Drop for ApiRequest {
    fn drop(&mut self) {
        self.end_span(&mut self.progress.lock());
    }
}

/// A request to the DP server that is not gRPC.
pub struct DpRequest {
    method: &'static str,
    measured: HttpRequest,
}

impl DpRequest {
    /// Starts to measure a request. It returns `None` for gRPC, which its service counts.
    pub fn begin<B>(metrics: &Metrics, request: &Request<B>) -> Option<DpRequest> {
        if ikada_request_budget::grpc::has_grpc_content_type(request.headers()) {
            return None;
        }
        let handler = [
            "/bootstrap",
            check_in::PATH,
            check_in::CA_PATH,
            ikada_enroll::login::PATH,
        ]
        .into_iter()
        .find(|path| *path == request.uri().path());
        Some(DpRequest {
            method: HttpRequest::method_label(request.method().as_str()),
            measured: metrics.dp_server.begin(handler.unwrap_or(OTHER)),
        })
    }

    /// Records the response.
    pub fn finish(self, reply: &Reply) {
        self.measured.finish(
            self.method,
            reply.status().as_u16(),
            reply.body().size_hint().exact(),
        );
    }
}
