//! Where logs and traces go: servers outside of the mesh.

use crate::{
    parts::relay::{self, Relay},
    view::ProxyView,
    wire::{
        hcm::static_cluster,
        naming::socket_path,
        proto::{pipe, seconds, socket},
        resources::{ClusterItem, HttpVersion, ProxyPart},
        tls,
    },
};
use envoy_types::pb::envoy::config::{
    cluster::v3::cluster::{ClusterDiscoveryType, DiscoveryType, DnsLookupFamily},
    core::v3::{GrpcService, HttpService, HttpUri, grpc_service, http_uri::HttpUpstreamType},
};
use ikada_message::message;
use ikada_model::{
    Kind,
    kinds::mesh_open_telemetry_backend::{MeshOpenTelemetryBackend, Protocol},
    policy::otel::Collector,
    url::join_host_port,
};
use ikada_policy::{backend::oldest_with_labels, budget};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::net::IpAddr;

/// Port of OTLP over gRPC.
const OTLP: u32 = 4317;

/// A server, as Envoy speaks to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Target {
    /// Of the backend, or its address.
    pub(super) name: String,
    pub(super) host: String,
    pub(super) port: u32,
    /// Not over gRPC.
    pub(super) http: bool,
    pub(super) tls: bool,
    /// Before the path of a signal.
    pub(super) path: String,
    /// In place of host and port: Envoy speaks gRPC to its sidecar.
    pub(super) relay: Option<Relay>,
}

/// `host[:port]`; several colons without brackets are those of an IPv6 address.
fn split(endpoint: &str) -> (&str, u32) {
    let (host, port) = match endpoint
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'))
    {
        Some((host, rest)) => (host, rest.strip_prefix(':')),
        None if endpoint.matches(':').count() == 1 => endpoint
            .split_once(':')
            .map_or((endpoint, None), |(host, port)| (host, Some(port))),
        None => (endpoint, None),
    };
    (host, port.and_then(|p| p.parse().ok()).unwrap_or(OTLP))
}

/// The collector that a policy means. `None`: nothing has the labels.
pub(super) fn resolve(proxy: &ProxyView<'_>, given: &Collector) -> Option<Target> {
    if let Some(endpoint) = given.endpoint() {
        let (host, port) = split(endpoint);
        return Some(Target {
            name: endpoint.to_owned(),
            host: host.to_owned(),
            port,
            ..Target::default()
        });
    }
    let wanted = given.backend_ref.as_ref()?.labels.as_ref()?;
    let resource = oldest_with_labels(
        proxy
            .world
            .list_in(Kind::MeshOpenTelemetryBackend, proxy.mesh_name)
            .inspect(|_| budget::steps(1)),
        wanted,
    )?;
    let backend = resource.view::<MeshOpenTelemetryBackend>()?;
    let endpoint = backend.endpoint.clone().unwrap_or_default();
    let here = || {
        proxy
            .context
            .metadata
            .dynamic
            .get("HOST_IP")
            .and_then(Value::as_str)
            .unwrap_or("127.0.0.1")
            .to_owned()
    };
    let port = if endpoint.port == 0 {
        OTLP
    } else {
        endpoint.port
    };
    let http = backend.protocol == Protocol::Http;
    let name = resource.display_name().to_owned();
    let tls = http && port == 443;
    let path = endpoint.path.unwrap_or_default();
    let host = endpoint.address.filter(|a| !a.is_empty());
    let meta = proxy.context.metadata;
    let is_own = meta.has_feature(relay::OWN_FEATURE);
    if !is_own && !meta.has_feature(relay::FEATURE) {
        return Some(Target {
            name,
            host: host.unwrap_or_else(here),
            port,
            http,
            tls,
            path,
            relay: None,
        });
    }
    let socket = socket_path(&meta.workdir, &format!("kuma-otel-{name}"));
    let endpoint = join_host_port(&host.unwrap_or_default(), port);
    let authority = if is_own { "localhost" } else { "" }.to_owned();
    let relay = Relay {
        name: name.clone(),
        socket,
        authority,
        endpoint,
        http,
        tls,
        path,
        env: backend.env.clone().unwrap_or_default(),
    };
    Some(Target {
        name,
        relay: Some(relay),
        ..Target::default()
    })
}

impl Target {
    /// As names of resources have it.
    pub(super) fn clean_name(&self) -> String {
        self.name
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
            .collect()
    }

    /// Its cluster.
    pub(super) fn cluster(&self, proxy: &ProxyView<'_>, name: &str) -> ClusterItem {
        let address = self.relay.as_ref().map_or_else(
            || socket(&self.host, self.port),
            |relay| pipe(&relay.socket),
        );
        let mut item = static_cluster(name, address, ProxyPart::System);
        if self.relay.is_none() && self.host.parse::<IpAddr>().is_err() {
            item.cluster.cluster_discovery_type =
                Some(ClusterDiscoveryType::Type(DiscoveryType::StrictDns as i32));
            // By default Envoy prefers IPv6 addresses, which a machine with an IPv4 address may be
            // unable to reach.
            let own = &proxy.dataplane.networking.address;
            if !proxy.world.resolve(own).unwrap_or(own).contains(':') {
                item.cluster.dns_lookup_family = DnsLookupFamily::V4Only as i32;
            }
        }
        if self.tls && proxy.context.metadata.lacks_system_ca {
            // Envoy would reject a whole update that names a missing file.
            let assignments = item.cluster.load_assignment.iter_mut();
            assignments.for_each(|assignment| assignment.endpoints.clear());
        } else if self.tls {
            item.cluster.transport_socket =
                Some(tls::external(&self.host, &proxy.context.metadata.system_ca));
        }
        item.track();
        item
    }

    /// The same for OTLP.
    pub(super) fn otlp_cluster(&self, proxy: &ProxyView<'_>, name: &str) -> ClusterItem {
        let mut item = self.cluster(proxy, name);
        if !self.http {
            item.speak(HttpVersion::Two);
        }
        item
    }

    /// How a signal gets to it: over gRPC, or by HTTP to its path.
    pub(super) fn otlp(
        &self,
        cluster: &str,
        signal: &str,
    ) -> (Option<GrpcService>, Option<HttpService>) {
        if !self.http {
            let authority = self
                .relay
                .as_ref()
                .map_or("", |relay| &relay.authority)
                .to_owned();
            let envoy = message!(grpc_service::EnvoyGrpc {
                cluster_name: cluster.to_owned(),
                authority,
            });
            let target = Some(grpc_service::TargetSpecifier::EnvoyGrpc(envoy));
            return (
                Some(message!(GrpcService {
                    target_specifier: target,
                })),
                None,
            );
        }
        let scheme = if self.tls { "https" } else { "http" };
        let uri = format!(
            "{scheme}://{}{}/v1/{signal}",
            join_host_port(&self.host, self.port),
            self.path.trim_end_matches('/')
        );
        let uri = message!(HttpUri {
            uri,
            timeout: seconds(10),
            http_upstream_type: Some(HttpUpstreamType::Cluster(cluster.to_owned())),
        });
        (
            None,
            Some(message!(HttpService {
                http_uri: Some(uri),
            })),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints() {
        for (endpoint, host, port) in [
            ("otel", "otel", OTLP),
            ("otel:80", "otel", 80),
            ("::1", "::1", OTLP),
            ("[::1]:80", "::1", 80),
            ("[::1]", "::1", OTLP),
            ("a:b", "a", OTLP),
        ] {
            assert_eq!(split(endpoint), (host, port), "{endpoint}");
        }
    }
}
