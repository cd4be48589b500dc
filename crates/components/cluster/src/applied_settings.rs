//! Settings of replication that were applied to the whole cluster
//! (`ikadactl cluster tune --apply`).
//!
//! Raft takes its times when it starts, before there is a world to read them from. So what was
//! applied is replicated, every node keeps a copy in a file beside its certificate, and starts with
//! that the next time. A node that joins gets it with the answer. A cluster that is made from a
//! copy of another one does not use it.

use crate::{StartError, context::NodeContext, identity::PeerDir, records, stored_settings::Tuned};
use ikada_raft::{ClusterId, Settings};
use ikada_world::Replicator;
use std::{sync::Arc, time::Duration};
use tokio::{sync::broadcast::error::RecvError, time::Instant};
use tokio_util::sync::CancellationToken;

/// Wait before a file that could not be written is tried again.
const RETRY: Duration = Duration::from_secs(10);

/// The settings that a node of this cluster starts with when `own` are those of its configuration,
/// made from `profile`: with what was applied to the cluster, if anything was. `None`: its own.
///
/// # Errors
/// The file cannot be read. One that says nothing useful is left alone, with a warning.
pub(crate) fn tuned(
    dir: &PeerDir,
    cluster: ClusterId,
    own: &Settings,
    profile: &Settings,
) -> Result<Option<Settings>, StartError> {
    let Some(text) = dir.tuned()? else {
        return Ok(None);
    };
    let settings = match serde_json::from_str::<Tuned>(&text) {
        Ok(tuned) if !tuned.is_of(cluster) => return Ok(None),
        Ok(tuned) => Ok(tuned.over(own, profile)),
        Err(e) => Err(e.to_string()),
    };
    match settings.and_then(|s| s.validate().map_err(|e| e.to_string()).map(|()| s)) {
        Ok(settings) => Ok(Some(settings).filter(|s| s != own)),
        Err(e) => {
            tracing::warn!(
                "the settings that were applied with `ikadactl cluster tune --apply` do not fit \
                 this node, which keeps its own: {e}"
            );
            Ok(None)
        }
    }
}

impl NodeContext {
    /// Keeps the file of this node as the world says.
    fn keep_tuned(&self) -> Result<(), StartError> {
        let wanted = records::tuned_text(&self.store.world());
        if self.dir.tuned()? == wanted {
            return Ok(());
        }
        self.dir.set_tuned(wanted.as_deref())?;
        let what = if wanted.is_some() {
            "new replication settings were applied"
        } else {
            "the applied replication settings were reset"
        };
        tracing::info!("{what}; they take effect when this node restarts");
        Ok(())
    }

    pub(crate) async fn run_tuned(self: Arc<Self>, stop: CancellationToken) {
        let mut bus = self.store.subscribe();
        // Before it has caught up, the world of a new node says nothing.
        let mut ready = self.store.ready();
        tokio::select! {
            () = stop.cancelled() => return,
            caught_up = ready.wait_for(|ready| *ready) => if caught_up.is_err() { return },
        }
        let mut look = Some(Instant::now());
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep_until(look.unwrap_or_else(Instant::now)), if look.is_some() => {
                    look = self.keep_tuned().inspect_err(|e| tracing::warn!("{e}")).is_err().then(|| Instant::now() + RETRY);
                }
                change = bus.recv() => match change {
                    Ok(changes) if changes.policy.iter().filter_map(ikada_world::Change::key).any(records::is_tuned) => look = Some(Instant::now()),
                    Ok(_) => {}
                    Err(RecvError::Lagged(_)) => look = Some(Instant::now()),
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_node_has_of_its_own_stays() {
        let lan = Settings::lan();
        let wan = Settings::wan();
        let of = |s: &Settings| Tuned::of(ClusterId([1; 16]), s);
        assert_eq!(
            of(&wan).over(&lan, &lan),
            Settings {
                append_entries: lan.append_entries,
                ..wan.clone()
            }
        );
        let own = Settings {
            keep_entries: 7,
            snapshot_every: 9,
            ..lan.clone()
        };
        let tuned = of(&wan).over(&own, &lan);
        assert_eq!(
            (tuned.keep_entries, tuned.snapshot_every, tuned.heartbeat),
            (7, 9, wan.heartbeat)
        );
        // Its own deadline would be over before an election is.
        let own = Settings {
            proposal_deadline: Duration::from_secs(3),
            ..lan.clone()
        };
        let tuned = of(&wan).over(&own, &lan);
        assert_eq!(tuned.proposal_deadline, wan.proposal_deadline);
        tuned.validate().unwrap();
    }
}
