//! Delays the ACK of new permissions until nothing can bring the old ones back: neither the old
//! Envoy of a reload, nor a start from the saved configuration.

use crate::{delta_relay::RelaySession, listeners::Stage, outage::Writer};
use parking_lot::Mutex;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::timeout;

/// An Envoy that has lost its stream opens the next within 10 s.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Confirmer {
    own: Arc<RelaySession>,
    predecessor: Mutex<Option<Arc<RelaySession>>>,
    writer: Mutex<Weak<Writer>>,
}

impl Confirmer {
    pub fn new(own: Arc<RelaySession>, predecessor: Option<Arc<RelaySession>>) -> Arc<Confirmer> {
        own.step_stage(Stage::require_confirmations);
        Arc::new(Confirmer {
            own,
            predecessor: Mutex::new(predecessor),
            writer: Mutex::default(),
        })
    }

    /// Sets the session of the previous Envoy, or `None` once that has exited.
    pub fn set_predecessor(&self, session: Option<Arc<RelaySession>>) {
        // It must never serve the permissions that it was saved with.
        if let Some(session) = &session {
            self.give_permissions_to(session);
        }
        *self.predecessor.lock() = session;
        self.own.step_stage(Stage::note_other_permissions);
    }

    pub fn set_writer(&self, writer: &Arc<Writer>) {
        *self.writer.lock() = Arc::downgrade(writer);
    }

    /// Confirms each change of permissions, until dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            let revision = self.own.read_stage(Stage::permissions_revision);
            let changed = self
                .own
                .until_stage(|stage| stage.permissions_revision() != revision);
            tokio::select! {
                // The newer change confirms this one too.
                () = changed => {}
                error = self.deliver() => {
                    self.own.confirm_permissions(revision, error);
                    self.own
                        .until_stage(|stage| stage.permissions_revision() != revision)
                        .await;
                }
            }
        }
    }

    fn give_permissions_to(&self, predecessor: &RelaySession) {
        let inbounds = self.own.read_stage(Stage::newest_inbounds);
        predecessor.step_stage(|stage| stage.follow(inbounds));
    }

    /// Returns what lacks the permissions, if anything does.
    async fn deliver(&self) -> Option<String> {
        let (unsaved, unfollowed) = tokio::join!(self.save(), self.deliver_to_predecessor());
        unfollowed.or(unsaved)
    }

    async fn save(&self) -> Option<String> {
        let writer = self.writer.lock().upgrade()?;
        // A write that has begun must finish, so it gets a task of its own.
        let is_saved = tokio::spawn(async move { writer.flush().await }).await;
        matches!(is_saved, Ok(false)).then(|| {
            "Envoy has the permissions, but the disk has not taken them in time, so a start \
             without a control plane may bring back the earlier ones"
                .to_owned()
        })
    }

    async fn deliver_to_predecessor(&self) -> Option<String> {
        let predecessor = self.predecessor.lock().clone()?;
        self.give_permissions_to(&predecessor);
        let followed = predecessor.until_stage(Stage::has_followed);
        timeout(PREDECESSOR_TIMEOUT, followed).await.err().map(|_| {
            format!(
                "the previous Envoy has not taken the permissions within {PREDECESSOR_TIMEOUT:?}; \
                 restart the proxy to end its connections"
            )
        })
    }
}
