//! When a sidecar dials which node. `ikada-dp` and the load generator both follow this policy.
//!
//! A slow attempt continues while later ones start, so the work of an overloaded node is not
//! wasted, and a silent node does not hide a good one. One backoff counts all dials.

use crate::backoff::Backoff;
use futures::{StreamExt, stream::FuturesUnordered};
use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Display,
    time::Duration,
};
use tokio::time::{Instant, sleep_until, timeout};

/// A sidecar pings after this much silence, and gives its node up after as much again.
pub const PING: Duration = Duration::from_secs(10);
/// The time for the handshakes and the first answer of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// The next address is dialled after this long if an attempt has not ended.
const HEAD_START: Duration = Duration::from_secs(1);
/// Each unfinished attempt delays the next one to its address by this long. Behind a load balancer,
/// that may reach another node.
const SAME_ADDRESS_DELAY: Duration = Duration::from_secs(8);
/// No address gets a second attempt while this many are unfinished.
const MAX_ATTEMPTS: usize = 3;
/// The longest pause that a node can ask for.
const MAX_POSTPONEMENT: Duration = Duration::from_secs(60);
/// The delay between two dials once every address has had one. It ends at 12 a minute or fewer.
const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(5)).with_jitter(1.05..=1.35);
/// The sidecars that lose a node together spread their first dials over this time.
const SPREAD: Duration = Duration::from_millis(500);
/// How long the search for a fit node continues after an unfit one has answered.
const FALLBACK_DELAY: Duration = Duration::from_secs(3);
/// The dials without a backoff after an unfit node has answered, because one address may lead to
/// several nodes.
const BALANCER_DIALS: usize = 4;
/// A search that has found nothing after this long is reported, even if no attempt has ended.
const REPORT_DELAY: Duration = Duration::from_secs(10);

/// The pause before a sidecar asks its node again whether it is fit. The answer saves a ping, and
/// the jitter spreads the sidecars that leave an unfit node.
pub fn poll_interval() -> Duration {
    PING.mul_f64(0.8 + 0.18 * fastrand::f64())
}

/// What a node answers.
pub enum Offer<C> {
    Fit(C),
    /// If no node is fit, the one with the highest revision is chosen.
    Unfit {
        connection: C,
        revision: u64,
    },
    /// The node has no room, and asks the sidecar to return after this long.
    Later(Duration),
}

/// Opens connections to the nodes of one control plane.
pub trait Dialer {
    type Address: Clone + PartialEq + Display;
    type Connection;

    /// All addresses in the order in which to dial them. Each `turn` starts with another one.
    fn resolve(
        &self,
        turn: usize,
    ) -> impl Future<Output = anyhow::Result<Vec<Self::Address>>> + Send;

    fn dial(
        &self,
        address: Self::Address,
    ) -> impl Future<Output = anyhow::Result<Offer<Self::Connection>>> + Send;

    /// Is told why no address works. The search continues.
    fn report(&self, reasons: String);
}

/// What one sidecar keeps from one search to the next.
#[derive(Default)]
pub struct Reconnect {
    turn: usize,
    /// The dials since a connection last served the sidecar.
    dials: usize,
    next_dial: Option<Instant>,
}

/// The best unfit node of a search.
struct Fallback<C> {
    connection: C,
    revision: u64,
}

