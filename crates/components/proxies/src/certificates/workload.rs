//! The certificate of a Dataplane, from the CA of its mesh or from a MeshIdentity.

use super::{
    CertificateError, Certificates, Holder, MtlsInsight,
    authorities::{MeshCa, TrustBundle},
    error::IdentityError,
    holder::{PendingTrust, State, Trust},
    obtain::{Issued, Need},
    planned::{PlannedCertificate, PlannedSecrets},
    version::{self, Subject, subject},
};
use ikada_ca::{external::External, mesh_ca::lifetime};
use ikada_envoy::{GenerateError, ProxySecrets};
use ikada_issuers::LeafRequest;
use ikada_model::{
    Dataplane, Kind, Kri, Mesh, MeshService, Resource,
    kinds::mesh_identity::{MeshIdentity, ProviderType, Terms},
    mesh::CaBackend,
};
use ikada_pki::Renewal;
use ikada_policy::identity::{Selected, has_identities, notices, selected_identity, trusts};
use ikada_world::World;
use ikada_xds::{Encoded, type_url};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

/// A new SPIFFE ID is first used this long after the MeshServices list it, so that clients accept
/// it by then.
const RENAME_DELAY: Duration = Duration::from_secs(1);
/// A new SPIFFE ID is used after this long, even if a MeshService does not list it.
const RENAME_TIMEOUT: Duration = Duration::from_secs(60);

/// The certificate of a Dataplane.
pub(super) struct Identity {
    pub subject: Subject,
    /// The certificate is valid from a moment earlier, to allow for clock skew.
    issued_at: SystemTime,
    not_after: SystemTime,
    secret: Secret,
    /// It is set if a MeshIdentity has issued the certificate.
    pub name: Option<SpiffeName>,
    rename: Option<PendingRename>,
}

pub(super) struct SpiffeName {
    /// The KRI of the MeshIdentity.
    issuer: String,
    pub spiffe_id: String,
}

/// The proxy's labels give it another SPIFFE ID, which its clients have to accept first.
struct PendingRename {
    spiffe_id: String,
    wanted_since: SystemTime,
    /// The last time at which a MeshService lacked the new ID.
    unlisted_at: SystemTime,
}

impl PendingRename {
    fn due_at(&self) -> SystemTime {
        (self.unlisted_at + RENAME_DELAY).min(self.wanted_since + RENAME_TIMEOUT)
    }
}

/// The xDS secret of a certificate.
enum Secret {
    /// The certificate is new, and in no snapshot yet.
    Issued(Box<IssuedCertificate>),
    /// The proxy has the certificate under this version, and it is in no snapshot yet.
    Claimed(Box<str>),
    /// The secret as snapshots have it.
    Encoded(Arc<Encoded>),
}

struct IssuedCertificate {
    chain_pem: String,
    key_pem: String,
    version: String,
}

impl Identity {
    pub fn renewal(&self) -> Renewal {
        Renewal::of_workload(self.issued_at, self.not_after)
    }

    /// When the certificate has to be replaced by one with another SPIFFE ID.
    pub fn rename_at(&self) -> Option<SystemTime> {
        self.rename.as_ref().map(PendingRename::due_at)
    }

    /// Whether snapshots have only the version of the certificate, because the proxy got it on an
    /// earlier stream.
    pub fn is_held(&self) -> bool {
        matches!(&self.secret, Secret::Encoded(encoded) if encoded.is_held())
    }

    /// Whether it can stay in the place of the requested certificate while that is awaited.
    fn stands_in(&self, request: &CertificateRequest, issuer: &str) -> bool {
        self.subject == request.subject
            || self
                .name
                .as_ref()
                .map_or(matches!(request.names, Names::Services), |name| {
                    name.issuer == issuer
                })
    }

    fn spiffe_id_from(&self, issuer: &str) -> Option<&String> {
        self.name
            .as_ref()
            .filter(|name| name.issuer == issuer)
            .map(|name| &name.spiffe_id)
    }
}

/// The subject that a version of a Dataplane has with a CA. The CA is loaded again whenever its
/// Mesh changes, so it stands for the Mesh too.
pub(super) struct KnownSubject {
    ca: Weak<MeshCa>,
    dataplane_version: u64,
    subject: Subject,
}

