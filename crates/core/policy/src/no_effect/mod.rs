//! Finds the references and fields of a resource that can have no effect, for the answer to a
//! write.
//!
//! None of them rejects the write: what a reference names may be created later. The checks use the
//! lookups that generation uses, and they see only what this control plane knows. A check that
//! cannot be sure reports nothing.

mod dataplane;
mod destinations;
mod displaced;
mod fields;
mod gateways;
mod multi_zone;
mod proxies;
mod routes;
mod semantics;
mod services;
#[cfg(test)]
mod tests;
mod undone;

pub use undone::is_default_policy;
mod zones;

pub use fields::PATCH_ORIGINS;

use crate::{PolicySpec, identity::issues_certificates, index::by_name, legacy::OlderPolicies};
use ikada_model::{
    Json, Kind, Mesh, Mode, Resource, Tags,
    mesh_service::{Selector, SelectorRule},
};
use ikada_world::{ResourceIter, World};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    sync::Arc,
};

/// The most resources and list items that the checks of one write look at.
const MAX_STEPS: usize = 200_000;
/// A large resource takes one more step for each of this many bytes.
const BYTES_PER_STEP: usize = 512;
/// The most warnings about one resource.
const MAX_WARNINGS: usize = 100;

/// One warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// It begins with the path of its field, or with the kind if it is about the whole resource.
    pub text: String,
    /// The kinds of resources that it may tell something about, each with its mesh.
    pub sources: Vec<(Kind, String)>,
}

/// Whether [`warnings`] has checks for this kind.
pub fn is_checked(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Dataplane
            | Kind::MeshIdentity
            | Kind::MeshTrust
            | Kind::MeshGateway
            | Kind::MeshGatewayRoute
            | Kind::ZoneIngress
    ) || OlderPolicies::KINDS.contains(&kind)
        || kind.is_target_ref_policy()
        || kind.descriptor().is_destination()
}

/// One warning for each part of `resource` that has no effect in `world`. A MeshGateway must be in
/// that world.
pub fn warnings(world: &World, mode: Mode, resource: &Resource) -> Vec<Finding> {
    if resource.kind() == Kind::ZoneIngress {
        return Vec::from_iter(zones::ingress(resource).map(|text| Finding {
            text,
            sources: Vec::new(),
        }));
    }
    let Some(check) = Check::new(world, mode, resource) else {
        return Vec::new();
    };
    match resource.kind() {
        Kind::Dataplane => dataplane::check(&check),
        Kind::MeshService => services::mesh_service(&check),
        Kind::MeshMultiZoneService => services::multi_zone_service(&check),
        Kind::MeshExternalService => services::external_service(&check),
        Kind::MeshIdentity => proxies::identity(&check),
        Kind::MeshTrust => proxies::trust(&check),
        Kind::MeshGateway => gateways::gateway(&check),
        Kind::MeshGatewayRoute => gateways::gateway_route(&check),
        kind if OlderPolicies::KINDS.contains(&kind) => proxies::legacy_policy(&check),
        _ => {}
    }
    if let Some(spec) = resource.view::<PolicySpec>() {
        check.apart(|| routes::check(&check));
        check.apart(|| destinations::check(&check, spec));
        check.apart(|| proxies::check(&check, spec));
        check.apart(|| fields::check(&check));
        check.apart(|| gateways::policy(&check, spec));
        check.apart(|| gateways::listener_tags(&check, spec));
        check.apart(|| zones::failover(&check, spec));
        check.apart(|| multi_zone::policy(&check, spec));
        check.apart(|| undone::check(&check, spec, true));
    }
    check.apart(|| semantics::check(&check));
    check.warnings.into_inner()
}

/// What the write of `resource` does to other resources, and they to it. The user may have meant
/// that, so a stored resource is not reported for it. `before` is the world without the write, and
/// `world` is as for [`warnings`].
pub fn conflicts(before: &World, world: &World, mode: Mode, resource: &Resource) -> Vec<Finding> {
    let Some(check) = Check::new(world, mode, resource) else {
        return Vec::new();
    };
    if let Some(spec) = resource.view::<PolicySpec>() {
        undone::check(&check, spec, false);
        check.apart(|| zones::hash_affinity(&check, spec));
    }
    if resource.kind() == Kind::MeshMultiZoneService {
        multi_zone::service(&check);
    }
    check.apart(|| displaced::check(&check, before));
    check.warnings.into_inner()
}

/// The state of the checks of one resource.
struct Check<'a> {
    world: &'a World,
    mode: Mode,
    mesh: &'a Mesh,
    mesh_name: &'a str,
    resource: &'a Resource,
    /// A copy of its spec, so that the parsed tree does not stay with a stored resource.
    written: Json,
    /// What is left of [`MAX_STEPS`].
    steps: Cell<usize>,
    /// What the current check has read. See [`Finding::sources`].
    sources: RefCell<BTreeSet<(Kind, String)>>,
    warnings: RefCell<Vec<Finding>>,
}

impl<'a> Check<'a> {
    fn new(world: &'a World, mode: Mode, resource: &'a Resource) -> Option<Self> {
        let mesh: &Resource = if resource.kind() == Kind::Mesh {
            resource
        } else {
            world.mesh(resource.mesh())?
        };
        let steps = Cell::new(MAX_STEPS);
        let sources = RefCell::default();
        let warnings = RefCell::default();
        Some(Check {
            world,
            mode,
            mesh: mesh.view::<Mesh>()?,
            mesh_name: mesh.name(),
            resource,
            written: resource.spec.clone(),
            steps,
            sources,
            warnings,
        })
    }

    /// Runs a check whose warnings do not depend on what the earlier ones have read.
    fn apart(&self, check: impl FnOnce()) {
        self.sources.borrow_mut().clear();
        check();
    }

