//! The idle tunnels of one closed zone, and the calls that wait for one.
//!
//! A call gets the newest tunnel, and the zone's ingresses take turns. When a claim is overdue, a
//! NAT may have forgotten all tunnels of that ingress. They are then distrusted until they are
//! heard again: a call takes one only if there is no other, and never as its second.

use crate::{
    context::{Context, MAX_IDLE, MIN_IDLE, PING_INTERVAL},
    report::{LinkStatus, is_recent},
    silence::LinkActivity,
    tunnel::Tunnel,
};
use ikada_model::tunnel::{LinkState, MAX_CLOSED_INGRESSES, TunnelLink, TunnelPlan};
use ikada_shares::{Holder, Permit, Pool};
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::Instant};
use tokio_util::sync::CancellationToken;

/// An ingress can always have this many idle tunnels. More need a permit.
const GUARANTEED_IDLE: usize = MIN_IDLE + 1;
/// The most idle tunnels of one ingress. Half of them may be dead and replaced.
const MAX_IDLE_OF_INGRESS: usize = 2 * MAX_IDLE;
/// An ingress that was silent for this long is distrusted as a whole.
const TRUSTED_SILENCE: Duration = PING_INTERVAL.saturating_mul(3);

/// Tells the task of an idle tunnel to claim it.
pub(super) struct ClaimOrder {
    pub waiting: u16,
    /// The zone has no other idle tunnel.
    pub is_last: bool,
    pub answer: oneshot::Sender<ClaimAnswer>,
}

pub(super) enum ClaimAnswer {
    Accepted(Tunnel),
    Declined,
}

/// A claim that is on its way. Its channel closes if the tunnel breaks.
pub(super) struct Claim {
    pub key: Arc<str>,
    pub revoked: CancellationToken,
    pub round_trip: Duration,
    pub answer: oneshot::Receiver<ClaimAnswer>,
}

/// Which tunnels a call can use.
#[derive(Clone, Default)]
pub(super) struct TunnelChoice {
    /// The ingresses that have declined it.
    pub excluded: Vec<Arc<str>>,
    /// The ingress whose answer it still waits for.
    pub overdue: Option<Arc<str>>,
}

struct WaitingCall {
    choice: TunnelChoice,
    claim: oneshot::Sender<Claim>,
}

struct IdleTunnel {
    id: u64,
    heard_at: Instant,
    order: oneshot::Sender<ClaimOrder>,
    permit: Option<Permit>,
}

struct ClosedIngress {
    key: Arc<str>,
    revoked: CancellationToken,
    /// The oldest is first.
    idle: VecDeque<IdleTunnel>,
    listed_at: Instant,
    activity: Arc<LinkActivity>,
    /// When the latest claim was sent that has become overdue.
    distrusted_at: Option<Instant>,
    round_trip: Option<Duration>,
}

impl ClosedIngress {
    fn note_sign(&self) {
        let round_trip = self.round_trip.unwrap_or_default();
        self.activity.note_answer(round_trip);
    }

    /// The index of the newest tunnel that nothing suggests to be dead.
    fn newest_trusted(&self) -> Option<usize> {
        self.activity
            .heard_at()
            .filter(|at| at.elapsed() < TRUSTED_SILENCE)?;
        self.idle
            .iter()
            .rposition(|tunnel| Some(tunnel.heard_at) > self.distrusted_at)
    }
}

#[derive(Default)]
struct ZoneState {
    ingresses: Vec<ClosedIngress>,
    /// They have only the tunnels that carry calls.
    withdrawn: Vec<ClosedIngress>,
    /// No idle tunnel suits any of these.
    waiting: VecDeque<WaitingCall>,
    /// The index of the ingress whose turn is next.
    turn: usize,
    last_id: u64,
    full_at: Option<Instant>,
}

impl ZoneState {
    fn ingress(&mut self, key: &str) -> Option<&mut ClosedIngress> {
        self.ingresses
            .iter_mut()
            .find(|ingress| &*ingress.key == key)
    }

    fn has_idle(&self) -> bool {
        self.ingresses.iter().any(|it| !it.idle.is_empty())
    }

    fn waiting_calls(&self) -> u16 {
        let waiting = self.waiting.iter().filter(|call| !call.claim.is_closed());
        u16::try_from(waiting.take(MAX_IDLE).count()).unwrap_or(u16::MAX)
    }

