//! Measures the live cluster, and proposes or applies settings of replication.

use crate::{
    ClusterError, Measured, TuneReport, TunedSetting,
    client::CallError,
    collect_status::ask_all,
    context::{NodeContext, no_leader},
    proto::Percentiles,
    records,
    stored_settings::Tuned,
};
use ikada_raft::Settings;
use ikada_world::Replicator;
use std::{sync::Arc, time::Duration};

/// Writes that change nothing: every voter syncs its log for each.
const WRITES: usize = 128;
/// Most time for them.
const WRITING: Duration = Duration::from_secs(10);
/// Nobody wants to wait longer for a new leader: a measurement that leads there met something else
/// than links and disks.
const LONGEST_FAILOVER: Duration = Duration::from_secs(30);

fn duration(nanos: u64) -> Duration {
    Duration::from_nanos(nanos)
}

fn in_ms(nanos: u64) -> f64 {
    duration(nanos).as_secs_f64() * 1000.0
}

fn counted(p: Option<Percentiles>) -> Option<Percentiles> {
    p.filter(|p| p.count > 0)
}

fn text(d: Duration) -> String {
    format!("{}ms", d.as_millis())
}

/// Where two settings differ, and what is proposed; names as in the configuration.
fn table(now: &Settings, next: &Settings) -> Vec<TunedSetting> {
    let setting = |name: &str, current: String, proposed: String| TunedSetting {
        name: name.to_owned(),
        current,
        proposed,
    };
    vec![
        setting("heartbeat", text(now.heartbeat), text(next.heartbeat)),
        setting("electionMin", text(now.election.0), text(next.election.0)),
        setting("electionMax", text(now.election.1), text(next.election.1)),
        setting(
            "proposalDeadline",
            text(now.proposal_deadline),
            text(next.proposal_deadline),
        ),
        setting(
            "snapshotDeadline",
            text(now.snapshot_deadline),
            text(next.snapshot_deadline),
        ),
        setting(
            "batchLinger",
            text(now.batch_linger),
            text(next.batch_linger),
        ),
        setting(
            "keepEntries",
            now.keep_entries.to_string(),
            next.keep_entries.to_string(),
        ),
        setting(
            "keepBytes",
            now.keep_bytes.to_string(),
            next.keep_bytes.to_string(),
        ),
    ]
}

async fn store(shared: &NodeContext, settings: Option<&Tuned>) -> Result<(), ClusterError> {
    match shared.propose(vec![records::put_tuned(settings)]).await {
        Ok(_) => Ok(()),
        Err(e) => match CallError::from(e) {
            CallError::Failed(e) => Err(e),
            CallError::NotLeader => {
                Err(ClusterError::Unavailable(no_leader(&shared.store.status())))
            }
        },
    }
}

/// What is applied, as the whole cluster has it.
async fn stored(shared: &NodeContext) -> Result<Option<Tuned>, ClusterError> {
    let world = shared
        .store
        .linearizable()
        .await
        .map_err(|e| ClusterError::Unavailable(e.to_string()))?;
    Ok(records::tuned(&world, shared.cluster()))
}

pub(crate) async fn untune(shared: &NodeContext) -> Result<(), ClusterError> {
    if stored(shared).await?.is_none() {
        return Err(ClusterError::NotFound(
            "no settings were applied to the cluster".to_owned(),
        ));
    }
    store(shared, None).await
}