/// What the control plane does about the certificate of a proxy.
enum Action {
    Issue(CertificateRequest),
    /// An agent beside the proxy provides the certificate.
    LeaveToAgent,
    /// The MeshIdentity cannot issue now. A proxy keeps a certificate from it, and any other proxy
    /// gets this error.
    Keep(CertificateError),
}

/// The certificate that a proxy should have.
struct CertificateRequest {
    ca: Arc<MeshCa>,
    subject: Subject,
    names: Names,
    lifetime: Duration,
}

/// The names in a certificate.
enum Names {
    /// The mesh's CA certifies the proxy's services and tags.
    Services,
    /// A MeshIdentity certifies one SPIFFE ID.
    SpiffeId(String),
}

impl CertificateRequest {
    fn leaf(&self, dataplane: &Resource) -> Result<LeafRequest, CertificateError> {
        let spec = spec_of(dataplane)?;
        let tags = spec.tag_set();
        let uris = match &self.names {
            Names::Services => ikada_pki::workload_uris(
                dataplane.mesh(),
                &spec.identities(&dataplane.labels),
                &tags,
            ),
            Names::SpiffeId(id) => vec![id.clone()],
        };
        Ok(LeafRequest {
            uris,
            tags,
            lifetime: self.lifetime,
        })
    }
}

fn spec_of(dataplane: &Resource) -> Result<&Dataplane, CertificateError> {
    dataplane
        .view::<Dataplane>()
        .ok_or(CertificateError::UnreadableDataplane)
}

/// Whether a MeshService lists the old SPIFFE ID and not the new one.
fn is_unlisted(world: &World, mesh: &str, old: &str, new: &str) -> bool {
    let mut services = world
        .list_in(Kind::MeshService, mesh)
        .filter_map(|r| r.view::<MeshService>());
    services.any(|s| {
        s.identities.iter().any(|i| i.value == old) && s.identities.iter().all(|i| i.value != new)
    })
}

/// The KRIs of the MeshTrusts of a mesh.
fn trusted(world: &World, mesh: &str) -> Vec<String> {
    let mut all: Vec<String> = trusts(world, mesh)
        .map(|(r, _)| Kri::of(r).to_string())
        .collect();
    all.sort_unstable();
    all
}

/// Whether a generated resource is the secret with the proxy's own certificate.
pub(super) fn is_identity_secret(generated: &ikada_xds::Resource) -> bool {
    generated.type_url == type_url::SECRET
        && ["identity_cert:secret:", "system_mtls_identity_", "kri_mid_"]
            .iter()
            .any(|prefix| generated.name.starts_with(prefix))
}

/// Returns the identity secret that replaces the generated one in a snapshot.
pub(super) fn identity_secret(holder: &Holder, generated: &ikada_xds::Resource) -> Arc<Encoded> {
    let mut state = holder.state.lock();
    let Some(identity) = state.identity.as_mut() else {
        return Encoded::undecided(&generated.name, generated.type_url);
    };
    let encoded = match &identity.secret {
        Secret::Issued(issued) => Encoded::marked(generated, &issued.version),
        Secret::Claimed(version) => Encoded::held(&generated.name, generated.type_url, version),
        Secret::Encoded(encoded) => encoded.clone(),
    };
    identity.secret = Secret::Encoded(encoded.clone());
    encoded
}

fn mesh_of<'w>(world: &'w World, holder: &Holder) -> Result<&'w Mesh, CertificateError> {
    let name = &holder.id.mesh;
    let mesh = world.mesh(name).and_then(|mesh| mesh.view::<Mesh>());
    mesh.ok_or_else(|| CertificateError::NoMesh(GenerateError::NoMesh(name.to_string())))
}

