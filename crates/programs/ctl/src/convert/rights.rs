//! Passes the changes of a conversion through the roles, to find who gains or loses the right to
//! write a resource.

use super::read_all;
use crate::base::client::Client;
use anyhow::Result;
use ikada_access::rbac::Rbac;
use ikada_api_types::batch::ResourceId;
use ikada_convert::{
    Kept, Plan,
    steps::{Change, Place, Step, Writer},
};
use ikada_model::{
    Json, Kind, Resource,
    decode::decode,
    kinds::access::{Access, AccessRoleBinding, Subject},
};
use ikada_world::World;
use std::collections::{BTreeMap, BTreeSet};

/// What the steps change about who may write what.
#[derive(Default)]
pub struct ChangedRights {
    /// The existing resources that somebody else could write afterwards.
    pub handed_over: Vec<Kept>,
    pub notes: BTreeSet<String>,
}

/// The roles and their bindings.
pub struct Roles {
    world: World,
    /// Those that are no administrators.
    subjects: Vec<Subject>,
}

fn user_and_groups(subject: &Subject) -> (&str, &[String]) {
    match subject.is_group() {
        true => ("", std::slice::from_ref(&subject.name)),
        false => (&subject.name, &[]),
    }
}

fn describe(subject: &Subject) -> String {
    let kind = if subject.is_group() { "group" } else { "user" };
    format!("{kind} {:?}", subject.name)
}

/// Whether the roles in `world` let a subject update or delete a resource.
fn may_write(world: &World, subject: &Subject, resource: &Resource) -> bool {
    let (user, groups) = user_and_groups(subject);
    let rights = Rbac::default().rights(world, user, groups);
    let mut accesses = [Access::Update, Access::Delete].into_iter();
    accesses.any(|access| rights.allows(access, resource))
}

fn resource_of(id: &ResourceId, body: Option<&Json>) -> Option<Resource> {
    let key = id.key()?;
    let decoded = decode(key.kind, &body?.parsed()).ok()?;
    Some(Resource::new(key, decoded.spec).with_labels(decoded.labels))
}

/// The note for roles that cannot be read.
pub fn unknown_writers(error: &anyhow::Error) -> String {
    format!("It is unknown who may write the changed resources: {error:#}")
}

impl Roles {
    pub async fn read(client: &Client) -> Result<Roles> {
        let kinds = [Kind::AccessRole, Kind::AccessRoleBinding];
        Ok(Roles::of(read_all(client, kinds, "").await?))
    }

    fn of(resources: Vec<Resource>) -> Roles {
        let bindings = resources
            .iter()
            .filter_map(|it| it.view::<AccessRoleBinding>());
        let mut subjects = Vec::from_iter(bindings.flat_map(|it| it.subjects.iter().cloned()));
        subjects.sort_by_key(|subject| (subject.is_group(), subject.name.clone()));
        subjects.dedup();
        let world = resources
            .into_iter()
            .fold(World::empty(), World::with_resource);
        subjects.retain(|subject| {
            let (user, groups) = user_and_groups(subject);
            !Rbac::default()
                .rights(&world, user, groups)
                .is_administrator()
        });
        Roles { world, subjects }
    }

    /// The users and groups that may update or delete one side of a change.
    fn writers(&self, change: &Change, body: Option<&Json>) -> Option<BTreeSet<String>> {
        let resource = resource_of(&change.id, body)?;
        Some(self.writers_of(&resource).map(describe).collect())
    }

    fn writers_of(&self, resource: &Resource) -> impl Iterator<Item = &Subject> {
        let subjects = self.subjects.iter();
        subjects.filter(move |subject| may_write(&self.world, subject, resource))
    }

