//! On the leader: gives learners their votes, and hands over when the disk is full.

use crate::{
    admin::{caught_up, voters},
    collect_status::{Answer, ask_all},
    context::{MAX_VOTERS, NodeContext},
    limit::LogLimit,
    records,
};
use ikada_model::Timestamp;
use ikada_raft::{RaftStatus, Role};
use ikada_world::Replicator;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Consecutive looks at which a learner must have been up to date.
const STABLE: u32 = 4;
/// The autopilot checks the members every two heartbeats, within these bounds.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Time between two tries to hand over because of a full disk.
const HAND_OVER_AGAIN: Duration = Duration::from_secs(10);

/// Who votes next: as many of the learners that are ready as leave an odd number of voters, the
/// longest members first.
pub(crate) fn next_voters(voters: &BTreeSet<u64>, ready: &[u64]) -> Option<BTreeSet<u64>> {
    let room = MAX_VOTERS.saturating_sub(voters.len());
    let mut take = ready.len().min(room);
    if (voters.len() + take).is_multiple_of(2) {
        take = take.checked_sub(1)?;
    }
    (take > 0).then(|| {
        voters
            .iter()
            .copied()
            .chain(ready.iter().copied().take(take))
            .collect()
    })
}

/// Who can lead in the place of one whose disk is full: a voter that is up to date and has nothing
/// to complain about.
fn successor(status: &RaftStatus, answers: &BTreeMap<u64, Answer>, lease: Duration) -> Option<u64> {
    let well = |id: &u64| {
        answers
            .get(id)
            .is_some_and(|a| a.as_ref().is_ok_and(|(s, _)| s.alarms.is_empty()))
    };
    let others = status
        .members
        .iter()
        .filter(|m| m.voter && m.member.id != status.node && caught_up(status, m, lease));
    others.map(|m| m.member.id).find(well)
}

/// For how many looks each learner has been ready.
#[derive(Default)]
struct Stability(BTreeMap<u64, u32>);

impl Stability {
    /// Learners that have been ready for long enough.
    fn look(&mut self, status: &RaftStatus, lease: Duration) -> Vec<u64> {
        let ready = status
            .members
            .iter()
            .filter(|m| !m.voter && m.member.wants_vote && caught_up(status, m, lease));
        self.0 = ready
            .map(|m| {
                (
                    m.member.id,
                    self.0.get(&m.member.id).map_or(1, |n| n.saturating_add(1)),
                )
            })
            .collect();
        self.0
            .iter()
            .filter(|(_, n)| **n >= STABLE)
            .map(|(id, _)| *id)
            .collect()
    }
}

