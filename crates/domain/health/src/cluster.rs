//! Whether a cluster accepts writes. Raft's own state decides that. A status probe only adds
//! detail, so a slow answer is no failure.

use ikada_api_types::cluster_status::{Health, MemberInfo};
use ikada_world::Contact;
use std::collections::BTreeMap;

/// The leases after which a silent leader is gone. A failover takes about as long, and an
/// overloaded node misses a single lease now and then.
const SILENT_LEASES: u32 = 3;

/// The leader at present. Raft keeps naming the last one that it knew, also after that one has lost
/// its quorum or has fallen silent.
pub fn leader(contact: &Contact) -> Option<u64> {
    contact.leader.filter(|_| {
        contact
            .since
            .is_some_and(|since| since <= contact.lease.saturating_mul(SILENT_LEASES))
    })
}

/// What Raft says about its ability to commit.
pub struct Commits<'a> {
    /// The leader, if a quorum acknowledges it.
    pub leader: Option<u64>,
    /// The members that take no entries, each with its reason.
    pub unwritable: BTreeMap<u64, &'a str>,
    /// The number of entries by which a member may be behind.
    pub max_lag: u64,
}

/// The summary of a cluster whose status has this many warnings.
pub fn health(members: &[MemberInfo], commits: &Commits<'_>, warnings: usize) -> Health {
    let voters = || members.iter().filter(|member| member.voter);
    let takes = |member: &&MemberInfo| !commits.unwritable.contains_key(&member.id);
    let count = voters().count();
    let reachable_voters = voters().filter(|member| member.reachable).count();
    let quorum = count / 2 + 1;
    let taking = voters()
        .filter(|member| member.reachable)
        .filter(takes)
        .count();
    // The leader may reach members that this node does not, and then those count too.
    let has_room =
        taking >= quorum || (reachable_voters < quorum && voters().filter(takes).count() >= quorum);
    let refusal = commits
        .leader
        .and_then(|leader| Some((leader, commits.unwritable.get(&leader)?)));
    let writable = commits.leader.is_some() && refusal.is_none() && has_room;
    let tolerates = if writable {
        taking.saturating_sub(quorum)
    } else {
        0
    };
    let is_well = |member: &MemberInfo| {
        member.reachable
            && member.alarms.is_empty()
            && member.lag.is_none_or(|lag| lag <= commits.max_lag)
    };
    let healthy = writable && members.iter().all(is_well);
    let see = match warnings {
        0 => String::new(),
        1 => "; see the warning".to_owned(),
        n => format!("; see {n} warnings"),
    };
    let votes = format!("{reachable_voters} of {count} voters answer");
    let summary = match refusal {
        _ if writable => format!(
            "{}: {votes}, {tolerates} more may fail{see}",
            if healthy { "healthy" } else { "degraded" }
        ),
        Some((leader, why)) => format!("writes are not accepted: node {leader}, the leader: {why}"),
        None if commits.leader.is_some() => {
            format!("writes are not accepted: only {taking} of {count} voters can take them{see}")
        }
        None if reachable_voters >= quorum => {
            format!("writes are not accepted: {votes}, but there is no leader{see}")
        }
        None => format!("writes are not accepted: {votes}{see}"),
    };
    Health {
        healthy,
        writable,
        voters: count,
        reachable_voters,
        tolerates,
        summary,
    }
}
