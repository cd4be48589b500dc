//! Every member pings every other each second, and learns its clock, verdict and links.
//!
//! A voter that returns from a snapshot of its disk has forgotten entries that it acknowledged. So
//! a node votes only once it has tried to ask every voter what is committed, and never for a
//! candidate that lacks such an entry, itself included. It may still vote twice in one term, and
//! one that resumes with its memory can vote before its next ping.

use super::{SingleTask, clock::ClockReading};
use crate::{
    machine::RaftNode,
    membership::MAX_PROMOTION_LAG,
    peer::{
        client::Peers,
        convert,
        proto::{self, NodeReport},
    },
    store::RaftStore,
    timings::Recorder,
};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_model::Timestamp;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// This also bounds the error of a reading of a peer's clock.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// For how long a ping proves a link, and its report is current.
const REPORT_EXPIRY: Duration = Duration::from_secs(8);
/// Far more than a cluster has voters.
const MAX_LINKS: usize = 64;

fn is_recent(at: Option<Instant>) -> bool {
    at.is_some_and(|at| at.elapsed() < REPORT_EXPIRY)
}

#[derive(Default)]
struct PeerState {
    /// When this node's first ping succeeded or failed.
    first_attempt: Option<Instant>,
    /// The middle of the latest round trip.
    responded: Option<Instant>,
    /// When the peer last pinged this node.
    called: Option<Instant>,
    report: Option<NodeReport>,
}

impl PeerState {
    fn is_linked(&self) -> bool {
        is_recent(self.responded) && is_recent(self.called)
    }

    /// A reading never expires, or a node would trust its wrong clock once it is cut off.
    fn clock(&self) -> Option<ClockReading> {
        Some(ClockReading {
            wall: Timestamp(self.report.as_ref()?.clock),
            at: self.responded?,
        })
    }
}

/// Why a node neither grants a vote nor asks for one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VoteWithheld {
    #[error("node {node} has not been asked yet what is committed")]
    NotAsked { node: u64 },
    #[error("the candidate lacks entry {index}, which node {node} knows to be committed")]
    LacksCommitted { node: u64, index: u64 },
}

/// What this node knows of each other member.
#[derive(Default)]
pub(crate) struct PeerReports {
    members: Mutex<BTreeMap<u64, PeerState>>,
    /// The voters at this node's start, until the first ping of each has succeeded or failed.
    not_asked: Mutex<BTreeSet<u64>>,
}

impl PeerReports {
    pub(crate) fn note_call(&self, node: u64) {
        if let Some(peer) = self.members.lock().get_mut(&node) {
            peer.called = Some(Instant::now());
        }
    }

    pub(super) fn clocks_of(&self, is_wanted: impl Fn(u64) -> bool) -> Vec<ClockReading> {
        let members = self.members.lock();
        members
            .iter()
            .filter(|(node, _)| is_wanted(**node))
            .filter_map(|(_, peer)| peer.clock())
            .collect()
    }

    /// The reports of the members that have responded recently.
    pub(super) fn current(&self) -> BTreeMap<u64, NodeReport> {
        let members = self.members.lock();
        let current = members.iter().filter(|(_, peer)| is_recent(peer.responded));
        current
            .filter_map(|(node, peer)| Some((*node, peer.report.clone()?)))
            .collect()
    }

    /// The report of a member, if it has responded recently.
    pub(super) fn current_of(&self, node: u64) -> Option<NodeReport> {
        let members = self.members.lock();
        let peer = members.get(&node).filter(|peer| is_recent(peer.responded));
        peer?.report.clone()
    }

    /// Checks a candidate's log against what the members have reported as committed.
    ///
    /// Raft alone never elects a candidate that fails this, unless a voter has lost entries that it
    /// had acknowledged, as one does that returns from a snapshot of its disk.
    pub(crate) fn check_candidate(&self, last: Option<proto::LogId>) -> Result<(), VoteWithheld> {
        if let Some(&node) = self.not_asked.lock().first() {
            return Err(VoteWithheld::NotAsked { node });
        }

        let last = last.map(|at| (at.term, at.index));
        for (&node, peer) in self.members.lock().iter() {
            if let Some(committed) = peer.report.as_ref().and_then(|report| report.committed)
                && last < Some((committed.term, committed.index))
            {
                return Err(VoteWithheld::LacksCommitted {
                    node,
                    index: committed.index,
                });
            }
        }
        Ok(())
    }
}

