//! MeshTrace.

use super::{
    Added, OnOutbounds, Outgoing,
    collector::{self, Target},
    conf::{self, decimal},
    gateway::Listening,
    outbound_rules::Lookup,
    reporter::Reporter,
};
use crate::{
    destination,
    view::ProxyView,
    wire::{
        encode::{pack, unpack},
        proto::boolv,
        resources::{Chain, Hcm, ListenerItem, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::{
    envoy::{
        config::trace::v3::{
            DatadogConfig, OpenTelemetryConfig, ZipkinConfig, tracing,
            zipkin_config::CollectorEndpointVersion,
        },
        extensions::filters::network::http_connection_manager::v3::http_connection_manager::Tracing,
        r#type::{
            tracing::v3::{CustomTag, custom_tag},
            v3::Percent,
        },
    },
    google::protobuf::Any,
};
use ikada_message::message;
use ikada_model::{
    kinds::mesh_trace::{Backend, BackendType, Conf, ZipkinVersion},
    labels::WORKLOAD,
    policy::common::IntOrString,
    url::RequestUri,
};
use ikada_policy::{InboundKey, TypedMatch, budget};
use serde::{Deserialize, Serialize};

pub(super) const OUTBOUND: OnOutbounds = OnOutbounds::Edits {
    found: Lookup::Context,
    chain: Some(outbound_chain),
    cluster: None,
};

/// Where Zipkin takes spans. Envoy needs a path, so this stands in when the URL has none.
const ZIPKIN_PATH: &str = "/api/v2/spans";

/// What a MeshTrace says of a proxy, with the cluster of its collector.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Tracer {
    /// As JSON.
    conf: String,
    cluster: String,
    /// Of an OpenTelemetry backend that nothing has the labels of there is none.
    target: Option<Target>,
}

impl Tracer {
    /// `None`: nothing is traced.
    pub(super) fn new(proxy: &ProxyView<'_>, rules: &TypedMatch) -> Option<Tracer> {
        let given = &rules.single.as_ref()?.conf;
        let conf: Conf = conf::read(given);
        let backend = conf.backends.as_ref()?.first()?;
        let target = target(proxy, backend);
        let kind = match backend.backend_type {
            BackendType::Zipkin => "zipkin",
            BackendType::Datadog => "datadog",
            BackendType::OpenTelemetry if proxy.naming.unified => "otel",
            BackendType::OpenTelemetry => "opentelemetry",
        };
        let cluster = match &target {
            Some(target) if proxy.naming.unified => {
                format!("system_meshtrace_{kind}_{}", target.clean_name())
            }
            _ => format!("meshtrace:{kind}"),
        };
        Some(Tracer {
            conf: given.to_string(),
            cluster,
            target,
        })
    }
}

fn target(proxy: &ProxyView<'_>, backend: &Backend) -> Option<Target> {
    let url = match backend.backend_type {
        BackendType::Zipkin => &backend.zipkin.as_ref()?.url,
        BackendType::Datadog => &backend.datadog.as_ref()?.url,
        BackendType::OpenTelemetry => {
            return collector::resolve(proxy, backend.open_telemetry.as_ref()?);
        }
    };
    target_at(url)
}

/// The collector at a URL.
pub(super) fn target_at(url: &str) -> Option<Target> {
    let uri = RequestUri::parse(url)?;
    let tls = uri.scheme.eq_ignore_ascii_case("https");
    Some(Target {
        name: url.to_owned(),
        host: uri
            .host
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned(),
        port: uri.port.parse().unwrap_or(if tls { 443 } else { 80 }),
        http: true,
        relay: None,
        tls,
        path: uri.path.to_owned(),
    })
}

/// Requests that come in.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    if rules.single.is_none() {
        return;
    }
    let reporter = Reporter::new(proxy, &TypedMatch::default(), rules);
    let Some(tracing) = tracing_of(&reporter, |service| format!("{service}_INBOUND")) else {
        return;
    };
    for chain in set
        .listeners
        .values_mut()
        .filter(|l| matches!(l.part, ProxyPart::Inbound(..)))
        .flat_map(|l| &mut l.chains)
    {
        chain.hcms_mut().for_each(|hcm| trace(hcm, &tracing));
    }
}

