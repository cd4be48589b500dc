//! What can be read of the relay between two events.

use super::SidecarRelay;
use crate::{
    CertificateStatus, EnvoyRole, EnvoySession, LoadProgress, SavedConfiguration,
    wire::UNKNOWN_VERSION,
};
use std::net::{IpAddr, SocketAddr};

impl SidecarRelay {
    pub fn own(&self) -> &EnvoySession {
        &self.own
    }

    pub fn session(&self, role: EnvoyRole) -> Option<&EnvoySession> {
        let mut all = std::iter::once(&self.own).chain(self.old.as_deref());
        all.find(|session| session.role() == role)
    }

    /// The sessions of the Envoys that may accept a connection.
    pub fn accepting(&self) -> impl Iterator<Item = &EnvoySession> {
        std::iter::once(&self.own).chain(self.session(EnvoyRole::Predecessor))
    }

    pub fn is_sidecar(&self) -> bool {
        self.confirmer.is_some()
    }

    pub fn is_in_use(&self, ip: IpAddr) -> bool {
        self.in_use.contains(&ip)
    }

    /// Whether a held connection to this address is a call by address.
    pub fn is_listed(&self, address: SocketAddr) -> bool {
        self.accepting().any(|it| it.state.is_listed(address))
    }

    /// How far each accepting Envoy is with an address. Without a `port`, it is about all ports.
    pub fn progress(&self, ip: IpAddr, port: Option<u16>) -> Vec<LoadProgress> {
        let sessions = self.accepting();
        sessions.map(|it| it.state.progress(ip, port)).collect()
    }

    /// The addresses that the catalogue has for a name in lower case.
    pub fn resolve(&self, name: &str) -> Vec<IpAddr> {
        match self.accepting().find_map(|session| session.state.names()) {
            Some(names) => names.resolve(name),
            None => self.former_names.resolve(name),
        }
    }

    /// Whether the own Envoy lacks a configuration, and may be given an earlier one.
    pub fn may_fall_back(&self) -> bool {
        self.own.state.may_fall_back()
    }

    /// Whether that is so, and it waits for a node that does not serve it.
    pub fn needs_fallback(&self) -> bool {
        self.may_fall_back() && self.own.state.is_unserved(self.own.is_connected())
    }

    /// Whether the save of the last [`crate::RelayEvent::FlushRequested`] has yet to end.
    pub fn is_flushing(&self) -> bool {
        self.flush.is_some_and(|it| !self.saves.has_finished(it))
    }

    /// The proxy's certificate at the last check, if it has one from the control plane.
    pub fn certificate(&self) -> Option<CertificateStatus> {
        self.certificate.status
    }

    /// Whether the proxy had a certificate at the last check, and can wait for the next one.
    pub fn has_lasting_certificate(&self) -> bool {
        self.certificate.is_lasting
    }

    /// Returns what the next program needs to serve the own Envoy.
    pub fn save_for_reload(&self) -> Option<SavedConfiguration> {
        self.save(&self.own, self.epoch)
    }

    /// Returns what the next Envoy needs to start without a node, after the own one has crashed.
    pub fn save_for_restart(&self) -> Option<SavedConfiguration> {
        self.save(&self.own, 0)
    }

    /// Returns what the predecessor has been given until now. It may have followed a node or its
    /// successor during a reload that fails, so what was saved before that would roll it back.
    pub fn save_predecessor(&self) -> Option<SavedConfiguration> {
        let predecessor = self.session(EnvoyRole::Predecessor)?;
        let mut saved = self.save(predecessor, self.epoch.saturating_sub(1))?;

        let followed = predecessor.stage.followed_inbounds();
        saved.restrict(&followed);
        // Only a node's listener ends the following, so the node has to send it again.
        for listener in saved.listeners_mut() {
            if followed.contains_key(&listener.name) {
                UNKNOWN_VERSION.clone_into(&mut listener.version);
            }
        }
        Some(saved)
    }

    fn save(&self, session: &EnvoySession, epoch: u32) -> Option<SavedConfiguration> {
        session.state.is_complete().then(|| SavedConfiguration {
            epoch,
            in_use: self.in_use.iter().map(IpAddr::to_string).collect(),
            listeners: Some(session.stage.save()),
            lingering_listeners: self.lingering_listeners.clone(),
            ..session.state.save()
        })
    }
}
