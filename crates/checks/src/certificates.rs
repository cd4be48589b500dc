//! The CAs, client certificates and tokens in the replicated state.

use crate::validity::Validity;
use ikada_admission::{SERVICES, WarningKind, stored_warnings};
use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity::Critical},
};
use ikada_ca::{ENVOY_ADMIN_CA, identity_ca, mesh_ca};
use ikada_model::{Key, Kind, Mesh, Mode, Timestamp, kinds::mesh_identity::MeshIdentity, pem};
use ikada_world::{World, secrets};

fn of_chain(subject: &Key, text: &str, now: Timestamp, fix: &str) -> Vec<Finding> {
    let chain = ikada_pki::parse_chain(&pem::certificates(text)).unwrap_or_default();
    let finding = |certificate: &ikada_pki::CertInfo| {
        let (severity, what) = Validity::of_certificate(certificate).problem(now)?;
        Some(Cause::CaExpiring.finding(severity, subject, format!("the CA certificate {:?} {what}", certificate.subject), fix))
    };
    chain.iter().filter_map(finding).collect()
}

pub(super) fn findings(world: &World, mode: Mode, now: Timestamp) -> Vec<Finding> {
    let mut all = Vec::new();
    for mesh in world.list(Kind::Mesh) {
        let Some(backend) = mesh.view::<Mesh>().and_then(Mesh::enabled_backend) else { continue };
        let usable = mesh_ca::load(world, mesh.name(), backend).and_then(|ca| {
            all.extend(of_chain(&mesh.key, &ca.cert_pem, now, &format!("Run `ikadactl ca rotate --mesh {}`.", mesh.name())));
            ikada_pki::verify_trial_certificate(&ca.cert_pem, &ca.key_pem, mesh.name()).map_err(|e| e.to_string())
        });
        if let Err(why) = usable {
            let fix = "Store the CA's certificate and key in the Secrets that the mesh's backend names.";
            all.push(Cause::CaUnusable.finding(Critical, &mesh.key, format!("its CA cannot issue certificates: {why}"), fix));
        }
    }
    for identity in world.list(Kind::MeshIdentity) {
        let load = |spec: &MeshIdentity| identity_ca::load(world, identity, spec, spec.bundled()?).ok();
        if let Some(ca) = identity.view::<MeshIdentity>().and_then(load) {
            all.extend(of_chain(&identity.key, &ca.cert_pem, now, "Give the identity a new CA: see docs/mesh/identities.md."));
        }
    }
    let text = |name: &str| {
        Some((Key::new(Kind::GlobalSecret, "", name), String::from_utf8(secrets::data(world.find(Kind::GlobalSecret, "", name)?)?).ok()?))
    };
    if let Some((key, pem)) = text(ENVOY_ADMIN_CA) {
        all.extend(of_chain(&key, &pem, now, "Delete the secret and restart the leader, which creates a new one."));
    }
    if let Some((key, (severity, what))) = text("admin-user-token").and_then(|(key, token)| Some((key, Validity::of_token(&token)?.problem(now)?))) {
        let fix = "Run `ikadactl generate user-token --group mesh-system:admin` for each administrator, then delete this secret.";
        all.push(Cause::AdminTokenExpiring.finding(severity, key, format!("the token {what}"), fix));
    }
    // A global has no egress, and lacks the Secrets of its zones.
    for service in SERVICES.into_iter().filter(|_| mode != Mode::Global).flat_map(|kind| world.list(kind)) {
        let fix = "Store the certificate and key that its `tls` section names.";
        let flaws = stored_warnings(world, mode, service).into_iter().filter(|warning| warning.kind == WarningKind::Certificate);
        all.extend(flaws.map(|flaw| Cause::ClientCertificateUnusable.finding(Critical, &service.key, flaw.message, fix)));
    }
    all
}
