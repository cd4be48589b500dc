//! Lets the server measure a request under the pattern of its path.

use crate::base::endpoint::Endpoint;
use ikada_model::Kind;
use ikada_trace::{SpanContext, Tracer};
use std::time::Duration;

/// Observes one request. The server inserts an `Arc<dyn RequestObserver>` as an extension of the
/// request.
pub trait RequestObserver: Send + Sync {
    /// The request's method and path belong to this endpoint.
    fn routed(&self, endpoint: &'static Endpoint);
    /// The handler has read one resource, or a list if `is_list`.
    fn read(&self, kind: Kind, is_list: bool, took: Duration);
    /// The span below which the request's writes are traced.
    fn trace(&self) -> Option<(&Tracer, SpanContext)>;
}
