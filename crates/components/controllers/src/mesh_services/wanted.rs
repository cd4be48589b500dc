//! Decides which MeshServices should exist, with which labels, ports and selector.

use super::{
    MANAGED_BY, NO_PORT, PlannedMesh, StoredService, grouping::Grouping, is_generated, is_local,
};
use crate::{
    hostnames::NameRequest,
    plan::{Plan, later},
    workloads::workload_of,
};
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, MeshService, Resource, Timestamp,
    dataplane::Inbound,
    ident::dns1035_errors,
    labels,
    mesh_service::{Port, TargetPort},
};
use ikada_policy::budget;
use ikada_world::{Expect, Op};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// What a MeshService should be.
pub(super) struct WantedService {
    pub name: String,
    pub labels: Labels,
    pub spec: MeshService,
    pub existing: Option<Arc<Resource>>,
}

impl WantedService {
    fn keeping((existing, spec): StoredService<'_>, labels: Labels) -> WantedService {
        WantedService {
            name: existing.name().to_owned(),
            labels,
            spec: spec.clone(),
            existing: Some(existing.clone()),
        }
    }

    pub fn creation_time(&self, now: Timestamp) -> Timestamp {
        self.existing.as_ref().map_or(now, |it| it.creation_time)
    }

    /// The host names that it asks for.
    pub fn name_request(
        &self,
        mesh: &PlannedMesh<'_>,
        generators: &[&Arc<Resource>],
    ) -> NameRequest {
        let key = Key::new(Kind::MeshService, mesh.name, &self.name);
        let service = Resource::new(key, Json::default());
        NameRequest::new(
            generators,
            &service,
            &self.labels,
            self.creation_time(mesh.cx.now),
        )
    }

    /// The stored one, if it is derived from a Kubernetes Service.
    pub fn derived(&self) -> Option<&Resource> {
        self.existing
            .as_deref()
            .filter(|r| r.is_derived_from_kubernetes())
    }
}

/// The ports with which one Dataplane serves a service.
struct Offer<'a> {
    dataplane: &'a Resource,
    ports: Vec<Port>,
}

/// The `stored` MeshServices that stay, and those that `dataplanes` add. Deletions go into `plan`.
pub(super) fn services(
    mesh: &PlannedMesh<'_>,
    part: Option<&BTreeSet<String>>,
    stored: Vec<StoredService<'_>>,
    dataplanes: &[&Arc<Resource>],
    plan: &mut Plan,
) -> Vec<WantedService> {
    let mut offered = if mesh.is_disabled {
        BTreeMap::new()
    } else {
        offers(dataplanes, mesh.grouping, &mut plan.notes)
    };
    offered.retain(|service, _| part.is_none_or(|it| it.contains(*service)));

    let mut wanted = BTreeMap::new();
    for service @ (existing, spec) in stored {
        let name = existing.name();
        let labels = if !is_generated(&existing.labels) {
            offered.remove(name);
            existing.labels.clone()
        } else if needs_tags(mesh, spec) {
            offered.remove(name);
            plan.notes.push(format!(
                "MeshService {name:?} still selects by tags: give its dataplanes the label {}",
                labels::WORKLOAD
            ));
            generated_labels(mesh, name, existing.labels.clone())
        } else if offered.contains_key(name) {
            generated_labels(mesh, name, existing.labels.clone())
        } else if let Some(labels) = retire(mesh, existing, plan) {
            labels
        } else {
            continue;
        };
        wanted.insert(name, WantedService::keeping(service, labels));
    }

    for (name, offers) in offered {
        budget::for_kind(Kind::Dataplane, || budget::bytes(2048));
        let service = wanted.entry(name).or_insert_with(|| WantedService {
            name: name.to_owned(),
            labels: generated_labels(mesh, name, Labels::new()),
            spec: MeshService::default(),
            existing: None,
        });
        follow_offers(mesh, service, &offers, &mut plan.notes);
    }
    wanted.into_values().collect()
}

/// A MeshService that was made of tags stays so while it has instances that no workload would find.
fn needs_tags(mesh: &PlannedMesh<'_>, spec: &MeshService) -> bool {
    let mut tagged = spec
        .selector
        .service_tag()
        .into_iter()
        .flat_map(|service| mesh.world.dataplanes_of_service(mesh.name, service));

    mesh.cx.by_workload
        && !mesh.is_disabled
        && tagged.any(|it| is_local(it, mesh.cx.zone) && workload_of(it).is_none())
}

