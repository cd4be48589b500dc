//! When certificates and tokens expire. `ikada-checks` lists them, so `ikadactl check` and the
//! alerts see the same ones.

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

/// The state of an external CA, as this node sees it.
pub struct CaState {
    pub mesh: String,
    /// The name of the backend or of the MeshIdentity.
    pub name: String,
    pub is_failing: bool,
    /// When the first certificate that it has to renew expires, in seconds since 1970.
    pub deadline: Option<i64>,
}

/// Gauges that are set when they are scraped.
#[derive(Default)]
pub struct CredentialMetrics {
    expirations: Family<[(&'static str, String); 3], Gauge>,
    notices: Family<[(&'static str, String); 4], Gauge>,
    ca_failures: Family<[(&'static str, String); 2], Gauge>,
    ca_deadlines: Family<[(&'static str, String); 2], Gauge>,
}

impl CredentialMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let m = CredentialMetrics::default();
        registry.register(
            "ikada_credential_expiration_timestamp_seconds",
            "When a certificate or token expires",
            m.expirations.clone(),
        );
        registry.register(
            "ikada_credential_notice_seconds",
            "How long before its expiry a credential needs attention",
            m.notices.clone(),
        );
        registry.register(
            "ikada_external_ca_failing",
            "1 if an external CA fails this node",
            m.ca_failures.clone(),
        );
        let help = "When the first certificate expires that an external CA has to renew";
        registry.register(
            "ikada_external_ca_deadline_timestamp_seconds",
            help,
            m.ca_deadlines.clone(),
        );
        m
    }

    /// Of more than [`MOST_LABELS`] external CAs, it keeps those that fail.
    pub fn observe_cas(&self, mut all: Vec<CaState>) {
        all.sort_by_key(|ca| !ca.is_failing);
        self.ca_failures.clear();
        self.ca_deadlines.clear();
        for ca in all.into_iter().take(MOST_LABELS) {
            let labels = [("mesh", ca.mesh), ("name", ca.name)];
            self.ca_failures
                .get_or_create(&labels)
                .set(ca.is_failing.into());
            if let Some(deadline) = ca.deadline {
                self.ca_deadlines.get_or_create(&labels).set(deadline);
            }
        }
    }

    /// Of several expiries with the same labels, and of more than [`MOST_LABELS`], it keeps those
    /// that need attention first.
    pub fn observe(&self, mut all: Vec<Expiry>) {
        all.sort_by_key(|expiry| expiry.at.saturating_sub(expiry.warning));
        self.expirations.clear();
        self.notices.clear();
        let mut room = MOST_LABELS;
        for expiry in all {
            let labels = [
                ("kind", expiry.kind.to_owned()),
                ("mesh", expiry.mesh),
                ("name", expiry.name),
            ];
            if room == 0 || self.expirations.get(&labels).is_some() {
                continue;
            }
            room -= 1;
            self.expirations.get_or_create(&labels).set(expiry.at);
            for (level, seconds) in [("warning", expiry.warning), ("critical", expiry.critical)] {
                let [kind, mesh, name] = labels.clone();
                self.notices
                    .get_or_create(&[kind, mesh, name, ("level", level.to_owned())])
                    .set(seconds);
            }
        }
    }
}
