//! The memory budget that all requests of a process share. Large requests wait for their share of
//! it. Nearly all requests are small and never touch it.
//!
//! The budget follows the memory limit, which can change while the process runs. So the pools count
//! fractions, and a request takes its fraction of the budget, or of the free memory if that is
//! less.

use futures::future::{Either, select};
use ikada_shares::{Holder, Permit, Pool, spawn_blocking};
use std::{
    fmt::Debug,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, timeout},
};

/// An HTTP body up to this size is read without a reservation, in bytes.
pub const SMALL: usize = 64 << 10;
/// The most that the requests which are being received may have together, in bytes. It is at most
/// an eighth of the budget.
const READ: usize = 64 << 20;
/// The budget is half of the memory beyond this many bytes. The other half is for the reserves of
/// the pools, and for what the node holds itself.
const BASE_BYTES: u64 = 64 << 20;
/// The budget without a known limit, in bytes.
const DEFAULT_BUDGET: usize = 512 << 20;
/// So many bytes always count as free, so that a full node can still be told to make room.
const MIN_BUDGET: usize = 32 << 20;
/// An HTTP body with a smaller estimate is not charged, in bytes.
const UNCOUNTED: usize = 4 << 20;
/// Such bodies share this many bytes of their own, so that they never wait for a large one.
const MEDIUM_TOTAL: usize = 128 << 20;
/// A body with a smaller estimate takes none of those, in bytes.
const NEGLIGIBLE: usize = 512 << 10;
/// The number of permits of each pool.
const UNITS: usize = 8192;
/// The most that one request takes of the pool for reading. Longer ones are received one at a time,
/// so the rest of the pool stays with the others, however slow their clients are.
const MAX_ROOM_UNITS: usize = UNITS / 2;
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

/// The memory of the process. Its methods are called only for large requests.
pub trait Memory: Debug + Send + Sync {
    /// The most that the process may have, in bytes, if that is known.
    fn limit(&self) -> Option<u64>;
    /// How much more it can take now, in bytes, if that is known.
    fn free(&self) -> Option<u64>;
    /// Has the allocator return what earlier requests have freed.
    fn reclaim(&self);
}

/// The budget of a process. Clones share it. The default knows no limit.
#[derive(Clone, Debug, Default)]
pub struct Load(Arc<Pools>);

#[derive(Debug)]
struct Pools {
    memory: Option<Box<dyn Memory>>,
    read: Pool,
    /// The turn of a request that exceeds [`MAX_ROOM_UNITS`]. It takes the whole of this pool.
    long_read: Pool,
    work: Pool,
    medium: Pool,
    unauthenticated: Arc<Semaphore>,
    /// The number of requests that wait for room to be received.
    waiting: AtomicUsize,
}

impl Default for Pools {
    fn default() -> Self {
        Pools {
            memory: None,
            read: Pool::new(UNITS),
            long_read: Pool::new(UNITS),
            work: Pool::new(UNITS),
            medium: Pool::new(UNITS),
            unauthenticated: Arc::new(Semaphore::new(UNAUTHENTICATED_CALLERS)),
            waiting: AtomicUsize::new(0),
        }
    }
}

/// The reservation of a request that is being received.
#[derive(Debug)]
pub(crate) struct Room {
    _permit: Permit,
    _turn: Option<Permit>,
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
pub struct Charge {
    permit: Permit,
    /// The bytes that the whole pool stood for.
    available: usize,
}

impl Charge {
    /// Raises the reservation to `bytes` if the budget has them now.
    pub(crate) fn try_raise_to(&mut self, bytes: usize) -> bool {
        self.permit.try_raise_to(units(bytes, self.available))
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

/// Why a request is not processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WorkError {
    /// It costs more than the whole budget.
    #[error(
        "the request would take an estimated {} MiB, and this node has {} MiB for all requests: \
         split it, or give the node more memory",
        .cost.div_ceil(1 << 20),
        .budget >> 20
    )]
    OverBudget {
        /// Its estimate in bytes.
        cost: usize,
        /// The budget in bytes.
        budget: usize,
    },
    /// The store, proxies or other programs have taken the memory that it needs.
    #[error(
        "the request would take an estimated {} MiB, and this node has only {} MiB free: try \
         again, split it, or give the node more memory",
        .cost.div_ceil(1 << 20),
        .free >> 20
    )]
    NoMemory {
        /// Its estimate in bytes.
        cost: usize,
        /// The free memory in bytes.
        free: usize,
    },
    /// Other requests have the budget.
    #[error(transparent)]
    Busy(#[from] Busy),
}