    /// Returns the indexes of an ingress and of its tunnel.
    fn choose(&self, choice: &TunnelChoice) -> Option<(usize, usize)> {
        let count = self.ingresses.len();
        let candidates = (0..count).filter_map(|offset| {
            let index = (self.turn + offset) % count;
            let ingress = &self.ingresses[index];
            if choice.excluded.contains(&ingress.key) {
                return None;
            }
            let is_overdue = choice.overdue.as_ref() == Some(&ingress.key);
            match ingress.newest_trusted() {
                Some(tunnel) => Some((u8::from(is_overdue), index, tunnel)),
                None if choice.overdue.is_some() => None,
                None => Some((2, index, ingress.idle.len().checked_sub(1)?)),
            }
        });
        let (_, ingress, tunnel) = candidates.min_by_key(|(rank, ..)| *rank)?;
        Some((ingress, tunnel))
    }

    fn claim(&mut self, choice: &TunnelChoice) -> Option<Claim> {
        let (index, tunnel) = self.choose(choice)?;
        self.turn = index + 1;
        let tunnel = self.ingresses[index].idle.remove(tunnel)?;
        let ingress = &self.ingresses[index];

        let (sender, answer) = oneshot::channel();
        let order = ClaimOrder {
            waiting: self.waiting_calls(),
            is_last: !self.has_idle(),
            answer: sender,
        };
        tunnel.order.send(order).ok();
        Some(Claim {
            key: ingress.key.clone(),
            revoked: ingress.revoked.clone(),
            round_trip: ingress.round_trip.unwrap_or_default(),
            answer,
        })
    }

    /// Gives the tunnels that have become usable to the first calls that they suit.
    fn serve_waiting(&mut self) {
        self.forget_abandoned();
        let mut index = 0;
        while index < self.waiting.len() && self.has_idle() {
            let call = &self.waiting[index];
            if !call.claim.is_closed()
                && let Some(claim) = self.claim(&call.choice.clone())
                && let Some(call) = self.waiting.remove(index)
            {
                call.claim.send(claim).ok();
            } else {
                index += 1;
            }
        }
    }

    fn forget_abandoned(&mut self) {
        while self
            .waiting
            .pop_front_if(|call| call.claim.is_closed())
            .is_some()
        {}
    }
}

pub(super) struct ZoneTunnels {
    pub name: Arc<str>,
    /// The zone has left the plan.
    pub removed: CancellationToken,
    spare_tunnels: Arc<Pool>,
    state: Mutex<ZoneState>,
}

impl ZoneTunnels {
    pub fn new(name: Arc<str>, context: &Context, spare_tunnels: Arc<Pool>) -> Arc<ZoneTunnels> {
        Arc::new(ZoneTunnels {
            name,
            removed: context.stopped.child_token(),
            spare_tunnels,
            state: Mutex::default(),
        })
    }

    pub fn list_keys(&self, keys: &[String], plan: &TunnelPlan) {
        let keys = &keys[..keys.len().min(MAX_CLOSED_INGRESSES)];
        let mut state = self.state.lock();
        let mut former = std::mem::take(&mut state.ingresses);
        former.append(&mut state.withdrawn);
        for mut ingress in former {
            if keys.iter().any(|listed| **listed == *ingress.key) {
                state.ingresses.push(ingress);
            } else if plan.is_withdrawn(&self.name, &ingress.key) {
                ingress.idle.clear();
                state.withdrawn.push(ingress);
            } else {
                ingress.revoked.cancel();
            }
        }

        for key in keys {
            if state.ingress(key).is_none() {
                state.ingresses.push(ClosedIngress {
                    key: key.as_str().into(),
                    revoked: self.removed.child_token(),
                    idle: VecDeque::new(),
                    listed_at: Instant::now(),
                    activity: Arc::default(),
                    distrusted_at: None,
                    round_trip: None,
                });
            }
        }
    }

    /// Makes a tunnel one of the link with this key. Returns what is cancelled when the key leaves
    /// the plan, or `None` if it is not listed.
    pub fn admit(&self, key: &str, tunnel: &mut Tunnel) -> Option<CancellationToken> {
        let mut state = self.state.lock();
        let ingress = state.ingress(key)?;
        tunnel.link = ingress.activity.clone();
        Some(ingress.revoked.clone())
    }

    pub fn has_had_tunnel(&self) -> bool {
        self.state.lock().last_id > 0
    }

