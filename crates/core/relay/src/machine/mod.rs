//! The relay's one entry for events. `queries` has what can be read of it.
//!
//! A program has one relay for each Envoy that it starts, tries or keeps. A reload takes these
//! steps:
//!
//! 1. The old program passes [`SidecarRelay::save_for_reload`] to the new one.
//! 2. That starts a relay with the next epoch. The saved configuration serves the old Envoy as its
//!    predecessor, and the own Envoy starts empty.
//! 3. After [`RelayEvent::TookOver`], the old Envoy gets only permissions until it exits. If the
//!    new Envoy fails instead, another relay starts with the old epoch, from
//!    [`SidecarRelay::save_predecessor`].

#[cfg(test)]
mod listed_tests;
mod queries;
#[cfg(test)]
mod tests;

use crate::{
    EnvoyRole, EnvoySession, FallbackSource, ListenerStage, RelayAction, RelayEvent, RelayState,
    RelayTime, SavedConfiguration, SessionEvent,
    certificate::CertificateWatch,
    confirm::{Confirmer, give_permissions},
    events::Effects,
    listeners::SavedListeners,
    names::FormerNames,
    saving::{SaveNumber, SaveSchedule},
    session::drop_expired_certificates,
    wire::LISTENER,
};
use ikada_listeners::Ids;
use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    net::IpAddr,
    time::Duration,
};

/// What a relay starts from.
#[derive(Default)]
pub struct RelayStart<'a> {
    /// The restart epoch of the own Envoy.
    pub epoch: u32,
    /// Only a sidecar has permissions to confirm.
    pub is_sidecar: bool,
    pub is_on_first_use: bool,
    /// The addresses that the application has used before, besides those in `saved`.
    pub in_use: BTreeSet<IpAddr>,
    /// What an earlier relay has passed on. Its epoch says which Envoy it is for.
    pub saved: Option<&'a SavedConfiguration>,
    /// It must differ from that of every earlier relay that has served the same Envoys.
    pub seed: u64,
}

pub struct SidecarRelay {
    epoch: u32,
    seed: u64,
    own: EnvoySession,
    /// The session of the predecessor, or of the lingering Envoy.
    old: Option<Box<EnvoySession>>,
    /// The listeners of the Envoy before the one that serves. A failed reload needs them again.
    lingering_listeners: Option<SavedListeners>,
    in_use: BTreeSet<IpAddr>,
    former_names: FormerNames,
    certificate: CertificateWatch,
    /// Only a sidecar has one.
    confirmer: Option<Confirmer>,
    saves: SaveSchedule,
    /// The save that the last [`RelayEvent::FlushRequested`] waits for.
    flush: Option<SaveNumber>,
}

fn new_stage(listeners: SavedListeners, seed: u64, role: EnvoyRole) -> ListenerStage {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, role));
    ListenerStage::new(listeners, Ids::starting_at(hash >> 16))
}

impl RelayStart<'_> {
    fn saved_for(&self, epoch: u32) -> Option<SavedConfiguration> {
        self.saved.filter(|saved| saved.epoch == epoch).cloned()
    }

    fn session(&self, role: EnvoyRole, mut saved: SavedConfiguration) -> EnvoySession {
        let stage = new_stage(saved.listeners.take().unwrap_or_default(), self.seed, role);
        let state = RelayState::new(self.in_use.clone(), saved);
        EnvoySession::new(role, state, stage, self.is_on_first_use)
    }
}

