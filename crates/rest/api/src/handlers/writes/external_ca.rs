//! Rejects a Mesh or a MeshIdentity whose external CA cannot issue, and a Secret that would break
//! one. This is no rule of admission, because it calls the CA.

use ikada_admission::{AdmissionError, Settings};
use ikada_ca::external::External;
use ikada_model::{
    Key, Kind, Mesh, Mode, Resource, Violation, kinds::mesh_identity::MeshIdentity, labels,
    mesh::external_ca::CERT_MANAGER,
};
use ikada_world::{Command, EntryMeta, Op, Put, World};

/// The external CA that issues for a resource, and the field of its configuration.
fn issuer(world: &World, settings: &Settings, resource: &Resource) -> Option<(External, String)> {
    if let Some(mesh) = resource.view::<Mesh>() {
        let backend = mesh.enabled_backend()?;
        let at = mesh
            .mtls
            .as_ref()?
            .backends
            .iter()
            .position(|other| other.name == backend.name)?;
        return Some((
            External::of_mesh(resource.name(), backend)?,
            format!("mtls.backends[{at}].conf"),
        ));
    }
    // A global issues nothing itself, so it tries the trust domain of a zone.
    let selected = resource
        .view::<MeshIdentity>()?
        .selector
        .as_ref()
        .and_then(|s| s.dataplane.as_ref()?.match_labels.get(labels::ZONE));
    let zone = selected
        .map(String::as_str)
        .or_else(|| world.list(Kind::Zone).next().map(|zone| zone.name()));
    let zone = zone
        .filter(|_| settings.mode == Mode::Global)
        .unwrap_or(&settings.zone);
    Some((
        External::of_identity(resource, zone)?,
        "spec.provider.extension.config".to_owned(),
    ))
}

fn skips_validation(mesh: Option<&Mesh>) -> bool {
    mesh.and_then(|mesh| mesh.mtls.as_ref())
        .is_some_and(|mtls| mtls.skip_validation)
}

/// Rejects a Secret with which a CA that works now would not. A batch is not tried, so it can
/// replace the two halves of a credential.
///
/// # Errors
/// The CA can issue only with the stored data.
pub async fn try_secret(
    world: &World,
    settings: &Settings,
    put: &Put,
) -> Result<(), AdmissionError> {
    let Key { kind, mesh, .. } = &put.key;
    let is_replaced = *kind == Kind::Secret
        && world
            .get(&put.key)
            .is_some_and(|stored| stored.spec != put.spec);
    let Some(owner) = world
        .mesh(mesh)
        .filter(|owner| is_replaced && !skips_validation(owner.view()))
    else {
        return Ok(());
    };
    let using = |user: &Resource| {
        Some(issuer(world, settings, user)?.0)
            .filter(|external| external.secret_keys().contains(&put.key))
    };
    let found = using(owner).or_else(|| {
        world
            .list_in(Kind::MeshIdentity, mesh)
            .find_map(|identity| using(identity))
    });
    let Some(external) = found else { return Ok(()) };
    let command = Command {
        id: ikada_pki::random(),
        ops: vec![Op::Put(put.clone())],
    };
    let (after, ..) = world.apply(
        EntryMeta {
            index: world.index() + 1,
            time: ikada_model::now(),
        },
        &command,
    );
    let Err(why) = ikada_issuers::trial(&after, &external).await else {
        return Ok(());
    };
    if ikada_issuers::trial(world, &external).await.is_err() {
        return Ok(());
    }
    let advice = "To replace several Secrets together, use `ikadactl apply --atomic`";
    Err(AdmissionError::Invalid(vec![Violation::new(
        "data",
        format!(
            "the CA of {} could not issue with it: {why}. {advice}",
            external.owner
        ),
    )]))
}

/// Has the CA issue a trial certificate, if the write changes it. Other changes therefore work
/// during an outage. The writer must be authorized.
///
/// # Errors
/// The CA cannot issue.
pub async fn try_out(world: &World, settings: &Settings, put: &Put) -> Result<(), AdmissionError> {
    if !matches!(put.key.kind, Kind::Mesh | Kind::MeshIdentity) {
        return Ok(());
    }
    let new = Resource::new(put.key.clone(), put.spec.clone()).with_labels(put.labels.clone());
    let Some((external, field)) = issuer(world, settings, &new) else {
        return Ok(());
    };
    let mesh = new
        .view::<Mesh>()
        .or_else(|| world.mesh(external.mesh())?.view());
    let stored = world
        .get(&put.key)
        .and_then(|stored| issuer(world, settings, stored));
    if skips_validation(mesh)
        || stored.is_some_and(|(stored, _)| stored.configuration() == external.configuration())
    {
        return Ok(());
    }
    // Only the zones can call cert-manager. With `caCert` the global knows the root all the same.
    let has_root = external
        .backend
        .conf
        .as_ref()
        .is_some_and(|conf| conf["caCert"].is_object());
    let is_left_to_zones =
        settings.mode == Mode::Global && external.backend.kind == CERT_MANAGER && has_root;
    let why = match external
        .secret_keys()
        .into_iter()
        .find(|key| world.get(key).is_none())
    {
        Some(key) => format!(
            "{key} does not exist. Write it first, or write both with `ikadactl apply --atomic`"
        ),
        None if is_left_to_zones => return Ok(()),
        None => match ikada_issuers::trial(world, &external).await {
            Ok(_) => return Ok(()),
            Err(why) => format!("the CA cannot issue a trial certificate: {why}"),
        },
    };
    Err(AdmissionError::Invalid(vec![Violation::new(field, why)]))
}
