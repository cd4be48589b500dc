//! Finds the proxies that must confirm a write: those that its resources select or selected.

use super::restriction::takes_access_away;
use crate::base::{caller::Caller, error::ApiError};
use ikada_model::{Dataplane, Key, Kind, Resource, Timestamp};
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
    fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.meshes.is_empty()
    }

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
    is_permission(kind) || kind == Kind::Mesh
}

fn is_permission(kind: Kind) -> bool {
    matches!(kind, Kind::MeshTrafficPermission | Kind::TrafficPermission)
}

/// Whether the proxy has a listener at which a permission decides.
fn takes_calls(proxy: &Resource) -> bool {
    let networking = proxy.view::<Dataplane>().map(|it| &it.networking);
    networking.is_some_and(|it| it.ports().next().is_some() || it.gateway.is_some())
}

/// The proxies at which a revision may take access away.
#[derive(Default)]
pub(super) struct RestrictedProxies {
    by_permissions: ProxySelectors,
    by_others: ProxySelectors,
    /// The versions that the revision wrote and that take access away.
    written: Vec<Arc<Resource>>,
    /// When it was written.
    pub(super) time: Option<Timestamp>,
}

impl RestrictedProxies {
    pub(super) fn of_revision(world: &World, revision: u64, meshes: &[String]) -> Self {
        let mut restricted = RestrictedProxies::default();
        let history = world.versions();

        // While the history is off, it is unknown what the revision did.
        let is_off = history
            .oldest_revision()
            .is_none_or(|it| it >= world.revision());
        if is_off && history.edits().len() == 0 {
            restricted.by_others.meshes = match meshes {
                [] => vec![String::new()],
                named => named.to_vec(),
            };
        }

        let edits = history.edits_after(revision.saturating_sub(1));
        for edit in edits.filter(|edit| edit.revision == revision) {
            let after = world.version_at(&edit.key, revision).ok().flatten();
            if takes_access_away(world, edit.before.as_deref(), after.as_deref()) {
                restricted.add(edit, after);
            }
        }
        restricted
    }

    fn add(&mut self, edit: &Edit, after: Option<Arc<Resource>>) {
        let selectors = if is_permission(edit.key.kind) {
            &mut self.by_permissions
        } else {
            &mut self.by_others
        };
        if has_selectors(edit.key.kind) {
            selectors.policies.extend(edit.before.clone());
            selectors.policies.extend(after.clone());
        } else {
            selectors.meshes.push(mesh_of(&edit.key).to_owned());
        }
        self.written.extend(after);
        self.time = Some(edit.time);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_permissions.is_empty() && self.by_others.is_empty()
    }

    pub(super) fn contains(&self, world: &World, proxy: &Resource) -> bool {
        self.needs_mtls(world, proxy) || self.by_others.select(world, proxy)
    }

    /// Whether a permission takes access away there, which has no effect on plain text.
    pub(super) fn needs_mtls(&self, world: &World, proxy: &Resource) -> bool {
        takes_calls(proxy) && self.by_permissions.select(world, proxy)
    }

    /// The first of the policies that the revision wrote to take access away.
    pub(super) fn written_policies(&self) -> impl Iterator<Item = &Arc<Resource>> {
        let policies = self.written.iter().filter(|it| has_selectors(it.kind()));
        policies.take(MAX_RESOURCES)
    }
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
        self.all.is_empty()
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
