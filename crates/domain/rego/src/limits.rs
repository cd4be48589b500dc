//! The limits of an evaluation. Its time is CPU time, so that a busy machine fails none.

use std::time::Duration;

/// The time of one evaluation. A large request has as much again to be parsed.
pub const MAX_TIME: Duration = Duration::from_millis(500);
/// The bytes of one evaluation beside its input, and also those of the parsed input.
pub const MAX_MEMORY: usize = 32 << 20;
/// The stack of the thread that compiles and evaluates. Only the pages in use take memory.
pub const STACK_BYTES: usize = 32 << 20;
/// How long a caller waits for a worker, however little CPU time that gets.
pub const MAX_WAIT: Duration = Duration::from_secs(10);
