//! Finds the proxies that must confirm a write: those that its resources select or selected.

use crate::base::{caller::Caller, error::ApiError};
use ikada_model::{Dataplane, Key, Kind, Resource};
use ikada_policy::{legacy, selection};
use ikada_world::{
    World,
    versions::{Edit, mesh_of},
};
use std::sync::Arc;

/// The resources that a request may name.
const MAX_RESOURCES: usize = 16;
/// Each resource has two versions. Of a larger write, a proxy counts as selected by the rest.
const MAX_COMPARED: usize = 2 * MAX_RESOURCES;

/// The parameter `confirm`.
pub(super) enum ConfirmedResources {
    All,
    Named(Vec<Key>),
}

impl ConfirmedResources {
    pub(super) fn parse(text: &str) -> Result<ConfirmedResources, ApiError> {
        if text == "*" {
            return Ok(ConfirmedResources::All);
        }

        let key = |item: &str| {
            let (kind, rest) = item.split_once('/')?;
            let (mesh, name) = rest.split_once('/')?;
            let kind = Kind::by_name(kind)?;
            let is_valid = !name.is_empty() && kind.is_mesh_scoped() != mesh.is_empty();
            is_valid.then(|| Key::new(kind, mesh, name))
        };
        let keys: Option<Vec<Key>> = text.split(',').take(MAX_RESOURCES + 1).map(key).collect();
        match keys {
            Some(keys) if keys.len() <= MAX_RESOURCES => Ok(ConfirmedResources::Named(keys)),
            _ => Err(ApiError::bad_request(format!(
                "bad request: \"confirm\" must be *, or up to {MAX_RESOURCES} resources as \
                 TYPE/MESH/NAME, separated by commas"
            ))),
        }
    }
}

/// What selects proxies.
#[derive(Default)]
struct ProxySelectors {
    policies: Vec<Arc<Resource>>,
    /// All proxies of these meshes are selected. The empty name stands for every mesh.
    meshes: Vec<String>,
}

impl ProxySelectors {
    fn select(&self, world: &World, proxy: &Resource) -> bool {
        let mut meshes = self.meshes.iter();
        if meshes.any(|mesh| mesh.is_empty() || mesh == proxy.mesh()) {
            return true;
        }

        let mut of_mesh = self.policies.iter().filter(|it| it.mesh() == proxy.mesh());
        let mut first = of_mesh.by_ref().take(MAX_COMPARED);
        first.any(|policy| selects(world, policy, proxy)) || of_mesh.next().is_some()
    }
}

fn selects(world: &World, policy: &Resource, proxy: &Resource) -> bool {
    match proxy.view::<Dataplane>() {
        Some(dataplane) if policy.kind() == Kind::TrafficPermission => {
            legacy::Selectors::of(policy).select(dataplane)
        }
        _ => !selection(world, proxy, policy).is_empty(),
    }
}

fn has_selectors(kind: Kind) -> bool {
    kind.is_target_ref_policy() || kind == Kind::TrafficPermission
}

/// A Mesh can enable the mTLS that its permissions need.
fn may_deny(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::MeshTrafficPermission | Kind::TrafficPermission | Kind::Mesh
    )
}

/// The proxies that a write selects.
#[derive(Default)]
pub(super) struct SelectedProxies {
    all: ProxySelectors,
    /// The part that may deny a client.
    denying: ProxySelectors,
}

impl SelectedProxies {
    /// Those of the policies that a revision has changed, as far as the history has them.
    pub(super) fn of_revision(world: &World, revision: u64) -> SelectedProxies {
        let mut selected = SelectedProxies::default();
        let edits = world.versions().edits_after(revision.saturating_sub(1));
        for edit in edits.filter(|it| it.revision == revision && has_selectors(it.key.kind)) {
            let after = world.version_at(&edit.key, revision).ok().flatten();
            selected.add_versions(edit, after);
        }
        selected
    }

    /// Those of the last change of each resource up to a revision, so that a repeated write selects
    /// the same. If they are not known, all proxies of the resource's mesh are selected.
    pub(super) fn of_resources(
        world: &World,
        caller: &Caller,
        resources: &ConfirmedResources,
        meshes: &[String],
        revision: u64,
    ) -> SelectedProxies {
        let mut selected = SelectedProxies::default();
        let ConfirmedResources::Named(keys) = resources else {
            if meshes.is_empty() {
                selected.add_mesh(Kind::Mesh, "");
            }
            for mesh in meshes {
                selected.add_mesh(Kind::Mesh, mesh);
            }
            return selected;
        };

        for key in keys {
            let mut edits = world.versions().edits();
            let last = if has_selectors(key.kind) && caller.reads(key) {
                edits.rfind(|edit| edit.revision <= revision && edit.key == *key)
            } else {
                None
            };
            match last.map(|edit| (edit, world.version_at(key, edit.revision))) {
                Some((edit, Ok(after))) => selected.add_versions(edit, after),
                _ => selected.add_mesh(key.kind, mesh_of(key)),
            }
        }
        selected
    }

    fn add_versions(&mut self, edit: &Edit, after: Option<Arc<Resource>>) {
        for policy in edit.before.clone().into_iter().chain(after) {
            if may_deny(policy.kind()) {
                self.denying.policies.push(policy.clone());
            }
            self.all.policies.push(policy);
        }
    }

    fn add_mesh(&mut self, kind: Kind, mesh: &str) {
        if may_deny(kind) {
            self.denying.meshes.push(mesh.to_owned());
        }
        self.all.meshes.push(mesh.to_owned());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.policies.is_empty() && self.all.meshes.is_empty()
    }

    /// The policies that select them, in the versions before and after the write.
    pub(super) fn policies(&self) -> &[Arc<Resource>] {
        &self.all.policies
    }

    pub(super) fn contains(&self, world: &World, proxy: &Resource) -> bool {
        self.all.select(world, proxy)
    }

    /// Whether the write may deny a client of the proxy.
    pub(super) fn may_deny_at(&self, world: &World, proxy: &Resource) -> bool {
        self.denying.select(world, proxy)
    }
}
