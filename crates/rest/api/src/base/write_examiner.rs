//! Finds what a write takes away from the protective resources, within limits of time.
//!
//! The answer needs generated configuration, and a script can write thousands of resources. Each
//! writer therefore has an allowance of time. Beyond it the answer is unknown, and never empty.

use ikada_api_types::protection::{ProtectionChange, Unexamined};
use ikada_explain::Explainer;
use ikada_policy::deadline::Waiter;
use ikada_shares::{Holder, Pool, spawn_blocking};
use ikada_world::World;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::time::timeout;

/// How long one write is examined. A debug build generates configuration much more slowly.
pub const TIME_LIMIT: Duration = Duration::from_secs(if cfg!(debug_assertions) { 5 } else { 1 });
/// How long a write waits for its turn and its answer.
const MAX_WAIT: Duration = TIME_LIMIT.saturating_add(Duration::from_secs(2));
/// The writes that are examined at a time. One writer has only one of them.
const WORKERS: usize = 2;
/// The time that a writer may use without a pause.
const BURST: Duration = Duration::from_secs(5);
/// A writer gets used time back after this many times as long.
const RECOVERY: u32 = 10;
/// The most writers that have a part of their allowance in use.
const MAX_WRITERS: usize = 4096;

/// Why a write was not examined.
#[derive(Debug, thiserror::Error)]
pub enum Skipped {
    #[error("too many writes came in a short time")]
    TooManyWrites,
    #[error("the time ran out")]
    TimedOut,
    #[error("the examination failed")]
    Failed,
}

impl Skipped {
    /// The answer for such a write. Its unknown entry names no mesh.
    pub fn answer(self) -> ProtectionChange {
        ProtectionChange {
            unknown: vec![Unexamined {
                mesh: String::new(),
                reason: self.to_string(),
            }],
            ..ProtectionChange::default()
        }
    }
}

/// A token bucket of time.
struct Allowance {
    full_at: Instant,
}

impl Allowance {
    fn is_used_up(&self, now: Instant) -> bool {
        self.full_at > now + BURST * RECOVERY
    }

    fn charge(&mut self, now: Instant, time: Duration) {
        self.full_at = self.full_at.max(now) + time * RECOVERY;
    }
}

/// A writer's allowance, which is locked while one of its writes is examined.
type SharedAllowance = Arc<tokio::sync::Mutex<Allowance>>;

/// Examines the writes of one server.
pub struct WriteExaminer {
    workers: Pool,
    writers: Mutex<HashMap<Holder, SharedAllowance>>,
}

impl Default for WriteExaminer {
    fn default() -> Self {
        WriteExaminer {
            workers: Pool::new(WORKERS),
            writers: Mutex::default(),
        }
    }
}

impl WriteExaminer {
    /// Compares the worlds before and after a write.
    pub async fn examine(
        &self,
        writer: Holder,
        explainer: Explainer,
        before: World,
        after: World,
    ) -> ProtectionChange {
        let explainer = Explainer {
            time_limit: TIME_LIMIT,
            ..explainer
        };
        let work = Box::new(move || explainer.protection_change(&before, &after));
        timeout(MAX_WAIT, self.run(writer, work))
            .await
            .unwrap_or(Err(Skipped::TimedOut))
            .unwrap_or_else(Skipped::answer)
    }

    async fn run(
        &self,
        writer: Holder,
        work: impl FnOnce() -> ProtectionChange + Send + 'static,
    ) -> Result<ProtectionChange, Skipped> {
        let mut allowance = self.allowance_of(writer.clone())?.lock_owned().await;
        if allowance.is_used_up(Instant::now()) {
            return Err(Skipped::TooManyWrites);
        }
        let worker = self.workers.acquire(writer.clone()).await;
        let waiter = Waiter::default();
        let awaited = waiter.awaited_work();
        let charged = move || {
            // The turn lasts as long as the work, even if nobody waits for it any more.
            let _worker = worker;
            let start = Instant::now();
            let change = awaited.run(work);
            allowance.charge(start, start.elapsed());
            change
        };
        let done = writer.scope(async { spawn_blocking(charged).await });
        done.await.ok().flatten().ok_or(Skipped::Failed)
    }

    fn allowance_of(&self, writer: Holder) -> Result<SharedAllowance, Skipped> {
        let now = Instant::now();
        let mut writers = self.writers.lock();
        if let Some(allowance) = writers.get(&writer) {
            return Ok(allowance.clone());
        }
        writers.retain(|_, shared| {
            Arc::strong_count(shared) > 1 || shared.try_lock().is_ok_and(|it| it.full_at > now)
        });
        if writers.len() >= MAX_WRITERS {
            return Err(Skipped::TooManyWrites);
        }
        let allowance = Arc::new(tokio::sync::Mutex::new(Allowance { full_at: now }));
        writers.insert(writer, allowance.clone());
        Ok(allowance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_allowance_comes_back_with_time() {
        let start = Instant::now();
        let mut allowance = Allowance { full_at: start };
        allowance.charge(start, BURST);
        assert!(!allowance.is_used_up(start));
        allowance.charge(start, TIME_LIMIT);
        assert!(allowance.is_used_up(start + TIME_LIMIT * (RECOVERY - 1)));
        assert!(!allowance.is_used_up(start + TIME_LIMIT * RECOVERY));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_writer_without_an_allowance_gets_an_unknown_answer() {
        let examiner = WriteExaminer::default();
        let allowance = examiner.allowance_of(Holder::Tenant("eve".into())).unwrap();
        allowance.lock().await.charge(Instant::now(), BURST * 1000);
        drop(allowance);
        for (writer, unknown) in [("jane", 0), ("eve", 1)] {
            let explainer = Explainer::default();
            let change = examiner
                .examine(
                    Holder::Tenant(writer.into()),
                    explainer,
                    World::empty(),
                    World::empty(),
                )
                .await;
            assert_eq!(change.unknown.len(), unknown, "{writer}");
        }
    }
}