impl SidecarRelay {
    pub fn start(mut start: RelayStart<'_>, now: RelayTime) -> (SidecarRelay, Vec<RelayAction>) {
        let inherited = start.saved.into_iter().flat_map(|saved| &saved.in_use);
        let inherited = inherited.filter_map(|ip| ip.parse::<IpAddr>().ok());
        start.in_use.extend(inherited);

        let of_predecessor = start.epoch.checked_sub(1);
        let of_predecessor = of_predecessor.and_then(|epoch| start.saved_for(epoch));
        let mut of_own = start.saved_for(start.epoch).unwrap_or_default();
        // Either Envoy may get a held connection, and the next node may not know these addresses.
        if let Some(of_predecessor) = &of_predecessor {
            of_own.listed.clone_from(&of_predecessor.listed);
        }
        let mut relay = SidecarRelay {
            epoch: start.epoch,
            seed: start.seed,
            own: start.session(EnvoyRole::Own, of_own),
            old: of_predecessor.map(|it| Box::new(start.session(EnvoyRole::Predecessor, it))),
            lingering_listeners: start.saved.and_then(|it| it.lingering_listeners.clone()),
            in_use: start.in_use,
            former_names: FormerNames::default(),
            certificate: CertificateWatch::default(),
            confirmer: start.is_sidecar.then(Confirmer::default),
            saves: SaveSchedule::default(),
            flush: None,
        };

        let mut effects = Effects::at(now);
        if start.is_sidecar {
            for session in relay.accepting_mut() {
                session.stage.require_confirmations();
            }
        }
        let own = &mut relay.own;
        own.step(&mut effects, |it| drop_expired_certificates(it, now.wall));
        relay.settle(&mut effects);
        (relay, effects.actions)
    }

    /// Returns the actions that follow from an event, in the order in which to take them.
    pub fn handle(&mut self, event: RelayEvent, now: RelayTime) -> Vec<RelayAction> {
        let mut effects = Effects::at(now);
        self.apply(event, &mut effects);
        self.settle(&mut effects);
        effects.actions
    }

