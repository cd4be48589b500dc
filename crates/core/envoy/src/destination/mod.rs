//! Where outbounds lead: real resources and legacy services, their protocol, cluster name, SNI and
//! identities.

pub(crate) mod assignments;
pub(crate) mod cross_mesh;
pub(crate) mod endpoints;
pub(crate) mod external;
pub(crate) mod failover;
pub(crate) mod kubernetes;
pub(crate) mod last_resorts;
mod mesh_egresses;
mod multi_address;
pub(crate) mod renewal;
pub(crate) mod resource;
pub(crate) mod security;
pub(crate) mod spread;
pub(crate) mod traits;
pub(crate) mod virtual_services;
pub(crate) mod zone_shares;

use crate::{
    context::GenerateError,
    memo::{ByPtr, Remembered, inputs::Trace, weight},
    view::{MeshView, Refusal},
    wire::resources::Protocol,
};
use ikada_model::{
    BackendRef, Kind, Kri, Resource,
    dataplane::{OutboundBackendRef, Tags},
    kinds::{external_service::ExternalService, mesh_multi_zone_service::MeshMultiZoneService},
    labels::{TAG_PROTOCOL, TAG_SERVICE},
    mesh_service::Port,
};
use ikada_policy::{
    Backend,
    backend::{CallSite, nearest_with_labels},
    cluster_of_tags, resolve_port,
};
use ikada_topology::is_from_global;
use std::sync::Arc;

/// What an outbound or backend reference leads to.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// One port of a MeshService, MeshMultiZoneService or MeshExternalService.
    Resource {
        /// The resource.
        resource: Arc<Resource>,
        /// The port.
        port: Port,
    },
    /// Inbounds by their tags.
    Legacy {
        /// `kuma.io/service` and what narrows it down.
        tags: Arc<Tags>,
    },
}

/// A destination as one proxy sees it.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    /// What it is.
    pub(crate) target: Target,
    /// Cluster name without unified naming; also virtual host and stat prefix.
    pub(crate) cluster: String,
    /// KRI as the outbound is known by (section as it was referred to); `None` for legacy ones.
    pub(crate) kri: Option<Kri>,
    /// KRI with the port's own section, by which rules are found; `None` for legacy ones.
    pub(crate) section_kri: Option<Kri>,
    /// Protocol.
    pub(crate) protocol: Protocol,
}

/// Everything that a destination is made from: equal keys, equal destinations.
#[derive(PartialEq, Eq, Hash)]
pub(crate) enum DestinationKey {
    /// A port, and how it was referred to.
    Resource {
        resource: ByPtr<Resource>,
        port: Port,
        section: String,
        unified: bool,
    },
    /// Tags.
    Legacy {
        mesh: String,
        tags: Arc<Tags>,
        protocol: Protocol,
    },
}

impl Remembered for DestinationKey {
    type Value = Arc<Destination>;
    const NAME: &'static str = "destinations";
    fn weight(&self, destination: &Arc<Destination>) -> usize {
        destination.weight()
    }
}

/// A reference of an outbound, and as what it is seen.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct OutboundKey {
    mesh: String,
    kind: Kind,
    name: String,
    labels: Tags,
    port: u32,
    unified: bool,
}

impl Remembered for OutboundKey {
    type Value = Option<Arc<Destination>>;
    const NAME: &'static str = "backend_refs";
    /// The cache of destinations owns the value.
    fn weight(&self, _: &Self::Value) -> usize {
        0
    }
}

impl Destination {
    /// The bytes that it takes in a cache.
    pub(crate) fn weight(&self) -> usize {
        let target = match &self.target {
            Target::Resource { port, .. } => weight::of_hashed(port),
            Target::Legacy { tags } => weight::TREE_NODE + weight::of_hashed(tags),
        };
        let names = weight::of_hashed(&(&self.cluster, &self.kri, &self.section_kri));
        size_of::<Destination>() + target + names
    }

