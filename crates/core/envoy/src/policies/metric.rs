//! MeshMetric: the sidecar collects metrics of Envoy and of applications, and this tells it from
//! where, and who gets them.

use super::{Added, collector, conf};
use crate::{
    parts::prometheus,
    view::ProxyView,
    wire::{
        hcm::{http, manager, prefix_route, static_cluster, to_cluster},
        naming::socket_path,
        proto::{boolv, pipe, sanitize, socket},
        resources::{Chain, ListenerItem, ProxyPart, http_filter},
        tls,
    },
};
use envoy_types::pb::envoy::{
    config::{core::v3::TrafficDirection, listener::v3::Listener},
    extensions::filters::http::grpc_stats::v3::FilterConfig as GrpcStats,
};
use ikada_message::message;
use ikada_model::{
    GoDuration,
    kinds::mesh_metric::{BackendType, Conf, OpenTelemetry, Prometheus, Sidecar, TlsMode},
    labels,
};
use ikada_policy::TypedMatch;
use serde::Serialize;
use std::collections::BTreeMap;

/// Where the sidecar reads its part, and where it answers Envoy.
const PATH: &str = "/meshmetric";
/// Name of a Prometheus that has none.
const DEFAULT: &str = "default-backend";

// The bodies are those of a stock control plane to the byte, as the sidecar tells by their hash
// whether anything is new.

#[derive(Serialize)]
struct Body {
    observability: Observability,
}

