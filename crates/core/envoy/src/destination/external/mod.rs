//! Clusters of servers outside of the mesh. An egress calls them, and in a mesh without one each
//! proxy calls the ExternalServices itself.

pub(crate) mod closed;
pub(crate) mod credentials;
pub(crate) mod tls;

use crate::{
    DIRECT_BACKEND_METADATA,
    destination::{
        Destination, Target,
        endpoints::{lb_endpoint, place},
        failover,
        resource::is_called_here,
    },
    memo::{Remembered, inputs::Input, weight},
    view::{MeshView, ProxyView},
    wire::{
        proto::string_struct,
        resources::{ClusterItem, MAX_PRIORITY, Protocol, ProxyPart},
    },
};
use credentials::Credentials;
use envoy_types::pb::envoy::config::{
    cluster::v3::cluster::{DiscoveryType, DnsLookupFamily, TransportSocketMatch},
    core::v3::Locality,
    endpoint::v3::{ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints},
};
use ikada_message::message;
use ikada_model::{
    Kind, Resource, Tags,
    kinds::{
        external_service::ExternalService,
        mesh_external_service::{MeshExternalService, Tls},
    },
    labels::{self, TAG_SERVICE},
};
use ikada_policy::{budget, select::tags_match};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

/// Tag by which an endpoint finds its TLS settings.
const TLS_TAG: &str = "kuma.io/external-service-name";

/// What the cluster depends on of the proxy that calls the servers.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Caller {
    has_ipv6_address: bool,
    /// The file with the CAs of its machine; empty if it names none.
    system_ca: String,
    /// It has reported that its machine has no such file.
    #[serde(default)]
    lacks_system_ca: bool,
    /// The configuration is for people.
    redacted: bool,
}

impl Caller {
    pub(crate) fn of(proxy: &ProxyView<'_>) -> Caller {
        let has_ipv6_address = proxy.dataplane.networking.address.contains(':');
        let context = proxy.context;
        Caller {
            has_ipv6_address,
            system_ca: context.metadata.system_ca.clone(),
            lacks_system_ca: context.metadata.lacks_system_ca,
            redacted: context.secrets.redacted,
        }
    }
}

/// One server outside of the mesh.
pub(crate) struct Server<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u32,
    pub(crate) tags: Tags,
    /// Zone, sub-zone and priority.
    pub(crate) place: (String, String, u32),
    /// With a name that servers with other settings do not have.
    pub(crate) tls: Option<(&'a str, Tls)>,
}

