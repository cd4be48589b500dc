//! Decides whether a stream may act as a proxy, in two steps.
//!
//! 1. An [`Authenticator`] turns the credential into claims. It may wait for another service, so
//!    this step is limited in number and time.
//! 2. [`Authentication::authorize`] compares those claims with the proxy's resources. It never
//!    waits, and it reads the `World` of that moment, so a token that was revoked during the first
//!    step registers nothing.

mod audit;
mod drafts;
mod enrollment;
mod error;
mod grant;
mod login;
mod new_keys;
mod pods;
mod proof;
mod rejections;
mod required;
mod service_ports;
mod token_cache;
mod tokens;
mod zone_proxy_keys;

pub(crate) use audit::AUTHOR;
pub use drafts::OwnDataplane;
pub use enrollment::{EnrollmentError, RenewalRejection, SigningError};
pub(crate) use enrollment::{bound_name, renewable_validity};
pub use error::AuthError;
pub(crate) use error::unauthenticated;
pub(crate) use grant::Grant;
pub(crate) use login::validity;
pub(crate) use new_keys::TokenOrigin;
pub(crate) use pods::is_of_service_account;
pub use pods::{Pod, PodAuthenticator};
pub(crate) use proof::{Proof, UnprovedLabel};
pub use rejections::{Rejected, Rejection, RejectionObserver};
pub use required::Required;
pub(crate) use zone_proxy_keys::is_zone_proxy_key;

use crate::{Proxies, ProxiesOptions};
use async_trait::async_trait;
use ikada_access::audit::Audit;
use ikada_config::TokenKeys;
use ikada_model::{
    Dataplane, Kind, Labels, Mesh, Mode, ProxyId, ProxyKind, Resource,
    kinds::mesh_identity::issuing_specs, labels,
};
use ikada_pki::token::{
    DataplaneClaims, DataplaneFacts, KeyScope, Validated, ZoneClaims, ZoneProxy, check_dataplane,
    check_zone,
};
use ikada_policy::identity::{Selected, has_identities, selected_identity};
use ikada_world::World;
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    cell::LazyCell,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokens::TokenAuthenticator;
use tokio::sync::Semaphore;
use tonic::Status;

/// The most credentials that are being verified at a time. Further streams are told to try again.
const MAX_PENDING: usize = 1024;
/// The longest time for verifying one credential.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A credential, and the state that it is verified against.
pub struct Attempt<'a> {
    /// The value of the header `authorization`. It is empty if there is none.
    pub credential: &'a str,
    pub world: &'a World,
    pub required: Required,
}

/// A valid credential.
pub struct Verified<C> {
    /// Its claims, and the id by which it can be revoked.
    pub token: Arc<Validated<C>>,
    /// The stored key that has verified it. Open streams close when that key is deleted or
    /// replaced.
    pub signing_key: Option<Arc<Resource>>,
}

