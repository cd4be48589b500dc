//! Where the routes of a gateway lead. A destination has one cluster for each set of listener tags,
//! because policies select listeners by them.

use super::{
    RoutedBackend,
    direct::Direct,
    edge::{BUFFER_BYTES, edge_http2},
    legacy::{self, ClusterPolicies, Legacy},
};
use crate::{
    clusters,
    context::{Generated, type_urls},
    destination::{
        Destination, Target,
        external::{Caller, direct_cluster},
        legacy_name, renewal,
        spread::Spread,
    },
    memo::{ByPtr, Remembered, inputs::Trace},
    parts::{isolation, resilience, web_sockets},
    policies::{self, gateway::BackendPolicies},
    view::{ProxyView, Refusal},
    wire::{
        naming::{gateway_cluster, sender},
        proto::u32v,
        resources::{ClusterItem, Protocol, encoded},
    },
};
use ikada_model::{
    BackendRef, Kind, Resource, Tags,
    labels::{TAG_PROTOCOL, TAG_SERVICE},
    policy::target_ref::UNRESOLVED_BACKEND,
};
use ikada_policy::{
    InboundKey, ListenerKey, Matched, budget,
    gateway::{Listener, Rule},
};
use std::{collections::BTreeMap, sync::Arc};

/// What a reference means.
#[derive(Clone, PartialEq, Eq)]
enum Goal {
    /// A legacy service. Its protocol depends on its Dataplanes, so it is looked up only when the
    /// cluster is made.
    Tags {
        tags: Arc<Tags>,
        policies: ClusterPolicies,
        /// The ExternalServices that the gateway calls itself.
        servers: Vec<ByPtr<Resource>>,
    },
    Port(ByPtr<Destination>),
    /// An item of the MeshGateway's `directBackends`.
    Direct {
        direct: Direct,
        policies: ClusterPolicies,
    },
}

/// A cluster that some route refers to.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) name: Arc<str>,
    goal: Goal,
    /// The port and the host name of its listener.
    port: u32,
    hostname: String,
    /// It gets requests rather than connections.
    is_http: bool,
    /// It gets HTTP/2, although it names no such protocol.
    is_upgraded: bool,
}

/// The part of a route's traffic that one cluster gets.
pub(super) struct Share {
    pub(super) cluster: String,
    pub(super) weight: u32,
    /// The tags by which legacy policies select it.
    pub(super) tags: Arc<Tags>,
    /// The gateway itself calls a server outside of the mesh.
    pub(super) leaves_mesh: bool,
}

/// The backends of some routes.
pub(super) struct Backends<'a> {
    by_cluster: BTreeMap<String, Backend>,
    pub(super) legacy: &'a Legacy<'a>,
    /// Whether the rule says that they understand HTTP/2.
    pub(super) have_http2: bool,
}

impl<'a> Backends<'a> {
    pub(super) fn new(legacy: &'a Legacy<'a>) -> Self {
        Backends {
            by_cluster: BTreeMap::new(),
            legacy,
            have_http2: false,
        }
    }

    /// Divides traffic among the backends of some rules, in the order of their clusters. If no
    /// backend has a weight, all get the same share. The share of one that does not exist goes to a
    /// cluster that no proxy has.
    pub(super) fn split<'r>(
        &mut self,
        proxy: &ProxyView<'_>,
        rules: impl IntoIterator<Item = (&'r Listener<'r>, &'r Rule)>,
        is_http: bool,
    ) -> Result<Vec<Share>, Refusal> {
        let mut all: BTreeMap<String, Share> = BTreeMap::new();
        for (listener, rule) in rules {
            for reference in &rule.backends {
                let missing = || Share {
                    cluster: UNRESOLVED_BACKEND.to_owned(),
                    tags: of_service(UNRESOLVED_BACKEND.to_owned()),
                    weight: 0,
                    leaves_mesh: false,
                };
                let share = self
                    .resolve(proxy, listener, &rule.route, reference, is_http)?
                    .unwrap_or_else(missing);
                let share = all.entry(share.cluster.clone()).or_insert(share);
                share.weight = share.weight.saturating_add(reference.weight());
            }
        }
        // Envoy rejects weights whose sum is 0 or has more than 32 bits.
        let sum: u64 = all.values().map(|share| u64::from(share.weight)).sum();
        let divisor = if sum > u64::from(u32::MAX) {
            u32::try_from(sum >> 30).unwrap_or(u32::MAX)
        } else {
            1
        };
        Ok(all
            .into_values()
            .map(|share| Share {
                weight: if sum == 0 {
                    1
                } else {
                    share.weight.div_ceil(divisor)
                },
                ..share
            })
            .collect())
    }

