//! Translates Gateway API's objects into Kuma's custom resources, and a MeshGatewayInstance into a
//! Deployment and a Service.
//!
//! A [`Planner`] reads the cluster's objects and the stored resources. A Gateway and its
//! ListenerSets become a MeshGateway, a MeshGatewayInstance and copies of their certificates. A
//! route becomes one MeshHTTPRoute or MeshTCPRoute for each listener or Service that it attaches
//! to. The control plane then takes these in like a user's, so every command that explains traffic
//! works on them.
//!
//! Each plan translates all Gateways, but only the routes that a change affects.

mod backends;
mod certificates;
mod classes;
mod endpoints;
mod gateways;
mod id;
mod instances;
mod matches;
mod members;
mod mesh_route;
mod namespaces;
mod object;
mod objects;
mod routes;
mod rules;
mod spec;
mod status;
mod takeover;
#[cfg(test)]
mod tests;

pub use endpoints::has_address;
pub use id::{Id, Type};
pub use object::Object;
pub use objects::Objects;
pub use takeover::{REPLACE_PROXIES, TakeoverMode};

use ikada_k8s_resources::Zone;
use ikada_model::Timestamp;
use ikada_world::{Capabilities, World};
use k8s_openapi::api::core::v1::Container;
use objects::Read;
use serde::Serialize;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
};

/// The `controllerName` of the GatewayClasses that Ikada serves.
pub const CONTROLLER: &str = "gateways.kuma.io/controller";

/// Gives the container of a proxy in a mesh, for a Pod with these annotations.
pub type ProxyContainer<'a> =
    &'a dyn Fn(&str, &BTreeMap<String, String>) -> Result<Container, Box<dyn Error>>;

/// What a plan is made of.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// The control plane.
    pub zone: &'a Zone,
    /// The cluster.
    pub objects: &'a Objects,
    /// The stored resources, of which it reads Meshes, MeshGateways and the names of Dataplanes.
    pub world: &'a World,
    /// What all members of the control plane can read.
    pub members: &'a Capabilities,
    /// The injector's container.
    pub container: ProxyContainer<'a>,
    /// It must be the same in all plans of one [`Planner`].
    pub takeover: TakeoverMode,
    /// The time for conditions that change.
    pub now: Timestamp,
}

/// What the cluster should have.
#[derive(Debug, Default)]
pub struct Plan {
    /// The objects that should exist, in an order in which they can be written. The
    /// MeshHTTPRoutes of unaffected routes are left out.
    pub wanted: BTreeMap<Id, Value>,
    /// The generated objects that are no longer wanted.
    pub deleted: Vec<Id>,
    /// Each status that differs from the one that its object has.
    pub statuses: BTreeMap<Id, Value>,
    /// The finalizers that remain for each GatewayClass which loses Kuma's.
    pub finalizers: BTreeMap<Id, Vec<String>>,
    /// The problem of each object that this plan has looked at, or `None` if it has none.
    pub problems: BTreeMap<Id, Option<String>>,
    /// Generated objects that stay as they are, although they are not wanted now.
    kept: BTreeSet<Id>,
    /// What the Gateways have left out of each route, for its status.
    left_out: BTreeMap<Id, String>,
}

impl Plan {
    fn set_status(&mut self, id: &Id, object: &Object, status: &impl Serialize) {
        let status = json!(status);
        self.problems.insert(id.clone(), status::problem(&status));
        self.statuses.remove(id);
        if !status::is_same(&status, &object.status) {
            self.statuses.insert(id.clone(), status);
        }
    }
}

/// Makes one plan after another for the same [`Objects`].
#[derive(Default)]
pub struct Planner {
    routes: routes::Routes,
    /// What the last plan read, apart from the routes' own reads.
    reads: BTreeSet<Read>,
}

impl Planner {
    /// Whether a plan could differ after the changes of the objects. Forgets those that do not
    /// matter, such as the endpoints of a Service that no route names.
    pub fn is_outdated(&self, objects: &Objects) -> bool {
        objects.retain_changes(|read| self.reads.contains(read) || self.routes.depend_on(read))
    }

    /// Decides what to write. If a write is not made, [`Objects::touch`] gets it planned again.
    pub fn plan(&mut self, input: Input<'_>) -> Plan {
        let changes = input.objects.take_changes();
        let mut plan = Plan::default();
        for change in &changes {
            if let Read::Object(id) = change {
                plan.problems.insert(id.clone(), None);
            }
        }
        let ((), reads) = input.objects.recording(|| {
            for of in [Type::Gateway, Type::ListenerSet] {
                let all = input.objects.of(of);
                plan.problems.extend(all.map(|(id, _)| (id.clone(), None)));
            }
            let classes = classes::read(input, &mut plan);
            let gateways = gateways::read(input, &classes);
            let parents = gateways::parents(&gateways);
            self.routes.update(input, parents, &changes, &mut plan);
            gateways::translate(input, &gateways, &self.routes, &mut plan);
            self.routes.report_left_out(input, &mut plan);
            instances::deploy(input, &mut plan);
            plan.deleted = self.left_over(input.objects, &plan);
        });
        self.reads = reads;
        plan
    }

    fn left_over(&self, objects: &Objects, plan: &Plan) -> Vec<Id> {
        // Without these lists, everything that was generated would seem to be left over.
        let sources = [Type::GatewayClass, Type::Gateway, Type::HttpRoute];
        if !sources.iter().all(|of| objects.is_listed(*of)) {
            return Vec::new();
        }
        let mut all = self.routes.left_over().clone();
        for of in [
            Type::MeshSecret,
            Type::MeshGateway,
            Type::MeshTcpRoute,
            Type::Instance,
        ] {
            for (id, object) in objects.of(of) {
                let is_wanted = plan.wanted.contains_key(id) || plan.kept.contains(id);
                if object.is_generated(id) && !is_wanted {
                    all.insert(id.clone());
                }
            }
        }
        all.into_iter().rev().collect()
    }
}
