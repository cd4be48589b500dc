//! The one place that admits proxies, so that a node finishes work before it accepts more.
//!
//! A stream waits here after its credential is checked, and before its first request is read. It
//! stays open without a response, so its client neither dials again nor counts itself as connected.
//! It then holds a permit until its first configuration is generated.
//!
//! Admission follows one measurement, which is how long other work has to wait:
//!
//! - No connection is accepted and no permit is given while a timer is late, on its way through the
//!   queues of both runtimes. The CPU is then taken, or a quota has stopped all threads, Raft's
//!   too. Such a pause ends after [`LONGEST_WAIT`], so that some proxies are always admitted.
//! - The number of permits halves when that delay, or a round of first generations, exceeds
//!   [`MAX_DELAY`]. Otherwise it grows with each permit that is returned in time.

mod line;
#[cfg(test)]
mod tests;

use crate::{Proxies, configure::CORES, stopping};
use ikada_api_types::cluster_status::{NodeOverload, OverloadLimit};
use ikada_net::connection_limiter::origin;
use ikada_xds::StreamPermit;
use line::WaitingLine;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    net::{Ipv4Addr, SocketAddr},
    num::NonZeroUsize,
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
    time::{Instant, sleep, timeout},
};
use tonic::Status;

/// How long the connected proxies may have to wait because of arrivals.
pub(crate) const MAX_DELAY: Duration = Duration::from_millis(100);
/// The interval of the timer. It is late if it takes half as long again.
const TICK: Duration = Duration::from_millis(10);
/// This many arrivals at a time are no burden on any node.
const FEW: usize = 4;
/// The most permits. Their registrations fit into one entry of the log.
const MAX_PERMITS: usize = 256;
/// The longest pause. A permit also ends after this long, so that a silent client or a late Pod
/// holds up no other.
const LONGEST_WAIT: Duration = Duration::from_secs(1);
/// When a stream has waited this long, the node reports an overload and sends sidecars away.
const OVERLOAD_WAIT: Duration = Duration::from_secs(10);

/// What limits arrivals besides the delay that they cause.
pub struct ArrivalLimits {
    pub per_second: Option<NonZeroUsize>,
    /// Whether the process is close to the limit of its memory. It is asked for each arrival.
    pub is_memory_short: Box<dyn Fn() -> bool + Send + Sync>,
}

#[derive(Default)]
pub(crate) struct Arrivals {
    state: Mutex<State>,
    limits: OnceLock<ArrivalLimits>,
    entered: Notify,
    resumed: Notify,
}

#[derive(Default)]
struct State {
    line: WaitingLine,
    /// When each permit was given, by the number of its stream.
    permits: HashMap<u64, Instant>,
    /// How many permits there may be, once that has changed from the first number.
    most_permits: Option<usize>,
    /// The connections and streams since the node was last idle. A few never pause.
    begun: usize,
    /// The value of `begun` at the last tick.
    begun_before: usize,
    paused_since: Option<Instant>,
    /// The connections in the kernel's queue, and since when that has not been empty.
    unaccepted: usize,
    unaccepted_since: Option<Instant>,
    /// When the delay was last too long.
    delayed_at: Option<Instant>,
    /// When a tick last found many arrivals.
    crowded_at: Option<Instant>,
    /// When a permit was last returned within its life.
    finished_at: Option<Instant>,
    /// The rate limit allows the next permit from then on.
    next_permit_at: Option<Instant>,
    is_rate_limited: bool,
    /// How many proxies the node had when it last had memory to spare.
    fitting: usize,
    /// When the proxies that were sent away are due, and why they were.
    sent_away: HashMap<SocketAddr, (Instant, OverloadLimit)>,
}

/// A stream's place in the line, and then its permit. Dropping it lets the next stream in.
pub(crate) struct Arrival {
    arrivals: Arc<Arrivals>,
    number: u64,
}

impl Drop for Arrival {
    fn drop(&mut self) {
        let state = &mut *self.arrivals.state.lock();
        if state.line.remove(self.number) || state.permits.remove(&self.number).is_none() {
            return;
        }

        state.finished_at = Some(Instant::now());
        let is_held_back = state.is_rate_limited || state.paused_since.is_some();
        if state.line.len() > 0 && !is_held_back && !is_within(state.delayed_at, MAX_DELAY) {
            state.most_permits = Some((state.most_permits() + 1).min(MAX_PERMITS));
        }
        state.give_permits(self.arrivals.per_second());
    }
}

fn is_within(event: Option<Instant>, time: Duration) -> bool {
    event.is_some_and(|at| at.elapsed() < time)
}

fn has_lasted(since: Option<Instant>, time: Duration) -> bool {
    since.is_some_and(|at| at.elapsed() >= time)
}

impl State {
    fn most_permits(&self) -> usize {
        self.most_permits.unwrap_or(FEW.max(*CORES))
    }

    fn has_many_arrivals(&self) -> bool {
        self.permits.len() > FEW
            || self.paused_since.is_some()
            || self.line.len() > 0 && !self.is_rate_limited
    }

