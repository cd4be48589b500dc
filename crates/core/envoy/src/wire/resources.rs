//! The resources of one proxy while they are made: typed messages that policies edit in place, each
//! with the tag that says where it comes from. Encoded once, at the end.

use crate::{
    budget::keep,
    context::{GenerateError, Generated, type_urls},
    destination::failover,
    wire::{
        encode::{TYPE_PREFIX, canonical, pack, version},
        inspectors, keepalive,
        proto::{listener_filter, sanitize, seconds, u32v},
    },
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::{CircuitBreakers, Cluster, circuit_breakers::Thresholds, cluster},
        core::v3::{Http2ProtocolOptions, Metadata, RoutingPriority, TransportSocket},
        listener::v3::{Filter, FilterChain, FilterChainMatch, Listener, filter},
        route::v3::{Route, RouteConfiguration},
    },
    extensions::{
        filters::{
            http::router::v3::Router,
            listener::tls_inspector::v3::TlsInspector,
            network::{
                http_connection_manager::v3::{
                    HttpConnectionManager, HttpFilter, http_connection_manager::RouteSpecifier,
                    http_filter,
                },
                tcp_proxy::v3::TcpProxy,
            },
        },
        upstreams::http::v3::{
            HttpProtocolOptions,
            http_protocol_options::{
                ExplicitHttpConfig, UpstreamProtocolOptions, explicit_http_config::ProtocolConfig,
            },
        },
    },
};
use ikada_message::message;
use ikada_model::Kind;
use ikada_policy::{InboundKey, budget};
use prost::{Message, Name};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Network filter names.
pub(crate) const HCM: &str = "envoy.filters.network.http_connection_manager";
pub(crate) const TCP_PROXY: &str = "envoy.filters.network.tcp_proxy";
pub(crate) const NETWORK_RBAC: &str = "envoy.filters.network.rbac";
/// HTTP filter names.
pub(crate) const ROUTER: &str = "envoy.filters.http.router";
pub(crate) const HTTP_RBAC: &str = "envoy.filters.http.rbac";
/// Listener filter name.
pub(crate) const TLS_INSPECTOR: &str = "envoy.filters.listener.tls_inspector";
/// Transport socket name.
pub(crate) const TLS: &str = "envoy.transport_sockets.tls";
/// The highest priority of endpoints that Envoy accepts.
pub(crate) const MAX_PRIORITY: u32 = 128;
/// Key of the HTTP options of a cluster.
const HTTP_OPTIONS: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// Application protocol of an inbound or destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs)]
pub(crate) enum Protocol {
    Http,
    Http2,
    Grpc,
    Tcp,
    Tls,
    Kafka,
    Mysql,
    Unknown,
}

impl Protocol {
    /// From a field or tag.
    pub(crate) fn parse(text: &str) -> Protocol {
        match ikada_model::protocol::canonical(text) {
            "http" => Protocol::Http,
            "http2" => Protocol::Http2,
            "grpc" => Protocol::Grpc,
            "tcp" => Protocol::Tcp,
            "tls" => Protocol::Tls,
            "kafka" => Protocol::Kafka,
            "mysql" => Protocol::Mysql,
            _ => Protocol::Unknown,
        }
    }
    /// In which all instances can be spoken to, by their tags.
    pub(crate) fn common<'t>(tags: impl Iterator<Item = Option<&'t String>>) -> Protocol {
        Protocol::shared(tags.map(|tag| tag.map_or(Protocol::Unknown, |p| Protocol::parse(p))))
    }
    /// The protocol that all of these are based on.
    pub(crate) fn shared(all: impl Iterator<Item = Protocol>) -> Protocol {
        let stack = |p: Protocol| -> &'static [Protocol] {
            match p {
                Protocol::Grpc => &[Protocol::Grpc, Protocol::Http2, Protocol::Tcp],
                Protocol::Http2 => &[Protocol::Http2, Protocol::Tcp],
                Protocol::Http => &[Protocol::Http, Protocol::Tcp],
                Protocol::Kafka => &[Protocol::Kafka, Protocol::Tcp],
                Protocol::Tls | Protocol::Tcp => &[Protocol::Tcp],
                Protocol::Mysql | Protocol::Unknown => &[],
            }
        };
        let of_both = |a, b| {
            if a == b {
                a
            } else {
                stack(a)
                    .iter()
                    .copied()
                    .find(|x| stack(b).contains(x))
                    .unwrap_or(Protocol::Unknown)
            }
        };
        all.reduce(of_both).unwrap_or(Protocol::Unknown)
    }

    /// Handled by an HTTP connection manager.
    pub(crate) fn is_http(self) -> bool {
        matches!(self, Protocol::Http | Protocol::Http2 | Protocol::Grpc)
    }
}

