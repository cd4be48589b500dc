//! Delays the ACK of new permissions until nothing can bring the old ones back: neither the old
//! Envoy of a reload, nor a start from the saved configuration.
//!
//! The stage of the own Envoy counts each change of permissions, and keeps its ACK until that
//! revision is confirmed. A newer change confirms the earlier ones too. If the disk or the old
//! Envoy is too slow, the ACK becomes a NACK that says so. So it does during a [`StreamFault`].
//!
//! With the scope `mesh`, a new inbound or a restriction of the outside has no effect until the
//! firewall redirects those connections. So the ACK also waits for the kernel.
//!
//! Only the own Envoy's stream confirms. What a node sends the predecessor reaches neither the disk
//! nor the own Envoy.

use crate::{
    EnvoyRole, EnvoySession, FLUSH_TIMEOUT, ListenerStart, StreamFault,
    events::Effects,
    saving::{SaveNumber, SaveSchedule},
};
use ikada_listeners::REPORT_INTERVAL;
use std::time::Duration;

/// An Envoy that has lost its stream opens the next within 10 s.
pub const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(20);
/// A node sends no further listeners while it waits for an answer, so the predecessor's stream
/// waits only this long for the own Envoy's to replace it.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// It counts from when Envoy has the listeners, and outlasts a restart of `ikada-dp firewall`.
const FIREWALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A fault that has not recurred for this long is over.
const STREAM_FAULT_LIFETIME: Duration = REPORT_INTERVAL.saturating_mul(2);

/// How far the permissions are on their way to the disk, the old Envoy or the firewall.
#[derive(Clone, Copy, PartialEq)]
enum DeliveryState {
    Awaited { deadline: Duration },
    Done,
    TimedOut,
}

impl DeliveryState {
    fn deadline(self) -> Option<Duration> {
        match self {
            DeliveryState::Awaited { deadline } => Some(deadline),
            DeliveryState::Done | DeliveryState::TimedOut => None,
        }
    }

    fn update(&mut self, now: Duration, is_done: impl FnOnce() -> bool) {
        let Some(deadline) = self.deadline() else {
            return;
        };
        if is_done() {
            *self = DeliveryState::Done;
        } else if now >= deadline {
            *self = DeliveryState::TimedOut;
        }
    }
}

/// A revision of the permissions that is not confirmed yet.
struct UnconfirmedRevision {
    revision: u64,
    /// It is `None` if no configuration is saved.
    save: Option<SaveNumber>,
    to_disk: DeliveryState,
    to_old_envoy: DeliveryState,
    to_firewall: DeliveryState,
}

impl UnconfirmedRevision {
    fn next_deadline(&self) -> Option<Duration> {
        let deliveries = [self.to_disk, self.to_old_envoy, self.to_firewall];
        deliveries.into_iter().filter_map(|it| it.deadline()).min()
    }

    /// Says what lacks the permissions, if anything does.
    fn error(&self) -> Option<String> {
        if self.to_firewall == DeliveryState::TimedOut {
            Some(format!(
                "Envoy has the listeners, but the firewall has not taken them within \
                 {FIREWALL_TIMEOUT:?}, so connections may bypass them; see the logs of the proxy \
                 and of ikada-dp-firewall"
            ))
        } else if self.to_old_envoy == DeliveryState::TimedOut {
            Some(format!(
                "the previous Envoy has not taken the permissions within {PREDECESSOR_TIMEOUT:?}; \
                 restart the proxy to end its connections"
            ))
        } else if self.to_disk == DeliveryState::TimedOut {
            let error = "Envoy has the permissions, but the disk has not taken them in time, so a \
                         start without a control plane may bring back the earlier ones";
            Some(error.to_owned())
        } else {
            None
        }
    }
}

#[derive(Default)]
pub struct Confirmer {
    /// The last revision whose delivery has begun.
    begun: Option<u64>,
    unconfirmed: Option<UnconfirmedRevision>,
    /// When the predecessor's answer to new permissions becomes a NACK.
    predecessor_deadline: Option<Duration>,
    /// The last one, and when it occurred.
    stream_fault: Option<(StreamFault, Duration)>,
    /// The node has got a NACK, because the firewall lacked something.
    has_blamed_firewall: bool,
}

pub fn give_permissions(own: &EnvoySession, old: &mut EnvoySession, effects: &mut Effects) {
    let inbounds = own.stage.newest_inbounds();
    old.step_stage(effects, |stage| stage.follow(inbounds));
}

