//! Reads clusters, their endpoints, and the transport sockets of both sides.

use super::{
    TextMatcher, decode,
    values::{MetadataTags, duration_text, non_empty, socket_of, tags_in, tags_of},
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::{
            Cluster,
            cluster::{ClusterDiscoveryType, DiscoveryType},
        },
        core::v3::{TransportSocket, transport_socket::ConfigType},
        endpoint::v3::{ClusterLoadAssignment, lb_endpoint::HostIdentifier},
    },
    extensions::{
        transport_sockets::tls::v3::{
            DownstreamTlsContext, UpstreamTlsContext, common_tls_context::ValidationContextType,
        },
        upstreams::http::v3::{
            HttpProtocolOptions,
            http_protocol_options::{
                UpstreamProtocolOptions, explicit_http_config::ProtocolConfig,
            },
        },
    },
};
use ikada_envoy::{DIRECT_BACKEND_METADATA, Generated, LAST_RESORT_METADATA, encode::unpack};
use ikada_model::labels::{NOT_READY, TERMINATING};
use ikada_model::url::join_host_port;

/// One side's transport socket.
#[derive(Clone, Default)]
pub(crate) struct TlsSettings {
    /// The SNI that a client sends.
    pub(crate) server_name: String,
    pub(crate) alpn_protocols: Vec<String>,
    pub(crate) requires_client_certificate: bool,
    /// The secret with the trusted CAs, if nothing else is validated.
    pub(crate) ca_secret: String,
    /// A name in the peer's certificate must match one of these, unless there are none.
    pub(crate) peer_names: Vec<TextMatcher>,
}

impl TlsSettings {
    pub(super) fn read(socket: &TransportSocket) -> TlsSettings {
        let mut settings = TlsSettings::default();
        let Some(ConfigType::TypedConfig(config)) = &socket.config_type else {
            return settings;
        };

        let mut common = None;
        if let Some(client) = unpack::<UpstreamTlsContext>(config) {
            settings.server_name = client.sni;
            common = client.common_tls_context;
        } else if let Some(server) = unpack::<DownstreamTlsContext>(config) {
            settings.requires_client_certificate =
                server.require_client_certificate.is_some_and(|it| it.value);
            common = server.common_tls_context;
        }

        let common = common.unwrap_or_default();
        settings.alpn_protocols = common.alpn_protocols;
        match common.validation_context_type {
            Some(ValidationContextType::ValidationContextSdsSecretConfig(secret)) => {
                settings.ca_secret = secret.name
            }
            Some(ValidationContextType::CombinedValidationContext(combined)) => {
                let context = combined.default_validation_context.unwrap_or_default();
                for name in context.match_typed_subject_alt_names {
                    settings
                        .peer_names
                        .push(TextMatcher::read(&name.matcher.unwrap_or_default()));
                }
            }
            _ => {}
        }
        settings
    }
}

pub(crate) struct ClusterView {
    pub(crate) alt_stat_name: Option<String>,
    pub(crate) connect_timeout: Option<String>,
    pub(crate) is_http2: bool,
    /// It has no endpoints, and connects to the address that the client has dialled.
    pub(crate) keeps_destination: bool,
    pub(crate) tls: Option<TlsSettings>,
    /// The transport sockets of the endpoints that have these tags. The first that fits is used.
    pub(crate) tls_by_tags: Vec<(MetadataTags, Option<TlsSettings>)>,
    /// It is a backend that a gateway calls from outside of the mesh.
    pub(crate) is_direct: bool,
    /// Why such a backend has no endpoints.
    pub(crate) direct_flaw: Option<String>,
    pub(super) inline_endpoints: Option<Vec<EndpointView>>,
}

fn is_http2(options: HttpProtocolOptions) -> bool {
    let Some(UpstreamProtocolOptions::ExplicitHttpConfig(explicit)) =
        options.upstream_protocol_options
    else {
        return false;
    };
    matches!(
        explicit.protocol_config,
        Some(ProtocolConfig::Http2ProtocolOptions(_))
    )
}

impl ClusterView {
    pub(super) fn read(resource: &Generated) -> Option<ClusterView> {
        let cluster: Cluster = decode(resource)?;
        let direct = tags_in(&cluster.metadata, DIRECT_BACKEND_METADATA);
        let options = cluster.typed_extension_protocol_options.values();
        let tls_by_tags = cluster.transport_socket_matches.iter().map(|entry| {
            let tags = entry.r#match.as_ref().map(tags_of).unwrap_or_default();
            (tags, entry.transport_socket.as_ref().map(TlsSettings::read))
        });

        let original_dst = ClusterDiscoveryType::Type(DiscoveryType::OriginalDst.into());

        Some(ClusterView {
            keeps_destination: cluster.cluster_discovery_type == Some(original_dst),
            alt_stat_name: non_empty(cluster.alt_stat_name),
            connect_timeout: cluster.connect_timeout.map(duration_text),
            is_http2: options.filter_map(unpack).any(is_http2),
            tls: cluster.transport_socket.as_ref().map(TlsSettings::read),
            tls_by_tags: tls_by_tags.collect(),
            is_direct: direct.is_some(),
            direct_flaw: direct.and_then(|mut notes| notes.remove("flaw")),
            inline_endpoints: cluster.load_assignment.as_ref().map(EndpointView::all_of),
        })
    }

    /// The transport socket of the connections to an endpoint.
    pub(crate) fn tls_for(&self, endpoint: &EndpointView) -> Option<&TlsSettings> {
        let mut entries = self.tls_by_tags.iter();
        let matching = entries.find(|(tags, _)| has_all(&endpoint.socket_tags, tags));
        matching.map_or(&self.tls, |(_, tls)| tls).as_ref()
    }
}

fn has_all(tags: &MetadataTags, wanted: &MetadataTags) -> bool {
    wanted
        .iter()
        .all(|(tag, value)| tags.get(tag) == Some(value))
}

pub(crate) struct EndpointView {
    pub(crate) host: String,
    pub(crate) port: u32,
    pub(crate) zone: String,
    pub(crate) priority: u32,
    /// A terminating Pod is none, because it is known to answer.
    pub(crate) is_last_resort: bool,
    subset_tags: MetadataTags,
    socket_tags: MetadataTags,
}

impl EndpointView {
    pub(super) fn all_of(assignment: &ClusterLoadAssignment) -> Vec<EndpointView> {
        let mut all = Vec::new();
        for group in &assignment.endpoints {
            let zone = group.locality.as_ref().map_or("", |it| &it.zone);
            for endpoint in &group.lb_endpoints {
                let tags = |namespace| tags_in(&endpoint.metadata, namespace);
                let (host, port) = socket_of(match &endpoint.host_identifier {
                    Some(HostIdentifier::Endpoint(endpoint)) => endpoint.address.as_ref(),
                    _ => None,
                });

                let labels = tags("io.kuma.labels").unwrap_or_default();
                let is_terminating = labels.get(NOT_READY).is_some_and(|it| it == TERMINATING);

                all.push(EndpointView {
                    host: host.to_owned(),
                    port,
                    zone: zone.to_owned(),
                    priority: group.priority,
                    is_last_resort: tags(LAST_RESORT_METADATA).is_some() && !is_terminating,
                    subset_tags: tags("envoy.lb").unwrap_or_default(),
                    socket_tags: tags("envoy.transport_socket_match").unwrap_or_default(),
                });
            }
        }
        all
    }

    pub(crate) fn address(&self) -> String {
        join_host_port(&self.host, self.port)
    }

    pub(crate) fn is_in(&self, subset: &MetadataTags) -> bool {
        has_all(&self.subset_tags, subset)
    }
}
