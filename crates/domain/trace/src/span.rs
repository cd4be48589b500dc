//! One step of a trace.

use crate::SpanContext;
use ikada_model::Timestamp;
use std::{
    borrow::Cow,
    time::{Duration, SystemTime},
};

/// The longest text of an attribute, in bytes.
const MAX_TEXT: usize = 256;

/// The role of a span, as OpenTelemetry defines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// Work within the process.
    Internal,
    /// It answers another process.
    Server,
    /// It waits for the answer of another process.
    Client,
}

/// The value of an attribute.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A string.
    Text(String),
    /// A count or an index.
    Integer(i64),
    /// A measurement.
    Float(f64),
}

/// A step that is open until it is handed to [`Tracer::finish`](crate::Tracer::finish).
///
/// Spans leave the process. Their attributes may name resources, proxies and zones, but never quote
/// a spec, a header or an error from elsewhere.
#[derive(Clone, Debug)]
pub struct Span {
    /// Its ids.
    pub context: SpanContext,
    /// The id of its parent span.
    pub parent_id: Option<u64>,
    /// Its name.
    pub name: Cow<'static, str>,
    /// Its role.
    pub kind: SpanKind,
    /// When it started.
    pub start: SystemTime,
    /// When it ended.
    pub end: SystemTime,
    /// Its attributes.
    pub attributes: Vec<(&'static str, Value)>,
    /// Why it failed.
    pub error: Option<&'static str>,
}

/// Converts the time of a log entry or of a change.
pub fn wall_clock(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(u64::try_from(time.0).unwrap_or(0))
}

impl Span {
    pub(crate) fn new(
        trace_id: u128,
        parent_id: Option<u64>,
        name: Cow<'static, str>,
        kind: SpanKind,
    ) -> Span {
        let now = SystemTime::now();
        Span {
            context: SpanContext::in_trace(trace_id),
            parent_id,
            name,
            kind,
            start: now,
            end: now,
            attributes: Vec::new(),
            error: None,
        }
    }

    /// Starts a span below another one.
    pub fn child(parent: SpanContext, name: &'static str, kind: SpanKind) -> Span {
        Span::new(parent.trace_id, Some(parent.span_id), name.into(), kind)
    }

    /// Sets an earlier start.
    #[must_use]
    pub fn since(self, start: SystemTime) -> Span {
        Span {
            start: start.min(self.start),
            ..self
        }
    }

    /// Adds a string attribute. A long one is cut.
    #[must_use]
    pub fn text(mut self, key: &'static str, text: &str) -> Span {
        self.attributes.push((
            key,
            Value::Text(text[..text.floor_char_boundary(MAX_TEXT)].to_owned()),
        ));
        self
    }

    /// Adds an integer attribute.
    #[must_use]
    pub fn number(mut self, key: &'static str, number: impl TryInto<i64>) -> Span {
        self.attributes
            .push((key, Value::Integer(number.try_into().unwrap_or(i64::MAX))));
        self
    }

    /// Adds a duration, in seconds.
    #[must_use]
    pub fn seconds(mut self, key: &'static str, duration: Duration) -> Span {
        self.attributes
            .push((key, Value::Float(duration.as_secs_f64())));
        self
    }

    /// Sets the reason why the step failed, if it did.
    #[must_use]
    pub fn failed(self, error: Option<&'static str>) -> Span {
        Span { error, ..self }
    }
}