impl WorkError {
    /// The HTTP status of the answer.
    pub fn status(self) -> http::StatusCode {
        match self {
            WorkError::OverBudget { .. } => http::StatusCode::PAYLOAD_TOO_LARGE,
            WorkError::NoMemory { .. } | WorkError::Busy(_) => {
                http::StatusCode::SERVICE_UNAVAILABLE
            }
        }
    }
}

/// The permits of a pool that stands for `pool` bytes. A larger request takes all of them.
fn units(bytes: usize, pool: usize) -> usize {
    bytes.div_ceil(pool / UNITS).min(UNITS)
}

fn at_least_min_budget(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX).max(MIN_BUDGET)
}

async fn take(from: &Pool, units: usize, wait: Duration) -> Result<Permit, Busy> {
    timeout(wait, from.acquire_many(Holder::current(), units))
        .await
        .map_err(|_| Busy)
}

impl Load {
    /// The budget of a process with this memory.
    pub fn new(memory: impl Memory + 'static) -> Load {
        Load(Arc::new(Pools {
            memory: Some(Box::new(memory)),
            ..Pools::default()
        }))
    }

    /// The estimated bytes that all requests may take together.
    pub fn budget(&self) -> usize {
        let limit = self.0.memory.as_ref().and_then(|memory| memory.limit());
        limit.map_or(DEFAULT_BUDGET, |limit| {
            at_least_min_budget(limit.saturating_sub(BASE_BYTES) / 2)
        })
    }

    pub(crate) fn check_budget(&self, cost: usize) -> Result<(), WorkError> {
        let budget = self.budget();
        if cost > budget {
            return Err(WorkError::OverBudget { cost, budget });
        }
        Ok(())
    }

    fn free(&self) -> usize {
        let free = self.0.memory.as_ref().and_then(|memory| memory.free());
        free.map_or(usize::MAX, at_least_min_budget)
    }

    fn check_free(&self, cost: usize) -> Result<(), WorkError> {
        let Some(memory) = self.0.memory.as_ref().filter(|_| cost > self.free()) else {
            return Ok(());
        };

        memory.reclaim();
        let free = self.free();
        if cost > free {
            return Err(WorkError::NoMemory { cost, free });
        }
        Ok(())
    }

    /// Reserves room to receive this many bytes.
    pub(crate) async fn room(&self, bytes: usize, wait: Duration) -> Result<Room, Busy> {
        let _waiting = Waiting::new(&self.0.waiting);
        let available = READ.min(self.budget() / 8);
        let wanted = units(bytes, available);
        let started = Instant::now();

        let mut turn = None;
        if wanted > MAX_ROOM_UNITS {
            turn = Some(take(&self.0.long_read, UNITS, wait).await?);
        }
        let wait = wait.saturating_sub(started.elapsed());
        let permit = take(&self.0.read, wanted.min(MAX_ROOM_UNITS), wait).await?;

        Ok(Room {
            _permit: permit,
            _turn: turn,
            bytes,
            since: Instant::now(),
            load: self.clone(),
        })
    }

    /// Reserves this many bytes for a decoded request.
    pub(crate) async fn charge(&self, bytes: usize, wait: Duration) -> Result<Charge, Busy> {
        let available = self.budget().min(self.free());
        let permit = take(&self.0.work, units(bytes, available), wait).await?;
        Ok(Charge { permit, available })
    }

    pub(crate) async fn unauthenticated_turn(&self) -> Option<OwnedSemaphorePermit> {
        self.0.unauthenticated.clone().acquire_owned().await.ok()
    }

    /// Reserves an estimate in bytes, unless it is small. This is for a small request that turns
    /// out to read much from the store.
    ///
    /// # Errors
    /// See [`WorkError`]. It waits five seconds for other requests.
    pub async fn reserve(&self, cost: usize) -> Result<Option<Charge>, WorkError> {
        if cost <= UNCOUNTED {
            return Ok(None);
        }

        self.check_budget(cost)?;
        let charge = self.charge(cost, WAIT).await?;
        self.check_free(cost)?;
        Ok(Some(charge))
    }

