//! The rows of each part of a mesh.

use super::{
    audiences, names,
    rows::{ClusterRow, DestinationRow, PolicyRow, Stub},
};
use crate::{
    Policy,
    destination::{Destination, last_resorts, resource, virtual_services},
    encode::encode,
    memo::inputs::Input,
    parts::transparent::legacy_addresses,
    view::MeshView,
};
use ikada_first_use::catalogue::{Addresses, EVERY_SERVICE, Outbound, Row, Table};
use ikada_model::{
    BackendRef, Key, Kind, Resource, Tags, TargetRef, TargetRefKind,
    kinds::{
        mesh::MeshServicesMode, mesh_external_service::MeshExternalService,
        mesh_multi_zone_service::MeshMultiZoneService,
    },
    labels::{DISPLAY_NAME, NAMESPACE, TAG_SERVICE},
};
use ikada_policy::{
    Backend, PolicySpec,
    backend::{
        CallSite, each_backend_ref, nearest_with_labels, oldest_with_labels, section_of_ref,
    },
    budget,
    http_route::item_conf,
    inheritance::can_inherit,
    resolve_backend_ref,
    select::route_by_display_name,
    spec::{Role, is_shadow, role},
};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

/// A policy whose copies would have more bytes than this has one row for all services.
const MAX_BYTES_OF_COPIES: usize = 1 << 20;

/// A part of a mesh whose rows are written together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unit {
    Service(Key),
    Policy(Key),
    LegacyAddresses,
    /// It exists while one of the units above needs it, so it is written after them.
    LegacyService(Arc<Tags>),
}

/// What a unit contributes to the catalogue.
#[derive(Default)]
pub(super) struct Output {
    pub(super) rows: Vec<(Table, Row)>,
    /// The legacy services that its rows lead to.
    pub(super) legacy: BTreeSet<Arc<Tags>>,
    /// Whether one of its clusters has no endpoint, or only last resorts.
    pub(super) lacks_instances: bool,
    pub(super) notes: Notes,
}

/// What decides which services are reserved to the node, and for whom.
#[derive(Default, PartialEq)]
pub(super) struct Notes {
    /// Each address and port, with its service.
    pub(super) addresses: Vec<((IpAddr, u32), String)>,
    /// How many of those can wait for a first use. The real address of a server cannot.
    pub(super) waiting: usize,
    /// The name of each port's cluster, with its service.
    pub(super) clusters: Vec<(String, String)>,
    /// The service that sidecars cannot generate.
    pub(super) reserved: Option<String>,
    /// Each member from which a MeshMultiZoneService inherits, with that service.
    pub(super) members: Vec<(String, String)>,
    pub(super) policy: Option<Box<PolicyNotes>>,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct PolicyNotes {
    pub(super) audience: u64,
    /// The services that it applies to.
    pub(super) targets: BTreeSet<String>,
    pub(super) backends: BTreeSet<String>,
    /// Whether the node generates its targets, wherever they lead.
    pub(super) is_reserving: bool,
}

impl Unit {
    pub(super) fn of(key: &Key) -> Option<Unit> {
        if resource::KINDS.contains(&key.kind) {
            return Some(Unit::Service(key.clone()));
        }
        let has_effect = Policy::of(key.kind)?.edits_outbounds();
        has_effect.then(|| Unit::Policy(key.clone()))
    }