/// Which part of the proxy a resource serves.
#[derive(Clone, Debug)]
pub(crate) enum ProxyPart {
    /// None in particular (admin, passthrough), or an outbound.
    System,
    /// An inbound.
    Inbound(InboundKey, Protocol),
}

/// HTTP version spoken to a cluster's endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    /// HTTP/1.1.
    One,
    /// HTTP/2.
    Two,
}

/// A cluster in the making. The HTTP options are kept beside it, typed.
#[derive(Clone, Debug)]
pub(crate) struct ClusterItem {
    pub(crate) cluster: Cluster,
    pub(crate) http: Option<HttpProtocolOptions>,
    pub(crate) part: ProxyPart,
}

impl ClusterItem {
    /// A cluster of this type with the default connect timeout (5 s).
    pub(crate) fn new(name: &str, kind: cluster::DiscoveryType, part: ProxyPart) -> Self {
        budget::bytes(size_of::<ClusterItem>() + 3 * name.len());
        let alt = sanitize(name);
        let cluster = message!(Cluster {
            name: name.to_owned(),
            alt_stat_name: if alt == name { String::new() } else { alt },
            connect_timeout: seconds(5),
            cluster_discovery_type: Some(cluster::ClusterDiscoveryType::Type(kind as i32)),
        });
        ClusterItem {
            cluster,
            http: None,
            part,
        }
    }
    /// The thresholds of the DEFAULT priority, made when there are none.
    pub(crate) fn thresholds(&mut self) -> &mut Thresholds {
        let all = &mut self
            .cluster
            .circuit_breakers
            .get_or_insert_with(CircuitBreakers::default)
            .thresholds;
        let at = match all
            .iter()
            .position(|t| t.priority == RoutingPriority::Default as i32)
        {
            Some(at) => at,
            None => {
                all.insert(0, Thresholds::default());
                0
            }
        };
        &mut all[at]
    }
    /// Makes Envoy report how much of each circuit breaker is left.
    pub(crate) fn track(&mut self) {
        self.thresholds().track_remaining = true;
    }
    /// Sets the HTTP version of a protocol, if it has one.
    pub(crate) fn speak_as(&mut self, protocol: Protocol) {
        if protocol.is_http() {
            self.speak(if protocol == Protocol::Http {
                HttpVersion::One
            } else {
                HttpVersion::Two
            });
        }
    }

    /// Sets the HTTP version; other HTTP options stay.
    pub(crate) fn speak(&mut self, version: HttpVersion) {
        let config = match version {
            HttpVersion::One => ProtocolConfig::HttpProtocolOptions(Default::default()),
            HttpVersion::Two => ProtocolConfig::Http2ProtocolOptions(Default::default()),
        };
        self.http.get_or_insert_default().upstream_protocol_options = Some(
            UpstreamProtocolOptions::ExplicitHttpConfig(message!(ExplicitHttpConfig {
                protocol_config: Some(config),
            })),
        );
    }

    /// The options of a cluster that speaks HTTP/2.
    pub(crate) fn http2_options(&mut self) -> Option<&mut Http2ProtocolOptions> {
        if let Some(UpstreamProtocolOptions::ExplicitHttpConfig(config)) =
            &mut self.http.as_mut()?.upstream_protocol_options
            && let Some(ProtocolConfig::Http2ProtocolOptions(options)) = &mut config.protocol_config
        {
            return Some(options);
        }
        None
    }

