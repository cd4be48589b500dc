//! Keeps idle tunnels at one open ingress.
//!
//! The pool grows when a claim says that calls have waited, and halves when none has for a while.
//!
//! The oldest tunnel is pinged every second, because calls take it last. If a pong is late, a NAT
//! may have forgotten them all. They then stop counting, so replacements are dialled at once. Each
//! is pinged, and is closed only after a long silence, because the link may only be slow.

use super::{ClosedSide, dial::Dialled, link::Link};
use crate::{
    context::{MAX_IDLE, MIN_IDLE, PING_INTERVAL, RARE_PING_INTERVAL},
    message::{Message, Rejection},
    report::LinkStatus,
    tunnel::Tunnel,
};
use ikada_model::tunnel::LinkState;
use ikada_net::backoff::Backoff;
use std::{future::poll_fn, io, sync::Arc, task::Poll, time::Duration};
use tokio::{
    task::{self, JoinSet},
    time::{Instant, sleep_until},
};

/// A pong is late after this time and two round trips.
const PONG_SLACK: Duration = Duration::from_millis(500);
const PONG_TIMEOUT: Duration = Duration::from_secs(10);
/// A dial is late after this time and twice the time of the last. A NAT may have lost it, or the
/// open ingress may be overloaded. So it goes on, and is replaced like one that has failed.
const DIAL_SLACK: Duration = Duration::from_secs(1);
const MAX_DIALS: usize = MAX_IDLE;
/// The most dials in progress that were started after a failure, late ones included.
const MAX_RETRIES: usize = 2;
/// A tunnel that is closed this soon counts as a failed dial.
const MIN_LIFE: Duration = Duration::from_secs(1);
const SHRINK_INTERVAL: Duration = Duration::from_secs(10);
/// How often a pool is looked at while a pong or a dial is outstanding.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const REDIAL: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(4)).with_jitter(0.75..=1.25);

/// Runs until the process retires. A new address or a withdrawal of either side empties the pool.
pub(super) async fn keep_filled(side: Arc<ClosedSide>, link: Arc<Link>) {
    let mut withdrawal = side.withdrawal.subscribe();
    let mut route = link.route.subscribe();
    loop {
        let is_serving = withdrawal.borrow_and_update().reason().is_none()
            && route.borrow_and_update().is_some();
        tokio::select! {
            biased;
            () = side.context.retired.cancelled() => return,
            _ = withdrawal.changed() => {}
            _ = route.changed() => {}
            () = IdlePool::new(&side, &link).run(), if is_serving => {}
        }
    }
}

struct IdleTunnel {
    tunnel: Tunnel,
    opened_at: Instant,
    heard_at: Instant,
    /// When the ping was sent that has no answer yet.
    pinged_at: Option<Instant>,
    /// It was idle when a pong was late, and has not answered since.
    is_suspect: bool,
}

struct PendingDial {
    task: task::Id,
    started_at: Instant,
    is_retry: bool,
    is_late: bool,
}

struct DialOutcome {
    took: Duration,
    result: Result<Dialled, LinkStatus>,
}

struct IdlePool<'a> {
    side: &'a Arc<ClosedSide>,
    link: &'a Arc<Link>,
    /// The oldest is first.
    idle: Vec<IdleTunnel>,
    size: usize,
    resized_at: Instant,
    grown_at: Instant,
    round_trip: Duration,
    dials: JoinSet<DialOutcome>,
    pending: Vec<PendingDial>,
    /// Until a dial has succeeded, they are made one at a time.
    is_reachable: bool,
    backoff: Backoff,
    redial_at: Instant,
}

