//! Derives openraft's configuration from the [`Settings`].
//!
//! How the times hang together (checked in openraft 0.10.2):
//!
//! - An append must be answered within one heartbeat interval, and the transport gives it three
//!   quarters of that (`RPCOption::soft_ttl`): round trip, transfer of a batch and `fdatasync` of
//!   the follower have to fit.
//! - Followers trust a leader for a lease, which is the *longest* election timeout. Only after it,
//!   and a random time within the election range on top, does one of them stand (`raft_core.rs`,
//!   `leader_lease`). Two rounds of votes follow (pre-vote, vote).
//! - A follower that restarts grants its last leader a new lease.

use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use std::time::Duration;

pub use ikada_config_types::raft::{Derived, Profile, Settings, SettingsError};

/// Validates the settings and turns them into openraft's.
pub(crate) fn config(settings: &Settings) -> Result<Config, SettingsError> {
    settings.validate()?;
    let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    // A peer that does not answer is tried again soon, then less and less often, at least every two
    // leases.
    let first = millis(settings.heartbeat);
    let last = millis(settings.election.1.saturating_mul(2));
    Config {
        cluster_name: "ikada".to_owned(),
        heartbeat_interval: millis(settings.heartbeat),
        heartbeat_min_interval: Some(0),
        election_timeout_min: millis(settings.election.0),
        election_timeout_max: millis(settings.election.1),
        install_snapshot_timeout: millis(settings.snapshot_deadline),
        max_payload_entries: settings.append_entries,
        // One sync for as many entries as queued up.
        max_append_entries: Some(1024),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_every),
        // `RaftStore::shorten_log` purges.
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(4096),
        api_batch_capacity: Some(1024),
        api_batch_linger_ms: Some(millis(settings.batch_linger)),
        state_machine_channel_size: Some(1024),
        // Time for the notice of its removal to reach the others.
        removed_leader_step_down: StepDownPolicy::After(millis(
            settings.heartbeat.saturating_mul(5),
        )),
        // A leader whose lease has lapsed goes on with its heartbeats. Otherwise two answers that
        // each take half a lease would cost an election. `fitness::leadership` moves the leadership
        // from a node that reaches too few voters.
        quorum_loss_probe_interval: None,
        enable_pre_vote: Some(true),
        // A restarted leader asks for votes like everybody else.
        enable_leader_restore: Some(false),
        // A member whose disk was rolled back gets everything anew; `network` says so. Otherwise it
        // would count as up to date for ever. `PeerReports::check_candidate` guards its votes.
        allow_log_reversion: Some(true),
        backoff: Some(format!(
            "{first}ms {}ms ...{}ms",
            first.saturating_mul(2),
            last.max(first.saturating_mul(3))
        )),
        ..Config::default()
    }
    .validate()
    .map_err(|e| SettingsError(e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn openraft_accepts_the_profiles() {
        for settings in [Settings::lan(), Settings::wan()] {
            config(&settings).unwrap();
        }
    }

    proptest! {
        #[test]
        fn openraft_accepts_what_is_proposed(rtt in 0u64..2_000_000, part in 1u32..20, fsync in 0u64..1_000_000) {
            let rtt = Duration::from_micros(rtt);
            let fsync = Duration::from_micros(fsync);
            prop_assert_eq!(config(&Settings::propose((rtt / part, rtt), fsync)).map(drop), Ok(()));
        }
    }
}
