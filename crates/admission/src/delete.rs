//! Rules of deletion.

use crate::Settings;
use ikada_ca::rotation::Rotation;
use ikada_model::{Kind, Mesh, Resource, Violation};
use ikada_world::{Expect, Op, World};
use ikada_zone_state::zone_online;

/// Operations that delete a resource; what it owns goes with it.
///
/// # Errors
/// A mesh with dataplanes, a zone that is connected, a secret in use (all not checked with `store.unsafeDelete`).
pub fn delete(settings: &Settings, world: &World, r: &Resource) -> Result<Vec<Op>, Vec<Violation>> {
    let refusal = if settings.unsafe_delete {
        None
    } else {
        match r.kind() {
            Kind::Mesh if world.list_in(Kind::Dataplane, r.name()).next().is_some() => {
                Some(Violation::new("mesh", "unable to delete mesh, there are still some dataplanes attached"))
            }
            Kind::Zone if zone_online(world, r.name()) => {
                Some(Violation::new("zone", "unable to delete Zone, Zone CP is still connected, please shut it down first"))
            }
            Kind::Secret if is_of_rotation(world, r) => {
                Some(Violation::new("name", "the secret is part of a rotation of the mesh's CA: end that with `ikadactl ca finish` or `abort`"))
            }
            Kind::Secret => secret_user(world, r).map(|backend| {
                let (s, m) = (r.name(), r.mesh());
                let reason = format!(
                    "The secret {s:?} that you are trying to remove is currently in use in Mesh {m:?} in mTLS backend {backend:?}. \
                     Please remove the reference from the {backend:?} backend before removing the secret."
                );
                Violation::new("name", reason)
            }),
            _ => None,
        }
    };
    match refusal {
        Some(p) => Err(vec![p]),
        None => {
            let mut ops = vec![Op::Delete { key: r.key.clone(), expect: Expect::Version(r.version) }];
            if r.kind() == Kind::Mesh {
                ops.extend(strays(world, r.name()));
            }
            Ok(ops)
        }
    }
}

/// A zone's own resource that has outlived its mesh names itself as its owner, because a write cannot remove an owner.
pub(crate) fn has_no_owner(r: &Resource) -> bool {
    r.owner.as_ref().is_none_or(|owner| *owner == r.key)
}

/// Deletions of what lies in a mesh and has no owner (it came from a bundle): nobody could reach it without its mesh.
fn strays(world: &World, mesh: &str) -> Vec<Op> {
    Kind::all()
        .filter(|k| k.is_mesh_scoped())
        .flat_map(|k| world.list_in(k, mesh))
        .filter(|r| has_no_owner(r))
        .map(|r| Op::Delete { key: r.key.clone(), expect: Expect::Any })
        .collect()
}

/// Name of the mTLS backend that uses a secret.
fn secret_user(world: &World, secret: &Resource) -> Option<String> {
    let mesh = world.mesh(secret.mesh())?.view::<Mesh>()?;
    mesh.mtls.iter().flat_map(|m| &m.backends).find(|b| b.secrets(secret.mesh()).iter().any(|s| s == secret.name())).map(|b| b.name.clone())
}

/// It is the record of a rotation that is under way, or holds the CA that does not issue.
fn is_of_rotation(world: &World, secret: &Resource) -> bool {
    let mesh = secret.mesh();
    let Some(issuer) = world.mesh(mesh).and_then(|m| m.view::<Mesh>()?.enabled_backend()) else { return false };
    let holds = |rotation: Rotation| rotation.idle(&issuer.name).backend().secrets(mesh).iter().any(|s| s == secret.name());
    Rotation::of(world, mesh, &issuer.name).is_some_and(|rotation| secret.key == Rotation::key(mesh) || holds(rotation))
}
