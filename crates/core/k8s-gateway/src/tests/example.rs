//! The cluster of `example.yaml`, behind an API server that carries out one planner's plans.

use super::{listed, plan_with};
use crate::{Id, Objects, Plan, Planner, Type};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{Timestamp, yaml};
use ikada_world::{Capabilities, World};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::LazyLock, time::SystemTime};

pub(super) fn type_of(kind: &str) -> Type {
    let found = Type::ALL.into_iter().find(|of| of.kind() == kind);
    found.unwrap_or_else(|| panic!("nothing watches the kind {kind}"))
}

pub(super) fn objects() -> Vec<(Type, Value)> {
    static ALL: LazyLock<Vec<(Type, Value)>> = LazyLock::new(|| {
        let names = ["example.com".to_owned()];
        let pair = ikada_pki::self_signed_server(&names, &[], SystemTime::now()).unwrap();
        let all = yaml::parse(include_str!("example.yaml")).unwrap();
        let complete = |mut object: Value| {
            let of = type_of(object["kind"].as_str().unwrap());
            if of == Type::Certificate {
                object["data"]["tls.crt"] = STANDARD.encode(&pair.cert_pem).into();
                object["data"]["tls.key"] = STANDARD.encode(&pair.key_pem).into();
            } else if of == Type::ConfigMap {
                object["data"] = json!({"ca.crt": pair.cert_pem});
            }
            (of, object)
        };
        all.as_array()
            .unwrap()
            .iter()
            .cloned()
            .map(complete)
            .collect()
    });
    ALL.clone()
}

pub(super) fn id(of: Type, place: &str) -> Id {
    let (namespace, name) = place.split_once('/').unwrap_or(("", place));
    Id::new(of, namespace, name)
}

pub(super) struct Cluster {
    pub stored: BTreeMap<Id, Value>,
    pub problems: BTreeMap<Id, String>,
    pub objects: Objects,
    pub planner: Planner,
    pub world: World,
    pub members: Capabilities,
    pub now: Timestamp,
}

impl Cluster {
    pub fn of(all: Vec<(Type, Value)>) -> Cluster {
        let mut cluster = Cluster {
            objects: listed(&all),
            stored: all
                .into_iter()
                .map(|(of, object)| (Id::of(of, &object), object))
                .collect(),
            problems: BTreeMap::new(),
            planner: Planner::default(),
            world: World::empty(),
            members: Capabilities::default(),
            now: Timestamp::default(),
        };
        cluster.step();
        cluster.settle();
        cluster
    }

    pub fn example() -> Cluster {
        Cluster::of(objects())
    }

    pub fn put(&mut self, (of, object): (Type, Value)) {
        self.stored.insert(Id::of(of, &object), object.clone());
        self.objects.apply(of, object);
    }

    pub fn delete(&mut self, id: &Id) {
        self.stored.remove(id);
        self.objects.remove(id);
    }

    pub fn edit(&mut self, id: &Id, change: impl FnOnce(&mut Value)) {
        let mut object = self.stored[id].clone();
        change(&mut object);
        self.put((id.of, object));
    }

    /// Makes one plan and carries it out.
    pub fn step(&mut self) -> Plan {
        let plan = plan_with(
            &mut self.planner,
            &self.objects,
            &self.world,
            &self.members,
            self.now,
        );
        for (id, object) in &plan.wanted {
            let mut object = object.clone();
            object["status"] = json!(self.stored.get(id).map(|before| &before["status"]));
            self.put((id.of, object));
        }
        for (id, status) in &plan.statuses {
            self.edit(id, |object| object["status"] = status.clone());
        }
        plan.deleted.iter().for_each(|id| self.delete(id));
        for (id, problem) in plan.problems.clone() {
            self.problems.remove(&id);
            self.problems.extend(problem.map(|problem| (id, problem)));
        }
        plan
    }

    /// Plans for as long as the planner asks for it.
    pub fn settle(&mut self) {
        for _ in 0..6 {
            if !self.planner.is_outdated(&self.objects) {
                return;
            }
            self.step();
        }
        panic!("the plans do not settle: {:?}", self.step().statuses);
    }

    /// Settles, and returns the `conf` of the MeshGateway.
    pub fn conf(&mut self) -> Value {
        self.settle();
        self.stored[&id(Type::MeshGateway, "edge.infra")]["spec"]["conf"].clone()
    }

    #[track_caller]
    pub fn assert_problem(&mut self, id: &Id, text: &str) {
        self.settle();
        let problem = self.problems.get(id);
        assert!(
            problem.is_some_and(|problem| problem.contains(text)),
            "{:#?}",
            self.problems
        );
    }
}