/// Verifies the credentials of proxies.
///
/// Each stream causes one call of [`Authenticator::any_proxy`] and one other call, so an
/// implementation that asks another service should cache its answers. The caller holds no lock, and
/// drops the future when the client disconnects or the time is up.
#[async_trait]
pub trait Authenticator: Send + Sync {
    /// Checks that the credential is valid for some proxy. It is called before the request that
    /// names the proxy is read.
    async fn any_proxy(&self, attempt: &Attempt<'_>) -> Result<(), AuthError>;
    /// Verifies the credential of a Dataplane. The caller compares the claims with the Dataplane.
    async fn dataplane(
        &self,
        attempt: &Attempt<'_>,
        id: &ProxyId,
    ) -> Result<Verified<DataplaneClaims>, AuthError>;
    /// Verifies the credential of a ZoneIngress or ZoneEgress. The caller checks the zone and the
    /// scope in the claims.
    async fn zone_proxy(
        &self,
        attempt: &Attempt<'_>,
        id: &ProxyId,
    ) -> Result<Verified<ZoneClaims>, AuthError>;
}

/// An authenticated stream that is not yet authorized.
pub(crate) struct Principal {
    pub grant: Grant,
    /// It is `None` for a zone proxy, and if no token is required.
    dataplane_token: Option<Arc<Validated<DataplaneClaims>>>,
}

/// The authentication settings of a node, and its [`Authenticator`].
pub(crate) struct Authentication {
    zone: String,
    required: Mutex<Required>,
    /// It also has the revocation lists, and only its tokens are renewed.
    tokens: Arc<TokenAuthenticator>,
    /// It lacks the keys of the settings, which an empty node has too.
    stored_tokens: TokenAuthenticator,
    authenticator: Arc<dyn Authenticator>,
    pods: OnceLock<Arc<dyn PodAuthenticator>>,
    pending: Semaphore,
    /// Limits the requests that wait for the resource of their Pod.
    waiting: Semaphore,
    audit: OnceLock<Arc<Audit>>,
    rejections: OnceLock<RejectionObserver>,
    pub new_keys: new_keys::NewKeys,
}

/// Checks that a proxy has sent its resource, or that one is stored.
pub(crate) fn check_exists(
    world: &World,
    id: &ProxyId,
    sent: Option<&Resource>,
) -> Result<(), AuthError> {
    if sent.is_some() || world.get(&id.key()).is_some() {
        Ok(())
    } else {
        Err(AuthError::NotFound(id.clone()))
    }
}

/// Whether a Dataplane must have the tags of its token. In a v3 mesh it may do without, unless it
/// could thereby avoid a constraint, or a denial that reads the tags in its certificate.
fn needs_tags(world: &World, dataplane: &Resource) -> bool {
    let mesh = world
        .mesh(dataplane.mesh())
        .and_then(|mesh| mesh.view::<Mesh>());
    let has_own_tags = |spec: &Dataplane| spec.tag_set().keys().any(|tag| tag != labels::ZONE);
    mesh.is_none_or(|mesh| !mesh.is_v3() || mesh.mtls_enabled() || mesh.constraints.is_some())
        || dataplane.view::<Dataplane>().is_some_and(has_own_tags)
}

impl Authentication {
    /// `wrap` gets the authenticator of this control plane's tokens, and returns the one to use.
    pub fn new(
        options: &ProxiesOptions,
        wrap: impl FnOnce(Arc<dyn Authenticator>) -> Arc<dyn Authenticator>,
    ) -> Authentication {
        let tokens = Arc::new(TokenAuthenticator::new(
            options.token_keys.clone(),
            options.zone_proxies.token_keys.clone(),
        ));
        Authentication {
            zone: options.zone.clone(),
            required: Mutex::new(Required::of(options)),
            authenticator: wrap(tokens.clone()),
            tokens,
            stored_tokens: TokenAuthenticator::new(TokenKeys::default(), TokenKeys::default()),
            pods: OnceLock::new(),
            pending: Semaphore::new(MAX_PENDING),
            waiting: Semaphore::new(pods::MAX_WAITING),
            audit: OnceLock::new(),
            rejections: OnceLock::new(),
            new_keys: new_keys::NewKeys::default(),
        }
    }

    fn attempt<'a>(&self, world: &'a World, credential: Option<&'a str>) -> Attempt<'a> {
        Attempt {
            credential: credential.unwrap_or(""),
            world,
            required: *self.required.lock(),
        }
    }

    async fn limited<T>(
        &self,
        verification: impl Future<Output = Result<T, AuthError>>,
    ) -> Result<T, AuthError> {
        let _permit = self
            .pending
            .try_acquire()
            .map_err(|_| AuthError::Overloaded)?;
        tokio::time::timeout(TIMEOUT, verification)
            .await
            .map_err(|_| AuthError::Timeout)?
    }

    /// Checks that a credential is valid for some proxy, unless one of this kind needs none.
    pub async fn check_credential(
        &self,
        world: &World,
        kind: Option<ProxyKind>,
        credential: Option<&str>,
    ) -> Result<(), AuthError> {
        let attempt = self.attempt(world, credential);
        let needs_token = match kind {
            Some(ProxyKind::Dataplane) => attempt.required.dataplane_token,
            Some(_) => attempt.required.zone_token,
            // Anybody can claim to be of a type that needs no token.
            None => attempt.required.dataplane_token && attempt.required.zone_token,
        };

        if !needs_token || self.pod(attempt.credential).await?.is_some() {
            return Ok(());
        }
        self.limited(self.authenticator.any_proxy(&attempt)).await
    }

