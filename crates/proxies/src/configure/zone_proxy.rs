//! Secrets of zone proxies. An ingress has no certificate; an egress has one in each mesh for whose external services it answers.

use crate::{
    Proxies, Proxy,
    configure::identity::{RENEWAL_RETRY, expiry, renew_at},
    progress::insight::{MtlsInsight, Trust},
};
use ikada_envoy::{EGRESS_SERVICE, ProxySecrets};
use ikada_model::{Kind, Mesh, ProxyKind, labels::TAG_SERVICE, mesh::CaBackend};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

/// The certificates of an egress, by mesh.
#[derive(Default)]
pub(crate) struct EgressCertificates(BTreeMap<String, Certificate>);

#[derive(Clone)]
struct Certificate {
    secrets: ProxySecrets,
    /// Its CA and its life: other ones need another certificate.
    terms: (String, Duration),
    renew_at: SystemTime,
}

impl EgressCertificates {
    /// When the first of them has to be replaced.
    pub(crate) fn renew_at(&self) -> Option<SystemTime> {
        self.0.values().map(|c| c.renew_at).min()
    }
}

impl Proxies {
    /// The secrets of an ingress or egress; issues what is missing or due.
    pub(crate) fn zone_proxy_secrets(&self, world: &World, proxy: &Proxy) -> Result<ProxySecrets, String> {
        let mut secrets = ProxySecrets::default();
        if proxy.id.kind == ProxyKind::Egress {
            let before = std::mem::take(&mut proxy.state.lock().egress);
            let all = self.egress_certificates(world, proxy, before);
            secrets.meshes = all.0.iter().map(|(mesh, c)| (mesh.clone(), c.secrets.clone())).collect();
            let due = all.renew_at();
            proxy.state.lock().egress = all;
            self.note_rotations(world, proxy);
            due.into_iter().for_each(|at| self.configure.renewals.add(at, proxy));
        }
        if proxy.metadata().admin_port != 0 {
            secrets.admin_server = Some(Default::default());
            secrets.admin_ca = Some(self.configure.cas.admin(world)?.cert_pem.clone());
        }
        Ok(secrets)
    }

    /// When an egress has acknowledged its next configuration, its insight tells which steps of rotations that has.
    fn note_rotations(&self, world: &World, proxy: &Proxy) {
        let accepted = world.list(Kind::Mesh).filter_map(|m| self.configure.cas.accepted(world, m.name(), m.view::<Mesh>()?.enabled_backend()?).ok());
        let trust = Trust { accepts: accepted.flat_map(|a| a.of_rotation.clone()).collect(), ..Trust::default() };
        let mut state = proxy.state.lock();
        let is_news = state.mtls.get_or_insert_with(|| MtlsInsight::new(None)).trust != trust;
        state.trust = is_news.then_some((None, trust));
    }

    /// In a mesh whose CA is out of order it keeps what it has.
    fn egress_certificates(&self, world: &World, proxy: &Proxy, mut before: EgressCertificates) -> EgressCertificates {
        let has_external =
            |mesh: &str| [Kind::MeshExternalService, Kind::ExternalService].into_iter().any(|k| world.list_in(k, mesh).next().is_some());
        let meshes = world.list(Kind::Mesh).filter(|m| has_external(m.name())).filter_map(|m| Some((m.name(), m.view::<Mesh>()?.enabled_backend()?)));
        let of_mesh = |(mesh, backend): (&str, &CaBackend)| {
            let known = before.0.remove(mesh);
            let certificate = match self.egress_certificate(world, mesh, backend, known.as_ref()) {
                Ok(certificate) => certificate,
                Err(error) => {
                    self.metrics.cert_generation_failure(mesh);
                    tracing::warn!(proxy = %proxy.id, mesh, error, "the egress gets no new certificate in this mesh");
                    Certificate { renew_at: SystemTime::now() + RENEWAL_RETRY, ..known? }
                }
            };
            Some((mesh.to_owned(), certificate))
        };
        EgressCertificates(meshes.filter_map(of_mesh).collect())
    }

    fn egress_certificate(&self, world: &World, mesh: &str, backend: &CaBackend, known: Option<&Certificate>) -> Result<Certificate, String> {
        let ca = self.configure.cas.of_mesh(world, mesh, backend)?;
        let mesh_ca = Some(self.configure.cas.accepted(world, mesh, backend)?.pem.clone());
        let (terms, now) = ((ca.cert_pem.clone(), expiry(backend)), SystemTime::now());
        let (identity, renew_at) = match known.filter(|c| c.terms == terms && c.renew_at > now) {
            Some(known) => (known.secrets.identity.clone(), known.renew_at),
            None => {
                let services = BTreeSet::from([EGRESS_SERVICE.to_owned()]);
                let tags = BTreeMap::from([(TAG_SERVICE.to_owned(), services.clone())]);
                let issued = ca.ca.workload_certificate(mesh, &services, &tags, terms.1, now).map_err(|e| e.to_string())?;
                self.metrics.cert_generation(mesh);
                (Some((issued.chain_pem, issued.key_pem)), renew_at(now, issued.not_after))
            }
        };
        Ok(Certificate { secrets: ProxySecrets { identity, mesh_ca, ..ProxySecrets::default() }, terms, renew_at })
    }
}
