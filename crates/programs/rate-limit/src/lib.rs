//! The rate limit service of MeshGlobalRateLimit, which `ikada-dp` serves behind its own Envoy.
//!
//! It has no configuration: the control plane puts each limit into the descriptors that proxies
//! send. Every counter belongs to the identity in the caller's certificate, so a caller that
//! invents a descriptor spends only its own counters.

mod grpc;
mod question;
mod redis_store;
mod table;
mod window;

pub use grpc::serve;
pub use redis_store::{Redis, RedisUrlError};

use parking_lot::Mutex;
use question::Question;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, SystemTime},
};
use table::Table;
use window::Verdict;

/// Expired counters are removed at this interval.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// What an instance has done since its start.
#[derive(Default)]
pub struct Stats {
    /// The requests within their limits.
    pub allowed: AtomicU64,
    /// The requests over a limit, also in shadow mode.
    pub over_limit: AtomicU64,
    /// The requests that had no identity or could not be read.
    pub rejected: AtomicU64,
    /// The requests that were counted together with those of other clients, because there were too
    /// many counters.
    pub overflows: AtomicU64,
    /// The decisions that were made from memory because Redis did not answer.
    pub redis_failures: AtomicU64,
}

/// One instance of the service.
pub struct Limiter {
    table: Mutex<Table>,
    redis: Option<Redis>,
    /// Its metrics.
    pub stats: Stats,
}

fn now_millis() -> u64 {
    u64::try_from(
        SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis(),
    )
    .unwrap_or_default()
}

impl Limiter {
    /// An instance without counters.
    pub fn new(redis: Option<Redis>) -> Limiter {
        Limiter {
            table: Mutex::default(),
            redis,
            stats: Stats::default(),
        }
    }

    /// The number of counters in memory.
    pub fn keys(&self) -> usize {
        self.table.lock().len()
    }

    /// Removes expired counters and keeps the connection to Redis, until dropped.
    pub async fn maintain(&self) {
        let sweep = async {
            loop {
                tokio::time::sleep(SWEEP_INTERVAL).await;
                self.table.lock().sweep(now_millis());
            }
        };
        match &self.redis {
            Some(redis) => drop(tokio::join!(sweep, redis.stay_connected())),
            None => sweep.await,
        }
    }

    /// Memory always counts. That bounds the keys in Redis too, and has the counts ready when Redis
    /// fails.
    async fn decide(&self, question: &mut Question) -> Vec<Verdict> {
        let (mut verdicts, has_overflowed) = self.table.lock().count(question, now_millis());
        self.stats
            .overflows
            .fetch_add(has_overflowed.into(), Ordering::Relaxed);
        // Counters that have found no room at all stay out of Redis.
        if let Some(redis) = self
            .redis
            .as_ref()
            .filter(|_| question.counters.iter().all(|counter| counter.has_room))
        {
            match redis.count(&question.counters).await {
                Some(shared) => verdicts = shared,
                None => drop(self.stats.redis_failures.fetch_add(1, Ordering::Relaxed)),
            }
        }
        let outcome = if verdicts.iter().all(|verdict| verdict.is_allowed) {
            &self.stats.allowed
        } else {
            &self.stats.over_limit
        };
        outcome.fetch_add(1, Ordering::Relaxed);
        verdicts
    }
}
