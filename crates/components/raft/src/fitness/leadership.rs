//! Keeps the leadership on a voter that can serve.
//!
//! A leader that has a quorum hands over only to a voter that is strictly better, so a lasting
//! fault moves the leadership once. If a transfer fails, or a hung disk blocks openraft's task, the
//! leader sends no more heartbeats, and the others elect.
//!
//! Voters rank by whether they can lead, then by their working links to voters, then by fitness.
//! In an election, a voter that knows a better one waits for one failover. It does campaign then,
//! because it may be the only one that has every entry. A learner that cannot lead is not promoted.

use super::{LONGEST_INTERVAL, SingleTask};
use crate::{peer::proto::NodeReport, store::RaftStore};
use ikada_world::Replicator;
use openraft::async_runtime::watch::WatchReceiver;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// Another voter must be better for this long. Nodes learn of the same event some seconds apart.
const CONFIRMATION: Duration = Duration::from_secs(6);
/// The least time between two attempts of one node to hand over.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What a node knows of itself and the other voters.
struct VoterComparison {
    me: u64,
    own: NodeReport,
    disk_hangs: bool,
    /// A quorum has recently acknowledged this node, or it has heard a leader.
    has_contact: bool,
    quorum: usize,
    others: BTreeMap<u64, NodeReport>,
}

impl VoterComparison {
    fn rank(report: &NodeReport) -> (bool, usize, bool) {
        (report.can_lead, report.linked_voters.len(), report.fit)
    }

    fn can_be_elected(&self, report: &NodeReport) -> bool {
        // A vote must be synced.
        let votes = report
            .linked_voters
            .iter()
            .filter(|node| **node != self.me || !self.disk_hangs);
        report.can_lead && votes.count() + 1 >= self.quorum
    }

    /// The best voters, if they would lead better than this node.
    fn successors(&self) -> BTreeSet<u64> {
        let mut by_rank: BTreeMap<_, BTreeSet<u64>> = BTreeMap::new();
        for (&node, report) in &self.others {
            if self.can_be_elected(report) {
                by_rank.entry(Self::rank(report)).or_default().insert(node);
            }
        }
        if let Some((rank, best)) = by_rank.pop_last()
            && rank > Self::rank(&self.own)
        {
            return best;
        }

        // A voter that hears a leader votes for nobody else, so one without a quorum must go.
        let lacks_links = self.own.linked_voters.len() + 1 < self.quorum;
        if lacks_links && !self.has_contact {
            return self.others.keys().copied().collect();
        }
        BTreeSet::new()
    }
}

pub(super) struct LeadershipCheck {
    failover: Duration,
    /// For how long another voter has been better.
    outranked: Duration,
    leaderless: Duration,
    attempted: Option<Instant>,
    transfer: SingleTask,
}

impl LeadershipCheck {
    pub(super) fn new(failover: Duration) -> Self {
        LeadershipCheck {
            failover,
            outranked: Duration::ZERO,
            leaderless: Duration::ZERO,
            attempted: None,
            transfer: SingleTask::default(),
        }
    }

    pub(super) fn run(&mut self, store: &Arc<RaftStore>, elapsed: Duration) {
        let contact = store.contact();
        let voters = store.voters();
        let mut others = store.peers.reports.current();
        // A follower would campaign only when its leader has gone.
        others.retain(|node, _| voters.contains(node) && Some(*node) != contact.leader);
        let comparison = VoterComparison {
            me: store.identity.node,
            own: store.own_report(),
            disk_hangs: store.health.disk.alarm().is_some(),
            has_contact: contact.is_recent(),
            quorum: voters.len() / 2 + 1,
            others,
        };
        let successors = comparison.successors();

        // A stall of this process makes its own links look broken.
        let has_stalled = elapsed > LONGEST_INTERVAL && comparison.own.can_lead;
        self.outranked = if successors.is_empty() || has_stalled {
            Duration::ZERO
        } else {
            self.outranked + elapsed.min(LONGEST_INTERVAL)
        };
        let disk_has_failed = comparison.disk_hangs || store.full_disk().is_some();
        let should_yield =
            self.outranked >= CONFIRMATION || (disk_has_failed && !successors.is_empty());

        // The others get one failover's lead and no more, because only this node may have the log
        // that can win.
        self.leaderless = if contact.is_recent() {
            Duration::ZERO
        } else {
            self.leaderless + elapsed
        };
        let may_campaign = !should_yield || self.leaderless > self.failover;
        if store.raft.runtime_config().is_elect_enabled() != may_campaign {
            tracing::debug!(may_campaign, "changed whether this node campaigns");
            store.raft.runtime_config().elect(may_campaign);
        }

        if store.is_deposed() {
            store.leads.send_if_modified(std::mem::take);
        }
        if should_yield && store.leads() {
            self.hand_over(store.clone(), successors);
        }
    }

