use super::*;
use crate::proto::{FailedProbe, Verdict};
use ikada_api_types::cluster_status::{MemberProblemKind, NodeOverload, OverloadLimit};
use ikada_raft::{ClusterId, MemberStatus};

fn status(voters: &[u64], learners: &[u64]) -> RaftStatus {
    let member = |id: &u64, voter| MemberStatus {
        member: Member {
            id: *id,
            address: format!("h{id}:1"),
            name: format!("n{id}"),
            wants_vote: true,
            format: 1,
        },
        voter,
        progress: None,
        overload: None,
    };
    RaftStatus {
        cluster: ClusterId([1; 16]),
        node: 1,
        role: Role::Leader,
        term: 3,
        leader: Some(1),
        last_log: 50,
        committed: 50,
        applied: 50,
        snapshot: None,
        members: voters
            .iter()
            .map(|id| member(id, true))
            .chain(learners.iter().map(|id| member(id, false)))
            .collect(),
        membership_at: 0,
        joint: false,
        last_quorum_ack: None,
        unwritable: None,
        alarms: Vec::new(),
    }
}

fn answer(node: u64, leader: bool) -> Answer {
    let progress = |node, matched| Progress {
        node,
        matched,
        last_ack_ms: Some(5),
    };
    let progress = if leader {
        vec![
            progress(1, Some(50)),
            progress(2, Some(48)),
            progress(3, Some(50)),
        ]
    } else {
        Vec::new()
    };
    let role = if leader { "leader" } else { "follower" };
    Ok((
        NodeStatus {
            node,
            role: role.to_owned(),
            last_log: 50,
            applied: 48,
            version: "1".to_owned(),
            format: 1,
            progress,
            ..NodeStatus::default()
        },
        None,
    ))
}

type Answers = BTreeMap<u64, Answer>;

fn report(answers: &mut Answers, id: u64) -> &mut NodeStatus {
    &mut answers.get_mut(&id).unwrap().as_mut().unwrap().0
}

/// The status of fit voters that node 1 leads, after a change to their answers.
fn status_after(size: u64, change: impl FnOnce(&mut Answers)) -> ClusterStatus {
    let ids = Vec::from_iter(1..=size);
    let mut answers: Answers = ids.iter().map(|id| (*id, answer(*id, *id == 1))).collect();
    report(&mut answers, 1).progress.clear();
    for node in 1..=size {
        report(&mut answers, node).verdict = Some(Verdict::default());
        report(&mut answers, 1).progress.push(Progress {
            node,
            matched: Some(50),
            last_ack_ms: Some(5),
        });
    }

    change(&mut answers);
    summarize(
        &status(&ids, &[]),
        (Some(1), ANSWER),
        &answers,
        Timestamp(0),
        Vec::new(),
    )
}

fn verdict(answers: &mut Answers, id: u64) -> &mut Verdict {
    report(answers, id).verdict.as_mut().unwrap()
}

fn failed_probe(node: u64) -> FailedProbe {
    let error = "refused".to_owned();
    FailedProbe { node, error }
}

#[test]
fn a_voter_that_answers_is_not_counted_unless_it_is_known_to_work() {
    let faults: [fn(&mut Answers); 9] = [
        |all| verdict(all, 1).overdue_sync = Some("hung".into()),
        |all| verdict(all, 3).doubtful_clock = Some("ahead".into()),
        |all| verdict(all, 3).stale = Some("no read".into()),
        |all| report(all, 1).progress[2].matched = None,
        |all| report(all, 1).progress[2].last_ack_ms = None,
        |all| report(all, 1).progress[2].last_ack_ms = Some(45_000),
        |all| report(all, 3).role = "leader".into(),
        |all| report(all, 2).broken_links.push(failed_probe(3)),
        |all| all.extend([(3, Err(MemberError::timed_out(ANSWER)))]),
    ];
    for fault in faults {
        for (size, tolerates) in [(3, 0), (5, 1)] {
            let status = status_after(size, fault);

            assert!(status.health.writable, "{status:#?}");
            assert!(!status.health.healthy, "{status:#?}");
            assert_eq!(status.health.tolerates, tolerates, "{status:#?}");
            assert_eq!(status.warnings.len(), 1, "{status:#?}");
        }
    }
}