    /// One port of a resource. `section` is how the port was referred to.
    fn interned(
        mesh_view: &MeshView<'_>,
        resource: &Arc<Resource>,
        port: &Port,
        section: String,
    ) -> Arc<Destination> {
        let key = DestinationKey::Resource {
            resource: ByPtr(resource.clone()),
            port: port.clone(),
            section: section.clone(),
            unified: mesh_view.naming.unified,
        };
        mesh_view.memo.intern(key, || {
            Arc::new(Destination::new(mesh_view, resource, port, section))
        })
    }

    fn new(
        mesh_view: &MeshView<'_>,
        resource: &Arc<Resource>,
        port: &Port,
        section: String,
    ) -> Destination {
        let kri = Kri::of(resource);
        let kri_of_outbound = kri.clone().with_section(section);
        Destination {
            cluster: if mesh_view.naming.unified {
                kri.clone().with_section(port.section()).to_string()
            } else {
                legacy_name(resource, port)
            },
            kri: Some(kri_of_outbound),
            section_kri: Some(kri.with_section(port.section())),
            protocol: Protocol::parse(port.protocol()),
            target: Target::Resource {
                resource: resource.clone(),
                port: port.clone(),
            },
        }
    }

    /// Inbounds by tags.
    pub(crate) fn legacy(mesh_view: &MeshView<'_>, tags: Arc<Tags>) -> Arc<Destination> {
        let (destination, trace) = Destination::legacy_traced(mesh_view, tags);
        trace.into_iter().for_each(|t| mesh_view.world.note_all(t));
        destination
    }

    /// The same with what its protocol was found by, which is left to the caller to note.
    pub(crate) fn legacy_traced(
        mesh_view: &MeshView<'_>,
        tags: Arc<Tags>,
    ) -> (Arc<Destination>, Option<Arc<Trace>>) {
        let (protocol, trace) = legacy_protocol(mesh_view, &tags);
        (Destination::speaking(mesh_view, &tags, protocol), trace)
    }

    /// A service by its tags, whose protocol is known.
    pub(crate) fn speaking(
        mesh_view: &MeshView<'_>,
        tags: &Arc<Tags>,
        protocol: Protocol,
    ) -> Arc<Destination> {
        let key = DestinationKey::Legacy {
            mesh: mesh_view.mesh_name.to_owned(),
            tags: tags.clone(),
            protocol,
        };
        let cluster = || {
            cluster_of_tags(tags)
                + &cross_mesh::mesh_of(tags)
                    .map(|mesh| format!("_{mesh}"))
                    .unwrap_or_default()
        };
        mesh_view.memo.intern(key, || {
            Arc::new(Destination {
                cluster: cluster(),
                kri: None,
                section_kri: None,
                protocol,
                target: Target::Legacy { tags: tags.clone() },
            })
        })
    }

    /// The destination with these tags, where a route sends the traffic for this one. A subset of
    /// the same service has the same protocol, so it reads no Dataplanes, and a change of instances
    /// replaces only its endpoints.
    pub(crate) fn beside(
        self: &Arc<Self>,
        mesh_view: &MeshView<'_>,
        tags: Tags,
    ) -> Arc<Destination> {
        let tags = Arc::new(tags);
        let service = tags.get(TAG_SERVICE).map_or("", String::as_str);
        match &self.target {
            Target::Legacy { tags: own } if *own == tags => self.clone(),
            Target::Legacy { .. }
                if service == self.label() && cross_mesh::mesh_of(&tags).is_none() =>
            {
                let key = DestinationKey::Legacy {
                    mesh: mesh_view.mesh_name.to_owned(),
                    tags: tags.clone(),
                    protocol: self.protocol,
                };
                mesh_view.memo.intern(key, || {
                    Arc::new(Destination {
                        cluster: cluster_of_tags(&tags),
                        target: Target::Legacy { tags: tags.clone() },
                        ..Destination::clone(self)
                    })
                })
            }
            _ => {
                mesh_view.world.reader.service(service);
                Destination::legacy(mesh_view, tags.clone())
            }
        }
    }