    /// A unit that exceeds the budget is left to the node, whose generation names the cause.
    pub(super) fn output(&self, mesh_view: &MeshView<'_>) -> Output {
        let world = &mesh_view.world;
        let resource = match self {
            Unit::Service(key) | Unit::Policy(key) => world.unrecorded().get(key),
            Unit::LegacyAddresses | Unit::LegacyService(_) => None,
        };
        let mut output = Output::default();
        let result = budget::run(world.settings().budget, || match (self, resource) {
            (Unit::Service(_), Some(service)) => output.add_service(mesh_view, service),
            (Unit::Policy(_), Some(policy)) => output.add_policy(mesh_view, policy),
            (Unit::LegacyAddresses, _) => output.add_legacy_addresses(mesh_view),
            (Unit::LegacyService(tags), _) => output.add_legacy_service(mesh_view, tags),
            (_, None) => {}
        });
        if result.is_err() {
            let service: &str = match (self, resource) {
                (Unit::Service(_), Some(service)) => &names::of(service),
                (Unit::LegacyService(tags), _) => service_of(tags),
                _ => EVERY_SERVICE,
            };
            output.notes.reserved = Some(service.to_owned());
        }
        output
    }
}

fn service_of(tags: &Tags) -> &str {
    tags.get(TAG_SERVICE).map_or("", String::as_str)
}

/// Of two services with one address and port, the one with the lower id gets the outbound.
fn id_of_service(service: &Resource) -> String {
    let rank = resource::KINDS
        .iter()
        .position(|kind| *kind == service.kind());
    format!("{}{}", rank.unwrap_or_default(), service.name())
}

/// Whether it is a MeshExternalService that every proxy calls itself, without any credentials.
fn has_public_servers(mesh_view: &MeshView<'_>, service: &Resource) -> bool {
    let Some(spec) = service.view::<MeshExternalService>() else {
        return false;
    };
    let mut verification = spec.tls.iter().flat_map(|tls| &tls.verification);
    spec.direct == Some(true)
        && spec.extension.is_none()
        && resource::is_called_here(mesh_view, service)
        && !mesh_view
            .mesh
            .routing
            .default_forbid_mesh_external_service_access
        && verification.all(|tls| {
            tls.ca_cert.is_none() && tls.client_cert.is_none() && tls.client_key.is_none()
        })
}

/// The services from which a MeshMultiZoneService inherits.
fn member_names<'a>(mesh_view: &MeshView<'a>, service: &'a Arc<Resource>) -> BTreeSet<String> {
    if let Some(spec) = service.view::<MeshMultiZoneService>()
        && mesh_view.behaviour().is_ikada()
    {
        let members = resource::members(mesh_view, service);
        if can_inherit(spec, members.len()) {
            return members.iter().map(|(one, _)| names::of(one)).collect();
        }
    }
    BTreeSet::new()
}

/// The services that a reference by labels can mean, apart from the called one: the oldest, and one
/// of each zone.
fn candidates<'a>(mesh_view: &MeshView<'a>, reference: &BackendRef) -> Vec<&'a Arc<Resource>> {
    let wanted = &reference.target_ref.labels;
    let Some(kind) = reference.target_ref.kind.resource() else {
        return Vec::new();
    };
    let mut all = resource::with_labels(mesh_view, kind, wanted);
    let mut found = Vec::from_iter(oldest_with_labels(all.iter().copied(), wanted));
    if kind != Kind::MeshService {
        return found;
    }

    let section = section_of_ref(reference);
    all.sort_by_key(|&service| service.zone());
    for of_zone in all.chunk_by(|a, b| a.zone() == b.zone()) {
        let site = Some(CallSite {
            zone: of_zone[0].zone(),
            called: None,
        });
        let services = of_zone.iter().copied();
        found.extend(nearest_with_labels(services, wanted, &section, site));
    }
    found
}

impl Output {
    fn add_row(&mut self, table: Table, service: &str, id: &str, value: &impl Message) {
        let row = Row {
            service: service.to_owned(),
            id: id.to_owned(),
            value: Some(value.encode_to_vec().into()),
        };
        self.rows.push((table, row));
    }

    fn add_addresses(&mut self, service: &str, id: &str, mut row: Addresses) {
        row.outbounds
            .retain(|outbound| (1..=65535).contains(&outbound.port));
        let noted = row.outbounds.iter().filter_map(|outbound| {
            let address = (outbound.ip.parse().ok()?, outbound.port);
            Some((address, service.to_owned()))
        });
        self.notes.addresses.extend(noted);
        if !row.outbounds.is_empty() {
            self.add_row(Table::Addresses, service, id, &row);
        }
    }

