//! Endpoints of destinations. Functions of the world and the destination alone: they are the same
//! for all proxies.

use crate::{
    destination::{
        Destination, Target, cross_mesh, kubernetes, last_resorts,
        multi_address::{self, MultiAddressEndpoint},
        resource::{is_called_here, members},
        zone_shares::{self, CountsByZone, INSTANCE_WEIGHT},
    },
    view::MeshView,
    wire::{
        proto::{endpoint_at, socket, string_struct},
        resources::weight,
    },
};
use envoy_types::pb::envoy::config::{
    core::v3::{Locality, Metadata},
    endpoint::v3::{ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints},
};
use ikada_instance_health::ignores_suspicions;
use ikada_message::message;
use ikada_model::{
    Kind, MeshService, Resource,
    dataplane::{InboundAvailability, Tags, addresses::is_address_label},
    kinds::zone_ingress::AvailableService,
    labels::{self, TAG_SERVICE},
    mesh_service::{InstanceCounts, Port},
};
use ikada_policy::{budget, select::tags_match};
use ikada_topology::{DialAddress, ServiceInstance, is_from_global};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Port of inbounds that only stand for a workload without ports.
pub(crate) const PLACEHOLDER_PORT: u32 = 49151;

/// Another zone says how many instances it has. Envoy refuses weights whose sum has more than 32
/// bits.
pub(super) const MAX_WEIGHT: u32 = 65_535;

/// (zone, priority) → endpoints.
pub(crate) type Localities = BTreeMap<(String, u32), Vec<MultiAddressEndpoint>>;

impl Destination {
    /// Its endpoints in all zones, under the name of its cluster. Those whose address cannot be
    /// resolved are left out. Envoy gets the result after [`zone_shares::take_counts`].
    pub(crate) fn endpoints(&self, mesh_view: &MeshView<'_>) -> ClusterLoadAssignment {
        if let Some(excerpt) = mesh_view.excerpt {
            return excerpt
                .endpoints
                .get(&self.cluster)
                .cloned()
                .unwrap_or_default();
        }
        let mut out = Localities::new();
        let mut counts = CountsByZone::new();
        let mut local = InstanceCounts::default();
        match &self.target {
            Target::Resource { resource, .. } if !is_called_here(mesh_view, resource) => {
                let ingresses = mesh_view
                    .topology()
                    .zone_ingresses(resource.zone())
                    .into_iter()
                    .filter(|_| mesh_view.mtls().is_some());
                ingresses.for_each(|dialled| {
                    add_dialled(&mut out, mesh_view, dialled, &resource.labels, 1)
                });
            }
            Target::Resource { resource, .. } if resource.kind() == Kind::MeshExternalService => {
                match self.mesh_egresses(mesh_view) {
                    Some(own) => own.listeners.iter().for_each(|(ip, port)| {
                        add_dialled(
                            &mut out,
                            mesh_view,
                            DialAddress::at(ip, *port),
                            &resource.labels,
                            1,
                        )
                    }),
                    None => add_egresses(&mut out, mesh_view, &resource.labels),
                }
            }
            Target::Resource { resource, port } => {
                let share = if weighs_zones(mesh_view, resource) {
                    INSTANCE_WEIGHT
                } else {
                    1
                };
                local = add_local_members(&mut out, mesh_view, resource, port, share);
                counts = add_remote_members(&mut out, mesh_view, resource, port);
            }
            Target::Legacy { tags } => match self.named_mesh() {
                Some(mesh) => add_of_named_mesh(&mut out, mesh_view, mesh, self.label(), tags),
                None => local = add_legacy(&mut out, mesh_view, self.label(), tags),
            },
        }

        counts.insert(mesh_view.world.settings().zone.clone(), local);
        let mut all = assignment(&self.cluster, out);
        zone_shares::attach_counts(&mut all, &counts);
        all
    }