#[test]
fn busy_members_and_those_without_a_verdict_are_counted() {
    let changes: [fn(&mut Answers); 3] = [
        |all| report(all, 1).verdict = None,
        |all| report(all, 1).progress[2].last_ack_ms = Some(2500),
        |all| {
            let probed = all.clone();
            all.extend([1, 3].map(|id| (id, Err(MemberError::timed_out(ANSWER)))));
            replace_late_answers(all, 1, ANSWER, |id| probed.get(&id).cloned());
        },
    ];
    for change in changes {
        let summary = status_after(3, change).health.summary;
        assert_eq!(summary, "healthy: 3 of 3 voters answer, 1 more may fail");
    }
}

#[test]
fn the_tolerated_failures_leave_a_connected_quorum_whichever_links_are_broken() {
    let links = Vec::from_iter((1..=5).flat_map(|from| (1..from).map(move |to| (from, to))));
    for mask in 0..1u32 << links.len() {
        let chosen = (0..links.len()).filter(|bit| mask & (1 << bit) != 0);
        let broken: Vec<(u64, u64)> = chosen.map(|bit| links[bit]).collect();
        let status = status_after(5, |all| {
            for (from, to) in &broken {
                report(all, *from).broken_links.push(failed_probe(*to));
            }
        });

        let counted = Vec::from_iter(status.members.iter().filter(|m| m.counted).map(|m| m.id));
        assert_eq!(status.health.healthy, broken.is_empty());
        assert_eq!(status.health.tolerates, counted.len().saturating_sub(3));
        for (from, to) in &broken {
            assert!(
                !counted.contains(from) || !counted.contains(to),
                "{broken:?}"
            );
        }
        if broken.iter().all(|(from, _)| *from == 5) {
            assert!(counted.len() >= 4, "{broken:?}");
        }
    }
}

#[test]
fn a_closed_port_for_proxies_degrades_the_cluster_but_costs_no_vote() {
    let status = status_after(3, |all| report(all, 2).closed_ports.push(failed_probe(3)));

    assert!(!status.health.healthy);
    assert_eq!(status.health.tolerates, 1);
}

#[test]
fn a_single_node_with_a_hung_disk_accepts_no_writes() {
    let status = status_after(1, |all| verdict(all, 1).overdue_sync = Some("hung".into()));

    assert!(!status.health.writable);
}

#[test]
fn a_dead_voter_is_seen_and_counted() {
    let answers = BTreeMap::from([
        (1, answer(1, true)),
        (2, answer(2, false)),
        (3, Err(MemberError::other("refused"))),
    ]);
    let s = summarize(
        &status(&[1, 2, 3], &[]),
        (Some(1), ANSWER),
        &answers,
        Timestamp(0),
        Vec::new(),
    );
    let h = &s.health;
    assert_eq!(
        (
            h.healthy,
            h.writable,
            h.voters,
            h.reachable_voters,
            h.tolerates
        ),
        (false, true, 3, 2, 0)
    );
    assert_eq!(
        (
            s.members[1].lag,
            s.members[1].last_contact_ms,
            s.members[0].last_contact_ms
        ),
        (Some(2), Some(5), None)
    );
    assert_eq!(s.warnings, ["node 3 (n3, h3:1) does not answer: refused"]);
    let answers = BTreeMap::from([
        (1, answer(1, false)),
        (2, Err(MemberError::other(""))),
        (3, Err(MemberError::other(""))),
    ]);
    let s = summarize(
        &status(&[1, 2, 3], &[]),
        (None, ANSWER),
        &answers,
        Timestamp(0),
        Vec::new(),
    );
    assert!(
        !s.health.writable
            && s.warnings[0].contains("recover")
            && s.health.summary.contains("1 of 3"),
        "{s:?}"
    );
}

