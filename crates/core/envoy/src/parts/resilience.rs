//! What a proxy gets with [`RESILIENCE_FEATURE`]: it probes its clients, keeps its application's
//! outgoing connections while it drains, and gets past instances that no longer exist.
//!
//! Envoy drains a listener that changes. So a proxy asks for this when it starts, and a move from
//! Kuma closes no connection of `kuma-dp`. In a mesh with Ikada's mode, every proxy gets past
//! failed instances.

use super::transparent::Transparent;
use crate::{
    destination::{
        Destination,
        failover::{self, Paths},
    },
    view::{MeshView, ProxyView},
    wire::{
        encode::pack,
        keepalive,
        proto::u32v,
        resources::{Chain, ClusterItem, Hcm},
    },
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::circuit_breakers::thresholds::RetryBudget,
        core::v3::{BackoffStrategy, TcpKeepalive},
        listener::v3::listener::DrainType,
        route::v3::{
            RetryPolicy, Route,
            retry_policy::{RetryPriority, retry_priority},
            route,
        },
    },
    extensions::retry::priority::previous_priorities::v3::PreviousPrioritiesConfig,
};
use envoy_types::pb::google::protobuf::Duration;
use ikada_message::message;
use ikada_model::{Kind, labels};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The feature with which `ikada-dp` asks for listeners that differ from Kuma's.
pub const RESILIENCE_FEATURE: &str = "feature-resilient-connections";
/// Only nodes of 0.6.0 read this feature. Without it, their retries reach no last resorts.
pub const RETRY_PRIORITY_FEATURE: &str = "feature-retry-priorities";
/// Only nodes of 0.6.0 read this feature. Without it, they take a suspicion for a lasting stop.
pub const SUSPICION_FEATURE: &str = "feature-expiring-suspicions";

/// With this key in the metadata of an inbound's routes, `ikada-dp` drains the connection of a
/// failed request from another zone. Other proxies ignore it.
pub const DRAIN_AFTER_FAILURE: &str = "io.ikada.drain_after_failure";

/// The most instances that one request or connection tries.
pub(crate) const ATTEMPTS: u32 = 5;
/// The first pause between two attempts to connect, as between those of a request.
const RETRY_PAUSE_NANOS: i32 = 25_000_000;
/// How often a retry asks the load balancer for an instance that it has not tried.
const SELECTIONS: i64 = 10;
/// With this many, the default retries reach the own zone, the other zones and the last resorts.
const ATTEMPTS_PER_PRIORITY: i32 = 2;

/// What the feature changes in the outbounds of a proxy.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Resilience {
    /// Whether a stopping proxy drains only its inbounds.
    drains_only_inbounds: bool,
    /// Whether calls get past unreachable instances without a policy. A first use needs that,
    /// because its endpoints can be one batch old. Both ways of loading get the same resources.
    pub(crate) skips_instances: bool,
    /// Only sidecars of 0.6.0 read this, when they generate a service from the catalogue.
    #[serde(default)]
    asks_for_priorities: bool,
    /// Whether the outbounds have the windows of [`super::isolation`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) isolates_calls: bool,
}

impl Resilience {
    pub(crate) fn of(proxy: &ProxyView<'_>) -> Resilience {
        let is_asked_for = proxy.context.metadata.has_feature(RESILIENCE_FEATURE);
        Resilience {
            drains_only_inbounds: is_asked_for,
            skips_instances: proxy.behaviour().is_ikada()
                || (is_asked_for && matches!(Transparent::of(proxy), Ok(Some(_)))),
            asks_for_priorities: is_asked_for,
            isolates_calls: super::isolation::is_enabled(proxy),
        }
    }