impl NodeContext {
    /// Looks after the cluster for as long as this node leads.
    pub(crate) async fn run_autopilot(self: Arc<Self>, stop: CancellationToken) {
        let mut leads = self.store.leadership();
        let look = self
            .settings
            .heartbeat
            .saturating_mul(2)
            .clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1);
        let failures = LogLimit::default();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                led = leads.wait_for(|l| *l) => if led.is_err() { return },
            }
            self.clean_up().await;
            let mut stability = Stability::default();
            let mut handed_over = None::<Instant>;
            let mut changes = self.store.watch_status();
            while *leads.borrow() {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(look) => {}
                }
                changes.mark_unchanged();
                let status = self.store.status();
                if status.members.len() == 1 {
                    // There is nobody to promote or to hand over to until a node joins.
                    tokio::select! {
                        () = stop.cancelled() => return,
                        changed = changes.changed() => if changed.is_err() { return },
                        // The notice may come before the status has the new member.
                        () = tokio::time::sleep(CHECK_INTERVAL.1) => {}
                    }
                    stability = Stability::default();
                    continue;
                }
                if status.role != Role::Leader || status.joint {
                    continue;
                }
                if self.store.full_disk().is_some()
                    && handed_over.is_none_or(|at| at.elapsed() >= HAND_OVER_AGAIN)
                {
                    handed_over = Some(Instant::now());
                    self.leave_full_disk(&status).await;
                    continue;
                }
                let ready = stability.look(&status, self.settings.election.1);
                let Some(next) = next_voters(&voters(&status), &ready) else {
                    continue;
                };
                // Somebody changes the members just now: look again later.
                let Ok(_turn) = self.turn.try_lock() else {
                    continue;
                };
                match self.store.set_voters(next.clone(), false).await {
                    Ok(()) => {
                        tracing::info!(voters = ?next, "promoted learners that have caught up")
                    }
                    Err(e) => {
                        if let Some(more) = failures.take() {
                            tracing::info!(more, "learners are not promoted yet: {e}");
                        }
                    }
                }
            }
        }
    }

    /// A leader without space stops the writes of all; a follower without space stops nobody's.
    async fn leave_full_disk(self: &Arc<Self>, status: &RaftStatus) {
        let Some(to) = successor(
            status,
            &ask_all(self, status, false).await,
            self.settings.election.1,
        ) else {
            return;
        };
        // Somebody changes the members just now: look again later.
        let Ok(_turn) = self.turn.try_lock() else {
            return;
        };
        match self.store.transfer_leader(Some(to)).await {
            Ok(leader) => tracing::warn!("the disk of this node is full: node {leader} leads now"),
            Err(e) => tracing::warn!(
                "the disk of this node is full, and node {to} did not take over yet: {e}"
            ),
        }
    }

    /// What another cluster left behind from which this one was restored.
    async fn clean_up(&self) {
        let ops = records::garbage(&self.store.world(), self.cluster(), Timestamp(i64::MIN));
        if !ops.is_empty()
            && let Err(e) = self.propose(ops).await
        {
            tracing::debug!("join tokens of another cluster are still stored: {e}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::NodeStatus;
    use ikada_raft::{ClusterId, Member, MemberStatus, Progress};

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    fn status(members: Vec<MemberStatus>) -> RaftStatus {
        RaftStatus {
            cluster: ClusterId([0; 16]),
            node: 1,
            role: Role::Leader,
            term: 1,
            leader: Some(1),
            last_log: 1000,
            committed: 1000,
            applied: 1000,
            snapshot: None,
            members,
            membership_at: 0,
            joint: false,
            last_quorum_ack: None,
            unwritable: None,
            alarms: Vec::new(),
        }
    }

    #[test]
    fn the_number_of_voters_stays_odd() {
        for (voters, ready, next) in [
            (&[1][..], &[2][..], None),
            (&[1], &[2, 3], Some(&[1, 2, 3][..])),
            (&[1], &[2, 3, 4], Some(&[1, 2, 3])),
            (&[1, 2], &[3], Some(&[1, 2, 3])),
            (&[1, 2], &[3, 4], Some(&[1, 2, 3])),
            (&[1, 2, 3], &[4], None),
            (&[1, 2, 3], &[4, 5], Some(&[1, 2, 3, 4, 5])),
            (&[1, 2, 3, 4, 5, 6, 7], &[8, 9], None),
            (&[1, 2, 3], &[], None),
            (&[1, 2], &[], None),
        ] {
            assert_eq!(
                next_voters(&set(voters), ready),
                next.map(set),
                "{voters:?} {ready:?}"
            );
        }
    }

    #[test]
    fn who_leads_in_the_place_of_a_full_disk() {
        let lease = Duration::from_millis(600);
        let member = |id: u64, voter, matched: u64| MemberStatus {
            member: Member {
                id,
                address: "a:1".into(),
                name: String::new(),
                wants_vote: voter,
                format: 1,
            },
            voter,
            progress: Some(Progress {
                matched: Some(matched),
                last_ack: Some(Duration::from_millis(10)),
            }),
        };
        let mut status = status(vec![
            member(1, true, 1000),
            member(2, true, 800),
            member(3, true, 1000),
            member(4, false, 1000),
            member(5, true, 990),
        ]);
        let answer = |alarm: Option<&str>| {
            Ok((
                NodeStatus {
                    alarms: alarm.into_iter().map(str::to_owned).collect(),
                    ..NodeStatus::default()
                },
                None,
            ))
        };
        let mut answers: BTreeMap<u64, Answer> = (1..=5).map(|id| (id, answer(None))).collect();
        assert_eq!(successor(&status, &answers, lease), Some(3), "2 lags");
        answers.insert(3, answer(Some("no space left")));
        assert_eq!(
            successor(&status, &answers, lease),
            Some(5),
            "4 has no vote"
        );
        answers.insert(5, Err("no answer".to_owned()));
        assert_eq!(successor(&status, &answers, lease), None);
        status.members.truncate(1);
        assert_eq!(successor(&status, &answers, lease), None);
    }

    #[test]
    fn who_falls_behind_starts_over() {
        let lease = Duration::from_millis(600);
        let status = |lag: u64, ack: Option<u64>, wants_vote: bool| {
            status(vec![MemberStatus {
                member: Member {
                    id: 2,
                    address: "a:1".into(),
                    name: String::new(),
                    wants_vote,
                    format: 1,
                },
                voter: false,
                progress: Some(Progress {
                    matched: Some(1000 - lag),
                    last_ack: ack.map(Duration::from_millis),
                }),
            }])
        };
        let mut s = Stability::default();
        for _ in 1..STABLE {
            assert!(s.look(&status(100, Some(10), true), lease).is_empty());
        }
        assert!(s.look(&status(101, Some(10), true), lease).is_empty());
        for _ in 1..STABLE {
            assert!(s.look(&status(0, Some(10), true), lease).is_empty());
        }
        assert_eq!(s.look(&status(0, Some(10), true), lease), [2]);
        for bad in [
            status(0, Some(601), true),
            status(0, None, true),
            status(0, Some(1), false),
        ] {
            assert!(s.look(&bad, lease).is_empty());
        }
    }
}
