//! Whether a linearizable read has succeeded recently.

use crate::membership::RaftStatus;
use ikada_api_types::cluster_status::NodeOverload;
use ikada_world::Contact;
use std::time::Duration;

/// Reads may fail for a failover and this much longer.
const MARGIN: Duration = Duration::from_secs(8);
/// The node reads by itself when nobody else has for this long.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// A stale node recovers after this many checks that each followed a successful read.
const READS_TO_RECOVER: u32 = 3;

pub(super) struct ReadFreshness {
    limit: Duration,
    has_caught_up: bool,
    read_since_check: bool,
    without_read: Duration,
    missing_reads: u32,
}

impl ReadFreshness {
    pub(super) fn new(failover: Duration) -> Self {
        ReadFreshness {
            limit: failover.saturating_add(MARGIN),
            has_caught_up: false,
            read_since_check: false,
            without_read: Duration::ZERO,
            missing_reads: 0,
        }
    }

    pub(super) fn note_read(&mut self) {
        self.read_since_check = true;
    }

    /// A node that starts is fit as soon as it has caught up.
    pub(super) fn note_caught_up(&mut self) {
        if !std::mem::replace(&mut self.has_caught_up, true) {
            self.without_read = Duration::ZERO;
            self.missing_reads = 0;
        }
    }

    /// Counts the time since the last check. Returns true if the node should read now.
    pub(super) fn advance(&mut self, elapsed: Duration) -> bool {
        if std::mem::take(&mut self.read_since_check) {
            self.without_read = Duration::ZERO;
            self.missing_reads = self.missing_reads.saturating_sub(1);
        } else {
            self.without_read += elapsed;
        }
        if self.without_read >= self.limit {
            self.missing_reads = READS_TO_RECOVER;
        }
        self.has_caught_up && (self.is_stale() || self.without_read >= READ_INTERVAL)
    }

    pub(super) fn is_stale(&self) -> bool {
        !self.has_caught_up || self.missing_reads > 0
    }
}

/// Why reads fail, as far as this node can tell.
pub(super) fn reason(s: &RaftStatus, contact: Contact) -> String {
    let mut members = s.members.iter();
    let short_of_cpu = members.find(|m| m.overload.is_some_and(NodeOverload::delays_answers));
    let voters = s.members.iter().filter(|m| m.voter).count();
    let silent = contact.since.filter(|_| !contact.is_recent());
    match s.leader {
        // A leader that a majority does not answer, or one that is not heard any more.
        Some(leader) if silent.is_some() => format!(
            "no contact with {} for {} s: {} of {voters} voters have to reach each other \
             (`ikadactl cluster status` shows who does not answer)",
            if leader == s.node {
                "a quorum".to_owned()
            } else {
                format!("node {leader}, the leader,")
            },
            silent.unwrap_or_default().as_secs(),
            voters / 2 + 1
        ),
        None if voters == 0 => "waiting to be added to the cluster: the leader must be able to \
                                reach this node at raft.advertise"
            .to_owned(),
        None => {
            format!(
                "no leader: {} of {voters} voters have to reach each other (`ikadactl cluster \
                 status` shows who does not answer)",
                voters / 2 + 1
            )
        }
        Some(leader) if s.committed > s.applied => format!(
            "catching up with node {leader}: entry {} of {}",
            s.applied, s.committed
        ),
        Some(leader) if leader == s.node => {
            "this node leads, and waits for a quorum to confirm reads".to_owned()
        }
        Some(leader) if contact.is_recent() => {
            let hint = match short_of_cpu {
                Some(busy) => format!("node {} is short of CPU", busy.member.id),
                None => "check its peer port".to_owned(),
            };
            format!("waiting for node {leader}, the leader, to confirm reads: {hint}")
        }
        Some(leader) => format!("waiting for a heartbeat from the leader, node {leader}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, MemberStatus, Role};
    use ikada_api_types::cluster_status::OverloadLimit;

    fn status(voters: u64, leader: Option<u64>, applied: u64) -> RaftStatus {
        let member = |id| MemberStatus {
            member: Member {
                id,
                address: String::new(),
                name: String::new(),
                wants_vote: true,
                format: 2,
            },
            voter: true,
            progress: None,
            overload: None,
        };
        RaftStatus {
            cluster: "00000000-0000-4000-8000-000000000000".parse().unwrap(),
            node: 2,
            role: Role::Follower,
            term: 1,
            leader,
            last_log: 10,
            committed: 10,
            applied,
            snapshot: None,
            members: (1..=voters).map(member).collect(),
            membership_at: 0,
            joint: false,
            last_quorum_ack: None,
            unwritable: None,
            alarms: Vec::new(),
        }
    }

    #[test]
    fn the_reason_names_what_is_missing() {
        let now = |s: RaftStatus| reason(&s, Contact::ALONE);
        assert!(now(status(0, None, 0)).contains("raft.advertise"));
        assert!(now(status(3, None, 10)).contains("2 of 3 voters"));
        assert!(now(status(5, None, 10)).contains("3 of 5 voters"));
        assert_eq!(
            now(status(3, Some(1), 4)),
            "catching up with node 1: entry 4 of 10"
        );
        assert_eq!(
            now(status(3, Some(1), 10)),
            "waiting for node 1, the leader, to confirm reads: check its peer port"
        );
        let silent = Contact {
            leader: Some(1),
            since: Some(Duration::from_secs(7)),
            lease: Duration::from_secs(1),
        };
        assert!(
            reason(&status(3, Some(1), 10), silent)
                .starts_with("no contact with node 1, the leader, for 7 s: 2 of 3 voters")
        );
        assert!(
            reason(&status(3, Some(2), 10), silent).starts_with("no contact with a quorum for 7 s")
        );
    }

    #[test]
    fn the_peer_port_is_not_blamed_while_a_member_is_short_of_cpu() {
        let mut status = status(3, Some(1), 10);
        status.members[0].overload = Some(NodeOverload {
            limit: OverloadLimit::Cpu,
            waiting_proxies: 900,
        });

        assert_eq!(
            reason(&status, Contact::ALONE),
            "waiting for node 1, the leader, to confirm reads: node 1 is short of CPU"
        );
    }

    #[test]
    fn a_rare_read_does_not_make_a_stale_node_fit() {
        let second = Duration::from_secs(1);
        let mut freshness = ReadFreshness::new(second);
        freshness.note_caught_up();

        for _ in 0..5 {
            freshness.advance(second + MARGIN);
            freshness.note_read();
            freshness.advance(second);
            assert!(freshness.is_stale());
        }
    }
}
