//! The clusters of rate limit services.
//!
//! The instances of Ikada's service know nothing of each other. Rendezvous hashing orders them for
//! each limited service, and each gets its own priority. All proxies of a service therefore ask the
//! same instance, and turn to the same next one when that fails.

use super::{Limited, gateway::PortLimits};
use crate::{
    clusters,
    context::type_urls,
    destination::{Destination, last_resorts},
    policies::{collector::Target, conf::duration, tls},
    view::ProxyView,
    wire::{
        proto::{seconds, u32v},
        resources::{ClusterItem, HttpVersion, ResourceSet, encoded},
    },
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::cluster::CommonLbConfig,
        core::v3::{
            HealthCheck,
            health_check::{GrpcHealthCheck, HealthChecker, TcpHealthCheck},
        },
        endpoint::v3::{ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints},
    },
    r#type::v3::Percent,
};
use ikada_message::message;
use ikada_model::{
    GoDuration, Kind, Tags, kinds::mesh_global_rate_limit::Server, labels::TAG_SERVICE,
};
use ikada_policy::{Matched, budget};
use prost::Message;
use std::{collections::BTreeMap, sync::Arc};

/// The instances that one proxy knows, and checks.
const CANDIDATES: usize = 3;
/// The questions that may be under way. Envoy's default would let a burst pass uncounted.
const MAX_QUESTIONS: u32 = 65_536;

/// Adds the clusters that the proxy's rate limit filters name.
pub(crate) fn add_clusters(proxy: &ProxyView<'_>, set: &mut ResourceSet, matched: &Matched) {
    let rules = matched.of(Kind::MeshGlobalRateLimit);
    budget::for_kind(Kind::MeshGlobalRateLimit, || {
        let of_inbounds = rules
            .inbound
            .keys()
            .filter_map(|key| Limited::of_inbound(proxy, rules, key));
        let ports = rules.gateway.by_listener.keys();
        let of_ports =
            ports.flat_map(|key| PortLimits::of(proxy, rules, key).by_hostname.into_values());
        let all: BTreeMap<String, Limited> = of_inbounds
            .chain(of_ports)
            .map(|limited| (limited.cluster(), limited))
            .collect();
        // A port of a gateway that does not speak HTTP has no filter.
        let used: Vec<_> = all
            .into_iter()
            .filter(|(name, _)| set.listeners_mention(name))
            .collect();
        for (name, limited) in used {
            let mut item = match limited.server {
                Server::Mesh(service) => in_mesh(proxy, set, matched, &name, service),
                Server::External { host, port, tls } => {
                    let mut item = Target {
                        host,
                        port: port.into(),
                        tls,
                        ..Target::default()
                    }
                    .cluster(proxy, &name);
                    watch(
                        &mut item,
                        HealthChecker::TcpHealthCheck(TcpHealthCheck::default()),
                    );
                    item
                }
            };
            item.speak(HttpVersion::Two);
            let limits = item.thresholds();
            limits.max_requests = u32v(MAX_QUESTIONS);
            limits.max_pending_requests = u32v(MAX_QUESTIONS);
            limits.max_retries = u32v(MAX_QUESTIONS);
            set.add_cluster(item);
        }
    });
}

/// `ikadactl check` reads the result. Proxies notice a returning instance soon after each other,
/// because until then two instances count.
fn watch(item: &mut ClusterItem, checker: HealthChecker) {
    item.cluster.health_checks = vec![message!(HealthCheck {
        timeout: seconds(1),
        interval: seconds(2),
        no_traffic_interval: seconds(5),
        unhealthy_interval: duration(Some(GoDuration::from_millis(250))),
        unhealthy_edge_interval: duration(Some(GoDuration::from_millis(250))),
        unhealthy_threshold: u32v(2),
        healthy_threshold: u32v(1),
        health_checker: Some(checker),
    })];
}

fn in_mesh(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    matched: &Matched,
    name: &str,
    service: String,
) -> ClusterItem {
    proxy.world.reader.service(&service);
    let check = message!(GrpcHealthCheck {
        authority: service.clone(),
    });
    let destination = Destination::legacy(
        proxy,
        Arc::new(Tags::from([(TAG_SERVICE.to_owned(), service)])),
    );
    let mut instances: Vec<LbEndpoint> = destination
        .local_endpoints(proxy)
        .endpoints
        .into_iter()
        .flat_map(|group| group.lb_endpoints)
        .filter(|instance| !last_resorts::is_marked(instance))
        .collect();
    instances
        .iter_mut()
        .for_each(|instance| instance.metadata = None);
    instances.sort_by_cached_key(|instance| {
        ikada_pki::sha256(&[name.as_bytes(), &instance.encode_to_vec()].concat())
    });
    instances.dedup();
    let group = |(priority, instance)| {
        message!(LocalityLbEndpoints {
            priority,
            lb_endpoints: vec![instance],
        })
    };
    let endpoints = (0..).zip(instances).take(CANDIDATES).map(group).collect();
    set.add_endpoints(encoded(
        type_urls::ENDPOINT,
        name,
        &message!(ClusterLoadAssignment {
            cluster_name: name.to_owned(),
            endpoints,
        }),
    ));

    let mut item = clusters::eds(name);
    watch(&mut item, HealthChecker::GrpcHealthCheck(check));
    item.cluster.ignore_health_on_host_removal = true;
    // Without a healthy instance, a request must not wait for its timeout.
    item.cluster.common_lb_config = Some(message!(CommonLbConfig {
        healthy_panic_threshold: Some(message!(Percent { value: 0.0 })),
        update_merge_window: seconds(0),
    }));
    if proxy.inbound_tls().is_some() {
        clusters::secure(
            proxy,
            &mut item,
            &destination,
            &tls::limits(matched.of(Kind::MeshTLS)),
        );
        set.uses_mesh_secrets = true;
    }
    item
}
