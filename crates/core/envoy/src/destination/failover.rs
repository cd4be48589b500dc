//! Clients leave a zone proxy that died without a word. No control plane may be there to tell them:
//! its whole zone may be gone.
//!
//! They find out by their own traffic, so that clusters which nobody uses cost nothing.

use crate::{
    destination::{Destination, Target, resource},
    view::MeshView,
    wire::{
        encode::pack,
        keepalive,
        proto::{seconds, u32v},
        resources::ClusterItem,
    },
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::{Cluster, OutlierDetection, UpstreamConnectionOptions},
        core::v3::{KeepaliveSettings, TcpKeepalive},
        route::v3::retry_policy::{RetryHostPredicate, retry_host_predicate::ConfigType},
    },
    extensions::retry::host::previous_hosts::v3::PreviousHostsPredicate,
    r#type::v3::Percent,
};
use ikada_message::message;
use ikada_topology::{count_addresses, is_from_global};

/// Seconds between two probes of an open connection, and the time for the answer.
const PROBE: u32 = 5;
/// An ingress must try another instance before its client's connect timeout of 5 s ends.
const INGRESS_CONNECT_SECONDS: i64 = 2;
/// Failures in a row, without any answer, after which an endpoint is left.
pub(crate) const FAILURES: u32 = 3;
/// Envoy ends an ejection at its next sweep after this time, which takes up to 10 s more. It does
/// not grow, so an endpoint that works again has its calls within 30 s.
const EJECTION_SECONDS: i64 = 10;

/// How the paths to a destination depend on zone proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Paths {
    /// No path leads through a zone proxy.
    Direct,
    /// The only path does. A new connection is still a way around one that the network has lost.
    Single,
    /// One path does, and there is another.
    Several,
}

impl Paths {
    fn of(addresses: usize, has_other_path: bool) -> Paths {
        match addresses {
            0 => Paths::Direct,
            1 if !has_other_path => Paths::Single,
            _ => Paths::Several,
        }
    }

    /// Has a cluster notice dead connections, and leave a zone proxy if it has another path.
    pub(crate) fn protect(self, item: &mut ClusterItem) {
        match self {
            Paths::Direct => {}
            Paths::Single => probe(item),
            Paths::Several => watch(item),
        }
    }
}

impl Destination {
    /// Applies [`Paths::protect`] to its cluster, and has TCP notice a dead peer during a request.
    pub(crate) fn protect(&self, mesh_view: &MeshView<'_>, paths: Paths, item: &mut ClusterItem) {
        if self.protocol.is_http()
            && item.http2_options().is_some()
            && (paths != Paths::Direct || mesh_view.behaviour().is_ikada())
        {
            keepalive::limit_retransmissions(&mut item.cluster);
        }
        paths.protect(item);
    }

    pub(crate) fn paths(&self, mesh_view: &MeshView<'_>) -> Paths {
        let topology = mesh_view.topology();
        if let Some(zone) = self.bound_elsewhere(mesh_view) {
            let ingresses = topology.zone_ingresses(zone);
            return Paths::of(count_addresses(ingresses), false);
        }
        if self.is_external(mesh_view) {
            let egresses = self
                .mesh_egresses(mesh_view)
                .map_or_else(|| topology.egresses().len(), |own| own.listeners.len());
            return Paths::of(egresses, false);
        }
        match &self.target {
            Target::Resource { resource, .. } => {
                let (remote, local): (Vec<_>, Vec<_>) = resource::members(mesh_view, resource)
                    .into_iter()
                    .partition(|(r, _)| is_from_global(r));
                let ingresses = topology.ingresses(remote.iter().map(|(r, _)| r.zone()));
                let addresses = count_addresses(ingresses.into_values().flatten());
                Paths::of(addresses, !local.is_empty())
            }
            Target::Legacy { .. } => {
                let offers = topology.offers(self.label());
                let addresses = count_addresses(offers.into_iter().map(|(dialled, _)| dialled));
                let egresses = || topology.routes_by_egress() && topology.egresses().len() > 1;
                // A destination without a zone proxy must not read more, or it would depend on it.
                let has_other_path =
                    addresses == 1 && (egresses() || topology.lives_here(self.label()));
                Paths::of(addresses, has_other_path)
            }
        }
    }
}

