//! Role-based access control. Rights are the union of all roles that are bound to a user's name or
//! groups, and there are no deny rules.
//!
//! The roles and bindings of a world are compiled once into an index, which later worlds share
//! until one of these resources changes.

mod claimed_labels;
mod conditions;
mod index;
mod producers;
mod rights;
mod secrets;
#[cfg(test)]
mod tests;

pub use rights::{Denial, Rights, Scope};
pub use secrets::changed_external_cas;

use ikada_model::{Json, Key, Kind, Labels, Resource, access::ADMIN, kinds::access::Access};
use ikada_world::{Expect, Op, Put, World};
use index::Index;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The settings below `access.rbac`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rbac {
    /// Reading needs a permission too. Otherwise only reading secrets does.
    pub restrict_reads: bool,
    /// The users of the default binding. They are also the administrators while no binding makes
    /// one.
    pub default_users: Vec<String>,
    /// The same for groups.
    pub default_groups: Vec<String>,
    /// The role `admin` and the binding `default` are not created.
    pub skip_defaults: bool,
    /// Callers without a credential can send writes. Otherwise a binding for them does not make an
    /// administrator.
    pub anonymous_writes: bool,
}

impl Default for Rbac {
    fn default() -> Self {
        let default_groups = vec![ADMIN.to_owned()];
        Rbac {
            restrict_reads: false,
            default_users: Vec::new(),
            default_groups,
            skip_defaults: false,
            anonymous_writes: true,
        }
    }
}

/// A write would leave no administrator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this write would lock out every administrator: at least one AccessRoleBinding must give a \
     user or group a role with CREATE, UPDATE and DELETE and without types, names, mesh or when. \
     Create such a binding first"
)]
pub struct LockOut;

impl Rbac {
    /// What this user may do in this world.
    pub fn rights<'w>(&self, world: &'w World, name: &'w str, groups: &'w [String]) -> Rights<'w> {
        let index = Index::of(world);
        let is_default = || {
            self.default_users.iter().any(|user| user == name)
                || groups
                    .iter()
                    .any(|group| self.default_groups.contains(group))
        };
        let mut roles = index.roles_of(name, groups);
        if self.administrator(index).is_none() && is_default() {
            roles.push(&index::EVERYTHING);
        }
        Rights {
            world,
            index,
            roles,
            name,
            groups,
            restrict_reads: self.restrict_reads,
        }
    }

    /// A binding and a role that together make an administrator.
    fn administrator<'w>(&self, index: &'w Index) -> Option<&'w [Key; 2]> {
        index.administrator.as_ref().or(index
            .anonymous_administrator
            .as_ref()
            .filter(|_| self.anonymous_writes))
    }

    /// Checks that an administrator remains after `ops`, and adds preconditions that keep this true
    /// if other writes come first.
    ///
    /// # Errors
    /// `world` has an administrator, and would have none afterwards.
    pub fn keep_an_administrator(&self, world: &World, ops: &mut Vec<Op>) -> Result<(), LockOut> {
        let is_rbac = |key: &Key| matches!(key.kind, Kind::AccessRole | Kind::AccessRoleBinding);
        let mut written: Vec<(&Key, Option<Resource>)> = Vec::new();
        for op in ops.iter() {
            match op {
                Op::Put(put) if is_rbac(&put.key) => written.push((
                    &put.key,
                    Some(Resource::new(put.key.clone(), put.spec.clone())),
                )),
                Op::Delete { key, .. } if is_rbac(key) => written.push((key, None)),
                _ => {}
            }
        }
        if written.is_empty() || self.administrator(Index::of(world)).is_none() {
            return Ok(());
        }
        // The last operation on a key decides.
        let written: BTreeMap<&Key, Option<Resource>> = written.into_iter().collect();
        let kept = world
            .list(Kind::AccessRole)
            .chain(world.list(Kind::AccessRoleBinding))
            .map(|r| &**r)
            .filter(|r| !written.contains_key(&r.key));
        let after = Index::new(kept.chain(written.values().flatten()).collect());
        let untouched = self
            .administrator(&after)
            .ok_or(LockOut)?
            .iter()
            .filter(|key| !written.contains_key(*key));
        let required: Vec<Op> = untouched
            .filter_map(|key| {
                Some(Op::Require {
                    key: key.clone(),
                    expect: Expect::Version(world.get(key)?.version),
                })
            })
            .collect();
        ops.extend(required);
        Ok(())
    }

    /// Creates the role `admin` and the binding `default` while there is no administrator. A
    /// default that was replaced on purpose stays deleted.
    pub fn defaults(&self, world: &World) -> Vec<Op> {
        if self.skip_defaults || self.administrator(Index::of(world)).is_some() {
            return Vec::new();
        }
        let users = self
            .default_users
            .iter()
            .map(|name| json!({"type": "User", "name": name}));
        let subjects: Vec<Value> = users
            .chain(
                self.default_groups
                    .iter()
                    .map(|name| json!({"type": "Group", "name": name})),
            )
            .collect();
        // Administrators send requests without this value, so stored roles lack it.
        let mut access = Access::ALL.to_vec();
        access.retain(|access| *access != Access::SendRequest);
        let role = (
            Key::new(Kind::AccessRole, "", "admin"),
            json!({"rules": [{"access": access}]}),
        );
        let binding = (
            Key::new(Kind::AccessRoleBinding, "", "default"),
            json!({"subjects": subjects, "roles": ["admin"]}),
        );
        let missing = [role, binding]
            .into_iter()
            .filter(|(key, _)| world.get(key).is_none());
        missing
            .map(|(key, spec)| {
                Op::Put(Put {
                    expect: Expect::Absent,
                    ..Put::new(key, Labels::new(), Json::from_value(&spec))
                })
            })
            .collect()
    }
}