    /// Describes the cluster of a destination, or reserves its service.
    fn cluster(
        &mut self,
        mesh_view: &MeshView<'_>,
        service: &str,
        destination: &Destination,
    ) -> Option<ClusterRow> {
        if destination.named_mesh().is_some()
            || destination
                .direct_service(mesh_view)
                .is_some_and(|(service, _)| !has_public_servers(mesh_view, service))
            || !destination.direct_servers(mesh_view).is_empty()
        {
            self.notes.reserved = Some(service.to_owned());
            return None;
        }

        let assignment = destination.endpoints(mesh_view);
        let mut endpoints = assignment.endpoints.iter().flat_map(|it| &it.lb_endpoints);
        self.lacks_instances |= endpoints.all(last_resorts::is_marked);
        Some(ClusterRow {
            traits: destination.traits(mesh_view),
            endpoints: encode(&assignment),
        })
    }

    fn add_service(&mut self, mesh_view: &MeshView<'_>, resource: &Arc<Resource>) {
        let service = &names::of(resource);
        let id = id_of_service(resource);
        let Some(ports) = resource::ports(resource) else {
            self.notes.reserved = Some(service.to_owned());
            return;
        };
        let found = virtual_services::addresses(mesh_view, resource);
        let outbounds = found.ports.into_iter().map(|(_, ip, port, _)| Outbound {
            ip,
            port,
            is_cluster_ip: resource::has_cluster_ip(resource),
            tags: Tags::new(),
        });
        let row = Addresses {
            names: found.names,
            outbounds: outbounds.collect(),
        };
        self.add_addresses(service, &id, row);
        if !resource.is_derived_from_kubernetes() || resource::has_cluster_ip(resource) {
            self.notes.waiting = self.notes.addresses.len();
        }

        let members = member_names(mesh_view, resource);
        let noted = members.iter().map(|one| (one.clone(), service.clone()));
        self.notes.members.extend(noted);
        let stub = if members.is_empty() {
            Stub::of_service(resource, has_public_servers(mesh_view, resource))
        } else {
            Stub::with_selector(resource)
        };

        let clusters = ports.iter().filter_map(|port| {
            let destination = Destination::of_port(mesh_view, resource, port);
            self.notes
                .clusters
                .push((destination.cluster.clone(), service.to_owned()));
            self.cluster(mesh_view, service, &destination)
        });
        let row = DestinationRow {
            resource: Some(stub),
            members: members.into_iter().collect(),
            protocol: String::new(),
            clusters: clusters.collect(),
        };
        self.add_row(Table::Destinations, service, &id, &row);
    }

    fn add_legacy_addresses(&mut self, mesh_view: &MeshView<'_>) {
        if mesh_view.mesh.mesh_services.mode == MeshServicesMode::Exclusive {
            return;
        }
        // Several entries can have one IP, and the earlier one wins.
        let mut entries_by_ip = BTreeMap::<IpAddr, usize>::new();
        for address in legacy_addresses(mesh_view) {
            let earlier = entries_by_ip.entry(address.ip).or_default();
            for (port, tags) in address.ports {
                let Some(service) = tags.get(TAG_SERVICE) else {
                    continue;
                };
                let outbound = Outbound {
                    ip: address.ip.to_string(),
                    port,
                    is_cluster_ip: false,
                    tags: Tags::clone(&tags),
                };
                let row = Addresses {
                    names: address.names.clone(),
                    outbounds: vec![outbound],
                };
                let id = format!("legacy/{earlier:04}/{port}/{}", address.ip);
                self.add_addresses(service, &id, row);
                self.notes.waiting += usize::from(address.is_virtual);
                self.legacy.insert(tags);
            }
            *earlier += 1;
        }
    }