    pub(crate) fn finish(mut self) -> Cluster {
        keepalive::probe_servers(&mut self.cluster);
        failover::apply_ejections_at_once(&mut self.cluster);
        if let Some(mut http) = self.http {
            // Envoy refuses options without a protocol choice.
            http.upstream_protocol_options.get_or_insert_with(|| {
                UpstreamProtocolOptions::ExplicitHttpConfig(message!(ExplicitHttpConfig {
                    protocol_config: Some(ProtocolConfig::HttpProtocolOptions(Default::default())),
                }))
            });
            self.cluster
                .typed_extension_protocol_options
                .insert(HTTP_OPTIONS.to_owned(), pack(&http));
        }
        self.cluster
    }
}

/// An HTTP connection manager with its inline routes.
#[derive(Clone, Debug)]
pub(crate) struct Hcm {
    pub(crate) manager: HttpConnectionManager,
    pub(crate) routes: RouteConfiguration,
}

impl Hcm {
    /// All routes of all virtual hosts.
    pub(crate) fn routes_mut(&mut self) -> impl Iterator<Item = &mut Route> {
        self.routes
            .virtual_hosts
            .iter_mut()
            .flat_map(|v| v.routes.iter_mut())
    }
    fn finish(mut self) -> HttpConnectionManager {
        self.manager.route_specifier = Some(RouteSpecifier::RouteConfig(self.routes));
        self.manager
    }
}

/// A network filter in the making.
#[derive(Clone, Debug)]
pub(crate) enum NetworkFilter {
    Hcm(Box<Hcm>),
    TcpProxy(Box<TcpProxy>),
    /// Any other, already packed.
    Other(Box<Filter>),
}

impl NetworkFilter {
    pub(crate) fn finish(self) -> Filter {
        match self {
            NetworkFilter::Hcm(h) => network_filter(HCM, &h.finish()),
            NetworkFilter::TcpProxy(t) => network_filter(TCP_PROXY, t.as_ref()),
            NetworkFilter::Other(f) => *f,
        }
    }
}

/// A network filter from its name and typed config.
pub(crate) fn network_filter<M: Message + Name>(name: &str, config: &M) -> Filter {
    message!(Filter {
        name: name.to_owned(),
        config_type: Some(filter::ConfigType::TypedConfig(pack(config))),
    })
}

/// An HTTP filter from its name and typed config.
pub(crate) fn http_filter<M: Message + Name>(name: &str, config: &M) -> HttpFilter {
    message!(HttpFilter {
        name: name.to_owned(),
        config_type: Some(http_filter::ConfigType::TypedConfig(pack(config))),
    })
}

/// `envoy.filters.http.router`, always the last HTTP filter.
pub(crate) fn router() -> HttpFilter {
    http_filter(ROUTER, &Router::default())
}

/// A filter chain in the making.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chain {
    /// Most have none.
    pub(crate) name: String,
    pub(crate) filter_chain_match: Option<FilterChainMatch>,
    pub(crate) filters: Vec<NetworkFilter>,
    pub(crate) transport_socket: Option<TransportSocket>,
    pub(crate) metadata: Option<Metadata>,
}

impl Chain {
    /// Terminates TLS.
    pub(crate) fn is_tls(&self) -> bool {
        self.transport_socket
            .as_ref()
            .is_some_and(|t| t.name == TLS)
    }
    /// Its HTTP connection managers.
    pub(crate) fn hcms_mut(&mut self) -> impl Iterator<Item = &mut Hcm> {
        self.filters.iter_mut().filter_map(|f| match f {
            NetworkFilter::Hcm(h) => Some(h.as_mut()),
            _ => None,
        })
    }
    /// Its TCP proxies.
    pub(crate) fn tcp_proxies_mut(&mut self) -> impl Iterator<Item = &mut TcpProxy> {
        self.filters.iter_mut().filter_map(|f| match f {
            NetworkFilter::TcpProxy(t) => Some(t.as_mut()),
            _ => None,
        })
    }
    pub(crate) fn finish(self) -> FilterChain {
        message!(FilterChain {
            name: self.name,
            filter_chain_match: self.filter_chain_match,
            filters: self
                .filters
                .into_iter()
                .map(NetworkFilter::finish)
                .collect(),
            transport_socket: self.transport_socket,
            metadata: self.metadata,
        })
    }
}