async fn reach(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

async fn attempt<D: Dialer>(
    dialer: &D,
    address: D::Address,
) -> (D::Address, anyhow::Result<Offer<D::Connection>>) {
    let outcome = timeout(ATTEMPT_TIMEOUT, dialer.dial(address.clone())).await;
    let late = |_| Err(anyhow::anyhow!("no answer within {ATTEMPT_TIMEOUT:?}"));
    (address, outcome.unwrap_or_else(late))
}

impl Reconnect {
    /// Ends the backoff. A connection alone is no reason to, because its node may reject streams.
    pub fn reset(&mut self) {
        self.dials = 0;
        self.next_dial = Some(Instant::now() + SPREAD.mul_f64(fastrand::f64()));
    }

    /// Counts a dial. The first `quick_dials` have no backoff between them.
    fn count_dial(&mut self, quick_dials: usize) {
        self.dials = self.dials.saturating_add(1);
        let delay = match self.dials.checked_sub(quick_dials) {
            Some(index) => BACKOFF.nth_delay(index.try_into().unwrap_or(u32::MAX)),
            None => HEAD_START,
        };
        self.next_dial = Some(Instant::now() + delay);
    }

    /// Dials until it has a connection, to a fit node if one answers in time.
    pub async fn search<D: Dialer>(&mut self, dialer: &D) -> D::Connection {
        let turn = self.turn;
        self.turn = turn.wrapping_add(1);
        let mut addresses = Addresses::<D::Address>::new();
        let mut attempts = FuturesUnordered::new();
        let mut quick_dials = 1;
        let mut fallback = None::<Fallback<D::Connection>>;
        let mut fallback_at = None;
        let mut report_at = Some(Instant::now() + REPORT_DELAY);

        loop {
            let next_dial = self.next_dial.unwrap_or_else(Instant::now);
            let is_round_over = addresses.round.is_empty();
            let due = async move {
                sleep_until(next_dial).await;
                if is_round_over {
                    Some(dialer.resolve(turn).await)
                } else {
                    None
                }
            };

            tokio::select! {
                biased;
                Some((address, outcome)) = attempts.next() => {
                    addresses.end_attempt(&address);
                    let has_failed = matches!(outcome, Ok(Offer::Later(_)) | Err(_));
                    match outcome {
                        Ok(Offer::Fit(connection)) => return connection,
                        Ok(Offer::Unfit { connection, revision }) => {
                            if fallback.as_ref().is_none_or(|best| revision > best.revision) {
                                fallback = Some(Fallback { connection, revision });
                            }
                            fallback_at.get_or_insert(Instant::now() + FALLBACK_DELAY);
                            quick_dials = quick_dials.max(BALANCER_DIALS);
                        }
                        Ok(Offer::Later(pause)) => addresses.postpone(&address, pause),
                        Err(error) => {
                            addresses.errors.insert(address.to_string(), format!("{error:#}"));
                        }
                    }
                    if has_failed && (report_at.is_none() || addresses.have_all_failed()) {
                        dialer.report(addresses.reasons());
                    }
                    if self.dials < quick_dials {
                        self.next_dial = None;
                    }
                }
                () = reach(fallback_at) => {
                    if let Some(best) = fallback {
                        return best.connection;
                    }
                }
                () = reach(report_at) => {
                    report_at = None;
                    dialer.report(addresses.reasons());
                }
                resolved = due => {
                    match resolved {
                        Some(Ok(all)) => addresses.begin_round(all),
                        Some(Err(error)) => {
                            report_at = None;
                            dialer.report(format!("{error:#}"));
                            self.count_dial(quick_dials);
                            continue;
                        }
                        None => {}
                    }
                    quick_dials = quick_dials.max(addresses.all.len());
                    if let Some(address) = addresses.begin_attempt() {
                        attempts.push(attempt(dialer, address));
                        self.count_dial(quick_dials);
                    } else {
                        self.next_dial = Some(Instant::now() + HEAD_START);
                    }
                }
            }
        }
    }
}

/// The addresses of one search.
struct Addresses<A> {
    all: Vec<A>,
    /// Those that are left of the current round.
    round: VecDeque<A>,
    /// The unfinished attempts with their starts, oldest first.
    running: Vec<(A, Instant)>,
    /// Those that are not to be dialled before these times.
    postponed: Vec<(A, Instant)>,
    /// The last error of each address.
    errors: BTreeMap<String, String>,
}

impl<A: Clone + PartialEq + Display> Addresses<A> {
    fn new() -> Self {
        Addresses {
            all: Vec::new(),
            round: VecDeque::new(),
            running: Vec::new(),
            postponed: Vec::new(),
            errors: BTreeMap::new(),
        }
    }

    fn begin_round(&mut self, all: Vec<A>) {
        self.errors
            .retain(|name, _| all.iter().any(|address| address.to_string() == *name));
        self.round = all.iter().cloned().collect();
        self.all = all;
    }

    fn postpone(&mut self, address: &A, pause: Duration) {
        let pause = pause.min(MAX_POSTPONEMENT);
        let reason = format!(
            "the node has no room, and asks to be dialled again in {} s",
            pause.as_secs()
        );
        self.errors.insert(address.to_string(), reason);
        self.postponed
            .push((address.clone(), Instant::now() + pause));
    }

    /// Takes the next address of the round that is not postponed, and has no recent unfinished
    /// attempt.
    fn begin_attempt(&mut self) -> Option<A> {
        self.postponed.retain(|(_, due)| Instant::now() < *due);
        let may_repeat = self.running.len() < MAX_ATTEMPTS;
        // A single address may be a load balancer.
        let nodes_per_address = if self.all.len() == 1 {
            BALANCER_DIALS
        } else {
            1
        };

        while let Some(address) = self.round.pop_front() {
            let own = self.running.iter().filter(|(other, _)| *other == address);
            let is_due = own.zip(1_u32..).all(|((_, start), count)| {
                may_repeat && start.elapsed() >= SAME_ADDRESS_DELAY * count
            });
            let postponements = self.postponed.iter().filter(|(other, _)| *other == address);
            if is_due && postponements.count() < nodes_per_address {
                self.running.push((address.clone(), Instant::now()));
                return Some(address);
            }
        }
        None
    }

    fn end_attempt(&mut self, address: &A) {
        if let Some(index) = self.running.iter().rposition(|(other, _)| other == address) {
            self.running.remove(index);
        }
    }

    fn have_all_failed(&self) -> bool {
        self.all
            .iter()
            .all(|address| self.errors.contains_key(&address.to_string()))
    }

    fn reasons(&self) -> String {
        let reasons = self.all.iter().map(|address| {
            let error = self.errors.get(&address.to_string());
            format!(
                "{address}: {}",
                error.map_or("no answer yet", String::as_str)
            )
        });
        reasons.collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests;