    /// Verifies a credential for the proxy's type, mesh and zone. It reads none of the proxy's
    /// resources.
    pub async fn authenticate(
        &self,
        world: &World,
        id: &ProxyId,
        credential: Option<&str>,
    ) -> Result<Principal, AuthError> {
        let attempt = self.attempt(world, credential);
        let is_required = if id.kind == ProxyKind::Dataplane {
            attempt.required.dataplane_token
        } else {
            attempt.required.zone_token
        };
        if is_required && let Some(Pod { name, uid }) = self.pod(attempt.credential).await? {
            if *name != *id.name {
                return Err(AuthError::OtherName {
                    requested: id.name.clone(),
                    bound: name,
                });
            }
            return Ok(Principal {
                grant: Grant::of_pod(&uid),
                dataplane_token: None,
            });
        }
        let grant = match id.kind {
            ProxyKind::Dataplane if attempt.required.dataplane_token => {
                let Verified { token, signing_key } = self
                    .limited(self.authenticator.dataplane(&attempt, id))
                    .await?;
                return Ok(Principal {
                    grant: Grant::of_dataplane(&token.id, signing_key, &token.claims),
                    dataplane_token: Some(token),
                });
            }
            ProxyKind::Dataplane => Grant::unrestricted(),
            kind if attempt.required.zone_token => {
                let Verified { token, signing_key } = self
                    .limited(self.authenticator.zone_proxy(&attempt, id))
                    .await?;
                check_zone(
                    &token.claims,
                    if kind == ProxyKind::Ingress {
                        ZoneProxy::Ingress
                    } else {
                        ZoneProxy::Egress
                    },
                    &self.zone,
                )?;
                Grant::of_zone_proxy(Some(&token.id), signing_key)
            }
            _ => Grant::of_zone_proxy(None, None),
        };
        Ok(Principal {
            grant,
            dataplane_token: None,
        })
    }

    /// Checks a principal against the resource that the proxy has `sent`. Unlike Kuma, it also
    /// checks the resource that is stored under the proxy's name, so that a token cannot take over
    /// another proxy.
    pub fn authorize(
        &self,
        world: &World,
        id: &ProxyId,
        principal: &Principal,
        sent: Option<&Resource>,
    ) -> Result<(), AuthError> {
        if principal.grant.pod.is_some() {
            if sent.is_some() {
                return Err(AuthError::PodResource);
            }
            world
                .get(&id.key())
                .ok_or_else(|| AuthError::PodPending(id.clone()))?;
        }
        check_exists(world, id, sent)?;
        self.check_token(world, id, &principal.grant)?;
        let stored = world.get(&id.key()).map(|stored| &**stored);
        if id.kind != ProxyKind::Dataplane {
            return sent
                .into_iter()
                .chain(stored)
                .try_for_each(|resource| self.check_own_zone(resource));
        }
        let Some(token) = &principal.dataplane_token else {
            return Ok(());
        };
        let check = |dataplane: &Resource| {
            self.check_claims(
                world,
                id,
                &token.claims,
                principal.grant.is_bound,
                dataplane,
            )?;
            principal.grant.check_role(world, dataplane, stored)?;
            service_ports::check_allowed(&token.claims, dataplane)?;
            grant::check_kubernetes_labels(&token.claims, dataplane, stored)
        };
        let is_v3 = world.is_v3(&id.mesh);
        let proof = principal.grant.proof(sent.is_some());
        let is_limited = !matches!(proof, Proof::Everything);
        if let Some(sent) = sent {
            check(sent)?;
            let registered = LazyCell::new(|| self.registered_labels(world, sent));
            if is_v3 {
                grant::check_workload(&token.claims, sent)?;
                grant::check_services(&token.claims, sent)?;
                grant::check_tags_as_labels(&token.claims, &registered, needs_tags(world, sent))?;
            }
            if is_limited || self.pods.get().is_some() {
                grant::check_kubernetes_tags(&token.claims, sent, stored)?;
            }
            grant::check_labels(&token.claims, sent, &self.zone)?;
            if is_limited {
                self.check_identity_labels(world, &proof, sent, &registered)?;
            }
        } else if is_limited && let Some(stored) = stored {
            grant::check_kubernetes_tags(&token.claims, stored, None)?;
        }
        let check_stored = |stored: &Resource| -> Result<(), AuthError> {
            check(stored)?;
            // Tags prove whose a stored Dataplane is, so that its proxy can add the labels.
            if !needs_tags(world, stored) {
                grant::check_workload(&token.claims, stored)?;
                grant::check_tags_as_labels(&token.claims, &stored.labels, false)?;
            }
            grant::check_bound_labels(&token.claims, stored, sent.is_some())
        };
        stored.map_or(Ok(()), check_stored).map_err(|error| {
            if sent.is_some() {
                AuthError::Override(Box::new(error))
            } else {
                error
            }
        })
    }