    /// Records that the check reads the resources of a kind.
    fn note(&self, kind: Kind) {
        if self.world.has_any(kind, self.mesh_name) {
            self.sources
                .borrow_mut()
                .insert((kind, self.mesh_name.to_owned()));
        }
    }

    /// Does nothing once the steps are used up, because a search that was cut short proves nothing.
    fn warn(&self, path: &str, message: &str) {
        if self.steps.get() > 0 {
            self.tell(path, message);
        }
    }

    /// Warns of something that was found, which is true however the search goes on.
    fn tell(&self, path: &str, message: &str) {
        let mut warnings = self.warnings.borrow_mut();
        let text = format!("{path}: {message}");
        if warnings.len() < MAX_WARNINGS && warnings.iter().all(|known| known.text != text) {
            warnings.push(Finding {
                text,
                sources: self.sources.borrow().iter().cloned().collect(),
            });
        }
    }

    /// Whether a further warning would be kept.
    fn has_room(&self) -> bool {
        self.warnings.borrow().len() < MAX_WARNINGS
    }

    /// Takes steps. Returns false if they are used up.
    fn pay(&self, steps: usize) -> bool {
        self.steps.set(self.steps.get().saturating_sub(steps));
        self.steps.get() > 0
    }

    fn pay_for(&self, resource: &Resource) -> bool {
        self.pay(1 + resource.spec.text().len() / BYTES_PER_STEP)
    }

    /// Ends the iteration when the steps are used up.
    fn bounded<I: Iterator>(&self, all: I) -> impl Iterator<Item = I::Item> {
        all.take_while(|_| self.pay(1))
    }

    /// The resources of a kind in the mesh.
    fn all(&self, kind: Kind) -> impl Iterator<Item = &'a Arc<Resource>> {
        self.paid(kind, self.world.search(kind, self.mesh_name))
    }

    /// Takes steps for each resource of a kind that is read.
    fn paid(
        &self,
        kind: Kind,
        resources: ResourceIter<'a>,
    ) -> impl Iterator<Item = &'a Arc<Resource>> {
        self.note(kind);
        resources.take_while(|r| self.pay_for(r))
    }

    /// The resources of a kind that may have these labels, or as Dataplanes these tags.
    fn labelled<'c>(
        &'c self,
        kind: Kind,
        wanted: &Tags,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a, 'c> {
        self.paid(kind, self.world.candidates(kind, self.mesh_name, wanted))
    }

    /// The resources of a kind that have this display name.
    fn named<'c>(
        &'c self,
        kind: Kind,
        name: &str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a, 'c> {
        let all = by_name(self.world.with_display_name(kind, self.mesh_name, name));
        self.paid(kind, Box::new(all.into_iter()))
    }

    /// The resources that a reference may mean by its labels, or without any by its name.
    fn referenced(
        &self,
        kind: Kind,
        name: &str,
        labels: &Tags,
    ) -> Box<dyn Iterator<Item = &'a Arc<Resource>> + '_> {
        if labels.is_empty() {
            Box::new(self.named(kind, name))
        } else {
            Box::new(self.labelled(kind, labels))
        }
    }

    /// A resource of the mesh by its stored name.
    fn find(&self, kind: Kind, name: &str) -> Option<&'a Arc<Resource>> {
        self.note(kind);
        self.world
            .find(kind, self.mesh_name, name)
            .filter(|r| self.pay_for(r))
    }

    /// The Dataplanes that a MeshService may select.
    fn dataplanes_for_selector(
        &self,
        selector: &Selector,
    ) -> Box<dyn Iterator<Item = &'a Arc<Resource>> + '_> {
        self.note(Kind::Dataplane);
        match selector.rule() {
            SelectorRule::Tags(tags) => Box::new(self.labelled(Kind::Dataplane, tags)),
            SelectorRule::Name(name) => Box::new(self.find(Kind::Dataplane, name).into_iter()),
            SelectorRule::Labels(wanted) => {
                Box::new(self.labelled(Kind::Dataplane, &wanted.match_labels))
            }
            SelectorRule::Nothing => Box::new(std::iter::empty()),
        }
    }

    /// Whether any proxy of the mesh can get a certificate.
    fn has_mtls(&self) -> bool {
        if !self.mesh.mtls_enabled() {
            self.note(Kind::MeshIdentity);
        }
        issues_certificates(self.world, self.mesh_name, self.mesh)
    }

    /// Only a global knows all zones.
    fn lacks_zone(&self, zone: &str) -> bool {
        self.mode == Mode::Global && self.world.find(Kind::Zone, "", zone).is_none()
    }
}

/// `app=web, version=v1`
fn pairs(tags: &Tags) -> String {
    tags.iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Says that a reference by name, or by labels if there are any, finds nothing.
fn not_found(kind: &str, name: &str, labels: &Tags) -> String {
    if labels.is_empty() {
        format!("{kind} {name:?} does not exist")
    } else {
        format!("no {kind} has the labels {}", pairs(labels))
    }
}

/// Says that a service lacks a port, and which ports it has.
fn no_port(service: &Resource, wanted: &str) -> String {
    let ports: Vec<String> = crate::resource::ports(service)
        .into_iter()
        .map(|(number, name)| port_label(number, &name))
        .collect();
    format!(
        "{} {:?} has no port {wanted} (it has {})",
        service.kind(),
        service.display_name(),
        if ports.is_empty() {
            "none".into()
        } else {
            ports.join(", ")
        }
    )
}

fn port_label(number: u32, name: &str) -> String {
    if name == number.to_string() {
        name.to_owned()
    } else {
        format!("{number} named {name}")
    }
}
