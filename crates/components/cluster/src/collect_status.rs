//! The status of the cluster, gathered from all members.

use crate::{
    ClusterStatus, MemberInfo, NodeRole,
    autopilot::next_voters,
    context::{MAX_VOTERS, NodeContext, no_majority},
    member_error::{MemberError, MemberErrorKind},
    member_problems::MemberReports,
    proto::{Digest, NodeStatus, Percentiles, Progress, RoundTrip},
};
use futures::future::join_all;
use ikada_health::cluster::{self, Commits};
use ikada_model::Timestamp;
use ikada_raft::{Member, RaftStatus, Role};
use ikada_store::FORMAT_VERSION;
use ikada_world::Replicator;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};
use tokio::time::timeout;

/// How long a member may take to say how it is. With a slower profile it gets as long as Raft gives
/// it, up to the maximum.
const ANSWER: Duration = Duration::from_secs(1);
const MAX_ANSWER: Duration = Duration::from_secs(10);
/// Calls of which a round trip is measured, so many that one that was late is not the 99th
/// percentile; and the most time for them.
const MEASURED_CALLS: usize = 200;
const MEASURE: Duration = Duration::from_secs(8);

fn shown_role(role: Role) -> NodeRole {
    match role {
        Role::Leader => NodeRole::Leader,
        Role::Follower => NodeRole::Follower,
        Role::Candidate => NodeRole::Candidate,
        Role::Learner => NodeRole::Learner,
    }
}

fn role(text: &str) -> Option<NodeRole> {
    [
        NodeRole::Leader,
        NodeRole::Follower,
        NodeRole::Candidate,
        NodeRole::Learner,
    ]
    .into_iter()
    .find(|r| r.as_str() == text)
}

fn ms(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

fn nanos(d: Duration) -> u64 {
    u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)
}

fn percentiles(p: &ikada_raft::Percentiles) -> Percentiles {
    Percentiles {
        count: p.count,
        p50: nanos(p.p50),
        p99: nanos(p.p99),
        max: nanos(p.max),
    }
}

/// What this node knows of itself.
pub(crate) async fn own_status(shared: &NodeContext, measure: bool) -> NodeStatus {
    let round_trips = if measure {
        round_trips(shared).await
    } else {
        Vec::new()
    };
    NodeStatus {
        round_trips,
        ..unmeasured_status(shared)
    }
}

/// It reads only memory, so a node with a hung disk still answers.
fn unmeasured_status(shared: &NodeContext) -> NodeStatus {
    let status = shared.store.status();
    let expires = shared
        .tls
        .validity()
        .and_then(|v| v.not_after.duration_since(SystemTime::UNIX_EPOCH).ok());
    let progress = status.members.iter().filter_map(|m| {
        let p = m.progress?;
        Some(Progress {
            node: m.member.id,
            matched: p.matched,
            last_ack_ms: p.last_ack.map(ms),
        })
    });
    NodeStatus {
        node: status.node,
        role: shown_role(status.role).as_str().to_owned(),
        term: status.term,
        leader: status.leader.unwrap_or(0),
        last_log: status.last_log,
        committed: status.committed,
        applied: status.applied,
        version: shared.version.clone(),
        format: FORMAT_VERSION.into(),
        certificate_expires: expires.map_or(0, |d| i64::try_from(d.as_secs()).unwrap_or(i64::MAX)),
        progress: progress.collect(),
        fsync: Some(percentiles(&shared.store.timings().fsync)),
        round_trips: Vec::new(),
        verdict: Some(shared.store.fitness().into()),
        broken_links: shared.broken_links(),
        closed_ports: shared.probes.closed_ports(),
        client_port: shared
            .probes
            .client_port
            .get()
            .map_or(0, |port| u32::from(*port)),
        unwritable: status.unwritable.unwrap_or_default(),
        alarms: status.alarms,
        digests: shared
            .store
            .digests()
            .into_iter()
            .map(|(index, digest)| Digest { index, digest })
            .collect(),
    }
}