/// The dead ones get traffic only when none is left.
const PANIC_PERCENT: f64 = 1.0;

/// Makes a retry choose an endpoint that the request has not tried.
pub(crate) fn omit_previous_hosts() -> RetryHostPredicate {
    message!(RetryHostPredicate {
        name: "envoy.retry_host_predicates.previous_hosts".to_owned(),
        config_type: Some(ConfigType::TypedConfig(pack(&message!(
            PreviousHostsPredicate {}
        )))),
    })
}

pub(crate) fn ejection() -> OutlierDetection {
    message!(OutlierDetection {
        split_external_local_origin_errors: true,
        consecutive_local_origin_failure: u32v(FAILURES),
        enforcing_consecutive_5xx: u32v(0),
        enforcing_success_rate: u32v(0),
        enforcing_local_origin_success_rate: u32v(0),
        base_ejection_time: seconds(EJECTION_SECONDS),
        max_ejection_time: seconds(EJECTION_SECONDS),
        max_ejection_percent: u32v(100),
    })
}

/// Makes an [`ejection`] reach Envoy's workers at once. By default it waits for a second if the
/// endpoints have just changed, as they do when an instance starts. A TCP proxy cannot avoid an
/// endpoint that it has tried, so it may use up its attempts on that one meanwhile.
pub(crate) fn apply_ejections_at_once(cluster: &mut Cluster) {
    if cluster.outlier_detection == Some(ejection()) {
        let config = cluster.common_lb_config.get_or_insert_default();
        config.update_merge_window = seconds(0);
    }
}

/// Ejects endpoints that do not answer. What an application answers, errors too, does not count.
pub(crate) fn eject_unreachable(item: &mut ClusterItem) {
    item.cluster.outlier_detection = Some(ejection());
    item.cluster
        .common_lb_config
        .get_or_insert_default()
        .healthy_panic_threshold = Some(message!(Percent {
        value: PANIC_PERCENT
    }));
}

/// Takes back the panic threshold of [`eject_unreachable`], for a policy that expects Envoy's
/// default.
pub(crate) fn restore_panic_threshold(item: &mut ClusterItem) {
    if let Some(config) = item
        .cluster
        .common_lb_config
        .as_mut()
        .filter(|_| item.cluster.outlier_detection == Some(ejection()))
    {
        config
            .healthy_panic_threshold
            .take_if(|threshold| threshold.value == PANIC_PERCENT);
        item.cluster
            .common_lb_config
            .take_if(|config| *config == Default::default());
    }
}

/// Has a cluster of zone proxies notice dead connections and leave endpoints that do not answer.
pub(crate) fn watch(item: &mut ClusterItem) {
    eject_unreachable(item);
    probe(item);
}

/// Has the cluster of an ingress leave instances that it cannot reach.
pub(crate) fn protect_ingress(mesh_view: &MeshView<'_>, item: &mut ClusterItem) {
    if mesh_view.behaviour().is_ikada() {
        item.cluster.connect_timeout = seconds(INGRESS_CONNECT_SECONDS);
        eject_unreachable(item);
    }
}

/// Has a cluster close its dead connections within seconds.
fn probe(item: &mut ClusterItem) {
    let tcp_keepalive = Some(message!(TcpKeepalive {
        keepalive_probes: u32v(FAILURES),
        keepalive_time: u32v(PROBE),
        keepalive_interval: u32v(PROBE),
    }));
    item.cluster.upstream_connection_options =
        Some(message!(UpstreamConnectionOptions { tcp_keepalive }));

    // The kernel of a hung zone proxy acknowledges everything. Only a new request on a silent
    // connection causes a ping, because a periodic one would wait behind an upload on a slow link,
    // and gRPC servers behind a TCP port hang up on it.
    if let Some(options) = item.http2_options() {
        options.connection_keepalive = Some(message!(KeepaliveSettings {
            connection_idle_interval: seconds(PROBE.into()),
            timeout: seconds(PROBE.into()),
        }));
    }
}
