//! The extensions that a build of Envoy may lack: those that Ikada generates, and those that
//! patches often add. Envoy itself rejects a resource with any other that it lacks.

use Purpose::{Statistics, Telemetry, Traffic};

/// What is lost without an extension.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It adds statistics that no policy has asked for.
    Statistics,
    /// It writes the logs or traces of a policy.
    Telemetry,
    /// It protects or changes traffic, so it is never left out.
    Traffic,
}

pub(super) struct Extension {
    pub(super) purpose: Purpose,
    pub(super) name: &'static str,
    /// The message of its configuration, by which Envoy finds it.
    pub(super) config: &'static str,
}

const fn extension(purpose: Purpose, name: &'static str, config: &'static str) -> Extension {
    Extension {
        purpose,
        name,
        config,
    }
}

pub(super) const EXTENSIONS: &[Extension] = &[
    extension(
        Statistics,
        "envoy.filters.network.kafka_broker",
        "envoy.extensions.filters.network.kafka_broker.v3.KafkaBroker",
    ),
    extension(
        Statistics,
        "envoy.filters.http.grpc_stats",
        "envoy.extensions.filters.http.grpc_stats.v3.FilterConfig",
    ),
    extension(
        Telemetry,
        "envoy.access_loggers.file",
        "envoy.extensions.access_loggers.file.v3.FileAccessLog",
    ),
    extension(
        Telemetry,
        "envoy.access_loggers.open_telemetry",
        "envoy.extensions.access_loggers.open_telemetry.v3.OpenTelemetryAccessLogConfig",
    ),
    extension(
        Telemetry,
        "envoy.access_loggers.stdout",
        "envoy.extensions.access_loggers.stream.v3.StdoutAccessLog",
    ),
    extension(
        Telemetry,
        "envoy.access_loggers.stderr",
        "envoy.extensions.access_loggers.stream.v3.StderrAccessLog",
    ),
    extension(
        Telemetry,
        "envoy.access_loggers.http_grpc",
        "envoy.extensions.access_loggers.grpc.v3.HttpGrpcAccessLogConfig",
    ),
    extension(
        Telemetry,
        "envoy.access_loggers.tcp_grpc",
        "envoy.extensions.access_loggers.grpc.v3.TcpGrpcAccessLogConfig",
    ),
    extension(
        Telemetry,
        "envoy.tracers.datadog",
        "envoy.config.trace.v3.DatadogConfig",
    ),
    extension(
        Telemetry,
        "envoy.tracers.opentelemetry",
        "envoy.config.trace.v3.OpenTelemetryConfig",
    ),
    extension(
        Telemetry,
        "envoy.tracers.zipkin",
        "envoy.config.trace.v3.ZipkinConfig",
    ),
    extension(
        Traffic,
        "envoy.filters.listener.http_inspector",
        "envoy.extensions.filters.listener.http_inspector.v3.HttpInspector",
    ),
    extension(
        Traffic,
        "envoy.filters.listener.original_dst",
        "envoy.extensions.filters.listener.original_dst.v3.OriginalDst",
    ),
    extension(
        Traffic,
        "envoy.filters.listener.proxy_protocol",
        "envoy.extensions.filters.listener.proxy_protocol.v3.ProxyProtocol",
    ),
    extension(
        Traffic,
        "envoy.filters.listener.tls_inspector",
        "envoy.extensions.filters.listener.tls_inspector.v3.TlsInspector",
    ),
    extension(
        Traffic,
        "envoy.filters.network.connection_limit",
        "envoy.extensions.filters.network.connection_limit.v3.ConnectionLimit",
    ),
    extension(
        Traffic,
        "envoy.filters.network.direct_response",
        "envoy.extensions.filters.network.direct_response.v3.Config",
    ),
    extension(
        Traffic,
        "envoy.filters.network.ext_authz",
        "envoy.extensions.filters.network.ext_authz.v3.ExtAuthz",
    ),
    extension(
        Traffic,
        "envoy.filters.network.local_ratelimit",
        "envoy.extensions.filters.network.local_ratelimit.v3.LocalRateLimit",
    ),
    extension(
        Traffic,
        "envoy.filters.network.rbac",
        "envoy.extensions.filters.network.rbac.v3.RBAC",
    ),
    extension(
        Traffic,
        "envoy.filters.network.set_filter_state",
        "envoy.extensions.filters.network.set_filter_state.v3.Config",
    ),
    extension(
        Traffic,
        "envoy.filters.network.sni_dynamic_forward_proxy",
        "envoy.extensions.filters.network.sni_dynamic_forward_proxy.v3.FilterConfig",
    ),
    extension(
        Traffic,
        "envoy.filters.network.wasm",
        "envoy.extensions.filters.network.wasm.v3.Wasm",
    ),
    extension(
        Traffic,
        "envoy.filters.http.compressor",
        "envoy.extensions.filters.http.compressor.v3.Compressor",
    ),
    extension(
        Traffic,
        "envoy.filters.http.cors",
        "envoy.extensions.filters.http.cors.v3.Cors",
    ),
    extension(
        Traffic,
        "envoy.filters.http.dynamic_forward_proxy",
        "envoy.extensions.filters.http.dynamic_forward_proxy.v3.FilterConfig",
    ),
    extension(
        Traffic,
        "envoy.filters.http.ext_authz",
        "envoy.extensions.filters.http.ext_authz.v3.ExtAuthz",
    ),
    extension(
        Traffic,
        "envoy.filters.http.ext_proc",
        "envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor",
    ),
    extension(
        Traffic,
        "envoy.filters.http.fault",
        "envoy.extensions.filters.http.fault.v3.HTTPFault",
    ),
    extension(
        Traffic,
        "envoy.filters.http.grpc_web",
        "envoy.extensions.filters.http.grpc_web.v3.GrpcWeb",
    ),
    extension(
        Traffic,
        "envoy.filters.http.jwt_authn",
        "envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication",
    ),
    extension(
        Traffic,
        "envoy.filters.http.local_ratelimit",
        "envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit",
    ),
    extension(
        Traffic,
        "envoy.filters.http.lua",
        "envoy.extensions.filters.http.lua.v3.Lua",
    ),
    extension(
        Traffic,
        "envoy.filters.http.ratelimit",
        "envoy.extensions.filters.http.ratelimit.v3.RateLimit",
    ),
    extension(
        Traffic,
        "envoy.filters.http.rbac",
        "envoy.extensions.filters.http.rbac.v3.RBAC",
    ),
    extension(
        Traffic,
        "envoy.filters.http.set_metadata",
        "envoy.extensions.filters.http.set_metadata.v3.Config",
    ),
    extension(
        Traffic,
        "envoy.filters.http.wasm",
        "envoy.extensions.filters.http.wasm.v3.Wasm",
    ),
    extension(
        Traffic,
        "envoy.filters.udp.dns_filter",
        "envoy.extensions.filters.udp.dns_filter.v3.DnsFilterConfig",
    ),
    extension(
        Traffic,
        "envoy.clusters.dynamic_forward_proxy",
        "envoy.extensions.clusters.dynamic_forward_proxy.v3.ClusterConfig",
    ),
];
