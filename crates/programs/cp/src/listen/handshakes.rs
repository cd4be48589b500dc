//! Queues the TLS handshakes of a listener, and refuses those that would wait too long.
//!
//! When thousands come at once, each is quick when it is its turn, instead of all being slow
//! together and giving up. They begin only as fast as the runtime works them off, so that the
//! pings of connected proxies do not wait behind them.

use ikada_net::connection_limiter::origin;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    time::Duration,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

/// Handshakes at a time on one listener.
const CONCURRENT: usize = 256;
/// The queue is full when its first connection has waited this long, or when it has this many.
const MAX_WAIT: Duration = Duration::from_secs(10);
const MAX_WAITING: usize = 16_384;

/// The runtime is behind while more tasks than this wait in its common queue.
const MAX_BACKLOG: usize = 32;
/// A handshake looks this often whether the runtime has caught up, and then begins anyway.
const BACKLOG_CHECKS: usize = 10;
const BACKLOG_PAUSE: Duration = Duration::from_millis(5);

/// Lets the tasks of open connections run first. On an idle runtime it returns at once.
async fn yield_to_open_connections() {
    tokio::task::yield_now().await;

    let runtime = tokio::runtime::Handle::current().metrics();
    for _ in 0..BACKLOG_CHECKS {
        if runtime.global_queue_depth() <= MAX_BACKLOG {
            break;
        }
        tokio::time::sleep(BACKLOG_PAUSE).await;
    }
}

pub struct HandshakeQueue {
    /// The next connection holds it while it yields.
    next: tokio::sync::Mutex<()>,
    turns: Semaphore,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    arrivals: BTreeMap<u64, Instant>,
    by_origin: HashMap<IpAddr, usize>,
    last_number: u64,
}

impl Waiting {
    /// A full queue still takes a client with fewer connections in it than the average, so one that
    /// fills it locks nobody out.
    fn is_surplus(&self, origin: IpAddr) -> bool {
        let first = self.arrivals.values().next();
        let is_full =
            self.arrivals.len() >= MAX_WAITING || first.is_some_and(|at| at.elapsed() > MAX_WAIT);
        let with_this = self.by_origin.get(&origin).map_or(1, |count| count + 1);
        is_full && with_this >= self.arrivals.len() / self.by_origin.len()
    }
}

/// Counts a waiting connection until it is dropped.
struct Place<'a> {
    queue: &'a HandshakeQueue,
    number: u64,
    origin: IpAddr,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut waiting = self.queue.waiting.lock();
        waiting.arrivals.remove(&self.number);
        if let Some(count @ 2..) = waiting.by_origin.remove(&self.origin) {
            waiting.by_origin.insert(self.origin, count - 1);
        }
    }
}

impl HandshakeQueue {
    pub fn new() -> HandshakeQueue {
        HandshakeQueue {
            next: tokio::sync::Mutex::default(),
            turns: Semaphore::new(CONCURRENT),
            waiting: Mutex::default(),
        }
    }

    /// Returns `None` at once if the connection is refused.
    pub async fn wait_for_turn(&self, client: IpAddr) -> Option<SemaphorePermit<'_>> {
        let _place = self.enter(origin(client))?;
        let _next = self.next.lock().await;
        yield_to_open_connections().await;
        self.turns.acquire().await.ok()
    }

    fn enter(&self, origin: IpAddr) -> Option<Place<'_>> {
        let waiting = &mut *self.waiting.lock();
        if waiting.is_surplus(origin) {
            return None;
        }

        waiting.last_number += 1;
        waiting.arrivals.insert(waiting.last_number, Instant::now());
        *waiting.by_origin.entry(origin).or_default() += 1;
        Some(Place {
            queue: self,
            number: waiting.last_number,
            origin,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(host: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, host])
    }

    #[test]
    fn a_surplus_is_refused_only_while_the_queue_is_slow() {
        let queue = HandshakeQueue::new();
        let mut places = Vec::from_iter((0..100).map(|host| queue.enter(client(host)).unwrap()));

        *queue.waiting.lock().arrivals.get_mut(&1).unwrap() -= 2 * MAX_WAIT;
        assert!(queue.enter(client(200)).is_none());

        places.remove(0);
        assert!(queue.enter(client(200)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_runtime_delays_no_handshake() {
        let queue = HandshakeQueue::new();
        let start = tokio::time::Instant::now();
        for _ in 0..1000 {
            assert!(queue.wait_for_turn(client(1)).await.is_some());
        }
        assert!(start.elapsed().is_zero());
    }

    #[tokio::test]
    async fn an_open_connection_runs_between_waiting_handshakes() {
        let queue = std::sync::Arc::new(HandshakeQueue::new());
        let mut handshakes = tokio::task::JoinSet::new();
        for _ in 0..200 {
            let queue = queue.clone();
            handshakes.spawn(async move { queue.wait_for_turn(client(1)).await.is_some() });
        }

        let ping = tokio::spawn(async move { queue.waiting.lock().arrivals.len() });
        assert!(ping.await.unwrap() > 190);
        assert_eq!(handshakes.join_all().await, [true; 200]);
    }

    #[test]
    fn a_client_that_fills_the_queue_locks_out_only_itself() {
        let queue = HandshakeQueue::new();
        let places = Vec::from_iter((0..MAX_WAITING).map(|_| queue.enter(client(1))));

        assert!(queue.enter(client(1)).is_none());
        assert!(queue.enter(client(2)).is_some());

        drop(places);
        assert!(queue.waiting.lock().by_origin.is_empty());
    }
}
