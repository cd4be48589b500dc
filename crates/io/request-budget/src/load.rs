//! The memory budget that all requests of a process share. Large requests wait for their share of
//! it. Nearly all requests are small and never touch it.

use crate::cost;
use ikada_shares::{Holder, Permit, Pool, spawn_blocking};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};

/// An HTTP body up to this size is read and parsed without a reservation, in bytes.
pub const SMALL: usize = 64 << 10;
/// The total size of the requests that are being received, in bytes.
const READ: usize = 64 << 20;
/// The total estimated size of the requests that are being decoded and processed, in bytes.
const WORK: usize = 512 << 20;
/// A JSON body with a smaller estimate is not charged, in bytes.
const UNCOUNTED: usize = 4 << 20;
/// The bytes that one permit stands for.
const UNIT: usize = 64 << 10;
/// How many callers without a valid credential have a message read and decoded at a time.
const UNAUTHENTICATED_CALLERS: usize = 8;
/// How long an HTTP body waits for the budget.
pub(crate) const WAIT: Duration = Duration::from_secs(5);
/// How often a request that holds room is checked for blocking others.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request may stall while others wait.
const GRACE: Duration = Duration::from_secs(2);
/// The least rate of a request without a deadline while others wait, in bytes per second.
const PACE: f64 = 131_072.0;

/// The budget of a process. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Load(Arc<Pools>);

#[derive(Debug)]
struct Pools {
    read: Pool,
    work: Pool,
    unauthenticated: Arc<Semaphore>,
    /// The number of requests that wait for room to be received.
    waiting: AtomicUsize,
}

impl Default for Pools {
    fn default() -> Self {
        Pools {
            read: Pool::new(READ / UNIT),
            work: Pool::new(WORK / UNIT),
            unauthenticated: Arc::new(Semaphore::new(UNAUTHENTICATED_CALLERS)),
            waiting: AtomicUsize::new(0),
        }
    }
}

/// The reservation of a request that is being received.
#[derive(Debug)]
pub(crate) struct Room {
    _permit: Permit,
    bytes: usize,
    since: Instant,
    load: Load,
}

impl Room {
    /// Whether others wait while this request is stalled or too slow. With a `deadline` it must
    /// keep the rate that completes it in that time, and without one [`PACE`].
    pub fn blocks_others(
        &self,
        idle: Duration,
        arrived: usize,
        deadline: Option<Duration>,
    ) -> bool {
        let counted = self.since.elapsed().saturating_sub(GRACE).as_secs_f64();
        let due = deadline.map_or(counted * PACE, |within| {
            counted / within.as_secs_f64().max(0.001) * self.bytes as f64
        });
        self.load.0.waiting.load(Ordering::Relaxed) > 0 && (idle > GRACE || (arrived as f64) < due)
    }
}

/// The reservation of a request that is being decoded and processed.
#[derive(Debug)]
pub(crate) struct Charge(Permit);

impl Charge {
    /// Raises the reservation to `bytes` if the budget has them now.
    pub fn try_raise_to(&mut self, bytes: usize) -> bool {
        self.0.try_raise_to(units(bytes, WORK))
    }
}

/// Counts a request as waiting until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(all: &'a AtomicUsize) -> Self {
        all.fetch_add(1, Ordering::Relaxed);
        Waiting(all)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The budget is exhausted at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many large requests at the moment, try again")]
pub struct Busy;

/// A request that is larger than the pool takes all of it, and so runs alone.
fn units(bytes: usize, pool: usize) -> usize {
    bytes.min(pool).div_ceil(UNIT)
}

async fn take(from: &Pool, units: usize, wait: Duration) -> Result<Permit, Busy> {
    timeout(wait, from.acquire_many(Holder::current(), units))
        .await
        .map_err(|_| Busy)
}

impl Load {
    /// Reserves room to receive this many bytes.
    pub(crate) async fn room(&self, bytes: usize, wait: Duration) -> Result<Room, Busy> {
        let _waiting = Waiting::new(&self.0.waiting);
        let permit = take(&self.0.read, units(bytes, READ), wait).await?;
        Ok(Room {
            _permit: permit,
            bytes,
            since: Instant::now(),
            load: self.clone(),
        })
    }

