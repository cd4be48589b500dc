//! Finds an edit of a CA that fails the calls of the proxies that use it.

use super::{Harm, issuers::MeshChange};
use ikada_ca::Issuer;
use ikada_model::{Kind, Timestamp, kinds::mesh_identity::MeshIdentity};
use ikada_world::Change;

const REPLACED: &str = "this would replace the CA that the mesh's proxies use, so calls would fail \
                        until all have the new one. Run `ikadactl ca rotate`, which waits for \
                        them. With kumactl alone, move them to a MeshIdentity with the new CA";
const RENEWAL: &str = "To change its certificate and its key together, store them in new Secrets \
                       and name those in the backend, or run `ikadactl ca rotate`";
const OF_IDENTITY: &str = "the CA of a MeshIdentity needs this Secret, and the mesh has proxies. \
                           Overwrite it instead, or first give the identity another CA";

/// The Mesh's enabled backend keeps its name, and gets another CA or one that cannot issue.
fn of_backend(change: &MeshChange<'_>, changes: &[&Change], now: Timestamp) -> Option<Harm> {
    let mesh = change.name();
    let old = change.before.mesh.enabled_backend()?;
    let new = change.after.mesh.enabled_backend()?;
    // Other rules reject another name, and the deletion of these Secrets.
    if old.name != new.name {
        return None;
    }
    let secrets = new.secrets(mesh);
    let mut written = changes.iter().filter_map(|it| it.after.as_ref());
    let secret = written
        .find(|it| it.kind() == Kind::Secret && secrets.iter().any(|name| name == it.name()));
    let (key, field) = match secret {
        _ if (&old.kind, &old.conf) != (&new.kind, &new.conf) => {
            (&change.after.resource.key, "mtls.backends[0]")
        }
        Some(secret) => (&secret.key, "data"),
        None => return None,
    };

    // Any write may be the repair of a CA that does not work.
    let before = Issuer::of(change.before.world, mesh).filter(|it| it.failure(now).is_none())?;
    let after = Issuer::of(change.after.world, mesh)?;
    if after.replaces(&before) {
        return Some(Harm::new(key, field, REPLACED));
    }
    let failure = after.failure(now)?;
    let reason = format!("the CA that the mesh's proxies use would fail: {failure}. {RENEWAL}");
    Some(Harm::new(key, field, reason))
}

/// An identity announces a CA that replaces its own. It makes none for a Secret of the user.
fn of_identity(change: &MeshChange<'_>, changes: &[&Change]) -> Option<Harm> {
    let world = change.after.world;
    let mut needed = Vec::new();
    for identity in world.list_in(Kind::MeshIdentity, change.name()) {
        if let Some(spec) = identity.view::<MeshIdentity>()
            && !spec.bundled().is_some_and(|it| it.makes_ca())
        {
            needed.extend(spec.ca_secrets(identity.name()));
        }
    }

    let deletions = changes.iter().filter(|it| it.after.is_none());
    let secret = deletions
        .filter_map(|it| it.key())
        .find(|key| key.kind == Kind::Secret && needed.iter().any(|name| **name == *key.name))?;
    (!change.settings.unsafe_delete).then(|| Harm::new(secret, "name", OF_IDENTITY))
}

pub(super) fn find_harm(
    change: &MeshChange<'_>,
    changes: &[&Change],
    now: Timestamp,
) -> Option<Harm> {
    // The Dataplanes that come with the write, as from an export, do not have the old CA.
    if !change.before.world.has_any(Kind::Dataplane, change.name()) {
        return None;
    }
    of_backend(change, changes, now).or_else(|| of_identity(change, changes))
}
