//! Passes the steps of a plan through the roles, to find who gains or loses the right to write a
//! resource.

use super::read_all;
use crate::base::client::Client;
use anyhow::Result;
use ikada_access::rbac::Rbac;
use ikada_convert::{
    Kept,
    steps::{Change, Place, Step, Writer},
};
use ikada_model::{
    Kind, Resource,
    decode::decode,
    kinds::access::{Access, AccessRoleBinding, Subject},
};
use ikada_world::World;
use serde_json::Value;
use std::collections::BTreeSet;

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
    fn writers(&self, change: &Change, body: Option<&Value>) -> Option<BTreeSet<String>> {
        let key = change.id.key()?;
        let decoded = decode(key.kind, body?).ok()?;
        let resource = Resource::new(key, decoded.spec).with_labels(decoded.labels);

        let writer = |subject: &Subject| {
            let name = &subject.name;
            let kind = if subject.is_group() { "group" } else { "user" };
            let (user, groups) = user_and_groups(subject);
            let rights = Rbac::default().rights(&self.world, user, groups);
            let mut accesses = [Access::Update, Access::Delete].into_iter();
            let may_write = accesses.any(|access| rights.allows(access, &resource));
            may_write.then(|| format!("{kind} {name:?}"))
        };
        Some(self.subjects.iter().filter_map(writer).collect())
    }

    /// These roles decide only about the steps on the control plane that is the `home`.
    pub fn changes(&self, steps: &[Step], home: &Place) -> ChangedRights {
        let mut changed = ChangedRights::default();
        for step in steps.iter().filter(|step| step.writer == Writer::Api) {
            if step.place == *home {
                for change in &step.changes {
                    self.compare(change, &mut changed);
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
    use ikada_api_types::batch::ResourceId;
    use ikada_model::Key;
    use serde_json::json;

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
            Some(json!({"type": "MeshOPA", "mesh": "m", "name": "imposed", "spec": spec}))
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