    /// The protocol that inbounds with the tags of this legacy destination have in common, and by
    /// what it was found.
    pub(crate) fn legacy_protocol(
        &self,
        mesh_view: &MeshView<'_>,
    ) -> Option<(Protocol, Arc<Trace>)> {
        let Target::Legacy { tags } = &self.target else {
            return None;
        };
        let (protocol, trace) = legacy_protocol(mesh_view, tags);
        Some((protocol, trace?))
    }

    /// One port of a real resource, as an outbound with a virtual address leads to it.
    pub(crate) fn of_port(
        mesh_view: &MeshView<'_>,
        resource: &Arc<Resource>,
        port: &Port,
    ) -> Arc<Destination> {
        Destination::interned(mesh_view, resource, port, port.section())
    }

    /// What `networking.outbound[].backendRef` leads to. `None` when nothing matches: such an
    /// outbound is skipped, as its destination may come later.
    pub(crate) fn of_outbound(
        mesh_view: &MeshView<'_>,
        r: &OutboundBackendRef,
    ) -> Result<Option<Arc<Destination>>, Refusal> {
        let Some(kind) = service_kind(&r.kind) else {
            return Err(Refusal::Invalid(format!(
                "outbound refers to unknown kind {:?}",
                r.kind
            )));
        };
        let key = OutboundKey {
            mesh: mesh_view.mesh_name.to_owned(),
            kind,
            name: r.name.clone(),
            labels: r.labels.clone(),
            port: r.port,
            unified: mesh_view.naming.unified,
        };
        mesh_view.remembered(key, |mesh_view| Destination::referred(mesh_view, kind, r))
    }

    fn referred(
        mesh_view: &MeshView<'_>,
        kind: Kind,
        r: &OutboundBackendRef,
    ) -> Result<Option<Arc<Destination>>, Refusal> {
        mesh_view.world.reader.destination(kind, &r.name, &r.labels);
        let Some(resource) = find(mesh_view, kind, r) else {
            return Ok(None);
        };
        mesh_view.world.reader.found(resource);
        if let (0, Kind::MeshExternalService, Some([only])) =
            (r.port, kind, resource::ports(resource).as_deref())
        {
            return Ok(Some(Destination::interned(
                mesh_view,
                resource,
                only,
                String::new(),
            )));
        }
        Ok(
            Destination::with_section(mesh_view, resource, &r.port.to_string())?.filter(
                |d| match &d.target {
                    Target::Resource { port, .. } => port.port == r.port,
                    Target::Legacy { .. } => false,
                },
            ),
        )
    }

    /// What a backend reference in a conf of this policy leads to. `None` if the resource or its
    /// port does not exist, or cannot be read: one route must not stop all its clients.
    /// `called` is the destination that the route is for.
    pub(crate) fn of_backend_ref(
        mesh_view: &MeshView<'_>,
        origin: &Resource,
        r: &BackendRef,
        called: Option<&Destination>,
    ) -> Result<Option<Arc<Destination>>, Refusal> {
        let site = Some(CallSite {
            zone: &mesh_view.world.settings().zone,
            called: called.and_then(Destination::service_resource),
        });
        if r.target_ref.labels.is_empty() || mesh_view.behaviour().is_ikada() {
            return Destination::of_backend_ref_at(mesh_view, origin, r, site);
        }

        // An older mesh keeps the oldest service, unless no call can get there.
        match Destination::of_backend_ref_at(mesh_view, origin, r, None)? {
            Some(oldest) if oldest.is_in_unreachable_zone(mesh_view) => {
                Destination::of_backend_ref_at(mesh_view, origin, r, site)
            }
            oldest => Ok(oldest),
        }
    }

    fn service_resource(&self) -> Option<&Resource> {
        match &self.target {
            Target::Resource { resource, .. } => Some(resource),
            Target::Legacy { .. } => None,
        }
    }