    /// The names of the roles that let a subject write a resource, in quotes.
    fn granting_roles(&self, subject: &Subject, resource: &Resource) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for binding in self.world.list(Kind::AccessRoleBinding) {
            let spec = binding.view::<AccessRoleBinding>();
            let Some(spec) = spec.filter(|spec| spec.subjects.contains(subject)) else {
                continue;
            };

            let roles = spec.roles.iter();
            for role in roles.filter_map(|name| self.world.find(Kind::AccessRole, "", name)) {
                let alone = World::empty()
                    .with_resource(Resource::clone(binding))
                    .with_resource(Resource::clone(role));
                if may_write(&alone, subject, resource) {
                    names.insert(format!("{:?}", role.name()));
                }
            }
        }
        names
    }

    /// Names the writers of a deleted resource, whose roles may not cover what replaces it.
    fn deletion_notes(&self, resource: &Resource) -> Vec<String> {
        let id = ResourceId::from(&resource.key);
        let note = |subject: &Subject| {
            let roles = Vec::from_iter(self.granting_roles(subject, resource)).join(", ");
            format!(
                "{id} is deleted, and {} could write it. Unless another note lets them write \
                 what replaces it, extend their role {roles}.",
                describe(subject)
            )
        };
        self.writers_of(resource).map(note).collect()
    }

    /// Who could write the legacy policies of a conversion, and who may write their successors.
    pub fn conversion_notes(&self, plan: &Plan, stored: &[Resource]) -> BTreeSet<String> {
        let mut changed = ChangedRights::default();
        let deleted = BTreeSet::from_iter(&plan.deleted);
        for resource in stored {
            if deleted.contains(&ResourceId::from(&resource.key)) {
                changed.notes.extend(self.deletion_notes(resource));
            }
        }

        for body in &plan.created {
            if let Ok(id) = serde_json::from_value(body.clone()) {
                let change = Change {
                    id,
                    before: None,
                    after: Some(Json::from_value(body)),
                };
                self.compare(&change, &mut changed);
            }
        }
        changed.notes
    }

    /// These roles decide only about the steps on the control plane that is the `home`.
    pub fn changes(&self, steps: &[Step], home: &Place) -> ChangedRights {
        let mut changed = ChangedRights::default();
        // Each resource as it is stored now. One that the steps create has no body.
        let mut originals = BTreeMap::new();
        for step in steps.iter().filter(|step| step.writer == Writer::Api) {
            if step.place == *home {
                for change in &step.changes {
                    let original = *originals
                        .entry(&change.id)
                        .or_insert(change.before.as_ref());
                    if change.after.is_some() {
                        self.compare(change, &mut changed);
                    } else if let Some(resource) = resource_of(&change.id, original) {
                        changed.notes.extend(self.deletion_notes(&resource));
                    }
                }
            } else {
                changed.notes.insert(format!(
                    "Roles are not synced, so it is unknown who may write the changed resources \
                     in {}.",
                    step.place
                ));
            }
        }
        changed
    }

    fn compare(&self, change: &Change, changed: &mut ChangedRights) {
        if self.subjects.is_empty() {
            return;
        }

        let before = self.writers(change, change.before.as_ref());
        let Some(after) = self.writers(change, change.after.as_ref()) else {
            return;
        };
        let id = &change.id;
        let Some(before) = before else {
            let notes = after
                .iter()
                .map(|who| format!("{id} is new, and {who} may write it."));
            return changed.notes.extend(notes);
        };

        let lost = before.difference(&after);
        let notes = lost.map(|who| format!("{id}: {who} can no longer write it."));
        changed.notes.extend(notes);
        for who in after.difference(&before) {
            changed.handed_over.push(Kept {
                id: id.clone(),
                reason: format!("in its new form, {who} may change or delete it"),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Key;
    use serde_json::{Value, json};

    #[test]
    fn a_policy_that_gets_the_target_of_a_team_is_handed_over() {
        let own = json!({"kind": "Dataplane", "labels": {"app": "web"}});
        let rule =
            json!({"types": ["MeshOPA"], "access": ["DELETE"], "when": [{"targetRef": own}]});
        let binding = json!({"subjects": [{"type": "User", "name": "jane"}], "roles": ["team"]});
        let stored = |kind, spec: Value| Resource::new(Key::new(kind, "", "team"), spec.into());
        let roles = Roles::of(vec![
            stored(Kind::AccessRole, json!({"rules": [rule]})),
            stored(Kind::AccessRoleBinding, binding),
        ]);
        let policy = |target: &Value| {
            let spec = json!({"targetRef": target, "default": {}});
            Some(json!({"type": "MeshOPA", "mesh": "m", "name": "imposed", "spec": spec}).into())
        };
        let change = Change {
            id: ResourceId::from(&Key::new(Kind::MeshOPA, "m", "imposed")),
            before: policy(&json!({"kind": "MeshSubset", "tags": {"app": "web"}})),
            after: policy(&own),
        };

        let mut changed = ChangedRights::default();
        roles.compare(&change, &mut changed);

        assert_eq!(changed.handed_over.len(), 1);
        assert!(changed.handed_over[0].reason.contains("user \"jane\""));
    }
}