impl<'a> Server<'a> {
    /// The servers of a MeshExternalService.
    pub(crate) fn of_service(resource: &'a Resource) -> impl Iterator<Item = Server<'a>> {
        let spec = resource
            .view::<MeshExternalService>()
            .filter(|spec| spec.extension.is_none());
        let tls = spec
            .and_then(|spec| spec.tls.as_ref())
            .filter(|tls| tls.enabled);
        spec.into_iter()
            .flat_map(|spec| spec.endpoints.iter().flatten())
            .map(move |endpoint| {
                let priority = endpoint.priority.unwrap_or(0).min(MAX_PRIORITY);
                Server {
                    host: &endpoint.address,
                    port: endpoint.port,
                    tags: resource.labels.clone(),
                    place: (
                        resource.zone().to_owned(),
                        format!("priority-{priority}"),
                        priority,
                    ),
                    tls: tls.map(|tls| (endpoint.address.as_str(), tls.clone())),
                }
            })
    }

    /// The server of an ExternalService, at priority 0.
    pub(crate) fn of_legacy(resource: &'a Resource) -> Option<Server<'a>> {
        let spec = resource.view::<ExternalService>()?;
        let (host, port) = spec.host_and_port()?;
        let settings = &spec.networking.tls;
        let place = (
            spec.tags.get(labels::ZONE).cloned().unwrap_or_default(),
            String::new(),
            0,
        );
        Some(Server {
            host,
            port,
            tags: spec.tags.clone(),
            place,
            tls: settings
                .enabled
                .then(|| (resource.name(), tls::of_legacy(resource, settings))),
        })
    }
}

/// The ExternalServices of one service that can be called.
#[derive(PartialEq, Eq, Hash)]
struct UsableKey {
    mesh: String,
    service: String,
}

impl Remembered for UsableKey {
    type Value = Arc<[Arc<Resource>]>;
    const NAME: &'static str = "external_services";
    fn weight(&self, services: &Arc<[Arc<Resource>]>) -> usize {
        weight::of_slice(services)
    }
}

/// The ExternalServices with this `kuma.io/service` that proxies call themselves, in whatever zone
/// they are. One whose certificates cannot be loaded is left out.
pub(crate) fn direct_services<'a>(
    mesh_view: &MeshView<'a>,
    service: &str,
) -> Vec<&'a Arc<Resource>> {
    if mesh_view.topology().routes_by_egress() {
        return Vec::new();
    }
    let world = mesh_view.world.unrecorded();
    let mesh = mesh_view.mesh_name;
    let offered = || Input::Offered(mesh.into(), service.into());
    if world.list_in(Kind::ExternalService, mesh).next().is_none() {
        mesh_view.world.note(offered());
        return Vec::new();
    }
    let usable = mesh_view.remembered(
        UsableKey {
            mesh: mesh.to_owned(),
            service: service.to_owned(),
        },
        |mesh_view| {
            mesh_view.world.note(offered());
            let all = world
                .list_in(Kind::ExternalService, mesh)
                .inspect(|_| budget::steps(1));
            let named = all.filter(|r| {
                r.view::<ExternalService>()
                    .is_some_and(|spec| spec.service() == service)
            });
            let can_be_called = |server: Server<'_>| {
                server
                    .tls
                    .is_none_or(|(_, settings)| Credentials::of(mesh_view, &settings).is_some())
            };
            Ok(named
                .filter(|r| Server::of_legacy(r).is_some_and(can_be_called))
                .cloned()
                .collect())
        },
    );
    usable
        .unwrap_or_default()
        .iter()
        .filter_map(|resource| world.get(&resource.key))
        .collect()
}

impl Destination {
    /// The MeshExternalService, if it sets `direct`. A service that is bound to another zone is
    /// still called through that zone's egress.
    pub(crate) fn direct_service(
        &self,
        mesh_view: &MeshView<'_>,
    ) -> Option<(&Resource, &MeshExternalService)> {
        let Target::Resource { resource, .. } = &self.target else {
            return None;
        };
        let spec = resource
            .view::<MeshExternalService>()
            .filter(|spec| spec.direct == Some(true) && is_called_here(mesh_view, resource))?;
        Some((resource, spec))
    }

    /// The cluster of [`Destination::direct_service`].
    pub(crate) fn direct_service_cluster(
        &self,
        mesh_view: &MeshView<'_>,
        caller: &Caller,
    ) -> Option<ClusterItem> {
        let (resource, spec) = self.direct_service(mesh_view)?;
        // No egress enforces this setting, so clients get neither the endpoints nor the keys.
        let is_forbidden = mesh_view
            .mesh
            .routing
            .default_forbid_mesh_external_service_access;
        let servers = Server::of_service(resource).filter(|_| !is_forbidden);
        let mut item = cluster(
            mesh_view,
            (caller, tls::Style::Egress),
            &self.cluster,
            servers,
            &Tags::new(),
        );
        item.speak_as(self.protocol);
        if spec
            .endpoints
            .iter()
            .flatten()
            .any(|endpoint| endpoint.priority.is_some_and(|priority| priority > 0))
        {
            failover::watch(&mut item);
        }
        Some(item)
    }

    /// Those of [`direct_services`] that have its tags. It is empty for any other destination.
    pub(crate) fn direct_servers<'a>(&self, mesh_view: &MeshView<'a>) -> Vec<&'a Arc<Resource>> {
        let Target::Legacy { tags } = &self.target else {
            return Vec::new();
        };
        let mut all = direct_services(mesh_view, self.label());
        all.retain(|server| {
            server
                .view::<ExternalService>()
                .is_some_and(|spec| tags_match(tags, &spec.tags))
        });
        all
    }
}