    /// Whether the proxy has [`RESILIENCE_FEATURE`].
    pub(crate) fn is_asked_for(self) -> bool {
        self.drains_only_inbounds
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
    // Without port reuse, Envoy rejects a listener whose socket options change.
    (metadata.has_feature(RESILIENCE_FEATURE) && metadata.has_feature("feature-reuse-port"))
        .then(keepalive::probes)
}

/// Sets [`DRAIN_AFTER_FAILURE`] if the inbound can have clients behind an ingress.
pub(crate) fn drain_after_failure(proxy: &ProxyView<'_>, hcm: &mut Hcm) {
    let mesh = proxy.world.mesh(proxy.mesh_name);
    let has_zones = mesh.and_then(|mesh| mesh.label(labels::ORIGIN)) == Some("global");
    if has_zones && proxy.inbound_tls().is_some() && proxy.behaviour().is_ikada() {
        let entries = &mut hcm.routes.metadata.get_or_insert_default().filter_metadata;
        entries.insert(DRAIN_AFTER_FAILURE.to_owned(), Default::default());
    }
}

/// Lets every waiting request be retried. All requests to a dead endpoint fail at once, so they
/// overflow `maxRetries` as well as any share of the requests that are still active.
pub(crate) fn failover_budget() -> RetryBudget {
    message!(RetryBudget {
        min_retry_concurrency: u32v(u32::MAX),
    })
}

/// Makes a request move on to the next priority after this many attempts.
pub(crate) fn omit_previous_priorities(update_frequency: i32) -> RetryPriority {
    let config = message!(PreviousPrioritiesConfig { update_frequency });
    message!(RetryPriority {
        name: "envoy.retry_priorities.previous_priorities".to_owned(),
        config_type: Some(retry_priority::ConfigType::TypedConfig(pack(&config))),
    })
}

/// Only a failed connection is retried, so no server sees a request twice.
pub(crate) fn connect_retries() -> RetryPolicy {
    message!(RetryPolicy {
        retry_on: "connect-failure".to_owned(),
        num_retries: u32v(ATTEMPTS - 1),
        retry_host_predicate: vec![failover::omit_previous_hosts()],
        host_selection_retry_max_attempts: SELECTIONS,
    })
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

/// Makes a TCP proxy pause between its attempts to connect. It cannot avoid the instance that it
/// has just tried, so it would otherwise use them all up before Envoy has ejected that.
pub(crate) fn pause_between_connections(chain: &mut Chain) {
    for tcp in chain.tcp_proxies_mut() {
        tcp.backoff_options = Some(message!(BackoffStrategy {
            base_interval: Some(message!(Duration {
                seconds: 0,
                nanos: RETRY_PAUSE_NANOS,
            })),
            max_interval: None,
        }));
    }
}

/// Whether a sidecar's retry may go to the next priority of these backends.
pub(crate) fn may_change_priority(
    mesh_view: &MeshView<'_>,
    client: Resilience,
    backends: &[Arc<Destination>],
) -> bool {
    let mut kinds = backends
        .iter()
        .map(|backend| backend.kri.as_ref().map(|kri| kri.kind));
    if mesh_view.behaviour().is_ikada() {
        // An error of an external service is no reason to call its standby.
        kinds.all(|kind| kind != Some(Kind::MeshExternalService))
    } else {
        // A repeated POST must stay in its zone, and only a MeshService never leads to two.
        client.is_asked_for()
            && !backends.is_empty()
            && kinds.all(|kind| kind == Some(Kind::MeshService))
    }
}

/// Applies [`select_other_hosts`] to all retries of an outbound.
pub(crate) fn retry_elsewhere(chain: &mut Chain, changes_priority: bool) {
    for host in chain
        .hcms_mut()
        .flat_map(|hcm| &mut hcm.routes.virtual_hosts)
    {
        let of_routes = host.routes.iter_mut().filter_map(retries_of);
        for policy in of_routes.chain(&mut host.retry_policy) {
            select_other_hosts(policy, changes_priority);
        }
    }
}

pub(crate) fn retries_of(route: &mut Route) -> Option<&mut RetryPolicy> {
    match &mut route.action {
        Some(route::Action::Route(action)) => action.retry_policy.as_mut(),
        _ => None,
    }
}

/// Makes the retries of a policy go to another instance, unless it has a `hostSelection`.
pub(crate) fn select_other_hosts(policy: &mut RetryPolicy, changes_priority: bool) {
    let selects_hosts = !policy.retry_host_predicate.is_empty()
        || policy.retry_priority.is_some()
        || policy.host_selection_retry_max_attempts != 0;
    if selects_hosts && *policy != connect_retries() {
        return;
    }

    policy.retry_host_predicate = vec![failover::omit_previous_hosts()];
    policy.host_selection_retry_max_attempts = SELECTIONS;
    if changes_priority {
        policy.retry_priority = Some(omit_previous_priorities(ATTEMPTS_PER_PRIORITY));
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

/// Stops calling an instance that does not answer. Otherwise each call to a machine that is gone
/// would wait for the connect timeout. If most are ejected, Envoy's panic mode calls them all.
pub(crate) fn eject_instances(item: &mut ClusterItem) {
    item.cluster.outlier_detection = Some(failover::ejection());
}

/// Undoes [`eject_instances`] if a health check decides which instances get traffic.
pub(crate) fn yield_to_health_checks(item: &mut ClusterItem, paths: Paths) {
    if paths != Paths::Several && !item.cluster.health_checks.is_empty() {
        item.cluster
            .outlier_detection
            .take_if(|detection| *detection == failover::ejection());
    }
}