    fn hand_over(&mut self, store: Arc<RaftStore>, successors: BTreeSet<u64>) {
        if self
            .attempted
            .is_some_and(|at| at.elapsed() < RETRY_INTERVAL)
        {
            return;
        }
        self.attempted = Some(Instant::now());

        let reason = store.verdict().reason().map(str::to_owned);
        let reason = reason.or_else(|| store.status().alarms.into_iter().next());
        let reason = reason
            .as_deref()
            .unwrap_or("another voter has working links to more voters");
        tracing::warn!(reason, ?successors, "this node gives up the leadership");
        self.transfer.spawn_if_idle(async move {
            let metrics = store.metrics_now();
            match timeout(store.deadline, store.hand_over(&metrics, &successors)).await {
                Ok(Ok(leader)) => tracing::info!(leader, "the leadership was transferred"),
                Ok(Err(error)) => tracing::warn!(%error, "the leadership transfer failed"),
                Err(_) => tracing::debug!("the outcome of the leadership transfer is unknown"),
            }
        });
    }
}

impl RaftStore {
    /// Whether openraft still shows this node as the leader, although a later one has committed an
    /// entry. That lasts while this node cannot be called, or cannot sync the new term.
    pub(crate) fn is_deposed(&self) -> bool {
        let reports = self.peers.reports.current();
        let mut committed = reports.values().filter_map(|report| report.committed);
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader() && committed.any(|at| at.term > metrics.current_term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(can_lead: bool, linked_voters: &[u64]) -> NodeReport {
        NodeReport {
            fit: can_lead,
            can_lead,
            linked_voters: linked_voters.to_vec(),
            ..NodeReport::default()
        }
    }

    /// The successors of node 1 of three, whose disk hangs if it cannot lead.
    fn successors(own: NodeReport, others: Vec<NodeReport>) -> Vec<u64> {
        let comparison = VoterComparison {
            me: 1,
            disk_hangs: !own.can_lead,
            has_contact: true,
            own,
            quorum: 2,
            others: (2..).zip(others).collect(),
        };
        comparison.successors().into_iter().collect()
    }

    #[test]
    fn a_leader_stays_if_no_voter_is_better() {
        let all_unfit = vec![report(false, &[1, 3]), report(false, &[1, 2])];
        assert!(successors(report(false, &[2, 3]), all_unfit).is_empty());
        assert!(successors(report(true, &[2]), vec![report(true, &[1])]).is_empty());
    }

    #[test]
    fn a_leader_stays_if_its_successor_would_need_the_vote_of_a_hung_disk() {
        assert!(successors(report(false, &[2]), vec![report(true, &[1])]).is_empty());
    }

    #[test]
    fn a_leader_that_commits_stays_although_no_voter_can_call_it() {
        assert!(successors(report(true, &[]), vec![report(true, &[])]).is_empty());
    }

    #[test]
    fn a_leader_without_a_quorum_hands_over_to_a_voter_that_cannot_lead() {
        let of_five = |others| VoterComparison {
            me: 1,
            own: report(true, &[2]),
            disk_hangs: false,
            has_contact: false,
            quorum: 3,
            others,
        };
        let reached = BTreeMap::from([(2, report(false, &[1, 3, 4]))]);

        assert_eq!(of_five(reached).successors(), BTreeSet::from([2]));
        assert!(of_five(BTreeMap::new()).successors().is_empty());
    }
}