    /// Reserves this many bytes for a decoded request.
    pub(crate) async fn charge(&self, bytes: usize, wait: Duration) -> Result<Charge, Busy> {
        take(&self.0.work, units(bytes, WORK), wait)
            .await
            .map(Charge)
    }

    pub(crate) async fn unauthenticated_turn(&self) -> Option<OwnedSemaphorePermit> {
        self.0.unauthenticated.clone().acquire_owned().await.ok()
    }

    /// Runs work that begins with parsing this JSON text. Expensive work is charged, and runs off
    /// the threads that serve requests.
    ///
    /// # Errors
    /// The budget had no room for it within five seconds.
    pub async fn work<T: Send + 'static>(
        &self,
        json: &[u8],
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Busy> {
        let bytes = if json.len() <= SMALL {
            0
        } else {
            cost::of_json(json)
        };
        if bytes <= UNCOUNTED {
            return Ok(work.await);
        }
        let charge = self.charge(bytes, WAIT).await?;
        let runtime = Handle::current();
        let done = spawn_blocking(move || {
            let _charge = charge;
            runtime.block_on(work)
        });
        match done.await {
            Ok(done) => Ok(done),
            Err(e) => match e.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => Err(Busy),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn large_bodies_take_turns_and_small_ones_do_not_wait() {
        let load = Load::default();
        let large: Arc<Vec<u8>> = Arc::new([b"[0", ",0".repeat(4 << 20).as_bytes(), b"]"].concat());
        assert!(cost::of_json(&large) > WORK);
        let now = Arc::new(AtomicUsize::new(0));
        let most = Arc::new(AtomicUsize::new(0));
        let all = (0..6).map(|_| {
            let load = load.clone();
            let large = large.clone();
            let now = now.clone();
            let most = most.clone();
            tokio::spawn(async move {
                let work = async move {
                    most.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    std::thread::sleep(Duration::from_millis(20));
                    now.fetch_sub(1, Ordering::SeqCst);
                };
                load.work(&large, work).await
            })
        });
        let all: Vec<_> = all.collect();
        for _ in 0..100 {
            assert_eq!(load.work(b"{}", async { 1 }).await, Ok(1));
        }
        for done in all {
            assert_eq!(done.await.unwrap(), Ok(()));
        }
        assert_eq!(most.load(Ordering::SeqCst), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn who_finds_no_room_is_told() {
        let load = Load::default();
        let held = load.room(usize::MAX, WAIT).await.unwrap();
        assert_eq!(load.room(1, WAIT).await.err(), Some(Busy));
        drop(held);
        assert!(load.room(1, WAIT).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn one_user_leaves_room_for_the_others() {
        let load = Load::default();
        let room = |user: &str| Holder::Tenant(user.into()).scope(load.room(READ / 4, WAIT));
        let _held = room("eve").await.unwrap();
        assert_eq!(room("eve").await.err(), Some(Busy));
        assert!(room("jane").await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_body_keeps_its_room_until_others_want_it() {
        let load = Load::default();
        let within = Duration::from_secs(10);
        let held = load.room(READ, WAIT).await.unwrap();
        tokio::time::advance(Duration::from_secs(7)).await;
        let now = Duration::ZERO;
        let half = READ / 2;
        assert!(!held.blocks_others(GRACE * 2, 0, Some(within)));
        let other = tokio::spawn({
            let load = load.clone();
            async move { load.room(1, WAIT).await.is_ok() }
        });
        tokio::task::yield_now().await;
        assert!(
            held.blocks_others(now, 0, Some(within))
                && held.blocks_others(now, half - 1, Some(within))
        );
        assert!(
            !held.blocks_others(now, half, Some(within)),
            "half of it after half of the time"
        );
        assert!(
            !held.blocks_others(now, 5 << 17, None) && held.blocks_others(now, (5 << 17) - 1, None),
            "nobody knows how much is to come"
        );
        assert!(
            held.blocks_others(GRACE * 2, half, Some(within))
                && held.blocks_others(GRACE * 2, half, None)
        );
        drop(held);
        assert!(other.await.unwrap());
    }
}