impl Certificates {
    /// Returns the secrets with the CAs that a proxy trusts, and the bundle of its own mesh.
    fn trust_secrets(
        &self,
        world: &World,
        holder: &Holder,
        mesh: &Mesh,
        dataplane: &Resource,
    ) -> Result<(ProxySecrets, Option<Arc<TrustBundle>>), CertificateError> {
        // A proxy with a MeshIdentity trusts the mesh's CAs too, because other proxies may have
        // certificates from them.
        let bundle = mesh
            .enabled_backend()
            .map(|backend| self.cas.trust_bundle(world, &holder.id.mesh, backend))
            .transpose()?;
        let mut secrets = ProxySecrets {
            unbound: !holder.is_bound,
            mesh_ca: bundle.as_ref().map(|b| b.pem.clone()),
            ..ProxySecrets::default()
        };
        // A broken CA of another mesh must not hold up this proxy.
        for name in ikada_policy::gateway::cross_mesh::trusted_meshes(world, dataplane) {
            let backend = world
                .mesh(name)
                .and_then(|other| other.view::<Mesh>()?.enabled_backend());
            let mesh_ca = backend
                .and_then(|backend| self.cas.trust_bundle(world, name, backend).ok())
                .map(|other| other.pem.clone());
            secrets.meshes.insert(
                name.to_owned(),
                ProxySecrets {
                    mesh_ca,
                    ..ProxySecrets::default()
                },
            );
        }
        Ok((secrets, bundle))
    }

    pub(super) fn plan_workload(
        &self,
        world: &World,
        holder: &Arc<Holder>,
        dataplane: &Resource,
    ) -> Result<PlannedSecrets, CertificateError> {
        let mesh = mesh_of(world, holder)?;
        let (trust, _) = self.trust_secrets(world, holder, mesh, dataplane)?;
        let secrets = ProxySecrets {
            mesh_ca: trust.mesh_ca,
            meshes: trust.meshes,
            ..ProxySecrets::dummy()
        };
        let planned = match self.decide(world, holder, mesh, dataplane)? {
            Some((_, Action::Issue(request))) => vec![PlannedCertificate {
                mesh: dataplane.mesh().to_owned(),
                uris: request.leaf(dataplane)?.uris,
                ca: request.ca.cert_pem.clone(),
            }],
            Some((_, Action::Keep(error))) => return Err(error),
            Some((_, Action::LeaveToAgent)) | None => Vec::new(),
        };
        Ok((secrets, planned))
    }