    pub fn waiting_calls(&self) -> u16 {
        self.state.lock().waiting_calls()
    }

    pub fn links(&self) -> Vec<TunnelLink> {
        let state = self.state.lock();
        let link = |ingress: &ClosedIngress| {
            let is_heard = is_recent(ingress.activity.heard_at());
            let link_state = match (is_heard, is_recent(state.full_at)) {
                (false, _) => LinkState::Absent,
                (true, true) => LinkState::Full,
                (true, false) => LinkState::Up,
            };
            LinkStatus::new(link_state, "").into_link(&self.name, &ingress.key)
        };
        state.ingresses.iter().map(link).collect()
    }

    /// When an ingress that suits the call was last heard, or has entered the plan.
    pub fn last_sign(&self, choice: &TunnelChoice) -> Option<Instant> {
        let state = self.state.lock();
        let ingresses = state.ingresses.iter();
        ingresses
            .filter(|ingress| !choice.excluded.contains(&ingress.key))
            .map(|ingress| ingress.activity.heard_at().unwrap_or(ingress.listed_at))
            .max()
    }

    /// Claims a tunnel now, or when one arrives. Dropping the result leaves the queue.
    pub fn request(&self, choice: &TunnelChoice) -> oneshot::Receiver<Claim> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        state.forget_abandoned();

        match state.claim(choice) {
            Some(claim) => drop(sender.send(claim)),
            None => state.waiting.push_back(WaitingCall {
                choice: choice.clone(),
                claim: sender,
            }),
        }
        receiver
    }

    /// Returns `None` if the key has left the plan.
    pub fn add_idle<'a>(
        &'a self,
        key: &'a str,
        round_trip: Duration,
        order: oneshot::Sender<ClaimOrder>,
    ) -> Option<IdleRegistration<'a>> {
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        let ingress = state.ingress(key)?;

        let mut permit = None;
        if (GUARANTEED_IDLE..MAX_IDLE_OF_INGRESS).contains(&ingress.idle.len()) {
            permit = self
                .spare_tunnels
                .try_acquire(Holder::Tenant(self.name.clone()))
                .ok();
        }
        // The oldest makes room, because it may be dead and the new one is not.
        let is_crowded = ingress.idle.len() >= GUARANTEED_IDLE && permit.is_none();
        if is_crowded {
            permit = ingress.idle.pop_front().and_then(|oldest| oldest.permit);
        }

        let heard_at = Instant::now();
        ingress.note_sign();
        ingress.round_trip.get_or_insert(round_trip);
        ingress.idle.push_back(IdleTunnel {
            id,
            heard_at,
            order,
            permit,
        });
        state.serve_waiting();
        Some(IdleRegistration {
            zone: self,
            key,
            id,
            is_crowded,
        })
    }

    pub fn note_answer(&self, key: &str, took: Duration) {
        if let Some(ingress) = self.state.lock().ingress(key) {
            ingress.note_sign();
            ingress.round_trip = Some((ingress.round_trip.unwrap_or(took) * 7 + took) / 8);
        }
    }

    pub fn note_overdue(&self, key: &str, claimed_at: Instant) {
        if let Some(ingress) = self.state.lock().ingress(key) {
            ingress.distrusted_at = ingress.distrusted_at.max(Some(claimed_at));
        }
    }

    pub fn note_full(&self) {
        self.state.lock().full_at = Some(Instant::now());
    }
}

/// Dropping it takes the tunnel off the list, unless a call has taken it.
pub(super) struct IdleRegistration<'a> {
    zone: &'a ZoneTunnels,
    key: &'a str,
    id: u64,
    /// An older tunnel was closed for this one.
    pub is_crowded: bool,
}

impl IdleRegistration<'_> {
    pub fn note_ping(&self) {
        let mut state = self.zone.state.lock();
        if let Some(ingress) = state.ingress(self.key) {
            let now = Instant::now();
            ingress.note_sign();
            if let Some(tunnel) = ingress.idle.iter_mut().find(|tunnel| tunnel.id == self.id) {
                tunnel.heard_at = now;
            }
        }
        state.serve_waiting();
    }
}

impl Drop for IdleRegistration<'_> {
    fn drop(&mut self) {
        if let Some(ingress) = self.zone.state.lock().ingress(self.key) {
            ingress.idle.retain(|tunnel| tunnel.id != self.id);
        }
    }
}
