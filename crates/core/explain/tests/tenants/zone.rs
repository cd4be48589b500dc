//! The write paths of a zone with roles on Kubernetes, without their servers.
//!
//! No webhook runs, because an object can be stored while the webhooks are away.

use ikada_access::rbac::Rbac;
use ikada_admission::{Candidate, Context, Origin, WriteRequest, admit_deletion};
use ikada_controllers::{ServiceOptions, settle};
use ikada_k8s_resources::{Scope, Wanted, scope};
use ikada_k8s_workloads::{Cache, Object, ObjectKind, Target};
use ikada_model::{Json, JsonExt, Key, Kind, access::ADMIN, decode};
use ikada_world::{Command, EntryMeta, Op, World};
use serde_json::Value;
use std::fmt::Debug;
use tokio::runtime::{Builder, Runtime};

/// One request of a user.
#[derive(Clone)]
pub struct Write {
    /// The user of the REST API. Without one, the body is an object of Kubernetes.
    pub user: Option<&'static str>,
    pub body: Value,
    pub deletes: bool,
}

impl Write {
    pub fn rest(user: &'static str, mesh: &str, mut body: Value) -> Write {
        if kind_of(&body).is_mesh_scoped() {
            body["mesh"] = mesh.into();
        }
        Write {
            user: Some(user),
            body,
            deletes: false,
        }
    }

    pub fn of_administrator(body: Value) -> Write {
        Write::rest(ADMIN, "default", body)
    }

    pub fn kubernetes(body: Value) -> Write {
        Write {
            user: None,
            body,
            deletes: false,
        }
    }

    pub fn kind(&self) -> &str {
        self.body[if self.user.is_some() { "type" } else { "kind" }].text()
    }
}

impl std::fmt::Display for Write {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let verb = if self.deletes { "deletes" } else { "writes" };
        let body = self.body.to_string();
        write!(f, "{} {verb} {body:.1500}", self.user.unwrap_or("kubectl"))
    }
}

/// Why a write was not stored.
pub struct Rejection(pub String);

fn rejection(reason: impl Debug) -> Rejection {
    Rejection(format!("{reason:?}"))
}

pub fn kind_of(body: &Value) -> Kind {
    Kind::by_name(body["type"].text()).unwrap()
}

pub struct Zone {
    pub world: World,
    cluster: Cache,
    runtime: Runtime,
}

impl Zone {
    pub fn new(world: World) -> Zone {
        Zone {
            world,
            cluster: Cache::default(),
            runtime: Builder::new_current_thread().enable_all().build().unwrap(),
        }
    }

    /// Makes writes that must succeed, and runs the controllers.
    pub fn prepare(&mut self, writes: impl IntoIterator<Item = Write>) {
        for write in writes {
            if let Err(Rejection(reason)) = self.store(&write) {
                panic!("{write}: {reason}");
            }
        }
        self.settle();
    }

    pub fn attempt(&mut self, write: &Write) -> Result<(), Rejection> {
        self.store(write)?;
        self.settle();
        Ok(())
    }

    fn store(&mut self, write: &Write) -> Result<(), Rejection> {
        let metadata = &write.body["metadata"];
        match (write.user, ObjectKind::from_name(write.kind())) {
            (Some(user), _) => self.apply(self.through_rest(user, write)?),
            (None, None) => self.apply(self.custom_resource(write)?),
            (None, Some(kind)) if write.deletes => {
                self.cluster
                    .delete(kind, metadata["namespace"].text(), metadata["name"].text());
            }
            (None, Some(kind)) => self
                .cluster
                .apply(&Object::decode(kind, &write.body).unwrap()),
        }
        Ok(())
    }

    fn context(&self) -> Context<'_> {
        Context {
            world: &self.world,
            now: ikada_model::now(),
            ..Context::offline()
        }
    }

    fn apply(&mut self, ops: Vec<Op>) {
        let index = self.world.index() + 1;
        let entry = EntryMeta {
            index,
            time: ikada_model::now(),
        };
        let id = u128::from(index).to_be_bytes();
        let (next, _, outcome) = self.world.apply(entry, &Command { id, ops });
        outcome.unwrap();
        self.world = next;
    }

    fn deletion(&self, origin: Origin, key: &Key) -> Result<Vec<Op>, Rejection> {
        let stored = self.world.get(key).ok_or_else(|| rejection("not found"))?;
        let deletion = admit_deletion(self.context(), origin, stored).map_err(rejection)?;
        Ok(deletion.ops)
    }

    fn through_rest(&self, user: &str, write: &Write) -> Result<Vec<Op>, Rejection> {
        let body = &write.body;
        let key = Key::new(kind_of(body), body["mesh"].text(), body["name"].text());
        let groups = [user.to_owned()];
        let rights = Rbac::default().rights(&self.world, user, &groups);
        let stored = self.world.get(&key).map(|stored| &**stored);
        if write.deletes {
            rights.check_write(&key, stored, None).map_err(rejection)?;
            return self.deletion(Origin::Rest, &key);
        }
        let decoded = decode::decode(key.kind, body).map_err(rejection)?;
        let request = WriteRequest::decoded(Origin::Batch, &key, &decoded);
        let candidate = Candidate::new(self.context(), request).map_err(rejection)?;
        rights
            .check_write(&key, stored, Some(candidate.resource()))
            .map_err(rejection)?;
        let admitted = self.runtime.block_on(candidate.admit());
        Ok(admitted.map_err(rejection)?.into_ops())
    }

    fn custom_resource(&self, write: &Write) -> Result<Vec<Op>, Rejection> {
        let settings = ikada_k8s_resources::Zone::default();
        if Kind::by_name(write.kind()).map(scope) == Some(Scope::Cluster) {
            return Err(rejection("the API server denies kinds without a namespace"));
        }
        if ikada_k8s_resources::Object::of(&write.body).is_copy(&settings) {
            return Err(rejection("the object is ignored"));
        }
        let wanted = ikada_k8s_resources::read(&settings, &write.body).map_err(rejection)?;
        if write.deletes {
            self.deletion(Origin::Kubernetes, &wanted.key)
        } else {
            self.admit(&wanted, None)
        }
    }

    fn admit(&self, wanted: &Wanted, status: Option<Json>) -> Result<Vec<Op>, Rejection> {
        let admitted = self.runtime.block_on(wanted.admit(self.context()));
        let mut admitted = admitted.map_err(rejection)?;
        admitted.put.status = status;
        Ok(admitted.into_ops())
    }

    /// Stores what follows from Pods and Services, and then what the controllers derive.
    fn settle(&mut self) {
        for key in self.cluster.take_changes(&self.world).keys {
            let ops = match self.cluster.get(&key, &self.world) {
                Target::Keep => continue,
                Target::Absent => self.deletion(Origin::Kubernetes, &key),
                Target::Present(present) => match &present.wanted {
                    Ok(wanted) => self.admit(wanted, present.status.clone()),
                    Err(refusal) => Err(rejection(refusal)),
                },
            };
            if let Ok(ops) = ops {
                self.apply(ops);
            }
        }
        self.world = settle(self.world.clone(), &ServiceOptions::default());
    }
}