    /// When [`RelayEvent::TimePassed`] is due, as a [`RelayTime::elapsed`]. Each event may change
    /// it.
    pub fn next_deadline(&self) -> Option<Duration> {
        let deadlines = [
            self.confirmer.as_ref().and_then(Confirmer::next_deadline),
            self.saves.next_deadline(),
            self.former_names.expiry(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn apply(&mut self, event: RelayEvent, effects: &mut Effects) {
        match event {
            RelayEvent::Session(EnvoyRole::Own, event) => {
                if matches!(&event, SessionEvent::NodeResponse(it) if it.type_url == LISTENER) {
                    self.end_stream_of_predecessor(effects);
                }
                self.own.handle(event, effects);
            }
            RelayEvent::Session(role, event) => {
                if let Some(old) = self.old.as_mut().filter(|old| old.role() == role) {
                    old.handle(event, effects);
                }
            }
            RelayEvent::FirstUsesAnnounced(ips) => {
                self.in_use.extend(&ips);
                for session in self.accepting_mut() {
                    session.step(effects, |it| ips.iter().for_each(|ip| it.announce(*ip)));
                    session.ask_for_batch(effects);
                }
            }
            RelayEvent::FirstUseAnswerOverdue => {
                for session in self.accepting_mut() {
                    session.step(effects, RelayState::give_up_batch);
                }
            }
            RelayEvent::FirstUsesDue(ips) => {
                for session in self.accepting_mut() {
                    session.step(effects, |it| ips.iter().for_each(|ip| it.load(*ip)));
                }
            }
            RelayEvent::ListedAddressUsed(address) => {
                for session in self.accepting_mut() {
                    session.step(effects, |it| it.use_listed(address));
                }
            }
            RelayEvent::FallbackDue(source) => self.fall_back(source, effects),
            RelayEvent::LoginRefused => {
                // Only a new stream is certain to be confirmed.
                self.own.reopen_node_stream(effects);
                self.own.step(effects, RelayState::on_rejected);
            }
            RelayEvent::TookOver => self.on_took_over(effects),
            RelayEvent::LingeringExited => self.on_lingering_exited(effects),
            RelayEvent::StreamsUnchecked(fault) => {
                if let Some(confirmer) = &mut self.confirmer {
                    confirmer.note_stream_fault(fault, effects.now.elapsed);
                }
            }
            RelayEvent::DiskAttached => self.saves.attach(),
            RelayEvent::SavingStarted => self.saves.start(effects.now.elapsed),
            RelayEvent::SavingStopped => self.saves.stop(),
            RelayEvent::FlushRequested => self.flush = self.saves.request(),
            RelayEvent::Disk(outcome) => {
                self.saves.on_outcome(outcome, &mut self.own.state);
            }
            RelayEvent::CertificateCheckDue => {
                let certificate = self.own.state.own_certificate();
                let is_connected = self.own.is_connected();
                self.certificate
                    .observe(certificate, is_connected, effects.now.wall);
            }
            RelayEvent::TimePassed => {}
        }
    }

    /// Does what has become due after any event.
    fn settle(&mut self, effects: &mut Effects) {
        if let Some(confirmer) = &mut self.confirmer {
            confirmer.expire_for_predecessor(self.old.as_deref_mut(), effects);
        }

        // A confirmation can release listeners with other permissions.
        loop {
            if let Some(confirmer) = &mut self.confirmer {
                confirmer.deliver(&self.own, self.old.as_deref_mut(), &mut self.saves, effects);
            }
            self.saves.advance(&mut self.own, effects);

            let has_confirmed = self.confirmer.as_mut().is_some_and(|confirmer| {
                confirmer.confirm(&mut self.own, self.old.as_deref(), &self.saves, effects)
            });
            if !has_confirmed {
                break;
            }
        }

        let sessions = self.accepting_mut();
        let dropped = sessions.fold(None, |names, it| it.state.take_former_names().or(names));
        self.former_names.update(dropped, effects.now.elapsed);
    }

    /// Its node may be behind that of the own Envoy, and would then take a denial back.
    fn end_stream_of_predecessor(&mut self, effects: &mut Effects) {
        if let Some(old) = self.old.as_mut().filter(|old| old.has_node_stream()) {
            old.reopen_node_stream(effects);
        }
    }

    fn accepting_mut(&mut self) -> impl Iterator<Item = &mut EnvoySession> {
        let old = self.old.as_deref_mut();
        let predecessor = old.filter(|old| old.role() == EnvoyRole::Predecessor);
        std::iter::once(&mut self.own).chain(predecessor)
    }

    fn fall_back(&mut self, source: FallbackSource, effects: &mut Effects) {
        if !self.own.state.may_fall_back() {
            return;
        }
        let saved = match source {
            FallbackSource::File(saved) => *saved,
            FallbackSource::Predecessor => match self.session(EnvoyRole::Predecessor) {
                Some(predecessor) => predecessor.state.last_good(),
                None => return,
            },
        };

        let now = effects.now.wall;
        self.own.reopen_node_stream(effects);
        self.own.step(effects, |state| {
            state.restore(saved);
            drop_expired_certificates(state, now);
        });
    }

    /// The lingering Envoy has the predecessor's listeners, or after a failed reload the saved
    /// ones.
    fn on_took_over(&mut self, effects: &mut Effects) {
        if let Some(mut predecessor) = self.old.take_if(|it| it.role() == EnvoyRole::Predecessor) {
            self.lingering_listeners = Some(predecessor.stage.save_inbounds());
            predecessor.state.drop_catalogue();
            let names = predecessor.state.take_former_names();
            self.former_names.update(names, effects.now.elapsed);
        }
        if self.confirmer.is_none() {
            self.lingering_listeners = None;
        }
        let Some(listeners) = self.lingering_listeners.clone() else {
            return;
        };

        let mut stage = new_stage(listeners, self.seed, EnvoyRole::Lingering);
        stage.on_taken_over();
        let state = RelayState::new(BTreeSet::new(), SavedConfiguration::default());
        let mut lingering = EnvoySession::new(EnvoyRole::Lingering, state, stage, false);
        // It must never serve the permissions that it was saved with.
        give_permissions(&self.own, &mut lingering, effects);
        self.old = Some(Box::new(lingering));
        self.own
            .step_stage(effects, ListenerStage::note_other_permissions);
    }

    fn on_lingering_exited(&mut self, effects: &mut Effects) {
        self.lingering_listeners = None;
        let lingering = self.old.take_if(|it| it.role() == EnvoyRole::Lingering);
        if lingering.is_some() {
            self.own
                .step_stage(effects, ListenerStage::note_other_permissions);
        }
    }
}