#[test]
fn only_a_learner_that_would_make_the_voters_even_waits_for_another_node() {
    let waits = |voters: &[u64], learners: &[u64]| {
        let answers = voters
            .iter()
            .chain(learners)
            .map(|id| (*id, answer(*id, *id == 1)))
            .collect();
        let warnings = summarize(
            &status(voters, learners),
            (Some(1), ANSWER),
            &answers,
            Timestamp(0),
            Vec::new(),
        )
        .warnings;
        warnings
            .iter()
            .filter(|text| text.contains("will be promoted"))
            .map(|text| text.contains("one more node"))
            .collect::<Vec<_>>()
    };
    assert_eq!(waits(&[1], &[2]), [true]);
    assert_eq!(waits(&[1], &[2, 3]), [false, false]);
    assert_eq!(waits(&[1], &[2, 3, 4]), [false, false, true]);
    assert_eq!(waits(&[1, 2], &[3, 4]), [false, true]);
    assert!(waits(&[1, 2, 3, 4, 5, 6, 7], &[8]).is_empty());
}

#[test]
fn the_kind_of_an_error_and_not_its_text_shows_a_rejected_certificate() {
    let is_rejected = |error: MemberError| {
        let error = MemberError::of_connection(&std::io::Error::other(error));
        let status = status_after(3, |all| all.extend([(3, Err(error))]));
        let mut problems = status.members[2].problems.iter();
        problems.any(|problem| problem.kind == MemberProblemKind::Rejected)
    };

    assert!(is_rejected(MemberError::certificate_validity("expired")));
    assert!(is_rejected(MemberError::closed_after_handshake()));
    assert!(!is_rejected(MemberError::other("compare the clocks")));
}

#[test]
fn raft_and_not_the_probe_decides_whether_there_is_a_quorum() {
    let of = |error: MemberError, last_ack_ms| {
        let (mut leader, _) = answer(1, true).unwrap();
        leader
            .progress
            .iter_mut()
            .filter(|progress| progress.node != 1)
            .for_each(|progress| progress.last_ack_ms = Some(last_ack_ms));
        let status = status(&[1, 2, 3], &[]);
        let answers = BTreeMap::from([
            (1, Ok((leader, None))),
            (2, Err(error.clone())),
            (3, Err(error)),
        ]);
        let leader = has_quorum(&status, 1, &answers, ANSWER).then_some(1);
        let health = summarize(
            &status,
            (leader, ANSWER),
            &answers,
            Timestamp(0),
            Vec::new(),
        )
        .health;
        (health.writable, health.healthy)
    };
    assert_eq!(
        [
            of(MemberError::timed_out(ANSWER), 900),
            of(MemberError::timed_out(ANSWER), 1100),
            of(MemberError::other("refused"), 900)
        ],
        [(true, false), (false, false), (false, false)]
    );
}

#[test]
fn writes_are_accepted_only_where_a_majority_can_take_them() {
    let unable = |node, leader| {
        let (mut s, took) = answer(node, leader).unwrap();
        let why = format!("no space left on the disk that holds /{node}");
        s.alarms.push(why.clone());
        s.unwritable = why;
        Ok((s, took))
    };
    let health = |answers: [Answer; 3]| {
        let answers = (1..).zip(answers).collect();
        summarize(
            &status(&[1, 2, 3], &[]),
            (Some(1), ANSWER),
            &answers,
            Timestamp(0),
            Vec::new(),
        )
        .health
    };
    let full_leader = health([unable(1, true), answer(2, false), answer(3, false)]);
    assert!(
        !full_leader.writable && full_leader.summary.contains("the leader: no space left"),
        "{full_leader:?}"
    );
    let full_follower = health([answer(1, true), unable(2, false), answer(3, false)]);
    assert!(
        full_follower.writable && !full_follower.healthy && full_follower.tolerates == 0,
        "{full_follower:?}"
    );
    let two = health([answer(1, true), unable(2, false), unable(3, false)]);
    assert!(
        !two.writable && two.summary.contains("only 1 of 3 voters can take them"),
        "{two:?}"
    );
}

