//! Measures the live cluster, and proposes or applies settings of replication.

use crate::{
    ClusterError, Measured, TuneReport, TunedSetting,
    client::CallError,
    collect_status::ask_all,
    context::{NodeContext, no_leader},
    proto::{Percentiles, RoundTrip},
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

/// The part of a link's round trip that is due to distance, at least. Distance delays every call
/// alike. A starved node delays each differently, and even the fastest, so the spread is deducted.
fn distance(link: &RoundTrip) -> Option<u64> {
    let median = counted(link.time)?.p50;
    let fastest = link.fastest.unwrap_or(median);
    Some(fastest.saturating_sub(median.saturating_sub(fastest)))
}

/// The settings that fit the measurements with their reasons, or why there are none. `missing` has
/// the voters that were not measured.
fn proposal(
    current: &Settings,
    trips: (Duration, Duration),
    sync: Duration,
    missing: &[String],
) -> Result<(Settings, Vec<String>), String> {
    if !missing.is_empty() {
        return Err(format!(
            "node {} did not answer, and the settings have to fit its links too; try again when \
             all voters are reachable",
            missing.join(", ")
        ));
    }

    let (proposed, reasons) = current.advice(trips, sync);
    let failover = proposed.derived().worst_failover;
    if failover > LONGEST_FAILOVER {
        return Err(format!(
            "with round trips up to {} and syncs up to {} it would take up to {} s until a lost \
             leader is replaced. See whether a node lacks CPU or has a slow disk, and measure \
             again",
            text(trips.1),
            text(sync),
            failover.as_secs()
        ));
    }
    Ok((proposed, reasons))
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

    let is_alone = status.members.iter().filter(|m| m.voter).count() == 1;
    let mut measured = Vec::new();
    let mut missing = Vec::new();
    let mut longest_distance = 0;
    let mut slowest_trip = 0;
    let mut slowest_sync = 0;
    for m in &status.members {
        let id = m.member.id;
        let links: Vec<RoundTrip> = status
            .members
            .iter()
            .filter_map(|from| {
                of(from.member.id)?
                    .round_trips
                    .iter()
                    .find(|r| r.node == id)
            })
            .copied()
            .collect();
        let trips: Vec<Percentiles> = links.iter().filter_map(|link| counted(link.time)).collect();
        let sync = of(id).and_then(|s| counted(s.fsync));
        // A learner may be slow: nothing waits for it.
        if m.voter {
            if of(id).is_none() || (!is_alone && trips.is_empty()) {
                missing.push(id.to_string());
            }
            longest_distance = links
                .iter()
                .filter_map(distance)
                .fold(longest_distance, u64::max);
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
            error: answers
                .get(&id)
                .and_then(|a| a.as_ref().err())
                .map(ToString::to_string),
        });
    }
    if slowest_sync == 0 {
        return Err(ClusterError::Unavailable(
            "no voter has measured its disk; try again when the cluster accepts writes".to_owned(),
        ));
    }

    let trip = duration(slowest_trip);
    let sync = duration(slowest_sync);
    let trips = (duration(longest_distance), trip);
    let (proposed, mut reasons) = match proposal(&shared.settings, trips, sync, &missing) {
        Ok(advice) => advice,
        Err(why) if apply => {
            return Err(ClusterError::refused(format!("nothing was applied: {why}")));
        }
        Err(why) => {
            return Ok(TuneReport {
                measured,
                settings: table(&shared.settings, &shared.settings),
                reasons: vec![why],
                apply: "no settings can be proposed from this measurement".to_owned(),
            });
        }
    };

    let settings = table(&shared.settings, &proposed);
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

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn proposal_for(fastest_ms: u64, p99_ms: u64) -> Result<Settings, String> {
        let link = RoundTrip {
            node: 2,
            fastest: Some(fastest_ms * MS),
            time: Some(Percentiles {
                count: 200,
                p50: 40 * MS,
                p99: p99_ms * MS,
                max: p99_ms * MS,
            }),
        };
        let trips = (duration(distance(&link).unwrap()), duration(p99_ms * MS));
        proposal(&Settings::lan(), trips, duration(MS), &[]).map(|(settings, _)| settings)
    }

    #[test]
    fn starved_nodes_are_not_taken_for_separate_sites() {
        assert_eq!(
            proposal_for(12, 80).unwrap().batch_linger,
            Settings::lan().batch_linger
        );
        assert_eq!(
            proposal_for(35, 80).unwrap().batch_linger,
            Settings::wan().batch_linger
        );
    }

    #[test]
    fn settings_with_too_long_a_failover_are_not_proposed() {
        assert!(proposal_for(1, 600).unwrap_err().contains("lacks CPU"));
    }
}