impl Confirmer {
    pub fn note_stream_fault(&mut self, fault: StreamFault, now: Duration) {
        self.stream_fault = Some((fault, now));
    }

    /// A NACK of the first listeners would fail a start or a reload.
    fn stream_error(&self, own: &EnvoySession, now: Duration) -> Option<String> {
        let (fault, at) = self.stream_fault?;
        let applies = own.stage.start() == ListenerStart::Accepted;
        (applies && now < at + STREAM_FAULT_LIFETIME).then(|| {
            format!("Envoy has the permissions, but a denied client's streams may go on: {fault}")
        })
    }

    /// Sends the permissions to the disk and to the `old` Envoy, if they have changed.
    pub fn deliver(
        &mut self,
        own: &EnvoySession,
        old: Option<&mut EnvoySession>,
        saves: &mut SaveSchedule,
        effects: &mut Effects,
    ) {
        let revision = own.stage.permissions_revision();
        if self.begun.replace(revision) == Some(revision) {
            return;
        }

        if let Some(old) = old {
            give_permissions(own, old, effects);
        }
        let now = effects.now.elapsed;
        self.unconfirmed = Some(UnconfirmedRevision {
            revision,
            save: saves.request_for_permissions(),
            to_disk: DeliveryState::Awaited {
                deadline: now + FLUSH_TIMEOUT,
            },
            to_old_envoy: DeliveryState::Awaited {
                deadline: now + PREDECESSOR_TIMEOUT,
            },
            to_firewall: DeliveryState::Awaited {
                deadline: now + FIREWALL_TIMEOUT,
            },
        });
    }

    /// Lets the ACKs pass if all deliveries have ended, and returns true then.
    pub fn confirm(
        &mut self,
        own: &mut EnvoySession,
        old: Option<&EnvoySession>,
        saves: &SaveSchedule,
        effects: &mut Effects,
    ) -> bool {
        let has_rules = own.state.has_firewall_rules();
        // A node sends rejected listeners again only on a new stream.
        if has_rules && std::mem::take(&mut self.has_blamed_firewall) {
            own.reopen_node_stream(effects);
        }

        let Some(unconfirmed) = &mut self.unconfirmed else {
            return false;
        };
        let now = effects.now.elapsed;
        let is_saved = unconfirmed.save.is_none_or(|it| saves.has_secured(it));
        unconfirmed.to_disk.update(now, || is_saved);
        let has_followed = || old.is_none_or(|old| old.stage.has_followed());
        unconfirmed.to_old_envoy.update(now, has_followed);
        if let DeliveryState::Awaited { deadline } = &mut unconfirmed.to_firewall
            && !own.stage.has_applied_all()
        {
            *deadline = now + FIREWALL_TIMEOUT;
        }
        unconfirmed.to_firewall.update(now, || has_rules);

        if unconfirmed.next_deadline().is_some() {
            return false;
        }
        let error = self.unconfirmed.as_ref().and_then(|it| it.error());
        let error = error.or_else(|| self.stream_error(own, now));
        // Only an answer that Envoy has already given can become a NACK.
        if error.is_some() && !own.stage.is_answered() {
            return false;
        }

        if let Some(ended) = self.unconfirmed.take() {
            self.has_blamed_firewall |= ended.to_firewall == DeliveryState::TimedOut;
            own.confirm_permissions(ended.revision, error.as_deref(), effects);
        }
        true
    }

    /// NACKs the permissions that a node has sent the predecessor, once they have waited too long.
    pub fn expire_for_predecessor(
        &mut self,
        old: Option<&mut EnvoySession>,
        effects: &mut Effects,
    ) {
        let predecessor = old.filter(|old| old.role() == EnvoyRole::Predecessor);
        let Some(predecessor) = predecessor.filter(|it| it.stage.awaits_confirmation()) else {
            self.predecessor_deadline = None;
            return;
        };

        let now = effects.now.elapsed;
        let deadline = self.predecessor_deadline.take();
        let deadline = deadline.unwrap_or(now + SUCCESSOR_TIMEOUT);
        if now < deadline {
            self.predecessor_deadline = Some(deadline);
            return;
        }
        let error = "the proxy is being reloaded, and only its previous Envoy has the permissions";
        let revision = predecessor.stage.permissions_revision();
        predecessor.confirm_permissions(revision, Some(error), effects);
    }

    pub fn next_deadline(&self) -> Option<Duration> {
        let of_own = self.unconfirmed.iter().filter_map(|it| it.next_deadline());
        of_own.chain(self.predecessor_deadline).min()
    }
}
