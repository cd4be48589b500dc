//! Finds the certificates that a Pod's proxy would get. It issues none, and calls no external CA.

use super::{CertificateError, Certificates, Holder, egress};
use crate::authentication::Proof;
use ikada_envoy::ProxySecrets;
use ikada_model::{Kind, Mesh, ProxyId, ProxyKind, Resource};
use ikada_world::World;

/// A certificate that a proxy would get.
pub struct PlannedCertificate {
    /// The mesh in which it identifies the proxy.
    pub mesh: String,
    /// Its URI names.
    pub uris: Vec<String>,
    /// The certificate of its CA, as PEM. Of an external CA that is the root.
    pub ca: String,
}

/// Secrets with the real trust bundles and dummies for the proxy's own certificates, and what those
/// would be.
pub(super) type PlannedSecrets = (ProxySecrets, Vec<PlannedCertificate>);

impl Certificates {
    pub fn plan(
        &self,
        world: &World,
        id: &ProxyId,
        resource: &Resource,
    ) -> Result<PlannedSecrets, CertificateError> {
        match id.kind {
            ProxyKind::Dataplane => {
                let holder = Holder::new(id.clone(), 0, true, Proof::Pod, false);
                self.plan_workload(world, &holder, resource)
            }
            ProxyKind::Egress => self.plan_egress(world),
            ProxyKind::Ingress => Ok((ProxySecrets::dummy(), Vec::new())),
        }
    }

    fn plan_egress(&self, world: &World) -> Result<PlannedSecrets, CertificateError> {
        let mut secrets = ProxySecrets::dummy();
        let mut planned = Vec::new();
        for resource in world.list(Kind::Mesh) {
            let mesh = resource.name();
            if let Some(backend) = resource.view::<Mesh>().and_then(Mesh::enabled_backend)
                && egress::has_external_services(world, mesh)
            {
                let of_mesh = ProxySecrets {
                    mesh_ca: Some(self.cas.trust_bundle(world, mesh, backend)?.pem.clone()),
                    ..ProxySecrets::dummy()
                };
                secrets.meshes.insert(mesh.to_owned(), of_mesh);

                let (services, tags) = egress::services_and_tags();
                planned.push(PlannedCertificate {
                    mesh: mesh.to_owned(),
                    uris: ikada_pki::workload_uris(mesh, &services, &tags),
                    ca: self.cas.of_mesh(world, mesh, backend)?.cert_pem.clone(),
                });
            }
        }
        Ok((secrets, planned))
    }
}