async fn ping(peers: &Arc<Peers>, timings: &Recorder, node: u64) {
    let outcome = timeout(PING_TIMEOUT, peers.ping(node, PING_TIMEOUT)).await;
    let now = Instant::now();

    let mut members = peers.reports.members.lock();
    peers.reports.not_asked.lock().remove(&node);
    let peer = members.entry(node).or_default();
    peer.first_attempt.get_or_insert(now);
    // After a stall of this process, a response can be older than its timeout.
    if let Ok(Ok((round_trip, mut report))) = outcome
        && round_trip <= PING_TIMEOUT
    {
        if let Some(report) = &mut report {
            report.linked_voters.truncate(MAX_LINKS);
        }
        timings.round_trip(node, round_trip);
        peer.responded = Some(now - round_trip / 2);
        peer.report = report;
    }
}

/// Pings all members until Raft ends. One that does not respond delays no other.
pub(super) async fn ping_members(raft: RaftNode, peers: Arc<Peers>, timings: Arc<Recorder>) {
    let me = peers.me().node;
    let mut server = raft.server_metrics();
    let mut tasks: BTreeMap<u64, SingleTask> = BTreeMap::new();
    *peers.reports.not_asked.lock() = raft.voter_ids().collect();
    loop {
        let membership = server.borrow_and_update().membership_config.clone();
        let mut others: BTreeSet<u64> = membership.nodes().map(|(node, _)| *node).collect();
        others.remove(&me);
        tasks.retain(|node, _| others.contains(node));
        peers
            .reports
            .members
            .lock()
            .retain(|node, _| others.contains(node));
        peers
            .reports
            .not_asked
            .lock()
            .retain(|node| others.contains(node));

        for (&node, record) in membership.nodes().filter(|(node, _)| **node != me) {
            if peers.address(node).is_none() {
                peers.set_address(node, &record.address);
            }
            let peers = peers.clone();
            let timings = timings.clone();
            tasks.entry(node).or_default().spawn_if_idle(async move {
                ping(&peers, &timings, node).await;
            });
        }

        if !others.is_empty() {
            tokio::time::sleep(PING_INTERVAL).await;
        } else if server.changed().await.is_err() {
            return;
        }
    }
}

impl RaftStore {
    pub(crate) fn own_report(&self) -> NodeReport {
        let (clock, doubt) = self.check_clock();
        let is_stale = self.health.freshness.lock().is_stale();
        let is_outvoted = doubt.is_some_and(|doubt| doubt.makes_unfit());
        let is_impaired = is_outvoted || self.health.disk.alarm().is_some();
        let is_unwritable = self.full_disk().is_some() || self.standstill.own_refusal().is_some();
        let linked_voters = self.voters_where(PeerState::is_linked);
        let waiting = *self.health.waiting_proxies.lock();

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.local_committed.as_ref().map(convert::to_log_id);
        let applied = metrics.last_applied.map_or(0, |at| at.index);
        let unapplied = committed.map_or(0, |at| at.index.saturating_sub(applied));
        let cannot_apply = is_stale && unapplied > MAX_PROMOTION_LAG;
        NodeReport {
            clock: clock.0,
            fit: !is_stale && !is_impaired,
            can_lead: !is_impaired && !is_unwritable && !cannot_apply,
            linked_voters,
            committed,
            has_waiting_proxies: waiting.has_any,
            overload: waiting.overload.map(Into::into),
        }
    }

    fn voters_where(&self, condition: impl Fn(&PeerState) -> bool) -> Vec<u64> {
        let voters = self.voters().into_iter();
        let members = self.peers.reports.members.lock();
        voters
            .filter(|node| members.get(node).is_some_and(&condition))
            .collect()
    }

    /// Waits until the voters have decided on the clock or all were asked, so that a node which has
    /// started with a wrong clock knows it before it serves.
    pub(crate) async fn compare_clock_once(&self) {
        let mut pings = FuturesUnordered::new();
        for node in self.voters() {
            if node != self.identity.node {
                pings.push(ping(&self.peers, &self.timings, node));
            }
        }

        let is_undecided = || {
            let known = self.voters_where(|peer| peer.responded.is_some());
            known.is_empty() || self.clock_alarm().is_some()
        };
        while is_undecided() && pings.next().await.is_some() {}
    }

    /// The other voters with which pings have recently failed in either direction.
    pub fn unlinked_voters(&self) -> Vec<u64> {
        self.voters_where(|peer| !peer.is_linked() && !is_recent(peer.first_attempt))
    }

    /// Whether another member has recently reported that it is fit.
    pub fn has_fit_peer(&self) -> bool {
        let current = self.peers.reports.current();
        current.values().any(|report| report.fit)
    }

    /// Whether a member has recently reported a fault of its disk, its clock or its state.
    pub fn is_impaired(&self, node: u64) -> bool {
        let report = self.peers.reports.current_of(node);
        report.is_some_and(|report| !report.can_lead)
    }
}