#[derive(Serialize)]
struct Observability {
    metrics: Metrics,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Metrics {
    applications: Option<Vec<Application>>,
    backends: Vec<Backend>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sidecar: Option<Sidecar>,
    extra_labels: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct Application {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    path: String,
    port: u32,
    address: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Backend {
    r#type: BackendType,
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    open_telemetry: Option<Endpoint>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    endpoint: String,
    refresh_interval: GoDuration,
}

/// Adds what a proxy needs for the backends of its MeshMetric; without any, for `Mesh.metrics`.
pub(super) fn add(proxy: &ProxyView<'_>, to: &mut Added<'_>, rules: &TypedMatch) {
    let conf: Conf = rules
        .single
        .as_ref()
        .map(|rule| conf::read(&rule.conf))
        .unwrap_or_default();
    let given = conf.backends.as_deref().unwrap_or_default();
    if given.is_empty() {
        return prometheus::generate(proxy, to.set);
    }
    let mut backends = Vec::new();
    let mut clients = BTreeMap::new();
    let listeners = given
        .iter()
        .filter(|b| b.backend_type == BackendType::Prometheus)
        .filter_map(|b| b.prometheus.as_ref());
    for prometheus in listeners.clone() {
        // One port has room for one listener.
        if *clients
            .entry(prometheus.port)
            .or_insert(&prometheus.client_id)
            == &prometheus.client_id
        {
            let all = listeners.clone().map(|it| it.port);
            let port = prometheus::served_port(proxy.context.dataplane, prometheus.port, all);
            add_prometheus(proxy, to, prometheus, port);
        }
        if backends.is_empty() {
            backends.push(Backend {
                r#type: BackendType::Prometheus,
                name: None,
                open_telemetry: None,
            });
        }
    }
    let collectors = given
        .iter()
        .filter(|b| b.backend_type == BackendType::OpenTelemetry);
    backends
        .extend(collectors.filter_map(|b| add_collector(proxy, to, b.open_telemetry.as_ref()?)));
    let application = |a: ikada_model::kinds::mesh_metric::Application| Application {
        name: a.name,
        path: a.path.unwrap_or_else(|| "/metrics".to_owned()),
        port: a.port,
        address: a.address.unwrap_or_default(),
    };
    let applications = conf
        .applications
        .filter(|_| !is_only_zone_proxy(proxy))
        .map(|all| all.into_iter().map(application).collect());
    let metrics = Metrics {
        applications,
        backends,
        sidecar: conf.sidecar,
        extra_labels: extra_labels(proxy),
    };
    if let Ok(body) = serde_json::to_string(&Body {
        observability: Observability { metrics },
    }) {
        to.dynamic.add(PATH, body.into());
    }
}

/// A listener that Prometheus asks; the sidecar answers behind it.
fn add_prometheus(proxy: &ProxyView<'_>, to: &mut Added<'_>, given: &Prometheus, port: u32) {
    let meta = proxy.context.metadata;
    let resource = proxy.context.dataplane;
    // Envoy would reject one of the two listeners, and that might be the inbound.
    if port == meta.admin_port || prometheus::is_taken(proxy.dataplane, port) {
        return;
    }
    let name = given
        .client_id
        .as_deref()
        .filter(|n| !n.is_empty())
        .unwrap_or(DEFAULT);
    let (cluster, listener) = match proxy.naming.unified {
        true => (
            format!("system_meshmetric_prometheus_{}", sanitize(name)),
            format!("system_meshmetric_prometheus_{}", sanitize(name)),
        ),
        false => (
            "_kuma:metrics:hijacker".to_owned(),
            format!("_kuma:metrics:prometheus:{name}"),
        ),
    };
    let hijacker = socket_path(
        &meta.workdir,
        &format!("kuma-mh-{}-{}", resource.name(), proxy.mesh_name),
    );
    to.set
        .add_cluster(static_cluster(&cluster, pipe(&hijacker), ProxyPart::System));
    let mut action = to_cluster(&cluster);
    action.prefix_rewrite = PATH.to_owned();
    let hcm = manager(
        &listener,
        &proxy.loopback(),
        "",
        &listener,
        vec![prefix_route(&given.path, action)],
    );
    let files = (&meta.metrics_cert, &meta.metrics_key);
    let transport_socket = match given.tls.map_or(TlsMode::Disabled, |tls| tls.mode) {
        TlsMode::ProvidedTLS if !files.0.is_empty() && !files.1.is_empty() => {
            Some(tls::from_files(files.0, files.1))
        }
        // Whoever asks has to be a member of the mesh.
        TlsMode::ActiveMTLSBackend if proxy.inbound_tls().is_some() => {
            to.set.uses_mesh_secrets = true;
            Some(tls::downstream(proxy.membership))
        }
        _ => None,
    };
    let address = &proxy.dataplane.networking.address;
    to.set.add_listener(ListenerItem {
        listener: message!(Listener {
            stat_prefix: proxy.naming.stat_prefix(&listener),
            name: listener,
            address: socket(proxy.world.resolve(address).unwrap_or(address), port),
            traffic_direction: TrafficDirection::Inbound as i32,
            bypass_overload_manager: meta.sheds_load,
            enable_reuse_port: boolv(meta.has_feature("feature-reuse-port")),
        }),
        chains: vec![Chain {
            filters: vec![http(hcm)],
            transport_socket,
            ..Default::default()
        }],
        part: ProxyPart::System,
    });
}

/// The sidecar sends metrics to a socket of Envoy, which sends them on; one that relays sends them
/// itself.
fn add_collector(
    proxy: &ProxyView<'_>,
    to: &mut Added<'_>,
    given: &OpenTelemetry,
) -> Option<Backend> {
    // It speaks gRPC, which nobody translates on the way.
    let target = collector::resolve(proxy, &given.collector).filter(|t| !t.http)?;
    let refresh_interval = given.refresh_interval.unwrap_or(GoDuration::from_secs(60));
    if target.relay.is_some() {
        to.dynamic
            .relays
            .add(target.relay.as_ref(), "metrics", Some(refresh_interval));
        return None;
    }
    let clean = target.name.replace('/', "").replace(':', "-");
    let name = match proxy.naming.unified {
        true => format!("system_meshmetric_otel_{}", target.clean_name()),
        false => format!("_kuma:metrics:opentelemetry:{clean}"),
    };
    let endpoint = socket_path(
        &proxy.context.metadata.workdir,
        &format!("kuma-otel-{clean}"),
    );
    let mut hcm = manager(
        &name,
        &proxy.loopback(),
        "",
        &name,
        vec![prefix_route("/", to_cluster(&name))],
    );
    let stats = message!(GrpcStats {
        emit_filter_state: true,
    });
    hcm.manager
        .http_filters
        .insert(0, http_filter("envoy.filters.http.grpc_stats", &stats));
    let mut collector = target.otlp_cluster(proxy, &name);
    // This kind comes after MeshCircuitBreaker.
    collector.cluster.circuit_breakers = None;
    to.set.add_cluster(collector);
    to.set.add_listener(ListenerItem {
        listener: message!(Listener {
            name,
            address: pipe(&endpoint),
            bypass_overload_manager: proxy.context.metadata.sheds_load,
        }),
        chains: vec![Chain {
            filters: vec![http(hcm)],
            ..Default::default()
        }],
        part: ProxyPart::System,
    });
    Some(Backend {
        r#type: BackendType::OpenTelemetry,
        name: Some(clean),
        open_telemetry: Some(Endpoint {
            endpoint,
            refresh_interval,
        }),
    })
}

/// What tells the metrics of proxies apart.
fn extra_labels(proxy: &ProxyView<'_>) -> BTreeMap<String, String> {
    let resource = proxy.context.dataplane;
    let mut all = if proxy.naming.unified {
        BTreeMap::new()
    } else {
        prometheus::tag_labels(proxy.dataplane)
    };
    let mut put = |name: &str, value: &str| {
        if !value.is_empty() {
            all.insert(name.to_owned(), value.to_owned());
        }
    };
    let workload = resource.label(labels::WORKLOAD).unwrap_or_default();
    put("mesh", proxy.mesh_name);
    put("zone", resource.label(labels::ZONE).unwrap_or_default());
    put("kuma.proxy_role", role(proxy));
    put(
        "kuma.workload",
        if is_only_zone_proxy(proxy) {
            ""
        } else {
            workload
        },
    );
    if !proxy.naming.unified {
        put("dataplane", resource.name());
        if proxy.dataplane.is_builtin_gateway() {
            let gateway = ikada_policy::select::selected_gateway(
                proxy.world.unrecorded(),
                resource,
                proxy.dataplane,
            );
            put(
                "kuma_io_mesh_gateway",
                gateway.map_or("", |gateway| gateway.name()),
            );
        }
        let service = proxy.dataplane.services().into_iter().next();
        put(
            "service",
            service
                .as_deref()
                .filter(|_| workload.is_empty())
                .unwrap_or_default(),
        );
    }
    all
}

/// There is no application beside it.
fn is_only_zone_proxy(proxy: &ProxyView<'_>) -> bool {
    let networking = &proxy.dataplane.networking;
    !networking.listeners.is_empty()
        && networking.inbound.is_empty()
        && networking.gateway.is_none()
}

fn role(proxy: &ProxyView<'_>) -> &'static str {
    match ["ZoneIngress", "ZoneEgress"].map(|kind| {
        proxy
            .dataplane
            .networking
            .listeners
            .iter()
            .any(|l| l.kind == kind)
    }) {
        _ if proxy.dataplane.is_gateway() => "gateway",
        [true, true] => "zone-proxy",
        [true, false] => "zone-ingress",
        [false, true] => "zone-egress",
        [false, false] => "sidecar",
    }
}