/// Measures the round trip to every other member, over a connection that is open already.
async fn round_trips(shared: &NodeContext) -> Vec<RoundTrip> {
    let others = shared.other_members();
    let measured = others.iter().map(|m| async {
        let mut times = Vec::new();
        let measuring = async {
            let Ok(mut peer) = shared.call(&m.address, m.id).await else {
                return;
            };
            for call in 0..=MEASURED_CALLS {
                match peer.status(false, ANSWER).await {
                    // The first one also settles the connection.
                    Ok((_, took)) if call > 0 => times.push(nanos(took)),
                    Ok(_) => {}
                    Err(_) => return,
                }
            }
        };
        timeout(MEASURE, measuring).await.ok();
        times.sort_unstable();
        let at = |percent: usize| {
            times
                .get((times.len() * percent).div_ceil(100).saturating_sub(1))
                .copied()
                .unwrap_or(0)
        };
        let count = u64::try_from(times.len()).unwrap_or(u64::MAX);
        RoundTrip {
            node: m.id,
            fastest: times.first().copied(),
            time: Some(Percentiles {
                count,
                p50: at(50),
                p99: at(99),
                max: at(100),
            }),
        }
    });
    join_all(measured).await
}

/// What a member answered, and the round trip to it.
pub(crate) type Answer = Result<(NodeStatus, Option<Duration>), MemberError>;

impl NodeContext {
    /// How long another member may take to answer a question about itself, with the connection.
    pub(crate) fn answer_timeout(&self) -> Duration {
        self.settings.election.1.clamp(ANSWER, MAX_ANSWER)
    }
}

/// Asks another member on a new connection.
pub(crate) async fn ask(
    shared: &NodeContext,
    member: &Member,
    measure: bool,
    within: Duration,
) -> Answer {
    let call = || async move {
        let connected = shared.call(&member.address, member.id).await;
        let mut peer = connected.map_err(|error| match error.get_ref() {
            Some(cause) if cause.is::<tonic::transport::Error>() => {
                MemberError::closed_after_handshake()
            }
            _ => MemberError::of_connection(&error),
        })?;

        // Twice: the first call also settles the connection.
        let first = peer.status(false, 2 * within).await;
        first.map_err(|error| match std::error::Error::source(&error) {
            Some(_) => MemberError::closed_after_handshake(),
            None => MemberError::other(error.message()),
        })?;
        let second = peer.status(measure, 2 * within).await;
        let (status, took) = second.map_err(|error| MemberError::other(error.message()))?;
        Answer::Ok((status, Some(took)))
    };
    let confirmed = async {
        match call().await {
            // A node that was killed during the call has closed the connection too.
            Err(error) if error.kind == MemberErrorKind::ClosedAfterHandshake => call().await,
            answer => answer,
        }
    };
    timeout(within, confirmed)
        .await
        .unwrap_or_else(|_| Err(MemberError::timed_out(within)))
}

/// Asks every member, all at once.
pub(crate) async fn ask_all(
    shared: &NodeContext,
    status: &RaftStatus,
    measure: bool,
) -> BTreeMap<u64, Answer> {
    let within = if measure {
        MEASURE + ANSWER
    } else {
        shared.answer_timeout()
    };
    let asked = status
        .members
        .iter()
        .map(|m| &m.member)
        .map(|m| async move {
            if m.id == shared.node() {
                return (m.id, Ok((own_status(shared, measure).await, None)));
            }
            (m.id, ask(shared, m, measure, within).await)
        });
    join_all(asked).await.into_iter().collect()
}

/// The whole status.
pub(crate) async fn cluster_status(shared: &NodeContext, warnings: Vec<String>) -> ClusterStatus {
    let status = shared.store.status();
    let mut answers = ask_all(shared, &status, false).await;
    // Where nobody tells this node who leads, a member that answered may know better.
    let claims = |a: &Answer| {
        a.as_ref()
            .ok()
            .filter(|(s, _)| s.role == NodeRole::Leader.as_str())
            .map(|(s, _)| (s.term, s.node))
    };
    let claimed = answers.values().filter_map(claims).max();
    let lease = shared.settings.election.1;
    let leader = match claimed
        .map(|(_, node)| node)
        .or(cluster::leader(&shared.store.contact()))
    {
        Some(node) if has_quorum(&status, node, &answers, lease) => Some(node),
        // The leader or its followers may only be slow. A linearizable read succeeds only if a
        // quorum follows the leader.
        Some(node) if may_have_quorum(&status, node, &answers) => {
            let is_confirmed = timeout(2 * shared.answer_timeout(), shared.store.linearizable())
                .await
                .is_ok_and(|read| read.is_ok());
            shared.store.contact().leader.filter(|_| is_confirmed)
        }
        _ => None,
    };
    if let Some(leader) = leader {
        replace_late_answers(&mut answers, leader, lease, |id| shared.probes.answer(id));
    }

    let abandoned = shared.succession.abandoned.lock().clone();
    let warnings = [
        abandoned.iter().map(ToString::to_string).collect(),
        shared.capability_warnings(),
        warnings,
    ]
    .concat();
    ClusterStatus {
        abandoned,
        ..summarize(&status, (leader, lease), &answers, shared.now(), warnings)
    }
}

