//! Rejects a Mesh or a MeshIdentity whose external CA cannot issue, and a Secret that would break
//! one. This is no rule of admission, because it calls the CA. The writer must be authorized.

use crate::{client::connect, trial};
use ikada_ca::external::External;
use ikada_model::{
    Key, Kind, Mesh, Mode, Resource, Violation, kinds::mesh_identity::MeshIdentity, labels,
    mesh::external_ca::CERT_MANAGER,
};
use ikada_world::{Put, World};

/// The control plane that takes a write.
#[derive(Clone, Copy)]
pub struct Site<'a> {
    pub mode: Mode,
    pub zone: &'a str,
}

/// The external CA that issues for a Mesh or a MeshIdentity.
#[derive(Clone)]
pub struct ConfiguredCa {
    external: External,
    /// The field that has its configuration.
    field: String,
    /// Only the zones can call cert-manager. With `caCert` a global knows the root all the same.
    is_left_to_zones: bool,
}

impl ConfiguredCa {
    fn of(world: &World, site: Site<'_>, resource: &Resource) -> Option<ConfiguredCa> {
        let (external, field) = issuer(world, site, resource)?;
        let conf = external.backend.conf.as_ref();
        let is_left_to_zones = site.mode == Mode::Global
            && external.backend.kind == CERT_MANAGER
            && conf.is_some_and(|conf| conf["caCert"].is_object());
        Some(ConfiguredCa {
            external,
            field,
            is_left_to_zones,
        })
    }

    /// The CA that a write sets or changes, unless its mesh has `skipValidation`. Other changes
    /// need no trial, so they work during an outage.
    pub fn changed_by(world: &World, site: Site<'_>, put: &Put) -> Option<ConfiguredCa> {
        if !matches!(put.key.kind, Kind::Mesh | Kind::MeshIdentity) {
            return None;
        }
        let new = Resource::new(put.key.clone(), put.spec.clone()).with_labels(put.labels.clone());
        let ca = ConfiguredCa::of(world, site, &new)?;
        let mesh = new
            .view::<Mesh>()
            .or_else(|| world.mesh(ca.external.mesh())?.view());
        (!skips_validation(mesh) && !ca.is_stored(world, site)).then_some(ca)
    }

    /// Whether its mesh has `skipValidation` in this world.
    pub fn is_exempt(&self, world: &World) -> bool {
        let mesh = world.mesh(self.external.mesh());
        skips_validation(mesh.and_then(|mesh| mesh.view()))
    }

    fn is_stored(&self, world: &World, site: Site<'_>) -> bool {
        world
            .get(&self.external.owner)
            .and_then(|stored| issuer(world, site, stored))
            .is_some_and(|(stored, _)| stored.configuration() == self.external.configuration())
    }

    /// A hash of all that its trial depends on in this world.
    pub fn fingerprint(&self, world: &World) -> [u8; 32] {
        self.external.fingerprint(world)
    }

    /// A Secret that it names, and that this world lacks.
    pub fn missing_secret(&self, world: &World) -> Option<Key> {
        let mut keys = self.external.secret_keys().into_iter();
        keys.find(|key| world.get(key).is_none())
    }

    fn violation(&self, why: impl std::fmt::Display) -> Violation {
        Violation::new(&self.field, why)
    }

    /// Checks what can be known without a call. A preview does only this, since a CA may bill each
    /// certificate and count each login.
    ///
    /// # Errors
    /// A Secret is missing, or the settings of the node do not allow the configuration.
    pub fn check(&self, world: &World) -> Result<(), Violation> {
        if let Some(key) = self.missing_secret(world) {
            return Err(self.violation(format!(
                "{key} does not exist. Write it first, or write both with `ikadactl apply --atomic`"
            )));
        }
        match connect(world, &self.external) {
            Err(why) if !self.is_left_to_zones => Err(self.cannot_issue(why)),
            _ => Ok(()),
        }
    }

    fn cannot_issue(&self, why: impl std::fmt::Display) -> Violation {
        self.violation(format!("the CA cannot issue a trial certificate: {why}"))
    }

    /// Has it issue a trial certificate.
    ///
    /// # Errors
    /// It cannot.
    pub async fn try_out(&self, world: &World) -> Result<(), Violation> {
        self.check(world)?;
        if !self.is_left_to_zones {
            let tried = trial(world, &self.external).await;
            tried.map_err(|why| self.cannot_issue(why))?;
        }
        Ok(())
    }
}

/// The external CA that issues for a resource, and the field of its configuration.
fn issuer(world: &World, site: Site<'_>, resource: &Resource) -> Option<(External, String)> {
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
        .filter(|_| site.mode == Mode::Global)
        .unwrap_or(site.zone);
    Some((
        External::of_identity(resource, zone)?,
        "spec.provider.extension.config".to_owned(),
    ))
}

pub(crate) fn skips_validation(mesh: Option<&Mesh>) -> bool {
    mesh.and_then(|mesh| mesh.mtls.as_ref())
        .is_some_and(|mtls| mtls.skip_validation)
}

/// A Secret that a write replaces, and an unchanged CA that uses it.
pub struct ReplacedSecret(External);

impl ReplacedSecret {
    /// Finds the CA. `users` is the world that has the Meshes and MeshIdentities after the write.
    pub fn of(before: &World, users: &World, site: Site<'_>, put: &Put) -> Option<ReplacedSecret> {
        let key = &put.key;
        if key.kind != Kind::Secret || before.get(key)?.spec == put.spec {
            return None;
        }
        let mesh = users
            .mesh(&key.mesh)
            .filter(|mesh| !skips_validation(mesh.view()))?;
        let using = |user: &Resource| {
            ConfiguredCa::of(users, site, user)
                .filter(|ca| ca.external.secret_keys().contains(key) && ca.is_stored(before, site))
        };
        let mut identities = users.list_in(Kind::MeshIdentity, &key.mesh);
        let ca = using(mesh).or_else(|| identities.find_map(|identity| using(identity)))?;
        Some(ReplacedSecret(ca.external))
    }

    /// The Mesh or the MeshIdentity that uses it.
    pub fn user(&self) -> &Key {
        &self.0.owner
    }

    /// Tries the CA with the Secrets of the world after the write.
    ///
    /// # Errors
    /// The CA can issue only with those from before.
    pub async fn try_out(&self, before: &World, after: &World) -> Result<(), Violation> {
        let Err(why) = trial(after, &self.0).await else {
            return Ok(());
        };
        if trial(before, &self.0).await.is_err() {
            return Ok(());
        }
        let advice = "To replace several Secrets together, use `ikadactl apply --atomic`";
        let user = self.user();
        let message = format!("the CA of {user} could not issue with it: {why}. {advice}");
        Err(Violation::new("data", message))
    }
}
