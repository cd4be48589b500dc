//! The time and the memory that a worker may take. Times are CPU times, so that a busy machine
//! fails no evaluation.

use ikada_rego::{MAX_MEMORY, MAX_TIME};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A request of at most this many bytes cannot exceed [`Limits::FULL`] while it is parsed.
pub(crate) const SMALL_REQUEST: usize = 16 << 10;
/// The most that a byte of a request takes in the input and in the evaluator's copy of that.
const INPUT_BYTES_PER_BYTE: usize = 320;

/// What one step of a worker may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub time: Duration,
    pub memory: usize,
}

impl Limits {
    /// For the compilation of one program.
    pub const COMPILE: Limits = Limits {
        time: Duration::from_secs(5),
        memory: 128 << 20,
    };
    /// For an evaluation.
    pub const FULL: Limits = Limits {
        time: MAX_TIME,
        memory: MAX_MEMORY,
    };
    /// For an attempt to overtake slow evaluations.
    pub const BRIEF: Limits = Limits {
        time: Duration::from_millis(25),
        memory: 4 << 20,
    };

    /// Adds the room for the input of a request with this many bytes. Otherwise a client could
    /// choose a body that leaves a module no memory, and `onAgentFailure` may allow the request.
    pub fn beside_input(self, request_bytes: usize) -> Limits {
        let input = request_bytes.saturating_mul(INPUT_BYTES_PER_BYTE);
        Limits {
            memory: self.memory + input.min(2 * self.memory),
            ..self
        }
    }
}