/// Takes the answer to the latest probe from each member that is too busy to answer now, but still
/// takes part in Raft.
fn replace_late_answers(
    answers: &mut BTreeMap<u64, Answer>,
    leader: u64,
    lease: Duration,
    probed: impl Fn(u64) -> Option<Answer>,
) {
    let mut ids: Vec<u64> = answers.keys().copied().collect();
    // The leader's answer says who takes part.
    ids.sort_by_key(|id| *id != leader);
    for id in ids {
        if matches!(answers.get(&id), Some(Err(error)) if error.is_timeout())
            && (id == leader || last_ack(answers, leader, id).is_some_and(|ago| ago <= lease))
            && let Some(answer @ Ok(_)) = probed(id)
        {
            answers.insert(id, answer);
        }
    }
}

/// The status by what the other members answered to the latest probes.
pub(crate) fn latest_status(shared: &NodeContext) -> ClusterStatus {
    let status = shared.store.status();
    let mut answers = BTreeMap::from([(status.node, Ok((unmeasured_status(shared), None)))]);
    for id in status.members.iter().map(|m| m.member.id) {
        answers.entry(id).or_insert_with(|| {
            let probed = shared.probes.answer(id);
            probed.unwrap_or_else(|| Err(MemberError::other("it has not been called yet")))
        });
    }

    let leader = cluster::leader(&shared.store.contact());
    let lease = shared.settings.election.1;
    summarize(&status, (leader, lease), &answers, shared.now(), Vec::new())
}

/// On the leader: how many voters the cluster would count if these members were its voters.
pub(crate) async fn count_as_voters(shared: &NodeContext, voters: &BTreeSet<u64>) -> usize {
    let mut status = shared.store.status();
    for member in &mut status.members {
        member.voter = voters.contains(&member.member.id);
    }
    let leader = status.node;
    status.members.retain(|m| m.voter || m.member.id == leader);

    let lease = shared.settings.election.1;
    let mut answers = ask_all(shared, &status, false).await;
    replace_late_answers(&mut answers, leader, lease, |id| shared.probes.answer(id));
    summarize(
        &status,
        (Some(leader), lease),
        &answers,
        shared.now(),
        Vec::new(),
    )
    .health
    .counted_voters
}

/// How long ago a member answered the Raft messages of a leader, as that leader has told.
fn last_ack(answers: &BTreeMap<u64, Answer>, leader: u64, member: u64) -> Option<Duration> {
    let (of_leader, _) = answers.get(&leader)?.as_ref().ok()?;
    of_leader
        .progress
        .iter()
        .find(|progress| progress.node == member)?
        .last_ack_ms
        .map(Duration::from_millis)
}

fn is_quorum(status: &RaftStatus, counts: impl Fn(u64) -> bool) -> bool {
    let voters = || status.members.iter().filter(|m| m.voter);
    voters().filter(|m| counts(m.member.id)).count() > voters().count() / 2
}

/// Whether the leader has just failed to connect to a member, which is newer than any ACK.
fn is_lost(status: &RaftStatus, leader: u64, answers: &BTreeMap<u64, Answer>, member: u64) -> bool {
    leader == status.node && matches!(answers.get(&member), Some(Err(error)) if !error.is_timeout())
}

fn may_have_quorum(status: &RaftStatus, leader: u64, answers: &BTreeMap<u64, Answer>) -> bool {
    is_quorum(status, |id| !is_lost(status, leader, answers, id))
}