    /// Whether it is a MeshMultiZoneService that selects no MeshService of this zone.
    pub(crate) fn is_only_in_other_zones(&self, mesh_view: &MeshView<'_>) -> bool {
        let Target::Resource { resource, .. } = &self.target else {
            return false;
        };
        resource.kind() == Kind::MeshMultiZoneService
            && members(mesh_view, resource)
                .iter()
                .all(|(member, _)| is_from_global(member))
    }

    /// Its instances in this zone, as an ingress has them. For a MeshExternalService these are the
    /// ZoneEgresses.
    pub(crate) fn local_endpoints(&self, mesh_view: &MeshView<'_>) -> ClusterLoadAssignment {
        let mut out = Localities::new();
        match &self.target {
            Target::Resource { resource, .. } if resource.kind() == Kind::MeshExternalService => {
                add_egresses(&mut out, mesh_view, &resource.labels)
            }
            Target::Resource { resource, port } => {
                add_local_members(&mut out, mesh_view, resource, port, 1);
            }
            Target::Legacy { tags } => {
                add_inbounds(&mut out, mesh_view, tags, 1);
            }
        }
        assignment(&self.cluster, out)
    }
}

fn weighs_zones(mesh_view: &MeshView<'_>, resource: &Resource) -> bool {
    resource.kind() == Kind::MeshMultiZoneService && mesh_view.behaviour().is_ikada()
}

/// A port of a MeshMultiZoneService leads to the port with the same number.
fn add_local_members(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    resource: &Arc<Resource>,
    port: &Port,
    share: u32,
) -> InstanceCounts {
    let mut counts = InstanceCounts::default();
    for (service, spec) in members(mesh_view, resource)
        .into_iter()
        .filter(|(r, _)| !is_from_global(r))
    {
        let port = if resource.kind() == Kind::MeshService {
            Some(port)
        } else {
            spec.ports.iter().find(|p| p.port == port.port)
        };
        if let Some(port) = port {
            counts += add_instances(out, mesh_view, service, spec, port, share);
        }
    }
    counts
}

/// What the members of a destination have in another zone.
#[derive(Default)]
struct RemoteZone {
    is_available: bool,
    /// They are zero if the global has not sent them.
    counts: InstanceCounts,
}

/// The ingresses of other zones come after the own instances. For a MeshMultiZoneService, a zone
/// with only unready instances is a last resort. Its ingress knows which of them may get calls.
fn add_remote_members(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    resource: &Arc<Resource>,
    port: &Port,
) -> CountsByZone {
    let is_one_service = resource.kind() == Kind::MeshService;
    let mut zones: BTreeMap<&str, RemoteZone> = BTreeMap::new();
    for (member, spec) in members(mesh_view, resource) {
        if is_from_global(member) && spec.ports.iter().any(|p| p.port == port.port) {
            let zone = zones.entry(member.zone()).or_default();
            zone.is_available |= is_one_service || spec.state == "Available";
            zone.counts += InstanceCounts::of_synced(member).unwrap_or_default();
        }
    }
    zones.retain(|_, zone| zone.is_available || zone.counts.total > 0);

    let mut ingresses_by_zone = mesh_view.topology().ingresses(zones.keys().copied());
    let mut counts = CountsByZone::new();
    for (name, zone) in zones {
        let tags = Tags::from([(labels::ZONE.to_owned(), name.to_owned())]);
        let ingresses = ingresses_by_zone.remove(name).unwrap_or_default();
        let share = match zone.counts.ready {
            _ if !weighs_zones(mesh_view, resource) => 1,
            0 => INSTANCE_WEIGHT,
            ready => zone_shares::zone_proxy_weight(ready, ingresses.len()),
        };
        for dialled in ingresses {
            let mut endpoint = MultiAddressEndpoint::of(dialled, &tags, share);
            if !zone.is_available {
                last_resorts::mark(&mut endpoint.first);
            }
            out.entry((name.to_owned(), 1)).or_default().push(endpoint);
        }
        counts.insert(name.to_owned(), zone.counts);
    }
    counts
}