    /// The cluster of one reference, without a weight. `None` if the reference leads nowhere.
    pub(super) fn resolve(
        &mut self,
        proxy: &ProxyView<'_>,
        listener: &Listener<'_>,
        route: &Resource,
        reference: &BackendRef,
        is_http: bool,
    ) -> Result<Option<Share>, Refusal> {
        budget::steps(8 + listener.tags.len());
        let direct = Direct::of(listener, route, reference);
        let (tags, port) = if let Some(direct) = &direct {
            (Arc::new(direct.tags()), None)
        } else if reference.is_real() {
            let Some(destination) = Destination::of_backend_ref(proxy, route, reference, None)?
            else {
                return Ok(None);
            };
            let Target::Resource { resource, port } = &destination.target else {
                return Ok(None);
            };
            (
                of_service(legacy_name(resource, port)),
                Some(ByPtr(destination)),
            )
        } else {
            let Some(ikada_policy::Backend::Legacy(tags)) =
                proxy.world.resolve_backend_ref(route, reference, None)
            else {
                return Ok(None);
            };
            if matches!(reference.target_ref.name.as_str(), "" | UNRESOLVED_BACKEND) {
                return Ok(None);
            }
            (Arc::new(tags), None)
        };
        let has_protocol = match &port {
            Some(ByPtr(destination)) => destination.protocol.is_http(),
            None => direct.is_some() || tags.contains_key(TAG_PROTOCOL),
        };
        let is_upgraded = self.have_http2 && !has_protocol;
        let name = match &direct {
            Some(direct) => direct.cluster_name(listener),
            // Other rules may speak HTTP/1.1 to the same port, so this cluster has its own name.
            None if is_upgraded => {
                let mut marked = Tags::clone(&tags);
                marked.insert("ikada.upgraded".to_owned(), "http2".to_owned());
                gateway_cluster(&marked, &listener.tags)
            }
            None => gateway_cluster(&tags, &listener.tags),
        };
        let backend = self.by_cluster.entry(name.clone()).or_insert_with(|| {
            let goal = match (port, direct) {
                (Some(port), _) => Goal::Port(port),
                (None, Some(direct)) => Goal::Direct {
                    direct,
                    policies: self.legacy.of_cluster(listener, &tags),
                },
                (None, None) => Goal::Tags {
                    policies: self.legacy.of_cluster(listener, &tags),
                    servers: legacy::external_servers(proxy, &tags),
                    tags: tags.clone(),
                },
            };
            budget::bytes(size_of::<Backend>() + 512 + 2 * name.len());
            Backend {
                name: name.as_str().into(),
                goal,
                port: listener.key.listener.port,
                hostname: listener.key.hostname.clone(),
                is_http,
                is_upgraded,
            }
        });
        let leaves_mesh = match &backend.goal {
            Goal::Tags { servers, .. } => !servers.is_empty(),
            Goal::Port(ByPtr(destination)) => destination.direct_service(proxy).is_some(),
            Goal::Direct { .. } => true,
        };
        Ok(Some(Share {
            cluster: name,
            weight: 0,
            tags,
            leaves_mesh,
        }))
    }

    pub(super) fn into_list(self) -> Vec<Arc<Backend>> {
        self.by_cluster.into_values().map(Arc::new).collect()
    }
}

/// The first backend of each cluster, in the order of their names.
pub(super) fn distinct(all: &[Arc<Backend>]) -> Vec<Arc<Backend>> {
    let mut by_name: foldhash::HashMap<&str, Arc<Backend>> = Default::default();
    for backend in all {
        let first = by_name
            .entry(&backend.name)
            .or_insert_with(|| backend.clone());
        // A TCP proxy ignores the HTTP options of its cluster, so one cluster serves both.
        if backend.is_http && !first.is_http {
            Arc::make_mut(first).is_http = true;
        }
    }
    let mut distinct: Vec<_> = by_name.into_values().collect();
    distinct.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    distinct
}

