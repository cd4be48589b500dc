//! Translates Gateway API's objects into Kuma's custom resources, and a MeshGatewayInstance into a
//! Deployment and a Service.
//!
//! [`plan`] is a function of the cluster's objects and the stored resources. A Gateway becomes a
//! MeshGateway, a MeshGatewayInstance and copies of its certificates. A route becomes one
//! MeshHTTPRoute for each listener or Service that it attaches to. The control plane then takes
//! these in like a user's, so every command that explains traffic works on them.

mod backends;
mod gateways;
mod instances;
mod listeners;
mod matches;
mod mesh_route;
mod object;
mod objects;
mod routes;
mod rules;
mod spec;
mod status;
#[cfg(test)]
mod tests;

pub use object::Object;
pub use objects::{Id, Objects, Type};

use ikada_k8s_resources::Zone;
use ikada_model::Timestamp;
use ikada_world::World;
use k8s_openapi::api::core::v1::Container;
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
    /// The stored resources, of which it reads Meshes and MeshGateways.
    pub world: &'a World,
    /// The injector's container.
    pub container: ProxyContainer<'a>,
    /// The time for conditions that change.
    pub now: Timestamp,
}

/// What the cluster should have.
#[derive(Debug, Default)]
pub struct Plan {
    /// The objects that should exist, in an order in which they can be written.
    pub wanted: BTreeMap<Id, Value>,
    /// The generated objects that are no longer wanted.
    pub deleted: Vec<Id>,
    /// Each status that differs from the one that its object has.
    pub statuses: BTreeMap<Id, Value>,
    /// Generated objects that stay as they are, although they are not wanted now.
    kept: BTreeSet<Id>,
}

impl Plan {
    fn set_status(&mut self, id: &Id, object: &Object, status: &impl Serialize) {
        let status = json!(status);
        if !status::is_same(&status, &object.status) {
            self.statuses.insert(id.clone(), status);
        }
    }
}

/// Decides what to write.
pub fn plan(input: Input<'_>) -> Plan {
    let mut plan = Plan::default();
    let classes = gateways::classes(input, &mut plan);
    let mut gateways = gateways::read(input, &classes);
    routes::translate(input, &mut gateways, &mut plan);
    gateways
        .values()
        .for_each(|gateway| gateway.translate(input, &mut plan));
    instances::deploy(input, &mut plan);
    // Without these lists, everything that was generated would seem to be left over.
    if [Type::GatewayClass, Type::Gateway, Type::HttpRoute]
        .iter()
        .all(|listed| input.objects.is_listed(*listed))
    {
        let is_left = |id: &Id| !plan.wanted.contains_key(id) && !plan.kept.contains(id);
        plan.deleted = input
            .objects
            .generated()
            .filter(|id| is_left(id))
            .rev()
            .cloned()
            .collect();
    }
    plan
}
