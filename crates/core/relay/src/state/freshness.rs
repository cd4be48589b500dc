//! Whether a node has confirmed the configuration, and whether that has changed since it was saved.

use super::{RelayState, held::Name, resources::Resources};
use crate::{
    SavedConfiguration,
    certificate::{OwnCertificate, is_identity},
    wire::{ENDPOINTS, LISTENER, Request, Response, Secret},
};
use ikada_first_use::{
    REPORT_TYPE,
    catalogue::{TYPE_URL as CATALOGUE, Table},
    listed::PAGES_TYPE,
};
use ikada_pki::CertInfo;
use prost::Message;
use std::time::SystemTime;

/// The most urgent thing that has happened since the configuration was saved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unsaved {
    #[default]
    Nothing,
    Instances,
    /// Any other change, which may be a denial or a certificate.
    Policies,
    /// The control plane has rejected the proxy.
    Rejection,
}

#[derive(Default)]
pub struct ConfigFreshness {
    /// A node has sent listeners to this relay, and none has rejected the proxy since.
    pub is_confirmed: bool,
    /// Envoy was started from an earlier configuration, which no node has confirmed.
    pub is_stale: bool,
    pub is_rejected: bool,
    unsaved: Unsaved,
}

fn urgency_of(response: &Response) -> Unsaved {
    let upserted = response.resources.iter().map(|resource| &resource.name);
    let mut names = upserted.chain(&response.removed);
    let has_endpoints = |page: &String| Table::of_page(page) == Some(Table::Destinations);
    match &*response.type_url {
        REPORT_TYPE => Unsaved::Nothing,
        ENDPOINTS | PAGES_TYPE => Unsaved::Instances,
        CATALOGUE if names.all(has_endpoints) => Unsaved::Instances,
        _ => Unsaved::Policies,
    }
}

/// The certificate in an encoded `Secret`.
fn leaf(secret: &[u8]) -> Option<CertInfo> {
    let chain = Secret::decode(secret).ok()?.certificate?.chain?;
    let pem = [chain.inline_bytes, chain.inline_string].concat();
    let certificates = ikada_pki::certificates_der(&String::from_utf8_lossy(&pem)).ok()?;
    ikada_pki::parse_certificate(certificates.first()?).ok()
}

impl RelayState {
    pub(super) fn note_response(&mut self, response: &Response) {
        self.secrets.reports_missing = false;
        self.note_unsaved(urgency_of(response));
        if response.type_url == LISTENER {
            self.freshness = ConfigFreshness {
                is_confirmed: true,
                unsaved: Unsaved::Policies,
                ..ConfigFreshness::default()
            };
        }
    }

    /// An answer of Envoy decides which version of a resource is the last good one.
    pub(super) fn note_request(&mut self, request: &Request) {
        if request.error.is_some() || self.of_type(&request.type_url).has_superseded() {
            self.note_unsaved(match &*request.type_url {
                ENDPOINTS => Unsaved::Instances,
                _ => Unsaved::Policies,
            });
        }
    }

    /// An outage may have begun, so the last instances are saved at once.
    pub(super) fn note_disconnection(&mut self) {
        if self.freshness.unsaved == Unsaved::Instances {
            self.freshness.unsaved = Unsaved::Policies;
        }
    }

    pub(crate) fn note_unsaved(&mut self, unsaved: Unsaved) {
        self.freshness.unsaved = self.freshness.unsaved.max(unsaved);
    }

    pub(crate) fn on_rejected(&mut self) {
        self.freshness.is_confirmed = false;
        self.freshness.is_rejected = true;
        self.freshness.unsaved = Unsaved::Rejection;
    }

    pub fn is_stale(&self) -> bool {
        self.freshness.is_stale
    }

    /// Whether Envoy lacks a configuration, and may be given an earlier one.
    pub(crate) fn may_fall_back(&self) -> bool {
        !self.is_complete() && !self.freshness.is_rejected
    }

    /// Whether Envoy waits for a control plane that has sent no cluster, or that has gone since.
    pub(crate) fn is_unserved(&self, is_connected: bool) -> bool {
        let is_served = is_connected && self.clusters.is_complete;
        !self.node.is_empty() && !is_served
    }

    /// Whether a node and Envoy have said enough to replace or remove the saved configuration.
    pub(crate) fn can_save(&self) -> bool {
        let has_answered = || self.listeners.has_accepted_set() || self.listeners.has_rejected();
        self.freshness.unsaved == Unsaved::Rejection
            || (self.freshness.is_confirmed && self.is_complete() && has_answered())
    }

    /// Whether something of at least this urgency can be saved now.
    pub(crate) fn has_unsaved(&self, least: Unsaved) -> bool {
        self.freshness.unsaved >= least && self.can_save()
    }

    /// Whether Envoy has accepted its listeners, and [`Self::last_good`] has each that it uses.
    /// A listener that was left out could no longer protect its port.
    pub(crate) fn has_last_good(&self) -> bool {
        let is_outbound = |socket| self.catalogue.has_port(socket);
        let mut lost = self.listeners.without_last_good();
        self.listeners.has_accepted_set() && lost.all(|held| held.socket.is_some_and(is_outbound))
    }

    pub(crate) fn take_unsaved(&mut self) -> Unsaved {
        if self.has_unsaved(Unsaved::Instances) {
            std::mem::take(&mut self.freshness.unsaved)
        } else {
            Unsaved::Nothing
        }
    }

    /// Whether a resource that Envoy has asked for has yet to arrive.
    pub(crate) fn lacks_subscribed(&self) -> bool {
        self.types().any(Resources::lacks_subscribed)
    }

    /// Returns what a new Envoy can start from. It has no version that this one has rejected.
    pub(crate) fn last_good(&self) -> SavedConfiguration {
        SavedConfiguration {
            responses: self.types().filter_map(Resources::last_good).collect(),
            is_stale: true,
            ..self.save_catalogue()
        }
    }

    pub(crate) fn own_certificate(&self) -> OwnCertificate {
        let envoy = self.secrets.envoy.iter();
        let subscribed = envoy.flat_map(|envoy| &envoy.subscribed);

        let mut leaves = Vec::new();
        let mut without_leaf = OwnCertificate::Unused;
        for name in subscribed.filter(|name| is_identity(name)) {
            match self.secrets.get(name) {
                Some(held) => leaves.extend(leaf(&held.body)),
                None if self.secrets.reports_missing => return OwnCertificate::Dropped,
                None => without_leaf = OwnCertificate::Awaited,
            }
        }

        let first_to_expire = leaves.iter().min_by_key(|leaf| leaf.not_after);
        first_to_expire.map_or(without_leaf, |leaf| OwnCertificate::Held {
            not_before: leaf.not_before,
            not_after: leaf.not_after,
        })
    }

    /// Drops the certificates that have expired, and returns their names. Envoy then closes the
    /// connections that need them.
    pub(crate) fn drop_expired_certificates(&mut self, now: SystemTime) -> Vec<Name> {
        let is_expired = |secret: &[u8]| leaf(secret).is_some_and(|it| it.not_after <= now);
        let expired = self.secrets.discard(is_expired);
        self.secrets.reports_missing |= !expired.is_empty();
        expired
    }
}