/// The cluster by which a sidecar or gateway calls ExternalServices.
pub(crate) fn direct_cluster(
    mesh_view: &MeshView<'_>,
    caller: &Caller,
    name: &str,
    protocol: Protocol,
    services: &[&Arc<Resource>],
) -> ClusterItem {
    let servers = services
        .iter()
        .filter_map(|resource| Server::of_legacy(resource))
        .map(|mut server| {
            server.place.2 = place(mesh_view, &server.place.0).1;
            server
        });
    let mut item = cluster(
        mesh_view,
        (caller, tls::Style::Direct),
        name,
        servers,
        &Tags::new(),
    );
    item.speak_as(protocol);
    item
}

/// The cluster by which an egress calls servers. `more` has tags that every endpoint gets.
pub(crate) fn egress_cluster<'a>(
    proxy: &ProxyView<'_>,
    name: &str,
    servers: impl Iterator<Item = Server<'a>>,
    more: &Tags,
) -> ClusterItem {
    cluster(
        proxy,
        (&Caller::of(proxy), tls::Style::Egress),
        name,
        servers,
        more,
    )
}

// Proxies of all supported versions read the family from the cluster itself.
#[allow(deprecated)]
fn cluster<'a>(
    mesh_view: &MeshView<'_>,
    (caller, style): (&Caller, tls::Style),
    name: &str,
    servers: impl Iterator<Item = Server<'a>>,
    more: &Tags,
) -> ClusterItem {
    let mut places: BTreeMap<_, Vec<LbEndpoint>> = BTreeMap::new();
    let mut sockets = BTreeMap::new();
    let mut by_name = false;
    let mut flaw = None;
    // The servers of a MeshExternalService have the same, and the check of an RSA key takes a
    // while.
    let mut loaded: Option<(Tls, Option<Credentials>)> = None;
    for Server {
        host,
        port,
        mut tags,
        place,
        tls,
    } in servers
    {
        tags.remove(TAG_SERVICE);
        tags.extend(more.clone());
        if let Some((id, settings)) = tls {
            if loaded.as_ref().is_none_or(|(last, _)| *last != settings) {
                loaded = Some((settings.clone(), Credentials::of(mesh_view, &settings)));
            }
            // Without its certificates it is not called at all.
            let Some((_, Some(credentials))) = &loaded else {
                continue;
            };
            let socket = match tls::upstream(caller, style, host, &settings, credentials) {
                Ok(socket) => socket,
                Err(error) => {
                    flaw = Some(error);
                    continue;
                }
            };
            tags.insert(TLS_TAG.to_owned(), id.to_owned());
            sockets.insert(
                id,
                message!(TransportSocketMatch {
                    name: host.to_owned(),
                    r#match: Some(string_struct(&tags)),
                    transport_socket: Some(socket),
                }),
            );
        }
        by_name |= host.parse::<IpAddr>().is_err();
        places
            .entry(place)
            .or_default()
            .push(lb_endpoint((host, port), &tags, &Tags::new(), 1));
    }
    let flaw = flaw.filter(|_| places.is_empty());
    let endpoints = places
        .into_iter()
        .map(|((zone, sub_zone, priority), lb_endpoints)| {
            let locality =
                Some(message!(Locality { zone, sub_zone })).filter(|l| *l != Locality::default());
            message!(LocalityLbEndpoints {
                locality,
                lb_endpoints,
                priority,
            })
        });
    let mut item = ClusterItem::new(
        name,
        if by_name {
            DiscoveryType::StrictDns
        } else {
            DiscoveryType::Static
        },
        ProxyPart::System,
    );
    if by_name && !caller.has_ipv6_address {
        item.cluster.dns_lookup_family = DnsLookupFamily::V4Only as i32;
    }
    if let Some(flaw) = flaw {
        let notes = Tags::from([("flaw".to_owned(), flaw.to_string())]);
        let metadata = item.cluster.metadata.get_or_insert_default();
        metadata
            .filter_metadata
            .insert(DIRECT_BACKEND_METADATA.to_owned(), string_struct(&notes));
    }
    item.cluster.transport_socket_matches = sockets.into_values().collect();
    item.cluster.load_assignment = Some(message!(ClusterLoadAssignment {
        cluster_name: name.to_owned(),
        endpoints: endpoints.collect(),
    }));
    item
}
