//! Says how far each service has moved from plain text to strict mTLS, and proposes the write of
//! its next step.
//!
//! It generates no configuration, so a large mesh is cheap. The rule about plain text is the one
//! that generation uses.

mod allow;
mod mesh_clients;
mod policies;
mod status;
mod strict;

pub use allow::AddressRequest;
pub use strict::StrictRequest;

use crate::least_privilege::Edits;
use ikada_api_types::adoption::PlainTextCall;
use ikada_model::{
    Dataplane, Kind, Labels, Resource, Timestamp, labels::WORKLOAD, plain_text::PlainTextCaller,
};
use ikada_policy::deadline;
use ikada_traffic::plain_text::{PlainTextView, is_known, service_at, services_of};
use ikada_world::World;
use std::{collections::BTreeMap, sync::Arc};

/// The callers and proxies that a sentence names before it only counts.
const NAMED: usize = 5;
/// Of the callers that an instance has only ever rejected, so many are listed.
const MAX_STRANGERS: usize = 8;

/// The mesh that is being adopted.
pub struct MeshAdoption<'a> {
    /// The resources.
    pub world: &'a World,
    /// The name of the mesh.
    pub mesh: &'a str,
    /// It is `None` on a global.
    pub own_zone: Option<&'a str>,
    /// The time against which reports are dated.
    pub now: Timestamp,
    /// How long a service must have been without callers in plain text before it becomes strict.
    pub min_observed_seconds: u64,
    /// Whether a proxy's report is current.
    pub is_connected: &'a dyn Fn(&Resource) -> bool,
    /// Whether this control plane may write a resource.
    pub is_local: &'a dyn Fn(&Resource) -> bool,
}

/// The mesh has no sidecar of this service.
#[derive(Debug, thiserror::Error)]
#[error("there is no sidecar of the service {0:?}")]
pub struct UnknownService(pub String);

/// The write of a step, or why there is none.
pub struct StepPlan {
    /// The edits are empty if the step has been taken. A refusal is a text for users.
    pub edits: Result<Edits, String>,
    /// The callers that the refusal is about, or else those that the write allows.
    pub callers: Vec<PlainTextCall>,
    /// Sentences for the operator.
    pub notes: Vec<String>,
}

impl StepPlan {
    fn of(edits: Edits) -> StepPlan {
        StepPlan {
            edits: Ok(edits),
            callers: Vec::new(),
            notes: Vec::new(),
        }
    }

    fn refused(refusal: String) -> StepPlan {
        StepPlan {
            edits: Err(refusal),
            callers: Vec::new(),
            notes: Vec::new(),
        }
    }
}

/// A sidecar, and its ports that belong to one service.
struct Instance<'a> {
    proxy: &'a Arc<Resource>,
    ports: Vec<u16>,
}

impl<'a> MeshAdoption<'a> {
    fn view_of<'w>(&self, world: &'w World) -> PlainTextView<'w>
    where
        'a: 'w,
    {
        PlainTextView::new(world, self.mesh, self.own_zone, self.now)
    }

    /// The instances of all services, or of the named one.
    fn services(&self, only: Option<&str>) -> BTreeMap<String, Vec<Instance<'a>>> {
        let mut all = BTreeMap::<String, Vec<Instance<'a>>>::new();
        for proxy in self.candidates(only) {
            deadline::check();
            for (service, ports) in ports_by_service(proxy) {
                if only.is_none_or(|name| name == service) {
                    all.entry(service)
                        .or_default()
                        .push(Instance { proxy, ports });
                }
            }
        }
        all
    }

    /// At least the proxies of all services or of the named one, ordered by name.
    fn candidates(&self, only: Option<&str>) -> Vec<&'a Arc<Resource>> {
        let MeshAdoption { world, mesh, .. } = *self;
        let Some(service) = only else {
            return world.list_in(Kind::Dataplane, mesh).collect();
        };

        let mut all = Vec::from_iter(world.dataplanes_of_service(mesh, service));
        all.extend(self.of_workload(service));
        all.extend(world.with_display_name(Kind::Dataplane, mesh, service));
        all.sort_by_key(|proxy| proxy.name());
        all.dedup_by_key(|proxy| proxy.name());
        all
    }

    fn of_workload(&self, name: &str) -> Vec<&'a Arc<Resource>> {
        let label = Labels::from([(WORKLOAD.to_owned(), name.to_owned())]);
        self.world
            .dataplanes_with_labels(self.mesh, &label)
            .collect()
    }

    fn instances(&self, service: &str) -> Vec<Instance<'a>> {
        let mut found = self.services(Some(service));
        found.remove(service).unwrap_or_default()
    }

    /// The command for a step, as a user types it.
    fn command(&self, step: &str, service: &str) -> String {
        match self.mesh {
            "default" => format!("`ikadactl adopt {step} {service}`"),
            mesh => format!("`ikadactl adopt {step} {service} --mesh {mesh}`"),
        }
    }
}

/// A service that only calls has no port, and a gateway no service.
fn ports_by_service(proxy: &Resource) -> BTreeMap<String, Vec<u16>> {
    let mut all = BTreeMap::<String, Vec<u16>>::new();
    let Some(dataplane) = proxy.view::<Dataplane>().filter(|it| !it.is_gateway()) else {
        return all;
    };

    let inbounds = dataplane.networking.ports();
    for port in inbounds.filter_map(|it| u16::try_from(it.port).ok()) {
        let ports = service_at(proxy, port).map(|service| all.entry(service).or_default());
        if let Some(ports) = ports.filter(|it| !it.contains(&port)) {
            ports.push(port);
        }
    }

    if all.is_empty() {
        all.extend(services_of(proxy).into_iter().map(|it| (it, Vec::new())));
    }
    all
}

/// The callers of a service's ports.
fn callers(view: &PlainTextView<'_>, instances: &[Instance<'_>]) -> Vec<PlainTextCall> {
    let of_each = instances.iter();
    let calls = of_each.flat_map(|it| view.evaluate(it.proxy, &listed_callers(view, it)));
    calls.collect()
}

/// The reported callers of an instance's ports, without most of a port scan.
fn listed_callers(view: &PlainTextView<'_>, instance: &Instance<'_>) -> Vec<PlainTextCaller> {
    let own = view.callers(instance.proxy).iter();
    let own = own.filter(|it| instance.ports.contains(&it.port)).cloned();
    let (mut listed, mut strangers): (Vec<_>, Vec<_>) = own.partition(is_known);

    strangers.sort_by_key(|it| view.seconds_ago(it));
    listed.extend(strangers.into_iter().take(MAX_STRANGERS));
    listed.sort_by_key(|it| (it.port, it.address));
    listed
}

/// Names the first callers, each once.
fn first_callers<'c>(calls: impl IntoIterator<Item = &'c PlainTextCall>) -> String {
    let names = calls.into_iter().map(PlainTextCall::caller);
    ikada_traffic::first_names(&std::collections::BTreeSet::from_iter(names), NAMED)
}
