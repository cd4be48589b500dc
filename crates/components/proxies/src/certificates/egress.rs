//! The certificates of a ZoneEgress. It has one in each mesh that has external services.

use super::{
    CertificateError, Certificates, Holder, MtlsInsight, RENEWAL_RETRY,
    holder::{PendingTrust, Trust},
    obtain::{Need, Wait},
    version::{Subject, subject},
};
use ikada_ca::mesh_ca::lifetime;
use ikada_envoy::{EGRESS_SERVICE, ProxySecrets};
use ikada_issuers::LeafRequest;
use ikada_model::{Kind, Mesh, labels::TAG_SERVICE, mesh::CaBackend};
use ikada_pki::Renewal;
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::SystemTime,
};

/// The certificates of an egress, by mesh.
#[derive(Default)]
pub(super) struct EgressCertificates(BTreeMap<String, OfMesh>);

#[derive(Default)]
struct OfMesh {
    certificate: Option<Certificate>,
    /// The trust bundle that was read last.
    bundle: Option<String>,
    wait: Option<Box<Wait>>,
    /// After a failure, this is when it is tried again.
    retry_at: Option<SystemTime>,
}

struct Certificate {
    identity: (String, String),
    backend: String,
    subject: Subject,
    renewal: Renewal,
    not_after: SystemTime,
}

impl EgressCertificates {
    /// When the first of them has to be replaced.
    pub fn renew_at(&self) -> Option<SystemTime> {
        self.0
            .values()
            .filter_map(|of_mesh| {
                of_mesh
                    .retry_at
                    .or(of_mesh.certificate.as_ref().map(|c| c.renewal.due_at()))
            })
            .min()
    }

    pub fn is_awaiting(&self) -> bool {
        self.0.values().any(|of_mesh| of_mesh.wait.is_some())
    }

    /// When its certificate in a mesh expires, if that is from this backend.
    pub fn expiration(&self, mesh: &str, backend: &str) -> Option<SystemTime> {
        self.0
            .get(mesh)?
            .certificate
            .as_ref()
            .filter(|c| c.backend == backend)
            .map(|c| c.not_after)
    }

    /// Whether this is the secret of a mesh in which the egress waits for its first certificate
    /// from this node.
    pub fn lacks(&self, secret: &str) -> bool {
        let mesh = secret
            .strip_prefix("identity_cert:secret:")
            .or_else(|| secret.strip_prefix("system_mtls_identity_"));
        mesh.and_then(|mesh| self.0.get(mesh))
            .is_some_and(|of_mesh| of_mesh.certificate.is_none())
    }
}

pub(super) fn has_external_services(world: &World, mesh: &str) -> bool {
    [Kind::MeshExternalService, Kind::ExternalService]
        .into_iter()
        .any(|kind| world.list_in(kind, mesh).next().is_some())
}

/// What the certificate of an egress names.
pub(super) fn services_and_tags() -> (BTreeSet<String>, BTreeMap<String, BTreeSet<String>>) {
    let services = BTreeSet::from([EGRESS_SERVICE.to_owned()]);
    let tags = BTreeMap::from([(TAG_SERVICE.to_owned(), services.clone())]);
    (services, tags)
}