/// The ready instances and last resorts of one port of a local MeshService.
fn add_instances(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    service: &Resource,
    spec: &MeshService,
    port: &Port,
    share: u32,
) -> InstanceCounts {
    let is_of_one_pod = spec.selector.dataplane_ref.is_some();
    let instances: Vec<_> = charged_instances(mesh_view, service)
        .into_iter()
        .filter(|it| it.serves(port))
        .map(|at| LocalInstance {
            at,
            availability: kubernetes::availability(service, is_of_one_pod, at.proxy, at.inbound),
        })
        .collect();
    add_local_instances(out, mesh_view, &instances, share)
}

/// One inbound of a service in this zone, with the calls that it gets.
struct LocalInstance<'a> {
    at: ServiceInstance<'a>,
    availability: InboundAvailability,
}

impl LocalInstance<'_> {
    fn is_suspected(&self) -> bool {
        self.availability == InboundAvailability::LastResort
            && self.at.proxy.label(labels::SUSPECTED).is_some()
    }
}

/// Adds those that get calls, out of all instances that a service has in this zone.
fn add_local_instances(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    instances: &[LocalInstance<'_>],
    share: u32,
) -> InstanceCounts {
    let mut counts = InstanceCounts::default();
    for instance in instances {
        counts += count(mesh_view, instance.availability);
    }
    let suspected = instances.iter().filter(|it| it.is_suspected()).count();
    let trusts_all = ignores_suspicions(counts.ready as usize, suspected);

    for instance in instances {
        let is_last_resort = match instance.availability {
            InboundAvailability::Ready => false,
            InboundAvailability::LastResort => !(trusts_all && instance.is_suspected()),
            InboundAvailability::TakenOut | InboundAvailability::Ignored => continue,
        };
        push(out, mesh_view, instance, is_last_resort, share);
    }
    counts
}

/// What one inbound adds to the counts of its zone.
fn count(mesh_view: &MeshView<'_>, availability: InboundAvailability) -> InstanceCounts {
    let is_expected = match availability {
        InboundAvailability::Ready | InboundAvailability::LastResort => true,
        InboundAvailability::TakenOut => mesh_view.behaviour().is_ikada(),
        InboundAvailability::Ignored => false,
    };
    InstanceCounts {
        ready: u32::from(availability == InboundAvailability::Ready),
        total: u32::from(is_expected),
    }
}

/// The instances of a local MeshService. Each Dataplane that is read is charged to the budget.
fn charged_instances<'a>(mesh_view: &MeshView<'a>, service: &Resource) -> Vec<ServiceInstance<'a>> {
    let topology = mesh_view.topology();
    let mut found = Vec::new();
    for proxy in topology.candidates(service) {
        budget::steps(1 + ServiceInstance::all_of(proxy).count() / 4);
        found.extend(topology.instances_at(service, proxy));
    }
    found
}

/// Names in the certificates of a MeshService's instances.
pub(crate) fn identities(mesh_view: &MeshView<'_>, service: &Resource) -> BTreeSet<String> {
    let mut instances = charged_instances(mesh_view, service);
    instances.dedup_by_key(|it| Arc::as_ptr(it.proxy));

    instances
        .into_iter()
        .flat_map(|it| it.dataplane.identities(&it.proxy.labels))
        .inspect(|name| budget::bytes(64 + name.len()))
        .collect()
}

/// Everything of a legacy service that has these tags. Returns the counts of this zone.
fn add_legacy(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    service: &str,
    wanted: &Tags,
) -> InstanceCounts {
    let counts = if mesh_view.topology().is_external(service) {
        add_external_services(out, mesh_view, service, wanted);
        InstanceCounts::default()
    } else {
        add_inbounds(out, mesh_view, wanted, local_share(mesh_view))
    };
    add_offers(out, mesh_view, service, wanted);
    counts
}