    /// Whether it is a MeshService of another zone, and no ingress leads there.
    fn is_in_unreachable_zone(&self, mesh_view: &MeshView<'_>) -> bool {
        let is_remote = self
            .service_resource()
            .is_some_and(|it| it.kind() == Kind::MeshService && is_from_global(it));
        if !is_remote {
            return false;
        }
        let localities = self.endpoints(mesh_view).endpoints;
        localities.iter().all(|it| it.lb_endpoints.is_empty())
    }

    /// Tells the planner that a MeshMultiZoneService depends on its members and their policies. Its
    /// cluster does so too, but an inherited route may leave it without one.
    pub(crate) fn note_members(&self, mesh_view: &MeshView<'_>) {
        if let Some(service) = self.service_resource()
            && let Some(spec) = service.view::<MeshMultiZoneService>()
        {
            let labels = spec.selector.mesh_service.match_labels.clone();
            let read = crate::Read::Labelled(Kind::MeshService, labels);
            mesh_view.world.reader.read(read);
        }
    }

    fn of_backend_ref_at(
        mesh_view: &MeshView<'_>,
        origin: &Resource,
        r: &BackendRef,
        site: Option<CallSite<'_>>,
    ) -> Result<Option<Arc<Destination>>, Refusal> {
        Ok(match mesh_view.world.resolve_backend_ref(origin, r, site) {
            Some(Backend::Real(kri)) => match mesh_view
                .world
                .find_by_kri(&kri)
                .or_else(|| of_global(mesh_view, kri.kind, &kri.name))
                .filter(|resource| resource::ports(resource).is_some())
            {
                Some(resource) => Destination::with_section(mesh_view, resource, &kri.section)?,
                None => None,
            },
            Some(Backend::Legacy(tags)) => {
                let named = tags.get(TAG_SERVICE).is_some_and(|s| !s.is_empty());
                named.then(|| Destination::legacy(mesh_view, Arc::new(tags)))
            }
            None => None,
        })
    }

    /// What statistics and virtual hosts call it: its `kuma.io/service`, whatever other tags narrow
    /// it down, else its cluster.
    pub(crate) fn label(&self) -> &str {
        match &self.target {
            Target::Legacy { tags } => tags.get(TAG_SERVICE).map_or("", String::as_str),
            Target::Resource { .. } => &self.cluster,
        }
    }

    fn with_section(
        mesh_view: &MeshView<'_>,
        resource: &Arc<Resource>,
        section: &str,
    ) -> Result<Option<Arc<Destination>>, Refusal> {
        let Some(ports) = resource::ports(resource) else {
            let message = "its spec cannot be read".into();
            return Err(Refusal::Other(GenerateError::Invalid {
                resource: resource.key.to_string(),
                message,
            }));
        };
        // A reference need not name the only port that there can be.
        if let ([only], "", Kind::MeshExternalService) = (&*ports, section, resource.kind()) {
            return Ok(Some(Destination::of_port(mesh_view, resource, only)));
        }
        let port = resolve_port(resource, section).and_then(|(number, name)| {
            ports
                .iter()
                .find(|p| p.port == number && p.section() == name)
        });
        Ok(port.map(|p| Destination::interned(mesh_view, resource, p, section.to_owned())))
    }
}

/// The name of a port of a destination without unified naming.
pub(crate) fn legacy_name(resource: &Resource, port: &Port) -> String {
    let kri = Kri::of(resource);
    format!(
        "{}_{}_{}_{}_{}_{}",
        kri.mesh,
        kri.name,
        kri.namespace,
        kri.zone,
        resource.kind().descriptor().short,
        port.port
    )
}

/// A kind that can be a destination.
pub(crate) fn service_kind(name: &str) -> Option<Kind> {
    Kind::by_name(name).filter(|k| k.descriptor().is_destination())
}

