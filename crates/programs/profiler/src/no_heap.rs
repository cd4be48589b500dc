//! Replaces `heap.rs` in a program that was built without jemalloc.

use std::time::Duration;

/// Why no samples can be taken.
pub const MISSING: &str =
    "this program was built without the feature \"jemalloc\", which profiles of memory need";

/// The answer to every request for samples.
#[derive(Debug, thiserror::Error)]
#[error("{}", MISSING)]
pub struct HeapError;

/// Whether samples can be taken at all.
pub fn available() -> bool {
    false
}

/// Always fails.
pub fn set_active(_: bool) -> Result<(), HeapError> {
    Err(HeapError)
}

/// Never exists.
pub struct Sampling;

impl Sampling {
    /// Always fails.
    pub fn begin() -> Result<Self, HeapError> {
        Err(HeapError)
    }
}

/// Always fails.
pub fn profile(_: Duration) -> Result<Vec<u8>, HeapError> {
    Err(HeapError)
}
