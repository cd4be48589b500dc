//! The source of custom resources and Secrets. It also tells the mirror which objects the cluster
//! has.

use super::{Present, Source, Target};
use crate::{
    api::SECRETS,
    leader::Leader,
    object::{ObjectId, Reference, collection},
    watch::Watch,
};
use ikada_k8s_resources::{Object, Wanted, Zone, custom_kinds, is_source, read};
use ikada_k8s_workloads::is_derived;
use ikada_model::{Json, Key, Kind, Resource};
use ikada_world::World;
use serde_json::Value;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

pub fn watches(system_namespace: &str) -> Vec<Watch> {
    let followed = custom_kinds().filter(|&kind| is_source(kind) || kind.descriptor().is_proxy());
    let secrets = Watch {
        namespace: system_namespace.to_owned(),
        ..Watch::all(SECRETS)
    };
    followed
        .filter_map(collection)
        .map(Watch::all)
        .chain([secrets])
        .collect()
}

pub struct CustomResources {
    leader: Arc<Leader>,
    /// The leader's zone, with the meshes of the latest round.
    zone: Zone,
    keys: HashMap<ObjectId, Key>,
    objects: HashMap<Key, (Reference, Json)>,
    /// The key of each object, by its uid.
    uids: HashMap<String, Key>,
    /// The stored resources whose object now names another mesh. Each stays until its successor is
    /// stored.
    moved: parking_lot::Mutex<BTreeSet<Key>>,
    affected: Vec<Key>,
}

impl CustomResources {
    pub fn new(leader: Arc<Leader>) -> Self {
        CustomResources {
            zone: Zone::clone(&leader.zone),
            leader,
            keys: HashMap::new(),
            objects: HashMap::new(),
            uids: HashMap::new(),
            moved: parking_lot::Mutex::default(),
            affected: Vec::new(),
        }
    }

    fn forget(&mut self, id: &ObjectId) {
        let Some(key) = self.keys.remove(id) else {
            return;
        };
        if let Some((reference, _)) = self.objects.remove(&key) {
            self.uids.remove(&reference.uid);
        }
        self.affected.push(key);
    }
}

/// Keeps the fields of a MeshService's spec that the controllers write.
fn with_stored_fields(mut wanted: Wanted, world: &World) -> Wanted {
    if let Some(stored) = world
        .get(&wanted.key)
        .filter(|stored| stored.kind() == Kind::MeshService)
    {
        let mut spec = wanted.spec.parsed();
        let stored = stored.spec.parsed();
        if let Some(fields) = spec.as_object_mut() {
            for field in ["state", "identities"] {
                fields.remove(field);
                fields.extend(
                    stored
                        .get(field)
                        .map(|value| (field.to_owned(), value.clone())),
                );
            }
        }
        wanted.spec = spec.into();
    }
    wanted
}

impl Source for CustomResources {
    fn has_policies(&self) -> bool {
        true
    }

    fn apply(&mut self, id: &ObjectId, json: Value) {
        self.forget(id);
        let object = Object::of(&json);
        let key = object.key();
        let is_copy = key.is_some() && object.is_copy(&self.leader.zone);
        let key = key.filter(|_| !is_copy);
        self.leader.mirror.seen(id, &object, is_copy, key.as_ref());
        if let Some(key) = key {
            self.keys.insert(id.clone(), key.clone());
            let reference = Reference::of(id.collection, &object.metadata);
            self.uids.insert(reference.uid.clone(), key.clone());
            self.objects
                .insert(key.clone(), (reference, Json::from_value(&json)));
            self.affected.push(key);
        }
    }

    fn delete(&mut self, id: &ObjectId) {
        self.forget(id);
        self.leader.mirror.gone(id);
    }

    fn take_affected(&mut self, world: &World) -> Vec<Key> {
        // The role of a policy depends on the semantics of its mesh.
        for mesh in self.zone.follow_meshes(world) {
            let of_mesh = self.objects.keys().filter(|key| *key.mesh == *mesh);
            self.affected.extend(of_mesh.cloned());
        }
        std::mem::take(&mut self.affected)
            .into_iter()
            .chain(std::mem::take(self.moved.get_mut()))
            .collect()
    }

    fn keys(&self) -> Vec<Key> {
        self.objects.keys().cloned().collect()
    }

    fn owns(&self, stored: &Resource) -> bool {
        stored.kubernetes_uid().is_some() && !is_derived(stored)
    }

    fn target(&self, key: &Key, world: &World) -> Target {
        if let Some((reference, object)) = self.objects.get(key) {
            let object = object.parsed();
            let wanted = read(&self.zone, &object).map(|wanted| with_stored_fields(wanted, world));
            return Target::Present(Box::new(Present {
                wanted,
                status: None,
                object: Some(reference.clone()),
                reason: "Refused",
                is_stale: false,
            }));
        }
        let uid = world.get(key).and_then(|stored| stored.kubernetes_uid());
        if let Some(successor) = uid.and_then(|uid| self.uids.get(uid))
            && world
                .get(successor)
                .and_then(|stored| stored.kubernetes_uid())
                != uid
        {
            self.moved.lock().insert(key.clone());
            return Target::Keep;
        }
        if collection(key.kind).is_some_and(|c| self.leader.guard.borrow().is_complete(c)) {
            Target::Absent
        } else {
            Target::Keep
        }
    }
}