/// The cross-mesh listeners of a mesh in all zones. In the client's own mesh, the service need not
/// be a gateway.
fn add_of_named_mesh(
    out: &mut Localities,
    client: &MeshView<'_>,
    mesh: &str,
    service: &str,
    wanted: &Tags,
) {
    let own_tags = cross_mesh::without_mesh(wanted);
    let is_own = mesh == client.mesh_name;
    if is_own {
        add_legacy(out, client, service, &own_tags);
    }
    cross_mesh::in_mesh(client, mesh, |other| {
        cross_mesh::add_listeners(out, other, &own_tags, local_share(other));
        if !is_own {
            // Only the offers of cross-mesh listeners have the tag of a mesh.
            add_offers(out, other, service, wanted);
        }
    });
}

/// The weight of a local instance. In Kuma every ingress weighs as much as all instances behind it,
/// so each local instance counts once per ingress.
fn local_share(mesh_view: &MeshView<'_>) -> u32 {
    let ingresses: BTreeSet<DialAddress<'_>> = mesh_view
        .mtls()
        .into_iter()
        .flat_map(|_| mesh_view.topology().remote_ingresses())
        .map(|(dialled, _)| dialled)
        .collect();
    if !ingresses.is_empty() && mesh_view.behaviour().is_ikada() {
        return INSTANCE_WEIGHT;
    }
    u32::try_from(ingresses.len()).unwrap_or(MAX_WEIGHT)
}

/// The ways to what other zones have of a legacy service with these tags.
fn add_offers(out: &mut Localities, mesh_view: &MeshView<'_>, service: &str, wanted: &Tags) {
    let mut offers = mesh_view.topology().offers(service);
    offers.retain(|(_, offer)| tags_match(wanted, &offer.tags));
    let weights = zone_shares::ingress_weights(mesh_view, &offers);
    let of_all_zones = weights.values().copied().fold(0, u32::saturating_add);

    for (dialled, offer) in offers {
        if mesh_view.topology().routes_by_egress() {
            let egresses = mesh_view.topology().serving_egresses();
            let share =
                zone_shares::zone_proxy_weight(of_all_zones / INSTANCE_WEIGHT, egresses.len());
            for egress in egresses {
                add_offer(out, mesh_view, (egress, offer), &offer.tags, share);
            }
        } else {
            let share = weights.get(&dialled).copied().unwrap_or(offer.instances);
            add_offer(out, mesh_view, (dialled, offer), &offer.tags, share);
        }
    }
}