    fn add_legacy_service(&mut self, mesh_view: &MeshView<'_>, tags: &Arc<Tags>) {
        let service = service_of(tags);
        let destination = Destination::legacy(mesh_view, tags.clone());
        let row = DestinationRow {
            resource: None,
            members: Vec::new(),
            protocol: format!("{:?}", destination.protocol).to_lowercase(),
            clusters: Vec::from_iter(self.cluster(mesh_view, service, &destination)),
        };
        self.add_row(Table::Destinations, service, &format!("{tags:?}"), &row);
    }

    fn add_policy(&mut self, mesh_view: &MeshView<'_>, policy: &Resource) {
        let spec = policy.view::<PolicySpec>();
        let Some(spec) = spec.filter(|spec| !spec.to.is_empty() && !is_shadow(policy)) else {
            return;
        };
        let world = mesh_view.world.unrecorded();
        let is_route = Policy::of(policy.kind()).is_some_and(Policy::routes);
        let mut notes = PolicyNotes {
            audience: audiences::id_of(world, policy),
            // A client that checks from its start knows the healthy instances at its first call.
            // A producer must not make every sidecar load its service.
            is_reserving: policy.kind() == Kind::MeshHealthCheck && role(policy) != Role::Producer,
            ..PolicyNotes::default()
        };
        let mut row = PolicyRow {
            policy: Stub::of_policy(policy),
            ..PolicyRow::default()
        };
        if spec.target_ref.kind == TargetRefKind::MeshHTTPRoute {
            mesh_view
                .world
                .note(Input::All(Kind::MeshHTTPRoute, policy.key.mesh.clone()));
            let route = route_by_display_name(world, policy.mesh(), &spec.target_ref.name);
            row.route = route.map(|route| Stub::of_policy(route));
            notes.targets.insert(EVERY_SERVICE.to_owned());
        }
        for item in &spec.to {
            let is_exact = is_route || notes.is_reserving;
            notes
                .targets
                .extend(targets(mesh_view, policy, &item.target_ref, is_exact));
            if is_route {
                each_backend_ref(&item_conf(policy.kind(), item), &mut |reference| {
                    let backends = self.backends(mesh_view, policy, reference, &mut row);
                    notes.backends.extend(backends);
                });
            }
        }
        row.backends = notes.backends.iter().cloned().collect();
        let table = Table::Policies(notes.audience);
        let id = format!("{}/{}", policy.kind(), policy.name());
        if notes.targets.len() * row.encoded_len() > MAX_BYTES_OF_COPIES
            || notes.targets.contains(EVERY_SERVICE)
        {
            self.add_row(table, EVERY_SERVICE, &id, &row);
        } else {
            for service in &notes.targets {
                self.add_row(table, service, &id, &row);
            }
        }
        self.notes.policy = Some(Box::new(notes));
    }

    /// Drops the rows of a policy, and reserves the services that it applies to.
    pub(super) fn leave_to_node(&mut self, mesh_view: &MeshView<'_>, policy: &Resource) {
        let Some((notes, spec)) = self.notes.policy.as_mut().zip(policy.view::<PolicySpec>())
        else {
            return;
        };
        self.rows.clear();
        notes.is_reserving = true;

        let services =
            |policy: &Resource, target: &TargetRef| targets(mesh_view, policy, target, true);
        let behind_routes = |reference: &TargetRef| {
            let mut all = Vec::new();
            for route in routes_of(mesh_view, policy, reference) {
                let items = route.view::<PolicySpec>().into_iter().flat_map(|it| &it.to);
                all.extend(items.flat_map(|item| services(route, &item.target_ref)));
            }
            all
        };
        let exact = budget::run(mesh_view.world.settings().budget, || {
            let references = spec.to.iter().map(|item| &item.target_ref);
            let all = references.flat_map(|reference| match reference.kind {
                TargetRefKind::MeshHTTPRoute => behind_routes(reference),
                _ => services(policy, reference),
            });
            all.collect()
        });
        notes.targets = exact.unwrap_or_else(|_| BTreeSet::from([EVERY_SERVICE.to_owned()]));
    }