fn of_service(service: String) -> Arc<Tags> {
    Arc::new(Tags::from([(TAG_SERVICE.to_owned(), service)]))
}

/// A destination under the name of a gateway's cluster.
#[derive(PartialEq, Eq, Hash)]
struct RenamedKey(ByPtr<Destination>, String);

impl Remembered for RenamedKey {
    type Value = Arc<Destination>;
    const NAME: &'static str = "gateway_destinations";
    fn weight(&self, destination: &Arc<Destination>) -> usize {
        destination.weight()
    }
}

pub(super) struct EncodedCluster {
    pub(super) cluster: Generated,
    pub(super) uses_mesh_secrets: bool,
    /// Its endpoints are not those of the mesh.
    pub(super) is_direct: bool,
    /// The endpoints that the MeshGateway lists for it.
    pub(super) listed_endpoints: Option<Generated>,
    pub(super) spread: Option<Arc<Spread>>,
}

impl Backend {
    /// Returns where it leads, and what the protocol of a legacy service was found by.
    pub(super) fn destination(
        &self,
        proxy: &ProxyView<'_>,
    ) -> (Arc<Destination>, Option<Arc<Trace>>) {
        match &self.goal {
            Goal::Tags { tags, .. } => Destination::legacy_traced(proxy, tags.clone()),
            Goal::Port(ByPtr(destination)) => (destination.clone(), None),
            Goal::Direct { direct, .. } => {
                let tags = Arc::new(direct.tags());
                let protocol = direct.protocol(self.is_http);
                (Destination::speaking(proxy, &tags, protocol), None)
            }
        }
    }

    /// Gives its destination the name of its cluster.
    pub(super) fn rename(
        &self,
        proxy: &ProxyView<'_>,
        found: &Arc<Destination>,
    ) -> Arc<Destination> {
        let key = RenamedKey(ByPtr(found.clone()), self.name.to_string());
        proxy.memo.intern(key, || {
            Arc::new(Destination {
                cluster: self.name.to_string(),
                ..Destination::clone(found)
            })
        })
    }

    /// Its listener on this replica.
    fn listener(&self, proxy: &ProxyView<'_>) -> ListenerKey {
        ListenerKey {
            listener: InboundKey {
                address: proxy.dataplane.networking.address.clone(),
                port: self.port,
            },
            hostname: self.hostname.clone(),
        }
    }

    pub(super) fn routed(&self, proxy: &ProxyView<'_>) -> RoutedBackend {
        let destination = match &self.goal {
            Goal::Tags { tags, .. } => Destination::legacy(proxy, tags.clone()),
            Goal::Port(_) | Goal::Direct { .. } => self.destination(proxy).0,
        };
        RoutedBackend {
            cluster: self.name.to_string(),
            listener: self.listener(proxy),
            protocol: self.protocol(&destination),
            destination,
        }
    }

    fn direct(&self) -> Option<&Direct> {
        match &self.goal {
            Goal::Direct { direct, .. } => Some(direct),
            Goal::Tags { .. } | Goal::Port(_) => None,
        }
    }

    fn servers(&self) -> &[ByPtr<Resource>] {
        match &self.goal {
            Goal::Tags { servers, .. } => servers,
            Goal::Port(_) | Goal::Direct { .. } => &[],
        }
    }

    /// The protocol that the gateway speaks to it: the one that the port, the ExternalService or
    /// the reference names, or else that of the route.
    fn protocol(&self, destination: &Destination) -> Protocol {
        let named = match &destination.target {
            _ if self.direct().is_some() => destination.protocol,
            Target::Legacy { tags } if self.servers().is_empty() => tags
                .get(TAG_PROTOCOL)
                .map_or(Protocol::Unknown, |protocol| Protocol::parse(protocol)),
            _ => destination.protocol,
        };
        match named {
            _ if self.is_upgraded => Protocol::Http2,
            Protocol::Unknown if self.is_http => Protocol::Http,
            Protocol::Unknown => Protocol::Tcp,
            named => named,
        }
    }

