//! The ids of a span, and their text form in the `traceparent` header of W3C Trace Context.

use std::fmt;

/// Identifies a span of a sampled trace. Neither id is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanContext {
    /// The id of the trace.
    pub trace_id: u128,
    /// The id of the span.
    pub span_id: u64,
}

impl SpanContext {
    /// A new span of this trace.
    pub(crate) fn in_trace(trace_id: u128) -> SpanContext {
        SpanContext {
            trace_id,
            span_id: rand::random::<u64>().max(1),
        }
    }

    /// Reads a `traceparent`. It returns `None` if the text is invalid or the trace is not sampled.
    pub fn parse(text: &str) -> Option<SpanContext> {
        TraceParent::parse(text)
            .filter(|parent| parent.is_sampled)
            .map(|parent| parent.context)
    }
}

/// Writes a `traceparent`.
impl fmt::Display for SpanContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-01", self.trace_id, self.span_id)
    }
}

/// The `traceparent` header of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// The caller's span.
    pub context: SpanContext,
    /// Whether the caller records the trace.
    pub is_sampled: bool,
}

fn hex(text: &str, digits: usize) -> Option<u128> {
    let is_valid = text.len() == digits
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(text, 16).ok().filter(|_| is_valid)
}

impl TraceParent {
    /// Returns `None` for an invalid header. A later version of the header may have more fields,
    /// which are ignored.
    pub fn parse(text: &str) -> Option<TraceParent> {
        let mut fields = text.splitn(5, '-');
        let version = hex(fields.next()?, 2).filter(|version| *version != 0xff)?;
        let trace_id = hex(fields.next()?, 32).filter(|id| *id != 0)?;
        let span_id = u64::try_from(hex(fields.next()?, 16)?)
            .ok()
            .filter(|id| *id != 0)?;
        let flags = hex(fields.next()?, 2)?;
        (version > 0 || fields.next().is_none()).then_some(TraceParent {
            context: SpanContext { trace_id, span_id },
            is_sampled: flags & 1 == 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
    const SPAN: &str = "b7ad6b7169203331";

    #[test]
    fn only_valid_headers_are_accepted() {
        let is_sampled = |text: String| TraceParent::parse(&text).map(|parent| parent.is_sampled);
        assert_eq!(is_sampled(format!("00-{TRACE}-{SPAN}-01")), Some(true));
        assert_eq!(is_sampled(format!("00-{TRACE}-{SPAN}-02")), Some(false));
        assert_eq!(
            is_sampled(format!("07-{TRACE}-{SPAN}-03-more-fields")),
            Some(true)
        );
        for invalid in [
            format!("00-{TRACE}-{SPAN}-01-more"),
            format!("ff-{TRACE}-{SPAN}-01"),
            format!("00-{}-{SPAN}-01", TRACE.to_uppercase()),
            format!("00-{}-{SPAN}-01", "0".repeat(32)),
            format!("00-{TRACE}-{}-01", "0".repeat(16)),
            format!("00-{TRACE}-{SPAN}-+1"),
            format!("00-{TRACE}-{SPAN}"),
            String::new(),
        ] {
            assert_eq!(TraceParent::parse(&invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_context_round_trips_and_a_damaged_one_is_never_misread() {
        let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
        for _ in 0..2000 {
            let context = SpanContext {
                trace_id: (random.random::<u128>() >> random.random_range(0..128)).max(1),
                span_id: random.random::<u64>() | 1,
            };
            let mut text = context.to_string();
            assert_eq!(SpanContext::parse(&text), Some(context));
            let at = random.random_range(3..text.len() - 3);
            text.replace_range(
                at..=at,
                ["", "-", "0", "f", "G", "é", "00"][random.random_range(0..7)],
            );
            assert!(
                SpanContext::parse(&text).is_none_or(|read| read.to_string() == text),
                "{text}"
            );
        }
    }
}
