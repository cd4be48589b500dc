//! The CAs, client certificates and tokens in the replicated state.

use crate::credentials::stored_credentials;
use ikada_admission::{SERVICES, WarningKind, stored_warnings};
use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity::Critical},
};
use ikada_ca::mesh_ca;
use ikada_model::{Kind, Mesh, Mode, Timestamp};
use ikada_world::World;

pub(super) fn findings(world: &World, mode: Mode, now: Timestamp) -> Vec<Finding> {
    let mut all = Vec::from_iter(
        stored_credentials(world)
            .iter()
            .filter_map(|credential| credential.finding(now)),
    );
    for mesh in world.list(Kind::Mesh) {
        // Each node reports on the external CAs that it calls.
        let Some(backend) = mesh
            .view::<Mesh>()
            .and_then(Mesh::enabled_backend)
            .filter(|backend| !backend.is_external())
        else {
            continue;
        };
        let usable = mesh_ca::load(world, mesh.name(), backend)
            .map_err(|e| e.to_string())
            .and_then(|ca| {
                ikada_pki::verify_trial_certificate(&ca.cert_pem, &ca.key_pem, mesh.name())
                    .map_err(|e| e.to_string())
            });
        if let Err(why) = usable {
            let fix =
                "Store the CA's certificate and key in the Secrets that the mesh's backend names.";
            all.push(Cause::CaUnusable.finding(
                Critical,
                &mesh.key,
                format!("its CA cannot issue certificates: {why}"),
                fix,
            ));
        }
    }
    // A global has no egress, and lacks the Secrets of its zones.
    for service in SERVICES
        .into_iter()
        .filter(|_| mode != Mode::Global)
        .flat_map(|kind| world.list(kind))
    {
        let fix = "Store the certificate and key that its `tls` section names.";
        let flaws = stored_warnings(world, mode, service)
            .into_iter()
            .filter(|warning| warning.kind == WarningKind::Certificate);
        all.extend(flaws.map(|flaw| {
            Cause::ClientCertificateUnusable.finding(Critical, &service.key, flaw.message, fix)
        }));
    }
    all
}