/// Whether a quorum has acknowledged a leader within the lease.
fn has_quorum(
    status: &RaftStatus,
    leader: u64,
    answers: &BTreeMap<u64, Answer>,
    lease: Duration,
) -> bool {
    is_quorum(status, |id| {
        !is_lost(status, leader, answers, id)
            && last_ack(answers, leader, id).is_some_and(|ago| ago <= lease)
    })
}

/// Why a member takes no entries, if that is so.
fn unwritable(answer: &Answer) -> Option<&str> {
    let (status, _) = answer.as_ref().ok()?;
    Some(status.unwritable.as_str()).filter(|why| !why.is_empty())
}

/// Puts together what the members said. The leader is one that has a quorum.
fn summarize(
    status: &RaftStatus,
    (leader, lease): (Option<u64>, Duration),
    answers: &BTreeMap<u64, Answer>,
    now: Timestamp,
    further_warnings: Vec<String>,
) -> ClusterStatus {
    let of_leader = leader
        .and_then(|l| answers.get(&l)?.as_ref().ok())
        .map(|(s, _)| s);
    let mut members: Vec<MemberInfo> = status
        .members
        .iter()
        .map(|m| {
            let id = m.member.id;
            let answer = answers.get(&id).and_then(|a| a.as_ref().ok());
            let is_heard = leader.is_some_and(|leader| {
                leader == id || last_ack(answers, leader, id).is_some_and(|ago| ago <= lease)
            });
            let is_slow = |error: &&MemberError| is_heard && error.is_timeout();
            let error = answers
                .get(&id)
                .and_then(|a| a.as_ref().err())
                .filter(|error| !is_slow(error))
                .map(MemberError::to_string);
            // A node that has just died refuses connections, while its last report is still recent.
            let may_run = !matches!(answers.get(&id), Some(Err(error)) if !error.is_timeout());
            let progress = of_leader.and_then(|l| l.progress.iter().find(|p| p.node == id));
            let said = answer.and_then(|(s, _)| role(&s.role));
            let assumed = if leader == Some(id) {
                NodeRole::Leader
            } else if m.voter {
                NodeRole::Follower
            } else {
                NodeRole::Learner
            };
            MemberInfo {
                id,
                name: m.member.name.clone(),
                address: m.member.address.clone(),
                role: said.unwrap_or(assumed),
                voter: m.voter,
                wants_vote: m.member.wants_vote,
                reachable: error.is_none(),
                error,
                round_trip_ms: answer
                    .and_then(|(_, took)| *took)
                    .map(|took| took.as_secs_f64() * 1000.0),
                lag: of_leader.and_then(|l| Some(l.last_log.saturating_sub(progress?.matched?))),
                last_contact_ms: progress
                    .filter(|_| leader != Some(id))
                    .and_then(|p| p.last_ack_ms),
                applied: answer.map(|(s, _)| s.applied),
                version: answer.map(|(s, _)| s.version.clone()),
                format: answer
                    .and_then(|(s, _)| u16::try_from(s.format).ok())
                    .unwrap_or(m.member.format),
                alarms: answer.map(|(s, _)| s.alarms.clone()).unwrap_or_default(),
                certificate_expires: answer.filter(|(s, _)| s.certificate_expires > 0).map(
                    |(s, _)| {
                        Timestamp(s.certificate_expires.saturating_mul(1_000_000_000)).to_string()
                    },
                ),
                fit: answer
                    .filter(|(s, _)| s.verdict.is_some())
                    .map(|(s, _)| s.fitness().is_fit()),
                counted: false,
                problems: Vec::new(),
                overload: m.overload.filter(|_| may_run),
            }
        })
        .collect();

    let reports = MemberReports {
        leader,
        lease,
        voters: members.iter().filter(|m| m.voter).map(|m| m.id).collect(),
        statuses: answers
            .iter()
            .filter_map(|(id, answer)| Some((*id, &answer.as_ref().ok()?.0)))
            .collect(),
    };
    for member in &mut members {
        let error = match answers.get(&member.id) {
            Some(Err(error)) if !member.reachable => Some(error),
            _ => None,
        };
        member.problems = reports.problems(member, error);
    }

    let unwritable = answers
        .iter()
        .filter_map(|(id, answer)| Some((*id, unwritable(answer)?)))
        .collect();
    let commits = Commits { leader, unwritable };
    let counted = cluster::counted(members.iter().filter(|m| m.voter), &commits);
    for member in &mut members {
        member.counted = counted.contains(&member.id);
    }

    let expired = |id: u64| {
        let at = answers
            .get(&id)
            .and_then(|a| a.as_ref().ok())
            .map_or(0, |(s, _)| s.certificate_expires);
        at > 0 && at <= now.seconds()
    };
    let mut warnings = Vec::new();
    if members.is_empty() {
        warnings.push(
            "this node has joined, and no leader has reached it yet: check that the other members \
             can connect to the address it advertises"
                .to_owned(),
        );
    } else if leader.is_none() && cluster::is_quorum_overloaded(&members) {
        warnings.push("there is no leader: a quorum runs, but may answer too late".to_owned());
    } else if leader.is_none() {
        warnings.push(no_majority(status));
    }
    let voters = reports.voters;
    let waiting: Vec<u64> = members
        .iter()
        .filter(|m| !m.voter && m.wants_vote && m.reachable)
        .map(|m| m.id)
        .collect();
    let next = next_voters(&voters, &waiting);
    let ready = voters.len();
    let label = |m: &MemberInfo| match m.name.as_str() {
        "" => format!("node {} ({})", m.id, m.address),
        name => format!("node {} ({name}, {})", m.id, m.address),
    };
    for m in &members {
        if let Some(overload) = m.overload {
            warnings.push(format!(
                "{}: {overload}. {}",
                label(m),
                overload.limit.fix()
            ));
        }

        let never = of_leader.is_some_and(|l| {
            l.progress
                .iter()
                .any(|p| p.node == m.id && p.matched.is_none())
        });
        if let Some(twin) = members
            .iter()
            .find(|o| o.id > m.id && o.address == m.address && !m.reachable)
        {
            warnings.push(format!(
                "{} was replaced by node {} at the same address: `ikadactl cluster remove {}`",
                label(m),
                twin.id,
                m.id
            ));
        } else if !m.reachable && never && !m.voter {
            warnings.push(format!(
                "{} has joined but never came up: start it again, or `ikadactl cluster remove {}`",
                label(m),
                m.id
            ));
        } else if let Some(e) = m.error.as_ref().filter(|_| !m.reachable) {
            warnings.push(format!("{} does not answer: {e}", label(m)));
        }
        if m.reachable {
            let messages = m.problems.iter().map(|problem| &problem.message);
            warnings.extend(messages.map(|message| format!("{}: {message}", label(m))));
        }
        warnings.extend(
            m.alarms
                .iter()
                .filter(|alarm| !m.problems.iter().any(|p| p.message.ends_with(*alarm)))
                .map(|alarm| format!("{}: {alarm}", label(m))),
        );
        if expired(m.id) {
            warnings.push(format!(
                "the certificate of {} has expired: check its clock and its disk",
                label(m)
            ));
        }
        if waiting.contains(&m.id) {
            warnings.push(match next.as_ref().unwrap_or(&voters) {
                next if next.contains(&m.id) => format!("{} will be promoted to voter", label(m)),
                next if next.len() >= MAX_VOTERS => format!(
                    "{} stays a learner: {} voters are enough",
                    label(m),
                    next.len()
                ),
                _ => format!(
                    "{} will be promoted when one more node joins, to keep the number of voters \
                     odd",
                    label(m)
                ),
            });
        }
    }
    if ready > 0 && ready.is_multiple_of(2) {
        warnings.push(format!(
            "{ready} voters tolerate no more failures than {}: let one more node join, or remove \
             one",
            ready - 1
        ));
    }
    let mut versions: Vec<&String> = members.iter().filter_map(|m| m.version.as_ref()).collect();
    versions.sort();
    versions.dedup();
    if versions.len() > 1 {
        warnings.push(format!(
            "the nodes run different versions: {versions:?}; finish the upgrade"
        ));
    }
    warnings.extend(further_warnings);

    let health = cluster::health(&members, &commits, warnings.len());
    ClusterStatus {
        cluster: status.cluster.to_string(),
        node: status.node,
        leader,
        term: status.term,
        health,
        members,
        warnings,
        abandoned: Vec::new(),
    }
}

#[cfg(test)]
mod tests;