    /// The labels with which a Dataplane would be stored.
    fn registered_labels(&self, world: &World, sent: &Resource) -> Labels {
        let mut registered = Labels::clone(&sent.labels);
        registered.retain(|name, _| !labels::interpreted::is_dropped_at_registration(name));
        labels::compute(
            Mode::Zone { federated: false },
            &self.zone,
            Kind::Dataplane,
            sent.mesh(),
            &sent.spec.parsed(),
            &mut registered,
        );
        world.add_display_name(&sent.key, &mut registered);
        registered
    }

    /// A label that the token does not prove must not be stored, because a second stream could
    /// then present it as an administrator's.
    fn check_identity_labels(
        &self,
        world: &World,
        proof: &Proof,
        sent: &Resource,
        registered: &Labels,
    ) -> Result<(), UnprovedLabel> {
        let mesh = world.mesh(sent.mesh()).and_then(|mesh| mesh.view::<Mesh>());
        let mut identities = world.list_in(Kind::MeshIdentity, sent.mesh()).peekable();
        if !mesh.is_some_and(has_identities) || identities.peek().is_none() {
            return Ok(());
        }
        identities
            .flat_map(|identity| issuing_specs(identity))
            .try_for_each(|identity| proof.check(&identity, registered, &self.zone))
    }

    /// Checks that the grant of an open stream still holds.
    pub fn check_grant(&self, world: &World, id: &ProxyId, grant: &Grant) -> Result<(), AuthError> {
        self.check_token(world, id, grant)?;
        world.get(&id.key()).map_or(Ok(()), |stored| {
            grant.check_role(world, stored, Some(stored))
        })
    }

    /// Checks a grant against the current settings, revocation lists and signing keys.
    fn check_token(&self, world: &World, id: &ProxyId, grant: &Grant) -> Result<(), AuthError> {
        let required = *self.required.lock();
        let (scope, requires_token, uses_secrets) = match id.kind {
            ProxyKind::Dataplane => (
                KeyScope::Dataplane {
                    mesh: id.mesh.to_string(),
                },
                required.dataplane_token,
                required.dataplane_token_secrets,
            ),
            ProxyKind::Ingress | ProxyKind::Egress => (
                KeyScope::Zone,
                required.zone_token,
                required.zone_token_secrets,
            ),
        };
        grant.check_settings(requires_token, uses_secrets)?;
        if requires_token {
            self.check_pod(world, id, grant.pod.as_deref())?;
        }
        grant.check_token(world, &self.tokens.revocations(world, &scope))
    }

