//! Spreads the proxies evenly over the nodes that are ready, learners included.
//!
//! A proxy stays with its node for as long as that runs, so the node that was restarted last has
//! none. Each node therefore asks the others for their numbers, and closes the connections of a few
//! proxies while it has more than its share. Nothing is written to the store.
//! No node does so while proxies wait at any node, because the released ones would join them.
//! An unfit node has no share, and releases its proxies without asking.

use super::{Agreement, Readiness};
use crate::listen::ConnectionLimiter;
use async_trait::async_trait;
use ikada_cluster::{ClusterNode, Relay};
use ikada_proxies::{OtherNodes, Proxies};
use ikada_raft::RaftStore;
use ikada_world::Replicator;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, io::ErrorKind, sync::Arc, time::Duration};
use tokio::{
    net::TcpStream,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// What a node asks the others. It is no valid protobuf, so the other users of the relay ignore it.
const QUESTION: &[u8] = b"\0proxies";
/// Only a node that is stale answers this.
const STALE_QUESTION: &[u8] = b"\0stale";
/// How often a stale node looks whether the others can have a quorum.
const QUORUM_INTERVAL: Duration = Duration::from_secs(10);
/// How long a member may take to answer.
const ANSWER: Duration = Duration::from_secs(2);
/// A node with fewer proxies keeps them, and asks nobody.
const FEW: usize = 4;
/// The same processes must answer in this many rounds before a proxy is released. This lets the
/// next step of a rolling restart go first.
const STABLE_ROUNDS: u32 = 3;
/// The most proxies that are released in one round.
const MOST: usize = 500;
/// Whether releasing helps is judged after this many rounds.
const TRIAL_ROUNDS: u32 = 4;
/// The longest backoff, in rounds.
const MAX_BACKOFF: u32 = 360;
/// The time between two releases of an unfit node.
const EVACUATION_STEP: Duration = Duration::from_secs(1);

/// The answer of a node that is ready.
#[derive(Serialize, Deserialize)]
struct Share {
    instance: String,
    proxies: usize,
}

fn total(own: usize, others: &[usize]) -> usize {
    others.iter().fold(own, |sum, n| sum.saturating_add(*n))
}

fn mean(own: usize, others: &[usize]) -> usize {
    total(own, others).div_ceil(others.len() + 1)
}

/// How many proxies a node releases in one round: at most a tenth, and none while it is within 2 %
/// of the mean.
fn surplus(own: usize, others: &[usize]) -> usize {
    let mean = mean(own, others);
    let above = own.saturating_sub(mean);
    if own < FEW || above < (mean / 50).max(2) {
        0
    } else {
        above.min((own / 10).clamp(2, MOST))
    }
}

/// How many proxies the other nodes lack to reach the mean.
fn deficit(own: usize, others: &[usize]) -> usize {
    let mean = mean(own, others);
    others
        .iter()
        .fold(0, |sum, n| sum.saturating_add(mean.saturating_sub(*n)))
}

/// Decides in which rounds proxies may be released.
#[derive(Default)]
struct Pace {
    processes: BTreeSet<String>,
    /// Rounds that are still to be skipped.
    wait: u32,
    backoff: u32,
    /// The deficit at the start of the current trial, and the rounds since.
    trial: Option<(usize, u32)>,
    /// How many proxies all nodes have once half of those of the last round are back, and the
    /// rounds in which they had fewer.
    awaited: Option<(usize, u32)>,
}

impl Pace {
    /// Takes note of the processes that answered, and returns whether they have changed.
    fn observe(&mut self, processes: BTreeSet<String>) -> bool {
        let changed = processes != self.processes;
        if changed {
            *self = Pace {
                processes,
                wait: STABLE_ROUNDS,
                ..Pace::default()
            };
        }
        changed
    }

    /// Skips a round in which proxies wait. What the nodes gain meanwhile says nothing about
    /// whether releasing helps.
    fn skip_round(&mut self) {
        self.trial = None;
    }

    /// How many proxies to release in this round. It backs off when the emptier nodes gain nothing,
    /// because the proxies cannot reach them. It stops while released proxies reach no node at all,
    /// because their Dataplanes are then deleted.
    fn round(&mut self, own: usize, others: &[usize]) -> usize {
        let total = total(own, others);
        if let Some((least, rounds)) = self.awaited.take().filter(|(least, _)| total < *least) {
            if rounds == TRIAL_ROUNDS {
                tracing::warn!(
                    connected = own,
                    ?others,
                    "released proxies have not reconnected to any node; rebalancing stops until \
                     they do"
                );
            }
            self.awaited = Some((least, rounds.saturating_add(1)));
            return 0;
        }
        if self.wait > 0 {
            self.wait -= 1;
            return 0;
        }
        let wanted = surplus(own, others);
        let deficit = deficit(own, others);
        self.trial = match self.trial {
            _ if wanted == 0 => None,
            None => Some((deficit, 1)),
            Some((before, rounds)) if rounds < TRIAL_ROUNDS => Some((before, rounds + 1)),
            Some((before, _)) if deficit < before - before / 100 => {
                self.backoff = 0;
                Some((deficit, 1))
            }
            Some(_) => {
                self.backoff = (self.backoff * 4).clamp(TRIAL_ROUNDS, MAX_BACKOFF);
                self.wait = self.backoff;
                tracing::warn!(
                    connected = own,
                    ?others,
                    "released proxies do not arrive at the nodes that have fewer; check that they \
                     know every node"
                );
                None
            }
        };
        if self.trial.is_none() {
            return 0;
        }
        self.awaited = Some((total - wanted / 2, 0));
        wanted
    }
}

/// How many of these addresses or URLs refuse a TCP connection.
async fn count_refusals(addresses: Vec<String>) -> usize {
    let mut dials = JoinSet::new();
    for address in addresses {
        let address = address.trim_start_matches("https://").to_owned();
        dials.spawn(async move {
            let outcome = timeout(ANSWER, TcpStream::connect(address)).await;
            matches!(outcome, Ok(Err(e)) if e.kind() == ErrorKind::ConnectionRefused)
        });
    }
    dials.join_all().await.into_iter().map(usize::from).sum()
}

/// One node's part in the rebalancing.
pub struct Rebalancer {
    pub cluster: Arc<ClusterNode>,
    pub store: Arc<RaftStore>,
    pub agreement: Arc<Agreement>,
    pub proxies: Arc<Proxies>,
    /// The connections of the DP server.
    pub connections: Arc<ConnectionLimiter>,
    pub readiness: watch::Receiver<Readiness>,
}

impl Rebalancer {
    fn is_ready(&self) -> bool {
        self.readiness.borrow().waits_for.is_none()
    }

    /// The shares of the other nodes. One that gives none is left out of the mean.
    async fn others(&self) -> Vec<Share> {
        if self.proxies.count() < FEW || !self.is_ready() {
            return Vec::new();
        }
        let answers = self.cluster.ask_each(QUESTION, ANSWER).await;
        answers
            .values()
            .filter_map(|answer| serde_json::from_slice(&answer.content).ok())
            .collect()
    }

    /// Runs until it is dropped. With an interval of zero a fit node releases no proxy.
    pub async fn run(self: Arc<Self>, interval: Duration) {
        self.cluster
            .answer_with(Arc::<Rebalancer>::downgrade(&self));
        tokio::join!(self.evacuate(), self.spread(interval));
    }

    /// Returns false if too many other members are stale or stopped. A silent one may be fit, and
    /// so may one that refuses only its peers.
    async fn may_others_have_quorum(&self) -> bool {
        let status = self.store.status();
        let quorum = status.members.iter().filter(|m| m.voter).count() / 2 + 1;
        let others = status.members.iter().filter(|m| m.member.id != status.node);
        let addresses: Vec<String> = others.map(|m| m.member.address.clone()).collect();
        let count = addresses.len();

        let (stale, refusing_peers, refusing_proxies) = tokio::join!(
            self.cluster.ask_each(STALE_QUESTION, ANSWER),
            count_refusals(addresses),
            count_refusals(self.agreement.client_urls()),
        );
        let stale = stale
            .values()
            .filter(|answer| answer.content == STALE_QUESTION)
            .count();
        count >= quorum + stale + refusing_peers.min(refusing_proxies)
    }

    async fn evacuate(&self) {
        let mut others = OtherNodes::MayBeFit;
        let mut looked = None::<Instant>;
        loop {
            if self.store.status().members.len() == 1 {
                others = OtherNodes::Absent;
            } else if self.store.fitness().stale.is_none() {
                looked = None;
                others = if self.store.has_fit_peer() {
                    OtherNodes::MayBeFit
                } else {
                    OtherNodes::Unfit
                };
            } else if looked.is_none_or(|at| at.elapsed() >= QUORUM_INTERVAL) {
                // At the first look, a peer's last report can be from before the fault.
                let has_fit_peer = looked.is_some() && self.store.has_fit_peer();
                looked = Some(Instant::now());
                others = if has_fit_peer || self.may_others_have_quorum().await {
                    OtherNodes::MayBeFit
                } else {
                    OtherNodes::Unfit
                };
            }

            for client in self.proxies.evacuate(others) {
                tracing::debug!(%client, "closing a connection so that its proxy finds a fit node");
                self.connections.close(client);
            }
            crate::ticks::next(EVACUATION_STEP).await;
        }
    }

    async fn spread(&self, interval: Duration) {
        if interval.is_zero() {
            return;
        }
        let mut pace = Pace::default();
        loop {
            if self.store.has_waiting_proxies() {
                pace.skip_round();
                sleep(interval).await;
                continue;
            }

            let others = self.others().await;
            if pace.observe(others.iter().map(|share| share.instance.clone()).collect()) {
                self.proxies.forget_releases();
            }
            let own = self.proxies.count();
            let others = others.iter().map(|share| share.proxies).collect::<Vec<_>>();
            let wanted = pace.round(own, &others);
            if wanted == 0 {
                sleep(interval).await;
                continue;
            }
            let released = self.proxies.release(wanted);
            if !released.is_empty() {
                tracing::info!(
                    proxies = released.len(),
                    connected = own,
                    ?others,
                    "this node has more than its share of proxies, and releases some"
                );
            }
            // They leave one by one in the first half of the round, and have the second half to
            // arrive.
            let pause = interval.div_f64(2.0 * released.len().max(1) as f64);
            for client in released {
                if self.store.has_waiting_proxies() {
                    pace.skip_round();
                    break;
                }
                self.connections.close(client);
                sleep(pause).await;
            }
            sleep(interval / 2).await;
            self.proxies.end_release();
        }
    }
}

#[async_trait]
impl Relay for Rebalancer {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        if question == STALE_QUESTION {
            return self.store.fitness().stale.map(|_| STALE_QUESTION.to_vec());
        }
        if question != QUESTION || !self.is_ready() || self.proxies.is_full() {
            return None;
        }
        serde_json::to_vec(&Share {
            instance: self.agreement.instance().to_owned(),
            proxies: self.proxies.count(),
        })
        .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs rounds in which a released proxy goes to the next of the first `known` nodes, as with
    /// `ikada-dp`. Returns the moves of each round.
    fn simulate(nodes: &mut [usize], known: usize, rounds: usize) -> Vec<usize> {
        let mut paces: Vec<Pace> = nodes.iter().map(|_| Pace::default()).collect();
        let round = |_| {
            let before = nodes.to_vec();
            let mut moves = 0;
            for (n, pace) in paces.iter_mut().enumerate() {
                let released = pace.round(before[n], &[&before[..n], &before[n + 1..]].concat());
                assert!(released <= (before[n] / 10).clamp(2, MOST));
                nodes[n] -= released;
                nodes[(n + 1) % known] += released;
                moves += released;
            }
            moves
        };
        (0..rounds).map(round).collect()
    }

    #[test]
    fn proxies_spread_and_then_stay() {
        for (mut nodes, most_rounds) in [
            (vec![6, 0, 0], 3),
            (vec![200, 100, 0], 30),
            (vec![0, 0, 0, 0, 5000], 80),
            (vec![33_000, 66_000, 0], 150),
        ] {
            let known = nodes.len();
            let mean = nodes.iter().sum::<usize>() / nodes.len();
            let moves = simulate(&mut nodes, known, 1000);
            assert!(
                moves[most_rounds..].iter().all(|n| *n == 0),
                "{nodes:?} after {moves:?}"
            );
            assert!(
                nodes.iter().all(|n| n.abs_diff(mean) <= mean / 10),
                "{nodes:?}"
            );
        }
    }

    #[test]
    fn proxies_that_cannot_reach_a_node_are_rarely_moved() {
        for (mut nodes, known) in [(vec![900, 0, 0], 1), (vec![450, 450, 0], 2)] {
            let moves = simulate(&mut nodes, known, 4000);
            assert!(
                moves[1000..].iter().filter(|n| **n > 0).count() <= 40,
                "{moves:?}"
            );
        }
    }

    #[test]
    fn no_more_proxies_are_released_until_the_last_ones_have_reconnected() {
        let mut pace = Pace::default();
        let mut own = 900;
        for _ in 0..1000 {
            own -= pace.round(own, &[0, 0]);
        }
        assert_eq!(own, 810);
        assert_eq!(pace.round(own, &[40, 0]), 0);
        assert_eq!(pace.round(own, &[40, 40]), 81);
    }

    #[test]
    fn rounds_that_waiting_proxies_interrupt_cause_no_backoff() {
        let mut pace = Pace::default();

        for _ in 0..3 * TRIAL_ROUNDS {
            assert_eq!(pace.round(900, &[0, 0]), 90);
            pace.skip_round();
        }
    }

    #[test]
    fn a_node_keeps_its_proxies_when_it_is_alone_or_near_the_mean_or_has_few() {
        assert_eq!(surplus(10_000, &[]), 0);
        assert_eq!(surplus(1015, &[1000, 985]), 0);
        assert_eq!(surplus(3, &[0, 0]), 0);
        assert_eq!(surplus(100, &[usize::MAX, usize::MAX]), 0);
    }

    #[test]
    fn a_restart_of_another_node_delays_the_next_round() {
        let mut pace = Pace::default();
        let mut round = |other: &str| {
            pace.observe(BTreeSet::from([other.to_owned()]));
            pace.round(100, &[0])
        };
        assert_eq!(
            ["a", "a", "a", "a", "b", "b", "b", "b"].map(&mut round),
            [0, 0, 0, 10, 0, 0, 0, 10]
        );
    }
}
