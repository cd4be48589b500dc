//! The certificates of a ZoneEgress. It has one in each mesh that has external services.

use super::{
    Certificates, Holder, MtlsInsight, RENEWAL_RETRY,
    error::CaError,
    holder::{PendingTrust, Trust},
    lifetime, renew_at,
};
use ikada_envoy::{EGRESS_SERVICE, ProxySecrets};
use ikada_model::{Kind, Mesh, labels::TAG_SERVICE, mesh::CaBackend};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

/// The certificates of an egress, by mesh.
#[derive(Default)]
pub(super) struct EgressCertificates(BTreeMap<String, Certificate>);

struct Certificate {
    secrets: ProxySecrets,
    /// The certificate is replaced when the CA or the lifetime changes.
    ca_pem: String,
    lifetime: Duration,
    renew_at: SystemTime,
}

impl EgressCertificates {
    /// When the first of them has to be replaced.
    pub fn renew_at(&self) -> Option<SystemTime> {
        self.0.values().map(|certificate| certificate.renew_at).min()
    }
}

impl Certificates {
    pub(super) fn egress_secrets(&self, world: &World, holder: &Arc<Holder>) -> ProxySecrets {
        let before = std::mem::take(&mut holder.state.lock().egress);
        let all = self.egress_certificates(world, holder, before);
        let meshes = all.0.iter().map(|(mesh, certificate)| (mesh.clone(), certificate.secrets.clone())).collect();
        // The insight of an egress reports which steps of CA rotations it has acknowledged.
        let bundles = world.list(Kind::Mesh).filter_map(|m| self.cas.trust_bundle(world, m.name(), m.view::<Mesh>()?.enabled_backend()?).ok());
        let trust = Trust { accepts: bundles.flat_map(|bundle| bundle.rotation_entries.clone()).collect(), ..Trust::default() };
        let mut state = holder.state.lock();
        let has_changed = state.insight.get_or_insert_with(MtlsInsight::default).trust != trust;
        state.pending_trust = has_changed.then_some(PendingTrust { trust, digest: None });
        all.renew_at().into_iter().for_each(|at| self.renewals.add(at, holder));
        state.egress = all;
        ProxySecrets { meshes, ..ProxySecrets::default() }
    }

    /// In a mesh whose CA fails, the egress keeps its certificate.
    fn egress_certificates(&self, world: &World, holder: &Holder, mut before: EgressCertificates) -> EgressCertificates {
        let has_external =
            |mesh: &str| [Kind::MeshExternalService, Kind::ExternalService].into_iter().any(|k| world.list_in(k, mesh).next().is_some());
        let meshes = world.list(Kind::Mesh).filter(|m| has_external(m.name())).filter_map(|m| Some((m.name(), m.view::<Mesh>()?.enabled_backend()?)));
        let of_mesh = |(mesh, backend): (&str, &CaBackend)| {
            let current = before.0.remove(mesh);
            let certificate = match self.egress_certificate(world, mesh, backend, current.as_ref()) {
                Ok(certificate) => certificate,
                Err(error) => {
                    self.metrics.cert_generation_failure(mesh);
                    tracing::warn!(proxy = %holder.id, mesh, error = error.to_string(), "the egress gets no new certificate in this mesh");
                    Certificate { renew_at: SystemTime::now() + RENEWAL_RETRY, ..current? }
                }
            };
            Some((mesh.to_owned(), certificate))
        };
        EgressCertificates(meshes.filter_map(of_mesh).collect())
    }

    fn egress_certificate(&self, world: &World, mesh: &str, backend: &CaBackend, current: Option<&Certificate>) -> Result<Certificate, CaError> {
        let ca = self.cas.of_mesh(world, mesh, backend)?;
        let mesh_ca = Some(self.cas.trust_bundle(world, mesh, backend)?.pem.clone());
        let (lifetime, now) = (lifetime(backend), SystemTime::now());
        let (identity, renew_at) = match current.filter(|c| c.ca_pem == ca.cert_pem && c.lifetime == lifetime && c.renew_at > now) {
            Some(current) => (current.secrets.identity.clone(), current.renew_at),
            None => {
                let services = BTreeSet::from([EGRESS_SERVICE.to_owned()]);
                let tags = BTreeMap::from([(TAG_SERVICE.to_owned(), services.clone())]);
                let issued = ca.ca.workload_certificate(mesh, &services, &tags, lifetime, now)?;
                self.metrics.cert_generation(mesh);
                (Some((issued.chain_pem, issued.key_pem)), renew_at(now, issued.not_after))
            }
        };
        Ok(Certificate { secrets: ProxySecrets { identity, mesh_ca, ..ProxySecrets::default() }, ca_pem: ca.cert_pem.clone(), lifetime, renew_at })
    }
}
