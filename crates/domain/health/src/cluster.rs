//! Whether a cluster accepts writes, and how many failures it tolerates.
//!
//! Raft's own state decides the first, so a slow answer to a status probe does not deny it. The
//! second counts only what is known to work.

use ikada_api_types::cluster_status::{Health, MemberInfo, MemberProblemKind, NodeOverload};
use ikada_world::{Contact, Replicator};
use std::collections::{BTreeMap, BTreeSet};

/// The leases after which a silent leader is gone. A failover takes about as long, and an
/// overloaded node misses a single lease now and then.
pub const SILENT_LEASES: u32 = 3;

/// The leader at present. Raft keeps naming the last one that it knew, also after that one has lost
/// its quorum or has fallen silent.
pub fn leader(contact: &Contact) -> Option<u64> {
    contact.leader.filter(|_| {
        contact
            .since
            .is_some_and(|since| since <= contact.lease.saturating_mul(SILENT_LEASES))
    })
}

/// Whether a node has a leader, and gets its changes.
pub fn is_current(store: &dyn Replicator) -> bool {
    leader(&store.contact()).is_some() && store.fitness().stale.is_none()
}

/// Whether a member leaves proxies waiting.
pub fn is_overloaded(members: &[MemberInfo]) -> bool {
    members.iter().any(|member| member.overload.is_some())
}

/// Whether an overload can explain late answers between the members.
pub fn has_delaying_overload(members: &[MemberInfo]) -> bool {
    let mut overloads = members.iter().filter_map(|member| member.overload);
    overloads.any(NodeOverload::delays_answers)
}

/// Whether a quorum is known to run, and an overload can explain that it has no leader.
pub fn is_quorum_overloaded(members: &[MemberInfo]) -> bool {
    let voters = || members.iter().filter(|member| member.voter);
    let running = voters().filter(|member| member.reachable || member.overload.is_some());
    has_delaying_overload(members) && running.count() > voters().count() / 2
}

/// What Raft says about its ability to commit.
pub struct Commits<'a> {
    /// The leader, if a quorum acknowledges it.
    pub leader: Option<u64>,
    /// The members that take no entries, each with its reason.
    pub unwritable: BTreeMap<u64, &'a str>,
}

/// Those of `candidates` of which any quorum can elect a leader and commit: each is fit and up to
/// date, and all can call each other.
pub fn counted<'a>(
    candidates: impl Iterator<Item = &'a MemberInfo>,
    commits: &Commits<'_>,
) -> BTreeSet<u64> {
    // Without a leader, nobody's position is known.
    let Some(leader) = commits.leader else {
        return BTreeSet::new();
    };

    let mut counted = BTreeSet::new();
    let mut broken_links = BTreeSet::new();
    for member in candidates {
        let mut works = member.reachable && !commits.unwritable.contains_key(&member.id);
        for problem in &member.problems {
            match (problem.kind, problem.peer) {
                (MemberProblemKind::BrokenLink, Some(peer)) => {
                    broken_links.insert([peer.min(member.id), peer.max(member.id)]);
                }
                (MemberProblemKind::ClosedPort, _) => {}
                _ => works = false,
            }
        }
        if works {
            counted.insert(member.id);
        }
    }

    // One end of each broken link is left out, beginning with the member that has the most.
    loop {
        broken_links.retain(|ends| ends.iter().all(|id| counted.contains(id)));
        let worst = broken_links.iter().flatten().copied().max_by_key(|id| {
            let links = broken_links.iter().filter(|ends| ends.contains(id));
            (links.count(), *id != leader)
        });
        let Some(worst) = worst else {
            return counted;
        };
        counted.remove(&worst);
    }
}

/// The summary of a cluster whose status has this many warnings.
pub fn health(members: &[MemberInfo], commits: &Commits<'_>, warnings: usize) -> Health {
    let voters = || members.iter().filter(|member| member.voter);
    let takes = |member: &&MemberInfo| {
        let mut kinds = member.problems.iter().map(|problem| problem.kind);
        !commits.unwritable.contains_key(&member.id)
            && !kinds.any(|kind| kind == MemberProblemKind::OverdueSync)
    };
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

    let counted_voters = voters().filter(|member| member.counted).count();
    let tolerates = if writable {
        counted_voters.saturating_sub(quorum)
    } else {
        0
    };
    let is_well = |member: &MemberInfo| {
        member.reachable && member.alarms.is_empty() && member.problems.is_empty()
    };
    let healthy = writable && counted_voters == count && members.iter().all(is_well);

    let see = match warnings {
        0 => String::new(),
        1 => "; see the warning".to_owned(),
        n => format!("; see {n} warnings"),
    };
    let votes = format!("{reachable_voters} of {count} voters answer");
    let state = if healthy { "healthy" } else { "degraded" };
    let summary = match refusal {
        _ if writable && counted_voters < reachable_voters => format!(
            "degraded: {votes}, but only {counted_voters} can be counted on, {tolerates} more may \
             fail{see}"
        ),
        _ if writable => format!("{state}: {votes}, {tolerates} more may fail{see}"),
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
        counted_voters,
        tolerates,
        summary,
    }
}