/// A listener in the making.
#[derive(Clone, Debug)]
pub(crate) struct ListenerItem {
    pub(crate) listener: Listener,
    pub(crate) chains: Vec<Chain>,
    pub(crate) part: ProxyPart,
}

impl ListenerItem {
    /// Adds the TLS inspector once.
    pub(crate) fn inspect_tls(&mut self) {
        if self
            .listener
            .listener_filters
            .iter()
            .all(|f| f.name != TLS_INSPECTOR)
        {
            let inspector = listener_filter(TLS_INSPECTOR, &TlsInspector::default());
            self.listener.listener_filters.push(inspector);
        }
    }
    pub(crate) fn finish(self) -> Listener {
        let mut listener = message!(Listener {
            filter_chains: self.chains.into_iter().map(Chain::finish).collect(),
            ..self.listener
        });
        inspectors::limit_wait(&mut listener);
        listener
    }
}

/// All resources of a proxy by type and name. A second resource with the same type and name
/// replaces the first (as upstream does with two inbounds of the same service port).
#[derive(Debug, Default)]
pub(crate) struct ResourceSet {
    /// Boxed, as listeners are: a node of the map has room for eleven, of kilobytes each.
    pub(crate) clusters: BTreeMap<String, Box<ClusterItem>>,
    endpoints: BTreeMap<Arc<str>, Generated>,
    pub(crate) listeners: BTreeMap<String, Box<ListenerItem>>,
    pub(crate) secrets: BTreeMap<String, Generated>,
    /// Those of a builtin gateway.
    routes: BTreeMap<Arc<str>, Generated>,
    runtime: Option<Generated>,
    /// The backends of a builtin gateway without outbounds.
    backends: Option<Arc<SharedResources>>,
    /// Inbounds that an older policy of a kind has edited.
    pub(crate) older: BTreeSet<(Kind, InboundKey)>,
    /// Clusters and listeners that are encoded already.
    ready_clusters: BTreeMap<Arc<str>, Generated>,
    ready_listeners: BTreeMap<Arc<str>, Generated>,
    /// Takes the place of listeners that were there before it, and gives way to what comes after.
    shared: Option<Arc<SharedResources>>,
    /// The sidecar generates further outbounds from the catalogue.
    pub(crate) has_catalogue: bool,
    /// Some TLS context refers to the secrets of the mesh.
    pub(crate) uses_mesh_secrets: bool,
}

/// Resources that proxies have as a whole, each type in the order of names.
#[derive(Debug, Default)]
pub(crate) struct SharedResources {
    pub(crate) clusters: Box<[Generated]>,
    pub(crate) endpoints: Box<[Generated]>,
    pub(crate) listeners: Box<[Generated]>,
    pub(crate) uses_mesh_secrets: bool,
}

impl SharedResources {
    /// The bytes of the lists. Each resource in them has a cache entry of its own.
    pub(crate) fn weight(&self) -> usize {
        let resources = self.clusters.len() + self.endpoints.len() + self.listeners.len();
        size_of::<SharedResources>() + size_of::<Generated>() * resources
    }
    /// All of them.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Generated> {
        self.clusters
            .iter()
            .chain(&self.endpoints)
            .chain(&self.listeners)
    }
}

/// The resource with this name, among some in the order of their names.
pub(crate) fn find<'r>(ordered: &'r [Generated], name: &[u8]) -> Option<&'r Generated> {
    ordered.get(
        ordered
            .binary_search_by(|g| g.name.as_bytes().cmp(name))
            .ok()?,
    )
}

fn has(ordered: &[Generated], name: &str) -> bool {
    find(ordered, name.as_bytes()).is_some()
}