    pub(super) fn workload_secrets(
        &self,
        world: &World,
        holder: &Arc<Holder>,
        dataplane: &Resource,
    ) -> Result<ProxySecrets, CertificateError> {
        let mesh = mesh_of(world, holder)?;
        let (mut secrets, bundle) = self.trust_secrets(world, holder, mesh, dataplane)?;
        let Some((mut trust, action)) = self.decide(world, holder, mesh, dataplane)? else {
            let state = &mut *holder.state.lock();
            state.insight_changed |= state.identity.is_some() || state.insight.is_some();
            state.identity = None;
            state.insight = None;
            state.pending_trust = None;
            state.wait = None;
            state.has_claimed = false;
            return Ok(secrets);
        };
        let has_agent = matches!(action, Action::LeaveToAgent);
        let state = &mut *holder.state.lock();
        let mut is_current = true;
        if !matches!(action, Action::Issue(_)) {
            state.wait = None;
        }
        match action {
            Action::Issue(request) => {
                let had_same_secret =
                    || match (&request.names, MtlsInsight::stored(world, &holder.id).trust) {
                        (Names::Services, stored) => stored.spiffe_id.is_none(),
                        (Names::SpiffeId(_), stored) => stored.issuer == trust.issuer,
                    };
                match self.ensure_certificate(world, holder, state, dataplane, &request) {
                    // Other changes go on with the certificate that the proxy has, unless the new
                    // configuration names another secret.
                    Err(error)
                        if error.is_delay()
                            && state
                                .identity
                                .as_ref()
                                .is_some_and(|own| own.stands_in(&request, &trust.issuer)) => {}
                    Err(error)
                        if error.is_delay()
                            && state.identity.is_none()
                            && state.has_claimed
                            && had_same_secret() => {}
                    result => result?,
                }
                is_current = state
                    .identity
                    .as_ref()
                    .is_none_or(|identity| identity.subject == request.subject);
                if let Some(known) = state.insight.as_ref().filter(|_| !is_current) {
                    trust.issuer = known.trust.issuer.clone();
                    trust.spiffe_id = known.trust.spiffe_id.clone();
                } else if let (Some(identity), Names::SpiffeId(spiffe_id)) =
                    (&mut state.identity, request.names)
                {
                    identity.name = Some(SpiffeName {
                        issuer: trust.issuer.clone(),
                        spiffe_id,
                    });
                }
            }
            Action::Keep(error) => {
                let kept = state
                    .identity
                    .as_ref()
                    .and_then(|identity| identity.spiffe_id_from(&trust.issuer))
                    .ok_or(error)?;
                trust.spiffe_id = Some(kept.clone());
            }
            Action::LeaveToAgent => {
                state.identity = None;
                let insight = state
                    .insight
                    .get_or_insert_with(|| MtlsInsight::stored(world, &holder.id));
                insight.expiration = None;
                insight.last_regeneration = None;
            }
        }
        trust.accepts.extend(
            bundle
                .iter()
                .flat_map(|bundle| self.receipts(world, bundle, is_current)),
        );
        // A new proxy has no earlier trust, so its insight need not wait for an ACK.
        if let Some(insight) = state
            .insight
            .as_mut()
            .filter(|insight| insight.trust.issuer.is_empty())
        {
            insight.trust = trust.clone();
            state.insight_changed = true;
        }
        // The trust is unknown while the proxy has yet to report which certificate it has.
        let has_changed = (has_agent || state.identity.is_some())
            && state
                .insight
                .as_ref()
                .is_some_and(|insight| insight.trust != trust);
        state.pending_trust = has_changed.then_some(PendingTrust {
            trust,
            digest: None,
        });
        secrets.identity = Some(match &state.identity {
            Some(Identity {
                secret: Secret::Issued(issued),
                ..
            }) => (issued.chain_pem.clone(), issued.key_pem.clone()),
            // `identity_secret` replaces what is generated from this.
            _ => Default::default(),
        });
        Ok(secrets)
    }

    /// Finds the issuer of a proxy. It returns `None` if the proxy has no mTLS.
    fn decide(
        &self,
        world: &World,
        holder: &Arc<Holder>,
        mesh: &Mesh,
        dataplane: &Resource,
    ) -> Result<Option<(Trust, Action)>, CertificateError> {
        let (resource, terms) =
            match selected_identity(world, mesh, dataplane, &self.zone, holder.is_bound) {
                Selected::Identity(resource, terms) => (resource, terms),
                Selected::Awaited(resource) => {
                    return Err(CertificateError::IdentityNotReady(resource.key.clone()));
                }
                Selected::None => {
                    return mesh
                        .enabled_backend()
                        .map(|backend| {
                            self.decide_for_backend(world, holder, mesh, backend, dataplane)
                        })
                        .transpose();
                }
            };
        let of_identity = |error| CertificateError::Identity(resource.key.clone(), error);
        if terms.spec.names_workload() && !holder.is_bound {
            return Err(of_identity(IdentityError::UnconfirmedWorkload));
        }
        let id = terms
            .spec
            .spiffe_id(resource, dataplane, &self.zone)
            .map_err(|error| of_identity(IdentityError::Template(error)))?;
        holder
            .proof
            .check(&terms.spec, &dataplane.labels, &self.zone)
            .map_err(|error| of_identity(IdentityError::Unproved(error)))?;
        let issuer = Kri::of(resource).to_string();
        let mesh = &holder.id.mesh;
        let mut trust = Trust {
            issuer,
            accepts: trusted(world, mesh),
            spiffe_id: Some(id.clone()),
            notices: notices(world, mesh),
        };
        if terms
            .spec
            .provider
            .as_ref()
            .is_some_and(|provider| provider.kind == ProviderType::Spire)
        {
            return Ok(Some((trust, Action::LeaveToAgent)));
        }
        let (ca, lifetime) = match self.trusted_ca(world, resource, &terms) {
            Ok(trusted) => trusted,
            Err(error) => return Ok(Some((trust, Action::Keep(of_identity(error))))),
        };
        let id = self.usable_spiffe_id(world, holder, &trust.issuer, id);
        trust.spiffe_id = Some(id.clone());
        let subject = subject(
            &format!("{} {id} {}", trust.issuer, lifetime.as_nanos()),
            &BTreeMap::new(),
            &BTreeSet::new(),
            &ca.cert_pem,
        );
        Ok(Some((
            trust,
            Action::Issue(CertificateRequest {
                ca,
                subject,
                names: Names::SpiffeId(id),
                lifetime,
            }),
        )))
    }

