//! The certificates of one stream, and what its insight reports about them.

use super::{
    egress::EgressCertificates,
    obtain::Wait,
    version,
    workload::{Identity, KnownSubject},
};
use crate::authentication::Proof;
use ikada_model::{DataplaneInsight, ProxyId, Timestamp};
use ikada_world::World;
use ikada_xds::{Encoded, type_url};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

/// How long a reconnected proxy may take to report its certificate's version before it gets a new
/// one. Proxies ask for their secrets right after the first request of a stream.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// What `mTLS` of an insight reports.
#[derive(Clone, Default)]
pub(crate) struct MtlsInsight {
    /// When the certificate expires. It is unknown if an agent issues it.
    pub expiration: Option<Timestamp>,
    /// When the certificate was issued.
    pub last_regeneration: Option<Timestamp>,
    /// The number of certificates that were issued to the proxy.
    pub regenerations: u32,
    /// The trust that the proxy has acknowledged.
    pub trust: Trust,
}

/// The issuer of a proxy's certificate, and the proxy's trust bundle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Trust {
    /// The name of the mesh's backend, or the KRI of a MeshIdentity.
    pub issuer: String,
    /// The names of the mesh's backends, and the KRIs of MeshTrusts.
    pub accepts: Vec<String>,
    /// The SPIFFE ID from the proxy's MeshIdentity.
    pub spiffe_id: Option<String>,
    /// The states of MeshIdentities that its configuration follows
    /// (`ikada_policy::identity::notices`).
    pub notices: Vec<String>,
}

impl MtlsInsight {
    /// Continues the stored insight, which another stream or node wrote.
    pub(super) fn stored(world: &World, id: &ProxyId) -> MtlsInsight {
        let stored = world
            .get(&id.insight())
            .and_then(|insight| insight.view::<DataplaneInsight>()?.mtls.clone())
            .unwrap_or_default();
        let trust = Trust {
            issuer: stored.issued_backend.into(),
            accepts: stored
                .supported_backends
                .into_iter()
                .map(Into::into)
                .collect(),
            spiffe_id: stored.spiffe_id.map(Into::into),
            notices: stored.notices.into_iter().map(Into::into).collect(),
        };
        MtlsInsight {
            expiration: None,
            last_regeneration: None,
            regenerations: stored.certificate_regenerations,
            trust,
        }
    }
}

/// A trust that the insight reports only after the proxy's ACK, because a new CA is used as soon as
/// all insights report it.
pub(super) struct PendingTrust {
    pub trust: Trust,
    /// The digest of the snapshot that has it, once that is published.
    pub digest: Option<u64>,
}

/// The certificates of one stream.
pub(crate) struct Holder {
    pub(super) id: ProxyId,
    pub(super) stream_id: u64,
    /// The proxy's token confirms its label `kuma.io/workload`, or no token is required.
    pub(super) is_bound: bool,
    /// The labels from which its identity may be derived.
    pub(super) proof: Proof,
    /// The proxy still has the resources of an earlier stream.
    pub(super) resumes: bool,
    pub(super) state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The certificate of a Dataplane.
    pub identity: Option<Identity>,
    /// It waits for a certificate from an external CA, or until the clock is no longer doubtful.
    pub wait: Option<Box<Wait>>,
    /// Most generations ask for the same certificate as the one before.
    pub known_subject: Option<KnownSubject>,
    pub egress: EgressCertificates,
    /// The version of the identity secret that the proxy claims to have.
    pub claim: Option<Box<str>>,
    /// The proxy has reported some certificate of a control plane, which it keeps until it gets
    /// another.
    pub has_claimed: bool,
    /// No certificate is issued before this time, unless the claim arrives.
    pub claim_until: Option<SystemTime>,
    /// A generation left the identity undecided, so the claim must cause another one.
    pub waits_for_claim: bool,
    /// A failed renewal is not retried before this time.
    pub retry_at: Option<SystemTime>,
    /// The admin listener, with its certificate.
    pub admin_listener: Option<Arc<Encoded>>,
    /// The proxy is assumed to have its admin listener from an earlier stream.
    pub keeps_admin_listener: bool,
    pub insight: Option<MtlsInsight>,
    /// The current generation has changed `insight`.
    pub insight_changed: bool,
    pub pending_trust: Option<PendingTrust>,
}