    fn give_permits(&mut self, per_second: Option<NonZeroUsize>) {
        let now = Instant::now();
        if self.paused_since.is_some() {
            return;
        }
        self.is_rate_limited = false;

        while self.permits.len() < self.most_permits() && self.line.len() > 0 {
            if let Some(rate) = per_second {
                // The rate is reached although permits are given only now and then.
                let earliest = now.checked_sub(MAX_DELAY).unwrap_or(now);
                let due = self.next_permit_at.map_or(now, |at| at.max(earliest));
                if due > now {
                    self.is_rate_limited = true;
                    return;
                }
                self.next_permit_at = Some(due + Duration::from_secs(1).div_f64(rate.get() as f64));
            }
            self.permits
                .extend(self.line.wake_next().map(|number| (number, now)));
        }
    }

    /// Why the line is slow. It is `None` if the permits wait for something else, such as a leader.
    fn shortage_of_line(&self) -> Option<OverloadLimit> {
        if self.line.longest_wait() < OVERLOAD_WAIT {
            None
        } else if self.is_rate_limited {
            Some(OverloadLimit::Rate)
        } else {
            is_within(self.delayed_at.max(self.finished_at), OVERLOAD_WAIT)
                .then_some(OverloadLimit::Cpu)
        }
    }

    /// Records that a proxy is sent away, and returns when it should come again. A sidecar that is
    /// sent away from a slow line returns before that has run empty.
    fn send_away(&mut self, client: SocketAddr, shortage: OverloadLimit) -> Duration {
        /// Anybody can connect, so further proxies are not counted.
        const MAX_COUNTED: usize = 65_536;

        let longest = match shortage {
            OverloadLimit::Memory => 3 * OVERLOAD_WAIT,
            OverloadLimit::Cpu | OverloadLimit::Rate => {
                self.line.longest_wait().min(3 * OVERLOAD_WAIT)
            }
        };
        let pause = longest.mul_f64(0.5 + fastrand::f64() / 2.0);
        if self.sent_away.len() < MAX_COUNTED {
            self.sent_away
                .insert(client, (Instant::now() + pause, shortage));
        }
        pause
    }
}

impl Arrivals {
    fn per_second(&self) -> Option<NonZeroUsize> {
        self.limits.get()?.per_second
    }

    fn is_memory_short(&self) -> bool {
        self.limits.get().is_some_and(|it| (it.is_memory_short)())
    }

    pub(crate) fn send_line_away(&self) {
        self.state.lock().line.clear();
    }

    /// Waits for the end of a pause, before other work that arrivals cause.
    pub(crate) async fn until_resumed(&self) {
        let resumed = self.resumed.notified();
        let is_paused = {
            let mut state = self.state.lock();
            state.begun += 1;
            state.paused_since.is_some()
        };
        self.entered.notify_one();

        if is_paused {
            timeout(LONGEST_WAIT, resumed).await.ok();
        }
    }

    /// Lines a stream up. The receiver fails if the stream is sent away.
    pub(crate) fn enter(self: &Arc<Self>, client: SocketAddr) -> (Arrival, oneshot::Receiver<()>) {
        let mut state = self.state.lock();
        state.begun += 1;
        let (number, turn) = state.line.push(origin(client.ip()));
        state.give_permits(self.per_second());
        drop(state);
        self.entered.notify_one();

        let arrivals = self.clone();
        (Arrival { arrivals, number }, turn)
    }

    /// Takes a measurement of how long other work has had to wait.
    pub(crate) fn note_delay(&self, delay: Duration) {
        if delay <= MAX_DELAY {
            return;
        }

        let state = &mut *self.state.lock();
        if !is_within(state.delayed_at, MAX_DELAY) {
            state.most_permits = Some((state.most_permits() / 2).max(*CORES));
            state.delayed_at = Some(Instant::now());
        }
    }

    /// Whether so many proxies arrive that pushes which can wait should leave the CPU to them.
    /// That outlasts the gaps in which the next ones are still in their handshakes.
    pub(crate) fn is_crowded(&self) -> bool {
        let state = self.state.lock();
        state.has_many_arrivals() || is_within(state.crowded_at, LONGEST_WAIT)
    }

    /// How long the first stream in the line has waited.
    pub(crate) fn longest_wait(&self) -> Duration {
        self.state.lock().line.longest_wait()
    }

    /// Whether a node with this many proxies has no memory for another. It can always replace one
    /// that has left, and it takes one round of permits even if its store alone fills the memory.
    fn is_full(&self, connected: usize) -> bool {
        let is_short = self.is_memory_short();
        let state = &mut *self.state.lock();
        if !is_short {
            state.fitting = connected + 1;
        }
        is_short && connected >= state.fitting.max(MAX_PERMITS)
    }