pub(crate) async fn tune(
    shared: &Arc<NodeContext>,
    apply: bool,
) -> Result<TuneReport, ClusterError> {
    let write = async {
        for _ in 0..WRITES {
            if shared.propose(Vec::new()).await.is_err() {
                return;
            }
        }
    };
    // Measuring a cluster that accepts no writes is worth something too, but its disks were not
    // asked.
    tokio::time::timeout(WRITING, write).await.ok();
    let status = shared.store.status();
    let answers = ask_all(shared, &status, true).await;
    if status.leader.is_none() {
        return Err(ClusterError::Unavailable(no_leader(&status)));
    }
    let of = |id: u64| {
        answers
            .get(&id)
            .and_then(|a| a.as_ref().ok())
            .map(|(s, _)| s)
    };
    let mut measured = Vec::new();
    let mut median_trip = 0;
    let mut slowest_trip = 0;
    let mut slowest_sync = 0;
    for m in &status.members {
        let id = m.member.id;
        let trips: Vec<Percentiles> = status
            .members
            .iter()
            .filter_map(|from| {
                counted(
                    of(from.member.id)?
                        .round_trips
                        .iter()
                        .find(|r| r.node == id)?
                        .time,
                )
            })
            .collect();
        let sync = of(id).and_then(|s| counted(s.fsync));
        // A learner may be slow: nothing waits for it.
        if m.voter {
            median_trip = trips.iter().map(|p| p.p50).fold(median_trip, u64::max);
            slowest_trip = trips.iter().map(|p| p.p99).fold(slowest_trip, u64::max);
            slowest_sync = slowest_sync.max(sync.map_or(0, |p| p.p99));
        }
        measured.push(Measured {
            id,
            name: m.member.name.clone(),
            round_trip_p50_ms: trips.iter().map(|p| p.p50).max().map(in_ms),
            round_trip_p99_ms: trips.iter().map(|p| p.p99).max().map(in_ms),
            fsync_p50_ms: sync.map(|p| in_ms(p.p50)),
            fsync_p99_ms: sync.map(|p| in_ms(p.p99)),
            error: answers.get(&id).and_then(|a| a.as_ref().err()).cloned(),
        });
    }
    if slowest_sync == 0 {
        return Err(ClusterError::Unavailable(
            "no voter has measured its disk; try again when the cluster accepts writes".to_owned(),
        ));
    }
    let trip = duration(slowest_trip);
    let sync = duration(slowest_sync);
    let trips = (duration(median_trip), trip);
    let proposed = Settings::propose(trips, sync);
    let settings = table(&shared.settings, &proposed);
    let mut reasons = Settings::reasons(trips, sync);
    reasons.extend(shared.settings.warnings(trip, sync));
    let silent: Vec<String> = measured
        .iter()
        .filter(|m| m.error.is_some())
        .map(|m| m.id.to_string())
        .collect();
    if !silent.is_empty() {
        reasons.push(format!(
            "measured without node {}, which did not answer",
            silent.join(", ")
        ));
    }
    let changes: Vec<String> = settings
        .iter()
        .filter(|s| s.current != s.proposed)
        .map(|s| format!("{}: {}", s.name, s.proposed))
        .collect();
    if apply {
        let voters = || status.members.iter().filter(|m| m.voter);
        let alone = voters().count() == 1;
        let missing = |id: u64| {
            measured.iter().any(|m| {
                m.id == id && (m.error.is_some() || !alone && m.round_trip_p99_ms.is_none())
            })
        };
        let missing: Vec<String> = voters()
            .map(|m| m.member.id)
            .filter(|id| missing(*id))
            .map(|id| id.to_string())
            .collect();
        if !missing.is_empty() {
            let nodes = missing.join(", ");
            return Err(ClusterError::refused(format!(
                "nothing was applied: node {nodes} did not answer, and the settings have to fit \
                 its links too; try again when all voters are reachable"
            )));
        }
        let failover = proposed.derived().worst_failover;
        if failover > LONGEST_FAILOVER {
            return Err(ClusterError::refused(format!(
                "nothing was applied: with round trips up to {} and syncs up to {} it would take \
                 up to {} s until a lost leader is replaced. See what is slow, and measure again",
                text(trip),
                text(sync),
                failover.as_secs()
            )));
        }
        // Also when they are those of this node: others may have other ones.
        let wanted = Tuned::of(shared.cluster(), &proposed);
        if stored(shared).await?.as_ref() != Some(&wanted) {
            store(shared, Some(&wanted)).await?;
        }
    }
    let apply = if changes.is_empty() {
        "nothing to change here: the settings fit the cluster".to_owned()
    } else if apply {
        "applied: every node uses the proposed values after its next restart. Restart the nodes \
         one after another, the leader last. A node whose configuration has raft.profile custom \
         keeps its own"
            .to_owned()
    } else {
        format!(
            "to apply this to all nodes: `ikadactl cluster tune --apply`, or set raft: {{profile: \
             custom, {}}} in the configuration of every node; then restart the nodes one after \
             another, the leader last, as settings take effect at start",
            changes.join(", ")
        )
    };
    Ok(TuneReport {
        measured,
        settings,
        reasons,
        apply,
    })
}
