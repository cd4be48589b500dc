//! Settings of replication as they are stored when they are applied to a whole cluster.

use ikada_raft::{ClusterId, Settings};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// What is applied: times in milliseconds, and what stays in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Tuned {
    cluster: String,
    heartbeat: u64,
    election_min: u64,
    election_max: u64,
    proposal_deadline: u64,
    snapshot_deadline: u64,
    batch_linger: u64,
    keep_entries: u64,
    keep_bytes: u64,
}

fn ms(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

impl Tuned {
    pub(crate) fn of(cluster: ClusterId, s: &Settings) -> Tuned {
        Tuned {
            cluster: cluster.to_string(),
            heartbeat: ms(s.heartbeat),
            election_min: ms(s.election.0),
            election_max: ms(s.election.1),
            proposal_deadline: ms(s.proposal_deadline),
            snapshot_deadline: ms(s.snapshot_deadline),
            batch_linger: ms(s.batch_linger),
            keep_entries: s.keep_entries,
            keep_bytes: s.keep_bytes,
        }
    }

    pub(crate) fn is_of(&self, cluster: ClusterId) -> bool {
        self.cluster == cluster.to_string()
    }

    /// In the place of the values of a profile; what a node has of its own stays, as far as it goes
    /// with the rest.
    pub(crate) fn over(&self, own: &Settings, profile: &Settings) -> Settings {
        fn pick<T: PartialEq + Clone>(own: &T, profile: &T, tuned: T) -> T {
            if own == profile { tuned } else { own.clone() }
        }
        let time = Duration::from_millis;
        let election = pick(
            &own.election,
            &profile.election,
            (time(self.election_min), time(self.election_max)),
        );
        let deadline = pick(
            &own.proposal_deadline,
            &profile.proposal_deadline,
            time(self.proposal_deadline),
        );
        Settings {
            heartbeat: pick(&own.heartbeat, &profile.heartbeat, time(self.heartbeat)),
            proposal_deadline: if deadline > election.1 {
                deadline
            } else {
                time(self.proposal_deadline)
            },
            election,
            snapshot_deadline: pick(
                &own.snapshot_deadline,
                &profile.snapshot_deadline,
                time(self.snapshot_deadline),
            ),
            batch_linger: pick(
                &own.batch_linger,
                &profile.batch_linger,
                time(self.batch_linger),
            ),
            keep_entries: pick(&own.keep_entries, &profile.keep_entries, self.keep_entries),
            keep_bytes: pick(&own.keep_bytes, &profile.keep_bytes, self.keep_bytes),
            ..own.clone()
        }
    }
}