/// By display name in the proxy's zone and mesh, or by labels. In a v3 mesh, a name also finds the
/// MeshService of another zone.
fn find<'a>(
    mesh_view: &MeshView<'a>,
    kind: Kind,
    reference: &OutboundBackendRef,
) -> Option<&'a Arc<Resource>> {
    let name = reference.name.as_str();
    let wanted = &reference.labels;
    if wanted.is_empty() {
        let own = mesh_view
            .world
            .find(kind, mesh_view.mesh_name, name)
            .filter(|r| r.display_name() == name);
        if own.is_none() && kind == Kind::MeshService && mesh_view.mesh.is_v3() {
            let by_name = Tags::from([(
                ikada_model::labels::DISPLAY_NAME.to_owned(),
                name.to_owned(),
            )]);
            let named = resource::with_labels(mesh_view, kind, &by_name);
            return ikada_policy::backend::of_any_zone(named.into_iter(), name);
        }
        return own.or_else(|| of_global(mesh_view, kind, name));
    }
    nearest_with_labels(
        mesh_view.world.list_in(kind, mesh_view.mesh_name),
        wanted,
        &reference.port.to_string(),
        CallSite::of_outbound(mesh_view.behaviour(), &mesh_view.world.settings().zone),
    )
}

/// What a name means where the zone has no resource with it, see
/// [`ikada_policy::backend::of_global`].
fn of_global<'a>(mesh_view: &MeshView<'a>, kind: Kind, name: &str) -> Option<&'a Arc<Resource>> {
    if kind == Kind::MeshService {
        return None;
    }
    let found =
        ikada_policy::backend::of_global(mesh_view.world.list_in(kind, mesh_view.mesh_name), name);
    found.inspect(|resource| mesh_view.world.reader.found(resource))
}

/// A legacy service, whose protocol is remembered.
#[derive(PartialEq, Eq, Hash)]
struct ServiceKey {
    mesh: String,
    service: String,
}

impl Remembered for ServiceKey {
    type Value = Protocol;
    const NAME: &'static str = "protocols";
    fn weight(&self, _: &Protocol) -> usize {
        0
    }
}

/// The protocol that all inbounds of a service can be spoken to in.
fn legacy_protocol(mesh_view: &MeshView<'_>, tags: &Tags) -> (Protocol, Option<Arc<Trace>>) {
    let Some(service) = tags.get(TAG_SERVICE) else {
        return (Protocol::Unknown, None);
    };
    let key = ServiceKey {
        mesh: mesh_view.mesh_name.to_owned(),
        service: service.clone(),
    };
    let found = mesh_view.traced(key, |mesh_view| Ok(common_protocol(mesh_view, service)));
    found.map_or((Protocol::Unknown, None), |(protocol, trace)| {
        (protocol, Some(trace))
    })
}

fn common_protocol(mesh_view: &MeshView<'_>, service: &str) -> Protocol {
    if let Some(excerpt) = mesh_view.excerpt {
        return excerpt
            .protocols
            .get(service)
            .copied()
            .unwrap_or(Protocol::Unknown);
    }
    let direct = external::direct_services(mesh_view, service);
    if !direct.is_empty() {
        return Protocol::common(
            direct
                .iter()
                .filter_map(|r| r.view::<ExternalService>())
                .map(|spec| spec.tags.get(TAG_PROTOCOL)),
        );
    }

    let topology = mesh_view.topology();
    let remote = topology
        .offers(service)
        .into_iter()
        .map(|(_, offer)| offer.tags.get(TAG_PROTOCOL));
    if topology.is_external(service) {
        return Protocol::common(
            topology
                .external_services(&mesh_view.world.settings().zone, service)
                .into_iter()
                .map(|(_, spec)| spec.tags.get(TAG_PROTOCOL))
                .chain(remote),
        );
    }

    let local = topology
        .tagged_instances(service)
        .filter(|it| it.inbound.is_endpoint(&it.proxy.labels))
        .map(|it| it.inbound.tags.get(TAG_PROTOCOL));
    Protocol::common(local.chain(remote))
}