    fn check_claims(
        &self,
        world: &World,
        id: &ProxyId,
        claims: &DataplaneClaims,
        is_bound: bool,
        dataplane: &Resource,
    ) -> Result<(), AuthError> {
        let tags = dataplane
            .view::<Dataplane>()
            .map(Dataplane::tag_set)
            .unwrap_or_default();
        let mesh = world.mesh(&id.mesh).and_then(|mesh| mesh.view::<Mesh>());
        // If the mesh has a CA of its own, a proxy whose token names no workload gets its
        // certificate from that CA.
        let workload_identity = match mesh
            .map(|mesh| selected_identity(world, mesh, dataplane, &self.zone, is_bound))
        {
            Some(Selected::Identity(resource, terms)) if terms.spec.names_workload() => {
                Some(resource.name())
            }
            _ => None,
        };
        let facts = DataplaneFacts {
            name: &id.name,
            mesh: &id.mesh,
            tags: &tags,
            workload: dataplane.label(labels::WORKLOAD),
            workload_identity,
        };
        let without_tags = || DataplaneClaims {
            tags: Default::default(),
            ..claims.clone()
        };
        if !needs_tags(world, dataplane) {
            return Ok(check_dataplane(&without_tags(), &facts)?);
        }
        check_dataplane(claims, &facts).map_err(|cause| {
            let works_in_v3 = !world.is_v3(&id.mesh)
                && tags.keys().all(|tag| tag == labels::ZONE)
                && check_dataplane(&without_tags(), &facts).is_ok()
                && grant::check_tags_as_labels(claims, &dataplane.labels, false).is_ok();
            if works_in_v3 {
                AuthError::TagIsLabel { cause }
            } else {
                cause.into()
            }
        })
    }

    fn check_own_zone(&self, zone_proxy: &Resource) -> Result<(), AuthError> {
        let names_other = zone_proxy
            .spec
            .value()
            .get("zone")
            .and_then(Value::as_str)
            .is_some_and(|zone| !zone.is_empty() && zone != self.zone);
        if names_other || zone_proxy.label(labels::ORIGIN) == Some("global") {
            return Err(AuthError::OtherZone {
                key: zone_proxy.key.clone(),
                zone: self.zone.clone(),
            });
        }
        Ok(())
    }
}

impl Proxies {
    /// Whether a credential shows that this cluster has the proxy's mesh: it is that of a Pod, or a
    /// stored key has signed it.
    pub async fn recognizes_credential(&self, credential: Option<&str>) -> bool {
        let authentication = &self.authentication;
        let world = self.store.world();
        let attempt = authentication.attempt(&world, credential);

        if let Ok(Some(_)) = authentication.pod(attempt.credential).await {
            return true;
        }
        let verification = authentication.stored_tokens.any_proxy(&attempt);
        authentication.limited(verification).await.is_ok()
    }

    /// Checks that a credential is valid for some proxy. It needs only the headers of a request.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, or `UNAVAILABLE` if the credential cannot be verified now.
    pub async fn check_credential(&self, credential: Option<&str>) -> Result<(), Status> {
        Ok(self
            .authentication
            .check_credential(&self.store.world(), None, credential)
            .await?)
    }

    /// The same for the bootstrap request of a proxy of this kind.
    ///
    /// # Errors
    /// Also `NOT_FOUND` without the signing key. A proxy can start before its zone has its mesh,
    /// and must then try again.
    pub async fn check_bootstrap_credential(
        &self,
        kind: ProxyKind,
        credential: Option<&str>,
    ) -> Result<(), Status> {
        let world = self.store.world();
        let checked = self
            .authentication
            .check_credential(&world, Some(kind), credential);

        checked.await.map_err(|error| match error {
            AuthError::Token(ikada_pki::token::TokenError::SigningKeyNotFound { .. }) => {
                Status::not_found(unauthenticated(error).message())
            }
            _ => error.into(),
        })
    }

    pub(crate) async fn authenticate(
        &self,
        id: &ProxyId,
        credential: Option<&str>,
    ) -> Result<Principal, Status> {
        Ok(self
            .authentication
            .authenticate(&self.store.world(), id, credential)
            .await?)
    }

    pub(crate) fn authorize(
        &self,
        id: &ProxyId,
        principal: &Principal,
        sent: Option<&Resource>,
    ) -> Result<(), Status> {
        Ok(self
            .authentication
            .authorize(&self.store.world(), id, principal, sent)?)
    }
}

#[cfg(test)]
impl Authentication {
    pub const LIMITS: (usize, Duration) = (MAX_PENDING, TIMEOUT);

    pub fn cached_meshes(&self) -> usize {
        self.tokens.cached_meshes()
    }
}
