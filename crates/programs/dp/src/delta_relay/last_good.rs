//! Takes the last good configuration from a session, and gives it to one that no node serves.

use super::{
    Saved, ServiceLoader,
    state::{RelayState, Unsaved},
    wire::{Request, SECRET},
};
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::time::timeout;

const LOG_TARGET: &str = "ikada_dp::first_use::last_good";

/// A node that has sent the bootstrap configuration has this long to begin with xDS. One without a
/// quorum cannot register the proxy, and never does.
const XDS_TIMEOUT: Duration = Duration::from_secs(8);

/// Where a new Envoy can get its configuration during an outage.
pub enum Fallback {
    File(Box<Saved>),
    /// The previous Envoy of a hot restart has it.
    Predecessor,
}

pub(super) fn drop_expired_certificates(state: &mut RelayState) {
    for secret in state.drop_expired_certificates(SystemTime::now()) {
        tracing::error!(
            target: LOG_TARGET,
            %secret,
            "a saved certificate has expired and is not used, so the connections that need it \
             fail until the control plane is back"
        );
    }
}

/// A saved certificate may expire before Envoy asks for it.
pub(super) fn check_subscription(state: &mut RelayState, request: &Request) {
    if state.is_stale() && request.type_url == SECRET && !request.subscribe.is_empty() {
        drop_expired_certificates(state);
    }
}

impl ServiceLoader {
    fn is_own(&self, condition: impl FnOnce(&RelayState) -> bool) -> bool {
        self.own.get().is_some_and(|own| own.read(condition))
    }

    fn step_own(&self, event: impl FnOnce(&mut RelayState)) {
        if let Some(own) = self.own.get() {
            own.step(event);
        }
    }

    /// Gives Envoy an earlier configuration, unless it has one or the proxy was rejected.
    pub fn fall_back(&self, fallback: Fallback) {
        let Some(own) = self
            .own
            .get()
            .filter(|own| own.read(RelayState::may_fall_back))
        else {
            return;
        };
        let saved = match fallback {
            Fallback::File(saved) => *saved,
            Fallback::Predecessor => match self.predecessor.lock().upgrade() {
                Some(predecessor) => predecessor.read(RelayState::last_good),
                None => return,
            },
        };
        own.reconnect();
        own.step(|state| {
            state.restore(saved);
            drop_expired_certificates(state);
        });
    }

    /// Does that if the control plane leaves Envoy waiting.
    pub async fn fall_back_in_outage(self: Arc<Self>, fallback: Fallback) {
        let is_waiting = || {
            let is_connected = self.is_connected() == Some(true);
            self.is_own(|state| state.may_fall_back() && state.is_unserved(is_connected))
        };
        let is_over = || !self.is_own(RelayState::may_fall_back);
        while !is_over() {
            self.until(|| is_waiting() || is_over()).await;
            let _ = timeout(XDS_TIMEOUT, self.until(is_over)).await;
            if is_waiting() {
                tracing::warn!(
                    target: LOG_TARGET,
                    "the control plane has sent no configuration for {XDS_TIMEOUT:?}"
                );
                return self.fall_back(fallback);
            }
        }
    }

    pub fn is_stale(&self) -> bool {
        self.is_own(RelayState::is_stale)
    }

    /// The control plane has refused the proxy's login.
    pub fn on_rejected(&self) {
        if let Some(own) = self.own.get() {
            // Only a new stream is certain to be confirmed.
            own.reconnect();
            own.step(RelayState::on_rejected);
        }
    }

    pub fn has_unsaved(&self, least: Unsaved) -> bool {
        self.is_own(|state| state.has_unsaved(least))
    }

    pub fn lacks_subscribed(&self) -> bool {
        self.is_own(RelayState::lacks_subscribed)
    }

    /// Returns what has happened since the last call, if that can be saved now.
    pub fn take_unsaved(&self) -> Unsaved {
        let mut unsaved = Unsaved::Nothing;
        self.step_own(|state| unsaved = state.take_unsaved());
        unsaved
    }

    /// Undoes [`ServiceLoader::take_unsaved`].
    pub fn note_unsaved(&self, unsaved: Unsaved) {
        self.step_own(|state| state.note_unsaved(unsaved));
    }

    pub fn last_good(&self) -> Option<Saved> {
        self.own
            .get()?
            .read(|state| state.has_last_good().then(|| state.last_good()))
    }
}
