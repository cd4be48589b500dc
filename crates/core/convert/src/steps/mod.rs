//! Plans the steps that move a mesh from `mtls` and tags to identities, labels and MeshServices.
//!
//! Each stage edits a copy of the mesh in a `Planner`, and the difference becomes a step. A write
//! is atomic only on one control plane, and proxies take it at different times. So a stage first
//! adds the new form beside the old one, a later step moves the traffic, and the old form goes
//! last. For the same reason, the steps can be undone in reverse order.

mod clients;
mod condition;
mod destinations;
mod effects;
mod identity;
mod labels;
mod leftovers;
mod legacy;
mod permissions;
mod planner;
mod selection;
mod services;

pub use condition::Condition;

use crate::{Kept, Plan};
use ikada_api_types::batch::ResourceId;
use ikada_model::{Json, Kind, Resource};
use planner::Planner;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};

/// A control plane.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Place {
    Global,
    Zone(String),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Global => f.write_str("the global"),
            Place::Zone(name) => write!(f, "zone {name}"),
        }
    }
}

/// Who can write a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Writer {
    Api,
    Kubernetes,
    /// A proxy registers its Dataplane again whenever it connects, so its own file must change.
    Proxy,
    /// The Dataplanes stay as they are, and their proxies get other tokens. This is a step of its
    /// own, because a token must fit both the stored Dataplane and the one that replaces it.
    Token,
}

/// One resource in REST form, before and after a step. `None` means that it does not exist.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    pub id: ResourceId,
    #[serde(default, with = "body_text")]
    pub before: Option<Json>,
    #[serde(default, with = "body_text")]
    pub after: Option<Json>,
}

/// Copies a body as text, because the trees of a whole plan would take gigabytes.
mod body_text {
    use ikada_model::Json;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
    use serde_json::value::RawValue;

    pub fn serialize<S: Serializer>(body: &Option<Json>, to: S) -> Result<S::Ok, S::Error> {
        let text = body.as_ref().map_or("null", Json::text);
        let raw: &RawValue = serde_json::from_str(text).map_err(ser::Error::custom)?;
        raw.serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Json>, D::Error> {
        let raw = Option::<Box<RawValue>>::deserialize(from)?;
        let body = raw.map(|raw| Json::from_canonical(raw.get()));
        body.transpose().map_err(de::Error::custom)
    }
}

/// Changes that one writer makes on one control plane.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Step {
    pub title: String,
    pub place: Place,
    pub writer: Writer,
    /// What must hold before the changes are made.
    pub requires: Vec<Condition>,
    pub changes: Vec<Change>,
    /// What must hold before the next step. The proxies must also have acknowledged the changes.
    pub awaits: Vec<Condition>,
    /// The same after the step is undone.
    pub undo_awaits: Vec<Condition>,
}

impl Step {
    /// The step that undoes this one.
    pub fn reversed(&self) -> Step {
        let mut undo = self.clone();
        undo.title = format!("Undo: {}", self.title);
        undo.requires.clear();
        std::mem::swap(&mut undo.awaits, &mut undo.undo_awaits);
        for change in &mut undo.changes {
            std::mem::swap(&mut change.before, &mut change.after);
        }
        undo
    }
}

/// What a plan depends on beside the resources.
#[derive(Clone, Debug)]
pub struct Options {
    /// The control plane that has the Mesh: a global, or a zone without one.
    pub home: Place,
    /// `dnsServer.domain`.
    pub dns_domain: String,
    /// `dnsServer.serviceVipPort`.
    pub service_port: u32,
    /// A change of routes, timeouts or the like is a note, and no obstacle.
    pub accepts_changes: bool,
}

/// The plan for one mesh.
#[derive(Debug, Default, Serialize)]
pub struct Steps {
    /// There are none while there is an obstacle.
    pub steps: Vec<Step>,
    /// What the operator must change first.
    pub obstacles: Vec<Kept>,
    /// What goes on working in Ikada, but has a form that Kuma 3.0 removes.
    pub kept: Vec<Kept>,
    /// What else to check.
    pub notes: BTreeSet<String>,
}

/// The kinds that a plan reads beside the Mesh.
pub fn kinds() -> BTreeSet<Kind> {
    let others = [
        Kind::MeshService,
        Kind::MeshMultiZoneService,
        Kind::MeshExternalService,
        Kind::MeshIdentity,
        Kind::HostnameGenerator,
        Kind::ZoneIngress,
        Kind::ZoneEgress,
    ];
    let policies = Kind::all().filter(|kind| kind.is_target_ref_policy());
    policies.chain(crate::kinds()).chain(others).collect()
}

/// The resources from which the `legacy` of [`plan`] is made. TrafficPermissions become `rules`
/// directly, because a successor with `from` would be merged with the other permissions.
pub fn legacy_input(all: &[Resource]) -> Vec<Resource> {
    let others = all.iter().filter(|it| it.kind() != Kind::TrafficPermission);
    others.cloned().collect()
}

/// Plans the steps. `all` has the mesh's resources of the [`kinds`], as `options.home` shows them.
pub fn plan(mesh: &Resource, all: &[Resource], legacy: &Plan, options: &Options) -> Steps {
    let mut planner = Planner::new(mesh, all, options);
    leftovers::find_obstacles(&mut planner);
    let labels = labels::add(&mut planner);
    legacy::replace(&mut planner, legacy);
    selection::use_labels(&mut planner, &labels);
    let services = services::create(&mut planner, &labels);
    destinations::move_calls(&mut planner, &services);
    identity::replace_mtls(&mut planner);
    services.select_by_labels(&mut planner);
    leftovers::list(&mut planner);
    planner.finish()
}
