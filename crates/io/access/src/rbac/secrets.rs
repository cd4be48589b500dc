//! The secrets that give more rights than a role for their type is meant to give.

use ikada_model::{
    Kind, Mesh, Resource, hidden,
    kinds::{access::Access, mesh_identity::MeshIdentity},
    labels::DISPLAY_NAME,
    mesh::CaBackend,
};
use ikada_world::World;
use serde_json::Value;

/// The GlobalSecrets of the control plane, by the start of their names.
const SYSTEM: [&str; 6] = [
    "user-token-",
    "admin-user-token",
    "zone-token-",
    "dataplane-token-",
    "envoy-admin-ca",
    "inter-cp-ca",
];
/// Parts of the names of a mesh's keys. The record of a rotation can contain the key of an inline
/// CA.
const KEYS: [&str; 5] = [
    "dataplane-token-signing-key",
    "dataplane-token-revocations",
    ".ca-builtin-key-",
    ".ca-provided-key-",
    ".ca-rotation",
];
/// Parts of the names of a mesh's CA certificates.
const CERTIFICATES: [&str; 3] = [".ca-builtin-cert-", ".ca-provided-cert-", ".ca-external-"];
/// The fields whose keys users choose, so that `secret` in them is no reference.
const TAG_MAPS: [&str; 5] = ["tags", "labels", "match", "matchLabels", "dataplaneTags"];

/// Whether a GlobalSecret with this name belongs to the control plane.
pub fn is_system_secret(name: &str) -> bool {
    SYSTEM.iter().any(|start| name.starts_with(start))
}

/// The names of the Secrets of each CA of a mesh, with that of the key last.
fn authorities(world: &World, mesh: &str) -> Vec<Vec<String>> {
    let mtls = world
        .mesh(mesh)
        .and_then(|stored| stored.view::<Mesh>())
        .and_then(|spec| spec.mtls.as_ref());
    let mut all: Vec<Vec<String>> = mtls
        .into_iter()
        .flat_map(|mtls| &mtls.backends)
        .map(|backend| backend.secrets(mesh))
        .collect();
    for identity in world.list_in(Kind::MeshIdentity, mesh) {
        let Some(spec) = identity.view::<MeshIdentity>() else {
            continue;
        };
        // Zone sync renames an identity, but not its Secrets.
        all.extend(
            identity
                .label(DISPLAY_NAME)
                .into_iter()
                .chain([identity.name()])
                .map(|name| spec.ca_secrets(name)),
        );
    }
    all
}

/// Whether this access to a Secret lets a user be any proxy of its mesh. That is true of reading a
/// key, and of replacing a CA's certificate.
pub fn gives_any_identity(world: &World, access: Access, mesh: &str, name: &str) -> bool {
    let is_write = access != Access::Read;
    let is_part_of = |ca: &Vec<String>| {
        ca.last().is_some_and(|key| key == name) || (is_write && ca.iter().any(|part| part == name))
    };
    KEYS.iter().any(|part| name.contains(part))
        || (is_write && CERTIFICATES.iter().any(|part| name.contains(part)))
        || authorities(world, mesh).iter().any(is_part_of)
}

/// The names of the Secrets of its mesh that a resource refers to. The key that a Mesh names stays
/// in the control plane, so it does not count.
pub fn used_by(resource: &Resource) -> Vec<String> {
    let mut names = Vec::new();
    if resource.kind().is_mesh_scoped() && resource.spec.text().contains("\"secret") {
        collect_names(&resource.spec.parsed(), &mut names);
    }
    names
}

/// The external CAs of a Mesh or a MeshIdentity that a write adds or configures differently. Inline
/// credentials are not compared, since the writer may have sent their stand-ins.
pub fn changed_external_cas(stored: Option<&Resource>, new: &Resource) -> Vec<CaBackend> {
    let external = |resource: &Resource| -> Vec<CaBackend> {
        let of_mesh = resource
            .view::<Mesh>()
            .and_then(|mesh| mesh.mtls.as_ref())
            .into_iter()
            .flat_map(|mtls| &mtls.backends);
        of_mesh
            .filter(|backend| backend.is_external())
            .cloned()
            .chain(resource.view().and_then(MeshIdentity::external))
            .collect()
    };
    let conf = |backend: &CaBackend| {
        backend
            .conf
            .as_ref()
            .map(|conf| hidden::masked(&conf.to_string()))
    };
    // Nothing but the identity limits for which names and for whom an intermediate issues. Its
    // trust domain can be made of its labels.
    let names = |resource: &Resource| {
        resource.view::<MeshIdentity>().map(|identity| {
            let domain = identity.trust_domain(resource, "zone").ok();
            (
                identity.spiffe_id.clone(),
                identity.selector.clone(),
                domain,
            )
        })
    };
    let stored = stored.filter(|stored| names(stored) == names(new));
    let before: Vec<_> = stored
        .map(external)
        .unwrap_or_default()
        .iter()
        .map(conf)
        .collect();
    external(new)
        .into_iter()
        .filter(|backend| !before.contains(&conf(backend)))
        .collect()
}

fn collect_names(value: &Value, names: &mut Vec<String>) {
    names.extend(
        [&value["secret"], &value["secretRef"]["name"]]
            .into_iter()
            .filter_map(Value::as_str)
            .map(str::to_owned),
    );
    match value {
        Value::Array(items) => items.iter().for_each(|item| collect_names(item, names)),
        Value::Object(fields) => fields
            .iter()
            .filter(|(name, _)| !TAG_MAPS.contains(&name.as_str()))
            .for_each(|(_, field)| collect_names(field, names)),
        _ => {}
    }
}
