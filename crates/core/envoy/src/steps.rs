//! Counts the work of generation, so that tests can tell how it grows without measuring time.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

static STEPS: AtomicU64 = AtomicU64::new(0);

/// The Dataplanes and outbounds that this process has generated or taken from a cache.
pub fn generation_steps() -> u64 {
    STEPS.load(Relaxed)
}

pub(crate) fn count_proxy(outbounds: usize) {
    STEPS.fetch_add(1 + outbounds as u64, Relaxed);
}