    fn decide_for_backend(
        &self,
        world: &World,
        holder: &Holder,
        mesh: &Mesh,
        backend: &CaBackend,
        dataplane: &Resource,
    ) -> Result<(Trust, Action), CertificateError> {
        let name = &holder.id.mesh;
        let spec = spec_of(dataplane)?;
        let ca = self.cas.of_mesh(world, name, backend)?;
        let mut state = holder.state.lock();
        state.known_subject.take_if(|known| {
            known.dataplane_version != dataplane.version || known.ca.as_ptr() != Arc::as_ptr(&ca)
        });
        let known = state.known_subject.get_or_insert_with(|| {
            let mtls = world
                .mesh(name)
                .and_then(|m| m.spec.value().get("mtls"))
                .map(ToString::to_string)
                .unwrap_or_default();
            let subject = subject(
                &mtls,
                &spec.tag_set(),
                &spec.identities(&dataplane.labels),
                &ca.cert_pem,
            );
            KnownSubject {
                ca: Arc::downgrade(&ca),
                dataplane_version: dataplane.version,
                subject,
            }
        });
        let subject = known.subject;
        drop(state);
        let accepts = mesh
            .mtls
            .iter()
            .flat_map(|m| &m.backends)
            .map(|b| b.name.clone())
            .collect();
        let mut trust = Trust {
            issuer: backend.name.clone(),
            accepts,
            ..Trust::default()
        };
        if has_identities(mesh) {
            trust.accepts.extend(trusted(world, name));
            trust.notices = notices(world, name);
        }
        Ok((
            trust,
            Action::Issue(CertificateRequest {
                ca,
                subject,
                names: Names::Services,
                lifetime: lifetime(backend),
            }),
        ))
    }

    /// Returns the CA that a MeshIdentity's spec names and the lifetime of its certificates, if it
    /// is that of `in_use`, which all proxies trust.
    fn trusted_ca(
        &self,
        world: &World,
        resource: &Resource,
        in_use: &Terms,
    ) -> Result<(Arc<MeshCa>, Duration), IdentityError> {
        let is_extension = in_use
            .spec
            .provider
            .as_ref()
            .is_some_and(|provider| provider.kind == ProviderType::Extension);
        if let Some(external) = External::of_identity(resource, &self.zone).filter(|_| is_extension)
        {
            return Ok((
                self.cas.of_extension(world, &external)?,
                lifetime(&external.backend),
            ));
        }
        let bundled = resource
            .view::<MeshIdentity>()
            .and_then(|spec| Some((spec, spec.bundled()?)));
        let (spec, bundled) = bundled
            .filter(|_| !is_extension)
            .ok_or(IdentityError::ProviderChanging)?;
        let ca = self.cas.of_identity(world, resource, spec, bundled)?;
        let given = bundled
            .certificate_parameters
            .as_ref()
            .and_then(|p| p.expiry?.to_std());
        let lifetime = given
            .filter(|d| !d.is_zero())
            .unwrap_or(ikada_pki::DEFAULT_WORKLOAD_EXPIRY);
        if in_use.ca.is_empty() || in_use.ca == ca.cert_pem {
            Ok((ca, lifetime))
        } else {
            Err(IdentityError::CaNotTrusted)
        }
    }

