//! TrafficTrace. A MeshTrace replaces it on each listener that it traces.

use super::{Call, ChosenBy, Legacy};
use crate::{
    policies::{collector::Target, conf::decimal, trace as successor},
    view::ProxyView,
    wire::{
        proto::{boolv, transport_socket},
        resources::{Chain, ProxyPart, ResourceSet, TLS},
    },
};
use envoy_types::pb::envoy::{
    config::cluster::v3::cluster::TransportSocketMatch,
    extensions::{
        filters::network::http_connection_manager::v3::http_connection_manager::Tracing,
        transport_sockets::tls::v3::UpstreamTlsContext,
    },
    r#type::v3::Percent,
};
use ikada_message::message;
use ikada_model::{
    Kind, Mesh, Resource,
    kinds::{mesh_trace::Backend, traffic_trace::TrafficTrace},
};
use ikada_policy::{external::skips_verification, legacy::for_proxy};
use std::{net::IpAddr, sync::Arc};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    chosen: ChosenBy::Proxy,
    chain: Some(chain),
    ..Legacy::of(Kind::TrafficTrace)
};

/// The name of a collector's cluster begins with this.
pub(in crate::policies) const CLUSTER_PREFIX: &str = "tracing:";

/// A tracing backend of the mesh.
struct Collector {
    cluster: String,
    backend: Backend,
    target: Target,
    sampling: Option<f64>,
}

impl Collector {
    /// `None` if the mesh lacks the policy's backend.
    fn of(mesh: &Mesh, policy: &Resource) -> Option<Collector> {
        let conf = &policy.view::<TrafficTrace>()?.conf;
        let converted = conf.successor(mesh)?;
        let backend = converted.backends?.pop()?;
        let url = backend
            .zipkin
            .as_ref()
            .map(|zipkin| &zipkin.url)
            .or(backend.datadog.as_ref().map(|datadog| &datadog.url))?;
        let cluster = format!("{CLUSTER_PREFIX}{}", conf.backend(mesh)?.name);
        let target = successor::target_at(url)?;
        Some(Collector {
            cluster,
            target,
            sampling: decimal(converted.sampling.and_then(|s| s.overall).as_ref()),
            backend,
        })
    }

    fn of_proxy(proxy: &ProxyView<'_>) -> Option<Collector> {
        Collector::of(proxy.mesh, policy(proxy)?)
    }

    /// `suffix` follows the name of the service where Datadog tells directions apart.
    fn trace(&self, chain: &mut Chain, service: &str, suffix: &str, spawns_upstream_span: bool) {
        for hcm in chain.hcms_mut() {
            hcm.manager.tracing = Some(message!(Tracing {
                overall_sampling: self.sampling.map(|value| message!(Percent { value })),
                provider: successor::provider(
                    &self.backend,
                    &self.cluster,
                    &self.target,
                    service,
                    |service| format!("{service}_{suffix}"),
                ),
                spawn_upstream_span: boolv(spawns_upstream_span),
            }));
        }
    }
}

/// The TrafficTrace of a proxy.
pub(super) fn policy<'a>(proxy: &ProxyView<'a>) -> Option<&'a Arc<Resource>> {
    for_proxy(
        proxy.world.list_in(Kind::TrafficTrace, proxy.mesh_name),
        proxy.dataplane,
    )
}

fn chain(chain: &mut Chain, policy: Option<&Resource>, call: &Call<'_>) {
    if let (Some(collector), Some(reporter)) = (
        policy.and_then(|policy| Collector::of(call.mesh, policy)),
        call.reporter,
    ) {
        collector.trace(
            chain,
            &reporter.service,
            &format!("OUTBOUND_{}", call.service),
            false,
        );
    }
}

pub(super) fn inbounds(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    let Some(collector) = Collector::of_proxy(proxy) else {
        return;
    };
    for item in set
        .listeners
        .values_mut()
        .filter(|item| matches!(item.part, ProxyPart::Inbound(..)))
    {
        let of_inbound = |key: &ikada_policy::InboundKey| {
            proxy
                .dataplane
                .networking
                .inbound
                .iter()
                .find(|inbound| inbound.port == key.port)?
                .service()
        };
        let own = if let ProxyPart::Inbound(key, _) = &item.part {
            of_inbound(key)
        } else {
            None
        };
        let service = own.map_or_else(|| proxy.dataplane.identifying_service(), str::to_owned);
        item.chains
            .iter_mut()
            .for_each(|chain| collector.trace(chain, &service, "INBOUND", false));
    }
}

/// Traces the requests through a chain of a builtin gateway.
pub(crate) fn gateway(proxy: &ProxyView<'_>, chain: &mut Chain) {
    if let Some(collector) = Collector::of_proxy(proxy) {
        collector.trace(
            chain,
            &proxy.dataplane.identifying_service(),
            "INBOUND",
            true,
        );
    }
}

/// Adds the cluster of the collector.
pub(crate) fn add_cluster(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    let Some(Collector {
        cluster,
        mut target,
        ..
    }) = Collector::of_proxy(proxy)
    else {
        return;
    };
    let is_unverified = target.tls && policy(proxy).is_some_and(|it| skips_verification(it));
    target.tls &= !is_unverified;

    let mut item = target.cluster(proxy, &cluster);
    if is_unverified {
        let sni = if target.host.parse::<IpAddr>().is_ok() {
            String::new()
        } else {
            target.host.clone()
        };
        let socket = transport_socket(
            TLS,
            &message!(UpstreamTlsContext {
                sni,
                allow_renegotiation: true,
            }),
        );
        item.cluster.transport_socket_matches = vec![message!(TransportSocketMatch {
            name: target.host,
            r#match: Some(Default::default()),
            transport_socket: Some(socket),
        })];
    }
    set.add_cluster(item);
}
