//! Issues, keeps and renews the certificates of the connected proxies.
//!
//! [`Certificates`] has what all proxies share, and a [`Holder`] has the certificates of one
//! stream. Neither knows streams, generation or the insight writer: they tell the caller when a
//! proxy has to be regenerated or its insight has changed. A holder's lock is therefore taken last.

mod admin;
mod authorities;
mod clock;
mod egress;
mod error;
mod holder;
mod links;
mod obtain;
mod planned;
mod renewals;
mod version;
mod workload;

pub(crate) use error::CertificateError;
pub(crate) use holder::{Holder, MtlsInsight};
pub use links::ExternalCaState;
pub use planned::PlannedCertificate;

use ikada_envoy::ProxySecrets;
use ikada_metrics::Metrics;
use ikada_model::{ProxyId, ProxyKind, Resource};
use ikada_pki::Renewal;
use ikada_world::{Replicator, World};
use ikada_xds::Encoded;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

/// The pause after a failed renewal. It is the default of Kuma's
/// `general.certGenerationBaseBackoff`.
const RENEWAL_RETRY: Duration = Duration::from_secs(5);
/// A proxy that has a certificate and waits for the next one is regenerated when that arrives, and
/// else after this long.
const AWAITED_RETRY: Duration = Duration::from_secs(300);

/// The CAs and the renewal schedule of one node.
pub(crate) struct Certificates {
    pub clock: clock::IssuingClock,
    zone: String,
    metrics: Arc<Metrics>,
    cas: authorities::CaCache,
    renewals: renewals::Renewals,
    links: links::Links,
}

impl Certificates {
    pub fn new(store: Arc<dyn Replicator>, zone: String, metrics: Arc<Metrics>) -> Certificates {
        Certificates {
            clock: clock::IssuingClock::new(store),
            zone,
            metrics,
            cas: authorities::CaCache::default(),
            renewals: renewals::Renewals::default(),
            links: links::Links::default(),
        }
    }

    /// Starts to track a stream. It takes over the certificates of `previous`, the proxy's older
    /// stream on this node.
    pub fn attach(&self, holder: &Arc<Holder>, previous: Option<&Holder>) {
        let inherited = previous.map(|previous| {
            let mut from = previous.state.lock();
            (
                from.identity.take(),
                from.admin_listener.take(),
                from.insight.take(),
                std::mem::take(&mut from.egress),
            )
        });
        let state = &mut *holder.state.lock();
        (
            state.identity,
            state.admin_listener,
            state.insight,
            state.egress,
        ) = inherited.unwrap_or_default();
        if state.identity.is_some() {
            state.claim_until = None;
        }
        if let Some(at) = state.next_deadline() {
            self.renewals.add(at, holder);
        }
    }

    /// Stops tracking a stream that has closed.
    pub fn detach(&self, holder: &Holder) {
        self.renewals.remove(holder);
        holder.state.lock().wait = None;
    }

    /// Returns the secrets that a proxy is generated with, and issues the certificates that are
    /// missing or due. `resource` is the proxy's Dataplane, ZoneIngress or ZoneEgress in `world`.
    /// The generated resources then go through [`Certificates::encode`].
    pub fn secrets(
        &self,
        world: &World,
        holder: &Arc<Holder>,
        resource: &Resource,
        has_admin: bool,
    ) -> Result<ProxySecrets, CertificateError> {
        let mut secrets = match holder.id.kind {
            ProxyKind::Dataplane => {
                self.workload_secrets(world, holder, resource)
                    .inspect_err(|error| {
                        if error.is_of_the_ca() {
                            self.metrics.cert_generation_failure(&holder.id.mesh);
                        }
                    })?
            }
            ProxyKind::Egress => self.egress_secrets(world, holder)?,
            ProxyKind::Ingress => ProxySecrets::default(),
        };
        if has_admin {
            // `encode` puts the certificate into the listener, unless the proxy has one.
            secrets.admin_server = Some(Default::default());
            secrets.admin_ca = Some(self.cas.admin(world)?.1.clone());
        }
        Ok(secrets)
    }

    /// Returns the proxy's own form of a generated resource that holds its private key, and `None`
    /// for every other resource.
    pub fn encode(
        &self,
        world: &World,
        holder: &Holder,
        resource: &Resource,
        generated: &ikada_xds::Resource,
    ) -> Result<Option<Arc<Encoded>>, CertificateError> {
        if holder.id.kind == ProxyKind::Dataplane && workload::is_identity_secret(generated) {
            return Ok(Some(workload::identity_secret(holder, generated)));
        }
        if holder.id.kind == ProxyKind::Egress
            && workload::is_identity_secret(generated)
            && holder.state.lock().egress.lacks(&generated.name)
        {
            return Ok(Some(Encoded::undecided(
                &generated.name,
                generated.type_url,
            )));
        }
        admin::is_admin_listener(generated)
            .then(|| self.admin_listener(world, holder, resource, generated))
            .transpose()
    }

    /// Ends a generation, whether it succeeded or not. If it left a due certificate in place, the
    /// renewal is retried after a pause. Returns whether [`Holder::insight`] has changed.
    #[must_use]
    pub fn end_generation(&self, holder: &Arc<Holder>) -> bool {
        let now = self.clock.now();
        let mut state = holder.state.lock();
        let renewal = state.identity.as_ref().map(workload::Identity::renewal);
        let is_due = renewal.is_some_and(|renewal| renewal.is_due(now));
        state.retry_at = match &state.wait {
            Some(wait) if state.identity.is_some() && !wait.is_new() => Some(now + AWAITED_RETRY),
            Some(_) => Some(now + obtain::MAX_WAIT),
            None => is_due.then(|| now + RENEWAL_RETRY),
        };
        if let Some(at) = state.retry_at.or(renewal.map(Renewal::due_at)) {
            self.renewals.add(at, holder);
        }
        std::mem::take(&mut state.insight_changed)
    }

    /// Returns the proxies that have to be regenerated for their certificates now, and the time at
    /// which to ask again.
    pub fn take_due(&self) -> (Vec<ProxyId>, Option<SystemTime>) {
        let now = self.clock.now();
        let mut due = Vec::new();
        if self.clock.take_recovery() {
            due = self.renewals.proxies();
        }
        while let Some(holder) = self.renewals.pop_due(now) {
            let deadline = holder.state.lock().next_deadline();
            match deadline {
                Some(at) if at <= now => due.push(holder.id.clone()),
                // The deadline has moved since it was scheduled.
                Some(at) => self.renewals.add(at, &holder),
                None => {}
            }
        }
        (due, self.renewals.next())
    }

    /// The entries of `supportedBackends` for a trust bundle. `is_current` says that the proxy's
    /// certificate is from the CA that issues.
    fn receipts(
        &self,
        world: &World,
        bundle: &authorities::TrustBundle,
        is_current: bool,
    ) -> Vec<String> {
        let receipt = bundle.receipt.as_ref().filter(|_| {
            is_current
                && bundle
                    .awaited
                    .as_ref()
                    .is_none_or(|next| self.can_issue(world, next))
        });
        bundle.entries.iter().chain(receipt).cloned().collect()
    }

    /// The number of lookups in the cache of issuing CAs, by their result.
    pub fn ca_lookups(&self) -> [(&'static str, usize); 3] {
        self.cas.lookups()
    }
}