/// A zone proxy that leads to what another zone offers.
pub(crate) fn add_offer(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    (dialled, offer): (DialAddress<'_>, &AvailableService),
    tags: &Tags,
    share: u32,
) {
    let mut endpoint = MultiAddressEndpoint::of(dialled, tags, share);
    if offer.is_last_resort {
        last_resorts::mark(&mut endpoint.first);
    }
    let zone = tags.get(labels::ZONE).map_or("", String::as_str);
    out.entry(place(mesh_view, zone))
        .or_default()
        .push(endpoint);
}

/// The egresses, for the ExternalServices with these tags that they call.
pub(crate) fn add_external_services(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    service: &str,
    wanted: &Tags,
) {
    for (_, spec) in mesh_view
        .topology()
        .external_services(&mesh_view.world.settings().zone, service)
        .into_iter()
        .filter(|(_, spec)| tags_match(wanted, &spec.tags))
    {
        add_egresses(out, mesh_view, &spec.tags);
    }
}

fn add_egresses(out: &mut Localities, mesh_view: &MeshView<'_>, tags: &Tags) {
    mesh_view
        .topology()
        .serving_egresses()
        .into_iter()
        .for_each(|dialled| add_dialled(out, mesh_view, dialled, tags, 1));
}

/// A zone proxy, with the tags of what is behind it.
pub(crate) fn add_dialled(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    dialled: DialAddress<'_>,
    tags: &Tags,
    share: u32,
) {
    let zone = tags.get(labels::ZONE).map_or("", String::as_str);
    out.entry(place(mesh_view, zone))
        .or_default()
        .push(MultiAddressEndpoint::of(dialled, tags, share));
}

/// The local ready inbounds and last resorts that have all these tags.
pub(crate) fn add_inbounds(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    tags: &Tags,
    share: u32,
) -> InstanceCounts {
    let Some(service) = tags.get(TAG_SERVICE) else {
        return InstanceCounts::default();
    };

    let instances: Vec<_> = mesh_view
        .topology()
        .tagged_instances(service)
        .filter(|it| tags_match(tags, &it.inbound.tags))
        .map(|at| LocalInstance {
            at,
            availability: at.inbound.availability(&at.proxy.labels),
        })
        .collect();
    add_local_instances(out, mesh_view, &instances, share)
}

fn push(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    instance: &LocalInstance<'_>,
    is_last_resort: bool,
    share: u32,
) {
    let ServiceInstance { proxy, inbound, .. } = instance.at;
    if inbound.port == PLACEHOLDER_PORT {
        return;
    }
    let Some(address) = mesh_view.world.resolve(instance.at.dialled().host) else {
        return;
    };
    let zone = inbound
        .tags
        .get(labels::ZONE)
        .map_or_else(|| proxy.zone(), String::as_str);

    let mut endpoint = lb_endpoint((address, inbound.port), &inbound.tags, &proxy.labels, share);
    if is_last_resort {
        last_resorts::mark(&mut endpoint);
    }
    out.entry(place(mesh_view, zone))
        .or_default()
        .push(endpoint.into());
}

/// The locality and priority of the endpoints in a zone.
pub(crate) fn place(mesh_view: &MeshView<'_>, zone: &str) -> (String, u32) {
    let far = mesh_view.mesh.routing.locality_aware_load_balancing
        && !zone.is_empty()
        && zone != mesh_view.world.settings().zone;
    (zone.to_owned(), u32::from(far))
}

/// An endpoint with its weight, and with tags and labels as metadata.
pub(crate) fn lb_endpoint(
    (address, port): (&str, u32),
    tags: &Tags,
    labels: &Tags,
    share: u32,
) -> LbEndpoint {
    budget::bytes(size_of::<LbEndpoint>() + 1024 + address.len());
    let mut tags = Tags::clone(tags);
    tags.remove(TAG_SERVICE);
    let mut metadata = Metadata::default();
    if !tags.is_empty() {
        let fields = string_struct(&tags);
        metadata
            .filter_metadata
            .insert("envoy.lb".to_owned(), fields.clone());
        metadata
            .filter_metadata
            .insert("envoy.transport_socket_match".to_owned(), fields);
    }
    // A floating address or a stage must not change the endpoints of every client.
    let mut sent = string_struct(labels);
    for (name, value) in labels {
        if is_address_label(name, value) || name == labels::JOIN_STAGE {
            sent.fields.remove(name);
        }
    }
    if !sent.fields.is_empty() {
        metadata
            .filter_metadata
            .insert("io.kuma.labels".to_owned(), sent);
    }

    message!(LbEndpoint {
        metadata: (!metadata.filter_metadata.is_empty()).then_some(metadata),
        load_balancing_weight: weight(share.clamp(1, MAX_WEIGHT)),
        ..endpoint_at(socket(address, port))
    })
}

/// The endpoints resource of a cluster.
pub(crate) fn assignment(cluster: &str, localities: Localities) -> ClusterLoadAssignment {
    let locality = |zone: String| (!zone.is_empty()).then(|| message!(Locality { zone }));
    let factor = multi_address::weight_factor(localities.values().flatten());

    let mut assignment = message!(ClusterLoadAssignment {
        cluster_name: cluster.to_owned(),
        endpoints: localities
            .into_iter()
            .map(
                |((zone, priority), endpoints)| message!(LocalityLbEndpoints {
                    locality: locality(zone),
                    lb_endpoints: multi_address::expand(endpoints, factor),
                    priority,
                })
            )
            .collect(),
    });
    last_resorts::move_to_lowest_priority(&mut assignment);
    assignment
}