    /// Runs work with this estimate in bytes. Expensive work is charged, and runs off the threads
    /// that serve requests. Like any future, it ends at its next `await` when this one is dropped.
    ///
    /// # Errors
    /// As [`Load::reserve`].
    pub async fn work<T: Send + 'static>(
        &self,
        cost: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, WorkError> {
        let Some(charge) = self.reserve(cost).await? else {
            let _permit = if cost > NEGLIGIBLE {
                Some(take(&self.0.medium, units(cost, MEDIUM_TOTAL), WAIT).await?)
            } else {
                None
            };
            return Ok(work.await);
        };

        let runtime = Handle::current();
        let (_is_awaited, abandoned) = oneshot::channel::<()>();
        let done = spawn_blocking(move || -> Result<T, WorkError> {
            let _charge = charge;
            let work = pin!(work);
            match runtime.block_on(select(abandoned, work)) {
                Either::Left(_) => Err(Busy.into()),
                Either::Right((done, _)) => Ok(done),
            }
        });
        match done.await {
            Ok(done) => done,
            Err(e) => match e.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => Err(Busy.into()),
            },
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::sync::atomic::AtomicU64;

    const MIB: usize = 1 << 20;

    /// The allocator holds 100 MiB that it can return.
    #[derive(Debug)]
    pub(crate) struct FixedMemory {
        limit: u64,
        free: u64,
        reclaimed: AtomicU64,
    }

    impl FixedMemory {
        pub(crate) fn of_mib(limit: u64, free: u64) -> FixedMemory {
            FixedMemory {
                limit: limit << 20,
                free: free << 20,
                reclaimed: AtomicU64::new(0),
            }
        }
    }

    impl Memory for FixedMemory {
        fn limit(&self) -> Option<u64> {
            Some(self.limit)
        }

        fn free(&self) -> Option<u64> {
            Some(self.free + self.reclaimed.load(Ordering::SeqCst))
        }

        fn reclaim(&self) {
            self.reclaimed.store(100 << 20, Ordering::SeqCst);
        }
    }

    #[test]
    fn the_budget_is_that_of_the_manual() {
        let budget = |mib| Load::new(FixedMemory::of_mib(mib, 0)).budget() / MIB;

        assert_eq!([64, 512, 1024, 2048].map(budget), [32, 224, 480, 992]);
    }

    #[tokio::test]
    async fn a_request_must_fit_the_budget_and_the_free_memory() {
        let load = Load::new(FixedMemory::of_mib(1024, 200));
        let status = async |mib| {
            let done = load.work(mib * MIB, async {}).await;
            done.map_err(|error| error.status().as_u16())
        };

        assert_eq!(status(300).await, Ok(()));
        assert_eq!(status(301).await, Err(503));
        assert_eq!(status(481).await, Err(413));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_only_the_free_memory_of_a_full_node() {
        let load = Load::new(FixedMemory::of_mib(1024, 200));

        let _held = load.charge(150 * MIB, WAIT).await.unwrap();

        assert!(load.charge(150 * MIB, WAIT).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn medium_requests_have_a_total() {
        let load = Load::default();
        let waiting = || load.work(UNCOUNTED, tokio::time::sleep(2 * WAIT));

        let all = futures::future::join_all((0..40).map(|_| waiting())).await;

        let admitted = all.iter().filter(|done| done.is_ok()).count();
        assert_eq!(admitted, MEDIUM_TOTAL / UNCOUNTED);
    }

    #[tokio::test]
    async fn abandoned_work_returns_its_share() {
        let load = Load::default();
        let (started, has_started) = oneshot::channel();
        let endless = load.work(DEFAULT_BUDGET, async {
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        });

        drop(select(Box::pin(endless), has_started).await);

        let wait = Duration::from_secs(60);
        assert!(load.charge(DEFAULT_BUDGET, wait).await.is_ok());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn large_bodies_take_turns_and_small_ones_do_not_wait() {
        let load = Load::default();
        let now = Arc::new(AtomicUsize::new(0));
        let most = Arc::new(AtomicUsize::new(0));
        let all = (0..6).map(|_| {
            let load = load.clone();
            let now = now.clone();
            let most = most.clone();
            tokio::spawn(async move {
                let work = async move {
                    most.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    std::thread::sleep(Duration::from_millis(20));
                    now.fetch_sub(1, Ordering::SeqCst);
                };
                load.work(DEFAULT_BUDGET, work).await
            })
        });
        let all: Vec<_> = all.collect();
        for _ in 0..100 {
            assert_eq!(load.work(UNCOUNTED, async { 1 }).await, Ok(1));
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
        let _rest = load.room(READ / 2, WAIT).await.unwrap();
        assert_eq!(load.room(1, WAIT).await.err(), Some(Busy));
        drop(held);
        assert!(load.room(1, WAIT).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn the_longest_bodies_take_turns_and_leave_room_for_the_others() {
        let load = Load::default();
        let room =
            |user: &str, bytes, wait| Holder::Tenant(user.into()).scope(load.room(bytes, wait));
        let _held = room("eve", READ, WAIT).await.unwrap();

        let (second, short) = tokio::join!(biased;
            room("mallory", READ, WAIT),
            room("jane", READ / 4, Duration::ZERO),
        );

        assert_eq!(second.err(), Some(Busy));
        assert!(short.is_ok());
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
            async move { load.room(READ, WAIT).await.is_ok() }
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