impl State {
    /// When the proxy has to be regenerated for its certificates next.
    pub fn next_deadline(&self) -> Option<SystemTime> {
        if self.wait.is_some() {
            return self.retry_at;
        }
        let Some(identity) = &self.identity else {
            return self.claim_until.or(self.egress.renew_at());
        };
        let renewal = self.retry_at.unwrap_or(identity.renewal().due_at());
        Some(
            identity
                .rename_at()
                .map_or(renewal, |rename_at| rename_at.min(renewal)),
        )
    }
}

impl Holder {
    /// `resumes` says that the proxy still has the resources of an earlier stream.
    pub fn new(
        id: ProxyId,
        stream_id: u64,
        is_bound: bool,
        proof: Proof,
        resumes: bool,
    ) -> Arc<Holder> {
        let state = State {
            claim_until: resumes.then(|| SystemTime::now() + CLAIM_TIMEOUT),
            keeps_admin_listener: resumes,
            ..State::default()
        };
        Arc::new(Holder {
            id,
            stream_id,
            is_bound,
            proof,
            resumes,
            state: Mutex::new(state),
        })
    }

    /// Records the versions of the secrets that the proxy has from an earlier stream. Returns
    /// whether it has to be regenerated.
    #[must_use]
    pub fn claim(&self, versions: &HashMap<String, String>) -> bool {
        let mut state = self.state.lock();
        if state.identity.is_none() {
            state.claim = version::find(versions).map(Into::into);
            state.has_claimed = state.claim.is_some();
        }
        state.claim_until = None;
        std::mem::take(&mut state.waits_for_claim)
    }

    /// Forgets the certificate of this type that the proxy was assumed to have. The next generation
    /// issues a new one.
    pub fn forget_missing(&self, type_url: &str) {
        let mut state = self.state.lock();
        if type_url == type_url::SECRET {
            state.claim = None;
            state.claim_until = None;
            state.has_claimed = false;
            state.identity.take_if(|identity| identity.is_held());
        } else {
            state.keeps_admin_listener = false;
            state.admin_listener = None;
        }
    }

    /// Records the digest of the snapshot that the last generation has published.
    pub fn published(&self, digest: u64) {
        if let Some(pending) = &mut self.state.lock().pending_trust {
            pending.digest = Some(digest);
        }
    }

    /// Records that the proxy has acknowledged a whole snapshot. Returns whether
    /// [`Holder::insight`] has changed.
    #[must_use]
    pub fn acknowledged(&self, digest: u64) -> bool {
        let mut state = self.state.lock();
        let Some(pending) = state
            .pending_trust
            .take_if(|pending| pending.digest == Some(digest))
        else {
            return false;
        };
        let Some(insight) = &mut state.insight else {
            return false;
        };
        insight.trust = pending.trust;
        true
    }

    /// What the proxy's insight reports. It is `None` without mTLS.
    pub fn insight(&self) -> Option<MtlsInsight> {
        self.state.lock().insight.clone()
    }

    /// When the proxy's certificate expires, if this control plane has issued it.
    pub fn expiration(&self) -> Option<Timestamp> {
        self.state.lock().insight.as_ref()?.expiration
    }

    /// When its certificate in a mesh expires, if that is from this backend or MeshIdentity.
    pub(super) fn expiration_from(&self, mesh: &str, issuer: &str) -> Option<Timestamp> {
        let state = self.state.lock();
        let own = state
            .insight
            .as_ref()
            .filter(|insight| *self.id.mesh == *mesh && insight.trust.issuer == issuer);
        own.and_then(|insight| insight.expiration)
            .or_else(|| state.egress.expiration(mesh, issuer).map(Into::into))
    }

    /// Whether it waits for a certificate from an external CA.
    pub(super) fn is_awaiting(&self) -> bool {
        let state = self.state.lock();
        state.wait.is_some() || state.egress.is_awaiting()
    }

    /// When the certificate was issued and when it expires, in seconds since 1970.
    pub fn validity(&self) -> Option<(i64, i64)> {
        let state = self.state.lock();
        let insight = state.insight.as_ref()?;
        Some((
            insight.last_regeneration?.seconds(),
            insight.expiration?.seconds(),
        ))
    }
}

#[cfg(test)]
impl Holder {
    pub fn is_retrying(&self) -> bool {
        self.state.lock().retry_at.is_some()
    }

    pub fn wait_for_claim_until(&self, until: SystemTime) {
        self.state.lock().claim_until = Some(until);
    }

    /// The SPIFFE ID and the subject of its certificate.
    pub fn issued_for(&self) -> Option<(String, Vec<u8>)> {
        let state = self.state.lock();
        let identity = state.identity.as_ref()?;
        Some((
            identity.name.as_ref()?.spiffe_id.clone(),
            identity.subject.to_vec(),
        ))
    }
}
