//! Lists what an installation lacks of the production profile. It works as it is, so this is a note
//! and not a finding.

use ikada_ca::mesh_ca::lifetime;
use ikada_model::{
    Kind, Labels, Mesh, Mode, Resource,
    labels::{HTTP10, LOWEST, PLAIN_TEXT, PRECEDENCE},
    mesh::{TlsMode, installed},
};
use ikada_policy::no_effect::is_default_policy;
use ikada_world::World;
use std::time::Duration;

/// The most meshes that the note describes.
const LISTED_MESHES: usize = 3;
/// Calls go on for half of this without a control plane, which covers a weekend.
const CERTIFICATE_HOURS: u64 = 120;

/// The settings of a node that belong to the profile.
pub struct ProfileSettings<'a> {
    /// `access.type` is `rbac`.
    pub has_roles: bool,
    /// `access.audit.backends` has a file.
    pub has_audit_log: bool,
    /// `backup.directory` is set.
    pub has_backups: bool,
    /// `defaults.meshLabels`.
    pub mesh_labels: &'a Labels,
    /// The node is a Pod of the Helm chart.
    pub is_from_chart: bool,
}

/// It is `None` if nothing is missing. A zone leaves the meshes to its global.
pub fn note_on_profile(
    world: &World,
    mode: Mode,
    settings: &ProfileSettings<'_>,
) -> Option<String> {
    let mut sentences = Vec::from_iter(of_settings(world, mode, settings));

    let meshes = world.list(Kind::Mesh).filter(|_| !mode.is_federated());
    let mut of_meshes = meshes.filter_map(|mesh| of_mesh(world, mesh));
    sentences.extend(of_meshes.by_ref().take(LISTED_MESHES));
    match of_meshes.count() {
        0 => {}
        more => sentences.push(format!("Further meshes that lack something: {more}.")),
    }

    (!sentences.is_empty()).then(|| {
        let list = sentences.join(" ");
        format!("This installation lacks parts of the production profile. {list}")
    })
}

fn of_settings(world: &World, mode: Mode, settings: &ProfileSettings<'_>) -> Option<String> {
    let has_audit = settings.has_audit_log && world.list(Kind::AccessAudit).next().is_some();
    let has_labels = mode.is_federated()
        || installed::production_labels()
            .keys()
            .all(|label| settings.mesh_labels.contains_key(label));

    let mut missing = Vec::new();
    if !settings.has_roles {
        missing.push(
            "roles (access.type: rbac), so every user's token may change every mesh (create \
             AccessRoleBindings first for those who must go on writing)",
        );
    }
    if !has_audit {
        missing.push("audit log (access.audit.backends and an AccessAudit)");
    }
    if !settings.has_backups && !settings.is_from_chart {
        missing.push("backups (backup.directory)");
    }
    if !has_labels {
        missing.push("labels for every Mesh (defaults.meshLabels)");
    }

    let command = if settings.is_from_chart {
        "run `helm upgrade RELEASE CHART -n NAMESPACE --reset-then-reuse-values --set \
         production=true`"
    } else {
        "run `ikada-cp init --production` on each node in turn, if `init` and `join` set them up"
    };
    (!missing.is_empty()).then(|| {
        let list = missing.join("; no ");
        format!("It has no {list}. To add that, {command}.")
    })
}

fn missing_in_mesh(world: &World, resource: &Resource, mesh: &Mesh) -> Vec<String> {
    let mut missing = Vec::new();
    match mesh.enabled_backend() {
        None if world.has_any(Kind::MeshIdentity, resource.name()) => {}
        None => missing.push(
            "mtls, so its calls are not encrypted (first write the MeshTrafficPermissions that \
             allow them)"
                .to_owned(),
        ),
        Some(backend) => {
            if backend.mode == TlsMode::Permissive {
                missing.push("`mode: STRICT` in its mtls backend".to_owned());
            }
            if lifetime(backend) < Duration::from_hours(CERTIFICATE_HOURS) {
                missing.push(format!(
                    "`dpCert.rotation.expiration: {CERTIFICATE_HOURS}h` in its mtls backend"
                ));
            }
        }
    }

    if !mesh
        .networking
        .as_ref()
        .is_some_and(|it| it.web_sockets == Some(true))
    {
        missing.push("`networking.webSockets: true`".to_owned());
    }

    // The label of the defaults has its own note, and the others count only for a new mesh.
    for (label, value) in installed::production_labels() {
        if [HTTP10, PLAIN_TEXT].contains(&label.as_str()) && resource.label(&label).is_none() {
            missing.push(format!("the label `{label}: {value}`"));
        }
    }
    missing
}

