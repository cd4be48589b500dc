//! When certificates and tokens expire. `ikada-checks` lists them, so `ikadactl check` and the alerts see the same ones.

use super::MOST_LABELS;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

/// The expiry of a certificate or token. The times are in seconds.
pub struct Expiry {
    pub kind: &'static str,
    pub mesh: String,
    pub name: String,
    /// When it expires, since 1970.
    pub at: i64,
    /// How long before that it is a warning.
    pub warning: i64,
    /// How long before that it is critical.
    pub critical: i64,
}

/// Gauges that are set when they are scraped.
#[derive(Default)]
pub struct CredentialMetrics {
    expirations: Family<[(&'static str, String); 3], Gauge>,
    notices: Family<[(&'static str, String); 4], Gauge>,
}

impl CredentialMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let m = CredentialMetrics::default();
        registry.register("ikada_credential_expiration_timestamp_seconds", "When a certificate or token expires", m.expirations.clone());
        registry.register("ikada_credential_notice_seconds", "How long before its expiry a credential needs attention", m.notices.clone());
        m
    }

    /// Of several expiries with the same labels, and of more than [`MOST_LABELS`], it keeps those that need attention first.
    pub fn observe(&self, mut all: Vec<Expiry>) {
        all.sort_by_key(|expiry| expiry.at.saturating_sub(expiry.warning));
        self.expirations.clear();
        self.notices.clear();
        let mut room = MOST_LABELS;
        for expiry in all {
            let labels = [("kind", expiry.kind.to_owned()), ("mesh", expiry.mesh), ("name", expiry.name)];
            if room == 0 || self.expirations.get(&labels).is_some() {
                continue;
            }
            room -= 1;
            self.expirations.get_or_create(&labels).set(expiry.at);
            for (level, seconds) in [("warning", expiry.warning), ("critical", expiry.critical)] {
                let [kind, mesh, name] = labels.clone();
                self.notices.get_or_create(&[kind, mesh, name, ("level", level.to_owned())]).set(seconds);
            }
        }
    }
}
