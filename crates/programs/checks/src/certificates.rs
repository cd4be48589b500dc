//! The CAs, client certificates and tokens in the replicated state.

use crate::credentials::stored_credentials;
use ikada_admission::{SERVICES, WarningKind, stored_warnings};
use ikada_api_types::{
    cause::Cause,
    check::{
        Finding,
        Severity::{Critical, Warning},
    },
};
use ikada_ca::mesh_ca;
use ikada_model::{
    Kind, Mesh, Mode, Resource, Timestamp, kinds::mesh_identity::MeshIdentity, pem::certificates,
};
use ikada_world::{World, secrets};

/// Reports an identity that signs with another CA than the one that Kuma has generated for it. A
/// takeover by 0.4.0 did not find Kuma's Secrets, which are named by the display name.
fn second_ca(world: &World, identity: &Resource) -> Option<Finding> {
    let spec = identity.view::<MeshIdentity>()?;
    if !spec.bundled()?.makes_ca() {
        return None;
    }
    let mesh = identity.mesh();
    let [own, own_key]: [String; 2] = spec.ca_secrets(identity.name()).try_into().ok()?;
    let [kumas, kumas_key]: [String; 2] =
        spec.ca_secrets(identity.display_name()).try_into().ok()?;
    world
        .find(Kind::Secret, mesh, &kumas_key)?
        .kubernetes_uid()?;
    let certificate = |name: &str| {
        let pem = secrets::data(world.find(Kind::Secret, mesh, name)?)?;
        Some(certificates(&String::from_utf8_lossy(&pem)))
    };
    if certificate(&own)? == certificate(&kumas)? {
        return None;
    }

    let message = format!(
        "it has two CAs: it signs with {own}, so whoever trusts only Kuma's {kumas} rejects its \
         proxies"
    );
    let fix = format!(
        "To return to Kuma's CA, put the certificate of the Secret {own} into a new MeshTrust of \
         the same trust domain, and run `ikadactl delete secret {own_key} --mesh {mesh}`. When all \
         proxies have new certificates, remove that certificate from every MeshTrust."
    );
    Some(Cause::CertificateIssuersDiffer.finding(Warning, &identity.key, message, fix))
}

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
    let identities = world.list(Kind::MeshIdentity);
    all.extend(identities.filter_map(|identity| second_ca(world, identity)));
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