impl<'a> IdlePool<'a> {
    fn new(side: &'a Arc<ClosedSide>, link: &'a Arc<Link>) -> IdlePool<'a> {
        IdlePool {
            side,
            link,
            idle: Vec::new(),
            size: MIN_IDLE,
            resized_at: Instant::now(),
            grown_at: Instant::now(),
            round_trip: Duration::ZERO,
            dials: JoinSet::new(),
            pending: Vec::new(),
            is_reachable: false,
            backoff: REDIAL,
            redial_at: Instant::now(),
        }
    }

    async fn run(mut self) {
        loop {
            let now = Instant::now();
            self.shrink(now);
            self.ping(now);
            self.note_late_dials(now);
            self.dial(now);

            let wake_at = self.next_wake(now);
            tokio::select! {
                biased;
                (index, message) = next_message(&mut self.idle) => self.handle(index, message),
                Some(Ok((task, outcome))) = self.dials.join_next_with_id() => {
                    self.pending.retain(|dial| dial.task != task);
                    self.finish_dial(outcome);
                }
                () = sleep_until(wake_at) => {}
            }
        }
    }

    fn next_wake(&self, now: Instant) -> Instant {
        if !self.dials.is_empty() || self.idle.iter().any(|idle| idle.pinged_at.is_some()) {
            return now + BUSY_INTERVAL;
        }
        let ping_at = self.idle.first().map_or(now, |oldest| oldest.heard_at) + PING_INTERVAL;
        if self.redial_at > now {
            return ping_at.min(self.redial_at);
        }
        ping_at
    }

    fn trusted(&self) -> usize {
        self.idle.iter().filter(|idle| !idle.is_suspect).count()
    }

    /// Calls still wait while the last growth is being dialled, so they are not added again.
    fn grow(&mut self, waiting: usize, now: Instant) {
        if waiting == 0 {
            return;
        }
        let mut base = MIN_IDLE;
        if now >= self.grown_at + 2 * self.link.dial_time() {
            base = self.size;
            self.grown_at = now;
        }
        self.size = (base + waiting).clamp(self.size, MAX_IDLE);
        self.resized_at = now;
    }

    fn shrink(&mut self, now: Instant) {
        if now < self.resized_at + SHRINK_INTERVAL {
            return;
        }
        self.resized_at = now;
        self.size = MIN_IDLE.max(self.size / 2);

        let surplus = self.trusted().saturating_sub(self.size);
        let oldest = self.idle.extract_if(.., |idle| !idle.is_suspect);
        oldest.take(surplus).for_each(drop);
    }

    fn ping(&mut self, now: Instant) {
        let lateness = PONG_SLACK + 2 * self.round_trip;
        let is_late = |idle: &IdleTunnel| {
            !idle.is_suspect && idle.pinged_at.is_some_and(|at| now >= at + lateness)
        };
        if self.idle.iter().any(is_late) {
            tracing::debug!(zone = %self.link.zone, "a pong is late, so the tunnels are replaced");
            self.idle.iter_mut().for_each(|idle| idle.is_suspect = true);
            // One dial goes first, because all zones do this when the open ingress pauses.
            self.is_reachable = false;
        }

        let mut interval = PING_INTERVAL;
        self.idle.retain_mut(|idle| {
            let is_due = idle.is_suspect || now >= idle.heard_at + interval;
            if !idle.is_suspect {
                interval = RARE_PING_INTERVAL;
            }
            match idle.pinged_at {
                Some(at) => now < at + PONG_TIMEOUT,
                None if is_due => {
                    idle.pinged_at = Some(now);
                    idle.tunnel.send(&Message::Ping).is_ok()
                }
                None => true,
            }
        });
    }

    fn note_late_dials(&mut self, now: Instant) {
        let lateness = DIAL_SLACK + 2 * self.link.dial_time();
        let mut has_new = false;
        for dial in &mut self.pending {
            if !dial.is_late && now >= dial.started_at + lateness {
                dial.is_late = true;
                has_new = true;
            }
        }
        if has_new {
            self.pause();
        }
    }

    fn dial(&mut self, now: Instant) {
        if now < self.redial_at {
            return;
        }
        let is_retry = !self.is_reachable;
        let mut wanted = self.size.saturating_sub(self.trusted());
        if is_retry {
            let retries = self.pending.iter().filter(|dial| dial.is_retry).count();
            wanted = wanted.min(usize::from(retries < MAX_RETRIES));
        }
        let timely = self.pending.iter().filter(|dial| !dial.is_late).count();
        // One more is allowed for each retry, because a NAT may have lost all the others.
        let room =
            (MAX_DIALS + usize::from(is_retry) * MAX_RETRIES).saturating_sub(self.pending.len());

        for _ in 0..wanted.saturating_sub(timely).min(room) {
            let link = self.link.clone();
            let task = self.dials.spawn(async move {
                let result = link.dial(None).await;
                DialOutcome {
                    took: now.elapsed(),
                    result,
                }
            });
            self.pending.push(PendingDial {
                task: task.id(),
                started_at: now,
                is_retry,
                is_late: false,
            });
        }
    }

    fn finish_dial(&mut self, outcome: DialOutcome) {
        let DialOutcome { took, result } = outcome;
        let failure = match result {
            Ok(Dialled {
                tunnel,
                answer: Message::Welcome { is_crowded },
                proxy,
            }) => {
                if is_crowded {
                    self.size = MIN_IDLE;
                }
                self.link.note_dial(took, proxy);
                return self.add(tunnel);
            }
            Ok(Dialled {
                answer: Message::Reject(Rejection::Retired),
                ..
            }) => return self.pause(),
            Ok(Dialled {
                answer: Message::Reject(Rejection::UnknownKey),
                ..
            }) => LinkStatus::new(
                LinkState::Rejected,
                "it does not list this key for this zone",
            ),
            Ok(_) => LinkStatus::new(LinkState::WrongPeer, "it does not follow the protocol"),
            Err(failure) => failure,
        };
        tracing::debug!(zone = %self.link.zone, detail = failure.detail, "cannot open a tunnel");
        self.link.note_failure(failure);
        self.pause();
    }

    fn add(&mut self, tunnel: Tunnel) {
        self.link.note_answer(self.round_trip);
        self.is_reachable = true;
        if self.round_trip.is_zero() {
            // TCP, TLS and the first message have taken one each.
            self.round_trip = self.link.dial_time() / 3;
        }
        if self.idle.len() >= 2 * MAX_IDLE {
            self.idle.remove(0);
        }

        let now = Instant::now();
        self.idle.push(IdleTunnel {
            tunnel,
            opened_at: now,
            heard_at: now,
            pinged_at: None,
            is_suspect: false,
        });
    }

    /// Delays the next dial. Failures that come together count as one.
    fn pause(&mut self) {
        let now = Instant::now();
        self.is_reachable = false;
        if now >= self.redial_at {
            self.redial_at = now + self.backoff.next_delay();
        }
    }

    fn handle(&mut self, index: usize, message: io::Result<Message>) {
        let now = Instant::now();
        let idle = &mut self.idle[index];
        match (message, idle.pinged_at.take()) {
            (Ok(Message::Pong), Some(pinged_at)) => {
                idle.heard_at = now;
                idle.is_suspect = false;
                self.round_trip = (self.round_trip * 3 + (now - pinged_at)) / 4;
            }
            (Ok(Message::Claim { waiting }), _) => {
                self.side
                    .start_call(self.link, self.idle.remove(index).tunnel);
                self.grow(waiting.into(), now);
            }
            _ => {
                if now < self.idle.remove(index).opened_at + MIN_LIFE {
                    self.pause();
                }
                return;
            }
        }

        self.link.note_answer(self.round_trip);
        self.is_reachable = true;
        self.backoff.reset();
        self.redial_at = now;
    }
}

/// Returns the index of a tunnel that has a message or has failed.
async fn next_message(tunnels: &mut [IdleTunnel]) -> (usize, io::Result<Message>) {
    poll_fn(|cx| {
        // Claims take the newest.
        for (index, idle) in tunnels.iter_mut().enumerate().rev() {
            if let Poll::Ready(message) = idle.tunnel.poll_receive(cx) {
                return Poll::Ready((index, message));
            }
        }
        Poll::Pending
    })
    .await
}