/// Requests through a zone proxy. One without a service goes by its workload or its name.
pub(super) fn zone_listener(
    proxy: &ProxyView<'_>,
    chains: &mut [Chain],
    _: &InboundKey,
    rules: &TypedMatch,
) {
    let mut reporter = Reporter::new(proxy, &TypedMatch::default(), rules);
    let resource = proxy.context.dataplane;
    if proxy.dataplane.networking.inbound.is_empty() {
        reporter.service = resource
            .label(WORKLOAD)
            .unwrap_or(resource.name())
            .to_owned();
    }
    let Some(tracing) = tracing_of(&reporter, str::to_owned) else {
        return;
    };
    chains
        .iter_mut()
        .flat_map(Chain::hcms_mut)
        .for_each(|hcm| trace(hcm, &tracing));
}

fn trace(hcm: &mut Hcm, tracing: &Tracing) {
    crate::budget::copy(tracing);
    hcm.manager.tracing = Some(tracing.clone());
}

/// The cluster of the collector.
pub(super) fn clusters(proxy: &ProxyView<'_>, to: &mut Added<'_>, rules: &TypedMatch) {
    let Some(Tracer {
        conf,
        cluster,
        target: Some(target),
    }) = Tracer::new(proxy, rules)
    else {
        return;
    };
    let conf: Conf = serde_json::from_str(&conf).unwrap_or_default();
    let otlp = conf
        .backends
        .iter()
        .flatten()
        .any(|b| b.backend_type == BackendType::OpenTelemetry);
    to.dynamic.relays.add(target.relay.as_ref(), "traces", None);
    to.set.add_cluster(if otlp {
        target.otlp_cluster(proxy, &cluster)
    } else {
        target.cluster(proxy, &cluster)
    });
}

/// Requests to a destination.
fn outbound_chain(chain: &mut Chain, outbound: &Outgoing<'_>) {
    let Some(reporter) = outbound.reporter else {
        return;
    };
    let destination = match &outbound.destination.target {
        destination::Target::Resource { resource, .. }
            if resource.kind() == ikada_model::Kind::MeshExternalService =>
        {
            return;
        }
        // Dashboards go by the service name, so unified naming does not change it.
        destination::Target::Resource { resource, port } => {
            destination::legacy_name(resource, port)
        }
        destination::Target::Legacy { .. } => outbound.destination.label().to_owned(),
    };
    let Some(tracing) = tracing_of(reporter, |service| {
        format!("{service}_OUTBOUND_{destination}")
    }) else {
        return;
    };
    chain.hcms_mut().for_each(|hcm| trace(hcm, &tracing));
}

/// `split`: name of a service for one direction.
fn tracing_of(reporter: &Reporter, split: impl Fn(&str) -> String) -> Option<Tracing> {
    let tracer = reporter.tracer.as_ref()?;
    budget::bytes(8 * tracer.conf.len());
    let mut conf: Conf = serde_json::from_str(&tracer.conf).ok()?;
    for zipkin in conf
        .backends
        .iter_mut()
        .flatten()
        .filter_map(|backend| backend.zipkin.as_mut())
    {
        zipkin.shared_span_context.get_or_insert(true);
    }
    let backend = conf.backends.as_ref()?.first()?;
    let percent =
        |value: Option<&IntOrString>| decimal(value).map(|value| message!(Percent { value }));
    let sampling = conf.sampling.as_ref();
    let mut tags: Vec<CustomTag> = conf
        .tags
        .iter()
        .flatten()
        .filter_map(|tag| {
            let value = match (&tag.header, &tag.literal) {
                (Some(header), _) => {
                    custom_tag::Type::RequestHeader(message!(custom_tag::Header {
                        name: header.name.clone(),
                        default_value: header.default.clone().unwrap_or_default(),
                    }))
                }
                (None, Some(text)) => literal(text),
                (None, None) => return None,
            };
            Some(message!(CustomTag {
                tag: tag.name.clone(),
                r#type: Some(value),
            }))
        })
        .collect();
    for (name, value) in [
        ("kuma.mesh", &reporter.mesh),
        ("kuma.zone", &reporter.zone),
        ("kuma.workload", &reporter.workload),
    ] {
        if !value.is_empty() && tags.iter().all(|t| t.tag != name) {
            tags.push(message!(CustomTag {
                tag: name.to_owned(),
                r#type: Some(literal(value)),
            }));
        }
    }
    Some(message!(Tracing {
        overall_sampling: percent(sampling.and_then(|s| s.overall.as_ref())),
        client_sampling: percent(sampling.and_then(|s| s.client.as_ref())),
        random_sampling: percent(sampling.and_then(|s| s.random.as_ref())),
        custom_tags: tags,
        provider: tracer.target.as_ref().and_then(|target| {
            provider(backend, &tracer.cluster, target, &reporter.service, split)
        }),
        spawn_upstream_span: boolv(false),
    }))
}