/// Sets the ports and the selector. The ports stay while any Dataplane offers them, and otherwise
/// become those of the oldest.
fn follow_offers(
    mesh: &PlannedMesh<'_>,
    service: &mut WantedService,
    offers: &[Offer<'_>],
    notes: &mut Vec<String>,
) {
    let WantedService { name, spec, .. } = service;

    if offers.iter().all(|offer| offer.ports != spec.ports)
        && let Some(oldest) = offers.first()
    {
        spec.ports.clone_from(&oldest.ports);
    }
    for offer in offers.iter().filter(|offer| offer.ports != spec.ports) {
        notes.push(format!(
            "dataplane {:?} offers service {name:?} with other ports than its MeshService; they \
             are not reachable",
            offer.dataplane.name()
        ));
    }

    let instances: Vec<&Resource> = offers.iter().map(|offer| offer.dataplane).collect();
    spec.selector = mesh
        .grouping
        .selector(mesh.world, mesh.name, name, &instances, notes);
}

/// The offers for each service, in the order of `dataplanes`.
fn offers<'a>(
    dataplanes: &[&'a Arc<Resource>],
    grouping: Grouping,
    notes: &mut Vec<String>,
) -> BTreeMap<&'a str, Vec<Offer<'a>>> {
    let mut by_service: BTreeMap<&str, Vec<Offer<'_>>> = BTreeMap::new();

    // The MeshServices of Pods come from their Services.
    for &dataplane in dataplanes.iter().filter(|it| it.kubernetes_uid().is_none()) {
        let Some(spec) = dataplane.view::<Dataplane>() else {
            continue;
        };

        let mut own: BTreeMap<&str, Vec<Port>> = BTreeMap::new();
        for inbound in spec
            .networking
            .inbound
            .iter()
            .filter(|it| it.port != NO_PORT)
        {
            let service = grouping.service(dataplane, inbound);
            if let Some(service) = service.filter(|it| !it.is_empty()) {
                own.entry(service).or_default().push(port_of(inbound));
            }
        }

        for (service, ports) in own {
            if dns1035_errors(service).is_empty() {
                let offer = Offer { dataplane, ports };
                by_service.entry(service).or_default().push(offer);
            } else {
                notes.push(format!(
                    "no MeshService is generated for service {service:?} of dataplane {:?}: not a \
                     valid RFC 1035 label",
                    dataplane.name()
                ));
            }
        }
    }
    by_service
}

fn port_of(inbound: &Inbound) -> Port {
    Port {
        name: inbound.section(),
        port: inbound.port,
        target_port: Some(TargetPort::Number(inbound.port)),
        app_protocol: inbound
            .protocol()
            .filter(|p| !p.is_empty())
            .unwrap_or("tcp")
            .to_owned(),
    }
}

/// Adds the labels of a generated MeshService to those that it has.
fn generated_labels(mesh: &PlannedMesh<'_>, name: &str, mut all: Labels) -> Labels {
    for (k, v) in [
        (labels::MESH, mesh.name),
        (labels::DISPLAY_NAME, name),
        (labels::MANAGED_BY, MANAGED_BY),
        (labels::ENV, "universal"),
        (labels::ZONE, mesh.cx.zone),
        (labels::ORIGIN, "zone"),
    ] {
        all.insert(k.to_owned(), v.to_owned());
    }
    all.remove(labels::GRACE_PERIOD);
    all
}

/// Returns the labels of a generated MeshService without Dataplanes, which mark its grace period.
/// Deletes it instead if that period is over, or if the mesh wants no MeshService.
fn retire(mesh: &PlannedMesh<'_>, existing: &Resource, plan: &mut Plan) -> Option<Labels> {
    let now = mesh.cx.now;
    let since = existing
        .label(labels::GRACE_PERIOD)
        .and_then(|text| Timestamp::parse(text).ok())
        // A period that a wrong clock has begun in the future begins again.
        .filter(|since| *since <= now);
    let end = later(since.unwrap_or(now), mesh.cx.grace);

    if mesh.is_disabled || end <= now {
        plan.ops.push(Op::Delete {
            key: existing.key.clone(),
            expect: Expect::Version(existing.version),
        });
        return None;
    }

    plan.run_again_at(end);
    let mut marked = existing.labels.clone();
    if since.is_none() {
        let seconds = Timestamp(now.0 - now.0.rem_euclid(1_000_000_000));
        marked.insert(labels::GRACE_PERIOD.to_owned(), seconds.to_string());
    }
    Some(marked)
}
