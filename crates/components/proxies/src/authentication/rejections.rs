//! Reports rejected proxies to the timeline of events.
//!
//! A client chooses the name that it sends. A rejection is therefore about that proxy only if the
//! client holds a token that this control plane has signed for it, even an expired or revoked one.

use super::{AuthError, Authentication, grant};
use crate::Proxies;
use ikada_model::{ProxyId, ProxyKind, Resource, Timestamp, ident::name_error};
use ikada_pki::token::{
    DataplaneClaims, KeyScope, TokenError, ZoneClaims, ZoneProxy, check_zone, unverified_claims,
};
use ikada_world::World;
use serde::Deserialize;
use serde_json::Value;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};
use tonic::{Code, Status};

/// The errors of a token whose signature is valid. Their texts are Kuma's.
const EXPIRED: &str = "token has invalid claims: token is expired";
const NOT_YET_VALID: &str = "token has invalid claims: token is not valid yet";

/// Who was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejected {
    /// The client has proved that it is this proxy.
    Proxy(ProxyId),
    /// The client has proved nothing. It claims to be this proxy, if it has named one.
    Client(Option<ProxyId>),
}

/// One rejected request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub who: Rejected,
    pub address: Option<IpAddr>,
    /// It can quote what the client has sent.
    pub reason: String,
}

/// It is called for each rejection, and must not block.
pub type RejectionObserver = Box<dyn Fn(Rejection) + Send + Sync>;

/// The proxy that a token claims to be bound to.
fn named_by(claims: &Value) -> Option<ProxyId> {
    let name = claims["Name"].as_str().filter(|name| !name.is_empty())?;
    let kind = match KeyScope::of_claims(claims)? {
        KeyScope::Dataplane { mesh } => return Some(ProxyId::dataplane(mesh, name)),
        KeyScope::Zone if claims["Scope"][0] == "egress" => ProxyKind::Egress,
        KeyScope::Zone => ProxyKind::Ingress,
        KeyScope::User => return None,
    };
    Some(ProxyId {
        kind,
        mesh: "".into(),
        name: name.into(),
    })
}

/// What a token proves about a rejected proxy.
enum Evidence {
    Nothing,
    /// The token is the proxy's, and is valid.
    ValidToken,
    /// The token is the proxy's, and has this fault.
    InvalidToken(String),
}

impl Authentication {
    fn evidence(&self, world: &World, id: &ProxyId, token: &str, claims: &Value) -> Evidence {
        if !self.is_for(world, id, token, claims) {
            return Evidence::Nothing;
        }
        let attempt = self.attempt(world, Some(token));
        let verified = match id.kind {
            ProxyKind::Dataplane => self.tokens.dataplane_token(&attempt, &id.mesh).map(drop),
            ProxyKind::Ingress | ProxyKind::Egress => self.tokens.zone_token(&attempt).map(drop),
        };
        let time = |claim: &str| {
            let seconds = claims[claim].as_u64().unwrap_or(0);
            Timestamp::from_millis(seconds.saturating_mul(1000))
        };
        Evidence::InvalidToken(match verified {
            Ok(()) => return Evidence::ValidToken,
            Err(AuthError::Token(TokenError::Revoked)) => "its token is revoked".to_owned(),
            Err(AuthError::Token(TokenError::Parse(text))) if text == EXPIRED => {
                format!("its token expired at {}", time("exp"))
            }
            Err(AuthError::Token(TokenError::Parse(text))) if text == NOT_YET_VALID => {
                format!("its token is not valid before {}", time("nbf"))
            }
            Err(_) => return Evidence::Nothing,
        })
    }

    /// Whether the claims of a token allow this proxy, and the resource that is stored for it.
    fn is_for(&self, world: &World, id: &ProxyId, token: &str, claims: &Value) -> bool {
        let stored = world.get(&id.key());
        if name_error(&id.name).is_some() || stored.is_some_and(|r| r.kubernetes_uid().is_some()) {
            return false;
        }
        let zone_proxy = match id.kind {
            ProxyKind::Ingress => ZoneProxy::Ingress,
            ProxyKind::Egress => ZoneProxy::Egress,
            ProxyKind::Dataplane => {
                let Ok(claims) = DataplaneClaims::deserialize(claims) else {
                    return false;
                };
                let allows = |stored: &Arc<Resource>| {
                    self.check_claims(world, id, &claims, false, stored).is_ok()
                        && grant::check_bound_labels(&claims, stored, false).is_ok()
                };
                return (claims.name.is_empty() || *claims.name == *id.name)
                    && (claims.mesh.is_empty() || *claims.mesh == *id.mesh)
                    && stored.is_none_or(allows);
            }
        };
        super::bound_name(token).is_none_or(|bound| *bound == *id.name)
            && stored.is_none_or(|stored| self.check_own_zone(stored).is_ok())
            && ZoneClaims::deserialize(claims)
                .is_ok_and(|claims| check_zone(&claims, zone_proxy, &self.zone).is_ok())
    }
}

impl Proxies {
    /// Sets who is told of rejections. Only the first call has an effect.
    pub fn observe_rejections(&self, observer: RejectionObserver) {
        self.authentication.rejections.set(observer).ok();
    }

    /// Reports a refused request to the audit log and to the timeline. `id` is the proxy that the
    /// request names.
    pub fn report_refusal(
        &self,
        id: Option<&ProxyId>,
        credential: Option<&str>,
        peer: Option<SocketAddr>,
        status: &Status,
    ) {
        self.report_rejection(id, credential, peer, status, false);
    }

    /// With `is_pod`, Kubernetes has confirmed that the credential is that of the Pod `id`.
    pub(crate) fn report_rejection(
        &self,
        id: Option<&ProxyId>,
        credential: Option<&str>,
        peer: Option<SocketAddr>,
        status: &Status,
        is_pod: bool,
    ) {
        self.audit_refusal(id, credential, peer, status);
        // UNAVAILABLE says nothing about the proxy, and asks it to try again.
        let observer = self.authentication.rejections.get();
        let Some(observer) = observer.filter(|_| status.code() != Code::Unavailable) else {
            return;
        };
        let token = credential.unwrap_or_default();
        let claims = unverified_claims(token).unwrap_or_default();
        let id = id.cloned().or_else(|| named_by(&claims));
        let evidence = match &id {
            Some(_) if is_pod => Evidence::ValidToken,
            Some(id) if claims.is_object() => {
                let world = self.store.world();
                self.authentication.evidence(&world, id, token, &claims)
            }
            _ => Evidence::Nothing,
        };
        let told = status.message().to_owned();
        let (who, reason) = match (id, evidence) {
            (Some(id), Evidence::ValidToken) => (Rejected::Proxy(id), told),
            (Some(id), Evidence::InvalidToken(fault)) => (Rejected::Proxy(id), fault),
            (id, _) => (Rejected::Client(id), told),
        };
        observer(Rejection {
            who,
            address: peer.map(|peer| peer.ip().to_canonical()),
            reason,
        });
    }
}