impl ResourceSet {
    /// What is ready in it, for many proxies.
    pub(crate) fn into_shared(self) -> SharedResources {
        let [clusters, endpoints, listeners] =
            [self.ready_clusters, self.endpoints, self.ready_listeners]
                .map(|all| all.into_values().collect());
        SharedResources {
            clusters,
            endpoints,
            listeners,
            uses_mesh_secrets: self.uses_mesh_secrets,
        }
    }
    /// Takes the resources of the outbounds out.
    pub(crate) fn take_shared(&mut self) -> Arc<SharedResources> {
        self.shared.take().unwrap_or_default()
    }
    /// Names of its clusters that these have too.
    pub(crate) fn clusters_among(&self, shared: &SharedResources) -> BTreeSet<String> {
        let names = self
            .clusters
            .keys()
            .map(String::as_str)
            .chain(self.ready_clusters.keys().map(|name| &**name));
        names
            .filter(|name| has(&shared.clusters, name))
            .map(str::to_owned)
            .collect()
    }
    /// The resources of the outbounds.
    pub(crate) fn shared(&self) -> Arc<SharedResources> {
        self.shared.clone().unwrap_or_default()
    }
    /// Adds these; once for a proxy.
    pub(crate) fn share(&mut self, shared: Arc<SharedResources>) {
        self.listeners
            .retain(|name, _| !has(&shared.listeners, name));
        self.ready_listeners
            .retain(|name, _| !has(&shared.listeners, name));
        self.uses_mesh_secrets |= shared.uses_mesh_secrets;
        self.shared = Some(shared);
    }
    /// Adds the clusters and endpoints of a gateway, after its outbounds.
    pub(crate) fn add_backends(&mut self, backends: Arc<SharedResources>) {
        self.uses_mesh_secrets |= backends.uses_mesh_secrets;
        if self.shared().iter().next().is_none() {
            self.backends = Some(backends);
            return;
        }
        for cluster in &backends.clusters {
            self.add_ready_cluster(cluster);
        }
        for endpoints in &backends.endpoints {
            self.add_endpoints(endpoints.clone());
        }
    }
    /// Whether this text, such as the name of a cluster, occurs in any listener.
    pub(crate) fn listeners_mention(&self, text: &str) -> bool {
        let Ok(pattern) = regex::bytes::Regex::new(&regex::escape(text)) else {
            return true;
        };
        let shared = self.shared.iter().flat_map(|shared| &shared.listeners);
        self.ready_listeners
            .values()
            .chain(shared)
            .any(|listener| pattern.is_match(&listener.bytes))
            || self
                .listeners
                .values()
                .any(|item| pattern.is_match(&item.clone().finish().encode_to_vec()))
    }
    /// There are endpoints under this name.
    pub(crate) fn has_endpoints(&self, name: &str) -> bool {
        self.endpoints.contains_key(name)
            || self
                .shared
                .as_ref()
                .is_some_and(|shared| has(&shared.endpoints, name))
    }
    /// Adds or replaces a cluster.
    pub(crate) fn add_cluster(&mut self, item: ClusterItem) {
        self.ready_clusters.remove(item.cluster.name.as_str());
        self.clusters
            .insert(item.cluster.name.clone(), Box::new(item));
    }
    /// Adds or replaces a listener.
    pub(crate) fn add_listener(&mut self, item: ListenerItem) {
        budget::bytes(size_of::<ListenerItem>());
        self.ready_listeners.remove(item.listener.name.as_str());
        self.listeners
            .insert(item.listener.name.clone(), Box::new(item));
    }
    /// Adds or replaces a listener that is ready.
    pub(crate) fn add_ready_listener(&mut self, listener: Generated) {
        keep(&listener);
        self.listeners.remove(&*listener.name);
        self.ready_listeners.insert(listener.name.clone(), listener);
    }
    /// Adds or replaces a resource of any type that is ready.
    pub(crate) fn add_ready(&mut self, resource: Generated) {
        match resource.type_url {
            type_urls::CLUSTER => return self.put_ready_cluster(resource),
            type_urls::ENDPOINT => return self.add_endpoints(resource),
            type_urls::LISTENER => return self.add_ready_listener(resource),
            _ => keep(&resource),
        }
        match resource.type_url {
            type_urls::ROUTE => self.routes.insert(resource.name.clone(), resource),
            type_urls::SECRET => self.secrets.insert(resource.name.to_string(), resource),
            _ => self.runtime.replace(resource),
        };
    }
    /// Adds or replaces a cluster that is ready.
    pub(crate) fn put_ready_cluster(&mut self, cluster: Generated) {
        keep(&cluster);
        self.clusters.remove(&*cluster.name);
        self.ready_clusters.insert(cluster.name.clone(), cluster);
    }
    /// Adds or replaces the endpoints of a cluster.
    pub(crate) fn add_endpoints(&mut self, endpoints: Generated) {
        keep(&endpoints);
        self.endpoints.insert(endpoints.name.clone(), endpoints);
    }
    /// Adds a cluster that is ready, unless one of the name is there.
    pub(crate) fn add_ready_cluster(&mut self, cluster: &Generated) -> bool {
        let before = self.ready_clusters.len();
        if !self.clusters.contains_key(&*cluster.name) {
            self.ready_clusters
                .entry(cluster.name.clone())
                .or_insert_with(|| {
                    keep(cluster);
                    cluster.clone()
                });
        }
        self.ready_clusters.len() > before
    }
    /// Encodes what is not ready, and gives everything ordered by type and name. Every EDS cluster
    /// must have its endpoints.
    pub(crate) fn finish(self) -> Result<Vec<Generated>, GenerateError> {
        let nothing = SharedResources::default();
        let shared = self.backends.as_deref().or(self.shared.as_deref());
        let shared = shared.unwrap_or(&nothing);
        let ready = self.ready_clusters.len()
            + self.ready_listeners.len()
            + self.endpoints.len()
            + shared.iter().count();
        let mut out = Vec::with_capacity(
            ready + self.clusters.len() + self.listeners.len() + self.secrets.len(),
        );
        for (name, item) in &self.clusters {
            if item.cluster.eds_cluster_config.is_some() && !self.has_endpoints(name) {
                return Err(GenerateError::Invalid {
                    resource: format!("cluster {name:?}"),
                    message: "has no endpoints resource".into(),
                });
            }
        }
        let clusters = self
            .clusters
            .into_iter()
            .map(|(name, item)| encoded(type_urls::CLUSTER, &name, &item.finish()));
        merge(
            clusters.chain(self.ready_clusters.into_values()).collect(),
            &shared.clusters,
            &mut out,
        );
        merge(
            self.endpoints.into_values().collect(),
            &shared.endpoints,
            &mut out,
        );
        let listeners = self
            .listeners
            .into_iter()
            .map(|(name, item)| encoded(type_urls::LISTENER, &name, &item.finish()));
        merge(
            listeners
                .chain(self.ready_listeners.into_values())
                .collect(),
            &shared.listeners,
            &mut out,
        );
        out.extend(
            self.routes
                .into_values()
                .chain(self.secrets.into_values())
                .chain(self.runtime),
        );
        Ok(out)
    }
}