impl Certificates {
    /// In a mesh whose CA fails, the egress keeps its certificate. The other meshes are not held
    /// up.
    pub(super) fn egress_secrets(
        &self,
        world: &World,
        holder: &Arc<Holder>,
    ) -> Result<ProxySecrets, CertificateError> {
        let state = &mut *holder.state.lock();
        let mut before = std::mem::take(&mut state.egress);
        let mut secrets = ProxySecrets::default();
        let mut trust = Trust::default();
        let mut is_early = false;
        for (mesh, backend) in world
            .list(Kind::Mesh)
            .filter_map(|m| Some((m.name(), m.view::<Mesh>()?.enabled_backend()?)))
        {
            let bundle = self.cas.trust_bundle(world, mesh, backend).ok();
            let mut is_current = true;
            if has_external_services(world, mesh) {
                let mut of_mesh = before.0.remove(mesh).unwrap_or_default();
                let result = self.egress_certificate(world, holder, mesh, backend, &mut of_mesh);
                of_mesh.retry_at = result.is_err().then(|| self.clock.now() + RENEWAL_RETRY);
                is_current = result.is_ok();
                match result {
                    Ok(()) => {}
                    Err(CertificateError::Awaited(None)) => {
                        is_early |= of_mesh.wait.as_ref().is_some_and(|wait| wait.is_new())
                    }
                    Err(error) => {
                        self.metrics.cert_generation_failure(mesh);
                        tracing::warn!(
                            proxy = %holder.id,
                            mesh,
                            error = error.to_string(),
                            "the egress gets no new certificate in this mesh"
                        );
                    }
                }
                of_mesh.bundle = bundle
                    .as_ref()
                    .map(|bundle| bundle.pem.clone())
                    .or(of_mesh.bundle);
                // An egress that has reconnected may still have a certificate, which
                // `Certificates::encode` leaves in place.
                let kept = (holder.resumes && of_mesh.wait.is_some()).then(Default::default);
                if let Some(identity) = of_mesh
                    .certificate
                    .as_ref()
                    .map(|c| c.identity.clone())
                    .or(kept)
                {
                    let own = ProxySecrets {
                        identity: Some(identity),
                        mesh_ca: of_mesh.bundle.clone(),
                        ..ProxySecrets::default()
                    };
                    secrets.meshes.insert(mesh.to_owned(), own);
                }
                state.egress.0.insert(mesh.to_owned(), of_mesh);
            }
            // The insight of an egress reports which steps of CA rotations it has acknowledged.
            trust.accepts.extend(
                bundle
                    .iter()
                    .flat_map(|bundle| self.receipts(world, bundle, is_current)),
            );
        }
        state
            .egress
            .renew_at()
            .into_iter()
            .for_each(|at| self.renewals.add(at, holder));
        // A new egress must not report that it is ready just before its certificates arrive.
        if is_early && !holder.resumes && state.insight.is_none() {
            return Err(CertificateError::Awaited(None));
        }
        let has_changed = state.insight.get_or_insert_with(MtlsInsight::default).trust != trust;
        state.pending_trust = has_changed.then_some(PendingTrust {
            trust,
            digest: None,
        });
        Ok(secrets)
    }

    fn egress_certificate(
        &self,
        world: &World,
        holder: &Holder,
        mesh: &str,
        backend: &CaBackend,
        own: &mut OfMesh,
    ) -> Result<(), CertificateError> {
        let ca = self.cas.of_mesh(world, mesh, backend)?;
        let lifetime = lifetime(backend);
        let (services, tags) = services_and_tags();
        let subject = subject(
            &format!("{} {lifetime:?}", backend.name),
            &tags,
            &services,
            &ca.cert_pem,
        );
        if own
            .certificate
            .as_ref()
            .is_some_and(|c| c.subject == subject && !c.renewal.is_due(self.clock.now()))
        {
            own.wait = None;
            return Ok(());
        }
        let request = LeafRequest {
            uris: ikada_pki::workload_uris(mesh, &services, &tags),
            tags,
            lifetime,
        };
        let expires = own.certificate.as_ref().map(|c| c.not_after);
        let issued = self.obtain(
            &ca,
            Need {
                proxy: &holder.id,
                mesh,
                subject,
                request,
                is_chained: false,
                expires,
            },
            &mut own.wait,
        )?;
        let renewal = Renewal::of_workload(issued.at, issued.not_after);
        let not_after = issued.not_after;
        own.certificate = Some(Certificate {
            identity: (issued.chain_pem, issued.key_pem),
            backend: backend.name.clone(),
            subject,
            renewal,
            not_after,
        });
        Ok(())
    }
}
