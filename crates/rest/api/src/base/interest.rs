//! What of the world a request is about: which changes concern it.

use crate::base::{counted, path::Target};
use ikada_model::{Key, Kind, kind::Body};
use ikada_world::{Change, ChangeSet, Happened, World};
use std::sync::Arc;

/// The changes that a request with `index` waits for.
#[derive(Clone, Copy, Debug)]
pub enum Watches {
    /// None. The endpoint refuses `index`.
    Nothing,
    /// Those of the path's resource, or of its kind if the path has no name.
    Resources,
    /// The same, and those of their insights.
    Overviews,
    /// Those of everything but insights, in the path's mesh or in all meshes.
    Mesh,
    /// Those that the function derives from the path.
    Of(fn(&Target) -> Interest),
    /// The handler streams changes, and reads `index` itself.
    Stream,
}

/// Kinds, and perhaps one mesh and one name.
#[derive(Clone, Debug)]
pub struct Interest {
    kinds: u128,
    mesh: Option<Arc<str>>,
    name: Option<Arc<str>>,
    /// Also whether the mesh exists.
    with_mesh: bool,
    /// Policy state is looked at.
    pub policy: bool,
    /// Status state is looked at.
    pub status: bool,
}

fn bit(kind: Kind) -> u128 {
    1u128.checked_shl(kind as u32).unwrap_or(0)
}

/// Status state has something of the kind that readers see: the kind itself, or the fast-changing
/// part of its status.
fn has_status(kind: Kind) -> bool {
    let d = kind.descriptor();
    d.insight || d.body == Body::SpecStatus
}

impl Interest {
    /// Kinds in all meshes, or in one: then of the kinds outside of meshes only Mesh and
    /// MeshInsight are restricted.
    pub fn new(kinds: impl IntoIterator<Item = Kind>, mesh: Option<&str>) -> Self {
        let mut i = Interest {
            kinds: 0,
            mesh: mesh.map(Into::into),
            name: None,
            with_mesh: false,
            policy: false,
            status: false,
        };
        for kind in kinds {
            i.kinds |= bit(kind);
            i.policy |= !kind.descriptor().insight;
            i.status |= has_status(kind);
        }
        i
    }
    fn named(self, name: &str) -> Self {
        Interest {
            name: Some(name.into()),
            ..self
        }
    }
    /// The answer also depends on whether the mesh exists. Insights go with their mesh anyway.
    fn in_existing_mesh(self) -> Self {
        Interest {
            with_mesh: self.policy && self.mesh.is_some(),
            ..self
        }
    }
    /// The interest of a request, or `None` if the router does not wait for it.
    pub fn of(watches: Watches, target: &Target) -> Option<Interest> {
        let (kind, mesh, name) = target.id();
        let of_path = |kinds: &[Kind]| {
            let all = Interest::new(kinds.iter().copied(), target.one_mesh()).in_existing_mesh();
            if name.is_empty() {
                all
            } else {
                all.named(name)
            }
        };
        Some(match watches {
            Watches::Nothing | Watches::Stream => return None,
            Watches::Resources if counted::is_counted(kind) => Interest::new(
                counted::sources(),
                Some(counted::mesh_of(kind, mesh, name)).filter(|mesh| !mesh.is_empty()),
            ),
            Watches::Resources => of_path(&[kind]),
            Watches::Overviews => of_path(&[
                kind,
                Kind::by_name(&format!("{kind}Insight")).unwrap_or(kind),
            ]),
            Watches::Mesh => Interest::new(
                Kind::all().filter(|k| !k.descriptor().insight),
                target.one_mesh(),
            )
            .in_existing_mesh(),
            Watches::Of(interest) => interest(target),
        })
    }

    /// Whether it is about resources of this kind.
    pub fn has(&self, kind: Kind) -> bool {
        self.kinds & bit(kind) != 0
    }
    /// Its kinds, in the order of the registry.
    pub fn kinds(&self) -> impl Iterator<Item = Kind> {
        Kind::all().filter(|k| self.has(*k))
    }
    /// The mesh that it is about.
    pub fn mesh(&self) -> Option<&str> {
        self.mesh.as_deref()
    }
    /// Whether it is about this resource.
    pub fn wants(&self, key: &Key) -> bool {
        let in_mesh = |mesh: &Arc<str>| match key.kind {
            Kind::Mesh | Kind::MeshInsight => key.name == *mesh,
            kind => !kind.is_mesh_scoped() || key.mesh == *mesh,
        };
        let wanted = self.has(key.kind)
            && self.mesh.as_ref().is_none_or(in_mesh)
            && self.name.as_ref().is_none_or(|n| *n == key.name);
        wanted
            || (self.with_mesh && key.kind == Kind::Mesh && self.mesh.as_ref() == Some(&key.name))
    }
    /// Whether it is about this change.
    pub fn wants_past(&self, happened: &Happened) -> bool {
        (if happened.status {
            self.status
        } else {
            self.policy
        }) && self.wants(&happened.key)
    }
    /// Whether it is about some change of an entry.
    pub fn wants_any(&self, set: &ChangeSet) -> bool {
        let any = |changes: &[Change]| {
            changes
                .iter()
                .filter_map(Change::key)
                .any(|k| self.wants(k))
        };
        (self.policy && any(&set.policy)) || (self.status && any(&set.status))
    }
    /// Revision of the states that it is about: no change that concerns it came later.
    pub fn revision(&self, world: &World) -> u64 {
        let of = |looked_at: bool, revision: u64| if looked_at { revision } else { 0 };
        of(self.policy, world.revision()).max(of(self.status, world.status_revision()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn every_kind_has_a_bit() {
        assert!(Kind::all().all(|k| bit(k) != 0));
    }
}