    /// Returns the SPIFFE ID for the proxy's next certificate. That is its current one for as long
    /// as clients would reject `new`.
    fn usable_spiffe_id(
        &self,
        world: &World,
        holder: &Arc<Holder>,
        issuer: &str,
        new: String,
    ) -> String {
        let mut state = holder.state.lock();
        let Some(identity) = &mut state.identity else {
            return new;
        };
        let domain = |id: &str| id.split('/').nth(2).map(str::to_owned);
        let Some(old) = identity
            .spiffe_id_from(issuer)
            .filter(|old| **old != new && domain(old) == domain(&new))
            .cloned()
        else {
            identity.rename = None;
            return new;
        };
        let now = self.clock.now();
        identity
            .rename
            .take_if(|rename| rename.spiffe_id != new || rename.unlisted_at > now);
        let rename = identity.rename.get_or_insert_with(|| PendingRename {
            spiffe_id: new.clone(),
            wanted_since: now,
            unlisted_at: now,
        });
        if is_unlisted(world, &holder.id.mesh, &old, &new) {
            rename.unlisted_at = now;
        }
        if rename.due_at() <= now {
            return new;
        }
        self.renewals.add(rename.due_at(), holder);
        old
    }

    /// Makes sure that the proxy has the requested certificate: the current one, the one that it
    /// claims to have, or a new one.
    fn ensure_certificate(
        &self,
        world: &World,
        holder: &Arc<Holder>,
        state: &mut State,
        dataplane: &Resource,
        request: &CertificateRequest,
    ) -> Result<(), CertificateError> {
        let now = self.clock.now();
        let id = &holder.id;
        let subject = request.subject;
        if state
            .identity
            .as_ref()
            .is_some_and(|identity| identity.subject == subject && !identity.renewal().is_due(now))
        {
            state.wait = None;
            return Ok(());
        }
        let key = self.cas.version_key(world);
        let claimed = state.claim.take().and_then(|claim| {
            let times = version::verify(key.as_deref()?, id, &subject, &claim)?;
            Some((times, claim))
        });
        let ((issued_at, not_after), secret) =
            match claimed.filter(|((at, end), _)| *at <= now && *end > now) {
                Some(((at, end), version)) if !Renewal::of_workload(at, end).is_due(now) => {
                    ((at, end), Secret::Claimed(version))
                }
                None if state.claim_until.is_some_and(|until| until > now) => {
                    // The proxy keeps its certificate until its claim arrives.
                    state.identity = None;
                    state.waits_for_claim = true;
                    return Ok(());
                }
                due => {
                    let expires = due
                        .as_ref()
                        .map(|((_, end), _)| *end)
                        .or(state.identity.as_ref().map(|identity| identity.not_after));
                    let is_chained = matches!(request.names, Names::SpiffeId(_));
                    let need = Need {
                        proxy: id,
                        mesh: &id.mesh,
                        subject,
                        request: request.leaf(dataplane)?,
                        is_chained,
                        expires,
                    };
                    match (self.obtain(&request.ca, need, &mut state.wait), due) {
                        (
                            Ok(Issued {
                                chain_pem,
                                key_pem,
                                at,
                                not_after,
                            }),
                            _,
                        ) => {
                            // Without a key, no node recognizes the version.
                            let unsigned = || uuid::Uuid::new_v4().to_string();
                            let version = key.as_deref().map_or_else(unsigned, |key| {
                                version::sign(key, id, &subject, at, not_after)
                            });
                            (
                                (at, not_after),
                                Secret::Issued(Box::new(IssuedCertificate {
                                    chain_pem,
                                    key_pem,
                                    version,
                                })),
                            )
                        }
                        (Err(error), Some((times, version))) if error.is_delay() => {
                            (times, Secret::Claimed(version))
                        }
                        (Err(error), _) => return Err(error),
                    }
                }
            };
        if matches!(secret, Secret::Claimed(_)) {
            self.metrics.cert_kept(&id.mesh);
        }
        let insight = state
            .insight
            .get_or_insert_with(|| MtlsInsight::stored(world, id));
        insight.expiration = Some(not_after.into());
        insight.last_regeneration = Some(issued_at.into());
        insight.regenerations = insight
            .regenerations
            .saturating_add(u32::from(matches!(secret, Secret::Issued(_))));
        state.insight_changed = true;
        state.identity = Some(Identity {
            subject,
            issued_at,
            not_after,
            secret,
            name: None,
            rename: None,
        });
        Ok(())
    }
}