    /// The cluster of servers outside of the mesh that the gateway calls itself.
    fn outside(
        &self,
        proxy: &ProxyView<'_>,
        destination: &Destination,
        protocol: Protocol,
        spread: Option<&Spread>,
    ) -> Option<ClusterItem> {
        if let Some(direct) = self.direct() {
            let mut item = direct.cluster(proxy, &self.name);
            speak_from_edge(&mut item, protocol);
            return Some(item);
        }
        let mut item = match self.servers() {
            [] => destination.direct_service_cluster(proxy, &Caller::of(proxy))?,
            servers => direct_cluster(
                proxy,
                &Caller::of(proxy),
                &self.name,
                protocol,
                &servers.iter().map(|server| &server.0).collect::<Vec<_>>(),
            ),
        };
        speak_from_edge(&mut item, protocol);
        item.cluster.load_assignment = item.cluster.load_assignment.take().map(|mut endpoints| {
            destination.label().clone_into(&mut endpoints.cluster_name);
            spread
                .iter()
                .fold(endpoints, |endpoints, spread| spread.arrange(endpoints))
        });
        Some(item)
    }

    pub(super) fn cluster(
        &self,
        proxy: &ProxyView<'_>,
        matched: &Matched,
        destination: &Destination,
    ) -> EncodedCluster {
        let protocol = self.protocol(destination);
        let said =
            BackendPolicies::of(proxy.mesh_name, matched, &self.listener(proxy), destination);
        let spread = said.spread(proxy, matched, destination).map(Arc::new);
        let outside = self.outside(proxy, destination, protocol, spread.as_deref());
        let is_direct = outside.is_some();
        let mut item = outside.unwrap_or_else(|| in_mesh(proxy, matched, destination, protocol));
        item.cluster.per_connection_buffer_limit_bytes = u32v(BUFFER_BYTES);
        if let Goal::Tags { policies, .. } | Goal::Direct { policies, .. } = &self.goal {
            policies.edit(&mut item, protocol);
        }
        item.track();
        said.edit_cluster(proxy, &mut item, destination, &sender(proxy.dataplane));
        if !is_direct {
            resilience::yield_to_health_checks(&mut item, destination.paths(proxy));
        }
        if protocol.is_http() {
            crate::parts::delivery::mark_attempts(proxy, &mut item);
        }
        if protocol.is_http() && !is_direct {
            web_sockets::carry(proxy, &mut item);
            if renewal::is_needed(proxy, destination) {
                renewal::renew_connections(&mut item);
            }
        }
        crate::parts::limits::raise_cluster(proxy, &mut item);
        if isolation::is_enabled(proxy) {
            isolation::separate_upstream_streams(&mut item, isolation::PeerDistance::Remote);
        }
        let uses_mesh_secrets = !is_direct && item.cluster.transport_socket.is_some();
        let listed = self
            .direct()
            .filter(|_| item.cluster.eds_cluster_config.is_some());
        EncodedCluster {
            listed_endpoints: listed.map(|direct| direct.endpoints(&self.name)),
            cluster: encoded(type_urls::CLUSTER, &self.name, &item.finish()),
            uses_mesh_secrets,
            is_direct,
            spread,
        }
    }
}

/// A cluster of other proxies. A gateway speaks mTLS to them in a permissive mesh too.
fn in_mesh(
    proxy: &ProxyView<'_>,
    matched: &Matched,
    destination: &Destination,
    protocol: Protocol,
) -> ClusterItem {
    let mut item = clusters::eds(&destination.cluster);
    speak_from_edge(&mut item, protocol);
    destination.protect(proxy, destination.paths(proxy), &mut item);
    if proxy.behaviour().is_ikada()
        && item.cluster.outlier_detection.is_none()
        && !destination.is_external(proxy)
    {
        resilience::eject_instances(&mut item);
    }
    if proxy.mtls().is_some() && destination.other_mesh(proxy).is_none()
        || destination.uses_tls(proxy)
    {
        clusters::secure(
            proxy,
            &mut item,
            destination,
            &policies::tls::limits(matched.of(Kind::MeshTLS)),
        );
    }
    item
}

fn speak_from_edge(item: &mut ClusterItem, protocol: Protocol) {
    item.speak_as(protocol);
    if let Some(options) = item.http2_options() {
        *options = edge_http2();
    }
}