    /// Returns where a reference may lead, and notes what a sidecar needs to resolve it.
    fn backends(
        &mut self,
        mesh_view: &MeshView<'_>,
        policy: &Resource,
        reference: &BackendRef,
        row: &mut PolicyRow,
    ) -> Vec<String> {
        let target = &reference.target_ref;
        if reference.is_real() && !target.labels.is_empty() {
            let all = candidates(mesh_view, reference);
            let times = all.iter().map(|it| (id_of_service(it), it.creation_time.0));
            row.creation_times.extend(times);
            return all.iter().map(|service| names::of(service)).collect();
        }
        if target.name.is_empty() {
            return Vec::new();
        }

        match resolve_backend_ref(mesh_view.world.unrecorded(), policy, reference) {
            None => Vec::new(),
            Some(Backend::Legacy(tags)) => {
                self.legacy.insert(Arc::new(tags));
                vec![target.name.clone()]
            }
            Some(Backend::Real(kri)) => {
                if kri.kind == Kind::MeshService && target.namespace.is_empty() {
                    row.relative_backends.push(target.name.clone());
                }
                vec![names::qualified(kri.kind, &kri.name, &kri.namespace)]
            }
        }
    }
}

/// The services that a `to` item may apply to. For an item on a MeshHTTPRoute, the route's name
/// stands in their place. Labels are resolved only if `is_exact`, because that takes a search after
/// each change of a service.
fn targets(
    mesh_view: &MeshView<'_>,
    policy: &Resource,
    target: &TargetRef,
    is_exact: bool,
) -> Vec<String> {
    let everything = || vec![EVERY_SERVICE.to_owned()];
    let kind = target.kind.resource().filter(|kind| *kind != Kind::Mesh);
    let Some(kind) = kind.filter(|_| target.tags.is_empty() && target.name != "*") else {
        return everything();
    };
    // The plain name is that of a legacy service.
    let mut all = vec![target.name.clone()];
    match [DISPLAY_NAME, NAMESPACE].map(|label| target.labels.get(label)) {
        _ if target.labels.is_empty() => {
            let namespace = Some(target.namespace.as_str()).filter(|given| !given.is_empty());
            all.push(names::qualified(
                kind,
                &target.name,
                namespace.unwrap_or(policy.namespace()),
            ));
            // `web_shop_svc_80` also means the MeshService `web` in `shop`.
            if let [name, namespace, _, ..] = Vec::from_iter(target.name.split('_'))[..] {
                all.push(names::qualified(kind, name, namespace));
            }
        }
        [Some(name), Some(namespace)] => all.push(names::qualified(kind, name, namespace)),
        [Some(name), None] if !is_exact => {
            all.extend([name.clone(), names::in_any_namespace(name)])
        }
        _ if is_exact => {
            let selected = resource::with_labels(mesh_view, kind, &target.labels).into_iter();
            all.extend(selected.map(|service| names::of(service)));
        }
        _ => return everything(),
    }
    all.retain(|name| !name.is_empty());
    all
}

/// The MeshHTTPRoutes that a reference in a policy may mean.
fn routes_of<'a>(
    mesh_view: &MeshView<'a>,
    policy: &Resource,
    reference: &TargetRef,
) -> Vec<&'a Arc<Resource>> {
    if !reference.labels.is_empty() {
        return resource::with_labels(mesh_view, Kind::MeshHTTPRoute, &reference.labels);
    }

    let namespace = Some(reference.namespace.as_str()).filter(|given| !given.is_empty());
    let namespace = namespace.unwrap_or(policy.namespace());
    let routes = mesh_view
        .world
        .list_in(Kind::MeshHTTPRoute, mesh_view.mesh_name);
    let is_meant = |route: &&Arc<Resource>| {
        route.name() == reference.name
            || route.display_name() == reference.name && route.namespace() == namespace
    };
    routes.filter(is_meant).collect()
}
