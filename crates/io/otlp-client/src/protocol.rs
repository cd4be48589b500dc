//! OTLP's names, and gRPC's frames.

use bytes::Bytes;

/// A type of telemetry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Traces,
    Logs,
    Metrics,
}

impl Signal {
    pub const ALL: [Signal; 3] = [Signal::Traces, Signal::Logs, Signal::Metrics];

    pub fn name(self) -> &'static str {
        match self {
            Signal::Traces => "traces",
            Signal::Logs => "logs",
            Signal::Metrics => "metrics",
        }
    }

    /// The path of the signal's gRPC method.
    pub fn method(self) -> &'static str {
        match self {
            Signal::Traces => "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
            Signal::Logs => "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
            Signal::Metrics => "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
        }
    }
}

/// Wraps a message as the body of a gRPC call.
pub fn frame(message: &[u8], is_compressed: bool) -> Bytes {
    [
        &[u8::from(is_compressed)][..],
        &(message.len() as u32).to_be_bytes(),
        message,
    ]
    .concat()
    .into()
}

/// Returns the message of a gRPC body that has exactly one, and no compression.
pub fn unframe(body: &Bytes) -> Option<Bytes> {
    let ([0, length @ ..], message) = body.split_first_chunk::<5>()? else {
        return None;
    };
    (u32::from_be_bytes(*length) as usize == message.len()).then(|| body.slice(5..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_frames_are_read() {
        let body = frame(b"span", false);
        assert_eq!(unframe(&body).unwrap(), "span");
        assert!((0..body.len()).all(|end| unframe(&body.slice(..end)).is_none()));
        assert!(unframe(&frame(b"span", true)).is_none());
    }
}