fn literal(value: &str) -> custom_tag::Type {
    custom_tag::Type::Literal(message!(custom_tag::Literal {
        value: value.to_owned(),
    }))
}

pub(super) fn provider(
    backend: &Backend,
    cluster: &str,
    target: &Target,
    service: &str,
    split: impl Fn(&str) -> String,
) -> Option<tracing::Http> {
    let of = |name: &str, config: Any| {
        message!(tracing::Http {
            name: name.to_owned(),
            config_type: Some(tracing::http::ConfigType::TypedConfig(config)),
        })
    };
    Some(match backend.backend_type {
        BackendType::Zipkin => {
            let zipkin = backend.zipkin.as_ref()?;
            let version = match zipkin.api_version {
                Some(ZipkinVersion::HttpProto) => CollectorEndpointVersion::HttpProto,
                Some(ZipkinVersion::HttpJson) | None => CollectorEndpointVersion::HttpJson,
            };
            let host = RequestUri::parse(&zipkin.url).map(|uri| {
                if uri.port.is_empty() {
                    uri.host.to_owned()
                } else {
                    format!("{}:{}", uri.host, uri.port)
                }
            });
            let config = message!(ZipkinConfig {
                collector_cluster: cluster.to_owned(),
                collector_endpoint: if target.path.is_empty() {
                    ZIPKIN_PATH
                } else {
                    &target.path
                }
                .to_owned(),
                trace_id_128bit: zipkin.trace_id_128bit.unwrap_or(false),
                shared_span_context: zipkin.shared_span_context.and_then(boolv),
                collector_endpoint_version: version as i32,
                collector_hostname: host.unwrap_or_default(),
            });
            of("envoy.tracers.zipkin", pack(&config))
        }
        BackendType::Datadog => {
            let splits = backend.datadog.as_ref()?.split_service.unwrap_or(false);
            let service_name = if splits {
                split(service)
            } else {
                service.to_owned()
            };
            of(
                "envoy.tracers.datadog",
                pack(&message!(DatadogConfig {
                    collector_cluster: cluster.to_owned(),
                    service_name,
                })),
            )
        }
        BackendType::OpenTelemetry => {
            let (grpc_service, http_service) = target.otlp(cluster, "traces");
            let config = message!(OpenTelemetryConfig {
                grpc_service,
                http_service,
                service_name: service.to_owned(),
            });
            of("envoy.tracers.opentelemetry", pack(&config))
        }
    })
}

/// Requests through a gateway. The way to the backend is a span of its own.
pub(super) fn gateway(item: &mut ListenerItem, port: &Listening<'_>) {
    if port.rules.single.is_none() {
        return;
    }
    let reporter = Reporter::new(port.proxy, &TypedMatch::default(), port.rules);
    let Some(mut tracing) = tracing_of(&reporter, |service| format!("{service}_INBOUND")) else {
        return;
    };
    tracing.spawn_upstream_span = boolv(true);
    if let Some(tracing::http::ConfigType::TypedConfig(config)) = tracing
        .provider
        .as_mut()
        .and_then(|provider| provider.config_type.as_mut())
        && let Some(zipkin) = unpack::<ZipkinConfig>(config)
    {
        #[expect(deprecated, reason = "the field that Kuma writes")]
        let split = message!(ZipkinConfig {
            split_spans_for_request: true,
            ..zipkin
        });
        *config = pack(&split);
    }
    item.chains
        .iter_mut()
        .flat_map(Chain::hcms_mut)
        .for_each(|hcm| trace(hcm, &tracing));
}