#[test]
fn what_to_do_is_said() {
    let s = summarize(
        &status(&[], &[]),
        (None, ANSWER),
        &BTreeMap::new(),
        Timestamp(0),
        Vec::new(),
    );
    assert!(
        !s.health.writable && s.warnings.len() == 1 && s.warnings[0].contains("advertises"),
        "{s:?}"
    );
    let mut answers = BTreeMap::from([
        (1, answer(1, true)),
        (2, answer(2, false)),
        (3, Err(MemberError::other("x"))),
    ]);
    report(&mut answers, 1).progress[2].matched = None;
    let s = summarize(
        &status(&[1], &[2, 3]),
        (Some(1), ANSWER),
        &answers,
        Timestamp(0),
        Vec::new(),
    );
    assert!(
        s.warnings
            .iter()
            .any(|w| w.contains("node 2") && w.contains("one more node")),
        "{:?}",
        s.warnings
    );
    assert!(
        s.warnings
            .iter()
            .any(|w| w.contains("node 3") && w.contains("remove 3")),
        "{:?}",
        s.warnings
    );
    let mut two = status(&[1, 2], &[]);
    two.members[0].member.address = "h2:1".to_owned();
    let answers = BTreeMap::from([(1, Err(MemberError::other("x"))), (2, answer(2, true))]);
    let s = summarize(&two, (Some(2), ANSWER), &answers, Timestamp(0), Vec::new());
    assert!(
        s.warnings.iter().any(|w| w.contains("replaced by node 2")),
        "{:?}",
        s.warnings
    );
    assert!(
        s.warnings
            .iter()
            .any(|w| w.contains("2 voters tolerate no more")),
        "{:?}",
        s.warnings
    );
}

/// The status of three voters, of which node 3 has reported that it is short of CPU.
fn status_with_overload(leader: Option<u64>, answers: [Answer; 3]) -> ClusterStatus {
    let mut status = status(&[1, 2, 3], &[]);
    status.members[2].overload = Some(NodeOverload {
        limit: OverloadLimit::Cpu,
        waiting_proxies: 900,
    });

    let answers = (1..).zip(answers).collect();
    summarize(
        &status,
        (leader, ANSWER),
        &answers,
        Timestamp(0),
        Vec::new(),
    )
}

#[test]
fn an_overloaded_member_is_named_and_leaves_the_cluster_healthy() {
    let (mut prober, _) = answer(2, false).unwrap();
    prober.closed_ports.push(failed_probe(3));

    let answers = [answer(1, true), Ok((prober, None)), answer(3, false)];
    let status = status_with_overload(Some(1), answers);

    assert!(status.health.healthy, "{status:#?}");
    assert_eq!(
        status.health.summary,
        "healthy: 3 of 3 voters answer, 1 more may fail; see the warning"
    );
    let expected = "node 3 (n3, h3:1): it is short of CPU, and about 900 proxies wait for it. Wait";
    assert!(status.warnings[0].starts_with(expected), "{status:#?}");
}

#[test]
fn an_overloaded_member_is_to_be_started_only_once_it_refuses_connections() {
    let status_after_error = |error| {
        let stopped = Err(MemberError::other("refused"));
        status_with_overload(None, [answer(1, false), stopped, Err(error)])
    };

    let late = status_after_error(MemberError::timed_out(ANSWER));
    assert!(late.members[2].overload.is_some());
    assert!(!late.warnings.concat().contains("Start"), "{late:#?}");

    let dead = status_after_error(MemberError::other("refused"));
    assert_eq!(dead.members[2].overload, None);
    assert!(dead.warnings[0].contains("Start the others"), "{dead:#?}");
}
