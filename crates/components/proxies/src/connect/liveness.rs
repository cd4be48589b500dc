//! Tells a dead machine from a fault of this node.
//!
//! Silence alone proves nothing, because this node may be the one that is cut off. A machine counts
//! as dead only if it stays silent while another one is heard. In every other case its proxy gets
//! time to come back, or to move to another node.

use parking_lot::Mutex;
use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How often the node notes that it runs.
const PULSE: Duration = Duration::from_secs(4);
/// Envoy closes its connection when a ping has no answer for 10 s. A longer gap than this between
/// two pulses may have caused that.
const STALL: Duration = Duration::from_secs(8);
/// The shortest time between two writes whose acknowledgement is checked, in milliseconds.
const SAMPLING: u64 = 250;
/// How long a silence is remembered.
const MEMORY: Duration = Duration::from_secs(30);
/// One address with more connections than this stands for several machines.
const CONNECTIONS_OF_MACHINE: usize = 4;

/// What the listener for proxies has seen of their machines.
pub struct Liveness {
    timeout: Duration,
    start: Instant,
    /// When another machine was last heard, and when this one was, in milliseconds since `start`.
    heard: [AtomicU64; 2],
    /// When the next write is chosen to find that out, in the same form.
    sampled: [AtomicU64; 2],
    /// The open connections from other machines.
    remote: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When connections were last silent, by address and port.
    silent: HashMap<IpAddr, HashMap<u16, Instant>>,
    pruned: Option<Instant>,
    pulse: Option<Instant>,
    /// When the node was last stalled or unfit.
    fault: Option<Instant>,
    /// When proxies last waited to be admitted by any node. That is no fault: it can last for days,
    /// and a fault also stops the cleanup age and the detection of hung sidecars.
    waiting: Option<Instant>,
}

impl Liveness {
    /// A machine that is silent for `timeout` may be found dead.
    pub fn new(timeout: Duration) -> Self {
        Liveness {
            timeout,
            start: Instant::now(),
            heard: Default::default(),
            sampled: Default::default(),
            remote: AtomicUsize::new(0),
            state: Mutex::default(),
        }
    }

    /// How long a dead machine is silent. Zero turns the detection off.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Counts a connection from another machine that opens or closes.
    pub fn count_remote(&self, is_open: bool) {
        if is_open {
            self.remote.fetch_add(1, Relaxed)
        } else {
            self.remote.fetch_sub(1, Relaxed)
        };
    }

    /// Whether the listener is to check that the write which it makes now is acknowledged. It is
    /// true a few times a second at most.
    pub fn wants_sample(&self, is_local: bool, now: Instant) -> bool {
        let now = self.millis(now);
        self.sampled[usize::from(is_local)]
            .try_update(Relaxed, Relaxed, |next| {
                (now >= next).then_some(now + SAMPLING)
            })
            .is_ok()
    }

    /// Notes that a machine has answered what this node sent at this time. `is_local` means that it
    /// is this machine.
    pub fn heard(&self, is_local: bool, at: Instant) {
        self.heard[usize::from(is_local)].fetch_max(self.millis(at), Relaxed);
    }

    fn millis(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.start).as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether a packet has shown, since this time, that the node is not cut off. A proxy on this
    /// machine shows nothing about the network, so it counts only where a single other connection
    /// is at stake.
    pub fn is_reached_since(&self, since: Instant) -> bool {
        self.is_heard(false, since)
            || (self.is_heard(true, since) && self.remote.load(Relaxed) <= 1 && self.is_alone())
    }

    fn is_heard(&self, is_local: bool, since: Instant) -> bool {
        self.heard[usize::from(is_local)].load(Relaxed) > self.millis(since)
    }

    /// Notes that a connection does not answer.
    pub fn silent(&self, peer: SocketAddr) {
        let mut state = self.state.lock();
        state.prune();
        let ports = state.silent.entry(peer.ip()).or_default();
        ports.insert(peer.port(), Instant::now());
    }

    /// At most one machine was silent lately.
    fn is_alone(&self) -> bool {
        let state = self.state.lock();
        state.silent.len() <= 1
            && state
                .silent
                .values()
                .all(|ports| ports.len() <= CONNECTIONS_OF_MACHINE)
    }

    /// Whether the connection from this address has lately failed to answer.
    pub(crate) fn was_silent(&self, peer: Option<SocketAddr>) -> bool {
        let mut state = self.state.lock();
        state.prune();
        peer.is_some_and(|peer| {
            let ports = state.silent.get(&peer.ip());
            ports.is_some_and(|ports| ports.contains_key(&peer.port()))
        })
    }

    /// Notes for ever that the node runs, and whether it is fit.
    pub(crate) async fn beat(&self, is_fit: impl Fn() -> bool) {
        // A node that is still catching up after its start has had no proxy to lose.
        let mut has_been_fit = false;
        loop {
            self.state.lock().note_pulse();
            if is_fit() {
                has_been_fit = true;
            } else if has_been_fit {
                self.note_fault();
            }
            sleep(PULSE).await;
        }
    }

    /// Notes that this node may be the reason why proxies leave.
    pub(crate) fn note_fault(&self) {
        self.state.lock().fault = Some(Instant::now());
    }

    /// Notes that proxies wait at some node of the cluster. Call it every second while they do.
    pub fn note_waiting_proxies(&self) {
        self.state.lock().waiting = Some(Instant::now());
    }

    /// Whether proxies have waited at any node within this time, or still do.
    pub(crate) fn had_waiting_proxies_within(&self, time: Duration) -> bool {
        let waiting = self.state.lock().waiting;
        waiting.is_some_and(|at| at.elapsed() <= time.max(PULSE))
    }

    /// Whether the node was paused, starved or unfit within this time.
    pub(crate) fn had_fault_within(&self, time: Duration) -> bool {
        let mut state = self.state.lock();
        if state.pulse.is_some() {
            state.note_pulse();
        }
        state.fault.is_some_and(|at| at.elapsed() <= time)
    }
}

impl State {
    fn note_pulse(&mut self) {
        let now = Instant::now();
        if let Some(gap) = self
            .pulse
            .replace(now)
            .map(|last| now - last)
            .filter(|gap| *gap > STALL)
        {
            tracing::warn!(
                seconds = gap.as_secs(),
                "the node was stalled; the proxies that have left it stay registered"
            );
            self.fault = Some(now);
        }
    }

    /// Forgets old silences, at most once a second.
    fn prune(&mut self) {
        if self
            .pruned
            .is_none_or(|at| at.elapsed() > Duration::from_secs(1))
        {
            self.pruned = Some(Instant::now());
            self.silent.retain(|_, ports| {
                ports.retain(|_, seen| seen.elapsed() < MEMORY);
                !ports.is_empty()
            });
        }
    }
}
