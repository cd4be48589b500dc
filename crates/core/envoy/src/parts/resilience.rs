//! What a proxy gets with [`RESILIENCE_FEATURE`]: it probes its clients, keeps its application's
//! outgoing connections while it drains, and gets past instances that no longer exist.
//!
//! Envoy drains a listener that changes. So a proxy asks for this when it starts, and the upgrade
//! of a node closes no connection of an older sidecar.

use super::transparent::Transparent;
use crate::{
    destination::failover,
    view::ProxyView,
    wire::{
        keepalive,
        proto::u32v,
        resources::{Chain, ClusterItem},
    },
};
use envoy_types::pb::envoy::config::{
    cluster::v3::OutlierDetection,
    core::v3::TcpKeepalive,
    listener::v3::listener::DrainType,
    route::v3::{RetryPolicy, Route, route},
};
use serde::{Deserialize, Serialize};

/// The feature with which `ikada-dp` asks for listeners that differ from Kuma's.
pub const RESILIENCE_FEATURE: &str = "feature-resilient-connections";

/// The most instances that one request or connection tries.
pub(crate) const ATTEMPTS: u32 = 5;
/// How often a retry asks the load balancer for an instance that it has not tried.
const SELECTIONS: i64 = 10;

/// What the feature changes in the outbounds of a proxy.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Resilience {
    /// Whether a stopping proxy drains only its inbounds.
    drains_only_inbounds: bool,
    /// Whether calls get past unreachable instances without a policy. A first use needs that,
    /// because its endpoints can be one batch old. Both ways of loading get the same resources.
    pub(crate) skips_instances: bool,
}

impl Resilience {
    pub(crate) fn of(proxy: &ProxyView<'_>) -> Resilience {
        let is_asked_for = proxy.context.metadata.has_feature(RESILIENCE_FEATURE);
        Resilience {
            drains_only_inbounds: is_asked_for,
            skips_instances: is_asked_for && matches!(Transparent::of(proxy), Ok(Some(_))),
        }
    }

    /// The `drain_type` of an outbound listener. A hot restart drains either type.
    pub(crate) fn drain_type(self) -> i32 {
        if self.drains_only_inbounds {
            DrainType::ModifyOnly as i32
        } else {
            DrainType::Default as i32
        }
    }
}

/// The keepalive of a listener that accepts redirected connections, or those of other machines.
pub(crate) fn client_probes(proxy: &ProxyView<'_>) -> Option<TcpKeepalive> {
    let metadata = proxy.context.metadata;
    // Without port reuse, Envoy rejects a listener whose socket options change, as they do when
    // the proxy moves to a node of an older release.
    (metadata.has_feature(RESILIENCE_FEATURE) && metadata.has_feature("feature-reuse-port"))
        .then(keepalive::probes)
}

/// Only a failed connection is retried, so no server sees a request twice.
pub(crate) fn connect_retries() -> RetryPolicy {
    RetryPolicy {
        retry_on: "connect-failure".to_owned(),
        num_retries: u32v(ATTEMPTS - 1),
        retry_host_predicate: vec![failover::omit_previous_hosts()],
        host_selection_retry_max_attempts: SELECTIONS,
        ..Default::default()
    }
}

/// Makes an outbound try another instance, unless a legacy Retry has set retries. A MeshRetry
/// comes later, and replaces this.
pub(crate) fn retry_connections(chain: &mut Chain) {
    for tcp in chain.tcp_proxies_mut() {
        tcp.max_connect_attempts = tcp.max_connect_attempts.or(u32v(ATTEMPTS));
    }
    let routes = chain
        .hcms_mut()
        .flat_map(|hcm| &mut hcm.routes.virtual_hosts)
        .filter(|host| host.retry_policy.is_none())
        .flat_map(|host| &mut host.routes);
    for route in routes {
        if let Some(route::Action::Route(action)) = &mut route.action {
            action.retry_policy.get_or_insert_with(connect_retries);
        }
    }
}

/// Makes the retries of policies go to another instance too, unless they have a `hostSelection`.
pub(crate) fn retry_elsewhere(chain: &mut Chain) {
    for host in chain
        .hcms_mut()
        .flat_map(|hcm| &mut hcm.routes.virtual_hosts)
    {
        let of_routes = host
            .routes
            .iter_mut()
            .filter_map(|route| match &mut route.action {
                Some(route::Action::Route(action)) => action.retry_policy.as_mut(),
                _ => None,
            });
        for policy in of_routes.chain(&mut host.retry_policy) {
            let selects_hosts = !policy.retry_host_predicate.is_empty()
                || policy.retry_priority.is_some()
                || policy.host_selection_retry_max_attempts != 0;
            if !selects_hosts {
                policy.retry_host_predicate = vec![failover::omit_previous_hosts()];
                policy.host_selection_retry_max_attempts = SELECTIONS;
            }
        }
    }
}

/// Undoes [`retry_connections`] for a route whose policy turns retries off.
pub(crate) fn stop_retrying(route: &mut Route) {
    if let Some(route::Action::Route(action)) = &mut route.action {
        action
            .retry_policy
            .take_if(|policy| *policy == connect_retries());
    }
}

/// Timeouts count as failures too, so an overloaded service must keep half of its instances.
fn ejection() -> OutlierDetection {
    OutlierDetection {
        max_ejection_percent: u32v(50),
        ..failover::ejection()
    }
}

/// Stops calling an instance that does not answer. Otherwise each call to a machine that is gone
/// would wait for the connect timeout.
pub(crate) fn eject_instances(item: &mut ClusterItem) {
    item.cluster.outlier_detection = Some(ejection());
}

/// Undoes [`eject_instances`] if a health check decides which instances get traffic.
pub(crate) fn yield_to_health_checks(item: &mut ClusterItem) {
    if !item.cluster.health_checks.is_empty() {
        item.cluster
            .outlier_detection
            .take_if(|detection| *detection == ejection());
    }
}
