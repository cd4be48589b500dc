//! CPU profiles. `SIGPROF` samples all threads, and their stacks are unwound by frame pointers.

use crate::{
    error::ProfileError,
    profile::{Builder, Symbol},
};
use std::{
    collections::HashMap,
    time::{Duration, Instant, SystemTime},
};

/// Samples per second of processor time. Not 100, which would go in step with what runs every 10
/// ms.
const HERTZ: i32 = 99;

/// A running profile; dropping it ends it.
pub struct Running {
    guard: pprof::ProfilerGuard<'static>,
    began: SystemTime,
    clock: Instant,
}

impl Running {
    /// Starts a profile. Only one can run, because the signal and its timer belong to the process.
    ///
    /// # Errors
    /// The timer or the signal handler cannot be set, or one is running.
    pub fn begin() -> Result<Self, ProfileError> {
        let guard = pprof::ProfilerGuardBuilder::default()
            .frequency(HERTZ)
            .build()
            .map_err(ProfileError::Begin)?;
        Ok(Running {
            guard,
            began: SystemTime::now(),
            clock: Instant::now(),
        })
    }

    /// Ends the profile and encodes it. This is slow, because it resolves symbols.
    ///
    /// # Errors
    /// What was collected cannot be read.
    pub fn finish(self) -> Result<Vec<u8>, ProfileError> {
        let took = self.clock.elapsed();
        let report = self.guard.report().build();
        drop(self.guard);
        let report = report.map_err(ProfileError::Read)?;
        let nanos = 1_000_000_000 / i64::from(HERTZ);
        let mut profile = Builder::new(&[("samples", "count"), ("cpu", "nanoseconds")]);
        profile.period(("cpu", "nanoseconds"), nanos, self.began, took);
        // Threads of the same name are counted together.
        let mut stacks: HashMap<_, i64> = HashMap::new();
        for (frames, count) in &report.data {
            let thread = frames.thread_name_or_id();
            let name = |s: &pprof::Symbol| Symbol {
                name: s.name(),
                file: s
                    .filename
                    .as_ref()
                    .map_or_else(String::new, |f| f.to_string_lossy().into_owned()),
                line: s.lineno.unwrap_or(0),
            };
            let stack: Vec<Vec<Symbol>> = frames
                .frames
                .iter()
                .map(|f| f.iter().map(name).collect())
                .collect();
            *stacks.entry((thread, stack)).or_default() += i64::try_from(*count).unwrap_or(0);
        }
        for ((thread, stack), count) in stacks {
            profile.sample(
                &stack,
                vec![count, count.saturating_mul(nanos)],
                &[("thread", &thread)],
            );
        }
        profile.finish().map_err(ProfileError::Write)
    }
}

/// Bounds of `seconds`.
pub const SECONDS: std::ops::RangeInclusive<u64> = 1..=300;
/// The duration without `seconds`, as in Go.
pub const DEFAULT: Duration = Duration::from_secs(30);
