//! What is wrong with a member, by its own verdict, the leader's view, and the others' probes.

use crate::{
    MemberInfo, NodeRole,
    member_error::MemberError,
    proto::{NodeStatus, Verdict},
};
use ikada_api_types::cluster_status::{MemberProblem, MemberProblemKind as Kind};
use ikada_health::cluster::SILENT_LEASES;
use ikada_raft::MAX_PROMOTION_LAG;
use ikada_world::Fitness;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

impl From<Fitness> for Verdict {
    fn from(fitness: Fitness) -> Verdict {
        Verdict {
            stale: fitness.stale,
            overdue_sync: fitness.overdue_sync,
            doubtful_clock: fitness.doubtful_clock,
        }
    }
}

impl NodeStatus {
    pub(crate) fn fitness(&self) -> Fitness {
        let verdict = self.verdict.clone().unwrap_or_default();
        Fitness {
            stale: verdict.stale,
            overdue_sync: verdict.overdue_sync,
            doubtful_clock: verdict.doubtful_clock,
        }
    }
}

/// What the members have reported.
pub(crate) struct MemberReports<'a> {
    /// The leader, if it has a quorum.
    pub leader: Option<u64>,
    pub lease: Duration,
    pub voters: BTreeSet<u64>,
    pub statuses: BTreeMap<u64, &'a NodeStatus>,
}

fn problem(kind: Kind, message: impl Into<String>) -> MemberProblem {
    MemberProblem {
        kind,
        peer: None,
        message: message.into(),
    }
}

impl MemberReports<'_> {
    /// `error` is that of a member that is not reachable.
    pub(crate) fn problems(
        &self,
        member: &MemberInfo,
        error: Option<&MemberError>,
    ) -> Vec<MemberProblem> {
        let mut all = Vec::new();
        match error {
            None => {
                all.extend(self.of_verdict(member));
                all.extend(self.of_position(member));
            }
            Some(error) if error.may_be_rejected_certificate() => {
                let message = "it runs, but a certificate between the nodes is not accepted";
                return vec![problem(Kind::Rejected, message)];
            }
            // It runs, so the fault is on the way to it.
            Some(_) if self.is_in_contact(member) => {}
            Some(_) => return all,
        }

        all.extend(self.of_probes(member));
        all
    }

    fn is_in_contact(&self, member: &MemberInfo) -> bool {
        let limit = self.lease.saturating_mul(SILENT_LEASES);
        self.leader == Some(member.id)
            || member
                .last_contact_ms
                .is_some_and(|ms| Duration::from_millis(ms) <= limit)
    }

    fn of_verdict(&self, member: &MemberInfo) -> Vec<MemberProblem> {
        let Some(status) = self.statuses.get(&member.id) else {
            let message = "it follows Raft, but has not reported whether it is fit";
            return vec![problem(Kind::Unknown, message)];
        };

        let fitness = status.fitness();
        let mut causes = Vec::new();
        causes.extend(fitness.overdue_sync.map(|why| (Kind::OverdueSync, why)));
        causes.extend(fitness.doubtful_clock.map(|why| (Kind::DoubtfulClock, why)));
        // Those causes make reads fail too, and so does the lack of a leader.
        if causes.is_empty() && self.leader.is_some() {
            causes.extend(fitness.stale.map(|why| (Kind::Stale, why)));
        }
        causes
            .into_iter()
            .map(|(kind, why)| problem(kind, format!("it is unfit: {why}")))
            .collect()
    }

    fn of_position(&self, member: &MemberInfo) -> Option<MemberProblem> {
        let leader = self.leader.filter(|leader| *leader != member.id)?;
        if !self.statuses.contains_key(&leader) {
            let message = "its position is unknown, because the leader has not reported it";
            return Some(problem(Kind::Unknown, message));
        }

        let message = match member.lag.zip(member.last_contact_ms) {
            _ if member.role == NodeRole::Leader => {
                format!("it still acts as the leader, although node {leader} leads")
            }
            None => "the leader does not know which entries it has".to_owned(),
            Some((lag, _)) if lag > MAX_PROMOTION_LAG => {
                format!("it is {lag} entries behind the leader")
            }
            Some((_, ms)) if !self.is_in_contact(member) => {
                format!("it has not answered the leader in time for {} s", ms / 1000)
            }
            Some(_) => return None,
        };
        Some(problem(Kind::Behind, message))
    }

    fn of_probes(&self, member: &MemberInfo) -> Vec<MemberProblem> {
        let mut all = Vec::new();
        // A learner may be far away, and no election needs its links.
        for (peer, status) in self
            .statuses
            .iter()
            .filter(|(id, _)| self.voters.contains(*id))
        {
            if member.voter
                && let Some(link) = status
                    .broken_links
                    .iter()
                    .find(|link| link.node == member.id)
            {
                all.push(MemberProblem {
                    kind: Kind::BrokenLink,
                    peer: Some(*peer),
                    message: format!("calls from node {peer} fail or are late: {}", link.error),
                });
            }
            // At an overloaded node, a probe waits behind the proxies.
            if member.overload.is_none()
                && let Some(port) = status
                    .closed_ports
                    .iter()
                    .find(|port| port.node == member.id)
            {
                all.push(MemberProblem {
                    kind: Kind::ClosedPort,
                    peer: Some(*peer),
                    message: format!(
                        "its port for proxies or zones no longer accepts connections from node \
                         {peer}: {}",
                        port.error
                    ),
                });
            }
        }
        all
    }
}