/// Adds both in the order of names. Of two with the same name the proxy's own stays.
pub(crate) fn merge(mut own: Vec<Generated>, mut shared: &[Generated], out: &mut Vec<Generated>) {
    own.sort_by(|a, b| a.name.cmp(&b.name));
    for resource in own {
        let (before, rest) = shared.split_at(shared.partition_point(|g| g.name < resource.name));
        out.extend_from_slice(before);
        shared = rest
            .split_first()
            .filter(|(same, _)| same.name == resource.name)
            .map_or(rest, |(_, after)| after);
        out.push(resource);
    }
    out.extend_from_slice(shared);
}

/// A resource, encoded.
pub(crate) fn encoded<M: Message>(type_url: &'static str, name: &str, message: &M) -> Generated {
    of_bytes(
        type_url,
        name,
        canonical(
            type_url.trim_start_matches(TYPE_PREFIX),
            message.encode_to_vec(),
        ),
    )
}

/// A resource with these canonical bytes.
pub(crate) fn of_bytes(type_url: &'static str, name: &str, bytes: Vec<u8>) -> Generated {
    Generated {
        name: name.into(),
        type_url,
        version: version(&bytes),
        bytes: bytes.into_boxed_slice().into(),
    }
}

/// Weight of an endpoint or cluster.
pub(crate) fn weight(w: u32) -> Option<envoy_types::pb::google::protobuf::UInt32Value> {
    u32v(w)
}