fn of_mesh(world: &World, resource: &Resource) -> Option<String> {
    let name = resource.name();
    let edit = if resource.kubernetes_uid().is_some() {
        "kubectl edit"
    } else {
        "ikadactl edit"
    };
    let mut sentences = Vec::new();

    let missing = missing_in_mesh(world, resource, resource.view()?);
    if !missing.is_empty() {
        sentences.push(format!(
            "Mesh {name:?} lacks {}. Add that with `{edit} mesh {name}`.",
            missing.join("; ")
        ));
    }

    let strong: Vec<String> = [Kind::MeshTimeout, Kind::MeshRetry, Kind::MeshCircuitBreaker]
        .into_iter()
        .flat_map(|kind| world.list_in(kind, name))
        .filter(|policy| is_default_policy(policy) && policy.label(PRECEDENCE).is_none())
        .map(|policy| policy.display_name().to_owned())
        .collect();
    if !strong.is_empty() {
        sentences.push(format!(
            "Its initial policies can override yours, until you give {} the label `{PRECEDENCE}: \
             {LOWEST}` with `{edit}`.",
            strong.join(", ")
        ));
    }

    (!sentences.is_empty()).then(|| sentences.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_admission::{default_policies, default_policy_labels};
    use ikada_model::Key;
    use serde_json::{Value, json};

    fn world(labels: Labels, spec: Value) -> World {
        let mut world = World::empty();
        for (kind, name, spec) in default_policies("default", &labels, false) {
            let policy = Resource::new(Key::new(kind, "default", &name), spec.into());
            world = world.with_resource(policy.with_labels(default_policy_labels(&labels)));
        }

        let mesh = Resource::new(Key::new(Kind::Mesh, "", "default"), spec.into());
        let audit = Resource::new(Key::new(Kind::AccessAudit, "", "all"), json!({}).into());
        world
            .with_resource(mesh.with_labels(labels))
            .with_resource(audit)
    }

    fn settings(mesh_labels: &Labels, has_roles: bool) -> ProfileSettings<'_> {
        ProfileSettings {
            has_roles,
            has_audit_log: true,
            has_backups: true,
            mesh_labels,
            is_from_chart: false,
        }
    }

    #[test]
    fn the_production_profile_gets_no_note() {
        let labels = installed::production_labels();
        let world = world(labels.clone(), installed::production_mesh_spec());

        let note = note_on_profile(&world, Mode::Global, &settings(&labels, true));

        assert_eq!(note, None);
    }

    #[test]
    fn a_plain_installation_gets_one_note_with_all_that_it_lacks() {
        let world = world(installed::labels(), installed::mesh_spec());

        let note = note_on_profile(&world, Mode::Global, &settings(&Labels::new(), false)).unwrap();

        for part in [
            "access.type: rbac",
            "defaults.meshLabels",
            "ikada-cp init --production",
            "expiration: 120h",
            "webSockets: true",
            "ikada.io/plain-text: forbidden",
            "ikadactl edit mesh default",
            "mesh-retry-all-default",
        ] {
            assert!(note.contains(part), "{part}: {note}");
        }
        assert!(!note.contains("audit"), "{note}");
    }

    #[test]
    fn a_zone_leaves_its_meshes_to_the_global() {
        let world = world(Labels::new(), json!({}));
        let none = Labels::new();

        let of_zone = note_on_profile(
            &world,
            Mode::Zone { federated: true },
            &settings(&none, true),
        );
        let of_global = note_on_profile(&world, Mode::Global, &settings(&none, true));

        assert_eq!(of_zone, None);
        assert!(of_global.unwrap().contains("not encrypted"));
    }
}