    /// Takes the delay of a tick, ends old permits and gives new ones. Returns false once there is
    /// nothing left to watch.
    fn advance(&self, delay: Duration) -> bool {
        self.note_delay(delay);
        // A waiting stream takes memory too, with its unread requests.
        if self.is_memory_short() {
            self.send_line_away();
        }

        let now = Instant::now();
        let state = &mut *self.state.lock();
        state.permits.retain(|_, given| now < *given + LONGEST_WAIT);
        let has_begun = std::mem::replace(&mut state.begun_before, state.begun) != state.begun;
        let has_work = state.line.len() > 0 || !state.permits.is_empty();
        let is_busy = has_begun || has_work || state.paused_since.is_some();
        if !is_busy {
            state.begun = 0;
            state.begun_before = 0;
            state.most_permits = None;
        }

        let since = state.paused_since.unwrap_or(now);
        let pauses = delay > TICK / 2 && state.begun > FEW * FEW && now < since + LONGEST_WAIT;
        state.paused_since = pauses.then_some(since);
        if !pauses {
            self.resumed.notify_waiters();
        }
        state.give_permits(self.per_second());
        if state.has_many_arrivals() {
            state.crowded_at = Some(now);
        }
        is_busy
    }
}

impl Proxies {
    /// Measures the delay while proxies arrive. It must run on the runtime of their streams, and
    /// `main` is that of Raft and the API.
    pub async fn run_arrivals(self: Arc<Self>, limits: ArrivalLimits, main: Handle) {
        let arrivals = &self.connect.arrivals;
        arrivals.limits.get_or_init(|| limits);

        loop {
            arrivals.entered.notified().await;
            loop {
                let due = Instant::now() + TICK;
                sleep(TICK).await;
                // The answer passes through the queues of both runtimes.
                main.spawn(async {}).await.ok();
                if !arrivals.advance(due.elapsed()) {
                    break;
                }
            }
        }
    }

    /// Records how many connections wait in the kernel's queue.
    pub fn note_unaccepted(&self, count: usize) {
        let state = &mut *self.connect.arrivals.state.lock();
        let since = state.unaccepted_since.unwrap_or_else(Instant::now);
        state.unaccepted = count;
        state.unaccepted_since = (count > 0).then_some(since);
    }

    /// Waits until the node has time for another connection. Clients wait in the kernel meanwhile.
    pub async fn wait_before_accepting(&self) {
        self.connect.arrivals.until_resumed().await;
    }

    /// Waits until the node has room for the stream of an authenticated proxy.
    ///
    /// # Errors
    /// The node is short of memory, or stops.
    pub async fn wait_for_turn(&self, peer: Option<SocketAddr>) -> Result<StreamPermit, Status> {
        let arrivals = &self.connect.arrivals;
        let client = peer.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        if !self.is_full() {
            let (arrival, turn) = arrivals.enter(client);
            if !self.stopping.load(Relaxed) && turn.await.is_ok() {
                return Ok(Arc::new(arrival));
            }
        }
        if self.stopping.load(Relaxed) {
            return Err(stopping());
        }

        // It returns by its own backoff, and from another port, so only its address is counted.
        let address = SocketAddr::new(client.ip(), 0);
        arrivals
            .state
            .lock()
            .send_away(address, OverloadLimit::Memory);
        self.close_rejected(peer);
        Err(Status::unavailable(
            "this node has no memory for further proxies",
        ))
    }

    /// Whether the node has no memory for another proxy.
    pub fn is_full(&self) -> bool {
        self.connect.arrivals.is_full(self.count())
    }

    /// When a sidecar that is choosing a node should return, unless it may open its stream now.
    pub fn postpone_arrival(&self, client: SocketAddr) -> Option<Duration> {
        let arrivals = &self.connect.arrivals;
        let is_full = self.is_full();
        let state = &mut *arrivals.state.lock();
        let shortage = if is_full {
            OverloadLimit::Memory
        } else {
            let has_share = state.line.has_its_share(origin(client.ip()));
            state.shortage_of_line().filter(|_| has_share)?
        };

        Some(state.send_away(client, shortage))
    }

    /// The proxies that have long been waiting for this node, and those that it has sent away,
    /// although they may have found another.
    pub fn overload(&self) -> Option<NodeOverload> {
        let mut state = self.connect.arrivals.state.lock();
        state.sent_away.retain(|_, (due, _)| Instant::now() < *due);

        let latest = state.sent_away.values().max_by_key(|(due, _)| *due);
        let accepts_slowly = has_lasted(state.unaccepted_since, OVERLOAD_WAIT);
        let shortage = state
            .shortage_of_line()
            .or(accepts_slowly.then_some(OverloadLimit::Cpu))
            .or(latest.map(|(_, shortage)| *shortage))?;

        Some(NodeOverload {
            limit: shortage,
            waiting_proxies: state.line.len() + state.unaccepted + state.sent_away.len(),
        })
    }

    /// Whether any proxy waits for this node, for longer than a short burst takes.
    pub fn has_waiting_proxies(&self) -> bool {
        let state = self.connect.arrivals.state.lock();
        let is_away = |(due, _): &(Instant, OverloadLimit)| Instant::now() < *due;
        state.line.longest_wait() > LONGEST_WAIT
            || has_lasted(state.unaccepted_since, LONGEST_WAIT)
            || state.sent_away.values().any(is_away)
    }
}
