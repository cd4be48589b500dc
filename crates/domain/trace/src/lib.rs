//! Follows a write through Raft and KDS to the proxies, as one distributed trace.
//!
//! The steps of a write run in different tasks and processes, and one step can serve several
//! writes. Spans are therefore plain values with an explicit parent. The log entry carries its
//! parents to the other nodes (`entry`), and a KDS batch carries them to the other cluster.
//! `ikada-otlp` exports the finished spans.

mod context;
mod entry;
mod sampler;
mod span;
mod tracer;

pub use context::{SpanContext, TraceParent};
pub use entry::{MAX_PARENTS, TracedEntry};
pub use sampler::Sampler;
pub use span::{Span, SpanKind, Value, wall_clock};
pub use tracer::Tracer;
