//! Records in the audit log what proxies do with their tokens. The audit log limits the rate of
//! refusals.

use crate::Proxies;
use ikada_access::audit::{Activity, Actor, Audit, Outcome, Record, Token};
use ikada_model::{ProxyId, kinds::access::Access};
use ikada_pki::token::{KeyScope, unverified_claims};
use std::{net::SocketAddr, sync::Arc};
use tonic::{Code, Status};

/// The user of all that proxies do. A proxy chooses its name, so under that name it could take many
/// users' shares of the audit log.
pub(crate) const AUTHOR: &str = "mesh-system:proxy";

impl Proxies {
    /// Sets the audit log. Only the first call has an effect.
    pub fn audit_with(&self, audit: Arc<Audit>) {
        self.authentication.audit.set(audit).ok();
    }

    fn audit(&self, peer: Option<SocketAddr>, record: Record<'_>) {
        let Some(audit) = self.authentication.audit.get() else {
            return;
        };
        let address = peer
            .map(|peer| peer.ip().to_canonical().to_string())
            .unwrap_or_default();
        // Anybody can cause refusals, so they must not take the share of the proxies' other
        // records.
        let name = if record.result == Outcome::Denied {
            "mesh-system:anonymous"
        } else {
            AUTHOR
        };
        audit.record(
            &self.store.world(),
            Record {
                user: Some(Actor { name, groups: &[] }),
                address: &address,
                ..record
            },
        );
    }

    /// Records that a request was refused for its token. It ignores other failures. `id` is the
    /// proxy that the request names.
    pub(super) fn audit_refusal(
        &self,
        id: Option<&ProxyId>,
        credential: Option<&str>,
        peer: Option<SocketAddr>,
        status: &Status,
    ) {
        if self.authentication.audit.get().is_none() || status.code() != Code::Unauthenticated {
            return;
        }
        let key = id.map(ProxyId::key);
        let claims = credential.and_then(unverified_claims).unwrap_or_default();
        let claimed_id = claims["jti"]
            .as_str()
            .map(|id| format!(" (the token claims the id {id:?})"))
            .unwrap_or_default();
        let reason = format!("{}{claimed_id}", status.message());
        let mesh = claims["Mesh"]
            .as_str()
            .filter(|_| id.is_none())
            .unwrap_or_default();
        self.audit(
            peer,
            Record {
                resource: key.as_ref().map(Into::into),
                mesh,
                reason: &reason,
                ..Record::new(Activity::Login, Outcome::Denied)
            },
        );
    }

    /// Records which token and address have registered a proxy's own resource. The record of the
    /// change lacks them, as it is part of a batch.
    pub(crate) fn audit_registration(
        &self,
        id: &ProxyId,
        credential: Option<&str>,
        peer: Option<SocketAddr>,
    ) {
        if self.authentication.audit.get().is_some() {
            let key = id.key();
            let token = credential.and_then(Token::of);
            let login = Record::new(Activity::Login, Outcome::Allowed);
            self.audit(
                peer,
                Record {
                    resource: Some((&key).into()),
                    token,
                    reason: "the proxy registered itself",
                    ..login
                },
            );
        }
    }

    /// Records a token that a proxy got for another credential.
    pub(super) fn audit_issue(
        &self,
        scope: &KeyScope,
        reason: &str,
        token: &str,
        peer: Option<SocketAddr>,
    ) {
        let (access, mesh) = match scope {
            KeyScope::Dataplane { mesh } => (Access::GenerateDataplaneToken, mesh.as_str()),
            _ => (Access::GenerateZoneToken, ""),
        };
        self.audit(
            peer,
            Record {
                mesh,
                reason,
                token: Token::of(token),
                ..Record::new(Activity::Access(access), Outcome::Allowed)
            },
        );
    }
}
